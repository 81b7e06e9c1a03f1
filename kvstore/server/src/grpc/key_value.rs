//! An `mvccpb.KeyValue` that wraps the store's already encoded record, so that building a response
//! only copies bytes.

use std::hash::{Hash, Hasher};

use bytes::{Buf, BufMut, Bytes};
use landbridge_kvstore_store::{Fields, KeyValue, LeaseId};
use prost::encoding::{
    self, DecodeContext, WireType, encode_key, encode_varint, int64, key_len, skip_field,
};
use prost::{DecodeError, Message};

/// Field numbers of `mvccpb.KeyValue`.
mod tag {
    pub(super) const KEY: u32 = 1;
    pub(super) const CREATE_REVISION: u32 = 2;
    pub(super) const MOD_REVISION: u32 = 3;
    pub(super) const VERSION: u32 = 4;
    pub(super) const VALUE: u32 = 5;
    pub(super) const LEASE: u32 = 6;
}

/// A key-value pair in a gRPC message. In the default message, all fields are empty.
#[derive(Clone, Debug, Default)]
pub struct KeyValueMessage {
    record: Option<KeyValue>,
    without_value: bool,
}

/// Two key-value messages are equal if all of their decoded fields are equal.
impl PartialEq for KeyValueMessage {
    fn eq(&self, other: &Self) -> bool {
        self.fields() == other.fields()
    }
}

impl Eq for KeyValueMessage {}

impl Hash for KeyValueMessage {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.fields().hash(state);
    }
}

impl From<KeyValue> for KeyValueMessage {
    fn from(kv: KeyValue) -> Self {
        Self {
            record: Some(kv),
            without_value: false,
        }
    }
}

impl KeyValueMessage {
    /// Creates a key-value message that omits the value, for range requests with `keys_only`.
    pub fn keys_only(kv: KeyValue) -> Self {
        Self {
            record: Some(kv),
            without_value: true,
        }
    }

    pub fn key(&self) -> &[u8] {
        self.record.as_ref().map_or(&[], KeyValue::key)
    }

    pub fn value(&self) -> &[u8] {
        self.fields().value
    }

    /// Returns the revision at which the key was last created, or 0 in a delete event.
    pub fn create_revision(&self) -> i64 {
        self.fields().create_revision
    }

    pub fn mod_revision(&self) -> i64 {
        self.fields().mod_revision
    }

    /// Returns the number of puts since the key was last created, or 0 in a delete event.
    pub fn version(&self) -> i64 {
        self.fields().version
    }

    /// The ID of the key's lease, or 0 if the key has no lease.
    pub fn lease(&self) -> i64 {
        self.fields().lease.map_or(0, LeaseId::get)
    }

    fn fields(&self) -> Fields<'_> {
        let fields = self.record.as_ref().map_or_default(KeyValue::fields);
        if self.without_value {
            Fields {
                value: &[],
                ..fields
            }
        } else {
            fields
        }
    }

    fn encoded(&self) -> &[u8] {
        self.record.as_ref().map_or(&[], KeyValue::encoded)
    }
}

fn encode_bytes(tag: u32, bytes: &[u8], buf: &mut impl BufMut) {
    if !bytes.is_empty() {
        encode_key(tag, WireType::LengthDelimited, buf);
        encode_varint(bytes.len() as u64, buf);
        buf.put_slice(bytes);
    }
}

fn encode_number(tag: u32, number: i64, buf: &mut impl BufMut) {
    if number != 0 {
        int64::encode(tag, &number, buf);
    }
}

impl Message for KeyValueMessage {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        if !self.without_value {
            return buf.put_slice(self.encoded());
        }

        let fields = self.fields();
        encode_bytes(tag::KEY, fields.key, buf);
        encode_number(tag::CREATE_REVISION, fields.create_revision, buf);
        encode_number(tag::MOD_REVISION, fields.mod_revision, buf);
        encode_number(tag::VERSION, fields.version, buf);
        encode_number(tag::LEASE, self.lease(), buf);
    }

    fn encoded_len(&self) -> usize {
        let record_len = self.encoded().len();
        if !self.without_value {
            return record_len;
        }

        let value = self.record.as_ref().map_or(&[][..], KeyValue::value);
        if value.is_empty() {
            return record_len;
        }
        record_len - key_len(tag::VALUE) - prost::length_delimiter_len(value.len()) - value.len()
    }

    /// Decodes one protobuf field, and rebuilds the encoded key-value record with that field set.
    ///
    /// Only clients decode key-value messages, so the cost of one copy per field is acceptable.
    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        let mut contents = Bytes::new();
        let mut number = 0;
        match tag {
            tag::KEY | tag::VALUE => {
                encoding::bytes::merge(wire_type, &mut contents, buf, context)?;
            }
            tag::CREATE_REVISION | tag::MOD_REVISION | tag::VERSION | tag::LEASE => {
                int64::merge(wire_type, &mut number, buf, context)?;
            }
            _ => return skip_field(wire_type, tag, buf, context),
        }

        let mut fields = self.fields();
        match tag {
            tag::KEY => fields.key = &contents,
            tag::VALUE => fields.value = &contents,
            tag::CREATE_REVISION => fields.create_revision = number,
            tag::MOD_REVISION => fields.mod_revision = number,
            tag::VERSION => fields.version = number,
            _ => fields.lease = LeaseId::new(number).ok(),
        }
        *self = KeyValue::new(&fields).into();
        Ok(())
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost_reflect::{DescriptorPool, DynamicMessage, Value};

    use super::*;

    proptest! {
        /// Another encoder writes the same bytes, and decoding returns the same fields.
        #[test]
        fn the_encoding_conforms_to_the_protocol(
            key in prop::collection::vec(any::<u8>(), 0..200),
            value in prop::collection::vec(any::<u8>(), 0..200),
            numbers in prop::array::uniform4(prop_oneof![Just(0), any::<i64>()]),
            keys_only in any::<bool>(),
        ) {
            let [create_revision, mod_revision, version, lease] = numbers;
            let fields = Fields {
                key: &key, create_revision, mod_revision, version, value: &value, lease: LeaseId::new(lease).ok(),
            };
            let kv = KeyValue::new(&fields);
            let message = if keys_only { KeyValueMessage::keys_only(kv) } else { kv.into() };
            let bytes = message.encode_to_vec();
            prop_assert_eq!(message.encoded_len(), bytes.len());

            let files = protox::compile(["etcd/mvccpb.proto"], ["proto"]).unwrap();
            let pool = DescriptorPool::from_file_descriptor_set(files).unwrap();
            let mut other = DynamicMessage::new(pool.get_message_by_name("mvccpb.KeyValue").unwrap());
            other.set_field_by_name("key", Value::Bytes(key.into()));
            if !keys_only {
                other.set_field_by_name("value", Value::Bytes(value.into()));
            }
            for (name, number) in
                [("create_revision", create_revision), ("mod_revision", mod_revision), ("version", version), ("lease", lease)]
            {
                other.set_field_by_name(name, Value::I64(number));
            }
            prop_assert_eq!(&bytes, &other.encode_to_vec());
            let read = KeyValueMessage::decode(&bytes[..]).unwrap();
            prop_assert_eq!(read.fields(), message.fields());
            prop_assert_eq!(read.encode_to_vec(), bytes);
        }
    }
}
