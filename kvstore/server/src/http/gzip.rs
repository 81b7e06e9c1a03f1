//! Per-message gzip compression for gRPC (gRPC over HTTP/2, "Compression").
//!
//! ```text
//! request ─► Decompressor ─► uncompressed messages ─► the call ─► Compressor ─► response
//! ```
//!
//! Invariants:
//! - The message size limit also applies after decompression, whatever length a message claims.
//! - A message is decompressed only after the previous message was consumed.
//! - A large response is compressed in chunks, and other tasks of the thread run in between.

mod message_buffer;

use std::io::{Read, Write};
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use http::HeaderMap;
use tonic::Status;

use message_buffer::MessageBuffer;

/// The gRPC header that names the compression algorithm of a call's messages.
pub(super) const ENCODING: &str = "grpc-encoding";
pub(super) const GZIP: &str = "gzip";

/// The length of a gRPC message prefix: a one-byte compression flag and a four-byte length.
const PREFIX_LEN: usize = 5;
/// Messages below this size in bytes are not compressed, because compression would save too little.
const MIN_COMPRESSED: usize = 256;
/// The number of bytes that are compressed in one step, which takes a few milliseconds.
const CHUNK_BYTES: usize = 256 << 10;

/// Removes the `grpc-encoding` header from a request, because a [`Decompressor`] undoes the
/// compression. Returns whether messages may be compressed with gzip.
///
/// # Errors
/// Returns etcd's error if the header names a compression other than gzip.
pub(super) fn take_encoding(headers: &mut HeaderMap) -> Result<bool, Status> {
    let encoding = headers.remove(ENCODING);
    match encoding
        .as_ref()
        .map(|encoding| String::from_utf8_lossy(encoding.as_bytes()))
    {
        None => Ok(false),
        Some(encoding) if encoding.is_empty() || encoding == "identity" => Ok(false),
        Some(encoding) if encoding == GZIP => Ok(true),
        Some(encoding) => Err(Status::unimplemented(format!(
            "grpc: Decompressor is not installed for grpc-encoding {encoding:?}"
        ))),
    }
}

/// Decompresses the messages of a request.
#[derive(Debug)]
pub(super) struct Decompressor {
    buffer: MessageBuffer,
    max_message: usize,
}

impl Decompressor {
    /// Creates a decompressor that limits gRPC messages to `max_message` bytes, both before and
    /// after decompression.
    pub(super) fn new(max_message: usize) -> Self {
        Self {
            buffer: MessageBuffer::default(),
            max_message,
        }
    }

    /// Adds a chunk of the request body to decompress. Call this only after [`Self::next`] has
    /// returned `None`.
    pub(super) fn push(&mut self, data: Bytes) {
        self.buffer.push(data);
    }

    /// Returns the next complete gRPC message of the request, decompressed and with its length
    /// prefix.
    ///
    /// # Errors
    /// Returns etcd's gRPC errors if the message is too large or cannot be decompressed.
    pub(super) fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(message) = self.buffer.next(self.max_message)? else {
            return Ok(None);
        };

        // A message with an invalid compression flag is passed on, and the gRPC service rejects it.
        let is_compressed = message[0] == 1;
        Ok(Some(if is_compressed {
            decompress(&message[PREFIX_LEN..], self.max_message)?
        } else {
            message
        }))
    }

    /// Returns the leftover bytes of a request body that ended in the middle of a gRPC message.
    /// They are passed on, so that the gRPC service rejects the truncated request.
    pub(super) fn take_partial(&mut self) -> Bytes {
        self.buffer.take_partial()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }
}

/// Decompresses the payload of a gRPC message, and returns it with a new length prefix. Fails if
/// the payload is not valid gzip, or expands to more than `max_message` bytes.
fn decompress(compressed: &[u8], max_message: usize) -> Result<Bytes, Status> {
    let too_large = |len: usize| {
        Status::resource_exhausted(format!(
            "grpc: received message after decompression larger than max ({len} vs. {max_message})"
        ))
    };

    // A gzip file ends with its uncompressed length (RFC 1952, "ISIZE"), so that most large messages can be
    // refused before they take memory. The length may be wrong, so `take` below limits it too.
    let claimed_len = compressed
        .last_chunk()
        .map_or(0, |len| u32::from_le_bytes(*len));
    let claimed_len = usize::try_from(claimed_len).unwrap_or(usize::MAX);
    if claimed_len > max_message {
        return Err(too_large(claimed_len));
    }

    // Leave room for the length prefix, and read one byte past the limit to detect an oversized
    // message.
    let mut message = Vec::with_capacity(PREFIX_LEN + claimed_len);
    message.resize(PREFIX_LEN, 0);
    let limit = (max_message as u64).saturating_add(1);
    MultiGzDecoder::new(compressed)
        .take(limit)
        .read_to_end(&mut message)
        .map_err(|error| {
            Status::internal(format!(
                "grpc: failed to decompress the received message: {error}"
            ))
        })?;

    let len = message.len() - PREFIX_LEN;
    match u32::try_from(len) {
        Ok(prefix) if len <= max_message => {
            message[1..PREFIX_LEN].copy_from_slice(&prefix.to_be_bytes());
        }
        _ => return Err(too_large(len)),
    }
    Ok(message.into())
}

