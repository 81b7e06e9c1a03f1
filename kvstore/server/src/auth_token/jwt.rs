//! JSON Web Tokens: signed tokens with the name of the user.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, decode, encode};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair,
    EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, RsaKeyPair,
};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

use super::sec1::{P256, P384, to_pkcs8};
use super::{AuthTokenError, duration};

/// Default lifetime of a token.
const DEFAULT_TTL: Duration = Duration::from_mins(5);
/// Maximum number of verified tokens in the cache. Verifying a signature costs more than the rest
/// of a request.
const MAX_CACHED_TOKENS: usize = 4096;

/// Signs and verifies JSON Web Tokens.
pub struct Jwt {
    algorithm: Algorithm,
    /// The private key, or `None` if this member can only verify tokens.
    signing_key: Option<EncodingKey>,
    verification_key: DecodingKey,
    ttl: Duration,
    cache: Mutex<HashMap<String, Claims>>,
}

impl std::fmt::Debug for Jwt {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Jwt")
            .field("algorithm", &self.algorithm)
            .finish_non_exhaustive()
    }
}

/// The claims of a verified JSON Web Token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claims {
    pub(crate) user: Arc<str>,
    /// The auth revision (the version of the store's users and roles) at which the token was
    /// issued.
    pub(crate) revision: u64,
    /// The expiry time in Unix seconds, or `None` if the token never expires.
    expires_at: Option<u64>,
}

/// The signing key and the verification key that are derived from a private key file.
struct Keys {
    signing: EncodingKey,
    verification: DecodingKey,
}

/// A JWT key file that has been read, with its path and signing method for error messages.
struct KeyFile<'a> {
    path: &'a Path,
    bytes: Vec<u8>,
    method: &'a str,
}

impl Jwt {
    /// Builds the JWT configuration from the `name=value` options of `--auth-token`, and loads the
    /// key files. An option with an empty value is treated as unset.
    pub(super) fn from_options(options: &BTreeMap<&str, &str>) -> Result<Self, AuthTokenError> {
        let option = |name| {
            options
                .get(name)
                .copied()
                .filter(|value: &&str| !value.is_empty())
        };

        let method = option("sign-method").unwrap_or_default();
        let algorithm = method.parse().map_err(|_| AuthTokenError::Value {
            name: "sign-method",
            value: method.to_owned(),
        })?;
        let ttl = match option("ttl") {
            None => DEFAULT_TTL,
            Some(value) => duration::parse(value).ok_or_else(|| AuthTokenError::Value {
                name: "ttl",
                value: value.to_owned(),
            })?,
        };

        let read_key_file = |name| {
            option(name)
                .map(|path| KeyFile::read(Path::new(path), method))
                .transpose()
        };
        let private_file = read_key_file("priv-key")?;
        let public_file = read_key_file("pub-key")?;

        // The verification key is derived from the private key unless a public key is given. HMAC
        // algorithms use a single shared secret, so they ignore the public key.
        let mut signing_key = None;
        let mut verification_key = None;
        if let Some(file) = &private_file {
            let keys = file.private(algorithm)?;
            signing_key = Some(keys.signing);
            verification_key = Some(keys.verification);
        }
        if let Some(file) = &public_file
            && !is_symmetric(algorithm)
        {
            verification_key = Some(file.public(algorithm)?);
        }
        let verification_key = verification_key.ok_or(AuthTokenError::NoKey)?;

        let jwt = Self {
            algorithm,
            signing_key,
            verification_key,
            ttl,
            cache: Mutex::default(),
        };

        // If both keys are given, sign a test token to check that they belong together.
        if let Some(public_file) = &public_file
            && private_file.is_some()
        {
            let test_token = jwt.sign("", 0);
            if test_token.is_some_and(|token| jwt.check(&token, 0).is_none()) {
                return Err(public_file.invalid(&"it does not belong to priv-key"));
            }
        }
        Ok(jwt)
    }

