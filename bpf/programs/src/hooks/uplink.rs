//! The BPF programs on the uplink, the interface that leads to other nodes and to external
//! networks.
//!
//! The node's own traffic passes unchanged, unless it is sent to an address in a service CIDR that
//! no service uses.

use aya_ebpf::{
    bindings::BPF_F_INGRESS, helpers::bpf_redirect, macros::classifier, programs::TcContext,
};
use landbridge_bpf_maps::{
    Direction, ForwardTo, Hook, NodeNumber, Reason, Step, TracePoint, identity,
};
use landbridge_bpf_verdict::{
    ConntrackStatus, Flow, Scope, conntrack::may_open_connection, icmp_error::IcmpError,
    identity::is_allocated,
};

use crate::config::{is_beside_kube_proxy, is_direct, is_masquerading, to_underlay};
use crate::hooks::gateway_addresses::asks_for_dead_gateway;
use crate::packet::datagrams;
use crate::packet::events::{trace, trace_arrival, trace_untracked};
use crate::packet::flow_cache::{cache_flow, fast_path, generation};
use crate::packet::fragments::{is_copy, is_held};
use crate::packet::frame::{
    DROP, Dropped, OrDrop, Outcome, PASS, arrival_interface, deliver, finish, interface,
    is_ttl_expired, read_packet,
};
use crate::packet::icmp_error::{ErrorSource, reply_with_error, reply_with_error_from};
use crate::packet::policy::check_endpoint;
use crate::packet::probes::{is_probe, reply_to_probe};
use crate::packet::rewrite::{End, rewrite};
use crate::packet::routing::{is_left_to_stack, routed_uplink};
use crate::packet::tail_calls::{TailCallArgs, tail_call};
use crate::services::nat::{Client, forget_external_flow, is_for_service, reverse_dnat_external};
use crate::state::edge::{is_in_external_range, is_prefiltered};
use crate::state::masquerade::{
    MasqueradeClient, Translation, masquerade_source, may_be_masquerade_reply, reverse_masquerade,
};
use crate::state::metrics::count;
use crate::state::tables::{endpoint, has_tunnel, ipcache_entry, is_unused, sender_entry};

const IN: Direction = Direction::Ingress;

/// Handles packets from the underlay network. With direct routing, these include packets from pods
/// on other nodes. Flows in the flow cache take the fast path.
#[classifier]
pub fn from_uplink(ctx: TcContext) -> i32 {
    fast_path(
        &ctx,
        Hook::FromUplink,
        Step::UplinkInSlow,
        Direction::Ingress,
    )
}

/// Slow path of [`from_uplink`].
#[classifier]
pub fn uplink_in_slow(ctx: TcContext) -> i32 {
    let outcome = ingress(&ctx);
    finish(&ctx, outcome)
}

/// Handles packets from the underlay that are not addressed to a pod: replies to masqueraded
/// connections, external traffic to services, and traffic of the node itself.
#[classifier]
pub fn uplink_to_node(ctx: TcContext) -> i32 {
    let outcome = to_node(&ctx);
    finish(&ctx, outcome)
}

/// Handles packets that leave the node for the underlay network. Flows in the flow cache take the
/// fast path.
#[classifier]
pub fn to_uplink(ctx: TcContext) -> i32 {
    fast_path(&ctx, Hook::ToUplink, Step::UplinkOutSlow, Direction::Egress)
}

/// Handles the outgoing packets that [`to_uplink`] does not find in the flow cache, and masquerades
/// pod traffic.
#[classifier]
pub fn uplink_out_slow(ctx: TcContext) -> i32 {
    let outcome = egress(&ctx);
    finish(&ctx, outcome)
}

/// Adds a flow cache entry that lets the flow's next packets pass unchanged.
#[inline(always)]
fn cache_node_flow(ctx: &TcContext, flow: &Flow, generation: u32, hook: Hook) {
    cache_flow(
        ctx,
        flow,
        ConntrackStatus::default(),
        generation,
        (hook, ForwardTo::PassThrough, None, None, 0),
    );
}

