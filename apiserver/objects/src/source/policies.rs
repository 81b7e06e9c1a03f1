//! Loads unvalidated policies from files or from the Kubernetes API, for `clusterctl policy lint`.

use std::path::Path;

use kube::Client;
use landbridge_api::policies::File;
use serde_json::Value;

use super::document::{self, Document};
use super::kubernetes::list_policy_objects;
use super::locate::locate;
use super::manifest::{self, DeclaredObject, ManifestError};
use super::problem::Position;
use super::{DirectoryError, scan};
use crate::model::{FieldError, FieldPath, NamedPolicy, ObjectId, PolicyKind, Warnings};

/// An unvalidated network policy from a manifest file or from the Kubernetes API.
#[derive(Clone, Debug)]
pub struct PolicyManifest {
    pub id: ObjectId,
    kind: PolicyKind,
    /// The complete policy object as JSON.
    pub object: Value,
    /// Where the policy is declared, or `None` if it comes from the Kubernetes API.
    place: Option<Place>,
}

#[derive(Clone, Debug)]
struct Place {
    file: String,
    document: Document,
}

/// A part of a file that may contain a policy and cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableManifest {
    pub file: String,
    pub position: Option<Position>,
    /// Identifies the Kubernetes object that could not be read, or is `None` if the text is not
    /// recognizable as an object.
    pub id: Option<ObjectId>,
    pub message: String,
}

/// All policies of a cluster, or of some files.
#[derive(Clone, Debug, Default)]
pub struct PolicyManifests {
    pub policies: Vec<PolicyManifest>,
    pub unreadable: Vec<UnreadableManifest>,
}

impl PolicyManifest {
    /// Returns the name of the policy's file and the line and column of the field at `path`. Returns
    /// `None` for a policy from the Kubernetes API.
    pub fn position(&self, path: &FieldPath) -> Option<(&str, Option<Position>)> {
        let place = self.place.as_ref()?;
        Some((&place.file, locate(&place.document, path)))
    }

    /// Parses and validates `object`, which is the JSON of this policy or an edited copy of it,
    /// exactly as the apiserver does before it enforces a policy.
    ///
    /// # Errors
    /// [`FieldError`] if the pods that the policy selects cannot be determined.
    pub fn read(&self, object: &Value, warnings: &mut Warnings) -> Result<NamedPolicy, FieldError> {
        match self.kind {
            PolicyKind::Kubernetes => NamedPolicy::from_network_policy(object, warnings),
            PolicyKind::Cilium => NamedPolicy::from_cilium(object, false, warnings),
            PolicyKind::CiliumClusterwide => NamedPolicy::from_cilium(object, true, warnings),
            PolicyKind::Tiered => NamedPolicy::from_cluster_network_policy(object, warnings),
        }
    }

    /// Returns the name of the field that selects the pods to which the policy applies.
    pub const fn subject_field(&self) -> &'static str {
        match self.kind {
            PolicyKind::Kubernetes => "podSelector",
            PolicyKind::Cilium | PolicyKind::CiliumClusterwide => "endpointSelector",
            PolicyKind::Tiered => "subject",
        }
    }
}

impl PolicyManifests {
    /// Reads the policies from the files that a user has submitted.
    pub fn of_files(files: &[File]) -> Self {
        let mut manifests = Self::default();
        for File { name, text } in files {
            manifests.add_file(name, text);
        }
        manifests
    }

    /// Adds the policies of a file. Ignores other objects.
    pub fn add_file(&mut self, file: &str, text: &str) {
        for document in &document::split(text) {
            for object in manifest::declared_objects(document) {
                let result = match object {
                    Ok(object) => declared_policy(file, object),
                    Err(error) => Err((None, error)),
                };
                match result {
                    Ok(policy) => self.policies.extend(policy),
                    Err((id, ManifestError { position, message })) => {
                        let file = file.to_owned();
                        self.unreadable.push(UnreadableManifest {
                            file,
                            position,
                            id,
                            message,
                        });
                    }
                }
            }
        }
    }

    /// Reads all policies in a directory of manifests.
    ///
    /// # Errors
    /// [`DirectoryError`] if the directory cannot be read.
    pub fn of_directory(dir: &Path) -> Result<Self, DirectoryError> {
        let mut manifests = Self::default();
        for (name, content) in scan::scan(dir)? {
            let file = dir.join(name).display().to_string();
            match content {
                Ok(text) => manifests.add_file(&file, &text),
                Err(error) => manifests.unreadable.push(UnreadableManifest {
                    file,
                    position: None,
                    id: None,
                    message: format!("cannot read the file: {error}"),
                }),
            }
        }
        Ok(manifests)
    }

    /// Reads all policies in the Kubernetes API.
    ///
    /// # Errors
    /// If a request to the Kubernetes API fails.
    pub async fn of_kubernetes(client: &Client) -> Result<Self, kube::Error> {
        let policies = list_policy_objects(client).await?.into_iter();
        let policies = policies.map(|(kind, object)| {
            let field = |name: &str| object["metadata"][name].as_str();
            let id = ObjectId::new(
                kind.as_str(),
                field("namespace"),
                field("name").unwrap_or_default(),
            );
            PolicyManifest {
                id,
                kind,
                object,
                place: None,
            }
        });
        Ok(Self {
            policies: policies.collect(),
            unreadable: Vec::new(),
        })
    }
}

/// Returns the object as a policy manifest, or `None` if it is not a supported kind of policy.
fn declared_policy(
    file: &str,
    declared: DeclaredObject<'_>,
) -> Result<Option<PolicyManifest>, (Option<ObjectId>, ManifestError)> {
    let id = declared.id();
    let with_id = |error| (Some(id.clone()), error);
    declared.check_spelling().map_err(with_id)?;

    let Some(kind) = PolicyKind::ALL
        .into_iter()
        .find(|kind| kind.as_str() == id.kind())
    else {
        return Ok(None);
    };
    if declared.kind().map_err(with_id)?.is_none() {
        return Ok(None);
    }

    let object = manifest::parse(&declared.document).map_err(with_id)?;
    let place = Place {
        file: file.to_owned(),
        document: declared.document.into_owned(),
    };
    Ok(Some(PolicyManifest {
        id,
        kind,
        object,
        place: Some(place),
    }))
}
