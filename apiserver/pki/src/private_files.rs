//! Files that only their owner can read, written atomically.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// A failed operation on a file or directory.
#[derive(Debug, thiserror::Error)]
#[error("{action} {path:?}")]
pub struct FileError {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl FileError {
    pub fn is_not_found(&self) -> bool {
        self.source.kind() == io::ErrorKind::NotFound
    }

    pub fn new(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self {
            action,
            path: path.to_owned(),
            source,
        }
    }
}

fn failed<'a>(action: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> FileError + 'a {
    move |source| FileError::new(action, path, source)
}

/// Creates a directory and its parents with mode 0700. If the directory exists, sets its mode.
///
/// # Errors
/// If the directory cannot be created, or its mode cannot be set.
pub fn create_private_dir(path: &Path) -> Result<(), FileError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(failed("cannot create directory", path))?;
    let private = std::fs::Permissions::from_mode(0o700);
    std::fs::set_permissions(path, private).map_err(failed("cannot set the mode of", path))
}

/// Deletes a directory recursively. A missing directory is not an error.
///
/// # Errors
/// If the directory exists and cannot be deleted.
pub fn remove_dir(path: &Path) -> Result<(), FileError> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(FileError::new("cannot remove", path, error))
        }
        _ => Ok(()),
    }
}

/// Deletes a file. A missing file is not an error.
///
/// # Errors
/// If the file exists and cannot be deleted.
pub fn remove_file(path: &Path) -> Result<(), FileError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(FileError::new("cannot remove", path, error))
        }
        _ => Ok(()),
    }
}

/// Blocks until it acquires an exclusive lock on `dir`. The lock is released when the returned file
/// is dropped or the process exits.
///
/// # Errors
/// If the lock file cannot be opened or locked.
pub fn lock(dir: &Path) -> Result<File, FileError> {
    let path = dir.join(".lock");
    let open = || {
        OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&path)
    };
    let file = open().map_err(failed("cannot open lock", &path))?;
    file.lock().map_err(failed("cannot lock", &path))?;
    Ok(file)
}

/// Reads a text file.
///
/// # Errors
/// If the file cannot be read or is not valid UTF-8.
pub fn read_text(path: &Path) -> Result<String, FileError> {
    std::fs::read_to_string(path).map_err(failed("cannot read", path))
}

/// Writes a file with mode 0600. After a crash it has either the old or the new content.
///
/// # Errors
/// If the file cannot be written or synced.
pub fn write_private(path: &Path, content: &[u8]) -> Result<(), FileError> {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let unique = COUNTER.fetch_add(1, Ordering::Relaxed);
    let temporary = path.with_file_name(format!(".{name}.{}.{unique}.tmp", std::process::id()));
    // Remove any temporary file that a crashed process with the same PID has left behind.
    let _ = std::fs::remove_file(&temporary);

    let write = || {
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary)?;
        file.write_all(content)?;
        file.sync_all()
    };
    write().map_err(|error| {
        let _ = std::fs::remove_file(&temporary);
        FileError::new("cannot write", path, error)
    })?;
    rename(&temporary, path)
}

/// Renames a file over `to` and syncs the directory.
fn rename(from: &Path, to: &Path) -> Result<(), FileError> {
    std::fs::rename(from, to).map_err(failed("cannot rename to", to))?;
    let dir = to.parent().unwrap_or(Path::new("."));
    let sync = || File::open(dir)?.sync_all();
    sync().map_err(failed("cannot sync directory", dir))
}
