//! Reassembles complete gRPC messages from the chunks of an HTTP body.

use bytes::{Bytes, BytesMut};
use tonic::Status;

use super::PREFIX_LEN;
use crate::grpc::message_larger_than;

/// Reassembles complete gRPC messages from the chunks of an HTTP body.
#[derive(Debug, Default)]
pub(super) struct MessageBuffer {
    /// The start of a message whose end has not arrived.
    partial: BytesMut,
    /// The part of the latest HTTP body chunk that has not been split into gRPC messages yet.
    rest: Bytes,
}

impl MessageBuffer {
    /// Adds a chunk of the HTTP body to the buffer. Call this only after [`Self::next`] has
    /// returned `None`.
    pub(super) fn push(&mut self, data: Bytes) {
        debug_assert!(
            self.rest.is_empty(),
            "the previous chunk has complete messages left"
        );
        self.rest = data;
    }

    /// Returns the next complete gRPC message with its length prefix, or `None` if more data is
    /// needed.
    ///
    /// # Errors
    /// Fails if the message is longer than `max_message` bytes.
    pub(super) fn next(&mut self, max_message: usize) -> Result<Option<Bytes>, Status> {
        loop {
            let len = self.needed_len(max_message)?;

            // A message that lies within one chunk is returned without a copy.
            if self.partial.is_empty() && self.rest.len() >= len {
                return Ok(Some(self.rest.split_to(len)));
            }

            let next_bytes = self
                .rest
                .split_to((len - self.partial.len()).min(self.rest.len()));
            self.partial.extend_from_slice(&next_bytes);
            if self.partial.len() < len {
                return Ok(None);
            }

            // The gRPC message is complete if its payload has been read, or if its prefix gives a
            // length of zero. Otherwise, loop again to read the payload.
            let has_read_payload = len > PREFIX_LEN;
            if has_read_payload || self.partial[1..].iter().all(|byte| *byte == 0) {
                return Ok(Some(self.partial.split().freeze()));
            }
        }
    }

    /// Returns the total length of the next gRPC message, or just the length of a message prefix if
    /// the prefix is still incomplete. Fails if the payload is longer than `max_message` bytes.
    fn needed_len(&self, max_message: usize) -> Result<usize, Status> {
        let message_start = if self.partial.is_empty() {
            &self.rest[..]
        } else {
            &self.partial[..]
        };
        let Some(&[_flag, len_bytes @ ..]) = message_start.first_chunk::<PREFIX_LEN>() else {
            return Ok(PREFIX_LEN);
        };

        let payload_len = usize::try_from(u32::from_be_bytes(len_bytes)).unwrap_or(usize::MAX);
        if payload_len > max_message {
            return Err(message_larger_than(payload_len, max_message));
        }
        Ok(PREFIX_LEN + payload_len)
    }

    /// Returns the incomplete gRPC message at the end of the body with its compression flag
    /// cleared, so that the service reports only that the message is incomplete.
    pub(super) fn take_partial(&mut self) -> Bytes {
        if let Some(flag) = self.partial.first_mut().filter(|flag| **flag == 1) {
            *flag = 0;
        }
        self.partial.split().freeze()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.partial.is_empty() && self.rest.is_empty()
    }
}
