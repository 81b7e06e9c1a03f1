//! Client side of TLS between members.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::tls::{TlsError, provider};
use crate::tls_settings::{AllowedNames, ClientCertificates, PeerTls};

/// Creates the TLS configuration for connections to other members. Performs blocking file I/O.
///
/// The remote member's certificate must be signed by the configured CA and be valid for the host in
/// its URL. The local member presents its own certificate for client authentication.
///
/// # Errors
/// [`TlsError`] if a certificate or key cannot be read or used.
pub(super) fn client_config(tls: &PeerTls) -> Result<ClientConfig, TlsError> {
    let PeerTls {
        server,
        certificate,
        key,
        ca,
        ..
    } = tls;

    let provider = provider(&server.cipher_suites);
    let ca = ca
        .as_deref()
        .map(|ca| verifier(ca, &provider))
        .transpose()?;
    // Check the remote member's server certificate against the same list of allowed names as the
    // client certificates of incoming connections.
    let allowed = match &server.clients {
        ClientCertificates::Required { allowed, .. } => allowed.clone(),
        ClientCertificates::NotRequested => AllowedNames::Any,
    };
    let verifier = PeerVerifier {
        ca,
        allowed,
        provider: Arc::clone(&provider),
    };

    let private_key =
        PrivateKeyDer::from_pem_slice(&read(key)?).map_err(|_| TlsError::Content {
            path: key.clone(),
            wanted: "private key",
        })?;
    let key_pair_error = |reason| TlsError::Pair {
        certificate: certificate.clone(),
        key: key.clone(),
        reason,
    };

    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&server.versions.supported())
        .map_err(key_pair_error)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_auth_cert(certificates(certificate)?, private_key)
        .map_err(key_pair_error)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    // Disable session resumption, so that each connection verifies the current certificates.
    config.resumption = rustls::client::Resumption::disabled();
    Ok(config)
}

/// Accepts peer certificates that are signed by the CA and have an allowed name. If no CA is
/// configured, any certificate is accepted.
#[derive(Debug)]
struct PeerVerifier {
    ca: Option<Arc<WebPkiServerVerifier>>,
    allowed: AllowedNames,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        status: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(ca) = &self.ca else {
            return Ok(ServerCertVerified::assertion());
        };
        let verified = ca.verify_server_cert(leaf, intermediates, name, status, now)?;
        self.allowed.check(leaf).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(
            message,
            leaf,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(
            message,
            leaf,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

fn verifier(
    ca: &Path,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<WebPkiServerVerifier>, TlsError> {
    let untrusted = |reason: &dyn std::fmt::Display| TlsError::Ca {
        path: ca.to_owned(),
        reason: reason.to_string(),
    };
    let mut roots = RootCertStore::empty();
    for root in certificates(ca)? {
        roots.add(root).map_err(|error| untrusted(&error))?;
    }
    let builder =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
    builder.build().map_err(|error| untrusted(&error))
}

fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    fs::read(path).map_err(|source| TlsError::Read {
        path: path.to_owned(),
        source,
    })
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(path)?).collect();
    match chain {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        _ => Err(TlsError::Content {
            path: path.to_owned(),
            wanted: "certificate",
        }),
    }
}
