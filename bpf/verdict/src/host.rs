//! Host firewall: which node traffic is exempt from all rules, and how pods reach a protected node.
//!
//! Without the exempt traffic, a node could not learn that a faulty policy was deleted.

use landbridge_bpf_maps::{
    BORDER_PORT, Direction, Exemption, KEY_CHECK_PORT, NodeAddress, WIREGUARD_PORT, identity,
};

use crate::conntrack::is_syn;
use crate::masquerade::{MasqueradeMappings, forget_mapping, has_mapping};
use crate::packet::{Flow, protocol};

/// The IP protocol number of IGMP, which manages multicast group membership (RFC 3376).
const IGMP: u8 = 2;

/// Whether a packet bypasses the host firewall and connection tracking. `peer` is the identity of
/// the other side. The following traffic always passes:
///
/// - ICMP errors, which path MTU discovery needs. The kernel validates them against its sockets.
/// - Tunnel packets, ICMP health probes and encryption key checks between nodes.
/// - WireGuard and the forwarder, with any address because of NAT. Both answer only known peers.
/// - DHCP (RFC 2131, RFC 8415) and IGMP, or the node would lose its address.
#[inline(always)]
pub fn always_passes(flow: &Flow, direction: Direction, peer: u32, tunnel_port: u32) -> bool {
    let ports = [flow.source_port, flow.destination_port].map(u16::from_be_bytes);
    let is_node = peer == identity::REMOTE_NODE;
    match flow.policy_protocol {
        protocol::ICMP | protocol::ICMP6 => is_node || flow.is_error(),
        protocol::UDP
            if is_node && (u32::from(ports[1]) == tunnel_port || ports[1] == KEY_CHECK_PORT) =>
        {
            true
        }
        protocol::UDP if matches!(direction, Direction::Ingress) => {
            matches!(
                ports,
                [67, 68] | [547, 546] | [_, WIREGUARD_PORT | BORDER_PORT]
            )
        }
        protocol::UDP => matches!(
            ports,
            [68, 67] | [546, 547] | [WIREGUARD_PORT | BORDER_PORT, _]
        ),
        other => other == IGMP,
    }
}

/// Whether a packet goes to a port that the host firewall never blocks. `contains` looks up a key in
/// the `EXEMPTIONS` map.
#[inline(always)]
pub fn is_exempt(
    flow: &Flow,
    direction: Direction,
    peer: u32,
    contains: impl Fn(&Exemption) -> bool,
) -> bool {
    let port = u16::from_be_bytes(flow.destination_port);
    matches!(flow.policy_protocol, protocol::TCP | protocol::UDP)
        && (peer == identity::REMOTE_NODE && contains(&Exemption::between_nodes(port))
            || matches!(direction, Direction::Egress)
                && (contains(&Exemption::to(flow.destination, port))
                    || contains(&Exemption::to_any(port))))
}

/// Whether a pod's packet to the underlay address of a node is tunnelled. Otherwise the packet is
/// masqueraded, and appears to come from the pod's node.
///
/// A TCP connection keeps its path when the first host policy is added or the last is removed,
/// because its source address must not change.
#[inline(always)]
pub fn takes_tunnel<T: MasqueradeMappings>(
    tables: &T,
    flow: &Flow,
    endpoint_tag: u16,
    node: NodeAddress,
) -> bool {
    if flow.protocol == protocol::TCP && !is_syn(flow) {
        return !has_mapping(tables, flow);
    }
    if node.has_policy != 0 {
        // Delete any masquerade mapping left by an earlier connection with the same ports.
        forget_mapping(tables, &flow.connection(Direction::Egress, endpoint_tag));
    }
    node.has_policy != 0
}

#[cfg(test)]
mod tests {
    use landbridge_bpf_maps::{MasqueradeEntry, NodeNumber};

    use super::*;
    use crate::masquerade::store_mapping;
    use crate::packet::{IcmpKind, tcp};
    use crate::tables::{Tables, v4};
    use Direction::{Egress, Ingress};
    use identity::{REMOTE_NODE, WORLD};

