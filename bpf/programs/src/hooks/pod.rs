//! Programs on the node's end of a pod's veth pair. They handle the packets that the pod sends, and
//! the packets that the node's network stack sends to the pod.

use aya_ebpf::{
    bindings::BPF_F_INGRESS, helpers::bpf_redirect, macros::classifier, programs::TcContext,
};
use landbridge_bpf_maps::{
    Address, Direction, ForwardTo, Hook, IpcacheEntry, NodeNumber, Proxy, Reason, Step, TracePoint,
    identity,
};
use landbridge_bpf_verdict::{
    ConntrackStatus, Flow, Scope, Translated, icmp_error::IcmpError, identity::is_allocated,
    packet::protocol,
};

use crate::config::{is_chained, is_direct, overlay_interface, overlay_port, to_underlay};
use crate::hooks::external_services::decrement_ttl;
use crate::hooks::host::protected_node;
use crate::hooks::proxy::{NEEDS_PROXY, is_for_balancer, mark_towards_pod, route_from_pod};
use crate::packet::datagrams::{leave_if_ejected, observe_from_pod};
use crate::packet::events::{trace, trace_arrival};
use crate::packet::flow_cache::{cache_flow, fast_path, generation};
use crate::packet::fragments::{is_copy, is_held};
use crate::packet::frame::{
    DELIVERED, DROP, Dropped, OrDrop, Outcome, PASS, arrival_interface, deliver, finish, interface,
    is_ttl_expired, mark, read_packet, redirect_to_pod,
};
use crate::packet::icmp_error::{is_too_big, reply_with_error};
use crate::packet::ndp::handle_ndp;
use crate::packet::policy::check_endpoint;
use crate::packet::routing::{uplink_to_outside, uplink_towards};
use crate::packet::tail_calls::{TailCallArgs, tail_call};
use crate::packet::tunnel::TUNNEL_KEY_SET;
use crate::packet::tunnel::{node_underlay, set_tunnel_key, tunnel_mtu};
use crate::services::nat::{Client, has_lost_backend, is_for_service, reverse_dnat};
use crate::state::metrics::count;
use crate::state::proxy::{named_peer, proxy_interface};
use crate::state::tables::{
    endpoint, has_tunnel, ipcache_entry, is_error_of_tunnelled, opaque_zero, sender_entry,
};

/// Handles packets that a pod sends. Flows in the flow cache take the fast path.
#[classifier]
pub fn from_pod(ctx: TcContext) -> i32 {
    fast_path(&ctx, Hook::FromPod, Step::PodSlow, Direction::Egress)
}

/// Slow path of [`from_pod`].
#[classifier]
pub fn pod_slow(ctx: TcContext) -> i32 {
    let outcome = egress(&ctx, false);
    finish(&ctx, outcome)
}

/// Forwards a pod's packet to a service after [`pod_dnat`](crate::hooks::pod_services::pod_dnat)
/// has rewritten its destination to a backend.
#[classifier]
pub fn pod_to_backend(ctx: TcContext) -> i32 {
    let outcome = egress(&ctx, true);
    finish(&ctx, outcome)
}

/// Handles the neighbour discovery and ARP packets of a pod.
#[classifier]
pub fn pod_ndp(ctx: TcContext) -> i32 {
    let outcome = handle_ndp(&ctx);
    finish(&ctx, outcome)
}

/// Handles packets that the node's network stack sends to a pod, from the node itself or from
/// external clients. Packets from pods and other nodes bypass the stack. They also bypass this
/// program, unless the pod has a bandwidth limit.
#[classifier]
pub fn to_pod(ctx: TcContext) -> i32 {
    let outcome = ingress(&ctx);
    finish(&ctx, outcome)
}

