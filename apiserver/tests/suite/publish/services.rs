//! Records of services and their endpoints.

use std::collections::BTreeMap;

use landbridge_apiserver::publish::ClusterFacts;

use super::support::{facts, objects, publish};

const NODE: &str = "apiVersion: v1\nkind: Node\nmetadata: {name: a1}\nspec: {podCIDR: 10.1.1.0/24}\n\
                    status: {addresses: [{type: InternalIP, address: 172.30.1.1}]}\n";

fn pod(name: &str, port: u16, ip: &str, status: &str, metadata: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, namespace: shop, labels: {{app: \
         web}}{metadata}}}\nspec:\n  nodeName: a1\n  containers: [{{name: c, ports: [{{name: http, \
         containerPort: {port}}}]}}]\nstatus: {{podIPs: [{{ip: {ip}}}]{status}}}\n"
    )
}

fn service(spec: &str, annotations: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop, annotations: \
         {{{annotations}}}}}\nspec: {{selector: {{app: web}}, ports: [{{name: http, port: 80, targetPort: \
         http}}]{spec}}}\n"
    )
}

const GLOBAL: &str = "service.cilium.io/global: \"true\"";
const READY: &str = ", conditions: [{type: Ready, status: \"True\"}]";
const EXPORTED: &str = "cilium/state/services/v1/a/shop/web";
const LOCAL: &str = "landbridge/local/services/shop/web";

fn published(documents: &[String]) -> BTreeMap<String, String> {
    let (found, problems) = publish(
        &objects(&format!("{NODE}{}", documents.concat())),
        &facts("a", 1),
    );
    assert_eq!(problems, Vec::<String>::new());
    found
}

fn backends(record: &str) -> serde_json::Value {
    serde_json::from_str::<serde_json::Value>(record).unwrap()["backends"].clone()
}

#[test]
fn endpoints_have_the_conditions_and_ports_of_their_pods() {
    let found = published(&[
        pod("ready", 8080, "10.1.1.3", READY, ""),
        pod("other-port", 9090, "10.1.1.4", READY, ""),
        pod("not-ready", 8080, "10.1.1.5", "", ""),
        pod(
            "leaving",
            8080,
            "10.1.1.6",
            READY,
            ", deletionTimestamp: \"2026-10-01T08:00:00Z\"",
        ),
        pod("ended", 8080, "10.1.1.7", ", phase: Failed", ""),
        service("", GLOBAL),
    ]);
    let port = |port: u16| serde_json::json!({"http": {"Protocol": "TCP", "Port": port}});
    let expected = serde_json::json!({"10.1.1.3": port(8080), "10.1.1.4": port(9090)});
    assert_eq!(backends(&found[EXPORTED]), expected);

    let local = backends(&found[LOCAL]);
    let conditions = |ip: &str| {
        ["ready", "serving", "terminating"].map(|field| local[ip][field].as_bool().unwrap())
    };
    assert_eq!(conditions("10.1.1.3"), [true, true, false]);
    assert_eq!(conditions("10.1.1.5"), [false, false, false]);
    assert_eq!(conditions("10.1.1.6"), [false, true, true]);
    assert!(local.get("10.1.1.7").is_none());
    assert_eq!(local["10.1.1.4"]["node"], "a1");
}

#[test]
fn other_clusters_use_terminating_endpoints_if_there_is_no_other() {
    let leaving = |ip: &str| {
        pod(
            "leaving",
            8080,
            ip,
            READY,
            ", deletionTimestamp: \"2026-10-01T08:00:00Z\"",
        )
    };
    let found = published(&[leaving("10.1.1.6"), service("", GLOBAL)]);
    assert!(backends(&found[EXPORTED]).get("10.1.1.6").is_some());
    let found = published(&[
        leaving("10.1.1.6"),
        pod("p", 8080, "10.1.1.3", READY, ""),
        service("", GLOBAL),
    ]);
    assert!(backends(&found[EXPORTED]).get("10.1.1.6").is_none());
}

