//! Which BGP records a cluster publishes, and which addresses it lets nodes announce.

use std::collections::BTreeMap;
use std::hash::RandomState;
use std::net::IpAddr;
use std::time::UNIX_EPOCH;

use landbridge_apiserver::publish::{ClusterFacts, Publication};
use landbridge_kvstore_client::Write;
use landbridge_kvstore_schema::{LandbridgeRecord as _, LocalService};
use landbridge_objects::control_plane::{Allocations, complete};
use landbridge_objects::{ObjectId, Objects};
use serde_json::{Value, json};

use super::support::{facts, objects, publish};

const SERVICE_KEY: &str = "landbridge/local/services/shop/web";
const ADVERTISEMENT_KEY: &str = "landbridge/local/bgp/advertisements/all";

fn advertisement() -> Value {
    let entry = json!({
        "advertisementType": "Service",
        "service": {"addresses": ["LoadBalancerIP", "ExternalIP"]},
        "selector": {},
    });
    json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumBGPAdvertisement",
        "metadata": {"name": "all"},
        "spec": {"advertisements": [entry]},
    })
}

fn service(mut spec: Value, status_ip: Option<&str>) -> Value {
    spec["ports"] = json!([{"port": 80}]);
    let ingress: Vec<_> = status_ip.iter().map(|ip| json!({"ip": ip})).collect();
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "web", "namespace": "shop"},
        "spec": spec,
        "status": {"loadBalancer": {"ingress": ingress}},
    })
}

fn facts_with_pool(external_ip_cidr: Option<&str>) -> ClusterFacts {
    let mut facts = facts("a", 1);
    facts.cidrs.load_balancers.ranges = vec!["192.0.2.7-192.0.2.9".parse().unwrap()];
    facts.cidrs.load_balancers.is_default = true;
    facts.external_ips.cidrs = external_ip_cidr
        .iter()
        .map(|cidr| cidr.parse().unwrap())
        .collect();
    facts
}

#[test]
fn a_tenant_gets_routes_only_for_addresses_from_the_administrators_ranges() {
    let allowed = Some("198.51.100.0/24");
    let load_balancer = json!({"type": "LoadBalancer"});
    let of_class = |class: &str| json!({"type": "LoadBalancer", "loadBalancerClass": class});
    let cases = [
        (
            service(load_balancer.clone(), None),
            None,
            Some("192.0.2.7"),
        ),
        (
            service(of_class("io.cilium/bgp-control-plane"), None),
            None,
            Some("192.0.2.7"),
        ),
        (
            service(of_class("io.cilium/l2-announcer"), None),
            None,
            None,
        ),
        (
            service(of_class("example.com/other"), Some("192.0.2.8")),
            None,
            None,
        ),
        (service(load_balancer, Some("203.0.113.1")), None, None),
        (
            service(
                json!({"type": "LoadBalancer", "loadBalancerIP": "203.0.113.1"}),
                None,
            ),
            None,
            None,
        ),
        (
            service(json!({"externalIPs": ["203.0.113.1"]}), None),
            None,
            None,
        ),
        (
            service(json!({"externalIPs": ["203.0.113.1"]}), None),
            allowed,
            None,
        ),
        (
            service(json!({"externalIPs": ["192.0.2.8"]}), None),
            Some("192.0.2.0/24"),
            None,
        ),
        (
            service(json!({"externalIPs": ["198.51.100.1"]}), None),
            allowed,
            Some("198.51.100.1"),
        ),
    ];

    for (service, external_ip_cidr, expected) in cases {
        let declared = objects(&format!("{}\n---\n{service}", advertisement()));
        let (records, _) = publish(&declared, &facts_with_pool(external_ip_cidr));

        let record = LocalService::decode(SERVICE_KEY, records[SERVICE_KEY].as_bytes()).unwrap();
        let routable = record.external.routable.unwrap_or_default();
        let addresses: Vec<_> = routable
            .load_balancer_ips
            .union(&routable.external_ips)
            .map(IpAddr::to_string)
            .collect();
        assert_eq!(addresses, Vec::from_iter(expected), "{service}");
    }
}

#[test]
fn a_cluster_without_bgp_publishes_nothing_for_it() {
    let declared = objects(&service(json!({"type": "LoadBalancer"}), None).to_string());

    let (records, _) = publish(&declared, &facts_with_pool(None));

    assert!(!records[SERVICE_KEY].contains("routable"));
    assert!(!records.keys().any(|key| key.contains("/bgp/")));
}

#[test]
fn the_record_of_an_invalid_object_survives_a_restart_and_goes_with_the_object() {
    let mut publication = Publication::new(facts("a", 1), RandomState::new());
    publication.replace_stored([(ADVERTISEMENT_KEY, &b"{}"[..])].into_iter());
    let mut is_deleted_with = |objects| {
        publication.set_objects(objects, Allocations::default());
        let mut writes = publication.writes(UNIX_EPOCH).flatten();
        writes.any(|write| matches!(write, Write::Delete { key } if key == ADVERTISEMENT_KEY))
    };

    let mut with_invalid_object = Objects::default();
    let id = ObjectId::new("CiliumBGPAdvertisement", None, "all");
    with_invalid_object
        .invalid_objects
        .insert(id, "a typo".to_owned());

    assert!(!is_deleted_with(with_invalid_object));
    assert!(is_deleted_with(Objects::default()));
}

