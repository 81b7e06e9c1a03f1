//! Tests a feed against a simulated store with failures: its events must give the store's keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_kvstore_schema::RecordSelection;
use proptest::prelude::*;
use tonic::Status;

use super::FeedEvent;
use super::state::{Change, FeedState, Input, Step};
use crate::call::Call;
use crate::error::ClientError;
use crate::key_value::{Header, KeyValue};
use crate::page::{Page, Position};

/// Small, so that short lists have several pages.
const PAGE_KEYS: usize = 2;

type Keys = BTreeMap<String, KeyValue>;

/// A store with its complete history.
#[derive(Debug)]
struct Store {
    cluster_id: u64,
    /// Indexed by revision, starting with 0.
    snapshots: Vec<Keys>,
    changes: Vec<Vec<Change>>,
    compacted: usize,
}

impl Store {
    fn new(cluster_id: u64) -> Self {
        Self {
            cluster_id,
            snapshots: vec![Keys::new(); 2],
            changes: vec![vec![]; 2],
            compacted: 0,
        }
    }

    fn revision(&self) -> usize {
        self.snapshots.len() - 1
    }

    fn header(&self, revision: usize) -> Header {
        Header {
            cluster_id: self.cluster_id,
            revision: int(revision),
        }
    }

    /// Puts or deletes each of `keys` at one revision.
    fn write(&mut self, keys: &BTreeMap<u8, bool>) {
        let revision = int(self.snapshots.len());
        let mut now = self.snapshots[self.revision()].clone();
        let mut changes = Vec::new();
        for (key, put) in keys {
            let key = format!("key/{key}");
            if *put {
                let created = now.get(&key).map_or(revision, |kv| kv.create_revision);
                // Values of different clusters differ.
                let value = format!("{} of {}", revision, self.cluster_id).into();
                let create_revision = created;
                let mod_revision = revision;
                let kv = KeyValue {
                    key: key.clone(),
                    value,
                    create_revision,
                    mod_revision,
                    version: 1,
                    lease: 0,
                };
                now.insert(key, kv.clone());
                changes.push(Change::Put(kv));
            } else if now.remove(&key).is_some() {
                changes.push(Change::Delete { key, revision });
            }
        }
        if !changes.is_empty() {
            self.snapshots.push(now);
            self.changes.push(changes);
        }
    }

    fn page(&self, position: Option<Position>) -> Input {
        let header = self.header(self.revision());
        let (start, revision) = match position {
            None => (Vec::new(), self.revision()),
            Some(Position { start, revision }) => (start, usize::try_from(revision).unwrap()),
        };
        if revision < self.compacted || revision > self.revision() {
            return Input::Compacted;
        }
        let mut rest = self.snapshots[revision]
            .values()
            .filter(|kv| kv.key.as_bytes() >= start.as_slice());
        let key_values: Vec<_> = rest.by_ref().take(PAGE_KEYS).cloned().collect();
        let more = rest.next().is_some();
        let next = more.then(|| [key_values[PAGE_KEYS - 1].key.as_bytes(), &[0]].concat());
        Input::Page(Page {
            is_selective: false,
            header,
            key_values,
            skipped: Vec::new(),
            next,
        })
    }
}

fn int(revision: usize) -> i64 {
    i64::try_from(revision).unwrap()
}

#[derive(Clone, Debug)]
enum Action {
    Write(BTreeMap<u8, bool>),
    /// The feed takes `steps` steps. Each message of a watch has at most `batch` revisions.
    Feed {
        steps: u8,
        batch: u8,
    },
    /// The connection breaks.
    Disconnect,
    Compact,
    /// Watches reach a member that lags this many revisions behind, until the next interruption.
    Lag(u8),
    /// The endpoint now belongs to an empty store with another cluster ID.
    OtherCluster,
    /// The store restarts empty with the same cluster ID. The feed notices before the store has as many
    /// revisions again.
    Wiped,
    Progress {
        requested: bool,
    },
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        8 => prop::collection::btree_map(0..8_u8, any::<bool>(), 1..4).prop_map(Action::Write),
        8 => (1..6_u8, 1..4_u8).prop_map(|(steps, batch)| Action::Feed { steps, batch }),
        2 => Just(Action::Disconnect),
        1 => Just(Action::Compact),
        1 => (0..4_u8).prop_map(Action::Lag),
        1 => Just(Action::OtherCluster),
        1 => Just(Action::Wiped),
        2 => any::<bool>().prop_map(|requested| Action::Progress { requested }),
    ]
}

