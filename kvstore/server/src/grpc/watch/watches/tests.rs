//! Compares watches with a model that remembers every change, for random sequences of requests, writes,
//! compactions and steps.

use std::collections::BTreeMap;

use landbridge_kvstore_store::{DeleteRequest, PutRequest};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use super::*;
use crate::engine::ChangeFeed;
use crate::grpc::proto::mvccpb::event::EventType;
use crate::grpc::watch::Hub;
use crate::planted::plant;

#[derive(Clone, Debug)]
enum Action {
    Put(&'static str),
    /// Several revisions, more than an inbox can hold in tests.
    Burst(&'static str),
    /// Deletes all keys from this one on, at one revision.
    Delete(&'static str),
    Compact,
    Create {
        key: &'static str,
        end: &'static str,
        start: i64,
        no_put: bool,
    },
    Cancel(i64),
    RequestProgress,
    /// The hub dispatches the next changes.
    Advance,
    /// The feed loses changes, as when a snapshot is installed.
    Lose,
    Step,
    NotifyProgress,
}

impl ReadStore for Store {
    fn read<R>(&self, read: impl FnOnce(&Store) -> R) -> R {
        read(self)
    }
}

fn any_action() -> impl Strategy<Value = Action> {
    let key = || prop::sample::select(vec!["a", "b", "c"]);
    let end = prop::sample::select(vec!["", "\0", "b", "c"]);
    prop_oneof![
        6 => key().prop_map(Action::Put),
        1 => key().prop_map(Action::Burst),
        2 => key().prop_map(Action::Delete),
        1 => Just(Action::Compact),
        2 => (key(), end, 0i64..12, any::<bool>())
            .prop_map(|(key, end, start, no_put)| Action::Create { key, end, start, no_put }),
        1 => (0i64..4).prop_map(Action::Cancel),
        1 => Just(Action::RequestProgress),
        6 => Just(Action::Step),
        3 => Just(Action::Advance),
        1 => Just(Action::Lose),
        1 => Just(Action::NotifyProgress),
    ]
}

/// A watch from the point of view of its client.
struct ClientWatch {
    range: KeyRange,
    no_put: bool,
    /// The first revision that the client wants to receive, 0 if it named none.
    start: i64,
    /// The first revision that it has not received.
    next: i64,
}

#[derive(Default)]
struct Model {
    /// Changed keys, and whether they were put, of each revision from 2 on.
    changes: Vec<Vec<(Bytes, bool)>>,
    live: std::collections::BTreeSet<Bytes>,
    open: BTreeMap<i64, ClientWatch>,
}

impl Model {
    /// The events that the watch still has to receive up to and including `revision`.
    fn missing(&self, watch: &ClientWatch, revision: i64) -> Vec<(Bytes, bool, i64)> {
        let revisions = (2..).zip(&self.changes);
        let all = revisions
            .flat_map(|(at, changes)| changes.iter().map(move |(key, put)| (key, *put, at)));
        let missing = all.filter(|(key, put, at)| {
            (watch.next..=revision).contains(at)
                && watch.range.contains(key)
                && !(*put && watch.no_put)
        });
        missing
            .map(|(key, put, at)| (key.clone(), put, at))
            .collect()
    }

    fn put(&mut self, store: &mut Store, feed: &ChangeFeed, key: &'static str) {
        store
            .put(&PutRequest {
                key: key.into(),
                ..PutRequest::default()
            })
            .unwrap();
        feed.record(store);
        self.changes.push(vec![(key.into(), true)]);
        self.live.insert(key.into());
    }

    fn receive(&mut self, output: Output) {
        match output {
            Output::Events(mut delivery) => {
                let id = delivery.watch_id;
                while let Some(part) = delivery.next_part(1, |_| None) {
                    assert!(!part.fragment, "no watch has requested fragments");
                    let received: Vec<_> = part
                        .events
                        .iter()
                        .map(|event| {
                            let kv = event.kv.as_ref().unwrap();
                            (
                                Bytes::copy_from_slice(kv.key()),
                                event.r#type() == EventType::Put,
                                kv.mod_revision(),
                            )
                        })
                        .collect();
                    let missing = self.missing(&self.open[&id], part.revision);
                    assert_eq!(received, missing, "every event, in order, once");
                    self.open.get_mut(&id).unwrap().next = part.revision + 1;
                }
            }
            Output::Message(revision, response) if response.canceled => {
                let watch = self
                    .open
                    .remove(&response.watch_id)
                    .expect("only an open watch ends");
                if response.compact_revision > 0 {
                    assert!(watch.next < response.compact_revision);
                    assert_eq!(revision, 0, "as in etcd");
                }
            }
            Output::Message(revision, response) => {
                // Progress must not come before any event that it covers.
                let watches: Vec<&ClientWatch> = if response.watch_id == NO_WATCH {
                    self.open.values().collect()
                } else {
                    vec![&self.open[&response.watch_id]]
                };
                for watch in watches {
                    assert_eq!(self.missing(watch, revision), []);
                    assert!(
                        watch.start <= revision,
                        "a watch of the future receives no progress"
                    );
                }
            }
        }
    }
}

/// Executes the actions, and then steps until nothing is left to send.
fn check(actions: Vec<Action>) -> Result<(), TestCaseError> {
    let mut store = Store::new();
    let feed = Arc::new(ChangeFeed::new(store.revision()));
    let hub = Hub::new(Arc::clone(&feed), 7);
    let mut watches = Watches::new(hub.add_stream());
    let mut model = Model::default();
    let quiet = std::iter::repeat_n([Action::Advance, Action::Step], 200).flatten();
    for action in actions.into_iter().chain(quiet) {
        match action {
            Action::Put(key) => {
                model.put(&mut store, &feed, key);
            }
            Action::Burst(key) => {
                for _ in 0..12 {
                    model.put(&mut store, &feed, key);
                }
            }
            Action::Delete(key) => {
                let range = KeyRange::From(key.into());
                store
                    .delete(&DeleteRequest {
                        range,
                        prev_kv: false,
                    })
                    .unwrap();
                feed.record(&store);
                let gone = model.live.split_off(key.as_bytes());
                if !gone.is_empty() {
                    model
                        .changes
                        .push(gone.into_iter().map(|key| (key, false)).collect());
                }
            }
            Action::Compact => {
                let _ = store.compact(store.revision());
            }
            Action::Create {
                key,
                end,
                start,
                no_put,
            } => {
                let request = pb::WatchCreateRequest {
                    key: key.into(),
                    range_end: end.into(),
                    start_revision: start,
                    filters: if no_put { vec![0] } else { Vec::new() },
                    progress_notify: true,
                    ..pb::WatchCreateRequest::default()
                };
                let output = watches.create(&store, request, Ok(Arc::new(Permissions::all())));
                let Output::Message(revision, response) = output else {
                    panic!("{output:?}")
                };
                prop_assert!(response.created && revision == store.revision());
                let range = KeyRange::new(key.into(), end.into());
                prop_assert_eq!(response.canceled, range.is_empty());
                if !response.canceled {
                    let next = if start == 0 { revision + 1 } else { start };
                    let before = model.open.insert(
                        response.watch_id,
                        ClientWatch {
                            range,
                            no_put,
                            start,
                            next,
                        },
                    );
                    prop_assert!(before.is_none());
                }
            }
            Action::Cancel(id) => {
                let output = watches.cancel(&store, id);
                prop_assert_eq!(output.is_some(), model.open.contains_key(&id));
                if let Some(output) = output {
                    model.receive(output);
                }
            }
            Action::Advance => {
                hub.advance(&store);
                watches.take_inbox();
            }
            Action::Lose => feed.replace(&store),
            Action::RequestProgress => watches.request_progress(&store),
            Action::Step => {
                if watches.is_due()
                    && let Some(output) = watches.step(&store)
                {
                    model.receive(output);
                }
            }
            Action::NotifyProgress => {
                for output in watches.notify_progress(&store) {
                    model.receive(output);
                }
            }
        }
    }
    prop_assert!(!watches.is_due());
    for watch in model.open.values() {
        prop_assert_eq!(model.missing(watch, store.revision()), []);
    }
    if !model.open.is_empty()
        && model
            .open
            .values()
            .all(|watch| watch.start <= store.revision())
    {
        prop_assert_eq!(
            watches.requested_progress,
            None,
            "a request for progress is answered"
        );
    }
    Ok(())
}

/// As in etcd.
#[test]
fn a_new_watch_gets_the_first_progress_notification() {
    let store = Store::new();
    let hub = Hub::new(Arc::new(ChangeFeed::new(store.revision())), 1);
    let mut watches = Watches::new(hub.add_stream());
    let request = pb::WatchCreateRequest {
        progress_notify: true,
        ..pb::WatchCreateRequest::default()
    };
    watches.create(&store, request, Ok(Arc::new(Permissions::all())));
    assert_eq!(watches.notify_progress(&store).len(), 1);
}

proptest! {
    /// Each watch receives every event once and in order, or ends because of a compaction, and nothing after
    /// its end. No progress notification comes early. At the end nothing is missing.
    #[test]
    fn every_watch_receives_every_event_once_and_progress_is_never_early(
        actions in prop::collection::vec(any_action(), 0..60),
    ) {
        check(actions)?;
    }
}

#[test]
fn planted_bugs_are_caught() {
    for bug in [
        PlantedBug::EventDropped,
        PlantedBug::EventRepeated,
        PlantedBug::RevisionSplit,
    ] {
        plant(Some(bug));
        let config = Config {
            max_shrink_iters: 0,
            failure_persistence: None,
            ..Config::default()
        };
        let outcome =
            TestRunner::new(config).run(&prop::collection::vec(any_action(), 0..60), check);
        plant(None);
        assert!(outcome.is_err(), "{bug:?}");
    }
}