/// Whether the sender's traffic must arrive through a tunnel, in which case an unencapsulated
/// packet from it is spoofed. `node` is the node that hosts the packet's source address.
#[inline(always)]
fn is_behind_tunnel(flow: &Flow, node: NodeNumber) -> bool {
    has_tunnel(node) || flow.is_error() && has_tunnel(ipcache_entry(&flow.origin).node)
}

/// Handles a packet from the underlay on the slow path: rejects spoofed sources, enforces the
/// ingress policy of the destination pod, and delivers the packet.
#[inline(always)]
fn ingress(ctx: &TcContext) -> Outcome {
    let dropped = |reason| {
        Err(Dropped {
            reason,
            direction: IN,
        })
    };

    // IP fragments that arrive before the first fragment are stored. To deliver them later, the
    // datapath reinjects copies of the first fragment here, and overwrites each copy with a stored
    // fragment.
    if is_copy(ctx, Hook::FromUplink) {
        return tail_call(ctx, Step::HeldFragment, IN);
    }

    let mut flow = Flow::default();
    let parsed = read_packet(ctx, &mut flow);

    // Apply the prefilter (the list of blocked source CIDRs) here too, because an uplink may have
    // no XDP program.
    if parsed != Ok(Scope::Link) && is_prefiltered(&flow) != 0 {
        return dropped(Reason::PREFILTERED);
    }

    // Ignore ARP and NDP requests for a Gateway whose proxy is down, so that another node takes
    // over its address.
    if parsed == Ok(Scope::Link) && asks_for_dead_gateway(ctx.skb.skb, &raw const flow) != 0 {
        return Ok(DROP);
    }
    let Ok(Scope::Network) = parsed else {
        return Ok(PASS);
    };

    // Read the map change counter before the lookups, so that a concurrent map update invalidates
    // the flow cache entry that is created below.
    let generation = generation();
    if endpoint(&flow.source).is_some() {
        // Drop the packet as spoofed: traffic from the underlay cannot come from a pod on this
        // node.
        return dropped(Reason::INVALID_SOURCE);
    }
    let Some(receiver) = endpoint(&flow.destination) else {
        return tail_call(ctx, Step::UplinkToNode, IN);
    };

    let sender = sender_entry(&flow.source);

    // Drop spoofed sources: senders behind a tunnel must use the tunnel, and this node's own
    // packets never arrive from the underlay.
    if sender.identity == identity::HOST || is_behind_tunnel(&flow, sender.node) {
        return dropped(Reason::INVALID_SOURCE);
    }

    // A fragment that overtook the first fragment is stored, and processed later.
    if is_held(ctx, &flow, Hook::FromUplink, None) {
        return Ok(DROP);
    }
    if sender.node == NodeNumber::NONE && is_left_to_stack(&flow.origin) {
        // Firewall rules may have to see traffic from this external address, so let the network
        // stack forward it. The `to_pod` program then enforces the pod's ingress policy.
        return Ok(PASS);
    }

    trace_arrival(
        ctx,
        &flow,
        TracePoint::FromNetwork,
        IN,
        (sender.identity, receiver.identity),
    );
    // Track the connection and enforce the pod's ingress policy.
    let status = check_endpoint(ctx, receiver, IN, &mut flow, sender.identity).or_drop(IN)?;

    if is_ttl_expired(&flow) {
        let is_sent = reply_with_error(
            ctx,
            &flow,
            IcmpError::TimeExceeded,
            Reason::TTL_EXCEEDED,
            IN,
        );
        return if is_sent {
            Ok(to_underlay(interface(ctx)))
        } else {
            Ok(DROP)
        };
    }

    let len = ctx.len();

    // Continue in a separate program if the packet cannot go straight to the pod: a reply from a
    // service needs reverse NAT, and a packet of a proxied connection must go to the proxy.
    if status.needs_reply_step() {
        TailCallArgs {
            peer: sender.identity,
            status,
        }
        .write(ctx);
        return tail_call(ctx, Step::PodReply, IN);
    }

    let action = deliver(ctx, &flow, receiver).or_drop(IN)?;
    count(Reason::FORWARDED, IN, len);

    // Do not cache replies to masqueraded connections: they arrive addressed to the node, so the
    // next packet would not match the translated addresses. The flow cache rejects an entry whose
    // map change counter is odd, so set the counter's lowest bit.
    let generation = generation | u32::from(is_masquerading() && !is_allocated(sender.identity));
    cache_flow(
        ctx,
        &flow,
        status,
        generation,
        (Hook::FromUplink, ForwardTo::Pod, Some(receiver), None, 0),
    );
    trace(
        ctx,
        &flow,
        TracePoint::ToEndpoint,
        IN,
        (sender.identity, receiver.identity),
        status,
    );
    Ok(action)
}

