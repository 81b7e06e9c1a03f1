//! Connection tracking: the states and timeouts of connections, and how packets change them.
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

/// Access to the connection tracking table.
pub trait Connections {
    /// Returns the [flags](visible_flags) of a connection that is [alive](is_alive) at `now`.
    fn connection_flags(&self, key: &ConnectionKey, now: u64) -> Option<u32>;

    /// Updates a tracked connection's flags and expiry time for a packet; see [`update_entry`].
    /// Returns `None` if the connection is not tracked.
    #[inline(always)]
    fn update_connection(
        &self,
        key: &ConnectionKey,
        flags: u32,
        now: u64,
    ) -> Option<ConntrackStatus> {
        self.update_connection_as(key, key.protocol, flags, now)
    }

    /// Updates a tracked connection's flags and expiry time, using the idle timeouts of `protocol`
    /// instead of those of the protocol in `key`. This lets TCP connections with direct server
    /// return have their own timeouts.
    fn update_connection_as(
        &self,
        key: &ConnectionKey,
        protocol: u8,
        flags: u32,
        now: u64,
    ) -> Option<ConntrackStatus>;

    /// Starts tracking a connection. Returns false if the table has no room.
    fn create_connection(&self, key: &ConnectionKey, peer: u32, flags: u32, now: u64) -> bool;

    /// Whether a direct connection needs a different source port to avoid colliding with a service
    /// connection. See [`needs_alias`](crate::service_nat::needs_alias).
    fn needs_alias(&self, key: &ConnectionKey, now: u64) -> bool;

    #[inline(always)]
    fn has_connection(&self, key: &ConnectionKey, now: u64) -> bool {
        self.connection_flags(key, now).is_some()
    }
}

const SECOND: u64 = 1_000_000_000;
/// The minimum interval between writes to a tracked connection when only its expiry time changes.
const REFRESH_INTERVAL: u32 = coarse_seconds(1);
/// The idle timeout of an established TCP connection. This and the next two timeouts are Cilium's
/// defaults.
const LIFETIME_TCP: u32 = coarse_seconds(8_000);
pub(crate) const LIFETIME_TCP_CLOSED: u32 = coarse_seconds(10);
const LIFETIME_OTHER: u32 = coarse_seconds(60);
/// The idle timeout of an SCTP association is seven heartbeat intervals, as in Linux
/// (`nf_conntrack_sctp_timeout_established`).
const LIFETIME_SCTP: u32 = coarse_seconds(210);
/// The idle timeout of a TCP connection with direct server return, as in IPVS. This node sees no
/// replies and so cannot detect spoofed clients. The timeout is short so that the entries from a
/// flood do not outlast other idle connections.
const LIFETIME_ONE_WAY: u32 = coarse_seconds(900);
/// A pseudo protocol number that makes [`Lifetimes::of`] return the timeouts for TCP with direct
/// server return. IANA has reserved the number, so no real protocol uses it.
pub(crate) const ONE_WAY_TCP: u8 = 255;
/// The lifetime of a connection that is not established yet, as in Linux
/// (`nf_conntrack_udp_timeout`).
pub(crate) const LIFETIME_OPENING: u32 = coarse_seconds(30);
/// How long a connection that is not yet established is guaranteed to keep its masquerading port.
const PORT_LIFETIME: u32 = coarse_seconds(2);

/// Marks a packet as part of a TCP handshake. The flag is not stored in the connection table.
const HANDSHAKE: u32 = 1 << 4;
/// Marks a connection whose masquerading port may be given to a new connection if ports run short.
///
/// The flag is not stored. [`Connections::connection_flags`] reports it if the connection is closed,
/// has waited two seconds for a reply, or will expire soon.
pub const REPLACEABLE: u32 = 1 << 6;

/// Converts nanoseconds of the monotonic clock to the unit of [`ConnectionEntry::expires_at`].
///
/// The unit is 2^27 ns, about an eighth of a second. The largest values are reserved, which leaves
/// enough range for nine years of uptime.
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

/// Converts seconds to [`coarse_time`] ticks of 2^27 ns, rounding up.
pub(crate) const fn coarse_seconds(seconds: u64) -> u32 {
    coarse_time(seconds * SECOND) + 1
}

/// Flags that describe how a packet relates to its tracked connection, such as opening it or being
/// a reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConntrackStatus(pub u8);

