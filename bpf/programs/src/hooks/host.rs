//! The host firewall. Its programs are attached to the uplinks, the tunnel interface and the pod
//! interfaces, but only while a host policy selects the node.
//!
//! ```text
//! from_uplink, from_overlay, from_pod ─► to_host ─► network stack ─► from_host ─► to_uplink, to_overlay, to_pod
//! ```
//!
//! The programs see what sockets see: service addresses are already translated, and packets that go
//! directly to pods never arrive here.

use core::hint::black_box;

use aya_ebpf::{
    bindings::{__sk_buff, BPF_F_NO_PREALLOC, bpf_sock_tuple},
    btf_maps::HashMap,
    helpers::{bpf_sk_release, bpf_skc_lookup_tcp},
    macros::{btf_map, classifier},
    programs::TcContext,
};
use landbridge_bpf_maps::{
    Direction, EXEMPTIONS_LEN, Endpoint, Exemption, IpcacheEntry, NodeAddress, NodeNumber,
    PolicySet, Reason, identity,
};
use landbridge_bpf_verdict::{
    Connections as _, ConntrackStatus, Flow, Fragments as _, Ipcache as _, Scope,
    conntrack::{is_syn, to_nanoseconds},
    host::{always_passes, is_exempt, takes_tunnel},
    identity::is_allocated,
    packet::protocol,
};

use crate::config::{is_direct, is_in_node_port_range, overlay_interface, overlay_port};
use crate::packet::frame::{
    OrDrop, PASS, arrival_interface, belongs_to_vlan, finish, interface, read_packet,
};
use crate::packet::policy::check_host;
use crate::packet::routing::is_forwarded;
use crate::packet::tunnel::tunnel_identity;
use crate::state::aliases::translating_node;
use crate::state::tables::{
    Maps, encrypted, endpoint, has_tunnel, identity_of, local_identity, sender_entry,
};

const IN: Direction = Direction::Ingress;
const OUT: Direction = Direction::Egress;
/// The [endpoint tag](Endpoint::tag) that identifies the node's own connections in the connection
/// table.
const TAG: u16 = Endpoint::HOST_INTERFACE as u16;

#[btf_map]
static EXEMPTIONS: HashMap<
    Exemption,
    u8,
    { EXEMPTIONS_LEN as usize },
    { BPF_F_NO_PREALLOC as usize },
> = HashMap::new();

/// Applies the host firewall to packets that enter the node's network stack.
#[classifier]
pub fn to_host(ctx: TcContext) -> i32 {
    enforce(&ctx, IN)
}

/// Applies the host firewall to packets that leave the node's network stack.
#[classifier]
pub fn from_host(ctx: TcContext) -> i32 {
    enforce(&ctx, OUT)
}

/// Applies the host firewall to a packet and returns the tc action. Connections are tracked even if
/// the verdict is not enforced, as in audit mode.
#[inline(always)]
fn enforce(ctx: &TcContext, direction: Direction) -> i32 {
    let Some(host) = endpoint(&black_box(Endpoint::HOST_KEY)) else {
        return PASS;
    };

    let checked = check(ctx, host, direction);
    let rules = if direction == IN {
        host.ingress
    } else {
        host.egress
    };
    let is_forwarded = direction == OUT && arrival_interface(ctx) != 0;
    if rules == PolicySet::NOT_ENFORCED || host.flags & Endpoint::AUDIT != 0 || is_forwarded {
        return PASS;
    }

    finish(ctx, checked.map(|()| PASS).or_drop(direction))
}

