//! Preallocation of segments, so that no append waits until a file is filled with zeros.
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

use super::WalError;
use super::disk::{Access, Disk, DiskFile, is_full};

/// Bytes of zeros between two syncs of the background thread.
const PIECE_BYTES: u64 = 1 << 20;
/// Longest pause of the background thread after a sync.
const PAUSE: Duration = Duration::from_millis(20);
/// Time between two attempts on a full disk.
const RETRY: Duration = Duration::from_millis(200);
static ZEROS: [u8; 1 << 18] = [0; 1 << 18];

/// A file of zeros, ready to become a segment.
#[derive(Debug)]
pub(super) struct Ready {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) len: u64,
}

/// Reports whether the log has disk space for more.
#[derive(Clone, Debug, Default)]
pub struct DiskSpace(Arc<DiskSpaceState>);

#[derive(Debug, Default)]
struct DiskSpaceState {
    /// The last attempt to create a segment found no space.
    disk_is_full: AtomicBool,
    /// Bytes left in the active segment.
    left: AtomicU64,
    /// Bytes reserved for writes that were accepted earlier.
    reserve: AtomicU64,
}

impl DiskSpace {
    /// Whether new writes must be refused: the disk is full, and only the reserve is left for accepted
    /// writes.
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

/// Prepares segments.
#[derive(Debug)]
pub(super) struct Spares {
    shared: Arc<Shared>,
    /// `None`: segments are created only when an append needs one.
    helper: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Full length of a segment.
    len: u64,
    disk_space: DiskSpace,
    stop: AtomicBool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    raw: Vec<PathBuf>,
    /// Length of the requested segment.
    wanted: Option<u64>,
    ready: Option<Ready>,
    /// Why the last attempt failed.
    failed: Option<io::Error>,
}

impl Spares {
    /// Starts with the files `raw` and `ready` of an earlier run. `ahead` starts the background thread.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        dir: &Path,
        len: u64,
        disk_space: DiskSpace,
        ahead: bool,
        raw: Vec<PathBuf>,
        ready: Option<Ready>,
    ) -> Result<Self, WalError> {
        let state = Mutex::new(State {
            raw,
            wanted: None,
            ready,
            failed: None,
        });
        let (dir, stop, changed) = (dir.to_owned(), AtomicBool::new(false), Condvar::new());
        let shared = Arc::new(Shared {
            disk,
            dir,
            len,
            disk_space,
            stop,
            state,
            changed,
        });
        let helper = if ahead {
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
        if self.helper.is_some() && state.wanted != Some(len) {
            state.wanted = Some(len);
            self.shared.changed.notify_all();
        }
    }

    /// Returns a file of at least `len` zeros. Waits for the background thread if it is preparing one.
    ///
    /// # Errors
    /// [`WalError::NoRoom`]. Nothing is lost.
    pub(super) fn take(&self, len: u64) -> Result<Ready, WalError> {
        let Shared { dir, changed, .. } = &*self.shared;
        let mut state = self.shared.state();
        if let Some(ready) = state.ready.take_if(|ready| ready.len >= len) {
            state.wanted = None;
            return Ok(ready);
        }
        // Create it here if the background thread does not run, or prepares a shorter one.
        if self.helper.is_none()
            || state.ready.is_some()
            || state.wanted.is_none_or(|wanted| wanted < len)
        {
            let raw = if len == self.shared.len {
                state.raw.pop()
            } else {
                None
            };
            let path = raw.unwrap_or_else(|| name(dir));
            drop(state);
            return self
                .shared
                .make(&path, len, false)
                .map_err(|source| self.no_room(source));
        }
        loop {
            if let Some(ready) = state.ready.take() {
                state.wanted = None;
                return Ok(ready);
            }
            if let Some(error) = &state.failed {
                let error = io::Error::new(error.kind(), error.to_string());
                return Err(self.no_room(error));
            }
            state = changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn no_room(&self, source: io::Error) -> WalError {
        WalError::NoRoom {
            path: self.shared.dir.clone(),
            source,
        }
    }

    /// Creates a new file of `len` zeros.
    pub(super) fn make_new(&self, len: u64) -> Result<Ready, WalError> {
        let path = name(&self.shared.dir);
        self.shared
            .make(&path, len, false)
            .map_err(|source| self.no_room(source))
    }

    /// Number of files that wait to be used.
    pub(super) fn len(&self) -> usize {
        let state = self.shared.state();
        state.raw.len() + usize::from(state.ready.is_some())
    }

    /// Adds a released segment, once its old name is durably gone.
    pub(super) fn recycle(&self, path: PathBuf) {
        self.shared.state().raw.push(path);
        self.shared.changed.notify_all();
    }
}

impl Drop for Spares {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        {
            // The thread has either seen `stop`, or waits and is woken.
            let _state = self.shared.state();
            self.shared.changed.notify_all();
        }
        if let Some(helper) = self.helper.take() {
            // It returns nothing, and a panic has been reported.
            drop(helper.join());
        }
    }
}

/// A name that no file has, not even one of an earlier run.
fn name(dir: &Path) -> PathBuf {
    dir.join(format!("spare-new-{:016x}.wal", fastrand::u64(..)))
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps one requested file ready.
    fn run(&self) {
        let mut state = self.state();
        while !self.stop.load(Ordering::Relaxed) {
            let Some(len) = state.wanted.filter(|_| state.ready.is_none()) else {
                state = self
                    .changed
                    .wait(state)
                    .unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let raw = if len == self.len {
                state.raw.pop()
            } else {
                None
            };
            let path = raw.unwrap_or_else(|| name(&self.dir));
            drop(state);
            let made = self.make(&path, len, true);
            state = self.state();
            match made {
                Ok(ready) => {
                    state.ready = Some(ready);
                    state.failed = None;
                    self.changed.notify_all();
                }
                Err(error) => {
                    state.failed = Some(error);
                    self.changed.notify_all();
                    let waited = self.changed.wait_timeout(state, RETRY);
                    state = waited.unwrap_or_else(PoisonError::into_inner).0;
                }
            }
        }
    }

    /// Fills a file with zeros, new or existing.
    fn make(&self, path: &Path, len: u64, is_ahead: bool) -> io::Result<Ready> {
        let made = self.fill(path, len, is_ahead);
        self.disk_space.set_full(made.as_ref().is_err_and(is_full));
        // Free the space of an incomplete file.
        made.inspect_err(|_| drop(self.disk.remove(path)))
    }

    fn fill(&self, path: &Path, len: u64, is_ahead: bool) -> io::Result<Ready> {
        // Keep an existing file, because its blocks are allocated.
        let there = self.disk.open(path, Access::Change).ok();
        let there = there.filter(|file| file.len().is_ok_and(|there| there == len));
        let file = if let Some(file) = there {
            file
        } else {
            let file = self.disk.open(path, Access::Create)?;
            // Allocate first, so that a full disk is detected before anything is written.
            file.allocate(len)?;
            file
        };
        let mut at = 0;
        while at < len {
            let began = Instant::now();
            let end = len.min(at + PIECE_BYTES);
            fill_with_zeros(&*file, at, end)?;
            at = end;
            if is_ahead && at < len {
                if self.stop.load(Ordering::Relaxed) {
                    return Err(io::ErrorKind::Interrupted.into());
                }
                file.sync_data()?;
                // Leave half of the disk's time to the log, unless an append waits for this file.
                std::thread::sleep(began.elapsed().min(PAUSE));
            }
        }
        file.sync_all()?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let ready = self.dir.join(name.replacen("spare-", "ready-", 1));
        self.disk.rename(path, &ready)?;
        Ok(Ready {
            path: ready,
            file,
            len,
        })
    }
}

pub(super) fn fill_with_zeros(file: &dyn DiskFile, from: u64, to: u64) -> io::Result<()> {
    let mut at = from;
    while at < to {
        let len = usize::try_from(to - at)
            .unwrap_or(usize::MAX)
            .min(ZEROS.len());
        file.write_all_at(&ZEROS[..len], at)?;
        at += len as u64;
    }
    Ok(())
}
