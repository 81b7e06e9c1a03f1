//! Redirects packets through the node's proxy. The proxy has its own network namespace, which is
//! connected to the node in the same way as a pod.
//!
//! ```text
//! egress    client ─► from_pod ┈► to_proxy ─► proxy ─► from_proxy ─► from_pod, with a mark ─► server
//!           client ◄─ from_proxy ◄─────────── proxy ◄─ to_proxy ◄┈ pod_reply ◄┈ any hook ◄─── server
//!
//! ingress   client ─► any hook ┈► pod_reply ┈► to_proxy ─► proxy ─► from_proxy ───────────► server
//!           client ◄─ from_pod, with a mark ◄─ from_proxy ◄─ proxy ◄─ to_proxy ◄┈ from_pod ◄─ server
//!
//! service   client ─► from_pod ┈► to_proxy ─► proxy ─► as for egress, to the backend of each request
//! ```
//!
//! - The proxy opens an upstream connection, with the client IP and a port of its own. Both
//!   connections are tracked at the pod and
//!   [marked](landbridge_bpf_maps::ConnectionEntry::PROXIED), so that their packets are redirected
//!   to the proxy.
//! - The proxy sends from the pod's interface, so the pod's L3 and L4 rules apply, and the server's
//!   policy sees the client. The proxy can connect to a pod only if that pod has L7 ingress rules,
//!   or allows the source address.
//! - A SYN, and a packet whose identity the proxy has not confirmed for its connection, is *held*:
//!   it goes to a packet socket of the proxy, which releases it once the server has accepted, or
//!   the connection has the new identity.
//! - A connection between two pods of a node can pass through the proxy twice. The destination MAC
//!   address of the proxy's packets tells the egress side from the ingress side.

use core::hint::black_box;

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_INGRESS, sk_action::SK_PASS},
    btf_maps::SockMap,
    helpers::bpf_redirect,
    macros::{btf_map, classifier, sk_lookup},
    programs::{SkLookupContext, TcContext},
};
use landbridge_bpf_maps::{
    Direction, Endpoint, Proxy, ProxyBudget, Reason, ServiceKey, Step, TracePoint, identity,
};
use landbridge_bpf_verdict::{
    Connections, ConntrackStatus, Flow, Fragment, Fragments, Scope, balancing,
    conntrack::{is_syn, to_nanoseconds},
    handshake::is_whole_syn,
    identity::is_allocated,
    packet::protocol,
    service_nat::hairpin_address,
};

use crate::packet::events::trace;
use crate::packet::frame::{
    DELIVERED, DROP, Dropped, OrDrop, Outcome, deliver, finish, mark, read_packet, redirect_to_pod,
    set_host_packet,
};
use crate::packet::policy::{check_endpoint, check_endpoint_global, to_status};
use crate::packet::tail_calls::{TailCallArgs, tail_call};
use crate::services::{is_per_request, service};
use crate::state::connections::{clear_proxied, confirmed_peer, set_confirmed_peer, set_proxied};
use crate::state::metrics::count;
use crate::state::proxy::{
    apply_proxy_rules, has_proxy_rules, is_proxy_alive, proxy_interface, take_from_budget,
    take_from_held_budget,
};
use crate::state::tables::{Maps, endpoint, identity_of};

const OUT: Direction = Direction::Egress;
const IN: Direction = Direction::Ingress;

