//! Connection tracking: the life of a connection's entry, and what a packet is to its connection.
//!
//! ```text
//!                first packet        reply, and one more packet          FIN or RST of both sides
//!  (no entry) ────────────────► opening ─────────────────► established ────────────────────────► closed
//!                               30 s                       TCP: 8,000 s                          10 s
//!                                                          SCTP: 210 s, else: 60 s
//! ```
//!
//! Each packet extends the lifetime. An expired entry counts as missing. A SYN-ACK is a reply, but does
//! not establish a connection: only the next packet shows that the client exists. So half-open connections, of
//! which an attacker can create thousands a second, do not stay for hours.
//! How entries are stored is in [`connection_table`](crate::connection_table).

use core::hint::black_box;

use landbridge_bpf_maps::{ConnectionEntry, ConnectionKey};

use crate::packet::{Flow, protocol, tcp};

/// The map of connections.
pub trait Connections {
    /// Returns the [flags](visible_flags) of a connection that is [alive](is_alive) at `now`.
    fn connection_flags(&self, key: &ConnectionKey, now: u64) -> Option<u32>;

    /// Applies a packet to its connection, see [`update_entry`]. `None` if there is no such connection.
    #[inline(always)]
    fn update_connection(
        &self,
        key: &ConnectionKey,
        flags: u32,
        now: u64,
    ) -> Option<ConntrackStatus> {
        self.update_connection_as(key, key.protocol, flags, now)
    }

    /// Applies a packet to its connection, using the [`Lifetimes`] of `protocol` instead of the
    /// key's protocol.
    fn update_connection_as(
        &self,
        key: &ConnectionKey,
        protocol: u8,
        flags: u32,
        now: u64,
    ) -> Option<ConntrackStatus>;

    /// Inserts a [new entry](new_entry); false if the map has no room.
    fn create_connection(&self, key: &ConnectionKey, peer: u32, flags: u32, now: u64) -> bool;

    /// See [`needs_alias`](crate::service_nat::needs_alias).
    fn needs_alias(&self, key: &ConnectionKey, now: u64) -> bool;

    #[inline(always)]
    fn has_connection(&self, key: &ConnectionKey, now: u64) -> bool {
        self.connection_flags(key, now).is_some()
    }
}

const SECOND: u64 = 1_000_000_000;
/// While only the expiry changes, an entry is written at most this often.
const REFRESH_INTERVAL: u32 = coarse_seconds(1);
/// Lifetimes after the last packet: Cilium's defaults.
const LIFETIME_TCP: u32 = coarse_seconds(8_000);
pub(crate) const LIFETIME_TCP_CLOSED: u32 = coarse_seconds(10);
const LIFETIME_OTHER: u32 = coarse_seconds(60);
/// The idle timeout of an SCTP association is seven heartbeat intervals, as in Linux
/// (`nf_conntrack_sctp_timeout_established`).
const LIFETIME_SCTP: u32 = coarse_seconds(210);
/// The lifetime of a TCP connection with direct server return, as in IPVS. This node sees no
/// replies, so the client may be spoofed. Entries from a flood must not outlast other idle
/// connections.
const LIFETIME_ONE_WAY: u32 = coarse_seconds(900);
/// The protocol number that [`Lifetimes::of`] takes for TCP with direct server return. IANA has
/// reserved the number.
pub(crate) const ONE_WAY_TCP: u8 = 255;
/// The lifetime of a connection that is not established yet, as in Linux
/// (`nf_conntrack_udp_timeout`).
pub(crate) const LIFETIME_OPENING: u32 = coarse_seconds(30);
/// How long a connection that is not established surely keeps its masquerading port.
const PORT_LIFETIME: u32 = coarse_seconds(2);

/// Flag of a packet that belongs to a TCP handshake. An entry does not store it.
const HANDSHAKE: u32 = 1 << 4;
/// Flag in the result of [`Connections::connection_flags`]: if masquerading ports run short, another connection may
/// take the port of this one. An entry does not store it.
///
/// The connection is closed, has waited for a reply for two seconds, or will expire soon.
pub const REPLACEABLE: u32 = 1 << 6;

/// Converts nanoseconds of the monotonic clock to the unit of [`ConnectionEntry::expires_at`].
///
/// The unit is 2^27 ns, an eighth of a second. It lasts for nine years of uptime, since the largest values
/// have a meaning of their own.
#[inline(always)]
#[must_use]
#[expect(
    clippy::cast_possible_truncation,
    reason = "no machine runs for so long"
)]
pub const fn coarse_time(now: u64) -> u32 {
    (now >> 27) as u32
}

/// Converts a [`coarse_time`] back to nanoseconds.
#[inline(always)]
#[must_use]
pub const fn to_nanoseconds(coarse_time: u32) -> u64 {
    (coarse_time as u64) << 27
}

/// Seconds in the unit of [`coarse_time`], rounded up.
pub(crate) const fn coarse_seconds(seconds: u64) -> u32 {
    coarse_time(seconds * SECOND) + 1
}