/// The store, the feed, and a receiver that applies its events.
struct World {
    store: Store,
    /// The last revision that watches deliver, if the member lags behind.
    visible: Option<usize>,
    feed: FeedState,
    /// The next revision that the running watch delivers.
    watch: Option<usize>,
    received: Keys,
    /// Upserts since the store was last replaced.
    upserts: BTreeSet<(String, i64)>,
    interrupted: bool,
    is_relisting: bool,
    lists: usize,
}

impl World {
    fn new() -> Self {
        Self {
            store: Store::new(1),
            visible: None,
            feed: FeedState::new(usize::MAX),
            watch: None,
            received: Keys::new(),
            upserts: BTreeSet::new(),
            interrupted: false,
            is_relisting: false,
            lists: 0,
        }
    }

    fn visible(&self) -> usize {
        self.visible
            .unwrap_or_else(|| self.store.revision())
            .min(self.store.revision())
    }

    fn take(&mut self, input: Input) {
        let expected_at = match &input {
            Input::Progress { header, .. } => Some(header.revision),
            _ => None,
        };
        if matches!(input, Input::Failed(_) | Input::Compacted) {
            self.watch = None;
        }
        for event in self.feed.handle(input) {
            match event {
                FeedEvent::Upsert(kv) => {
                    assert!(
                        self.upserts.insert((kv.key.clone(), kv.mod_revision)),
                        "delivered twice: {kv:?}"
                    );
                    self.received.insert(kv.key.clone(), kv);
                }
                FeedEvent::Delete { key, .. } => {
                    assert!(
                        self.received.remove(&key).is_some(),
                        "deleted an unknown key: {key}"
                    );
                }
                FeedEvent::Relisting => self.is_relisting = true,
                FeedEvent::Selected { .. } => unreachable!("the feed has no selection"),
                FeedEvent::Synced { revision } => {
                    let was_announced = std::mem::take(&mut self.is_relisting);
                    assert!(was_announced || self.lists == 0, "a relist is announced");

                    self.lists += 1;
                    self.interrupted = false;
                    assert_eq!(
                        self.received,
                        self.store.snapshots[usize::try_from(revision).unwrap()]
                    );
                }
                FeedEvent::Progress { revision } => {
                    self.interrupted = false;
                    assert_eq!(Some(revision), expected_at);
                    assert_eq!(
                        self.received,
                        self.store.snapshots[usize::try_from(revision).unwrap()]
                    );
                }
                FeedEvent::TooManyKeys { .. } => unreachable!("this feed has no limit"),
                FeedEvent::Interrupted { .. } => {
                    assert!(
                        !std::mem::replace(&mut self.interrupted, true),
                        "reported twice"
                    );
                }
            }
        }
        if self.feed.is_listing() {
            self.watch = None;
        }
    }

    /// Takes one step, like the task of a feed. Returns whether there was anything to do.
    fn step(&mut self, batch: usize) -> bool {
        match (self.feed.step(), self.watch) {
            (Step::Extend { .. }, _) => unreachable!("the feed selects everything"),
            (Step::List { position, .. }, _) => self.take(self.store.page(position)),
            (Step::Watch { from, .. }, None) => {
                let from = usize::try_from(from).unwrap();
                self.watch = Some(from);
                self.take(Input::Watching(self.store.header(self.visible())));
                if self.watch.is_some() && from <= self.store.compacted {
                    self.take(Input::Compacted);
                }
            }
            (Step::Watch { .. }, Some(from)) => {
                let end = (from + batch).min(self.visible() + 1);
                if from >= end {
                    return false;
                }
                let changes: Vec<_> = self.store.changes[from..end].concat();
                self.watch = Some(end);
                self.interrupted = false;
                self.take(Input::Changes(self.store.header(self.visible()), changes));
            }
        }
        true
    }

