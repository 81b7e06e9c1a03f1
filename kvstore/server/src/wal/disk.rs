//! A file system abstraction for the write-ahead log and snapshots, which tests can replace.
//!
//! ```text
//! Wal, snapshots, backups ─► Disk ─► RealDisk: the operating system's files
//!                                └─► MemoryDisk (tests): loses unsynced data, crashes and fails on command
//! ```
//!
//! Invariants:
//! - Data is durable once its file is synced. A file name is durable once its directory is synced.
//! - All files are readable by their owner only.

#[cfg(any(test, fuzzing))]
#[cfg_attr(fuzzing, expect(dead_code, reason = "only tests simulate crashes"))]
pub(crate) mod memory;

use std::fmt::Debug;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Opens an existing file for reading.
    Read,
    /// Opens an existing file for reading and writing, and keeps its content.
    Change,
    /// Creates or truncates a file, and opens it for reading and writing.
    Create,
}

/// The file system operations that the write-ahead log and snapshots need.
#[expect(
    clippy::missing_errors_doc,
    reason = "all methods return the errors of the operating system"
)]
pub trait Disk: Debug + Send + Sync {
    /// Creates a directory. Its parent must exist.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    fn is_dir(&self, dir: &Path) -> bool;

    /// Paths of all files in a directory, sorted.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Length of a file in bytes.
    fn file_len(&self, path: &Path) -> io::Result<u64>;

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file. Replaces the target if it exists.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Syncs a directory, which makes the file names in it durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Locks a file until the returned lock is dropped.
    ///
    /// Fails with [`io::ErrorKind::WouldBlock`] if another process has locked it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>>;
}

/// A file lock that is released when it is dropped.
pub trait Lock: Debug + Send + Sync {}

/// An open file.
#[expect(
    clippy::missing_errors_doc,
    reason = "all methods return the errors of the operating system"
)]
#[expect(clippy::len_without_is_empty, reason = "no caller needs `is_empty`")]
pub trait DiskFile: Debug + Send + Sync {
    /// Returns the length of the file in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Reads from the file at `offset`. Returns the number of bytes read, or 0 at the end of the
    /// file.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all bytes at an offset. After an error the content of that range is unknown.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Allocates disk blocks for the first `len` bytes, if the file system supports it.
    ///
    /// Fails with an error that [`is_full`] recognizes if there is no space.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Makes written data durable, and the file's length if that is needed to read it.
    ///
    /// After an error the state of the disk is unknown, and a later sync does not report it again.
    fn sync_data(&self) -> io::Result<()>;

    /// Makes data and metadata of the file durable, but not its name.
    fn sync_all(&self) -> io::Result<()>;
}

/// Whether an error means that the disk or the quota is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Creates a directory and its missing parents durably.
pub(crate) fn create_dirs(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    if disk.is_dir(dir) {
        return Ok(());
    }
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    if let Some(parent) = parent {
        create_dirs(disk, parent)?;
    }
    disk.create_dir(dir)?;
    disk.sync_dir(parent.unwrap_or(Path::new(".")))
}

/// Reads a whole file.
pub(crate) fn read_all(file: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let len = usize::try_from(file.len()?).map_err(io::Error::other)?;
    let mut bytes = vec![0; len];
    let filled = fill(file, &mut bytes, 0)?;
    bytes.truncate(filled);
    Ok(bytes)
}

/// Reads exactly `bytes.len()` bytes from the file, starting at `offset`.
///
/// # Errors
/// Returns [`io::ErrorKind::UnexpectedEof`] if the file ends too early, or any other I/O error.
pub(crate) fn read_exact_at(file: &dyn DiskFile, bytes: &mut [u8], offset: u64) -> io::Result<()> {
    if fill(file, bytes, offset)? < bytes.len() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

/// Reads from a file until `bytes` is full or the file ends. Returns the number of bytes read.
fn fill(file: &dyn DiskFile, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < bytes.len() {
        match file.read_at(&mut bytes[filled..], offset + filled as u64)? {
            0 => break,
            read => filled += read,
        }
    }
    Ok(filled)
}

/// Reads a file from the beginning, as an [`io::Read`].
#[derive(Debug)]
pub(crate) struct Reader<'a> {
    file: &'a dyn DiskFile,
    offset: u64,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(file: &'a dyn DiskFile) -> Self {
        Self { file, offset: 0 }
    }
}

impl io::Read for Reader<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(bytes, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

/// A [`Disk`] that uses the operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

#[derive(Debug)]
pub struct RealFile(pub File);

#[derive(Debug)]
struct RealLock {
    _held: File,
}

impl Lock for RealLock {}

impl Disk for RealDisk {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(dir)
    }

    fn is_dir(&self, dir: &Path) -> bool {
        dir.is_dir()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = fs::read_dir(dir)?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()?;
        paths.sort_unstable();
        Ok(paths)
    }

    fn file_len(&self, path: &Path) -> io::Result<u64> {
        Ok(fs::metadata(path)?.len())
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).mode(0o600);
        match access {
            Access::Read => {}
            Access::Change => drop(options.write(true)),
            Access::Create => drop(options.write(true).create(true).truncate(true)),
        }
        Ok(Arc::new(RealFile(options.open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Lock>> {
        let mut options = OpenOptions::new();
        let file = options
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(RealLock { _held: file })),
            Err(TryLockError::WouldBlock) => Err(io::ErrorKind::WouldBlock.into()),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        loop {
            match FileExt::read_at(&self.0, bytes, offset) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                outcome => return outcome,
            }
        }
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        FileExt::write_all_at(&self.0, bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        match fallocate(&self.0, FallocateFlags::empty(), 0, len) {
            // Skip preallocation on file systems that do not support `fallocate`.
            Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.0.sync_all()
    }
}
