//! Renews a certificate that an administrator issued, when two thirds of its validity are over, or the cluster replaces its
//! CA.
//!
//! ```text
//! report of the node, with a request for client.key ──► apiserver ──► landbridge/health/<node>/certificate
//! ```

use std::time::{Duration, SystemTime};

use landbridge_kvstore_client::{KvClient, TlsFiles};
use landbridge_kvstore_schema::unix_time::unix_seconds;
use landbridge_kvstore_schema::{
    LandbridgeRecord, ObjectName, StoreEndpoints, agent_certificate_key,
};
use rcgen::KeyPair;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use super::client_certificate::ClientCertificate;
use super::{read, request_for, write_private};

const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// The pause between checks while the apiserver has not answered a certificate signing request.
const ANSWER_INTERVAL: Duration = Duration::from_secs(10);
/// How many polls for a renewed certificate may go unanswered before a warning (five minutes).
const ANSWERS_BEFORE_WARNING: u32 = 30;
/// While a certificate renewal stays unanswered, the warning is repeated after this many polls (one
/// day).
const ANSWERS_PER_WARNING: u32 = 8_640;

/// The task that renews the agent's manually issued client certificate. It exchanges the signing
/// request and the new certificate with the apiserver through the store.
pub(crate) struct CertificateRenewal {
    client: KvClient,
    answer_key: String,
    files: TlsFiles,
    request: watch::Sender<String>,
}

impl CertificateRenewal {
    /// Creates the certificate renewal task, and a channel with the signing request to include in
    /// the node's status report. The request is empty while no renewal is due.
    pub(crate) fn new(
        client: KvClient,
        node: &ObjectName,
        files: TlsFiles,
    ) -> (Self, watch::Receiver<String>) {
        let (request, requested) = watch::channel(String::new());
        let answer_key = agent_certificate_key(node).to_string();
        (
            Self {
                client,
                answer_key,
                files,
                request,
            },
            requested,
        )
    }

    pub(crate) async fn run(self) -> ! {
        let mut unanswered = 0_u32;
        loop {
            let is_requested = self.renew(SystemTime::now()).await.unwrap_or_else(|error| {
                warn!(
                    error = format!("{error:#}"),
                    "cannot renew the certificate for the store, will retry"
                );
                false
            });

            unanswered = if is_requested { unanswered + 1 } else { 0 };
            if unanswered % ANSWERS_PER_WARNING == ANSWERS_BEFORE_WARNING {
                warn!(
                    "the apiserver does not renew the certificate for the store, which expires soon; issue a \
                     new one with `landbridge-apiserver certificate`"
                );
            }

            sleep(if is_requested {
                ANSWER_INTERVAL
            } else {
                CHECK_INTERVAL
            })
            .await;
        }
    }

    /// If the client certificate is due for renewal, publishes a signing request in the node report,
    /// and installs the new certificate once the apiserver has written it to the store.
    ///
    /// Returns whether the agent is still waiting for the apiserver.
    async fn renew(&self, now: SystemTime) -> anyhow::Result<bool> {
        self.update_cas().await?;
        let current = ClientCertificate::read(&self.files)?;
        if !current.is_due(now) {
            self.request.send_replace(String::new());
            return Ok(false);
        }

        if self.request.borrow().is_empty() {
            self.request
                .send_replace(request_for(&KeyPair::from_pem(&read(&self.files.key)?)?)?);
        }
        let Some(answer) = self.client.get(&self.answer_key).await? else {
            return Ok(true);
        };

        let renewed = std::str::from_utf8(&answer.value)?;
        let now = unix_seconds(now);
        let candidate = ClientCertificate::parse(renewed, &read(&self.files.ca)?)?;

        // The store may still hold the result of an earlier renewal. Accept only a valid
        // certificate for this key from the current CA. It must also expire later than the
        // installed certificate, unless that certificate is invalid or from an old CA.
        let is_usable = candidate.public_key == current.public_key
            && candidate.validity.contains(now)
            && candidate.used_ca.is_some();
        let is_improvement = candidate.validity.until > current.validity.until
            || !current.validity.contains(now)
            || current.used_ca.is_none();
        if !is_usable || !is_improvement {
            return Ok(true);
        }

        write_private(&self.files.certificate, renewed)?;
        self.request.send_replace(String::new());
        info!("renewed the certificate for the store");
        Ok(false)
    }

    /// Updates the local CA file with the CA certificates that the cluster publishes in the store.
    async fn update_cas(&self) -> anyhow::Result<()> {
        let key = StoreEndpoints::key().to_string();
        let Some(published) = self.client.get(&key).await? else {
            return Ok(());
        };
        let cas = StoreEndpoints::decode(&key, &published.value)?.ca_certificates;
        // Older apiservers do not publish CA certificates. Keep the local CA file in that case.
        if cas.is_empty() || cas == read(&self.files.ca)? {
            return Ok(());
        }

        write_private(&self.files.ca, &cas)?;
        info!("the cluster is replacing its CA");
        Ok(())
    }
}
