//! Decides who may read the data of the page.
//!
//! - On Linux, other users of this machine cannot connect, see [`client_user`](super::client_user).
//! - Other web sites cannot send the token: it is in a header that only the page itself sets, and no other origin can read
//!   where the page keeps it.
//! - A name of another site that resolves to this machine ("DNS rebinding") is refused by its `Host` header.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Read as _;

use anyhow::Context as _;
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName, ORIGIN};

/// Bytes of the token: 256 bits.
const TOKEN_LEN: usize = 32;

pub(super) struct Access {
    token: String,
}

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// It is meant for another host, or comes from another site.
    Site,
    Token,
}

impl Access {
    /// Creates a random token.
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

    /// Checks that a request is meant for this server. It is enough for the files of the page, which are no secret.
    pub(super) fn check_site(headers: &HeaderMap) -> Result<(), Refusal> {
        let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let host = text(HOST).ok_or(Refusal::Site)?;
        // With a forwarded port, the port is another one.
        let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
        let is_own = text(ORIGIN).is_none_or(|origin| origin.strip_prefix("http://") == Some(host));
        if ["127.0.0.1", "localhost"].contains(&name) && is_own {
            Ok(())
        } else {
            Err(Refusal::Site)
        }
    }

    /// Checks that a request may read data.
    pub(super) fn check(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        Self::check_site(headers)?;
        let given = headers
            .get(AUTHORIZATION)
            .and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
        let given = given.unwrap_or_default();
        // Compares all bytes, so that the time does not tell how many are right.
        let difference = given
            .iter()
            .zip(self.token.as_bytes())
            .fold(0, |all, (a, b)| all | (a ^ b));
        if given.len() == self.token.len() && difference == 0 {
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
        let (host, own) = ((HOST, "127.0.0.1:8800"), (AUTHORIZATION, token.as_str()));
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
