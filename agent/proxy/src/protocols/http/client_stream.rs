//! Inspects the bytes from an HTTP client before hyper reads them, to handle three cases that
//! hyper hides or rejects:
//!
//! - A request with both `Content-Length` and `Transfer-Encoding`, so that the proxy can reject it.
//!   If the head arrives in pieces or behind another request, the server gets only the chunks
//!   (RFC 9112, section 6.3).
//! - `"`, `<` and `>` in a query, which nginx and Envoy accept. They are percent-encoded.
//! - The pings of an HTTP/2 client.
//!
//! It also counts the growth of hyper's HTTP/1 buffers against the memory quotas.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;

use crate::http_client::{INITIAL_BUFFER_BYTES, MAX_HEAD_BYTES};
use crate::protocols::Side;
use crate::quota::Reservation;
use crate::transport::SharedTransport;

/// The sizes of the HTTP/2 preface and of a frame header, and the fields of a PING frame (RFC 9113).
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const PING: u8 = 6;
const ACK_FLAG: u8 = 1;

pub(super) struct ClientStream {
    transport: SharedTransport,
    /// Bytes from the client that were already inspected. hyper reads them before any new data from
    /// the socket.
    pending: Bytes,
    protocol: Protocol,
    signals: Arc<ClientSignals>,
    buffers: Http1Buffers,
}

/// Estimates how far the HTTP/1 buffers of a connection have grown. They keep their size while the
/// connection is idle.
struct Http1Buffers {
    signals: Arc<ClientSignals>,
    memory: Reservation,
    /// The number of bytes that the client has sent since the proxy's last write.
    current_request_bytes: usize,
    largest_request_bytes: usize,
    largest_write_bytes: usize,
}

/// The state that the reader of the client's connection shares with the code that handles its HTTP
/// requests.
pub(super) struct ClientSignals {
    /// True once the previous HTTP request, including its body, has been read completely.
    pub(super) is_between_requests: Arc<AtomicBool>,
    pub(super) has_two_lengths: AtomicBool,
    /// True once a request or a response has enlarged the HTTP/1 buffers.
    pub(super) has_grown_buffers: AtomicBool,
    pub(super) ping: Notify,
}

enum Protocol {
    Http1 {
        /// Whether the last I/O on the client connection was a write, in which case the next read
        /// probably starts a new request.
        expects_head: bool,
    },
    Http2(FrameScanner),
}

/// Finds the frame boundaries in the bytes that an HTTP/2 client sends.
struct FrameScanner {
    bytes_to_skip: usize,
    header: [u8; FRAME_HEADER_BYTES],
    header_len: usize,
}

impl ClientSignals {
    pub(super) fn new() -> Self {
        Self {
            is_between_requests: Arc::new(AtomicBool::new(true)),
            has_two_lengths: AtomicBool::new(false),
            has_grown_buffers: AtomicBool::new(false),
            ping: Notify::new(),
        }
    }
}

impl Http1Buffers {
    fn note_read(&mut self, len: usize) -> io::Result<()> {
        self.current_request_bytes = self.current_request_bytes.saturating_add(len);
        self.largest_request_bytes = self.largest_request_bytes.max(self.current_request_bytes);
        self.reserve()
    }

    fn note_write(&mut self, len: usize) -> io::Result<()> {
        self.current_request_bytes = 0;
        self.largest_write_bytes = self.largest_write_bytes.max(len);
        self.reserve()
    }

    fn reserve(&mut self) -> io::Result<()> {
        let bytes =
            buffer_growth(self.largest_request_bytes) + buffer_growth(self.largest_write_bytes);
        self.signals.has_grown_buffers.store(bytes > 0, Relaxed);
        self.memory.grow_to(bytes)
    }
}

/// Returns by how many bytes a message enlarges the read buffer and the write buffer on its way.
fn buffer_growth(message_bytes: usize) -> usize {
    let buffer_bytes = message_bytes.clamp(INITIAL_BUFFER_BYTES, MAX_HEAD_BYTES as usize);
    2 * (buffer_bytes.next_power_of_two() - INITIAL_BUFFER_BYTES)
}

impl ClientStream {
    /// Wraps a client connection. `first` holds the bytes that protocol detection has already read
    /// from it.
    pub(super) fn new(
        transport: SharedTransport,
        first: Bytes,
        is_http2: bool,
        signals: Arc<ClientSignals>,
        memory: Reservation,
    ) -> Self {
        let protocol = if is_http2 {
            Protocol::Http2(FrameScanner::new())
        } else {
            Protocol::Http1 { expects_head: true }
        };

        let mut stream = Self {
            transport,
            pending: Bytes::new(),
            protocol,
            signals: Arc::clone(&signals),
            buffers: Http1Buffers {
                signals,
                memory,
                current_request_bytes: first.len(),
                largest_request_bytes: 0,
                largest_write_bytes: 0,
            },
        };
        stream.pending = stream.inspect(&first).unwrap_or(first);
        stream
    }

    /// Unwraps the client connection after a protocol upgrade. `buffered` holds the bytes that
    /// hyper has read but not consumed.
    pub(super) fn into_side(self, buffered: &[u8]) -> Side {
        let mut unread = BytesMut::from(buffered);
        unread.extend_from_slice(&self.pending);

        Side {
            transport: Box::new(self.transport),
            unread,
        }
    }

