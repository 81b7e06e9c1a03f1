//! Opens a member's data directory, and recovers its identity and state from the log and snapshot.
//!
//! ```text
//! wal/   identity │ vote │ entries ──┐
//! snap/  state up to an entry ───────┴─► State: the snapshot, then the committed entries after it
//! ```

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use tokio::sync::{mpsc, watch};
use tracing::info;

use super::codec::{Durable, encode_prologue};
use super::force_new_cluster::force_new_cluster;
use super::identity::Identity;
use super::log::{
    LogContext, LogStore, MemoryLog, ReadError, Replay, SharedLog, SharedWriter, Write, Writer,
};
use super::log_location;
use super::snapshot;
use super::state_machine::{Current, DirLock, Shared, Snapshots, State};
use super::tasks::Tasks;
use super::types::SnapshotMeta;
use super::{EngineOptions, OpenError};
use crate::platform::Platform;
use crate::wal::disk::{Access, Disk, create_dirs};
use crate::wal::{DiskSpace, FrameLocation, Preallocation, Wal};

/// The identity, Raft log and store state that were recovered from the data directory at startup.
pub(super) struct Recovered {
    pub(super) identity: Identity,
    pub(super) log: LogStore,
    pub(super) shared_log: SharedLog,
    pub(super) writer: Writer,
    /// The queue from which `writer` receives log writes.
    pub(super) queue: mpsc::Receiver<Write>,
    pub(super) disk_space: DiskSpace,
    pub(super) state: State,
    pub(super) snapshot: Option<Current>,
}

/// The open data directory. A background task writes its log.
pub(super) struct Storage {
    pub(super) identity: Identity,
    pub(super) log: LogStore,
    pub(super) shared_log: SharedLog,
    pub(super) needed_log_bytes: Arc<AtomicU64>,
    pub(super) disk_space: DiskSpace,
    pub(super) shared: Arc<Shared>,
    pub(super) snapshots: Snapshots,
    pub(super) context: LogContext,
    pub(super) tasks: Tasks,
}

/// Recovers the store from the data directory, and starts the log writer. With
/// `--force-new-cluster`, also removes all other members from an existing cluster.
///
/// `new_identity` is the identity of a member that has no log yet.
pub(super) async fn open_storage(
    options: &EngineOptions,
    platform: &Platform,
    new_identity: Option<Identity>,
) -> Result<Storage, OpenError> {
    let context = LogContext::default();
    let Recovered {
        identity,
        mut log,
        shared_log,
        writer,
        queue,
        disk_space,
        state,
        snapshot,
    } = recover_on_blocking_thread(options, platform, new_identity, &context).await?;

    let snapshots = Snapshots {
        platform: platform.clone(),
        dir: snapshot_dir(&options.data_dir),
        cluster_id: identity.cluster_id,
        current: Arc::new(Mutex::new(snapshot)),
        dir_lock: DirLock::default(),
        newest: watch::Sender::new(0),
        counters: Arc::clone(&context.counters),
        stop: context.stop.clone(),
    };

    let needed_log_bytes = writer.needed_bytes();
    let tasks = Tasks::default();
    if let Some(writer) = spawn_writer(&tasks, platform, writer, queue, snapshots.dir_lock.clone())
    {
        log.enable_inline_writes(writer, identity.member_id, state.membership.membership());
    }

    let has_existing_log = new_identity.is_none();
    if options.cluster.force_new && has_existing_log {
        // An error from `--force-new-cluster` needs no cleanup here, because returning drops `log`,
        // which stops the log writer thread.
        force_new_cluster(
            &mut log,
            &shared_log,
            &state.membership,
            state.last_applied,
            options,
            identity,
        )
        .await?;
    }

    // A random session ID distinguishes this run's proposals from proposals made before a restart.
    let session_id = fastrand::u64(..);
    let shared = Shared::new(
        state,
        identity.member_id,
        session_id,
        options,
        &platform.clock,
        Arc::clone(&context.counters),
    );
    let shared = Arc::new(shared);
    Ok(Storage {
        identity,
        log,
        shared_log,
        needed_log_bytes,
        disk_space,
        shared,
        snapshots,
        context,
        tasks,
    })
}

