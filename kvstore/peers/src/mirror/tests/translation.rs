//! The copies of a peer that this cluster sees differently than the peer sees itself.

use landbridge_kvstore_schema::{
    AddressType, Alias, ClusterService, Identity, IpIdentityPair, Labels, Node, NodeAddress,
    NumericIdentity, Origin, Translation,
};

use super::*;
use crate::admission::tests::origin;

const LOCAL_ID: u32 = 7;
const LOCAL_IDENTITY: u32 = LOCAL_ID * 65_536 + 300;

/// The rules for lyon, whose ID 2 is taken in this cluster.
fn renumbered() -> AdmissionRules {
    AdmissionRules {
        local_id: origin("lyon", LOCAL_ID).cluster_id,
        translation: Translation {
            real_id: Some(2),
            ..Translation::default()
        },
        ..lyon()
    }
}

/// How agents decode the copies.
fn copy_origin() -> Origin {
    Origin {
        keyspace: Keyspace::cache(lyon().origin.keyspace.cluster),
        cluster_id: renumbered().local_id,
    }
}

fn identity_record(number: u32) -> (String, Bytes) {
    let identity = Identity::new(
        &lyon().origin,
        NumericIdentity(LYON_IDENTITY),
        Labels::default(),
    );
    let name = RecordName::Identity(NumericIdentity(number));
    (
        lyon().origin.keyspace.key(&name),
        identity.unwrap().encode().into(),
    )
}

#[test]
fn each_kind_of_copy_is_valid_with_the_local_id() {
    let records = [
        node_record("n1", "172.30.2.1"),
        identity_record(LYON_IDENTITY),
        pod_record("10.2.1.7", LYON_IDENTITY),
        service_record(&["10.2.1.7"]),
    ];
    let origin = copy_origin();
    let mut mirror = Mirror::new(renumbered());

    for (peer_key, peer_value) in records {
        let writes = mirror.upsert(&peer_key, peer_value);
        let [Write::Put { key, value }] = &writes[..] else {
            panic!("{peer_key}: {writes:?}");
        };

        match origin.keyspace.parse(key.as_bytes()).unwrap() {
            RecordName::Node(name) => drop(Node::decode(&origin, &name, value).unwrap()),
            RecordName::Identity(number) => {
                let identity = Identity::decode(&origin, number, value).unwrap();
                assert_eq!(identity.number().0, LOCAL_IDENTITY);
            }
            RecordName::Ip(ip) => {
                let pair = IpIdentityPair::decode(&origin, ip, value).unwrap();
                assert_eq!(pair.identity.0, LOCAL_IDENTITY);
            }
            RecordName::Service(name) => {
                ClusterService::decode(&origin, &name, value).unwrap();
            }
            other => panic!("{other:?} was copied"),
        }

        assert!(mirror.counts().refused.is_empty(), "{peer_key}");
        assert_eq!(mirror.diff([(key.as_str(), &value[..])]), [], "{peer_key}");
        assert_eq!(mirror.delete(&peer_key), [delete(key)]);
    }
}

#[test]
fn a_peer_cannot_touch_a_copy_by_using_its_local_id() {
    let mut mirror = Mirror::new(renumbered());
    let (key, value) = identity_record(LYON_IDENTITY);
    assert_eq!(mirror.upsert(&key, value).len(), 1);

    for (key, value) in [
        identity_record(LOCAL_IDENTITY),
        pod_record("10.2.1.7", LOCAL_IDENTITY),
    ] {
        assert_eq!(mirror.upsert(&key, value), [], "{key}");
        assert_eq!(mirror.counts().refusals.len(), 1, "{key}");
        assert_eq!(mirror.delete(&key), [], "{key}");
    }
}

/// The rules for lyon if it has exactly the pod CIDR and the node subnet of paris.
fn aliased() -> AdmissionRules {
    let cidr = |text: &str| text.parse().unwrap();
    let alias = |real, local| Alias::new(cidr(real), cidr(local)).unwrap();

    AdmissionRules {
        pod_cidrs: vec![cidr("244.7.0.0/16"), cidr("fd4d:7::/32")],
        node_cidrs: Some(vec![cidr("172.30.1.0/24")]),
        translation: Translation {
            real_id: None,
            aliases: vec![
                alias("10.1.0.0/16", "244.7.0.0/16"),
                alias("172.30.1.0/24", "244.0.9.0/24"),
                alias("fd10:1::/32", "fd4d:7::/32"),
            ],
            uses_tunnel_addresses: true,
            is_aliased_by_peer: true,
        },
        ..lyon()
    }
}

/// The addresses of one node and one of its pods.
#[derive(Clone, Copy)]
struct Host {
    node: &'static str,
    pods: &'static str,
    pods6: &'static str,
}

