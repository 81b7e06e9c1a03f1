//! Infers from an external client's packets whether its backend accepts the connection and sends
//! data.
//!
//! ```text
//!  SYN ─► opening ── ACK ─► established ─┬─ acknowledges data ───────────────────────────► responded
//!                                        └─ FIN or RST after data and half a second,
//!                                           which acknowledges only the SYN-ACK ─────────► stalled
//! ```
//!
//! The client has no socket on this node, and with direct server return the backend's packets do not pass this node. But the
//! client's acknowledgement numbers show what it has received (RFC 9293, section 3.4).

use landbridge_bpf_maps::Progress;

use crate::handshake::MIN_PATIENCE;
use crate::packet::{Flow, Packet, tcp};

/// A FIN takes up one sequence number.
const FIN_LEN: u32 = 1;

/// The sequence number and the acknowledgement number of a TCP segment, packed into 64 bits so that
/// they can be passed to a global BPF function as one argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SequenceNumbers(pub u64);

impl SequenceNumbers {
    #[inline(always)]
    #[must_use]
    pub const fn new(sequence: u32, acknowledgement: u32) -> Self {
        Self((acknowledgement as u64) << 32 | sequence as u64)
    }

    /// Reads the sequence and acknowledgement numbers of a TCP segment. The parser has checked that
    /// the header is complete.
    #[inline(always)]
    pub fn read<P: Packet + ?Sized>(packet: &P, flow: &Flow) -> Self {
        let words = packet.words(usize::from(flow.transport) + 4);
        let [sequence, acknowledgement] = words.unwrap_or_default();
        Self::new(u32::from_be(sequence), u32::from_be(acknowledgement))
    }

    #[inline(always)]
    #[must_use]
    #[expect(clippy::cast_possible_truncation, reason = "it is the lower half")]
    pub const fn sequence(self) -> u32 {
        self.0 as u32
    }

    #[inline(always)]
    const fn acknowledgement(self) -> u32 {
        (self.0 >> 32) as u32
    }
}

/// What a TCP segment from an external client reveals about the backend's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    Nothing,
    /// The client has received the backend's SYN-ACK.
    Answered,
    /// The client has received data from the backend.
    Responded,
    /// The client sent data, waited, and closed the connection without receiving a response.
    Stalled,
}

/// Returns the initial state for tracking whether a backend responds to a new connection, given the
/// service's ID and the client's SYN.
#[inline(always)]
#[must_use]
pub const fn begin(service: u32, syn: SequenceNumbers) -> Progress {
    Progress {
        service,
        established_at: 0,
        first_sequence: syn.sequence().wrapping_add(1),
        first_acknowledgement: 0,
    }
}

/// Updates the state of an external client's connection with a TCP segment from that client, and
/// returns whether the segment shows that the backend has accepted the connection, sent data or
/// stalled. `now` is in [`millis`](crate::handshake::millis).
///
/// The caller must pass the first segment after the SYN and the segment that closes the connection.
/// Other segments may be skipped.
#[inline(always)]
pub fn advance(
    progress: &mut Progress,
    tcp_flags: u8,
    numbers: SequenceNumbers,
    now: u32,
) -> Finding {
    // Stop tracking the backend's response when the client closes the connection. A service ID of 0
    // marks the connection as untracked.
    let service = progress.service;
    let is_closing = tcp_flags & (tcp::FIN | tcp::RST) != 0;
    progress.service = if is_closing { 0 } else { service };

    if progress.established_at == 0 {
        // Any client segment after the SYN, even a health checker's RST, shows that the client has
        // received the backend's SYN-ACK. Set the lowest bit of the timestamp, because 0 means "not
        // established".
        progress.established_at = now | 1;
        progress.first_acknowledgement = numbers.acknowledgement();
        return Finding::Answered;
    }
    if tcp_flags & tcp::ACK == 0 {
        return Finding::Nothing;
    }

    // The backend has sent data if the client's acknowledgement number has advanced by more than 1
    // since the handshake. An advance of 1 may be just the backend's FIN.
    let received_bytes = numbers
        .acknowledgement()
        .wrapping_sub(progress.first_acknowledgement);
    if received_bytes > FIN_LEN {
        progress.service = 0;
        return Finding::Responded;
    }

    // The backend has stalled if the client sent a request, waited, and gave up without a response.
    let has_sent_data = numbers.sequence() != progress.first_sequence;
    let has_waited = (now | 1).wrapping_sub(progress.established_at) >= MIN_PATIENCE;
    if is_closing && received_bytes == 0 && has_sent_data && has_waited {
        Finding::Stalled
    } else {
        Finding::Nothing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_segment_of_a_client_shows_what_it_got() {
        const FIN: u8 = tcp::FIN | tcp::ACK;
        const RST: u8 = tcp::RST | tcp::ACK;
        // Flags, bytes sent, bytes received, milliseconds waited.
        let cases = [
            (FIN, 80, 0, 500, Finding::Stalled),
            (RST, 80, 0, 500, Finding::Stalled),
            (FIN, 80, 200, 500, Finding::Responded),
            (tcp::ACK, 80, 200, 1, Finding::Responded),
            (tcp::ACK, 80, 0, 500, Finding::Nothing),
            (tcp::RST, 80, 0, 500, Finding::Nothing),
            (FIN, 80, 0, 0, Finding::Nothing),
            (FIN, 0, 0, 500, Finding::Nothing),
            (FIN, 80, FIN_LEN, 500, Finding::Nothing),
        ];
        for (flags, sent, received, waited, expected) in cases {
            // Both sequence numbers wrap around.
            let first = u32::MAX - 9;
            let mut progress = begin(7, SequenceNumbers::new(first - 1, 0));
            let handshake = SequenceNumbers::new(first, first);
            assert_eq!(
                advance(&mut progress, tcp::ACK, handshake, 1000),
                Finding::Answered
            );

            let last = SequenceNumbers::new(first.wrapping_add(sent), first.wrapping_add(received));
            assert_eq!(advance(&mut progress, flags, last, 1000 + waited), expected);
            assert!(expected == Finding::Nothing || progress.service == 0);
        }
    }
}
