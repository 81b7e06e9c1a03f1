//! Encodes and decodes frames, which are the checksummed records in a write-ahead log segment. This
//! module does no I/O.
//!
//! ```text
//! │ len u32 │ crc32c u32 │ number u64 │ payload, len bytes │ zeros up to a multiple of 8 │     little-endian
//! ```
//!
//! The checksum covers the length, the frame number, the payload, and a random per-segment salt.
//! The salt keeps recovery from accepting false frames: client data inside a partly written frame,
//! or stale frames in a reused file.

/// The length in bytes of the header of a write-ahead log record.
pub(super) const HEADER_LEN: usize = 16;
/// The size of a disk sector in bytes. A disk writes each sector completely or not at all.
const SECTOR: usize = 512;
/// Write-ahead log records begin at multiples of this many bytes, so that recovery can find an
/// intact record after a broken record.
const ALIGNMENT: usize = 8;

/// Returns the size on disk of a log record with `payload_len` bytes, including header and padding.
pub(super) fn encoded_len(payload_len: usize) -> u64 {
    (HEADER_LEN + payload_len).next_multiple_of(ALIGNMENT) as u64
}

/// Encodes `payload` as a checksummed write-ahead log record, and appends the record to `out`.
///
/// # Panics
/// Panics if the payload is 4 GiB or larger, which the store's size limits rule out.
pub(super) fn encode(salt: u64, number: u64, payload: &[u8], out: &mut Vec<u8>) {
    let len = u32::try_from(payload.len())
        .expect("a batch is far below 4 GiB")
        .to_le_bytes();
    let crc = checksum(salt, len, number, payload).to_le_bytes();
    let end = out.len() + (HEADER_LEN + payload.len()).next_multiple_of(ALIGNMENT);

    out.extend_from_slice(&len);
    out.extend_from_slice(&crc);
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(payload);
    out.resize(end, 0);
}

fn checksum(salt: u64, len: [u8; 4], number: u64, payload: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&salt.to_le_bytes());
    let crc = crc32c::crc32c_append(crc, &len);
    let crc = crc32c::crc32c_append(crc, &number.to_le_bytes());
    crc32c::crc32c_append(crc, payload)
}

/// A write-ahead log frame that was written completely.
struct Frame<'a> {
    number: u64,
    payload: &'a [u8],
}

/// Decodes the log record at the start of `bytes`, if it is complete and its checksum is valid.
fn decode(salt: u64, bytes: &[u8]) -> Option<Frame<'_>> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_LEN>()?;
    let [l0, l1, l2, l3, c0, c1, c2, c3, number @ ..] = *header;
    let len = [l0, l1, l2, l3];
    let number = u64::from_le_bytes(number);
    let payload = rest.get(..usize::try_from(u32::from_le_bytes(len)).ok()?)?;
    let is_valid = checksum(salt, len, number, payload) == u32::from_le_bytes([c0, c1, c2, c3]);
    is_valid.then_some(Frame { number, payload })
}

/// Returns the payload of the log record at the start of `bytes`, if the record is intact and has
/// the sequence number `number`.
pub(super) fn first(salt: u64, number: u64, bytes: &[u8]) -> Option<&[u8]> {
    decode(salt, bytes)
        .filter(|frame| frame.number == number)
        .map(|frame| frame.payload)
}

/// The result of scanning a log segment for frames.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Scan<'a> {
    /// The payloads of the consecutive intact records at the start of the log segment.
    pub(super) payloads: Vec<&'a [u8]>,
    /// The offset within the scanned bytes at which the last intact log record ends.
    pub(super) end: usize,
    pub(super) rest: Rest,
}

/// What a log segment contains after its last complete frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rest {
    /// The last complete frame is followed only by zeros or by the end of the file.
    Empty,
    /// The segment ends in an incomplete frame that was never acknowledged. The value is the offset
    /// at which the trailing zeros begin.
    Torn(usize),
    /// The segment has a broken frame that a crash cannot explain, because a complete frame comes
    /// after it or because all of its sectors were written.
    Damaged,
}

/// Reads the consecutive intact records (frames) of a log segment, numbered from `first_number`,
/// and classifies the bytes after them. `bytes` begins at `offset` in the segment file.
pub(super) fn scan(salt: u64, first_number: u64, offset: usize, bytes: &[u8]) -> Scan<'_> {
    let mut payloads = Vec::new();
    let mut end = 0;
    let mut expected_number = first_number;
    while let Some(frame) =
        decode(salt, &bytes[end..]).filter(|frame| frame.number == expected_number)
    {
        payloads.push(frame.payload);
        end += (HEADER_LEN + frame.payload.len()).next_multiple_of(ALIGNMENT);
        expected_number += 1;
        if end >= bytes.len() {
            break;
        }
    }
    let end = end.min(bytes.len());

    // Segments are filled with zeros in advance, so non-zero bytes after the last intact frame
    // belong to a broken frame. A crash explains that frame only if no intact frame comes after it,
    // and one of its disk sectors was never written.
    let tail = &bytes[end..];
    let written_len = tail
        .iter()
        .rposition(|byte| *byte != 0)
        .map(|last| last + 1);
    let rest = match written_len {
        None => Rest::Empty,
        Some(len) if has_frame(salt, expected_number, tail, len) => Rest::Damaged,
        Some(len) if lacks_a_sector(offset + end, tail, len) => Rest::Torn(end + len),
        Some(_) => Rest::Damaged,
    };

    Scan {
        payloads,
        end,
        rest,
    }
}

