//! A version of a key, stored as the bytes that clients receive.
//!
//! ```text
//! KeyValue ─► one shared allocation:  [0 │ sub revision, 4 bytes]  key  create  mod  version  value  lease
//!                                      only if it is not 0         └──── encoded mvccpb.KeyValue ─────┘
//! ```
//!
//! Invariants:
//! - The encoding is canonical, like etcd's: fields are in order, zero and empty fields are
//!   omitted, and numbers use their shortest form. Equal versions thus have equal bytes, here and
//!   in etcd.
//! - A deletion is also a version. It has only a key and a mod revision, as in etcd's watch responses.

mod wire;

use std::fmt;
use std::sync::Arc;

use crate::LeaseId;

/// A version of a key with its value and metadata. Cheap to clone.
///
/// Each accessor parses the encoding from its start, which takes a few nanoseconds.
#[derive(Clone)]
pub struct KeyValue(Arc<[u8]>);

/// The decoded fields of a [`KeyValue`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Fields<'a> {
    pub key: &'a [u8],
    /// The revision at which the key was created, or 0 if this version records the key's deletion.
    pub create_revision: i64,
    /// The revision of the put or deletion that produced this version of the key.
    pub mod_revision: i64,
    /// The number of puts since the key was created, starting at 1. It is 0 if the key was deleted.
    pub version: i64,
    /// The value stored under the key, which may be empty.
    pub value: &'a [u8],
    pub lease: Option<LeaseId>,
}

/// The error for bytes that are not the canonical encoding of an `mvccpb.KeyValue` message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a key and its value as etcd encodes them")]
pub struct InvalidKeyValue;

/// The first byte of an encoded key version that is prefixed with its sub revision (the index of
/// the change within its revision). No protobuf message starts with 0, because there is no field 0.
const SUB_REVISION: u8 = 0;
/// The length in bytes of the optional header before an encoded key-value pair. It holds a marker
/// byte, and the position of this change among the changes made at the same revision.
const PREFIX_LEN: usize = 5;

impl KeyValue {
    pub fn new(fields: &Fields<'_>) -> Self {
        Self::with_sub_revision(fields, 0)
    }

    /// Encodes a key with its value and metadata. One revision can change several keys, and
    /// `sub_revision` is the zero-based index of this change among them.
    pub fn with_sub_revision(fields: &Fields<'_>, sub_revision: u32) -> Self {
        let prefix_len = if sub_revision == 0 { 0 } else { PREFIX_LEN };
        // Encode directly into the `Arc`, so that a key version needs only one allocation.
        let mut bytes: Arc<[u8]> =
            std::iter::repeat_n(0, prefix_len + wire::encoded_len(fields)).collect();
        if let Some(bytes) = Arc::get_mut(&mut bytes) {
            let (prefix, encoded) = bytes.split_at_mut(prefix_len);
            if let Some(sub_revision_bytes) = prefix.get_mut(1..) {
                sub_revision_bytes.copy_from_slice(&sub_revision.to_be_bytes());
            }
            wire::encode(fields, encoded);
        }
        Self(bytes)
    }

    /// Rebuilds a key-value pair from the results of [`KeyValue::encoded`] and
    /// [`KeyValue::sub_revision`].
    ///
    /// # Errors
    /// [`InvalidKeyValue`] if `encoded` is not in canonical form.
    pub fn from_encoded(encoded: &[u8], sub_revision: u32) -> Result<Self, InvalidKeyValue> {
        wire::validate(encoded)?;
        if sub_revision == 0 {
            return Ok(Self(encoded.into()));
        }

        let mut bytes = Vec::with_capacity(PREFIX_LEN + encoded.len());
        bytes.push(SUB_REVISION);
        bytes.extend_from_slice(&sub_revision.to_be_bytes());
        bytes.extend_from_slice(encoded);
        Ok(Self(bytes.into()))
    }

    /// Restores a key version from the bytes that etcd stores on disk
    /// ([`KeyValue::stored_by_etcd`]).
    ///
    /// # Errors
    /// [`InvalidKeyValue`] if `stored` is not in canonical form, or belongs to another revision.
    pub fn from_stored_by_etcd(
        stored: &[u8],
        revision: i64,
        sub_revision: u32,
        is_deletion: bool,
    ) -> Result<Self, InvalidKeyValue> {
        if is_deletion {
            let is_key = wire::validate(stored).is_ok() && wire::key_field(stored) == stored;
            return if is_key {
                Ok(Self::deletion(wire::key(stored), revision, sub_revision))
            } else {
                Err(InvalidKeyValue)
            };
        }

        let version = Self::from_encoded(stored, sub_revision)?;
        let is_put = version.mod_revision() == revision && !version.is_deletion();
        if is_put {
            Ok(version)
        } else {
            Err(InvalidKeyValue)
        }
    }

    /// Prefetches the start of the encoded key-value pair into the CPU cache by reading two of its
    /// bytes.
    pub(crate) fn first_bytes(&self) -> u8 {
        let byte = |offset: usize| self.0.get(offset).copied().unwrap_or(0);
        byte(0) ^ byte(40)
    }

    /// Returns this key version as an encoded `mvccpb.KeyValue` protobuf message.
    pub fn encoded(&self) -> &[u8] {
        match self.0.first() {
            Some(&SUB_REVISION) => self.0.get(PREFIX_LEN..).unwrap_or_default(),
            _ => &self.0,
        }
    }

