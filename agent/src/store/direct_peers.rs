//! Watches the stores of connected clusters (peers) directly, so that the node keeps receiving
//! their updates while the local apiserver is down.
//!
//! ```text
//! feeds of the local store ─────────────┬─► Copies ─► reconciler
//!   │ landbridge/local/direct-peers/    │
//!   └─► one PeerWatcher for each peer ──┘
//! ```
//!
//! The agent uses the same watchers and admission rules as the apiserver. The local store still
//! decides which clusters are peers, and whether the traffic to them is encrypted.

mod copies;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use landbridge_agent_mesh::LocalNode;
use landbridge_checks::{self as checks, Problem};
use landbridge_daemon::files::replace;
use landbridge_kvstore_client::{ClientError, ClientOptions, KvClient, TlsFiles, Write};
use landbridge_kvstore_peers::admission::{AdmissionRules, admit_drains};
use landbridge_kvstore_peers::mirror::Mirror;
use landbridge_kvstore_peers::node_owners::NodeOwners;
use landbridge_kvstore_peers::pace::Pace;
use landbridge_kvstore_peers::shared_view::{SharedView, SharedWatcher};
use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_peers::watcher::{CopyBudget, Destination, PeerWatcher, complete_copies};
use landbridge_kvstore_schema::{
    Addresses, ClusterName, DirectPeer, LandbridgeRecord, cluster_of_config_key, store_name,
};
use tokio::sync::{mpsc, watch};
use tokio::task::block_in_place;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use self::copies::{Copies, Update};
use super::feeds::{CACHE_PREFIX, Change, EVENT_QUEUE_LEN, PREFIXES, StoreEvent};
use super::journal::Journal;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the tasks that watch the stores of connected clusters are checked and get updated
/// admission rules.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a connected cluster's store must be unreadable before the node reports a problem.
const PROBLEM_DELAY: Duration = Duration::from_secs(15);
/// The capacity of the queue for updates from the stores of all connected clusters. It is small,
/// because one update may hold all records of a cluster.
const UPDATE_QUEUE_LEN: usize = 8;
/// The maximum number of connected clusters that the node report lists as unreadable.
const MAX_NAMED: usize = 5;

/// The task that merges records read directly from connected clusters into the local store's events
/// for the reconciler.
pub(crate) struct DirectPeers {
    local: LocalNode,
    /// The directory for TLS credentials, with a subdirectory for each connected cluster.
    folder: PathBuf,
    events: mpsc::Receiver<StoreEvent>,
    reconciler: mpsc::Sender<StoreEvent>,
    problems: watch::Sender<Vec<Problem>>,
    copies: Copies,
    /// The records that the previous agent saved. `None` once they have been read.
    journal: Option<Journal>,
    complete_feeds: BTreeSet<usize>,
    records: BTreeMap<ClusterName, DirectPeer>,
    own_addresses: Option<Addresses>,
    has_new_records: bool,
    node_owners: Arc<NodeOwners>,
    peer_count: watch::Sender<usize>,
    watchers: BTreeMap<ClusterName, Watcher>,
    /// The peers whose stores cannot be read, each with the time when that was first noticed.
    unread: BTreeMap<ClusterName, Instant>,
}

/// The handle and control channels of the task that watches one connected cluster's store.
struct Watcher {
    record: DirectPeer,
    /// Whether the cluster's config has been deleted, and with it the records that this watcher has
    /// sent. If the config returns before the next check, only a new watcher sends them again.
    was_disconnected: bool,
    rules: watch::Sender<AdmissionRules>,
    may_write: watch::Sender<bool>,
    state: watch::Receiver<PeerState>,
    claimed_nodes: watch::Receiver<Option<BTreeSet<IpAddr>>>,
    task: AbortOnDropHandle<()>,
}

/// Sends the changes from one connected cluster's store to the [`DirectPeers`] task.
#[derive(Clone)]
struct Updates {
    peer: ClusterName,
    queue: mpsc::Sender<(ClusterName, Update)>,
}

