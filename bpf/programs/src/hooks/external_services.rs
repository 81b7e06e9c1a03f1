//! Services for clients outside of the mesh: a `NodePort` of this node, or a service address that is routed
//! to it.
//!
//! ```text
//!  client ─► from_uplink ┈► uplink_to_node ┈► external_dnat ┈► external_policy ┬─► pod of this node
//!                                                                              ├─► the stack
//!                                                                              └┈► external_snat ─► a node
//!  client ◄─ external_reply ◄┈ from_pod, from_overlay, uplink_to_node
//! ```
//!
//! A backend on this node sees the client IP. A backend on another node sees this node's address,
//! unless the backend uses [direct server return](super::dsr). [XDP](super::xdp) may forward the
//! packets for other nodes before they reach these programs.
//!
//! Dotted arrows are [tail calls](crate::packet::tail_calls). Replies of the node itself are translated by
//! `to_uplink` and `to_overlay`.
//!
//! The node that the client connects to selects the backend, so the next node sees a packet for a
//! pod. If the backend is a `NodePort` of another node, that node selects a backend again. Each
//! forwarding node decrements the TTL, so that no packet circulates forever.
//!
//! Pods and nodes of the mesh call other nodes in the same way, because the nodes of a cluster know the
//! services of that cluster only. Their packets come through the tunnel with a checked identity:
//! `from_overlay`, then `external_reply`, then `external_dnat`.

// `black_box` forces constants onto the stack, because pointer arguments of global BPF functions
// must point to the stack.
use core::hint::black_box;

use aya_ebpf::{helpers::bpf_redirect, macros::classifier, programs::TcContext};
use landbridge_bpf_maps::{
    Address, Direction, IpcacheEntry, NodeNumber, Reason, ServiceFlow, Step, TracePoint, identity,
};
use landbridge_bpf_verdict::{
    ConntrackStatus, Flow, Fragments, Scope, Translated, icmp_error::IcmpError,
};

use crate::config::{is_direct, is_of_this_node, overlay_interface, to_underlay};
use crate::hooks::overlay::pass_to_node;
use crate::hooks::{dsr, pod_services};
use crate::packet::events::{trace, trace_arrival};
use crate::packet::external_results::observe_external;
use crate::packet::frame::{
    DROP, Dropped, OrDrop, Outcome, PASS, apply_hop, deliver, finish, interface, is_ttl_expired,
    read_packet, set_host_packet,
};
use crate::packet::icmp_error::{ErrorSource, reply_with_error_from, tunnel_mtu_error};
use crate::packet::policy::check_endpoint;
use crate::packet::rewrite::{End, rewrite, rewrite_sender};
use crate::packet::routing::uplink_towards;
use crate::packet::tail_calls::{Refusal, TailCallArgs, tail_call};
use crate::packet::tunnel::TUNNEL_KEY_SET;
use crate::packet::tunnel::{node_underlay, set_tunnel_key};
use crate::services::nat::{
    dnat_to, find_external_backend, has_backends_elsewhere, reverse_dnat_external, track_request,
};
use crate::state::masquerade::{
    MasqueradeClient, Translation, masquerade_source, reverse_masquerade,
};
use crate::state::metrics::count;
use crate::state::tables::{Maps, endpoint, has_tunnel, ipcache_entry, sender_entry};

const OUT: Direction = Direction::Egress;
const IN: Direction = Direction::Ingress;

/// Selects the backend for a packet of an external client, and sets it as the destination.
#[classifier]
pub fn external_dnat(ctx: TcContext) -> i32 {
    let outcome = dnat(&ctx);
    finish(&ctx, outcome)
}

/// Sends an ICMP error to a pod or an external client whose packet to a service was rejected. The
/// program that rejected the packet passes the error details through the tail call as a
/// [`Refusal`].
#[classifier]
pub fn service_error(ctx: TcContext) -> i32 {
    let outcome = if Refusal::read(&ctx).is_for_pod {
        pod_services::send_error(&ctx)
    } else {
        drop_with_error(&ctx)
    };
    finish(&ctx, outcome)
}

/// Tracks the connection of an external client, and checks the policy of a backend on this node.
#[classifier]
pub fn external_policy(ctx: TcContext) -> i32 {
    let outcome = check_policy(&ctx);
    finish(&ctx, outcome)
}

/// Forwards an external client's packet to a remote backend. The source is rewritten to this node's
/// address, so that the reply returns through this node.
#[classifier]
pub fn external_snat(ctx: TcContext) -> i32 {
    let outcome = snat(&ctx);
    finish(&ctx, outcome)
}

