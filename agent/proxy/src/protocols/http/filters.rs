//! Applies the filters of routes to requests and responses (Gateway API 1.6,
//! `HTTPRouteFilter`).
//!
//! The functions expect a request with a `Host` header, and a target without scheme and host.

use std::borrow::Cow;

use hyper::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, COOKIE, HOST, HeaderMap,
    HeaderName, HeaderValue, LOCATION, ORIGIN, VARY,
};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode, Uri, Version};
use landbridge_agent_mesh::{changed_path, routed_host};
use landbridge_kvstore_schema::{Cors, Filters, Header, HeaderChanges, PathChange, Redirect};

const DEFAULT_MAX_AGE: u32 = 5;

/// The scheme, port and matched path prefix of an incoming request, which redirect and rewrite
/// filters need.
pub(super) struct Arrival<'a> {
    pub(super) is_secure: bool,
    pub(super) port: u16,
    /// The path prefix by which the request matched the route rule. A rewrite or redirect may
    /// replace it.
    pub(super) prefix: &'a str,
}

pub(super) const fn scheme(is_secure: bool) -> &'static str {
    if is_secure { "https" } else { "http" }
}

/// Returns the host in lower case, without a port or a final dot.
pub(super) fn host(headers: &HeaderMap) -> Cow<'_, str> {
    let host = headers
        .get(HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    let host = routed_host(host);
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) {
        host.to_ascii_lowercase().into()
    } else {
        host.into()
    }
}

/// Returns all values of a header, joined with `separator`.
pub(super) fn joined<'a>(
    headers: &'a HeaderMap,
    name: &str,
    separator: &[u8],
) -> Option<Cow<'a, [u8]>> {
    let values = headers
        .get_all(name)
        .iter()
        .map(|value| Cow::from(value.as_bytes()));
    values.reduce(|all, next| [&all, separator, &next].concat().into())
}

/// Returns the response if a route's filters answer the request without a backend: a CORS
/// preflight response or a redirect.
pub(super) fn own_response(
    filters: &Filters,
    request: &Parts,
    arrival: &Arrival<'_>,
) -> Option<Response<()>> {
    let has = |name| request.headers.contains_key(name);
    let is_preflight =
        request.method == Method::OPTIONS && has(ORIGIN) && has(ACCESS_CONTROL_REQUEST_METHOD);

    if is_preflight && let Some(cors) = &filters.cors {
        return Some(preflight(cors, &request.headers));
    }
    redirect(filters.redirect.as_ref()?, request, arrival)
}

/// Builds the response of a redirect filter. Parts of the URL that the filter does not set come
/// from the request, except that setting the scheme also selects its default port.
fn redirect(filter: &Redirect, request: &Parts, arrival: &Arrival<'_>) -> Option<Response<()>> {
    let scheme = filter
        .scheme
        .as_deref()
        .unwrap_or(scheme(arrival.is_secure));
    let default_port = if scheme == "https" { 443 } else { 80 };
    let port = filter.port.unwrap_or(if filter.scheme.is_some() {
        default_port
    } else {
        arrival.port
    });
    let port = if port == default_port {
        String::new()
    } else {
        format!(":{port}")
    };

    let host = filter
        .hostname
        .as_deref()
        .map_or_else(|| host(&request.headers), Cow::from);
    let location = format!(
        "{scheme}://{host}{port}{}",
        target(&request.uri, filter.path.as_ref(), arrival.prefix)
    );
    Response::builder()
        .status(filter.status_code.unwrap_or(302))
        .header(LOCATION, location)
        .body(())
        .ok()
}

/// Returns the request path after a rewrite or redirect filter has changed it, followed by the
/// query.
fn target(uri: &Uri, change: Option<&PathChange>, prefix: &str) -> String {
    let mut target = changed_path(uri.path(), change, prefix);
    target.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
    target
}

/// Applies the rewrite and header filters to a request. Returns `None` if the result is invalid.
pub(super) fn change_request(
    filters: &Filters,
    request: &mut Parts,
    arrival: &Arrival<'_>,
) -> Option<()> {
    if let Some(hostname) = &filters.rewrite.hostname {
        request.headers.insert(HOST, hostname.parse().ok()?);
    }
    if let Some(change) = &filters.rewrite.path {
        request.uri = target(&request.uri, Some(change), arrival.prefix)
            .parse()
            .ok()?;
    }
    change_headers(&filters.request_headers, &mut request.headers);
    Some(())
}

