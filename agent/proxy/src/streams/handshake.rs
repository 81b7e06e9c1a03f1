//! Starts HTTP on a connection to a server, with the same limits for pooled connections and for those of one client.

use hyper::body::Body;
use hyper::client::conn::{http1, http2};
use hyper::rt::bounds::Http2ClientConnExec;
use hyper_util::rt::TokioIo;

use super::server_stream::ServerStream;
use super::transport::Transport;

/// Limit for the headers of a request, and for a read of HTTP/1.
pub(super) const MAX_HEAD_BYTES: u32 = 64 << 10;
/// What a stream of HTTP/2 may queue for a side that does not read.
pub(super) const SEND_BUFFER_BYTES: usize = 32 << 10;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

pub(super) async fn http1<B: Body<Data: Send, Error: Into<BoxError>> + 'static>(
    stream: Transport,
) -> hyper::Result<(
    http1::SendRequest<B>,
    http1::Connection<TokioIo<ServerStream>, B>,
)> {
    let mut builder = http1::Builder::new();
    builder
        .writev(false)
        .preserve_header_case(true)
        .max_buf_size(MAX_HEAD_BYTES as usize);
    builder
        .handshake(TokioIo::new(ServerStream::new(stream)))
        .await
}

/// `windows` has the bytes for a stream, and for the connection.
pub(super) async fn http2<B, E>(
    stream: Transport,
    executor: E,
    windows: [u32; 2],
) -> hyper::Result<(
    http2::SendRequest<B>,
    http2::Connection<TokioIo<Transport>, B, E>,
)>
where
    B: Body<Data: Send, Error: Into<BoxError>> + 'static,
    E: Http2ClientConnExec<B, TokioIo<Transport>> + Unpin + Clone,
{
    let mut builder = http2::Builder::new(executor);
    builder
        .max_send_buf_size(SEND_BUFFER_BYTES)
        .max_header_list_size(MAX_HEAD_BYTES);
    builder
        .initial_stream_window_size(windows[0])
        .initial_connection_window_size(windows[1]);
    builder.handshake(TokioIo::new(stream)).await
}
