//! A Unix socket that a process takes over from its predecessor.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;

/// Listens at a socket, in place of whoever did. There is no moment without one. Only the owner can open its folder.
///
/// # Errors
/// If the folder is not writable.
pub fn take_over_socket(socket: &Path) -> io::Result<tokio::net::UnixListener> {
    let folder = socket.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;
    let unfinished = socket.with_extension("new");
    // It exists only after a crash.
    let _ = fs::remove_file(&unfinished);
    let listener = UnixListener::bind(&unfinished)?;
    listener.set_nonblocking(true)?;
    fs::rename(unfinished, socket)?;
    tokio::net::UnixListener::from_std(listener)
}
