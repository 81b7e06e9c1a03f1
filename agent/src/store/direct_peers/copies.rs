//! Decides whether the records of a connected cluster (peer) come directly from its store, or from
//! the local apiserver's cached copy. This module does no I/O.
//!
//! ```text
//!        ── a complete list from the peer ──►
//! copy                                         direct: changes of the copy wait
//!        ◄── the peer cannot be read ───────
//! ```
//!
//! The apiserver's copy may be older than what the node has read directly. Falling back to the copy
//! therefore applies only the changes that the node has not seen. Changes to the drained backends
//! apply immediately from either source, because the node reports the revision of the local store
//! that it follows.
//!
//! The [`Epoch`] is a counter that confirms that a node has applied all earlier changes of the
//! peer. The peer then reuses the addresses of deleted records, so those records must never
//! reappear. The node therefore waits for a copy with an older epoch to catch up, and takes over a
//! copy with a newer epoch completely.

mod lead;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_client::{FeedEvent, Write};
use landbridge_kvstore_schema::{
    ClusterName, Drains, Epoch, LandbridgeRecord as _, cluster_of_config_key,
};

use self::lead::{Delivery, Lead, Source};
use crate::store::feeds::{CACHE_PREFIX, Change, PREFIXES, StoreEvent};

/// An update that was read directly from a connected cluster's store and has passed validation.
#[derive(Debug)]
pub(super) enum Update {
    /// The complete list of records that were read from a connected cluster's store.
    List(Vec<Write>),
    Changes(Vec<Write>),
    /// The record of the connected cluster's drained backends, or `None` if nothing is drained.
    Drains(Option<Vec<u8>>),
}

#[derive(Debug, Default)]
pub(super) struct Copies {
    clusters: BTreeMap<ClusterName, PeerCopy>,
    cache: CacheState,
}

/// How much the node knows of the apiserver's cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CacheState {
    /// The node has every change up to the cache's epochs.
    #[default]
    Watched,
    /// The node uses the records that the previous agent saved, and has not listed the cache yet.
    Unlisted,
    /// The node is listing the cache again, so an epoch may arrive before earlier deletions.
    Relisting,
}

/// Store records by key.
pub(super) type Records = BTreeMap<String, Vec<u8>>;

#[derive(Debug, Default)]
struct PeerCopy {
    /// Whether the local store has a cluster config for this cluster, which marks it as connected.
    is_peer: bool,
    is_direct: bool,
    /// The directly read records, while their epoch is older than the epoch that the node has.
    outdated_list: Option<Records>,
    /// The connected cluster's records as they were last sent to the reconciler, by store key.
    applied: Records,
    /// The records for which the apiserver's cache differs from what the reconciler has received.
    /// `None` means that the cache lacks the record.
    cache_differences: BTreeMap<String, Option<Vec<u8>>>,
    /// The keys whose latest change came from the apiserver's cache, and has not been sent to the
    /// reconciler yet.
    held: BTreeSet<String>,
    /// Tracks which source is ahead. Each complete list resets it.
    lead: Lead,
}

