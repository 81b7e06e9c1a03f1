//! Keeps the store below its size limit, at which it refuses writes.
//!
//! ```text
//! always              the history of the last minutes is kept, for watches that reconnect
//! above 80% usage     all history is compacted, and a problem is reported if that is not enough
//! space is free       the NOSPACE alarm is cleared, so that the store accepts writes again
//! ```

use std::time::Duration;

use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::Usage;
use landbridge_kvstore_server::CompactionMode;
use landbridge_kvstore_server::engine::{AlarmKind, Command, Engine, ProposeError};
use landbridge_kvstore_store::Store;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

/// How much revision history the store keeps. A remote cluster or agent that was disconnected for
/// longer cannot resume its watches, and has to list all keys again.
pub(super) const HISTORY: CompactionMode = CompactionMode::Periodic(Duration::from_mins(5));

pub(super) const ETCD_IS_FULL: &str =
    "etcd is full, and refuses writes; run etcdctl compact, defrag and alarm disarm there";

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// When the store exceeds this percentage of its size limit, its history is compacted and a problem
/// is reported.
const NEARLY_FULL_PERCENT: u64 = 80;
/// While the store exceeds this percentage of its size limit, the `NOSPACE` alarm stays raised.
const KEEP_ALARM_PERCENT: u64 = 90;
/// A nearly full store is compacted again after it has grown by 1/20 of its size limit.
const MIN_GROWTH_DIVISOR: u64 = 20;

/// The store's current size, including its revision history, and its size limit, both in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreSpace {
    pub used: u64,
    /// The size in bytes at which the store starts to reject writes.
    pub limit: u64,
    /// Whether an external etcd is full. Its size and limit are unknown.
    pub is_etcd_full: bool,
}

impl StoreSpace {
    /// Returns a problem if more than 80% of the store's size limit is in use.
    pub fn problem(self) -> Option<Problem> {
        let Self {
            used,
            limit,
            is_etcd_full,
        } = self;
        if is_etcd_full {
            return Some(Problem::new(&checks::STORE_SPACE, ETCD_IS_FULL));
        }

        self.uses_more_than(NEARLY_FULL_PERCENT).then(|| {
            let text = format!(
                "the store has {} of {} MiB, and refuses writes when it is full; raise --store-size of the \
                 apiservers, delete objects that are no longer needed, or disconnect a cluster",
                used >> 20,
                limit >> 20
            );
            Problem::new(&checks::STORE_SPACE, text)
        })
    }

    /// Returns the size and the limit in bytes.
    pub fn usage(self) -> Usage {
        Usage {
            used: usize::try_from(self.used).unwrap_or(usize::MAX),
            capacity: usize::try_from(self.limit).unwrap_or(usize::MAX),
        }
    }

    const fn uses_more_than(self, percent: u64) -> bool {
        self.used.saturating_mul(100) > self.limit.saturating_mul(percent)
    }

    pub(super) fn of(engine: &Engine) -> Self {
        Self {
            used: engine.read(Store::size_bytes),
            limit: engine.quota_bytes().unwrap_or(u64::MAX),
            is_etcd_full: false,
        }
    }
}

/// Compacts the store's history whenever the store is nearly full, until the future is dropped.
pub(super) async fn keep_space(engine: Engine, space: watch::Sender<StoreSpace>) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut compacted_size = 0;
    let mut is_failing = false;

    loop {
        ticks.tick().await;
        let result = free_space(&engine, &mut compacted_size).await;
        if let Err(error) = &result
            && !is_failing
        {
            warn!(%error, "cannot free space in the store, retrying");
        }
        is_failing = result.is_err();
        space.send_replace(StoreSpace::of(&engine));
    }
}

/// Compacts the store's history if the store is nearly full, and clears the `NOSPACE` alarm once
/// enough space is free.
///
/// `compacted_size` is the store's size in bytes after the last compaction. The next compaction
/// waits until the store has grown by 5% of its limit, because readers have to start over after
/// each compaction.
async fn free_space(engine: &Engine, compacted_size: &mut u64) -> Result<(), ProposeError> {
    let space = StoreSpace::of(engine);
    // The next compaction is due when the store has grown enough since the last one. If the store
    // has shrunk, measure its growth from the smaller size.
    *compacted_size = space.used.min(*compacted_size);
    let alarms: Vec<_> = engine
        .alarms()
        .into_iter()
        .filter(|alarm| alarm.kind == AlarmKind::NoSpace)
        .collect();

    // During a `NOSPACE` alarm, compact without waiting for growth: the store cannot grow, but
    // compaction can still free the space of deleted keys.
    let has_grown = space.used > compacted_size.saturating_add(space.limit / MIN_GROWTH_DIVISOR);
    let is_compaction_due =
        space.uses_more_than(NEARLY_FULL_PERCENT) && (has_grown || !alarms.is_empty());

    let revision = engine.read(Store::revision);
    if is_compaction_due && engine.read(Store::compacted_revision) < revision {
        engine.propose(Command::Compact { revision }).await?;
        engine.compaction_finished().await;

        let StoreSpace { used, limit, .. } = StoreSpace::of(engine);
        *compacted_size = used;
        warn!(
            before = space.used,
            used, limit, "the store was nearly full, deleted its history"
        );
    }

    if StoreSpace::of(engine).uses_more_than(KEEP_ALARM_PERCENT) {
        return Ok(());
    }
    for alarm in alarms {
        engine
            .propose(Command::Alarm {
                alarm,
                raised: false,
            })
            .await?;
        info!("the store has space again and accepts writes");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_server::engine::EngineOptions;
    use landbridge_kvstore_store::PutRequest;

    use super::*;

    #[tokio::test]
    async fn a_store_that_is_full_of_history_accepts_writes_again() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = EngineOptions::new(dir.path().to_owned());
        options.quota_bytes = 1 << 20;
        let engine = Engine::open(options).await.unwrap();
        let put = || {
            let put = PutRequest {
                key: "report".into(),
                value: vec![7; 64 << 10].into(),
                ..PutRequest::default()
            };
            engine.propose(Command::Put(put))
        };
        while put().await.is_ok_and(|applied| applied.outcome.is_ok()) {}
        while engine.alarms().is_empty() {
            tokio::task::yield_now().await;
        }
        assert!(StoreSpace::of(&engine).problem().is_some());

        // The last deletion of the history has freed nothing.
        let mut freed_to = StoreSpace::of(&engine).used;
        free_space(&engine, &mut freed_to).await.unwrap();
        assert_eq!(
            (engine.alarms(), StoreSpace::of(&engine).problem()),
            (vec![], None)
        );
        assert!(put().await.unwrap().outcome.is_ok());
        engine.shutdown().await.unwrap();
    }

    #[test]
    fn a_store_that_is_nearly_full_is_a_problem() {
        let problem = |used: u64| {
            StoreSpace {
                used: used << 20,
                limit: 2048 << 20,
                is_etcd_full: false,
            }
            .problem()
        };
        assert_eq!(problem(1600), None);
        assert!(problem(1700).unwrap().text.contains("1700 of 2048 MiB"));
        assert_eq!(StoreSpace::default().problem(), None, "not measured yet");
    }
}
