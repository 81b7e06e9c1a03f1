//! Cilium's objects for load balancer addresses: which service gets an address, and who announces it.

use std::collections::BTreeMap;
use std::hash::RandomState;
use std::time::UNIX_EPOCH;

use landbridge_apiserver::publish::{ClusterFacts, Publication};
use landbridge_kvstore_client::Write;
use landbridge_kvstore_schema::{
    BalanceAlgorithm, LandbridgeRecord as _, LocalService, ServiceCidrs,
};
use landbridge_objects::control_plane::{Allocations, complete};
use landbridge_objects::{ObjectId, Objects};
use serde_json::{Value, json};

use super::support::{facts, objects, publish};

const SERVICE_KEY: &str = "landbridge/local/services/shop/web";

/// A cluster with the pool `192.0.2.1-192.0.2.9` in its settings, which remembers its allocations.
struct Cluster {
    facts: ClusterFacts,
    allocations: Allocations,
    problems: Vec<String>,
}

impl Cluster {
    fn new() -> Self {
        let mut facts = facts("a", 1);
        facts.cidrs.load_balancers.ranges = vec!["192.0.2.1-192.0.2.9".parse().unwrap()];
        facts.cidrs.load_balancers.is_default = true;

        Self {
            facts,
            allocations: Allocations::default(),
            problems: Vec::new(),
        }
    }

    /// Replaces all objects. Returns the address of each service that has one, by the service's name.
    fn apply(&mut self, manifests: &[Value]) -> BTreeMap<String, String> {
        self.assign(&declare(manifests))
    }

    fn assign(&mut self, declared: &Objects) -> BTreeMap<String, String> {
        let completed = complete(declared, &self.allocations, &self.facts.cidrs);
        self.allocations = completed.allocations;
        self.problems = completed.problems;

        let ips = self.allocations.load_balancer_ips.iter();
        ips.map(|(name, ips)| (name.name.to_string(), ips.first().unwrap().to_string()))
            .collect()
    }

    #[track_caller]
    fn assert_problem(&self, text: &str) {
        let mut problems = self.problems.iter();
        let is_reported = problems.any(|problem| problem.contains(text));
        assert!(is_reported, "{text:?} is not in {:?}", self.problems);
    }

    /// Returns the record of the service `shop/web`, and the problems of the cluster.
    fn publish(&self, declared: &Objects) -> (LocalService, Vec<String>) {
        let (records, problems) = publish(declared, &self.facts);
        let record = LocalService::decode(SERVICE_KEY, records[SERVICE_KEY].as_bytes()).unwrap();
        (record, problems)
    }
}

fn declare(manifests: &[Value]) -> Objects {
    let documents: Vec<_> = manifests.iter().map(Value::to_string).collect();
    objects(&documents.join("\n---\n"))
}

fn pool(name: &str, cidr: &str) -> Value {
    json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumLoadBalancerIPPool",
        "metadata": {"name": name},
        "spec": {"blocks": [{"cidr": cidr}]},
    })
}

/// Returns a pool for the services of the namespace `shop`.
fn shop_pool(cidr: &str) -> Value {
    let selector = json!({"matchLabels": {"io.kubernetes.service.namespace": "shop"}});
    with(pool("shop", cidr), "serviceSelector", selector)
}

fn service(namespace: &str, name: &str) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": 80}]},
    })
}

/// Sets a field in the `spec` of an object.
fn with(mut object: Value, field: &str, value: impl Into<Value>) -> Value {
    object["spec"][field] = value.into();
    object
}

#[test]
fn a_service_gets_an_address_from_the_first_pool_that_selects_it_and_has_one() {
    let mut cluster = Cluster::new();
    let addresses = cluster.apply(&[
        shop_pool("198.51.100.7/32"),
        service("bank", "vault"),
        service("shop", "cart"),
        service("shop", "web"),
    ]);

    assert_eq!(addresses["cart"], "198.51.100.7");
    assert_eq!(addresses["vault"], "192.0.2.1");
    assert_eq!(addresses["web"], "192.0.2.2");
    assert_eq!(cluster.problems, [""; 0]);
}

