//! Direct server return: a backend on another node replies straight to the external client. See
//! [`dsr`] for the packet format.
//!
//! ```text
//!  first node           external_dnat ─► tunnel
//!  node of the backend  from_overlay ┈► dsr_arrival ┈► external_policy ─► pod ┈► external_reply ─► client
//! ```
//!
//! The backend's node keeps the same NAT and connection tracking entries as if the client had
//! connected to it directly, so a router may also move a connection to that node.

use aya_ebpf::{
    bindings::__sk_buff, helpers::bpf_redirect, macros::classifier, programs::TcContext,
};
use landbridge_bpf_maps::{
    Direction, Reason, ServiceFlow, ServiceFlowKey, Step, TracePoint, TriedBackend, identity,
};
use landbridge_bpf_verdict::{
    ConntrackStatus, Flow, Fragments, Scope, ServiceFlows,
    dsr::{self, is_outsider},
    packet::tcp,
    service_nat::{reply_key, set_backend},
};

use crate::config::{overlay_interface, overlay_mtu, router_of};
use crate::packet::events::{trace, trace_arrival};
use crate::packet::external_results::observe_external;
use crate::packet::frame::{
    Dropped, OrDrop, Outcome, apply_hop, finish, is_ttl_expired, read_packet,
};
use crate::packet::tail_calls::{TailCallArgs, tail_call};
use crate::packet::tunnel::{
    TUNNEL_KEY_SET, TunnelKey, node_underlay, read_tunnel_key, set_tunnel_key,
};
use crate::services::nat::{accept_backend, dnat_to, find_detour_global, track_request};
use crate::state::edge::is_dsr_sender;
use crate::state::fences::{confirmed_epoch, required_epoch};
use crate::state::metrics::count;
use crate::state::tables::{Maps, endpoint, ipcache_entry, sender_entry, to_result};

const OUT: Direction = Direction::Egress;
const IN: Direction = Direction::Ingress;

/// Translates the destination of a direct server return packet, which another node has forwarded
/// unchanged, to the backend that the forwarding node selected.
#[classifier]
pub fn dsr_arrival(ctx: TcContext) -> i32 {
    let outcome = arrive(&ctx);
    finish(&ctx, outcome)
}

/// Tunnels an external client's packet to its backend's node for direct server return. `peer` is
/// the client's security identity.
#[inline(always)]
pub fn forward(ctx: &TcContext, flow: &mut Flow, backend: &ServiceFlow, peer: u32) -> Outcome {
    to_result(forward_dsr_global(ctx.skb.skb, flow, backend, peer)).or_drop(OUT)?;
    Ok(to_tunnel(ctx))
}

/// Returns the action that sends a packet, whose tunnel key is set, into the tunnel.
#[inline(always)]
fn to_tunnel(ctx: &TcContext) -> i32 {
    ctx.set_mark(TUNNEL_KEY_SET);
    // SAFETY: the helper takes only integer arguments.
    unsafe { bpf_redirect(overlay_interface(), 0) as i32 }
}

/// Prepares a client's packet for the tunnel to its backend's node, on behalf of [`forward`].
/// Returns a drop reason, or 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn forward_dsr_global(
    skb: *mut __sk_buff,
    flow: *mut Flow,
    backend: *const ServiceFlow,
    peer: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller
    // lends the flow exclusively.
    let (Some(flow), Some(backend)) = (unsafe { (flow.as_mut(), backend.as_ref()) }) else {
        return Reason::INVALID_PACKET.0.into();
    };
    prepare(&TcContext::new(skb), flow, backend, peer).map_or_else(|reason| reason.0.into(), |()| 0)
}

