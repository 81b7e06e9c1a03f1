//! Simulates a power failure at every single disk operation of a workload. All acknowledged entries have to
//! survive.
//!
//! The workload runs the writer of the log and takes snapshots, on a disk in memory that loses unsynced data
//! completely or sector by sector. It runs in one thread, so that the n-th operation is the same each time.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use landbridge_kvstore_store::{KeyRange, KeyValue, PutRequest, RangeRequest, Store};
use openraft::Membership;
use openraft::storage::RaftLogStorage;
use openraft::type_config::TypeConfigExt;

use super::batch::Batch;
use super::identity::Identity;
use super::log::{LogContext, Write};
use super::snapshot;
use super::storage::{Recovered, recover};
use super::types::{Entry, Flushed, LogId, Payload, Proposal, TypeConfig, Vote};
use super::{Command, EngineOptions};
use crate::planted::{PlantedBug, plant};
use crate::wal::disk::Disk;
use crate::wal::disk::memory::{Faults, Loss, MemoryDisk};
use crate::wal::{Preallocation, WalOptions};

const TERM: u64 = 3;
/// Each entry puts a key of its own.
const ENTRIES: u64 = 24;
/// Votes after a crash. They fill more than a sector.
const RESUMED_VOTES: u64 = 18;
/// After this many entries the workload takes a snapshot and purges the log.
const SNAPSHOT_INTERVAL: u64 = 9;

fn options() -> EngineOptions {
    // Small, so that the workload fills several segments and reuses a spare one.
    let wal = WalOptions {
        segment_bytes: 4 << 10,
        spares: 1,
    };
    EngineOptions {
        wal,
        ..EngineOptions::new("/data")
    }
}

fn key(index: u64) -> Bytes {
    format!("key {index}").into()
}

/// A value that fills several sectors, with different bytes in each.
fn value(index: u64) -> Bytes {
    let len = 200 + usize::try_from(index * 331 % 1_400).unwrap();
    (0..len)
        .map(|at| u8::try_from((at as u64 * 7 + index) % 251 + 1).unwrap())
        .collect::<Vec<u8>>()
        .into()
}

pub(super) fn entry(index: u64) -> Entry {
    let put = PutRequest {
        key: key(index),
        value: value(index),
        ..PutRequest::default()
    };
    let payload = Payload::Normal(Proposal(Arc::new(Batch::internal([Command::Put(put)]))));
    Entry {
        log_id: LogId::new_term_index(TERM, index),
        payload,
    }
}

/// What was acknowledged before the power failure.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Acknowledged {
    vote: Option<Vote>,
    /// Number of entries.
    entries: u64,
    /// Whether this is after the power failure.
    resumed: bool,
}

pub(super) fn recovered(disk: &MemoryDisk) -> Result<Recovered, super::OpenError> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let identity = Identity::alone("test", &[], 1);
    recover(
        &options(),
        Some(identity),
        &disk,
        Preallocation::OnDemand,
        &LogContext::default(),
    )
}

/// Recovers the disk and writes votes and the entries `from..upto`. `None`: a write failed.
async fn write(
    disk: &MemoryDisk,
    from: u64,
    upto: u64,
    acknowledged: &mut Acknowledged,
) -> Option<()> {
    let Recovered {
        mut log,
        mut writer,
        mut queue,
        mut state,
        identity,
        ..
    } = recovered(disk).ok()?;
    for index in 0..from {
        if state.last_applied.is_none_or(|last| last.index < index) {
            state.apply(&entry(index), |_, _, _| {});
        }
    }
    // Many small frames after a crash overwrite, one after the other, the remains of a larger frame.
    let votes = if acknowledged.resumed {
        RESUMED_VOTES
    } else {
        u64::from(acknowledged.vote.is_none())
    };
    for _ in 0..votes {
        let vote = Vote::new_committed(
            acknowledged
                .vote
                .map_or(TERM, |vote| vote.leader_id.term + 1),
            8,
        );
        let (done, mut written) = tokio::sync::oneshot::channel();
        writer.write_now(Write::Vote(vote, done));
        if !matches!(written.try_recv(), Ok(Ok(()))) {
            return None;
        }
        acknowledged.vote = Some(vote);
    }
    for index in from..upto {
        let (done, flushed) = TypeConfig::oneshot();
        log.append([entry(index)], Flushed::signal(done))
            .await
            .ok()?;
        writer.write_now(queue.try_recv().ok()?);
        if !matches!(flushed.await, Ok(Ok(()))) {
            return None;
        }
        acknowledged.entries = index + 1;
        state.apply(&entry(index), |_, _, _| {});
        if (index + 1) % SNAPSHOT_INTERVAL == 0 {
            let meta = super::types::SnapshotMeta {
                last_log_id: state.last_applied,
                last_membership: super::types::StoredMembership::new(
                    None,
                    Membership::new(vec![], std::collections::BTreeMap::new()).ok()?,
                ),
            };
            let dir = Path::new("/data/snap");
            snapshot::write(disk, dir, identity.cluster_id, &meta, &state).ok()?;
            // Keep some entries, as for a member that is slightly behind.
            let upto = LogId::new_term_index(TERM, index - 2);
            log.purge(upto).await.ok()?;
            writer.write_now(queue.try_recv().ok()?);
        }
    }
    Some(())
}