#[test]
fn a_tenant_gets_no_address_from_the_pool_of_another_namespace() {
    let mut forged = service("bank", "forged");
    forged["metadata"]["labels"] = json!({"io.kubernetes.service.namespace": "shop"});
    let requesting = with(service("bank", "asking"), "loadBalancerIP", "198.51.100.1");

    let mut cluster = Cluster::new();
    cluster.facts.cidrs.load_balancers.ranges.clear();
    let addresses = cluster.apply(&[shop_pool("198.51.100.0/24"), forged, requesting]);

    assert_eq!(addresses, BTreeMap::new());
    cluster.assert_problem("CiliumLoadBalancerIPPool shop does not select the service");
    cluster.assert_problem("no enabled pool with IPv4 addresses selects it");

    let external = with(
        service("shop", "web"),
        "externalIPs",
        json!(["198.51.100.9"]),
    );
    let (record, _) = cluster.publish(&declare(&[shop_pool("198.51.100.0/24"), external]));
    assert_eq!(record.external.addresses, record.external.assigned);
}

#[test]
fn a_pool_for_one_namespace_has_no_reserve() {
    let mut manifests = vec![shop_pool("198.51.100.0/28")];
    manifests.extend((0..16).map(|number| service("shop", &format!("web-{number}"))));

    let addresses = Cluster::new().apply(&manifests);
    assert!(addresses.values().all(|ip| ip.starts_with("198.51.100.")));
}

#[test]
fn a_changed_pool_takes_an_address_away_only_if_it_no_longer_offers_it() {
    let original = shop_pool("198.51.100.0/24");
    let for_others = json!({"matchLabels": {"app": "other"}});
    let mut overlapping = original.clone();
    overlapping["spec"]["blocks"] = json!([{"cidr": "198.51.100.0/24"}, {"start": "192.0.2.9"}]);

    // Each row has the changed pool, and the addresses of the old and of a new service.
    let rows = [
        (
            with(original.clone(), "disabled", true),
            "198.51.100.0",
            "192.0.2.1",
        ),
        (overlapping, "198.51.100.0", "192.0.2.1"),
        (
            with(original.clone(), "serviceSelector", for_others),
            "192.0.2.1",
            "192.0.2.2",
        ),
        (shop_pool("203.0.113.0/24"), "203.0.113.0", "203.0.113.1"),
    ];
    for (changed, old_address, new_address) in rows {
        let mut cluster = Cluster::new();
        cluster.apply(&[original.clone(), service("shop", "cart")]);

        let services = [service("shop", "cart"), service("shop", "web")];
        let addresses = cluster.apply(&[&services[..], std::slice::from_ref(&changed)].concat());
        assert_eq!(addresses["cart"], old_address, "{changed}");
        assert_eq!(addresses["web"], new_address, "{changed}");
    }
}

#[test]
fn services_keep_their_addresses_while_a_pool_cannot_be_used() {
    let web = service("shop", "web");
    let mut with_invalid_pool = declare(std::slice::from_ref(&web));
    let mut with_unreadable_file = with_invalid_pool.clone();
    let id = ObjectId::new("CiliumLoadBalancerIPPool", None, "shop");
    with_invalid_pool.invalid_objects.insert(id, String::new());
    with_unreadable_file.is_complete = false;

    let with_typo = declare(&[shop_pool("10.1.100.0/24"), web.clone()]);

    for damaged in [with_invalid_pool, with_unreadable_file, with_typo] {
        let mut cluster = Cluster::new();
        let addresses = cluster.apply(&[shop_pool("198.51.100.0/24"), web.clone()]);
        assert_eq!(cluster.assign(&damaged), addresses);
    }
}

