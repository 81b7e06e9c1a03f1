//! Connection retries: a TCP connection whose backend refuses it or does not answer goes to another
//! backend.
//!
//! ```text
//!  client          node                 backend 1    backend 2
//!    │── SYN ───────┼───────────────────────►│            │
//!    │              ✗◄──── RST, or nothing ──│            │
//!    │── SYN again ─┼─ translated ───────────────────────►│
//!    │◄─────────────┼─ as from backend 1 ───── SYN-ACK ───│
//! ```
//!
//! Invariants (`docs/decisions/0007-connection-retries.md`):
//! - The first SYN-ACK wins, even if it answers an earlier attempt. A path that has only become
//!   slower therefore loses no connections.
//! - The client gets the SYN-ACK of one backend only, and sends no data before it, so no data
//!   reaches two backends. A SYN with data (TCP Fast Open) gets a single attempt.
//! - The client gets the refusal of the last attempt. If an earlier backend has not answered yet,
//!   that backend first gets one more retransmission timeout, so that a slow backend does not lose
//!   to a crashed backend.
//! - A connection counts against a backend's connection limit from its SYN-ACK on, so a client that a
//!   policy denies cannot use up the limit. If the limit is reached between a SYN and its SYN-ACK, the
//!   SYN-ACK is withheld. If the backend is still at its limit when the client repeats its SYN, that
//!   SYN starts another attempt, or is refused if there is none.
//! - Each [`ConnectResult`] is a bit of the [`State`], so that it is counted once, and can be taken back.

use landbridge_bpf_maps::{ConnectResult, MAX_TRIES, TriedBackend};

use crate::conntrack::{is_syn, is_syn_ack};
use crate::packet::{ETHERNET_LEN, Flow, Fragment, IPV6_LEN, Packet, protocol, tcp};

/// Converts nanoseconds to approximate milliseconds (2^20 ns), the unit of handshake timestamps.
#[inline(always)]
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "only differences are used")]
pub const fn millis(nanoseconds: u64) -> u32 {
    (nanoseconds >> 20) as u32
}

/// The shortest retransmission interval, in [`millis`]. A SYN that repeats sooner was duplicated by
/// the network.
pub const MIN_TIMEOUT: u32 = 30;
/// A connection that the client abandons counts against the backend only if the client has waited
/// at least this long. The value is in [`millis`], and is a little less than half a second.
pub const MIN_PATIENCE: u32 = 450;

/// The retry state of a TCP handshake, packed into 64 bits: the current attempt, the last allowed
/// attempt, some flags, and the results of each attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State(pub u64);

/// The mask for a two-bit attempt number. The handshake state holds the current attempt in bits 0
/// and 1, and the last allowed attempt in bits 2 and 3.
const TRY_MASK: u64 = 3;
const LAST_SHIFT: u32 = 2;
const LAST_ATTEMPT_BITS: u64 = TRY_MASK << LAST_SHIFT;
const _: () = assert!(MAX_TRIES as u64 <= TRY_MASK + 1);
/// Set if the connection is redirected, which means that its current backend is not the address
/// that the client sends to, or is not the backend that was selected first.
const REDIRECTED: u64 = 1 << 4;
/// Set if the SYN was withheld from the current backend, because outlier detection has ejected that
/// backend or it is at its connection limit.
const SKIPPED: u64 = 1 << 5;
/// Set if a network policy on this node dropped the SYN, so that the backend is not blamed for
/// failing to answer.
const DENIED: u64 = 1 << 6;
/// The client retransmitted its SYN before the current backend accepted the connection.
const OVERDUE: u64 = 1 << 7;
/// Set if the current backend has refused the SYN more than once. This flag comes after the bits
/// that hold the results of the connection attempts.
const REFUSED_AGAIN: u64 = 1 << 40;
/// Set if a SYN-ACK is passed to the client only while its backend is below its connection limit.
const LIMITED: u64 = 1 << 41;
/// Set if the current backend's SYN-ACK was withheld because of its connection limit.
const OVER_LIMIT: u64 = 1 << 42;
/// The flags that are cleared when the connection is retried with another backend.
const PER_ATTEMPT_FLAGS: u64 = DENIED | OVERDUE | REFUSED_AGAIN | OVER_LIMIT;

/// Returns the bit of the handshake state which records that connection attempt number `attempt`
/// had `result`. Each kind of result has four bits, one per attempt.
#[inline(always)]
const fn bit(result: ConnectResult, attempt: u32) -> u64 {
    1 << (8 + 4 * result as u32 + (attempt & 3))
}