/// Translates a reply to an external client: its source becomes the service again.
#[classifier]
pub fn external_reply(ctx: TcContext) -> i32 {
    let outcome = reply(&ctx);
    finish(&ctx, outcome)
}

/// Returns the security identity of a client whose packet did not arrive through a tunnel.
#[inline(always)]
fn identity_of_client(source: &Address) -> Result<u32, Reason> {
    let sender = sender_entry(source);
    if !has_tunnel(sender.node) {
        return if sender.identity == identity::HOST {
            Err(Reason::INVALID_SOURCE)
        } else {
            Ok(sender.identity)
        };
    }

    match sender.identity {
        // The source address is one that a remote node uses only for tunnelled traffic, but the
        // packet did not come from a tunnel. The address may be spoofed, so treat the sender as an
        // external client.
        identity::REMOTE_NODE => Ok(identity::WORLD),
        _ => Err(Reason::INVALID_SOURCE),
    }
}

/// Selects the backend for an external packet and translates its destination. A packet that needs
/// an ICMP error continues in [`service_error`].
#[inline(always)]
fn dnat(ctx: &TcContext) -> Outcome {
    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(IN)? == Scope::Link {
        return Ok(PASS);
    }

    // If the packet came from a tunnel, the sender's identity has already been verified.
    let TailCallArgs {
        peer: known_peer, ..
    } = TailCallArgs::read(ctx);
    let is_tunnelled = known_peer != identity::UNKNOWN;
    let peer = if is_tunnelled {
        known_peer
    } else {
        identity_of_client(&flow.source).or_drop(IN)?
    };
    if !is_tunnelled {
        trace_arrival(
            ctx,
            &flow,
            TracePoint::FromNetwork,
            IN,
            (peer, identity::HOST),
        );
    }

    // Look up the service that the packet is addressed to, and select a backend. If the client must
    // get an ICMP error, the match yields the drop reason and the MTU to report (0 if irrelevant).
    // All other cases return early.
    let mut backend = ServiceFlow::default();
    let (reason, mtu) = match find_external_backend(ctx, &mut flow, &mut backend) {
        // Send no ICMP error if other nodes have backends, because a load balancer may send the
        // client's next attempt there. kube-proxy also drops such packets silently.
        Err(reason)
            if reason == Reason::CONNECTION_LIMIT
                || (reason == Reason::NO_SERVICE_BACKEND && !has_backends_elsewhere(&flow)) =>
        {
            (reason, 0)
        }
        Err(reason) => return Err(reason).or_drop(IN),
        // No service matches, so deliver the packet to the node itself. An unknown sender identity
        // means that the packet did not come from a tunnel. The identity is read again from the
        // tail call arguments to save BPF stack space.
        Ok(false) if TailCallArgs::read(ctx).peer == identity::UNKNOWN => return Ok(PASS),
        Ok(false) => return pass_to_node(ctx, &flow, peer),
        Ok(true) if is_ttl_expired(&flow) => (Reason::TTL_EXCEEDED, 0),
        Ok(true) => {
            // A backend was found. Forward the packet unless it is too big for the tunnel.
            let node = ipcache_entry(&backend.address).node;
            let error = if backend.has_dsr() || has_tunnel(node) {
                tunnel_mtu_error(ctx, &flow, node).or_drop(IN)?
            } else {
                None
            };
            let Some(IcmpError::PacketTooBig(mtu)) = error else {
                return send_to_backend(ctx, &mut flow, &mut backend, peer);
            };
            (Reason::FRAGMENTATION_NEEDED, mtu)
        }
    };

    Refusal {
        reason,
        mtu,
        is_for_pod: false,
    }
    .write(ctx);
    tail_call(ctx, Step::ServiceError, IN)
}

/// Forwards an external client's packet with direct server return, or translates its destination
/// and continues with the policy check.
#[inline(always)]
fn send_to_backend(
    ctx: &TcContext,
    flow: &mut Flow,
    backend: &mut ServiceFlow,
    peer: u32,
) -> Outcome {
    if backend.has_dsr() {
        return dsr::forward(ctx, flow, backend, peer);
    }

    dnat_to(ctx, flow, backend).or_drop(IN)?;
    TailCallArgs {
        peer,
        status: ConntrackStatus::default(),
    }
    .write(ctx);
    tail_call(ctx, Step::ExternalPolicy, IN)
}