#[test]
fn a_new_publisher_announces_only_former_pools_while_a_pool_or_policy_is_invalid() {
    let former_pools = ServiceCidrs {
        cidrs: Vec::new(),
        load_balancer_pool: vec!["198.51.100.0/24".parse().unwrap()],
    };
    let stored_key = ServiceCidrs::key().to_string();
    let stored_value = former_pools.encode();

    for (address, is_announced) in [("198.51.100.7", true), ("203.0.113.7", false)] {
        let mut declared = declare(&[with_assigned_address(service("shop", "web"), address)]);
        for kind in ["CiliumLoadBalancerIPPool", "CiliumL2AnnouncementPolicy"] {
            let id = ObjectId::new(kind, None, "damaged");
            declared.invalid_objects.insert(id, String::new());
        }

        let mut publication = Publication::new(Cluster::new().facts, RandomState::new());
        publication.replace_stored([(stored_key.as_str(), &stored_value[..])].into_iter());
        publication.set_objects(declared, Allocations::default());

        let mut writes = publication.writes(UNIX_EPOCH).flatten();
        let record = writes.find_map(|write| match write {
            Write::Put { key, value } if key == SERVICE_KEY => {
                LocalService::decode(&key, &value).ok()
            }
            _ => None,
        });
        assert_eq!(
            !record.unwrap().external.announced.is_empty(),
            is_announced,
            "{address}"
        );
    }
}

#[test]
fn a_manifest_cannot_claim_an_address_in_its_status() {
    let forged = with_assigned_address(service("shop", "web"), "192.0.2.7");
    let forged = with(forged, "loadBalancerIP", "203.0.113.7");

    let (record, _) = Cluster::new().publish(&declare(&[forged]));
    assert!(record.external.announced.is_empty(), "{record:?}");
}

/// Gives a service the status that says that Landbridge has assigned `address` to it.
fn with_assigned_address(mut service: Value, address: &str) -> Value {
    let condition = json!({
        "type": "landbridge.io/LoadBalancerAddress",
        "status": "True",
        "message": format!("assigned {address}"),
    });
    service["status"] =
        json!({"loadBalancer": {"ingress": [{"ip": address}]}, "conditions": [condition]});
    service
}

#[test]
fn a_pool_in_conflict_says_with_what() {
    let mut younger = pool("first-by-name", "198.51.100.128/25");
    younger["metadata"]["creationTimestamp"] = json!("2027-01-02T00:00:00Z");
    let mut older = pool("older", "198.51.100.0/24");
    older["metadata"]["creationTimestamp"] = json!("2027-01-01T00:00:00Z");

    let mut cluster = Cluster::new();
    cluster.apply(&[
        younger,
        older,
        pool("pods", "10.1.7.0/24"),
        pool("services", "10.96.0.0/24"),
    ]);

    cluster.assert_problem("first-by-name: it overlaps CiliumLoadBalancerIPPool older");
    cluster.assert_problem("pods: 10.1.7.0/24 overlaps 10.1.0.0/16");
    cluster.assert_problem("services: 10.96.0.0/24 overlaps 10.96.0.0/16");
    assert_eq!(cluster.problems.len(), 3);
}

#[test]
fn a_service_without_an_algorithm_gets_the_default_of_the_cluster() {
    let mut cluster = Cluster::new();
    cluster.facts.default_algorithm = BalanceAlgorithm::Maglev;

    for (annotations, expected) in [
        (json!({}), BalanceAlgorithm::Maglev),
        (
            json!({"service.cilium.io/lb-algorithm": "random"}),
            BalanceAlgorithm::Random,
        ),
    ] {
        let mut web = service("shop", "web");
        web["metadata"]["annotations"] = annotations;

        let (record, _) = cluster.publish(&declare(&[web]));
        assert_eq!(record.balance.algorithm, expected);
    }
}

fn l2_policy(spec: &Value) -> Value {
    let policy = json!({
        "apiVersion": "cilium.io/v2alpha1",
        "kind": "CiliumL2AnnouncementPolicy",
        "metadata": {"name": "lan"},
        "spec": spec,
    });
    with(policy, "loadBalancerIPs", true)
}

