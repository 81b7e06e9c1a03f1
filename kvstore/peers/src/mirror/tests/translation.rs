//! The copies of a peer that this cluster sees differently than the peer sees itself.

use landbridge_kvstore_schema::{
    ClusterService, Identity, IpIdentityPair, Labels, Node, NumericIdentity, Origin, Translation,
};

use super::*;
use crate::admission::tests::origin;

const LOCAL_ID: u32 = 7;
const LOCAL_IDENTITY: u32 = LOCAL_ID * 65_536 + 300;

/// The rules for lyon, whose ID 2 is taken in this cluster.
fn renumbered() -> AdmissionRules {
    AdmissionRules {
        local_id: origin("lyon", LOCAL_ID).cluster_id,
        translation: Translation { real_id: Some(2) },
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