    fn flow(protocol: u8, source_port: u16, destination_port: u16) -> Flow {
        let (source, destination) = (v4([10, 1, 1, 3]), v4([172, 30, 1, 2]));
        let [source_port, destination_port] = [source_port, destination_port].map(u16::to_be_bytes);
        let flow = Flow {
            source,
            origin: source,
            destination,
            ..Flow::default()
        };
        Flow {
            source_port,
            destination_port,
            protocol,
            policy_protocol: protocol,
            ..flow
        }
    }

    #[test]
    fn tunnels_probes_errors_and_dhcp_always_pass() {
        let error = Flow {
            icmp_kind: IcmpKind::ERROR,
            ..flow(protocol::ICMP, 0, 0)
        };
        for (flow, direction, peer, passes) in [
            (
                flow(protocol::UDP, 50_000, 8472),
                Ingress,
                REMOTE_NODE,
                true,
            ),
            (flow(protocol::UDP, 50_000, 8472), Egress, WORLD, false),
            (
                flow(protocol::UDP, 40_001, BORDER_PORT),
                Ingress,
                WORLD,
                true,
            ),
            (
                flow(protocol::UDP, BORDER_PORT, 40_001),
                Egress,
                WORLD,
                true,
            ),
            (flow(protocol::UDP, BORDER_PORT, 53), Ingress, WORLD, false),
            (
                flow(protocol::TCP, 50_000, 8472),
                Ingress,
                REMOTE_NODE,
                false,
            ),
            (flow(protocol::ICMP, 1, 1), Ingress, REMOTE_NODE, true),
            (flow(protocol::ICMP, 1, 1), Ingress, WORLD, false),
            (error, Ingress, WORLD, true),
            (flow(protocol::UDP, 67, 68), Ingress, WORLD, true),
            (flow(protocol::UDP, 546, 547), Egress, WORLD, true),
            (flow(protocol::UDP, 68, 67), Ingress, WORLD, false),
            (flow(protocol::UDP, 67, 53), Ingress, WORLD, false),
        ] {
            assert_eq!(
                always_passes(&flow, direction, peer, 8472),
                passes,
                "{flow:?} {direction:?} {peer}"
            );
        }
    }

    #[test]
    fn an_exemption_opens_only_its_port_for_its_peers() {
        let all = [
            Exemption::between_nodes(2379),
            Exemption::to(v4([172, 30, 1, 2]), 443),
            Exemption::to_any(53),
        ];
        let is_open = |port, direction, peer| {
            is_exempt(&flow(protocol::TCP, 2379, port), direction, peer, |key| {
                all.contains(key)
            })
        };
        assert!(is_open(2379, Ingress, REMOTE_NODE) && is_open(2379, Egress, REMOTE_NODE));
        assert!(is_open(443, Egress, WORLD) && is_open(53, Egress, WORLD));
        assert!(!is_open(2379, Ingress, WORLD) && !is_open(2379, Egress, WORLD));
        assert!(!is_open(443, Ingress, WORLD) && !is_open(53, Ingress, WORLD));
        assert!(
            !is_open(22, Ingress, REMOTE_NODE),
            "the source port does not count"
        );
    }

    #[test]
    fn a_tcp_connection_keeps_its_way_and_a_new_one_follows_the_policy() {
        let tables = Tables::default();
        let takes = |tcp_flags, has_policy| {
            let flow = Flow {
                tcp_flags,
                ..flow(protocol::TCP, 40_000, 9100)
            };
            takes_tunnel(
                &tables,
                &flow,
                7,
                NodeAddress {
                    node: NodeNumber(1),
                    has_policy,
                },
            )
        };
        assert!(!takes(tcp::SYN, 0));
        let source = MasqueradeEntry {
            address: v4([172, 30, 1, 1]),
            port: [40, 0],
            endpoint_tag: 7,
        };
        store_mapping(&tables, &flow(protocol::TCP, 40_000, 9100), &source);
        assert!(!takes(tcp::ACK, 1), "it was masqueraded");
        assert!(
            takes(tcp::SYN, 1) && takes(tcp::ACK, 1),
            "the same ports again"
        );
        assert!(takes(tcp::ACK, 0), "the policy is gone");
    }
}
