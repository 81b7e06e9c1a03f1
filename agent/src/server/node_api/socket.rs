//! The Unix socket of the node API: only root can open it, and one agent at a time serves it.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tokio::net::UnixListener;

use crate::datapath::state_dir::{self, StateError};

#[derive(Debug, thiserror::Error)]
pub(crate) enum SocketError {
    #[error(transparent)]
    Lock(#[from] StateError),
    #[error("cannot create the socket {path}")]
    Io { path: PathBuf, source: io::Error },
}

/// A listening socket. Its file is removed when this is dropped.
#[derive(Debug)]
pub(crate) struct NodeSocket {
    listener: UnixListener,
    file: SocketFile,
}

/// A guard that holds the Unix socket's lock file, and deletes the socket file when dropped.
#[derive(Debug)]
pub(crate) struct SocketFile {
    path: PathBuf,
    _lock: File,
}

impl NodeSocket {
    /// Listens on a Unix socket at `path`, replacing any socket file that a previous agent left.
    ///
    /// # Errors
    /// [`SocketError::Lock`] if another agent serves the socket, and [`SocketError::Io`] if the
    /// socket cannot be created.
    pub(crate) fn bind(path: &Path) -> Result<Self, SocketError> {
        let failed = |source| SocketError::Io {
            path: path.to_owned(),
            source,
        };
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder).map_err(failed)?;
        }
        let lock = state_dir::lock(&state_dir::socket_lock(path))?;

        let temporary_path = with_suffix(path, ".new");
        match fs::remove_file(&temporary_path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
        let listener = UnixListener::bind(&temporary_path).map_err(failed)?;

        // Restrict the socket to its owner before moving it to its final path, so that other users
        // can never connect to it there.
        fs::set_permissions(&temporary_path, Permissions::from_mode(0o600)).map_err(failed)?;
        fs::rename(&temporary_path, path).map_err(failed)?;

        Ok(Self {
            listener,
            file: SocketFile {
                path: path.to_owned(),
                _lock: lock,
            },
        })
    }

    /// Returns the listener and the guard of its file. Keep the guard as long as the listener.
    pub(crate) fn into_listener(self) -> (UnixListener, SocketFile) {
        (self.listener, self.file)
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The lock is still held, so the socket file cannot belong to another agent. Ignore errors,
        // because the next agent replaces a leftover file.
        let _ = fs::remove_file(&self.path);
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileTypeExt;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[tokio::test]
    async fn a_stale_socket_is_replaced_and_one_in_use_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("run/agent.sock");
        let first = NodeSocket::bind(&path).unwrap();
        let metadata = fs::metadata(&path).unwrap();
        assert!(metadata.file_type().is_socket());
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
        UnixStream::connect(&path).unwrap();
        let error = NodeSocket::bind(&path).unwrap_err();
        assert!(
            error.to_string().contains("locked by another agent"),
            "{error}"
        );
        UnixStream::connect(&path).unwrap();

        drop(first);
        assert!(!path.exists());
        // A crash leaves the file without a lock.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        let _second = NodeSocket::bind(&path).unwrap();
        UnixStream::connect(&path).unwrap();
    }
}
