//! Holds a peer cluster's records in memory, and queues the writes that copy them to the local
//! store.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::FutureExt;
use landbridge_daemon::chain;
use landbridge_kvstore_client::{Feed, FeedEvent, Write};
use landbridge_kvstore_schema::{
    Capabilities, ClusterConfig, ClusterEncryption, ClusterId, EndpointSlicesExportMode, Epoch,
    Forwarding, Growth, RecordSelection, Translation, cluster_config_key,
};

use super::super::admission::AdmissionRules;
use super::super::mirror::{Counts, Mirror};
use super::super::state::Phase;
use super::backlog::{Backlog, MAX_DELAY};
use super::selection::PeerSelection;

/// A batch of writes to the local copy of a peer's records is flushed when it reaches this length.
const MAX_BATCH_LEN: usize = 256;

pub(super) struct PeerRecords {
    pub(super) mirror: Mirror,
    /// The pods and services that are requested from the peer, or `None` if the feed has no selection.
    pub(super) selection: Option<PeerSelection>,
    /// The peer's encoded cluster config, in the form in which the local agents read it.
    pub(super) config: Vec<u8>,
    /// The queued writes that have yet to be applied to the local copy of the peer's records.
    pub(super) pending: Vec<Write>,
    /// The revision of the peer cluster's store up to which its records have been read.
    pub(super) revision: i64,
    pub(super) list: ListState,
    relist: Option<Relist>,
    /// The error that interrupted the watch, or `None` while the watch is working.
    interruption: Option<String>,
    pub(super) backlog: Backlog,
    /// Whether the watcher has prepared to write, after this replica got the publisher lock.
    pub(super) is_writer: bool,
    pub(super) needs_full_sync: bool,
    /// Whether writes to the local copy of the peer's records may be attempted. It is `false` from
    /// a failed request until the next retry.
    pub(super) can_write: bool,
    /// The change counter [`Mirror::changes`] at the last report of how many peer records passed or
    /// failed validation. It shows whether a new report is needed.
    pub(super) reported_changes: u64,
    /// The change counter [`Mirror::node_changes`] at the last report of the peer cluster's node
    /// IPs. It shows whether a new report is needed.
    reported_node_changes: Option<u64>,
}

/// Whether all records of the peer are known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ListState {
    Incomplete,
    Complete,
    /// All of the peer's records were listed, but they may no longer be valid: the connection was
    /// lost afterwards, and the peer's store may have been wiped in the meantime.
    Unverified,
}

/// An unfinished listing of the peer's records after the watch history was lost.
#[derive(Default)]
struct Relist {
    /// The listed [`Epoch`]. It tells agents that they have all earlier changes, so it has to wait
    /// for the deletions at the end of the listing.
    epoch: Option<Bytes>,
}

