use std::sync::Arc;

use landbridge_kvstore_schema::{AdvertisedAddresses, RouterAddress};
use serde_json::json;

use super::*;
use crate::model::Object;
use crate::model::gateway::CertificateSource;

fn object(spec: &Value) -> Value {
    json!({"metadata": {"name": "tor"}, "spec": spec})
}

fn peer_config(spec: &Value) -> PeerConfig {
    PeerConfig::from_kubernetes(&object(spec), &mut Warnings::new()).unwrap()
}

fn cluster_config_with(peer: &Value) -> Value {
    object(&json!({"bgpInstances": [{"name": "main", "localASN": 64512, "peers": [peer]}]}))
}

fn advertisement_with(entry: &Value) -> Value {
    object(&json!({"advertisements": [entry]}))
}

#[test]
fn a_peer_has_an_address_or_is_the_default_gateway() {
    let discovery = json!({"mode": "DefaultGateway", "defaultGateway": {"addressFamily": "ipv6"}});
    let cases = [
        (
            json!({"name": "r", "peerAddress": "192.0.2.1", "peerASN": 65000}),
            "192.0.2.1",
            Some(65_000),
        ),
        (
            json!({"name": "r", "autoDiscovery": discovery, "peerASN": 0}),
            "gateway6",
            None,
        ),
    ];

    for (peer, address, asn) in cases {
        let config =
            ClusterConfig::from_kubernetes(&cluster_config_with(&peer), &mut Warnings::new());

        let peer = &config.unwrap().record.instances[0].peers[0];
        assert_eq!(peer.address, address.parse::<RouterAddress>().unwrap());
        assert_eq!(peer.asn, asn);
    }
}

#[test]
fn graceful_restart_is_on_unless_it_is_turned_off() {
    let cases = [
        (json!({}), Some(120)),
        (
            json!({"gracefulRestart": {"enabled": true, "restartTimeSeconds": 15}}),
            Some(15),
        ),
        (
            json!({"gracefulRestart": {"enabled": false, "restartTimeSeconds": 120}}),
            None,
        ),
    ];

    for (spec, expected) in cases {
        assert_eq!(
            peer_config(&spec).record.transport.restart_seconds,
            expected
        );
    }
}

#[test]
fn each_kind_of_service_address_gets_an_entry_with_the_attributes() {
    let entry = json!({
        "advertisementType": "Service",
        "service": {"addresses": ["LoadBalancerIP", "ExternalIP"]},
        "selector": {"matchExpressions": [{"key": "any", "operator": "NotIn", "values": ["never"]}]},
        "attributes": {"localPreference": 150, "communities": {"standard": ["65000:1"], "wellKnown": ["no-export"], "large": ["1:2:3"]}},
    });
    let mut warnings = Warnings::new();

    let advertisement =
        Advertisement::from_kubernetes(&advertisement_with(&entry), &mut warnings).unwrap();

    let [load_balancers, external_ips] = &advertisement.record.entries[..] else {
        panic!("{advertisement:?}");
    };
    assert!(matches!(
        load_balancers.addresses,
        AdvertisedAddresses::LoadBalancerIps(_)
    ));
    assert!(matches!(
        external_ips.addresses,
        AdvertisedAddresses::ExternalIps(_)
    ));
    assert_eq!(external_ips.attributes.communities.len(), 3);
    assert_eq!(external_ips.attributes.local_preference, Some(150));
    assert!(warnings.is_empty());
}

#[test]
fn what_announces_less_than_it_says_is_a_warning() {
    let cases = [
        (
            json!({"advertisementType": "CiliumPodIPPool", "selector": {}}),
            "use PodCIDR",
        ),
        (
            json!({"advertisementType": "Service", "service": {"addresses": ["ExternalIP"]}}),
            "without a selector",
        ),
    ];

    for (entry, expected) in cases {
        let mut warnings = Warnings::new();
        Advertisement::from_kubernetes(&advertisement_with(&entry), &mut warnings).unwrap();

        assert!(warnings[0].message.contains(expected), "{warnings:?}");
    }
}

