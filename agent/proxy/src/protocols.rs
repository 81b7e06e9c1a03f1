//! The protocols that the proxy speaks with a client after the connection is set up.

pub(crate) mod http;
pub(crate) mod kafka;
pub(crate) mod tls;
pub(crate) mod tunnel;

use std::future::poll_fn;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::AsyncReadExt as _;

use crate::transport::Transport;

/// How long the proxy waits for the first request on a connection. Once that request has arrived,
/// timeouts are left to the upstream server.
pub(crate) const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
/// The number of bytes from a client that protocol detection needs.
pub(crate) const FIRST_BYTES: usize = 4;
const FIRST_READ_BYTES: usize = 4 << 10;

/// One side of a connection, with the bytes that were read from it but not passed on yet.
pub(crate) struct Side {
    pub(crate) transport: Transport,
    pub(crate) unread: BytesMut,
}

impl Side {
    pub(crate) fn new(transport: Transport) -> Self {
        Self {
            transport,
            unread: BytesMut::new(),
        }
    }

    /// Buffers the start of a connection for protocol detection. Stops after at least
    /// [`FIRST_BYTES`] bytes, at the end of the stream, or when `needs_more` returns false.
    pub(crate) async fn read_first(&mut self, needs_more: fn(&[u8]) -> bool) -> io::Result<()> {
        while self.unread.len() < FIRST_BYTES && needs_more(&self.unread) {
            // Allocate the read buffer only once data has arrived, so that idle connections need no
            // buffer.
            poll_fn(|context| self.transport.poll_readable(context)).await?;

            self.unread.reserve(FIRST_READ_BYTES);
            if self.transport.read_buf(&mut self.unread).await? == 0 {
                break;
            }
        }
        Ok(())
    }
}
