//! Watches the store of one peer and copies its records to a [`Destination`].
//!
//! ```text
//! check config ─► wait for canaries ─► watch cilium/state/ ─► Mirror ─ writes ─► Destination
//!  name and ID     all records          list, then changes    admission           config, records, canaries
//!  as agreed       published
//!
//! in parallel, at the Pace: probe the store's revision and round trip
//! ```
//!
//! A canary is a key that marks all records of one kind as published.
//!
//! - While the peer's store does not respond, the copy stays as it is. When it responds again, nothing is
//!   written until it has confirmed its config and canaries: a wiped store must not delete the copy.
//! - The config is written first and the canaries last, so that agents never mistake an incomplete
//!   copy for a complete copy.
//! - After a failed write, a full sync compares all records with the copy and repairs it.
//! - Only the apiserver that holds the publisher lock writes. The other apiservers also watch, so
//!   that they are ready to take over.
//! - In a very large mesh, a [`CopyPlan`] limits which pods and services are read, and a [`CopyBudget`]
//!   keeps them from filling the local store.

mod backlog;
mod budget;
mod destination;
mod extent;
mod records;
mod selection;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, Feed, FeedEvent, KvClient};
use landbridge_kvstore_schema::{
    Capabilities, ClusterConfig, ClusterName, EndpointSlicesExportMode, Kind, cluster_config_key,
    synced_prefix,
};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};
use tracing::{info, warn};

pub use self::budget::CopyBudget;
pub use self::destination::Destination;
pub use self::extent::{Extent, StoredCopy};
pub use self::records::mirrored_config;
use self::records::{ListState, PeerRecords, TooManyRecords};
use self::selection::PeerSelection;
pub use self::selection::{CopyPlan, CopyPlans, complete_copies};
use super::admission::{AdmissionRules, KINDS};
use super::pace::{PROBE_INTERVAL, Pace};
use super::state::{Outage, PeerState, Phase};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two key listings of a peer cluster that exceeds a record limit.
const RELIST_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of keys read from a peer, about twice the sum of the per-kind limits. Every key
/// takes memory, whether its record is copied or not.
const MAX_RECORDS: usize = 1_100_000;
/// Maximum number of canaries (keys that mark a record kind as fully published) read from a peer.
/// A healthy peer has one canary per record kind.
const MAX_CANARIES: usize = 1_000;
/// Prefix of all records that a cluster publishes about itself.
const STATE_PREFIX: &str = "cilium/state/";

/// Watches the store of one peer cluster, and keeps a local copy of its records.
pub struct PeerWatcher<D> {
    pub name: ClusterName,
    pub peer_store: KvClient,
    pub destination: D,
    pub rules: watch::Receiver<AdmissionRules>,
    pub plan: CopyPlans,
    pub budget: CopyBudget,
    /// Whether the watcher may write the local copy of the peer cluster's records. Each change to
    /// `true` starts a full sync.
    pub may_write: watch::Receiver<bool>,
    pub state: watch::Sender<PeerState>,
    /// Node addresses that the peer publishes. `None` until they are known.
    pub claimed_nodes: watch::Sender<Option<BTreeSet<IpAddr>>>,
    pub pace: Pace,
}

impl<D: Destination> PeerWatcher<D> {
    /// Probes the peer cluster's store and copies its records until the future is dropped.
    pub async fn run(self) {
        tokio::join!(self.probe(), self.sync());
    }

    /// Periodically probes the peer cluster's store, and records its revision and round-trip time,
    /// or its outage, in the peer state. Logs only the start and the end of an outage.
    async fn probe(&self) {
        loop {
            let started = Instant::now();
            let result = self.peer_store.probe().await;
            let now = Instant::now().into_std();
            self.state.send_modify(|state| match &result {
                Ok(probe) => {
                    if state.outage.take().is_some() {
                        info!(cluster = %self.name, "the peer's store responds again");
                    }
                    state.revision = probe.revision;
                    state.round_trip = Some(probe.round_trip);
                    state.last_response = Some(now);
                }
                Err(error) => {
                    let message = chain(error);
                    if state.outage.is_none() {
                        warn!(cluster = %self.name, error = message, "the peer's store does not respond");
                    }
                    let since = state.outage.as_ref().map_or(now, |outage| outage.since);
                    state.outage = Some(Outage {
                        since,
                        message,
                        is_untrusted: error.is_untrusted_server(),
                    });
                }
            });

            // The probe interval for a healthy peer store grows with the size of the mesh. After a
            // failed probe, always use the shortest interval.
            let next_probe = if result.is_ok() {
                self.pace.next_probe(started)
            } else {
                started + PROBE_INTERVAL
            };
            sleep_until(next_probe).await;
        }
    }

