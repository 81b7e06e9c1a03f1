mod translation;

use std::sync::Arc;

use landbridge_kvstore_schema::{ClusterEndpointSlice, ClusterName};
use proptest::prelude::*;

use super::super::admission::tests::{lyon, node, owners, pod, service, with_node_of_paris};
use super::*;

/// An identity of lyon.
const LYON_IDENTITY: u32 = 2 * 65_536 + 300;

fn mirror() -> Mirror {
    Mirror::new(lyon())
}

fn pod_record(ip: &str, identity: u32) -> (String, Bytes) {
    let pair = pod(ip, Some("172.30.2.1"), identity);
    (
        lyon().origin.keyspace.key(&pair.record_name()),
        pair.encode().into(),
    )
}

fn node_record(name: &str, internal: &str) -> (String, Bytes) {
    let node = node(name, internal, "10.2.1.0/24");
    (
        lyon().origin.keyspace.key(&node.record_name()),
        node.encode(&lyon().origin).into(),
    )
}

fn service_record(backends: &[&str]) -> (String, Bytes) {
    let service = service(backends);
    (
        lyon().origin.keyspace.key(&service.record_name()),
        service.encode(&lyon().origin).into(),
    )
}

fn put(key: &str, value: &Bytes) -> Write {
    Write::Put {
        key: key.to_owned(),
        value: value.to_vec(),
    }
}

fn delete(key: &str) -> Write {
    Write::Delete {
        key: key.to_owned(),
    }
}

const CART: &str = "cilium/cache/services/v1/lyon/shop/cart";

#[test]
fn records_are_copied_byte_for_byte() {
    let mut mirror = mirror();
    let (key, value) = pod_record("10.2.1.7", LYON_IDENTITY);
    // Another writer may use other whitespace and more fields.
    let value = Bytes::from([&value[..value.len() - 1], b", \"NewField\": [1] }"].concat());
    assert_eq!(key, "cilium/state/ip/v1/default/10.2.1.7");
    assert_eq!(
        mirror.upsert(&key, value.clone()),
        [put("cilium/cache/ip/v1/lyon/10.2.1.7", &value)]
    );
    assert_eq!(
        mirror.upsert(&key, value.clone()),
        [],
        "the record did not change"
    );
    assert_eq!(
        mirror.delete(&key),
        [delete("cilium/cache/ip/v1/lyon/10.2.1.7")]
    );
    assert_eq!(mirror.delete(&key), []);
}

#[test]
fn slices_become_services_with_the_same_admission() {
    let origin = lyon().origin;
    let slice_of = |backends| {
        let slice =
            ClusterEndpointSlice::split(&service(backends), &origin.keyspace.cluster).remove(0);
        (
            origin.keyspace.key(&slice.record_name()),
            Bytes::from(slice.encode(&origin)),
        )
    };
    let (key, value) = slice_of(&["10.2.1.7", "10.1.1.7"]);
    assert_eq!(
        mirror().upsert(&key, value.clone()),
        [],
        "this peer has service records"
    );
    let mut mirror = mirror().with_slices();
    let [Write::Put { key: copied, value }] = &mirror.upsert(&key, value)[..] else {
        panic!("no copy")
    };
    let value = String::from_utf8_lossy(value);
    assert!(
        copied == CART && value.contains("10.2.1.7") && !value.contains("10.1.1.7"),
        "{value}"
    );
    assert_eq!(
        mirror.upsert(&key, Bytes::from_static(b"no zstd")),
        [delete(CART)]
    );
    assert_eq!(mirror.counts().refused["invalid_field"], 1);
    assert_eq!(
        (mirror.delete(&key), mirror.counts()),
        (vec![], Counts::default())
    );
}

