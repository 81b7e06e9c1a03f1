//! The XDP program of an uplink. It applies the prefilter, and forwards service traffic to backends on other nodes.
//!
//! ```text
//!  packet ─► prefilter ─► select the backend ─► route ─► track, masquerade ─► new headers ─► back out
//!               │                │                │             │
//!              drop              └────────────────┴─────────────┴─► unchanged, on to tc
//! ```
//!
//! - The XDP program uses the same functions and maps as [tc](super::external_services), so either
//!   program may forward any packet of a connection.
//! - XDP changes a packet only when it is sure to send the packet. tc handles all other packets,
//!   and reports the errors.
//! - If XDP has selected a backend, tc finds that backend in the maps. Selecting a second time
//!   would skew the load distribution.

use aya_ebpf::{
    bindings::{
        xdp_action::{XDP_DROP, XDP_PASS, XDP_TX},
        xdp_md,
    },
    btf_maps::PerCpuArray,
    helpers::{bpf_get_prandom_u32, bpf_xdp_adjust_head, bpf_xdp_get_buff_len},
    macros::{btf_map, xdp},
    programs::XdpContext,
};
use landbridge_bpf_maps::{
    Address, Direction, NodeNumber, Reason, ServiceFlow, TracePoint, identity,
};
use landbridge_bpf_verdict::{
    Connections, ConntrackStatus, Flow,
    conntrack::{is_syn, to_nanoseconds},
    dsr::{self, is_outsider},
    hash::Hash,
    packet::ETHERNET_LEN,
    service_nat::set_backend,
    xdp::{PacketMut, Tunnel, decrement_ttl, plain_len, translate},
};

use crate::config::{is_beside_kube_proxy, is_direct, is_geneve, overlay_port};
use crate::packet::events::{report_xdp_drop, trace_xdp, wants_arrivals};
use crate::packet::external_results::observe_external;
use crate::packet::frame::{LINK_LOCAL, Linear, read_xdp_packet};
use crate::packet::routing::route_back;
use crate::packet::tunnel::{node_underlay, tunnel_mtu};
use crate::services::nat::{Client, find_external_backend, is_for_service, track_request};
use crate::state::aliases::is_alias;
use crate::state::edge::{is_prefiltered, tunnel_source};
use crate::state::masquerade::{
    MasqueradeClient, Translation, masquerade_source, may_be_masquerade_reply,
};
use crate::state::metrics::count;
use crate::state::tables::{Maps, encrypted, has_tunnel, ipcache_entry, sender_entry};

/// The per-packet state of the XDP program. It is kept in a map, because the BPF stack has no room
/// for it.
#[repr(C)]
pub struct Passage {
    flow: Flow,
    backend: ServiceFlow,
    /// The tunnel to the backend. Its destination is unset if the packet needs no tunnel.
    tunnel: Tunnel,
    /// The destination and source MAC addresses for the frame to the next hop.
    macs: [u32; 3],
    /// The security identities of the client and the backend, in that order.
    identities: [u32; 2],
    node: NodeNumber,
}

#[btf_map]
static PASSAGE: PerCpuArray<Passage, 1> = PerCpuArray::new();

/// Drops packets from blocked sources and forwards external service traffic to other nodes, before
/// the kernel allocates a socket buffer.
#[xdp(frags)]
pub fn xdp_uplink(ctx: XdpContext) -> u32 {
    let Some(passage) = PASSAGE.get_ptr_mut(0) else {
        return XDP_PASS;
    };
    // SAFETY: the pointer refers to this CPU's entry of a per-CPU map, and the BPF programs that
    // process packets do not interrupt each other.
    let passage = unsafe { &mut *passage };

    passage.flow.version = 0;
    let parsed = read_xdp_packet(ctx.ctx, &mut passage.flow);
    if parsed != LINK_LOCAL && is_prefiltered(&passage.flow) != 0 {
        return drop_packet(&ctx, &passage.flow, Reason::PREFILTERED);
    }

    if parsed != 0 || is_for_xdp(ctx.ctx, passage) == 0 {
        return XDP_PASS;
    }
    if find_external_backend(&ctx, &mut passage.flow, &mut passage.backend) != Ok(true) {
        return XDP_PASS;
    }

    if find_way(ctx.ctx, passage) == 0 {
        leave_to_tc(passage);
        return XDP_PASS;
    }
    forward(ctx.ctx, passage) as u32
}

/// Passes all packets to tc. Replaces [`xdp_uplink`] while tc injects faults for a drill, because
/// detaching an XDP program would restart the driver.
#[xdp(frags)]
pub fn xdp_paused(_: XdpContext) -> u32 {
    XDP_PASS
}

