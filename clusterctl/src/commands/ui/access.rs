//! Access control for the web UI.
//!
//! - On Linux, other local users are refused; see [`client_user`](super::client_user).
//! - Other websites cannot send the token. Only the page itself sets the token header, and no other
//!   origin can read the page's storage.
//! - DNS rebinding, in which another site's name resolves to this machine, is blocked by checking
//!   the `Host` header.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Read as _;

use anyhow::Context as _;
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName, ORIGIN};

/// The length of the access token in bytes (256 bits).
const TOKEN_LEN: usize = 32;

pub(super) struct Access {
    token: String,
}

/// The reason why the web UI server refuses an HTTP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The request is addressed to another host, or comes from another origin.
    Site,
    Token,
}

impl Access {
    /// Generates the random access token that the browser must present to the web UI server.
    pub(super) fn new() -> anyhow::Result<Self> {
        let mut bytes = [0; TOKEN_LEN];
        let read = File::open("/dev/urandom").and_then(|mut random| random.read_exact(&mut bytes));
        read.context("cannot read random numbers from /dev/urandom")?;

        let mut token = String::with_capacity(2 * TOKEN_LEN);
        for byte in bytes {
            write!(token, "{byte:02x}").context("cannot write the token")?;
        }
        Ok(Self { token })
    }

    pub(super) fn token(&self) -> &str {
        &self.token
    }

    /// Checks the `Host` and `Origin` headers. This suffices for static files, which are public.
    pub(super) fn check_site(headers: &HeaderMap) -> Result<(), Refusal> {
        let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let host = text(HOST).ok_or(Refusal::Site)?;
        // The port is not checked, because port forwarding may change it.
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        let is_same_origin =
            text(ORIGIN).is_none_or(|origin| origin.strip_prefix("http://") == Some(host));
        if ["127.0.0.1", "localhost"].contains(&name) && is_same_origin {
            Ok(())
        } else {
            Err(Refusal::Site)
        }
    }

    /// Checks that an HTTP request may read cluster data: its host, origin and token must be valid.
    pub(super) fn check(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        Self::check_site(headers)?;

        let presented_token = headers
            .get(AUTHORIZATION)
            .and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
        let presented_token = presented_token.unwrap_or_default();
        // Compare in constant time, so that timing does not reveal how many bytes are correct.
        let difference = presented_token
            .iter()
            .zip(self.token.as_bytes())
            .fold(0, |bits, (a, b)| bits | (a ^ b));
        if presented_token.len() == self.token.len() && difference == 0 {
            Ok(())
        } else {
            Err(Refusal::Token)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(HeaderName, &str)]) -> HeaderMap {
        all.iter()
            .map(|(name, value)| (name.clone(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn only_the_own_page_may_read_data() {
        let access = Access::new().unwrap();
        let token = format!("Bearer {}", access.token());
        let host = (HOST, "127.0.0.1:8800");
        let own = (AUTHORIZATION, token.as_str());
        let check = |all: &[(HeaderName, &str)]| access.check(&headers(all));
        assert_eq!(check(&[host.clone(), own.clone()]), Ok(()));
        assert_eq!(
            check(&[host.clone(), own.clone(), (ORIGIN, "http://127.0.0.1:8800")]),
            Ok(())
        );
        assert_eq!(
            check(&[(HOST, "localhost:9000"), own.clone()]),
            Ok(()),
            "a forwarded port"
        );

        let longer = format!("{token}0");
        for wrong in [
            "",
            "Bearer ",
            "Bearer 00",
            &token[..token.len() - 1],
            &longer,
        ] {
            assert_eq!(
                check(&[host.clone(), (AUTHORIZATION, wrong)]),
                Err(Refusal::Token),
                "{wrong}"
            );
        }
        assert_eq!(check(std::slice::from_ref(&host)), Err(Refusal::Token));
        for site in ["evil.example:8800", "127.0.0.1.evil.example", ""] {
            assert_eq!(
                check(&[(HOST, site), own.clone()]),
                Err(Refusal::Site),
                "{site}"
            );
        }
        for origin in ["http://127.0.0.1:9999", "https://evil.example", "null"] {
            let request = [host.clone(), own.clone(), (ORIGIN, origin)];
            assert_eq!(check(&request), Err(Refusal::Site), "{origin}");
        }
        assert_eq!(check(&[own]), Err(Refusal::Site));
    }

    #[test]
    fn every_token_is_another_one() {
        let [a, b] = [(), ()].map(|()| Access::new().unwrap().token);
        assert!(a != b && a.len() == 2 * TOKEN_LEN, "{a} {b}");
    }
}