#[inline(always)]
const fn bits_of_all_attempts(result: ConnectResult) -> u64 {
    0xf * bit(result, 0)
}

impl State {
    /// Returns the initial state of a connection that may try `tries` backends, from 1 to
    /// [`MAX_TRIES`].
    #[inline(always)]
    #[must_use]
    pub const fn new(tries: u32) -> Self {
        let tries = if tries > MAX_TRIES as u32 {
            MAX_TRIES as u32
        } else {
            tries
        };
        Self((tries.saturating_sub(1) as u64) << LAST_SHIFT)
    }

    /// Records whether the service has a connection limit. `has_limit` is 0 or 1, which avoids a
    /// branch that the verifier would have to follow.
    #[inline(always)]
    #[must_use]
    pub const fn with_limit(self, has_limit: u8) -> Self {
        Self(self.0 | ((has_limit as u64 & 1) * LIMITED))
    }

    /// Whether the backend's connection limit must be checked before a SYN-ACK is passed on.
    #[inline(always)]
    #[must_use]
    pub const fn needs_limit_check(self) -> bool {
        self.has(LIMITED) && !self.is_accepted()
    }

    /// Whether the current backend's SYN-ACK was withheld because of its connection limit.
    #[inline(always)]
    #[must_use]
    pub const fn is_over_limit(self) -> bool {
        self.has(OVER_LIMIT)
    }

    /// Whether the connection may go to another backend. Only a skipped backend can be replaced
    /// during the last attempt.
    #[inline(always)]
    #[must_use]
    pub const fn can_move(self) -> bool {
        self.is_skipped() || self.has_tries_left()
    }

    /// Whether the connection has to be refused if no other backend can take it.
    #[inline(always)]
    #[must_use]
    pub const fn cannot_stay(self) -> bool {
        self.has(SKIPPED | OVER_LIMIT)
    }

    /// Returns the number of the current connection attempt, counted from 0. Once a backend has
    /// accepted the connection, this is the attempt that succeeded.
    #[inline(always)]
    #[must_use]
    pub const fn present(self) -> u32 {
        (self.0 & TRY_MASK) as u32
    }

    #[inline(always)]
    const fn last(self) -> u32 {
        (self.0 >> LAST_SHIFT & TRY_MASK) as u32
    }

    #[inline(always)]
    const fn has(self, bits: u64) -> bool {
        self.0 & bits != 0
    }

    #[inline(always)]
    #[must_use]
    pub const fn is_accepted(self) -> bool {
        self.has(bits_of_all_attempts(ConnectResult::Accepted))
    }

    #[inline(always)]
    #[must_use]
    pub const fn is_redirected(self) -> bool {
        self.has(REDIRECTED)
    }

    #[inline(always)]
    #[must_use]
    pub const fn is_skipped(self) -> bool {
        self.has(SKIPPED)
    }

    /// Whether the next backend is the last one that the connection tries.
    #[inline(always)]
    #[must_use]
    pub const fn is_before_last(self) -> bool {
        self.present() + 1 == self.last()
    }

    #[inline(always)]
    const fn has_tries_left(self) -> bool {
        self.present() < self.last()
    }

    /// Whether the current backend's refusal of the connection is final, because no attempts are
    /// left and no late SYN-ACK from an earlier backend is expected.
    #[inline(always)]
    const fn is_hopeless(self) -> bool {
        let may_be_late = self.has(bits_of_all_attempts(ConnectResult::Unanswered));
        !self.has_tries_left() && (!may_be_late || self.has(REFUSED_AGAIN))
    }

    /// Whether the client's SYN must go to another backend, either because the current backend is
    /// ejected or at its connection limit, or because the client has retransmitted the SYN and
    /// attempts are left.
    #[inline(always)]
    #[must_use]
    pub const fn wants_other_backend(self) -> bool {
        !self.is_accepted() && (self.cannot_stay() || self.has(OVERDUE) && self.has_tries_left())
    }

    /// Whether the recorded results of a connection attempt differ between `previous_state` and this
    /// state.
    #[inline(always)]
    #[must_use]
    pub const fn differs(self, previous_state: Self, attempt: u32) -> bool {
        // The state stores each kind of result, such as "refused", in four bits, one per connection
        // attempt. Every fourth bit therefore belongs to the same attempt.
        (self.0 ^ previous_state.0) >> (8 + (attempt & 3)) & 0x11_1111 != 0
    }

