//! Encrypts the secrets that the apiserver keeps in the store, so that they cannot be read by other
//! store clients or from backups.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};

/// The key derivation label that separates record encryption from other uses of the CA's key.
const PURPOSE: &[u8] = b"landbridge sealed records";

/// The key that encrypts secrets in the store. Every apiserver replica derives the same key from
/// the CA's private key.
pub(super) struct SealingKey(LessSafeKey);

impl SealingKey {
    pub(super) fn derive(ca_key: &[u8]) -> Self {
        let secret = Salt::new(HKDF_SHA256, &[]).extract(ca_key);
        let key = secret
            .expand(&[PURPOSE], &AES_256_GCM)
            .expect("one key is not too long for HKDF");
        Self(LessSafeKey::new(UnboundKey::from(key)))
    }

    /// Encrypts `secret`, and returns it in Base64. Decryption requires the same record `name`.
    pub(super) fn seal(&self, name: &str, secret: &[u8]) -> Result<String, SealError> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new()
            .fill(&mut nonce)
            .map_err(|_| SealError::NoRandomness)?;

        let mut sealed = secret.to_vec();
        let aad = Aad::from(name.as_bytes());
        let nonce_used = Nonce::assume_unique_for_key(nonce);
        self.0
            .seal_in_place_append_tag(nonce_used, aad, &mut sealed)
            .map_err(|_| SealError::TooLong {
                bytes: secret.len(),
            })?;
        Ok(STANDARD.encode([&nonce[..], &sealed].concat()))
    }

    pub(super) fn open(&self, name: &str, sealed: &[u8]) -> Result<Vec<u8>, SealError> {
        let sealed = STANDARD.decode(sealed).map_err(|_| SealError::OtherKey)?;
        let (nonce, sealed) = sealed
            .split_at_checked(NONCE_LEN)
            .ok_or(SealError::OtherKey)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| SealError::OtherKey)?;

        let mut secret = sealed.to_vec();
        let opened = self
            .0
            .open_in_place(nonce, Aad::from(name.as_bytes()), &mut secret);
        let length = opened.map_err(|_| SealError::OtherKey)?.len();
        secret.truncate(length);
        Ok(secret)
    }
}

/// Why a secret cannot be encrypted or decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    #[error("cannot get random numbers from the kernel")]
    NoRandomness,
    #[error("a secret of {bytes} bytes is too long")]
    TooLong { bytes: usize },
    /// The value was modified, or was sealed for another record or with another key.
    #[error("it was not encrypted with the key of this cluster's CA")]
    OtherKey,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_can_only_be_opened_with_its_key_and_name() {
        let key = SealingKey::derive(b"a CA key");
        let sealed = key.seal("lyon", b"secret").unwrap();
        assert_eq!(key.open("lyon", sealed.as_bytes()).unwrap(), b"secret");
        assert_ne!(
            key.seal("lyon", b"secret").unwrap(),
            sealed,
            "the nonce is random"
        );

        assert_eq!(
            key.open("nice", sealed.as_bytes()),
            Err(SealError::OtherKey)
        );
        assert_eq!(
            SealingKey::derive(b"another").open("lyon", sealed.as_bytes()),
            Err(SealError::OtherKey)
        );
        let bytes = STANDARD.decode(&sealed).unwrap();
        for changed in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[changed] ^= 1;
            assert_eq!(
                key.open("lyon", STANDARD.encode(damaged).as_bytes()),
                Err(SealError::OtherKey)
            );
            let short = STANDARD.encode(&bytes[..changed]);
            assert_eq!(key.open("lyon", short.as_bytes()), Err(SealError::OtherKey));
        }
        assert_eq!(key.open("lyon", b"no base64"), Err(SealError::OtherKey));
    }
}
