//! Tests each reason for a refusal, and the properties of all admitted records.

use std::collections::BTreeMap;
use std::time::Instant;

use landbridge_kvstore_schema::{
    Addresses, Backend, Label, Labels, NamespacedName, NodeAddress, NumericIdentity, ObjectName,
};
use proptest::prelude::*;

use super::*;

fn cluster(name: &str) -> ClusterName {
    ClusterName::new(name).unwrap()
}

fn ranges(texts: &[&str]) -> Vec<IpPrefix> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

/// Rules for lyon, ID 2, in the cluster paris, which is also connected to nice.
pub(crate) fn lyon() -> AdmissionRules {
    let addresses = |pods: &[&str], services: &[&str], nodes: &[&str]| Addresses {
        pod_cidrs: ranges(pods),
        service_cidrs: ranges(services),
        nodes: nodes.iter().map(|node| node.parse().unwrap()).collect(),
    };
    AdmissionRules {
        encryption: EncryptionMode::Off,
        origin: origin("lyon", 2),
        local_id: origin("lyon", 2).cluster_id,
        translation: Translation::default(),
        pod_cidrs: ranges(&["10.2.0.0/16", "10.22.0.0/16"]),
        node_cidrs: None,
        forwarding: None,
        clusters: Arc::new(AddressesByCluster::from(BTreeMap::from([
            (
                cluster("lyon"),
                addresses(&["10.2.0.0/16", "10.22.0.0/16"], &[], &[]),
            ),
            (
                cluster("paris"),
                addresses(&["10.1.0.0/16"], &["10.96.0.0/16"], &["172.30.1.1"]),
            ),
            (cluster("nice"), addresses(&["10.3.0.0/16"], &[], &[])),
        ]))),
        node_owners: owners("nice", "172.30.3.1"),
    }
}

/// The rules for lyon after paris got another node.
pub(crate) fn with_node_of_paris(node: &str) -> AdmissionRules {
    let mut rules = lyon();
    let mut clusters = BTreeMap::clone(&rules.clusters);
    clusters
        .get_mut(&cluster("paris"))
        .unwrap()
        .nodes
        .insert(node.parse().unwrap());
    rules.clusters = Arc::new(clusters.into());
    rules
}

/// A peer with one node.
pub(crate) fn owners(peer: &str, node: &str) -> Arc<NodeOwners> {
    let claims = BTreeMap::from([(cluster(peer), BTreeSet::from([node.parse().unwrap()]))]);
    Arc::new(NodeOwners::default().update(&claims, Instant::now()))
}

pub(crate) fn origin(name: &str, id: u32) -> Origin {
    Origin {
        keyspace: Keyspace::state(cluster(name)),
        cluster_id: ClusterId::new(id, MaxClusters::Of255).unwrap(),
    }
}

pub(crate) fn node(name: &str, internal: &str, range: &str) -> Node {
    Node {
        addresses: vec![address(AddressType::InternalIp, internal)],
        ipv4_pod_cidrs: vec![range.parse().unwrap()],
        ..Node::new(ObjectName::new(name).unwrap())
    }
}

fn address(address_type: AddressType, ip: &str) -> NodeAddress {
    NodeAddress {
        address_type,
        ip: ip.parse().unwrap(),
    }
}

pub(crate) fn pod(ip: &str, host: Option<&str>, identity: u32) -> IpIdentityPair {
    IpIdentityPair {
        ip: ip.parse().unwrap(),
        host_ip: host.map(|host| host.parse().unwrap()),
        identity: NumericIdentity(identity),
        encryption_key: 0,
        metadata: String::new(),
        namespace: "shop".to_owned(),
        pod_name: "cart".to_owned(),
        service_account: String::new(),
        named_ports: vec![],
        pod_labels: [].into(),
        is_in_pod_cidr: false,
    }
}