/// The mark of a packet that has been through the proxy. A pod cannot forge this mark, because the
/// pod's interface clears packet marks.
const FROM_PROXY: u32 = 0x4c42_0005;
/// A flag in the result of [`route_from_pod`]: the packet must be redirected to the proxy.
pub const NEEDS_PROXY: u64 = 1 << 8;
/// Result code for a SYN that needs ordinary service translation instead of L7 load balancing. It
/// was sent towards the proxy only because an earlier proxied connection had the same ports.
const NOT_BALANCED: u64 = 1 << 8;
/// Result code for a packet that the proxy must inspect on its packet socket before its TCP socket
/// may receive the packet.
const HELD: u64 = 1 << 9;
/// A flag for a packet that the proxy has inspected and sent back, and that may now go to the
/// proxy's TCP socket. It is passed in the direction argument of `enter_global`.
const RELEASED: u32 = 1 << 8;
/// Result code for a packet that may go straight to the proxy's socket, without inspection.
const NOT_HELD: u64 = 0;
/// The index of the last byte of a MAC address. For the destination MAC address, this is also the
/// byte's offset in the frame.
const LAST_MAC_BYTE: usize = 5;

/// Holds the socket that accepts all TCP connections of the proxy. The map is not pinned, so each
/// loaded instance of the `to_listener` program has its own.
#[btf_map]
static PROXY_LISTENER: SockMap<1> = SockMap::new();

/// Steers TCP connections in the proxy's network namespace to a single listening socket, whatever
/// their destination address and port.
#[sk_lookup]
pub fn to_listener(ctx: SkLookupContext) -> u32 {
    // The redirect fails for UDP, and the kernel then does its normal socket lookup.
    let _ = PROXY_LISTENER.redirect_sk_lookup(&ctx, 0, 0);
    SK_PASS
}

/// Redirects a packet to the proxy, and sets the packet mark that the proxy reads. If the
/// connection status in [`TailCallArgs`] has `PROXIED`, the packet is addressed to a pod, and the
/// mark is built from the sender's identity. Otherwise a pod has sent the packet, and the caller
/// passes the mark in [`TailCallArgs::peer`].
#[classifier]
pub fn to_proxy(ctx: TcContext) -> i32 {
    let TailCallArgs { peer, status } = TailCallArgs::read(&ctx);
    let outcome = if status.contains(ConntrackStatus::PROXIED) {
        enter(&ctx, mark_towards_pod(peer, status), IN)
    } else {
        enter(&ctx, peer, OUT)
    };
    finish(&ctx, outcome)
}

/// Handles packets at the proxy's interface. A packet without a packet mark was sent by the proxy.
/// A marked packet was redirected here by `to_pod`, and is on its way into the proxy.
#[classifier]
pub fn from_proxy(ctx: TcContext) -> i32 {
    let outcome = match mark(&ctx) {
        0 if ctx.load::<u8>(LAST_MAC_BYTE) == Ok(Proxy::RELEASE_MAC[LAST_MAC_BYTE]) => {
            release(&ctx)
        }
        0 => leave(&ctx),
        mark => enter(&ctx, mark, IN),
    };
    finish(&ctx, outcome)
}

/// Returns the packet mark for a packet that is redirected to the proxy on its way to a pod. The
/// mark tells the proxy either that this is a reply to the pod, or which identity the client has.
#[inline(always)]
pub fn mark_towards_pod(peer: u32, status: ConntrackStatus) -> u32 {
    if status.contains(ConntrackStatus::REPLY) {
        Proxy::EGRESS
    } else {
        Proxy::mark(IN, peer)
    }
}

