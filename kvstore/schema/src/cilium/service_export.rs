//! The record of a service that is exported through the MCS API (KEP-1645), and the names of its import.
//!
//! ```text
//! ServiceExport shop/web ─► ExportedService shop/web           ports and settings, which each cluster merges
//!                           ClusterService shop/derived-<hash>  backends, under Cilium's name
//!                           LocalService shop/web.clusterset    the import, for agents and commands
//! ```

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::cilium::go_json::{self, Zero};
use crate::{
    Excerpt, Keyspace, NamespacedName, ObjectName, Protocol, RecordError, RecordName, Rejection,
    rfc3339,
};

/// The suffix that turns a service name into the name of its MCS API import. The result cannot
/// clash with a Service name, which never contains a dot.
const IMPORT_SUFFIX: &str = ".clusterset";
const DERIVED_PREFIX: &str = "derived-";
/// The number of hash characters in `derived-<hash>`, Cilium's name for an imported service.
const DERIVED_HASH_LEN: usize = 10;
/// The longest session affinity timeout that a Service can have, which is one day.
const MAX_AFFINITY_SECONDS: u32 = 86_400;
/// The maximum length of a Service name, which is a DNS label.
const MAX_NAME_BYTES: usize = 63;
const MAX_PORTS: usize = 100;

/// The export of a service by one cluster (`MCSAPIServiceSpec` in Cilium's `pkg/clustermesh/mcsapi/types`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportedService {
    pub name: NamespacedName,
    /// When the `ServiceExport` was created, in whole seconds. In a conflict, the oldest one wins.
    pub created: SystemTime,
    /// The labels to set on the `ServiceImport`.
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    pub properties: ServiceProperties,
}