impl DirectPeers {
    /// Creates the task and routes the local store's events through it. `queue`, which leads to the
    /// reconciler, is replaced with a sender that leads to this task.
    pub(crate) fn insert(
        queue: &mut mpsc::Sender<StoreEvent>,
        local: LocalNode,
        state_dir: &Path,
        journal: Journal,
    ) -> Self {
        let (sender, events) = mpsc::channel(EVENT_QUEUE_LEN);
        Self {
            local,
            folder: state_dir.join(FOLDER),
            events,
            reconciler: std::mem::replace(queue, sender),
            problems: watch::Sender::default(),
            copies: Copies::default(),
            journal: Some(journal),
            complete_feeds: BTreeSet::new(),
            records: BTreeMap::new(),
            own_addresses: None,
            has_new_records: false,
            node_owners: Arc::default(),
            peer_count: watch::Sender::default(),
            watchers: BTreeMap::new(),
            unread: BTreeMap::new(),
        }
    }

    pub(crate) fn problems(&self) -> watch::Receiver<Vec<Problem>> {
        self.problems.subscribe()
    }

    /// Merges the changes from the local store and from the stores of connected clusters, and
    /// forwards them to the reconciler until the future is dropped.
    ///
    /// # Errors
    /// If the task that watches a connected cluster ends unexpectedly.
    pub(crate) async fn run(mut self) -> anyhow::Result<()> {
        let (queue, mut updates) = mpsc::channel(UPDATE_QUEUE_LEN);
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

        loop {
            let events = tokio::select! {
                Some(event) = self.events.recv() => {
                    self.note(&event);
                    let mut events = self.restore_newer_records();
                    events.extend(self.copies.filter(event));
                    events
                }
                Some((peer, update)) = updates.recv() => self.copies.update(&peer, update),
                _ = ticks.tick() => self.check(&queue)?,
            };

            for event in events {
                if self.reconciler.send(event).await.is_err() {
                    // The reconciler has ended. Wait forever, so that the agent reports the
                    // reconciler's error.
                    return std::future::pending().await;
                }
            }
        }
    }

    /// Once the local store has been listed, restores the records that the previous agent read
    /// directly and that the apiserver's cache still lacks.
    fn restore_newer_records(&mut self) -> Vec<StoreEvent> {
        if self.complete_feeds.len() < PREFIXES.len() {
            return Vec::new();
        }
        let Some(journal) = self.journal.take() else {
            return Vec::new();
        };

        match block_in_place(|| journal.read(CACHE_PREFIX)) {
            Ok(saved) => self.copies.restore_newer(&saved.unwrap_or_default()),
            Err(error) => {
                warn!(%error, "cannot read the saved records of connected clusters");
                Vec::new()
            }
        }
    }

    /// Updates the known connected clusters and the local cluster's address ranges from a local
    /// store event.
    fn note(&mut self, event: &StoreEvent) {
        self.complete_feeds.extend(event.completed_feed());
        let Some(Change { key, value }) = event.change() else {
            return;
        };

        if let Some(name) = DirectPeer::name_in(key) {
            match value.and_then(|value| DirectPeer::decode(key, value).ok()) {
                Some(record) => self.records.insert(name, record),
                None => self.records.remove(&name),
            };
        } else if key.starts_with("landbridge/local/") && key == Addresses::key().to_string() {
            self.own_addresses = value.and_then(|value| Addresses::decode(key, value).ok());
        } else if value.is_none()
            && let Ok(cluster) = cluster_of_config_key(key.as_bytes())
            && let Some(watcher) = self.watchers.get_mut(&cluster)
        {
            watcher.was_disconnected = true;
        } else {
            return;
        }
        self.has_new_records = true;
    }

