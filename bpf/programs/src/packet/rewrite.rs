//! Replaces the address and port at one end of a packet, and updates the checksums.
//!
//! ```text
//!  packet      [ source ─► destination ][ ports ]
//!  ICMP error  [ router ─► destination ][ ICMP [ destination ◄─ source ][ ports ] ]
//! ```
//!
//! An ICMP error quotes a packet that travelled in the opposite direction. The address and port are
//! replaced in the quoted packet, and the outer address is replaced if it equals the quoted
//! address.
//!
//! The checksum of SCTP is a CRC of ports and data, and no helper updates it. So only addresses can be replaced.

use aya_ebpf::{bindings::__sk_buff, helpers::bpf_csum_diff, programs::TcContext};
use landbridge_bpf_maps::{Address, Reason};
use landbridge_bpf_verdict::{
    Flow, Fragment,
    packet::{CHECKSUM_OFFSET, ETHERNET_LEN, IPV6_LEN, has_ports, protocol},
};

const EINVAL: i64 = -22;
const BPF_F_PSEUDO_HDR: u64 = 16;
/// A flag for `bpf_l4_csum_replace` that leaves a checksum of 0 unchanged. For UDP over IPv4, 0
/// means that there is no checksum.
const BPF_F_MARK_MANGLED_0: u64 = 32;
/// A flag for `bpf_skb_store_bytes` that also updates the checksum of the whole packet, which the
/// kernel keeps for some received packets (`CHECKSUM_COMPLETE`).
const BPF_F_RECOMPUTE_CSUM: u64 = 1;

/// Selects the source or the destination of a packet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum End {
    Source,
    Destination,
}

/// Replaces the source or destination address and port, both in the packet and in `flow`.
///
/// # Errors
/// [`Reason::WRITE_FAILED`]: the packet may be half written and must be dropped.
#[inline(always)]
pub fn rewrite(
    ctx: &TcContext,
    flow: &mut Flow,
    end: End,
    address: &Address,
    port: [u8; 2],
) -> Result<(), Reason> {
    let is_source = u32::from(end == End::Source);
    match rewrite_global(
        ctx.skb.skb,
        flow,
        is_source,
        address,
        u32::from(u16::from_ne_bytes(port)),
    ) {
        0 => Ok(()),
        _ => Err(Reason::WRITE_FAILED),
    }
}

/// Replaces an address in an unfragmented TCP or UDP packet whose IPv4 header has no options, such
/// as one that has a flow cache key. This needs much less code than [`rewrite`].
///
/// # Errors
/// Returns the errors of [`rewrite`].
#[inline(always)]
pub fn rewrite_plain_ipv4(
    ctx: &TcContext,
    transport_protocol: u8,
    end: End,
    old_address: &Address,
    new_address: &Address,
) -> Result<(), Reason> {
    const TRANSPORT_OFFSET: usize = ETHERNET_LEN + 20;

    let packet = Rewriting {
        ctx: TcContext::new(ctx.skb.skb),
        version: 4,
    };
    let checksum = checksum(transport_protocol, TRANSPORT_OFFSET);
    let flags = BPF_F_PSEUDO_HDR | zero_checksum_flag(transport_protocol);

    ctx.l3_csum_replace(
        CHECKSUM_OFFSET,
        last_word(old_address),
        last_word(new_address),
        4,
    )
    .and_then(|()| packet.address_in_checksum(checksum, old_address, new_address, flags))
    .and_then(|()| packet.store_address(ETHERNET_LEN, end == End::Source, new_address))
    .map_err(|_| Reason::WRITE_FAILED)
}

/// Replaces the source (if `is_source` is nonzero) or destination address and port, both in the
/// packet and in `flow`. Returns 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn rewrite_global(
    skb: *mut __sk_buff,
    flow: *mut Flow,
    is_source: u32,
    address: *const Address,
    port: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the flow exclusively.
    let (Some(flow), Some(address)) = (unsafe { flow.as_mut() }, unsafe { address.as_ref() })
    else {
        return 1;
    };

    let is_source = is_source != 0;
    let port = (port as u16).to_ne_bytes();
    let packet = Rewriting {
        ctx: TcContext::new(skb),
        version: flow.version,
    };
    let outcome = packet.replace_end(flow, is_source, address, port);

    // Write the new address and port to the parsed headers in `flow` too, so that they match the
    // rewritten packet.
    if is_source {
        // If the packet is an ICMP error from a router, only the quoted packet was rewritten, so
        // the outer source remains the router's address.
        if flow.origin == flow.source {
            flow.source = *address;
        }
        flow.origin = *address;
        flow.source_port = port;
    } else {
        flow.destination = *address;
        flow.destination_port = port;

        // Update the port for network policy lookups too, except for ICMP, where policies match on
        // the message type instead.
        if !flow.is_error() && flow.policy_protocol == flow.protocol && has_ports(flow.protocol) {
            flow.policy_port = port;
        }
    }

    u64::from(outcome.is_err())
}