/// Compresses the messages of a response.
#[derive(Debug, Default)]
pub(super) struct Compressor {
    buffer: MessageBuffer,
    in_progress: Option<PartlyCompressed>,
}

#[derive(Debug)]
struct PartlyCompressed {
    message: Bytes,
    /// The offset of the next byte to compress, from the start of the gRPC message's length prefix.
    consumed_bytes: usize,
    encoder: GzEncoder<Vec<u8>>,
}

impl PartlyCompressed {
    /// Compresses the next chunk of the gRPC message. Returns whether that was the last chunk.
    fn compress_chunk(&mut self) -> std::io::Result<bool> {
        let end = self.message.len().min(self.consumed_bytes + CHUNK_BYTES);
        self.encoder
            .write_all(&self.message[self.consumed_bytes..end])?;
        self.consumed_bytes = end;
        Ok(end == self.message.len())
    }

    /// Returns the compressed gRPC message, or the original message if compression saved no space.
    fn finish(self) -> std::io::Result<Bytes> {
        let mut compressed = self.encoder.finish()?;
        match u32::try_from(compressed.len() - PREFIX_LEN) {
            Ok(len) if compressed.len() < self.message.len() => {
                // Fill in the message prefix: the compression flag, then the payload length.
                compressed[0] = 1;
                compressed[1..PREFIX_LEN].copy_from_slice(&len.to_be_bytes());
                Ok(Bytes::from(compressed))
            }
            _ => Ok(self.message),
        }
    }
}

impl Compressor {
    /// Adds a chunk of the response body to compress. Call this only after [`Self::poll_next`] has
    /// returned `None`.
    pub(super) fn push(&mut self, data: Bytes) {
        self.buffer.push(data);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buffer.is_empty() && self.in_progress.is_none()
    }

