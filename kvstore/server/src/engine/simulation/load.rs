//! Clients and watchers of a simulated cluster. They record a history for the checks.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use landbridge_kvstore_store::{
    Compare, CompareOperator, CompareTarget, DeleteRequest, Event, KeyRange, LeaseId, Op,
    PutRequest, RangeRequest, Store, TxnRequest, WatchFilter, WatchStep, Watcher,
};
use tokio::time::{Instant, sleep, timeout};

use super::members::Running;
use super::plan::MEMBERS;
use crate::engine::{Command, Engine, Outcome};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of keys that clients write.
const KEYS: u8 = 3;
/// Time to live of leases.
pub(super) const TTL: Duration = Duration::from_secs(4);
const RENEW_EVERY: Duration = Duration::from_millis(700);
/// Revisions that compaction keeps, of those that some watcher has seen.
const KEPT_REVISIONS: i64 = 30;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Get {
        key: String,
    },
    Put {
        keys: Vec<String>,
        value: String,
    },
    /// Puts a value if the key was last changed at revision `last`. 0: if it does not exist.
    Swap {
        key: String,
        last: i64,
        value: String,
    },
    Delete {
        key: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Changed,
    /// There was nothing to delete, or the key was changed at another revision.
    Unchanged,
    /// The value and its revision.
    Holds(Option<(String, i64)>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Operation {
    pub(super) client: usize,
    pub(super) member: usize,
    pub(super) request: Request,
    pub(super) sent_at: u64,
    /// Time, revision and result. `None`: the request may have been applied.
    pub(super) answer: Option<(u64, i64, Answer)>,
}

/// The history of a lease, in simulated time.
#[derive(Clone, Debug)]
pub(super) struct LeaseHistory {
    pub(super) key: String,
    /// When the grant and each successful renewal were sent.
    pub(super) confirmed: Vec<Instant>,
    /// When a member answered that the lease does not exist.
    pub(super) denied: Option<Instant>,
}

/// The events of one watcher.
#[derive(Debug, Default)]
pub(super) struct WatchHistory {
    pub(super) events: Vec<(Instant, Event)>,
    /// Revisions that were compacted before the watcher saw them: after the first, up to the second.
    pub(super) gaps: Vec<(i64, i64)>,
    pub(super) newest: i64,
}

/// Everything that clients and watchers record.
#[derive(Default)]
pub(super) struct History {
    moments: Cell<u64>,
    pub(super) operations: RefCell<Vec<Operation>>,
    pub(super) leases: RefCell<Vec<LeaseHistory>>,
    pub(super) watches: [RefCell<WatchHistory>; MEMBERS],
    pub(super) compactions: Cell<u64>,
    pub(super) is_over: Cell<bool>,
}

impl History {
    fn moment(&self) -> u64 {
        self.moments.set(self.moments.get() + 1);
        self.moments.get()
    }

    pub(super) fn answers(&self) -> usize {
        self.operations
            .borrow()
            .iter()
            .filter(|operation| operation.answer.is_some())
            .count()
    }
}

fn single(key: &str) -> KeyRange {
    KeyRange::Single(Bytes::copy_from_slice(key.as_bytes()))
}

fn put(key: &str, value: &str, lease: Option<LeaseId>) -> PutRequest {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let value = Bytes::copy_from_slice(value.as_bytes());
    PutRequest {
        key,
        value,
        lease,
        ..PutRequest::default()
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Sends a request to a member. `None`: the request may have been applied.
async fn ask(engine: &Engine, request: &Request, lease: Option<LeaseId>) -> Option<(i64, Answer)> {
    let command = match request {
        Request::Get { key } => {
            engine.read_barrier().await.ok()?;
            let look = |store: &Store| {
                let found = store.range(&RangeRequest::new(single(key))).ok()?;
                let held = found
                    .kvs
                    .first()
                    .map(|kv| (text(kv.value()), kv.mod_revision()));
                Some((store.revision(), Answer::Holds(held)))
            };
            return engine.read(look);
        }
        Request::Put { keys, value } => match keys.as_slice() {
            [key] => Command::Put(put(key, value, lease)),
            keys => {
                let success = keys
                    .iter()
                    .map(|key| Op::Put(put(key, value, None)))
                    .collect();
                Command::Txn(TxnRequest {
                    compare: Vec::new(),
                    success,
                    failure: Vec::new(),
                })
            }
        },
        Request::Swap { key, last, value } => {
            let compare = Compare {
                range: single(key),
                operator: CompareOperator::Equal,
                target: CompareTarget::ModRevision(*last),
            };
            let success = vec![Op::Put(put(key, value, None))];
            Command::Txn(TxnRequest {
                compare: vec![compare],
                success,
                failure: Vec::new(),
            })
        }
        Request::Delete { key } => Command::DeleteRange(DeleteRequest {
            range: single(key),
            prev_kv: false,
        }),
    };
    let applied = engine.propose(command).await.ok()?;
    let answer = match applied.outcome.ok()? {
        Outcome::Txn(txn) if !txn.succeeded => Answer::Unchanged,
        Outcome::DeleteRange(deleted) if deleted.deleted == 0 => Answer::Unchanged,
        _ => Answer::Changed,
    };
    Some((applied.revision, answer))
}

fn pick(running: &Running, rng: &mut fastrand::Rng) -> Option<(usize, Engine)> {
    let member = rng.usize(..MEMBERS);
    Some((member, running.lock().unwrap()[member].clone()?))
}

/// A client that sends random requests until the run is over.
pub(super) async fn client(seed: u64, client: usize, running: Running, history: Rc<History>) {
    let stream = u64::try_from(client).unwrap() + 1;
    let mut rng = fastrand::Rng::with_seed(seed ^ stream.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let mut last = 0;
    for count in 0u64.. {
        sleep(Duration::from_millis(rng.u64(20..250))).await;
        if history.is_over.get() {
            return;
        }
        let key = format!("key/{}", rng.u8(..KEYS));
        let value = format!("{client}.{count}");
        let request = match rng.u8(..20) {
            0..7 => Request::Get { key },
            7..12 => Request::Put {
                keys: vec![key],
                value,
            },
            12..14 => Request::Put {
                keys: vec!["key/0".to_owned(), "key/1".to_owned()],
                value,
            },
            14..18 => Request::Swap { key, last, value },
            _ => Request::Delete { key },
        };
        let lease = if rng.u8(..4) == 0 {
            live_lease(&history)
        } else {
            None
        };
        let Some((member, engine)) = pick(&running, &mut rng) else {
            continue;
        };
        let sent_at = history.moment();
        let answer = timeout(REQUEST_TIMEOUT, ask(&engine, &request, lease))
            .await
            .ok()
            .flatten();
        drop(engine);
        let answer = answer.map(|(revision, answer)| (history.moment(), revision, answer));
        last = match &answer {
            Some((_, _, Answer::Holds(held))) => held.as_ref().map_or(0, |held| held.1),
            Some((_, revision, Answer::Changed)) => *revision,
            _ => 0,
        };
        if answer.is_some() || !matches!(request, Request::Get { .. }) {
            history.operations.borrow_mut().push(Operation {
                client,
                member,
                request,
                sent_at,
                answer,
            });
        }
    }
}

/// The lease that is being renewed, if there is one.
fn live_lease(history: &History) -> Option<LeaseId> {
    let lease = history.leases.borrow();
    let last = lease.last().filter(|lease| lease.denied.is_none())?;
    LeaseId::new(last.key.strip_prefix("lease/")?.parse().ok()?).ok()
}

/// Grants and renews leases, one after the other.
pub(super) async fn keeper(seed: u64, running: Running, history: Rc<History>) {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0x006b_6565_7065_7273);
    for number in 1i64.. {
        let id = LeaseId::new(number).unwrap();
        let key = format!("lease/{number}");
        let granted = loop {
            sleep(RENEW_EVERY).await;
            if history.is_over.get() {
                return;
            }
            let Some((_, engine)) = pick(&running, &mut rng) else {
                continue;
            };
            let sent = Instant::now();
            let ttl_seconds = i64::try_from(TTL.as_secs()).unwrap();
            let grant = timeout(
                REQUEST_TIMEOUT,
                engine.propose(Command::LeaseGrant { id, ttl_seconds }),
            )
            .await;
            match grant {
                Ok(Ok(applied)) if applied.outcome.is_ok() => break sent,
                // The lease may have been granted, so nothing is known about its end.
                _ => break sent - TTL,
            }
        };
        let Some((member, engine)) = pick(&running, &mut rng) else {
            continue;
        };
        let request = Request::Put {
            keys: vec![key.clone()],
            value: key.clone(),
        };
        let sent_at = history.moment();
        let answer = timeout(REQUEST_TIMEOUT, ask(&engine, &request, Some(id)))
            .await
            .ok()
            .flatten();
        let answer = answer.map(|(revision, answer)| (history.moment(), revision, answer));
        let is_put = answer.is_some();
        history.operations.borrow_mut().push(Operation {
            client: usize::MAX,
            member,
            request,
            sent_at,
            answer,
        });
        if !is_put {
            continue;
        }
        let place = history.leases.borrow().len();
        history.leases.borrow_mut().push(LeaseHistory {
            key,
            confirmed: vec![granted],
            denied: None,
        });
        // Some leases are renewed for long, others only briefly.
        for _ in 0..rng.u8(1..20) {
            sleep(RENEW_EVERY).await;
            if history.is_over.get() {
                return;
            }
            let Some((_, engine)) = pick(&running, &mut rng) else {
                continue;
            };
            let sent = Instant::now();
            match timeout(REQUEST_TIMEOUT, engine.renew_lease(id)).await {
                Ok(Ok(Some(_))) => history.leases.borrow_mut()[place].confirmed.push(sent),
                Ok(Ok(None)) => {
                    history.leases.borrow_mut()[place].denied = Some(Instant::now());
                    break;
                }
                _ => {}
            }
        }
    }
}

/// Watches all keys at one member, and continues after its restarts.
pub(super) async fn watch(member: usize, running: Running, history: Rc<History>) {
    loop {
        let current = running.lock().unwrap()[member].clone();
        let Some(watched) = current.filter(|engine| !engine.0.stop.is_cancelled()) else {
            sleep(Duration::from_millis(50)).await;
            continue;
        };
        let mut revisions = watched.revisions();
        let next = history.watches[member].borrow().newest.max(1) + 1;
        let all = KeyRange::From(Bytes::from_static(b"\0"));
        let mut watcher =
            watched.read(|store| Watcher::new(store, all, next, WatchFilter::default(), false));
        while !watched.0.stop.is_cancelled() {
            revisions.borrow_and_update();
            loop {
                let step = watched.read(|store| watcher.step(store));
                let mut seen = history.watches[member].borrow_mut();
                match step {
                    WatchStep::Events(batch) => {
                        let now = Instant::now();
                        seen.events
                            .extend(batch.events.into_iter().map(|(event, _)| (now, event)));
                        seen.newest = batch.revision;
                    }
                    WatchStep::Compacted(revision) => {
                        let newest = seen.newest;
                        seen.gaps.push((newest, revision - 1));
                        seen.newest = revision - 1;
                        watcher.skip_to(revision);
                    }
                    WatchStep::Behind => {}
                    WatchStep::Waiting | WatchStep::UpToDate(_) => break,
                }
            }
            let _ = timeout(Duration::from_millis(50), revisions.changed()).await;
        }
    }
}

/// Compacts the history from time to time, as far as some watcher has seen it.
pub(super) async fn compactor(seed: u64, running: Running, history: Rc<History>) {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0x636f_6d70_6163_7400);
    loop {
        sleep(Duration::from_millis(rng.u64(1000..6000))).await;
        if history.is_over.get() {
            return;
        }
        let newest = history
            .watches
            .iter()
            .map(|seen| seen.borrow().newest)
            .max()
            .unwrap_or(0);
        let Some((_, engine)) = pick(&running, &mut rng) else {
            continue;
        };
        if newest > KEPT_REVISIONS {
            let compact = engine.propose(Command::Compact {
                revision: newest - KEPT_REVISIONS,
            });
            if matches!(timeout(REQUEST_TIMEOUT, compact).await, Ok(Ok(applied)) if applied.outcome.is_ok())
            {
                history.compactions.set(history.compactions.get() + 1);
            }
        }
    }
}
