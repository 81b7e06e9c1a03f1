//! Decides about a request, and gives it the form that was checked. Pure.

use std::borrow::Cow;

use hyper::header::{
    CONNECTION, CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue, TRAILER, TRANSFER_ENCODING,
    UPGRADE,
};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, PathAndQuery};
use hyper::{Method, Request, StatusCode, Uri, Version};
use landbridge_agent_mesh::{RequestTarget, RuleList};
use landbridge_kvstore_schema::{HeaderMatch, HttpRule, Mismatch};

use crate::control::Options;
use crate::rules::Access;
use crate::streams::{HttpDetails, Outcome};

/// The values of `Connection` that the server gets. All others name headers that the next proxy would remove.
const CONNECTION_OPTIONS: [&str; 4] = ["close", "keep-alive", "te", "upgrade"];
/// The methods with a time series of their own.
const METHODS: [&str; 9] = [
    "GET", "POST", "PUT", "DELETE", "HEAD", "PATCH", "OPTIONS", "CONNECT", "TRACE",
];
/// Longest text in a flow, and most headers.
const MAX_TEXT_BYTES: usize = 512;
const MAX_HEADERS: usize = 32;

/// Why the proxy answers by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Denied,
    AmbiguousPath,
    AmbiguousHost,
    AmbiguousLength,
    Overloaded,
    Unreachable,
    BadResponse,
    NoBackend,
    TooManyRequests,
    Timeout,
    Interrupted,
    NoRoute,
    InvalidRoute,
    Misdirected,
    BackendTls,
    Loop,
}

/// The parts of a request that rules look at, besides its headers.
pub(super) struct Head {
    method: Method,
    version: Version,
    host: HeaderValue,
    /// Its normal form, if it has one.
    target: PathAndQuery,
    /// See [`RequestTarget::decoded`].
    decoded: Option<String>,
}

pub(super) struct Checked<'a> {
    pub(super) head: Head,
    /// The first rule that allows it.
    pub(super) rule: Option<(&'a RuleList, &'a HttpRule)>,
    /// The response if none does.
    pub(super) refusal: Refusal,
    /// Conditions with an action, which the request has not met.
    pub(super) mismatches: Vec<&'a HeaderMatch>,
}

impl Refusal {
    /// The status of HTTP, that of gRPC, and the text.
    pub(super) const fn parts(self) -> (StatusCode, u8, &'static str) {
        match self {
            Self::Denied => (StatusCode::FORBIDDEN, 7, "Access denied"),
            Self::AmbiguousPath => (
                StatusCode::BAD_REQUEST,
                13,
                "The path is invalid or ambiguous",
            ),
            Self::AmbiguousHost => (
                StatusCode::BAD_REQUEST,
                13,
                "The host is missing, invalid or ambiguous",
            ),
            Self::AmbiguousLength => (
                StatusCode::BAD_REQUEST,
                13,
                "The length of the body is ambiguous",
            ),
            Self::Overloaded => (
                StatusCode::SERVICE_UNAVAILABLE,
                14,
                "The proxy of the node has too many open requests",
            ),
            Self::Unreachable => (
                StatusCode::SERVICE_UNAVAILABLE,
                14,
                "The proxy of the node cannot reach the server",
            ),
            Self::BadResponse => (
                StatusCode::BAD_GATEWAY,
                14,
                "The response of the server is invalid",
            ),
            Self::NoBackend => (
                StatusCode::SERVICE_UNAVAILABLE,
                14,
                "The service has no backend",
            ),
            Self::TooManyRequests => (
                StatusCode::SERVICE_UNAVAILABLE,
                14,
                "The client has more open requests than the max-requests of the service",
            ),
            Self::Timeout => (
                StatusCode::GATEWAY_TIMEOUT,
                4,
                "The server has not responded within the timeout of the service",
            ),
            Self::NoRoute => (StatusCode::NOT_FOUND, 12, "No route matches the request"),
            Self::InvalidRoute => (
                StatusCode::INTERNAL_SERVER_ERROR,
                14,
                "The route has no valid backend; its status says why",
            ),
            Self::Misdirected => (
                StatusCode::MISDIRECTED_REQUEST,
                14,
                "This host needs a connection of its own",
            ),
            Self::BackendTls => (
                StatusCode::SERVICE_UNAVAILABLE,
                14,
                "The TLS of the server does not fit its BackendTLSPolicy",
            ),
            Self::Loop => (
                StatusCode::LOOP_DETECTED,
                13,
                "The request has passed too many proxies; its routes form a loop",
            ),
            Self::Interrupted => (
                StatusCode::BAD_GATEWAY,
                14,
                "The connection to the server has ended before the response",
            ),
        }
    }
}