/// Recovers the data directory on a blocking thread, so that disk I/O does not stall the runtime.
async fn recover_on_blocking_thread(
    options: &EngineOptions,
    platform: &Platform,
    new_identity: Option<Identity>,
    context: &LogContext,
) -> Result<Recovered, OpenError> {
    let options = options.clone();
    let disk = Arc::clone(&platform.disk);
    let preallocation = platform.preallocation;
    let context = context.clone();

    platform
        .blocking(move || recover(&options, new_identity, &disk, preallocation, &context))
        .await
        .map_err(|error| OpenError::Failed {
            reason: error.to_string(),
        })?
}

/// Runs the log writer on its own thread. Returns a handle with which other threads can write small
/// log entries directly, or `None` in a simulation test, which has no writer thread.
#[cfg_attr(
    not(test),
    expect(clippy::unnecessary_wraps, reason = "simulated members have no thread")
)]
fn spawn_writer(
    tasks: &Tasks,
    platform: &Platform,
    writer: Writer,
    queue: mpsc::Receiver<Write>,
    dir_lock: DirLock,
) -> Option<Arc<SharedWriter>> {
    const NAME: &str = "log writer";
    // Dropping the log releases its lock on the directory.
    let close = move |wal: Wal| dir_lock.release(|| drop(wal));
    #[cfg(test)]
    if let Some(host) = platform.simulated.clone() {
        tasks.spawn(NAME, async move {
            close(writer.run_simulated(queue, host).await);
        });
        return None;
    }
    let _ = platform;

    let writer = Arc::new(SharedWriter::new(writer));
    let background = Arc::clone(&writer);
    tasks.spawn_blocking(NAME, move || close(background.run(queue)));
    Some(writer)
}

fn snapshot_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("snap")
}

/// Locks the data directory, and rebuilds the Raft log and the store from it. If there is no log,
/// creates an empty log for `new_identity`. Performs blocking I/O.
pub(super) fn recover(
    options: &EngineOptions,
    new_identity: Option<Identity>,
    disk: &Arc<dyn Disk>,
    preallocation: Preallocation,
    context: &LogContext,
) -> Result<Recovered, OpenError> {
    let wal_dir = options.log_dir();
    let snapshot_dir = snapshot_dir(&options.data_dir);
    for dir in [&wal_dir, &snapshot_dir] {
        create_dirs(&**disk, dir).map_err(OpenError::io("create", dir))?;
    }

    // Only a new log needs a prologue (the initial record with the member's identity), because an
    // existing log already has one.
    let new_prologue = new_identity.map(|identity| encode_prologue(identity, &Durable::default()));
    let new_prologue = new_prologue.unwrap_or_default();

    // Opening the write-ahead log reads all of its records. Use them to rebuild the in-memory Raft
    // log.
    let mut replay = Replay::default();
    let mut visit = |location: &FrameLocation, payload: &[u8]| {
        replay.frame(location.number(), payload, Some(location));
    };
    let (wal, opened) = Wal::open_on(
        Arc::clone(disk),
        &wal_dir,
        options.wal,
        preallocation,
        &new_prologue,
        &mut visit,
    )?;
    log_location::save(&**disk, options)?;

    let replayed = replay.finish(opened.prologue.as_deref().unwrap_or(&new_prologue));
    let replayed = replayed.map_err(|error| OpenError::Log {
        path: wal_dir.clone(),
        source: error.into(),
    })?;
    let identity = replayed.identity;
    let (log, writer_state) = replayed.into_parts();

    // Rebuild the store from the newest snapshot and the committed log entries that follow it.
    let (mut state, snapshot) = read_snapshot(&**disk, &snapshot_dir, identity, &log)?;
    check_fit(&log, &state, &wal_dir, &snapshot_dir)?;
    apply_committed_entries(&log, &mut state).map_err(|error| OpenError::Log {
        path: wal_dir.clone(),
        source: error.into(),
    })?;
    info!(
        frames = opened.frames,
        torn_bytes = opened.torn_bytes,
        revision = state.store.revision(),
        "recovered the store from the data directory"
    );

    let (log, shared_log, queue) = LogStore::new(log);
    let disk_space = wal.disk_space();
    let writer = writer_state.writer(wal, shared_log.clone(), context.clone());
    Ok(Recovered {
        identity,
        log,
        shared_log,
        writer,
        queue,
        disk_space,
        state,
        snapshot,
    })
}