/// Flags that describe how a packet relates to its tracked connection, such as opening it or being
/// a reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConntrackStatus(pub u8);

impl ConntrackStatus {
    /// The packet created the connection.
    pub const NEW: Self = Self(1);
    /// The packet goes to the side that opened the connection.
    pub const REPLY: Self = Self(2);
    /// The entry changed or was refreshed, so the packet is worth a trace event.
    pub const UPDATED: Self = Self(4);
    /// The connection went to a service: a reply has to get the service's address as its source.
    pub const TRANSLATED: Self = Self(8);
    /// Policy denies the packet, but the endpoint is in [audit mode](landbridge_bpf_maps::Endpoint::AUDIT).
    pub const AUDITED: Self = Self(16);
    /// The connection goes through the proxy, or the proxy has opened it.
    pub const PROXIED: Self = Self(32);

    /// Whether a packet to a pod needs more than its delivery.
    #[inline(always)]
    #[must_use]
    pub const fn needs_reply_step(self) -> bool {
        self.0 & (Self::TRANSLATED.0 | Self::PROXIED.0) != 0
    }

    /// Returns [`ConntrackStatus::TRANSLATED`] and [`ConntrackStatus::PROXIED`] if the connection's flags say so.
    ///
    /// Without a branch, because the verifier would follow both ways.
    #[inline(always)]
    #[must_use]
    pub const fn from_flags(flags: u32) -> Self {
        const _: () = assert!(ConnectionEntry::TRANSLATED == ConntrackStatus::TRANSLATED.0 as u32);
        const _: () = assert!(ConnectionEntry::PROXIED == ConntrackStatus::PROXIED.0 as u32);
        let [flags, ..] = flags.to_le_bytes();
        Self(flags & (Self::TRANSLATED.0 | Self::PROXIED.0))
    }

    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

/// The flags that a reply adds to its connection.
#[inline(always)]
#[must_use]
pub fn reply_flags(flow: &Flow) -> u32 {
    // A reply with a SYN is a SYN-ACK.
    const _: () = assert!((tcp::SYN as u32) << 3 == HANDSHAKE);
    let handshake = u32::from(flow.tcp_flags & tcp::SYN) << 3;
    ConnectionEntry::REPLIED
        | closed_flags(flow, ConnectionEntry::CLOSED_BY_DESTINATION)
        | handshake
}

/// The flags for the end of a connection: `half` for a FIN, both halves for a RST.
#[inline(always)]
pub(crate) fn closed_flags(flow: &Flow, half: u32) -> u32 {
    if flow.tcp_flags & tcp::RST != 0 {
        ConnectionEntry::CLOSED
    } else if flow.tcp_flags & tcp::FIN != 0 {
        half
    } else {
        0
    }
}

/// Whether a packet opens a TCP connection (SYN without ACK).
#[inline(always)]
#[must_use]
pub fn is_syn(flow: &Flow) -> bool {
    flow.tcp_flags & (tcp::SYN | tcp::ACK) == tcp::SYN
}

/// Whether a packet may be the first one of a connection: a TCP SYN, a UDP datagram or an ICMP request.
#[inline(always)]
#[must_use]
pub fn may_open_connection(flow: &Flow) -> bool {
    is_syn(flow) || flow.policy_protocol == protocol::UDP || flow.is_request()
}

#[inline(always)]
pub(crate) fn is_syn_ack(flow: &Flow) -> bool {
    flow.tcp_flags & (tcp::SYN | tcp::ACK) == tcp::SYN | tcp::ACK
}

/// Returns the entry of a connection after a packet at `now`. With [`ConnectionEntry::REPLIED`], the connection is
/// established.
#[inline(always)]
#[must_use]
pub fn new_entry(protocol: u8, peer: u32, flags: u32, now: u64) -> ConnectionEntry {
    ConnectionEntry {
        expires_at: coarse_time(now) + Lifetimes::of(protocol).get(flags),
        peer,
        flags,
    }
}

/// The lifetimes of the connections of a protocol.
///
/// A table, because the verifier would follow each branch. Get it before the search for a connection: the verifier follows
/// everything behind that once for each slot.
#[derive(Clone, Copy)]
pub struct Lifetimes(usize);

/// Lifetimes of other protocols, of TCP, of SCTP and of [`ONE_WAY_TCP`], by the flags of an entry with [`HANDSHAKE`].
static LIFETIMES: [[u32; 32]; 4] = {
    let mut lifetimes = [[0; 32]; 4];
    let mut flags = 0;
    while flags < 32 {
        let is_established =
            flags & (ConnectionEntry::REPLIED | HANDSHAKE) == ConnectionEntry::REPLIED;
        let is_closed = flags & ConnectionEntry::CLOSED == ConnectionEntry::CLOSED;
        lifetimes[0][flags as usize] = if is_established {
            LIFETIME_OTHER
        } else {
            LIFETIME_OPENING
        };
        lifetimes[1][flags as usize] = match (is_closed, is_established) {
            (true, _) => LIFETIME_TCP_CLOSED,
            (false, true) => LIFETIME_TCP,
            (false, false) => LIFETIME_OPENING,
        };
        lifetimes[2][flags as usize] = if is_established {
            LIFETIME_SCTP
        } else {
            LIFETIME_OPENING
        };
        // The server may still send after the client's FIN.
        lifetimes[3][flags as usize] = if is_established && !is_closed {
            LIFETIME_ONE_WAY
        } else {
            LIFETIME_OPENING
        };
        flags += 1;
    }
    lifetimes
};

/// Which of the [`LIFETIMES`] apply to a protocol.
static ROWS: [u8; 256] = {
    let mut rows = [0; 256];
    rows[protocol::TCP as usize] = 1;
    rows[protocol::SCTP as usize] = 2;
    rows[ONE_WAY_TCP as usize] = 3;
    rows
};

impl Lifetimes {
    #[inline(always)]
    #[must_use]
    pub const fn of(protocol: u8) -> Self {
        Self(ROWS[protocol as usize] as usize)
    }

