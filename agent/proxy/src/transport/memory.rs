//! A pipe in memory that ends like the proxy's TCP sockets: with a reset, unless it was shut down.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf, duplex};

use super::{PeerState, Stream, Transport};
use crate::sync::lock;

const BUFFER_BYTES: usize = 64 << 10;

struct PipeEnd {
    stream: DuplexStream,
    own_state: Arc<Mutex<PeerState>>,
    peer_state: Arc<Mutex<PeerState>>,
}

/// Creates an in-memory connection, and returns its two ends.
pub(crate) fn pipe() -> (Transport, Transport) {
    let (first_stream, second_stream) = duplex(BUFFER_BYTES);
    let first_state = Arc::new(Mutex::new(PeerState::Open));
    let second_state = Arc::new(Mutex::new(PeerState::Open));

    let first = PipeEnd {
        stream: first_stream,
        own_state: Arc::clone(&first_state),
        peer_state: Arc::clone(&second_state),
    };
    let second = PipeEnd {
        stream: second_stream,
        own_state: second_state,
        peer_state: first_state,
    };
    (Box::new(first), Box::new(second))
}

impl Stream for PipeEnd {
    fn peer_state(&self) -> PeerState {
        *lock(&self.peer_state)
    }
}

impl Drop for PipeEnd {
    fn drop(&mut self) {
        let mut own_state = lock(&self.own_state);
        if *own_state == PeerState::Open {
            *own_state = PeerState::Reset;
        }
    }
}

impl AsyncRead for PipeEnd {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled_before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;

        let is_end = buffer.filled().len() == filled_before;
        if is_end && self.peer_state() == PeerState::Reset {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PipeEnd {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        *lock(&self.own_state) = PeerState::Closed;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
