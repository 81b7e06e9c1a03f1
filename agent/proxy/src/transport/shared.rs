//! Shares a connection between two futures: one reads and writes, while the other waits for the
//! remote end to disconnect.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::SetOnce;

use super::{PeerState, Stream, Transport};
use crate::sync::lock;

/// A cloneable handle to a connection. All clones belong to one task, so the lock is never
/// contended.
#[derive(Clone)]
pub(crate) struct SharedTransport(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    shut_down: SetOnce<()>,
}

struct State {
    transport: Transport,
    /// Whether bytes were read or written since the last call of `take_activity`.
    has_moved_bytes: bool,
    is_write_blocked: bool,
    is_flush_blocked: bool,
}

impl SharedTransport {
    pub(crate) fn new(transport: Transport) -> Self {
        let state = State {
            transport,
            has_moved_bytes: false,
            is_write_blocked: false,
            is_flush_blocked: false,
        };
        Self(Arc::new(Shared {
            state: Mutex::new(state),
            shut_down: SetOnce::new(),
        }))
    }

    /// Returns whether data has moved since the last call, or is waiting for a slow reader.
    pub(crate) fn take_activity(&self) -> bool {
        let mut state = lock(&self.0.state);
        std::mem::take(&mut state.has_moved_bytes)
            || state.is_write_blocked
            || state.is_flush_blocked
    }

    /// Waits until the proxy has shut down its sending direction.
    pub(crate) async fn shut_down(&self) {
        self.0.shut_down.wait().await;
    }

    fn write_with<T>(&self, write: impl FnOnce(Pin<&mut Transport>) -> Poll<T>) -> Poll<T> {
        let mut state = lock(&self.0.state);
        let written = write(Pin::new(&mut state.transport));

        state.has_moved_bytes = true;
        state.is_write_blocked = written.is_pending();
        written
    }
}

impl Stream for SharedTransport {
    fn peer_state(&self) -> PeerState {
        lock(&self.0.state).transport.peer_state()
    }
}

impl AsyncRead for SharedTransport {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = lock(&self.0.state);
        let filled_before = buffer.filled().len();

        ready!(Pin::new(&mut state.transport).poll_read(context, buffer))?;
        state.has_moved_bytes |= buffer.filled().len() > filled_before;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SharedTransport {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write_with(|transport| transport.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write_with(|transport| transport.poll_write_vectored(context, parts))
    }

    fn is_write_vectored(&self) -> bool {
        lock(&self.0.state).transport.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = lock(&self.0.state);
        let flushed = Pin::new(&mut state.transport).poll_flush(context);

        // A slow reader can also show up as a blocked flush, because TLS buffers writes and blocks
        // only when they are flushed.
        state.is_flush_blocked = flushed.is_pending();
        flushed
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut lock(&self.0.state).transport).poll_shutdown(context))?;

        // Ignore the error, which only means that the connection was already marked as shut down.
        let _ = self.0.shut_down.set(());
        Poll::Ready(Ok(()))
    }
}
