//! A node's WireGuard private key.

use std::{fmt, io};

use gotatun::x25519::{self, StaticSecret};
use landbridge_kvstore_schema::PublicKey;
use ring::rand::{SystemRandom, generate};
use serde::{Deserialize, Serialize};

/// A Curve25519 private key. Its `Debug` output shows only the public key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateKey([u8; 32]);

impl PrivateKey {
    /// Generates a random WireGuard private key.
    ///
    /// # Errors
    /// If the kernel's random number generator fails.
    pub fn generate() -> io::Result<Self> {
        let random = generate(&SystemRandom::new())
            .map_err(|_| io::Error::other("cannot get random numbers from the kernel"))?;

        // Clamp the key (RFC 7748, section 5), as the kernel does when it stores a key. Otherwise
        // the kernel would mistake the same key for a new key.
        let mut bytes: [u8; 32] = random.expose();
        bytes[0] &= 0xf8;
        bytes[31] = bytes[31] & 0x7f | 0x40;
        Ok(Self(bytes))
    }

    pub fn public(&self) -> PublicKey {
        PublicKey(x25519::PublicKey::from(&StaticSecret::from(self.0)).to_bytes())
    }

    /// Returns the X25519 secret that this key shares with `other`, or `None` if that is all zeros.
    pub(crate) fn shared_secret(&self, other: PublicKey) -> Option<[u8; 32]> {
        let secret = StaticSecret::from(self.0).diffie_hellman(&other.0.into());
        secret.was_contributory().then(|| secret.to_bytes())
    }

    pub const fn expose(&self) -> [u8; 32] {
        self.0
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the private key for {}", self.public())
    }
}
