//! Starts HTTP on a connection to a server. Pooled and direct connections share
//! this code, and so have the same limits.

mod http2;
mod server_stream;

use hyper::body::Body;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

pub(crate) use self::http2::{Http2Connections, Http2Limits, Http2Status, Http2Stream, StreamSlot};
pub(crate) use self::server_stream::ServerStream;
use crate::body::BoxError;
use crate::quota::{guarded, spawn_metered};
use crate::transport::Transport;

/// Size limit for the headers of a message, and for one read of HTTP/1.
pub(crate) const MAX_HEAD_BYTES: u32 = 64 << 10;
/// The maximum number of headers in an HTTP/1 message. Above its default of 100, hyper
/// allocates and fills 64 bytes per possible header for every message, so a higher limit slows
/// down all requests.
pub(crate) const MAX_HEADERS: usize = 256;
/// The number of bytes that an HTTP/2 stream may buffer for a peer that does not read.
pub(crate) const SEND_BUFFER_BYTES: usize = 32 << 10;
/// The stream window of a pooled HTTP/2 connection. An HTTP/1 connection buffers as much of a
/// response, namely two reads.
pub(crate) const POOLED_WINDOW_BYTES: u32 = 128 << 10;
/// The size of hyper's HTTP/1 buffers until a larger message makes them grow.
pub(crate) const INITIAL_BUFFER_BYTES: usize = 8 << 10;

/// A request body that can be sent to a server.
pub(crate) trait OutgoingBody:
    Body<Data = bytes::Bytes, Error = BoxError> + Send + Unpin + 'static
{
}

impl<B: Body<Data = bytes::Bytes, Error = BoxError> + Send + Unpin + 'static> OutgoingBody for B {}

/// Starts HTTP/1, and returns the sender for its requests.
///
/// The connection runs in its own task, which ends after the sender is dropped and the last
/// response is complete. The task then calls `on_end`.
pub(crate) async fn start_http1<B: OutgoingBody>(
    transport: Transport,
    on_end: impl FnOnce() + Send + 'static,
) -> hyper::Result<http1::SendRequest<B>> {
    let (sender, connection) = http1::Builder::new()
        // Disable vectored writes, because copying a small message is cheaper than `writev`.
        .writev(false)
        .preserve_header_case(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_HEAD_BYTES as usize)
        .handshake(TokioIo::new(ServerStream::new(guarded(transport))))
        .await?;

    spawn_metered(async move {
        // A connection error can be ignored here, because the affected request also receives it.
        let _ = connection.with_upgrades().await;
        on_end();
    });
    Ok(sender)
}