/// Finds the rule that allows a request. If the rules are enforced, the request gets the form that they have matched.
pub(super) fn check<'a>(
    access: &'a Access,
    request: &mut Parts,
    has_two_lengths: bool,
) -> Checked<'a> {
    let mut head = Head::new(request);
    if let Err(refusal) = head.normalise(request, has_two_lengths) {
        return Checked {
            head,
            rule: None,
            refusal,
            mismatches: Vec::new(),
        };
    }
    if access.is_enforced() {
        head.apply(request);
    }
    let (mut first, mut mismatches, mut named) = (None, Vec::new(), Vec::new());
    for (list, rule) in head.rules(access, &request.headers) {
        first = first.or(Some((list, rule)));
        named.extend(rule.headers.iter().map(|header| header.name.as_str()));
        let actions = rule
            .headers
            .iter()
            .filter(|header| header.mismatch.is_some());
        mismatches.extend(actions.filter(|header| !head.has_header(&request.headers, header)));
    }
    if access.is_enforced() && !named.is_empty() {
        remove_aliases(&mut request.headers, &named);
    }
    mismatches.sort_unstable();
    mismatches.dedup();
    for header in &mismatches {
        change_header(&mut request.headers, header);
    }
    Checked {
        head,
        rule: first,
        refusal: Refusal::Denied,
        mismatches,
    }
}

/// Gives a request the form that routes match: a normal target without scheme and host, and the header `Host`.
pub(super) fn normalise(request: &mut Parts, has_two_lengths: bool) -> Result<(), Refusal> {
    let mut head = Head::new(request);
    head.normalise(request, has_two_lengths)?;
    head.apply(request);
    request.headers.insert(HOST, head.host);
    request.uri = head.target.into();
    Ok(())
}

/// Removes other ways to give a server a value for headers that rules name: CGI reads `X_A` as `X-A`, and some servers merge trailers.
fn remove_aliases(headers: &mut HeaderMap, named: &[&str]) {
    let is_named = |name: &str| {
        named.iter().any(|own| {
            own.replace('_', "-")
                .eq_ignore_ascii_case(&name.replace('_', "-"))
        })
    };
    let aliases = headers
        .keys()
        .filter(|name| !named.contains(&name.as_str()) && is_named(name.as_str()));
    for alias in aliases.cloned().collect::<Vec<_>>() {
        headers.remove(alias);
    }
    // With HTTP/1, hyper sends only the trailers that are announced.
    let announces = |value: &HeaderValue| {
        value.to_str().map_or(true, |list| {
            list.split(',').any(|name| is_named(name.trim()))
        })
    };
    if headers.get_all(TRAILER).iter().any(announces) {
        headers.remove(TRAILER);
    }
}

pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers
        .get(CONTENT_TYPE)
        .and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    kind.is_some_and(|rest| matches!(rest, [] | [b'+' | b';', ..]))
}

/// Whether a request that was checked asks to leave HTTP.
pub(super) fn wants_tunnel<B>(request: &Request<B>) -> bool {
    request.version() < Version::HTTP_2
        && (request.headers().contains_key(UPGRADE) || request.method() == Method::CONNECT)
}

