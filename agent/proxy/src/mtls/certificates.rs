//! The certificates and keys of this node's pods.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use landbridge_proxy_contract::control::{Svid, Svids};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tracing::warn;
use x509_parser::prelude::{FromDer as _, Validity, X509Certificate};

use crate::sync::lock;

/// How long the first connections of a new or relabelled pod wait for its certificate.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a missing certificate is remembered after a connection last needed it. After this time,
/// connections wait for the certificate again instead of failing immediately.
const WAIT_MEMORY: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct Certificates {
    /// The current certificates, keyed by numeric identity.
    current: watch::Sender<HashMap<u32, Certificate>>,
    /// The deadlines for certificates that have not arrived yet, keyed by identity. All connections
    /// of an identity share one deadline, so that they fail immediately if the certificate stays
    /// missing.
    waits: Mutex<HashMap<u32, Wait>>,
}

struct Certificate {
    key: Arc<CertifiedKey>,
    validity: Validity,
}

struct Wait {
    deadline: Instant,
    last_needed: Instant,
}

/// Why a pod of this node cannot prove its identity.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum CertificateError {
    #[error("the node has no certificate for its pod; see clusterctl status")]
    Missing,
    #[error(
        "the certificate of the node's pod has expired or is not yet valid; see clusterctl status"
    )]
    OutsideValidity,
}

impl Certificates {
    /// Replaces all certificates. A certificate that cannot be parsed counts as missing.
    pub(super) fn replace(&self, svids: &Svids, provider: &CryptoProvider) {
        let mut certificates = HashMap::new();
        for (identity, svid) in svids {
            if let Some(certificate) = Certificate::parse(svid, provider) {
                certificates.insert(*identity, certificate);
            } else {
                // Leave the parse error out of the warning, because it may quote the private key.
                warn!(identity, "invalid certificate or key for mTLS");
            }
        }

        self.current.send_replace(certificates);
        let current = self.current.borrow();
        lock(&self.waits).retain(|identity, _| !current.contains_key(identity));
    }

    pub(super) fn contains(&self, identity: u32) -> bool {
        self.current.borrow().contains_key(&identity)
    }

    /// Returns the certificate and key of an identity. If the agent has not delivered them yet, it waits briefly.
    pub(super) async fn get(&self, identity: u32) -> Result<Arc<CertifiedKey>, CertificateError> {
        if let Some(certificate) = self.current.borrow().get(&identity) {
            return certificate.valid_key();
        }

        let deadline = self.deadline_for(identity);
        let mut changes = self.current.subscribe();
        let arrival = changes.wait_for(|certificates| certificates.contains_key(&identity));

        match timeout_at(deadline, arrival).await {
            Ok(Ok(certificates)) => certificates[&identity].valid_key(),
            Ok(Err(_)) | Err(_) => Err(CertificateError::Missing),
        }
    }

    fn deadline_for(&self, identity: u32) -> Instant {
        let now = Instant::now();
        let mut waits = lock(&self.waits);
        waits.retain(|_, wait| now < wait.last_needed + WAIT_MEMORY);

        let wait = waits.entry(identity).or_insert(Wait {
            deadline: now + ARRIVAL_TIMEOUT,
            last_needed: now,
        });
        wait.last_needed = now;
        wait.deadline
    }
}

impl Certificate {
    fn parse(svid: &Svid, provider: &CryptoProvider) -> Option<Self> {
        let certificate = CertificateDer::from_pem_slice(svid.certificate.as_bytes()).ok()?;
        let (_, parsed) = X509Certificate::from_der(&certificate).ok()?;
        let validity = parsed.validity().clone();

        let private_key = PrivateKeyDer::from_pem_slice(svid.key.as_bytes()).ok()?;
        let key = CertifiedKey::from_der(vec![certificate.clone()], private_key, provider).ok()?;
        Some(Self {
            key: Arc::new(key),
            validity,
        })
    }

    fn valid_key(&self) -> Result<Arc<CertifiedKey>, CertificateError> {
        if self.validity.is_valid() {
            Ok(Arc::clone(&self.key))
        } else {
            Err(CertificateError::OutsideValidity)
        }
    }
}
