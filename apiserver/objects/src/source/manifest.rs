//! Parses a document and validates the object in it.

use std::borrow::Cow;
use std::sync::Arc;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use tracing::debug;

use super::document::Document;
use super::locate::locate;
use super::problem::Position;
use crate::model::{FieldError, FieldPath, Kind, Object, ObjectId, Reader, Warnings, gateway};

/// The result of parsing one YAML document of a manifest file.
#[derive(Debug)]
pub(super) enum Manifest {
    /// A valid object and its warnings. The object is `None` if Landbridge does not use it.
    Valid(ObjectId, Option<Box<Object>>, Vec<ManifestError>),
    /// An object that could be identified by kind and name, but failed validation.
    Invalid(ObjectId, ManifestError),
    /// The YAML document cannot be parsed, so it is unknown which object it declares.
    Unreadable(ManifestError),
    /// An object of an unsupported kind.
    Ignored,
}

/// An error in a manifest, with its position in the file.
#[derive(Debug)]
pub(super) struct ManifestError {
    pub(super) position: Option<Position>,
    pub(super) message: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Header {
    api_version: Option<String>,
    kind: Option<String>,
    metadata: Option<Metadata>,
    /// A top-level `name` field, which identifies the document as the `Chart.yaml` of a Helm chart.
    name: Option<IgnoredAny>,
}

impl Header {
    /// Whether the document is a Helm or Kustomize file rather than an incomplete object.
    fn belongs_to_other_tool(&self) -> bool {
        let has_name = self
            .metadata
            .as_ref()
            .is_some_and(|metadata| metadata.name.is_some());
        match (&self.api_version, &self.kind) {
            (Some(_), Some(_)) => false,
            (Some(_), None) => self.name.is_some() && !has_name,
            (None, Some(kind)) => supported(kind).is_none() && !kind.ends_with("List"),
            (None, None) => self.metadata.is_none(),
        }
    }
}

#[derive(Default, Deserialize)]
struct Metadata {
    name: Option<String>,
    namespace: Option<String>,
}

/// The `apiVersion` and `kind` of a Kubernetes object.
#[derive(Clone)]
struct TypeMeta {
    api_version: String,
    kind: String,
}

/// An object in a manifest whose type and name have been read, but that is not validated yet.
pub(super) struct DeclaredObject<'a> {
    /// A document that contains only this object, even if the object was an item of a list.
    pub(super) document: Cow<'a, Document>,
    object_type: TypeMeta,
    metadata: Metadata,
}

/// Parses and validates the object in a YAML document, or each object if the document is a list.
pub(super) fn read(document: &Document) -> Vec<Manifest> {
    let objects = declared_objects(document).into_iter();
    objects
        .map(|object| match object {
            Ok(object) => read_object(&object),
            Err(error) => Manifest::Unreadable(error),
        })
        .collect()
}

/// Returns the objects in a document. A list has several objects, and Helm values or a kustomization
/// have no objects.
pub(super) fn declared_objects(
    document: &Document,
) -> Vec<Result<DeclaredObject<'_>, ManifestError>> {
    declared_as(Cow::Borrowed(document), None)
}

/// Returns the objects in a YAML document. `default` is the type assumed for an object without
/// `apiVersion` and `kind`.
fn declared_as<'a>(
    document: Cow<'a, Document>,
    default: Option<&TypeMeta>,
) -> Vec<Result<DeclaredObject<'a>, ManifestError>> {
    let header: Header = match parse(&document) {
        Ok(header) => header,
        Err(error) => return vec![Err(error)],
    };
    if default.is_none() && header.belongs_to_other_tool() {
        return Vec::new();
    }

    let metadata = header.metadata.unwrap_or_default();
    let declared_type = header.api_version.zip(header.kind);
    let declared_type = declared_type.map(|(api_version, kind)| TypeMeta { api_version, kind });
    let Some(object_type) = declared_type.or_else(|| default.cloned()) else {
        let error = FieldPath::default().error("the object has no apiVersion and kind");
        return vec![Err(located_error(&document, &error))];
    };

    match object_type.kind.strip_suffix("List") {
        Some(kind) if kind.is_empty() || supported(kind).is_some() => {
            declared_in_list(&document, kind, object_type.api_version.clone())
        }
        _ => vec![Ok(DeclaredObject {
            document,
            object_type,
            metadata,
        })],
    }
}

