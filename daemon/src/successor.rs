//! A Unix socket that a process takes over from its predecessor.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;

/// Listens on a Unix socket, atomically replacing any previous listener. Access to the socket's
/// directory is restricted to its owner.
///
/// # Errors
/// If the folder is not writable.
pub fn take_over_socket(socket: &Path) -> io::Result<tokio::net::UnixListener> {
    let folder = socket.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;

    let temporary_path = socket.with_extension("new");
    // Remove any temporary socket file that a crashed process left, because it would make `bind`
    // fail.
    let _ = fs::remove_file(&temporary_path);
    let listener = UnixListener::bind(&temporary_path)?;
    listener.set_nonblocking(true)?;

    fs::rename(temporary_path, socket)?;
    tokio::net::UnixListener::from_std(listener)
}