#[inline(always)]
fn drop_packet(ctx: &XdpContext, flow: &Flow, reason: Reason) -> u32 {
    count(reason, Direction::Ingress, frame_len(ctx.ctx));
    report_xdp_drop(ctx.ctx, flow, reason);
    XDP_DROP
}

#[inline(always)]
fn frame_len(ctx: *mut xdp_md) -> u32 {
    // SAFETY: the kernel passes a valid context.
    unsafe { bpf_xdp_get_buff_len(ctx) as u32 }
}

// The verifier checks each of the following global functions separately; see `state::tables`.

/// Returns 1 if XDP may forward a packet: it comes from a client outside the mesh, needs no special
/// handling, and cannot be a reply to a masqueraded connection. Stores the packet's IP length and
/// the client's identity in `passage`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_for_xdp(ctx: *mut xdp_md, passage: *mut Passage) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(Passage {
        flow,
        tunnel,
        identities,
        ..
    }) = (unsafe { passage.as_mut() })
    else {
        return 0;
    };

    // Leave the packet to tc if it comes from inside the mesh, if it may be a reply to a
    // masqueraded connection, or if a monitor is tracing all arriving packets.
    let client = sender_entry(&flow.source);
    if !is_outsider(client) || may_be_masquerade_reply(flow) || wants_arrivals() {
        return 0;
    }
    let Some(len) = plain_len(&Linear::of_xdp(&XdpContext::new(ctx)), flow) else {
        return 0;
    };

    tunnel.inner_len = len;
    identities[0] = client.identity;

    // Leave truncated packets, senders that require encryption, and kube-proxy's connections to tc.
    let is_for_xdp = u32::from(len) + ETHERNET_LEN as u32 <= frame_len(ctx)
        && encrypted(&flow.source).is_none()
        && (!is_beside_kube_proxy() || is_for_service(flow, Client::EXTERNAL));
    is_for_xdp.into()
}

/// Finds the tunnel and the next hop to the backend. Returns 0 if XDP cannot send the packet there.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn find_way(ctx: *mut xdp_md, passage: *mut Passage) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(Passage {
        flow,
        backend,
        tunnel,
        macs,
        identities,
        node,
    }) = (unsafe { passage.as_mut() })
    else {
        return 0;
    };

    set_backend(flow, backend);
    let backend_entry = ipcache_entry(&backend.address);
    identities[1] = backend_entry.identity;
    *node = backend_entry.node;
    tunnel.destination = Address::default();

    let mut packet_len = u32::from(tunnel.inner_len);
    let mut route_destination = backend.address;
    if backend_entry.node != NodeNumber::NONE
        && (!is_direct() || backend.has_dsr() || has_tunnel(backend_entry.node))
    {
        // The backend is reached through a tunnel, so the packet must fit the tunnel MTU and is
        // routed to the backend's node.
        let Ok(underlay) = node_underlay(backend_entry.node) else {
            return 0;
        };
        let Some(source) =
            tunnel_source(&underlay).filter(|_| packet_len <= tunnel_mtu(backend_entry.node, flow))
        else {
            return 0;
        };

        tunnel.source = source;
        tunnel.destination = underlay;
        route_destination = underlay;
        packet_len += tunnel.overhead() as u32;
    } else if backend.has_dsr()
        || (backend_entry.node == NodeNumber::NONE
            && backend_entry.identity != identity::REMOTE_NODE)
    {
        // Leave backends on this node or outside the mesh to tc. Packets sent by XDP do not refresh
        // the kernel's neighbour table, so an external server's entry would expire.
        return 0;
    } else {
        // The backend is reachable without a tunnel. Look up the route with the source address that
        // the packet will have after SNAT.
        tunnel.source = masquerade_client(ctx, backend_entry.node).address(flow.version);
    }

    // XDP can neither encrypt nor translate aliases, and can send only through the interface on
    // which the packet arrived.
    if encrypted(&route_destination).is_some() || is_alias(&backend.address) {
        0
    } else {
        route_back(ctx, &tunnel.source, &route_destination, packet_len, macs)
    }
}

#[inline(always)]
fn masquerade_client(ctx: *mut xdp_md, node_of_backend: NodeNumber) -> MasqueradeClient {
    match node_of_backend {
        // SAFETY: the kernel passes a valid context.
        NodeNumber::NONE => MasqueradeClient::external(unsafe { (*ctx).ingress_ifindex }),
        _ => MasqueradeClient::EXTERNAL_TO_POD,
    }
}

