//! Records the location of a member's log. Without this record, a member that is restarted with a
//! different `--wal-dir` would start with an empty store.
//!
//! The path is stored in `<data directory>/log-location`, unless the log is in the default
//! location, `<data directory>/wal`.

use std::path::{Path, PathBuf};

use super::{EngineOptions, OpenError};
use crate::wal::Wal;
use crate::wal::disk::{Access, Disk, read_all};

const FILE: &str = "log-location";

/// Checks that no other directory holds the log. Call this only if `options.log_dir()` has no log.
///
/// # Errors
/// [`OpenError::LogElsewhere`] if another directory holds the log.
pub(super) fn check(disk: &dyn Disk, options: &EngineOptions) -> Result<(), OpenError> {
    let searched = options.log_dir();
    let known_dirs = [
        saved_location(disk, &options.data_dir),
        Some(options.data_dir.join("wal")),
    ];
    let mut other_dirs = known_dirs
        .into_iter()
        .flatten()
        .filter(|dir| *dir != searched);
    match other_dirs.find(|dir| Wal::exists(disk, dir)) {
        Some(path) => Err(OpenError::LogElsewhere { path, searched }),
        None => Ok(()),
    }
}

/// Records the path of the write-ahead log in the data directory, if `--wal-dir` is set.
///
/// # Errors
/// [`OpenError::Io`] if the file cannot be written.
pub(super) fn save(disk: &dyn Disk, options: &EngineOptions) -> Result<(), OpenError> {
    let Some(log_dir) = &options.wal_dir else {
        return Ok(());
    };
    if saved_location(disk, &options.data_dir).as_ref() == Some(log_dir) {
        return Ok(());
    }

    let path = options.data_dir.join(FILE);
    let write = || {
        let file = disk.open(&path, Access::Create)?;
        file.write_all_at(log_dir.as_os_str().as_encoded_bytes(), 0)?;
        file.sync_all()?;
        disk.sync_dir(&options.data_dir)
    };
    write().map_err(OpenError::io("write", &path))
}

fn saved_location(disk: &dyn Disk, data_dir: &Path) -> Option<PathBuf> {
    let file = disk.open(&data_dir.join(FILE), Access::Read).ok()?;
    String::from_utf8(read_all(&*file).ok()?)
        .ok()
        .map(PathBuf::from)
}
