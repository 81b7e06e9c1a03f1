//! Programs at the tunnel interface. The VNI of a packet is the identity of its sender.

use aya_ebpf::{helpers::bpf_redirect, macros::classifier, programs::TcContext};
use landbridge_bpf_maps::{
    Address, Direction, ForwardTo, Hook, NodeNumber, Reason, Step, TracePoint, identity,
};
use landbridge_bpf_verdict::{ConntrackStatus, Flow, Scope, icmp_error::IcmpError};

use crate::config::{is_masquerading, is_of_this_node, is_uplink, overlay_interface};
use crate::packet::datagrams::{self, Client};
use crate::packet::events::{trace, trace_arrival, trace_untracked};
use crate::packet::flow_cache::{cache_flow, fast_path, generation};
use crate::packet::fragments::{is_copy, is_held, read_arrival_key};
use crate::packet::frame::{
    DROP, Dropped, OrDrop, Outcome, PASS, arrival_interface, deliver, finish, is_ttl_expired, mark,
    read_packet, set_host_packet,
};
use crate::packet::icmp_error::reply_with_error;
use crate::packet::policy::check_endpoint;
use crate::packet::probes::{is_probe, reply_to_probe};
use crate::packet::tail_calls::{TailCallArgs, tail_call};
use crate::packet::tunnel::{
    TUNNEL_KEY_SET, TunnelKey, node_underlay, set_tunnel_key, set_tunnel_key_with,
};
use crate::services::nat::{forget_external_flow, reverse_dnat_external};
use crate::state::masquerade::may_be_external;
use crate::state::metrics::count;
use crate::state::tables::{check_sender, endpoint, ipcache_entry, unmanaged_pod};

/// Handles packets that arrive from other nodes through the tunnel. Flows in the flow cache take
/// the fast path.
#[classifier]
pub fn from_overlay(ctx: TcContext) -> i32 {
    fast_path(
        &ctx,
        Hook::FromOverlay,
        Step::OverlaySlow,
        Direction::Ingress,
    )
}

/// Handles the packets from the tunnel that [`from_overlay`] cannot forward from its flow cache.
#[classifier]
pub fn overlay_slow(ctx: TcContext) -> i32 {
    let outcome = ingress(&ctx);
    finish(&ctx, outcome)
}

/// Handles packets that enter the tunnel to other nodes. Pod packets already have a tunnel key
/// (remote node and sender identity), and the node's own packets get their key here.
#[classifier]
pub fn to_overlay(ctx: TcContext) -> i32 {
    let outcome = egress(&ctx);
    finish(&ctx, outcome)
}