/// Applies the CORS and header filters to a response. `origin` is the request's `Origin` header.
pub(super) fn change_response(
    filters: &Filters,
    origin: Option<&HeaderValue>,
    headers: &mut HeaderMap,
) {
    if let Some(cors) = &filters.cors {
        headers.append(VARY, ORIGIN.into());
        // The route's CORS filter overrides what the backend allows.
        headers.remove(ACCESS_CONTROL_ALLOW_ORIGIN);
        headers.remove(ACCESS_CONTROL_ALLOW_CREDENTIALS);
        if let Some(origin) = origin.filter(|origin| allows(cors, origin)) {
            headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            if cors.allow_credentials {
                headers.insert(
                    ACCESS_CONTROL_ALLOW_CREDENTIALS,
                    HeaderValue::from_static("true"),
                );
            }
            if let Some(exposed_headers) = list(&cors.expose_headers, None) {
                headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, exposed_headers);
            }
        }
    }
    change_headers(&filters.response_headers, headers);
}

fn change_headers(HeaderChanges { set, add, remove }: &HeaderChanges, headers: &mut HeaderMap) {
    let parsed = |Header { name, value }: &Header| {
        HeaderName::try_from(name)
            .ok()
            .zip(HeaderValue::try_from(value).ok())
    };

    for name in remove {
        headers.remove(name);
    }
    // The errors are ignored, because adding a header fails only beyond 32,768 headers.
    for (name, value) in set.iter().filter_map(parsed) {
        let _ = headers.try_insert(name, value);
    }
    for (name, value) in add.iter().filter_map(parsed) {
        let _ = headers.try_append(name, value);
    }
}

/// Answers a CORS preflight request. [`change_response`] adds the CORS headers that are common to
/// all responses.
fn preflight(cors: &Cors, request: &HeaderMap) -> Response<()> {
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::NO_CONTENT;
    if request
        .get(ORIGIN)
        .is_some_and(|origin| allows(cors, origin))
    {
        let methods = list(
            &cors.allow_methods,
            request.get(ACCESS_CONTROL_REQUEST_METHOD),
        );
        let names = list(
            &cors.allow_headers,
            request.get(ACCESS_CONTROL_REQUEST_HEADERS),
        );
        let age = Some(cors.max_age.unwrap_or(DEFAULT_MAX_AGE).into());

        let cors_headers = [
            (ACCESS_CONTROL_ALLOW_METHODS, methods),
            (ACCESS_CONTROL_ALLOW_HEADERS, names),
            (ACCESS_CONTROL_MAX_AGE, age),
        ];
        response.headers_mut().extend(
            cors_headers
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?))),
        );
    }
    response
}

/// Formats a CORS allow list as a header value. A `*` is replaced with the requested value, because
/// browsers take `*` literally in requests with credentials.
fn list(allowed: &[String], requested: Option<&HeaderValue>) -> Option<HeaderValue> {
    if requested.is_some() && allowed.iter().any(|entry| entry == "*") {
        return requested.cloned();
    }
    HeaderValue::try_from(allowed.join(", "))
        .ok()
        .filter(|value| !value.is_empty())
}

fn allows(cors: &Cors, origin: &HeaderValue) -> bool {
    let Ok(origin) = origin.to_str() else {
        return false;
    };
    cors.allow_origins.iter().any(|allowed| {
        // Strip the default port from the allowed origin, because browsers omit it from
        // `Origin`.
        let default_port = if allowed.starts_with("https:") {
            ":443"
        } else {
            ":80"
        };
        let allowed = allowed.strip_suffix(default_port).unwrap_or(allowed);
        match allowed.split_once('*') {
            Some(("", "")) => true,
            Some((start, end)) => {
                let labels = origin
                    .strip_prefix(start)
                    .and_then(|rest| rest.strip_suffix(end));
                labels.is_some_and(|labels| !labels.is_empty() && !labels.contains([':', '/']))
            }
            None => allowed.eq_ignore_ascii_case(origin),
        }
    })
}

