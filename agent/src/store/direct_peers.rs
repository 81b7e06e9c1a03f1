//! Reads the stores of peers, so that the node follows them while its own apiserver is down.
//!
//! ```text
//! feeds of the local store ─────────────┬─► Copies ─► reconciler
//!   │ landbridge/local/direct-peers/    │
//!   └─► one PeerWatcher for each peer ──┘
//! ```
//!
//! The watchers are those of the apiserver, with the same rules. The local store still decides who is a peer, and whether the
//! traffic to it is encrypted.

mod copies;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use landbridge_agent_mesh::LocalNode;
use landbridge_kvstore_client::{ClientError, ClientOptions, KvClient, TlsFiles, Write};
use landbridge_kvstore_peers::admission::{AdmissionRules, admit_drains};
use landbridge_kvstore_peers::mirror::Mirror;
use landbridge_kvstore_peers::node_owners::NodeOwners;
use landbridge_kvstore_peers::pace::Pace;
use landbridge_kvstore_peers::shared_view::{SharedView, SharedWatcher};
use landbridge_kvstore_peers::state::{PeerState, Phase};
use landbridge_kvstore_peers::watcher::{Destination, PeerWatcher};
use landbridge_kvstore_schema::{Addresses, ClusterName, DirectPeer, LandbridgeRecord, store_name};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use self::copies::{Copies, Update};
use super::feeds::{Change, EVENT_QUEUE_LEN, PREFIXES, StoreEvent};
use crate::host::files::replace;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the watchers get their rules, and are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that cannot be read for this long is a problem of the node.
const PROBLEM_DELAY: Duration = Duration::from_secs(15);
/// Updates of all peers that wait. Each may be a complete list.
const UPDATE_QUEUE_LEN: usize = 8;
/// Peers that a problem names.
const MAX_NAMED: usize = 5;

/// The task between the feeds and the reconciler.
pub(crate) struct DirectPeers {
    local: LocalNode,
    /// For the credentials, with a folder for each peer.
    folder: PathBuf,
    events: mpsc::Receiver<StoreEvent>,
    reconciler: mpsc::Sender<StoreEvent>,
    problems: watch::Sender<Vec<String>>,
    copies: Copies,
    complete_feeds: BTreeSet<usize>,
    records: BTreeMap<ClusterName, DirectPeer>,
    own_addresses: Option<Addresses>,
    has_new_records: bool,
    node_owners: Arc<NodeOwners>,
    peer_count: watch::Sender<usize>,
    watchers: BTreeMap<ClusterName, Watcher>,
    /// Since when each of these peers is not read.
    unread: BTreeMap<ClusterName, Instant>,
}

/// The task that reads one peer.
struct Watcher {
    record: DirectPeer,
    rules: watch::Sender<AdmissionRules>,
    may_write: watch::Sender<bool>,
    state: watch::Receiver<PeerState>,
    claimed_nodes: watch::Receiver<Option<BTreeSet<IpAddr>>>,
    task: AbortOnDropHandle<()>,
}

/// The way from the watcher of a peer to [`DirectPeers`].
#[derive(Clone)]
struct Updates {
    peer: ClusterName,
    queue: mpsc::Sender<(ClusterName, Update)>,
}