impl Copies {
    /// Returns the clusters that have a cluster config, including the local cluster.
    pub(super) fn peers(&self) -> BTreeSet<ClusterName> {
        self.clusters
            .iter()
            .filter(|(_, copy)| copy.is_peer)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Handles an event from the local store, and returns the events to pass to the reconciler.
    ///
    /// Most events pass through unchanged. A change to the cached records of a cluster whose store
    /// is read directly is held back, in case the node has to fall back to the cache.
    pub(super) fn filter(&mut self, event: StoreEvent) -> Vec<StoreEvent> {
        let Some(Change { key, value }) = event.change() else {
            return self.note_listing(event);
        };

        // A cluster is connected for as long as the local store holds its cluster config.
        if let Ok(cluster) = cluster_of_config_key(key.as_bytes()) {
            if value.is_some() {
                self.clusters.entry(cluster).or_default().is_peer = true;
                return vec![event];
            }

            return self.remove_peer(&cluster, event);
        }

        let Some(cluster) = cluster_of_cache_key(key) else {
            return vec![event];
        };
        // A deletion must not create state for a cluster that is unknown or already removed.
        if value.is_none() && !self.clusters.contains_key(&cluster) {
            return vec![event];
        }

        let copy = self.clusters.entry(cluster.clone()).or_default();
        let follows_cache = !copy.is_direct && self.cache != CacheState::Unlisted;
        let is_in_sync_with_cache = follows_cache && copy.cache_differences.is_empty();
        if is_in_sync_with_cache {
            copy.set(key, value);
            return vec![event];
        }

        // The node may be ahead of the cache, so hold the change back. If direct reads have ended,
        // the held changes are released as soon as the cache has caught up.
        copy.hold(key, value);
        copy.lead.deliver(Source::Cache, key, value);
        let mut events = if follows_cache && self.cache == CacheState::Watched {
            copy.follow_cache(&cluster)
        } else {
            Vec::new()
        };

        if Epoch::peer_of(key).is_some()
            && let Some(records) = copy.outdated_list.take()
        {
            events.extend(copy.switch_to_direct(&cluster, records, Vec::new()));
        }

        // Replace the original change with a progress event, so that the reconciler still learns
        // the current store revision.
        let progress = |feed, revision| StoreEvent::Feed(feed, FeedEvent::Progress { revision });
        match event {
            StoreEvent::Feed(feed, FeedEvent::Upsert(record)) => {
                events.push(progress(feed, record.mod_revision));
            }
            StoreEvent::Feed(feed, FeedEvent::Delete { revision, .. }) => {
                events.push(progress(feed, revision));
            }
            _ => {}
        }
        events
    }

    /// Tracks whether the apiserver's cache has been listed. Returns the changes that have waited
    /// for the listing, followed by `event`.
    fn note_listing(&mut self, event: StoreEvent) -> Vec<StoreEvent> {
        let mut events = Vec::new();

        match event {
            StoreEvent::Restored(feed) if PREFIXES[feed] == CACHE_PREFIX => {
                self.cache = CacheState::Unlisted;
            }
            StoreEvent::Feed(feed, FeedEvent::Relisting)
                if PREFIXES[feed] == CACHE_PREFIX && self.cache == CacheState::Watched =>
            {
                self.cache = CacheState::Relisting;
            }
            StoreEvent::Feed(feed, FeedEvent::Synced { .. }) if PREFIXES[feed] == CACHE_PREFIX => {
                self.cache = CacheState::Watched;
                for (peer, copy) in self.clusters.iter_mut().filter(|(_, copy)| !copy.is_direct) {
                    events.extend(copy.follow_cache(peer));
                }
            }
            _ => {}
        }

        events.push(event);
        events
    }

    /// Forgets a disconnected cluster, and returns `config_deletion` followed by deletions of all
    /// the cluster's applied records. The apiserver's own deletions are not enough, because its
    /// cache may lack records that the node has read directly.
    fn remove_peer(
        &mut self,
        cluster: &ClusterName,
        config_deletion: StoreEvent,
    ) -> Vec<StoreEvent> {
        let keys = self
            .clusters
            .remove(cluster)
            .into_iter()
            .flat_map(|copy| copy.applied.into_keys().rev());
        let keys = keys.chain([Drains::copy_key(cluster).to_string()]);
        [config_deletion]
            .into_iter()
            .chain(keys.map(|key| StoreEvent::Direct(Write::Delete { key })))
            .collect()
    }

    /// Handles an update that was read directly from a connected cluster's store, and returns the
    /// events to pass to the reconciler. A complete list replaces all of the cluster's records, and
    /// switches the cluster from the apiserver's cache to direct reads.
    pub(super) fn update(&mut self, peer: &ClusterName, update: Update) -> Vec<StoreEvent> {
        let Some(copy) = self.clusters.get_mut(peer).filter(|copy| copy.is_peer) else {
            return Vec::new();
        };

        match update {
            Update::Drains(value) => {
                vec![StoreEvent::Direct(write(
                    Drains::copy_key(peer).to_string(),
                    value,
                ))]
            }
            Update::Changes(writes) if copy.is_direct => copy.apply_direct_changes(writes),
            Update::Changes(writes) => match copy.outdated_list.take() {
                Some(records) => copy.switch_to_direct(peer, records, writes),
                // Direct reads always resume with a complete list of records.
                None => Vec::new(),
            },
            Update::List(writes) => copy.switch_to_direct(peer, Records::new(), writes),
        }
    }

    /// Applies the records that the previous agent saved, for each cluster whose cache has an older
    /// epoch. Call this after the first listing of the local store, before the maps are written.
    pub(super) fn restore_newer(&mut self, saved: &Records) -> Vec<StoreEvent> {
        let mut events = Vec::new();

        for (peer, copy) in self.clusters.iter_mut().filter(|(_, copy)| copy.is_peer) {
            let key = Epoch::copy_key(peer);
            if compare_epochs(saved.get(&key), copy.applied.get(&key)).is_gt() {
                let writes = saved
                    .iter()
                    .filter(|(key, _)| cluster_of_cache_key(key).as_ref() == Some(peer))
                    .map(|(key, value)| write(key.clone(), Some(value.clone())));
                events.extend(copy.replace_all(writes.collect()));
            }
        }

        events
    }

    /// Switches a connected cluster from direct reads back to the local apiserver's cache, and
    /// returns the cache changes that were held back in the meantime.
    pub(super) fn fall_back(&mut self, peer: &ClusterName) -> Vec<StoreEvent> {
        let Some(copy) = self.clusters.get_mut(peer) else {
            return Vec::new();
        };
        copy.is_direct = false;
        copy.outdated_list = None;

        if self.cache != CacheState::Watched {
            return Vec::new();
        }
        copy.follow_cache(peer)
    }
}

impl PeerCopy {
    /// Remembers the value of a record that is sent to the reconciler, or forgets the record if
    /// `value` is `None`. Returns the previous value.
    fn set(&mut self, key: &str, value: Option<&[u8]>) -> Option<Vec<u8>> {
        match value {
            Some(value) => self.applied.insert(key.to_owned(), value.to_vec()),
            None => self.applied.remove(key),
        }
    }

