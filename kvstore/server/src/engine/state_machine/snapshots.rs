//! Tracks a member's current snapshot, and writes new snapshots.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use openraft::storage::RaftSnapshotBuilder;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::State;
use crate::engine::counters::Counters;
use crate::engine::snapshot::{self, SnapshotError, SnapshotFile};
use crate::engine::types::{Snapshot, SnapshotMeta, TypeConfig};
use crate::platform::Platform;
use crate::wal::disk::{Access, DiskFile};

/// The time between two attempts to write a snapshot while the disk is full.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A complete snapshot and its open file.
#[derive(Clone, Debug)]
pub(in crate::engine) struct Current {
    pub(in crate::engine) meta: SnapshotMeta,
    pub(in crate::engine) path: PathBuf,
    pub(in crate::engine) file: Arc<dyn DiskFile>,
}

impl From<Current> for Snapshot {
    fn from(Current { meta, path, file }: Current) -> Self {
        Self {
            meta,
            snapshot: SnapshotFile {
                path,
                file,
                state: None,
            },
        }
    }
}

/// Reads and writes the snapshots of a member.
#[derive(Clone, Debug)]
pub(in crate::engine) struct Snapshots {
    pub(in crate::engine) platform: Platform,
    pub(in crate::engine) dir: PathBuf,
    pub(in crate::engine) cluster_id: u64,
    /// The current snapshot. Its file is kept open, because a newer snapshot may unlink it at any
    /// time.
    pub(in crate::engine) current: Arc<Mutex<Option<Current>>>,
    pub(in crate::engine) dir_lock: DirLock,
    /// Index of the last entry in the newest snapshot.
    pub(in crate::engine) newest: watch::Sender<u64>,
    pub(in crate::engine) counters: Arc<Counters>,
    pub(in crate::engine) stop: CancellationToken,
}

/// Serializes changes to the data directory, and refuses them once the directory has been released
/// for use by another engine or process.
#[derive(Clone, Debug, Default)]
pub(in crate::engine) struct DirLock(Arc<Mutex<Released>>);

#[derive(Debug, Default)]
struct Released(bool);

impl DirLock {
    /// Gives up the data directory so that another engine or process can use it. Waits for any
    /// change in progress, forbids further changes, and then runs the `release` callback.
    pub(in crate::engine) fn release(&self, release: impl FnOnce()) {
        // Lock poisoning is ignored, because a thread that panicked no longer changes the data
        // directory.
        let mut released = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        released.0 = true;
        release();
    }

    /// Runs `change` on the data directory, unless the directory lock has been released. Changes
    /// run one at a time.
    fn change<T>(&self, change: impl FnOnce() -> Result<T, SnapshotError>) -> io::Result<T> {
        let released = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if released.0 {
            return Err(io::Error::other("the store is stopped"));
        }
        change().map_err(io::Error::other)
    }
}

impl Snapshots {
    pub(super) fn current(&self) -> MutexGuard<'_, Option<Current>> {
        self.current.lock().expect("nothing that holds it panics")
    }

    /// Returns the size of the current snapshot file in bytes, or 0 if there is no readable snapshot.
    pub(in crate::engine) fn bytes(&self) -> u64 {
        let file = self
            .current()
            .as_ref()
            .map(|current| Arc::clone(&current.file));
        file.and_then(|file| file.len().ok()).unwrap_or(0)
    }

    /// Makes `snapshot` the current snapshot, unless the current snapshot is newer.
    pub(super) fn replace(&self, snapshot: Current) {
        let mut current = self.current();
        if current
            .as_ref()
            .is_none_or(|older| older.meta.last_log_id <= snapshot.meta.last_log_id)
        {
            let index = snapshot.meta.last_log_id.map_or(0, |last| last.index);
            *current = Some(snapshot);
            self.newest.send_replace(index);
        }
    }

    /// Runs `change`, which modifies snapshot files, on a blocking thread under the directory lock.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        change: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
    ) -> io::Result<T> {
        let dir_lock = self.dir_lock.clone();
        self.platform
            .blocking(move || dir_lock.change(change))
            .await?
    }
}

/// Writes a copy of the Raft state machine to a snapshot file.
#[derive(Debug)]
pub(in crate::engine) struct SnapshotBuilder {
    pub(super) state: Arc<State>,
    pub(super) snapshots: Snapshots,
}

impl SnapshotBuilder {
    async fn write(&self, meta: SnapshotMeta) -> io::Result<Current> {
        let Snapshots {
            platform,
            dir,
            cluster_id,
            counters,
            ..
        } = self.snapshots.clone();
        let state = Arc::clone(&self.state);
        let write = move || {
            let start_time = Instant::now();
            let path = snapshot::write(&*platform.disk, &dir, cluster_id, &meta, &state)?;
            counters.snapshots.observe(start_time.elapsed());
            let file = platform
                .disk
                .open(&path, Access::Read)
                .map_err(SnapshotError::io("open", &path))?;
            Ok(Current { meta, path, file })
        };
        self.snapshots.blocking(write).await
    }
}

/// Whether a snapshot failed because the disk is full.
fn is_disk_full(error: &io::Error) -> bool {
    let error = error
        .get_ref()
        .and_then(|error| error.downcast_ref::<SnapshotError>());
    error.is_some_and(SnapshotError::is_full)
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = self.state.meta();
        let written = loop {
            match self.write(meta.clone()).await {
                // It is safe to wait for disk space, because the log keeps its entries until a
                // snapshot covers them.
                Err(error) if is_disk_full(&error) => {
                    warn!(%error, "the disk is full: the snapshot waits for free space");
                    self.snapshots.counters.snapshots_failed.add(1);
                    tokio::select! {
                        biased;
                        () = self.snapshots.stop.cancelled() => return Err(error),
                        () = sleep(RETRY_INTERVAL) => {}
                    }
                }
                outcome => break outcome?,
            }
        };

        self.snapshots.replace(written.clone());
        Ok(written.into())
    }
}
