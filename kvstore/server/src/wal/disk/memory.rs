//! A disk in memory for tests. It loses unsynced data in a crash, and fails on command.
//!
//! ```text
//! write ─► written ── sync ─► durable        name: pending ── sync of its directory ─► durable
//!             └─ crash ─► a seed decides for each sector whether the written or the durable content is left
//! ```
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::{Access, Disk, DiskFile, Lock};

/// The size of a disk sector in bytes. A disk writes each sector completely or not at all.
const SECTOR: usize = 512;

/// The failures and delays that a test injects into the simulated disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults {
    /// The number of the operation, counted from 1, that a power failure interrupts. All later operations
    /// fail, too.
    pub(crate) crash_at: Option<u64>,
    /// Makes only the n-th modifying disk operation fail, with the given error.
    pub(crate) fail_at: Option<(u64, io::ErrorKind)>,
    /// The maximum total size of all files in bytes.
    pub(crate) capacity: Option<u64>,
    /// An artificial delay that is added to each sync, to simulate a slow disk.
    pub(crate) sync_takes: Duration,
}

/// How much unsynced data is lost in a simulated crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The simulated crash discards all data that was not synced.
    Whole,
    /// Some unsynced sectors and file name changes survive. The random seed decides which.
    Part(u64),
}

/// A disk in memory. Clones share their content.
#[derive(Clone, Debug, Default)]
pub(crate) struct MemoryDisk(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    inodes: Vec<Inode>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    /// The changes to file names since the last sync of each directory, in order.
    pending: BTreeMap<PathBuf, Vec<Change>>,
    dirs: BTreeSet<PathBuf>,
    locks: BTreeSet<PathBuf>,
    faults: Faults,
    operations: u64,
}

#[derive(Clone, Debug, Default)]
struct Inode {
    written: Vec<u8>,
    durable: Vec<u8>,
}

#[derive(Clone, Debug)]
enum Change {
    Create(PathBuf, usize),
    Rename(PathBuf, PathBuf),
    Remove(PathBuf),
}

impl Change {
    fn apply(&self, names: &mut BTreeMap<PathBuf, usize>) {
        match self {
            Self::Create(path, inode) => drop(names.insert(path.clone(), *inode)),
            Self::Remove(path) => drop(names.remove(path)),
            Self::Rename(from, to) => {
                if let Some(inode) = names.remove(from) {
                    names.insert(to.clone(), inode);
                }
            }
        }
    }
}

impl State {
    /// Counts a modifying disk operation, and fails if the test has injected a fault for it.
    fn operation(&mut self) -> io::Result<()> {
        self.operations += 1;
        if self.faults.crash_at.is_some_and(|at| self.operations >= at) {
            return Err(io::Error::other("the power is gone"));
        }
        match self.faults.fail_at {
            Some((at, kind)) if at == self.operations => Err(kind.into()),
            _ => Ok(()),
        }
    }

    fn used(&self) -> u64 {
        self.names
            .values()
            .map(|inode| self.inodes[*inode].written.len() as u64)
            .sum()
    }

    fn resize(&mut self, inode: usize, len: u64) -> io::Result<()> {
        let len = usize::try_from(len).unwrap();
        let more = len.saturating_sub(self.inodes[inode].written.len()) as u64;
        if self
            .faults
            .capacity
            .is_some_and(|capacity| more > 0 && self.used() + more > capacity)
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.inodes[inode].written.resize(len, 0);
        Ok(())
    }

    fn change(&mut self, dir: &Path, change: Change) {
        change.apply(&mut self.names);
        self.pending.entry(dir.to_owned()).or_default().push(change);
    }
}

fn parent(path: &Path) -> PathBuf {
    path.parent().unwrap().to_owned()
}