    /// Remembers a change to the apiserver's cache without applying it.
    fn hold(&mut self, key: &str, value: Option<&[u8]>) {
        if self.applied.get(key).map(Vec::as_slice) == value {
            self.cache_differences.remove(key);
            self.held.remove(key);
        } else {
            self.cache_differences
                .insert(key.to_owned(), value.map(<[u8]>::to_vec));
            self.held.insert(key.to_owned());
        }
    }

    /// Catches up with the apiserver's cache by applying the records that may be newer there. Key
    /// order ensures that the epoch record, which confirms all earlier changes, is applied last.
    fn follow_cache(&mut self, peer: &ClusterName) -> Vec<StoreEvent> {
        let keys: Vec<&String> = match self.compare_cached_epoch(peer) {
            Ordering::Less => return Vec::new(),
            Ordering::Equal => self.held.iter().collect(),
            Ordering::Greater => self.cache_differences.keys().collect(),
        };

        let writes = keys
            .into_iter()
            .filter_map(|key| self.cache_differences.get_key_value(key))
            .map(|(key, value)| write(key.clone(), value.clone()))
            .collect();
        self.apply(writes)
    }

    /// Compares the [`Epoch`] in the apiserver's cache with the epoch that the node has applied.
    fn compare_cached_epoch(&self, peer: &ClusterName) -> Ordering {
        let key = Epoch::copy_key(peer);

        match self.cache_differences.get(&key) {
            Some(cached) => compare_epochs(cached.as_ref(), self.applied.get(&key)),
            None => Ordering::Equal,
        }
    }

    /// Adds `writes` to the directly read `records`, and switches to those records unless their
    /// epoch is older than both the node's epoch and the cache's epoch.
    fn switch_to_direct(
        &mut self,
        peer: &ClusterName,
        mut records: Records,
        writes: Vec<Write>,
    ) -> Vec<StoreEvent> {
        for write in writes {
            match write {
                Write::Put { key, value } => records.insert(key, value),
                Write::Delete { key } => records.remove(&key),
            };
        }

        let key = Epoch::copy_key(peer);
        let applied_epoch = self.applied.get(&key);
        let cached_epoch = self
            .cache_differences
            .get(&key)
            .map_or(applied_epoch, Option::as_ref);

        // If the cache is no newer than the list, the list does not lag. The peer's store may have
        // been restored from a backup, and waiting for the node's epoch could then take forever.
        self.is_direct = [applied_epoch, cached_epoch]
            .into_iter()
            .any(|epoch| compare_epochs(records.get(&key), epoch).is_ge());
        if !self.is_direct {
            self.outdated_list = Some(records);
            return Vec::new();
        }

        self.outdated_list = None;
        self.replace_all(
            records
                .into_iter()
                .map(|(key, value)| Write::Put { key, value })
                .collect(),
        )
    }

