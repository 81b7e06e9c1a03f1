//! A common representation for all kinds of Gateway API routes. Matches and filters use the fields
//! and defaults of Gateway API 1.6.

use std::collections::BTreeSet;
use std::fmt;

use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

use crate::landbridge::is_default;
use crate::{LandbridgeRecord, NamespacedName, ObjectName};

/// The memory limit in bytes for a compiled regular expression in a route, and for the expression's
/// cache.
const MAX_PATTERN_BYTES: usize = 64 << 10;

/// A Gateway API route that at least one parent (a Gateway listener or a Service) has accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Route {
    /// The creation time in RFC 3339 format, or empty. If routes match equally well, the oldest wins.
    #[serde(skip_serializing_if = "is_default")]
    pub created: String,
    pub parents: Vec<RouteParent>,
    pub rules: Vec<RouteRule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RouteParent {
    /// Attaches the route to a Gateway listener. `hostnames` lists the hosts that the route serves
    /// there. Each matches [`Listener::hostname`](super::Listener::hostname) and has the same
    /// format.
    Listener {
        gateway: NamespacedName,
        listener: String,
        hostnames: Vec<String>,
    },
    /// Attaches the route to a Service. If `clients` is set, the route applies only to client pods
    /// in that namespace.
    Service {
        service: NamespacedName,
        ports: BTreeSet<u16>,
        clients: Option<ObjectName>,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteRule {
    /// The rule applies if any of these conditions matches. A connection is matched like a request
    /// for the path `/`, with the connection's server name as the host.
    pub matches: Vec<RouteMatch>,
    #[serde(skip_serializing_if = "is_default")]
    pub filters: Option<Box<Filters>>,
    pub backends: Vec<RouteBackend>,
    /// The timeout until the response headers arrive, or 0 for no timeout. With `None`, the
    /// service's timeout applies.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout_millis: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub retry: Option<Box<RouteRetry>>,
}

/// How a rule repeats failed requests (GEP-1731). It replaces the retry settings of the backend's service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteRetry {
    /// The most retries after the first attempt, up to [`RouteRetry::MAX_RETRIES`].
    pub retries: u8,
    /// The status codes after which a request is repeated, whatever its method is.
    pub codes: BTreeSet<u16>,
    /// The pause before each retry.
    pub backoff_millis: u32,
    /// The time until the response headers of one attempt arrive, or 0 for no timeout.
    pub attempt_timeout_millis: u32,
}

impl RouteRetry {
    pub const MAX_RETRIES: u8 = 10;
}

/// The conditions that a request must all meet to match a route rule.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteMatch {
    pub path: PathMatch,
    #[serde(skip_serializing_if = "is_default")]
    pub method: Option<String>,
    /// The header conditions, with header names in lower case.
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
    /// Matches a prefix that consists of whole path segments.
    PathPrefix,
    /// Matches a regular expression. See [`RouteMatch::pattern`].
    RegularExpression,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RouteBackend {
    /// The relative weight of the backend, which is always greater than 0.
    pub weight: u32,
    /// The service port to forward to, or `None` if the backend reference is invalid. Traffic that
    /// is assigned to an invalid backend fails.
    pub port: Option<BackendPort>,
    #[serde(skip_serializing_if = "is_default")]
    pub filters: Option<Box<Filters>>,
    /// Whether a Gateway uses HTTP/2 to connect to the backend.
    #[serde(skip_serializing_if = "is_default")]
    pub is_http2: bool,
    /// The TLS settings for connections to the backend. Only Gateways use them.
    #[serde(skip_serializing_if = "is_default")]
    pub tls: Option<Box<BackendTls>>,
}

/// The service and port to which a route forwards traffic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendPort {
    pub service: NamespacedName,
    pub port: u16,
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_udp: bool,
}

/// The requirements of a `BackendTLSPolicy`. If there is no CA, all connections fail.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackendTls {
    /// The server name (SNI) that is sent to the backend. The backend's certificate must contain
    /// it, unless `names` lists the accepted subject alternative names.
    pub hostname: String,
    /// The names of the [`Certificates`](super::Certificates) records with the trusted CAs.
    pub cas: Vec<String>,
    /// DNS names and URIs, at least one of which the backend's certificate must contain.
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
    /// The status code of the redirect. The default is 302.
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

/// A backend to which requests are mirrored. The backend's responses are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    pub backend: RouteBackend,
    /// The fraction of requests that is mirrored, as numerator and denominator.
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
    /// How long clients may cache a preflight response, in seconds. The default is 5.
    pub max_age: Option<u32>,
}

impl LandbridgeRecord for Route {}

impl RouteRule {
    /// Returns the rule's backends, including the backends that requests are mirrored to.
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
    /// If the expression is invalid, or needs more than 64 KiB when compiled.
    pub fn pattern(text: &str) -> Result<Regex, regex::Error> {
        let build = |text: &str| {
            RegexBuilder::new(text)
                .unicode(false)
                .size_limit(MAX_PATTERN_BYTES)
                .dfa_size_limit(MAX_PATTERN_BYTES)
                .build()
        };

        // Validate the expression on its own first, because an unbalanced `)` in it could close the
        // group that anchors it.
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