/// The fields that a `ServiceImport` takes from a Service, in the JSON form of the import's `spec`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceProperties {
    pub ports: Vec<ExportedPort>,
    #[serde(rename = "type")]
    pub import_type: ImportType,
    pub session_affinity: SessionAffinity,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_affinity_config: Option<SessionAffinityConfig>,
    /// The IP families, with the preferred family first. Cilium before 1.19 leaves the list empty,
    /// which means all families.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ip_families: Vec<IpFamily>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub internal_traffic_policy: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic_distribution: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExportedPort {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub protocol: Protocol,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app_protocol: Option<String>,
    pub port: NonZeroU16,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImportType {
    #[default]
    #[serde(rename = "ClusterSetIP")]
    ClusterSetIp,
    Headless,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionAffinity {
    #[default]
    None,
    #[serde(rename = "ClientIP")]
    ClientIp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionAffinityConfig {
    #[serde(rename = "clientIP", rename_all = "camelCase")]
    ClientIp { timeout_seconds: u32 },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum IpFamily {
    #[serde(rename = "IPv4")]
    V4,
    #[serde(rename = "IPv6")]
    V6,
}

impl IpFamily {
    pub const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }

    /// Returns the name that Kubernetes uses for the IP family.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Wire {
    cluster: String,
    name: String,
    namespace: String,
    #[serde(default, skip_serializing_if = "Zero::is_zero")]
    annotations: Zero<BTreeMap<String, String>>,
    #[serde(default, skip_serializing_if = "Zero::is_zero")]
    labels: Zero<BTreeMap<String, String>>,
    export_creation_timestamp: String,
    #[serde(flatten)]
    properties: ServiceProperties,
}

impl ExportedService {
    /// The maximum size of an encoded record in bytes. Larger values are rejected.
    pub const MAX_BYTES: usize = 64 << 10;

    pub fn record_name(&self) -> RecordName {
        RecordName::ServiceExport(self.name.clone())
    }

    /// Encodes the service export as JSON, with the cluster name of `keyspace`.
    pub fn encode(&self, keyspace: &Keyspace) -> Vec<u8> {
        go_json::encode(&Wire {
            cluster: keyspace.cluster.to_string(),
            name: self.name.name.to_string(),
            namespace: self.name.namespace.to_string(),
            annotations: Zero(self.annotations.clone()),
            labels: Zero(self.labels.clone()),
            export_creation_timestamp: rfc3339(self.created),
            properties: self.properties.clone(),
        })
    }

    /// Decodes the service export that the cluster of `keyspace` published under `name`.
    ///
    /// Unlike Cilium, this rejects values that no Service can have, because the oldest export
    /// determines the properties for all clusters.
    ///
    /// # Errors
    /// [`RecordError`] if the value is too large or invalid, or does not match its key or cluster.
    pub fn decode(
        keyspace: &Keyspace,
        name: &NamespacedName,
        value: &[u8],
    ) -> Result<Self, RecordError> {
        let export = go_json::decode(value, Self::MAX_BYTES)
            .and_then(|wire: Wire| wire.validated(keyspace, name));
        export.map_err(|rejection| RecordError {
            key: keyspace.key(&RecordName::ServiceExport(name.clone())),
            rejection,
        })
    }
}

impl Wire {
    /// Converts the JSON form of a service export, after checking that it matches its store key and
    /// cluster, and that Kubernetes would accept its name, properties, labels and annotations.
    fn validated(
        self,
        keyspace: &Keyspace,
        name: &NamespacedName,
    ) -> Result<ExportedService, Rejection> {
        Rejection::check_cluster("cluster", &self.cluster, &keyspace.cluster)?;
        Rejection::check_key("namespace", &self.namespace, name.namespace.as_str())?;
        Rejection::check_key("name", &self.name, name.name.as_str())?;
        if name.import_name().is_none() {
            return Err(invalid("name", &self.name));
        }

        let time = &self.export_creation_timestamp;
        let created =
            humantime::parse_rfc3339(time).map_err(|_| invalid("exportCreationTimestamp", time))?;
        check_properties(&self.properties)?;

        let Self {
            labels: Zero(labels),
            annotations: Zero(annotations),
            properties,
            ..
        } = self;
        check_labels_and_annotations(&labels, &annotations)?;

        Ok(ExportedService {
            name: name.clone(),
            created,
            labels,
            annotations,
            properties,
        })
    }
}

fn invalid(field: &'static str, value: &str) -> Rejection {
    Rejection::InvalidField {
        field,
        value: Excerpt::new(value),
    }
}

/// Rejects label keys, label values and annotation keys that Kubernetes does not accept.
fn check_labels_and_annotations(
    labels: &BTreeMap<String, String>,
    annotations: &BTreeMap<String, String>,
) -> Result<(), Rejection> {
    for (key, value) in labels {
        let has_valid_value = value.is_empty() || is_segment(value);
        if !is_key(key) || !has_valid_value {
            return Err(invalid("labels", &format!("{key}={value}")));
        }
    }

    if let Some(key) = annotations.keys().find(|key| !is_key(&key.to_lowercase())) {
        return Err(invalid("annotations", key));
    }
    Ok(())
}

/// Rejects ports, affinity timeouts and traffic policies that a Kubernetes Service cannot have.
fn check_properties(properties: &ServiceProperties) -> Result<(), Rejection> {
    let mut port_names = BTreeSet::new();
    for ExportedPort { name, protocol, .. } in &properties.ports {
        let is_duplicate = !port_names.insert(name);
        let has_valid_name = name.is_empty() || is_dns_label(name);
        if is_duplicate
            || port_names.len() > MAX_PORTS
            || *protocol == Protocol::Any
            || !has_valid_name
        {
            return Err(invalid("ports", name));
        }
    }

    if let Some(SessionAffinityConfig::ClientIp { timeout_seconds }) =
        properties.session_affinity_config
        && !(1..=MAX_AFFINITY_SECONDS).contains(&timeout_seconds)
    {
        return Err(invalid(
            "sessionAffinityConfig",
            &timeout_seconds.to_string(),
        ));
    }

    if let Some(policy) = properties.internal_traffic_policy.as_deref()
        && !matches!(policy, "Cluster" | "Local")
    {
        return Err(invalid("internalTrafficPolicy", policy));
    }
    Ok(())
}

fn is_dns_label(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES && !name.contains('.') && ObjectName::new(name).is_ok()
}

/// Whether Kubernetes accepts the key of a label or annotation (`IsQualifiedName`).
fn is_key(key: &str) -> bool {
    match key.split_once('/') {
        Some((prefix, name)) => ObjectName::new(prefix).is_ok() && is_segment(name),
        None => is_segment(key),
    }
}

fn is_segment(text: &str) -> bool {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric();
    text.len() <= MAX_NAME_BYTES
        && text.starts_with(is_plain)
        && text.ends_with(is_plain)
        && text
            .chars()
            .all(|letter| is_plain(letter) || "-_.".contains(letter))
}

impl NamespacedName {
    /// Returns the name of the import of this service: `web.clusterset` for `web`. `None` if no Service can have this name.
    pub fn import_name(&self) -> Option<Self> {
        let name = self.name.as_str();
        if name.len() > MAX_NAME_BYTES || name.contains('.') {
            return None;
        }
        self.renamed(&format!("{name}{IMPORT_SUFFIX}"))
    }

    /// Returns the name of the exported service for the name of its import: `web` for
    /// `web.clusterset`. Returns `None` if the name lacks that suffix.
    pub fn exported_name(&self) -> Option<Self> {
        self.renamed(self.name.as_str().strip_suffix(IMPORT_SUFFIX)?)
    }

    /// Returns the name of the [`ClusterService`](crate::ClusterService) records with the backends of this service.
    ///
    /// For an ordinary service, this is the service name. For an import, Cilium derives the name
    /// from the first characters of a hash (`pkg/clustermesh/mcsapi`).
    pub fn shared_name(&self) -> Cow<'_, Self> {
        let derived = self.exported_name().and_then(|exported| {
            let hash = data_encoding::BASE32_DNSSEC.encode(&Sha256::digest(exported.to_string()));
            self.renamed(&format!("{DERIVED_PREFIX}{}", &hash[..DERIVED_HASH_LEN]))
        });
        derived.map_or(Cow::Borrowed(self), Cow::Owned)
    }

    /// Whether the name starts with `derived-`, like the service records that hold the backends of
    /// an MCS API import. See [`Self::shared_name`].
    pub fn is_derived(&self) -> bool {
        self.name.as_str().starts_with(DERIVED_PREFIX)
    }

    fn renamed(&self, name: &str) -> Option<Self> {
        Some(Self {
            namespace: self.namespace.clone(),
            name: ObjectName::new(name).ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD: &str = r#"{"cluster":"paris","name":"cart","namespace":"shop","labels":{"tier":"web"},"exportCreationTimestamp":"2026-10-01T08:00:00Z","ports":[{"name":"http","protocol":"TCP","port":80}],"type":"ClusterSetIP","sessionAffinity":"ClientIP","sessionAffinityConfig":{"clientIP":{"timeoutSeconds":10}},"ipFamilies":["IPv4"],"internalTrafficPolicy":"Cluster"}"#;

    #[test]
    fn exports_have_the_fields_of_cilium_and_only_valid_values() {
        let paris = Keyspace::state("paris".parse().unwrap());
        let name = "shop/cart".parse().unwrap();
        let decode = |text: &str| ExportedService::decode(&paris, &name, text.as_bytes());
        assert_eq!(decode(RECORD).unwrap().encode(&paris), RECORD.as_bytes());
        for (valid, invalid) in [
            ("paris", "lyon"),
            ("2026-10-01T08:00:00Z", ""),
            (":80", ":0"),
            ("http", "HTTP"),
            ("TCP", "ANY"),
            ("}],", r#"},{"name":"http","protocol":"UDP","port":80}],"#),
            (":10", ":0"),
            (r#""Cluster""#, r#""Near""#),
        ] {
            assert!(
                decode(&RECORD.replace(valid, invalid)).is_err(),
                "{invalid}"
            );
        }
    }

    #[test]
    fn an_import_has_the_backends_under_the_name_of_cilium() {
        let service: NamespacedName = "default/web".parse().unwrap();
        let import = service.import_name().unwrap();
        assert_eq!(import.to_string(), "default/web.clusterset");
        assert_eq!(
            import.shared_name().to_string(),
            "default/derived-gapqrqeg1j"
        );
        assert_eq!(
            (import.exported_name().as_ref(), &*service.shared_name()),
            (Some(&service), &service)
        );
        assert_eq!(import.import_name(), None);
    }
}
