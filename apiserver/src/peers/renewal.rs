//! Renews the client certificates for the stores of peers, and signs those that peers request.
//!
//! ```text
//! this cluster's store                                        the peer's store
//! landbridge/shared/certificate-requests/<peer>  ──► signs ──► landbridge/shared/certificates/<this cluster>
//!                                                                        │
//! peers/<peer>/certificate.pem  ◄── checks ◄─────────────────────────────┘
//! ```
//!
//! - A new certificate for the same key is requested after two thirds of the validity period, or
//!   when the peer is replacing its CA.
//! - Only a peer whose read access is confirmed gets a certificate. Its permissions do not change.
//! - Each cluster deletes its own request or certificate record once the peer no longer needs it.

use std::time::SystemTime;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, KvClient};
use landbridge_kvstore_schema::{
    ClusterName, Grantee, LandbridgeKey, certificate_request_key, signed_certificate_key,
    used_ca_key,
};
use landbridge_pki::user::User;
use landbridge_pki::{Certificate, RequestError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{info, warn};

use super::key_files::KeyFilesError;
use super::shared_keys::{SharedKeys, SharedKeysError};
use crate::store::RecordView;
use crate::store::revocation;
use landbridge_kvstore_peers::pace::{CHECK_INTERVAL, Pace};
use landbridge_kvstore_peers::shared_view::{self, SharedView};

/// Renews the certificates between this cluster and one peer.
pub(super) struct Renewal {
    pub cluster: ClusterName,
    pub peer: ClusterName,
    pub local_store: KvClient,
    pub shared: SharedView,
    pub readers: RecordView<ClusterName, Grantee>,
    pub keys: SharedKeys,
    /// Whether this apiserver replica is the elected publisher, which is the only replica that
    /// renews certificates.
    pub is_publisher: watch::Receiver<bool>,
    pub pace: Pace,
    /// Whether the local store may hold a certificate request for the peer. If not, the store need
    /// not be read.
    pub may_have_request: bool,
    /// Whether the local store may hold a certificate that was signed for the peer. If not, the
    /// store need not be read.
    pub may_have_answer: bool,
    /// Whether a renewed client certificate may still have to be shared with the other apiserver
    /// replicas.
    pub may_be_unshared: bool,
    /// The serial number of the peer's CA certificate that this cluster last told the peer it uses.
    /// It is empty until the first such report.
    pub confirmed_ca: String,
    /// The last client certificate whose signature was verified, and the CA that signed it. They
    /// are kept to avoid repeating the verification.
    pub verified: Option<(Certificate, Certificate)>,
}

impl Renewal {
    /// Renews the certificates between this cluster and the peer until the future is dropped.
    pub(super) async fn run(mut self) {
        // Wait briefly for the records that the peer shares, so that the first renewal check can
        // see the peer's certificate request.
        let _ = timeout(
            CHECK_INTERVAL,
            shared_view::wait_until_current(&mut self.shared),
        )
        .await;

        let mut next_check = Instant::now();
        let mut is_failing = false;
        loop {
            sleep_until(next_check).await;
            let started = Instant::now();
            next_check = started + CHECK_INTERVAL;

            // When the publisher role moves between replicas, stop assuming that the store holds no
            // certificate request or signed certificate. Another replica may have written one.
            if self.is_publisher.has_changed().unwrap_or(true) {
                self.may_have_request = true;
                self.may_have_answer = true;
                self.may_be_unshared = true;
            }
            if !*self.is_publisher.borrow_and_update() {
                continue;
            }

            // Renew this cluster's certificate and sign the peer's request, even if one of the two
            // fails. Only the first failure in a row is logged.
            let now = SystemTime::now();
            let result = self.renew(now).await.and(self.sign(now).await);
            if let Err(error) = &result
                && !is_failing
            {
                let error = chain(error);
                warn!(cluster = %self.peer, error, "cannot renew a certificate between clusters, retrying");
            }
            is_failing = result.is_err();

            // With many peers, check less often whether a certificate needs renewal. Keep the short
            // interval while waiting for the peer to sign a request.
            if !self.may_have_request {
                next_check = self.pace.next_check(started);
            }
        }
    }

    /// Renews this cluster's client certificate for the peer's store, if renewal is due.
    ///
    /// Renewal takes several calls: one call writes a signing request to the local store, a later
    /// call installs the certificate that the peer has signed, and the next deletes the request.
    async fn renew(&mut self, now: SystemTime) -> Result<(), RenewalError> {
        let Some(current_certificate) = self.keys.files.certificate(&self.peer) else {
            return Ok(());
        };
        let request_key = certificate_request_key(&self.peer);
        // Read this cluster's pending certificate signing request, unless the store is known to
        // hold none.
        let stored_request = self.read_own(&request_key, self.may_have_request).await?;
        self.share_with_replicas().await?;

        // No renewal is needed if the certificate is recent and signed by the peer's current CA.
        if !current_certificate.is_due_for_renewal(now)
            && let Some(ca) = self.used_ca(&current_certificate, now)
        {
            self.confirm_ca(ca.serial_number()).await?;
            self.delete(&request_key, stored_request.as_ref()).await?;
            self.may_have_request = false;
            return Ok(());
        }

        // Write a certificate signing request to the local store, where the peer reads it, unless a
        // request for the current key is already there.
        self.may_have_request = true;
        let has_request_for_current_key = stored_request
            .is_some_and(|request| current_certificate.answers(&request).unwrap_or(false));
        if !has_request_for_current_key {
            let request = self.keys.files.renewal_request(&self.peer)?;
            self.local_store
                .put(&request_key.to_string(), request, None)
                .await?;
            info!(cluster = %self.peer, "requested a new client certificate for the peer's store");
        }

        // Install the renewed certificate if the peer has already published it.
        let Some(shared) = shared_view::current(&self.shared) else {
            return Ok(());
        };
        let user = User::Remote(self.cluster.clone()).common_name(&self.peer);
        if let Some(certificate) = shared.signed_certificate.as_deref().map(text)
            && self
                .keys
                .files
                .renew(&self.peer, &user, &certificate, now)?
        {
            info!(cluster = %self.peer, "renewed the client certificate for the peer's store");
            self.may_be_unshared = true;
        }
        self.share_with_replicas().await
    }

    async fn share_with_replicas(&mut self) -> Result<(), RenewalError> {
        if self.may_be_unshared {
            self.keys.share_if_newer(&self.peer).await?;
            self.may_be_unshared = false;
        }
        Ok(())
    }

    /// Returns the peer's current CA if that CA has signed `certificate` and the certificate is
    /// valid now.
    fn used_ca(&mut self, certificate: &Certificate, now: SystemTime) -> Option<Certificate> {
        let ca = self.keys.files.cas(&self.peer).ok()?.into_iter().next()?;
        let pair = Some((certificate.clone(), ca.clone()));
        if self.verified != pair {
            certificate.check_signed_by(&ca, now).ok()?;
            self.verified = pair;
        }
        Some(ca)
    }

    /// Tells the peer which of the peer's CAs this cluster trusts and has a client certificate
    /// from. A peer has more than one CA while it rotates its CA.
    async fn confirm_ca(&mut self, serial_number: String) -> Result<(), RenewalError> {
        if serial_number != self.confirmed_ca {
            self.local_store
                .put(
                    &used_ca_key(&self.peer).to_string(),
                    serial_number.clone(),
                    None,
                )
                .await?;
            self.confirmed_ca = serial_number;
        }
        Ok(())
    }

    /// Signs the peer's request for a client certificate for this cluster's store, and writes the
    /// certificate to the local store. Deletes the certificate once the peer withdraws its request.
    async fn sign(&mut self, now: SystemTime) -> Result<(), RenewalError> {
        let Some(shared) = shared_view::current(&self.shared) else {
            return Ok(());
        };
        let key = signed_certificate_key(&self.peer);
        let stored_certificate = self.read_own(&key, self.may_have_answer).await?;
        let Some(request) = shared.certificate_request.as_deref().map(text) else {
            self.delete(&key, stored_certificate.as_ref()).await?;
            self.may_have_answer = false;
            return Ok(());
        };

        self.may_have_answer = true;
        if !self.is_confirmed_reader() {
            return Ok(());
        }

        // Do not sign the peer's request again if the store already holds a certificate for it that
        // needs no renewal.
        let stored_certificate = stored_certificate
            .and_then(|stored_certificate| Certificate::from_pem(&stored_certificate).ok());
        if let Some(stored_certificate) = stored_certificate
            && stored_certificate.answers(&request)?
            && self.keys.pki.is_current(&stored_certificate, now)
        {
            return Ok(());
        }

        let certificate = self.keys.pki.sign_request(&self.peer, &request, now)?;
        // Record the issued key, so that disconnecting the peer can revoke it. The peer may have
        // only one key, so a request for a different key is refused.
        let client_key = Certificate::from_pem(&certificate)
            .expect("the CA has just signed it")
            .client_key();
        if !revocation::add_issued_within(&self.local_store, &client_key, 1).await? {
            return Err(RenewalError::OtherKey);
        }

        self.local_store
            .put(&key.to_string(), certificate, None)
            .await?;
        info!(cluster = %self.peer, "signed a new certificate for a connected cluster");
        Ok(())
    }

    fn is_confirmed_reader(&self) -> bool {
        let readers = self.readers.borrow();
        let reader = readers
            .as_ref()
            .and_then(|readers| readers.records.get(&self.peer));
        reader.is_some_and(|reader| reader.unconfirmed_until.is_none())
    }

    async fn read_own(
        &self,
        key: &LandbridgeKey,
        may_exist: bool,
    ) -> Result<Option<String>, ClientError> {
        let record = if may_exist {
            self.local_store.get(&key.to_string()).await?
        } else {
            None
        };
        Ok(record.map(|record| text(&record.value)))
    }

    async fn delete(
        &self,
        key: &LandbridgeKey,
        current: Option<&String>,
    ) -> Result<(), RenewalError> {
        if current.is_some() {
            self.local_store.delete(&key.to_string()).await?;
        }
        Ok(())
    }
}

/// Converts a stored certificate or signing request to text. Invalid UTF-8 is not an error here,
/// because parsing the text fails later.
fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into_owned()
}

#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error("the store of this cluster failed")]
    Store(#[from] ClientError),
    #[error(transparent)]
    Keys(#[from] KeyFilesError),
    #[error(transparent)]
    Shared(#[from] SharedKeysError),
    #[error(
        "the peer requests a certificate for a key that it was not connected with; connect the clusters again"
    )]
    OtherKey,
    #[error("the peer's request cannot be signed")]
    Request(#[from] RequestError),
}