impl ConntrackStatus {
    /// The packet created a new entry in the connection tracking table.
    pub const NEW: Self = Self(1);
    /// The packet is a reply: it travels towards the side that opened the connection.
    pub const REPLY: Self = Self(2);
    /// The packet changed or refreshed the tracked connection, so it is worth a trace event.
    pub const UPDATED: Self = Self(4);
    /// The connection's destination was translated from a service address to a backend, so replies
    /// need their source rewritten to the service address.
    pub const TRANSLATED: Self = Self(8);
    /// Policy denies the packet, but it is let through because the endpoint is in [audit
    /// mode](landbridge_bpf_maps::Endpoint::AUDIT).
    pub const AUDITED: Self = Self(16);
    /// The connection goes through the proxy, or the proxy has opened it.
    pub const PROXIED: Self = Self(32);
    /// The packet ends a TCP connection that its server has answered before: it is the first FIN
    /// from the server, or the first RST from either side.
    pub const ENDED: Self = Self(64);
    /// The packet is the first reply of its connection.
    pub const FIRST_REPLY: Self = Self(128);

    /// Whether a packet to a pod needs reverse service NAT or proxy handling before it is delivered.
    #[inline(always)]
    #[must_use]
    pub const fn needs_reply_step(self) -> bool {
        self.0 & (Self::TRANSLATED.0 | Self::PROXIED.0) != 0
    }

    /// Reads from a tracked connection's flags whether it uses service NAT
    /// ([`ConntrackStatus::TRANSLATED`]) and whether it passes through the proxy
    /// ([`ConntrackStatus::PROXIED`]).
    ///
    /// The code avoids branches, because the verifier would have to explore both paths.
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

/// Returns the flags that a reply packet adds to its tracked connection.
#[inline(always)]
#[must_use]
pub fn reply_flags(flow: &Flow) -> u32 {
    // Set `HANDSHAKE` if the reply is a SYN-ACK, which must not establish the connection yet.
    // Shifting the SYN bit into place does this without a branch.
    const _: () = assert!((tcp::SYN as u32) << 3 == HANDSHAKE);
    let handshake = u32::from(flow.tcp_flags & tcp::SYN) << 3;
    ConnectionEntry::REPLIED
        | closed_flags(flow, ConnectionEntry::CLOSED_BY_DESTINATION)
        | handshake
}

/// Returns the flags that record which sides of a TCP connection a packet closes. A FIN closes only
/// the sender's side, whose flag is `half`. A RST closes both sides.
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

/// Builds the tracking entry for a connection whose first packet arrives at `now`. If `flags`
/// includes [`ConnectionEntry::REPLIED`], the connection starts out established.
#[inline(always)]
#[must_use]
pub fn new_entry(protocol: u8, peer: u32, flags: u32, now: u64) -> ConnectionEntry {
    ConnectionEntry {
        expires_at: coarse_time(now) + Lifetimes::of(protocol).get(flags),
        peer,
        flags,
    }
}

/// The idle timeouts for the connections of one protocol, as a row of a lookup table.
///
/// A table avoids branches that the verifier would have to explore. Create this value before
/// searching for a connection, because the verifier checks all code after the search once per
/// bucket entry.
#[derive(Clone, Copy)]
pub struct Lifetimes(usize);

/// The idle timeouts of connections, indexed by protocol and then by the connection's flags,
/// including [`HANDSHAKE`]. Row 0 is the default, and rows 1 to 3 are for TCP, SCTP and TCP with
/// direct server return ([`ONE_WAY_TCP`]).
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
        // With direct server return, the server may still send after the client's FIN, so a closed
        // connection gets more time than usual.
        lifetimes[3][flags as usize] = if is_established && !is_closed {
            LIFETIME_ONE_WAY
        } else {
            LIFETIME_OPENING
        };
        flags += 1;
    }
    lifetimes
};

/// Maps an IP protocol number to its row in the [`LIFETIMES`] table of idle timeouts.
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
        // `black_box` keeps `& 31` as the last operation on the array index. Otherwise the compiler
        // masks the values that make up `flags` before combining them, and the Linux 6.1 verifier
        // cannot prove that the index is in bounds.
        LIFETIMES[self.0 & 3][black_box(flags) as usize & 31]
    }
}

