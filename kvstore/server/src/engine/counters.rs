//! Metrics of the store engine, accumulated since the engine started.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use landbridge_kvstore_store::{OpResult, TxnResponse};
use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::Outcome;
use super::types::ServerMetrics;

/// Upper bounds of the histogram buckets in seconds. They match the buckets of etcd's WAL metrics.
pub const SYNC_BUCKETS: [f64; 14] = [
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192,
];

/// An atomic counter. It only increases, unless the field that holds it is documented otherwise.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    pub fn sub(&self, amount: u64) {
        self.0.fetch_sub(amount, Ordering::Relaxed);
    }

    /// Increments the counter until the returned guard is dropped.
    pub(super) fn hold(&self) -> CountGuard<'_> {
        self.add(1);
        CountGuard(self)
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Decrements its counter when it is dropped.
#[derive(Debug)]
pub(super) struct CountGuard<'a>(&'a Counter);

impl Drop for CountGuard<'_> {
    fn drop(&mut self) {
        self.0.sub(1);
    }
}

/// Successful operations on keys, including those in transactions, as etcd counts them.
#[derive(Debug, Default)]
pub struct Operations {
    /// The number of put operations, exported as etcd's `etcd_mvcc_put_total`.
    pub puts: Counter,
    /// The number of delete requests (not of deleted keys), exported as etcd's
    /// `etcd_mvcc_delete_total`.
    pub deletes: Counter,
    /// The number of range reads, exported as etcd's `etcd_mvcc_range_total`.
    pub ranges: Counter,
    /// The number of transactions with more than one operation, exported as etcd's
    /// `etcd_mvcc_txn_total`.
    pub txns: Counter,
}

impl Operations {
    /// Adds the puts, deletes and range reads of an applied command to the operation metrics.
    pub(super) fn count(&self, outcome: &Outcome) {
        match outcome {
            Outcome::Put(_) => self.puts.add(1),
            Outcome::DeleteRange(_) => self.deletes.add(1),
            Outcome::Txn(response) => self.count_txn(response),
            Outcome::Compacted
            | Outcome::LeaseGranted
            | Outcome::LeaseRevoked
            | Outcome::Auth(_)
            | Outcome::MemberPublished
            | Outcome::Alarm(_) => {}
        }
    }

    /// Adds a transaction and the operations that it executed to the operation metrics.
    pub fn count_txn(&self, response: &TxnResponse) {
        if self.count_branch(response) > 1 {
            self.txns.add(1);
        }
    }

    /// Adds the operations in the executed branch of a transaction to the counters, and returns the
    /// number of operations.
    fn count_branch(&self, response: &TxnResponse) -> u64 {
        let count = |result: &OpResult| {
            match result {
                OpResult::Range(_) => self.ranges.add(1),
                OpResult::Put(_) => self.puts.add(1),
                OpResult::Delete(_) => self.deletes.add(1),
                OpResult::Txn(inner) => return self.count_branch(inner),
            }
            1
        };
        response
            .responses
            .iter()
            .map(|response| count(&response.result))
            .sum()
    }
}

/// A histogram of durations.
#[derive(Debug, Default)]
pub struct Durations {
    /// The number of durations in each bucket. The counts are not cumulative.
    pub buckets: [Counter; SYNC_BUCKETS.len()],
    /// The number of observed durations, including durations above the last bucket.
    pub count: Counter,
    pub sum_nanoseconds: Counter,
}

impl Durations {
    pub fn observe(&self, duration: Duration) {
        let seconds = duration.as_secs_f64();
        let bucket = SYNC_BUCKETS.iter().position(|bound| seconds <= *bound);
        if let Some(bucket) = bucket.and_then(|bucket| self.buckets.get(bucket)) {
            bucket.add(1);
        }
        self.count.add(1);
        self.sum_nanoseconds
            .add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
    }
}