/// Drops a packet and sends an ICMP error to the client. The error comes from the address that the
/// client called, because the client may not know this node's other addresses.
#[inline(always)]
fn drop_with_error(ctx: &TcContext) -> Outcome {
    let refusal = Refusal::read(ctx);
    let mut flow = Flow::default();
    read_packet(ctx, &mut flow).or_drop(IN)?;
    if !reply_with_error_from(
        ctx,
        &flow,
        ErrorSource::Called,
        refusal.error(),
        refusal.reason,
        IN,
    ) {
        return Ok(DROP);
    }

    let client = entry_for_reply(&flow.source, &flow.destination);
    send_towards(ctx, client.node, identity::REMOTE_NODE, || interface(ctx))
}

/// Returns the ipcache entry that decides whether a reply to `client` is tunnelled, and to which
/// node. `called` is the service address that the client connected to.
///
/// Other nodes accept a tunnelled packet only if its source address belongs to the sending node. If
/// another node called an address that this node does not own, such as a load balancer IP, the
/// reply therefore bypasses the tunnel, as the request did.
#[inline(always)]
fn entry_for_reply(client: &Address, called: &Address) -> IpcacheEntry {
    let entry = ipcache_entry(client);
    if entry.identity == identity::REMOTE_NODE
        && !is_of_this_node(called)
        && ipcache_entry(called).identity != identity::HOST
    {
        return IpcacheEntry {
            node: NodeNumber::NONE,
            ..entry
        };
    }
    entry
}

/// Sends a packet towards `node`. If the node is reached through a tunnel, the tunnel header
/// carries `identity`. Otherwise the packet leaves through the interface that `uplink` returns.
#[inline(always)]
fn send_towards(
    ctx: &TcContext,
    node: NodeNumber,
    identity: u32,
    uplink: impl FnOnce() -> u32,
) -> Outcome {
    if !has_tunnel(node) {
        return Ok(to_underlay(uplink()));
    }

    set_tunnel_key(ctx, &node_underlay(node).or_drop(OUT)?, identity).or_drop(OUT)?;
    ctx.set_mark(TUNNEL_KEY_SET);
    // SAFETY: the helper takes only integer arguments.
    Ok(unsafe { bpf_redirect(overlay_interface(), 0) } as i32)
}

/// Returns the trace point to report for a packet sent to `node`: the tunnel or the underlay
/// network.
#[inline(always)]
fn trace_point_to(node: NodeNumber) -> TracePoint {
    if has_tunnel(node) {
        TracePoint::ToOverlay
    } else {
        TracePoint::ToNetwork
    }
}

/// Decrements the TTL of a packet that leaves the node. This also zeroes the MAC addresses, which
/// are filled in when the packet is sent.
#[inline(always)]
pub fn decrement_ttl(ctx: &TcContext, flow: &Flow) -> Result<(), Dropped> {
    apply_hop(ctx, flow.version, &black_box([0; 3])).or_drop(OUT)
}

/// Tracks an external client's packet after DNAT, and passes it on to its backend. Ingress policy
/// is enforced here only if the backend is a local pod.
#[inline(always)]
fn check_policy(ctx: &TcContext) -> Outcome {
    const WITHOUT_DSR: bool = false;

    let TailCallArgs { peer, .. } = TailCallArgs::read(ctx);
    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(IN)? == Scope::Link {
        return Ok(PASS);
    }

    let len = ctx.len();
    flow.translated = Translated::FOR_EXTERNAL;
    let receiver = endpoint(&flow.destination);
    let backend_identity = match receiver {
        Some(receiver) => receiver.identity,
        None => ipcache_entry(&flow.destination).identity,
    };

    // Track the connection, and record its progress for outlier detection.
    Maps.fill_in_ports(&mut flow).or_drop(IN)?;
    let status = track_request(&flow, backend_identity, WITHOUT_DSR).or_drop(IN)?;
    observe_external(ctx, &flow, status, WITHOUT_DSR);
    Maps.remember_ports(&flow);

    let Some(receiver) = receiver else {
        // A remote backend needs SNAT, so that its replies return through this node.
        if backend_identity != identity::HOST {
            TailCallArgs { peer, status }.write(ctx);
            return tail_call(ctx, Step::ExternalSnat, OUT);
        }

        // The backend is the node itself, so the network stack takes the packet.
        set_host_packet(ctx).or_drop(IN)?;
        count(Reason::FORWARDED, IN, len);
        trace(
            ctx,
            &flow,
            TracePoint::ToHost,
            IN,
            (peer, backend_identity),
            status,
        );
        return Ok(PASS);
    };

    // The backend is a local pod. Its ingress policy may send the packet through the L7 proxy.
    let status = check_endpoint(ctx, receiver, IN, &mut flow, peer).or_drop(IN)?;
    if status.contains(ConntrackStatus::PROXIED) {
        TailCallArgs { peer, status }.write(ctx);
        return tail_call(ctx, Step::ToProxy, IN);
    }

    let action = deliver(ctx, &flow, receiver).or_drop(IN)?;
    count(Reason::FORWARDED, IN, len);
    trace(
        ctx,
        &flow,
        TracePoint::ToEndpoint,
        IN,
        (peer, backend_identity),
        status,
    );
    Ok(action)
}

