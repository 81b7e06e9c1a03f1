//! Remembers where the log of a member is. Without it, a member with another `--wal-dir` would start with an empty store.
//!
//! `<data directory>/log-location` has the path, unless the log is in `<data directory>/wal`.

use std::path::{Path, PathBuf};

use super::{EngineOptions, OpenError};
use crate::wal::Wal;
use crate::wal::disk::{Access, Disk, read_all};

const FILE: &str = "log-location";

/// Looks for a log in other directories. Only for a member without one in `options.log_dir()`.
///
/// # Errors
/// [`OpenError::LogElsewhere`] if there is one.
pub(super) fn check(disk: &dyn Disk, options: &EngineOptions) -> Result<(), OpenError> {
    let searched = options.log_dir();
    let known = [
        saved(disk, &options.data_dir),
        Some(options.data_dir.join("wal")),
    ];
    let mut others = known
        .into_iter()
        .flatten()
        .filter(|known| *known != searched);
    match others.find(|known| Wal::exists(disk, known)) {
        Some(path) => Err(OpenError::LogElsewhere { path, searched }),
        None => Ok(()),
    }
}

/// Saves where the log is.
///
/// # Errors
/// [`OpenError::Io`] if the file cannot be written.
pub(super) fn save(disk: &dyn Disk, options: &EngineOptions) -> Result<(), OpenError> {
    let Some(log_dir) = &options.wal_dir else {
        return Ok(());
    };
    if saved(disk, &options.data_dir).as_ref() == Some(log_dir) {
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

fn saved(disk: &dyn Disk, data_dir: &Path) -> Option<PathBuf> {
    let file = disk.open(&data_dir.join(FILE), Access::Read).ok()?;
    String::from_utf8(read_all(&*file).ok()?)
        .ok()
        .map(PathBuf::from)
}