#[test]
fn traffic_distribution_leads_to_hints() {
    let zone = "apiVersion: v1\nkind: Node\nmetadata: {name: a1, labels: {topology.kubernetes.io/zone: west}}\nspec: \
                {podCIDR: 10.1.1.0/24}\nstatus: {addresses: [{type: InternalIP, address: 172.30.1.1}]}\n";
    let hints = |distribution: &str| {
        let spec = format!(", trafficDistribution: {distribution}");
        let documents = [
            zone.to_owned(),
            pod("p", 8080, "10.1.1.3", READY, ""),
            service(&spec, GLOBAL),
        ];
        let (found, _) = publish(&objects(&documents.concat()), &facts("a", 1));
        let exported: serde_json::Value = serde_json::from_str(&found[EXPORTED]).unwrap();
        (
            backends(&found[LOCAL])["10.1.1.3"]["hints"].clone(),
            exported["zones"]["10.1.1.3"].clone(),
        )
    };
    let west = serde_json::json!({"zone": "west", "forZones": [{"name": "west"}]});
    for (distribution, nodes) in [
        ("PreferSameZone", vec![]),
        ("PreferClose", vec![]),
        ("PreferSameNode", vec!["a1"]),
    ] {
        let expected = serde_json::json!({"nodes": nodes, "zones": ["west"]});
        assert_eq!(
            hints(distribution),
            (expected, west.clone()),
            "{distribution}"
        );
    }
    assert_eq!(hints("null").0, serde_json::Value::Null);
}

#[test]
fn publish_not_ready_addresses_includes_pods_that_are_not_ready() {
    let found = published(&[
        pod("p", 8080, "10.1.1.5", "", ""),
        service(", publishNotReadyAddresses: true", GLOBAL),
    ]);
    assert_eq!(backends(&found[LOCAL])["10.1.1.5"]["ready"], true);
    assert!(backends(&found[EXPORTED]).get("10.1.1.5").is_some());
}

#[test]
fn only_shared_global_services_of_global_namespaces_are_exported() {
    let exports = |annotations: &str, namespace: &str| {
        let namespace = format!(
            "---\napiVersion: v1\nkind: Namespace\nmetadata: {{name: shop, annotations: {{{namespace}}}}}\n"
        );
        let found = published(&[service("", annotations), namespace]);
        assert!(found.contains_key(LOCAL));
        found.contains_key(EXPORTED)
    };
    assert!(exports(GLOBAL, ""));
    assert!(!exports("", ""));
    assert!(!exports(
        &format!("{GLOBAL}, service.cilium.io/shared: \"false\""),
        ""
    ));
    assert!(!exports(GLOBAL, "clustermesh.cilium.io/global: \"false\""));
}

/// Other clusters may read `cilium/state/` only.
#[test]
fn other_clusters_see_nothing_of_a_namespace_that_is_not_global() {
    let keys = |global: &str| {
        let annotations = format!("annotations: {{clustermesh.cilium.io/global: \"{global}\"}}");
        let namespace = format!(
            "---\napiVersion: v1\nkind: Namespace\nmetadata: {{name: shop, {annotations}}}\n"
        );
        let found = published(&[
            pod("p", 8080, "10.1.1.3", READY, ""),
            service("", GLOBAL),
            namespace,
        ]);
        let about_pods = |key: &&String| {
            ["/ip/", "/identities/", "/services/v1"]
                .iter()
                .any(|kind| key.contains(kind))
        };
        let keys = found.into_keys().collect::<Vec<_>>();
        keys.iter()
            .filter(about_pods)
            .filter(|key| !key.contains("synced"))
            .cloned()
            .collect::<Vec<_>>()
    };
    for private in ["false", "no", ""] {
        let expected = [
            "landbridge/local/state/identities/v1/id/65792",
            "landbridge/local/state/ip/v1/default/10.1.1.3",
        ];
        assert_eq!(keys(private), expected, "{private}");
    }
    for global in ["true", "True"] {
        let expected = [
            "cilium/state/identities/v1/id/65792",
            "cilium/state/ip/v1/default/10.1.1.3",
            EXPORTED,
        ];
        assert_eq!(keys(global), expected, "{global}");
    }
}

