//! A connection to a server of HTTP/1, which may respond and close before it has read the whole request.
//!
//! The next write then fails, and hyper would report that in place of the response, such as a 413. So writes seem to succeed, and the
//! next read finds the response, or the end of the connection.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::streams::transport::Transport;

pub(super) struct ServerStream {
    stream: Transport,
    /// The error of a write. The kernel reports a reset only once, and the end of a response must not look regular.
    error: Option<ErrorKind>,
}

impl ServerStream {
    pub(super) const fn new(stream: Transport) -> Self {
        Self {
            stream,
            error: None,
        }
    }

    pub(super) fn into_inner(self) -> Transport {
        self.stream
    }
}

impl AsyncRead for ServerStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let error = self.error.filter(|error| {
            *error == ErrorKind::ConnectionReset && buffer.filled().len() == before
        });
        Poll::Ready(error.map_or(Ok(()), |error| Err(error.into())))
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
