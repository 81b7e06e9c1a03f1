//! Reassembles complete messages from the chunks of a body.

use bytes::{Bytes, BytesMut};
use tonic::Status;

use super::PREFIX_LEN;
use crate::grpc::message_larger_than;

/// Reassembles complete messages from the chunks of a body.
#[derive(Debug, Default)]
pub(super) struct MessageBuffer {
    /// The start of a message whose end has not arrived.
    partial: BytesMut,
    /// The unprocessed data that follows the partial message.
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

    /// Returns the next complete message with its prefix.
    ///
    /// # Errors
    /// Fails if the message is longer than `max_message` bytes.
    pub(super) fn next(&mut self, max_message: usize) -> Result<Option<Bytes>, Status> {
        loop {
            let message_start = if self.partial.is_empty() {
                &self.rest[..]
            } else {
                &self.partial[..]
            };
            let len = match message_start.first_chunk::<PREFIX_LEN>() {
                None => PREFIX_LEN,
                Some(&[_flag, len_bytes @ ..]) => {
                    let len = usize::try_from(u32::from_be_bytes(len_bytes)).unwrap_or(usize::MAX);
                    if len > max_message {
                        return Err(message_larger_than(len, max_message));
                    }
                    PREFIX_LEN + len
                }
            };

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

            // If only the prefix was completed, loop again to read the payload, unless the message
            // is empty.
            if len > PREFIX_LEN || self.partial[1..].iter().all(|byte| *byte == 0) {
                return Ok(Some(self.partial.split().freeze()));
            }
        }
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
