//! Direct server return: the node of the backend replies to the client, with the address of the service.
//!
//! ```text
//!  client ─► first node ═ tunnel ═► node of the backend ─► pod
//!     ▲      selects the backend    translates              │
//!     └──────────────────────────── translates back ◄───────┘
//! ```
//!
//! The first node does not change the packet. It names the backend in the two MAC addresses inside of the tunnel, which nothing
//! else uses, and sets the VNI to [`identity::DSR`]:
//!
//! ```text
//!  02 A A A A A   D A A A P P      A: the last eight bytes of the address, P: the port, D: 02 + 4 × detours
//! ```
//!
//! - Each packet has all that the second node needs. So any first node may forward any packet of a connection.
//! - A packet needs no more room than in any tunnel.
//! - The last eight bytes of an address are enough, because the pods of a node share the first eight with their gateway.
//! - Only the tunnels of known nodes count. Nothing that a client can put into its own packet has a meaning.
//!
//! # Connections that a router moves
//!
//! A node that gets the middle of a TCP connection selects the backend by consistent hashing. That is the
//! wrong one if the connection's own backend has been drained since, or if a better one has been added.
//! The node of the selected backend notices that, because it has no NAT entry. It passes the packet on to
//! the [second choice](landbridge_bpf_maps::ServiceKey::SECOND_CHOICE): the best backend on another node,
//! as if nothing were drained (Olteanu and others, "Stateless Datacenter Load-balancing with Beamer", NSDI
//! 2018, call this daisy chaining).
//!
//! When a whole cluster returns from a drain, both choices may be in that cluster. So the node of the
//! second choice passes an unknown packet on to the best backend in another cluster, the
//! [third choice](landbridge_bpf_maps::ServiceKey::THIRD_CHOICE).

use landbridge_bpf_maps::{Address, IpcacheEntry, NodeNumber, ServiceFlow, identity};

use crate::packet::{Flow, protocol, tcp};

/// The first byte of a MAC address that is neither multicast nor assigned by a vendor.
const LOCAL_MAC: u8 = 2;
/// The position of the number of detours in the first byte of the second MAC address.
const DETOURS_SHIFT: u8 = 2;

/// How often a packet may be passed on. The last detour returns it to the first choice, whose
/// backend still has the connection if the node has merely lost the NAT entry.
pub const MAX_DETOURS: u8 = 3;

/// Whether a packet belongs to a TCP connection that has been opened earlier, or is an ICMP error
/// about one.
#[inline(always)]
#[must_use]
pub const fn continues_connection(flow: &Flow) -> bool {
    flow.protocol == protocol::TCP && flow.tcp_flags & tcp::SYN == 0
}

/// Returns how often a packet with these MAC addresses has been passed on.
#[inline(always)]
#[must_use]
pub const fn detours(macs: [u32; 3]) -> u8 {
    macs[1].to_ne_bytes()[2] >> DETOURS_SHIFT
}

/// Adds the number of detours to the MAC addresses from [`encode`].
#[inline(always)]
#[must_use]
pub const fn with_detours([first, middle, last]: [u32; 3], detours: u8) -> [u32; 3] {
    let count = u32::from_ne_bytes([0, 0, detours << DETOURS_SHIFT, 0]);
    [first, middle | count, last]
}

/// Whether a client is external to all clusters. Only external clients get direct server return,
/// because clients in the mesh use tunnels and have identities.
#[inline(always)]
#[must_use]
pub fn is_outsider(client: IpcacheEntry) -> bool {
    client.node == NodeNumber::NONE
        && (client.identity == identity::WORLD || client.identity >= identity::FIRST_LOCAL)
}

/// Encodes a backend's address and port as the two MAC addresses (12 bytes) of a tunnelled frame.
#[inline(always)]
#[must_use]
#[expect(
    clippy::many_single_char_names,
    reason = "they are the bytes, in their order"
)]
pub const fn encode(backend: &ServiceFlow) -> [u32; 3] {
    let [_, _, high, low] = backend.address.words();
    let [a, b, c, d] = high.to_ne_bytes();
    let [e, f, g, h] = low.to_ne_bytes();
    let [i, j] = backend.port;
    [
        u32::from_ne_bytes([LOCAL_MAC, a, b, c]),
        u32::from_ne_bytes([d, e, LOCAL_MAC, f]),
        u32::from_ne_bytes([g, h, i, j]),
    ]
}

