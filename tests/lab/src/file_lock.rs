//! File locks. The kernel releases them when the process ends, also after a crash.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::error::{IoContext, LabError};

/// Time between two attempts. The kernel has no event for a released lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A locked file. Dropping this releases the lock.
#[derive(Debug)]
pub(crate) struct FileLock {
    _file: File,
}

impl FileLock {
    /// Locks a file, and creates it if it does not exist. Waits while another process has the lock.
    ///
    /// # Errors
    /// [`LabError::TimedOut`] if another process keeps the lock for longer than `timeout`.
    pub(crate) fn acquire(path: &Path, timeout: Duration) -> Result<Self, LabError> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(lock) =
                Self::try_create(path).context(|| format!("lock {}", path.display()))?
            {
                return Ok(lock);
            }
            if Instant::now() >= deadline {
                let what = format!(
                    "the lock {0}; `fuser {0}` shows which process has it",
                    path.display()
                );
                return Err(LabError::TimedOut {
                    what,
                    seconds: timeout.as_secs(),
                });
            }
            thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Locks a file, and creates it if it does not exist. Returns `None` if another process has the lock.
    pub(crate) fn try_create(path: &Path) -> io::Result<Option<Self>> {
        Self::try_lock(
            OpenOptions::new()
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)?,
        )
    }

    /// Locks an existing file. Returns `None` if another process has the lock.
    pub(crate) fn try_existing(path: &Path) -> io::Result<Option<Self>> {
        Self::try_lock(OpenOptions::new().write(true).open(path)?)
    }

    fn try_lock(file: File) -> io::Result<Option<Self>> {
        match file.try_lock() {
            Ok(()) => Ok(Some(Self { _file: file })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }
}