#[test]
fn headless_services_have_host_names_and_no_address() {
    let named = pod("p", 8080, "10.1.1.3", READY, "")
        .replace("spec:\n", "spec:\n  hostname: web-0\n  subdomain: web\n");
    let found = published(&[named, service(", clusterIP: None", GLOBAL)]);
    let exported: serde_json::Value = serde_json::from_str(&found[EXPORTED]).unwrap();
    assert_eq!(exported["frontends"], serde_json::json!({}));
    assert_eq!(
        exported["hostnames"],
        serde_json::json!({"10.1.1.3": "web-0"})
    );
}

#[test]
fn declared_slices_add_endpoints() {
    let slice = "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: web-0\n  namespace: shop\n\
                 \x20 labels: {kubernetes.io/service-name: web}\naddressType: IPv4\n\
                 endpoints: [{addresses: [192.0.2.80]}, {addresses: [10.1.1.3], conditions: {ready: \
                 false}}]\nports: [{name: http, port: 80}, {name: admin, port: 81}]\n";
    let found = published(&[
        slice.to_owned(),
        pod("p", 8080, "10.1.1.3", READY, ""),
        service("", GLOBAL),
    ]);
    let local = backends(&found[LOCAL]);
    assert_eq!(local["192.0.2.80"]["ready"], true);
    // Another port at the same address is another backend.
    assert_eq!(
        (
            &local["10.1.1.3"]["ready"],
            &local["10.1.1.3"]["ports"]["http"]["port"]
        ),
        (&true.into(), &8080.into())
    );
    let more: serde_json::Value = serde_json::from_str(&found[LOCAL]).unwrap();
    assert_eq!(
        more["moreBackends"]["10.1.1.3"][0]["ports"]
            .as_object()
            .unwrap()
            .len(),
        2
    );
}

#[test]
fn services_have_all_their_addresses_and_ports() {
    let both = pod("p", 8080, "10.1.1.3}, {ip: \"fd10:1:1::3\"", READY, "");
    let spec = ", type: LoadBalancer, ipFamilyPolicy: PreferDualStack, externalIPs: [198.51.100.7], \
                externalTrafficPolicy: Local, healthCheckNodePort: 31234";
    let found = published(&[both.clone(), service(spec, "")]);
    assert_eq!(found["landbridge/config/node-ports/shop/web/80"], "30086");
    let record: serde_json::Value = serde_json::from_str(&found[LOCAL]).unwrap();
    assert_eq!(record["ports"][0]["nodePort"], 30_086);
    assert_eq!(
        record["addresses"],
        serde_json::json!(["10.96.1.0", "fd10:96::100"])
    );
    assert_eq!(
        found["landbridge/config/service-addresses6/shop/web"],
        "fd10:96::100"
    );
    let external = serde_json::json!({"addresses": ["198.51.100.7"], "traffic": "local", "healthCheckPort": 31234});
    assert_eq!(record["external"], external);
    let backends: Vec<_> = record["backends"].as_object().unwrap().keys().collect();
    assert_eq!(backends, ["10.1.1.3", "fd10:1:1::3"]);
}

#[test]
fn external_ips_stay_in_their_ranges_and_away_from_the_kubernetes_api() {
    let mut facts = facts("a", 1);
    facts.external_ips.cidrs = vec!["192.0.2.0/24".parse().unwrap()];
    facts.external_ips.kubernetes_api = ["192.0.2.1:80", "192.0.2.2:6443"]
        .map(|api| api.parse().unwrap())
        .into();
    for (address, reason) in [
        ("192.0.2.1", Some("Kubernetes API")),
        ("192.0.2.2", None),
        ("198.51.100.7", Some("allowed ranges")),
    ] {
        let (found, problems) = publish(
            &objects(&service(&format!(", externalIPs: [{address}]"), "")),
            &facts,
        );
        assert_eq!(
            (
                found[LOCAL].contains(address),
                found[LOCAL].contains("assigned")
            ),
            (reason.is_none(), false)
        );
        assert_eq!(
            reason.is_some_and(|reason| problems.concat().contains(reason)),
            reason.is_some(),
            "{problems:?}"
        );
    }
}