    /// Reconciles the tasks that watch the stores of connected clusters. A cluster whose store
    /// cannot be read falls back to the local apiserver's cached copy of its records.
    ///
    /// Returns the events that the reconciler needs for that fallback.
    fn check(
        &mut self,
        queue: &mpsc::Sender<(ClusterName, Update)>,
    ) -> anyhow::Result<Vec<StoreEvent>> {
        // The set of connected clusters is not known until the local store has been read once.
        if self.complete_feeds.len() < PREFIXES.len() {
            return Ok(Vec::new());
        }

        let mut is_outdated = std::mem::take(&mut self.has_new_records);
        for (name, watcher) in &mut self.watchers {
            ensure!(
                !watcher.task.is_finished(),
                "the watcher of cluster {name} ended unexpectedly"
            );
            is_outdated |= watcher.claimed_nodes.borrow_and_update().has_changed();
        }
        if is_outdated {
            self.update_watchers(queue);
        }

        let unread_peers = self.pause_unsynced_watchers();
        let events = unread_peers
            .iter()
            .flat_map(|peer| self.copies.fall_back(peer))
            .collect();
        self.report(unread_peers);
        Ok(events)
    }

    /// Lets only the watchers that are in sync with their remote store send updates. Returns the
    /// connected clusters that have no such watcher.
    fn pause_unsynced_watchers(&self) -> BTreeSet<ClusterName> {
        let mut unread_peers = self.copies.peers();
        unread_peers.remove(&self.local.cluster);
        for (name, watcher) in &self.watchers {
            let is_synced = watcher.state.borrow().is_synced();
            let is_read = is_synced && unread_peers.remove(name);
            // A resumed watcher resends all of its cluster's records, which then replace the local
            // apiserver's cached copy.
            watcher
                .may_write
                .send_if_modified(|may_write| std::mem::replace(may_write, is_read) != is_read);
        }
        unread_peers
    }

    fn report(&mut self, unread: BTreeSet<ClusterName>) {
        let since =
            |peer: &ClusterName| self.unread.get(peer).copied().unwrap_or_else(Instant::now);
        self.unread = unread
            .into_iter()
            .map(|peer| (peer.clone(), since(&peer)))
            .collect();

        let lasting = self
            .unread
            .iter()
            .filter(|(_, since)| since.elapsed() >= PROBLEM_DELAY);

        // A peer behind a firewall is not expected to let nodes reach its store.
        let lasting = lasting.filter(|(peer, _)| {
            let record = self.records.get(peer);
            record.is_none_or(|record| record.peer.forwarding.is_none())
        });
        let problems = lasting.take(MAX_NAMED).map(|(peer, _)| {
            let advice = match self.records.get(peer) {
                Some(record) => format!(
                    "check that the node reaches {}",
                    record.peer.endpoints.join(", ")
                ),
                None => "start the apiserver with --direct-peers (chart value clustermesh.apiserver.kvstoremesh.enabled=false)".to_owned(),
            };
            let text = format!(
                "cannot read the store of cluster {peer}, and uses the apiserver's copy: {advice}"
            );
            Problem::new(&checks::NODE_OBJECTS, text)
        });
        self.problems.send_replace(problems.collect());
    }

    /// Starts, updates and stops watchers, so that each connected cluster has one watcher with
    /// current admission rules. The rules restrict which addresses a cluster may publish, so no
    /// watcher runs until the local cluster's own address ranges are known.
    fn update_watchers(&mut self, queue: &mpsc::Sender<(ClusterName, Update)>) {
        let mut old_watchers = std::mem::take(&mut self.watchers);
        self.node_owners = Arc::new(self.next_owners(&old_watchers));
        self.peer_count.send_replace(self.records.len());

        if let Some(local_addresses) = self.own_addresses.clone() {
            let peers = self
                .records
                .iter()
                .map(|(name, record)| (name.clone(), Addresses::of_peer(&record.peer)));
            let addresses_by_cluster = Arc::new(
                peers
                    .chain([(self.local.cluster.clone(), local_addresses)])
                    .collect::<BTreeMap<_, _>>()
                    .into(),
            );

            for (name, record) in &self.records {
                let rules = AdmissionRules::new(
                    name,
                    &record.peer,
                    self.local.id.max_clusters(),
                    &addresses_by_cluster,
                    &self.node_owners,
                );
                let updates = Updates {
                    peer: name.clone(),
                    queue: queue.clone(),
                };

                let old_watcher = old_watchers.remove(name);
                let watch_result = rules
                    .map_err(Into::into)
                    .and_then(|rules| self.watch(old_watcher, record, rules, updates));
                match watch_result {
                    Ok(watcher) => {
                        self.watchers.insert(name.clone(), watcher);
                    }
                    Err(error) => {
                        warn!(cluster = %name, error = format!("{error:#}"), "cannot read the store of a peer");
                        // Try to start this cluster's watcher again at the next periodic check.
                        self.has_new_records = true;
                    }
                }
            }
        }

        // The remaining watchers are no longer needed. Delete their credentials; dropping the
        // watchers stops their tasks.
        for name in old_watchers.keys() {
            let _ = fs::remove_dir_all(self.folder.join(name.as_str()));
        }
    }

