//! Decides which pods and services this cluster copies from its peers in a very large mesh.
//!
//! ```text
//! policies and global services ───────┬─► wanted by this replica ─► store ─► wanted by any replica ─► watchers
//! the selections of agents' watches ──┘
//! ```
//!
//! - What policies and services need is copied whether or not a node asks for it. So a pod can start
//!   on any node while a peer's store is unreachable.
//! - Each replica stores what it wants under a lease that it gives up after [`PERIOD`]. So the plan
//!   grows at once, shrinks late, and survives restarts and takeovers.
//!
//! See `docs/decisions/0018-records-by-interest.md`.

mod standing_needs;
mod wanted_records;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, KeyValue, KvClient, LeaseKeeper};
use landbridge_kvstore_peers::watcher::{CopyBudget, CopyPlan, CopyPlans};
use landbridge_kvstore_schema::{Area, ClusterName, PartialCopy, Peer, RecordSelection, Selector};
use landbridge_kvstore_server::WatchedSelections;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use self::standing_needs::StandingNeeds;
use self::wanted_records::WantedRecords;
use crate::store::{RecordFeed, RecordView};

/// Above this number of node addresses in other clusters, [`PodRecords::Auto`] copies only the needed
/// records. A smaller mesh fits into the store, and complete copies need no peer to be reachable
/// when a policy changes.
const LARGE_MESH_NODES: usize = 20_000;
/// Below this number, it copies all records again.
const SMALL_MESH_NODES: usize = 15_000;

/// Records are copied for at least this long after they were last needed.
const PERIOD: Duration = Duration::from_mins(10);
/// A lease is renewed after a third of its time, so this lease outlasts its last renewal by a period.
const LEASE_TTL: Duration = Duration::from_mins(15);
/// The minimum time between two changes of the plan.
const PAUSE: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Which pods and services of other clusters the apiserver copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum PodRecords {
    /// Like `needed` if the other clusters have more than 20,000 node addresses, and like `all` otherwise
    #[default]
    Auto,
    /// All pods and services
    All,
    /// Only those that this cluster's policies, services and traffic need
    Needed,
}

/// What a replica needs to copy only a part of its peers' records.
#[derive(Clone, Debug)]
pub struct PartialCopying {
    pub mode: PodRecords,
    /// A client that can write without the publisher lock.
    pub store: KvClient,
    pub watched: WatchedSelections,
    pub budget: CopyBudget,
}

/// Publishes the [`CopyPlan`], and owns the task that maintains it while copies are partial.
pub(super) struct CopyPlanner {
    /// `None` if this replica always copies all records.
    copying: Option<PartialCopying>,
    cluster: ClusterName,
    peers: RecordView<ClusterName, Peer>,
    plan: watch::Sender<Option<Arc<CopyPlan>>>,
    task: Option<AbortOnDropHandle<()>>,
    /// Until when copies stay partial because they were when this replica started. It does not know
    /// all nodes before it has read all peers.
    resumes_until: Option<Instant>,
}

impl CopyPlanner {
    /// Waits until the store has said whether its copies are partial.
    pub(super) async fn open(
        copying: Option<PartialCopying>,
        cluster: ClusterName,
        peers: RecordView<ClusterName, Peer>,
    ) -> Self {
        let mut resumes_until = None;
        if let Some(copying) = &copying {
            let prefix = PartialCopy::KEY_PREFIX;
            let copies = RecordFeed::open(&copying.store, &prefix, |_| Some(())).await;
            if !copies.records().is_empty() {
                resumes_until = Some(Instant::now() + PERIOD);
            }
        }

        Self {
            resumes_until,
            copying,
            cluster,
            peers,
            plan: watch::Sender::new(Some(Arc::new(CopyPlan::everything()))),
            task: None,
        }
    }

    pub(super) fn subscribe(&self) -> CopyPlans {
        self.plan.subscribe()
    }

    pub(super) fn budget(&self) -> CopyBudget {
        let copying = self.copying.as_ref();
        copying.map_or_else(CopyBudget::unlimited, |copying| copying.budget.clone())
    }