#[test]
fn policies_decide_which_nodes_announce_an_address() {
    let of_object = shop_pool("198.51.100.0/24");
    let for_all = l2_policy(&json!({}));
    let for_others = l2_policy(&json!({"serviceSelector": {"matchLabels": {"app": "other"}}}));
    let for_edge = l2_policy(&json!({"nodeSelector": {"matchLabels": {"role": "edge"}}}));

    // Each row has the pools and policies, whether the address is announced, and whether only some
    // nodes may announce it.
    let rows = [
        (vec![], true, false),
        (vec![for_others.clone()], true, false),
        (vec![for_edge.clone()], true, true),
        (vec![of_object.clone()], false, false),
        (vec![of_object.clone(), for_others], false, false),
        (vec![of_object.clone(), for_all], true, false),
        (vec![of_object, for_edge], true, true),
    ];
    for (mut manifests, is_announced, has_selector) in rows {
        let address = json!({"type": "InternalIP", "address": "172.30.1.1"});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a1"}, "status": {"addresses": [address]}});
        manifests.extend([node, service("shop", "web")]);
        let (record, problems) = Cluster::new().publish(&declare(&manifests));

        let external = record.external;
        assert_eq!(external.assigned.len(), 1);
        assert!(external.pool_addresses().eq(external.assigned.clone()));
        assert_eq!(
            !external.announced.is_empty(),
            is_announced,
            "{manifests:?}"
        );
        assert_eq!(
            !external.announcers.is_empty(),
            has_selector,
            "{manifests:?}"
        );

        let lacks_nodes = problems.iter().any(|text| text.contains("matches no node"));
        assert_eq!(lacks_nodes, has_selector, "{problems:?}");
    }
}

#[test]
fn external_ips_are_announced_only_within_the_administrators_ranges() {
    // Each row has the allowed range, whether the policy asks for external IPs, and the outcome.
    let rows = [
        (Some("198.51.100.0/24"), true, Ok(true)),
        (Some("198.51.100.0/24"), false, Ok(false)),
        (
            Some("203.0.113.0/24"),
            true,
            Err("not in the allowed ranges"),
        ),
        (None, true, Err("set --external-ip-cidr")),
    ];

    for (cidr, has_external_ips, expected) in rows {
        let mut cluster = Cluster::new();
        cluster.facts.external_ips.cidrs = cidr.iter().map(|cidr| cidr.parse().unwrap()).collect();
        let policy = l2_policy(&json!({"externalIPs": has_external_ips}));
        let service = with(service("shop", "web"), "externalIPs", ["198.51.100.7"]);

        let (record, problems) = cluster.publish(&declare(&[policy, service]));

        let announced = record.external.announced_external_ips;
        let is_announced = announced.contains(&"198.51.100.7".parse().unwrap());
        assert_eq!(is_announced, expected == Ok(true), "{cidr:?}");
        if let Err(reason) = expected {
            assert!(problems.concat().contains(reason), "{problems:?}");
        }
    }
}

#[test]
fn a_policy_for_external_ips_does_not_limit_the_pool_address() {
    let mut cluster = Cluster::new();
    cluster.facts.external_ips.cidrs = ["198.51.100.0/24".parse().unwrap()].into();
    let policy = l2_policy(&json!({"externalIPs": true, "interfaces": ["eth1"]}));
    let policy = with(policy, "loadBalancerIPs", false);
    let service = with(service("shop", "web"), "externalIPs", ["198.51.100.7"]);

    let (record, _) = cluster.publish(&declare(&[policy, service]));

    assert_eq!(record.external.l2_addresses().count(), 2);
    assert_eq!(record.external.announcers, [].into());
}

/// Returns a service with the sharing key `mail`, which accepts the namespaces in the list `accepted`.
fn sharing(namespace: &str, name: &str, port: u16, accepted: &str) -> Value {
    let mut service = with(service(namespace, name), "ports", json!([{"port": port}]));
    service["metadata"]["annotations"] = json!({
        "lbipam.cilium.io/sharing-key": "mail",
        "lbipam.cilium.io/sharing-cross-namespace": accepted,
    });
    service
}

fn with_local_traffic(service: Value, health_check_port: u16) -> Value {
    let service = with(service, "externalTrafficPolicy", "Local");
    with(service, "healthCheckNodePort", health_check_port)
}

