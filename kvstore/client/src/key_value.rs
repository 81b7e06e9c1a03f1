//! The argument and result types of store requests.

use std::time::Duration;

use bytes::Bytes;
use etcd_client::proto::{PbKeyValue, PbResponseHeader};

/// A store key with its value and etcd metadata, as of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValue {
    /// The key as a string. The store allows any bytes, but the client skips, counts and logs keys
    /// that are not UTF-8.
    pub key: String,
    pub value: Bytes,
    /// Revision of the put that created the key.
    pub create_revision: i64,
    /// The store revision at which the key was last written.
    pub mod_revision: i64,
    /// Number of puts since the key was created, starting with 1.
    pub version: i64,
    /// Lease that the key is attached to, 0 for none.
    pub lease: i64,
}

impl KeyValue {
    /// Converts a key-value pair from its protobuf form. Returns the raw key as an error if it is
    /// not UTF-8.
    pub(crate) fn from_wire(wire: PbKeyValue) -> Result<Self, Vec<u8>> {
        let PbKeyValue {
            key,
            value,
            create_revision,
            mod_revision,
            version,
            lease,
        } = wire;
        let key =
            String::from_utf8(compact(key)).map_err(std::string::FromUtf8Error::into_bytes)?;
        Ok(Self {
            key,
            value: compact(value).into(),
            create_revision,
            mod_revision,
            version,
            lease,
        })
    }
}

/// Shrinks a decoded buffer that is mostly unused, because the client's memory limits count only
/// its length. Such a buffer results if a protobuf message repeats a field: the decoder keeps the
/// last value, but the capacity of the longest.
fn compact(bytes: Vec<u8>) -> Vec<u8> {
    if bytes.capacity() > 2 * bytes.len() {
        bytes.as_slice().to_vec()
    } else {
        bytes
    }
}

/// A consistent snapshot of all store keys with a given prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// The listed key-value pairs, sorted by key.
    pub key_values: Vec<KeyValue>,
    pub revision: i64,
}

/// Whether [`KvClient::create`](crate::KvClient::create) created the key or found an existing key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Creation {
    Created {
        revision: i64,
    },
    /// The key already existed and was not changed.
    Exists(KeyValue),
}

/// A put or deletion in a batch for [`KvClient::apply`](crate::KvClient::apply).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Sets a key, without a lease.
    Put { key: String, value: Vec<u8> },
    /// Deletes a key if it exists.
    Delete { key: String },
}

/// The result of a store health check by [`KvClient::probe`](crate::KvClient::probe).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The store's current revision.
    pub revision: i64,
    /// ID of the etcd cluster. Revisions of different clusters are not comparable.
    pub cluster_id: u64,
    /// How long the store took to answer the probe, including the time to connect.
    pub round_trip: Duration,
}

/// The cluster ID and revision from a response header. A valid response always has a cluster ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) cluster_id: u64,
    pub(crate) revision: i64,
}

impl Header {
    pub(crate) fn from_wire(wire: Option<&PbResponseHeader>) -> Option<Self> {
        let header = wire?;
        (header.cluster_id != 0).then_some(Self {
            cluster_id: header.cluster_id,
            revision: header.revision,
        })
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn a_repeated_field_needs_only_the_memory_of_its_last_version() {
        let encoded = |len| {
            PbKeyValue {
                key: vec![b'k'; len],
                value: vec![b'v'; len],
                ..PbKeyValue::default()
            }
            .encode_to_vec()
        };
        let wire = PbKeyValue::decode(&[encoded(1_000), encoded(10)].concat()[..]).unwrap();
        let KeyValue { key, value, .. } = KeyValue::from_wire(wire).unwrap();
        assert_eq!((key.capacity(), Vec::from(value).capacity()), (10, 10));
    }
}