#[test]
fn the_rules_for_external_ips_hold_for_each_spelling_of_an_address() {
    let mut facts = facts("a", 1);
    for (is_enabled, spelled, address, reason) in [
        (false, "::ffff:198.51.100.7", "198.51.100.7", "turned off"),
        (false, "198.051.100.007", "198.51.100.7", "turned off"),
        (true, "10.96.7.7", "10.96.7.7", "service CIDR"),
        (true, "::ffff:10.1.200.7", "10.1.200.7", "pod CIDR"),
    ] {
        facts.external_ips.is_enabled = is_enabled;
        let (found, problems) = publish(
            &objects(&service(&format!(", externalIPs: ['{spelled}']"), "")),
            &facts,
        );
        assert!(
            !found[LOCAL].contains(address) && problems.concat().contains(reason),
            "{spelled}: {problems:?}"
        );
    }
}

#[test]
fn external_ips_cannot_claim_addresses_of_the_pool() {
    let claim = service(", externalIPs: [192.0.2.1, 192.0.2.2, 198.51.100.7]", "");
    let balanced = service(", type: LoadBalancer", "").replace("name: web", "name: zoo");
    let published = |allows_external_ips| {
        let mut facts = facts("a", 1);
        facts.external_ips.is_enabled = allows_external_ips;
        facts.cidrs.load_balancers.ranges = vec!["192.0.2.1-192.0.2.2".parse().unwrap()];
        facts.cidrs.load_balancers.is_default = true;
        let (found, problems) = publish(&objects(&format!("{claim}{balanced}")), &facts);
        assert!(
            found["landbridge/local/services/shop/zoo"]
                .contains(r#""assigned":["192.0.2.1"],"announced":["192.0.2.1"]"#),
            "{found:?}"
        );
        assert!(!found[LOCAL].contains("192.0.2."), "{found:?}");
        (found[LOCAL].contains("198.51.100.7"), problems.concat())
    };
    for (allows_external_ips, reason) in
        [(true, "in the load balancer pool"), (false, "turned off")]
    {
        let (has_other, problem) = published(allows_external_ips);
        assert!(
            has_other == allows_external_ips && problem.contains(reason),
            "{problem}"
        );
    }
}

#[test]
fn sctp_ports_that_would_have_to_change_are_reported() {
    let problems = |container_port, spec| {
        let pod = pod("p", container_port, "10.1.1.3", READY, "");
        let text = format!("{NODE}{pod}{}", service(spec, ""));
        publish(
            &objects(&text.replace("name: http,", "name: http, protocol: SCTP,")),
            &facts("a", 1),
        )
        .1
    };
    assert_eq!(problems(80, ""), Vec::<String>::new());
    for (container_port, spec, expected) in [
        (8080, "", "set targetPort to 80"),
        (80, ", type: NodePort", "does not serve the node port 30086"),
    ] {
        let found = problems(container_port, spec);
        assert!(
            matches!(&found[..], [problem] if problem.contains(expected)),
            "{found:?}"
        );
    }
}

/// The failover settings of the published service, and the problems.
fn failover(annotations: &str, policies: &str) -> (String, Vec<String>) {
    let documents = [
        pod("p", 8080, "10.1.1.3", READY, ""),
        service("", annotations),
        policies.to_owned(),
    ];
    let (found, problems) = publish(
        &objects(&format!("{NODE}{}", documents.concat())),
        &facts("a", 1),
    );
    let record: serde_json::Value = serde_json::from_str(&found[LOCAL]).unwrap();
    (record["balance"]["failover"].to_string(), problems)
}

fn service_policy(name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: landbridge.io/v1alpha1\nkind: GlobalServicePolicy\nmetadata: {{name: {name}, namespace: shop}}\n\
         spec: {{{spec}}}\n"
    )
}

