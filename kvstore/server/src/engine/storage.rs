//! The data directory of a member: its identity, log, snapshot and the state that they add up to.
//!
//! ```text
//! wal/   identity │ vote │ entries ──┐
//! snap/  state up to an entry ───────┴─► State: the snapshot, then the committed entries behind it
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

/// Contents of the data directory.
pub(super) struct Recovered {
    pub(super) identity: Identity,
    pub(super) log: LogStore,
    pub(super) shared_log: SharedLog,
    pub(super) writer: Writer,
    /// Writes for `writer`.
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

/// Recovers the data directory, and starts the writer of the log.
///
/// `new_identity` is the identity of a member that has no log yet.
pub(super) async fn open_storage(
    options: &EngineOptions,
    platform: &Platform,
    new_identity: Option<Identity>,
) -> Result<Storage, OpenError> {
    let context = LogContext::default();
    let recovered = {
        let (options, platform_in, context) = (options.clone(), platform.clone(), context.clone());
        platform
            .blocking(move || {
                let Platform {
                    disk,
                    preallocation,
                    ..
                } = &platform_in;
                recover(&options, new_identity, disk, *preallocation, &context)
            })
            .await
    };
    let recovered = recovered.map_err(|error| OpenError::Failed {
        reason: error.to_string(),
    })??;
    let Recovered {
        identity,
        mut log,
        shared_log,
        writer,
        queue,
        disk_space,
        state,
        snapshot,
    } = recovered;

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
    if options.cluster.force_new && new_identity.is_none() {
        // If this fails, `log` is dropped, and its writer ends.
        let (membership, last_applied) = (&state.membership, state.last_applied);
        force_new_cluster(
            &mut log,
            &shared_log,
            membership,
            last_applied,
            options,
            identity,
        )
        .await?;
    }
    let shared = Shared::new(
        state,
        identity.member_id,
        fastrand::u64(..),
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

/// Runs the writer of the log in a thread of its own. Returns it for those who write small entries
/// themselves.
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

/// Reads the data directory and locks it. Creates a log for `new_identity` if there is none. Blocks.
pub(super) fn recover(
    options: &EngineOptions,
    new_identity: Option<Identity>,
    disk: &Arc<dyn Disk>,
    preallocation: Preallocation,
    context: &LogContext,
) -> Result<Recovered, OpenError> {
    let (wal_dir, snapshot_dir) = (options.log_dir(), snapshot_dir(&options.data_dir));
    for dir in [&wal_dir, &snapshot_dir] {
        create_dirs(&**disk, dir).map_err(OpenError::io("create", dir))?;
    }
    // An existing log has a prologue of its own.
    let new_prologue = new_identity.map(|identity| encode_prologue(identity, &Durable::default()));
    let new_prologue = new_prologue.unwrap_or_default();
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
    let (log, writer) = replayed.into_parts();

    let (mut state, snapshot) = read_snapshot(&**disk, &snapshot_dir, identity, &log)?;
    check_fit(&log, &state, &wal_dir, &snapshot_dir)?;
    let from = state
        .last_applied
        .map_or(0, |last| last.index.saturating_add(1));
    let upto = log
        .committed
        .map_or(0, |committed| committed.index.saturating_add(1));
    let unreadable = |error: ReadError| OpenError::Log {
        path: wal_dir.clone(),
        source: error.into(),
    };
    for entry in log.read(from..upto) {
        state.apply(&entry.map_err(unreadable)?, |_, _, _| {});
    }
    info!(
        frames = opened.frames,
        torn_bytes = opened.torn_bytes,
        revision = state.store.revision(),
        "recovered the store from the data directory"
    );
    let (log, shared_log, queue) = LogStore::new(log);
    let disk_space = wal.disk_space();
    let writer = writer.writer(wal, shared_log.clone(), context.clone());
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

/// Reads the newest snapshot, if there is one.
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
    // A log without a vote is new, so the old one is gone. `check_fit` reports that.
    if loaded.cluster_id != identity.cluster_id && log.vote.is_some() {
        let (ours, theirs) = (identity.cluster_id, loaded.cluster_id);
        return Err(OpenError::ForeignSnapshot { path, theirs, ours });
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

/// Checks that the log continues where the snapshot ends, or begins before.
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
    // A member votes in a term before it applies an entry of it.
    let voted = log.vote.map(|vote| vote.leader_id().term);
    if state
        .last_applied
        .is_some_and(|last| Some(**last.committed_leader_id()) > voted)
    {
        return Err(OpenError::LogLost {
            path: wal_dir.to_owned(),
        });
    }
    Ok(())
}