    /// Switches between complete and partial copies. Call this before starting the watchers of new
    /// peers, so that they do not begin to copy everything in a mesh that has just become large.
    ///
    /// # Errors
    /// Fails if the task that maintains the plan has ended.
    pub(super) async fn set_node_count(&mut self, node_count: usize) -> anyhow::Result<()> {
        let Some(copying) = &self.copying else {
            return Ok(());
        };
        let is_resuming = self.resumes_until.is_some_and(|end| Instant::now() < end);
        let mode = match copying.mode {
            PodRecords::Auto if is_resuming => PodRecords::Needed,
            mode => mode,
        };
        let is_partial = should_copy_partly(mode, self.task.is_some(), node_count);

        match self.task.take() {
            Some(task) if task.is_finished() => bail!("the planning of copies ended unexpectedly"),
            Some(task) if !is_partial => {
                info!(node_count, "copying all records of peers");
                task.abort();
                // The task must not replace the plan afterwards.
                let _ = task.await;
                let everything = Arc::new(CopyPlan::everything());
                self.plan.send_replace(Some(everything));
            }
            None if is_partial => {
                info!(node_count, "copying only the needed records of peers");
                self.plan.send_replace(None);
                let planning = Planning::run(
                    copying.clone(),
                    self.cluster.clone(),
                    self.peers.clone(),
                    self.plan.clone(),
                );
                self.task = Some(AbortOnDropHandle::new(tokio::spawn(planning)));
            }
            unchanged => self.task = unchanged,
        }
        Ok(())
    }
}

const fn should_copy_partly(mode: PodRecords, copies_partly: bool, node_count: usize) -> bool {
    match mode {
        PodRecords::All => false,
        PodRecords::Needed => true,
        PodRecords::Auto if copies_partly => node_count >= SMALL_MESH_NODES,
        PodRecords::Auto => node_count > LARGE_MESH_NODES,
    }
}

/// The state of the task that maintains the plan.
struct Planning {
    copying: PartialCopying,
    peers: RecordView<ClusterName, Peer>,
    standing_needs: StandingNeeds,
    /// What all replicas have wanted in this period and the previous one.
    stored: RecordFeed<RecordSelection>,
    /// The selectors of the previous period. All replicas know them, so they are not stored.
    previous_selectors: BTreeSet<Selector>,
    /// The selectors in the plan.
    selectors: Arc<BTreeSet<Selector>>,
    plan: watch::Sender<Option<Arc<CopyPlan>>>,
}

/// What has started a round of planning.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    StandingNeeds,
    Watches,
    Stored,
    Retry,
}

/// The keys in which this replica stores what it wants during one [`PERIOD`].
#[derive(Default)]
struct StoredPeriod {
    lease: Option<LeaseKeeper>,
    key_count: usize,
    /// What has not been stored yet.
    pending: Vec<RecordSelection>,
}

impl StoredPeriod {
    async fn store_pending(&mut self, store: &KvClient) -> Result<(), ClientError> {
        while let Some(selection) = self.pending.last() {
            let lease = match &self.lease {
                Some(lease) => lease.id(),
                None => self.lease.insert(store.keep_lease(LEASE_TTL).await?).id(),
            };

            let key = format!("{}{lease:x}/{}", stored_prefix(), self.key_count);
            let result = store.put(&key, selection.encode(), Some(lease)).await;
            if matches!(result, Err(ClientError::LeaseNotFound { .. })) {
                self.lease = None;
            }
            result?;

            self.key_count += 1;
            self.pending.pop();
        }
        Ok(())
    }
}

impl Planning {
    async fn run(
        copying: PartialCopying,
        cluster: ClusterName,
        peers: RecordView<ClusterName, Peer>,
        plan: watch::Sender<Option<Arc<CopyPlan>>>,
    ) {
        let decode = |record: &KeyValue| RecordSelection::decode(&record.value).ok();
        let mut planning = Self {
            standing_needs: StandingNeeds::open(&copying.store, &cluster).await,
            stored: RecordFeed::open(&copying.store, &stored_prefix(), decode).await,
            previous_selectors: BTreeSet::new(),
            selectors: Arc::default(),
            copying,
            peers,
            plan,
        };

        loop {
            planning.run_period().await;
        }
    }