#[test]
fn the_copy_of_a_record_that_becomes_invalid_is_deleted() {
    let mut mirror = mirror();
    let (key, good) = pod_record("10.2.1.7", LYON_IDENTITY);
    let (_, bad) = pod_record("10.2.1.7", 1);
    mirror.upsert(&key, good.clone());
    assert_eq!(
        mirror.upsert(&key, bad.clone()),
        [delete("cilium/cache/ip/v1/lyon/10.2.1.7")]
    );
    assert_eq!(mirror.upsert(&key, bad), []);
    let counts = mirror.counts();
    assert_eq!(counts.refused, [("reserved_identity", 1)].into());
    assert_eq!(
        counts.refusals,
        ["cilium/state/ip/v1/default/10.2.1.7: ID is the reserved identity 1"]
    );
    assert_eq!(
        mirror.upsert(&key, good.clone()),
        [put("cilium/cache/ip/v1/lyon/10.2.1.7", &good)]
    );
    assert_eq!(mirror.counts().refused, [].into());
}

#[test]
fn a_service_with_a_node_address_is_copied_while_the_node_exists() {
    let mut mirror = mirror();
    let (service_key, service) = service_record(&["172.30.2.1"]);
    assert_eq!(mirror.upsert(&service_key, service.clone()), []);
    let (node_key, node) = node_record("n1", "172.30.2.1");
    let writes = mirror.upsert(&node_key, node.clone());
    assert_eq!(
        writes,
        [
            put("cilium/cache/nodes/v1/lyon/n1", &node),
            put(CART, &service)
        ]
    );
    // The address is valid until the last node with it is deleted.
    let (second_key, second) = node_record("n2", "172.30.2.1");
    mirror.upsert(&second_key, second);
    assert_eq!(
        mirror.delete(&node_key),
        [delete("cilium/cache/nodes/v1/lyon/n1")]
    );
    let (_, moved) = node_record("n2", "172.30.2.2");
    let writes = mirror.upsert(&second_key, moved.clone());
    assert_eq!(
        writes,
        [put("cilium/cache/nodes/v1/lyon/n2", &moved), delete(CART)]
    );
}

#[test]
fn a_service_is_copied_without_refused_backends() {
    let mut mirror = mirror();
    let (service_key, service) = service_record(&["10.2.1.7", "172.30.2.1"]);
    let (_, reduced) = service_record(&["10.2.1.7"]);
    assert_eq!(
        mirror.upsert(&service_key, service.clone()),
        [put(CART, &reduced)]
    );
    assert_eq!(mirror.diff([(CART, &reduced[..])]), []);
    let counts = mirror.counts();
    assert_eq!(
        (
            counts.admitted[&Kind::Services],
            counts.refused["outside_agreed_ranges"]
        ),
        (1, 1)
    );
    assert!(
        counts.refusals[0].ends_with("; the remaining addresses are used"),
        "{:?}",
        counts.refusals
    );

    let (node_key, node) = node_record("n1", "172.30.2.1");
    assert!(
        mirror
            .upsert(&node_key, node)
            .contains(&put(CART, &service)),
        "it is a node now"
    );
    assert_eq!(mirror.counts().refused, [].into());
}

#[test]
fn new_rules_apply_to_existing_records() {
    let mut mirror = mirror();
    let (key, value) = pod_record("10.2.1.7", LYON_IDENTITY);
    let (node_key, node) = node_record("n1", "172.30.2.1");
    mirror.upsert(&key, value.clone());
    mirror.upsert(&node_key, node.clone());
    let mut narrow = lyon();
    narrow.pod_cidrs = vec!["10.22.0.0/16".parse().unwrap()];
    let writes = mirror.set_rules(narrow);
    assert_eq!(
        writes,
        [
            delete("cilium/cache/nodes/v1/lyon/n1"),
            delete("cilium/cache/ip/v1/lyon/10.2.1.7")
        ]
    );
    let writes = mirror.set_rules(lyon());
    assert_eq!(
        writes,
        [
            put("cilium/cache/nodes/v1/lyon/n1", &node),
            put("cilium/cache/ip/v1/lyon/10.2.1.7", &value)
        ]
    );
    assert_eq!(mirror.set_rules(lyon()), []);
}

