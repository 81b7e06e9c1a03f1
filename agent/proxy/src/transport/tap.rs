//! Wraps a connection, so that code that does not own the connection can observe its I/O or abort
//! it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{PeerState, Stream, Transport};
use crate::sync::when_woken;

/// Callbacks for the I/O events of a connection. They are dropped together with the connection.
pub(crate) trait Tap: Send + Unpin + 'static {
    /// Runs before each read and write, which fails if this returns an error.
    fn check(&mut self, _context: &mut Context<'_>, _transport: &Transport) -> io::Result<()> {
        Ok(())
    }

    /// Called when the peer has sent at least one byte.
    fn on_read(&mut self) {}

    /// Called when a read from the connection has failed.
    fn on_read_error(&mut self, _error: &io::Error) {}

    /// Whether a read error should be treated as a normal end of the stream.
    fn is_end_of_file(&self, _error: &io::Error) -> bool {
        false
    }

    /// Called when the proxy has sent at least one byte.
    fn on_write(&mut self) {}

    /// Called when the proxy has no more data to send.
    fn on_shutdown(&mut self) {}
}

struct Tapped<T> {
    inner: Transport,
    tap: T,
}

/// A hook that makes all reads and writes on a connection fail once a future has completed.
enum Cut {
    Waiting(Pin<Box<dyn Future<Output = &'static str> + Send>>),
    Done { reason: &'static str },
}

/// A hook that aborts a connection once a given future has completed, unless the remote end has
/// already closed its sending side.
struct CutUnlessFinished(Cut);

pub(crate) fn tapped(inner: Transport, tap: impl Tap) -> Transport {
    Box::new(Tapped { inner, tap })
}

/// Wraps a connection so that its reads and writes fail as soon as the future `reason` completes.
pub(crate) fn cut_when(
    inner: Transport,
    reason: impl Future<Output = &'static str> + Send + 'static,
) -> Transport {
    tapped(inner, Cut::Waiting(Box::pin(when_woken(reason))))
}

/// Wraps a connection so that its reads and writes fail as soon as the future `reason` completes.
/// If the remote end has already finished sending, the connection stays usable, so that its
/// remaining data can still reach a slow client.
pub(crate) fn cut_unless_finished(
    inner: Transport,
    reason: impl Future<Output = &'static str> + Send + 'static,
) -> Transport {
    tapped(
        inner,
        CutUnlessFinished(Cut::Waiting(Box::pin(when_woken(reason)))),
    )
}

impl Tap for CutUnlessFinished {
    fn check(&mut self, context: &mut Context<'_>, transport: &Transport) -> io::Result<()> {
        match self.0.check(context, transport) {
            Err(_) if transport.peer_state() == PeerState::Closed => Ok(()),
            checked => checked,
        }
    }
}

impl Tap for Cut {
    fn check(&mut self, context: &mut Context<'_>, _transport: &Transport) -> io::Result<()> {
        let reason = match self {
            Self::Done { reason } => *reason,
            Self::Waiting(future) => match future.as_mut().poll(context) {
                Poll::Ready(reason) => reason,
                Poll::Pending => return Ok(()),
            },
        };

        *self = Self::Done { reason };
        Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason))
    }
}

impl<T: Tap> Tapped<T> {
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.tap.check(context, &self.inner)
    }
}

impl<T: Tap> Stream for Tapped<T> {
    fn peer_state(&self) -> PeerState {
        self.inner.peer_state()
    }

    fn poll_readable(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?;
        self.inner.poll_readable(context)
    }
}

impl<T: Tap> AsyncRead for Tapped<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;

        let filled_before = buffer.filled().len();
        if let Err(error) = ready!(Pin::new(&mut self.inner).poll_read(context, buffer))
            && !self.tap.is_end_of_file(&error)
        {
            self.tap.on_read_error(&error);
            return Poll::Ready(Err(error));
        }

        if buffer.filled().len() > filled_before {
            self.tap.on_read();
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: Tap> AsyncWrite for Tapped<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check(context)?;

        let written = ready!(Pin::new(&mut self.inner).poll_write(context, bytes))?;
        self.tap.on_write();
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check(context)?;

        let written = ready!(Pin::new(&mut self.inner).poll_write_vectored(context, parts))?;
        self.tap.on_write();
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(context)?;

        self.tap.on_shutdown();
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