pub(crate) fn service(backends: &[&str]) -> ClusterService {
    ClusterService {
        name: NamespacedName::new("shop", "cart").unwrap(),
        frontends: [].into(),
        backends: backends
            .iter()
            .map(|ip| (ip.parse().unwrap(), Backend::default()))
            .collect(),
        labels: [].into(),
        selector: [].into(),
        not_ready: 0,
        withheld: [].into(),
    }
}

fn admit_record(name: &RecordName, value: &[u8]) -> Result<Admitted, Refusal> {
    let nodes: BTreeSet<IpAddr> = ["172.30.2.1".parse().unwrap()].into();
    admit(&lyon(), |address| nodes.contains(&address), name, value)
}

fn admit_node_record(node: &Node) -> Result<Admitted, Refusal> {
    admit_record(&node.record_name(), &node.encode(&lyon().origin))
}

fn admit_pod(pair: &IpIdentityPair) -> Result<Admitted, Refusal> {
    admit_record(&pair.record_name(), &pair.encode())
}

fn admit_service(service: &ClusterService) -> Result<Admitted, Refusal> {
    admit_record(&service.record_name(), &service.encode(&lyon().origin))
}

fn reason(result: Result<Admitted, Refusal>) -> &'static str {
    result.expect_err("the record must be refused").reason()
}

/// An identity of lyon.
const LYON_IDENTITY: u32 = 2 * 65_536 + 300;

#[test]
fn records_with_the_peers_own_addresses_and_identities_are_admitted() {
    let mut full = node("n1", "172.30.2.1", "10.2.1.0/24");
    full.addresses
        .push(address(AddressType::CiliumInternalIp, "10.2.1.1"));
    full.addresses
        .push(address(AddressType::ExternalIp, "198.51.100.7"));
    full.ipv4_health = Some("10.2.1.2".parse().unwrap());
    let admitted = admit_node_record(&full).unwrap();
    assert_eq!(
        admitted.node_addresses,
        ["172.30.2.1", "198.51.100.7"]
            .map(|ip| ip.parse().unwrap())
            .into()
    );

    admit_pod(&pod("10.2.1.7", Some("172.30.2.1"), LYON_IDENTITY)).unwrap();
    admit_pod(&pod("10.22.0.0/24", None, LYON_IDENTITY)).unwrap();
    admit_pod(&pod("10.2.1.7", Some("172.30.2.9"), LYON_IDENTITY))
        .expect("its node may be published later");
    assert!(
        !admit_service(&service(&["10.2.1.7", "10.22.1.7"]))
            .unwrap()
            .depends_on_nodes
    );
    assert!(
        admit_service(&service(&["10.2.1.7", "172.30.2.1"]))
            .unwrap()
            .depends_on_nodes
    );

    let labels = Labels::from_iter([Label::new("k8s", "app", "cart").unwrap()]);
    let identity = Identity::new(&lyon().origin, NumericIdentity(LYON_IDENTITY), labels).unwrap();
    admit_record(&identity.name(), &identity.encode()).unwrap();
}

#[test]
fn reserved_and_foreign_identities_are_refused() {
    for reserved in (0..=10).chain([100, 128, 255]) {
        assert_eq!(
            reason(admit_pod(&pod("10.2.1.7", None, reserved))),
            "reserved_identity",
            "{reserved}"
        );
        let name = RecordName::Identity(NumericIdentity(reserved));
        let labels = b"k8s:io.cilium.k8s.policy.cluster=lyon;";
        assert_eq!(
            reason(admit_record(&name, labels)),
            "reserved_identity",
            "{reserved}"
        );
    }
    for foreign in [256, 65_536 + 300, 3 * 65_536, (1 << 24) + LYON_IDENTITY] {
        assert_eq!(
            reason(admit_pod(&pod("10.2.1.7", None, foreign))),
            "foreign_identity",
            "{foreign}"
        );
    }
    let name = RecordName::Identity(NumericIdentity(LYON_IDENTITY));
    assert_eq!(
        reason(admit_record(
            &name,
            b"k8s:io.cilium.k8s.policy.cluster=paris;"
        )),
        "cluster_mismatch"
    );
    assert_eq!(
        reason(admit_record(&name, b"k8s:app=cart;")),
        "missing_cluster_label"
    );
    assert_eq!(
        reason(admit_record(
            &name,
            b"k8s:io.cilium.k8s.policy.cluster=lyon;reserved:ingress=;"
        )),
        "node_local_label"
    );
}