/// Tracks a packet to or from the node, and checks it against the host policy.
#[inline(always)]
fn check(ctx: &TcContext, host: &Endpoint, direction: Direction) -> Result<(), Reason> {
    if !is_ip(ctx) {
        return Ok(());
    }

    let mut flow = Flow::default();
    match read_packet(ctx, &mut flow) {
        Ok(Scope::Link) => return Ok(()),
        // Continue with unknown transport protocols such as VRRP, because policy rules without
        // ports apply to them too.
        Ok(Scope::Network) | Err(Reason::UNKNOWN_TRANSPORT) => {}
        Err(reason) => return Err(reason),
    }

    // Look up the peer's identity. The result is 0 if the host firewall does not apply, and
    // otherwise holds the identity in its low 32 bits, possibly with the `UNRESTRICTED` flag.
    let identity_and_flag = if direction == IN {
        sender_global(ctx.skb.skb, &flow)
    } else {
        receiver_global(ctx.skb.skb, &flow)
    };
    if identity_and_flag == 0 {
        return Ok(());
    }

    Maps.fill_in_ports(&mut flow)?;
    let has_no_rules = (identity_and_flag & UNRESTRICTED) != 0;
    let peer = identity_and_flag as u32;
    let is_ingress = u32::from(direction == IN);
    let exemption = exemption_global(&flow, is_ingress, peer);

    // Skip the host firewall and connection tracking for traffic that the node always needs, such
    // as DHCP, and for replies on connections that predate the host policy.
    if exemption == ALWAYS || is_older_reply(ctx, &flow, is_ingress) {
        Maps.remember_ports(&flow);
        return Ok(());
    }

    if has_no_rules || exemption == EXEMPT {
        // Track the connection without enforcing rules. A full connection table is not an error:
        // the untracked replies are then handled like those of a connection that was opened before
        // the host policy existed.
        let unrestricted_host = black_box(Endpoint {
            interface: Endpoint::HOST_INTERFACE,
            ..Endpoint::default()
        });
        let _ = check_host(ctx, &unrestricted_host, direction, &mut flow, peer);
        return Ok(());
    }

    check_host(ctx, host, direction, &mut flow, peer)
}

/// Whether the network stack will process a packet as IP on this interface. This is false for a
/// packet of a VLAN, which belongs to the VLAN's own interface.
#[inline(always)]
fn is_ip(ctx: &TcContext) -> bool {
    const IPV4: u16 = 0x0800;
    const IPV6: u16 = 0x86dd;
    const VLAN: u16 = 0x8100;
    const SERVICE_VLAN: u16 = 0x88a8;

    // SAFETY: the kernel passes a valid context.
    let ether_type = unsafe { (*ctx.skb.skb).protocol };

    // Treat a packet with a nested VLAN tag as IP, so that the IP parser rejects it. It could
    // otherwise bypass the firewall, because the network stack strips a tag that names no VLAN and
    // accepts the packet.
    !belongs_to_vlan(ctx)
        && matches!(
            u16::from_be(ether_type as u16),
            IPV4 | IPV6 | VLAN | SERVICE_VLAN
        )
}

/// Returns the security identity of an incoming packet's sender, or 0 if the node only forwards the
/// packet.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn sender_global(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    let ctx = &TcContext::new(skb);
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    // The host firewall ignores forwarded packets. Recognize them with a route lookup, because only
    // the kernel knows all addresses that it accepts, such as broadcast and link-local addresses.
    // Skip the lookup for 0.0.0.0/8, multicast and the broadcast address, which match the default
    // route but are never forwarded. The rest of 240.0.0.0/4 holds the aliases of peers.
    let is_never_forwarded = matches!(
        flow.destination.ipv4(),
        Some([0 | 224..=239, ..] | [255, 255, 255, 255])
    );
    let receiver = identity_of(&black_box(flow.destination));
    if receiver != identity::HOST && !is_never_forwarded && is_forwarded(ctx, flow) {
        return 0;
    }

    // Determine the sender's security identity. If the packet comes from the tunnel or a pod, an
    // earlier BPF program on that interface has already rejected spoofed source addresses.
    let peer = if interface(ctx) == overlay_interface() {
        tunnel_identity(ctx).map_or(identity::WORLD, |claimed| {
            local_identity(&flow.source, claimed)
        })
    } else {
        match sender_entry(&flow.source) {
            // An incoming packet whose source is one of this node's own addresses may be spoofed,
            // so treat it as external traffic.
            IpcacheEntry {
                identity: identity::HOST,
                ..
            } => identity::WORLD,
            // Pods of other nodes must use the tunnel, so a packet that bypasses it counts as
            // external traffic.
            IpcacheEntry { identity, node } if is_allocated(identity) && has_tunnel(node) => {
                identity::WORLD
            }
            IpcacheEntry { identity, .. } => identity,
        }
    };
    peer.into()
}