    fn catch_up(&mut self) {
        for _ in 0..1000 {
            if !self.step(1) {
                return;
            }
        }
        panic!("the feed never becomes idle");
    }

    fn disconnect(&mut self) {
        let call = Call {
            operation: "watch",
            key: "key/".into(),
            endpoint: "http://store".into(),
        };
        self.take(Input::Failed(ClientError::Disconnected {
            call,
            source: Arc::new(Status::unavailable("gone")),
        }));
    }

    fn replace(&mut self, store: Store) {
        self.store = store;
        self.visible = None;
        self.upserts.clear();
        self.disconnect();
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Write(keys) => self.store.write(&keys),
            Action::Feed { steps, batch } => {
                for _ in 0..steps {
                    self.step(batch.into());
                }
            }
            Action::Disconnect => {
                self.visible = None;
                self.disconnect();
            }
            Action::Compact => {
                self.store.compacted = self.store.revision();
                // The store cancels a watch that lags behind.
                if self.watch.is_some_and(|from| from <= self.store.compacted) {
                    self.take(Input::Compacted);
                }
            }
            Action::Lag(revisions) => {
                self.visible = Some(
                    self.store
                        .revision()
                        .saturating_sub(revisions.into())
                        .max(1),
                );
                self.disconnect();
            }
            Action::OtherCluster => self.replace(Store::new(self.store.cluster_id + 1)),
            Action::Wiped => {
                let before = self.store.revision();
                self.catch_up_now();
                self.replace(Store::new(self.store.cluster_id));
                // With the same cluster ID and as many revisions, the new store cannot be distinguished from
                // the old one.
                if before > 1 {
                    self.catch_up();
                }
            }
            Action::Progress { requested } => {
                // Progress confirms what was delivered.
                if self.watch.is_some_and(|next| next > self.visible()) {
                    let header = self.store.header(self.visible());
                    self.take(Input::Progress { header, requested });
                }
            }
        }
    }

    /// Catches up with a member that does not lag behind.
    fn catch_up_now(&mut self) {
        if self.visible.take().is_some() {
            self.disconnect();
        }
        self.catch_up();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    /// After every list, after every progress and at the end, the received keys match the store. Each value
    /// is delivered once, and each interruption is reported once.
    #[test]
    fn events_of_a_feed_give_the_keys_of_the_store(actions in prop::collection::vec(any_action(), 0..60)) {
        let mut world = World::new();
        for action in actions {
            world.act(action);
        }
        world.catch_up_now();
        prop_assert_eq!(&world.received, &world.store.snapshots[world.store.revision()]);
    }
}

fn put(key: u8) -> Action {
    Action::Write(BTreeMap::from([(key, true)]))
}

fn delete(key: u8) -> Action {
    Action::Write(BTreeMap::from([(key, false)]))
}

fn synced(actions: impl IntoIterator<Item = Action>) -> World {
    let mut world = World::new();
    actions.into_iter().for_each(|action| world.act(action));
    world.catch_up();
    world
}

#[test]
fn interruption_alone_needs_no_list() {
    let mut world = synced((0..7).map(put));
    assert_eq!(world.lists, 1);
    for action in [Action::Disconnect, put(9), Action::Disconnect, delete(3)] {
        world.act(action);
    }
    world.catch_up();
    assert_eq!(world.lists, 1);
    assert_eq!(world.received.len(), 7);
}

#[test]
fn compaction_during_an_interruption_needs_a_list() {
    let mut world = synced((0..3).map(put));
    for action in [
        Action::Disconnect,
        delete(1),
        put(2),
        Action::Compact,
        put(0),
    ] {
        world.act(action);
    }
    world.catch_up();
    assert_eq!(world.lists, 2);
    assert_eq!(
        world.received.keys().collect::<Vec<_>>(),
        ["key/0", "key/2"]
    );
}

#[test]
fn lagging_member_needs_no_list() {
    let mut world = synced((0..5).map(put));
    world.act(Action::Lag(2));
    for _ in 0..10 {
        world.step(1);
    }
    assert!(
        world.feed.failures() > 2,
        "there must be a back-off between attempts"
    );
    world.visible = None;
    world.act(put(7));
    world.catch_up();
    assert_eq!((world.lists, world.received.len()), (1, 6));
}