#[test]
fn pod_addresses_outside_of_the_agreed_cidrs_are_refused() {
    for outside in [
        "10.1.0.7",
        "10.3.0.7",
        "10.96.0.1",
        "172.30.1.1",
        "8.8.8.8",
        "10.2.0.0/15",
        "0.0.0.0/0",
        "fd00::1",
    ] {
        assert_eq!(
            reason(admit_pod(&pod(outside, None, LYON_IDENTITY))),
            "outside_agreed_ranges",
            "{outside}"
        );
    }
    for backend in [
        "10.1.0.7",
        "8.8.8.8",
        "169.254.169.254",
        "172.30.1.1",
        "127.0.0.1",
    ] {
        assert_eq!(
            reason(admit_service(&service(&[backend]))),
            "outside_agreed_ranges",
            "{backend}"
        );
        // Other backends of the service are used.
        let admitted = admit_service(&service(&["10.2.1.7", backend])).unwrap();
        let refusal = admitted.refusal.unwrap();
        assert_eq!(
            admitted.copy.unwrap(),
            service(&["10.2.1.7"]).encode(&lyon().origin),
            "{backend}"
        );
        assert_eq!(refusal.reason(), "outside_agreed_ranges", "{backend}");
    }
    for range in ["10.1.0.0/24", "10.0.0.0/8", "10.2.0.0/15"] {
        assert_eq!(
            reason(admit_node_record(&node("n1", "172.30.2.1", range))),
            "outside_agreed_ranges",
            "{range}"
        );
    }
    let mut bad = node("n1", "172.30.2.1", "10.2.1.0/24");
    bad.ipv4_health = Some("172.30.1.1".parse().unwrap());
    assert_eq!(reason(admit_node_record(&bad)), "outside_agreed_ranges");
    let mut bad = node("n1", "172.30.2.1", "10.2.1.0/24");
    bad.ipv4_ingress = Some("10.1.1.1".parse().unwrap());
    assert_eq!(reason(admit_node_record(&bad)), "outside_agreed_ranges");
    let mut bad = node("n1", "172.30.2.1", "10.2.1.0/24");
    bad.addresses
        .push(address(AddressType::CiliumInternalIp, "10.1.1.1"));
    assert_eq!(reason(admit_node_record(&bad)), "outside_agreed_ranges");
}

#[test]
fn node_addresses_that_are_in_use_or_invalid_are_refused() {
    let with = |internal| admit_node_record(&node("n1", internal, "10.2.1.0/24"));
    for taken in [
        "172.30.1.1",
        "172.30.3.1",
        "10.1.0.1",
        "10.96.0.1",
        "10.3.9.9",
    ] {
        assert_eq!(reason(with(taken)), "address_taken", "{taken}");
        assert_eq!(
            reason(admit_pod(&pod("10.2.1.7", Some(taken), LYON_IDENTITY))),
            "address_taken",
            "{taken}"
        );
    }
    for no_host in [
        "127.0.0.1",
        "0.0.0.0",
        "169.254.169.254",
        "224.0.0.1",
        "255.255.255.255",
        "::1",
        "fe80::1",
    ] {
        assert_eq!(reason(with(no_host)), "no_host_address", "{no_host}");
        assert_eq!(
            reason(admit_pod(&pod("10.2.1.7", Some(no_host), LYON_IDENTITY))),
            "no_host_address",
            "{no_host}"
        );
    }
    assert_eq!(reason(with("10.2.0.9")), "node_among_pods");
    let mut greedy = node("n1", "172.30.2.1", "10.2.1.0/24");
    greedy.addresses = (0..65)
        .map(|last| address(AddressType::ExternalIp, &format!("198.51.100.{last}")))
        .collect();
    assert_eq!(reason(admit_node_record(&greedy)), "too_many");
    assert_eq!(
        reason(admit_pod(&pod("10.2.1.7", Some("10.2.1.7"), LYON_IDENTITY))),
        "node_among_pods"
    );
    let mut bad = node("n1", "172.30.2.1", "10.2.1.0/24");
    bad.addresses.push(address(
        AddressType::Other("Whatever".to_owned()),
        "172.30.1.1",
    ));
    assert_eq!(reason(admit_node_record(&bad)), "address_taken");
}

