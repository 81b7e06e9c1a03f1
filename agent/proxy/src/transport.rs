//! A byte stream to a client or a server: TCP, TLS, or a pipe in memory for tests.
//!
//! A transport ends with a reset unless it was shut down first. So a connection that is cut never
//! looks like a clean end of file, whether a task is dropped, a deadline passes or the process is
//! killed.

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

struct Tcp(TcpStream);

/// Wraps a TCP connection.
///
/// # Errors
/// If the kernel refuses the socket option that turns a close into a reset.
pub(crate) fn tcp(stream: TcpStream) -> io::Result<Transport> {
    reset_on_close(&stream)?;
    Ok(Box::new(Tcp(stream)))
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
        let _ = SockRef::from(&self.0).set_tcp_keepalive(&keepalive);
    }

    fn peer_state(&self) -> PeerState {
        let mut watched = [PollFd::new(&self.0, PollFlags::RDHUP)];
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
        self.0.poll_read_ready(context)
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
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for Tcp {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // All data has been written, so turn off reset-on-close to let the kernel deliver the rest.
        SockRef::from(&self.0).set_linger(None)?;
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
