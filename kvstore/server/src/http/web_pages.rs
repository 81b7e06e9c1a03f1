//! Restricts browser access to the HTTP API with CORS and a host allowlist.
//!
//! A browser lets a page read cross-origin responses only if a CORS header allows it. But a page
//! can point its own host name at the store's address (DNS rebinding). The page and the store then
//! share an origin, and only the request's `Host` header reveals the attack. With TLS, the server
//! certificate prevents it.

use std::collections::BTreeSet;

use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, header};

/// An allowlist of CORS origins or host names. As in etcd, `*` allows all names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum NameList {
    #[default]
    All,
    Only(BTreeSet<String>),
}

/// Restrictions on browser access to the HTTP API. By default, all origins and hosts are allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebPages {
    /// Origins whose pages may read responses, such as `https://example.org`; etcd's `--cors`.
    pub origins: NameList,
    /// Host names that requests without TLS may use; etcd's `--host-whitelist`.
    pub hosts: NameList,
}

impl NameList {
    /// Builds an allowlist from `names`. As in etcd, an empty list allows all names.
    pub fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let names: BTreeSet<String> = names.into_iter().map(str::to_owned).collect();
        if names.is_empty() || names.contains("*") {
            Self::All
        } else {
            Self::Only(names)
        }
    }

    fn has(&self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Only(names) => names.contains(name),
        }
    }
}

impl WebPages {
    /// Returns the value for the `Access-Control-Allow-Origin` header, if the request's origin is
    /// allowed.
    pub(super) fn allowed_origin(&self, request: &HeaderMap) -> Option<HeaderValue> {
        if self.origins == NameList::All {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = request.get(header::ORIGIN)?;
        origin
            .to_str()
            .is_ok_and(|origin| self.origins.has(origin))
            .then(|| origin.clone())
    }

    /// Checks the request's host name against the allowlist.
    ///
    /// # Errors
    /// Returns the host name if it is not allowed.
    pub(super) fn check_host<B>(&self, request: &Request<B>) -> Result<(), String> {
        let host_header = request
            .headers()
            .get(header::HOST)
            .and_then(|host| host.to_str().ok());
        let host = request
            .uri()
            .authority()
            .map(Authority::as_str)
            .or(host_header)
            .unwrap_or_default();

        // Strip the port. An IPv6 address also contains colons, but is in brackets if a port
        // follows.
        let name = match host.rsplit_once(':') {
            Some((name, port))
                if port.bytes().all(|byte| byte.is_ascii_digit()) && !name.ends_with(':') =>
            {
                name
            }
            _ => host,
        };
        let name = name.trim_start_matches('[').trim_end_matches(']');

        if self.hosts.has(name) {
            Ok(())
        } else {
            Err(name.to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(host: &str, origin: &str) -> Request<()> {
        Request::builder()
            .header("host", host)
            .header("origin", origin)
            .body(())
            .unwrap()
    }

    #[test]
    fn only_listed_hosts_and_origins_are_allowed() {
        let pages = WebPages {
            origins: NameList::new(["https://a.example"]),
            hosts: NameList::new(["store.example", "::1"]),
        };
        for (host, is_allowed) in [
            ("store.example", true),
            ("store.example:2379", true),
            ("[::1]:2379", true),
            ("[::1]", true),
            ("evil.example:2379", false),
            ("store.example.evil.example", false),
            ("", false),
        ] {
            assert_eq!(
                pages.check_host(&request(host, "")).is_ok(),
                is_allowed,
                "{host}"
            );
        }
        let allowed = |origin| pages.allowed_origin(request("", origin).headers());
        assert_eq!(allowed("https://a.example").unwrap(), "https://a.example");
        assert_eq!(allowed("https://b.example"), None);
        for all in [
            WebPages::default(),
            WebPages {
                origins: NameList::new([]),
                hosts: NameList::new(["a", "*"]),
            },
        ] {
            assert_eq!(all.allowed_origin(&HeaderMap::new()).unwrap(), "*");
            assert_eq!(all.check_host(&request("any", "")), Ok(()));
        }
    }
}