/// Handles a packet from the tunnel on the slow path: verifies the identity that the sender claims,
/// and delivers the packet to a local pod or to the node.
#[inline(always)]
fn ingress(ctx: &TcContext) -> Outcome {
    const IN: Direction = Direction::Ingress;
    let dropped = |reason| {
        Err(Dropped {
            reason,
            direction: IN,
        })
    };

    // IP fragments that arrive before the first fragment are buffered. This packet is an internal
    // copy of the first fragment, whose only purpose is to release them.
    if is_copy(ctx, Hook::FromOverlay) {
        return tail_call(ctx, Step::HeldFragment, IN);
    }

    let mut tunnel = TunnelKey::default();
    read_arrival_key(ctx, &mut tunnel).or_drop(IN)?;
    // A node that forwards service traffic for direct server return marks it with a special
    // security identity in the tunnel header.
    if tunnel.identity == identity::DSR {
        return tail_call(ctx, Step::DsrArrival, IN);
    }

    let tunnel_source = &tunnel.source;
    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(IN)? == Scope::Link {
        return dropped(Reason::UNSUPPORTED_PROTOCOL);
    }

    let len = ctx.len();

    // Read the map change counter before any lookup, so that a concurrent update invalidates the
    // flow cache entry.
    let generation = generation();

    // Verify the security identity that the sender claims in the tunnel header.
    let sender = check_sender(&flow.source, tunnel_source, tunnel.identity).or_drop(IN)?;

    // Drop an ICMP error about an address that does not belong to the sending node.
    if flow.is_error() && ipcache_entry(&flow.origin).node != ipcache_entry(&flow.source).node {
        return dropped(Reason::UNKNOWN_SENDER);
    }

    // Buffer an IP fragment that arrives before the first fragment of its packet, and process it
    // later.
    if is_held(ctx, &flow, Hook::FromOverlay, Some(&tunnel)) {
        return Ok(DROP);
    }

    // The destination is a local pod: enforce its ingress policy and deliver the packet.
    if let Some(receiver) = endpoint(&flow.destination) {
        if !is_masquerading() && ipcache_entry(&flow.source).node == NodeNumber::NONE {
            // The packet comes from a node IP, and the pod's packets to node IPs go through the
            // kernel's network stack. The stack must see both directions, so pass this packet to it
            // too. See `routing`.
            set_host_packet(ctx).or_drop(IN)?;
            return Ok(PASS);
        }

        trace_arrival(
            ctx,
            &flow,
            TracePoint::FromOverlay,
            IN,
            (sender, receiver.identity),
        );
        let status = check_endpoint(ctx, receiver, IN, &mut flow, sender).or_drop(IN)?;
        if is_ttl_expired(&flow) {
            if !reply_with_error(
                ctx,
                &flow,
                IcmpError::TimeExceeded,
                Reason::TTL_EXCEEDED,
                IN,
            ) {
                return Ok(DROP);
            }
            return send_back(ctx, tunnel_source);
        }

        // Continue in another BPF program if the packet is a service's reply that needs reverse
        // NAT, or if its connection goes through the L7 proxy.
        if status.needs_reply_step() {
            TailCallArgs {
                peer: sender,
                status,
            }
            .write(ctx);
            return tail_call(ctx, Step::PodReply, IN);
        }

        // Deliver the packet, and cache the flow so that its next packets take the fast path.
        let action = deliver(ctx, &flow, receiver).or_drop(IN)?;
        count(Reason::FORWARDED, IN, len);
        cache_flow(
            ctx,
            &flow,
            status,
            generation,
            (
                Hook::FromOverlay,
                ForwardTo::Pod,
                Some(receiver),
                Some((tunnel_source, 0)),
                // The fast path compares the tunnel header, without converting its identity.
                tunnel.identity,
            ),
        );
        trace(
            ctx,
            &flow,
            TracePoint::ToEndpoint,
            IN,
            (sender, receiver.identity),
            status,
        );
        return Ok(action);
    }

    // The packet is not for a pod that Landbridge manages. Drop it unless it is for the node itself
    // or for a local pod of another CNI plugin.
    let is_for_node = is_of_this_node(&flow.destination)
        || ipcache_entry(&flow.destination).identity == identity::HOST;
    if !is_for_node {
        if unmanaged_pod(&flow.destination).is_none() {
            return dropped(Reason::UNKNOWN_TARGET);
        }
        set_host_packet(ctx).or_drop(IN)?;
        return Ok(PASS);
    }

    trace_arrival(
        ctx,
        &flow,
        TracePoint::FromOverlay,
        IN,
        (sender, identity::HOST),
    );

    // Answer the health probes of other nodes directly.
    if sender == identity::REMOTE_NODE && is_probe(&flow) {
        count(Reason::FORWARDED, IN, len);
        reply_to_probe(ctx, &flow)
            .and_then(|()| set_host_packet(ctx))
            .or_drop(IN)?;
        return send_back(ctx, tunnel_source);
    }

    // Record replies to the node's own UDP requests, so that outlier detection knows which service
    // backends respond.
    datagrams::observe_reply(ctx, &flow, Client::Node, ConntrackStatus::default());

    // Continue in the service NAT program if the packet may be part of an external client's
    // connection to a service, or if it is sent to a node IP and so may be for a `hostPort`.
    if may_be_external(&flow) || !is_of_this_node(&flow.destination) {
        TailCallArgs {
            peer: sender,
            status: ConntrackStatus::default(),
        }
        .write(ctx);
        return tail_call(ctx, Step::ExternalReply, IN);
    }
    pass_to_node(ctx, &flow, sender)
}

