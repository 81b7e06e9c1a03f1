//! Finds fields of an encoded filter that the agent cannot evaluate.
//!
//! The check needs the encoded filter, because decoding silently discards unknown fields.

use prost::decode_length_delimiter;

use super::InvalidFilter;

/// The protobuf field numbers and descriptions of Hubble filters on data that the agent does not record.
const UNSUPPORTED: [(u32, &str); 3] = [
    (28, "trace ID"),
    (34, "translated source address"),
    (39, "IP trace ID"),
];
/// The highest supported protobuf field number in Hubble's `FlowFilter`, apart from [`EXPERIMENTAL`].
const LAST_FIELD: u32 = 40;
/// The protobuf field number of Hubble's experimental filters, which only hold CEL expressions.
const EXPERIMENTAL: u32 = 999;
/// The protobuf field numbers of the filters that take regular expressions: DNS query, HTTP path and URL.
const REGEXES: [u32; 3] = [18, 22, 31];
/// A request may contain a limited number of filter values. Each regular expression counts as this
/// many additional values.
const VALUES_PER_REGEX: usize = 15;

/// The `FlowFilter` fields that contain nested protobuf messages, as pairs of the field number and the
/// nested message's highest known field number.
const NESTED: [(u32, u32); 7] = [
    (6, 3),
    (23, 9),
    (26, 2),
    (27, 2),
    (32, 2),
    (35, 2),
    (EXPERIMENTAL, 1),
];

// The wire types of Protocol Buffers, which are in the low three bits of a field's key.
const WIRE_VARINT: usize = 0;
const WIRE_FIXED_64: usize = 1;
const WIRE_LENGTH_DELIMITED: usize = 2;
const WIRE_FIXED_32: usize = 5;

/// Validates an encoded flow filter and counts its values. Each term of a label selector is one value.
///
/// # Errors
/// [`InvalidFilter`] if a field is unknown or unsupported, or the message is malformed.
pub(super) fn check(filter: &[u8]) -> Result<usize, InvalidFilter> {
    let mut values = 0;
    for (number, content) in fields(filter).ok_or(InvalidFilter::Malformed)? {
        values += content.split(|byte| *byte == b',').count();
        if REGEXES.contains(&number) {
            values += VALUES_PER_REGEX;
        }

        if let Some((_, name)) = UNSUPPORTED
            .iter()
            .find(|(unsupported, _)| *unsupported == number)
        {
            return Err(InvalidFilter::Unsupported(name));
        }
        if number > LAST_FIELD && number != EXPERIMENTAL {
            return Err(InvalidFilter::Unknown(number));
        }

        if let Some((_, last)) = NESTED.iter().find(|(nested, _)| *nested == number) {
            let nested = fields(content).ok_or(InvalidFilter::Malformed)?;
            if let Some((unknown, _)) = nested.iter().find(|(number, _)| number > last) {
                return Err(InvalidFilter::Unknown(*unknown));
            }
            if number == EXPERIMENTAL && !nested.is_empty() {
                return Err(InvalidFilter::CelExpression);
            }
        }
    }
    Ok(values)
}

/// Splits a protobuf message into field numbers and raw field contents, which are empty for varints.
/// Returns `None` if the message is malformed.
fn fields(mut message: &[u8]) -> Option<Vec<(u32, &[u8])>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let key = decode_length_delimiter(&mut message).ok()?;
        let length = match key & 7 {
            WIRE_VARINT => {
                decode_length_delimiter(&mut message).ok()?;
                0
            }
            WIRE_FIXED_64 => 8,
            WIRE_LENGTH_DELIMITED => decode_length_delimiter(&mut message).ok()?,
            WIRE_FIXED_32 => 4,
            _ => return None,
        };

        let (content, rest) = message.split_at_checked(length)?;
        fields.push((u32::try_from(key >> 3).ok()?, content));
        message = rest;
    }
    Some(fields)
}
