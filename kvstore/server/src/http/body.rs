//! Request and response bodies that count their memory against the buffer limit.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::sync::futures::OwnedNotified;
use tonic::codegen::StdError;
use tonic::{Code, Status};

use super::calls::Call;
use super::gzip::{Compressor, Decompressor};
use crate::buffer_limit::{Built, ConnectionBuffers};

/// The size of the chunks in which a large response is passed to hyper. Each time hyper takes a
/// chunk, the server knows that the client is still reading.
const CHUNK_BYTES: usize = 256 << 10;

/// The body of a gRPC request.
#[derive(Debug)]
pub(crate) struct RequestBody {
    body: Incoming,
    call: Call,
    framing: MessageFraming,
    /// The size of the request headers in bytes.
    metadata: usize,
    /// The number of request bytes received so far, plus the size of the decompressed messages.
    total: usize,
    decompressor: Option<Decompressor>,
}

impl RequestBody {
    /// Wraps the body of a gRPC request. `metadata` is the size of the request headers in bytes.
    /// Messages may be compressed if `decompressor` is set.
    pub(super) fn new(
        body: Incoming,
        call: Call,
        metadata: usize,
        decompressor: Option<Decompressor>,
    ) -> Self {
        Self {
            body,
            call,
            framing: MessageFraming::default(),
            metadata,
            total: metadata,
            decompressor,
        }
    }

    /// Counts a chunk of the request body in the metrics and against the server's buffer limit.
    /// Fails if the buffer limit is exceeded.
    fn record_data(&mut self, data: &[u8]) -> Result<(), Status> {
        self.call.received(data.len());
        self.total += data.len();
        let incomplete_bytes = self.framing.advance(data);
        if incomplete_bytes == 0 {
            self.call.set_received();
        }

        // The messages of a streaming request are handled one at a time, so only the headers and
        // the message that is still arriving count against the buffer limit.
        let buffered_bytes = if self.call.is_client_streaming() {
            self.metadata + incomplete_bytes
        } else {
            self.total
        };
        self.call.set_buffered(buffered_bytes)
    }

    /// Returns the next decompressed message.
    fn next_decompressed(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(decompressor) = &mut self.decompressor else {
            return Ok(None);
        };
        let message = decompressor.next()?;
        if let Some(message) = &message
            && !self.call.is_client_streaming()
        {
            self.total += message.len();
            self.call.set_buffered(self.total)?;
        }
        Ok(message)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = StdError;

    /// Returns the next frame of the request body, decompressed if the client compressed it.
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        loop {
            if let Some(message) = self.next_decompressed()? {
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }

            let frame = ready!(Pin::new(&mut self.body).poll_frame(context)).transpose()?;
            if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
                self.record_data(data)?;
            }

            // Compressed data goes through the decompressor. All other frames pass through
            // unchanged.
            let frame = match (frame.map(Frame::into_data), &mut self.decompressor) {
                (Some(Ok(data)), Some(decompressor)) => {
                    decompressor.push(data);
                    continue;
                }
                // The body ended in the middle of a message. Pass the incomplete message on, so
                // that the gRPC service rejects it.
                (None, Some(decompressor)) if !decompressor.is_empty() => {
                    Some(Frame::data(decompressor.take_partial()))
                }
                (Some(Ok(data)), None) => Some(Frame::data(data)),
                (Some(Err(trailers)), _) => Some(trailers),
                (None, _) => None,
            };
            return Poll::Ready(frame.map(Ok));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.decompressor
            .as_ref()
            .is_none_or(Decompressor::is_empty)
            && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.decompressor.is_none() {
            self.body.size_hint()
        } else {
            SizeHint::default()
        }
    }
}

/// Tracks the gRPC message boundaries in a request body.
#[derive(Debug, Default)]
struct MessageFraming {
    /// The bytes received so far of the current gRPC message's prefix, which consists of the
    /// compression flag and a four-byte length.
    prefix: [u8; 5],
    /// The number of bytes received so far of the current gRPC message, including its prefix.
    arrived: usize,
    /// The number of bytes still missing from the current message, once its length is known.
    missing: usize,
}

impl MessageFraming {
    /// Scans the next chunk of the request body. Returns how many bytes of an incomplete gRPC
    /// message have arrived, or 0 if the chunk ends at a message boundary.
    fn advance(&mut self, mut data: &[u8]) -> usize {
        while !data.is_empty() {
            if self.missing == 0 {
                let prefix = &mut self.prefix[self.arrived..];
                let len = prefix.len().min(data.len());
                prefix[..len].copy_from_slice(&data[..len]);
                self.arrived += len;
                data = &data[len..];
                if self.arrived == self.prefix.len() {
                    let [_flag, len_bytes @ ..] = self.prefix;
                    self.missing =
                        usize::try_from(u32::from_be_bytes(len_bytes)).unwrap_or(usize::MAX);
                }
            }

            let len = self.missing.min(data.len());
            self.arrived += len;
            self.missing -= len;
            data = &data[len..];
            if self.missing == 0 && self.arrived >= self.prefix.len() {
                self.arrived = 0;
            }
        }
        self.arrived
    }
}

