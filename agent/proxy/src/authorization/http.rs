//! The head of an HTTP request as policies see it, and the form in which the server receives it.
//!
//! A rule is only sound if the server reads the request as the rule did. So the proxy rewrites the
//! parts of a request that the matching rules have looked at, and leaves the other parts alone.

use std::borrow::Cow;

use hyper::header::{
    CONNECTION, CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue, TRAILER, TRANSFER_ENCODING,
    UPGRADE,
};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::{Method, Uri, Version};
use landbridge_agent_mesh::RequestTarget;
use landbridge_kvstore_schema::{HeaderMatch, HttpRule, Mismatch};

use super::{Decision, MatchedRule, Rule};
use crate::rules::Access;

/// The `Connection` header values that are forwarded to the server. With any other value, a client
/// could make a later proxy strip a header that the policy requires.
const CONNECTION_OPTIONS: [&str; 4] = ["close", "keep-alive", "te", "upgrade"];
/// Headers that are forwarded even if `Connection` lists them as hop-by-hop, because they determine
/// the request's host and body length, or name the client behind a trusted proxy.
const ESSENTIAL_HEADERS: [&str; 5] = [
    "host",
    "content-length",
    "transfer-encoding",
    "x-forwarded-for",
    "x-forwarded-proto",
];

/// The parts of a request that policies and routes look at.
#[derive(Clone, Debug)]
pub(crate) struct Head {
    pub(crate) method: Method,
    pub(crate) version: Version,
    /// The host from the `Host` header or the request target. Empty if the request has neither.
    pub(crate) host: HeaderValue,
    /// The path and query as the client sent them.
    original_target: PathAndQuery,
    /// The normalized request target, or `None` if the path is invalid or ambiguous.
    normal_target: Option<NormalTarget>,
    /// Set if the host or the body length of the request is invalid or ambiguous.
    framing_defect: Option<Defect>,
    /// The request headers. They are empty unless this value was created by [`Head::with_headers`].
    headers: HeaderMap,
}

#[derive(Clone, Debug)]
struct NormalTarget {
    target: PathAndQuery,
    /// The request target as read by servers that decode escaped slashes. See
    /// [`RequestTarget::decoded`].
    decoded: Option<String>,
}

/// Identifies which part of an HTTP request is invalid or ambiguous, so that the server might
/// interpret it differently than the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    Path,
    Host,
    BodyLength,
}

/// The protocols that a client may switch to with the `Upgrade` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UpgradePolicy {
    WebSocketOnly,
    /// Allows an upgrade to any protocol that does not carry further HTTP requests. Such requests
    /// would bypass routing and the flow log.
    AnyExceptHttp,
}

impl Defect {
    pub(crate) const fn text(self) -> &'static str {
        match self {
            Self::Path => "The path is invalid or ambiguous",
            Self::Host => "The host is missing, invalid or ambiguous",
            Self::BodyLength => "The length of the body is ambiguous",
        }
    }
}

impl UpgradePolicy {
    /// Returns the protocols to which a request may upgrade, given the policy rules that it
    /// matches. Traffic after an upgrade could bypass the HTTP restrictions, so only WebSocket is
    /// permitted unless one of the rules allows every request.
    pub(super) fn of_rules(rules: &[MatchedRule<'_>]) -> Self {
        let has_no_conditions = |rule: &HttpRule| *rule == HttpRule::default();
        if http_rules(rules).any(has_no_conditions) {
            Self::AnyExceptHttp
        } else {
            Self::WebSocketOnly
        }
    }

    fn allows(self, method: &Method, headers: &HeaderMap) -> bool {
        let mut values = headers.get_all(UPGRADE).iter();
        let Some(value) = values.next() else {
            return false;
        };
        if values.next().is_some() {
            return false;
        }
        let Ok(protocols) = value.to_str() else {
            return false;
        };

        match self {
            Self::WebSocketOnly => {
                method == Method::GET && protocols.eq_ignore_ascii_case("websocket")
            }
            Self::AnyExceptHttp => !protocols.split(',').any(carries_http),
        }
    }
}

/// Whether a protocol in the `Upgrade` header, such as `h2c`, would carry further HTTP requests
/// (RFC 7540, section 3.2, and RFC 2817).
fn carries_http(protocol: &str) -> bool {
    let name = protocol.split('/').next().unwrap_or_default().trim();
    ["h2c", "h2", "http", "tls"]
        .iter()
        .any(|known| name.eq_ignore_ascii_case(known))
}

impl Head {
    /// Extracts the method, version, host and target of a request, which is enough for routing and
    /// the flow log. The headers are not copied.
    ///
    /// `has_two_lengths` says that the client sent both `Content-Length` and `Transfer-Encoding`,
    /// which hyper hides.
    pub(crate) fn new(request: &Parts, has_two_lengths: bool) -> Self {
        let original_target = match request.uri.path_and_query() {
            Some(target) => target.clone(),
            None => PathAndQuery::from_static("/"),
        };
        let host = host_of(request).unwrap_or(HeaderValue::from_static(""));

        let framing_defect = if !has_valid_host(request, &host) {
            Some(Defect::Host)
        } else if !has_clear_length(&request.headers, has_two_lengths) {
            Some(Defect::BodyLength)
        } else {
            None
        };

        Self {
            method: request.method.clone(),
            version: request.version,
            host,
            normal_target: NormalTarget::new(&original_target),
            original_target,
            framing_defect,
            headers: HeaderMap::new(),
        }
    }