fn supported(kind: &str) -> Option<Kind> {
    Kind::named(kind).filter(|kind| kind.is_in_manifests())
}

/// Reads a list of objects: `List` as kubectl writes it, or `PodList` as the API returns it, whose items have
/// no kind.
fn declared_in_list<'a>(
    document: &Document,
    kind: &str,
    api_version: String,
) -> Vec<Result<DeclaredObject<'a>, ManifestError>> {
    let item_type = (!kind.is_empty()).then(|| TypeMeta {
        api_version,
        kind: kind.to_owned(),
    });
    match document.items() {
        Ok(items) => {
            let items = items.into_iter();
            items
                .flat_map(|item| declared_as(Cow::Owned(item), item_type.as_ref()))
                .collect()
        }
        Err(error) => vec![Err(parse_error(document, &error))],
    }
}

impl DeclaredObject<'_> {
    pub(super) fn id(&self) -> ObjectId {
        self.metadata.id(&self.object_type.kind)
    }

    /// Returns the kind of the object, or `None` if it is not supported.
    ///
    /// # Errors
    /// If the API version of a supported kind is unsupported, or if the kind is misspelled.
    pub(super) fn kind(&self) -> Result<Option<Kind>, ManifestError> {
        let TypeMeta { api_version, kind } = &self.object_type;
        let Some(supported_kind) = supported(kind) else {
            return self.check_spelling().map(|()| None);
        };

        let version = supported_kind.api_version();
        let group = |version: &str| {
            version
                .rsplit_once('/')
                .map_or_else(String::new, |(group, _)| group.to_owned())
        };
        if group(version) != group(api_version) {
            // Ignore the object: its kind has the same name as a supported kind, but belongs to a
            // different API group.
            return Ok(None);
        }

        let is_supported_version = version == api_version
            || group(version) == gateway::GROUP
            || supported_kind.older_api_version() == Some(api_version.as_str());
        if !is_supported_version {
            let message = format!("unsupported version {api_version} of {kind}, use {version}");
            return Err(ManifestError {
                position: None,
                message,
            });
        }
        Ok(Some(supported_kind))
    }

    /// Rejects misspelled kinds. Unsupported kinds are ignored, so a typo would otherwise silently
    /// disable a policy.
    ///
    /// # Errors
    /// If the kind differs from a supported kind of the same API version only by case or by one edit.
    /// For names of 10 or more characters, two edits also count as a typo.
    pub(super) fn check_spelling(&self) -> Result<(), ManifestError> {
        let TypeMeta { api_version, kind } = &self.object_type;
        let intended_kind = Kind::ALL.iter().find(|candidate| {
            let name = candidate.name();
            let max_edits = if name.len() < 10 { 1 } else { 2 };
            candidate.is_in_manifests()
                && candidate.api_version() == api_version
                && name != kind
                && strsim::osa_distance(&name.to_lowercase(), &kind.to_lowercase()) <= max_edits
        });
        let Some(intended_kind) = intended_kind else {
            return Ok(());
        };

        let message = format!(
            "{api_version} has no kind {kind}, use {}",
            intended_kind.name()
        );
        Err(ManifestError {
            position: None,
            message,
        })
    }
}

