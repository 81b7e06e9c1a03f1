//! Corrects the `:authority` of requests from old etcd clients.
//!
//! To address a single member, clients of etcd 3.4 (such as `etcdctl endpoint status` of Debian 12)
//! send its whole URL as `:authority`, scheme included. Go accepts that. RFC 9113 (8.3.1) allows
//! only a host and a port, and hyper ends such a request with `PROTOCOL_ERROR`. This store ignores
//! the authority, so the scheme is overwritten with letters that have the same length, both as text
//! and Huffman-coded. No length field in the frame has to change.
//!
//! ```text
//! bytes ─► frames ─► HEADERS: RFC 7541 fields up to `:authority` ─► "http://" ─► a host of the same length
//!                    other frames: unchanged
//! ```
//!
//! Invariants:
//! - After a request whose authority has no scheme, the rest of the connection is not inspected.
//! - Bytes are overwritten in place. Neither the number of bytes nor any length field changes.
//! - Invalid frames are passed on unchanged. hyper rejects them.

/// The length in bytes of an HTTP/2 frame header (RFC 9113, 4.1).
const FRAME_HEADER: usize = 9;
/// The type code of an HTTP/2 HEADERS frame.
const HEADERS: u8 = 1;
/// The flag of an HTTP/2 HEADERS frame whose payload starts with a one-byte padding length.
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;
/// Length of the priority fields in a HEADERS frame with the `PRIORITY` flag.
const PRIORITY_LEN: usize = 5;
/// Default of `SETTINGS_MAX_FRAME_SIZE`, which this server does not change.
const MAX_FRAME: usize = 16 << 10;
/// Index of `:authority` in the static table of RFC 7541.
const AUTHORITY: usize = 1;

/// The bit in the first byte of an HPACK field that marks an indexed field (RFC 7541, 6.1).
const INDEXED_FIELD: u8 = 0x80;
/// The bit that marks a literal HPACK field to be added to the dynamic table (RFC 7541, 6.2.1).
const INCREMENTAL_INDEXING: u8 = 0x40;
/// The three leading bits that mark an HPACK dynamic table size update (RFC 7541, 6.3).
const SIZE_UPDATE: u8 = 0x20;
const SIZE_UPDATE_MASK: u8 = 0xe0;

/// The URL schemes to overwrite. Each replacement has the same number of letters as its scheme, and
/// the same number of bits in the Huffman code of RFC 7541 (appendix B). Codes are left-aligned in
/// a `u64`.
const SCHEMES: [Scheme; 2] = [
    Scheme {
        text: b"http://",
        replacement: b"aaaajjj",
        bits: 41,
        code: huffman(b"http://"),
        replacement_code: huffman(b"aaaajjj"),
    },
    Scheme {
        text: b"https://",
        replacement: b"aaaaajjj",
        bits: 46,
        code: huffman(b"https://"),
        replacement_code: huffman(b"aaaaajjj"),
    },
];

struct Scheme {
    text: &'static [u8],
    replacement: &'static [u8],
    /// The length in bits of the Huffman-coded URL scheme. Its replacement has the same length.
    bits: u32,
    code: u64,
    replacement_code: u64,
}

/// Returns the left-aligned Huffman code of `text`. Supports only the letters used in [`SCHEMES`].
const fn huffman(text: &[u8]) -> u64 {
    let mut code = 0_u64;
    let mut free = 64;
    let mut offset = 0;
    while offset < text.len() {
        let (letter, length) = match text[offset] {
            b'a' => (0b0_0011, 5),
            b's' => (0b0_1000, 5),
            b't' => (0b0_1001, 5),

            b'/' => (0b01_1000, 6),
            b'h' => (0b10_0111, 6),
            b'p' => (0b10_1011, 6),
            b':' => (0b101_1100, 7),
            b'j' => (0b111_0100, 7),
            _ => panic!("no scheme has this letter"),
        };
        free -= length;
        code |= letter << free;
        offset += 1;
    }
    code
}

/// Rewrites the `:authority` in a client's HTTP/2 byte stream, starting at the first frame.
#[derive(Debug, Default)]
pub(super) struct AuthorityRewriter {
    /// The number of bytes of the current HTTP/2 frame that are still to be passed on without
    /// inspection.
    bytes_to_skip: usize,
    /// Whether `:authority` rewriting has ended, so that the rest of the connection passes
    /// unchanged.
    done: bool,
}

impl AuthorityRewriter {
    pub(super) fn is_done(&self) -> bool {
        self.done
    }