#[test]
fn a_new_node_of_this_cluster_affects_only_records_with_its_address() {
    let mut mirror = mirror();
    let (node_key, node) = node_record("n1", "172.30.2.2");
    let (pod_key, pod) = pod_record("10.2.1.7", LYON_IDENTITY);
    mirror.upsert(&node_key, node.clone());
    mirror.upsert(&pod_key, pod.clone());
    let checks = mirror.node_changes();
    assert_eq!(mirror.set_rules(with_node_of_paris("172.30.1.9")), []);
    assert_eq!(mirror.node_changes(), checks, "the node was checked again");

    let node_copy = "cilium/cache/nodes/v1/lyon/n1";
    let pod_copy = "cilium/cache/ip/v1/lyon/10.2.1.7";
    assert_eq!(
        mirror.set_rules(with_node_of_paris("172.30.2.2")),
        [delete(node_copy)]
    );
    // The host of the pod.
    assert_eq!(
        mirror.set_rules(with_node_of_paris("172.30.2.1")),
        [put(node_copy, &node), delete(pod_copy)]
    );
    assert_eq!(mirror.set_rules(lyon()), [put(pod_copy, &pod)]);
    assert_eq!(
        mirror.set_rules(with_node_of_paris("10.2.1.7")),
        [delete(node_copy), delete(pod_copy)]
    );
    assert_eq!(
        mirror.set_rules(lyon()),
        [put(node_copy, &node), put(pod_copy, &pod)]
    );

    // A lasting overlap of the pod CIDRs.
    mirror.set_rules(with_node_of_paris("10.2.200.1"));
    let checks = mirror.node_changes();
    let mut rules = with_node_of_paris("10.2.200.1");
    let mut clusters = BTreeMap::clone(&rules.clusters);
    clusters
        .get_mut(&ClusterName::new("paris").unwrap())
        .unwrap()
        .nodes
        .insert("172.30.1.9".parse().unwrap());
    rules.clusters = Arc::new(clusters.into());
    assert_eq!(
        (mirror.set_rules(rules), mirror.node_changes()),
        (Vec::new(), checks)
    );
}

#[test]
fn a_node_is_copied_when_no_other_peer_has_its_address() {
    let mut mirror = mirror();
    let (key, node) = node_record("n1", "172.30.3.1");
    let (pod_key, pod) = pod_record("10.2.1.7", LYON_IDENTITY);
    mirror.upsert(&pod_key, pod.clone());
    assert_eq!(
        mirror.upsert(&key, node.clone()),
        [],
        "a node of nice has it"
    );
    assert_eq!(
        mirror.claimed_nodes(),
        ["172.30.3.1".parse().unwrap()].into()
    );
    let writes = mirror.set_rules(AdmissionRules {
        node_owners: owners("lyon", "172.30.3.1"),
        ..lyon()
    });
    assert_eq!(writes, [put("cilium/cache/nodes/v1/lyon/n1", &node)]);
    // The host of the pod is 172.30.2.1.
    let writes = mirror.set_rules(AdmissionRules {
        node_owners: owners("nice", "172.30.2.1"),
        ..lyon()
    });
    assert_eq!(writes, [delete("cilium/cache/ip/v1/lyon/10.2.1.7")]);
}