/// Handles a packet from a pod on the slow path: validates the source, diverts service traffic,
/// enforces policy, and forwards the packet. `is_translated` is true if the service address has
/// already been replaced with a backend address.
#[inline(always)]
fn egress(ctx: &TcContext, is_translated: bool) -> Outcome {
    const OUT: Direction = Direction::Egress;
    const IN: Direction = Direction::Ingress;

    // IP fragments that arrive before the first fragment are buffered, and later sent by
    // overwriting clones of the first fragment. Check whether this packet is such a clone.
    if !is_translated && is_copy(ctx, Hook::FromPod) {
        return tail_call(ctx, Step::HeldFragment, OUT);
    }

    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(OUT)? == Scope::Link {
        return tail_call(ctx, Step::PodNdp, OUT);
    }
    flow.translated = if is_translated {
        Translated::FOR_POD
    } else {
        Translated::NOT
    };

    // Keep a flow that went through DNAT out of the flow cache, because its next packet arrives
    // with the service address again. The cache ignores flows with an odd generation number, so set
    // the lowest bit.
    let generation = generation() | u32::from(is_translated);

    // Step 1: validate the source. Only the proxy may send from an address that is not its own.
    let sender = match endpoint(&flow.source) {
        Some(sender) if sender.interface == interface(ctx) => sender,
        _ if !is_translated && interface(ctx) == proxy_interface() => {
            return tail_call(ctx, Step::FromProxy, OUT);
        }
        _ => {
            return Err(Dropped {
                reason: Reason::INVALID_SOURCE,
                direction: OUT,
            });
        }
    };

    // A fragment that overtook the first fragment is stored, and processed later.
    if !is_translated && is_held(ctx, &flow, Hook::FromPod, None) {
        return Ok(DROP);
    }

    // Step 2: look up the destination's identity and node. A local pod has the node number 0. Hide
    // that constant from the verifier, which would otherwise check the rest of the program a second
    // time for local pods.
    let receiver = endpoint(&flow.destination);
    let destination = match receiver {
        Some(receiver) => IpcacheEntry {
            identity: receiver.identity,
            node: NodeNumber(opaque_zero()),
        },
        None => ipcache_entry(&flow.destination),
    };

    // Step 3: divert service traffic to the proxy for L7 load balancing, or to DNAT. Pod IPs are
    // never service addresses, so they skip the service lookup.
    let is_pod = receiver.is_some() || is_allocated(destination.identity);
    // The ipcache returns `UNKNOWN` for addresses in a service CIDR. Treat them as service traffic
    // even if no service has the address.
    let may_be_service = !is_translated && !is_pod;
    if may_be_service
        && (destination.identity == identity::UNKNOWN
            || is_for_service(&mut flow, Client::pod(sender)))
    {
        if is_for_balancer(ctx.skb.skb, &raw mut flow, sender.tag().into()) != 0 {
            // The tail call that redirects to the proxy expects the packet mark in `peer`, a field
            // that normally holds a security identity.
            let mark = Proxy::EGRESS | Proxy::BALANCED | u32::from(sender.tag());
            TailCallArgs {
                peer: mark,
                status: ConntrackStatus::default(),
            }
            .write(ctx);
            return tail_call(ctx, Step::ToProxy, OUT);
        }
        return tail_call(ctx, Step::PodDnat, OUT);
    }

    // Socket load balancing has already chosen a backend. Use DNAT to override that choice if a UDP
    // backend was removed or ejected, or if a TCP connection was retried on another backend. Such a
    // connection never uses L7 load balancing, even if its first attempt went to the proxy.
    if !is_translated && has_lost_backend(ctx, &mut flow, sender) {
        return tail_call(ctx, Step::PodDnat, OUT);
    }

    let identities = (sender.identity, destination.identity);
    if !is_translated {
        trace_arrival(ctx, &flow, TracePoint::FromEndpoint, OUT, identities);
    }

    // Step 4: enforce the egress policy. Each `toFQDNs` selector has an identity of its own, which
    // replaces the destination's identity if only that selector allows the packet.
    let peer = named_peer(sender, &raw mut flow, destination.identity) as u32;
    let status = match check_endpoint(ctx, sender, OUT, &mut flow, peer) {
        // A connection through a service already uses the same addresses and ports, so let the DNAT
        // program give this connection a different source port.
        Err(Reason::CONNECTION_CONFLICT) if !is_translated => {
            return tail_call(ctx, Step::PodDnat, OUT);
        }
        status => status.or_drop(OUT)?,
    };

    // Step 5: decide whether the packet goes to the proxy, and sample UDP traffic for outlier
    // detection. `route_from_pod` returns the updated conntrack status in the lowest byte, and its
    // decision in the `NEEDS_PROXY` bit.
    let routing_flags = route_from_pod(ctx.skb.skb, sender, &raw const flow, peer, status.0.into());
    observe_from_pod(ctx.skb.skb, &raw const flow, peer, routing_flags as u32);
    let status = ConntrackStatus(routing_flags as u8);
    if is_translated && flow.protocol == protocol::UDP {
        leave_if_ejected(&flow, sender.tag().into(), status);
    }

    if routing_flags & NEEDS_PROXY != 0 {
        let is_reply = status.contains(ConntrackStatus::REPLY);
        let mark = if is_reply {
            Proxy::INGRESS
        } else {
            Proxy::mark(OUT, destination.identity)
        };
        TailCallArgs {
            peer: mark,
            status: ConntrackStatus::default(),
        }
        .write(ctx);
        return tail_call(ctx, Step::ToProxy, OUT);
    }

    if status.contains(ConntrackStatus::TRANSLATED) {
        // The pod is replying to an external client, so the service address must be restored as the
        // source.
        TailCallArgs {
            peer: sender.identity,
            status,
        }
        .write(ctx);
        return tail_call(ctx, Step::ExternalReply, OUT);
    }

    // Step 6: if the destination is a local pod, enforce its ingress policy and deliver the packet.
    if let Some(receiver) = receiver {
        count(Reason::FORWARDED, OUT, ctx.len());
        let ingress_status =
            check_endpoint(ctx, receiver, IN, &mut flow, sender.identity).or_drop(IN)?;
        if !is_translated && is_ttl_expired(&flow) {
            return Ok(drop_with_error(
                ctx,
                &flow,
                sender.interface,
                IcmpError::TimeExceeded,
                Reason::TTL_EXCEEDED,
            ));
        }

        // Hand the packet to another program if it needs reverse service NAT or proxy handling, or
        // if the pod has sent it to itself.
        let needs_reply_step = ingress_status.needs_reply_step();
        if needs_reply_step || flow.is_hairpin() {
            TailCallArgs {
                peer: sender.identity,
                status: ingress_status,
            }
            .write(ctx);
            return tail_call(
                ctx,
                if needs_reply_step {
                    Step::PodReply
                } else {
                    Step::PodHairpin
                },
                IN,
            );
        }

        let action = deliver(ctx, &flow, receiver).or_drop(IN)?;
        count(Reason::FORWARDED, IN, ctx.len());
        cache_flow(
            ctx,
            &flow,
            status.union(ingress_status),
            generation,
            (Hook::FromPod, ForwardTo::Pod, Some(receiver), None, 0),
        );
        trace(
            ctx,
            &flow,
            TracePoint::ToEndpoint,
            IN,
            identities,
            ingress_status,
        );
        return Ok(action);
    }

    // Keep pods from forging tunnel packets: the tunnel port is allowed only towards other pods.
    if is_tunnel_packet(&flow) && !is_allocated(destination.identity) {
        return Err(Dropped {
            reason: Reason::ENCAPSULATION_PROHIBITED,
            direction: OUT,
        });
    }

    // Step 7: decide whether the packet leaves through the tunnel, an uplink or the kernel's
    // network stack. A packet to another node's own IP takes the tunnel only if that node has a
    // host policy or uses encryption.
    let is_for_node =
        destination.identity == identity::REMOTE_NODE && destination.node == NodeNumber::NONE;
    let node = if is_for_node {
        protected_node(&flow, sender, status)
    } else {
        destination.node
    };
    let is_outside = node == NodeNumber::NONE;

    // These values describe how to forward the packet. The remote node's underlay address and the
    // MTU apply only to tunnelled packets. `target` holds the sender's identity for the tunnel, the
    // interface index for an uplink, and 0 for the network stack.
    let mut underlay = Address::default();
    let mut target = sender.identity;
    let mut mtu = 0;

    // Only choose the route here, and send the packet in shared code below. That saves work for the
    // verifier, which follows each branch to the end of the program.
    let (forward_to, trace_point) = if has_tunnel(node) {
        underlay = node_underlay(node).or_drop(OUT)?;
        mtu = tunnel_mtu(node, &flow);
        if !is_translated && mtu != 0 && is_too_big(ctx, &flow, mtu, node) {
            let error = IcmpError::PacketTooBig(mtu as u16);
            let origin_interface = if status.contains(ConntrackStatus::PROXIED) {
                proxy_interface()
            } else {
                sender.interface
            };
            return Ok(drop_with_error(
                ctx,
                &flow,
                origin_interface,
                error,
                Reason::FRAGMENTATION_NEEDED,
            ));
        }

        set_tunnel_key(ctx, &underlay, sender.identity).or_drop(OUT)?;
        ctx.set_mark(TUNNEL_KEY_SET);
        (ForwardTo::Tunnel, TracePoint::ToOverlay)
    } else {
        let is_for_host = destination.identity == identity::HOST;
        target = if !is_outside && !is_chained() {
            uplink_towards(ctx, &flow)
        } else if is_for_host || is_ttl_expired(&flow) {
            // Leave the packet to the network stack, which sends the ICMP error for an expired TTL.
            0
        } else {
            uplink_to_outside(ctx, &flow)
        };
        if target == 0 {
            (
                ForwardTo::Stack,
                if is_for_host {
                    TracePoint::ToHost
                } else {
                    TracePoint::ToStack
                },
            )
        } else {
            if !is_direct() {
                decrement_ttl(ctx, &flow)?;
            }
            (ForwardTo::Uplink, TracePoint::ToNetwork)
        }
    };

    // Step 8: cache the route for the fast path, and send the packet.
    count(Reason::FORWARDED, OUT, ctx.len());
    let cached_route = (
        Hook::FromPod,
        forward_to,
        None,
        Some((&underlay, mtu as u16)),
        target,
    );
    cache_flow(ctx, &flow, status, generation, cached_route);
    trace(ctx, &flow, trace_point, OUT, identities, status);

    Ok(match forward_to {
        // SAFETY: the helper takes only integer arguments.
        ForwardTo::Tunnel => unsafe { bpf_redirect(overlay_interface(), 0) as i32 },
        ForwardTo::Uplink => to_underlay(target),
        _ => PASS,
    })
}

