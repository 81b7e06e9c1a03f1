//! Validates the fields that several Kubernetes kinds have in common. Errors name the invalid field.
//!
//! In the `types` module of each kind, missing, `null` and unknown fields never fail to deserialize.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use landbridge_kvstore_schema::{
    IpPrefix, Ipv4Prefix, Ipv6Prefix, Label, NamespacedName, ObjectName, Protocol,
};
use serde::{Deserialize, Deserializer};

/// The path of a field within an object. List elements are identified by their zero-based index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldPath(Vec<String>);

impl FieldPath {
    pub fn of(fields: &[&str]) -> Self {
        Self(fields.iter().map(|field| (*field).to_owned()).collect())
    }

    /// Returns the path of a child field.
    #[must_use]
    pub fn field(&self, field: &str) -> Self {
        Self(self.0.iter().cloned().chain([field.to_owned()]).collect())
    }

    /// Returns the path of an element in this list.
    #[must_use]
    pub fn index(&self, index: usize) -> Self {
        self.field(&index.to_string())
    }

    /// Whether this path is `parent` or lies below it.
    pub fn starts_with(&self, parent: &Self) -> bool {
        self.0.starts_with(&parent.0)
    }

    /// Returns the field names and list indexes that make up the path, starting at the object's root.
    pub fn segments(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Creates an error about this field.
    pub fn error(&self, message: impl Into<String>) -> FieldError {
        FieldError {
            path: self.clone(),
            message: message.into(),
        }
    }

    /// Returns the error for a field whose value `text` is not a valid regular expression.
    pub(crate) fn regex_error(&self, text: &str, error: &regex::Error) -> FieldError {
        // A syntax error spans several lines, and only the last line states the reason.
        let report = error.to_string();
        let last_line = report.lines().last().unwrap_or_default();
        let reason = last_line.trim_start_matches("error: ");
        self.error(format!("invalid regular expression {text:?}: {reason}"))
    }
}

impl fmt::Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.segments()
            .enumerate()
            .try_for_each(|(index, segment)| match segment {
                _ if segment.bytes().all(|byte| byte.is_ascii_digit()) => write!(f, "[{segment}]"),
                _ if segment.contains('.') => write!(f, "[{segment:?}]"),
                _ if index == 0 => f.write_str(segment),
                _ => write!(f, ".{segment}"),
            })
    }
}

/// An invalid field of an object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path}{}{message}", separator(.path))]
pub struct FieldError {
    pub path: FieldPath,
    /// A message that describes the problem and names the invalid value.
    pub message: String,
}

/// Returns the separator between a field path and its error message. The separator is empty for an
/// error about the whole object, which has no path.
fn separator(path: &FieldPath) -> &'static str {
    if path.0.is_empty() { "" } else { ": " }
}

/// Problems that do not make an object invalid.
pub type Warnings = Vec<FieldError>;

/// Maximum length of a namespace name, which is a DNS label without dots (RFC 1123).
const MAX_LABEL_BYTES: usize = 63;

pub(super) fn object_name(metadata: &ObjectMeta) -> Result<ObjectName, FieldError> {
    let path = FieldPath::of(&["metadata", "name"]);
    match metadata.name.as_deref() {
        None | Some("") => Err(path.error("the object has no name")),
        Some(name) => ObjectName::new(name).map_err(|error| path.error(format!("{error}"))),
    }
}

pub(super) fn namespaced_name(metadata: &ObjectMeta) -> Result<NamespacedName, FieldError> {
    let namespace = metadata
        .namespace
        .as_deref()
        .filter(|namespace| !namespace.is_empty());
    let namespace = namespace_name(namespace.or(Some(DEFAULT_NAMESPACE)), "namespace")?;
    Ok(NamespacedName {
        namespace,
        name: object_name(metadata)?,
    })
}

pub(crate) const DEFAULT_NAMESPACE: &str = "default";

pub(super) fn namespace_name(name: Option<&str>, field: &str) -> Result<ObjectName, FieldError> {
    let path = FieldPath::of(&["metadata", field]);
    let name = name
        .filter(|name| !name.is_empty())
        .ok_or_else(|| path.error("the namespace has no name"))?;
    ObjectName::new(name)
        .ok()
        .filter(|name| name.as_str().len() <= MAX_LABEL_BYTES && !name.as_str().contains('.'))
        .ok_or_else(|| {
            path.error(format!(
                "invalid namespace {name:?}, use up to 63 lower-case letters, digits and '-'"
            ))
        })
}

pub(super) fn labels(
    labels: Option<BTreeMap<String, String>>,
) -> Result<BTreeMap<String, String>, FieldError> {
    let labels = labels.unwrap_or_default();
    for (key, value) in &labels {
        Label::new("k8s", key, value).map_err(|error| {
            FieldPath::of(&["metadata", "labels"])
                .field(key)
                .error(format!("{error}"))
        })?;
    }
    Ok(labels)
}