#[test]
fn the_number_of_records_is_limited() {
    let mut mirror = mirror();
    let max = limit(Kind::Nodes);
    let key = |index: usize| format!("cilium/state/nodes/v1/lyon/n{index}");
    for index in 0..max + 7 {
        mirror.upsert(&key(index), Bytes::from_static(b"junk"));
    }
    let counts = mirror.counts();
    assert_eq!(
        counts.refused,
        [("malformed", max as u64), ("too_many", 7)].into()
    );
    assert_eq!(counts.refusals.len(), MAX_LISTED_REFUSALS + 1);
    assert!(counts.refusals[MAX_LISTED_REFUSALS].contains("more than 6500 nodes"));
    assert!(!mirror.needs_relist());
    for index in 0..max / 5 {
        mirror.delete(&key(index));
    }
    assert!(
        mirror.needs_relist(),
        "there is room for the ignored records"
    );
}

mod full {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    #[test]
    fn the_largest_kubernetes_cluster_fits_without_a_warning() {
        const NODE_COUNT: u32 = 5_000;
        /// Besides 30 pods, a node has its node IP, its router and its health address.
        const ADDRESSES_PER_FAMILY: u32 = 33;

        let mut rules = lyon();
        rules.pod_cidrs = ["11.0.0.0/8", "fd11::/16"]
            .map(|cidr| cidr.parse().unwrap())
            .into();
        let mut mirror = Mirror::new(rules);
        let origin = lyon().origin;

        for index in 0..NODE_COUNT {
            let node_ip = Ipv4Addr::from(0xac10_0001 + index).to_string();
            let ipv4 = |host| Ipv4Addr::from(0x0b00_0000 + (index << 8) + host);
            let ipv6 = |host: u32| {
                Ipv6Addr::from((0xfd11 << 112) + (u128::from(index) << 64) + u128::from(host))
            };

            let mut node = node(&format!("n{index}"), &node_ip, &format!("{}/24", ipv4(0)));
            node.ipv6_pod_cidrs = vec![format!("{}/64", ipv6(0)).parse().unwrap()];
            let key = origin.keyspace.key(&node.record_name());
            mirror.upsert(&key, node.encode(&origin).into());

            for host in 1..=ADDRESSES_PER_FAMILY {
                for address in [ipv4(host).to_string(), ipv6(host).to_string()] {
                    let mut pair = pod(&address, Some(&node_ip), LYON_IDENTITY);
                    pair.pod_name = "a-pod-with-a-long-name-".repeat(6);
                    let key = origin.keyspace.key(&pair.record_name());
                    mirror.upsert(&key, pair.encode().into());
                }
            }
        }

        let counts = mirror.counts();
        assert_eq!(counts.refusals, [""; 0]);
        assert_eq!(counts.limits["ip records"].used, 330_000);
        for (limit, usage) in &counts.limits {
            assert!(!usage.is_nearly_full(), "{limit}: {usage:?}");
        }
    }
}

/// Each CIDR has an entry in a map of all agents. Pods do not start while their policies find no room there.
#[test]
fn the_number_of_cidrs_is_limited() {
    let mut mirror = mirror();
    let with_cidrs = |index: usize, cidrs: usize| {
        let mut node = node(&format!("n{index}"), "172.30.2.1", "10.2.1.0/24");
        let cidr = |number| {
            format!("10.2.{}.{}/32", number / 256, number % 256)
                .parse()
                .unwrap()
        };
        node.ipv4_pod_cidrs = (0..cidrs).map(cidr).collect();
        (
            lyon().origin.keyspace.key(&node.record_name()),
            Bytes::from(node.encode(&lyon().origin)),
        )
    };
    let mut is_copied = |(key, value): (String, Bytes)| {
        matches!(mirror.upsert(&key, value)[..], [Write::Put { .. }])
    };
    assert!(!is_copied(with_cidrs(0, 257)));
    let fit = MAX_CIDRS / 200;
    assert!((1..=fit).all(|index| is_copied(with_cidrs(index, 200))));
    assert!(
        !is_copied(with_cidrs(fit + 1, 1))
            && !is_copied(pod_record("10.2.200.0/24", LYON_IDENTITY))
    );
    assert!(
        is_copied(pod_record("10.2.200.1", LYON_IDENTITY)),
        "an address is not in that map"
    );
    assert!(is_copied(with_cidrs(1, 199)) && is_copied(with_cidrs(fit + 1, 1)));
    assert_eq!(mirror.counts().refused, [("too_many", 3)].into());
    assert!(!mirror.needs_relist());
    for index in 1..fit / 5 {
        mirror.delete(&with_cidrs(index, 0).0);
    }
    assert!(
        mirror.needs_relist(),
        "there is room for the ignored records"
    );
}