/// Returns the connection status of an allowed packet at a pod's interface, with [`NEEDS_PROXY`]
/// set if the packet has to go to the proxy. Clears the mark of a packet that comes from the proxy.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn route_from_pod(
    skb: *mut __sk_buff,
    sender: *const Endpoint,
    flow: *const Flow,
    peer: u32,
    status: u32,
) -> u64 {
    const PROXIED: u64 = ConntrackStatus::PROXIED.0 as u64;
    const REPLY: u64 = ConntrackStatus::REPLY.0 as u64;

    let ctx = TcContext::new(skb);
    let mut status = u64::from(status);
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(sender), Some(flow)) = (unsafe { (sender.as_ref(), flow.as_ref()) }) else {
        return status;
    };

    // The proxy has sent this packet on the pod's behalf. Flag a new connection as proxied, so that
    // its replies return to the proxy.
    if mark(&ctx) == FROM_PROXY {
        ctx.set_mark(0);
        if status & (REPLY | PROXIED) == 0 {
            set_proxied(flow, sender.tag().into(), OUT as u32);
        }
        return status | PROXIED;
    }

    if flow.protocol != protocol::TCP {
        // Only for TCP does the `PROXIED` conntrack flag send later packets to the proxy. Ignore it
        // for other protocols, where it may remain from the proxy's earlier use of the same port.
        status &= !PROXIED;
    }

    // Check whether the pod's L7 rules require sending the packet to the proxy. `apply_proxy_rules`
    // takes and returns the conntrack status in bits 8 to 15, so shift it there and back.
    let status = apply_proxy_rules(sender, flow, peer, OUT as u32, status << 8) >> 8;
    // Tell the caller to redirect the packet if its connection is proxied. The multiplication
    // copies the `PROXIED` bit to the `NEEDS_PROXY` bit without a branch.
    status | (status & PROXIED) * (NEEDS_PROXY / PROXIED)
}

/// Returns 1 if a packet of the pod identified by `tag` goes to the proxy for L7 load balancing. If
/// the proxy is not running, new connections get a backend as they do for any other service.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_for_balancer(skb: *mut __sk_buff, flow: *mut Flow, tag: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid, and the caller does
    // not alias them.
    let Some(flow) = (unsafe { flow.as_mut() }) else {
        return 0;
    };

    let is_from_pod = mark(&TcContext::new(skb)) != FROM_PROXY;
    if !is_from_pod
        || flow.protocol != protocol::TCP
        || flow.is_error()
        || Maps.fill_in_ports(flow).is_err()
    {
        return 0;
    }

    u64::from(
        is_with_proxy_global(flow, tag) != 0
            || is_syn(flow) && is_per_request_global(flow, tag) != 0,
    )
}

/// Returns 1 if a packet belongs to an existing connection between the proxy and the pod identified
/// by `tag`. See [`balancing::is_with_proxy`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_with_proxy_global(flow: *const Flow, tag: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    unsafe { flow.as_ref() }
        .is_some_and(|flow| balancing::is_with_proxy(&Maps, flow, tag as u16))
        .into()
}

/// Returns 1 if the proxy is running and the packet's destination service uses L7 load balancing
/// for the pod identified by `tag`.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_per_request_global(flow: *const Flow, tag: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    let service_entry = service(&ServiceKey {
        address: flow.destination,
        port: flow.destination_port,
        protocol: protocol::TCP,
        scope: ServiceKey::INTERNAL,
    });
    // SAFETY: the kernel keeps the entry while the program runs.
    let service_entry = service_entry.map(|service| unsafe { &*service });
    u64::from(
        service_entry
            .is_some_and(|service| is_per_request(service, flow.destination_port, tag as u16))
            && is_proxy_alive(flow),
    )
}

/// Tracks a packet that goes to the proxy for L7 load balancing, so that replies are allowed.
/// Returns 0 on failure. See [`balancing::track`].
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn track_balanced_global(flow: *const Flow, tag: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    unsafe { flow.as_ref() }
        .is_some_and(|flow| balancing::track(&Maps, flow, tag as u16))
        .into()
}

#[inline(always)]
fn set_destination(ctx: &TcContext, mac: [u8; 6]) -> Result<(), Reason> {
    set_host_packet(ctx)?;
    ctx.store(0, &mac, 0).map_err(|_| Reason::WRITE_FAILED)
}

#[inline(always)]
fn enter(ctx: &TcContext, mark: u32, direction: Direction) -> Outcome {
    forward(
        ctx,
        enter_global(ctx.skb.skb, mark, direction as u32),
        direction,
    )
}

