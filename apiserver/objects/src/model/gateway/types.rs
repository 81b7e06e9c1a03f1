//! The Gateway API objects, with the defaults of their CRDs.
//!
//! Only the structure is checked here, so that an object with invalid values still gets a status.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_kvstore_schema::{
    Cors, HeaderChanges, NamespacedName, ObjectName, PathMatch, Redirect, Rewrite, ValueMatch,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::model::fields::{FieldError, FieldPath, Warnings, namespaced_name, object_name};
use crate::model::policy::parse;

pub type GatewayClass = Declared<GatewayClassSpec, ObjectName>;
pub type Gateway = Declared<GatewaySpec>;
pub type ListenerSet = Declared<ListenerSetSpec>;
/// A route of any kind: HTTP, gRPC, TLS, TCP or UDP.
pub type Route = Declared<RouteSpec>;
pub type ReferenceGrant = Declared<GrantSpec>;
pub type BackendTlsPolicy = Declared<BackendTlsSpec>;

/// The fields of a Gateway API object that Landbridge does not recognize. They are kept so that the
/// object's status can report them.
pub(super) type Unknown = BTreeMap<String, Value>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Declared<S, N = NamespacedName> {
    pub name: N,
    pub revision: Arc<Revision>,
    pub(super) spec: S,
}

/// The metadata that is needed to update an object's status. In manifests, all fields may be empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Revision {
    pub uid: String,
    pub resource_version: String,
    pub generation: i64,
    /// The creation time, as an RFC 3339 timestamp.
    pub created: String,
    pub status: Value,
}

impl<S: DeserializeOwned, N> Declared<S, N> {
    fn read(
        object: &Value,
        name: fn(&ObjectMeta) -> Result<N, FieldError>,
    ) -> Result<Self, FieldError> {
        let metadata: ObjectMeta = parse(&FieldPath::of(&["metadata"]), &object["metadata"])?;
        let name = name(&metadata)?;
        let spec = parse(&FieldPath::of(&["spec"]), &object["spec"])?;

        let revision = Revision {
            uid: metadata.uid.unwrap_or_default(),
            resource_version: metadata.resource_version.unwrap_or_default(),
            generation: metadata.generation.unwrap_or_default(),
            created: metadata
                .creation_timestamp
                .map_or_default(|time| time.0.to_string()),
            status: object["status"].clone(),
        };
        Ok(Self {
            name,
            revision: Arc::new(revision),
            spec,
        })
    }
}

impl<S> Declared<S> {
    /// Returns a key that sorts by creation time, then by name. In a conflict, the lowest key wins.
    pub(super) fn age(&self) -> (&str, &NamespacedName) {
        (&self.revision.created, &self.name)
    }
}

/// Parses a namespaced Gateway API object, such as a route.
///
/// # Errors
/// [`FieldError`] if the name or the structure is invalid.
pub(in crate::model) fn namespaced<S: DeserializeOwned>(
    object: &Value,
    _: &mut Warnings,
) -> Result<Declared<S>, FieldError> {
    Declared::read(object, namespaced_name)
}

/// Parses a Gateway.
///
/// # Errors
/// [`FieldError`] if the name or the structure is invalid.
pub(in crate::model) fn gateway(
    object: &Value,
    warnings: &mut Warnings,
) -> Result<Gateway, FieldError> {
    const PREFIXES: [&str; 3] = ["landbridge.io/", "service.cilium.io/", "lbipam.cilium.io/"];

    let mut gateway: Gateway = namespaced(object, warnings)?;
    let annotations = object["metadata"]["annotations"].as_object();

    for name in annotations.into_iter().flat_map(serde_json::Map::keys) {
        let is_setting = PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        if is_setting && !gateway.spec.infrastructure.annotations.contains_key(name) {
            gateway.spec.misplaced_annotations.push(name.clone());
        }
    }
    Ok(gateway)
}

