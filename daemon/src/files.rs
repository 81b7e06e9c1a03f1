//! Replaces files atomically: after a crash or a power failure, they have either the old or the
//! new content.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Writes a file under a temporary name in the same directory, syncs it, and renames it.
///
/// The temporary name is fixed, so that crashes do not accumulate files. Therefore, only one writer
/// may replace a given path at a time.
///
/// # Errors
/// If one of these steps fails. Then the old file stays.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let unfinished = path.with_file_name(format!(".{name}.new"));
    let mut file = File::options()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(mode)
        .open(&unfinished)?;

    // Set the mode explicitly, because the umask may have cleared some of its bits.
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    file.write_all(content)?;
    file.sync_all()?;
    drop(file);

    fs::rename(&unfinished, path)?;
    sync_directory(path.parent().unwrap_or(Path::new(".")))
}

/// Syncs a directory to disk, so that file renames and deletions in it survive a power failure.
///
/// # Errors
/// If the directory cannot be opened or synced.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
