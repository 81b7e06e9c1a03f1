//! Parsing and rewriting frames, for the model.

use landbridge_bpf_loader::maps::{Address, Endpoint, Reason, ServiceFlow};
use landbridge_bpf_verdict::{Flow, Fragment, Scope, parse};

/// Parses a frame; `None` for a link-local one.
pub(super) fn read(frame: &[u8]) -> Result<Option<Flow>, Reason> {
    let mut flow = Flow::default();
    let scope = parse(frame, &mut flow)?;
    Ok((scope == Scope::Network).then_some(flow))
}

/// Replaces the packet in the frame, and swaps the link-layer addresses.
pub(super) fn answer(frame: &mut Vec<u8>, packet: &[u32]) {
    let (to, from) = frame[..12].split_at(6);
    let ends = [from, to].concat();
    frame[..12].copy_from_slice(&ends);
    frame.truncate(14);
    frame.extend(packet.iter().flat_map(|word| word.to_ne_bytes()));
}

/// Sets the link-layer addresses and decrements the TTL, as a router does.
pub(super) fn deliver(receiver: &Endpoint, frame: &mut [u8], flow: &Flow) {
    frame[0..6].copy_from_slice(&receiver.mac);
    frame[6..12].copy_from_slice(&receiver.host_mac);
    if flow.version == 6 {
        frame[21] -= 1;
        return;
    }
    // RFC 1624, equation 3: HC' = ~(~HC + ~m + m').
    let word = |frame: &[u8], place: usize| u16::from_be_bytes([frame[place], frame[place + 1]]);
    let before = word(frame, 22);
    frame[22] -= 1;
    let after = word(frame, 22);
    let sum = [!word(frame, 24), !before, after]
        .into_iter()
        .map(u32::from)
        .sum::<u32>();
    let folded = (sum & 0xffff) + (sum >> 16);
    let folded = (folded & 0xffff) + (folded >> 16);
    frame[24..26].copy_from_slice(&(!u16::try_from(folded).expect("folded")).to_be_bytes());
}

/// One end of a packet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Source,
    Destination,
}

/// IP protocol numbers.
const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const SCTP: u8 = 132;

/// Replaces one end of the packet in a frame, whose headers are in `flow`.
pub(super) fn rewrite(
    frame: &mut [u8],
    flow: &Flow,
    end: End,
    to: &Address,
    port: [u8; 2],
) -> Result<(), Reason> {
    let mut edit = Edit {
        frame,
        version: flow.version,
    };
    edit.replace_end(flow, end, to, port)
        .ok_or(Reason::WRITE_FAILED)
}

/// Replaces the source of a packet. For an ICMP error of a router on the way, the router's address is
/// replaced, too.
pub(super) fn rewrite_sender(
    frame: &mut [u8],
    flow: &mut Flow,
    to: &Address,
    port: [u8; 2],
) -> Result<(), Reason> {
    if flow.is_error() && flow.source != flow.origin {
        let mut edit = Edit {
            frame,
            version: flow.version,
        };
        edit.replace_error_source(flow, to)
            .ok_or(Reason::WRITE_FAILED)?;
        flow.source = *to;
    }
    rewrite(frame, flow, End::Source, to, port)
}

/// Replaces the client's port by its alias, or the reverse, if the connection has one.
pub(super) fn rewrite_client_port(
    frame: &mut [u8],
    flow: &Flow,
    client: End,
    entry: &ServiceFlow,
) -> Result<(), Reason> {
    if entry.client_port == ServiceFlow::SAME_PORT {
        return Ok(());
    }
    let address = if client == End::Source {
        flow.origin
    } else {
        flow.destination
    };
    rewrite(frame, flow, client, &address, entry.client_port)
}

/// Turns an echo request into its reply.
pub(super) fn reply_to_probe(frame: &mut [u8], flow: &Flow) -> Result<(), Reason> {
    let (at, mut edit) = (
        usize::from(flow.transport),
        Edit {
            frame,
            version: flow.version,
        },
    );
    let (request, reply) = if flow.version == 4 {
        (8, 0)
    } else {
        (128, 129)
    };
    let mut write = || {
        edit.frame
            .get_mut(6..12)?
            .copy_from_slice(&[2, 0, 0, 0, 0, 1]);
        edit.write_address(14, true, &flow.destination)?;
        edit.write_address(14, false, &flow.source)?;
        let code = *edit.frame.get(at + 1)?;
        edit.write_port(at + 2, at, [request, code], [reply, code], false)
    };
    write().ok_or(Reason::WRITE_FAILED)
}