/// Parses an IP address. IPv4 octets with leading zeros are read as decimal, because Kubernetes
/// accepted them for years (KEP-4858).
pub(super) fn ip(path: &FieldPath, text: &str) -> Result<IpAddr, FieldError> {
    let decimal = || {
        let without_zeros = text
            .split('.')
            .map(|number| match number.trim_start_matches('0') {
                "" if !number.is_empty() => "0",
                rest => rest,
            });
        without_zeros
            .collect::<Vec<_>>()
            .join(".")
            .parse::<Ipv4Addr>()
            .ok()
            .map(IpAddr::V4)
    };

    let address = text.parse().ok().or_else(decimal);
    let address = address.ok_or_else(|| path.error(format!("{text:?} is not an IP address")))?;
    Ok(address.to_canonical())
}

/// The maximum edit distance at which an annotation counts as a misspelling of a known annotation.
const MAX_TYPO_DISTANCE: usize = 2;

/// Warns about annotations that look like misspellings of the names in `known` or `switches`, and
/// about switches (boolean annotations) whose value is neither true nor false.
///
/// Other unknown annotations are accepted, because they may belong to other programs.
pub(super) fn check_annotations(
    annotations: &BTreeMap<String, String>,
    known: &[&str],
    switches: &[&str],
    warnings: &mut Warnings,
) {
    for (name, value) in annotations {
        let field = || FieldPath::of(&["metadata", "annotations"]).field(name);
        let names = || known.iter().chain(switches);
        // Compare the lengths first, because computing the edit distance takes quadratic time.
        let is_near = |known: &&&str| {
            known.len().abs_diff(name.len()) <= MAX_TYPO_DISTANCE
                && strsim::osa_distance(known, name) <= MAX_TYPO_DISTANCE
        };

        if switches.contains(&name.as_str()) {
            if !["true", "false"]
                .iter()
                .any(|valid| value.eq_ignore_ascii_case(valid))
            {
                warnings.push(field().error(format!(
                    "{value:?} counts as false, use \"true\" or \"false\""
                )));
            }
        } else if !known.contains(&name.as_str())
            && let Some(suggestion) = names().find(is_near)
        {
            warnings.push(field().error(format!("unknown annotation, use {suggestion}")));
        }
    }
}

pub(super) fn port(path: &FieldPath, number: i32) -> Result<NonZeroU16, FieldError> {
    let port = u16::try_from(number).ok().and_then(NonZeroU16::new);
    port.ok_or_else(|| path.error(format!("invalid port {number}, use 1 to 65535")))
}

/// Validates the end of a port range.
pub(super) fn end_port(
    path: &FieldPath,
    first: Option<NonZeroU16>,
    last: i32,
) -> Result<NonZeroU16, FieldError> {
    let Some(first) = first else {
        return Err(path.error("endPort needs a number as port, the start of the range"));
    };
    let last = port(path, last)?;
    if last < first {
        return Err(path.error(format!(
            "{last} is lower than port {first}, the start of the range"
        )));
    }
    Ok(last)
}

/// Parses a protocol name. A missing protocol means TCP.
pub(super) fn protocol(path: &FieldPath, text: Option<&str>) -> Result<Protocol, FieldError> {
    match text.unwrap_or("TCP") {
        "TCP" => Ok(Protocol::Tcp),
        "UDP" => Ok(Protocol::Udp),
        "SCTP" => Ok(Protocol::Sctp),
        other => Err(path.error(format!("invalid protocol {other:?}, use TCP, UDP or SCTP"))),
    }
}

/// Parses `metadata` without the fields that are not read, such as the large `managedFields`.
pub(super) fn metadata<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ObjectMeta, D::Error> {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Metadata {
        name: Option<String>,
        namespace: Option<String>,
        uid: Option<String>,
        resource_version: Option<String>,
        deletion_timestamp: Option<Time>,
        labels: Option<BTreeMap<String, String>>,
        annotations: Option<BTreeMap<String, String>>,
    }

    let metadata = Option::<Metadata>::deserialize(deserializer)?.unwrap_or_default();
    Ok(ObjectMeta {
        name: metadata.name,
        namespace: metadata.namespace,
        uid: metadata.uid,
        resource_version: metadata.resource_version,
        deletion_timestamp: metadata.deletion_timestamp,
        labels: metadata.labels,
        annotations: metadata.annotations,
        ..ObjectMeta::default()
    })
}

/// Parses an IP address or a CIDR. Clears the host bits of a CIDR, as Cilium does.
pub(super) fn addresses(path: &FieldPath, text: &str) -> Result<IpPrefix, FieldError> {
    let invalid = || path.error(format!("invalid address range {text:?}"));
    let Some((address, len)) = text.split_once('/') else {
        return text.parse().map(IpPrefix::host).map_err(|_| invalid());
    };
    let address = address.parse::<IpAddr>().map_err(|_| invalid())?;
    let len = len.parse::<u8>().map_err(|_| invalid())?;

    let range = match address {
        IpAddr::V4(address) => Ipv4Prefix::containing(address, len).map(IpPrefix::V4),
        IpAddr::V6(address) => Ipv6Prefix::containing(address, len).map(IpPrefix::V6),
    };
    range.map_err(|_| invalid())
}