    /// Extracts the parts of a request that network policies check. The headers are copied, so that
    /// the request can be checked again if the policies change while it is open.
    pub(crate) fn with_headers(request: &Parts, has_two_lengths: bool) -> Self {
        let mut headers = request.headers.clone();
        remove_connection_tokens(&mut headers);

        Self {
            headers,
            ..Self::new(request, has_two_lengths)
        }
    }

    pub(crate) const fn original_target(&self) -> &PathAndQuery {
        &self.original_target
    }

    /// Returns the target without dot segments, double slashes and needless escapes. `None` if the
    /// path is invalid or ambiguous.
    pub(crate) fn normal_target(&self) -> Option<&PathAndQuery> {
        self.normal_target.as_ref().map(|normal| &normal.target)
    }

    /// Returns the faulty part if the request's host or body length is invalid or ambiguous. Such a
    /// request is unsafe to forward, whatever its path.
    pub(crate) const fn framing_defect(&self) -> Option<Defect> {
        self.framing_defect
    }

    pub(crate) fn defect(&self) -> Option<Defect> {
        let path_defect = self.normal_target.is_none().then_some(Defect::Path);
        self.framing_defect.or(path_defect)
    }

    pub(super) fn may_upgrade(&self, policy: UpgradePolicy) -> bool {
        policy.allows(&self.method, &self.headers)
    }

    /// Returns the rules that allow the request.
    pub(super) fn matching_rules<'a>(&self, access: &'a Access) -> Vec<MatchedRule<'a>> {
        // Deny requests with an ambiguous host or body length. Also deny CONNECT, because no
        // rule could check what its tunnel carries.
        if self.framing_defect.is_some() || self.method == Method::CONNECT {
            return Vec::new();
        }

        // A request with an ambiguous path can only match rules that ignore the path.
        let Some(normal) = &self.normal_target else {
            if has_actions_for_paths(access) {
                return Vec::new();
            }

            let mut rules = self.rules_for_target(access, self.original_target.as_str());
            rules.retain(ignores_path);
            return rules;
        };