#[derive(Debug, Default)]
pub struct Counters {
    /// The durations of write-ahead log syncs, exported as etcd's
    /// `etcd_disk_wal_fsync_duration_seconds`.
    pub log_syncs: Durations,
    /// The number of bytes written to the write-ahead log, exported as etcd's
    /// `etcd_disk_wal_write_bytes`.
    pub log_bytes: Counter,
    /// The number of proposals in progress, exported as etcd's `etcd_server_proposals_pending`.
    /// This value can decrease.
    pub proposals_pending: Counter,
    /// The number of proposals that failed or whose result is unknown, exported as etcd's
    /// `etcd_server_proposals_failed_total`.
    pub proposals_failed: Counter,
    /// The number of leader changes that this member has seen, exported as etcd's
    /// `etcd_server_leader_changes_seen_total`.
    pub leader_changes: Counter,
    pub operations: Operations,
    /// The number of applied requests, regardless of which member proposed them.
    pub requests_applied: Counter,
    /// The approximate total size of the applied requests.
    pub bytes_applied: Counter,
    /// The number of applied log entries that contained requests.
    pub batches_applied: Counter,
    /// Time to apply a group of committed entries; reported as etcd's
    /// `etcd_disk_backend_commit_duration_seconds`.
    pub applies: Durations,
    /// The durations of snapshot writes, exported as etcd's
    /// `etcd_debugging_snap_save_total_duration_seconds`.
    pub snapshots: Durations,
    /// The number of failed attempts to write a snapshot, for example because the disk was full.
    pub snapshots_failed: Counter,
}

impl Counters {
    /// Records the sync duration and the size of one write to the write-ahead log.
    pub(super) fn count_frame(&self, duration: Duration, bytes: usize) {
        self.log_syncs.observe(duration);
        self.log_bytes.add(bytes as u64);
    }
}

/// Counts and logs leader changes until `stop` is cancelled. Very short terms may be missed.
pub(super) async fn count_leaders(
    mut metrics: ServerMetrics,
    counters: Arc<Counters>,
    stop: CancellationToken,
) {
    let counting = async {
        let mut previous_leader = None;
        loop {
            let leader;
            let term;
            {
                let metrics = metrics.borrow_watched();
                leader = metrics.current_leader;
                term = metrics.vote.leader_id().term;
            }

            if leader != previous_leader {
                let hex = |id: Option<u64>| id.map(|id| format!("{id:016x}"));
                if leader.is_some() {
                    counters.leader_changes.add(1);
                    info!(
                        leader = hex(leader),
                        before = hex(previous_leader),
                        term,
                        "the cluster has a new leader"
                    );
                } else {
                    warn!(
                        before = hex(previous_leader),
                        term, "the cluster has no leader"
                    );
                }
            }
            previous_leader = leader;

            if metrics.changed().await.is_err() {
                return;
            }
        }
    };

    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = counting => {}
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_store::{DeleteResponse, OpResponse, PutResponse, RangeResponse};

    use super::*;

    #[test]
    fn transactions_of_several_operations_are_counted_with_their_operations() {
        let response = |results: Vec<OpResult>| TxnResponse {
            succeeded: true,
            responses: results
                .into_iter()
                .map(|result| OpResponse {
                    revision: 2,
                    result,
                })
                .collect(),
        };
        let put = || OpResult::Put(PutResponse::default());
        let operations = Operations::default();
        for outcome in [
            Outcome::Put(PutResponse::default()),
            Outcome::Compacted,
            Outcome::Txn(response(vec![put()])),
            Outcome::Txn(response(Vec::new())),
            Outcome::Txn(response(vec![
                OpResult::Range(RangeResponse::default()),
                OpResult::Txn(response(vec![
                    put(),
                    OpResult::Delete(DeleteResponse::default()),
                ])),
            ])),
        ] {
            operations.count(&outcome);
        }
        let Operations {
            puts,
            deletes,
            ranges,
            txns,
        } = &operations;
        assert_eq!(
            [puts, deletes, ranges, txns].map(Counter::get),
            [3, 1, 1, 1]
        );
    }

    #[test]
    fn a_dropped_guard_decrements_its_counter() {
        let pending = Counter::default();
        let (one, other) = (pending.hold(), pending.hold());
        assert_eq!(pending.get(), 2);
        drop((one, other));
        assert_eq!(pending.get(), 0);
    }

    #[test]
    fn a_duration_is_counted_in_the_first_bucket_that_fits() {
        let durations = Durations::default();
        for micros in [1, 1_000, 1_001, 9_000_000] {
            durations.observe(Duration::from_micros(micros));
        }
        let counts: Vec<u64> = durations.buckets.iter().map(Counter::get).collect();
        assert_eq!(
            (counts[0], counts[1], counts[2..].iter().sum::<u64>()),
            (2, 1, 0)
        );
        assert_eq!(
            (durations.count.get(), durations.sum_nanoseconds.get()),
            (4, 9_002_002_000)
        );
    }
}
