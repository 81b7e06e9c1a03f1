//! Preallocates write-ahead log segments, so that appends need not wait for a file to be zeroed.
//!
//! ```text
//! released segment ─► raw ─┐
//!                          ├─► zeros, sync ─► ready-….wal ─► the next segment
//! new file ────────────────┘   (background thread)
//! ```
//!
//! Invariants:
//! - A file named `ready-…` has its full length, and its zeros are durable. A file named `spare-…` may hold
//!   anything.
//! - The next segment is prepared once half of the active one is used. It is written in small pieces with
//!   pauses, because a sync of the log also has to write the dirty pages of this file.
//! - A full disk causes errors only here: segments in use have all their blocks. So nothing is lost, and the
//!   thread tries again until there is space.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::disk::{Access, Disk, DiskFile, is_full};
use super::{Preallocation, WalError};

/// The number of zero bytes written between two syncs while a log segment is preallocated.
const PIECE_BYTES: u64 = 1 << 20;
/// The longest pause between two chunks while a new log segment is filled with zeros. The pauses
/// leave the disk free for log writes.
const PAUSE: Duration = Duration::from_millis(20);
/// The time between two attempts to preallocate a log segment while the disk is full.
const RETRY: Duration = Duration::from_millis(200);
static ZEROS: [u8; 1 << 18] = [0; 1 << 18];

/// A zero-filled file that is ready to become a write-ahead log segment.
#[derive(Debug)]
pub(super) struct Ready {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) len: u64,
}

/// The files that an earlier run left in the write-ahead log's directory, and that can be reused as
/// log segments.
pub(super) struct SpareFiles {
    pub(super) ready: Option<Ready>,
    /// Spare files that must be overwritten with zeros before they become log segments.
    pub(super) raw: Vec<PathBuf>,
}

/// Reports whether the log has disk space for more writes.
#[derive(Clone, Debug, Default)]
pub struct DiskSpace(Arc<DiskSpaceState>);

#[derive(Debug, Default)]
struct DiskSpaceState {
    /// Whether the last attempt to create a log segment failed because the disk was full.
    disk_is_full: AtomicBool,
    /// The number of bytes that are still free in the active log segment.
    left: AtomicU64,
    /// How many bytes of the active log segment are set aside when the disk is full, so that writes
    /// that were already accepted can still complete.
    reserve: AtomicU64,
}

impl DiskSpace {
    /// Whether new writes must be refused. This is the case if the disk is full, and the space left
    /// in the active log segment is reserved for writes that were already accepted.
    pub fn is_low(&self) -> bool {
        let DiskSpaceState {
            disk_is_full,
            left,
            reserve,
        } = &*self.0;
        disk_is_full.load(Ordering::Relaxed)
            && left.load(Ordering::Relaxed) < reserve.load(Ordering::Relaxed)
    }

    pub(super) fn set_reserve(&self, bytes: u64) {
        self.0.reserve.store(bytes, Ordering::Relaxed);
    }

    pub(super) fn set_left(&self, bytes: u64) {
        self.0.left.store(bytes, Ordering::Relaxed);
    }

    fn set_full(&self, is_full: bool) {
        self.0.disk_is_full.store(is_full, Ordering::Relaxed);
    }
}

/// Preallocates segment files and recycles released segments.
#[derive(Debug)]
pub(super) struct Spares {
    shared: Arc<Shared>,
    /// The preallocation thread, or `None` if segments are created only when an append needs them.
    helper: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The size in bytes of a full-size write-ahead log segment.
    len: u64,
    disk_space: DiskSpace,
    stop: AtomicBool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Spare files that must be overwritten with zeros before they become log segments.
    raw: Vec<PathBuf>,
    /// The length in bytes of the log segment that the background thread was asked to preallocate.
    requested_len: Option<u64>,
    ready: Option<Ready>,
    /// The error from the last attempt to preallocate a log segment.
    last_error: Option<io::Error>,
}