/// Parses a `GatewayClass`, which is cluster-scoped.
///
/// # Errors
/// [`FieldError`] if the name or the structure is invalid.
pub(in crate::model) fn class(
    object: &Value,
    _: &mut Warnings,
) -> Result<GatewayClass, FieldError> {
    Declared::read(object, object_name)
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GatewayClassSpec {
    pub(super) controller_name: String,
    pub(super) parameters_ref: Option<Value>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GatewaySpec {
    pub(super) gateway_class_name: String,
    pub(super) listeners: Vec<Listener>,
    #[serde(default)]
    pub(super) addresses: Vec<Address>,
    #[serde(default)]
    pub(super) infrastructure: Infrastructure,
    /// The names of the annotations in `metadata` that take effect only in `infrastructure`.
    #[serde(skip)]
    pub(super) misplaced_annotations: Vec<String>,
    #[serde(default)]
    pub(super) allowed_listeners: Allowed,
    #[serde(default)]
    pub(super) tls: GatewayTls,
    #[serde(flatten)]
    pub(super) unknown: Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListenerSetSpec {
    pub(super) parent_ref: Reference,
    pub(super) listeners: Vec<Listener>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Listener {
    pub(super) name: String,
    pub(super) port: u16,
    pub(super) protocol: String,
    #[serde(default)]
    pub(super) hostname: String,
    #[serde(default)]
    pub(super) tls: ListenerTls,
    #[serde(default)]
    pub(super) allowed_routes: Allowed,
    #[serde(flatten)]
    pub(super) unknown: Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct ListenerTls {
    pub(super) mode: Option<String>,
    pub(super) certificate_refs: Vec<Reference>,
    pub(super) options: Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Allowed {
    pub(super) namespaces: AllowedNamespaces,
    pub(super) kinds: Vec<GroupKind>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct AllowedNamespaces {
    pub(super) from: Option<FromNamespaces>,
    pub(super) selector: Option<Value>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum FromNamespaces {
    All,
    Same,
    Selector,
    None,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct GroupKind {
    pub(super) group: Option<String>,
    pub(super) kind: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Address {
    #[serde(rename = "type")]
    pub(super) kind: Option<String>,
    #[serde(default)]
    pub(super) value: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Infrastructure {
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: BTreeMap<String, String>,
    pub(super) parameters_ref: Option<Value>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct GatewayTls {
    pub(super) backend: BackendSide,
    pub(super) frontend: FrontendSide,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(super) struct BackendSide {
    pub(super) client_certificate_ref: Option<Reference>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(super) struct FrontendSide {
    pub(super) default: FrontendTls,
    pub(super) per_port: Vec<PortTls>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct PortTls {
    pub(super) port: u16,
    pub(super) tls: FrontendTls,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct FrontendTls {
    pub(super) validation: Option<ClientValidation>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClientValidation {
    pub(super) ca_certificate_refs: Vec<Reference>,
    pub(super) mode: Option<String>,
}

/// A reference to a parent, a backend, a Secret or a ConfigMap. The default group and kind depend on
/// where the reference is used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Reference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) group: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) kind: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) section_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) port: Option<u16>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteSpec {
    pub(super) parent_refs: Vec<Reference>,
    pub(super) hostnames: Vec<String>,
    pub(super) rules: Vec<Rule>,
    #[serde(flatten)]
    pub(super) unknown: Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Rule {
    name: Option<String>,
    pub(super) matches: Vec<Match>,
    pub(super) filters: Vec<Filter>,
    pub(super) backend_refs: Vec<BackendRef>,
    pub(super) timeouts: Timeouts,
    pub(super) retry: Option<Retry>,
    #[serde(flatten)]
    pub(super) unknown: Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(super) struct Timeouts {
    pub(super) request: Option<String>,
    pub(super) backend_request: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Retry {
    pub(super) codes: Vec<i64>,
    pub(super) attempts: Option<i64>,
    pub(super) backoff: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Match {
    pub(super) path: PathMatch,
    pub(super) method: Option<Method>,
    pub(super) headers: Vec<ValueMatch>,
    pub(super) query_params: Vec<ValueMatch>,
    #[serde(flatten)]
    pub(super) unknown: Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "a method of HTTP, or the service and method of gRPC"
)]
pub(super) enum Method {
    Http(String),
    Grpc {
        #[serde(rename = "type")]
        kind: Option<String>,
        service: Option<String>,
        method: Option<String>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Filter {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) request_header_modifier: Option<HeaderChanges>,
    pub(super) response_header_modifier: Option<HeaderChanges>,
    pub(super) request_redirect: Option<Redirect>,
    pub(super) url_rewrite: Option<Rewrite>,
    pub(super) request_mirror: Option<RequestMirror>,
    pub(super) cors: Option<Cors>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct RequestMirror {
    pub(super) backend_ref: Reference,
    pub(super) percent: Option<u32>,
    pub(super) fraction: Option<Fraction>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Fraction {
    pub(super) numerator: u32,
    pub(super) denominator: Option<u32>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct BackendRef {
    #[serde(flatten)]
    pub(super) reference: Reference,
    pub(super) weight: Option<u32>,
    #[serde(default)]
    pub(super) filters: Vec<Filter>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct GrantSpec {
    pub(super) from: Vec<GrantFrom>,
    pub(super) to: Vec<GrantTo>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct GrantFrom {
    pub(super) group: String,
    pub(super) kind: String,
    pub(super) namespace: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GrantTo {
    pub(super) group: String,
    pub(super) kind: String,
    pub(super) name: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendTlsSpec {
    pub(super) target_refs: Vec<Reference>,
    pub(super) validation: BackendValidation,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct BackendValidation {
    pub(super) hostname: String,
    #[serde(default)]
    pub(super) ca_certificate_refs: Vec<Reference>,
    #[serde(rename = "wellKnownCACertificates")]
    pub(super) well_known: Option<String>,
    #[serde(default)]
    pub(super) subject_alt_names: Vec<AlternativeName>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(super) struct AlternativeName {
    pub(super) hostname: Option<String>,
    pub(super) uri: Option<String>,
}