/// Delivers a packet to the proxy's TCP socket after the proxy has inspected and returned it. The
/// original packet mark is restored from the source MAC address.
#[inline(always)]
fn release(ctx: &TcContext) -> Outcome {
    let source_mac = ctx
        .load(6)
        .map_err(|_| Reason::INVALID_PACKET)
        .or_drop(IN)?;
    let mark = Proxy::mark_of_mac(source_mac);
    forward(
        ctx,
        enter_global(ctx.skb.skb, mark, IN as u32 | RELEASED),
        IN,
    )
}

/// Redirects a packet to the proxy, continues with ordinary service translation, or drops the
/// packet, according to the result code of [`enter_global`].
#[inline(always)]
fn forward(ctx: &TcContext, prepared: u64, direction: Direction) -> Outcome {
    match prepared {
        NOT_HELD => Ok(redirect_to_pod(proxy_interface())),
        // Send the packet through the veth pair instead of straight to its other end, because only
        // then does the kernel read the rewritten EtherType.
        // SAFETY: the helper takes only integer arguments.
        HELD => Ok(unsafe { bpf_redirect(proxy_interface(), 0) } as i32),
        NOT_BALANCED => tail_call(ctx, Step::PodDnat, OUT),
        reason => Err(Dropped {
            reason: Reason(reason as u8),
            direction,
        }),
    }
}

/// Prepares a packet for redirection to the proxy. Returns 0 for normal delivery, [`HELD`] if the
/// proxy must inspect the packet first, [`NOT_BALANCED`] if the packet needs ordinary service
/// translation instead, or a drop reason.
///
/// `mark` is the packet mark that the proxy will see. With L7 load balancing, its lower 16 bits
/// identify the client pod. `direction` is a [`Direction`], possibly with the [`RELEASED`] flag.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn enter_global(skb: *mut __sk_buff, mark: u32, direction: u32) -> u64 {
    let ctx = TcContext::new(skb);
    let mut flow = Flow::default();
    if let Err(reason) = read_packet(&ctx, &mut flow) {
        return reason.0.into();
    }

    // A SYN may be headed for the proxy only because it reuses the ports of an earlier proxied
    // connection. If the service no longer uses L7 load balancing, clear the connection's `PROXIED`
    // flag and fall back to ordinary service translation.
    if mark & Proxy::BALANCED != 0
        && is_syn(&flow)
        && is_per_request_global(&raw const flow, u32::from(mark as u16)) == 0
    {
        clear_proxied(&raw const flow, u32::from(mark as u16));
        return NOT_BALANCED;
    }

    if !is_proxy_alive(&flow) {
        return Reason::NO_PROXY.0.into();
    }

    // Rate-limit the DNS queries that each pod sends to the proxy.
    let is_query = direction == OUT as u32 && flow.protocol == protocol::UDP;
    if is_query && endpoint(&flow.source).is_some_and(|sender| !take_from_budget(sender, &flow)) {
        return Reason::RATE_LIMITED.0.into();
    }

    // Packets for L7 load balancing have skipped the policy check that normally tracks a
    // connection, so track them here.
    if mark & Proxy::BALANCED != 0 {
        let tag = u32::from(mark as u16);
        if Maps.fill_in_ports(&mut flow).is_err()
            || track_balanced_global(&raw const flow, tag) == 0
        {
            return Reason::CONNECTION_NOT_TRACKED.0.into();
        }
        if is_syn(&flow) {
            set_proxied(&raw const flow, tag, OUT as u32);
        }
    }

    if let Err(reason) = set_destination(&ctx, Proxy::MAC) {
        return reason.0.into();
    }

    match must_hold_global(&raw const flow, mark, direction & RELEASED) {
        NOT_HELD => {
            ctx.set_mark(mark);
            NOT_HELD
        }
        HELD => hold(&ctx, mark).map_or_else(|reason| reason.0.into(), |()| HELD),
        reason => reason,
    }
}