const REAL: Host = Host {
    node: "172.30.1.1",
    pods: "10.1.1",
    pods6: "fd10:1:1",
};
const LOCAL: Host = Host {
    node: "244.0.9.1",
    pods: "244.7.1",
    pods6: "fd4d:7:1",
};

/// Returns records of lyon in which every field that holds an address is set.
fn records_with_all_fields(origin: &Origin, host: Host) -> Vec<(String, Bytes)> {
    let Host { pods, pods6, .. } = host;

    let mut full_node = node("n1", host.node, &format!("{pods}.0/24"));
    full_node.addresses.push(NodeAddress {
        address_type: AddressType::CiliumInternalIp,
        ip: format!("{pods}.1").parse().unwrap(),
    });
    full_node.ipv6_pod_cidrs = vec![format!("{pods6}::/64").parse().unwrap()];
    full_node.ipv4_health = format!("{pods}.2").parse().ok();
    full_node.ipv6_health = format!("{pods6}::2").parse().ok();
    full_node.ipv4_ingress = format!("{pods}.3").parse().ok();
    full_node.ipv6_ingress = format!("{pods6}::3").parse().ok();

    let pod_ip = format!("{pods}.7");
    let mut full_service = service(&[&pod_ip, &format!("{pods}.8"), host.node]);
    full_service.withheld.insert(pod_ip.parse().unwrap());

    let mut records = vec![(full_node.record_name(), full_node.encode(origin))];
    for ip in [pod_ip, format!("{pods6}::7"), format!("{pods}.16/28")] {
        let pair = pod(&ip, Some(host.node), LYON_IDENTITY);
        records.push((pair.record_name(), pair.encode()));
    }
    records.push((full_service.record_name(), full_service.encode(origin)));

    let with_key =
        |(name, value): (RecordName, Vec<u8>)| (origin.keyspace.key(&name), value.into());
    records.into_iter().map(with_key).collect()
}

#[test]
fn no_real_address_is_left_in_any_copy() {
    let copy_origin = Origin {
        keyspace: Keyspace::cache(lyon().origin.keyspace.cluster),
        ..lyon().origin
    };
    let published = records_with_all_fields(&lyon().origin, REAL);
    let expected = records_with_all_fields(&copy_origin, LOCAL);
    let mut mirror = Mirror::new(aliased());

    for ((key, value), (copy_key, copy)) in published.iter().zip(&expected) {
        assert_eq!(mirror.upsert(key, value.clone()), [put(copy_key, copy)]);
    }
    assert_eq!(mirror.counts().refusals, [""; 0]);
    assert!(
        mirror
            .claimed_nodes()
            .contains(&LOCAL.node.parse().unwrap())
    );

    for ((key, _), (copy_key, _)) in published.iter().zip(&expected).rev() {
        assert_eq!(mirror.delete(key), [delete(copy_key)]);
    }
}

#[test]
fn a_peer_cannot_touch_a_copy_by_publishing_its_alias() {
    let origin = lyon().origin;
    let mut mirror = Mirror::new(aliased());
    for (key, value) in records_with_all_fields(&origin, REAL) {
        mirror.upsert(&key, value);
    }

    let other_node = node("n2", "172.30.1.2", "244.7.2.0/24");
    let other_service = ClusterService {
        name: NamespacedName::new("shop", "other").unwrap(),
        ..service(&["244.7.1.7", LOCAL.node])
    };
    let mut hostile = vec![
        (other_node.record_name(), other_node.encode(&origin)),
        (other_service.record_name(), other_service.encode(&origin)),
    ];
    for (ip, host) in [
        ("244.7.1.7", REAL.node),
        ("fd4d:7:1::7", REAL.node),
        ("10.1.1.9", LOCAL.node),
    ] {
        let pair = pod(ip, Some(host), LYON_IDENTITY);
        hostile.push((pair.record_name(), pair.encode()));
    }

    for (name, value) in hostile {
        let key = origin.keyspace.key(&name);
        assert_eq!(mirror.upsert(&key, value.into()), [], "{key}");

        let refusals = mirror.counts().refusals;
        assert!(
            refusals.len() == 1 && refusals[0].contains("this cluster's alias for"),
            "{key}: {refusals:?}"
        );
        assert_eq!(mirror.delete(&key), [], "{key}");
    }
}

#[test]
fn a_refusal_names_the_addresses_that_the_peer_knows() {
    let mut mirror = Mirror::new(aliased());
    let pair = pod("10.9.1.7", Some(REAL.node), LYON_IDENTITY);
    let key = lyon().origin.keyspace.key(&pair.record_name());

    assert_eq!(mirror.upsert(&key, pair.encode().into()), []);

    let refusals = mirror.counts().refusals;
    assert!(
        refusals[0].ends_with("not in the agreed pod CIDRs 10.1.0.0/16, fd10:1::/32"),
        "{refusals:?}"
    );
}
