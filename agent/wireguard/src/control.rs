//! The protocol by which the agent controls the userspace WireGuard process. Each connection to a
//! root-only Unix socket carries one JSON request.
//!
//! File descriptors are attached to a single byte that precedes the request, and to the first byte of
//! the reply. The agent and the
//! WireGuard process may run different versions.

use std::io::{self, BufReader, Write as _};
use std::net::Shutdown;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landbridge_agent_mesh::{DevicePeer, ForwarderStatus, LinkCut, PeerChange};
use landbridge_daemon::fd_passing;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};

use crate::PrivateKey;
use crate::forwarder::{ForwarderConfig, Handover};

/// Timeout for the control socket. It lets the agent replace a hung process before other nodes give
/// up on this node's connections, which they do after 5 s.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// Creates or replaces the WireGuard device. The request carries the file descriptors of a TUN
    /// interface and a UDP socket, both non-blocking.
    Start {
        /// The index of the TUN interface that is passed with the request.
        interface: u32,
        mtu: u16,
        key: PrivateKey,
    },
    SetKey(PrivateKey),
    Change(Vec<PeerChange>),
    /// Lists the WireGuard device's peers. Replies to other requests do not include the peers.
    Read,
    /// Lists only the peers that have keepalives or recent traffic. See [`Reply::has_idle_peers`].
    ReadActive,
    /// Configures the forwarder. To start it, the request carries a non-blocking UDP socket.
    Forward(Box<ForwarderConfig>),
    /// Replaces the links that a drill has cut.
    CutLinks(Vec<LinkCut>),
    /// Returns the state of the forwarder, as the two requests above also do.
    ReadForwarder,
    StopForwarder,
    /// Stops the forwarder, and returns its state and its socket. A new process sends this request to
    /// the old one, so that an upgrade needs neither the agent nor a free port.
    HandOver,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Reply {
    pub version: String,
    /// Whether Kubernetes or systemd started the WireGuard process, and is responsible for upgrades.
    pub is_supervised: bool,
    /// The index of the TUN interface, or `None` if no WireGuard device is running.
    pub interface: Option<u32>,
    /// Whether the process can have peers without keepalives, and knows [`Request::ReadActive`].
    /// Version 0.1 does not.
    pub has_idle_peers: bool,
    pub peers: Vec<DevicePeer>,
    /// The state of the forwarder, if the request concerns it and it is running.
    pub forwarder: Option<ForwarderStatus>,
    pub handover: Option<Handover>,
    /// The error message if the WireGuard process could not carry out the request.
    pub error: Option<String>,
}

/// Returns the path of the control socket, in the directory that the agent shares with the
/// WireGuard process.
pub fn socket(folder: &Path) -> PathBuf {
    folder.join("control.sock")
}

impl Request {
    /// Sends the request to the WireGuard process, and blocks until it replies or a timeout expires.
    ///
    /// # Errors
    /// If no process answers, or it reports an error.
    pub fn send(&self, folder: &Path, fds: &[BorrowedFd<'_>]) -> io::Result<Reply> {
        self.exchange(folder, fds).map(|(reply, _)| reply)
    }

    /// Like [`Request::send`], but also returns the file descriptors of the reply.
    pub(crate) fn exchange(
        &self,
        folder: &Path,
        fds: &[BorrowedFd<'_>],
    ) -> io::Result<(Reply, Vec<OwnedFd>)> {
        let mut stream = UnixStream::connect(socket(folder))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;

        fd_passing::send(&stream, &[0], fds)?;
        stream.write_all(&serde_json::to_vec(self)?)?;
        stream.shutdown(Shutdown::Write)?;

        let mut first_byte = [0];
        let start = fd_passing::receive(&stream, &mut first_byte)?;
        let text = BufReader::new(io::Read::chain(start.payload, stream));

        let mut reply: Reply = serde_json::from_reader(text)?;
        match reply.error.take() {
            Some(error) => Err(io::Error::other(error)),
            None => Ok((reply, start.fds)),
        }
    }

    pub(crate) async fn receive(
        stream: &mut tokio::net::UnixStream,
    ) -> io::Result<(Self, Vec<OwnedFd>)> {
        let receive_fds = || {
            let mut leading_byte = [0];
            let message = fd_passing::receive(&*stream, &mut leading_byte)?;
            Ok(message.fds)
        };
        let fds = stream.async_io(Interest::READABLE, receive_fds).await?;

        let mut text = Vec::new();
        stream.read_to_end(&mut text).await?;

        // The parser's error is discarded, because it could quote a private key.
        let request = serde_json::from_slice(&text)
            .map_err(|_| io::Error::other("unknown request: use one version for all programs"))?;
        Ok((request, fds))
    }
}

impl Reply {
    pub(crate) async fn send(
        &self,
        stream: &mut tokio::net::UnixStream,
        fds: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        let text = serde_json::to_vec(self)?;
        let (first_byte, rest) = text.split_at(1);

        let send_fds = || fd_passing::send(&*stream, first_byte, fds);
        stream.async_io(Interest::WRITABLE, send_fds).await?;
        stream.write_all(rest).await
    }
}
