//! Auth tokens. A client exchanges its password for a token, and sends the token with later
//! requests.
//!
//! ```text
//! simple            random letters and a log index; every member knows it, and forgets it when it is unused
//! jwt,sign-method=… signed; any member with the key can check it, and none has to store it
//! ```
//!
//! Source: etcd's `--auth-token` (`server/auth/store.go`, `jwt.go`, `options.go`).

mod duration;
mod jwt;
mod sec1;

pub use jwt::Jwt;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use ring::rand::{SecureRandom, SystemRandom};

/// The kind of auth token that the server issues after checking a client's password.
#[derive(Clone, Debug)]
pub enum AuthToken {
    /// Auth tokens are disabled, so users must authenticate with client certificates.
    None,
    /// Random auth tokens, which every cluster member keeps in memory.
    Simple,
    /// Auth tokens are signed JSON Web Tokens, which members can verify without storing them.
    Jwt(Arc<Jwt>),
}

/// The reasons for which the `--auth-token` setting can be invalid.
#[derive(Debug, thiserror::Error)]
pub enum AuthTokenError {
    #[error(
        "{given:?} is not a valid token type: use \"simple\" or \"jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m\""
    )]
    Form { given: String },
    #[error("{value:?} is not a valid {name} for tokens")]
    Value { name: &'static str, value: String },
    /// No JWT key is configured, so tokens cannot be verified.
    #[error("tokens need a key: set priv-key, or set pub-key to only verify tokens")]
    NoKey,
    #[error("cannot read {path}")]
    Read { path: PathBuf, source: io::Error },
    #[error("{path} contains no key for {method}: {reason}")]
    Key {
        path: PathBuf,
        method: String,
        reason: String,
    },
}

impl FromStr for AuthToken {
    type Err = AuthTokenError;

    /// Parses the value of etcd's `--auth-token` flag. Blocks while reading the key files it names.
    fn from_str(given: &str) -> Result<Self, AuthTokenError> {
        let malformed = || AuthTokenError::Form {
            given: given.to_owned(),
        };

        let mut parts = given.split(',');
        let kind = parts.next().unwrap_or_default();
        let mut options = BTreeMap::new();
        for part in parts {
            let (name, value) = part
                .split_once('=')
                .filter(|(_, value)| !value.contains('='))
                .ok_or_else(malformed)?;
            if options.insert(name, value).is_some() {
                return Err(malformed());
            }
        }

        match kind {
            "" => Ok(Self::None),
            "simple" => Ok(Self::Simple),
            "jwt" => Ok(Self::Jwt(Arc::new(Jwt::from_options(&options)?))),
            _ => Err(malformed()),
        }
    }
}

/// Returns 16 random letters, which form the secret part of a simple (non-JWT) auth token.
pub(crate) fn random_secret() -> io::Result<String> {
    const SECRET_LEN: usize = 16;
    const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    /// The largest multiple of the alphabet size (52) that fits in a byte. Random bytes from this
    /// value up are skipped, because they would make some letters more likely.
    const LIMIT: u8 = 208;

    let random = SystemRandom::new();
    let mut secret = String::with_capacity(SECRET_LEN);
    while secret.len() < SECRET_LEN {
        let mut bytes = [0; 32];
        random
            .fill(&mut bytes)
            .map_err(|_| io::Error::other("the kernel provides no random bytes"))?;
        let usable_bytes = bytes.iter().filter(|byte| **byte < LIMIT);
        let letters = usable_bytes.map(|byte| char::from(LETTERS[usize::from(byte % 52)]));
        secret.extend(letters.take(SECRET_LEN - secret.len()));
    }
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_has_sixteen_letters_and_differs_each_time() {
        let one = random_secret().unwrap();
        let other = random_secret().unwrap();
        assert_eq!(one.len(), 16);
        assert!(one.bytes().all(|byte| byte.is_ascii_alphabetic()), "{one}");
        assert_ne!(one, other);
    }

    #[test]
    fn invalid_settings_are_refused() {
        assert!(matches!("simple".parse(), Ok(AuthToken::Simple)));
        assert!(matches!("".parse(), Ok(AuthToken::None)));
        for given in ["other", "jwt,a", "jwt,a=b=c", "jwt,ttl=1s,ttl=2s"] {
            assert!(
                matches!(given.parse::<AuthToken>(), Err(AuthTokenError::Form { .. })),
                "{given}"
            );
        }
        let no_method = "jwt,priv-key=/none".parse::<AuthToken>();
        assert!(matches!(
            no_method,
            Err(AuthTokenError::Value {
                name: "sign-method",
                ..
            })
        ));
        let no_key = "jwt,sign-method=RS256".parse::<AuthToken>();
        assert!(matches!(no_key, Err(AuthTokenError::NoKey)));
    }
}