impl Spares {
    /// Creates the pool of spare log segment files from the files that an earlier run left behind.
    /// Starts a thread to prepare segments if background preallocation is enabled.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        len: u64,
        disk_space: DiskSpace,
        preallocation: Preallocation,
        files: SpareFiles,
    ) -> Result<Self, WalError> {
        let SpareFiles { ready, raw } = files;
        let state = Mutex::new(State {
            raw,
            requested_len: None,
            ready,
            last_error: None,
        });
        let shared = Arc::new(Shared {
            disk,
            dir: dir.to_owned(),
            len,
            disk_space,
            stop: AtomicBool::new(false),
            state,
            changed: Condvar::new(),
        });

        let helper = if preallocation == Preallocation::Background {
            let shared = Arc::clone(&shared);
            let thread = std::thread::Builder::new().name("log segments".to_owned());
            let helper = thread.spawn(move || shared.run());
            Some(helper.map_err(WalError::io("start a thread for", Path::new("the log")))?)
        } else {
            None
        };
        Ok(Self { shared, helper })
    }

    /// Requests that the background thread prepares a segment of `len` bytes.
    pub(super) fn want(&self, len: u64) {
        let mut state = self.shared.state();
        if self.helper.is_some() && state.requested_len != Some(len) {
            state.requested_len = Some(len);
            self.shared.changed.notify_all();
        }
    }

    /// Returns a zero-filled file of at least `len` bytes for the next log segment. Waits for the
    /// background thread if that thread is already preparing such a file.
    ///
    /// # Errors
    /// [`WalError::NoRoom`] if the file cannot be created. No data is lost.
    pub(super) fn take(&self, len: u64) -> Result<Ready, WalError> {
        let mut state = self.shared.state();
        loop {
            if let Some(ready) = state.ready.take_if(|ready| ready.len >= len) {
                state.requested_len = None;
                return Ok(ready);
            }

            // The preallocated file, if any, is too short for this log segment. Segments only grow
            // until they reach the full size, so a file below that size would never be used. Delete
            // such a file.
            let full_segment_len = self.shared.len;
            if let Some(outgrown) = state.ready.take_if(|ready| ready.len < full_segment_len) {
                // Ignore errors, because leftover files are deleted when the write-ahead log is
                // next opened.
                drop(self.shared.disk.remove(&outgrown.path));
                state.requested_len = None;
            }

            // Create the log segment on this thread, unless the preallocation thread is working on
            // a file that is long enough. That thread does no work while a finished file is still
            // unused.
            let has_background_thread = self.helper.is_some();
            let is_being_prepared = has_background_thread
                && state.ready.is_none()
                && state
                    .requested_len
                    .is_some_and(|requested_len| requested_len >= len);
            if !is_being_prepared {
                let path = self.shared.next_path(&mut state, len);
                drop(state);
                return self
                    .shared
                    .make(&path, len, Preallocation::OnDemand)
                    .map_err(|source| self.no_room(source));
            }

            // Wait until the background thread has finished the file or has reported an error.
            if let Some(error) = &state.last_error {
                let error = io::Error::new(error.kind(), error.to_string());
                return Err(self.no_room(error));
            }
            state = self
                .shared
                .changed
                .wait(state)
                .unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn no_room(&self, source: io::Error) -> WalError {
        WalError::NoRoom {
            path: self.shared.dir.clone(),
            source,
        }
    }

    /// Creates a new zero-filled file of `len` bytes for a log segment, on the calling thread.
    pub(super) fn make_new(&self, len: u64) -> Result<Ready, WalError> {
        let path = new_spare_path(&self.shared.dir);
        self.shared
            .make(&path, len, Preallocation::OnDemand)
            .map_err(|source| self.no_room(source))
    }

    /// Returns the number of spare files that are available for future log segments.
    pub(super) fn len(&self) -> usize {
        let state = self.shared.state();
        state.raw.len() + usize::from(state.ready.is_some())
    }

    /// Makes the file of an obsolete log segment available for reuse. The caller must already have
    /// renamed the file to `path`, and synced the rename to disk.
    pub(super) fn recycle(&self, path: PathBuf) {
        self.shared.state().raw.push(path);
        self.shared.changed.notify_all();
    }
}

impl Drop for Spares {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        {
            // Notify under the lock, so that the preallocation thread either sees the stop flag or
            // is already waiting for the notification.
            let _state = self.shared.state();
            self.shared.changed.notify_all();
        }
        if let Some(helper) = self.helper.take() {
            // Ignore the join result. A panic in the preallocation thread has already been
            // reported.
            drop(helper.join());
        }
    }
}