/// Tracks a direct server return connection, sets the tunnel key for the backend's node, and
/// encodes the selected backend in the packet's MAC addresses.
#[inline(always)]
fn prepare(
    ctx: &TcContext,
    flow: &mut Flow,
    backend: &ServiceFlow,
    peer: u32,
) -> Result<(), Reason> {
    Maps.remember_ports(flow);
    set_backend(flow, backend);
    let receiver = ipcache_entry(&backend.address);
    let status = track_request(flow, receiver.identity, true)?;
    observe_external(ctx, flow, status, true);

    set_tunnel_key(ctx, &node_underlay(receiver.node)?, identity::DSR)?;
    apply_hop(ctx, flow.version, &dsr::encode(backend))?;

    count(Reason::FORWARDED, OUT, ctx.len());
    trace(
        ctx,
        flow,
        TracePoint::ToOverlay,
        OUT,
        (peer, receiver.identity),
        status,
    );
    Ok(())
}

/// Handles a direct server return packet on the backend's node: validates the forwarding node and
/// the client, translates the destination to the backend, and continues with the policy check.
#[inline(always)]
fn arrive(ctx: &TcContext) -> Outcome {
    let dropped = |reason| {
        Err(Dropped {
            reason,
            direction: IN,
        })
    };

    // Accept the packet only from a node that may forward for direct server return.
    {
        let mut tunnel = TunnelKey::default();
        read_tunnel_key(ctx, &mut tunnel).or_drop(IN)?;
        if !is_dsr_sender(&tunnel.source) {
            return dropped(Reason::UNKNOWN_SENDER);
        }
    }

    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(IN)? == Scope::Link {
        return dropped(Reason::UNSUPPORTED_PROTOCOL);
    }

    let client = sender_entry(&flow.origin);
    // Direct server return is only for external clients. Drop packets with any other source, so
    // that the forwarding node cannot impersonate a pod or a node.
    if !is_outsider(client) {
        return dropped(Reason::INVALID_SOURCE);
    }
    trace_arrival(
        ctx,
        &flow,
        TracePoint::FromOverlay,
        IN,
        (client.identity, identity::HOST),
    );

    Maps.fill_in_ports(&mut flow).or_drop(IN)?;

    // The node that received the client's packet has selected a backend, and encoded its IP and
    // port in the MAC address fields of the tunnelled frame.
    let Ok(macs) = ctx.load(0) else {
        return dropped(Reason::INVALID_PACKET);
    };

    let mut receiver = ServiceFlow::default();
    let detours = dsr::detours(macs);
    if !is_ttl_expired(&flow)
        && find_detour_global(&raw const flow, detours.into(), &raw mut receiver) != 0
    {
        to_result(pass_on_global(
            ctx.skb.skb,
            &raw const flow,
            &raw const receiver,
            detours.into(),
        ))
        .or_drop(OUT)?;
        return Ok(to_tunnel(ctx));
    }

    let (address, port) = dsr::decode(macs, &router_of(flow.version));
    let backend = TriedBackend {
        address,
        port,
        ..TriedBackend::default()
    };

    // The backend must be a local pod. Also drop the packet if the forwarding node may have meant a
    // deleted pod that had the same IP.
    let Some(pod) = endpoint(&backend.address) else {
        return dropped(Reason::UNKNOWN_TARGET);
    };
    if is_fenced_from_sender(ctx.skb.skb, pod.interface) != 0 {
        return dropped(Reason::REUSED_ADDRESS);
    }

    // Store the NAT entries that give replies the service address as their source, and rewrite this
    // packet's destination to the backend.
    if !accept_backend(&flow, &backend, &mut receiver).or_drop(IN)? {
        return dropped(Reason::UNKNOWN_TARGET);
    }
    dnat_to(ctx, &mut flow, &mut receiver).or_drop(IN)?;
    TailCallArgs {
        peer: client.identity,
        status: ConntrackStatus::default(),
    }
    .write(ctx);
    tail_call(ctx, Step::ExternalPolicy, IN)
}