/// Whether an intact log record with a sequence number of at least `expected_number` begins within
/// the first `written_len` bytes.
///
/// `bytes` also includes the segment's trailing zeros, because a record may itself end in zeros.
fn has_frame(salt: u64, expected_number: u64, bytes: &[u8], written_len: usize) -> bool {
    let max_frames = (bytes.len() / HEADER_LEN) as u64;
    let has_plausible_number = |offset: &usize| {
        let number = bytes
            .get(offset + 8..)
            .and_then(|bytes| bytes.first_chunk())
            .copied()
            .map(u64::from_le_bytes);
        number.is_some_and(|number| {
            number >= expected_number && number - expected_number <= max_frames
        })
    };

    // To keep the search for an intact record cheap, verify the checksum only at offsets where the
    // header would have a plausible sequence number.
    let mut offsets = (0..written_len)
        .step_by(ALIGNMENT)
        .filter(has_plausible_number);
    offsets.any(|offset| decode(salt, &bytes[offset..]).is_some())
}

/// Whether the broken frame at the start of `bytes` has a sector that never reached the disk.
///
/// Such a sector still holds its preallocated zeros. `offset` is the position of `bytes` in the
/// file. The frame length is taken from the frame header, but is at least `written_len`.
fn lacks_a_sector(offset: usize, bytes: &[u8], written_len: usize) -> bool {
    let declared_len = bytes
        .first_chunk()
        .map(|len| u32::from_le_bytes(*len))
        .and_then(|len| usize::try_from(len).ok());
    let declared_len = declared_len.map_or(0, |len| (HEADER_LEN + len).next_multiple_of(ALIGNMENT));
    let frame = &bytes[..written_len.max(declared_len).min(bytes.len())];

    let (first_sector, other_sectors) = frame.split_at((SECTOR - offset % SECTOR).min(frame.len()));
    [first_sector]
        .into_iter()
        .chain(other_sectors.chunks(SECTOR))
        .any(|sector| sector.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SALT: u64 = 0x1234_5678_9abc_def0;

    fn encoded(payloads: &[Vec<u8>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (number, payload) in (7..).zip(payloads) {
            encode(SALT, number, payload, &mut bytes);
        }
        bytes
    }

    /// Payloads, some of which look like frames or like zeros.
    fn any_payloads() -> impl Strategy<Value = Vec<Vec<u8>>> {
        let frame_inside =
            (1u64..20, prop::collection::vec(any::<u8>(), 0..20)).prop_map(|(number, payload)| {
                let mut bytes = Vec::new();
                encode(SALT ^ 1, number, &payload, &mut bytes);
                bytes
            });
        let payload = prop_oneof![
            prop::collection::vec(any::<u8>(), 0..60),
            prop::collection::vec(Just(0), 0..60),
            prop::collection::vec(1u8.., 500..2_000),
            frame_inside,
        ];
        prop::collection::vec(payload, 1..8)
    }

    proptest! {
        #[test]
        fn written_frames_are_read(payloads in any_payloads(), zeros in 0usize..100) {
            let mut bytes = encoded(&payloads);
            let end = bytes.len();
            bytes.resize(end + zeros * 8, 0);
            let scan = scan(SALT, 7, 0, &bytes);
            prop_assert_eq!((scan.end, scan.rest), (end, Rest::Empty));
            prop_assert!(scan.payloads.iter().eq(payloads.iter()));
        }

        /// A crash may lose any sectors of the last frame, but no earlier frame.
        #[test]
        fn a_torn_frame_is_cut_off(
            payloads in any_payloads(),
            offset in 0usize..64,
            holes in prop::collection::vec(any::<prop::sample::Index>(), 1..4),
        ) {
            let offset = offset * ALIGNMENT;
            let mut bytes = encoded(&payloads);
            let start = encoded(&payloads[..payloads.len() - 1]).len();
            for hole in holes {
                let sector = (offset + start + hole.index(bytes.len() - start)) / SECTOR * SECTOR;
                let from = sector.saturating_sub(offset).max(start);
                let to = (sector + SECTOR - offset).min(bytes.len());
                bytes[from..to].fill(0);
            }
            let scan = scan(SALT, 7, offset, &bytes);
            // The lost sectors may have held nothing but zeros.
            if scan.payloads.len() < payloads.len() {
                prop_assert!(matches!(scan.rest, Rest::Empty | Rest::Torn(_)), "{:?}", scan.rest);
                prop_assert_eq!(scan.end, start);
            }
            prop_assert!(scan.payloads.iter().zip(&payloads).all(|(read, written)| read == written));
        }

        /// A flipped bit is never read as data. If a complete frame follows, it is reported as damage.
        #[test]
        fn a_flipped_bit_is_detected(payloads in any_payloads(), at in any::<prop::sample::Index>(), bit in 0u8..8) {
            let mut bytes = encoded(&payloads);
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            let last = encoded(&payloads[..payloads.len() - 1]).len();
            let scan = scan(SALT, 7, 0, &bytes);
            prop_assert!(scan.payloads.iter().zip(&payloads).all(|(read, written)| read == written));
            if scan.payloads.len() < payloads.len() {
                // With a wrong length, the last frame may reach into zeros that look like a lost sector.
                prop_assert!(scan.rest == Rest::Damaged || (at >= last && scan.rest != Rest::Empty), "{:?}", scan.rest);
            }
        }

        #[test]
        fn any_bytes_are_read_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let scan = scan(SALT, 7, 0, &bytes);
            prop_assert!(scan.end <= bytes.len());
        }
    }
}