fn is_websocket(headers: &HeaderMap) -> bool {
    headers
        .get_all(UPGRADE)
        .iter()
        .map(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
        .eq([true])
}

impl Head {
    fn new(request: &Parts) -> Self {
        Self {
            method: request.method.clone(),
            version: request.version,
            host: HeaderValue::from_static(""),
            target: request
                .uri
                .path_and_query()
                .cloned()
                .unwrap_or(PathAndQuery::from_static("/")),
            decoded: None,
        }
    }

    fn normalise(&mut self, request: &Parts, has_two_lengths: bool) -> Result<(), Refusal> {
        let mut hosts = request.headers.get_all(HOST).iter();
        let of_uri = request.uri.authority().map(Authority::as_str);
        self.host = match (of_uri, hosts.next(), hosts.next()) {
            (Some(one), Some(other), None)
                if one.as_bytes().eq_ignore_ascii_case(other.as_bytes()) =>
            {
                other.clone()
            }
            (Some(host), None, None) => host.parse().map_err(|_| Refusal::AmbiguousHost)?,
            (None, Some(host), None) => host.clone(),
            (None, None, None) if request.version != Version::HTTP_11 => {
                HeaderValue::from_static("")
            }
            _ => return Err(Refusal::AmbiguousHost),
        };
        // gRPC sends the escaped name of its target, such as the path of a socket.
        let is_of_host = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~:[]%".contains(byte);
        if !self.host.as_bytes().iter().all(is_of_host) {
            return Err(Refusal::AmbiguousHost);
        }
        let mut encodings = request.headers.get_all(TRANSFER_ENCODING).iter();
        if encodings.next().is_some_and(|first| {
            has_two_lengths || !first.as_bytes().eq_ignore_ascii_case(b"chunked")
        }) || encodings.next().is_some()
        {
            return Err(Refusal::AmbiguousLength);
        }
        // No rule could check what a tunnel carries.
        if request.method == Method::CONNECT {
            return Err(Refusal::Denied);
        }
        let RequestTarget { normal, decoded } =
            RequestTarget::new(self.target.as_str()).ok_or(Refusal::AmbiguousPath)?;
        self.decoded = decoded;
        if let Cow::Owned(normal) = normal {
            self.target = normal.try_into().map_err(|_| Refusal::AmbiguousPath)?;
        }
        Ok(())
    }

    /// Gives a request the normal target, and removes what would let it leave HTTP or lose a header on its way.
    fn apply(&self, request: &mut Parts) {
        if request.uri.path_and_query() != Some(&self.target) {
            let mut parts = request.uri.clone().into_parts();
            parts.path_and_query = Some(self.target.clone());
            request.uri = Uri::from_parts(parts).unwrap_or_else(|_| self.target.clone().into());
        }
        let headers = &mut request.headers;
        if headers.contains_key(UPGRADE)
            && !(request.method == Method::GET && is_websocket(headers))
        {
            headers.remove(UPGRADE);
        }
        let has_upgrade = headers.contains_key(UPGRADE);
        let is_kept = |option: &str| {
            CONNECTION_OPTIONS.iter().any(|known| {
                option.eq_ignore_ascii_case(known) && (has_upgrade || *known != "upgrade")
            })
        };
        if headers
            .get_all(CONNECTION)
            .iter()
            .all(|value| value.to_str().is_ok_and(is_kept))
        {
            return;
        }
        let options = headers
            .get_all(CONNECTION)
            .iter()
            .filter_map(|value| value.to_str().ok())
            .flat_map(|value| value.split(','));
        let (kept, named): (Vec<_>, Vec<_>) = options
            .map(|option| option.trim().to_lowercase())
            .partition(|option| is_kept(option));
        headers.remove(CONNECTION);
        for name in named.iter().filter(|name| {
            !["host", "content-length", "transfer-encoding"].contains(&name.as_str())
        }) {
            headers.remove(name);
        }
        headers.extend(
            HeaderValue::try_from(kept.join(", "))
                .ok()
                .filter(|value| !value.is_empty())
                .map(|value| (CONNECTION, value)),
        );
    }

    /// Returns the rules that allow the request.
    fn rules<'a>(
        &self,
        access: &'a Access,
        headers: &HeaderMap,
    ) -> impl Iterator<Item = (&'a RuleList, &'a HttpRule)> {
        let is_allowed = self
            .decoded
            .as_ref()
            .is_none_or(|decoded| self.rules_for(access, headers, decoded).next().is_some());
        self.rules_for(access, headers, self.target.as_str())
            .filter(move |_| is_allowed)
    }

    fn rules_for<'a>(
        &self,
        access: &'a Access,
        headers: &HeaderMap,
        target: &str,
    ) -> impl Iterator<Item = (&'a RuleList, &'a HttpRule)> {
        let lists = access
            .lists
            .iter()
            .filter_map(|list| Some((&list.source, list.http()?)));
        let rules = lists.flat_map(move |(list, (rules, matcher))| {
            matcher
                .matching(self.method.as_str(), Some(self.host.as_bytes()), target)
                .map(move |at| (list, &rules[at]))
        });
        rules.filter(move |(_, rule)| {
            rule.headers
                .iter()
                .all(|header| header.mismatch.is_some() || self.has_header(headers, header))
        })
    }

    /// Several values count as one, with commas (RFC 9110, section 5.3), because a server may read any of them.
    fn has_header(
        &self,
        headers: &HeaderMap,
        HeaderMatch { name, value, .. }: &HeaderMatch,
    ) -> bool {
        let values: Vec<&[u8]> = if name == "host" {
            vec![self.host.as_bytes()]
        } else {
            headers
                .get_all(name)
                .iter()
                .map(HeaderValue::as_bytes)
                .collect()
        };
        !values.is_empty()
            && value
                .as_ref()
                .is_none_or(|value| values.join(&b',') == value.as_bytes())
    }

    /// Whether rules allow the tunnel that this request has opened.
    pub(super) fn allows_tunnel(&self, access: &Access, headers: &HeaderMap) -> bool {
        is_websocket(headers) && self.rules(access, headers).next().is_some()
    }

    const fn protocol(&self) -> &'static str {
        match self.version {
            Version::HTTP_10 => "HTTP/1.0",
            Version::HTTP_2 => "HTTP/2",
            _ => "HTTP/1.1",
        }
    }

    pub(super) fn outcome(&self, status: u16) -> Outcome {
        let method = METHODS
            .into_iter()
            .find(|method| self.method == *method)
            .unwrap_or("other");
        Outcome::Http {
            method: method.into(),
            protocol: self.protocol().into(),
            status,
            grpc_status: None,
        }
    }

    pub(super) fn details(
        &self,
        request: &Parts,
        (mismatches, refusal): (&[&HeaderMatch], Refusal),
        options: &Options,
    ) -> HttpDetails {
        let text = |bytes: &[u8]| {
            String::from_utf8_lossy(&bytes[..bytes.len().min(MAX_TEXT_BYTES)]).into_owned()
        };
        let headers = request
            .headers
            .iter()
            .take(MAX_HEADERS)
            .map(|(name, value)| {
                let is_shown = options
                    .shown_headers
                    .iter()
                    .any(|shown| name == shown.as_str());
                (
                    text(name.as_ref()),
                    is_shown.then(|| text(value.as_bytes())),
                )
            });
        HttpDetails {
            method: text(self.method.as_str().as_bytes()),
            // Without the password of an invalid one.
            host: text(
                self.host
                    .as_bytes()
                    .rsplit(|byte| *byte == b'@')
                    .next()
                    .unwrap_or_default(),
            ),
            target: text(
                if options.shows_queries {
                    self.target.as_str()
                } else {
                    self.target.path()
                }
                .as_bytes(),
            ),
            protocol: self.protocol().into(),
            headers: headers.collect(),
            mismatches: mismatches
                .iter()
                .take(MAX_HEADERS)
                .map(|header| header.name.clone())
                .collect(),
            defect: (refusal != Refusal::Denied).then(|| refusal.parts().2.into()),
        }
    }
}

