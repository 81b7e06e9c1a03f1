//! The routes that this agent needs in the kernel.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_agent_mesh::{Encryption, MeshNode, PathMtus};
use landbridge_kvstore_schema::IpPrefix;

use crate::host::node_network::NodeNetwork;
use crate::host::node_network::Routing;
use crate::host::pod_cidr::PodCidr;
use crate::host::routes::{AttachedNetwork, Route, RouteTable};

/// The smallest MTU that IPv6 allows, in bytes (RFC 8200, section 5).
const MIN_IPV6_MTU: u32 = 1280;

/// The remote nodes, and the settings that determine the routes to their pods.
#[derive(Clone, Copy)]
pub(super) struct RemoteNodes<'a> {
    pub(super) nodes: &'a [Arc<MeshNode>],
    /// The ranges whose addresses are unreachable, unless they have a route to a node.
    pub(super) unroutable: &'a [IpPrefix],
    pub(super) mtus: &'a PathMtus,
    pub(super) encryption: &'a Encryption,
    /// The networks in which nodes get a route without a tunnel. Empty without `--direct-node-routes`.
    pub(super) attached_networks: &'a [AttachedNetwork],
}

/// Computes the kernel routes that the agent needs: a route to each local pod, and to the pod CIDRs
/// of remote nodes that are reached through a tunnel or as a next hop. The rest of the local pod CIDR is
/// unreachable, so that a packet to a deleted pod does not loop back to the network that sent it.
///
/// The load balancer IPs that this node announces are routed to the overlay interface, because the
/// kernel answers ARP requests only for addresses behind another interface. The datapath handles
/// service traffic to these IPs before routing, and the overlay drops any other traffic to them.
///
/// `pods` yields the IP and the host interface index of each pod. `remote_nodes` and `announced`
/// are `None` while they are unknown, in which case their routes are kept from `current`.
pub(super) fn desired_routes(
    network: NodeNetwork,
    cidr: PodCidr,
    pods: impl Iterator<Item = (IpAddr, u32)>,
    remote_nodes: Option<RemoteNodes<'_>>,
    announced: Option<&BTreeSet<IpAddr>>,
    current: &RouteTable,
) -> RouteTable {
    let current_overlay_routes = || {
        current
            .iter()
            .filter(|(_, route)| route.interface == Some(network.overlay))
            .map(|(prefix, route)| (*prefix, *route))
    };
    let mut routes: RouteTable = match remote_nodes {
        Some(nodes) => {
            // The route of an encrypted node replaces the route that would bypass the tunnel.
            let mut routes = through_next_hops(cidr, nodes);
            routes.extend(through_overlay(network, cidr, nodes));
            routes
        }
        None => current
            .iter()
            .filter(|(_, route)| route.is_to_node())
            .map(|(prefix, route)| (*prefix, *route))
            .collect(),
    };

    if let Some(announced) = announced {
        let route = Route {
            interface: Some(network.overlay),
            gateway: None,
            source: None,
            mtu: None,
        };
        let announced = announced
            .iter()
            .filter(|address| cidr.has_family_of(**address));
        routes.extend(announced.map(|address| (IpPrefix::host(*address), route)));
    } else {
        routes.extend(current_overlay_routes().filter(|(_, route)| !route.is_to_node()));
    }

    let unreachable_route = Route {
        interface: None,
        gateway: None,
        source: None,
        mtu: None,
    };
    routes.extend(cidr.prefixes().map(|prefix| (prefix, unreachable_route)));

    if let Some(nodes) = remote_nodes {
        let ranges = nodes.unroutable.iter();
        let ranges = ranges.filter(|range| cidr.has_family_of(range.network()));
        routes.extend(ranges.map(|range| (*range, unreachable_route)));
    } else {
        routes.extend(
            current
                .iter()
                .filter(|(_, route)| route.interface.is_none()),
        );
    }

    for (address, interface) in pods {
        let route = Route {
            interface: Some(interface),
            gateway: None,
            source: None,
            mtu: None,
        };
        routes.extend(
            cidr.of_each_family(address)
                .map(|address| (IpPrefix::host(address), route)),
        );
    }
    routes
}