struct Edit<'a> {
    frame: &'a mut [u8],
    version: u8,
}

impl Edit<'_> {
    fn replace_end(&mut self, flow: &Flow, end: End, to: &Address, port: [u8; 2]) -> Option<()> {
        let at = usize::from(flow.transport);
        let is_source = end == End::Source;
        let (from, old_port) = match end {
            End::Source => (flow.origin, flow.source_port),
            End::Destination => (flow.destination, flow.destination_port),
        };
        if flow.protocol == SCTP && port != old_port {
            return None;
        }
        let checksum = at
            + match flow.policy_protocol {
                TCP => 16,
                UDP => 6,
                _ => 2,
            };
        // A UDP packet without a checksum stays without one.
        let is_udp = flow.policy_protocol == UDP;
        let begins = flow.fragment != Fragment::LATER;
        if !is_source || flow.origin == flow.source {
            if self.version == 4 {
                self.sum(24, &from.0, &to.0, false)?;
            }
            if begins && ![ICMP, SCTP].contains(&flow.policy_protocol) {
                self.sum(checksum, &from.0, &to.0, is_udp)?;
            }
            self.write_address(14, is_source, to)?;
        }
        if !begins {
            return Some(());
        }
        if !flow.is_error() {
            return self.write_port(
                checksum,
                at + if is_source { 0 } else { 2 },
                old_port,
                port,
                is_udp,
            );
        }
        // An error quotes a packet of the other direction.
        let quoted = at + 8;
        let transport = if self.version == 4 {
            self.sum(quoted + 10, &from.0, &to.0, false)?;
            quoted + usize::from(*self.frame.get(quoted)? & 0xf) * 4
        } else {
            self.sum(checksum, &from.0, &to.0, false)?;
            quoted + 40
        };
        self.write_address(quoted, !is_source, to)?;
        self.write_port(
            checksum,
            transport + if is_source { 2 } else { 0 },
            old_port,
            port,
            false,
        )
    }

    fn replace_error_source(&mut self, flow: &Flow, to: &Address) -> Option<()> {
        // Only ICMPv6 includes the address in its checksum.
        let checksum = if self.version == 4 {
            24
        } else {
            usize::from(flow.transport) + 2
        };
        self.sum(checksum, &flow.source.0, &to.0, false)?;
        self.write_address(14, true, to)
    }

    fn write_address(&mut self, header: usize, is_source: bool, to: &Address) -> Option<()> {
        let (place, bytes) = match (self.version, is_source) {
            (4, true) => (12, &to.0[12..]),
            (4, false) => (16, &to.0[12..]),
            (_, true) => (8, &to.0[..]),
            (_, false) => (24, &to.0[..]),
        };
        self.frame
            .get_mut(header + place..)?
            .get_mut(..bytes.len())?
            .copy_from_slice(bytes);
        Some(())
    }

    fn write_port(
        &mut self,
        checksum: usize,
        at: usize,
        from: [u8; 2],
        to: [u8; 2],
        is_udp: bool,
    ) -> Option<()> {
        if from == to {
            return Some(());
        }
        self.sum(checksum, &from, &to, is_udp)?;
        self.frame.get_mut(at..at + 2)?.copy_from_slice(&to);
        Some(())
    }

    /// RFC 1624, equation 3: HC' = ~(~HC + ~m + m'). The common prefix of mapped IPv4 addresses cancels out.
    fn sum(&mut self, checksum: usize, from: &[u8], to: &[u8], none_is_none: bool) -> Option<()> {
        let place = self.frame.get_mut(checksum..checksum + 2)?;
        let old = u16::from_be_bytes([place[0], place[1]]);
        if none_is_none && old == 0 {
            return Some(());
        }
        let words = |bytes: &[u8]| -> Vec<u16> {
            bytes
                .chunks(2)
                .map(|word| u16::from_be_bytes([word[0], word[1]]))
                .collect()
        };
        let changed = words(from).into_iter().map(|word| !word).chain(words(to));
        // Plus all ones, another form of 0, so that the sum is never 0 itself.
        let mut sum: u32 = u32::from(!old) + 0xffff + changed.map(u32::from).sum::<u32>();
        while sum > 0xffff {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        let new = match !u16::try_from(sum).expect("folded") {
            0 if none_is_none => 0xffff,
            new => new,
        };
        place.copy_from_slice(&new.to_be_bytes());
        Some(())
    }
}
