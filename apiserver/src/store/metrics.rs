//! Metrics of this replica's store, with the names of etcd, so that its dashboards work.

use std::fmt;
use std::time::Duration;

use landbridge_daemon::metrics::encoding::{DescriptorEncoder, NoLabelSet};
use landbridge_daemon::metrics::metrics::MetricType;
use landbridge_daemon::metrics::metrics::counter::ConstCounter;
use landbridge_daemon::metrics::metrics::gauge::ConstGauge;
use landbridge_daemon::metrics::{Unit, encode_samples};
use landbridge_kvstore_server::engine::counters::{Counter, Durations, SYNC_BUCKETS};

use super::StoreMembers;

impl StoreMembers {
    /// Encodes the Raft leadership, failed write and disk sync metrics of this replica's store,
    /// under etcd's metric names. With an external etcd, only the leadership metrics exist.
    ///
    /// # Errors
    /// If the encoder fails.
    pub(crate) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        for (name, help, is_true) in [
            (
                "etcd_server_has_leader",
                "Whether this replica is in contact with the leader",
                self.has_leader(),
            ),
            (
                "etcd_server_is_leader",
                "Whether this replica is the leader",
                self.leads(),
            ),
        ] {
            encode_samples(
                encoder,
                name,
                help,
                None,
                [([], ConstGauge::new(i64::from(is_true)))],
            )?;
        }

        let Some(engine) = self.engine() else {
            return Ok(());
        };
        let counters = engine.counters();
        for (name, help, counter) in [
            (
                "etcd_server_leader_changes_seen",
                "Number of leader changes",
                &counters.leader_changes,
            ),
            (
                "etcd_server_proposals_failed",
                "Writes that failed",
                &counters.proposals_failed,
            ),
        ] {
            encode_samples(
                encoder,
                name,
                help,
                None,
                [([], ConstCounter::new(counter.get()))],
            )?;
        }

        encode_durations(
            encoder,
            "etcd_disk_wal_fsync_duration",
            "Time to write changes to the disk.",
            &counters.log_syncs,
        )
    }
}

fn encode_durations(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    durations: &Durations,
) -> fmt::Result {
    let counts = durations.buckets.iter().map(Counter::get);
    let mut buckets: Vec<(f64, u64)> = SYNC_BUCKETS.into_iter().zip(counts).collect();
    let in_buckets: u64 = buckets.iter().map(|(_, count)| count).sum();
    // The histogram can change while it is read, so make sure that its sample count is not below
    // the sum of its bucket counts.
    let count = durations.count.get().max(in_buckets);
    buckets.push((f64::INFINITY, count - in_buckets));

    let seconds = Duration::from_nanos(durations.sum_nanoseconds.get()).as_secs_f64();
    let mut metric =
        encoder.encode_descriptor(name, help, Some(&Unit::Seconds), MetricType::Histogram)?;
    metric.encode_histogram::<NoLabelSet>(seconds, count, &buckets, None)
}