/// Rewrites a packet for an unused port of a service IP into an ICMP "port unreachable" reply.
/// Returns false if no ICMP error may be sent.
#[inline(always)]
fn refuse(ctx: &TcContext, flow: &Flow, direction: Direction) -> bool {
    let error = IcmpError::PortUnreachable;
    let reason = Reason::NO_SERVICE_BACKEND;
    reply_with_error_from(ctx, flow, ErrorSource::Called, error, reason, direction)
}

/// Whether passing a packet for a load balancer IP to the network stack would cause a routing loop:
/// the stack would send it out of an uplink, and the network would route it back to this node.
///
/// There is no loop if the IP is assigned to the node itself, or if kube-proxy may serve it.
#[inline(always)]
fn would_loop(ctx: &TcContext, flow: &Flow) -> bool {
    !is_beside_kube_proxy()
        && is_in_external_range(&flow.destination) != 0
        && routed_uplink(ctx, flow) != 0
}

/// Handles a packet from the underlay that is not addressed to a pod. Answers health probes,
/// reverses masquerading, and diverts service traffic. All other packets go to the network stack.
#[inline(always)]
fn to_node(ctx: &TcContext) -> Outcome {
    let mut flow = Flow::default();
    let Ok(Scope::Network) = read_packet(ctx, &mut flow) else {
        return Ok(PASS);
    };

    let generation = generation();
    let spoofed = Err(Dropped {
        reason: Reason::INVALID_SOURCE,
        direction: IN,
    });
    let sender = ipcache_entry(&flow.source);

    // Drop packets that claim this node's address as their source. For IPv6, the network stack
    // would accept such a packet and forward it as the node's own.
    if sender.identity == identity::HOST {
        return spoofed;
    }

    // With direct routing, the health probes of other nodes arrive here and are answered directly.
    let sender_uses_tunnel = has_tunnel(sender.node);
    if is_direct()
        && !sender_uses_tunnel
        && sender.identity == identity::REMOTE_NODE
        && is_probe(&flow)
    {
        reply_to_probe(ctx, &flow).or_drop(IN)?;
        return Ok(to_underlay(interface(ctx)));
    }

    // A fragment that overtook the first fragment is stored, and processed later.
    if !sender_uses_tunnel && is_held(ctx, &flow, Hook::FromUplink, None) {
        return Ok(DROP);
    }

    if let Translation::To(client) = reverse_masquerade(&mut flow) {
        // The packet is a reply to a masqueraded connection. Unless the client is a local pod, it
        // is an external client whose connection this node forwarded to a service backend.
        if client.endpoint_tag == 0 && endpoint(&client.address).is_none() {
            // A backend that is reached through a tunnel also replies through the tunnel, so an
            // unencapsulated reply from its address is spoofed.
            if is_behind_tunnel(&flow, sender.node) {
                return spoofed;
            }

            trace_arrival(
                ctx,
                &flow,
                TracePoint::FromNetwork,
                IN,
                (sender.identity, identity::HOST),
            );
            TailCallArgs {
                peer: sender.identity,
                status: ConntrackStatus::default(),
            }
            .write(ctx);
            return tail_call(ctx, Step::ExternalReply, IN);
        }

        // The reply is for a local pod. Restore the pod's address and run the slow path again.
        rewrite(
            ctx,
            &mut flow,
            End::Destination,
            &client.address,
            client.port,
        )
        .or_drop(IN)?;
        return tail_call(ctx, Step::UplinkInSlow, IN);
    }

    // An external client is calling a service, so continue with load balancing.
    if is_for_service(&mut flow, Client::EXTERNAL) {
        TailCallArgs {
            peer: identity::UNKNOWN,
            status: ConntrackStatus::default(),
        }
        .write(ctx);
        return tail_call(ctx, Step::ExternalDnat, IN);
    }

    if is_unused(&flow.destination) || would_loop(ctx, &flow) {
        // No service uses this address and port. Refuse the packet, because the network stack would
        // route it back to the gateway.
        return Ok(if refuse(ctx, &flow, IN) {
            to_underlay(interface(ctx))
        } else {
            DROP
        });
    }

    // The packet is for the node itself, not for a service. Remove any NAT entry left by this
    // client's earlier service connection, which would make the node's replies appear to come from
    // the service.
    forget_external_flow(&flow);
    datagrams::observe_reply(
        ctx,
        &flow,
        datagrams::Client::Node,
        ConntrackStatus::default(),
    );

    // Do not cache a flow to a port in the masquerading range, because the port may be assigned to
    // a pod's connection at any time.
    if !may_be_masquerade_reply(&flow) {
        cache_node_flow(ctx, &flow, generation, Hook::FromUplink);
    }
    Ok(PASS)
}

