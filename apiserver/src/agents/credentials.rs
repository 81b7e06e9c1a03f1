//! The certificate with which the apiserver calls agents. It is in memory only.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use landbridge_pki::user::User;
use landbridge_pki::{Certificate, Pki};
use rustls::ClientConfig;

use crate::mutual_tls::client_config;

#[derive(Debug)]
pub(super) struct AgentCredentials {
    pki: Arc<Pki>,
    issued: Mutex<Option<Issued>>,
}

#[derive(Debug)]
struct Issued {
    certificate: Certificate,
    trusted_cas: String,
    config: Arc<ClientConfig>,
}

impl AgentCredentials {
    pub(super) const fn new(pki: Arc<Pki>) -> Self {
        Self {
            pki,
            issued: Mutex::new(None),
        }
    }

    /// Returns the configuration for a new connection. Issues another certificate when it is due for renewal, or the CA has
    /// changed.
    ///
    /// # Errors
    /// If the certificate cannot be issued.
    pub(super) fn config(&self, now: SystemTime) -> io::Result<Arc<ClientConfig>> {
        let mut issued = self.issued.lock().unwrap_or_else(PoisonError::into_inner);
        let trusted_cas = self.pki.trusted_cas();
        let is_current = |issued: &&Issued| {
            issued.trusted_cas == trusted_cas && self.pki.is_current(&issued.certificate, now)
        };
        if let Some(issued) = issued.as_ref().filter(is_current) {
            return Ok(Arc::clone(&issued.config));
        }

        // Use an administrator certificate, because agents let only administrators follow and open
        // connections.
        let credentials = self
            .pki
            .issue_client(&User::Admin, now)
            .map_err(io::Error::other)?;
        let certificate =
            Certificate::from_pem(&credentials.certificate).map_err(io::Error::other)?;
        let config = Arc::new(client_config(&credentials)?);

        *issued = Some(Issued {
            certificate,
            trusted_cas,
            config: Arc::clone(&config),
        });
        Ok(config)
    }
}
