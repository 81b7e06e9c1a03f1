//! Finds fields of an encoded filter that the agent cannot evaluate.
//!
//! The check needs the encoded filter, because decoding silently discards unknown fields.

use prost::decode_length_delimiter;

use super::InvalidFilter;

/// Filters for data that the flows do not have.
const UNSUPPORTED: [(u32, &str); 3] = [
    (28, "trace ID"),
    (34, "translated source address"),
    (39, "IP trace ID"),
];
/// Highest number of a field that is supported, apart from [`EXPERIMENTAL`].
const LAST_FIELD: u32 = 40;
/// The field whose message has the CEL expressions, and nothing else.
const EXPERIMENTAL: u32 = 999;
/// The fields that contain regular expressions: DNS query, HTTP path and URL.
const REGEXES: [u32; 3] = [18, 22, 31];
/// One regular expression counts as this many additional values.
const VALUES_PER_REGEX: usize = 15;

/// The number of each field that contains a nested message, and the field count of that message.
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

/// Returns the number of values in the filter. Each part of a label selector counts as a value.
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

/// Splits a message into the numbers and contents of its fields. The content of a varint is empty.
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
