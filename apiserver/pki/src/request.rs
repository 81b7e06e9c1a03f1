//! Creates and validates certificate signing requests (PKCS #10, RFC 2986).

use rcgen::{
    CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384,
    PKCS_ED25519, PublicKeyData, SubjectPublicKeyInfo,
};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use super::certificate::der_of;

/// A new private key and the request for its certificate.
pub struct KeyRequest {
    /// The private key as PKCS #8 in PEM format. It never leaves this cluster.
    pub key: String,
    /// The certificate signing request as PKCS #10 in PEM format.
    pub request: String,
}

impl KeyRequest {
    /// Generates a key and a certificate signing request. The request contains only the public key,
    /// because the CA chooses all other fields.
    ///
    /// # Errors
    /// [`rcgen::Error`] if no random numbers are available.
    pub fn new() -> Result<Self, rcgen::Error> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok(Self {
            request: request_for(&key)?,
            key: key.serialize_pem(),
        })
    }
}

impl std::fmt::Debug for KeyRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyRequest")
            .field("request", &self.request)
            .finish_non_exhaustive()
    }
}

/// Returns a request for a certificate of `key`, in PEM format.
///
/// # Errors
/// If the key cannot sign the request.
pub fn request_for(key: &KeyPair) -> Result<String, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.serialize_request(key)?.pem()
}

/// Verifies the key type and signature of a certificate signing request, and returns its public key.
pub(super) fn public_key(request: &str) -> Result<SubjectPublicKeyInfo, RequestError> {
    let der = der_of(request, "CERTIFICATE REQUEST").ok_or(RequestError::Malformed)?;
    let (rest, request) =
        X509CertificationRequest::from_der(&der).map_err(|_| RequestError::Malformed)?;
    if !rest.is_empty() {
        return Err(RequestError::Malformed);
    }

    let key = &request.certification_request_info.subject_pki;
    let public_key = SubjectPublicKeyInfo::from_der(key.raw).map_err(|_| RequestError::KeyType)?;
    let accepted = [
        &PKCS_ECDSA_P256_SHA256,
        &PKCS_ECDSA_P384_SHA384,
        &PKCS_ED25519,
    ];
    if !accepted.contains(&public_key.algorithm()) {
        return Err(RequestError::KeyType);
    }

    request
        .verify_signature()
        .map_err(|_| RequestError::Signature)?;
    Ok(public_key)
}

/// Why a certificate signing request is refused.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error("the certificate request is not a single PKCS #10 request in PEM format")]
    Malformed,
    #[error("the key of the certificate request is not ECDSA P-256, ECDSA P-384 or Ed25519")]
    KeyType,
    #[error("the certificate request is not signed with its own key")]
    Signature,
    #[error("cannot sign the certificate")]
    Signing(#[source] rcgen::Error),
}
