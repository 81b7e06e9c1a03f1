//! A connection to an HTTP/1 server, which may respond and close before it has read the whole request.
//!
//! The next write then fails, and hyper would report that error instead of the response, such
//! as a 413. This wrapper hides the write error, so that the next read returns the response or
//! the end of the connection.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::transport::Transport;

pub(crate) struct ServerStream {
    stream: Transport,
    /// The error of an earlier write, kept for a later read. The kernel reports a reset only once,
    /// and a truncated response must not look complete.
    error: Option<ErrorKind>,
}

impl ServerStream {
    pub(crate) const fn new(stream: Transport) -> Self {
        Self {
            stream,
            error: None,
        }
    }

    pub(crate) fn into_inner(self) -> Transport {
        self.stream
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let previous_len = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;

        let is_end = buffer.filled().len() == previous_len;
        if is_end && self.error == Some(ErrorKind::ConnectionReset) {
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(
            match ready!(Pin::new(&mut self.stream).poll_write(context, bytes)) {
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
                    ) =>
                {
                    self.error.get_or_insert(error.kind());
                    Ok(bytes.len())
                }
                written => written,
            },
        )
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