/// The local store would refuse the copy, and all later changes of the peer would wait for it.
#[test]
fn a_service_with_a_copy_that_is_too_large_is_refused() {
    let with_label = |backends: &[&str], text: &str| {
        let mut service = service(backends);
        service.labels.insert("note".to_owned(), "TEXT".to_owned());
        let value = String::from_utf8(service.encode(&lyon().origin)).unwrap();
        Bytes::from(value.replace("TEXT", text))
    };
    let (key, _) = service_record(&[]);
    let almost_the_limit = with_label(&["10.2.1.7"], &"x".repeat((3 << 19) - 1024));
    let grows_with_escapes = with_label(&["10.2.1.7", "192.0.2.1"], &"<".repeat(10_000));
    for value in [almost_the_limit, grows_with_escapes] {
        let mut mirror = mirror();
        assert!(mirror.upsert(&key, value).is_empty());
        assert!(mirror.counts().refusals[0].contains("the copy would have"));
    }
}

#[test]
fn the_total_size_of_records_is_limited() {
    let mut mirror = mirror();
    let (good_key, good) = node_record("good", "172.30.2.1");
    mirror.upsert(&good_key, good.clone());
    let large = Bytes::from(vec![b'x'; 1 << 20]);
    let key = |index: usize| format!("cilium/state/nodes/v1/lyon/n{index}");
    let fit = (limit_bytes(Kind::Nodes) - good.len()) / large.len();
    for index in 0..fit + 2 {
        mirror.upsert(&key(index), large.clone());
    }
    let counts = mirror.counts();
    assert_eq!(
        counts.refused,
        [("too_large", fit as u64), ("too_many", 2)].into()
    );
    assert_eq!(counts.admitted, [(Kind::Nodes, 1)].into());
    // A new value that does not fit deletes the copy of the old value.
    assert_eq!(
        mirror.upsert(&good_key, large.clone()),
        [delete("cilium/cache/nodes/v1/lyon/good")]
    );
    for index in 0..fit / 2 {
        mirror.delete(&key(index));
    }
    assert!(
        mirror.needs_relist(),
        "there is room for the ignored records"
    );
    assert_eq!(
        mirror.upsert(&good_key, good.clone()),
        [put("cilium/cache/nodes/v1/lyon/good", &good)]
    );
}

#[test]
fn invalid_keys_are_counted_and_keys_of_other_kinds_are_not() {
    let mut mirror = mirror();
    assert_eq!(
        mirror.upsert("cilium/state/ip/v1/default/010.2.1.7", Bytes::new()),
        []
    );
    assert_eq!(
        mirror.upsert("cilium/state/identities/v1/value/x/192.0.2.1", Bytes::new()),
        []
    );
    assert_eq!(
        mirror.upsert("cilium/state/nodes/v1/paris/n1", Bytes::new()),
        []
    );
    assert_eq!(
        mirror.upsert(
            "cilium/state/endpointslices/v1/lyon/shop/cart-1",
            Bytes::new()
        ),
        []
    );
    assert_eq!(mirror.counts().refused, [("invalid_key", 1)].into());
    mirror.delete("cilium/state/ip/v1/default/010.2.1.7");
    assert_eq!(mirror.counts().refused, [].into());
}

/// A change by the peer, or of the rules.
#[derive(Clone, Debug)]
enum Step {
    Upsert(String, Bytes),
    Delete(String),
    Rules(AdmissionRules),
}