/// Converts a request to an HTTP version. Returns `None` if it has no valid host for that version.
pub(super) fn set_version(request: &mut Parts, version: Version, is_secure: bool) -> Option<()> {
    if version == Version::HTTP_2 {
        let host = request.headers.remove(HOST)?;
        let target = request.uri.path_and_query()?.clone();
        request.uri = Uri::builder()
            .scheme(scheme(is_secure))
            .authority(host.as_bytes())
            .path_and_query(target)
            .build()
            .ok()?;
    } else if request.version == Version::HTTP_2
        && let Some(Cow::Owned(cookies)) = joined(&request.headers, COOKIE.as_str(), b"; ")
    {
        // HTTP/1.1 needs all cookies in a single header (RFC 9113, section 8.2.3).
        request.headers.insert(COOKIE, cookies.try_into().ok()?);
    }
    request.version = version;
    Some(())
}

#[cfg(test)]
mod tests {
    use hyper::Request;
    use serde_json::{Value, json};

    use super::*;

    const ARRIVAL: Arrival<'_> = Arrival {
        is_secure: false,
        port: 8080,
        prefix: "/old/",
    };

    fn request(method: &str, target: &str, headers: &[(&str, &str)]) -> Parts {
        let builder = Request::builder()
            .method(method)
            .uri(target)
            .header(HOST, "Shop.example.:8080");
        headers
            .iter()
            .fold(builder, |builder, (name, value)| {
                builder.header(*name, *value)
            })
            .body(())
            .unwrap()
            .into_parts()
            .0
    }

    fn filters(source: Value) -> Filters {
        serde_json::from_value(source).unwrap()
    }

    #[test]
    fn a_redirect_keeps_what_it_does_not_name() {
        let prefix =
            |new| json!({"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": new}});
        for (redirect, target, expected) in [
            (json!({}), "/old?a", "http://shop.example:8080/old?a"),
            (
                json!({"scheme": "https"}),
                "/old",
                "https://shop.example/old",
            ),
            (json!({"hostname": "x", "port": 80}), "/old", "http://x/old"),
            (
                prefix("/new/"),
                "/old/a?b",
                "http://shop.example:8080/new/a?b",
            ),
            (prefix("/"), "/old", "http://shop.example:8080/"),
            (prefix(""), "/old/a", "http://shop.example:8080/a"),
        ] {
            let response = own_response(
                &filters(json!({"redirect": redirect})),
                &request("GET", target, &[]),
                &ARRIVAL,
            )
            .unwrap();
            assert_eq!(
                (
                    response.status().as_u16(),
                    response.headers()[LOCATION].to_str().unwrap()
                ),
                (302, expected)
            );
        }
    }

    #[test]
    fn only_allowed_origins_get_the_headers_of_cors() {
        let cors = filters(json!({"cors": {"allowOrigins": ["https://*.a.io", "http://b.io:80"]}}));
        let origins = [
            "https://x.y.a.io",
            "http://b.io",
            "https://a.io",
            "https://x.a.io:1",
            "https://xa.io",
            "https://b.io",
        ];
        let allowed = origins.map(|origin| {
            let mut headers = HeaderMap::from_iter([(
                ACCESS_CONTROL_ALLOW_ORIGIN,
                HeaderValue::from_static("*"),
            )]);
            change_response(&cors, Some(&HeaderValue::from_static(origin)), &mut headers);
            headers.contains_key(ACCESS_CONTROL_ALLOW_ORIGIN)
        });
        assert_eq!(allowed, [true, true, false, false, false, false]);
    }

    #[test]
    fn a_backend_gets_one_value_for_cookies() {
        let mut parts = request("GET", "/", &[("cookie", "a=1"), ("cookie", "b=2")]);
        parts.version = Version::HTTP_2;

        set_version(&mut parts, Version::HTTP_11, false).unwrap();

        assert_eq!(
            *joined(&parts.headers, COOKIE.as_str(), b"|").unwrap(),
            *b"a=1; b=2"
        );
    }
}
