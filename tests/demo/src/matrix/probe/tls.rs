//! The self-signed certificate that the backends and the Gateway present, and that the clients trust.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The name in the certificate, in HTTP requests and in DNS queries.
pub(in crate::matrix) const SERVER_NAME: &str = "shop.example";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::matrix) struct Certificate {
    pub(in crate::matrix) certificate_pem: String,
    pub(in crate::matrix) key_pem: String,
}

impl Certificate {
    pub(in crate::matrix) fn generate() -> anyhow::Result<Self> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let params = rcgen::CertificateParams::new([SERVER_NAME.to_owned()])?;
        Ok(Self {
            certificate_pem: params.self_signed(&key)?.pem(),
            key_pem: key.serialize_pem(),
        })
    }

    pub(super) fn acceptor(&self) -> anyhow::Result<TlsAcceptor> {
        let certificate = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes())?;
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes())?;
        let config = landbridge_tls::server_builder()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)?;
        Ok(Arc::new(config).into())
    }

    pub(super) fn connector(&self) -> anyhow::Result<TlsConnector> {
        let certificate = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes())?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate)?;
        let config = landbridge_tls::client_builder()
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Arc::new(config).into())
    }
}