    /// Replaces all applied records with the records in `writes`.
    fn replace_all(&mut self, mut writes: Vec<Write>) -> Vec<StoreEvent> {
        let listed: BTreeSet<_> = writes.iter().map(|write| parts(write).0).collect();
        // Delete unlisted records in reverse key order, so that each IP is removed before the
        // security identity that it refers to.
        let deletions: Vec<_> = self
            .applied
            .keys()
            .rev()
            .filter(|key| !listed.contains(key.as_str()))
            .map(|key| Write::Delete { key: key.clone() })
            .collect();
        writes.extend(deletions);

        // Apply the epoch last, because it confirms that all earlier changes have been applied.
        writes.sort_by_key(|write| Epoch::peer_of(parts(write).0).is_some());
        self.held.clear();
        self.lead = Lead::default();
        self.apply(writes)
    }

    /// Applies changes that the node has read directly.
    fn apply_direct_changes(&mut self, writes: Vec<Write>) -> Vec<StoreEvent> {
        let mut events = Vec::new();

        for write in writes {
            let (key, value) = parts(&write);
            let key = key.to_owned();
            let delivery = self.lead.deliver(Source::Direct, &key, value);
            events.extend(self.apply(vec![write]));

            // The cache has already replaced this value. It will not send the newer value again if
            // the direct read fails now, so that value has to stay held.
            if delivery == Delivery::Repeated && self.cache_differences.contains_key(&key) {
                self.held.insert(key);
            }
        }

        events
    }

    /// Applies `writes` to a connected cluster's records, and returns an event for the reconciler
    /// for each record that changed. Writes to the cluster config are ignored.
    fn apply(&mut self, writes: Vec<Write>) -> Vec<StoreEvent> {
        let mut events = Vec::new();

        for write in writes {
            let (key, value) = parts(&write);
            if !key.starts_with(CACHE_PREFIX) {
                continue;
            }

            self.held.remove(key);
            let previous = self.set(key, value);
            if previous.as_deref() == value {
                continue;
            }

            let cached = self.cache_differences.remove(key).unwrap_or(previous);
            if cached.as_deref() != value {
                self.cache_differences.insert(key.to_owned(), cached);
            }
            events.push(StoreEvent::Direct(write));
        }

        events
    }
}

/// Compares two encoded [`Epoch`] records. They count as equal if either is missing, because Cilium
/// and older versions of Landbridge have no epochs.
fn compare_epochs(left: Option<&Vec<u8>>, right: Option<&Vec<u8>>) -> Ordering {
    let number = |value: Option<&Vec<u8>>| Some(Epoch::decode(Epoch::KEY, value?).ok()?.number);

    number(left)
        .zip(number(right))
        .map_or(Ordering::Equal, |(left, right)| left.cmp(&right))
}

/// Returns the cluster name in a key of the form `cilium/cache/<kind>/v1/<cluster>/…`.
fn cluster_of_cache_key(key: &str) -> Option<ClusterName> {
    let path = key.strip_prefix(CACHE_PREFIX)?;
    ClusterName::new(path.split('/').nth(2)?).ok()
}

fn write(key: String, value: Option<Vec<u8>>) -> Write {
    match value {
        Some(value) => Write::Put { key, value },
        None => Write::Delete { key },
    }
}

fn parts(write: &Write) -> (&str, Option<&[u8]>) {
    match write {
        Write::Put { key, value } => (key, Some(value)),
        Write::Delete { key } => (key, None),
    }
}

#[cfg(test)]
mod tests {
    use itertools::Itertools as _;
    use landbridge_kvstore_client::KeyValue;

    use super::*;

    const CONFIG: &str = "cilium/cluster-config/lyon";
    const NODES: &str = "cilium/cache/nodes/v1/lyon/";

    /// The copies, and the nodes of lyon that the reconciler has.
    #[derive(Default)]
    struct Agent(Copies, BTreeMap<String, String>);