    /// Issues a signed token for `user`. Returns `None` if no private key is configured.
    pub(crate) fn sign(&self, user: &str, revision: u64) -> Option<String> {
        let expires_at = (now() + self.ttl).as_secs();
        let claims =
            serde_json::json!({ "username": user, "revision": revision, "exp": expires_at });
        encode(
            &Header::new(self.algorithm),
            &claims,
            self.signing_key.as_ref()?,
        )
        .ok()
    }

    /// Returns the claims of a token, or `None` if its signature is invalid or it has expired.
    pub(crate) fn verify(&self, token: &str) -> Option<Claims> {
        let now = now().as_secs();
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(claims) = cache.get(token) {
            if claims.expires_at.is_none_or(|expires_at| now <= expires_at) {
                return Some(claims.clone());
            }
            cache.remove(token);
            return None;
        }
        drop(cache);

        let claims = self.check(token, now)?;
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if cache.len() >= MAX_CACHED_TOKENS {
            cache.clear();
        }
        cache.insert(token.to_owned(), claims.clone());
        Some(claims)
    }

    /// Verifies a token's signature and expiry without using the cache. `now` is in Unix seconds.
    fn check(&self, token: &str, now: u64) -> Option<Claims> {
        let mut validation = Validation::new(self.algorithm);
        // No claim is required: as in Go's JWT library, a token without `exp` never expires.
        validation.required_spec_claims.clear();
        validation.validate_exp = false;
        validation.validate_nbf = true;
        validation.validate_aud = false;
        validation.leeway = 0;
        let claims = decode::<serde_json::Value>(token, &self.verification_key, &validation)
            .ok()?
            .claims;

        let expires_at = match claims.get("exp") {
            None => None,
            Some(seconds) => Some(integer_part(seconds)?),
        };
        if expires_at.is_some_and(|expires_at| now > expires_at) {
            return None;
        }

        Some(Claims {
            user: claims.get("username")?.as_str()?.into(),
            revision: integer_part(claims.get("revision")?)?,
            expires_at,
        })
    }
}

/// Converts a numeric JWT claim to an unsigned integer, discarding any fractional part.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "Go's conversion, clamped"
)]
fn integer_part(number: &serde_json::Value) -> Option<u64> {
    number
        .as_u64()
        .or_else(|| number.as_f64().map(|number| number as u64))
}

fn now() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

fn is_symmetric(algorithm: Algorithm) -> bool {
    matches!(
        algorithm,
        Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512
    )
}

impl<'a> KeyFile<'a> {
    fn read(path: &'a Path, method: &'a str) -> Result<Self, AuthTokenError> {
        let bytes = fs::read(path).map_err(|source| AuthTokenError::Read {
            path: path.to_owned(),
            source,
        })?;
        Ok(Self {
            path,
            bytes,
            method,
        })
    }

    fn invalid(&self, reason: &dyn std::fmt::Display) -> AuthTokenError {
        AuthTokenError::Key {
            path: self.path.to_owned(),
            method: self.method.to_owned(),
            reason: reason.to_string(),
        }
    }

    /// Parses a private key, and derives the matching verification key.
    fn private(&self, algorithm: Algorithm) -> Result<Keys, AuthTokenError> {
        if is_symmetric(algorithm) {
            return Ok(Keys {
                signing: EncodingKey::from_secret(&self.bytes),
                verification: DecodingKey::from_secret(&self.bytes),
            });
        }

        let der =
            PrivateKeyDer::from_pem_slice(&self.bytes).map_err(|error| self.invalid(&error))?;
        match algorithm {
            Algorithm::ES256 => self.ecdsa_keys(&der, P256, &ECDSA_P256_SHA256_FIXED_SIGNING),
            Algorithm::ES384 => self.ecdsa_keys(&der, P384, &ECDSA_P384_SHA384_FIXED_SIGNING),
            Algorithm::EdDSA => self.ed25519_keys(&der),
            _ => self.rsa_keys(&der),
        }
    }

