//! Routes of all kinds in one form. Matches and filters have the fields of Gateway API 1.6, with its defaults.

use std::collections::BTreeSet;
use std::fmt;

use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use crate::landbridge::is_default;
use crate::{LandbridgeRecord, NamespacedName, ObjectName};

/// Limit for a compiled regular expression, and for its cache.
const MAX_PATTERN_BYTES: usize = 64 << 10;

/// A route that at least one parent has accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Route {
    /// RFC 3339, or empty. Among equal matches, that of the oldest route counts.
    #[serde(skip_serializing_if = "is_default")]
    pub created: String,
    pub parents: Vec<RouteParent>,
    pub rules: Vec<RouteRule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RouteParent {
    /// The host names have the form of [`Listener::hostname`](super::Listener::hostname), and lie within it.
    Listener {
        gateway: NamespacedName,
        listener: String,
        hostnames: Vec<String>,
    },
    /// With `clients`, it applies only to the pods of that namespace.
    Service {
        service: NamespacedName,
        ports: BTreeSet<u16>,
        clients: Option<ObjectName>,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteRule {
    /// One of them has to fit. A connection counts as a request for `/` of its server name.
    pub matches: Vec<RouteMatch>,
    #[serde(skip_serializing_if = "is_default")]
    pub filters: Option<Box<Filters>>,
    pub backends: Vec<RouteBackend>,
    /// Longest time until the head of the response; 0 for none. With `None`, that of the service applies.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_millis: Option<u32>,
}

/// All conditions have to hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteMatch {
    pub path: PathMatch,
    #[serde(skip_serializing_if = "is_default")]
    pub method: Option<String>,
    /// With names in lower case.
    #[serde(skip_serializing_if = "is_default")]
    pub headers: Vec<ValueMatch>,
    #[serde(skip_serializing_if = "is_default")]
    pub query_params: Vec<ValueMatch>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PathMatch {
    #[serde(rename = "type")]
    pub kind: MatchKind,
    pub value: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ValueMatch {
    #[serde(rename = "type", default)]
    pub kind: MatchKind,
    pub name: String,
    pub value: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MatchKind {
    #[default]
    Exact,
    /// Whole segments of a path.
    PathPrefix,
    /// See [`RouteMatch::pattern`].
    RegularExpression,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteBackend {
    /// Above 0.
    pub weight: u32,
    /// `None` if the reference is invalid. Its share of the traffic fails.
    pub port: Option<BackendPort>,
    #[serde(skip_serializing_if = "is_default")]
    pub filters: Option<Box<Filters>>,
    /// Whether a Gateway speaks HTTP/2 with it.
    #[serde(skip_serializing_if = "is_default")]
    pub is_http2: bool,
    /// For Gateways only.
    #[serde(skip_serializing_if = "is_default")]
    pub tls: Option<Box<BackendTls>>,
}

/// A port of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendPort {
    pub service: NamespacedName,
    pub port: u16,
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_udp: bool,
}

/// What a `BackendTLSPolicy` demands. Without any CA, no connection succeeds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackendTls {
    /// The server name. The certificate needs it, unless there are `names`.
    pub hostname: String,
    /// Names of [`Certificates`](super::Certificates).
    pub cas: Vec<String>,
    /// DNS names and URIs. The certificate needs one of them.
    pub names: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Filters {
    #[serde(skip_serializing_if = "is_default")]
    pub request_headers: HeaderChanges,
    #[serde(skip_serializing_if = "is_default")]
    pub response_headers: HeaderChanges,
    #[serde(skip_serializing_if = "is_default")]
    pub redirect: Option<Redirect>,
    #[serde(skip_serializing_if = "is_default")]
    pub rewrite: Rewrite,
    #[serde(skip_serializing_if = "is_default")]
    pub mirrors: Vec<Mirror>,
    #[serde(skip_serializing_if = "is_default")]
    pub cors: Option<Cors>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HeaderChanges {
    pub set: Vec<Header>,
    pub add: Vec<Header>,
    pub remove: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub name: String,
    pub value: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Redirect {
    pub scheme: Option<String>,
    pub hostname: Option<String>,
    pub path: Option<PathChange>,
    pub port: Option<u16>,
    /// 302 by default.
    pub status_code: Option<u16>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rewrite {
    pub hostname: Option<String>,
    pub path: Option<PathChange>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all_fields = "camelCase")]
pub enum PathChange {
    ReplaceFullPath { replace_full_path: String },
    ReplacePrefixMatch { replace_prefix_match: String },
}

/// A backend that gets copies of requests. Its responses are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    pub backend: RouteBackend,
    /// It gets the first number of requests out of the second.
    pub fraction: [u32; 2],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct Cors {
    pub allow_origins: Vec<String>,
    pub allow_credentials: bool,
    pub allow_methods: Vec<String>,
    pub allow_headers: Vec<String>,
    pub expose_headers: Vec<String>,
    /// In seconds; 5 by default.
    pub max_age: Option<u32>,
}

impl LandbridgeRecord for Route {}

impl RouteRule {
    /// Returns its backends, and those of its mirrors.
    pub fn all_backends(&self) -> impl Iterator<Item = &RouteBackend> {
        let filters = self
            .filters
            .iter()
            .chain(self.backends.iter().flat_map(|backend| &backend.filters));
        self.backends.iter().chain(
            filters
                .flat_map(|filters| &filters.mirrors)
                .map(|mirror| &mirror.backend),
        )
    }
}

impl RouteMatch {
    /// Compiles a regular expression in the syntax of RE2, which has to match the whole value.
    ///
    /// # Errors
    /// If it is invalid, or needs more than 64 KiB.
    pub fn pattern(text: &str) -> Result<Regex, regex::Error> {
        let build = |text: &str| {
            RegexBuilder::new(text)
                .unicode(false)
                .size_limit(MAX_PATTERN_BYTES)
                .dfa_size_limit(MAX_PATTERN_BYTES)
                .build()
        };
        // First alone, or it could close the group.
        build(text).and_then(|_| build(&format!("^(?:{text})$")))
    }
}

impl Default for PathMatch {
    fn default() -> Self {
        Self {
            kind: MatchKind::PathPrefix,
            value: "/".to_owned(),
        }
    }
}

impl fmt::Display for BackendPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.service, self.port)
    }
}