impl MemoryDisk {
    pub(crate) fn new(faults: Faults) -> Self {
        let disk = Self::default();
        disk.state().faults = faults;
        disk
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how many modifying disk operations were attempted, including those that failed.
    pub(crate) fn operations(&self) -> u64 {
        self.state().operations
    }

    /// Sets the total size in bytes that all files may have.
    pub(crate) fn set_capacity(&self, capacity: Option<u64>) {
        self.state().faults.capacity = capacity;
    }

    /// Simulates a power failure: from now on, every operation that modifies the disk fails.
    pub(crate) fn power_off(&self) {
        self.state().faults.crash_at = Some(0);
    }

    /// Returns a copy of the disk as it would be after the process is killed. Unlike in a power
    /// failure, unsynced writes survive.
    pub(crate) fn after_kill(&self) -> Self {
        let state = self.state();
        let inodes = state.inodes.clone();
        let names = state.names.clone();
        let dirs = state.dirs.clone();
        let durable_names = state.durable_names.clone();
        let pending = state.pending.clone();
        let left = State {
            inodes,
            names,
            durable_names,
            pending,
            dirs,
            ..State::default()
        };
        Self(Arc::new(Mutex::new(left)))
    }

    /// A copy of the disk after a power failure.
    pub(crate) fn after_crash(&self, loss: Loss) -> Self {
        let state = self.state();
        let mut rng = match loss {
            Loss::Whole => None,
            Loss::Part(seed) => Some(fastrand::Rng::with_seed(seed)),
        };
        let mut change_survives = || rng.as_mut().is_some_and(fastrand::Rng::bool);

        // Simulate what a crash leaves of each file. Start from its synced content, and decide
        // separately whether an unsynced resize and each unsynced sector have reached the disk.
        let mut inodes = Vec::new();
        for Inode { written, durable } in &state.inodes {
            let mut content = durable.clone();
            if change_survives() {
                content.resize(written.len(), 0);
            }
            let len = content.len().min(written.len());
            for from in (0..len).step_by(SECTOR) {
                let to = (from + SECTOR).min(len);
                if content[from..to] != written[from..to] && change_survives() {
                    content[from..to].copy_from_slice(&written[from..to]);
                }
            }
            inodes.push(Inode {
                written: content.clone(),
                durable: content,
            });
        }

        let mut names = state.durable_names.clone();
        for changes in state.pending.values() {
            // Changes to file names reach the disk in the order in which they were made.
            for change in changes {
                if !change_survives() {
                    break;
                }
                change.apply(&mut names);
            }
        }

        let dirs = state.dirs.clone();
        let state_after_crash = State {
            inodes,
            durable_names: names.clone(),
            names,
            dirs,
            ..State::default()
        };
        Self(Arc::new(Mutex::new(state_after_crash)))
    }
}

#[derive(Debug)]
struct MemoryFile {
    disk: MemoryDisk,
    inode: usize,
    writable: bool,
}

#[derive(Debug)]
struct MemoryLock(MemoryDisk, PathBuf);

impl Lock for MemoryLock {}

impl Drop for MemoryLock {
    fn drop(&mut self) {
        self.0.state().locks.remove(&self.1);
    }
}

impl Disk for MemoryDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.operation()?;
        // Simulated crashes never lose directories, because the store creates them before it
        // acknowledges any write.
        state.dirs.insert(dir.to_owned());
        Ok(())
    }

    fn is_dir(&self, dir: &Path) -> bool {
        self.state().dirs.contains(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.state();
        Ok(state
            .names
            .keys()
            .filter(|path| path.parent() == Some(dir))
            .cloned()
            .collect())
    }

    fn file_len(&self, path: &Path) -> io::Result<u64> {
        let state = self.state();
        let inode = *state.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(state.inodes[inode].written.len() as u64)
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state();
        let there = state.names.get(path).copied();
        let inode = match (there, access) {
            (Some(inode), Access::Create) => {
                state.operation()?;
                state.inodes[inode].written.clear();
                inode
            }
            (Some(inode), _) => inode,
            (None, Access::Create) => {
                state.operation()?;
                state.inodes.push(Inode::default());
                let inode = state.inodes.len() - 1;
                state.change(&parent(path), Change::Create(path.to_owned(), inode));
                inode
            }
            (None, _) => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(Arc::new(MemoryFile {
            disk: self.clone(),
            inode,
            writable: access != Access::Read,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.operation()?;
        if !state.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change(
            &parent(from),
            Change::Rename(from.to_owned(), to.to_owned()),
        );
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.operation()?;
        if !state.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change(&parent(path), Change::Remove(path.to_owned()));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state();
        state.operation()?;
        let changes = state.pending.remove(dir).unwrap_or_default();
        for change in changes {
            change.apply(&mut state.durable_names);
        }
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        let mut state = self.state();
        if !state.locks.insert(path.to_owned()) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(Box::new(MemoryLock(self.clone(), path.to_owned())))
    }
}

impl DiskFile for MemoryFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk.state().inodes[self.inode].written.len() as u64)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.disk.state();
        let written = &state.inodes[self.inode].written;
        let from = usize::try_from(offset).unwrap().min(written.len());
        let read = bytes.len().min(written.len() - from);
        bytes[..read].copy_from_slice(&written[from..from + read]);
        Ok(read)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        assert!(
            self.writable,
            "a file opened for reading must not be written"
        );
        let mut state = self.disk.state();
        let outcome = state.operation();
        // A failed write to a real disk may still change some sectors. To simulate that, overwrite
        // existing data even if the test makes this write fail. `after_crash` randomly decides
        // which sectors persist.
        let from = usize::try_from(offset).unwrap();
        let to = usize::try_from(offset).unwrap() + bytes.len();
        if to > state.inodes[self.inode].written.len() {
            outcome?;
            state.resize(self.inode, to as u64)?;
            state.inodes[self.inode].written[from..to].copy_from_slice(bytes);
            return Ok(());
        }
        state.inodes[self.inode].written[from..to].copy_from_slice(bytes);
        outcome
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.operation()?;
        state.resize(self.inode, len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        let mut state = self.disk.state();
        state.operation()?;
        let len = len.max(state.inodes[self.inode].written.len() as u64);
        state.resize(self.inode, len)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state();
        state.operation()?;
        let takes = state.faults.sync_takes;
        let inode = &mut state.inodes[self.inode];
        inode.durable.clone_from(&inode.written);
        drop(state);
        if !takes.is_zero() {
            std::thread::sleep(takes);
        }
        Ok(())
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }
}