#[test]
fn services_share_an_address_only_if_they_agree_and_fit_together() {
    let smtp = |accepted| sharing("shop", "smtp", 25, accepted);
    let imap = |namespace, accepted| sharing(namespace, "imap", 143, accepted);
    let on_port_25 = |protocol| {
        let ports = json!([{"port": 25, "protocol": protocol}]);
        with(imap("shop", ""), "ports", ports)
    };
    let local_smtp = with_local_traffic(smtp(""), 30_901);
    let local_imap = with_local_traffic(imap("shop", ""), 30_902);
    let other_pods = with(local_imap.clone(), "selector", json!({"app": "other"}));
    let other_class = with(imap("shop", ""), "loadBalancerClass", "landbridge.io/bgp");

    // Each row has the first service, a second service, and why it cannot have the same address.
    let rows = [
        (smtp(""), imap("shop", ""), None),
        (smtp(""), on_port_25("UDP"), None),
        (smtp("mail, bank"), imap("bank", "*"), None),
        (local_smtp.clone(), local_imap, None),
        (
            service("shop", "smtp"),
            imap("shop", ""),
            Some("the same lbipam.cilium.io/sharing-key"),
        ),
        (
            smtp("*"),
            service("shop", "imap"),
            Some("is assigned to service shop/smtp"),
        ),
        (smtp(""), imap("bank", "*"), Some("the other's namespace")),
        (
            smtp("*"),
            imap("bank", "mail"),
            Some("the other's namespace"),
        ),
        (smtp(""), on_port_25("TCP"), Some("both have port 25 TCP")),
        (smtp(""), other_class, None),
        (
            local_smtp.clone(),
            imap("shop", ""),
            Some("externalTrafficPolicy differs"),
        ),
        (local_smtp, other_pods, Some("needs the same selector")),
    ];
    for (first, second, obstacle) in rows {
        let mut cluster = Cluster::new();
        cluster.apply(std::slice::from_ref(&first));
        let addresses = cluster.apply(&[first.clone(), second.clone()]);
        assert_eq!(addresses["smtp"], "192.0.2.1");
        assert_eq!(
            addresses["imap"] == "192.0.2.1",
            obstacle.is_none(),
            "{second}"
        );

        let addresses = cluster.apply(&[first, with(second, "loadBalancerIP", "192.0.2.1")]);
        assert_eq!(addresses["smtp"], "192.0.2.1");
        assert_eq!(addresses.contains_key("imap"), obstacle.is_none());
        if let Some(obstacle) = obstacle {
            cluster.assert_problem(obstacle);
        }
    }
}

#[test]
fn a_shared_address_does_not_lead_into_the_pool_of_another_namespace() {
    let mut cluster = Cluster::new();
    let owner = [
        shop_pool("198.51.100.0/24"),
        sharing("shop", "smtp", 25, "*"),
    ];
    cluster.apply(&owner);

    let addresses = cluster.apply(&[&owner[..], &[sharing("bank", "imap", 143, "*")]].concat());
    assert_eq!(addresses["imap"], "192.0.2.1");
}

#[test]
fn the_service_that_has_had_an_address_longest_keeps_it() {
    let since = |mut service: Value, time: &str| {
        let condition =
            json!({"type": "landbridge.io/LoadBalancerAddress", "lastTransitionTime": time});
        service["status"] = json!({"conditions": [condition]});
        service
    };
    let owner = since(sharing("shop", "smtp", 25, "*"), "2027-01-01T00:00:00Z");
    let guest = |port| since(sharing("bank", "guest", port, "*"), "2027-01-02T00:00:00Z");

    let mut cluster = Cluster::new();
    let shared = cluster.apply(&[owner.clone(), guest(143)]);
    assert_eq!(shared["guest"], shared["smtp"]);

    let addresses = cluster.apply(&[owner, guest(25)]);
    assert_eq!(addresses["smtp"], shared["smtp"]);
    assert_ne!(addresses["guest"], shared["smtp"]);
}