    /// Returns the amount (-1, 0 or 1) to add to a backend's counter for `result` when the
    /// handshake goes from `previous_state` to this state. `attempt` identifies the backend. A
    /// result can be taken back, for example when a late answer arrives.
    #[inline(always)]
    #[must_use]
    pub const fn change(self, previous_state: Self, result: ConnectResult, attempt: u32) -> i64 {
        let shift = 8 + 4 * result as u32 + (attempt & 3);
        (self.0 >> shift & 1).cast_signed() - (previous_state.0 >> shift & 1).cast_signed()
    }

    /// Returns the next state of the handshake's retry state machine.
    ///
    /// A backend's answer is recorded for the attempt that it belongs to, which may be an earlier
    /// attempt. All other events concern the current attempt, and are ignored once a backend has
    /// accepted the connection.
    #[inline(always)]
    #[must_use]
    pub const fn after(self, event: Event) -> Self {
        let current_attempt = self.present();
        // The connection as a whole counts as failed only when its last attempt fails.
        let failed_if_last = if self.has_tries_left() {
            0
        } else {
            bit(ConnectResult::Failed, current_attempt)
        };

        Self(match event {
            Event::Accepted(attempt) => {
                // The backend has answered, so clear the "unanswered" result that an earlier SYN
                // retransmission may have recorded for this attempt.
                let answered = self.0 & !bit(ConnectResult::Unanswered, attempt);
                if self.is_accepted() {
                    answered
                } else {
                    // The connection goes to the first backend that sends a SYN-ACK. Make that
                    // backend's attempt the current one, and clear any recorded failure.
                    let kept_bits =
                        answered & !TRY_MASK & !bits_of_all_attempts(ConnectResult::Failed);
                    kept_bits | bit(ConnectResult::Accepted, attempt) | (attempt as u64 & TRY_MASK)
                }
            }
            // A RST from the backend that has already accepted the connection does not refuse the
            // SYN, so the handshake state does not change.
            Event::Refused(attempt) if self.is_accepted() && attempt == current_attempt => self.0,
            Event::Refused(attempt) => {
                // Record the attempt as refused rather than unanswered. A late refusal from an
                // earlier backend never marks the whole connection as failed.
                let refused = (self.0 & !bit(ConnectResult::Unanswered, attempt))
                    | bit(ConnectResult::Refused, attempt);
                if attempt != current_attempt {
                    refused
                } else if self.has(bit(ConnectResult::Refused, attempt)) {
                    refused | failed_if_last | REFUSED_AGAIN
                } else {
                    refused | failed_if_last
                }
            }
            _ if self.is_accepted() => self.0,
            // The backend has answered, so it has not failed. If it is the current backend, the
            // client's next SYN needs another backend.
            Event::OverLimit(attempt) => {
                let failures =
                    bit(ConnectResult::Unanswered, attempt) | bit(ConnectResult::Failed, attempt);
                let over_limit = if attempt == current_attempt {
                    OVER_LIMIT
                } else {
                    0
                };
                (self.0 & !failures) | over_limit
            }
            // The client has retransmitted its SYN, so the backend's SYN-ACK is overdue. Count the
            // attempt as unanswered, unless a policy dropped the SYN or the backend has answered.
            Event::Repeated
                if self.has(DENIED | OVER_LIMIT | bit(ConnectResult::Refused, current_attempt)) =>
            {
                self.0 | OVERDUE
            }
            Event::Repeated => {
                self.0 | OVERDUE | bit(ConnectResult::Unanswered, current_attempt) | failed_if_last
            }
            Event::BelowLimit => self.0 & !OVER_LIMIT,
            Event::Denied => self.0 | DENIED,
            Event::Skipped => self.0 | SKIPPED,
            // Switching backends does not use up a connection attempt if the SYN was never sent to
            // the previous backend.
            Event::Moved if self.is_skipped() => (self.0 & !SKIPPED) | REDIRECTED,
            // Start the next connection attempt: increment the attempt number in the lowest bits of
            // the state, and clear the flags of the previous attempt.
            Event::Moved => ((self.0 + 1) & !PER_ATTEMPT_FLAGS) | REDIRECTED,
            // There is no other backend to retry with, so make the current attempt the last. Set
            // `REDIRECTED` anyway, because the SYN has already entered the code path that
            // translates packets.
            Event::Stayed => {
                (self.0 & !LAST_ATTEMPT_BITS)
                    | ((current_attempt as u64) << LAST_SHIFT)
                    | REDIRECTED
            }
        })
    }