        // Some servers decode `%2F` to a slash, so the rules must allow the path both with and
        // without that decoding.
        if let Some(decoded) = &normal.decoded
            && self.rules_for_target(access, decoded).is_empty()
        {
            return Vec::new();
        }
        self.rules_for_target(access, normal.target.as_str())
    }

    fn rules_for_target<'a>(&self, access: &'a Access, target: &str) -> Vec<MatchedRule<'a>> {
        let method = self.method.as_str();
        let host = Some(self.host.as_bytes());
        let mut matched = Vec::new();

        for list in &access.lists {
            let Some((rules, matcher)) = list.http() else {
                continue;
            };
            for position in matcher.matching(method, host, target) {
                let rule = &rules[position];
                let has_required_headers = rule
                    .headers
                    .iter()
                    .all(|header| header.mismatch.is_some() || self.has_header(header));

                if has_required_headers {
                    matched.push(MatchedRule {
                        list: &list.source,
                        rule: Rule::Http(rule),
                    });
                }
            }
        }
        matched
    }

    /// Whether the request meets a rule's header condition. Repeated headers are joined with commas
    /// (RFC 9110, section 5.3), because a server may read any of their values.
    fn has_header(&self, condition: &HeaderMatch) -> bool {
        let values: Vec<&[u8]> = if condition.name == "host" {
            vec![self.host.as_bytes()]
        } else {
            let values = self.headers.get_all(&condition.name).iter();
            values.map(HeaderValue::as_bytes).collect()
        };

        match &condition.value {
            _ if values.is_empty() => false,
            Some(value) => values.join(&b',') == value.as_bytes(),
            None => true,
        }
    }

    /// Returns the unmet header conditions of the matching rules that call for an action, such as
    /// logging or replacing the header, instead of denying the request.
    pub(crate) fn mismatches<'a>(&self, decision: &Decision<'a>) -> Vec<&'a HeaderMatch> {
        let mut mismatches: Vec<_> = http_rules(decision.matched_rules())
            .flat_map(|rule| &rule.headers)
            .filter(|header| header.mismatch.is_some() && !self.has_header(header))
            .collect();

        mismatches.sort_unstable();
        mismatches.dedup();
        mismatches
    }

    /// Rewrites an allowed request to the normalized form that the rules have matched, and applies
    /// their header actions.
    pub(crate) fn rewrite(&self, request: &mut Parts, access: &Access, decision: &Decision<'_>) {
        let rules = decision.matched_rules();

        if access.is_enforced() {
            let is_allowed_for_any_path = rules.iter().any(ignores_path);
            if let Some(target) = self.normal_target()
                && *target != self.original_target
                && (!is_allowed_for_any_path || has_actions_for_paths(access))
            {
                set_target(request, target);
            }

            remove_hop_by_hop(request, UpgradePolicy::of_rules(rules));

            let matched_names: Vec<&str> = http_rules(rules)
                .flat_map(|rule| &rule.headers)
                .map(|header| header.name.as_str())
                .collect();
            if !matched_names.is_empty() {
                remove_aliases(&mut request.headers, &matched_names);
            }
        }

        for header in self.mismatches(decision) {
            apply_mismatch_action(&mut request.headers, header);
        }
    }
}

impl NormalTarget {
    fn new(original: &PathAndQuery) -> Option<Self> {
        let RequestTarget { normal, decoded } = RequestTarget::new(original.as_str())?;
        let target = match normal {
            Cow::Borrowed(_) => original.clone(),
            Cow::Owned(changed) => changed.try_into().ok()?,
        };
        Some(Self { target, decoded })
    }
}

fn http_rules<'a>(rules: &[MatchedRule<'a>]) -> impl Iterator<Item = &'a HttpRule> {
    rules.iter().filter_map(MatchedRule::http)
}

fn ignores_path(matched: &MatchedRule<'_>) -> bool {
    matched.http().is_some_and(|rule| rule.path.is_none())
}

/// Whether any policy rule logs or modifies mismatching headers only for certain paths. Paths must
/// then be normalized even if another rule allows all paths, or a client could evade the rule by
/// spelling a path differently.
fn has_actions_for_paths(access: &Access) -> bool {
    let lists = access.lists.iter().filter_map(|list| list.http());
    lists.flat_map(|(rules, _)| rules).any(|rule| {
        let has_action = rule.headers.iter().any(|header| header.mismatch.is_some());
        has_action && rule.path.is_some()
    })
}

/// Returns the host that a request names. `None` if it names none, or several different ones.
fn host_of(request: &Parts) -> Option<HeaderValue> {
    let mut host_headers = request.headers.get_all(HOST).iter();
    let authority = request.uri.authority().map(Authority::as_str);

    match (authority, host_headers.next(), host_headers.next()) {
        (None, Some(header), None) => Some(header.clone()),
        (Some(authority), None, None) => authority.parse().ok(),
        (Some(authority), Some(header), None) => {
            let is_same = authority.as_bytes().eq_ignore_ascii_case(header.as_bytes());
            is_same.then(|| header.clone())
        }
        _ => None,
    }
}

/// Whether the host of a request is valid. `host` is the result of [`host_of`], or empty.
fn has_valid_host(request: &Parts, host: &HeaderValue) -> bool {
    if !host.is_empty() {
        // Allow `%` in the host, because gRPC clients put their percent-encoded target there, such
        // as the path of a Unix socket.
        let is_host_byte = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~:[]%".contains(byte);
        return host.as_bytes().iter().all(is_host_byte);
    }

    let names_no_host = request.uri.authority().is_none() && !request.headers.contains_key(HOST);
    if names_no_host {
        request.version != Version::HTTP_11
    } else {
        host_of(request).is_some()
    }
}

fn has_clear_length(headers: &HeaderMap, has_two_lengths: bool) -> bool {
    let mut encodings = headers.get_all(TRANSFER_ENCODING).iter();
    match (encodings.next(), encodings.next()) {
        (None, _) => true,
        (Some(encoding), None) => {
            !has_two_lengths && encoding.as_bytes().eq_ignore_ascii_case(b"chunked")
        }
        (Some(_), Some(_)) => false,
    }
}

