//! Validates a peer cluster's cluster-wide records and copies them to the local store: its traffic
//! drains, the pod labels that its policies need, and its mTLS settings.
//!
//! ```text
//! peer's store: landbridge/shared/drains        ──► admission ──► landbridge/local/peer-drains/<peer>
//!               landbridge/shared/wanted-labels ──► admission ──► landbridge/local/peer-wanted-labels/<peer>
//!               landbridge/shared/dns-names ──────► admission ──► landbridge/local/peer-dns-names/<peer>
//!               landbridge/shared/trust-bundle ───► admission ──► landbridge/local/peer-trust-bundles/<peer>
//!               …/shared/authentication-rules ────► admission ──► landbridge/local/peer-authentication-rules/<peer>
//!               …/shared/confirmations/<this> ────► admission ──► landbridge/local/confirmations/<peer>
//!               landbridge/shared/clients/<this> ─► admission ──► PeerState
//!               landbridge/shared/facts ──────────► admission ──► PeerState
//! ```
//!
//! While the peer's store does not respond, the copy stays as it is.

use std::sync::Arc;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{Backoff, ClientError, KvClient};
use landbridge_kvstore_schema::{
    AuthenticationRules, ClusterName, Confirmations, DnsNames, Drains, TrustBundle, WantedLabels,
};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use landbridge_kvstore_peers::admission::{
    admit_authentication_rules, admit_client_view, admit_confirmations, admit_dns_names,
    admit_drains, admit_trust_bundle, admit_version, admit_wanted_labels,
};
use landbridge_kvstore_peers::shared_view::{SharedRecords, SharedValue, SharedView};
use landbridge_kvstore_peers::state::PeerState;

#[derive(Clone, Copy, Debug)]
enum Record {
    Drains,
    DnsNames,
    WantedLabels,
    TrustBundle,
    AuthenticationRules,
    Confirmations,
}

/// Copies one peer's cluster-wide records, such as its traffic drains and mTLS trust bundle, into
/// the local store.
pub(super) struct RecordCopier {
    pub peer: ClusterName,
    pub local_store: KvClient,
    pub shared: SharedView,
    /// Whether this replica holds the publisher lock, and may therefore write to the local store.
    pub may_write: watch::Receiver<bool>,
    pub state: watch::Sender<PeerState>,
}

impl RecordCopier {
    /// Copies the peer's shared records into the local store until the future is dropped.
    pub(super) async fn run(self) {
        tokio::join!(
            self.follow(Record::Drains),
            self.follow(Record::DnsNames),
            self.follow(Record::WantedLabels),
            self.follow(Record::TrustBundle),
            self.follow(Record::AuthenticationRules),
            self.follow(Record::Confirmations),
            // The peer confirms in this report that it has applied this cluster's drains. An invalid
            // report is treated as missing, so it confirms no drain.
            self.follow_in_memory(
                |shared| &shared.clients,
                |state, value| state.clients = value.and_then(admit_client_view).map(Arc::new),
            ),
            self.follow_in_memory(
                |shared| &shared.facts,
                |state, value| state.version = value.and_then(admit_version).unwrap_or_default(),
            ),
        );
    }

    /// Calls `update` whenever the peer's record that `select` returns has changed. Such a record
    /// is needed only for the status, so each replica keeps it in the [`PeerState`].
    async fn follow_in_memory(
        &self,
        select: fn(&SharedRecords) -> &SharedValue,
        update: fn(&mut PeerState, Option<&[u8]>),
    ) {
        let mut shared = self.shared.clone();
        let mut last_published = None;
        loop {
            let published = shared
                .borrow_and_update()
                .as_ref()
                .and_then(|shared| select(shared).clone());
            if !is_same(last_published.as_ref(), published.as_ref()) {
                self.state
                    .send_modify(|state| update(state, published.as_deref()));
                last_published = published;
            }
            if shared.changed().await.is_err() {
                return;
            }
        }
    }

