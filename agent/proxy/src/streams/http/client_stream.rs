//! The connection of a client, with the bytes that were read to find its protocol.
//!
//! It also notices a request with both `Content-Length` and `Transfer-Encoding`, so that the proxy can refuse it. hyper hides the
//! first of them. If the head arrives in pieces or behind another request, the server gets only the chunks (RFC 9112, section 6.3).

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::streams::transport::Transport;

pub(super) struct ClientStream {
    stream: Transport,
    first: Bytes,
    is_http1: bool,
    /// Whether the last call was a write, so that the next read probably begins a request.
    expects_head: bool,
    has_two_lengths: Arc<AtomicBool>,
}

impl ClientStream {
    /// Returns the stream, and a flag that it sets for a request with two lengths.
    pub(super) fn new(stream: Transport, first: Bytes, is_http1: bool) -> (Self, Arc<AtomicBool>) {
        let flag = Arc::<AtomicBool>::default();
        (
            Self {
                stream,
                first,
                is_http1,
                expects_head: is_http1,
                has_two_lengths: Arc::clone(&flag),
            },
            flag,
        )
    }

    /// Returns the socket, and the bytes that follow the last request. hyper has read those in `buffered`.
    pub(super) fn into_parts(self, buffered: Bytes) -> (Transport, Bytes) {
        (self.stream, [buffered, self.first].concat().into())
    }
}

fn has_two_lengths(head: &[u8]) -> bool {
    let has = |name: &[u8]| {
        let lines = head
            .split(|byte| *byte == b'\n')
            .take_while(|line| !matches!(line, [] | [b'\r']));
        lines.skip(1).any(|line| {
            line.get(..name.len())
                .is_some_and(|start| start.eq_ignore_ascii_case(name))
        })
    };
    has(b"transfer-encoding:") && has(b"content-length:")
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        if self.first.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        } else {
            let first = std::mem::take(&mut self.first);
            let len = first.len().min(buffer.remaining());
            buffer.put_slice(&first[..len]);
            self.first = first.slice(len..);
        }
        if std::mem::take(&mut self.expects_head) {
            self.has_two_lengths
                .store(has_two_lengths(&buffer.filled()[start..]), Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.expects_head = self.is_http1;
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
