//! A byte stream to a client or a server: TCP, TLS, or a pipe in memory for tests.
//!
//! A transport ends with a reset unless it was shut down first. So a connection that is cut never
//! looks like a clean end of file, whether a task is dropped, a deadline passes or the process is
//! killed. A connection to a server also ends with a reset unless the server has closed its side too.

mod activity;
#[cfg(any(test, fuzzing))]
pub(crate) mod memory;
mod probe;
mod shared;
mod tap;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

pub(crate) use self::activity::{Activity, quiet_for};
pub(crate) use self::probe::ProbeTrigger;
pub(crate) use self::shared::SharedTransport;
pub(crate) use self::tap::{Tap, cut_unless_finished, cut_when, tapped};
use crate::sockets::reset_on_close;

pub(crate) type Transport = Box<dyn Stream>;

/// What the proxy needs from a connection besides reading and writing.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Returns whether the other side has closed the connection, even if unread data comes first.
    fn peer_state(&self) -> PeerState;

    /// Sends a TCP keep-alive probe as soon as the connection has been idle for a second. Only a plain socket can do that.
    fn send_probe(&self) {}

    /// Waits until a read may succeed. This lets the caller avoid holding a read buffer while the
    /// connection is idle.
    fn poll_readable(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Whether the peer has closed or reset a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerState {
    Open,
    /// The peer has sent a FIN. It has either left, or is still waiting for a response.
    Closed,
    /// The peer has sent a reset, or has stopped answering keep-alive probes.
    Reset,
}

/// What is at the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remote {
    Client,
    Server,
}

struct Tcp {
    stream: TcpStream,
    remote: Remote,
    is_shut_down: bool,
}

/// Wraps a TCP connection.
///
/// # Errors
/// If the kernel refuses the socket option that turns a close into a reset.
pub(crate) fn tcp(stream: TcpStream, remote: Remote) -> io::Result<Transport> {
    reset_on_close(&stream)?;
    Ok(Box::new(Tcp {
        stream,
        remote,
        is_shut_down: false,
    }))
}

impl Tcp {
    /// Turns off the reset, so that the kernel delivers the rest after the socket is closed.
    fn deliver_after_close(&self) -> io::Result<()> {
        SockRef::from(&self.stream).set_linger(None)
    }
}

impl Drop for Tcp {
    fn drop(&mut self) {
        // The kernel retransmits for a closed socket for minutes, and nothing can stop it. If the
        // server is a deleted pod, a request would reach the next pod with that address.
        if self.remote == Remote::Server
            && self.is_shut_down
            && self.peer_state() == PeerState::Closed
        {
            let _ = self.deliver_after_close();
        }
    }
}

/// Wraps a connection whose TLS handshake is complete.
pub(crate) fn encrypted(stream: impl Into<TlsStream<Transport>>) -> Transport {
    Box::new(stream.into())
}

impl Stream for Tcp {
    fn send_probe(&self) {
        // Trigger an early keep-alive probe by lowering the idle time, which restarts the kernel's
        // timer but keeps the probe interval. An error is ignored, because the next regular probe
        // also detects a dead peer.
        let keepalive = TcpKeepalive::new().with_time(Duration::from_secs(1));
        let _ = SockRef::from(&self.stream).set_tcp_keepalive(&keepalive);
    }

    fn peer_state(&self) -> PeerState {
        let mut watched = [PollFd::new(&self.stream, PollFlags::RDHUP)];
        // If `poll` fails, the connection is reported as open, and the caller checks again later.
        let _ = poll(&mut watched, Some(&Timespec::default()));

        let events = watched[0].revents();
        if events.contains(PollFlags::ERR) {
            PeerState::Reset
        } else if events.contains(PollFlags::RDHUP) {
            PeerState::Closed
        } else {
            PeerState::Open
        }
    }

    fn poll_readable(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_read_ready(context)
    }
}

impl Stream for TlsStream<Transport> {
    fn peer_state(&self) -> PeerState {
        self.get_ref().0.peer_state()
    }
}

impl AsyncRead for Tcp {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Tcp {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down = true;
        if self.remote == Remote::Client {
            self.deliver_after_close()?;
        }
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_closed_socket_keeps_sending_only_to_a_client_or_a_server_that_has_finished() {
        let cases = [
            (Remote::Client, false, true),
            (Remote::Server, true, true),
            (Remote::Server, false, false),
        ];

        for (remote, has_remote_finished, keeps_sending) in cases {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let stream = TcpStream::connect(listener.local_addr().unwrap())
                .await
                .unwrap();
            let (mut other_end, _) = listener.accept().await.unwrap();
            let same_socket = SockRef::from(&stream).try_clone().unwrap();
            let mut transport = tcp(stream, remote).unwrap();

            if has_remote_finished {
                other_end.shutdown().await.unwrap();
                assert_eq!(transport.read(&mut [0]).await.unwrap(), 0);
            }
            transport.write_all(b"secret").await.unwrap();
            transport.shutdown().await.unwrap();
            drop(transport);

            let linger = same_socket.linger().unwrap();
            assert_eq!(linger.is_none(), keeps_sending, "{remote:?}");
        }
    }
}