/// Returns the stored flags of a connection. Adds [`REPLACEABLE`] if the connection expires so soon
/// that its masquerading port may be given to a new connection.
#[inline(always)]
#[must_use]
pub const fn visible_flags(entry: &ConnectionEntry, now: u64) -> u32 {
    let remaining_lifetime = entry.expires_at.wrapping_sub(coarse_time(now));
    // Test `remaining_lifetime < LIFETIME_OPENING - PORT_LIFETIME` without a branch, by subtracting
    // and taking the sign bit.
    let is_replaceable = remaining_lifetime.wrapping_sub(LIFETIME_OPENING - PORT_LIFETIME) >> 31;
    entry.flags | (is_replaceable * REPLACEABLE)
}

/// Whether a tracked connection has not yet expired at `now`.
#[inline(always)]
#[must_use]
pub const fn is_alive(entry: &ConnectionEntry, now: u64) -> bool {
    coarse_time(now) <= entry.expires_at
}

/// Whether a connection is established and not about to expire, so that its loss would be noticed.
#[inline(always)]
#[must_use]
pub const fn is_established(entry: &ConnectionEntry, now: u64) -> bool {
    // Infer the state from the expiry time: only established connections get a timeout longer than
    // `LIFETIME_OPENING`. Add a margin of one second, because another CPU may have refreshed the
    // entry after this CPU read the clock.
    entry.expires_at > coarse_time(now) + LIFETIME_OPENING + REFRESH_INTERVAL
}

/// Whether a TCP connection still counts as open at its server.
///
/// A connection that only the client has closed counts only while it carries traffic, because a
/// client that has given up sends no RST.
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

/// The result of updating a tracked connection for a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdatedEntry {
    pub entry: ConnectionEntry,
    /// Whether the connection must be written back to the table, because its flags changed or its
    /// expiry time advanced by at least `REFRESH_INTERVAL`.
    pub is_changed: bool,
    /// The flags that the connection had before the packet.
    pub previous_flags: u32,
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

        let added_flags = self.entry.flags & !self.previous_flags;
        let is_first_reply = added_flags & ConnectionEntry::REPLIED != 0;
        let was_answered = self.previous_flags & ConnectionEntry::REPLIED != 0;
        let is_closed = added_flags & ConnectionEntry::CLOSED_BY_DESTINATION != 0;

        // Multiply instead of branching, because the verifier would follow every branch.
        let first_reply = ConntrackStatus::FIRST_REPLY.0 * is_first_reply as u8;
        let ended = ConntrackStatus::ENDED.0 * (was_answered & is_closed) as u8;

        updated
            .union(ConntrackStatus(first_reply | ended))
            .union(ConntrackStatus::from_flags(self.entry.flags))
    }
}

/// Computes the new flags and expiry time of a tracked connection, for a packet that adds `flags`
/// at `now`.
///
/// Returns `None` if the packet needs a new entry: the connection has expired, or its initiator now
/// reaches the other side through a service address instead of directly (or the reverse).
#[inline(always)]
#[must_use]
pub fn update_entry(
    entry: &ConnectionEntry,
    lifetimes: Lifetimes,
    flags: u32,
    now: u64,
) -> Option<UpdatedEntry> {
    // After DNAT, a connection through a service can have the same addresses and ports as a direct
    // connection to the backend. Tell them apart by the `TRANSLATED` flag. Replies do not carry
    // that flag, so they always match the tracked connection.
    let is_same_connection = flags & ConnectionEntry::REPLIED != 0
        || (entry.flags ^ flags) & ConnectionEntry::TRANSLATED == 0;
    if !is_alive(entry, now) || !is_same_connection {
        return None;
    }

    // A connection gets the longer timeout of an established connection only with the packet after
    // its first reply. So use the stored `REPLIED` flag, and ignore that of the current packet.
    let lifetime_flags = entry.flags | flags & !ConnectionEntry::REPLIED;
    let expires_at = coarse_time(now) + lifetimes.get(lifetime_flags);
    let flags = (entry.flags | flags) & !HANDSHAKE;
    let updated = ConnectionEntry {
        expires_at,
        peer: entry.peer,
        flags,
    };

    // The change in expiry time can be negative, because another CPU may have written a later
    // expiry after this CPU read the clock.
    let expiry_increase = updated
        .expires_at
        .wrapping_sub(entry.expires_at)
        .cast_signed();
    let is_changed =
        updated.flags != entry.flags || expiry_increase >= REFRESH_INTERVAL.cast_signed();
    Some(UpdatedEntry {
        entry: updated,
        is_changed,
        previous_flags: entry.flags,
    })
}