    /// Whether a backend's SYN-ACK or refusal is forwarded to the client rather than dropped.
    /// `self` must be the state after `answer` was applied.
    #[inline(always)]
    #[must_use]
    pub const fn passes(self, answer: Event) -> bool {
        match answer {
            Event::Accepted(attempt) => attempt == self.present(),
            Event::Refused(attempt) => {
                attempt == self.present() && (self.is_accepted() || self.is_hopeless())
            }
            Event::OverLimit(_) => false,
            _ => true,
        }
    }
}

/// An event that updates the retry state of a TCP handshake. The answers of a backend carry the
/// number of the connection attempt that the backend has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Accepted(u32),
    Refused(u32),
    /// The backend has sent a SYN-ACK, but has reached its connection limit since the SYN.
    OverLimit(u32),
    /// The backend whose SYN-ACK was withheld has room for the connection now.
    BelowLimit,
    /// The client has sent its SYN again.
    Repeated,
    /// A policy of this node has dropped the SYN.
    Denied,
    /// The SYN is not sent to the initially selected backend, because outlier detection has ejected
    /// that backend or it is at its connection limit.
    Skipped,
    /// The connection has switched to another backend, which now receives the SYN.
    Moved,
    /// The SYN stays with the current backend, because no other backend is available.
    Stayed,
}

impl Event {
    /// Encodes the event as an integer, so that it can be passed to a global BPF function.
    #[inline(always)]
    #[must_use]
    pub const fn pack(self) -> u32 {
        match self {
            Self::Accepted(attempt) => attempt & 3,
            Self::Refused(attempt) => 4 | attempt & 3,
            Self::Repeated => 8,
            Self::Denied => 12,
            Self::Skipped => 16,
            Self::Moved => 20,
            Self::Stayed => 24,
            Self::BelowLimit => 28,
            Self::OverLimit(attempt) => 32 + (attempt & 3),
        }
    }

    /// Decodes a handshake event from the integer that [`Event::pack`] returned.
    #[inline(always)]
    #[must_use]
    pub const fn unpack(packed: u32) -> Self {
        match packed >> 2 {
            0 => Self::Accepted(packed & 3),
            1 => Self::Refused(packed & 3),
            2 => Self::Repeated,
            3 => Self::Denied,
            4 => Self::Skipped,
            5 => Self::Moved,
            6 => Self::Stayed,
            7 => Self::BelowLimit,
            _ => Self::OverLimit(packed & 3),
        }
    }
}

/// Whether a packet opens or closes a TCP connection, or is an ICMP error about one.
#[inline(always)]
#[must_use]
pub fn is_control_packet(flow: &Flow) -> bool {
    flow.protocol == protocol::TCP
        && (flow.tcp_flags & (tcp::SYN | tcp::FIN | tcp::RST) != 0 || flow.is_error())
}

/// Whether a packet is an unfragmented TCP SYN.
#[inline(always)]
#[must_use]
pub fn is_whole_syn(flow: &Flow) -> bool {
    flow.policy_protocol == protocol::TCP && is_syn(flow) && flow.fragment == Fragment::WHOLE
}

/// Returns the sequence number of a SYN, given the SYN itself or a packet that accepts or refuses
/// the SYN. Returns `None` for other packets.
#[inline(always)]
pub fn syn_sequence<P: Packet + ?Sized>(packet: &P, flow: &Flow) -> Option<u32> {
    const RST_ACK: u8 = tcp::RST | tcp::ACK;
    const ICMP_HEADER_LEN: usize = 8;
    const TCP_SEQUENCE_OFFSET: usize = 4;

    if flow.fragment != Fragment::WHOLE {
        return None;
    }

    let transport = usize::from(flow.transport);
    // Read the first three 32-bit words after the IP header. In TCP, they are the ports, the
    // sequence number and the acknowledgment number. In an ICMP error, they are the ICMP header and
    // the start of the quoted IP header.
    let [first, second, third]: [u32; 3] = packet.words(transport)?;
    if !flow.is_error() {
        // A SYN-ACK or a RST-ACK acknowledges the SYN's sequence number plus 1.
        let is_answer = is_syn_ack(flow) || (flow.tcp_flags & RST_ACK) == RST_ACK;
        let acknowledged = is_answer.then_some(u32::from_be(third).wrapping_sub(1));
        return if is_syn(flow) {
            Some(u32::from_be(second))
        } else {
            acknowledged
        };
    }

    // "Destination unreachable" is the only ICMP error that counts as refusing a connection. It
    // quotes the TCP header of the refused SYN.
    if !is_unreachable(flow.version, first) {
        return None;
    }
    let [version_and_len, ..] = third.to_ne_bytes();
    let quoted_header_len = if flow.version == 4 {
        // The low four bits hold the IPv4 header length in 32-bit words.
        usize::from(version_and_len & 0xf) * 4
    } else {
        IPV6_LEN
    };

    // Read the sequence number from the TCP header that the ICMP error quotes.
    packet
        .words(transport + ICMP_HEADER_LEN + quoted_header_len + TCP_SEQUENCE_OFFSET)
        .map(|[sequence]: [u32; 1]| u32::from_be(sequence))
}