#[test]
fn services_stay_routable_while_the_stored_advertisement_cannot_be_read() {
    let id = ObjectId::new("CiliumBGPAdvertisement", None, "all");
    let broken_manifest = |objects: &mut Objects| objects.is_complete = false;
    let invalid_object =
        |objects: &mut Objects| drop(objects.invalid_objects.insert(id.clone(), String::new()));

    for damage in [&broken_manifest as &dyn Fn(&mut Objects), &invalid_object] {
        let facts = facts_with_pool(None);
        let mut declared = objects(&service(json!({"type": "LoadBalancer"}), None).to_string());
        damage(&mut declared);
        let completed = complete(&declared, &Allocations::default(), &facts.cidrs);

        let mut publication = Publication::new(facts, RandomState::new());
        publication.replace_stored([(ADVERTISEMENT_KEY, &b"{}"[..])].into_iter());
        publication.set_objects(completed.objects, completed.allocations);

        let record = publication
            .writes(UNIX_EPOCH)
            .flatten()
            .find_map(|write| match write {
                Write::Put { key, value } if key == SERVICE_KEY => {
                    LocalService::decode(&key, &value).ok()
                }
                _ => None,
            });
        assert!(record.unwrap().external.routable.is_some());
    }
}

#[test]
fn a_deleted_peer_config_stays_as_long_as_a_stored_cluster_config_needs_it() {
    const OLD_KEY: &str = "landbridge/local/bgp/peer-configs/old";
    let manifests = |reference: &str, peer_config: &str| {
        let peer =
            json!({"name": "r", "peerAddress": "192.0.2.1", "peerConfigRef": {"name": reference}});
        let instance = json!({"name": "main", "localASN": 64512, "peers": [peer]});
        let object = |kind: &str, name: &str, spec: Value| json!({"apiVersion": "cilium.io/v2", "kind": kind, "metadata": {"name": name}, "spec": spec});

        let cluster_config = object(
            "CiliumBGPClusterConfig",
            "all",
            json!({"bgpInstances": [instance]}),
        );
        let peer_config = object("CiliumBGPPeerConfig", peer_config, json!({}));
        objects(&format!("{cluster_config}\n---\n{peer_config}"))
    };

    for restarts in [false, true] {
        let mut store = BTreeMap::<String, Vec<u8>>::new();
        let mut publication = Publication::new(facts("a", 1), RandomState::new());

        // The peer config is renamed first, and the reference follows later.
        for (reference, peer_config, is_old_stored) in [
            ("old", "old", true),
            ("old", "new", true),
            ("old", "newer", true),
            ("newer", "newer", false),
        ] {
            if restarts {
                publication = Publication::new(facts("a", 1), RandomState::new());
                publication.replace_stored(store.iter().map(|(key, value)| (&key[..], &value[..])));
            }

            publication.set_objects(manifests(reference, peer_config), Allocations::default());
            for write in publication.writes(UNIX_EPOCH).flatten() {
                match write {
                    Write::Put { key, value } => store.insert(key, value),
                    Write::Delete { key } => store.remove(&key),
                };
            }
            assert_eq!(
                store.contains_key(OLD_KEY),
                is_old_stored,
                "{reference} {peer_config} {restarts}"
            );
        }
    }
}

#[test]
fn nodes_decide_about_last_resorts_and_unused_configs() {
    let not_ready =
        |message: &str| json!([{"type": "Ready", "status": "False", "message": message}]);

    // Each row has the node's rack, whether it is cordoned, its conditions, and whether it is leaving.
    let rows = [
        ("one", false, json!([]), false),
        ("one", true, json!([]), true),
        ("one", false, not_ready("node is shutting down"), true),
        ("one", false, not_ready("container runtime is down"), false),
        ("two", false, json!([]), false),
    ];
    for (rack, is_cordoned, conditions, is_leaving) in rows {
        let address = json!({"type": "InternalIP", "address": "172.30.1.1"});
        let node = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": "a1", "labels": {"rack": rack}},
            "spec": {"unschedulable": is_cordoned},
            "status": {"addresses": [address], "conditions": conditions},
        });
        let instance = json!({"name": "main", "localASN": 64512, "peers": [{"name": "r", "peerAddress": "192.0.2.1"}]});
        let config = json!({
            "apiVersion": "cilium.io/v2",
            "kind": "CiliumBGPClusterConfig",
            "metadata": {"name": "one"},
            "spec": {"nodeSelector": {"matchLabels": {"rack": "one"}}, "bgpInstances": [instance]},
        });

        let (records, problems) =
            publish(&objects(&format!("{node}\n---\n{config}")), &facts("a", 1));

        let mut values = records.values();
        let is_marked = values.any(|value| value.contains("landbridge.io/leaving"));
        assert_eq!(is_marked, is_leaving, "{node}");
        assert_eq!(problems.concat().contains("matches no node"), rack == "two");
    }
}

#[test]
fn cluster_ips_are_announced_only_if_nodes_serve_them() {
    let advertisement = advertisement()
        .to_string()
        .replace("ExternalIP", "ClusterIP");
    let declared = objects(&format!(
        "{advertisement}\n---\n{}",
        service(json!({}), None)
    ));

    for is_served in [false, true] {
        let mut facts = facts("a", 1);
        facts.external_ips.includes_cluster_ips = is_served;
        let (records, problems) = publish(&declared, &facts);

        let record = LocalService::decode(SERVICE_KEY, records[SERVICE_KEY].as_bytes()).unwrap();
        let routable = record.external.routable.unwrap_or_default();
        assert_eq!(routable.cluster_ips.len(), usize::from(is_served));

        let has_advice =
            format!("{problems:?}").contains("set the chart value bpf.lbExternalClusterIP");
        assert_eq!(has_advice, !is_served);
    }
}
