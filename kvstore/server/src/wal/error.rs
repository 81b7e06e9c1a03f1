//! Errors of the write-ahead log.

use std::io;
use std::path::{Path, PathBuf};

/// The reason why the write-ahead log cannot be opened or appended to.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// Log data that was acknowledged as durable cannot be read.
    #[error(
        "{path} is damaged at byte {offset}: remove this member and add it again, so that it copies the data of the other members, or restore its data directory from a backup"
    )]
    Damaged { path: PathBuf, offset: u64 },
    /// A segment is missing from the middle of the log.
    #[error(
        "{path} is missing: put it back, or remove this member and add it again, so that it copies the data of the other members"
    )]
    Missing { path: PathBuf },
    /// The log segment was written by a newer version of this program.
    #[error(
        "{path} has format {format}, but this version reads up to {known}: use the version that wrote it"
    )]
    UnknownFormat {
        path: PathBuf,
        format: u32,
        known: u32,
    },
    #[error("{path} is in use by another process: stop that process first")]
    InUse { path: PathBuf },
    /// No new log segment file can be created, for example because the disk is full. No data is
    /// lost.
    #[error(
        "no space for the next segment of the log in {path}: free disk space, and writes continue"
    )]
    NoRoom { path: PathBuf, source: io::Error },
    /// An earlier write or sync failed, so the state of the disk is unknown.
    #[error(
        "the log accepts no writes since an earlier one failed: repair the disk and restart the program"
    )]
    Failed,
    /// A call to the operating system failed.
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

impl WalError {
    /// Adds the failed action and its file to an I/O error.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }
}
