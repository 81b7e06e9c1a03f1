//! Compacts the history automatically, like etcd's `--auto-compaction-mode`.
//!
//! Every change stays in memory until it is compacted. A watch that reconnects within the retention
//! period misses nothing. A client that reconnects later has to list all keys again.

use std::collections::VecDeque;
use std::time::Duration;

use landbridge_kvstore_store::Store;
use tokio::time::sleep;
use tracing::{debug, warn};

use crate::engine::{Command, Engine};

/// Lower bound of the time between two compactions, however short the retention period is.
const MIN_INTERVAL: Duration = Duration::from_millis(1);
/// Upper bound of the time between two compactions, as in etcd.
const MAX_INTERVAL: Duration = Duration::from_hours(1);
/// How many times per compaction interval the current revision is recorded, to find out later which
/// revisions are old enough to compact. The value is etcd's.
const SAMPLES_PER_INTERVAL: u32 = 10;
/// The time between two compactions when the history is limited by a number of revisions rather
/// than by age. The value is etcd's.
const REVISION_MODE_INTERVAL: Duration = Duration::from_mins(5);

/// How much history is kept; etcd's `--auto-compaction-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionMode {
    /// Keeps at least this much history. Compaction runs once per retention period, but at least
    /// once an hour. [`Duration::MAX`] keeps everything.
    Periodic(Duration),
    /// Keeps this many revisions before the current revision, plus the revisions of the last five
    /// minutes. A value of 0 or less keeps everything.
    Revision(i64),
}

/// Periodically compacts the store's revision history, until the future is dropped.
pub(crate) async fn compact_regularly(engine: &Engine, mode: CompactionMode) {
    match mode {
        CompactionMode::Periodic(Duration::MAX) | CompactionMode::Revision(..=0) => {}
        CompactionMode::Periodic(retention) => {
            let mut samples = RevisionSamples::new(retention);
            loop {
                sleep(samples.interval).await;
                if let Some(revision) = samples.add(engine.read(Store::revision)) {
                    compact_to(engine, revision).await;
                }
            }
        }
        CompactionMode::Revision(kept_revisions) => loop {
            sleep(REVISION_MODE_INTERVAL).await;
            compact_to(
                engine,
                engine.read(Store::revision).saturating_sub(kept_revisions),
            )
            .await;
        },
    }
}

async fn compact_to(engine: &Engine, revision: i64) {
    // There is nothing to compact if the store is idle, or if another member has already compacted
    // it.
    if revision <= engine.read(Store::compacted_revision).max(1) {
        return;
    }

    match engine.propose(Command::Compact { revision }).await {
        // A rejected compaction needs no warning: it happens when another member has just compacted
        // to the same revision.
        Ok(applied) => debug!(
            revision,
            done = applied.outcome.is_ok(),
            "history compacted"
        ),
        Err(error) => warn!(%error, "cannot compact the history, will retry"),
    }
}

/// Periodic samples of the store's revision, used to find the revision at which the history
/// retention period begins.
#[derive(Debug)]
struct RevisionSamples {
    /// The time between two samples of the store's revision.
    interval: Duration,
    /// The number of revision samples that span the history retention period.
    kept: usize,
    revisions: VecDeque<i64>,
    since_compaction: u32,
}

impl RevisionSamples {
    fn new(retention: Duration) -> Self {
        let interval = retention
            .min(MAX_INTERVAL)
            .max(MIN_INTERVAL * SAMPLES_PER_INTERVAL)
            / SAMPLES_PER_INTERVAL;
        let kept = usize::try_from(retention.as_nanos() / interval.as_nanos())
            .unwrap_or(usize::MAX)
            .max(1);
        Self {
            interval,
            kept,
            revisions: VecDeque::new(),
            since_compaction: SAMPLES_PER_INTERVAL,
        }
    }

    /// Records a sample of the store's current revision. Returns the revision to compact to, if a
    /// compaction is due.
    fn add(&mut self, revision: i64) -> Option<i64> {
        self.since_compaction = self.since_compaction.saturating_add(1);
        self.revisions.push_back(revision);
        if self.revisions.len() <= self.kept {
            return None;
        }

        let oldest_revision = self.revisions.pop_front();
        if self.since_compaction < SAMPLES_PER_INTERVAL {
            return None;
        }
        self.since_compaction = 0;
        oldest_revision
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_kept_for_the_retention_period_and_compacted_every_hour_at_least() {
        let mut samples = RevisionSamples::new(Duration::from_mins(150));
        assert_eq!(
            (samples.interval, samples.kept),
            (Duration::from_mins(6), 25)
        );
        // The number of the sample is the revision.
        let compacted: Vec<(i64, i64)> = (1..=60)
            .filter_map(|sample| Some((sample, samples.add(sample)?)))
            .collect();
        assert_eq!(compacted, [(26, 1), (36, 11), (46, 21), (56, 31)]);

        let mut samples = RevisionSamples::new(Duration::from_mins(10));
        assert_eq!(
            (samples.interval, samples.kept),
            (Duration::from_mins(1), 10)
        );
        let compacted: Vec<(i64, i64)> = (1..=25)
            .filter_map(|sample| Some((sample, samples.add(sample)?)))
            .collect();
        assert_eq!(compacted, [(11, 1), (21, 11)]);
        assert_eq!(RevisionSamples::new(Duration::ZERO).interval, MIN_INTERVAL);
    }
}
