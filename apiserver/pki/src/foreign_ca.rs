//! Signs certificates with a CA that Landbridge does not manage, such as a Cilium cluster's CA.

use std::time::SystemTime;

use rcgen::{Issuer, PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::SignatureScheme;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::Signer;

use super::{RequestError, issue, request};

/// The private key of an external CA. It signs through rustls, because Helm writes PKCS #1 keys,
/// which rcgen cannot read with the ring backend.
struct ForeignKey {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
}

impl ForeignKey {
    /// Parses an RSA, ECDSA or Ed25519 private key, and picks the matching signature algorithm.
    fn from_pem(pem: &str) -> Result<Self, rcgen::Error> {
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .map_err(|_| rcgen::Error::CouldNotParseKeyPair)?;
        let key = any_supported_type(&key).map_err(|_| rcgen::Error::CouldNotParseKeyPair)?;

        let schemes = [
            (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
            (
                SignatureScheme::ECDSA_NISTP256_SHA256,
                &rcgen::PKCS_ECDSA_P256_SHA256,
            ),
            (
                SignatureScheme::ECDSA_NISTP384_SHA384,
                &rcgen::PKCS_ECDSA_P384_SHA384,
            ),
            (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
        ];
        for (scheme, algorithm) in schemes {
            if let Some(signer) = key.choose_scheme(&[scheme]) {
                return Ok(Self { signer, algorithm });
            }
        }
        Err(rcgen::Error::UnsupportedSignatureAlgorithm)
    }
}

impl PublicKeyData for ForeignKey {
    /// Returns an empty public key. The CA's public key is only needed for the authority key
    /// identifier extension, which the signed certificates omit.
    fn der_bytes(&self) -> &[u8] {
        &[]
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl SigningKey for ForeignKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.signer
            .sign(message)
            .map_err(|_| rcgen::Error::RemoteKeyError)
    }
}

/// Signs a certificate signing request, and returns a client certificate for `user` that is valid
/// for as long as a Landbridge CA. The CA, its key, the request and the result are in PEM format.
///
/// # Errors
/// [`RequestError`] if the request, the CA or its key cannot be used.
pub fn sign_with_foreign_ca(
    ca: &str,
    ca_key: &str,
    user: &str,
    request: &str,
    now: SystemTime,
) -> Result<String, RequestError> {
    let public_key = request::public_key(request)?;
    let sign = || {
        let issuer = Issuer::from_ca_cert_pem(ca, ForeignKey::from_pem(ca_key)?)?;
        let mut params = issue::client(user, issue::CA_VALIDITY, now)?;
        params.use_authority_key_identifier_extension = false;
        params.signed_by(&public_key, &issuer)
    };
    Ok(sign().map_err(RequestError::Signing)?.pem())
}