fn any_step() -> impl Strategy<Value = Step> {
    let record = prop_oneof![
        (0u8..4, 1u32..4)
            .prop_map(|(d, cluster)| pod_record(&format!("10.2.1.{d}"), cluster * 65_536 + 300)),
        (0u8..3, 0u8..4)
            .prop_map(|(n, d)| node_record(&format!("n{n}"), &format!("172.30.{}.{d}", d.min(2)))),
        prop::collection::vec(
            prop_oneof![
                Just("10.2.1.7"),
                Just("172.30.2.2"),
                Just("172.30.2.3"),
                Just("8.8.8.8")
            ],
            0..3
        )
        .prop_map(|backends| service_record(&backends)),
    ];
    prop_oneof![
        6 => record.clone().prop_map(|(key, value)| Step::Upsert(key, value)),
        2 => record.prop_map(|(key, _)| Step::Delete(key)),
        2 => any_rules().prop_map(Step::Rules),
    ]
}

/// Other clusters get and lose addresses of nodes, hosts and pods.
fn any_rules() -> impl Strategy<Value = AdmissionRules> {
    let address = || {
        prop::sample::select(vec![
            "172.30.1.9",
            "172.30.2.1",
            "172.30.2.2",
            "10.2.1.1",
            "10.2.1.7",
        ])
    };
    let owner = prop::sample::select(vec!["lyon", "nice"]);
    (address(), owner, address(), prop::bool::weighted(0.2)).prop_map(
        |(of_paris, owner, owned, is_narrow)| {
            let mut rules = AdmissionRules {
                node_owners: owners(owner, owned),
                ..with_node_of_paris(of_paris)
            };
            if is_narrow {
                rules.pod_cidrs = vec!["10.2.1.0/29".parse().unwrap()];
            }
            rules
        },
    )
}

fn applied(copy: &mut BTreeMap<String, Vec<u8>>, writes: Vec<Write>) {
    for write in writes {
        match write {
            Write::Put { key, value } => drop(copy.insert(key, value)),
            Write::Delete { key } => drop(copy.remove(&key)),
        }
    }
}

proptest! {
    /// Single changes and full syncs lead to the same copy.
    #[test]
    fn changes_and_full_syncs_agree(
        steps in prop::collection::vec(any_step(), 0..60),
        garbage in prop::collection::vec(any::<u8>(), 0..4),
    ) {
        let mut mirror = mirror();
        let mut records = BTreeMap::new();
        let mut copy = BTreeMap::new();
        for step in steps {
            let writes = match step {
                Step::Upsert(key, value) => {
                    records.insert(key.clone(), value.clone());
                    mirror.upsert(&key, value)
                }
                Step::Delete(key) => {
                    records.remove(&key);
                    mirror.delete(&key)
                }
                Step::Rules(rules) => mirror.set_rules(rules),
            };
            applied(&mut copy, writes);
        }
        let full_sync =  |mirror: &Mirror, copy: &BTreeMap<String, Vec<u8>>| {
            mirror.diff(copy.iter().map(|(key, value)| (key.as_str(), value.as_slice())))
        };
        prop_assert_eq!(full_sync(&mirror, &copy), []);
        let mut new = Mirror::new(mirror.rules.clone());
        for (key, value) in records {
            new.upsert(&key, value);
        }
        prop_assert_eq!(full_sync(&new, &copy), []);
        prop_assert_eq!(&new.hosts, &mirror.hosts);
        prop_assert_eq!(mirror.counts().admitted.values().sum::<usize>(), copy.len());
        // Start with an outdated record.
        let outdated = "cilium/cache/ip/v1/lyon/10.2.9.9".to_owned();
        let mut other_copy = BTreeMap::from([(outdated, garbage)]);
        let writes = full_sync(&mirror, &other_copy);
        applied(&mut other_copy, writes);
        prop_assert_eq!(other_copy, copy);
    }
}