/// Decodes the backend address and port that [`encode`] has stored in a frame's MAC addresses. The
/// first eight bytes of the address come from `gateway`, the gateway address of this node's pods in
/// the packet's IP version.
#[inline(always)]
#[must_use]
#[expect(
    clippy::many_single_char_names,
    reason = "they are the bytes, in their order"
)]
pub const fn decode(macs: [u32; 3], gateway: &Address) -> (Address, [u8; 2]) {
    let [_, a, b, c] = macs[0].to_ne_bytes();
    let [d, e, _, f] = macs[1].to_ne_bytes();
    let [g, h, i, j] = macs[2].to_ne_bytes();
    let [first, second, ..] = gateway.words();
    let words = [
        first,
        second,
        u32::from_ne_bytes([a, b, c, d]),
        u32::from_ne_bytes([e, f, g, h]),
    ];
    (Address::from_words(words), [i, j])
}

/// Clamps a TCP maximum segment size (MSS) option to fit `mtu`. Returns `None` if `option` is not an
/// MSS option or already fits.
///
/// With direct routing, pods use the full network MTU, but requests for direct server return are
/// tunnelled. Path MTU discovery is not enough, because many firewalls drop ICMP errors.
#[inline(always)]
#[must_use]
pub fn clamp_segment_size(option: u32, mtu: u32, version: u8) -> Option<u32> {
    const TCP_LEN: u32 = 20;

    // The MSS option has kind 2 and length 4.
    let [2, 4, high, low] = option.to_ne_bytes() else {
        return None;
    };
    let ip_len = if version == 4 { 20 } else { 40 };
    let max_segment_size = u16::try_from(mtu.checked_sub(ip_len + TCP_LEN)?).ok()?;
    let [a, b] = max_segment_size.to_be_bytes();
    (u16::from_be_bytes([high, low]) > max_segment_size).then_some(u32::from_ne_bytes([2, 4, a, b]))
}

#[cfg(test)]
mod tests {
    use core::net::IpAddr;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_backend_is_found_again(address: IpAddr, port: [u8; 2]) {
            let address = Address::from(address);
            let [first, second, third, _] = address.words();
            let gateway = Address::from_words([first, second, if address.is_ipv4() { third } else { 0 }, 1]);
            let macs = encode(&ServiceFlow { address, port, ..ServiceFlow::default() });
            prop_assert_eq!(decode(macs, &gateway), (address, port));
            // VXLAN drops frames from a multicast address, or learns nothing about them.
            prop_assert_eq!([macs[0].to_ne_bytes()[0], macs[1].to_ne_bytes()[2]], [LOCAL_MAC; 2]);
        }
    }

    #[test]
    fn only_clients_outside_of_all_clusters_get_direct_replies() {
        let is = |identity, node| {
            is_outsider(IpcacheEntry {
                identity,
                node: NodeNumber(node),
            })
        };
        assert!(is(identity::WORLD, 0) && is(identity::FIRST_LOCAL + 3, 0));
        assert!(
            !is(identity::HOST, 0)
                && !is(identity::REMOTE_NODE, 0)
                && !is(70_000, 0)
                && !is(70_000, 1)
        );
    }

    #[test]
    fn only_large_segments_are_clamped() {
        let option =
            |size: u16| u32::from_ne_bytes([2, 4, size.to_be_bytes()[0], size.to_be_bytes()[1]]);
        assert_eq!(
            clamp_segment_size(option(1460), 1450, 4),
            Some(option(1410))
        );
        assert_eq!(
            clamp_segment_size(option(1440), 1450, 6),
            Some(option(1390))
        );
        assert_eq!(clamp_segment_size(option(1410), 1450, 4), None);
        assert_eq!(
            clamp_segment_size(u32::from_ne_bytes([1, 1, 8, 10]), 1450, 4),
            None
        );
        assert_eq!(clamp_segment_size(option(1460), 0, 4), None);
    }
}
