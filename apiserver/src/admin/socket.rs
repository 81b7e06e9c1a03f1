//! The Unix sockets of the admin API. Only the socket's owner can open the admin socket.

use std::fs::{DirBuilder, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener as StdListener, UnixStream};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use tokio::net::UnixListener;

const ADMIN: &str = "--admin-socket";
const READER: &str = "--reader-socket";

/// The admin API's Unix sockets for administrators and for read-only clients.
#[derive(Debug)]
pub struct Listeners {
    pub(super) admin: UnixListener,
    pub(super) reader: Option<UnixListener>,
}

impl Listeners {
    /// Checks that the sockets can be created, without creating them.
    ///
    /// # Errors
    /// If another process listens at a path, or the file is not a socket.
    pub fn check(admin: &Path, reader: Option<&Path>) -> anyhow::Result<()> {
        AdminSocket::check(ADMIN, admin)?;
        reader.map_or(Ok(()), |reader| AdminSocket::check(READER, reader))
    }

    /// Creates the admin API's Unix sockets. Only its owner can open the `admin` socket, while the
    /// optional read-only socket is also accessible to the file's group.
    ///
    /// # Errors
    /// Fails if a path is in use or is not a socket, or if a socket cannot be created.
    pub fn bind(admin: &Path, reader: Option<&Path>) -> anyhow::Result<(Vec<AdminSocket>, Self)> {
        let (reader_file, reader) = reader
            .map(|reader| AdminSocket::bind(READER, reader, 0o660))
            .transpose()?
            .unzip();
        // The admin socket is created last, because scripts wait for it to appear.
        let (file, admin) = AdminSocket::bind(ADMIN, admin, 0o600)?;
        Ok((
            [file].into_iter().chain(reader_file).collect(),
            Self { admin, reader },
        ))
    }
}

/// The file of a Unix socket. Dropping it deletes the file.
#[derive(Debug)]
pub struct AdminSocket {
    path: PathBuf,
}

impl AdminSocket {
    /// Checks that a socket can be created at `path`, without creating it.
    ///
    /// # Errors
    /// If another process listens at `path`, or the file is not a socket.
    fn check(flag: &str, path: &Path) -> anyhow::Result<()> {
        let shown = path.display();
        let file = match path.symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            file => file.with_context(|| format!("{flag}: cannot check {shown}"))?,
        };
        if !file.file_type().is_socket() {
            bail!("{flag}: {shown} is not a socket; delete it, or use another path");
        }

        match UnixStream::connect(path) {
            Ok(_) => {
                bail!("{flag}: another process listens at {shown}; stop it, or use another path")
            }
            // The process that created the socket has exited, so the stale socket can be replaced.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
            Err(error) => Err(error).with_context(|| format!("{flag}: cannot check {shown}")),
        }
    }

    /// Creates a listening Unix socket at `path` with the file permissions `mode`, replacing a
    /// stale socket. `flag` is the command-line flag to name in errors.
    ///
    /// # Errors
    /// Fails if `path` is in use or is not a socket, or if the socket cannot be created.
    fn bind(flag: &str, path: &Path, mode: u32) -> anyhow::Result<(Self, UnixListener)> {
        Self::check(flag, path)?;
        let shown = path.display();
        let failed = || format!("{flag}: cannot listen at {shown}");
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir).with_context(failed)?;
        }

        // Create the socket in a private directory and move it to `path` afterwards, so that no
        // other user can open the socket before its permissions are set.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let private_dir = path.with_file_name(format!(".{name}.{}", std::process::id()));
        let create = || {
            let _ = std::fs::remove_dir_all(&private_dir);
            DirBuilder::new().mode(0o700).create(&private_dir)?;
            let temporary = private_dir.join("s");
            let listener = StdListener::bind(&temporary)?;
            std::fs::set_permissions(&temporary, Permissions::from_mode(mode))?;
            listener.set_nonblocking(true)?;
            std::fs::rename(&temporary, path)?;
            Ok::<_, std::io::Error>(listener)
        };

        let created = create();
        let _ = std::fs::remove_dir_all(&private_dir);
        let listener = created.with_context(failed)?;
        let listener = UnixListener::from_std(listener).with_context(failed)?;
        Ok((
            Self {
                path: path.to_owned(),
            },
            listener,
        ))
    }
}

impl Drop for AdminSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_owner_can_open_the_socket_and_dropping_it_deletes_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run/admin.sock");
        let socket = AdminSocket::bind(ADMIN, &path, 0o600).unwrap();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(UnixStream::connect(&path).is_ok());
        assert_eq!(
            std::fs::read_dir(path.parent().unwrap()).unwrap().count(),
            1,
            "no temporary file is left"
        );
        let error = AdminSocket::bind(ADMIN, &path, 0o600)
            .unwrap_err()
            .to_string();
        assert!(error.contains("another process listens"), "{error}");
        drop(socket);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn a_stale_socket_is_replaced_and_a_file_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("admin.sock");
        drop(StdListener::bind(&path).unwrap());
        assert!(path.exists());
        drop(AdminSocket::bind(ADMIN, &path, 0o600).unwrap());

        std::fs::write(&path, "precious").unwrap();
        assert!(
            AdminSocket::bind(ADMIN, &path, 0o600)
                .unwrap_err()
                .to_string()
                .contains("is not a socket")
        );
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
    }
}
