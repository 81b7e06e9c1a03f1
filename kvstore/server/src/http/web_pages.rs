//! Which web pages may use the HTTP API.
//!
//! A browser lets a page read answers of another origin only if a header allows it. But a page can point its own
//! host name to the address of the store ("DNS rebinding"): then both have the same origin, and only the `Host` header
//! of the request shows the difference. With TLS, the certificate prevents this.

use std::collections::BTreeSet;

use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, header};

/// Names that are allowed; etcd's `*` allows all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum NameList {
    #[default]
    All,
    Only(BTreeSet<String>),
}

/// Limits for web pages that use the HTTP API. By default, there are none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebPages {
    /// Origins whose pages may read answers, such as `https://example.org`; etcd's `--cors`.
    pub origins: NameList,
    /// Host names that requests without TLS may use; etcd's `--host-whitelist`.
    pub hosts: NameList,
}

impl NameList {
    /// Reads a list of names. As in etcd, an empty one allows all.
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
    /// Returns the origin that the answer has to allow, if any.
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

    /// # Errors
    /// The host name of a request if it is not allowed.
    pub(super) fn check_host<B>(&self, request: &Request<B>) -> Result<(), String> {
        let of_header = request
            .headers()
            .get(header::HOST)
            .and_then(|host| host.to_str().ok());
        let host = request
            .uri()
            .authority()
            .map(Authority::as_str)
            .or(of_header)
            .unwrap_or_default();
        // An IPv6 address has colons, too, but is in brackets if a port follows.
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