#[test]
fn requested_progress_does_not_move_the_resume_revision() {
    let mut world = synced([put(1)]);
    let Step::Watch { from, .. } = world.feed.step() else {
        panic!("not watching")
    };
    let header = Header {
        cluster_id: 1,
        revision: 100,
    };
    world.feed.handle(Input::Progress {
        header,
        requested: true,
    });
    assert_eq!(world.feed.step(), watch_from(from));
    world.feed.handle(Input::Progress {
        header,
        requested: false,
    });
    assert_eq!(world.feed.step(), watch_from(101));
}

#[test]
fn repeated_changes_do_not_restore_deleted_keys() {
    let mut world = synced([put(1), put(2), delete(1)]);
    let header = world.store.header(world.store.revision());
    let changes = world.store.changes.concat();
    assert_eq!(changes.len(), 3);
    world.take(Input::Changes(header, changes));
    assert_eq!(world.received.keys().collect::<Vec<_>>(), ["key/2"]);
}

#[test]
fn deletion_of_an_unknown_key_is_not_delivered() {
    let mut world = synced([put(1)]);
    let header = world.store.header(9);
    let deletion = Change::Delete {
        key: "key/7".into(),
        revision: 9,
    };
    world.take(Input::Changes(header, vec![deletion]));
    assert_eq!(world.received.len(), 1);
}

#[test]
fn list_restarts_if_the_cluster_changes_between_pages() {
    let mut world = World::new();
    (0..6).map(put).for_each(|action| world.act(action));
    world.step(1);
    world.act(Action::OtherCluster);
    (0..8).rev().map(put).for_each(|action| world.act(action));
    world.catch_up();
    assert_eq!(
        world.received,
        world.store.snapshots[world.store.revision()]
    );
}

#[test]
fn a_feed_ends_when_it_has_too_many_keys() {
    let mut store = Store::new(7);
    store.write(&(0..3).map(|key| (key, true)).collect());
    let mut feed = FeedState::new(3);
    let page = |keys: std::ops::Range<usize>, next: Option<&str>| {
        let key_values = store.snapshots[2]
            .values()
            .skip(keys.start)
            .take(keys.len())
            .cloned()
            .collect();
        let next = next.map(|key| key.as_bytes().to_vec());
        Input::Page(Page {
            is_selective: false,
            header: store.header(2),
            key_values,
            next,
            skipped: Vec::new(),
        })
    };
    assert_eq!(feed.handle(page(0..2, Some("key/2"))).len(), 2);
    assert!(matches!(
        feed.handle(page(2..3, None))[..],
        [FeedEvent::Upsert(_), FeedEvent::Synced { .. }]
    ));
    let delete = [(0, false)].into();
    let create = [(4, true)].into();
    store.write(&delete);
    store.write(&create);
    store.write(&[(5, true)].into());
    let mut watched = |revision: usize| {
        feed.handle(Input::Changes(
            store.header(revision),
            store.changes[revision].clone(),
        ))
    };
    assert!(matches!(watched(3)[..], [FeedEvent::Delete { .. }]));
    assert!(matches!(watched(4)[..], [FeedEvent::Upsert(_)]));
    assert!(matches!(
        watched(5)[..],
        [FeedEvent::TooManyKeys { limit: 3 }]
    ));
}

fn watch_from(from: i64) -> Step {
    Step::Watch {
        from,
        selection: Arc::new(RecordSelection::everything()),
    }
}

#[test]
fn a_listing_that_began_on_a_member_without_selections_asks_for_all_pods() {
    for is_selective in [false, true] {
        let mut feed = FeedState::new(usize::MAX);
        feed.select(Arc::default());

        feed.handle(Input::Page(Page {
            header: Header {
                cluster_id: 1,
                revision: 1,
            },
            key_values: Vec::new(),
            skipped: Vec::new(),
            next: Some(b"k/b".to_vec()),
            is_selective,
        }));

        let Step::List { selection, .. } = feed.step() else {
            panic!("the listing has another page");
        };
        assert_eq!(selection.is_some(), is_selective);
    }
}