    /// Rewrites the complete frames at the start of `bytes`, and returns how many bytes can be
    /// passed on. The caller must keep the remaining bytes, and pass them again when more data has
    /// arrived.
    pub(super) fn rewrite(&mut self, bytes: &mut [u8]) -> usize {
        let mut offset = 0;
        while !self.done {
            let skipped_bytes = self.bytes_to_skip.min(bytes.len() - offset);
            offset += skipped_bytes;
            self.bytes_to_skip -= skipped_bytes;

            let Some((header, payload)) = bytes[offset..].split_at_mut_checked(FRAME_HEADER) else {
                return offset;
            };
            let length =
                usize::from(header[0]) << 16 | usize::from(header[1]) << 8 | usize::from(header[2]);
            let frame_type = header[3];
            let flags = header[4];

            if frame_type != HEADERS || length > MAX_FRAME {
                self.bytes_to_skip = length;
            } else if let Some(payload) = payload.get_mut(..length) {
                self.done = !rewrite_headers(payload, flags).unwrap_or(false);
                offset += length;
            } else {
                return offset;
            }
            offset += FRAME_HEADER;
        }
        bytes.len()
    }
}

/// Rewrites the authority in a HEADERS frame, or returns `None` if the frame is invalid.
///
/// Returns true if later requests must be inspected too. That is the case if this authority had a
/// scheme, or if the frame has no literal authority, as when it refers to an earlier request.
fn rewrite_headers(payload: &mut [u8], flags: u8) -> Option<bool> {
    let mut fields = Fields {
        block: payload,
        offset: 0,
    };

    // Skip the optional padding length and priority fields that precede the header block.
    if flags & PADDED > 0 {
        fields.offset += 1;
    }
    if flags & PRIORITY > 0 {
        fields.offset += PRIORITY_LEN;
    }

    while fields.offset < fields.block.len() {
        // The high bits of an HPACK field's first byte give the field's type. The remaining 4 to 7
        // bits start a variable-length integer, so inspect the byte without consuming it.
        let first_byte = *fields.block.get(fields.offset)?;
        if first_byte & INDEXED_FIELD > 0 {
            // Skip an indexed header field (RFC 7541, 6.1).
            fields.number(7)?;
            continue;
        }
        if first_byte & SIZE_UPDATE_MASK == SIZE_UPDATE {
            // Skip a dynamic table size update (RFC 7541, 6.3).
            fields.number(5)?;
            continue;
        }

        // What remains is a literal header field (RFC 7541, 6.2). If its name index is 0, the
        // header name follows as a string, which is skipped.
        let has_incremental_indexing = first_byte & INCREMENTAL_INDEXING > 0;
        let index_bits = if has_incremental_indexing { 6 } else { 4 };
        let name_index = fields.number(index_bits)?;
        if name_index == 0 {
            fields.text()?;
        }
        let StringLiteral { is_huffman, value } = fields.text()?;
        if name_index == AUTHORITY {
            return Some(rewrite_authority(is_huffman, value));
        }
    }

    // The request has no `:authority`, or reuses an earlier value from the HPACK dynamic table.
    // Keep inspecting later requests.
    Some(true)
}

/// Overwrites the URL scheme in an `:authority` value. Returns whether the value had a scheme.
fn rewrite_authority(is_huffman: bool, value: &mut [u8]) -> bool {
    for scheme in &SCHEMES {
        if !is_huffman {
            if let Some(prefix) = value
                .get_mut(..scheme.text.len())
                .filter(|prefix| **prefix == *scheme.text)
            {
                prefix.copy_from_slice(scheme.replacement);
                return true;
            }
        } else if let Some(prefix) = value.first_chunk_mut::<8>() {
            let mask = u64::MAX << (64 - scheme.bits);
            let code = u64::from_be_bytes(*prefix);
            if code & mask == scheme.code {
                *prefix = (scheme.replacement_code | code & !mask).to_be_bytes();
                return true;
            }
        }
    }
    false
}

/// A string in an HPACK header block (RFC 7541, 5.2).
struct StringLiteral<'a> {
    is_huffman: bool,
    value: &'a mut [u8],
}

/// A cursor over an HPACK header block.
struct Fields<'a> {
    block: &'a mut [u8],
    offset: usize,
}

