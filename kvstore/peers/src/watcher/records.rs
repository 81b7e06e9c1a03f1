//! The desired copy of a peer's records, and the changes that are not written yet.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures_util::FutureExt;
use landbridge_daemon::chain;
use landbridge_kvstore_client::{Feed, FeedEvent, Write};
use landbridge_kvstore_schema::{
    Capabilities, ClusterConfig, ClusterEncryption, ClusterId, EndpointSlicesExportMode,
    cluster_config_key,
};

use super::super::admission::AdmissionRules;
use super::super::mirror::{Counts, Mirror};
use super::super::state::Phase;

/// Maximum number of changes that are written at once.
const MAX_BATCH_LEN: usize = 256;

pub(super) struct PeerRecords {
    pub(super) mirror: Mirror,
    /// The peer's config for agents of this cluster.
    pub(super) config: Vec<u8>,
    /// Changes that are not written yet.
    pub(super) pending: Vec<Write>,
    /// Revision of the peer's store that `mirror` reflects.
    pub(super) revision: i64,
    pub(super) list: ListState,
    /// The error that interrupted the watch, or `None` while the watch is working.
    interruption: Option<String>,
    pub(super) needs_full_sync: bool,
    /// Whether writes to the local copy of the peer's records may be attempted. It is `false` from
    /// a failed request until the next retry.
    pub(super) can_write: bool,
    /// Value of [`Mirror::changes`] when the counts were last reported.
    pub(super) reported_changes: u64,
    /// Value of [`Mirror::node_changes`] when the claimed nodes were last reported.
    reported_node_changes: Option<u64>,
}

/// Whether all records of the peer are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListState {
    Incomplete,
    Complete,
    /// The list was complete, but the connection was lost since. The peer's store may have been wiped.
    Unverified,
}

/// The peer has more records than this cluster reads.
pub(super) struct TooManyRecords {
    pub(super) limit: usize,
}

impl PeerRecords {
    pub(super) fn new(rules: AdmissionRules, mode: EndpointSlicesExportMode) -> Self {
        let config = config_of(&rules);
        let mirror = Mirror::new(rules);
        Self {
            config,
            mirror: if mode == EndpointSlicesExportMode::EndpointSlicesOnly {
                mirror.with_slices()
            } else {
                mirror
            },
            pending: Vec::new(),
            revision: 0,
            list: ListState::Incomplete,
            interruption: None,
            needs_full_sync: true,
            can_write: true,
            reported_changes: 0,
            reported_node_changes: None,
        }
    }

    pub(super) fn set_rules(&mut self, rules: AdmissionRules) {
        let config = config_of(&rules);
        if config != self.config {
            self.config.clone_from(&config);
            self.pending.push(Write::Put {
                key: cluster_config_key(&rules.origin.keyspace.cluster),
                value: config,
            });
        }
        self.pending.extend(self.mirror.set_rules(rules));
    }

    fn apply(&mut self, event: FeedEvent) {
        self.interruption = None;
        let (writes, revision) = match event {
            FeedEvent::Upsert(record) => (
                self.mirror.upsert(&record.key, record.value),
                record.mod_revision,
            ),
            FeedEvent::Delete { key, revision } => (self.mirror.delete(&key), revision),
            FeedEvent::Synced { revision } => {
                if self.list == ListState::Incomplete {
                    self.list = ListState::Complete;
                }
                // The revision can go backwards if the peer's store was recreated.
                self.revision = revision;
                return;
            }
            FeedEvent::Progress { revision } => (Vec::new(), revision),
            // `apply_available` reports this event to the watcher as an error.
            FeedEvent::TooManyKeys { .. } => return,
            FeedEvent::Interrupted { error } => {
                self.interruption = Some(chain(&error));
                if self.list == ListState::Complete {
                    self.list = ListState::Unverified;
                }
                return;
            }
        };

        // The first list is ordered by key, not by revision. Its revision is known at its end.
        if self.list != ListState::Incomplete {
            self.revision = self.revision.max(revision);
        }

        // A full sync writes everything, so single changes are not needed before it.
        if !self.needs_full_sync {
            self.pending.extend(writes);
        }
    }

    /// The phase while the watch is interrupted. A store may answer probes long before the watch is back.
    pub(super) fn interrupted_phase(&self) -> Option<Phase> {
        let error = self.interruption.as_ref()?;
        Some(Phase::Syncing {
            waiting_for: format!("the changes of its records: {error}"),
        })
    }

    /// Whether counts have to be reported, a request has to be retried, or a new list is needed.
    pub(super) fn has_work_for_later(&self) -> bool {
        self.reported_changes != self.mirror.changes()
            || !self.can_write
            || self.mirror.needs_relist()
    }

    /// Returns the numbers of admitted and refused peer records if they changed since the last
    /// call.
    pub(super) fn changed_counts(&mut self) -> Option<Counts> {
        let changes = self.mirror.changes();
        (std::mem::replace(&mut self.reported_changes, changes) != changes)
            .then(|| self.mirror.counts())
    }

    /// Returns the node addresses that the peer claims, if they may have changed since the last call.
    pub(super) fn changed_nodes(&mut self) -> Option<BTreeSet<IpAddr>> {
        let changes = Some(self.mirror.node_changes());
        // An incomplete list would release addresses that are in use.
        if self.list == ListState::Incomplete || self.reported_node_changes == changes {
            return None;
        }

        self.reported_node_changes = changes;
        Some(self.mirror.claimed_nodes())
    }

    /// Applies `first` and the events that are already queued in `feed`, so that a burst of changes
    /// is written in few requests.
    ///
    /// # Errors
    /// Fails if the peer has more records than the feed's limit.
    pub(super) fn apply_available(
        &mut self,
        first: FeedEvent,
        feed: &mut Feed,
    ) -> Result<(), TooManyRecords> {
        let mut next = Some(first);
        while let Some(event) = next {
            if let FeedEvent::TooManyKeys { limit } = event {
                return Err(TooManyRecords { limit });
            }
            self.apply(event);

            if self.pending.len() >= MAX_BATCH_LEN {
                break;
            }
            next = feed.next().now_or_never().flatten();
        }
        Ok(())
    }
}

fn config_of(rules: &AdmissionRules) -> Vec<u8> {
    mirrored_config(
        rules.origin.cluster_id,
        ClusterEncryption::new(rules.encryption, &rules.pod_cidrs),
    )
    .encode()
}

/// Returns the peer's config for agents of this cluster.
///
/// The config marks the records as cached and advertises only the kinds that are copied.
pub fn mirrored_config(id: ClusterId, encryption: Option<ClusterEncryption>) -> ClusterConfig {
    ClusterConfig {
        id,
        capabilities: Capabilities {
            synced_canaries: true,
            cached: true,
            max_connected_clusters: id.max_clusters().get().into(),
            service_exports_enabled: None,
            endpoint_slices_export_mode: EndpointSlicesExportMode::ServicesOnly,
            encryption,
        },
    }
}
