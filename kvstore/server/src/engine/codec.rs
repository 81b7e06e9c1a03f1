//! Conversion between the engine's types and protocol buffers.
//!
//! Files and calls between members use our own messages (`proto/landbridge/raft/v1`), never openraft's
//! serialization. So a new version of that library can read old files.

use landbridge_kvstore_store::InvalidKeyValue;

mod auth;
mod command;
mod log;
pub(super) mod peer;
mod snapshot;

pub(super) use log::{
    Durable, Record, batch_from_proto, batch_to_proto, decode_frame, decode_prologue, encode_entry,
    encode_prologue, encode_record,
};
pub(super) use snapshot::{
    Block, Head, decode_block, encode_end, encode_head, encode_parts, part_to_proto,
};

#[expect(
    unreachable_pub,
    unused_qualifications,
    clippy::allow_attributes_without_reason,
    clippy::large_enum_variant,
    clippy::pedantic,
    reason = "generated"
)]
pub(super) mod proto {
    tonic::include_proto!("landbridge.raft.v1");
}

/// An error in decoding a protobuf message from disk or from another member. It means that the
/// content is invalid or unsupported, not that the bytes were corrupted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("not a message of the store's log")]
    Malformed(#[from] prost::DecodeError),
    #[error(transparent)]
    KeyValue(#[from] InvalidKeyValue),
    /// A field is missing or has an unknown value.
    #[error("{what} is missing, or was written by a newer version")]
    Unknown { what: &'static str },
    #[error("log entry {index} does not follow the previous entry")]
    Gap { index: u64 },
    #[error("invalid membership: {reason}")]
    Membership { reason: String },
}

/// Unwraps a required protobuf field, or returns an error that describes the field as `what`.
fn required<T>(part: Option<T>, what: &'static str) -> Result<T, DecodeError> {
    part.ok_or(DecodeError::Unknown { what })
}