    /// Computes which connected cluster owns each node IP. The apiserver's decision takes
    /// precedence. Until it has decided, the cluster whose claim this node saw first owns the IP.
    fn next_owners(&self, running: &BTreeMap<ClusterName, Watcher>) -> NodeOwners {
        // Lists each cluster's node IPs: the IPs that the apiserver has assigned to the cluster,
        // plus the IPs from the cluster's own store that pass `is_included`.
        let claims_including = |is_included: &dyn Fn(&ClusterName, IpAddr) -> bool| {
            let claims = self.records.iter().map(|(name, record)| {
                let claimed_ips = running
                    .get(name)
                    .and_then(|watcher| watcher.claimed_nodes.borrow().clone());
                let claimed_ips = claimed_ips
                    .into_iter()
                    .flatten()
                    .filter(|address| is_included(name, *address));
                let assigned_ips = record.peer.node_addresses.iter().copied();
                (name.clone(), assigned_ips.chain(claimed_ips).collect())
            });
            claims.collect()
        };

        // Assign node IPs in three rounds: first as the apiserver decided, then to their current
        // owners, and finally to any other cluster that claims them.
        let claims_by_priority = [
            claims_including(&|_, _| false),
            claims_including(&|name, address| self.node_owners.get(address) == Some(name)),
            claims_including(&|_, _| true),
        ];
        claims_by_priority
            .iter()
            .fold(NodeOwners::default(), |owners, claims| {
                owners.update(claims, Instant::now().into_std())
            })
    }

    /// Returns a watcher for a connected cluster's store, after saving any changed TLS credentials.
    /// Reuses the `running` watcher with the new admission rules, unless the cluster's ID, store
    /// endpoints or CA have changed, or the cluster has been disconnected in the meantime.
    fn watch(
        &self,
        running: Option<Watcher>,
        record: &DirectPeer,
        rules: AdmissionRules,
        updates: Updates,
    ) -> anyhow::Result<Watcher> {
        let folder = self.folder.join(updates.peer.as_str());
        let ca = folder.join("ca.pem");
        let certificate = folder.join("certificate.pem");
        let key = folder.join("key.pem");

        let credentials =
            |record: &DirectPeer| [&record.ca, &record.certificate, &record.key].map(String::clone);
        let has_new_credentials = running
            .as_ref()
            .is_none_or(|running| credentials(&running.record) != credentials(record));
        if has_new_credentials {
            fs::create_dir_all(&folder)?;
            for (path, content) in [&ca, &certificate, &key]
                .into_iter()
                .zip(credentials(record))
            {
                replace(path, content.as_bytes(), 0o600)?;
            }
        }

        let is_reusable = |watcher: &Watcher| {
            !watcher.was_disconnected
                && watcher.record.peer.id == record.peer.id
                && watcher.record.peer.endpoints == record.peer.endpoints
                && watcher.record.ca == record.ca
        };
        if let Some(running) = running.filter(is_reusable) {
            running.rules.send_replace(rules);
            return Ok(Watcher {
                record: record.clone(),
                ..running
            });
        }

        let peer_store = KvClient::untrusted(ClientOptions {
            endpoints: record.peer.endpoints.clone(),
            tls: Some(TlsFiles {
                ca,
                certificate,
                key,
                server_name: Some(store_name(&updates.peer)),
            }),
            request_timeout: REQUEST_TIMEOUT,
        })?;

        Ok(self.spawn_watcher(peer_store, record, rules, updates))
    }