/// Flag of [`receiver_global`]: the connection is tracked, but egress rules do not apply.
const UNRESTRICTED: u64 = 1 << 32;

/// Returns the security identity of an outgoing packet's receiver, with the [`UNRESTRICTED`] flag
/// if egress rules do not apply. Returns 0 if the node only forwards the packet and will not be the
/// destination of its replies.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn receiver_global(skb: *mut __sk_buff, flow: *const Flow) -> u64 {
    let ctx = &TcContext::new(skb);
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    // Ignore forwarded packets unless firewall rules have masqueraded them, as Docker does for its
    // containers. Replies to masqueraded packets are addressed to the node, so they need tracking.
    let is_forwarded = arrival_interface(ctx) != 0;
    if is_forwarded
        && (is_in_node_port_range(flow.source_port)
            || sender_entry(&flow.source).identity != identity::HOST)
    {
        return 0;
    }

    // The node may always reach its own pods, because kubelet probes come from there.
    let is_unrestricted = is_forwarded || endpoint(&black_box(flow.destination)).is_some();
    u64::from(sender_entry(&flow.destination).identity)
        | if is_unrestricted { UNRESTRICTED } else { 0 }
}

/// The packet is for a port that no host policy can close. Its connection is still tracked.
const EXEMPT: u64 = 1;
/// The packet is essential traffic, such as DHCP, and passes the host firewall without tracking.
const ALWAYS: u64 = 2;

/// Checks whether a packet bypasses the host policy. Returns [`ALWAYS`] for [essential
/// traffic](always_passes), [`EXEMPT`] for an [exempt port](is_exempt), and 0 otherwise.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn exemption_global(flow: *const Flow, is_ingress: u32, peer: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    let direction = if is_ingress != 0 { IN } else { OUT };
    if always_passes(flow, direction, peer, overlay_port()) {
        return ALWAYS;
    }
    // SAFETY: the lookup only tests whether the key exists, and never reads the map value.
    is_exempt(flow, direction, peer, |key| {
        unsafe { EXEMPTIONS.get(key) }.is_some()
    })
    .into()
}

/// Whether a packet is the reply of a TCP connection that is older than the first host policy, and therefore not tracked.
///
/// The node's sockets show which side opened the connection: only a server listens on its port.
#[inline(always)]
fn is_older_reply(ctx: &TcContext, flow: &Flow, is_ingress: u32) -> bool {
    if flow.protocol != protocol::TCP || is_syn(flow) || is_tracked_global(flow, is_ingress) != 0 {
        return false;
    }

    let is_server = has_socket_global(ctx.skb.skb, flow, is_ingress, 0) != 0;
    if is_ingress == 0 {
        is_server
    } else {
        !is_server && has_socket_global(ctx.skb.skb, flow, 1, 0xffff) != 0
    }
}

/// Returns 1 if a packet belongs to a tracked connection of the node, in either direction.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn is_tracked_global(flow: *const Flow, is_ingress: u32) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };
    let direction = if is_ingress != 0 { IN } else { OUT };
    let now = to_nanoseconds(flow.time);
    u64::from(
        Maps.has_connection(&flow.connection(direction, TAG), now)
            || Maps.has_connection(&flow.replied_connection(direction, TAG), now),
    )
}

