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
/// The first warning comes after five minutes without an answer, and one each day after that.
const ANSWERS_BEFORE_WARNING: u32 = 30;
const ANSWERS_PER_WARNING: u32 = 8_640;

/// Renews the certificate in `files`.
pub(crate) struct CertificateRenewal {
    client: KvClient,
    answer_key: String,
    files: TlsFiles,
    request: watch::Sender<String>,
}

impl CertificateRenewal {
    /// Creates the task, and a receiver for the certificate signing request in the node report.
    /// The request is empty while no renewal is due.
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

    /// Advances the renewal by one step. Returns whether the agent is waiting for the apiserver.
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
        let is_later =
            candidate.validity.until > current.validity.until || !current.validity.contains(now);
        let is_usable =
            candidate.public_key == current.public_key && candidate.validity.contains(now);
        if !is_usable || candidate.used_ca.is_none() || !(is_later || current.used_ca.is_none()) {
            return Ok(true);
        }

        write_private(&self.files.certificate, renewed)?;
        self.request.send_replace(String::new());
        info!("renewed the certificate for the store");
        Ok(false)
    }

    /// Trusts the CAs that the cluster uses now.
    async fn update_cas(&self) -> anyhow::Result<()> {
        let key = StoreEndpoints::key().to_string();
        let Some(published) = self.client.get(&key).await? else {
            return Ok(());
        };
        let cas = StoreEndpoints::decode(&key, &published.value)?.ca_certificates;
        // Older apiservers do not publish CA certificates.
        if cas.is_empty() || cas == read(&self.files.ca)? {
            return Ok(());
        }

        write_private(&self.files.ca, &cas)?;
        info!("the cluster replaces its CA");
        Ok(())
    }
}