#[test]
fn an_invalid_field_is_named_with_its_value() {
    let warnings = &mut Warnings::new();
    let with_bfd = |value: &str, spec: Value| json!({"metadata": {"name": "tor", "annotations": {"landbridge.io/bfd": value}}, "spec": spec});
    let bad_community = json!({"advertisementType": "PodCIDR", "attributes": {"communities": {"standard": ["70000:1"]}}});

    let cases = [
        (
            ClusterConfig::from_kubernetes(&cluster_config_with(&json!({"name": "r"})), warnings)
                .err(),
            "peers[0]: the peer has no address",
        ),
        (
            ClusterConfig::from_kubernetes(
                &cluster_config_with(&json!({"name": "r", "peerAddress": "10.0.0.1/32"})),
                warnings,
            )
            .err(),
            "peerAddress: invalid router address \"10.0.0.1/32\"",
        ),
        (
            PeerConfig::from_kubernetes(
                &object(&json!({"timers": {"holdTimeSeconds": 2}})),
                warnings,
            )
            .err(),
            "holdTimeSeconds: invalid time 2",
        ),
        (
            PeerConfig::from_kubernetes(&object(&json!({"authSecret": "typo"})), warnings).err(),
            "authSecret",
        ),
        (
            PeerConfig::from_kubernetes(&with_bfd("5ms", json!({})), warnings).err(),
            "invalid value \"5ms\"",
        ),
        (
            PeerConfig::from_kubernetes(&with_bfd("true", json!({"ebgpMultihop": 4})), warnings)
                .err(),
            "ebgpMultihop: BFD needs",
        ),
        (
            Advertisement::from_kubernetes(&advertisement_with(&bad_community), warnings).err(),
            "standard[0]: invalid community \"70000:1\"",
        ),
        (
            PeerConfig::from_kubernetes(
                &json!({"metadata": {"name": "landbridge-settings"}, "spec": {}}),
                warnings,
            )
            .err(),
            "is reserved",
        ),
    ];

    for (error, expected) in cases {
        let error = error.expect(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_peer_config_is_published_only_with_its_password() {
    let settings = BgpSettings::default();
    let secret_in = |namespace: &str| {
        let secret = json!({"metadata": {"name": "md5", "namespace": namespace}, "stringData": {"password": "swordfish"}});
        Object::Secret(Arc::new(
            CertificateSource::from_secret(&secret, &mut Warnings::new()).unwrap(),
        ))
    };
    let config = Object::BgpPeerConfig(Arc::new(peer_config(&json!({"authSecretRef": "md5"}))));
    let id = config.id();
    let mut objects: Objects = [config, secret_in("tenant")].into_iter().collect();

    let without_password = records(&objects, &settings, |_| false);
    assert_eq!(without_password.records, []);
    assert_eq!(
        without_password.kept_keys,
        ["landbridge/local/bgp/peer-configs/tor"]
    );
    let problem = problem_of(&id, &objects, &settings).unwrap();
    assert!(
        problem.contains("create Secret kube-system/md5"),
        "{problem}"
    );

    objects.insert(secret_in("kube-system"));
    let [(key, value)] = &records(&objects, &settings, |_| false).records[..] else {
        panic!("there is not exactly one record");
    };
    let password = BgpPeerConfig::decode(key, value)
        .unwrap()
        .transport
        .password;
    assert_eq!(password.unwrap().expose(), b"swordfish");
    assert_eq!(problem_of(&id, &objects, &settings), None);
}

#[test]
fn a_cluster_config_is_held_back_while_nodes_would_lack_its_peer_config() {
    let cases = [
        ("typo", json!({}), true, false),
        ("tor", json!({}), false, true),
        ("tor", json!({"authSecretRef": "missing"}), false, false),
        ("tor", json!({"authSecretRef": "missing"}), true, true),
    ];

    for (reference, peer_spec, is_stored, is_written) in cases {
        let peer =
            json!({"name": "r", "peerAddress": "192.0.2.1", "peerConfigRef": {"name": reference}});
        let config =
            ClusterConfig::from_kubernetes(&cluster_config_with(&peer), &mut Warnings::new());
        let objects = Objects::from_iter([
            Object::BgpClusterConfig(Arc::new(config.unwrap())),
            Object::BgpPeerConfig(Arc::new(peer_config(&peer_spec))),
        ]);

        let result = records(&objects, &BgpSettings::default(), |_| is_stored);

        let key = "landbridge/local/bgp/cluster-configs/tor".to_owned();
        assert_eq!(
            result.records.iter().any(|(written, _)| *written == key),
            is_written
        );
        assert_eq!(result.kept_keys.contains(&key), !is_written);
        assert!(is_written || !result.problems.is_empty());
    }
}
