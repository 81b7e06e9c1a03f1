//! A gRPC client connection that is closed if the client sends no preface or stops reading.
//!
//! The gRPC server waits for the HTTP/2 preface indefinitely, because its keepalive pings and its
//! maximum connection age only apply afterwards.
//!
//! Keepalive pings also cannot detect a client that stops reading: the server can neither send a
//! ping nor close the connection while the client's buffers are full.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};
use tonic::transport::server::Connected;

/// How long a write may stay blocked because the client is not reading.
const WRITE_TIMEOUT: Duration = Duration::from_mins(1);

/// The size of the HTTP/2 connection preface that every client sends first (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;
/// How long a client may take to send the complete HTTP/2 preface.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// A gRPC client connection, together with information about the user who opened it.
pub struct Connection<S, U = ()> {
    stream: S,
    user: U,
    /// The part of the HTTP/2 preface that is still expected. `None` once the preface is complete.
    preface: Option<PendingPreface>,
    /// The deadline for a blocked write. `None` while the client keeps reading.
    deadline: Option<Pin<Box<Sleep>>>,
    /// An optional future that closes the connection when it completes.
    end: Option<MaybeDone<BoxFuture<'static, ()>>>,
    _permit: OwnedSemaphorePermit,
}

struct PendingPreface {
    missing_bytes: usize,
    /// The connection is closed if the preface is still incomplete at this time.
    deadline: Pin<Box<Sleep>>,
}

impl<S: AsyncWrite + Unpin, U: Unpin> Connection<S, U> {
    pub(crate) fn new(stream: S, user: U, permit: OwnedSemaphorePermit) -> Self {
        let preface = Some(PendingPreface {
            missing_bytes: PREFACE_BYTES,
            deadline: Box::pin(sleep(PREFACE_TIMEOUT)),
        });
        Self {
            stream,
            user,
            preface,
            deadline: None,
            end: None,
            _permit: permit,
        }
    }

    /// Ends the connection, with all of its calls, when `end` completes.
    pub(crate) fn until(self, end: impl Future<Output = ()> + Send + 'static) -> Self {
        Self {
            end: Some(maybe_done(Box::pin(end))),
            ..self
        }
    }

    fn write<T>(
        &mut self,
        context: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let written = write(Pin::new(&mut self.stream), context);
        if written.is_ready() {
            self.deadline = None;
            return written;
        }

        let deadline = self
            .deadline
            .get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)));
        deadline
            .as_mut()
            .poll(context)
            .map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S, U: Clone + Send + Sync + 'static> Connected for Connection<S, U> {
    type ConnectInfo = U;

    fn connect_info(&self) -> U {
        self.user.clone()
    }
}

impl<S: AsyncRead + Unpin, U: Unpin> AsyncRead for Connection<S, U> {
    /// Reads from the stream. Fails if the server has ended the connection, or if the client has
    /// not sent the complete HTTP/2 preface in time.
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let has_ended = this
            .end
            .as_mut()
            .is_some_and(|end| Pin::new(end).poll(context).is_ready());
        if has_ended {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        let previous_len = buffer.filled().len();
        let read = Pin::new(&mut this.stream).poll_read(context, buffer);
        let Some(PendingPreface {
            missing_bytes,
            deadline,
        }) = &mut this.preface
        else {
            return read;
        };

        // The HTTP/2 preface is still incomplete, so enforce its deadline while waiting for data.
        if read.is_pending() {
            return deadline
                .as_mut()
                .poll(context)
                .map(|()| Err(io::ErrorKind::TimedOut.into()));
        }

        let received_bytes = buffer.filled().len() - previous_len;
        *missing_bytes = missing_bytes.saturating_sub(received_bytes);
        if *missing_bytes == 0 {
            this.preface = None;
        }
        read
    }
}

impl<S: AsyncWrite + Unpin, U: Unpin> AsyncWrite for Connection<S, U> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(context, |stream, context| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(context, |stream, context| {
            stream.poll_write_vectored(context, slices)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(context, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(context, AsyncWrite::poll_shutdown)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::sync::Semaphore;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_without_a_whole_preface_is_disconnected() {
        for (sent, is_disconnected) in
            [(0, true), (PREFACE_BYTES - 1, true), (PREFACE_BYTES, false)]
        {
            let (server, mut client) = duplex(PREFACE_BYTES);
            let permit = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
            let mut server = Connection::new(server, (), permit);
            client.write_all(&vec![0; sent]).await.unwrap();
            server.read_exact(&mut vec![0; sent]).await.unwrap();
            let read = timeout(PREFACE_TIMEOUT * 2, server.read_u8()).await;
            assert_eq!(read.is_ok(), is_disconnected, "after {sent} bytes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_reads_nothing_is_disconnected() {
        let (server, mut client) = duplex(1);
        let permit = Arc::new(Semaphore::new(1)).acquire_owned().await.unwrap();
        let mut server = Connection::new(server, (), permit);
        let slow = async {
            for _ in 0..3 {
                sleep(WRITE_TIMEOUT.mul_f64(0.9)).await;
                client.read_u8().await.unwrap();
            }
            client
        };
        let (written, _client) = tokio::join!(server.write_all(b"four"), slow);
        written.unwrap();
        assert_eq!(
            server.write_all(b"more").await.unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
    }
}