/// Returns a path for a new spare file. The name is random, so it differs from files of earlier
/// runs.
fn new_spare_path(dir: &Path) -> PathBuf {
    dir.join(format!("spare-new-{:016x}.wal", fastrand::u64(..)))
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the path at which to prepare a file of `len` bytes. A full-length file reuses a
    /// released segment if there is one.
    fn next_path(&self, state: &mut State, len: u64) -> PathBuf {
        if len == self.len
            && let Some(path) = state.raw.pop()
        {
            return path;
        }
        new_spare_path(&self.dir)
    }

    /// Runs the preallocation thread, which prepares a zero-filled file whenever a log segment is
    /// requested and no file is ready. A failed attempt is retried after [`RETRY`].
    fn run(&self) {
        let mut state = self.state();
        while !self.stop.load(Ordering::Relaxed) {
            let len_to_prepare = if state.ready.is_none() {
                state.requested_len
            } else {
                None
            };
            let Some(len) = len_to_prepare else {
                state = self
                    .changed
                    .wait(state)
                    .unwrap_or_else(PoisonError::into_inner);
                continue;
            };

            // Release the lock while the file is being filled, so that log appends are not blocked.
            let path = self.next_path(&mut state, len);
            drop(state);

            let result = self.make(&path, len, Preallocation::Background);
            state = self.state();
            match result {
                Ok(ready) => {
                    state.ready = Some(ready);
                    state.last_error = None;
                    self.changed.notify_all();
                }
                Err(error) => {
                    state.last_error = Some(error);
                    self.changed.notify_all();
                    let waited = self.changed.wait_timeout(state, RETRY);
                    state = waited.unwrap_or_else(PoisonError::into_inner).0;
                }
            }
        }
    }

    /// Fills a new or existing file with zeros, and records whether the disk is full.
    fn make(&self, path: &Path, len: u64, preallocation: Preallocation) -> io::Result<Ready> {
        let result = self.fill(path, len, preallocation);
        self.disk_space
            .set_full(result.as_ref().is_err_and(is_full));
        // If preallocation failed, delete the incomplete file to free its disk space.
        result.inspect_err(|_| drop(self.disk.remove(path)))
    }

    /// Opens the spare file at `path`, or creates it, with disk blocks allocated for `len` bytes.
    fn open_allocated(&self, path: &Path, len: u64) -> io::Result<Arc<dyn DiskFile>> {
        // Reuse an existing file of the right length, because its blocks are already allocated.
        let existing_file = self.disk.open(path, Access::Change).ok();
        let reusable_file =
            existing_file.filter(|file| file.len().is_ok_and(|file_len| file_len == len));
        if let Some(file) = reusable_file {
            return Ok(file);
        }

        let file = self.disk.open(path, Access::Create)?;
        // Allocate the file's blocks first, so that a full disk is detected before anything is
        // written.
        file.allocate(len)?;
        Ok(file)
    }

    /// Writes `len` zeros to the spare file at `path`, syncs it, and renames it to `ready-…`.
    ///
    /// Background preallocation syncs and pauses after each chunk, and aborts if the log is closed.
    fn fill(&self, path: &Path, len: u64, preallocation: Preallocation) -> io::Result<Ready> {
        let file = self.open_allocated(path, len)?;

        let mut offset = 0;
        while offset < len {
            let piece_start = Instant::now();
            let end = len.min(offset + PIECE_BYTES);
            fill_with_zeros(&*file, offset, end)?;
            offset = end;

            if preallocation == Preallocation::Background && offset < len {
                if self.stop.load(Ordering::Relaxed) {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                file.sync_data()?;
                // Pause for as long as writing the last chunk of zeros took, up to `PAUSE`, to
                // leave half of the disk's time for log writes.
                std::thread::sleep(piece_start.elapsed().min(PAUSE));
            }
        }
        file.sync_all()?;

        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let ready_path = self.dir.join(name.replacen("spare-", "ready-", 1));
        self.disk.rename(path, &ready_path)?;
        Ok(Ready {
            path: ready_path,
            file,
            len,
        })
    }
}

pub(super) fn fill_with_zeros(file: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
    let mut offset = from;
    while offset < to {
        let len = usize::try_from(to - offset)
            .unwrap_or(usize::MAX)
            .min(ZEROS.len());
        file.write_all_at(&ZEROS[..len], offset)?;
        offset += len as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::disk::memory::MemoryDisk;

    #[test]
    fn short_ready_file_is_discarded_unless_it_has_the_full_size() {
        const FULL_LEN: u64 = 8192;

        for (ready_len, is_kept) in [(FULL_LEN / 2, false), (FULL_LEN, true)] {
            let files = SpareFiles {
                ready: None,
                raw: Vec::new(),
            };
            let spares = Spares::new(
                Arc::new(MemoryDisk::default()),
                Path::new("/"),
                FULL_LEN,
                DiskSpace::default(),
                Preallocation::OnDemand,
                files,
            )
            .unwrap();
            let ready = spares.make_new(ready_len).unwrap();
            let path = ready.path.clone();
            spares.shared.state().ready = Some(ready);

            assert_eq!(spares.take(2 * FULL_LEN).unwrap().len, 2 * FULL_LEN);

            assert_eq!(spares.len(), usize::from(is_kept), "{ready_len}");
            assert_eq!(
                spares.shared.disk.open(&path, Access::Read).is_ok(),
                is_kept
            );
        }
    }
}
