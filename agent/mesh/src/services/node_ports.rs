//! Adds the local cluster's node IPs to the service map, so that pods can reach `NodePort` services
//! at these IPs.
//!
//! Nodes of remote clusters are not added, because the same port may belong to another service
//! there.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use landbridge_bpf_maps::{ServiceKey, ServiceSettings};
use landbridge_kvstore_schema::ClusterName;

use crate::ServiceSpec;
use crate::records::MeshNode;

pub(crate) const LOCALHOSTS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];

/// Returns the frontends in `services` that are node ports.
pub(crate) fn node_port_keys(
    services: &BTreeMap<ServiceKey, ServiceSpec>,
) -> impl Iterator<Item = &ServiceKey> {
    // Keys are sorted by address first, and node ports have a wildcard address for each family.
    [ServiceKey::NODE_PORT, ServiceKey::NODE_PORT6]
        .into_iter()
        .flat_map(|address| {
            let first = ServiceKey {
                address,
                ..ServiceKey::default()
            };
            let later_keys = services.range(first..).map(|(key, _)| key);
            later_keys.take_while(move |key| key.address == address)
        })
}

/// Returns the service map entries that enable node ports at `localhosts` and at the addresses of
/// the `nodes` that belong to `cluster`. Returns no entries if no service has a `NodePort`.
pub(crate) fn node_marks<'a>(
    cluster: &ClusterName,
    nodes: impl Iterator<Item = &'a MeshNode>,
    localhosts: &[IpAddr],
    services: &BTreeMap<ServiceKey, ServiceSpec>,
) -> BTreeMap<ServiceKey, ServiceSpec> {
    if node_port_keys(services).next().is_none() {
        return BTreeMap::new();
    }

    let addresses = nodes
        .filter(|node| node.name.cluster == *cluster)
        .flat_map(MeshNode::internal_ips);
    let node_ip_marks =
        addresses.map(|ip| (ServiceKey::node_address(ip.into()), ServiceSpec::default()));

    let settings = ServiceSettings {
        is_for_this_node: true,
        ..ServiceSettings::default()
    };
    let localhost_marks = localhosts.iter().map(|ip| {
        (
            ServiceKey::node_address((*ip).into()),
            ServiceSpec {
                settings,
                ..ServiceSpec::default()
            },
        )
    });
    node_ip_marks.chain(localhost_marks).collect()
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::{AddressType, ClusterId, MaxClusters, Node, NodeAddress};

    use super::*;

    fn node(cluster: &str, last: u8) -> MeshNode {
        let ips = [[172, 30, 1, last].into(), "fd30:1::1".parse().unwrap()];
        let addresses = ips.map(|ip| NodeAddress {
            address_type: AddressType::InternalIp,
            ip,
        });
        let record = Node {
            addresses: addresses.into(),
            ..Node::new("one".parse().unwrap())
        };

        let cluster_id = ClusterId::new(1, MaxClusters::default()).unwrap();
        MeshNode::new(&cluster.parse().unwrap(), cluster_id, &record).unwrap()
    }

    #[test]
    fn only_nodes_of_this_cluster_are_marked() {
        let nodes = [node("a", 1), node("b", 2)];
        let cluster = &nodes[0].name.cluster;
        let cluster_ip = ServiceKey {
            address: Ipv4Addr::new(10, 96, 0, 1).into(),
            port: 30_080u16.to_be_bytes(),
            protocol: 6,
            scope: ServiceKey::INTERNAL,
        };
        let mut services = BTreeMap::from([(cluster_ip, ServiceSpec::default())]);
        assert_eq!(
            node_marks(cluster, nodes.iter(), &LOCALHOSTS, &services),
            BTreeMap::new()
        );
        services.insert(cluster_ip.as_node_port(), ServiceSpec::default());
        let expected = nodes[0]
            .internal_ips()
            .map(|ip| ServiceKey::node_address(ip.into()));
        let found = node_marks(cluster, nodes.iter(), &[], &services);
        assert!(found.keys().copied().eq(expected), "{found:?}");
        assert_eq!(
            node_marks(cluster, nodes.iter(), &LOCALHOSTS, &services).len(),
            found.len() + 2
        );
    }
}