    /// Copies one of the peer's records to the local store whenever the record changes, while this
    /// replica holds the publisher lock. Failed writes are retried with backoff.
    async fn follow(&self, kind: Record) {
        let mut shared = self.shared.clone();
        let mut may_write = self.may_write.clone();
        let mut backoff = Backoff::default();
        // The value that the peer's record had when it was last copied.
        let mut copied_value: Option<SharedValue> = None;

        loop {
            let published = shared
                .borrow_and_update()
                .as_ref()
                .map(|shared| match kind {
                    Record::Drains => shared.drains.clone(),
                    Record::DnsNames => shared.dns_names.clone(),
                    Record::WantedLabels => shared.wanted_labels.clone(),
                    Record::TrustBundle => shared.trust_bundle.clone(),
                    Record::AuthenticationRules => shared.authentication_rules.clone(),
                    Record::Confirmations => shared.confirmations.clone(),
                });
            let is_already_copied = match (&copied_value, &published) {
                (Some(old_value), Some(new_value)) => {
                    is_same(old_value.as_ref(), new_value.as_ref())
                }
                _ => false,
            };

            let is_writer = *may_write.borrow();
            if is_writer
                && let Some(published) = published
                && !is_already_copied
            {
                if let Err(error) = self.copy(kind, published.as_deref()).await {
                    warn!(cluster = %self.peer, record = ?kind, error = chain(&error), "cannot copy a record of a peer");
                    // The write may have succeeded despite the error, so the content of the local
                    // copy is now unknown.
                    copied_value = None;
                    sleep(backoff.failed()).await;
                    continue;
                }
                copied_value = Some(published);
                backoff = Backoff::default();
            }

            tokio::select! {
                Ok(()) = shared.changed() => {}
                // Copy the peer's record again after a change of publisher, because another replica
                // may have overwritten the local copy.
                Ok(()) = may_write.changed() => copied_value = None,
                else => return,
            }
        }
    }

    /// Validates one of the peer's records and updates its copy in the local store. `published` is
    /// `None` if the peer has no such record, which normally deletes the copy.
    async fn copy(&self, kind: Record, published: Option<&[u8]>) -> Result<(), ClientError> {
        // `admitted` is the validated value, `Ok(None)` for a missing record, or a validation error.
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
            // This record lists the pod labels that the peer's policies need from this cluster. If
            // it is invalid, the peer's agents report that the labels are missing, so no error is
            // reported here.
            Record::WantedLabels => (
                WantedLabels::copy_key(&self.peer),
                published.map(admit_wanted_labels).transpose(),
            ),
            // Keep the local copy if one of these records is missing: the peer's store may have been
            // rebuilt, while its last confirmation still holds, and it still serves its names.
            Record::Confirmations | Record::DnsNames if published.is_none() => return Ok(()),
            Record::Confirmations => (
                Confirmations::copy_key(&self.peer),
                published.map(admit_confirmations).transpose(),
            ),
            Record::DnsNames => (
                DnsNames::copy_key(&self.peer),
                published.map(admit_dns_names).transpose(),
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
        let local_copy = self.local_store.get(&key).await?;
        match admitted {
            Ok(Some(value))
                if local_copy
                    .as_ref()
                    .is_none_or(|local_copy| *local_copy.value != *value) =>
            {
                self.local_store.put(&key, value, None).await.map(drop)
            }
            Ok(None) if local_copy.is_some() => self.local_store.delete(&key).await.map(drop),
            // If the peer's record is invalid, keep the last valid copy.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Returns whether two values of a peer's record come from the same write. Pointers are compared,
/// because comparing large values after each small change would be expensive.
fn is_same(left: Option<&Arc<[u8]>>, right: Option<&Arc<[u8]>>) -> bool {
    match (left, right) {
        (Some(left), Some(right)) => Arc::ptr_eq(left, right),
        (left, right) => left.is_none() && right.is_none(),
    }
}
