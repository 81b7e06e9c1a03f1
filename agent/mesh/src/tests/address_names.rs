//! Names of pods, nodes and services by address.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{
    IpIdentityPair, LocalService, NamespacedName, NumericIdentity, Policy, PolicyPeer, PolicyRule,
};

use super::fixture::*;
use crate::AddressName;

fn pod_record(cluster: &str, address: &str, host: &str, pod: (&str, &str)) -> Record {
    let pair = IpIdentityPair {
        ip: address.parse().unwrap(),
        host_ip: host.parse().ok(),
        identity: NumericIdentity(identity(cluster, 1)),
        encryption_key: 0,
        metadata: String::new(),
        namespace: pod.0.to_owned(),
        pod_name: pod.1.to_owned(),
        service_account: String::new(),
        named_ports: Vec::new(),
        pod_labels: [].into(),
        is_in_pod_cidr: true,
    };
    (
        origin(cluster).keyspace.key(&pair.record_name()),
        pair.encode(),
    )
}

#[test]
fn addresses_have_the_names_of_their_owners() {
    let service = LocalService {
        addresses: vec![ip("10.96.0.10")],
        ..LocalService::default()
    };
    let range = PolicyPeer::Addresses {
        range: "192.0.2.0/24".parse().unwrap(),
        except: Vec::new(),
        mesh: false,
    };
    let rule = PolicyRule {
        peers: Some(vec![range]),
        ..PolicyRule::default()
    };
    let outside = Policy {
        egress: Some(vec![rule]),
        ..Policy::default()
    };
    let mut mesh = mesh_with_nodes([
        identity_record("a", 1, &[]),
        pod("shop/cart", identity("a", 1)),
        pod_record("b", "10.2.1.9", "172.30.2.1", ("shop", "far")),
        // An invalid name could control the user's terminal.
        pod_record("b", "10.2.1.10", "172.30.2.1", ("shop", "\u{1b}[2J")),
        pod_record("b", "10.77.0.1", "", ("shop", "elsewhere")),
        local_service("shop/web", &service),
        policy("shop/outside", &outside),
    ]);
    // This address belongs to cluster b.
    put(
        &mut mesh,
        &pod_record("c", "10.2.1.9", "172.30.3.1", ("bank", "vault")),
    )
    .unwrap();
    mesh.set_endpoints(BTreeMap::from([(ip("10.1.1.9"), endpoint("shop/cart", 1))]));
    mesh.desired();
    let of = |cluster_name: &str, pod: Option<&str>| {
        let pod: Option<NamespacedName> = pod.map(named);
        AddressName::Pod {
            cluster: cluster(cluster_name),
            pod,
        }
    };
    let expected = BTreeMap::from([
        (ip("10.1.1.9"), of("a", Some("shop/cart"))),
        (ip("10.2.1.9"), of("b", Some("shop/far"))),
        (ip("10.2.1.10"), of("b", None)),
        (ip("10.2.1.11"), of("b", None)),
        (ip("10.77.0.1"), of("b", Some("shop/elsewhere"))),
        (ip("172.30.2.1"), AddressName::Node(node_ref("b", "b1"))),
        (ip("10.1.2.1"), AddressName::Node(node_ref("a", "a2"))),
        (ip("10.96.0.10"), AddressName::Service(named("shop/web"))),
        (
            ip("192.0.2.7"),
            AddressName::Range("192.0.2.0/24".parse().unwrap()),
        ),
    ]);
    let asked: BTreeSet<_> = expected.keys().copied().chain([ip("8.8.8.8")]).collect();
    assert_eq!(mesh.address_names(&asked), expected);
}