    fn feed_event(key: String, value: Option<&[u8]>) -> StoreEvent {
        let event = match value {
            Some(value) => FeedEvent::Upsert(KeyValue {
                key,
                value: value.to_vec().into(),
                create_revision: 7,
                mod_revision: 7,
                version: 1,
                lease: 0,
            }),
            None => FeedEvent::Delete { key, revision: 7 },
        };
        StoreEvent::Feed(0, event)
    }

    impl Agent {
        fn after(
            &mut self,
            step: impl FnOnce(&mut Copies, &ClusterName) -> Vec<StoreEvent>,
        ) -> String {
            for event in step(&mut self.0, &"lyon".parse().unwrap()) {
                let Some(Change { key, value }) = event.change() else {
                    continue;
                };
                match value {
                    Some(value) => self
                        .1
                        .insert(key.to_owned(), String::from_utf8(value.to_vec()).unwrap()),
                    None => self.1.remove(key),
                };
            }
            let nodes = self
                .1
                .iter()
                .filter_map(|(key, value)| Some(format!("{}={value}", key.strip_prefix(NODES)?)));
            nodes.collect::<Vec<_>>().join(" ")
        }

        fn copied(&mut self, key: &str, value: Option<&'static str>) -> String {
            let key = if key == CONFIG {
                key.to_owned()
            } else {
                format!("{NODES}{key}")
            };
            self.after(|copies, _| copies.filter(feed_event(key, value.map(str::as_bytes))))
        }

        fn read(&mut self, update: fn(Vec<Write>) -> Update, nodes: &[(&str, &str)]) -> String {
            let writes = nodes
                .iter()
                .map(|(node, value)| write(format!("{NODES}{node}"), Some((*value).into())));
            self.after(|copies, lyon| copies.update(lyon, update(writes.collect())))
        }
    }

    #[test]
    fn an_older_copy_does_not_replace_what_the_node_has_read() {
        let mut agent = Agent::default();
        agent.copied("gone", Some("1"));
        agent.copied(CONFIG, Some(""));
        assert_eq!(agent.read(Update::List, &[("n1", "2")]), "n1=2");
        assert_eq!(agent.copied("n1", Some("1")), "n1=2");
        agent.copied("n1", Some("2"));
        // The apiserver is down, and then the peer.
        assert_eq!(
            agent.read(Update::Changes, &[("n1", "3"), ("n2", "1")]),
            "n1=3 n2=1"
        );
        assert_eq!(agent.after(Copies::fall_back), "n1=3 n2=1");

        assert_eq!(agent.copied(CONFIG, None), "", "the copy never had n2");
        assert_eq!(
            agent.read(Update::List, &[("n1", "4")]),
            "",
            "it is disconnected"
        );
    }

    /// A change in the history of a peer. The node record stands for any record that is withdrawn.
    #[derive(Clone, Copy, Debug)]
    enum PeerChange {
        Publish,
        Withdraw,
        Epoch(u64),
    }

