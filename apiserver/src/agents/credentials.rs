//! Manages the client certificate for calls to agents, which is never written to disk.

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

    /// Returns the TLS configuration for a new connection to an agent. Issues a new client
    /// certificate if the cached certificate is due for renewal or the trusted CAs have changed.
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

        // Use an administrator certificate, because agents only let administrators trace
        // connections and open test connections.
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