fn change_header(
    headers: &mut HeaderMap,
    HeaderMatch {
        name,
        value,
        mismatch,
    }: &HeaderMatch,
) {
    let (Ok(name), Ok(value)) = (
        HeaderName::try_from(name),
        HeaderValue::try_from(value.as_deref().unwrap_or_default()),
    ) else {
        return;
    };
    match mismatch {
        Some(Mismatch::Add) => drop(headers.try_append(name, value)),
        Some(Mismatch::Replace) => drop(headers.try_insert(name, value)),
        Some(Mismatch::Delete) => drop(headers.remove(name)),
        Some(Mismatch::Log) | None => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::rules::tests::access;

    /// Returns the request that the server gets, or the status.
    fn forwarded(access: &Access, request: &str) -> String {
        let mut lines = request.split('|');
        let (method, uri) = lines.next().unwrap().split_once(' ').unwrap();
        let mut builder = Request::builder().method(method).uri(uri);
        for (name, value) in lines.map(|line| line.split_once(": ").unwrap()) {
            builder = builder.header(name, value);
        }
        let (mut parts, ()) = builder.body(()).unwrap().into_parts();
        let checked = check(access, &mut parts, false);
        if checked.rule.is_none() && access.is_enforced() {
            return checked.refusal.parts().0.as_str().to_owned();
        }
        let mut headers: Vec<_> = parts
            .headers
            .iter()
            .map(|(name, value)| format!("|{name}: {}", value.to_str().unwrap()))
            .collect();
        headers.sort();
        format!("{} {}{}", parts.method, parts.uri, headers.concat())
    }

    #[test]
    fn the_server_gets_what_the_rules_have_matched() {
        let action = |name, mismatch| json!({"name": name, "value": "1", "mismatch": mismatch});
        let mut access = access(&json!({"http": [
            {"method": "GET|HEAD", "path": "/public/.*"},
            {"path": "/one/[^/]*"},
            {"path": "/tenant", "headers": [{"name": "x-a", "value": "1"}]},
            {"host": "admin", "headers": [{"name": "token", "value": "t"}]},
            {"path": "/change", "headers": [action("a", "ADD"), action("d", "DELETE"), action("l", "LOG"), action("r", "REPLACE")]},
        ]}));
        for (request, expected) in [
            ("GET /public/a?b|host: x", "GET /public/a?b|host: x"),
            ("GETS /public/a|host: x", "403"),
            ("GET /public/../admin|host: x", "403"),
            ("GET /x/..//public/%61|host: x", "GET /public/a|host: x"),
            (
                "GET http://x/x/../public/a|host: x",
                "GET http://x/public/a|host: x",
            ),
            ("GET /public/a%2Fb|host: x", "GET /public/a%2Fb|host: x"),
            ("GET /one/a%2Fb|host: x", "403"),
            ("GET /public/..%2Fadmin|host: x", "400"),
            ("GET /public/a", "400"),
            ("GET /public/a|host: x|host: y", "400"),
            ("GET http://y/|host: admin|token: t", "400"),
            (
                "GET /public/a|host: x|transfer-encoding: gzip, chunked",
                "400",
            ),
            ("CONNECT admin:80|host: admin:80|token: t", "403"),
            ("PUT /|host: admin|token: t", "PUT /|host: admin|token: t"),
            ("PUT /|host: admin|token: t|token: u", "403"),
            (
                "PUT /|host: admin|token: t|trailer: a, Token",
                "PUT /|host: admin|token: t",
            ),
            (
                "GET /tenant|host: x|x-a: 1|x_a: 2|x_b: 3|trailer: b",
                "GET /tenant|host: x|trailer: b|x-a: 1|x_b: 3",
            ),
            ("PUT /|host: admin|token: t|connection: close, token", "403"),
            (
                "GET /public/|host: x|connection: Upgrade, HTTP2-Settings|upgrade: h2c|http2-settings: a",
                "GET /public/|host: x",
            ),
            (
                "GET /public/|connection: Upgrade|host: x|upgrade: WebSocket",
                "GET /public/|connection: Upgrade|host: x|upgrade: WebSocket",
            ),
            (
                "GET /change|a: 2|d: 2|host: x|l: 2|r: 2",
                "GET /change|a: 1|a: 2|host: x|l: 2|r: 1",
            ),
            (
                "GET /change|a: 1|d: 1|host: x|r: 1",
                "GET /change|a: 1|d: 1|host: x|r: 1",
            ),
        ] {
            assert_eq!(forwarded(&access, request), expected, "{request}");
        }
        access.is_audited = true;
        assert_eq!(
            forwarded(&access, "GET //a/..%2Fb|host: x|upgrade: h2c"),
            "GET //a/..%2Fb|host: x|upgrade: h2c"
        );
    }
}
