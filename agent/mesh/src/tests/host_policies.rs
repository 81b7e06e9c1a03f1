//! Policies that select nodes.

use landbridge_bpf_maps::{Endpoint, Exemption, PolicySet};
use landbridge_kvstore_schema::{
    AddressType, LabelExpression, LabelOperator, LocalService, Node, NodeAddress, Policy, Protocol,
    Selector,
};

use super::fixture::*;
use crate::{MapContents, Mesh};

pub(super) fn with(key: &str, value: &str) -> Selector {
    let values = vec![value.to_owned()];
    Selector {
        expressions: vec![LabelExpression {
            key: key.parse().unwrap(),
            operator: LabelOperator::In,
            values,
        }],
    }
}

fn closed(subject: Selector) -> Record {
    let closed = Policy {
        subject,
        ingress: Some(Vec::new()),
        exempt_ports: [4000].into(),
        ..Policy::default()
    };
    policy("clusterwide.spec-1/nodes", &closed)
}

fn labelled(number: u8, role: &str) -> Record {
    let addresses = vec![NodeAddress {
        address_type: AddressType::InternalIp,
        ip: [172, 30, 1, number].into(),
    }];
    let (ipv4_pod_cidrs, labels) = (
        vec![format!("10.1.{number}.0/24").parse().unwrap()],
        [("role".into(), role.into())].into(),
    );
    node_record(
        "a",
        &Node {
            addresses,
            ipv4_pod_cidrs,
            labels,
            ..bare_node(&format!("a{number}"))
        },
    )
}

/// Follows the changes with a pass, which must lead to the same as a computation of everything.
pub(super) fn follow(mesh: &mut Mesh, maps: &mut MapContents) {
    mesh.pass(maps)
        .writes
        .iter()
        .for_each(|write| maps.apply(write));
    assert_eq!(*maps, mesh.clone().desired());
}

#[test]
fn a_host_policy_follows_the_labels_of_nodes_and_selects_no_pod() {
    let web = [
        identity_record("a", 0, &[("role", "web")]),
        pod("shop/web", identity("a", 0)),
    ];
    let (mut mesh, mut maps) = (mesh_with_nodes(web), MapContents::default());
    mesh.set_endpoints([(ip("10.1.1.5"), endpoint("shop/web", 1))].into());
    let mut after = |record: Record| {
        put(&mut mesh, &record).unwrap();
        follow(&mut mesh, &mut maps);
        let ingress = |address| {
            maps.endpoints
                .get(&address)
                .map(|entry| entry.ingress == PolicySet::DENY_ALL)
        };
        let other = maps
            .node_addresses
            .get(&address("172.30.1.2"))
            .map(|node| node.has_policy);
        (
            ingress(address("10.1.1.5")),
            ingress(Endpoint::HOST_KEY),
            other,
        )
    };
    assert_eq!(
        after(closed(Selector::of_nodes(with("role", "web")))),
        (Some(false), None, None)
    );
    assert_eq!(after(labelled(1, "web")), (Some(false), Some(true), None));
    assert_eq!(
        after(labelled(2, "web")),
        (Some(false), Some(true), Some(1))
    );
    assert_eq!(
        after(labelled(2, "db")),
        (Some(false), Some(true), Some(0)),
        "connections may still use the tunnel"
    );
    assert_eq!(
        after(closed(Selector::default())),
        (Some(true), None, Some(0)),
        "all pods are not the node"
    );
}

#[test]
fn the_kubernetes_api_stays_open_while_it_has_no_server() {
    let (mut mesh, mut maps) = (
        mesh_with_nodes([closed(Selector::of_nodes(Selector::default()))]),
        MapContents::default(),
    );
    follow(&mut mesh, &mut maps);
    assert!(maps.exemptions.contains(&Exemption::between_nodes(4000)));
    let mut open_with = |servers: &[&str]| {
        let backends = servers
            .iter()
            .map(|server| (ip(server), ready_backend(&[("https", Protocol::Tcp, 443)])))
            .collect();
        put(
            &mut mesh,
            &local_service(
                "default/kubernetes",
                &LocalService {
                    backends,
                    ..LocalService::default()
                },
            ),
        )
        .unwrap();
        follow(&mut mesh, &mut maps);
        [
            Exemption::to(address("192.0.2.1"), 443),
            Exemption::between_nodes(443),
        ]
        .map(|one| maps.exemptions.contains(&one))
    };
    assert_eq!(open_with(&["192.0.2.1"]), [true, false]);
    assert_eq!(open_with(&[]), [true, false]);
    assert_eq!(open_with(&["172.30.1.2"]), [false, true]);
}