    async fn sync(&self) {
        loop {
            let config = self.wait_for_agreed_config().await;
            if config.capabilities.synced_canaries {
                self.wait_for_canaries(&config).await;
            }
            self.copy_records(&config).await;
        }
    }

    fn set_phase(&self, phase: Phase) {
        self.state.send_if_modified(|state| {
            let is_changed = state.phase != phase;
            if is_changed {
                info!(cluster = %self.name, ?phase, "peer changed its phase");
                state.phase = phase;
            }
            is_changed
        });
    }

    /// Reports the revision of the peer's store up to which this replica has all of its records.
    fn set_mirrored(&self, revision: i64) {
        self.state.send_if_modified(|state| {
            std::mem::replace(&mut state.mirrored_revision, revision) != revision
        });
    }

    /// Waits until the peer publishes a valid cluster config with the cluster ID that was agreed on
    /// when the clusters were connected.
    async fn wait_for_agreed_config(&self) -> ClusterConfig {
        loop {
            match self.read_config().await {
                Ok(config) => return config,
                Err(
                    ConfigError::Unavailable(waiting_for) | ConfigError::NotAgreed(waiting_for),
                ) => {
                    self.set_phase(Phase::Connecting { waiting_for });
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Reads the peer's cluster config, and checks that it has the agreed cluster ID and comes from
    /// the cluster itself rather than from a cache.
    ///
    /// Each error text completes the status message "waiting for ...".
    async fn read_config(&self) -> Result<ClusterConfig, ConfigError> {
        let agreed_id = self.rules.borrow().origin.cluster_id;
        let record = self.peer_store.get(&cluster_config_key(&self.name)).await;
        let record = record
            .map_err(|error| ConfigError::Unavailable(format!("its config: {}", chain(&error))))?;

        let not_agreed = |waiting_for| Err(ConfigError::NotAgreed(waiting_for));
        let Some(record) = record else {
            let name = &self.name;
            return not_agreed(format!(
                "its config: its store has no config of cluster {name}; is its apiserver publishing?"
            ));
        };
        let config =
            match ClusterConfig::decode(&self.name, agreed_id.max_clusters(), &record.value) {
                Ok(config) => config,
                Err(error) => {
                    return not_agreed(format!("its config, which is invalid: {}", chain(&error)));
                }
            };

        let id = config.id;
        if id != agreed_id {
            return not_agreed(format!(
                "its config to have ID {agreed_id}, as agreed; it has ID {id}: disconnect the clusters and \
                 connect them again"
            ));
        }
        if config.capabilities.cached {
            return not_agreed(
                "its config: its store has only a copy of the cluster; connect the cluster itself"
                    .into(),
            );
        }
        Ok(config)
    }

    /// Waits until the peer has written all of its canaries, the keys that mark each record kind as
    /// fully published.
    async fn wait_for_canaries(&self, config: &ClusterConfig) {
        let mut missing_canaries = self.canaries(config);
        let open_feed = || {
            self.peer_store.feed_with_limit(
                synced_prefix(&self.name).as_str(),
                MAX_CANARIES,
                self.pace.progress_interval(),
            )
        };

        let mut feed = open_feed();
        while !missing_canaries.is_empty() {
            let waiting_for = format!(
                "its apiserver to publish all records: {} missing",
                missing_canaries.join(", ")
            );
            self.set_phase(Phase::Syncing { waiting_for });
            match feed.next().await {
                Some(FeedEvent::Upsert(canary)) => {
                    missing_canaries.retain(|key| *key != canary.key);
                }
                Some(_) => {}
                // The watch has ended because the peer exceeds the key limit, so retry later.
                None => {
                    sleep(RELIST_INTERVAL).await;
                    feed = open_feed();
                }
            }
        }
    }

    /// Lists and watches the peer cluster's records, and copies them to the destination.
    ///
    /// Each iteration handles one trigger and then writes the resulting changes. Returns when the
    /// sync has to start over, for example because the peer's config no longer equals `config`.
    async fn copy_records(&self, config: &ClusterConfig) {
        let mut plan = self.plan.clone();
        let first_plan = self.wait_for_plan(&mut plan).await;

        let mut rules = self.rules.clone();
        let mut may_write = self.may_write.clone();
        let mut probed_state = self.state.subscribe();
        let mut records = PeerRecords::new(
            rules.borrow_and_update().clone(),
            config.capabilities.endpoint_slices_export_mode,
        );
        let mut feed = self.open_feed(&first_plan, &mut records).await;
        let mut released_room = self.budget.releases();
        let is_writer = *may_write.borrow_and_update();
        self.set_role(&mut records, is_writer).await;

        let mut housekeeping = interval(CHECK_INTERVAL);
        housekeeping.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_config_read = Instant::now();
        let started = Instant::now();
        self.set_phase(records.phase());

        loop {
            let next_config_read = self.pace.next_check(last_config_read);
            tokio::select! {
                event = feed.next() => {
                    let Some(event) = event else { return };
                    let now = Instant::now().into_std();
                    if let Err(TooManyRecords { limit }) = records.apply_available(event, &mut feed, now) {
                        // The peer has too many records. Free their memory now, because the next
                        // attempt to read them follows a long wait.
                        drop((records, feed));
                        return self.wait_for_fewer_records(limit).await;
                    }
                    // The peer counts as synced only after its records have been written.
                    let phase = records.phase();
                    if phase != Phase::Synced {
                        self.set_phase(phase);
                    }
                }
                Ok(()) = probed_state.changed() => {
                    let revision = probed_state.borrow().revision;
                    records.backlog.note_probe(revision, Instant::now().into_std());
                    continue;
                }
                changed = rules.changed() => {
                    if changed.is_err() { return }
                    records.set_rules(rules.borrow_and_update().clone());
                }
                Ok(()) = plan.changed() => {
                    let Some(plan) = plan.borrow_and_update().clone() else { continue };
                    match &mut records.selection {
                        Some(selection) if !plan.records.is_everything() => selection.set_plan(&plan, &records.mirror),
                        None if plan.records.is_everything() => {}
                        // Complete and partial copies need different feeds.
                        _ => return,
                    }
                }
                Ok(()) = released_room.changed(), if records.is_growth_queued() => {
                    if let Some(selection) = &mut records.selection {
                        selection.retry_growth();
                    }
                }
                changed = may_write.changed() => {
                    if changed.is_err() { return }
                    let is_writer = *may_write.borrow_and_update();
                    self.set_role(&mut records, is_writer).await;
                }
                () = sleep_until(next_config_read) => {
                    last_config_read = Instant::now();
                    if self.has_config_changed(config).await { return }
                    if !records.is_writer {
                        self.set_role(&mut records, false).await;
                    }
                }
                _ = housekeeping.tick(), if records.has_work_for_later() => {
                    self.report_record_counts(&mut records);
                    if let Some(selection) = &mut records.selection {
                        selection.note_time(Instant::now().into_std());
                        selection.retry_growth();
                    }
                    // List the peer's records again if some were dropped for exceeding a record
                    // limit, and there is now room for them.
                    if records.mirror.needs_relist() && started.elapsed() >= RELIST_INTERVAL { return }
                    // Retry failed writes only on this timer: an immediate retry would fail again.
                    records.can_write = true;
                }
            }

            records.request_selection();
            self.report_room(&records);
            if let Some(nodes) = records.changed_nodes() {
                self.claimed_nodes.send_replace(Some(nodes));
            }
            if self.verify_and_write(config, &mut records).await.is_break() {
                return;
            }
        }
    }

    async fn wait_for_plan(&self, plan: &mut CopyPlans) -> Arc<CopyPlan> {
        loop {
            if let Some(latest_plan) = plan.borrow_and_update().clone() {
                return latest_plan;
            }

            let waiting_for =
                "this cluster to publish its policies and services, which tell what to copy";
            self.set_phase(Phase::Syncing {
                waiting_for: waiting_for.to_owned(),
            });
            if plan.changed().await.is_err() {
                // The owner of the plan also stops this watcher.
                return std::future::pending().await;
            }
        }
    }

    /// Starts to list and watch the peer's records, as far as `plan` wants them.
    async fn open_feed(&self, plan: &CopyPlan, records: &mut PeerRecords) -> Feed {
        let store = &self.peer_store;
        let interval = self.pace.progress_interval();
        if plan.records.is_everything() {
            return store.feed_with_limit(STATE_PREFIX, MAX_RECORDS, interval);
        }

        let stored = self.wait_for_stored_copy().await;
        let selection = PeerSelection::new(plan, stored, self.budget.clone(), &records.mirror);
        let requests = selection.subscribe();
        records.selection = Some(selection);
        store.feed_with_limit_and_selection(STATE_PREFIX, MAX_RECORDS, interval, requests)
    }

    /// Reads what the local store has of the peer, until that succeeds.
    async fn wait_for_stored_copy(&self) -> Option<StoredCopy> {
        loop {
            match self.destination.stored_copy(&self.name).await {
                Ok(stored) => return stored,
                Err(error) => self.set_phase(Phase::Syncing {
                    waiting_for: format!("the local store: {}", chain(&error)),
                }),
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Continues as the writer or as a standby, from what the local store has now. Another replica
    /// may have changed the copy, so a new writer starts with a full sync.
    async fn set_role(&self, records: &mut PeerRecords, is_writer: bool) {
        if let Some(selection) = &mut records.selection {
            let stored = self.wait_for_stored_copy().await;
            if is_writer {
                selection.take_over(stored);
            } else {
                selection.follow(stored);
            }
        }

        records.is_writer = is_writer;
        records.needs_full_sync = true;
    }

    /// Reports whether the local store lacks the room for wanted records of the peer.
    fn report_room(&self, records: &PeerRecords) {
        let refused_growth = records.refused_growth();
        self.state.send_if_modified(|state| {
            if refused_growth.is_some() && state.refused_growth.is_none() {
                warn!(cluster = %self.name, "the store has no room for all needed records of a peer");
            }
            std::mem::replace(&mut state.refused_growth, refused_growth) != refused_growth
        });
    }

    /// Rereads the peer's cluster config, and returns whether it is now missing, invalid or
    /// different from `config`.
    async fn has_config_changed(&self, config: &ClusterConfig) -> bool {
        match self.read_config().await {
            // Ignore an unreachable peer store here, because the probe task reports the outage.
            Err(ConfigError::Unavailable(_)) => false,
            result => result.as_ref() != Ok(config),
        }
    }

    /// Updates the numbers of admitted and refused records in the peer's status.
    fn report_record_counts(&self, records: &mut PeerRecords) {
        if let Some(counts) = records.changed_counts() {
            self.state.send_modify(|state| {
                state.counts = counts;
                state.is_partial = records.mirror.partial_copy().is_some();
            });
        }
    }

    /// Writes the peer's records once their listing is complete. After a lost connection, first
    /// verifies that the peer's store was not wiped. Returns `Break` if the sync has to start over.
    async fn verify_and_write(
        &self,
        config: &ClusterConfig,
        records: &mut PeerRecords,
    ) -> ControlFlow<()> {
        if records.list == ListState::Unverified && records.can_write {
            match self.verify_peer_store(config).await {
                Verification::StillComplete => records.list = ListState::Complete,
                Verification::Changed => return ControlFlow::Break(()),
                Verification::Unavailable => {
                    // Suspend writes while the peer's store is unreachable. A later full sync
                    // catches up, so changes need not be queued.
                    records.can_write = false;
                    records.needs_full_sync = true;
                }
            }
        }

        let is_complete = records.list == ListState::Complete && !records.awaits_namespaces();
        if is_complete && records.can_write {
            self.write(records).await;
        }
        ControlFlow::Continue(())
    }

    /// Pauses copying from a peer that has too many records and is therefore broken or hostile.
    async fn wait_for_fewer_records(&self, limit: usize) {
        let waiting_for = format!(
            "it to delete records: its store has more than {limit} below {STATE_PREFIX}, or very long keys, and nothing is copied from it"
        );
        self.set_phase(Phase::Syncing { waiting_for });
        sleep(RELIST_INTERVAL).await;
    }

    /// Checks whether the peer cluster still has the same config and all of its canaries, the keys
    /// that mark each record kind as fully published.
    async fn verify_peer_store(&self, config: &ClusterConfig) -> Verification {
        match self.read_config().await {
            Err(ConfigError::Unavailable(_)) => return Verification::Unavailable,
            result if result.as_ref() != Ok(config) => return Verification::Changed,
            _ => {}
        }

        if config.capabilities.synced_canaries {
            for canary in self.canaries(config) {
                match self.peer_store.get(&canary).await {
                    Ok(Some(_)) => {}
                    Ok(None) => return Verification::Changed,
                    Err(_) => return Verification::Unavailable,
                }
            }
        }
        Verification::StillComplete
    }

    /// Returns the peer's canary keys. A canary signals that all records of one kind are published.
    fn canaries(&self, config: &ClusterConfig) -> Vec<String> {
        let keyspace = self.rules.borrow().origin.keyspace.clone();
        let Capabilities {
            endpoint_slices_export_mode: mode,
            service_exports_enabled,
            ..
        } = &config.capabilities;
        let has_only_slices = *mode == EndpointSlicesExportMode::EndpointSlicesOnly;
        let kinds = KINDS.map(|kind| {
            if kind == Kind::Services && has_only_slices {
                Kind::EndpointSlices
            } else {
                kind
            }
        });

        let mut keys: Vec<String> = kinds
            .into_iter()
            .map(|kind| keyspace.canary(kind))
            .collect();
        if *service_exports_enabled == Some(true) {
            keys.push(keyspace.canary(Kind::ServiceExports));
        }
        keys
    }

    /// Brings the local copy of the peer's records up to date if this replica holds the publisher
    /// lock, and reports the outcome in the peer's status. After a skipped, aborted or failed
    /// write, the next write is a full sync.
    async fn write(&self, records: &mut PeerRecords) {
        if !records.is_writer || !*self.may_write.borrow() {
            records.pending.clear();
            records.needs_full_sync = true;
            // A standby replica counts as synced once it has read all records. The replica with the
            // publisher lock writes them.
            self.set_mirrored(records.revision);
            self.set_phase(records.phase());
            return;
        }

        let is_full_sync = records.needs_full_sync;
        match self.write_until_lock_is_lost(records).await {
            None => records.needs_full_sync = true,
            Some(Ok(())) => {
                self.set_mirrored(records.revision);
                if let Some(selection) = &mut records.selection {
                    selection.note_written();
                }
                if is_full_sync {
                    self.report_record_counts(records);
                }
                self.state
                    .send_if_modified(|state| !std::mem::replace(&mut state.is_written, true));
                self.set_phase(records.phase());
            }
            Some(Err(error)) => {
                warn!(cluster = %self.name, error = chain(&error), "cannot write records of a peer");
                records.needs_full_sync = true;
                records.can_write = false;
                self.set_phase(Phase::Syncing {
                    waiting_for: format!("the local store: {}", chain(&error)),
                });
            }
        }
    }

    /// Runs a full sync if one is needed, and otherwise writes the queued changes. Aborts and
    /// returns `None` as soon as the publisher lock is lost, because another replica may then write.
    async fn write_until_lock_is_lost(
        &self,
        records: &mut PeerRecords,
    ) -> Option<Result<(), ClientError>> {
        let mut may_write = self.may_write.clone();
        let lock_lost = async { may_write.wait_for(|may_write| !may_write).await.map(drop) };
        let writing = async {
            if records.needs_full_sync {
                self.full_sync(records).await
            } else {
                self.write_pending(records).await
            }
        };

        tokio::select! {
            biased;
            _ = lock_lost => None,
            result = writing => Some(result),
        }
    }

    async fn write_pending(&self, records: &mut PeerRecords) -> Result<(), ClientError> {
        if !records.pending.is_empty() {
            self.destination
                .change(std::mem::take(&mut records.pending))
                .await?;
        }
        Ok(())
    }

    async fn full_sync(&self, records: &mut PeerRecords) -> Result<(), ClientError> {
        records.pending.clear();
        self.destination
            .replace_all(&self.name, &records.config, &records.mirror)
            .await?;
        records.needs_full_sync = false;
        Ok(())
    }
}

/// The result of rechecking a peer's store after the connection to it was lost.
enum Verification {
    /// The peer cluster's config is unchanged, and its canary keys still mark every record kind as
    /// fully published.
    StillComplete,
    /// The sync has to start over, because the peer cluster's config has changed or a canary key,
    /// which marks a record kind as fully published, is missing.
    Changed,
    /// The peer's store did not respond.
    Unavailable,
}

/// Why a peer's cluster config cannot be used. Each variant's text completes the status message
/// "waiting for ...".
#[derive(Debug, PartialEq)]
enum ConfigError {
    /// The peer's store did not respond.
    Unavailable(String),
    /// The peer's cluster config is missing or invalid, or differs from what was agreed on when the
    /// clusters were connected.
    NotAgreed(String),
}