    /// Returns the zero-based index of this change among the changes made at the same revision.
    pub fn sub_revision(&self) -> u32 {
        match *self.0 {
            [SUB_REVISION, a, b, c, d, ..] => u32::from_be_bytes([a, b, c, d]),
            _ => 0,
        }
    }

    /// Decodes the key, the value and all metadata at once.
    pub fn fields(&self) -> Fields<'_> {
        wire::fields(self.encoded())
    }

    pub fn key(&self) -> &[u8] {
        wire::key(self.encoded())
    }

    pub fn value(&self) -> &[u8] {
        self.fields().value
    }

    pub fn create_revision(&self) -> i64 {
        self.fields().create_revision
    }

    pub fn mod_revision(&self) -> i64 {
        self.fields().mod_revision
    }

    pub fn version(&self) -> i64 {
        self.fields().version
    }

    pub fn lease(&self) -> Option<LeaseId> {
        self.fields().lease
    }

    /// Whether `self` and `other` point to the same allocation.
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn deletion(key: &[u8], revision: i64, sub_revision: u32) -> Self {
        let fields = Fields {
            key,
            mod_revision: revision,
            ..Fields::default()
        };
        Self::with_sub_revision(&fields, sub_revision)
    }

    /// Returns the bytes that etcd would store on disk and hash for this key-value pair. For a
    /// deleted key, they contain only the key.
    pub fn stored_by_etcd(&self) -> &[u8] {
        let encoded = self.encoded();
        if self.is_deletion() {
            wire::key_field(encoded)
        } else {
            encoded
        }
    }

    /// Whether this version is the deletion of the key.
    pub fn is_deletion(&self) -> bool {
        wire::is_deletion(self.encoded())
    }
}

/// Two key-value pairs are equal if they look the same to clients. Their order among the changes of
/// one revision is ignored.
impl PartialEq for KeyValue {
    fn eq(&self, other: &Self) -> bool {
        self.encoded() == other.encoded()
    }
}

impl Eq for KeyValue {}

impl fmt::Debug for KeyValue {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:?}, sub revision {}",
            self.fields(),
            self.sub_revision()
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn encoding_matches_etcd() {
        let lease = LeaseId::new(-1).ok();
        let fields = Fields {
            key: b"k",
            create_revision: 2,
            mod_revision: 300,
            version: 2,
            value: b"v",
            lease,
        };
        let lease = [
            0x30, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01,
        ];
        let expected = [
            &b"\x0a\x01k\x10\x02\x18\xac\x02\x20\x02\x2a\x01v"[..],
            &lease,
        ]
        .concat();
        assert_eq!(KeyValue::new(&fields).encoded(), expected);
        assert_eq!(
            KeyValue::deletion(b"k", 5, 0).encoded(),
            b"\x0a\x01k\x18\x05"
        );
    }

    #[test]
    fn non_canonical_encodings_are_refused() {
        let refused: [&[u8]; 9] = [
            b"\x0a",
            b"\x0a\x02k",
            b"\x0a\x00",
            b"\x18\x05\x10\x05",
            b"\x18\x05\x18\x05",
            b"\x18\x85\x00",
            b"\x18\x00",
            b"\x18\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02",
            b"\x38\x01",
        ];
        for bytes in refused {
            assert_eq!(
                KeyValue::from_encoded(bytes, 0),
                Err(InvalidKeyValue),
                "{bytes:x?}"
            );
        }
    }

    fn any_number() -> impl Strategy<Value = i64> {
        prop_oneof![0i64..300, any::<i64>()]
    }

    proptest! {
        #[test]
        fn encoded_fields_round_trip(
            key in prop::collection::vec(any::<u8>(), 0..300),
            value in prop::collection::vec(any::<u8>(), 0..300),
            numbers in prop::array::uniform4(any_number()),
            sub_revision in prop_oneof![Just(0), any::<u32>()],
        ) {
            let [create_revision, mod_revision, version, lease] = numbers;
            let lease = LeaseId::new(lease).ok();
            let fields = Fields { key: &key, create_revision, mod_revision, version, value: &value, lease };
            let kv = KeyValue::with_sub_revision(&fields, sub_revision);
            prop_assert_eq!(kv.fields(), fields);
            prop_assert_eq!((kv.key(), kv.sub_revision()), (&key[..], sub_revision));
            prop_assert_eq!(kv.is_deletion(), create_revision == 0 && version == 0 && value.is_empty());
            let copy = KeyValue::from_encoded(kv.encoded(), sub_revision).unwrap();
            prop_assert_eq!(copy.0, kv.0);
        }

        /// Arbitrary bytes are refused, or are the canonical encoding of their fields.
        #[test]
        fn accepted_bytes_are_canonical(bytes in prop::collection::vec(prop_oneof![
            prop::sample::select(vec![0u8, 1, 2, 0x0a, 0x10, 0x18, 0x20, 0x2a, 0x30, 0x80]), any::<u8>(),
        ], 0..24)) {
            if let Ok(kv) = KeyValue::from_encoded(&bytes, 0) {
                let copy = KeyValue::new(&kv.fields());
                prop_assert_eq!(copy.encoded(), &bytes[..]);
            }
        }
    }
}