#[test]
fn a_node_behind_another_cni_may_share_an_agreed_subnet_with_pods() {
    let own = node("l1", "10.2.0.7", "10.2.1.0/24").addresses[0].clone();
    let node = Node {
        addresses: vec![own],
        ipv4_health: Some([10, 2, 0, 7].into()),
        ..Node::new("l1".parse().unwrap())
    };
    let with = |cidr| {
        let rules = AdmissionRules {
            node_cidrs: Some(ranges(&[cidr])),
            ..lyon()
        };
        admit(
            &rules,
            |_| false,
            &node.record_name(),
            &node.encode(&rules.origin),
        )
        .is_ok()
    };
    assert!(with("10.2.0.0/20") && !with("172.30.2.0/24"));
}

#[test]
fn a_node_keeps_only_its_addresses_in_the_node_cidrs() {
    let rules = AdmissionRules {
        node_cidrs: Some(ranges(&["172.30.2.0/24"])),
        ..lyon()
    };
    let name = RecordName::Node(ObjectName::new("n1").unwrap());
    let admit_node = |node: &Node| admit(&rules, |_| false, &name, &node.encode(&rules.origin));
    let own = node("n1", "172.30.2.1", "10.2.1.0/24");
    assert_eq!(admit_node(&own).unwrap().copy, None);
    for (address_type, expected) in [
        (
            AddressType::InternalIp,
            "node address 203.0.113.9 is not in the node CIDRs of lyon",
        ),
        (AddressType::ExternalIp, "the external address 203.0.113.9"),
        (
            AddressType::Other("Whatever".to_owned()),
            "the external address 203.0.113.9",
        ),
    ] {
        let mut greedy = own.clone();
        greedy
            .addresses
            .insert(0, address(address_type, "203.0.113.9"));
        let admitted = admit_node(&greedy).unwrap();
        assert_eq!(
            admitted.node_addresses,
            ["172.30.2.1".parse().unwrap()].into()
        );
        assert_eq!(admitted.copy.unwrap(), own.encode(&rules.origin));
        let refusal = admitted.refusal.unwrap();
        assert!(refusal.to_string().starts_with(expected), "{refusal}");
    }
    assert_eq!(
        reason(admit_node(&node("n1", "203.0.113.9", "10.2.1.0/24"))),
        "outside_agreed_ranges"
    );
    let pair = pod("10.2.1.7", Some("203.0.113.9"), LYON_IDENTITY);
    assert_eq!(
        reason(admit(
            &rules,
            |_| false,
            &pair.record_name(),
            &pair.encode()
        )),
        "outside_agreed_ranges"
    );
}

#[test]
fn a_pod_address_that_another_cluster_uses_later_is_refused() {
    let rules = with_node_of_paris("10.2.1.7");
    let pair = pod("10.2.1.7", None, LYON_IDENTITY);
    let result = admit(&rules, |_| false, &pair.record_name(), &pair.encode());
    assert_eq!(reason(result), "address_taken");
}