/// Validates one object of a manifest according to its kind, and adds file positions to the errors
/// and warnings. Objects of unsupported kinds are ignored.
fn read_object(object: &DeclaredObject<'_>) -> Manifest {
    let DeclaredObject {
        document,
        object_type: TypeMeta { api_version, kind },
        ..
    } = object;
    let id = object.id();
    let kind = match object.kind() {
        Ok(Some(kind)) => kind,
        // Warn about an unsupported kind of policy, because its author expects it to protect pods.
        Ok(None) if kind.ends_with("NetworkPolicy") => {
            let replacement = if kind.ends_with("AdminNetworkPolicy") {
                "ClusterNetworkPolicy of policy.networking.k8s.io/v1beta1"
            } else {
                "NetworkPolicy of networking.k8s.io/v1"
            };
            let message = format!(
                "{kind} of {api_version} is not supported and has no effect, use {replacement}"
            );
            let warning = located_error(document, &FieldPath::of(&["apiVersion"]).error(message));
            return Manifest::Valid(id, None, vec![warning]);
        }
        Ok(None) => {
            debug!(
                kind,
                api_version, "ignored an object of an unsupported kind"
            );
            return Manifest::Ignored;
        }
        Err(error) => return Manifest::Invalid(id, error),
    };

    let mut warnings = Warnings::new();
    let reader = ReadDocument {
        document,
        warnings: &mut warnings,
    };
    match kind.read_with(reader) {
        Ok(object) => {
            let warnings = warnings
                .into_iter()
                .map(|note| located_error(document, &note))
                .collect();
            Manifest::Valid(id, object.map(Box::new), warnings)
        }
        Err(error) => Manifest::Invalid(id, error),
    }
}

impl Metadata {
    fn id(&self, kind: &str) -> ObjectId {
        let is_cluster_scoped = supported(kind).is_some_and(|kind| !kind.is_namespaced());
        let namespace = self
            .namespace
            .as_deref()
            .filter(|namespace| !namespace.is_empty());
        let namespace = (!is_cluster_scoped).then(|| namespace.unwrap_or("default"));
        ObjectId::new(kind, namespace, self.name.as_deref().unwrap_or_default())
    }
}

/// A [`Reader`] that deserializes and validates an object from a YAML document.
struct ReadDocument<'a> {
    document: &'a Document,
    warnings: &'a mut Warnings,
}

impl Reader for ReadDocument<'_> {
    type Output = Result<Option<Object>, ManifestError>;

    fn typed<K: DeserializeOwned, T: 'static>(
        self,
        validate: fn(K, &mut Warnings) -> Result<Option<T>, FieldError>,
        wrap: fn(Arc<T>) -> Object,
    ) -> Self::Output {
        let Self { document, warnings } = self;
        let object = validate(parse(document)?, warnings)
            .map_err(|error| located_error(document, &error))?;
        Ok(object.map(Arc::new).map(wrap))
    }

    fn untyped<T: 'static>(
        self,
        validate: fn(&Value, &mut Warnings) -> Result<T, FieldError>,
        wrap: fn(Arc<T>) -> Object,
    ) -> Self::Output {
        let Self { document, warnings } = self;
        let object = validate(&parse(document)?, warnings)
            .map_err(|error| located_error(document, &error))?;
        Ok(Some(wrap(Arc::new(object))))
    }
}

fn located_error(document: &Document, error: &FieldError) -> ManifestError {
    ManifestError {
        position: locate(document, &error.path),
        message: error.to_string(),
    }
}

pub(super) fn parse<T: DeserializeOwned>(document: &Document) -> Result<T, ManifestError> {
    document
        .parse()
        .map_err(|error| parse_error(document, &error))
}

fn parse_error(document: &Document, error: &serde_saphyr::Error) -> ManifestError {
    let position = error
        .location()
        .and_then(|location| document.position(location));
    ManifestError {
        position,
        message: message_of(error),
    }
}

/// Returns the message of a YAML error without the line and column, which are reported separately.
fn message_of(error: &serde_saphyr::Error) -> String {
    let message = error.without_snippet().to_string();
    let end = message.rfind(" at line ").unwrap_or(message.len());
    message[..end].to_owned()
}