    fn ecdsa_keys(
        &self,
        der: &PrivateKeyDer<'_>,
        curve_oid: &[u8],
        algorithm: &'static EcdsaSigningAlgorithm,
    ) -> Result<Keys, AuthTokenError> {
        // Elliptic-curve keys are parsed as PKCS #8, so a SEC 1 key has to be converted first.
        let pkcs8 = match der {
            PrivateKeyDer::Sec1(key) => to_pkcs8(curve_oid, key.secret_sec1_der()),
            _ => self.require_pkcs8(der)?.to_vec(),
        };
        let key_pair = EcdsaKeyPair::from_pkcs8(algorithm, &pkcs8, &SystemRandom::new())
            .map_err(|error| self.invalid(&error))?;

        Ok(Keys {
            signing: EncodingKey::from_ec_der(&pkcs8),
            verification: DecodingKey::from_ec_der(key_pair.public_key().as_ref()),
        })
    }

    fn ed25519_keys(&self, der: &PrivateKeyDer<'_>) -> Result<Keys, AuthTokenError> {
        let pkcs8 = self.require_pkcs8(der)?;
        let key_pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(pkcs8)
            .map_err(|error| self.invalid(&error))?;

        Ok(Keys {
            signing: EncodingKey::from_ed_der(pkcs8),
            verification: DecodingKey::from_ed_der(key_pair.public_key().as_ref()),
        })
    }

    fn rsa_keys(&self, der: &PrivateKeyDer<'_>) -> Result<Keys, AuthTokenError> {
        let key_pair = match der {
            PrivateKeyDer::Pkcs1(key) => RsaKeyPair::from_der(key.secret_pkcs1_der()),
            _ => RsaKeyPair::from_pkcs8(self.require_pkcs8(der)?),
        };
        let key_pair = key_pair.map_err(|error| self.invalid(&error))?;
        let public_key: &[u8] = key_pair.public_key().as_ref();

        Ok(Keys {
            signing: EncodingKey::from_rsa_pem(&self.bytes)
                .map_err(|error| self.invalid(&error))?,
            verification: DecodingKey::from_rsa_der(public_key),
        })
    }