/// The peer cluster's store holds more records than the limit that this cluster will read.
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
            selection: None,
            pending: Vec::new(),
            revision: 0,
            list: ListState::Incomplete,
            relist: None,
            interruption: None,
            backlog: Backlog::default(),
            is_writer: false,
            needs_full_sync: true,
            can_write: true,
            reported_changes: 0,
            reported_node_changes: None,
        }
    }

    pub(super) fn set_rules(&mut self, rules: AdmissionRules) {
        // Another translation gives the copies other keys, and only a full sync deletes the old ones.
        let old_rules = self.mirror.rules();
        self.needs_full_sync |=
            old_rules.local_id != rules.local_id || old_rules.translation != rules.translation;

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

    /// Applies one list or watch event from the peer's store to the in-memory records, tracks
    /// whether those records are complete, and queues the resulting writes to the local copy.
    fn apply(&mut self, event: FeedEvent) {
        self.interruption = None;

        if let Some(relist) = &mut self.relist
            && let FeedEvent::Upsert(record) = &event
            && record.key == Epoch::KEY
        {
            relist.epoch = Some(record.value.clone());
            return;
        }

        let (writes, revision) = match event {
            FeedEvent::Relisting => {
                self.relist.get_or_insert_default();
                return;
            }
            FeedEvent::Upsert(record) => {
                if let Some(selection) = &mut self.selection {
                    selection.note_upsert(&self.mirror.rules().origin, &record.key, &record.value);
                }
                let writes = self.mirror.upsert(&record.key, record.value);
                (writes, record.mod_revision)
            }
            FeedEvent::Delete { key, revision } => {
                if let Some(selection) = &mut self.selection {
                    selection.note_deletion();
                }
                (self.mirror.delete(&key), revision)
            }
            FeedEvent::Synced { revision } => {
                if self.list == ListState::Incomplete {
                    self.list = ListState::Complete;
                }
                // Adopt the listing's revision even if it is lower than the last known revision,
                // because the peer's store may have been recreated.
                self.revision = revision;

                let Some(epoch) = self.relist.take().and_then(|relist| relist.epoch) else {
                    return;
                };
                (self.mirror.upsert(Epoch::KEY, epoch), revision)
            }
            FeedEvent::Progress { revision } => (Vec::new(), revision),
            FeedEvent::Selected {
                selection,
                is_applied,
            } => (self.confirm(&selection, is_applied), self.revision),
            // The peer has too many records. The caller, `apply_available`, reports that as an
            // error.
            FeedEvent::TooManyKeys { .. } => return,
            FeedEvent::Interrupted { error } => {
                self.interruption = Some(chain(&error));
                if let Some(selection) = &mut self.selection {
                    selection.note_interruption();
                }
                if self.list == ListState::Complete {
                    self.list = ListState::Unverified;
                }
                return;
            }
        };

        // A listing is ordered by key, so a record's revision does not show how far the peer's
        // store has been read. The final `Synced` event provides the revision of the whole listing.
        if !self.is_listing() {
            self.revision = self.revision.max(revision);
        }

        // Do not queue individual writes if all of the peer's records are about to be synced to the
        // local store anyway.
        if !self.needs_full_sync {
            self.pending.extend(writes);
        }
    }

    /// Returns the write that tells the agents which records the feed delivers from now on.
    fn confirm(&mut self, confirmed: &Arc<RecordSelection>, is_applied: bool) -> Vec<Write> {
        let Some(selection) = &mut self.selection else {
            return Vec::new();
        };
        if !selection.confirm(confirmed, is_applied) {
            return Vec::new();
        }

        // The store of Cilium or of an older version sends everything.
        let copy = if is_applied {
            selection.requested()
        } else {
            None
        };
        Vec::from_iter(self.mirror.set_partial_copy(copy))
    }

    /// Whether a full sync has to wait for the granted namespaces. It would otherwise delete records
    /// that are still needed, or write records for which the store has no room.
    pub(super) fn awaits_namespaces(&self) -> bool {
        let Some(selection) = &self.selection else {
            return false;
        };
        let is_ready =
            selection.has_granted_records(&self.mirror) && !selection.is_first_copy_queued();
        self.needs_full_sync && !is_ready
    }

    /// Requests the records that the plan wants, if that is due. An unreachable peer would only take
    /// the room in the store from other peers.
    pub(super) fn request_selection(&mut self) {
        if let Some(selection) = &mut self.selection
            && self.interruption.is_none()
        {
            selection.request(&self.mirror);
        }
    }

    /// Returns the wanted growth for which the local store has no room.
    pub(super) fn refused_growth(&self) -> Option<Growth> {
        self.selection.as_ref()?.refused_growth()
    }

    /// Whether wanted records wait until other copies have grown.
    pub(super) fn is_growth_queued(&self) -> bool {
        let selection = self.selection.as_ref();
        selection.is_some_and(PeerSelection::is_queued)
    }

    /// Whether an event with `revision` may stem from a change of the selection. It then says nothing
    /// about how late the peer's own changes arrive.
    fn may_follow_selection(&self, revision: i64) -> bool {
        let selection = self.selection.as_ref();
        selection.is_some_and(|selection| selection.is_changing() || revision <= self.revision)
    }

    fn measure_delay(&mut self, event: &FeedEvent, now: Instant) {
        match event {
            // A listing has the revision of its first page, so a long one is already outdated.
            FeedEvent::Synced { revision } => self.backlog.note_progress(*revision, now),
            // A listing also delivers records that were written long ago.
            _ if self.is_listing() => {}
            FeedEvent::Upsert(record) if self.may_follow_selection(record.mod_revision) => {}
            FeedEvent::Delete { revision, .. } if self.may_follow_selection(*revision) => {}
            FeedEvent::Upsert(record) => self.backlog.note_change(record.mod_revision, now),
            FeedEvent::Delete { revision, .. } => self.backlog.note_change(*revision, now),
            FeedEvent::Progress { revision } => self.backlog.note_progress(*revision, now),
            _ => {}
        }
    }

    /// Returns [`Phase::Synced`] if the records in memory are current, and otherwise what they are
    /// waiting for. A store may answer probes long before an interrupted watch recovers.
    pub(super) fn phase(&self) -> Phase {
        let selection = self.selection.as_ref();
        let waiting_for = match &self.interruption {
            Some(error) => format!("updates to its records: {error}"),
            None if selection.is_some_and(PeerSelection::is_first_copy_queued) => {
                "its turn, because other peers are being copied".to_owned()
            }
            // A standby follows the local store with a delay, which nodes do not notice.
            None if self.is_listing() || (self.is_writer && self.awaits_namespaces()) => {
                "the list of its records".to_owned()
            }
            None if self.backlog.is_late() || selection.is_some_and(PeerSelection::is_late) => {
                format!(
                    "updates to its records, which are more than {} s late; check the bandwidth between the clusters, \
                 and the load in this cluster",
                    MAX_DELAY.as_secs()
                )
            }
            None => return Phase::Synced,
        };
        Phase::Syncing { waiting_for }
    }

    /// Whether the first listing, or a listing after the loss of the watch history, is unfinished.
    fn is_listing(&self) -> bool {
        self.list == ListState::Incomplete || self.relist.is_some()
    }

    /// Whether the watcher's timer has work to do: report new numbers of admitted and refused
    /// records, retry a failed request, list the peer's records again, check whether the store has room
    /// again, or measure the wait for a selection.
    pub(super) fn has_work_for_later(&self) -> bool {
        self.reported_changes != self.mirror.changes()
            || !self.can_write
            || self.mirror.needs_relist()
            || self.refused_growth().is_some()
            || self
                .selection
                .as_ref()
                .is_some_and(PeerSelection::is_changing)
    }

    /// Returns how many of the peer's records passed and failed validation, or `None` if nothing
    /// has changed since the last call.
    pub(super) fn changed_counts(&mut self) -> Option<Counts> {
        let changes = self.mirror.changes();
        (std::mem::replace(&mut self.reported_changes, changes) != changes)
            .then(|| self.mirror.counts())
    }

    /// Returns the node addresses that the peer claims, if they may have changed since the last call.
    pub(super) fn changed_nodes(&mut self) -> Option<BTreeSet<IpAddr>> {
        let changes = Some(self.mirror.node_changes());
        // Wait until all of the peer's nodes are listed. A partial set would drop the peer's claim
        // on node IPs that it still uses.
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
    /// Fails if the peer has more records than the key limit of the watch.
    pub(super) fn apply_available(
        &mut self,
        first: FeedEvent,
        feed: &mut Feed,
        now: Instant,
    ) -> Result<(), TooManyRecords> {
        let mut next = Some(first);
        while let Some(event) = next {
            if let FeedEvent::TooManyKeys { limit } = event {
                return Err(TooManyRecords { limit });
            }
            self.measure_delay(&event, now);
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
        rules.local_id,
        ClusterEncryption::new(rules.encryption, &rules.pod_cidrs),
        rules.translation.clone(),
        rules.forwarding.clone(),
    )
    .encode()
}

/// Builds the cluster config that describes a peer to the agents of this cluster.
///
/// The config says that the peer's records are cached in the local store, and advertises only the
/// kinds of records that are copied there.
pub fn mirrored_config(
    id: ClusterId,
    mut encryption: Option<ClusterEncryption>,
    translation: Translation,
    forwarding: Option<Forwarding>,
) -> ClusterConfig {
    // Node aliases, like pod aliases, are only reachable through the tunnel.
    if let Some(encryption) = &mut encryption {
        for alias in &translation.aliases {
            if !encryption.pod_cidrs.contains(&alias.local()) {
                encryption.pod_cidrs.push(alias.local());
            }
        }
    }

    ClusterConfig {
        id,
        capabilities: Capabilities {
            synced_canaries: true,
            cached: true,
            max_connected_clusters: id.max_clusters().get().into(),
            service_exports_enabled: None,
            endpoint_slices_export_mode: EndpointSlicesExportMode::ServicesOnly,
            encryption,
            translation,
            forwarding,
        },
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_client::KeyValue;
    use landbridge_kvstore_schema::{LandbridgeRecord as _, NamespacedName, RecordName};

    use super::*;
    use crate::admission::tests::{lyon, service};
    use crate::watcher::{CopyBudget, CopyPlan};

    fn upsert(key: &str, value: Vec<u8>) -> FeedEvent {
        FeedEvent::Upsert(KeyValue {
            key: key.to_owned(),
            value: value.into(),
            create_revision: 7,
            mod_revision: 7,
            version: 1,
            lease: 0,
        })
    }

    #[test]
    fn a_peer_is_not_synced_until_a_relist_has_finished() {
        let origin = lyon().origin;
        let service = service(&["10.2.1.7"]);
        let key = origin.keyspace.key(&service.record_name());
        let mut records = PeerRecords::new(lyon(), EndpointSlicesExportMode::ServicesOnly);

        // Each step has an event, whether the copy is current afterwards, and its revision.
        let steps = [
            (FeedEvent::Synced { revision: 3 }, true, 3),
            (FeedEvent::Relisting, false, 3),
            (upsert(&key, service.encode(&origin)), false, 3),
            (FeedEvent::Delete { key, revision: 9 }, false, 3),
            (FeedEvent::Synced { revision: 9 }, true, 9),
            (FeedEvent::Progress { revision: 11 }, true, 11),
        ];
        for (event, is_current, revision) in steps {
            let step = format!("{event:?}");
            records.apply(event);

            assert_eq!(records.phase() == Phase::Synced, is_current, "{step}");
            assert_eq!(records.revision, revision, "{step}");
        }
    }

    #[test]
    fn a_long_listing_is_not_current_until_the_watch_has_caught_up() {
        // Each case has the revision that a probe sees when the listing of revision 3 begins, the
        // duration of the listing, and whether the copy is current at its end.
        let cases = [
            (3, 2 * MAX_DELAY, true),
            (9, MAX_DELAY / 2, true),
            (9, 2 * MAX_DELAY, false),
        ];

        for (probed_revision, duration, is_current) in cases {
            let mut records = PeerRecords::new(lyon(), EndpointSlicesExportMode::ServicesOnly);
            let started = Instant::now();
            records.backlog.note_probe(probed_revision, started);

            let mut is_current_after = |event| {
                records.measure_delay(&event, started + duration);
                records.apply(event);
                records.phase() == Phase::Synced
            };
            assert_eq!(
                is_current_after(FeedEvent::Synced { revision: 3 }),
                is_current,
                "revision {probed_revision}, {duration:?}"
            );
            assert!(is_current_after(FeedEvent::Progress { revision: 9 }));
        }
    }

    /// Returns the records of a peer whose first, empty selection has been listed.
    fn selecting(is_applied: bool, listed: Vec<FeedEvent>) -> PeerRecords {
        let mut records = PeerRecords::new(lyon(), EndpointSlicesExportMode::ServicesOnly);
        let budget = CopyBudget::unlimited();
        let mut selection = PeerSelection::new(&CopyPlan::default(), None, budget, &records.mirror);
        selection.take_over(None);
        records.selection = Some(selection);
        records.is_writer = true;

        for event in listed {
            records.apply(event);
        }
        answer(&mut records, is_applied);
        records.apply(FeedEvent::Synced { revision: 7 });
        records
    }

    fn answer(records: &mut PeerRecords, is_applied: bool) {
        let requests = records.selection.as_ref().unwrap().subscribe();
        let selection = Arc::clone(&requests.borrow());
        records.apply(FeedEvent::Selected {
            selection,
            is_applied,
        });
    }

    #[test]
    fn a_copy_is_partial_only_if_the_peer_applies_the_selection() {
        for is_applied in [true, false] {
            let records = selecting(is_applied, Vec::new());
            assert_eq!(records.mirror.partial_copy().is_some(), is_applied);
        }
    }

    #[test]
    fn the_first_sync_waits_for_the_services_that_the_peer_exports() {
        let name = RecordName::ServiceExport(NamespacedName::new("shop", "db").unwrap());
        let export = upsert(&lyon().origin.keyspace.key(&name), Vec::new());
        let mut records = selecting(true, vec![export]);
        records.request_selection();
        assert!(records.awaits_namespaces() && records.phase() != Phase::Synced);

        answer(&mut records, true);
        assert!(!records.awaits_namespaces() && records.phase() == Phase::Synced);
        assert!(
            records
                .mirror
                .partial_copy()
                .unwrap()
                .namespaces
                .contains("shop")
        );
    }

    #[test]
    fn a_relist_copies_the_epoch_after_the_deletions() {
        let origin = lyon().origin;
        let service = service(&["10.2.1.7"]);
        let key = origin.keyspace.key(&service.record_name());
        let mut records = PeerRecords::new(lyon(), EndpointSlicesExportMode::ServicesOnly);
        records.apply(upsert(&key, service.encode(&origin)));
        records.apply(FeedEvent::Synced { revision: 7 });
        records.needs_full_sync = false;

        // The listing starts twice, and the feed does not repeat a key that it has delivered.
        records.apply(FeedEvent::Relisting);
        records.apply(upsert(Epoch::KEY, Epoch::default().encode()));
        records.apply(FeedEvent::Relisting);
        records.apply(FeedEvent::Delete { key, revision: 9 });
        records.apply(FeedEvent::Synced { revision: 9 });

        let writes = records.pending;
        assert!(
            matches!(writes[..], [Write::Delete { .. }, Write::Put { .. }]),
            "{writes:?}"
        );
    }
}