/// Returns 1 if the node has a TCP socket for a packet, and 0 otherwise. A `peer_port_mask` of 0
/// clears the peer's port in the lookup, so that only listening sockets match.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn has_socket_global(
    skb: *mut __sk_buff,
    flow: *const Flow,
    is_ingress: u32,
    peer_port_mask: u32,
) -> u64 {
    const CURRENT_NAMESPACE: u64 = u64::MAX;

    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let Some(flow) = (unsafe { flow.as_ref() }) else {
        return 0;
    };

    // The socket lookup expects the peer as the source, whichever way the packet travels.
    let source = (&flow.source, flow.source_port);
    let destination = (&flow.destination, flow.destination_port);
    let ((peer, peer_port), (local_address, port)) = if is_ingress != 0 {
        (source, destination)
    } else {
        (destination, source)
    };
    let peer_port = u16::from_ne_bytes(peer_port) & (peer_port_mask as u16);
    let port = u16::from_ne_bytes(port);

    // SAFETY: the lookup tuple contains only integers, and is large enough for IPv4 and IPv6. The
    // socket reference that the lookup returns is released.
    unsafe {
        let mut tuple: bpf_sock_tuple = core::mem::zeroed();
        let tuple_union = &mut tuple.__bindgen_anon_1;
        let size = if flow.version == 4 {
            let ipv4 = &mut tuple_union.ipv4;
            ipv4.saddr = peer.words()[3];
            ipv4.sport = peer_port;
            ipv4.daddr = local_address.words()[3];
            ipv4.dport = port;
            size_of_val(ipv4)
        } else {
            let ipv6 = &mut tuple_union.ipv6;
            ipv6.saddr = peer.words();
            ipv6.sport = peer_port;
            ipv6.daddr = local_address.words();
            ipv6.dport = port;
            size_of_val(ipv6)
        };

        let socket = bpf_skc_lookup_tcp(skb.cast(), &mut tuple, size as u32, CURRENT_NAMESPACE, 0);
        if socket.is_null() {
            return 0;
        }
        bpf_sk_release(socket.cast());
    }
    1
}

/// Returns the destination node if a pod's packet to that node's [underlay address](takes_tunnel)
/// must be tunnelled instead of masqueraded. This is needed if the node has a host firewall policy,
/// if traffic to the node is encrypted, or if the node translates the pod's address to an alias.
#[inline(always)]
pub fn protected_node(flow: &Flow, sender: &Endpoint, status: ConntrackStatus) -> NodeNumber {
    NodeNumber(protected_node_global(flow, sender, status.0.into()) as u32)
}

/// Implements [`protected_node`] as a global BPF function. Returns the ID of the node to which a
/// pod's packet must be tunnelled, or [`NodeNumber::NONE`] if the packet needs no tunnel.
#[unsafe(no_mangle)]
#[inline(never)]
pub extern "C" fn protected_node_global(
    flow: *const Flow,
    sender: *const Endpoint,
    status: u32,
) -> u64 {
    // SAFETY: the verifier guarantees that pointer arguments are null or valid.
    let (Some(flow), Some(sender)) = (unsafe { flow.as_ref() }, unsafe { sender.as_ref() }) else {
        return 0;
    };

    // Pods must not reach a node at its tunnel address, which their policies do not name. The
    // network stack answers such a packet with an ICMP error.
    if flow.destination.is_tunnel_address() {
        return 0;
    }

    let tunnel_only_node =
        encrypted(&flow.destination).or_else(|| translating_node(&flow.destination));
    if ConntrackStatus(status as u8).contains(ConntrackStatus::REPLY) {
        // A host firewall does not need a tunnel for replies. They keep the pod's source address,
        // so the firewall can identify the pod without a tunnel header.
        return tunnel_only_node.unwrap_or_default().0.into();
    }

    // Encryption and aliases require tunnelling the same packets as a host firewall policy does. To
    // share that check, treat their destination node as if it had such a policy.
    let node = match tunnel_only_node {
        Some(node) => Some(NodeAddress {
            node,
            has_policy: 1,
        }),
        None if is_direct() => None,
        None => Maps.node_address(&flow.destination),
    };
    let node = node.filter(|node| takes_tunnel(&Maps, flow, sender.tag(), *node));
    node.map_or(NodeNumber::NONE, |node| node.node).0.into()
}