#[test]
fn invalid_records_and_records_of_other_clusters_are_refused() {
    let valid = node("n1", "172.30.2.1", "10.2.1.0/24");
    let name = valid.record_name();
    assert_eq!(
        reason(admit_record(&name, &valid.encode(&origin("paris", 2)))),
        "cluster_mismatch"
    );
    assert_eq!(
        reason(admit_record(&name, &valid.encode(&origin("lyon", 3)))),
        "cluster_id_mismatch"
    );
    assert_eq!(reason(admit_record(&name, b"{")), "malformed");
    let other = node("n2", "172.30.2.1", "10.2.1.0/24").record_name();
    assert_eq!(
        reason(admit_record(&other, &valid.encode(&lyon().origin))),
        "key_mismatch"
    );
    let cart = NamespacedName::new("shop", "cart").unwrap();
    assert_eq!(
        reason(admit_record(&RecordName::ServiceExport(cart.clone()), b"")),
        "malformed"
    );
    assert_eq!(
        reason(admit_record(&RecordName::EndpointSlice(cart), b"")),
        "kind"
    );
}

fn any_v4() -> impl Strategy<Value = String> {
    // Near the limits of the agreed CIDRs, and anywhere.
    let near = (0u8..=4, 0u8..4, any::<u8>()).prop_map(|(b, c, d)| format!("10.{b}.{c}.{d}"));
    let nodes = (0u8..=4, 0u8..3).prop_map(|(c, d)| format!("172.30.{c}.{d}"));
    prop_oneof![
        near,
        nodes,
        any::<std::net::Ipv4Addr>().prop_map(|ip| ip.to_string())
    ]
}

proptest! {
    /// All addresses and identities of admitted pods belong to the peer.
    #[test]
    fn admitted_pods_belong_to_the_peer(
        ip in any_v4(),
        len in prop::option::of(8u8..=32),
        host in prop::option::of(any_v4()),
        identity in prop_oneof![
            0u32..600,
            (0u32..5, 0u32..600).prop_map(|(cluster, local)| cluster * 65_536 + local),
            any::<u32>(),
        ],
    ) {
        use landbridge_kvstore_schema::{IpOrPrefix, Prefix};
        let address: std::net::Ipv4Addr = ip.parse().unwrap();
        let mut pair = pod(&ip, host.as_deref(), identity);
        if let Some(len) = len {
            pair.ip = IpOrPrefix::prefix(IpPrefix::V4(Prefix::containing(address, len).unwrap()));
        }
        if admit_pod(&pair).is_ok() {
            let rules = lyon();
            let covered = pair.ip.covered();
            prop_assert!(rules.pod_cidrs.iter().any(|range| range.covers(&covered)));
            prop_assert!(rules.origin.cluster_id.owns(pair.identity) && !pair.identity.is_reserved());
            for other in ["paris", "nice"].map(|name| &rules.clusters[&cluster(name)]) {
                prop_assert_eq!(other.find_overlap(&covered), None);
                if let Some(host) = pair.host_ip {
                    prop_assert_eq!(other.find_overlap(&IpPrefix::host(host)), None);
                    prop_assert_eq!(rules.node_owners.get(host), None);
                }
            }
        }
    }

    /// Invalid values never cause a panic.
    #[test]
    fn any_value_is_admitted_or_refused(
        value in prop::collection::vec(any::<u8>(), 0..200),
        number in any::<u32>(),
    ) {
        for name in [
            RecordName::Node(ObjectName::new("n1").unwrap()),
            RecordName::Identity(NumericIdentity(number)),
            RecordName::Ip("10.2.1.7".parse().unwrap()),
            RecordName::Service(NamespacedName::new("shop", "cart").unwrap()),
        ] {
            let _ = admit_record(&name, &value);
        }
    }
}

#[test]
fn a_peer_may_ask_for_a_few_short_labels() {
    let keys = (0..100)
        .map(|at| format!("b{at}"))
        .chain(["a".repeat(101), "pod-template-hash".to_owned()])
        .collect();
    let admitted = admit_wanted_labels(&WantedLabels { keys }.encode()).unwrap();
    let WantedLabels { keys } = WantedLabels::decode("", &admitted).unwrap();
    assert!(
        keys.len() == WantedLabels::MAX_KEYS && keys.iter().all(|key| !key.starts_with('a')),
        "{keys:?}"
    );
    assert!(keys.contains("pod-template-hash"), "{keys:?}");
}