/// Prepares a packet that has made `detours` detours for another one, to the node of `backend`. This
/// node keeps no state for the connection. Returns a drop reason, or 0 on success.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn pass_on_global(
    skb: *mut __sk_buff,
    flow: *const Flow,
    backend: *const ServiceFlow,
    detours: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(backend)) = (unsafe { (flow.as_ref(), backend.as_ref()) }) else {
        return Reason::INVALID_PACKET.0.into();
    };
    let ctx = TcContext::new(skb);

    let pass_on = || {
        Maps.remember_ports(flow);
        let node = ipcache_entry(&backend.address).node;
        set_tunnel_key(&ctx, &node_underlay(node)?, identity::DSR)?;

        let macs = dsr::with_detours(dsr::encode(backend), (detours as u8).wrapping_add(1));
        apply_hop(&ctx, flow.version, &macs)?;
        count(Reason::FORWARDED, OUT, ctx.len());
        Ok(())
    };
    pass_on().map_or_else(|reason: Reason| reason.0.into(), |()| 0)
}

/// Returns 1 if the forwarding node may have selected a deleted pod whose IP the pod at `interface`
/// now reuses.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_fenced_from_sender(skb: *mut __sk_buff, interface: u32) -> u64 {
    let Some(minimum_epoch) = required_epoch(interface) else {
        return 0;
    };

    let mut tunnel = TunnelKey::default();
    let has_key = read_tunnel_key(&TcContext::new(skb), &mut tunnel).is_ok();
    u64::from(!has_key || confirmed_epoch(&tunnel.source) < minimum_epoch)
}

/// Lowers the maximum segment size (MSS) in the SYN-ACK of a direct server return connection, so
/// that the client's segments fit into the tunnel from the forwarding node. Always returns 0.
///
/// The source of `flow` must already be the service address. See [`dsr::clamp_segment_size`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn clamp_segment_size(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    /// The extra overhead of an IPv6 tunnel compared with an IPv4 tunnel, in bytes.
    const IPV6_EXTRA_OVERHEAD: u32 = 20;
    /// The length of a TCP header without options, in 32-bit words.
    const MIN_HEADER_WORDS: u8 = 5;
    /// The length of the TCP MSS option in bytes.
    const MSS_OPTION_LEN: u64 = 4;
    // Byte offsets in the TCP header.
    const DATA_OFFSET: usize = 12;
    const CHECKSUM_OFFSET: usize = 16;
    const OPTIONS_OFFSET: usize = 20;

    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = unsafe { flow.as_ref() }.filter(|flow| flow.tcp_flags & tcp::SYN != 0) else {
        return 0;
    };

    // Lower the MSS only if the client's packets are tunnelled here from another node, and so need
    // room for the tunnel headers. The NAT entry of such a connection is marked `REDIRECTED`.
    let request = ServiceFlowKey {
        direction: ServiceFlowKey::TO_SERVICE,
        ..reply_key(flow, flow.destination, 0)
    };
    if Maps
        .service_flow(&request)
        .is_none_or(|entry| entry.position != ServiceFlow::REDIRECTED)
    {
        return 0;
    }

    // Only the first TCP option is examined, because Linux and gVisor put the MSS option first.
    let ctx = TcContext::new(skb);
    let header = usize::from(flow.transport);
    let Ok([data_offset_word, _, old_option]) = ctx.load::<[u32; 3]>(header + DATA_OFFSET) else {
        return 0;
    };

    let mtu = overlay_mtu().saturating_sub(IPV6_EXTRA_OVERHEAD);

    // Rewrite the MSS only if the TCP header has options. The header length is in the upper four
    // bits of the data offset byte.
    if (data_offset_word.to_ne_bytes()[0] >> 4) > MIN_HEADER_WORDS
        && let Some(new_option) = dsr::clamp_segment_size(old_option, mtu, flow.version)
        && ctx
            .l4_csum_replace(
                header + CHECKSUM_OFFSET,
                old_option.into(),
                new_option.into(),
                MSS_OPTION_LEN,
            )
            .is_ok()
    {
        let _ = ctx.store(header + OPTIONS_OFFSET, &new_option, 0);
    }
    0
}
