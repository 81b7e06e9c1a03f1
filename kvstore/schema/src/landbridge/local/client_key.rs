//! Records of the public keys in client certificates: revoked keys, and keys for which clients have
//! requested certificates.

use std::fmt::Write;

use super::super::folder;
use crate::{Area, KeyPrefix};

/// The public key in a store user's client certificate. Renewing the certificate keeps the key.
///
/// The user name is included because a connected cluster can obtain a certificate for somebody
/// else's public key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientKey {
    /// The common name of the certificate.
    pub user: String,
    /// SHA-256 of the certificate's `SubjectPublicKeyInfo`, as in RFC 7469, section 2.4.
    pub fingerprint: [u8; 32],
}

impl ClientKey {
    /// Returns the store prefix that lists revoked public keys, which no server of the cluster
    /// accepts. These records have no value and are never deleted.
    pub fn revoked() -> KeyPrefix {
        folder(Area::Local, "revoked-keys")
    }

    /// Returns the store prefix that lists the public keys for which connected clusters and agents
    /// have requested certificates. These records have no value.
    pub fn issued() -> KeyPrefix {
        folder(Area::Config, "issued-keys")
    }

    /// Returns the store key of this public key below [`Self::revoked`] or [`Self::issued`].
    pub fn key(&self, prefix: &KeyPrefix) -> String {
        let mut key = format!("{prefix}{}/", self.user);
        for byte in self.fingerprint {
            write!(key, "{byte:02x}").expect("writing to a string cannot fail");
        }
        key
    }

    /// Parses the user name and fingerprint from a store key that [`ClientKey::key`] built.
    pub fn from_key(prefix: &KeyPrefix, key: &str) -> Option<Self> {
        let (user, hex) = key.strip_prefix(prefix.as_str())?.rsplit_once('/')?;
        let bytes = hex
            .as_bytes()
            .chunks(2)
            .map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok());
        let fingerprint = bytes.collect::<Option<Vec<_>>>()?.try_into().ok()?;
        Some(Self {
            user: user.to_owned(),
            fingerprint,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip() {
        let client = ClientKey {
            user: "admin-paris".to_owned(),
            fingerprint: [0x0a; 32],
        };
        let key = client.key(&ClientKey::revoked());
        assert_eq!(
            key,
            format!(
                "landbridge/local/revoked-keys/admin-paris/{}",
                "0a".repeat(32)
            )
        );
        assert_eq!(
            ClientKey::from_key(&ClientKey::revoked(), &key),
            Some(client)
        );
        assert_eq!(ClientKey::from_key(&ClientKey::issued(), &key), None);
        assert_eq!(
            ClientKey::from_key(&ClientKey::revoked(), &key[..key.len() - 2]),
            None
        );
    }
}