    #[inline(always)]
    const fn get(self, flags: u32) -> u32 {
        // The compiler would mask the parts of `flags` before it combines them, and Linux 6.1 loses their bounds at an OR.
        LIFETIMES[self.0 & 3][black_box(flags) as usize & 31]
    }
}

/// The flags of a connection for [`Connections::connection_flags`].
#[inline(always)]
#[must_use]
pub const fn visible_flags(entry: &ConnectionEntry, now: u64) -> u32 {
    let rest = entry.expires_at.wrapping_sub(coarse_time(now));
    // The sign bit of the difference compares the two lifetimes without a branch.
    let is_replaceable = rest.wrapping_sub(LIFETIME_OPENING - PORT_LIFETIME) >> 31;
    entry.flags | (is_replaceable * REPLACEABLE)
}

/// Whether the lifetime of a connection is not over at `now`.
#[inline(always)]
#[must_use]
pub const fn is_alive(entry: &ConnectionEntry, now: u64) -> bool {
    coarse_time(now) <= entry.expires_at
}

/// Whether a connection is established and not about to expire, so that its loss would be noticed.
#[inline(always)]
#[must_use]
pub const fn is_established(entry: &ConnectionEntry, now: u64) -> bool {
    // Add a margin of one second, because another CPU may have read the clock later.
    entry.expires_at > coarse_time(now) + LIFETIME_OPENING + REFRESH_INTERVAL
}

/// Whether a TCP connection occupies its server.
///
/// One that only the client has closed counts while it has packets. A client that has given up sends no RST.
#[must_use]
pub const fn is_open(entry: &ConnectionEntry, now: u64) -> bool {
    match entry.flags & ConnectionEntry::CLOSED {
        0 => is_established(entry, now),
        ConnectionEntry::CLOSED_BY_SOURCE => {
            entry.expires_at > coarse_time(now) + LIFETIME_TCP - LIFETIME_OTHER
        }
        _ => false,
    }
}

/// A connection's entry after a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdatedEntry {
    pub entry: ConnectionEntry,
    /// Whether the entry has to be written back: flags changed, or the expiry by `REFRESH_INTERVAL`.
    pub is_changed: bool,
}

impl UpdatedEntry {
    #[inline(always)]
    #[must_use]
    pub const fn status(&self) -> ConntrackStatus {
        let updated = if self.is_changed {
            ConntrackStatus::UPDATED
        } else {
            ConntrackStatus(0)
        };
        updated.union(ConntrackStatus::from_flags(self.entry.flags))
    }
}

/// Applies a packet that adds `flags` at `now` to a connection's entry.
///
/// `None` if the packet needs a new entry: the old one has expired, or its initiator now reaches the other
/// side by a service address instead of directly (or the reverse).
#[inline(always)]
#[must_use]
pub fn update_entry(
    entry: &ConnectionEntry,
    lifetimes: Lifetimes,
    flags: u32,
    now: u64,
) -> Option<UpdatedEntry> {
    let is_same_connection = flags & ConnectionEntry::REPLIED != 0
        || (entry.flags ^ flags) & ConnectionEntry::TRANSLATED == 0;
    if !is_alive(entry, now) || !is_same_connection {
        return None;
    }
    // The first reply does not establish the connection.
    let state = entry.flags | flags & !ConnectionEntry::REPLIED;
    let expires_at = coarse_time(now) + lifetimes.get(state);
    let flags = (entry.flags | flags) & !HANDSHAKE;
    let updated = ConnectionEntry {
        expires_at,
        peer: entry.peer,
        flags,
    };
    // The difference is signed, because another CPU may have written a later expiry after this CPU
    // read the clock.
    let later = updated
        .expires_at
        .wrapping_sub(entry.expires_at)
        .cast_signed();
    let is_changed = updated.flags != entry.flags || later >= REFRESH_INTERVAL.cast_signed();
    Some(UpdatedEntry {
        entry: updated,
        is_changed,
    })
}