/// Replaces the source of a packet. For an ICMP error of a router on the way, the router's address is
/// replaced, too.
///
/// # Errors
/// Returns the errors of [`rewrite`].
#[inline(always)]
pub fn rewrite_sender(
    ctx: &TcContext,
    flow: &mut Flow,
    address: &Address,
    port: [u8; 2],
) -> Result<(), Reason> {
    if flow.is_error() && flow.source != flow.origin {
        rewrite_error_source(ctx, flow, address)?;
    }
    rewrite(ctx, flow, End::Source, address, port)
}

/// Replaces the outer source address of an ICMP error, but not the address in `flow`.
///
/// # Errors
/// Returns the errors of [`rewrite`].
#[inline(always)]
pub fn rewrite_error_source(ctx: &TcContext, flow: &Flow, address: &Address) -> Result<(), Reason> {
    match rewrite_error_source_global(ctx.skb.skb, flow, address) {
        0 => Ok(()),
        _ => Err(Reason::WRITE_FAILED),
    }
}

/// Replaces the outer source address of an ICMP error. Returns 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn rewrite_error_source_global(
    skb: *mut __sk_buff,
    flow: *const Flow,
    address: *const Address,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(address)) = (unsafe { flow.as_ref() }, unsafe { address.as_ref() })
    else {
        return 1;
    };
    let packet = Rewriting {
        ctx: TcContext::new(skb),
        version: flow.version,
    };
    u64::from(packet.replace_error_source(flow, address).is_err())
}

struct Rewriting {
    ctx: TcContext,
    version: u8,
}

type Written = Result<(), i64>;

impl Rewriting {
    /// Replaces the source or destination address and port in the packet, and updates all affected
    /// checksums.
    #[inline(always)]
    fn replace_end(
        &self,
        flow: &Flow,
        is_source: bool,
        new_address: &Address,
        port: [u8; 2],
    ) -> Written {
        let transport = usize::from(flow.transport);

        // If this packet is an ICMP error from a router, its outer source is the router's own
        // address. The address to replace then appears only in the original packet that the error
        // quotes.
        let (old_address, old_port, is_in_outer_header) = if is_source {
            (flow.origin, flow.source_port, flow.origin == flow.source)
        } else {
            (flow.destination, flow.destination_port, true)
        };

        // SCTP ports cannot change, because no helper updates the SCTP checksum.
        if flow.protocol == protocol::SCTP && port != old_port {
            return Err(EINVAL);
        }

        let checksum = checksum(flow.policy_protocol, transport);
        let has_transport_header = flow.fragment != Fragment::LATER;
        if is_in_outer_header {
            if self.version == 4 {
                self.ctx.l3_csum_replace(
                    CHECKSUM_OFFSET,
                    last_word(&old_address),
                    last_word(new_address),
                    4,
                )?;
            }

            // Update the transport checksum, which covers the IP addresses for all protocols except
            // SCTP and ICMP over IPv4.
            if has_transport_header
                && !matches!(flow.policy_protocol, protocol::ICMP | protocol::SCTP)
            {
                self.address_in_checksum(
                    checksum,
                    &old_address,
                    new_address,
                    BPF_F_PSEUDO_HDR | zero_checksum_flag(flow.policy_protocol),
                )?;
            }
            self.store_address(ETHERNET_LEN, is_source, new_address)?;
        }

        // Replace the port. Later fragments have no ports, and an ICMP error has them in the quoted
        // packet after its 8-byte header.
        if !has_transport_header {
            return Ok(());
        }
        if flow.is_error() {
            return self.replace_quoted(
                flow,
                transport + 8,
                is_source,
                &old_address,
                new_address,
                [old_port, port],
            );
        }

        let port_position = transport + port_offset(flow.protocol, is_source);
        self.replace_port(
            checksum,
            port_position,
            [old_port, port],
            zero_checksum_flag(flow.policy_protocol),
        )
    }

    #[inline(always)]
    fn replace_error_source(&self, flow: &Flow, new_address: &Address) -> Written {
        if self.version == 4 {
            self.ctx.l3_csum_replace(
                CHECKSUM_OFFSET,
                last_word(&flow.source),
                last_word(new_address),
                4,
            )?;
        } else {
            let checksum = checksum(flow.policy_protocol, usize::from(flow.transport));
            self.address_in_checksum(checksum, &flow.source, new_address, BPF_F_PSEUDO_HDR)?;
        }
        self.store_address(ETHERNET_LEN, true, new_address)
    }