/// Sends a reply generated by this node back through the tunnel to the node at `tunnel_source`.
#[inline(always)]
fn send_back(ctx: &TcContext, tunnel_source: &Address) -> Outcome {
    set_tunnel_key(ctx, tunnel_source, identity::REMOTE_NODE).or_drop(Direction::Ingress)?;
    ctx.set_mark(TUNNEL_KEY_SET);
    // SAFETY: the helper takes only integer arguments.
    Ok(unsafe { bpf_redirect(overlay_interface(), 0) } as i32)
}

/// Passes a packet from the tunnel to the node's network stack. The packet must be addressed to the
/// node itself, not to a service.
#[inline(always)]
pub fn pass_to_node(ctx: &TcContext, flow: &Flow, peer: u32) -> Outcome {
    forget_external_flow(flow);
    set_host_packet(ctx).or_drop(Direction::Ingress)?;
    count(Reason::FORWARDED, Direction::Ingress, ctx.len());
    trace_untracked(
        ctx,
        flow,
        TracePoint::ToHost,
        Direction::Ingress,
        (peer, identity::HOST),
    );
    Ok(PASS)
}

/// Sets the tunnel key of a packet that the network stack has routed into the tunnel.
#[inline(always)]
fn egress(ctx: &TcContext) -> Outcome {
    const OUT: Direction = Direction::Egress;
    let dropped = |reason| {
        Err(Dropped {
            reason,
            direction: OUT,
        })
    };

    if mark(ctx) == TUNNEL_KEY_SET {
        // Clear the packet mark, which is meant only for this program.
        ctx.set_mark(0);
        return Ok(PASS);
    }

    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(OUT)? == Scope::Link {
        // Drop the kernel's neighbour discovery packets, because a tunnel has no neighbours.
        return Ok(DROP);
    }

    // Determine the sender's identity for the tunnel header, and reject spoofed sources.
    let sender = if let Some(sender) = endpoint(&flow.source) {
        // The source IP belongs to a local pod, whose packets go through the kernel's network stack
        // while their destination is missing from the BPF maps. Drop the packet as spoofed unless
        // it arrived on that pod's interface.
        if sender.interface != arrival_interface(ctx) {
            return dropped(Reason::INVALID_SOURCE);
        }
        sender.identity
    } else if let Some(identity) =
        unmanaged_pod(&flow.source).filter(|_| !is_uplink(arrival_interface(ctx)))
    {
        // The sender is a pod on this node that another CNI plugin manages.
        identity
    } else if !is_of_this_node(&flow.source)
        && ipcache_entry(&flow.source).identity != identity::HOST
    {
        // The source address belongs to neither a local pod nor this node.
        return dropped(Reason::INVALID_SOURCE);
    } else if arrival_interface(ctx) != 0 {
        // The packet has this node's source address but was forwarded, so its source was either
        // masqueraded by the network stack or spoofed. Treat it as external traffic.
        identity::WORLD
    } else {
        // The packet comes from the node itself. If it is a host-network backend's reply to a
        // client across the tunnel, restore the service address as its source.
        reverse_dnat_external(ctx, &mut flow).or_drop(OUT)?;
        datagrams::observe_request(&flow, Client::Node, ConntrackStatus::default());
        identity::REMOTE_NODE
    };

    let receiver = ipcache_entry(&flow.destination);
    if receiver.node == NodeNumber::NONE {
        return dropped(Reason::NO_TUNNEL_ENDPOINT);
    }

    // Health probes measure the path MTU, so they must not be fragmented.
    let may_fragment = !(flow.may_be_probe() && receiver.identity == identity::REMOTE_NODE);
    set_tunnel_key_with(
        ctx,
        &node_underlay(receiver.node).or_drop(OUT)?,
        sender,
        may_fragment,
    )
    .or_drop(OUT)?;

    count(Reason::FORWARDED, OUT, ctx.len());
    trace_untracked(
        ctx,
        &flow,
        TracePoint::ToOverlay,
        OUT,
        (sender, receiver.identity),
    );
    Ok(PASS)
}
