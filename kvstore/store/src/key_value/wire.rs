//! Protocol Buffers encoding of `mvccpb.KeyValue`, written by hand: the length is known in advance, and
//! decoded fields are slices of the encoding.

use super::{Fields, InvalidKeyValue};
use crate::LeaseId;

/// Protobuf field tags: the field number shifted left by three bits, plus the wire type (2 for
/// bytes, 0 for numbers).
mod tag {
    pub(super) const KEY: u8 = 0x0a;
    pub(super) const CREATE_REVISION: u8 = 0x10;
    pub(super) const MOD_REVISION: u8 = 0x18;
    pub(super) const VERSION: u8 = 0x20;
    pub(super) const VALUE: u8 = 0x2a;
    pub(super) const LEASE: u8 = 0x30;
}

fn varint_len(number: u64) -> usize {
    // A varint holds seven bits per byte and takes at least one byte.
    (64 - (number | 1).leading_zeros() as usize).div_ceil(7)
}

fn bytes_len(bytes: &[u8]) -> usize {
    if bytes.is_empty() {
        0
    } else {
        1 + varint_len(bytes.len() as u64) + bytes.len()
    }
}

fn number_len(number: i64) -> usize {
    if number == 0 {
        0
    } else {
        1 + varint_len(number.cast_unsigned())
    }
}

pub(super) fn encoded_len(fields: &Fields<'_>) -> usize {
    bytes_len(fields.key)
        + number_len(fields.create_revision)
        + number_len(fields.mod_revision)
        + number_len(fields.version)
        + bytes_len(fields.value)
        + number_len(fields.lease.map_or(0, LeaseId::get))
}

/// Encodes `fields` as an `mvccpb.KeyValue` into `out`, which must be [`encoded_len`] bytes long.
pub(super) fn encode(fields: &Fields<'_>, out: &mut [u8]) {
    let mut writer = Writer { out, offset: 0 };
    writer.bytes(tag::KEY, fields.key);
    writer.number(tag::CREATE_REVISION, fields.create_revision);
    writer.number(tag::MOD_REVISION, fields.mod_revision);
    writer.number(tag::VERSION, fields.version);
    writer.bytes(tag::VALUE, fields.value);
    writer.number(tag::LEASE, fields.lease.map_or(0, LeaseId::get));
}

struct Writer<'a> {
    out: &'a mut [u8],
    offset: usize,
}

impl Writer<'_> {
    fn bytes(&mut self, tag: u8, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.byte(tag);
            self.varint(bytes.len() as u64);
            self.out[self.offset..self.offset + bytes.len()].copy_from_slice(bytes);
            self.offset += bytes.len();
        }
    }

    fn number(&mut self, tag: u8, number: i64) {
        if number != 0 {
            self.byte(tag);
            self.varint(number.cast_unsigned());
        }
    }

    fn varint(&mut self, mut number: u64) {
        loop {
            let [low, ..] = number.to_le_bytes();
            number >>= 7;
            if number == 0 {
                return self.byte(low & 0x7f);
            }
            self.byte(low | 0x80);
        }
    }

    fn byte(&mut self, byte: u8) {
        self.out[self.offset] = byte;
        self.offset += 1;
    }
}

/// Returns the key of an encoded `mvccpb.KeyValue` without decoding the other fields.
pub(super) fn key(encoded: &[u8]) -> &[u8] {
    let mut reader = Reader(encoded);
    reader.bytes(tag::KEY).unwrap_or_default()
}

/// Returns the raw protobuf field that holds the key, including its tag and length.
pub(super) fn key_field(encoded: &[u8]) -> &[u8] {
    let mut reader = Reader(encoded);
    let _key = reader.bytes(tag::KEY);
    &encoded[..encoded.len() - reader.0.len()]
}

/// Whether an encoded `mvccpb.KeyValue` is a tombstone, which has only a key and a mod revision.
pub(super) fn is_deletion(encoded: &[u8]) -> bool {
    let mut reader = Reader(encoded);
    let _key = reader.bytes(tag::KEY);
    // A tombstone has no create revision. If that field follows the key, this is a put, and the
    // remaining fields need not be decoded.
    if reader.0.first() == Some(&tag::CREATE_REVISION) {
        return false;
    }
    let rest = fields(reader.0);
    rest.version == 0 && rest.value.is_empty()
}

/// Decodes all fields of an `mvccpb.KeyValue` message that has passed [`validate`].
pub(super) fn fields(encoded: &[u8]) -> Fields<'_> {
    let mut reader = Reader(encoded);
    reader.fields().unwrap_or_default()
}

/// Checks that `encoded` is an `mvccpb.KeyValue` in the canonical form that [`encode`] writes.
pub(super) fn validate(encoded: &[u8]) -> Result<(), InvalidKeyValue> {
    let mut reader = Reader(encoded);
    reader.fields()?;
    if reader.0.is_empty() {
        Ok(())
    } else {
        Err(InvalidKeyValue)
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn fields(&mut self) -> Result<Fields<'a>, InvalidKeyValue> {
        Ok(Fields {
            key: self.bytes(tag::KEY)?,
            create_revision: self.number(tag::CREATE_REVISION)?,
            mod_revision: self.number(tag::MOD_REVISION)?,
            version: self.number(tag::VERSION)?,
            value: self.bytes(tag::VALUE)?,
            lease: LeaseId::new(self.number(tag::LEASE)?).ok(),
        })
    }

    /// Reads the bytes field with `tag`. Returns an empty slice if that field does not come next.
    fn bytes(&mut self, tag: u8) -> Result<&'a [u8], InvalidKeyValue> {
        if !self.consume_tag(tag) {
            return Ok(&[]);
        }
        let len = usize::try_from(self.varint()?).map_err(|_| InvalidKeyValue)?;
        let (bytes, rest) = self.0.split_at_checked(len).ok_or(InvalidKeyValue)?;
        self.0 = rest;
        if bytes.is_empty() {
            Err(InvalidKeyValue)
        } else {
            Ok(bytes)
        }
    }

    fn number(&mut self, tag: u8) -> Result<i64, InvalidKeyValue> {
        if !self.consume_tag(tag) {
            return Ok(0);
        }
        match self.varint()? {
            0 => Err(InvalidKeyValue),
            number => Ok(number.cast_signed()),
        }
    }

    fn consume_tag(&mut self, tag: u8) -> bool {
        match self.0.split_first() {
            Some((first, rest)) if *first == tag => {
                self.0 = rest;
                true
            }
            _ => false,
        }
    }

    fn varint(&mut self) -> Result<u64, InvalidKeyValue> {
        let mut number = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let (byte, rest) = self.0.split_first().ok_or(InvalidKeyValue)?;
            self.0 = rest;
            let bits = u64::from(byte & 0x7f);
            number |= bits << shift;
            if byte & 0x80 == 0 {
                // A canonical varint fits in 64 bits and has no trailing zero byte.
                let is_canonical = (bits << shift) >> shift == bits && (*byte != 0 || shift == 0);
                return if is_canonical {
                    Ok(number)
                } else {
                    Err(InvalidKeyValue)
                };
            }
        }
        Err(InvalidKeyValue)
    }
}