/// Runs the workload in two parts, so that the log is also reopened. Returns whether all writes succeeded.
pub(super) fn workload(disk: &MemoryDisk) -> (Acknowledged, bool) {
    let mut acknowledged = Acknowledged::default();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let half = ENTRIES / 2;
    let done = runtime.block_on(async {
        write(disk, 0, half, &mut acknowledged).await?;
        write(disk, half, ENTRIES, &mut acknowledged).await
    });
    (acknowledged, done.is_some())
}

/// Checks that the disk has what was acknowledged.
fn check(disk: &MemoryDisk, acknowledged: &Acknowledged) -> Result<(), String> {
    let Recovered { log, state, .. } =
        recovered(disk).map_err(|error| format!("refused: {error}"))?;
    let log = log.memory();
    if acknowledged.vote.is_some() && log.vote != acknowledged.vote {
        return Err(format!("the vote is {:?}", log.vote));
    }
    let in_state = state.last_applied.map_or(0, |last| last.index + 1);
    let next = log
        .last_log_id()
        .map_or(0, |last| last.index + 1)
        .max(in_state);
    if next < acknowledged.entries {
        return Err(format!(
            "{} entries were acknowledged, but only {next} are on disk",
            acknowledged.entries
        ));
    }
    // One more entry may be on disk. It has to be complete.
    if next > acknowledged.entries + 1 {
        return Err(format!(
            "{next} entries are on disk, but only {} were acknowledged",
            acknowledged.entries
        ));
    }
    let mut store: Store = state.store.clone();
    for found in log.read(in_state..) {
        let found = found.map_err(|error| format!("the log cannot be read: {error}"))?;
        if found != entry(found.log_id.index) {
            return Err(format!("entry {} has changed", found.log_id.index));
        }
        let mut after = super::state_machine::State {
            store,
            ..super::state_machine::State::default()
        };
        after.apply(&found, |_, _, _| {});
        store = after.store;
    }
    for index in 0..next {
        let read = store
            .range(&RangeRequest::new(KeyRange::Single(key(index))))
            .map_err(|error| error.to_string())?;
        if read.kvs.first().map(KeyValue::value) != Some(&value(index)[..]) {
            return Err(format!("the value of entry {index} is missing"));
        }
    }
    Ok(())
}

/// Runs the workload once for every operation, and interrupts it there. Returns the first error.
fn crash_everywhere(seeds: u64) -> Result<u64, String> {
    let disk = MemoryDisk::default();
    let (_, done) = workload(&disk);
    let operations = disk.operations();
    if !done {
        return Err("the workload fails without a crash".to_owned());
    }
    for at in 1..=operations + 1 {
        let disk = MemoryDisk::new(Faults {
            crash_at: Some(at),
            ..Faults::default()
        });
        let (before, _) = workload(&disk);
        let losses = [Loss::Whole]
            .into_iter()
            .chain((0..seeds).map(|seed| Loss::Part(seed * 1_000_003 + at)));
        for loss in losses {
            let mut acknowledged = Acknowledged {
                resumed: true,
                ..before
            };
            let left = disk.after_crash(loss);
            let failed = |error| {
                format!("power failure at operation {at} of {operations}, {loss:?}: {error}")
            };
            check(&left, &acknowledged).map_err(failed)?;
            // The log has to accept further writes, and keep them, too.
            let found = recovered(&left).map_err(|error| failed(error.to_string()))?;
            let in_state = found.state.last_applied.map_or(0, |last| last.index + 1);
            let from = found
                .log
                .memory()
                .last_log_id()
                .map_or(0, |last| last.index + 1)
                .max(in_state);
            drop(found);
            let runtime = tokio::runtime::Builder::new_current_thread()
                .build()
                .unwrap();
            acknowledged.entries = from;
            let vote = runtime.block_on(write(&left, from, from, &mut acknowledged));
            vote.ok_or_else(|| failed("the log accepts no vote".to_owned()))?;
            check(&left.after_crash(Loss::Whole), &acknowledged).map_err(failed)?;
            let wrote = runtime.block_on(write(&left, from, from + 2, &mut acknowledged));
            wrote.ok_or_else(|| failed("the log accepts no entries".to_owned()))?;
            check(&left.after_crash(Loss::Whole), &acknowledged).map_err(failed)?;
        }
    }
    Ok(operations)
}

#[test]
fn acknowledged_entries_survive_a_power_failure_at_any_operation() {
    let operations = crash_everywhere(3).unwrap();
    // The workload has enough operations to be meaningful.
    assert!(operations > 100, "{operations}");
}

#[test]
fn the_check_detects_planted_bugs() {
    for bug in [
        PlantedBug::ReplyBeforeFsync,
        PlantedBug::TornTailKept,
        PlantedBug::RenameNotSynced,
    ] {
        plant(Some(bug));
        let found = crash_everywhere(3);
        plant(None);
        assert!(found.is_err(), "{bug:?} was not detected");
    }
}