/// Whether an ICMP error says that the destination is unreachable (RFC 792, RFC 4443). `header` is the first word of the message.
///
/// Errors about the size or the TTL of a packet say nothing about the backend.
#[inline(always)]
#[must_use]
pub const fn is_unreachable(ip_version: u8, header: u32) -> bool {
    const UNREACHABLE: u8 = 3;
    const FRAGMENTATION_NEEDED: u8 = 4;
    const UNREACHABLE6: u8 = 1;

    let [kind, code, ..] = header.to_ne_bytes();
    if ip_version == 4 {
        kind == UNREACHABLE && code != FRAGMENTATION_NEEDED
    } else {
        kind == UNREACHABLE6
    }
}

/// Whether a TCP segment has a payload. A segment with unreadable headers is assumed to have one.
#[inline(always)]
pub fn has_data<P: Packet + ?Sized>(packet: &P, flow: &Flow) -> bool {
    let transport = usize::from(flow.transport);
    let (Some([first, second]), Some([offset])) =
        (packet.words(ETHERNET_LEN), packet.words(transport + 12))
    else {
        return true;
    };

    let [_, _, a, b] = first.to_ne_bytes();
    let [c, d, ..] = second.to_ne_bytes();
    let [offset, ..] = offset.to_ne_bytes();

    // Take the length from the IP header, because the frame may have padding after the packet.
    let len = match flow.version {
        4 => usize::from(u16::from_be_bytes([a, b])),
        _ => usize::from(u16::from_be_bytes([c, d])) + IPV6_LEN,
    };
    ETHERNET_LEN + len != transport + usize::from(offset >> 4) * 4
}

/// How suitable a backend is for retrying a connection. The rank is a set of flags in which higher
/// bits matter more. An unusable backend has rank 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank(pub u32);

impl Rank {
    pub const UNUSABLE: Self = Self(0);
    /// The backend has not been tried yet, and is below its connection limit.
    pub const USABLE: Self = Self(16);
    const NOT_EJECTED: u32 = 8;
    const PREFERRED: u32 = 4;
    const OTHER_CLUSTER: u32 = 2;
    const OTHER_NODE: u32 = 1;
    pub const BEST: Self = Self(31);

    /// Ranks a backend as a target for a connection retry, without considering which backends have
    /// already failed.
    ///
    /// Backends in the service's preferred clusters rank higher, except on the last attempt.
    #[inline(always)]
    #[must_use]
    pub const fn new(is_ejected: bool, is_standby: bool, is_last_try: bool) -> Self {
        let ejected = is_ejected as u32 * Self::NOT_EJECTED;
        Self(Self::BEST.0 - ejected - (is_standby && !is_last_try) as u32 * Self::PREFERRED)
    }

    /// Lowers the retry rank of `backend` if it shares a cluster or a node with the `failed` backend.
    /// The failed backend itself becomes unusable.
    #[inline(always)]
    #[must_use]
    pub fn after(self, failed: &TriedBackend, backend: &TriedBackend) -> Self {
        if failed.address == backend.address && failed.port == backend.port {
            return Self::UNUSABLE;
        }

        let same_cluster = u32::from(failed.cluster == backend.cluster) * Self::OTHER_CLUSTER;
        Self(self.0 & !(same_cluster | (u32::from(failed.node == backend.node) * Self::OTHER_NODE)))
    }
}

#[cfg(test)]
mod tests;