/// Decides whether the proxy must inspect a client's TCP packet before its socket receives the
/// packet. That applies to a SYN, and whenever the peer's security identity differs from the
/// identity that the proxy last accepted for the connection. Returns [`HELD`] if inspection is
/// needed, 0 if not, or a drop reason.
///
/// `is_released` is nonzero if the proxy has already inspected the packet. The peer's identity is
/// then recorded as accepted.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn must_hold_global(flow: *const Flow, mark: u32, is_released: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some((direction, peer))) = (unsafe { flow.as_ref() }, Proxy::read_mark(mark))
    else {
        return 0;
    };

    // The proxy need not inspect a server's replies, which have no identity in their packet mark.
    // Nor does it inspect non-first IP fragments, which cannot be reassembled without the first.
    let is_from_client = peer != identity::UNKNOWN && !flow.is_error();
    if flow.protocol != protocol::TCP || !is_from_client || flow.fragment == Fragment::LATER {
        return 0;
    }

    let pod_address = if direction == IN {
        flow.destination
    } else {
        flow.source
    };
    let Some(pod) = endpoint(&black_box(pod_address)) else {
        return 0;
    };
    let tag = pod.tag().into();

    if is_released != 0 {
        return set_confirmed_peer(flow, tag, direction as u32, peer);
    }

    // The proxy must check an established connection again if the peer's identity has changed. This
    // applies only to pods, because only they have labels that can change.
    let needs_confirmation = || {
        is_allocated(peer)
            && !is_syn(flow)
            && confirmed_peer(flow, tag, direction as u32) != u64::from(peer)
    };
    if !is_whole_syn(flow) && !needs_confirmation() {
        return 0;
    }

    // All clients share the queue of packets that await the proxy's inspection, so clients are
    // rate-limited. Over the limit, a pod's packets are dropped. External SYNs go straight to the
    // proxy's socket, where the kernel answers with SYN cookies if necessary.
    let is_external = direction == IN && !is_allocated(peer);
    let (budget, result_over_limit) = if is_external {
        (ProxyBudget::EXTERNAL_CLIENTS, NOT_HELD)
    } else {
        (
            ProxyBudget::index_of_pod(flow.source),
            Reason::RATE_LIMITED.0.into(),
        )
    };

    if take_from_held_budget(budget, flow) {
        HELD
    } else {
        result_over_limit
    }
}

/// Rewrites the Ethernet header so that the proxy's packet socket receives the packet. The packet
/// mark travels in the source MAC address.
#[inline(always)]
fn hold(ctx: &TcContext, mark: u32) -> Result<(), Reason> {
    let ether_type = black_box(Proxy::HELD_ETHER_TYPE).to_be_bytes();
    ctx.store(6, &Proxy::mac_with_mark(mark), 0)
        .map_err(|_| Reason::WRITE_FAILED)?;
    ctx.store(12, &ether_type, 0)
        .map_err(|_| Reason::WRITE_FAILED)?;

    ctx.set_mark(DELIVERED);
    Ok(())
}