impl DirectPeers {
    /// Takes over the queue of the reconciler, and puts its own in the place.
    pub(crate) fn insert(
        queue: &mut mpsc::Sender<StoreEvent>,
        local: LocalNode,
        state_dir: &Path,
    ) -> Self {
        let (sender, events) = mpsc::channel(EVENT_QUEUE_LEN);
        Self {
            local,
            folder: state_dir.join(FOLDER),
            events,
            reconciler: std::mem::replace(queue, sender),
            problems: watch::Sender::default(),
            copies: Copies::default(),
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

    pub(crate) fn problems(&self) -> watch::Receiver<Vec<String>> {
        self.problems.subscribe()
    }

    /// Runs until the future is dropped.
    ///
    /// # Errors
    /// If a watcher has ended.
    pub(crate) async fn run(mut self) -> anyhow::Result<()> {
        let (queue, mut updates) = mpsc::channel(UPDATE_QUEUE_LEN);
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            let events = tokio::select! {
                Some(event) = self.events.recv() => {
                    self.note(&event);
                    self.copies.filter(event)
                }
                Some((peer, update)) = updates.recv() => self.copies.update(&peer, update),
                _ = ticks.tick() => self.check(&queue)?,
            };
            for event in events {
                if self.reconciler.send(event).await.is_err() {
                    // The reconciler has ended. Its error has to be the first that the agent sees.
                    return std::future::pending().await;
                }
            }
        }
    }

    /// Keeps the records that are meant for this task.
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
        } else {
            return;
        }
        self.has_new_records = true;
    }

    /// Brings the watchers up to date. Returns the changes of the copies of peers that can no longer be read.
    fn check(
        &mut self,
        queue: &mpsc::Sender<(ClusterName, Update)>,
    ) -> anyhow::Result<Vec<StoreEvent>> {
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
        let mut is_unread = self.copies.peers();
        is_unread.remove(&self.local.cluster);
        for (name, watcher) in &self.watchers {
            let state = watcher.state.borrow();
            let is_read =
                state.outage.is_none() && state.phase == Phase::Synced && is_unread.remove(name);
            // After a pause, a complete list replaces what came from the copy.
            watcher
                .may_write
                .send_if_modified(|may_write| std::mem::replace(may_write, is_read) != is_read);
        }
        let events = is_unread
            .iter()
            .flat_map(|peer| self.copies.fall_back(peer))
            .collect();
        self.report(is_unread);
        Ok(events)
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
        let problems = lasting.take(MAX_NAMED).map(|(peer, _)| {
            let advice = match self.records.get(peer) {
                Some(record) => format!(
                    "check that the node reaches {}",
                    record.peer.endpoints.join(", ")
                ),
                None => "start the apiserver with --direct-peers".to_owned(),
            };
            format!(
                "cannot read the store of cluster {peer}, and uses the apiserver's copy: {advice}"
            )
        });
        self.problems.send_replace(problems.collect());
    }

    fn update_watchers(&mut self, queue: &mpsc::Sender<(ClusterName, Update)>) {
        let mut running = std::mem::take(&mut self.watchers);
        self.node_owners = Arc::new(self.next_owners(&running));
        self.peer_count.send_replace(self.records.len());
        if let Some(own) = self.own_addresses.clone() {
            let peers = self
                .records
                .iter()
                .map(|(name, record)| (name.clone(), Addresses::of_peer(&record.peer)));
            let clusters = Arc::new(
                peers
                    .chain([(self.local.cluster.clone(), own)])
                    .collect::<BTreeMap<_, _>>()
                    .into(),
            );
            for (name, record) in &self.records {
                let rules = AdmissionRules::new(
                    (name, &record.peer),
                    self.local.id.max_clusters(),
                    &clusters,
                    &self.node_owners,
                );
                let updates = Updates {
                    peer: name.clone(),
                    queue: queue.clone(),
                };
                let watcher = running.remove(name);
                match rules
                    .map_err(Into::into)
                    .and_then(|rules| self.watch(watcher, record, rules, updates))
                {
                    Ok(watcher) => drop(self.watchers.insert(name.clone(), watcher)),
                    Err(error) => {
                        warn!(cluster = %name, error = format!("{error:#}"), "cannot read the store of a peer");
                        self.has_new_records = true;
                    }
                }
            }
        }
        for name in running.keys() {
            let _ = fs::remove_dir_all(self.folder.join(name.as_str()));
        }
    }

    /// The apiserver decides who has a node address. Until it has, the peer that this node saw first has it.
    fn next_owners(&self, running: &BTreeMap<ClusterName, Watcher>) -> NodeOwners {
        let with = |is_included: &dyn Fn(&ClusterName, IpAddr) -> bool| {
            let claims = self.records.iter().map(|(name, record)| {
                let seen = running
                    .get(name)
                    .and_then(|watcher| watcher.claimed_nodes.borrow().clone());
                let seen = seen
                    .into_iter()
                    .flatten()
                    .filter(|address| is_included(name, *address));
                (
                    name.clone(),
                    record
                        .peer
                        .node_addresses
                        .iter()
                        .copied()
                        .chain(seen)
                        .collect(),
                )
            });
            claims.collect()
        };
        let in_order = [
            with(&|_, _| false),
            with(&|name, address| self.node_owners.get(address) == Some(name)),
            with(&|_, _| true),
        ];
        in_order
            .iter()
            .fold(NodeOwners::default(), |owners, claims| {
                owners.update(claims, Instant::now().into_std())
            })
    }

    /// Returns the `running` watcher with new rules, or a new one if that needs another connection.
    fn watch(
        &self,
        running: Option<Watcher>,
        record: &DirectPeer,
        rules: AdmissionRules,
        updates: Updates,
    ) -> anyhow::Result<Watcher> {
        let folder = self.folder.join(updates.peer.as_str());
        let [ca, certificate, key] =
            ["ca.pem", "certificate.pem", "key.pem"].map(|file| folder.join(file));
        let credentials =
            |record: &DirectPeer| [&record.ca, &record.certificate, &record.key].map(String::clone);
        if running
            .as_ref()
            .is_none_or(|running| credentials(&running.record) != credentials(record))
        {
            fs::create_dir_all(&folder)?;
            for (path, content) in [&ca, &certificate, &key]
                .into_iter()
                .zip(credentials(record))
            {
                replace(path, content.as_bytes(), 0o600)?;
            }
        }
        let connection = |record: &DirectPeer| {
            (
                record.peer.id,
                record.peer.endpoints.clone(),
                record.ca.clone(),
            )
        };
        if let Some(running) =
            running.filter(|running| connection(&running.record) == connection(record))
        {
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
        let pace = Pace {
            peer_count: self.peer_count.subscribe(),
            start: Instant::now(),
            peer_id: record.peer.id,
        };
        let (rules, may_write) = (watch::Sender::new(rules), watch::Sender::new(false));
        let (state_sender, state) = watch::channel(PeerState::new());
        let (claimed_sender, claimed_nodes) = watch::channel(None);
        let (view, shared) = watch::channel(None);
        let shared_watcher = SharedWatcher {
            peer: updates.peer.clone(),
            cluster: self.local.cluster.clone(),
            peer_store: peer_store.clone(),
            view,
            state: state_sender.clone(),
            pace: pace.clone(),
        };
        let watcher = PeerWatcher {
            name: updates.peer.clone(),
            peer_store,
            destination: updates.clone(),
            rules: rules.subscribe(),
            may_write: may_write.subscribe(),
            state: state_sender,
            claimed_nodes: claimed_sender,
            pace,
        };
        let task = tokio::spawn(async {
            tokio::join!(
                watcher.run(),
                shared_watcher.run(),
                updates.follow_drains(shared)
            );
        });
        Ok(Watcher {
            record: record.clone(),
            rules,
            may_write,
            state,
            claimed_nodes,
            task: AbortOnDropHandle::new(task),
        })
    }
}

/// Below the state directory.
const FOLDER: &str = "peers";

/// Deletes the credentials of an earlier agent. The store has those that are still needed.
pub(crate) fn remove_credentials(state_dir: &Path) {
    // Usually there are none.
    let _ = fs::remove_dir_all(state_dir.join(FOLDER));
}

impl Updates {
    async fn send(&self, update: Update) {
        // Without a receiver, the agent is stopping.
        let _ = self.queue.send((self.peer.clone(), update)).await;
    }

    async fn follow_drains(self, mut shared: SharedView) {
        let mut last = None;
        while shared.changed().await.is_ok() {
            let published = shared
                .borrow_and_update()
                .as_ref()
                .map(|shared| shared.drains.clone());
            // The last valid record stays.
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