/// The body of a response.
///
/// When the body of a gRPC call ends, the metrics record the status from its trailers, or
/// `Cancelled` if the client did not wait for the trailers. Bytes that the client has not read
/// count against the buffer limit. A response that is generated while the client reads it, such as
/// a watch stream, pauses while the connection has too many unread bytes of such responses.
#[derive(Debug)]
pub(crate) struct ResponseBody {
    body: tonic::body::Body,
    call: Option<Call>,
    buffers: ConnectionBuffers,
    built: Built,
    response_read: Option<Pin<Box<OwnedNotified>>>,
    /// The remainder of a data frame that is being passed to hyper in chunks.
    rest: Bytes,
    compressor: Option<Compressor>,
}

impl ResponseBody {
    pub(super) fn new(
        body: tonic::body::Body,
        call: Option<Call>,
        buffers: ConnectionBuffers,
        compressor: Option<Compressor>,
    ) -> Self {
        let on_demand = call.as_ref().is_some_and(Call::builds_response_on_demand);
        let built = if on_demand {
            Built::OnDemand
        } else {
            Built::AtOnce
        };
        Self {
            body,
            call,
            buffers,
            built,
            response_read: None,
            rest: Bytes::new(),
            compressor,
        }
    }

    fn poll_room(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while self.built == Built::OnDemand && !self.buffers.has_room_on_demand() {
            match &mut self.response_read {
                // Register for a wake-up when the client reads response data. The loop then checks
                // the buffer limit again before waiting, so that no wake-up is missed.
                None => self.response_read = Some(Box::pin(self.buffers.response_read())),
                Some(response_read) => {
                    ready!(response_read.as_mut().poll(context));
                    self.response_read = None;
                }
            }
        }
        self.response_read = None;
        Poll::Ready(())
    }

    /// Counts the bytes of a data frame, or records the call's status when the body ends.
    fn record_frame(&mut self, frame: Option<&Result<Frame<Bytes>, Status>>) {
        let Some(call) = &self.call else {
            return;
        };

        let code = match frame {
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    call.sent(data.len());
                }
                let Some(trailers) = frame.trailers_ref() else {
                    return;
                };
                super::calls::code(trailers).unwrap_or(Code::Ok)
            }
            Some(Err(status)) => status.code(),
            None => Code::Ok,
        };
        call.end(code);
        self.call = None;
    }

    /// Returns the next chunk of the current data frame.
    fn next_chunk(&mut self) -> Frame<Bytes> {
        let len = self.rest.len().min(CHUNK_BYTES);
        Frame::data(self.rest.split_to(len))
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    /// Returns the next frame of the response body. Data is compressed if the request was
    /// compressed, and split into chunks of at most [`CHUNK_BYTES`].
    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // Finish sending the data that was already taken from the inner body before taking more.
        if !self.rest.is_empty() {
            self.buffers.note_progress();
            return Poll::Ready(Some(Ok(self.next_chunk())));
        }
        if let Some(compressor) = &mut self.compressor
            && let Some(compressed) = ready!(compressor.poll_next(context))?
        {
            self.rest = self.buffers.track_response(compressed, self.built);
            return Poll::Ready(Some(Ok(self.next_chunk())));
        }

        // Apply backpressure: do not generate more of a streamed response while the client has too
        // much unread data.
        ready!(self.poll_room(context));
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        self.record_frame(frame.as_ref());
        let data = match frame {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            },
            end_or_error => return Poll::Ready(end_or_error),
        };

        // Charge the response data to the server's buffer limit now, because it takes memory even
        // while it waits to be compressed.
        let data = self.buffers.track_response(data, self.built);
        if let Some(compressor) = &mut self.compressor {
            compressor.push(data);
            return self.poll_frame(context);
        }
        self.rest = data;
        Poll::Ready(Some(Ok(self.next_chunk())))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty()
            && self.compressor.as_ref().is_none_or(Compressor::is_empty)
            && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let is_unchanged = self.rest.is_empty() && self.compressor.is_none();
        if is_unchanged {
            self.body.size_hint()
        } else {
            SizeHint::default()
        }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        if let Some(call) = &self.call {
            call.end(if self.is_end_stream() {
                Code::Ok
            } else {
                Code::Cancelled
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Messages may be cut into frames at any byte.
        #[test]
        fn the_arrived_part_of_a_message_is_known(
            lens in prop::collection::vec(0..600_u32, 1..8),
            cuts in prop::collection::vec(1..700_usize, 1..40),
        ) {
            let mut bytes = Vec::new();
            let mut ends = vec![0];
            for len in lens {
                bytes.push(0);
                bytes.extend(len.to_be_bytes());
                bytes.resize(bytes.len() + usize::try_from(len).unwrap(), 7);
                ends.push(bytes.len());
            }
            let mut framing = MessageFraming::default();
            let mut at = 0;
            for cut in cuts.into_iter().cycle() {
                let end = bytes.len().min(at + cut);
                let arrived = framing.advance(&bytes[at..end]);
                at = end;
                let start = ends.iter().rev().find(|end| **end <= at).unwrap();
                prop_assert_eq!(arrived, at - start);
                if at == bytes.len() {
                    break;
                }
            }
        }
    }
}