    /// Scans bytes from the client for HTTP/2 pings and ambiguous body lengths. Returns replacement
    /// bytes if the query of a request had to be percent-encoded.
    fn inspect(&mut self, bytes: &[u8]) -> Option<Bytes> {
        match &mut self.protocol {
            Protocol::Http2(scanner) => {
                if scanner.finds_ping(bytes) {
                    self.signals.ping.notify_one();
                }
                None
            }
            Protocol::Http1 { expects_head } => {
                if !std::mem::take(expects_head) {
                    return None;
                }
                self.signals
                    .has_two_lengths
                    .store(has_two_lengths(bytes), Relaxed);

                // Percent-encode a URL query only at the start of a request. A request body must
                // stay unchanged, even if it looks like a request line.
                if !self.signals.is_between_requests.load(Relaxed) {
                    return None;
                }
                with_escaped_query(bytes)
            }
        }
    }
}

fn has_two_lengths(head: &[u8]) -> bool {
    let has_header = |name: &[u8]| {
        head.split(|byte| *byte == b'\n')
            .take_while(|line| !matches!(line, [] | [b'\r']))
            .skip(1)
            .any(|line| {
                line.get(..name.len())
                    .is_some_and(|start| start.eq_ignore_ascii_case(name))
            })
    };
    has_header(b"transfer-encoding:") && has_header(b"content-length:")
}

/// Percent-encodes the characters that hyper rejects in the query of a request line. Returns
/// `None` if `bytes` does not start with a complete request line, or if nothing needs encoding.
fn with_escaped_query(bytes: &[u8]) -> Option<Bytes> {
    let is_refused = |byte: &u8| matches!(byte, b'"' | b'<' | b'>');

    let line_len = bytes.iter().position(|byte| *byte == b'\n')?;
    let line = &bytes[..line_len];
    let query_start = line.iter().position(|byte| *byte == b'?')?;
    let query = &line[query_start..];

    let method = line.split(|byte| *byte == b' ').next()?;
    let is_request_line = method.iter().all(u8::is_ascii_uppercase)
        && (line.ends_with(b" HTTP/1.1\r") || line.ends_with(b" HTTP/1.0\r"));
    if !is_request_line || !query.iter().any(is_refused) {
        return None;
    }

    let mut escaped = bytes[..query_start].to_vec();
    for byte in query {
        if is_refused(byte) {
            escaped.extend(format!("%{byte:02X}").bytes());
        } else {
            escaped.push(*byte);
        }
    }
    escaped.extend_from_slice(&bytes[line_len..]);
    Some(escaped.into())
}

impl FrameScanner {
    const fn new() -> Self {
        Self {
            bytes_to_skip: PREFACE_BYTES,
            header: [0; FRAME_HEADER_BYTES],
            header_len: 0,
        }
    }

    /// Scans the next bytes from an HTTP/2 client. Returns whether they complete the header of a
    /// PING frame that is not an acknowledgement.
    fn finds_ping(&mut self, mut bytes: &[u8]) -> bool {
        let mut has_ping = false;

        loop {
            let skipped = self.bytes_to_skip.min(bytes.len());
            self.bytes_to_skip -= skipped;
            bytes.advance(skipped);

            let copied = (FRAME_HEADER_BYTES - self.header_len).min(bytes.len());
            bytes.copy_to_slice(&mut self.header[self.header_len..][..copied]);
            self.header_len += copied;
            if self.header_len < FRAME_HEADER_BYTES {
                return has_ping;
            }

            let [len_high, len_middle, len_low, frame_type, flags, ..] = self.header;
            has_ping |= frame_type == PING && flags & ACK_FLAG == 0;
            self.bytes_to_skip = u32::from_be_bytes([0, len_high, len_middle, len_low]) as usize;
            self.header_len = 0;
        }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pending.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut self.transport).poll_read(context, buffer))?;
            if matches!(self.protocol, Protocol::Http1 { .. }) {
                self.buffers.note_read(buffer.filled().len() - start)?;
            }

            let Some(replacement) = self.inspect(&buffer.filled()[start..]) else {
                return Poll::Ready(Ok(()));
            };
            buffer.set_filled(start);
            self.pending = replacement;
        }

        let pending = std::mem::take(&mut self.pending);
        let len = pending.len().min(buffer.remaining());
        buffer.put_slice(&pending[..len]);
        // Keep the unread bytes. If none are left, `slice` returns an empty value, which frees
        // the buffer.
        self.pending = pending.slice(len..);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Protocol::Http1 { expects_head } = &mut self.protocol {
            *expects_head = true;
            self.buffers.note_write(bytes.len())?;
        }
        Pin::new(&mut self.transport).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Protocol::Http1 { expects_head } = &mut self.protocol {
            *expects_head = true;
            self.buffers
                .note_write(parts.iter().map(|part| part.len()).sum())?;
        }
        Pin::new(&mut self.transport).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.transport.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ping_is_found_however_the_bytes_are_split() {
        let preface = &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..];
        let ping = &b"\0\0\x08\x06\0\0\0\0\0abcdefgh"[..];
        let ping_ack = &b"\0\0\x08\x06\x01\0\0\0\0abcdefgh"[..];
        let data_that_looks_like_a_ping = [b"\0\0\x11\0\0\0\0\0\x01", ping].concat();
        let bytes = [preface, &data_that_looks_like_a_ping, ping_ack, ping].concat();

        for chunk_len in 1..=bytes.len() {
            let mut scanner = FrameScanner::new();
            let pings = bytes
                .chunks(chunk_len)
                .filter(|chunk| scanner.finds_ping(chunk));
            assert_eq!(pings.count(), 1, "chunks of {chunk_len} bytes");
        }
    }
}
