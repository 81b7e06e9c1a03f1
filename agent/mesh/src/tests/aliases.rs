//! A peer that this cluster sees at aliases, or that sees this cluster at aliases.

use landbridge_kvstore_schema::{Alias, IpPrefix, Translation};

use super::fixture::*;
use super::prefilter::prefilter;
use crate::{EncryptedNode, EncryptionPlan, Mesh, Named};

fn cidr(text: &str) -> IpPrefix {
    text.parse().unwrap()
}

/// Cluster b has the addresses of cluster a, and one node whose IP is a node CIDR of its own.
fn mesh_with_twin() -> Mesh {
    let alias = |real, local| Alias::new(cidr(real), cidr(local)).unwrap();
    let translation = Translation {
        aliases: vec![
            alias("10.1.0.0/16", "244.2.0.0/16"),
            alias("172.30.1.1/32", "244.3.0.1/32"),
        ],
        uses_tunnel_addresses: true,
        ..Translation::default()
    };

    mesh([
        node("a", "a1", "172.30.1.1", "10.1.1.0/24"),
        translated_config("b", translation),
        node("b", "b1", "244.3.0.1", "244.2.1.0/24"),
    ])
}

#[test]
fn aliases_and_tunnel_addresses_do_not_disable_a_list_of_bogons() {
    let mut mesh = mesh_with_twin();
    put(&mut mesh, &prefilter(&["240.0.0.0/4", "fc00::/7"])).unwrap();

    let (keys, problems) = mesh.prefilter().keys();
    assert_eq!(keys.len(), 2, "{problems:?}");
}

#[test]
fn an_alias_is_unreachable_unless_one_node_has_all_of_it() {
    let ranges = mesh_with_twin().unroutable_ranges();

    assert_eq!(ranges, [cidr("244.2.0.0/16"), cidr("fd4c:4200::/32")]);
}

#[test]
fn pods_use_the_tunnel_to_a_new_node_whose_cluster_has_aliases_for_them() {
    let translation = Translation {
        is_aliased_by_peer: true,
        ..Translation::default()
    };
    let mut mesh = mesh_with_nodes([translated_config("b", translation)]);
    mesh.desired();
    put(&mut mesh, &node("b", "b9", "172.30.2.9", "10.2.9.0/24")).unwrap();

    let desired = mesh.desired();
    let underlay = address("172.30.2.9");
    let number = desired.aliased_nodes[&underlay].translating_node;
    assert_eq!(desired.nodes[&number].underlay, underlay);
    assert!(!desired.aliased_nodes.contains_key(&address("172.30.3.1")));
}

#[test]
fn a_plan_for_a_kernel_without_ipv6_keeps_the_nodes_of_other_clusters() {
    let tunnel_address = ip("fd4c:4200::1");
    let reached_from = |name, source| EncryptedNode {
        node: mesh_node(&name, source).into(),
        source: Some(source),
        router: None,
        endpoints: [].as_slice().into(),
    };
    let plan = EncryptionPlan {
        tunnel_address: Some(tunnel_address),
        nodes: [
            reached_from(node_ref("b", "b1"), tunnel_address),
            reached_from(node_ref("c", "c1"), ip("172.30.1.1")),
        ]
        .into_iter()
        .collect(),
        ..EncryptionPlan::default()
    };

    let feasible = plan.without_tunnel_addresses();
    assert_eq!(feasible.tunnel_address, None);
    assert!(
        feasible
            .nodes
            .values()
            .map(Named::name)
            .eq([&node_ref("c", "c1")])
    );
}