    /// Spawns the task that watches a connected cluster's store. `PeerWatcher` delivers the
    /// cluster's records once `may_write` is set, and `SharedWatcher` delivers its backend drains.
    fn spawn_watcher(
        &self,
        peer_store: KvClient,
        record: &DirectPeer,
        rules: AdmissionRules,
        updates: Updates,
    ) -> Watcher {
        let pace = Pace {
            peer_count: self.peer_count.subscribe(),
            start: Instant::now(),
            peer_id: record.peer.id,
        };

        // These channels control the task.
        let rules = watch::Sender::new(rules);
        let may_write = watch::Sender::new(false);

        // The task reports its connection state and the node IPs that the cluster claims.
        let (state_sender, state) = watch::channel(PeerState::new());
        let (claimed_sender, claimed_nodes) = watch::channel(None);

        // Within the task, this channel carries the shared records, which include the drains.
        let (shared_sender, shared_records) = watch::channel(None);

        let shared_watcher = SharedWatcher {
            peer: updates.peer.clone(),
            cluster: self.local.cluster.clone(),
            peer_store: peer_store.clone(),
            view: shared_sender,
            state: state_sender.clone(),
            pace: pace.clone(),
        };
        let record_watcher = PeerWatcher {
            name: updates.peer.clone(),
            peer_store,
            destination: updates.clone(),
            rules: rules.subscribe(),
            plan: complete_copies(),
            budget: CopyBudget::unlimited(),
            may_write: may_write.subscribe(),
            state: state_sender,
            claimed_nodes: claimed_sender,
            pace,
        };

        let task = tokio::spawn(async {
            tokio::join!(
                record_watcher.run(),
                shared_watcher.run(),
                updates.follow_drains(shared_records)
            );
        });

        Watcher {
            record: record.clone(),
            was_disconnected: false,
            rules,
            may_write,
            state,
            claimed_nodes,
            task: AbortOnDropHandle::new(task),
        }
    }
}

/// The subdirectory of the state directory that holds the credentials for peers.
const FOLDER: &str = "peers";

/// Deletes the peer credentials of an earlier agent. Any that are still needed are in the store.
pub(crate) fn remove_credentials(state_dir: &Path) {
    // Ignore errors, because the credentials directory usually does not exist.
    let _ = fs::remove_dir_all(state_dir.join(FOLDER));
}

impl Updates {
    async fn send(&self, update: Update) {
        // Ignore a closed queue, which only happens when the agent is stopping.
        let _ = self.queue.send((self.peer.clone(), update)).await;
    }

    async fn follow_drains(self, mut shared: SharedView) {
        let mut last = None;
        while shared.changed().await.is_ok() {
            let published = shared
                .borrow_and_update()
                .as_ref()
                .map(|shared| shared.drains.clone());
            // Ignore an invalid drain record, so that the cluster's last valid drains stay in effect.
            if published != last
                && let Some(Ok(drains)) = published
                    .as_ref()
                    .map(|drains| drains.as_deref().map(admit_drains).transpose())
            {
                self.send(Update::Drains(drains)).await;
            }
            last = published;
        }
    }
}

impl Destination for Updates {
    async fn change(&self, writes: Vec<Write>) -> Result<(), ClientError> {
        self.send(Update::Changes(writes)).await;
        Ok(())
    }

    async fn replace_all(
        &self,
        _: &ClusterName,
        _: &[u8],
        mirror: &Mirror,
    ) -> Result<(), ClientError> {
        self.send(Update::List(mirror.diff([]))).await;
        Ok(())
    }
}
