//! Signs with a CA that is not ours, such as that of a Cilium cluster.

use std::time::SystemTime;

use rcgen::{Issuer, PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls::SignatureScheme;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::sign::Signer;

use super::{RequestError, issue, request};

/// A key in any of the usual formats. Helm writes PKCS #1, which rcgen does not read with ring.
struct ForeignKey {
    signer: Box<dyn Signer>,
    algorithm: &'static SignatureAlgorithm,
}

impl PublicKeyData for ForeignKey {
    /// Returns no bytes: only the authority key identifier needs the public key, and it is omitted.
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

/// Returns a client certificate of `user` for the key of `request`, with the same validity as a
/// Landbridge CA. The CA, its key, the request and the result are in PEM format.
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
        let key = PrivateKeyDer::from_pem_slice(ca_key.as_bytes())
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
        let key = schemes.into_iter().find_map(|(scheme, algorithm)| {
            Some(ForeignKey {
                signer: key.choose_scheme(&[scheme])?,
                algorithm,
            })
        });

        let issuer =
            Issuer::from_ca_cert_pem(ca, key.ok_or(rcgen::Error::UnsupportedSignatureAlgorithm)?)?;
        let mut params = issue::client(user, issue::CA_VALIDITY, now)?;
        params.use_authority_key_identifier_extension = false;
        params.signed_by(&public_key, &issuer)
    };
    Ok(sign().map_err(RequestError::Signing)?.pem())
}