    /// Returns the next gRPC message of the response, compressed if that makes it smaller. Returns
    /// `None` if no complete message is buffered.
    ///
    /// # Errors
    /// Passes on encoder errors, which do not occur when the encoder writes to memory.
    pub(super) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, Status>> {
        let Some(in_progress) = &mut self.in_progress else {
            // No message is being compressed, so start on the next buffered message.
            let Some(message) = self.buffer.next(usize::MAX)? else {
                return Poll::Ready(Ok(None));
            };
            if message.len() < MIN_COMPRESSED {
                return Poll::Ready(Ok(Some(message)));
            }

            let encoder = GzEncoder::new(vec![0; PREFIX_LEN], Compression::fast());
            self.in_progress = Some(PartlyCompressed {
                message,
                consumed_bytes: PREFIX_LEN,
                encoder,
            });
            return self.poll_next(context);
        };

        // Compress one chunk per poll, so that other tasks can run in between.
        let is_complete = in_progress.compress_chunk()?;
        if !is_complete {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        let message = self
            .in_progress
            .take()
            .map(PartlyCompressed::finish)
            .transpose()?;
        Poll::Ready(Ok(message))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use proptest::prelude::*;

    use super::*;

    const MAX_MESSAGE: usize = 5_000;

    fn framed(flag: u8, bytes: &[u8]) -> Vec<u8> {
        [
            &[flag],
            &u32::try_from(bytes.len()).unwrap().to_be_bytes()[..],
            bytes,
        ]
        .concat()
    }

    fn zipped(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    /// Decompresses a body that arrives in chunks of `chunk` bytes.
    fn decompress_body(body: &[u8], chunk: usize) -> Result<Vec<u8>, Status> {
        let mut decompressor = Decompressor::new(MAX_MESSAGE);
        let mut plain = Vec::new();
        for chunk in body.chunks(chunk) {
            decompressor.push(Bytes::copy_from_slice(chunk));
            while let Some(message) = decompressor.next()? {
                plain.extend_from_slice(&message);
            }
        }
        plain.extend_from_slice(&decompressor.take_partial());
        assert!(decompressor.is_empty());
        Ok(plain)
    }

    /// Compresses a body that arrives in chunks of `chunk` bytes.
    fn compress_body(body: &[u8], chunk: usize) -> Vec<u8> {
        let mut compressor = Compressor::default();
        let mut compressed = Vec::new();
        let mut context = Context::from_waker(Waker::noop());
        for chunk in body.chunks(chunk) {
            compressor.push(Bytes::copy_from_slice(chunk));
            loop {
                match compressor.poll_next(&mut context) {
                    Poll::Ready(Ok(Some(message))) => compressed.extend_from_slice(&message),
                    Poll::Ready(Ok(None)) => break,
                    Poll::Ready(Err(error)) => panic!("{error}"),
                    Poll::Pending => {}
                }
            }
        }
        assert!(compressor.is_empty());
        compressed
    }

    proptest! {
        /// A body may arrive in chunks of any size. An incomplete message at its end is passed on unchanged.
        #[test]
        fn compressed_messages_are_decompressed(
            messages in prop::collection::vec((any::<bool>(), prop::collection::vec(0..3_u8, 0..600)), 0..8),
            end in prop::collection::vec(0..=1_u8, 0..5),
            chunk in 1..700_usize,
        ) {
            let mut body = Vec::new();
            let mut plain = Vec::new();
            for (is_compressed, message) in messages {
                let sent = if is_compressed { zipped(&message) } else { message.clone() };
                body.extend(framed(u8::from(is_compressed), &sent));
                plain.extend(framed(0, &message));
            }
            prop_assert_eq!(decompress_body(&compress_body(&plain, chunk), chunk).unwrap(), plain.clone());
            body.extend(&end);
            // An incomplete message loses its compression flag.
            plain.extend(end.iter().enumerate().map(|(at, byte)| if at == 0 { 0 } else { *byte }));
            prop_assert_eq!(decompress_body(&body, chunk).unwrap(), plain);
        }

        #[test]
        fn arbitrary_bytes_are_decompressed_or_refused(
            bytes in prop::collection::vec(any::<u8>(), 0..300),
            at in any::<prop::sample::Index>(),
            chunk in 1..400_usize,
        ) {
            // Also a valid message with one changed bit.
            let mut corrupt = framed(1, &zipped(&bytes));
            let at = at.index(corrupt.len());
            corrupt[at] ^= 1 << (chunk % 8);
            for bytes in [bytes, corrupt] {
                if let Ok(plain) = decompress_body(&bytes, chunk) {
                    prop_assert!(plain.len() <= bytes.len() + MAX_MESSAGE);
                }
            }
        }
    }

    #[test]
    fn a_decompressed_message_is_no_larger_than_an_uncompressed_one_may_be() {
        let fits = framed(1, &zipped(&[7; MAX_MESSAGE]));
        assert_eq!(
            decompress_body(&fits, 10).unwrap(),
            framed(0, &[7; MAX_MESSAGE])
        );
        // One that states its length, and one that claims to be small.
        let honest = framed(1, &zipped(&vec![0; 8 << 20]));
        let lies = framed(1, &[zipped(&vec![0; 8 << 20]), zipped(&[])].concat());
        for (bomb, len) in [(honest, 8 << 20), (lies, MAX_MESSAGE + 1)] {
            let refusal = decompress(&bomb[PREFIX_LEN..], MAX_MESSAGE).unwrap_err();
            assert_eq!(refusal.code(), tonic::Code::ResourceExhausted);
            assert!(
                refusal
                    .message()
                    .ends_with(&format!("({len} vs. {MAX_MESSAGE})")),
                "{refusal}"
            );
            // Both are too large even before decompression.
            let refusal = decompress_body(&bomb, bomb.len()).unwrap_err();
            assert!(
                refusal
                    .message()
                    .starts_with("grpc: received message larger than max"),
                "{refusal}"
            );
        }
    }

    #[test]
    fn a_large_response_is_compressed_in_chunks() {
        let message = framed(0, &vec![7; 3 * CHUNK_BYTES]);
        let mut compressor = Compressor::default();
        compressor.push(message.clone().into());
        let mut context = Context::from_waker(Waker::noop());
        let mut pauses = 0;
        while compressor.poll_next(&mut context).is_pending() {
            pauses += 1;
        }
        assert_eq!(pauses, 2);
        let noise: Vec<u8> = (0..2_000).map(|_| fastrand::u8(..)).collect();
        for (message, flag) in [(message, 1), (framed(0, &noise), 0), (framed(0, &[]), 0)] {
            assert_eq!(compress_body(&message, message.len())[0], flag);
        }
    }
}