    /// Replaces an address and port in the packet that an ICMP error quotes at `quoted_offset`, and
    /// updates the ICMP checksum. `ports` holds the old port and the new port.
    #[inline(always)]
    fn replace_quoted(
        &self,
        flow: &Flow,
        quoted_offset: usize,
        is_source: bool,
        old_address: &Address,
        new_address: &Address,
        ports: [[u8; 2]; 2],
    ) -> Written {
        // The ICMP header takes the 8 bytes before the quoted packet, and has its checksum at
        // offset 2.
        let checksum = quoted_offset - 8 + 2;
        let transport = if self.version == 4 {
            let [first]: [u8; 1] = self.ctx.load(quoted_offset)?;

            // The change to the quoted IPv4 header checksum cancels out the new address, so the
            // ICMP checksum needs no update.
            self.ctx.l3_csum_replace(
                quoted_offset + 10,
                last_word(old_address),
                last_word(new_address),
                4,
            )?;
            quoted_offset + usize::from(first & 0xf) * 4
        } else {
            self.address_in_checksum(checksum, old_address, new_address, 0)?;
            quoted_offset + IPV6_LEN
        };

        // The quoted packet travelled in the opposite direction, so source and destination are
        // swapped.
        self.store_address(quoted_offset, !is_source, new_address)?;
        let port_position = transport + port_offset(flow.protocol, !is_source);
        self.replace_port(checksum, port_position, ports, 0)
    }

    #[inline(always)]
    fn replace_port(
        &self,
        checksum: usize,
        port_position: usize,
        ports: [[u8; 2]; 2],
        flags: u64,
    ) -> Written {
        let [old_port, new_port] = ports;
        if old_port == new_port {
            return Ok(());
        }

        let word = |port: [u8; 2]| u64::from(u16::from_ne_bytes(port));
        self.ctx
            .l4_csum_replace(checksum, word(old_port), word(new_port), flags | 2)?;
        self.ctx.store(port_position, &new_port, 0)
    }

    /// Updates a checksum for a changed address.
    #[inline(always)]
    fn address_in_checksum(
        &self,
        checksum: usize,
        old_address: &Address,
        new_address: &Address,
        flags: u64,
    ) -> Written {
        if self.version == 4 {
            return self.ctx.l4_csum_replace(
                checksum,
                last_word(old_address),
                last_word(new_address),
                flags | 4,
            );
        }

        // SAFETY: both addresses have 16 bytes, which the helper only reads.
        let difference = unsafe {
            bpf_csum_diff(
                old_address.0.as_ptr().cast_mut().cast(),
                16,
                new_address.0.as_ptr().cast_mut().cast(),
                16,
                0,
            )
        } as u64;
        self.ctx.l4_csum_replace(checksum, 0, difference, flags)
    }

    /// Writes an address into the IP header at `header`.
    #[inline(always)]
    fn store_address(&self, header: usize, is_source: bool, new_address: &Address) -> Written {
        if self.version == 4 {
            let [.., last_word] = new_address.words();
            self.ctx
                .store(header + if is_source { 12 } else { 16 }, &last_word, 0)
        } else {
            // Changing an outer IPv6 address must update `skb->csum`, because there may be no other
            // change that offsets it: IPv6 has no header checksum, and later fragments have no
            // transport checksum. For an address quoted in an ICMP error, the new ICMP checksum
            // offsets the change.
            let flags = if header == ETHERNET_LEN {
                BPF_F_RECOMPUTE_CSUM
            } else {
                0
            };
            let offset = if is_source { 8 } else { 24 };
            self.ctx.store(header + offset, &new_address.0, flags)
        }
    }
}

/// Returns the last 32 bits of an address, which is where an IPv4 address is stored.
#[inline(always)]
fn last_word(address: &Address) -> u64 {
    let [.., last_word] = address.words();
    u64::from(last_word)
}

/// Returns the offset of a port in the transport header, or of the identifier of an ICMP echo.
#[inline(always)]
fn port_offset(protocol: u8, is_source: bool) -> usize {
    match (has_ports(protocol), is_source) {
        (true, true) => 0,
        (true, false) => 2,
        (false, _) => 4,
    }
}

/// Returns the offset of the checksum field, given the offset of the transport header.
#[inline(always)]
fn checksum(protocol: u8, transport: usize) -> usize {
    transport
        + match protocol {
            protocol::TCP => 16,
            protocol::UDP => 6,
            _ => 2,
        }
}

/// For UDP, returns the `bpf_l4_csum_replace` flag that leaves a zero ("no checksum") value
/// unchanged. Returns 0 for other protocols.
#[inline(always)]
fn zero_checksum_flag(transport_protocol: u8) -> u64 {
    if transport_protocol == protocol::UDP {
        BPF_F_MARK_MANGLED_0
    } else {
        0
    }
}