/// Creates the connection tracking entry for a packet that XDP passes on to tc, so that tc uses the
/// backend that XDP has already selected.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn leave_to_tc(passage: *const Passage) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(Passage {
        flow,
        backend,
        identities,
        ..
    }) = (unsafe { passage.as_ref() })
    else {
        return 0;
    };

    if is_syn(flow)
        || !Maps.has_connection(
            &flow.connection(Direction::Egress, 0),
            to_nanoseconds(flow.time),
        )
    {
        // Ignore a connection tracking error, because tc handles the packet next and runs into the
        // same error.
        let _ = track_request(flow, identities[1], backend.has_dsr());
    }
    0
}

/// Tracks the connection of a packet, rewrites the packet, and returns the XDP action.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn forward(ctx: *mut xdp_md, passage: *mut Passage) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(passage) = (unsafe { passage.as_mut() }) else {
        return XDP_PASS.into();
    };

    let [client, backend] = passage.identities;
    let Ok(status) = track_request(&passage.flow, backend, passage.backend.has_dsr()) else {
        return XDP_PASS.into();
    };

    // Count a packet in the backend health statistics only if it has updated its connection
    // tracking entry. Sampling UDP traffic more often would cost an extra map lookup for every
    // datagram.
    if status.contains(ConntrackStatus::UPDATED) {
        let has_dsr = passage.backend.has_dsr();
        observe_external(&XdpContext::new(ctx), &passage.flow, status, has_dsr);
    }

    // Without direct server return, use SNAT so that replies return through this node.
    if !passage.backend.has_dsr() {
        let Ok(Translation::To(source)) =
            masquerade_source(&mut passage.flow, masquerade_client(ctx, passage.node))
        else {
            return XDP_PASS.into();
        };
        passage.flow.source = source.address;
        passage.flow.source_port = source.port;
    }

    let len = frame_len(ctx);
    let point = if passage.tunnel.destination.is_none() {
        TracePoint::ToNetwork
    } else {
        TracePoint::ToOverlay
    };
    trace_xdp(ctx, &passage.flow, point, (client, backend), status);

    // The packet is modified from here on, so a failure can no longer fall back to tc.
    if rewrite_packet(ctx, passage) == 0 || add_headers(ctx, passage) == 0 {
        return drop_packet(&XdpContext::new(ctx), &passage.flow, Reason::WRITE_FAILED).into();
    }

    count(Reason::FORWARDED, Direction::Egress, len);
    count(Reason::ACCELERATED, Direction::Egress, len);
    XDP_TX.into()
}

/// Writes the translated addresses and ports into the packet, or only decrements the TTL for direct
/// server return. Returns 0 on failure.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn rewrite_packet(ctx: *mut xdp_md, passage: *const Passage) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(Passage { flow, backend, .. }) = (unsafe { passage.as_ref() }) else {
        return 0;
    };
    let mut packet = Linear::of_xdp(&XdpContext::new(ctx));
    let written = if backend.has_dsr() {
        decrement_ttl(&mut packet, flow.version)
    } else {
        translate(&mut packet, flow)
    };
    written.is_some().into()
}

/// Puts the packet into its tunnel, if it has one, and addresses it to the next hop. Returns 0 if that fails.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn add_headers(ctx: *mut xdp_md, passage: *mut Passage) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(Passage {
        flow,
        backend,
        tunnel,
        macs,
        ..
    }) = (unsafe { passage.as_mut() })
    else {
        return 0;
    };

    let packet = || Linear::of_xdp(&XdpContext::new(ctx));
    if !tunnel.destination.is_none() {
        // With direct server return, the inner MAC addresses tell the other node which backend was
        // selected.
        (tunnel.vni, tunnel.inner_macs) = if backend.has_dsr() {
            (identity::DSR, dsr::encode(backend))
        } else {
            (identity::WORLD, [0; 3])
        };

        // The flow hash gives all packets of a connection the same outer source port.
        let hash = Hash::new()
            .address(&flow.source)
            .ports(flow.source_port, flow.destination_port);
        tunnel.hash = (hash.end() >> 32) as u16;
        tunnel.port = overlay_port() as u16;

        // SAFETY: the kernel passes a valid context, and the helpers take no other pointers.
        let has_header_room = unsafe {
            tunnel.identification = bpf_get_prandom_u32() as u16;
            bpf_xdp_adjust_head(ctx, -(tunnel.overhead() as i32)) == 0
        };
        if !has_header_room || tunnel.write(&mut packet(), is_geneve()).is_none() {
            return 0;
        }
    }

    packet().set_words(0, *macs).is_some().into()
}