    /// Returns the bytes of a PKCS #8 private key, or an error if the key has another format.
    fn require_pkcs8<'key>(
        &self,
        der: &'key PrivateKeyDer<'_>,
    ) -> Result<&'key [u8], AuthTokenError> {
        match der {
            PrivateKeyDer::Pkcs8(key) => Ok(key.secret_pkcs8_der()),
            _ => Err(self.invalid(&"it is not a key for this method")),
        }
    }

    fn public(&self, algorithm: Algorithm) -> Result<DecodingKey, AuthTokenError> {
        let key = match algorithm {
            Algorithm::ES256 | Algorithm::ES384 => DecodingKey::from_ec_pem(&self.bytes),
            Algorithm::EdDSA => DecodingKey::from_ed_pem(&self.bytes),
            _ => DecodingKey::from_rsa_pem(&self.bytes),
        };
        key.map_err(|error| self.invalid(&error))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use proptest::prelude::*;

    use super::*;

    fn file(bytes: &[u8]) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(bytes).unwrap();
        file
    }

    fn jwt(method: &str, key: &tempfile::NamedTempFile, ttl: &str) -> Result<Jwt, AuthTokenError> {
        let path = key.path().to_str().unwrap();
        Jwt::from_options(&[("sign-method", method), ("priv-key", path), ("ttl", ttl)].into())
    }

    #[test]
    fn a_token_contains_what_was_signed_and_other_tokens_are_rejected() {
        let ec = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let ed = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let keys = [
            ("HS256", file(b"a secret")),
            ("ES256", file(ec.serialize_pem().as_bytes())),
            ("EdDSA", file(ed.serialize_pem().as_bytes())),
        ];
        let other = jwt("HS256", &file(b"another secret"), "1m").unwrap();
        for (method, key) in keys {
            let jwt = jwt(method, &key, "1m").unwrap();
            let token = jwt.sign("alice", 7).unwrap();
            for _ in 0..2 {
                let claims = jwt.verify(&token).unwrap();
                assert_eq!((&*claims.user, claims.revision), ("alice", 7), "{method}");
            }
            assert_eq!(
                jwt.verify(&other.sign("alice", 7).unwrap()),
                None,
                "{method}"
            );
            assert_eq!(jwt.verify(&token[..token.len() - 2]), None, "{method}");
            assert_eq!(jwt.verify("abcdefghijklmnop.7"), None);
        }
    }

    /// The PKCS #8 form contains the other one.
    #[test]
    fn an_elliptic_curve_key_may_have_the_form_of_openssl() {
        use base64::Engine;

        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let pkcs8 = pair.serialize_der();
        let version = pkcs8
            .windows(5)
            .position(|part| part == [0x02, 1, 1, 0x04, 32])
            .unwrap();
        let sec1 = base64::engine::general_purpose::STANDARD.encode(&pkcs8[version - 2..]);
        let pem = format!("-----BEGIN EC PRIVATE KEY-----\n{sec1}\n-----END EC PRIVATE KEY-----\n");
        let token = jwt("ES256", &file(pem.as_bytes()), "1m")
            .unwrap()
            .sign("alice", 7)
            .unwrap();
        let same = jwt("ES256", &file(pair.serialize_pem().as_bytes()), "1m").unwrap();
        assert_eq!(&*same.verify(&token).unwrap().user, "alice");
        assert!(jwt("ES384", &file(pem.as_bytes()), "1m").is_err());
    }

    proptest! {
        /// A changed token is either rejected or has the signed contents, and arbitrary text is rejected
        /// without a panic.
        #[test]
        fn a_changed_token_is_rejected(
            at: prop::sample::Index,
            byte: u8,
            cut: prop::sample::Index,
            anything in ".{0,60}",
        ) {
            let jwt = jwt("HS256", &file(b"a secret"), "1m").unwrap();
            let token = jwt.sign("alice", 7).unwrap();
            let mut bytes = token.clone().into_bytes();
            let at = at.index(bytes.len());
            bytes[at] = byte;
            let changed = String::from_utf8_lossy(&bytes).into_owned();
            // Some bits of the last base64 letter of a part are unused, so that changing them changes
            // nothing.
            if let Some(claims) = jwt.check(&changed, 0) {
                prop_assert_eq!((&*claims.user, claims.revision), ("alice", 7));
            }
            prop_assert_eq!(jwt.check(&token[..cut.index(token.len())], 0), None);
            let parts: Vec<&str> = token.split('.').collect();
            for garbage in [
                anything.clone(),
                format!("{anything}.{}.{}", parts[1], parts[2]),
                format!("{}.{anything}.{}", parts[0], parts[2]),
                format!("{}.{}.{anything}", parts[0], parts[1]),
            ] {
                prop_assert_eq!(jwt.check(&garbage, 0), None);
            }
        }
    }

    #[test]
    fn a_token_expires() {
        let jwt = jwt("HS256", &file(b"a secret"), "1m").unwrap();
        let token = jwt.sign("alice", 7).unwrap();
        let expires_at = jwt.check(&token, 0).unwrap().expires_at.unwrap();
        assert!(jwt.check(&token, expires_at).is_some());
        assert!(jwt.check(&token, expires_at + 1).is_none());
    }

    #[test]
    fn a_public_key_alone_checks_tokens_and_cannot_sign_them() {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let private = file(pair.serialize_pem().as_bytes());
        let public = file(pair.public_key_pem().as_bytes());
        let path = public.path().to_str().unwrap();
        let checks =
            Jwt::from_options(&[("sign-method", "ES256"), ("pub-key", path)].into()).unwrap();
        assert_eq!(checks.sign("alice", 7), None);
        let token = jwt("ES256", &private, "1m")
            .unwrap()
            .sign("alice", 7)
            .unwrap();
        assert_eq!(&*checks.verify(&token).unwrap().user, "alice");

        let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let other = file(other.serialize_pem().as_bytes());
        let unpaired = [
            ("sign-method", "ES256"),
            ("pub-key", path),
            ("priv-key", other.path().to_str().unwrap()),
        ];
        assert!(matches!(
            Jwt::from_options(&unpaired.into()),
            Err(AuthTokenError::Key { .. })
        ));
    }
}