    /// Collects, publishes and stores what this replica wants during one [`PERIOD`]. A store that
    /// refuses writes does not hold up the plan.
    async fn run_period(&mut self) {
        let end = Instant::now() + PERIOD;
        let mut period = StoredPeriod::default();
        let mut wanted = WantedRecords::default();
        let mut selectors = BTreeSet::new();
        let mut watches = self.copying.watched.subscribe();

        // Another `Arc` makes the watchers look for the selected namespaces again.
        self.selectors = Arc::new(self.previous_selectors.clone());

        let mut trigger = Trigger::StandingNeeds;
        loop {
            let peers = self.peers.borrow().clone();
            let is_peer = |name: &ClusterName| {
                let peers = peers.as_ref();
                peers.is_some_and(|peers| peers.records.contains_key(name))
            };

            if trigger == Trigger::StandingNeeds {
                self.standing_needs
                    .collect(is_peer, &mut selectors, &mut wanted);

                if !selectors.is_subset(&self.selectors) {
                    self.selectors = Arc::new(&selectors | &self.previous_selectors);
                }
            }
            for selection in watches.take() {
                // An agent selects everything until it has seen how large the mesh is. If its policies
                // really need everything, then so do the standing needs.
                if !selection.is_everything() {
                    wanted.add(&selection, is_peer);
                }
            }

            let additions = wanted.take_additions();
            if trigger != Trigger::Watches || !additions.is_empty() {
                self.publish(&wanted, is_peer);
            }

            period.pending.extend(additions);
            let stored = period.store_pending(&self.copying.store).await;
            if let Err(error) = &stored
                && trigger != Trigger::Retry
            {
                warn!(
                    error = chain(error),
                    "cannot store which records of peers are needed, retrying"
                );
            }

            sleep(PAUSE).await;
            trigger = tokio::select! {
                biased;
                () = sleep_until(end) => break,
                () = self.standing_needs.changed() => Trigger::StandingNeeds,
                Ok(()) = self.peers.changed() => Trigger::StandingNeeds,
                () = self.stored.changed() => Trigger::Stored,
                () = watches.changed() => Trigger::Watches,
                () = sleep(RETRY_INTERVAL), if stored.is_err() => Trigger::Retry,
            };
        }
        self.previous_selectors = selectors;
    }

    /// Publishes what this replica or any other one wants.
    fn publish(&mut self, own: &WantedRecords, is_peer: impl Fn(&ClusterName) -> bool + Copy) {
        self.stored.catch_up();

        let mut all = own.clone();
        for selection in self.stored.records().values() {
            all.add(selection, is_peer);
        }

        let plan = all.into_plan(Arc::clone(&self.selectors));
        let is_published = self.plan.borrow().as_ref().is_some_and(|published| {
            Arc::ptr_eq(&published.selectors, &plan.selectors)
                && published.records == plan.records
                && published.whole_clusters == plan.whole_clusters
        });
        if !is_published {
            self.plan.send_replace(Some(Arc::new(plan)));
        }
    }
}

/// Returns the prefix of the stored selections. They are no configuration, and not part of backups.
fn stored_prefix() -> String {
    format!("{}wanted-records/", Area::Lock.prefix())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mesh_near_the_threshold_does_not_switch_back_and_forth() {
        // Each row has whether copies are partial, the number of nodes, and the new decision.
        let rows = [
            (false, 20_000, false),
            (false, 20_001, true),
            (true, 15_000, true),
            (true, 14_999, false),
        ];
        for (copies_partly, node_count, expected) in rows {
            let decision = should_copy_partly(PodRecords::Auto, copies_partly, node_count);
            assert_eq!(decision, expected, "{node_count} nodes");
        }
    }
}