/// Returns a route to each pod CIDR whose node has an address of the same IP family in an attached
/// network. The routers of the underlay have to know the pod CIDRs of all other nodes.
fn through_next_hops(cidr: PodCidr, remote: RemoteNodes<'_>) -> RouteTable {
    let route_via = |gateway: IpAddr| {
        let mut networks = remote.attached_networks.iter();
        let network = networks.find(|network| network.prefix.contains(gateway))?;

        Some(Route {
            interface: Some(network.interface),
            gateway: Some(gateway),
            source: None,
            mtu: None,
        })
    };

    let mut routes = RouteTable::new();
    if remote.attached_networks.is_empty() {
        return routes;
    }

    for node in remote.nodes {
        for prefix in node
            .pod_cidrs()
            .filter(|prefix| cidr.has_family_of(prefix.network()))
        {
            let route = node
                .internal_ips()
                .filter(|address| address.is_ipv4() == prefix.network().is_ipv4())
                .find_map(route_via);
            routes.extend(route.map(|route| (prefix, route)));
        }
    }
    routes
}

/// Returns the routes that send traffic for the pod CIDRs of remote nodes to the overlay interface.
/// Each route has the local router IP as its source, and the lowest MTU that applies to its path.
fn through_overlay(
    network: NodeNetwork,
    cidr: PodCidr,
    RemoteNodes {
        nodes,
        mtus,
        encryption,
        ..
    }: RemoteNodes<'_>,
) -> RouteTable {
    let router = |prefix: &IpPrefix| {
        let mut routers = cidr.of_each_family(cidr.router());
        routers.find(|router| router.is_ipv4() == prefix.network().is_ipv4())
    };

    let mut routes = RouteTable::new();
    for node in nodes {
        // With direct routing, only encrypted traffic needs a route. The underlay routes the rest.
        if network.routing != Routing::Overlay && !encryption.is_required(&node.name.cluster) {
            continue;
        }

        let path_mtu = [mtus.get(&node.name.cluster), encryption.mtu(node)]
            .into_iter()
            .flatten()
            .min();
        for prefix in node.tunneled_prefixes() {
            // Skip a pod CIDR of an IP family that this node lacks, because no local pod can send
            // to it.
            let Some(source) = router(&prefix) else {
                continue;
            };

            let min_mtu = if prefix.network().is_ipv4() {
                0
            } else {
                MIN_IPV6_MTU
            };
            let mtu = path_mtu
                .map_or(u32::MAX, u32::from)
                .max(min_mtu)
                .min(network.overlay_mtu);
            let route = Route {
                interface: Some(network.overlay),
                gateway: None,
                source: Some(source),
                mtu: Some(mtu),
            };
            routes.insert(prefix, route);
        }
    }
    routes
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use landbridge_kvstore_schema::{AddressType, ClusterId, MaxClusters, Node, NodeAddress};

    use super::*;
    use crate::host::pod_cidr::tests::cidr;

    const OVERLAY: u32 = 7;

    fn network(routing: Routing) -> NodeNetwork {
        NodeNetwork {
            overlay: OVERLAY,
            routing,
            has_node_routes: false,
            pod_mtu: 1450,
            overlay_mtu: 1450,
            overlay_mtu4: 1450,
        }
    }

    fn remote_node() -> MeshNode {
        let record = Node {
            addresses: vec![NodeAddress {
                address_type: AddressType::InternalIp,
                ip: [172, 30, 1, 2].into(),
            }],
            ipv4_pod_cidrs: vec!["10.1.2.0/24".parse().unwrap()],
            ipv6_pod_cidrs: vec!["fd10:1:2::/64".parse().unwrap()],
            ..Node::new("a2".parse().unwrap())
        };

        let cluster_id = ClusterId::new(1, MaxClusters::Of255).unwrap();
        MeshNode::new(&"a".parse().unwrap(), cluster_id, &record).unwrap()
    }

    fn shown(routes: &RouteTable) -> Vec<String> {
        let shown = |(prefix, route): (&IpPrefix, &Route)| match route.interface {
            Some(interface) => format!("{prefix} dev {interface}"),
            None => format!("unreachable {prefix}"),
        };
        routes.iter().map(shown).collect()
    }

    #[test]
    fn aliases_stay_unreachable_while_the_nodes_are_unknown() {
        let nodes = [Arc::new(remote_node())];
        let aliases = ["244.2.0.0/16", "fd4d:2::/32"].map(|alias| alias.parse().unwrap());
        let remote_nodes = RemoteNodes {
            nodes: &nodes,
            unroutable: &aliases,
            attached_networks: &[],
            mtus: &PathMtus::default(),
            encryption: &Encryption::new(nodes[0].name.cluster.clone(), 1500, &[].into()),
        };
        let routes = |remote_nodes, current: &RouteTable| {
            let network = network(Routing::Overlay);
            let pods = std::iter::empty();
            desired_routes(
                network,
                cidr("10.1.1.0/24"),
                pods,
                remote_nodes,
                None,
                current,
            )
        };

        let before_restart = routes(Some(remote_nodes), &RouteTable::new());
        assert_eq!(
            shown(&before_restart),
            [
                "unreachable 10.1.1.0/24",
                "10.1.2.0/24 dev 7",
                "unreachable 244.2.0.0/16"
            ]
        );
        assert_eq!(routes(None, &before_restart), before_restart);
    }

    #[test]
    fn routes_lead_to_local_pods_and_through_the_overlay_to_other_nodes() {
        let nodes = [Arc::new(remote_node())];
        let mtus = PathMtus::default();
        let [v4, v6, both] =
            ["10.1.1.0/24", "fd10:1:1::/64", "10.1.1.0/24,fd10:1:1::/64"].map(cidr);
        let announced = BTreeSet::from(["192.0.2.7", "2001:db8::7"].map(|ip| ip.parse().unwrap()));
        let none = BTreeSet::new();
        let routes_with = |routing, cidr: PodCidr, nodes, announced| {
            let route = |interface, source| Route {
                interface: Some(interface),
                gateway: None,
                source,
                mtu: None,
            };
            let current = [
                ("10.9.9.0/24", route(OVERLAY, Some([10, 1, 1, 1].into()))),
                ("192.0.2.9/32", route(OVERLAY, None)),
                ("10.1.1.9/32", route(9, None)),
            ];
            let current = current
                .map(|(prefix, route)| (prefix.parse().unwrap(), route))
                .into();
            let pod = cidr.pod_addresses().next().unwrap();
            let pods = [(pod, 3)].into_iter();
            shown(&desired_routes(
                network(routing),
                cidr,
                pods,
                nodes,
                announced,
                &current,
            ))
        };
        let routes = |routing, cidr, nodes| routes_with(routing, cidr, nodes, Some(&none));
        let plain = Encryption::new(
            nodes[0].name.cluster.clone(),
            1500,
            &std::collections::BTreeMap::new(),
        );
        let of_node = Some(RemoteNodes {
            nodes: &nodes,
            unroutable: &[],
            attached_networks: &[],
            mtus: &mtus,
            encryption: &plain,
        });
        let [own, pod] = ["unreachable 10.1.1.0/24", "10.1.1.3/32 dev 3"];
        assert_eq!(routes(Routing::Direct, v4, of_node), [own, pod]);
        assert_eq!(
            routes(Routing::Overlay, v4, of_node),
            [own, pod, "10.1.2.0/24 dev 7"]
        );
        let kept = [own, pod, "10.9.9.0/24 dev 7"];
        assert_eq!(
            routes(Routing::Overlay, v4, None),
            kept,
            "unknown nodes keep their routes"
        );
        let [own6, pod6, there6] = [
            "unreachable fd10:1:1::/64",
            "fd10:1:1::3/128 dev 3",
            "fd10:1:2::/64 dev 7",
        ];
        assert_eq!(routes(Routing::Overlay, v6, of_node), [own6, pod6, there6]);
        assert_eq!(
            routes(Routing::Overlay, both, of_node),
            [own, pod, "10.1.2.0/24 dev 7", own6, pod6, there6]
        );
        let of_load_balancers = |announced| routes_with(Routing::Direct, v4, of_node, announced);
        assert_eq!(
            of_load_balancers(Some(&announced)),
            [own, pod, "192.0.2.7/32 dev 7"]
        );
        assert_eq!(of_load_balancers(None), [own, pod, "192.0.2.9/32 dev 7"]);
    }
}