/// Handles a packet to the underlay on the slow path: masquerades pod traffic, and restores the
/// service address in the node's replies to external clients.
#[inline(always)]
fn egress(ctx: &TcContext) -> Outcome {
    const OUT: Direction = Direction::Egress;

    let mut flow = Flow::default();
    let Ok(Scope::Network) = read_packet(ctx, &mut flow) else {
        return Ok(PASS);
    };

    let generation = generation();
    let Some(sender) = endpoint(&flow.source) else {
        // The packet comes from the node itself. If the node is replying to an external client as a
        // service backend, restore the service address as the source.
        if reverse_dnat_external(ctx, &mut flow)
            .or_drop(OUT)?
            .is_none()
        {
            // Refuse new connections to unused service addresses. TCP replies pass, because a
            // client's network may overlap with a service CIDR.
            if may_open_connection(&flow) && is_unused(&flow.destination) {
                // SAFETY: the helper takes only integer arguments.
                let redirect_to_stack =
                    || unsafe { bpf_redirect(interface(ctx), BPF_F_INGRESS.into()) } as i32;
                return Ok(if refuse(ctx, &flow, OUT) {
                    redirect_to_stack()
                } else {
                    DROP
                });
            }

            datagrams::observe_request(&flow, datagrams::Client::Node, ConntrackStatus::default());
            cache_node_flow(ctx, &flow, generation, Hook::ToUplink);
        }
        return Ok(PASS);
    };

    // A packet with a pod's source address must have arrived on that pod's interface. Otherwise it
    // is dropped as spoofed.
    if sender.interface != arrival_interface(ctx) {
        return Err(Dropped {
            reason: Reason::INVALID_SOURCE,
            direction: OUT,
        });
    }

    let receiver = ipcache_entry(&flow.destination).identity;

    // Traffic to pods and to this node is never masqueraded. Traffic to other nodes is exempt only
    // with direct routing: otherwise the network does not know pod IPs, and clouds drop packets
    // from unknown sources.
    let is_directly_routed_node = receiver == identity::REMOTE_NODE && is_direct();
    if !is_masquerading()
        || receiver == identity::HOST
        || is_directly_routed_node
        || is_allocated(receiver)
    {
        cache_node_flow(ctx, &flow, generation, Hook::ToUplink);
        return Ok(PASS);
    }

    if let Translation::To(source) = masquerade_source(
        &mut flow,
        MasqueradeClient::pod(sender.tag(), interface(ctx)),
    )
    .or_drop(OUT)?
    {
        rewrite(ctx, &mut flow, End::Source, &source.address, source.port).or_drop(OUT)?;
    }

    trace_untracked(
        ctx,
        &flow,
        TracePoint::ToNetwork,
        OUT,
        (sender.identity, receiver),
    );
    Ok(PASS)
}
