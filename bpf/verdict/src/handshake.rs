//! Second tries: a TCP connection whose backend refuses it or does not answer goes to another backend.
//!
//! ```text
//!  client          node                 backend 1    backend 2
//!    │── SYN ───────┼───────────────────────►│            │
//!    │              ✗◄──── RST, or nothing ──│            │
//!    │── SYN again ─┼─ translated ───────────────────────►│
//!    │◄─────────────┼─ as from backend 1 ───── SYN-ACK ───│
//! ```
//!
//! Invariants (`docs/decisions/0007-second-tries.md`):
//! - The first SYN-ACK wins, also that of an earlier try. So a path that has only become slower loses nothing.
//! - The client gets the SYN-ACK of one backend only, and sends no data before it. So no data reaches two backends. A SYN
//!   with data (TCP Fast Open) has a single try.
//! - The client gets the refusal of the last try. If an earlier backend has not answered yet, that backend first gets one more
//!   retransmission timeout, so that a slow backend does not lose to a crashed one.
//! - Each [`ConnectResult`] is a bit of the [`State`], so that it is counted once, and can be taken back.

use landbridge_bpf_maps::{ConnectResult, MAX_TRIES, TriedBackend};

use crate::conntrack::{is_syn, is_syn_ack};
use crate::packet::{ETHERNET_LEN, Flow, Fragment, IPV6_LEN, Packet, protocol, tcp};

/// Converts nanoseconds to the unit of the times in handshakes and calls: about a millisecond.
#[inline(always)]
#[must_use]
#[expect(clippy::cast_possible_truncation, reason = "only differences are used")]
pub const fn millis(nanoseconds: u64) -> u32 {
    (nanoseconds >> 20) as u32
}

/// A SYN that follows sooner is a duplicate of the network, not a retransmission. In [`millis`].
pub const MIN_TIMEOUT: u32 = 30;
/// A client that gives up sooner says nothing about its backend. In [`millis`]; a little less than half a second.
pub const MIN_PATIENCE: u32 = 450;

/// The state of a handshake, in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State(pub u64);

/// Two bits each: the number of the present try, and that of the last one.
const TRY_MASK: u64 = 3;
const LAST_SHIFT: u32 = 2;
const _: () = assert!(MAX_TRIES as u64 <= TRY_MASK + 1);
/// The client's packets do not have the address of the present backend, or not that of the first choice.
const REDIRECTED: u64 = 1 << 4;
/// The present backend has not got the SYN, because it is ejected or at its limit.
const SKIPPED: u64 = 1 << 5;
/// A policy of this node has dropped the SYN, so the silence is not the backend's.
const DENIED: u64 = 1 << 6;
/// The present backend has had its time.
const OVERDUE: u64 = 1 << 7;
/// The present backend has refused the SYN more than once. The bits in between belong to the results.
const REFUSED_AGAIN: u64 = 1 << 40;

/// Each result has four bits, one for each try.
#[inline(always)]
const fn bit(result: ConnectResult, number: u32) -> u64 {
    1 << (8 + 4 * result as u32 + (number & 3))
}

#[inline(always)]
const fn of_any_try(result: ConnectResult) -> u64 {
    0xf * bit(result, 0)
}

impl State {
    /// A connection that may try this many backends, from 1 to [`MAX_TRIES`].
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

    /// The number of the present try, from 0. After an answer, that of the backend which has the connection.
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
        self.has(of_any_try(ConnectResult::Accepted))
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

    /// Whether no other backend can still accept the connection, after the present one has refused it.
    #[inline(always)]
    const fn is_hopeless(self) -> bool {
        let may_be_late = self.has(of_any_try(ConnectResult::Unanswered));
        !self.has_tries_left() && (!may_be_late || self.has(REFUSED_AGAIN))
    }

    /// Whether the SYN has to go to another backend.
    #[inline(always)]
    #[must_use]
    pub const fn wants_other_backend(self) -> bool {
        !self.is_accepted() && (self.is_skipped() || self.has(OVERDUE) && self.has_tries_left())
    }

    /// Whether a try has other results than `before`.
    #[inline(always)]
    #[must_use]
    pub const fn differs(self, before: Self, number: u32) -> bool {
        (self.0 ^ before.0) >> (8 + (number & 3)) & 0x11_1111 != 0
    }

    /// The change of a count for the backend of a try, from `before` to this state: -1, 0 or 1.
    #[inline(always)]
    #[must_use]
    pub const fn change(self, before: Self, result: ConnectResult, number: u32) -> i64 {
        let shift = 8 + 4 * result as u32 + (number & 3);
        (self.0 >> shift & 1).cast_signed() - (before.0 >> shift & 1).cast_signed()
    }

