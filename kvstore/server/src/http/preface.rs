//! Detects HTTP/2 from the first bytes of a connection, and rewrites the `:authority` of old
//! clients.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use super::authority_rewriter::AuthorityRewriter;

/// The connection preface of HTTP/2 (RFC 9113, 3.4).
const HTTP2: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The number of bytes to read at a time while looking for HTTP/2 `:authority` headers to rewrite.
const CHUNK: usize = 4 << 10;

/// A connection that replays the bytes read to detect its protocol.
#[derive(Debug)]
pub(super) struct DetectedConnection<T> {
    connection: T,
    first_bytes: [u8; HTTP2.len()],
    /// The number of bytes that were read from the connection to detect the HTTP version.
    received: usize,
    /// The number of bytes read for HTTP version detection that have been replayed to the HTTP
    /// server.
    replayed: usize,
    rewriter: AuthorityRewriter,
    /// Received bytes that are held back from the HTTP server, because they may contain an
    /// `:authority` header that must be rewritten.
    buffer: BytesMut,
    /// The number of bytes at the start of `buffer` that the HTTP server may read, because any
    /// `:authority` headers in them have already been rewritten.
    ready: usize,
}

impl<T: AsyncRead + Unpin> DetectedConnection<T> {
    /// Reads until the protocol is known. Returns whether it is HTTP/2.
    ///
    /// # Errors
    /// Fails if a read fails, or if the connection closes before its protocol is known.
    pub(super) async fn detect(mut connection: T) -> io::Result<(Self, bool)> {
        let mut first_bytes = [0; HTTP2.len()];
        let mut received = 0;
        while received < first_bytes.len() && first_bytes[..received] == HTTP2[..received] {
            match connection.read(&mut first_bytes[received..]).await? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                bytes_read => received += bytes_read,
            }
        }

        let is_http2 = first_bytes[..received] == HTTP2[..];
        let detected = Self {
            connection,
            first_bytes,
            received,
            replayed: 0,
            rewriter: AuthorityRewriter::default(),
            buffer: BytesMut::new(),
            ready: 0,
        };
        Ok((detected, is_http2))
    }

    /// Reads from the connection and rewrites `:authority` headers, until some bytes are ready for
    /// the HTTP server or the connection ends.
    fn poll_ready_bytes(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.ready == 0 {
            let buffered = self.buffer.len();
            self.buffer.resize(buffered + CHUNK, 0);
            let mut chunk = ReadBuf::new(&mut self.buffer[buffered..]);
            let polled = Pin::new(&mut self.connection).poll_read(context, &mut chunk);
            let bytes_read = chunk.filled().len();
            self.buffer.truncate(buffered + bytes_read);
            ready!(polled)?;

            if bytes_read == 0 {
                // The connection has ended. Pass on any incomplete HTTP/2 frame unchanged.
                self.ready = buffered;
                break;
            }
            self.ready = self.rewriter.rewrite(&mut self.buffer);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for DetectedConnection<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.replayed == self.received {
            let is_http2 = self.first_bytes == *HTTP2;
            if !is_http2 || self.rewriter.is_done() && self.buffer.is_empty() {
                return Pin::new(&mut self.connection).poll_read(context, buffer);
            }

            ready!(self.poll_ready_bytes(context))?;
            let ready = self.ready.min(buffer.remaining());
            buffer.put_slice(&self.buffer[..ready]);
            self.buffer.advance(ready);
            self.ready -= ready;
            return Poll::Ready(Ok(()));
        }

        let end = self.received.min(self.replayed + buffer.remaining());
        buffer.put_slice(&self.first_bytes[self.replayed..end]);
        self.replayed = end;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for DetectedConnection<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.connection).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.connection).poll_flush(context))?;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_bytes_read_for_detection_are_replayed(is_http2: bool, mut bytes: Vec<u8>, chunk in 1_usize..40) {
            if is_http2 {
                bytes.splice(..0, *HTTP2);
            }
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let detected = runtime.block_on(async {
                let (client, server) = tokio::io::duplex(chunk);
                let sent = bytes.clone();
                let write = async move {
                    let mut client = client;
                    tokio::io::AsyncWriteExt::write_all(&mut client, &sent).await.unwrap();
                };
                let read = async {
                    let (mut connection, is_http2) = DetectedConnection::detect(server).await.ok()?;
                    let mut all = Vec::new();
                    connection.read_to_end(&mut all).await.unwrap();
                    Some((all, is_http2))
                };
                tokio::join!(write, read).1
            });
            match detected {
                Some((all, detected_http2)) => {
                    prop_assert_eq!(&all, &bytes);
                    prop_assert_eq!(detected_http2, bytes.starts_with(HTTP2));
                }
                None => prop_assert!(HTTP2.starts_with(&bytes) && bytes.len() < HTTP2.len()),
            }
        }
    }
}