/// Forwards a packet that the proxy has sent. Requests to a local server and replies to a local
/// client are delivered directly. Other packets are injected at the interface of their source pod.
#[inline(always)]
fn leave(ctx: &TcContext) -> Outcome {
    let mut flow = Flow::default();
    if read_packet(ctx, &mut flow).or_drop(OUT)? == Scope::Link {
        return Ok(DROP);
    }

    // A non-first IP fragment has no ports, so look up those of its first fragment. The lookup may
    // fail, because the later fragments of a request overtake the first.
    let has_ports = Maps.fill_in_ports(&mut flow).is_ok();
    let sender = endpoint(&flow.source);
    let receiver = endpoint(&flow.destination);

    // The last byte of the destination MAC address tells whether the proxy acts for a server
    // (ingress) or for a client (egress).
    if ctx.load::<u8>(LAST_MAC_BYTE) == Ok(Proxy::INGRESS_MAC[LAST_MAC_BYTE]) {
        // The proxy is handling the ingress traffic of a local server pod. Deliver the packet to
        // that pod, unless it is a reply that the proxy sends to a client from the pod's address.
        if !sender.is_some_and(|server| {
            is_reply_at(&raw const flow, server.tag().into(), OUT as u32) != 0
        }) {
            return to_server(ctx, &mut flow, receiver);
        }
    } else if let Some(client) = receiver
        && has_ports
        && is_reply_at(&raw const flow, client.tag().into(), IN as u32) != 0
    {
        // The proxy is replying to a local client. Deliver the reply, after reverse NAT if needed.
        let peer = identity_of(&flow.source);
        let status = check_endpoint(ctx, client, IN, &mut flow, peer).or_drop(IN)?;
        if status.contains(ConntrackStatus::TRANSLATED) {
            TailCallArgs {
                peer,
                status: ConntrackStatus(status.0 & !ConntrackStatus::PROXIED.0),
            }
            .write(ctx);
            return tail_call(ctx, Step::PodReply, IN);
        }
        count(Reason::FORWARDED, IN, ctx.len());
        return deliver(ctx, &flow, client).or_drop(IN);
    }

    // Inject the proxy's remaining packets at the interface of the pod whose source IP they carry,
    // so that the pod's egress policy applies.
    let Some(sender) = sender else {
        return Err(Dropped {
            reason: Reason::INVALID_SOURCE,
            direction: OUT,
        });
    };

    set_destination(ctx, sender.host_mac).or_drop(OUT)?;
    ctx.set_mark(FROM_PROXY);
    // SAFETY: the helper takes only integer arguments.
    Ok(unsafe { bpf_redirect(sender.interface, BPF_F_INGRESS.into()) } as i32)
}

/// Returns 1 if a packet is a reply on a tracked connection of the pod identified by `tag`.
/// `direction` is the packet's [`Direction`] as that pod sees it.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_reply_at(flow: *const Flow, tag: u32, direction: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let direction = if direction == IN as u32 { IN } else { OUT };
    Maps.has_connection(
        &flow.replied_connection(direction, tag as u16),
        to_nanoseconds(flow.time),
    )
    .into()
}

/// Delivers a packet of the proxy's upstream connection to a pod. Policy was already enforced on
/// the client's packets.
#[inline(always)]
fn to_server(ctx: &TcContext, flow: &mut Flow, server: Option<&Endpoint>) -> Outcome {
    const IS_INGRESS: u32 = 1;

    let Some(server) = server.filter(|_| flow.protocol == protocol::TCP) else {
        return Err(Dropped {
            reason: Reason::UNKNOWN_TARGET,
            direction: IN,
        });
    };

    let client = identity_of(&flow.source);

    // The server's ingress policy was checked before the proxy. That check cannot always be
    // repeated, because the client's identity may have been only in the tunnel header. So use the
    // node's identity, which is always allowed. The exception is a SYN to a pod without L7 rules:
    // unless the pod is calling itself, its policy must allow the source address.
    let is_hairpin = flow.source == hairpin_address(&flow.source);
    let peer = if has_proxy_rules(server, IN as u32) || !is_syn(flow) || is_hairpin {
        identity::HOST
    } else {
        client
    };

    // Add the proxy's connection to the server pod's conntrack entries, and flag it so that the
    // pod's replies are redirected to the proxy.
    let status = to_status(check_endpoint_global(server, IS_INGRESS, flow, peer)).or_drop(IN)?;
    if !status.contains(ConntrackStatus::PROXIED) {
        set_proxied(flow, server.tag().into(), IN as u32);
    }

    let action = deliver(ctx, flow, server).or_drop(IN)?;
    count(Reason::FORWARDED, IN, ctx.len());
    trace(
        ctx,
        flow,
        TracePoint::ToEndpoint,
        IN,
        (client, server.identity),
        status,
    );
    Ok(action)
}