/// Rewrites the source of an external client's packet to an address and port of this node, and
/// sends the packet to its remote backend.
#[inline(always)]
fn snat(ctx: &TcContext) -> Outcome {
    let TailCallArgs { peer, status } = TailCallArgs::read(ctx);
    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(OUT)? == Scope::Link {
        return Ok(PASS);
    }

    // Choose the source address for SNAT. For a pod on another node, use this node's router
    // address, by which other nodes know it. For any other backend, use the address of the outgoing
    // interface.
    let backend = ipcache_entry(&flow.destination);
    let is_underlay = backend.node == NodeNumber::NONE;
    let client = if is_underlay {
        MasqueradeClient::external(uplink_towards(ctx, &flow))
    } else {
        MasqueradeClient::EXTERNAL_TO_POD
    };
    let Translation::To(source) = masquerade_source(&mut flow, client).or_drop(OUT)? else {
        return Err(Dropped {
            reason: Reason::NO_MASQUERADE_PORT,
            direction: OUT,
        });
    };

    rewrite_sender(ctx, &mut flow, &source.address, source.port).or_drop(OUT)?;
    decrement_ttl(ctx, &flow)?;

    // Choose the sender's security identity for the tunnel header. Identities derived from policy
    // CIDRs mean nothing to other nodes, so they become `WORLD`. A pod or node of the mesh becomes
    // `REMOTE_NODE`, because SNAT has given its packet this node's address.
    let is_world = peer == identity::WORLD || peer >= identity::FIRST_LOCAL;
    let claimed_identity = if is_world {
        identity::WORLD
    } else {
        identity::REMOTE_NODE
    };
    let action = send_towards(ctx, backend.node, claimed_identity, || {
        uplink_towards(ctx, &flow)
    })?;

    count(Reason::FORWARDED, OUT, ctx.len());
    trace(
        ctx,
        &flow,
        trace_point_to(backend.node),
        OUT,
        (peer, backend.identity),
        status,
    );
    Ok(action)
}

/// Undoes SNAT and DNAT on a backend's reply, and sends the reply to the external client. A tunnel
/// packet that turns out not to be a reply continues in [`external_dnat`].
#[inline(always)]
fn reply(ctx: &TcContext) -> Outcome {
    let dropped = |reason| {
        Err(Dropped {
            reason,
            direction: OUT,
        })
    };

    let TailCallArgs { peer, status } = TailCallArgs::read(ctx);
    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(OUT)? == Scope::Link {
        return Ok(PASS);
    }

    // Undo the SNAT if the reply comes from a remote backend, which saw this node as the client.
    if let Translation::To(client) = reverse_masquerade(&mut flow) {
        rewrite(
            ctx,
            &mut flow,
            End::Destination,
            &client.address,
            client.port,
        )
        .or_drop(OUT)?;
    } else if !status.contains(ConntrackStatus::TRANSLATED) {
        // The packet came from a tunnel and is not a reply, so it may be a request to a service.
        return tail_call(ctx, Step::ExternalDnat, IN);
    }

    if is_ttl_expired(&flow) {
        return dropped(Reason::TTL_EXCEEDED);
    }

    // Restore the service address as the source.
    let Some(status) = reverse_dnat_external(ctx, &mut flow).or_drop(OUT)? else {
        return dropped(Reason::SERVICE_FLOW_EXPIRED);
    };
    if is_direct() {
        // Even with direct routing, direct server return tunnels the client's packets to the
        // backend. Lower the MSS in the SYN-ACK of such a connection, so that those packets fit.
        dsr::clamp_segment_size(ctx.skb.skb, &flow);
    }

    decrement_ttl(ctx, &flow)?;
    let client = entry_for_reply(&flow.destination, &flow.source);
    let action = send_towards(ctx, client.node, identity::REMOTE_NODE, || {
        uplink_towards(ctx, &flow)
    })?;

    count(Reason::FORWARDED, OUT, ctx.len());
    trace(
        ctx,
        &flow,
        trace_point_to(client.node),
        OUT,
        (peer, client.identity),
        status,
    );
    Ok(action)
}