/// Applies the committed log entries that `state` does not include yet. Performs blocking I/O.
fn apply_committed_entries(log: &MemoryLog, state: &mut State) -> Result<(), ReadError> {
    let start_index = state
        .last_applied
        .map_or(0, |last| last.index.saturating_add(1));
    let end_index = log
        .committed
        .map_or(0, |committed| committed.index.saturating_add(1));
    for entry in log.read(start_index..end_index) {
        state.apply(&entry?, |_, _, _| {});
    }
    Ok(())
}

/// Loads the state from the newest snapshot, or returns an empty state if there is no snapshot.
/// Fails if the snapshot belongs to another cluster.
fn read_snapshot(
    disk: &dyn Disk,
    dir: &Path,
    identity: Identity,
    log: &MemoryLog,
) -> Result<(State, Option<Current>), OpenError> {
    snapshot::remove_unfinished(disk, dir)?;
    let Some(path) = snapshot::list(disk, dir)?.into_iter().next() else {
        return Ok((State::default(), None));
    };

    let file = disk
        .open(&path, Access::Read)
        .map_err(OpenError::io("open", &path))?;
    let loaded = snapshot::read(&path, &*file)?;
    // Reject a snapshot whose cluster ID differs from the log's. The exception is a log without a
    // Raft vote, which was just created because the original log was lost. `check_fit` reports that
    // loss, which is the more accurate error.
    if loaded.cluster_id != identity.cluster_id && log.vote.is_some() {
        return Err(OpenError::ForeignSnapshot {
            path,
            theirs: loaded.cluster_id,
            ours: identity.cluster_id,
        });
    }

    let meta = SnapshotMeta {
        last_log_id: loaded.state.last_applied,
        last_membership: loaded.state.membership.clone(),
    };
    Ok((loaded.state, Some(Current { meta, path, file })))
}

/// Total size of the files in a directory. Files that cannot be read count as empty.
pub(super) fn dir_bytes(disk: &dyn Disk, dir: &Path) -> u64 {
    let files = disk.list(dir).unwrap_or_default();
    files
        .iter()
        .filter_map(|path| disk.file_len(path).ok())
        .sum()
}

/// Detects a lost snapshot or Raft log: the snapshot must cover all entries that were purged from
/// the log, and must not be from a later term than the log.
fn check_fit(
    log: &MemoryLog,
    state: &State,
    wal_dir: &Path,
    snapshot_dir: &Path,
) -> Result<(), OpenError> {
    if log.purged.map(|purged| purged.index) > state.last_applied.map(|last| last.index) {
        let index = log.purged.map_or(0, |purged| purged.index);
        return Err(OpenError::SnapshotLost {
            path: snapshot_dir.to_owned(),
            index,
        });
    }

    // A member records a vote for a term before it applies entries from that term. A snapshot from
    // a later term than the recorded vote therefore means that log data was lost.
    let voted_term = log.vote.map(|vote| vote.leader_id().term);
    if state
        .last_applied
        .is_some_and(|last| Some(**last.committed_leader_id()) > voted_term)
    {
        return Err(OpenError::LogLost {
            path: wal_dir.to_owned(),
        });
    }
    Ok(())
}
