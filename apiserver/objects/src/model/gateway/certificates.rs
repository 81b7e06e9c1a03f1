//! Extracts TLS certificates from Secrets and ConfigMaps. All other data in these objects is
//! discarded, and error messages never quote their contents.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_kvstore_schema::{BgpPassword, Certificates, NamespacedName, Validity};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{Error, InconsistentKeys, RootCertStore};
use serde_json::Value;
use x509_parser::parse_x509_certificate;

use crate::model::fields::{FieldError, FieldPath, Warnings, namespaced_name};
use crate::model::policy::parse;

/// The size limit for PEM certificates. It is large enough for a bundle of all public CAs.
const MAX_BYTES: usize = 512 << 10;
/// The size limit for a PEM private key.
const MAX_KEY_BYTES: usize = MAX_BYTES / 8;
/// How many seconds before a certificate expires a warning is shown, provided that its renewal is
/// also overdue.
const WARNING_SECONDS: i64 = 7 * 24 * 3600;
/// The allowed clock skew between an issuer and the apiserver.
const CLOCK_SKEW_SECONDS: i64 = 300;

/// A Secret or ConfigMap from which Gateways can load TLS certificates, or BGP sessions a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateSource {
    pub name: NamespacedName,
    /// The certificates, or a phrase that says what is wrong with the object ("has no certificate").
    /// The error is only reported if another object refers to this object.
    pub(super) content: Result<Certificates, &'static str>,
    /// The validity period of the first certificate in a Secret's chain. It is `None` for a
    /// `ConfigMap`.
    pub(super) validity: Option<Validity>,
    /// The value of a Secret's key `password`, if it is suitable for BGP.
    pub(in crate::model) bgp_password: Option<BgpPassword>,
}

impl CertificateSource {
    /// Reads the certificate chain and private key from a TLS Secret.
    ///
    /// # Errors
    /// [`FieldError`] if the object's name is invalid.
    pub fn from_secret(object: &Value, _: &mut Warnings) -> Result<Self, FieldError> {
        let content = key_pair(object);
        Ok(Self {
            name: name(object)?,
            validity: content.as_ref().ok().and_then(validity),
            content,
            bgp_password: BgpPassword::new(secret_value(object, "password")),
        })
    }

    /// Reads the CA certificates from the `ca.crt` key of a ConfigMap.
    ///
    /// # Errors
    /// [`FieldError`] if the object's name is invalid.
    pub fn from_config_map(object: &Value, _: &mut Warnings) -> Result<Self, FieldError> {
        Ok(Self {
            name: name(object)?,
            content: authorities(object),
            validity: None,
            bgp_password: None,
        })
    }
}

/// Returns a phrase such as "has expired" if clients reject the certificate or soon will. `now` is
/// in seconds since the Unix epoch.
pub(super) fn validity_warning(validity: Validity, now: i64) -> Option<&'static str> {
    if now > validity.until {
        Some("has expired, so clients reject it; renew it")
    } else if now + CLOCK_SKEW_SECONDS < validity.from {
        Some(
            "is not valid yet, so clients reject it; check the clocks of its issuer and of the apiserver",
        )
    } else {
        (validity.until - now < WARNING_SECONDS && validity.is_overdue(now))
            .then_some("expires within a week; renew it")
    }
}

fn validity(pair: &Certificates) -> Option<Validity> {
    let first = CertificateDer::from_pem_slice(pair.chain.as_bytes()).ok()?;
    let (_, parsed) = parse_x509_certificate(&first).ok()?;
    let validity = parsed.validity();
    Some(Validity {
        from: validity.not_before.timestamp(),
        until: validity.not_after.timestamp(),
    })
}

fn name(object: &Value) -> Result<NamespacedName, FieldError> {
    namespaced_name(&parse::<ObjectMeta>(
        &FieldPath::of(&["metadata"]),
        &object["metadata"],
    )?)
}

fn chain(text: &str) -> Option<Vec<CertificateDer<'static>>> {
    let chain = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .ok()?;
    if chain.is_empty() || text.len() > MAX_BYTES {
        return None;
    }
    Some(chain)
}

/// Returns the value of a key in a Secret, or an empty string if it is missing or malformed. Plain
/// `stringData` takes precedence over base64-encoded `data`.
fn secret_value(secret: &Value, key: &str) -> String {
    if let Some(text) = secret["stringData"][key].as_str() {
        return text.to_owned();
    }

    let encoded = secret["data"][key]
        .as_str()
        .unwrap_or_default()
        .replace(['\n', '\r'], "");
    let bytes = BASE64_STANDARD.decode(encoded).unwrap_or_default();
    String::from_utf8(bytes).unwrap_or_default()
}

/// Extracts the certificate chain and private key from a TLS Secret, and checks that they match.
/// An error is a phrase that follows the Secret's name in a status message.
fn key_pair(secret: &Value) -> Result<Certificates, &'static str> {
    // On Kubernetes, the apiserver only sees Secrets of type `kubernetes.io/tls`. Require the same
    // type of Secrets from manifest files, so that both sources behave alike.
    if secret["type"] != "kubernetes.io/tls" {
        return Err("needs the type kubernetes.io/tls");
    }

    let pem = Certificates {
        chain: secret_value(secret, "tls.crt"),
        key: secret_value(secret, "tls.key"),
    };

    let chain = chain(&pem.chain)
        .ok_or("has no certificate as PEM in tls.crt, or more than 512 KiB of them")?;
    let key = match PrivateKeyDer::from_pem_slice(pem.key.as_bytes()) {
        Ok(key) if pem.key.len() <= MAX_KEY_BYTES => key,
        _ => return Err("has no unencrypted private key as PEM in tls.key"),
    };

    match CertifiedKey::from_der(chain, key, &landbridge_tls::provider()) {
        Ok(_) => Ok(pem),
        Err(Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
            Err("has a tls.key that does not belong to its first certificate")
        }
        Err(Error::InvalidCertificate(_)) => {
            Err("has an invalid certificate in tls.crt; use X.509 version 3")
        }
        Err(_) => Err(
            "has an unsupported tls.key; use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519",
        ),
    }
}

fn authorities(config_map: &Value) -> Result<Certificates, &'static str> {
    let text = config_map["data"]["ca.crt"].as_str().unwrap_or_default();
    let (usable_count, _) =
        RootCertStore::empty().add_parsable_certificates(chain(text).unwrap_or_default());
    if usable_count == 0 {
        return Err("has no certificate as PEM in ca.crt, or more than 512 KiB of them");
    }

    Ok(Certificates {
        chain: text.to_owned(),
        key: String::new(),
    })
}