impl Fields<'_> {
    /// Reads an HPACK integer that begins in the low `bits` bits of the next byte (RFC 7541, 5.1).
    fn number(&mut self, bits: u32) -> Option<usize> {
        let prefix_mask = (1_usize << bits) - 1;
        let mut number = usize::from(*self.block.get(self.offset)?) & prefix_mask;
        self.offset += 1;

        let mut shift = 0;
        while number >= prefix_mask {
            let next_byte = *self.block.get(self.offset)?;
            self.offset += 1;
            // Stop after four continuation bytes, because no frame is long enough for a larger
            // number.
            number = number.checked_add(usize::from(next_byte & 0x7f).checked_shl(shift)?)?;
            shift += 7;
            if next_byte & 0x80 == 0 || shift > 21 {
                break;
            }
        }
        Some(number)
    }

    /// Reads an HPACK string literal without decoding its Huffman code.
    fn text(&mut self) -> Option<StringLiteral<'_>> {
        let is_huffman = self.block.get(self.offset)? & 0x80 > 0;
        let length = self.number(7)?;
        let start = self.offset;
        self.offset = start.checked_add(length)?;
        let value = self.block.get_mut(start..self.offset)?;
        Some(StringLiteral { is_huffman, value })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// A HEADERS frame with `:method: POST`, `:scheme: http`, `:path` and then the authority, like those of
    /// Go.
    fn request(authority: &[u8]) -> Vec<u8> {
        let length = u8::try_from(authority.len()).unwrap();
        let path = b"\x44\x03/a/";
        frame(
            HEADERS,
            4,
            &[
                &[0x83, 0x86][..],
                path,
                &[0x41, length],
                authority,
                b"\x40\x01x\x01y",
            ]
            .concat(),
        )
    }

    /// `http://127.0.0.1:2379`, Huffman-coded by Go.
    const CODED: [u8; 15] = [
        0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x04, 0x4e, 0xae, 0x05, 0xc0, 0xb8, 0x6e, 0x09, 0x97, 0x5f,
    ];

    #[test]
    fn a_scheme_is_replaced_by_letters_of_the_same_length() {
        let mut bytes = [
            request(b"http://127.0.0.1:2379"),
            request(b"https://[::1]:1"),
        ]
        .concat();
        let expected = [
            request(b"aaaajjj127.0.0.1:2379"),
            request(b"aaaaajjj[::1]:1"),
        ]
        .concat();
        let mut rewriter = AuthorityRewriter::default();
        assert_eq!(rewriter.rewrite(&mut bytes), expected.len());
        assert_eq!(bytes, expected);
        assert!(!rewriter.is_done());
        for host in ["aaaajjj127.0.0.1:2379", "aaaaajjj[::1]:1"] {
            host.parse::<http::uri::Authority>().unwrap();
        }
    }

    #[test]
    fn a_huffman_coded_scheme_is_replaced_too() {
        let mut coded = CODED;
        assert!(rewrite_authority(true, &mut coded));
        // 41 bits changed: five bytes and one bit of the sixth.
        assert_eq!(coded[..5], huffman(b"aaaajjj").to_be_bytes()[..5]);
        assert_eq!(
            (coded[5] & 0x7f, &coded[6..]),
            (CODED[5] & 0x7f, &CODED[6..])
        );
        assert!(!rewrite_authority(true, &mut coded));
    }

    #[test]
    fn a_connection_with_a_valid_authority_is_not_inspected_further() {
        for authority in [&b"127.0.0.1:2379"[..], b"store", b""] {
            let sent = [request(authority), request(b"http://a")].concat();
            let mut bytes = sent.clone();
            let mut rewriter = AuthorityRewriter::default();
            assert_eq!(rewriter.rewrite(&mut bytes), sent.len());
            assert!(rewriter.is_done() && bytes == sent, "{authority:?}");
        }
    }

    proptest! {
        /// The network may cut the bytes anywhere.
        #[test]
        fn the_result_does_not_depend_on_how_bytes_arrive(
            frames in prop::collection::vec((0_u8..5, any::<u8>(), prop::collection::vec(any::<u8>(), 0..40)), 0..8),
            cuts in prop::collection::vec(1_usize..50, 0..40),
        ) {
            let mut sent = frame(4, 0, &[]);
            sent.extend(request(b"http://a:1"));
            for (kind, flags, payload) in &frames {
                sent.extend(frame(*kind, *flags, payload));
            }
            let mut whole = sent.clone();
            let ready = AuthorityRewriter::default().rewrite(&mut whole);
            prop_assert_eq!(ready, sent.len());

            let mut rewriter = AuthorityRewriter::default();
            let mut buffer = Vec::new();
            let mut received = Vec::new();
            let mut rest = &sent[..];
            for cut in cuts.into_iter().chain([usize::MAX]) {
                let (now, later) = rest.split_at(cut.min(rest.len()));
                buffer.extend_from_slice(now);
                let ready = rewriter.rewrite(&mut buffer);
                received.extend(buffer.drain(..ready));
                rest = later;
            }
            prop_assert_eq!(received, whole);
        }
    }
}