fn set_target(request: &mut Parts, target: &PathAndQuery) {
    if request.uri.path_and_query() == Some(target) {
        return;
    }

    let mut uri_parts = request.uri.clone().into_parts();
    uri_parts.path_and_query = Some(target.clone());
    request.uri = Uri::from_parts(uri_parts).unwrap_or_else(|_| target.clone().into());
}

/// Removes the `Upgrade` header unless `policy` allows its protocol, and removes the hop-by-hop
/// headers that the `Connection` header lists.
pub(crate) fn remove_hop_by_hop(request: &mut Parts, policy: UpgradePolicy) {
    if request.headers.contains_key(UPGRADE) && !policy.allows(&request.method, &request.headers) {
        request.headers.remove(UPGRADE);
    }
    remove_connection_tokens(&mut request.headers);
}

/// Keeps only standard options such as `close` in the `Connection` header. Any other value names a
/// hop-by-hop header, which is removed along with the value.
fn remove_connection_tokens(headers: &mut HeaderMap) {
    let has_upgrade = headers.contains_key(UPGRADE);
    let is_kept = |token: &str| {
        let is_known = CONNECTION_OPTIONS
            .iter()
            .any(|option| token.eq_ignore_ascii_case(option));
        is_known && (has_upgrade || !token.eq_ignore_ascii_case("upgrade"))
    };

    // In the common case, the `Connection` header needs no change.
    let values = headers.get_all(CONNECTION);
    if values.iter().all(|value| value.to_str().is_ok_and(is_kept)) {
        return;
    }

    let (kept_tokens, header_names): (Vec<_>, Vec<_>) = values
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(|token| token.trim().to_lowercase())
        .partition(|token| is_kept(token));

    headers.remove(CONNECTION);
    for name in header_names {
        if !ESSENTIAL_HEADERS.contains(&name.as_str()) {
            headers.remove(name);
        }
    }
    if !kept_tokens.is_empty()
        && let Ok(value) = HeaderValue::try_from(kept_tokens.join(", "))
    {
        headers.insert(CONNECTION, value);
    }
}

/// Removes other ways to give the server a value for a header that a rule has matched: CGI reads
/// `X_A` as `X-A`, and some servers merge trailers into the headers.
fn remove_aliases(headers: &mut HeaderMap, matched_names: &[&str]) {
    let reads_as_matched = |name: &str| {
        let name = name.replace('_', "-");
        matched_names
            .iter()
            .any(|matched| matched.replace('_', "-").eq_ignore_ascii_case(&name))
    };

    let aliases: Vec<HeaderName> = headers
        .keys()
        .filter(|name| !matched_names.contains(&name.as_str()) && reads_as_matched(name.as_str()))
        .cloned()
        .collect();
    for alias in aliases {
        headers.remove(alias);
    }

    // Removing the `Trailer` header drops the trailers, because hyper sends only announced
    // trailers over HTTP/1.
    let announces_matched = |value: &HeaderValue| match value.to_str() {
        Ok(names) => names.split(',').any(|name| reads_as_matched(name.trim())),
        Err(_) => true,
    };
    if headers.get_all(TRAILER).iter().any(announces_matched) {
        headers.remove(TRAILER);
    }
}

fn apply_mismatch_action(headers: &mut HeaderMap, header: &HeaderMatch) {
    let Ok(name) = HeaderName::try_from(&header.name) else {
        return;
    };
    let Ok(value) = HeaderValue::try_from(header.value.as_deref().unwrap_or_default()) else {
        return;
    };

    // The errors are ignored, because adding a header fails only beyond 32,768 headers.
    match header.mismatch {
        Some(Mismatch::Add) => drop(headers.try_append(name, value)),
        Some(Mismatch::Replace) => drop(headers.try_insert(name, value)),
        Some(Mismatch::Delete) => drop(headers.remove(name)),
        Some(Mismatch::Log) | None => {}
    }
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let Some(content_type) = headers.get(CONTENT_TYPE) else {
        return false;
    };
    let suffix = content_type.as_bytes().strip_prefix(b"application/grpc");
    matches!(suffix, Some([] | [b'+' | b';', ..]))
}

/// Whether a request asks to leave HTTP for another protocol.
pub(crate) fn wants_tunnel(request: &Parts) -> bool {
    request.version < Version::HTTP_2
        && (request.headers.contains_key(UPGRADE) || request.method == Method::CONNECT)
}
