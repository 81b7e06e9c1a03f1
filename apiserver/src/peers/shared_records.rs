//! Copies individual records of a peer: its drains, the labels that its policies need, and its mTLS
//! records.
//!
//! ```text
//! peer's store: landbridge/shared/drains        ──► admission ──► landbridge/local/peer-drains/<peer>
//!               landbridge/shared/wanted-labels ──► admission ──► landbridge/local/peer-wanted-labels/<peer>
//!               landbridge/shared/trust-bundle ───► admission ──► landbridge/local/peer-trust-bundles/<peer>
//!               …/shared/authentication-rules ────► admission ──► landbridge/local/peer-authentication-rules/<peer>
//!               …/shared/confirmations/<this> ────► admission ──► landbridge/local/confirmations/<peer>
//!               landbridge/shared/clients/<this> ─► admission ──► PeerState
//! ```
//!
//! While the peer's store does not respond, the copy stays as it is.

use std::sync::Arc;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{Backoff, ClientError, KvClient};
use landbridge_kvstore_schema::{
    AuthenticationRules, ClusterName, Confirmations, Drains, TrustBundle, WantedLabels,
};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use landbridge_kvstore_peers::admission::{
    admit_authentication_rules, admit_client_view, admit_confirmations, admit_drains,
    admit_trust_bundle, admit_wanted_labels,
};
use landbridge_kvstore_peers::shared_view::{SharedValue, SharedView};
use landbridge_kvstore_peers::state::PeerState;

#[derive(Clone, Copy, Debug)]
enum Record {
    Drains,
    WantedLabels,
    TrustBundle,
    AuthenticationRules,
    Confirmations,
}

/// Copies the records of one peer.
pub(super) struct RecordCopier {
    pub peer: ClusterName,
    pub local_store: KvClient,
    pub shared: SharedView,
    /// Whether this replica writes the copies, because it holds the publisher lock.
    pub may_write: watch::Receiver<bool>,
    pub state: watch::Sender<PeerState>,
}

impl RecordCopier {
    /// Copies the peer's shared records into the local store until the future is dropped.
    pub(super) async fn run(self) {
        tokio::join!(
            self.follow(Record::Drains),
            self.follow(Record::WantedLabels),
            self.follow(Record::TrustBundle),
            self.follow(Record::AuthenticationRules),
            self.follow(Record::Confirmations),
            self.follow_clients()
        );
    }

    /// Keeps the peer's view of this cluster's drains in the peer state. An invalid view counts as
    /// missing, so it confirms no drain.
    async fn follow_clients(&self) {
        let mut shared = self.shared.clone();
        let mut last_published = None;
        loop {
            let published = shared
                .borrow_and_update()
                .as_ref()
                .and_then(|shared| shared.clients.clone());
            if !is_same(last_published.as_ref(), published.as_ref()) {
                let admitted = published
                    .as_deref()
                    .and_then(admit_client_view)
                    .map(Arc::new);
                self.state.send_modify(|state| state.clients = admitted);
                last_published = published;
            }
            if shared.changed().await.is_err() {
                return;
            }
        }
    }

    async fn follow(&self, kind: Record) {
        let mut shared = self.shared.clone();
        let mut may_write = self.may_write.clone();
        let mut backoff = Backoff::default();
        // The value that the peer's record had when it was last copied.
        let mut copied: Option<SharedValue> = None;

        loop {
            let published = shared
                .borrow_and_update()
                .as_ref()
                .map(|shared| match kind {
                    Record::Drains => shared.drains.clone(),
                    Record::WantedLabels => shared.wanted_labels.clone(),
                    Record::TrustBundle => shared.trust_bundle.clone(),
                    Record::AuthenticationRules => shared.authentication_rules.clone(),
                    Record::Confirmations => shared.confirmations.clone(),
                });
            let is_writer = *may_write.borrow();
            if is_writer
                && let Some(published) = published
                && !copied
                    .as_ref()
                    .is_some_and(|copied| is_same(copied.as_ref(), published.as_ref()))
            {
                if let Err(error) = self.copy(kind, published.as_deref()).await {
                    warn!(cluster = %self.peer, record = ?kind, error = chain(&error), "cannot copy a record of a peer");
                    // The write may have succeeded despite the error, so the value of the local
                    // copy is unknown.
                    copied = None;
                    sleep(backoff.failed()).await;
                    continue;
                }
                copied = Some(published);
                backoff = Backoff::default();
            }

            tokio::select! {
                Ok(()) = shared.changed() => {}
                // Another replica may have written the copy meanwhile.
                Ok(()) = may_write.changed() => copied = None,
                else => return,
            }
        }
    }

    async fn copy(&self, kind: Record, published: Option<&[u8]>) -> Result<(), ClientError> {
        let (key, admitted) = match kind {
            Record::Drains => {
                let admitted = published.map(admit_drains).transpose();
                let refusal = admitted.as_ref().err().map(ToString::to_string);
                self.state.send_if_modified(|state| {
                    let is_changed = state.refused_drains != refusal;
                    state.refused_drains.clone_from(&refusal);
                    is_changed
                });
                (Drains::copy_key(&self.peer), admitted)
            }
            // A rejected label request is not reported here, because the peer's agents report the
            // labels that they do not get.
            Record::WantedLabels => (
                WantedLabels::copy_key(&self.peer),
                published.map(admit_wanted_labels).transpose(),
            ),
            // Keep the copy: the peer's store may have been rebuilt, and its nodes know no more than
            // they confirmed before.
            Record::Confirmations if published.is_none() => return Ok(()),
            Record::Confirmations => (
                Confirmations::copy_key(&self.peer),
                published.map(admit_confirmations).transpose(),
            ),
            Record::TrustBundle => (
                TrustBundle::copy_key(&self.peer),
                published.map(admit_trust_bundle).transpose(),
            ),
            Record::AuthenticationRules => (
                AuthenticationRules::copy_key(&self.peer),
                published.map(admit_authentication_rules).transpose(),
            ),
        };

        let key = key.to_string();
        let copied = self.local_store.get(&key).await?;
        match admitted {
            Ok(Some(value)) if copied.as_ref().is_none_or(|copied| *copied.value != *value) => {
                self.local_store.put(&key, value, None).await.map(drop)
            }
            Ok(None) if copied.is_some() => self.local_store.delete(&key).await.map(drop),
            // If the peer's record is invalid, keep the last valid copy.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Returns whether both values come from the same write. Pointers are compared, because comparing
/// large values after each small change would be expensive.
fn is_same(left: Option<&Arc<[u8]>>, right: Option<&Arc<[u8]>>) -> bool {
    match (left, right) {
        (Some(left), Some(right)) => Arc::ptr_eq(left, right),
        (left, right) => left.is_none() && right.is_none(),
    }
}