    /// Returns the state after an event.
    #[inline(always)]
    #[must_use]
    pub const fn after(self, event: Event) -> Self {
        let present = self.present();
        let failed = if self.has_tries_left() {
            0
        } else {
            bit(ConnectResult::Failed, present)
        };
        Self(match event {
            Event::Accepted(number) => {
                let answered = self.0 & !bit(ConnectResult::Unanswered, number);
                if self.is_accepted() {
                    answered
                } else {
                    let rest = answered & !TRY_MASK & !of_any_try(ConnectResult::Failed);
                    rest | bit(ConnectResult::Accepted, number) | number as u64 & TRY_MASK
                }
            }
            // The connection is open, so a RST ends it.
            Event::Refused(number) if self.is_accepted() && number == present => self.0,
            Event::Refused(number) => {
                let refused = self.0 & !bit(ConnectResult::Unanswered, number)
                    | bit(ConnectResult::Refused, number);
                if number != present {
                    refused
                } else if self.has(bit(ConnectResult::Refused, number)) {
                    refused | failed | REFUSED_AGAIN
                } else {
                    refused | failed
                }
            }
            _ if self.is_accepted() => self.0,
            Event::Repeated if self.has(DENIED | bit(ConnectResult::Refused, present)) => {
                self.0 | OVERDUE
            }
            Event::Repeated => self.0 | OVERDUE | bit(ConnectResult::Unanswered, present) | failed,
            Event::Denied => self.0 | DENIED,
            Event::Skipped => self.0 | SKIPPED,
            Event::Moved if self.is_skipped() => self.0 & !SKIPPED | REDIRECTED,
            Event::Moved => (self.0 + 1) & !(DENIED | OVERDUE | REFUSED_AGAIN) | REDIRECTED,
            // The packet is already on the way of those that are translated.
            Event::Stayed => {
                self.0 & !(TRY_MASK << LAST_SHIFT) | (present as u64) << LAST_SHIFT | REDIRECTED
            }
        })
    }

    /// Whether the client gets the answer that has led to this state.
    #[inline(always)]
    #[must_use]
    pub const fn passes(self, answer: Event) -> bool {
        match answer {
            Event::Accepted(number) => number == self.present(),
            Event::Refused(number) => {
                number == self.present() && (self.is_accepted() || self.is_hopeless())
            }
            _ => true,
        }
    }
}

/// What happens during a handshake. The numbers are those of tries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Accepted(u32),
    Refused(u32),
    /// The client has sent its SYN again.
    Repeated,
    /// A policy of this node has dropped the SYN.
    Denied,
    /// The first choice is ejected or at its limit.
    Skipped,
    /// The SYN goes to another backend.
    Moved,
    /// There is no other backend.
    Stayed,
}

impl Event {
    /// The event as a number, for the argument of a global function.
    #[inline(always)]
    #[must_use]
    pub const fn pack(self) -> u32 {
        match self {
            Self::Accepted(number) => number & 3,
            Self::Refused(number) => 4 | number & 3,
            Self::Repeated => 8,
            Self::Denied => 12,
            Self::Skipped => 16,
            Self::Moved => 20,
            Self::Stayed => 24,
        }
    }

    /// The reverse of [`Event::pack`].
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
            _ => Self::Stayed,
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

/// Whether a packet is a whole TCP SYN.
#[inline(always)]
#[must_use]
pub fn is_whole_syn(flow: &Flow) -> bool {
    flow.policy_protocol == protocol::TCP && is_syn(flow) && flow.fragment == Fragment::WHOLE
}

/// Returns the sequence number of the SYN that a packet is, accepts or refuses. `None` for other packets.
#[inline(always)]
pub fn syn_sequence<P: Packet + ?Sized>(packet: &P, flow: &Flow) -> Option<u32> {
    if flow.fragment != Fragment::WHOLE {
        return None;
    }
    let transport = usize::from(flow.transport);
    let [first, second, third]: [u32; 3] = packet.words(transport)?;
    if !flow.is_error() {
        let is_answer =
            is_syn_ack(flow) || flow.tcp_flags & (tcp::RST | tcp::ACK) == tcp::RST | tcp::ACK;
        let acknowledged = is_answer.then_some(u32::from_be(third).wrapping_sub(1));
        return if is_syn(flow) {
            Some(u32::from_be(second))
        } else {
            acknowledged
        };
    }
    if !is_unreachable(flow.version, first) {
        return None;
    }
    let [version_and_len, ..] = third.to_ne_bytes();
    let quoted_header = if flow.version == 4 {
        usize::from(version_and_len & 0xf) * 4
    } else {
        IPV6_LEN
    };
    packet
        .words(transport + 8 + quoted_header + 4)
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

/// Whether a TCP segment has data, or cannot be read.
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
    // The frame may have padding behind the packet.
    let len = match flow.version {
        4 => usize::from(u16::from_be_bytes([a, b])),
        _ => usize::from(u16::from_be_bytes([c, d])) + IPV6_LEN,
    };
    ETHERNET_LEN + len != transport + usize::from(offset >> 4) * 4
}

/// How good a backend is for the next try: a set of flags, of which the higher ones count more. 0 for an unusable one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank(pub u32);

impl Rank {
    pub const UNUSABLE: Self = Self(0);
    /// Not tried yet, and below its limit of connections.
    pub const USABLE: Self = Self(16);
    const NOT_EJECTED: u32 = 8;
    const PREFERRED: u32 = 4;
    const OTHER_CLUSTER: u32 = 2;
    const OTHER_NODE: u32 = 1;
    pub const BEST: Self = Self(31);

    /// The rank of a backend that no try has told anything about.
    ///
    /// The preferred clusters of a service keep the connection, except for its last try.
    #[inline(always)]
    #[must_use]
    pub const fn new(is_ejected: bool, is_standby: bool, is_last_try: bool) -> Self {
        let ejected = is_ejected as u32 * Self::NOT_EJECTED;
        Self(Self::BEST.0 - ejected - (is_standby && !is_last_try) as u32 * Self::PREFERRED)
    }

    /// The rank of `backend` after `failed` has not accepted the connection.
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