#[test]
fn a_policy_wins_over_annotations() {
    let policy = service_policy("web", "order: [b, local], minHealthy: 70%");
    let of = |annotations: &str| failover(&format!("{GLOBAL}{annotations}"), &policy);
    let expected = r#"{"minHealthyPercent":70,"order":["b","local"]}"#;
    assert_eq!(of(""), (expected.to_owned(), vec![]));
    assert_eq!(of(", service.cilium.io/affinity: local").0, expected);
    let own = of(
        ", landbridge.io/order: local, landbridge.io/min-healthy: 0%, landbridge.io/slow-start: 1m",
    );
    assert_eq!(
        own.0,
        r#"{"minHealthyPercent":70,"order":["b","local"],"slowStartSeconds":60}"#
    );
    assert_eq!(failover("", &policy).0, "null", "the service is not global");
}

#[test]
fn the_most_specific_policy_applies() {
    let policies = [
        service_policy("a", "selector: {}, slowStart: 1s"),
        service_policy("b", "slowStart: 2s"),
        service_policy("c", "services: [web], slowStart: 3s"),
        service_policy("d", "services: [other], slowStart: 4s"),
    ];
    assert_eq!(
        failover(GLOBAL, &policies.concat()),
        (r#"{"slowStartSeconds":3}"#.to_owned(), vec![])
    );
    let second = service_policy("0a", "selector: {}, slowStart: 5s");
    let (found, problems) = failover(
        GLOBAL,
        &[&policies[0], &policies[1], &second]
            .map(String::as_str)
            .concat(),
    );
    assert_eq!(found, r#"{"slowStartSeconds":5}"#);
    assert!(
        problems[0]
            .contains("service shop/web ignores GlobalServicePolicy a, because 0a selects it"),
        "{problems:?}"
    );
}

#[test]
fn with_a_dns_zone_the_order_of_a_service_that_is_not_global_is_no_problem() {
    let service = service("", "landbridge.io/order: b");
    let facts = ClusterFacts {
        has_dns_zone: true,
        ..facts("a", 1)
    };

    let (_, problems) = publish(&objects(&format!("{NODE}{service}")), &facts);
    assert_eq!(problems, Vec::<String>::new());
}

#[test]
fn failover_settings_without_effect_are_reported() {
    let problem = |annotations: &str| failover(annotations, "").1.concat();
    let minimum = "landbridge.io/min-healthy: 70%";
    assert!(problem(minimum).contains("because it is not global"));
    let shared = problem(&format!("{GLOBAL}, {minimum}"));
    assert!(
        shared.contains("because all clusters share its connections"),
        "{shared}"
    );
    for levels in [
        "landbridge.io/order: b",
        "service.cilium.io/affinity: local",
        "landbridge.io/weights: a=1",
    ] {
        assert_eq!(problem(&format!("{GLOBAL}, {minimum}, {levels}")), "");
    }
}

#[test]
fn other_clusters_see_how_many_pods_are_not_ready() {
    let record = |annotations: &str| {
        let documents = [
            pod("ready", 8080, "10.1.1.3", READY, ""),
            pod("not-ready", 8080, "10.1.1.5", "", ""),
            pod(
                "leaving",
                8080,
                "10.1.1.6",
                READY,
                ", deletionTimestamp: \"2026-10-01T08:00:00Z\"",
            ),
            service("", &format!("{GLOBAL}{annotations}")),
        ];
        let record: serde_json::Value =
            serde_json::from_str(&published(&documents)[EXPORTED]).unwrap();
        record.get("landbridgeNotReady").cloned()
    };
    assert_eq!(record(""), None);
    assert_eq!(
        record(", landbridge.io/min-healthy: 70%, landbridge.io/order: local"),
        Some(1.into())
    );
}