/// Drops a packet of a pod, and sends an ICMP error to the interface that it came from.
#[inline(always)]
pub fn drop_with_error(
    ctx: &TcContext,
    flow: &Flow,
    interface: u32,
    error: IcmpError,
    reason: Reason,
) -> i32 {
    if reply_with_error(ctx, flow, error, reason, Direction::Egress) {
        redirect_to_pod(interface)
    } else {
        DROP
    }
}

/// Whether a packet is sent to the tunnel port. A pod that may send such packets could claim any identity.
#[inline(always)]
fn is_tunnel_packet(flow: &Flow) -> bool {
    flow.policy_protocol == protocol::UDP
        && u32::from(u16::from_be_bytes(flow.destination_port)) == overlay_port()
}

/// Handles a packet from the network stack to a pod: determines the sender's identity, enforces
/// ingress policy, and restores the service address in replies.
#[inline(always)]
fn ingress(ctx: &TcContext) -> Outcome {
    const IN: Direction = Direction::Ingress;
    let dropped = |reason| {
        Err(Dropped {
            reason,
            direction: IN,
        })
    };

    if mark(ctx) == DELIVERED {
        // Another program has already enforced policy on this packet. Clear the packet mark that
        // says so, and let the packet pass.
        ctx.set_mark(0);
        return Ok(PASS);
    }

    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(IN)? == Scope::Link {
        return Ok(PASS);
    }

    let receiver = match endpoint(&flow.destination) {
        Some(receiver) if receiver.interface == interface(ctx) => receiver,
        _ => return dropped(Reason::UNKNOWN_TARGET),
    };

    // Determine the sender's identity, and reject spoofed sources.
    let peer = if let Some(sender) = endpoint(&flow.source) {
        // The source address belongs to another pod on this node, so the packet must come from that
        // pod's interface.
        if sender.interface != arrival_interface(ctx) {
            return dropped(Reason::INVALID_SOURCE);
        }
        sender.identity
    } else {
        let source = sender_entry(&flow.source);
        let is_from_node = arrival_interface(ctx) == 0;

        // Packets from remote pods, and ICMP errors about tunnelled traffic, arrive through the
        // tunnel. If they come from the network stack instead, drop them as spoofed, unless
        // Landbridge is chained behind another CNI.
        if !is_chained()
            && (source.node != NodeNumber::NONE || (!is_from_node && is_error_of_tunnelled(&flow)))
        {
            return dropped(Reason::INVALID_SOURCE);
        }

        match source.identity {
            // Packets without an ingress interface were sent by this node, whatever their source address.
            _ if is_from_node => identity::HOST,
            // A forwarded packet with this node's address was masqueraded or spoofed, so it counts
            // as external traffic.
            identity::HOST => identity::WORLD,
            identity => identity,
        }
    };

    let trace_point = if peer == identity::HOST {
        TracePoint::FromHost
    } else {
        TracePoint::FromStack
    };
    trace_arrival(ctx, &flow, trace_point, IN, (peer, receiver.identity));

    let status = check_endpoint(ctx, receiver, IN, &mut flow, peer).or_drop(IN)?;
    if status.contains(ConntrackStatus::PROXIED) {
        // An egress hook cannot redirect straight into the proxy's namespace, so hand the packet to
        // `from_proxy`, which can.
        ctx.set_mark(mark_towards_pod(peer, status));
        // SAFETY: the helper takes only integer arguments.
        return Ok(unsafe { bpf_redirect(proxy_interface(), BPF_F_INGRESS.into()) } as i32);
    }

    if status.contains(ConntrackStatus::TRANSLATED) {
        reverse_dnat(ctx, &mut flow, receiver).or_drop(IN)?;
    }

    count(Reason::FORWARDED, IN, ctx.len());
    trace(
        ctx,
        &flow,
        TracePoint::ToEndpoint,
        IN,
        (peer, receiver.identity),
        status,
    );
    Ok(PASS)
}