    impl PeerChange {
        fn write(self) -> Write {
            match self {
                Self::Publish => write(format!("{NODES}n1"), Some("1".into())),
                Self::Withdraw => write(format!("{NODES}n1"), None),
                Self::Epoch(number) => write(
                    Epoch::copy_key(&"lyon".parse().unwrap()),
                    Some(format!(r#"{{"number":{number}}}"#).into()),
                ),
            }
        }

        fn cache_event(self) -> StoreEvent {
            let write = self.write();
            let (key, value) = parts(&write);
            feed_event(key.to_owned(), value)
        }
    }

    #[test]
    fn a_record_stays_withdrawn_after_its_epoch_whichever_source_lags() {
        let history = [
            PeerChange::Epoch(1),
            PeerChange::Publish,
            PeerChange::Withdraw,
            PeerChange::Epoch(2),
        ];
        let progress = 0..=history.len();

        for (cached_count, direct_count, is_cache_first) in
            itertools::iproduct!(progress.clone(), progress, [true, false])
        {
            let mut agent = Agent::default();
            agent.copied(CONFIG, Some(""));
            agent.read(Update::List, &[]);

            for is_cache in [is_cache_first, !is_cache_first] {
                if is_cache {
                    for change in &history[..cached_count] {
                        agent.after(|copies, _| copies.filter(change.cache_event()));
                    }
                } else {
                    let writes = history[..direct_count].iter().map(|change| change.write());
                    agent.after(|copies, lyon| {
                        copies.update(lyon, Update::Changes(writes.collect()))
                    });
                }
            }

            // The direct read fails, and the cache delivers the rest of the history.
            let mut states = vec![agent.after(Copies::fall_back)];
            for change in &history[cached_count..] {
                states.push(agent.after(|copies, _| copies.filter(change.cache_event())));
            }

            let case = format!("{cached_count} cached, {direct_count} direct: {states:?}");
            assert_eq!(states.last().unwrap(), "", "{case}");
            if direct_count == history.len() {
                assert!(states.iter().all(String::is_empty), "{case}");
            }
            assert_eq!(agent.copied("n2", Some("1")), "n2=1", "{case}");
        }
    }

    /// Lets the two sources deliver the history of one record in the order of `schedule`, and checks
    /// what the node has if the direct read then fails.
    fn check_fallback(history: &[Option<&'static str>], schedule: &[Source]) {
        let mut agent = Agent::default();
        agent.copied(CONFIG, Some(""));
        agent.read(Update::List, &[]);

        let mut cached_count = 0;
        let mut direct_count = 0;
        for source in schedule {
            match source {
                Source::Cache => {
                    agent.copied("n1", history[cached_count]);
                    cached_count += 1;
                }
                Source::Direct => {
                    let change = write(format!("{NODES}n1"), history[direct_count].map(Vec::from));
                    agent.after(|copies, lyon| copies.update(lyon, Update::Changes(vec![change])));
                    direct_count += 1;
                }
            }
        }

        // A cache that delivers a change is running, so it also delivers the rest of the history.
        let mut nodes = agent.after(Copies::fall_back);
        let is_cache_dead = direct_count > cached_count && schedule.last() == Some(&Source::Direct);
        if !is_cache_dead {
            for value in &history[cached_count..] {
                nodes = agent.copied("n1", *value);
            }
            cached_count = history.len();
        }

        let newest = history[cached_count.max(direct_count) - 1];
        let expected = newest.map(|value| format!("n1={value}"));
        assert_eq!(
            nodes,
            expected.unwrap_or_default(),
            "{history:?}, {schedule:?}"
        );
    }

    #[test]
    fn a_fallback_keeps_the_newest_value_of_a_record_whichever_source_lags() {
        let histories: [&[_]; 5] = [
            &[Some("1"), Some("2"), Some("3")],
            &[Some("1"), Some("2"), Some("1")],
            &[Some("1"), Some("2"), Some("1"), Some("2")],
            &[Some("1"), None],
            &[Some("1"), None, Some("1"), None],
        ];

        for history in histories {
            let fits_history = |schedule: &Vec<Source>| {
                let cached_count = schedule
                    .iter()
                    .filter(|&&source| source == Source::Cache)
                    .count();
                cached_count.max(schedule.len() - cached_count) <= history.len()
            };

            for length in 1..=2 * history.len() {
                (0..length)
                    .map(|_| [Source::Cache, Source::Direct])
                    .multi_cartesian_product()
                    .filter(fits_history)
                    .for_each(|schedule| check_fallback(history, &schedule));
            }
        }
    }

    #[test]
    fn a_relist_of_the_cache_does_not_bring_back_a_withdrawn_record() {
        let feed = PREFIXES
            .iter()
            .position(|prefix| *prefix == CACHE_PREFIX)
            .unwrap();

        for fallback_step in 0..4 {
            let mut agent = Agent::default();
            agent.copied(CONFIG, Some(""));
            for change in [PeerChange::Publish, PeerChange::Epoch(1)] {
                agent.after(|copies, _| copies.filter(change.cache_event()));
            }
            let list = Update::List(vec![PeerChange::Epoch(2).write()]);
            agent.after(|copies, lyon| copies.update(lyon, list));

            let relist = [
                StoreEvent::Feed(feed, FeedEvent::Relisting),
                PeerChange::Epoch(3).cache_event(),
                PeerChange::Withdraw.cache_event(),
                StoreEvent::Feed(feed, FeedEvent::Synced { revision: 7 }),
            ];
            for (step, event) in relist.into_iter().enumerate() {
                if step == fallback_step {
                    assert_eq!(agent.after(Copies::fall_back), "", "step {step}");
                }
                let nodes = agent.after(|copies, _| copies.filter(event));
                assert_eq!(nodes, "", "step {step}, fallback at {fallback_step}");
            }

            assert_eq!(agent.copied("n2", Some("1")), "n2=1");
        }
    }

    #[test]
    fn an_outdated_direct_list_waits_until_it_has_caught_up() {
        let mut agent = Agent::default();
        agent.copied(CONFIG, Some(""));
        agent.after(|copies, _| copies.filter(PeerChange::Epoch(2).cache_event()));

        let list = [PeerChange::Publish, PeerChange::Epoch(1)].map(PeerChange::write);
        assert_eq!(
            agent.after(|copies, lyon| copies.update(lyon, Update::List(list.into()))),
            ""
        );
        assert_eq!(agent.read(Update::Changes, &[("n2", "1")]), "");

        let changes = [PeerChange::Withdraw, PeerChange::Epoch(2)].map(PeerChange::write);
        assert_eq!(
            agent.after(|copies, lyon| copies.update(lyon, Update::Changes(changes.into()))),
            "n2=1"
        );
    }

    #[test]
    fn a_restart_does_not_return_to_a_cache_with_an_older_epoch() {
        let feed = PREFIXES
            .iter()
            .position(|prefix| *prefix == CACHE_PREFIX)
            .unwrap();

        for is_store_late in [false, true] {
            for (cached_epoch, expected) in [(1, ""), (2, "n1=1"), (3, "n1=1")] {
                let Write::Put { key, value } = PeerChange::Epoch(2).write() else {
                    unreachable!();
                };
                let saved = Records::from([(key.clone(), value.clone())]);
                let mut agent = Agent::default();
                agent.copied(CONFIG, Some(""));

                if is_store_late {
                    agent.after(|copies, _| copies.filter(StoreEvent::Saved { key, value }));
                    agent.after(|copies, _| copies.filter(StoreEvent::Restored(feed)));
                    agent.after(|copies, _| copies.restore_newer(&saved));
                }
                for change in [PeerChange::Publish, PeerChange::Epoch(cached_epoch)] {
                    agent.after(|copies, _| copies.filter(change.cache_event()));
                }
                if !is_store_late {
                    agent.after(|copies, _| copies.restore_newer(&saved));
                }

                let synced = StoreEvent::Feed(feed, FeedEvent::Synced { revision: 7 });
                agent.after(|copies, _| copies.filter(synced));
                assert_eq!(
                    agent.after(Copies::fall_back),
                    expected,
                    "late: {is_store_late}, epoch: {cached_epoch}"
                );
            }
        }
    }

    #[test]
    fn a_peer_that_is_restored_to_an_older_epoch_is_followed() {
        for is_cache_first in [true, false] {
            let mut agent = Agent::default();
            agent.copied(CONFIG, Some(""));
            agent.after(|copies, _| copies.filter(PeerChange::Epoch(8).cache_event()));
            agent.after(|copies, lyon| {
                copies.update(lyon, Update::List(vec![PeerChange::Epoch(9).write()]))
            });
            agent.after(Copies::fall_back);

            let restored = [PeerChange::Publish, PeerChange::Epoch(1)];
            let mut nodes = String::new();
            for is_cache in [is_cache_first, !is_cache_first] {
                nodes = agent.after(|copies, lyon| {
                    if is_cache {
                        restored
                            .iter()
                            .flat_map(|change| copies.filter(change.cache_event()))
                            .collect()
                    } else {
                        copies.update(lyon, Update::List(restored.map(PeerChange::write).into()))
                    }
                });
            }

            assert_eq!(nodes, "n1=1", "cache first: {is_cache_first}");
        }
    }

    #[test]
    fn a_node_that_cannot_read_a_peer_misses_no_change_of_the_copy() {
        let mut agent = Agent::default();
        agent.copied(CONFIG, Some(""));
        agent.read(Update::List, &[("n1", "1"), ("n2", "1")]);
        // The node has not noticed yet.
        agent.copied("n1", None);
        agent.copied("n2", Some("2"));
        assert_eq!(agent.after(Copies::fall_back), "n2=2");
        assert_eq!(agent.copied("n3", Some("1")), "n2=2 n3=1");
        assert_eq!(agent.read(Update::Changes, &[("n1", "0")]), "n2=2 n3=1");
        assert_eq!(agent.read(Update::List, &[("n2", "2")]), "n2=2");
    }
}
