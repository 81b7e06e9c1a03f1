//! Endpoints that users of other implementations reported as broken.

use serde_json::{Value, json};

use super::support::{facts, objects, publish};

const NODE: &str = "---\napiVersion: v1\nkind: Node\nmetadata: {name: a1}\nspec: {podCIDR: 10.1.1.0/24}\n\
                    status: {addresses: [{type: InternalIP, address: 172.30.1.1}]}\n";

fn service(spec: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Service\nmetadata:\n  name: web\n  annotations: {{service.cilium.io/global: \
         \"true\"}}\nspec: {{{spec}}}\n"
    )
}

fn pod(name: &str, spec: &str, status: &str) -> String {
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: web}}}}\nspec: {{nodeName: a1, \
         {spec}}}\nstatus: {{conditions: [{{type: Ready, status: \"True\"}}], {status}}}\n"
    )
}

fn slice(name: &str, spec: &str) -> String {
    format!(
        "---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: {{name: {name}, labels: \
         {{kubernetes.io/service-name: web}}}}\naddressType: IPv4\n{spec}\n"
    )
}

/// The record of the service for agents, and the backends in its record for other clusters.
fn published(documents: &[String]) -> (Value, Value) {
    let (found, problems) = publish(
        &objects(&format!("{NODE}{}", documents.concat())),
        &facts("a", 1),
    );
    assert_eq!(problems, Vec::<String>::new());
    let record = |key: &str| {
        found
            .get(key)
            .map_or(Value::Null, |text| serde_json::from_str(text).unwrap())
    };
    let exported = record("cilium/state/services/v1/a/default/web")["backends"].clone();
    (record("landbridge/local/services/default/web"), exported)
}

/// Ports and readiness of all backends at an address.
fn backends(record: &Value, address: &str) -> Vec<(Value, bool)> {
    let more = record["moreBackends"][address]
        .as_array()
        .into_iter()
        .flatten();
    let all = record["backends"].get(address).into_iter().chain(more);
    all.map(|backend| {
        (
            backend["ports"].clone(),
            backend["ready"].as_bool().unwrap(),
        )
    })
    .collect()
}

fn port(name: &str, number: u16) -> Value {
    json!({name: {"protocol": "TCP", "port": number}})
}

#[test]
fn endpoints_with_another_port_name_are_reported() {
    let slice = slice(
        "s",
        "endpoints: [{addresses: [192.0.2.1]}]\nports: [{name: db, port: 5432}]",
    );
    let (_, problems) = publish(
        &objects(&(service("ports: [{port: 5432}]") + &slice)),
        &facts("a", 1),
    );
    assert!(
        problems
            .concat()
            .contains(r#"port "", because its endpoints have the port "db""#),
        "{problems:?}"
    );
}

/// kubernetes#101935
#[test]
fn host_network_pods_of_a_node_are_separate_backends() {
    let of_host = |name: &str, port: u16| {
        let ports = format!(
            "hostNetwork: true, containers: [{{ports: [{{name: http, containerPort: {port}}}]}}]"
        );
        pod(name, &ports, "podIPs: [{ip: 172.30.1.1}]")
    };
    let selector =
        service("selector: {app: web}, ports: [{name: http, port: 80, targetPort: http}]");
    let not_ready = of_host("c", 8082).replace("True", "False");
    let (local, exported) =
        published(&[of_host("a", 8080), of_host("b", 8081), not_ready, selector]);
    assert_eq!(
        backends(&local, "172.30.1.1"),
        [
            (port("http", 8080), true),
            (port("http", 8081), true),
            (port("http", 8082), false)
        ]
    );
    // Cilium's record has room for one.
    assert_eq!(
        exported,
        json!({"172.30.1.1": {"http": {"Protocol": "TCP", "Port": 8080}}})
    );
}

/// cilium#22446
#[test]
fn slices_with_the_same_address_and_different_ports_are_one_backend() {
    let endpoints = "endpoints: [{addresses: [10.1.1.9]}]";
    let (local, exported) = published(&[
        service("ports: [{name: a, port: 80}, {name: b, port: 81}]"),
        slice(
            "s1",
            &format!("{endpoints}\nports: [{{name: a, port: 8080}}]"),
        ),
        slice(
            "s2",
            &format!("{endpoints}\nports: [{{name: b, port: 9090}}]"),
        ),
    ]);
    assert_eq!(backends(&local, "10.1.1.9").len(), 1);
    assert_eq!(exported["10.1.1.9"].as_object().unwrap().len(), 2);
}

/// kubernetes#135266
#[test]
fn a_running_pod_wins_against_a_terminating_one_with_its_address() {
    let endpoint = |node: &str, ready: bool| {
        format!(
            "{{addresses: [10.1.1.9], nodeName: {node}, conditions: {{ready: {ready}, serving: {ready}, terminating: \
             {}}}}}",
            !ready
        )
    };
    for order in [[("a1", true), ("a2", false)], [("a2", false), ("a1", true)]] {
        let endpoints = order.map(|(node, ready)| endpoint(node, ready)).join(", ");
        let (local, _) = published(&[
            service("ports: [{port: 80}]"),
            slice(
                "s",
                &format!("endpoints: [{endpoints}]\nports: [{{port: 80}}]"),
            ),
        ]);
        assert_eq!(backends(&local, "10.1.1.9"), [(port("", 80), true)]);
        let backend = &local["backends"]["10.1.1.9"];
        assert_eq!(
            (&backend["node"], &backend["terminating"]),
            (&json!("a1"), &json!(false))
        );
    }
}

/// The end-to-end test "should implement service.kubernetes.io/headless".
#[test]
fn slices_for_headless_services_are_not_served_at_a_cluster_ip() {
    let slice = slice(
        "s",
        "endpoints: [{addresses: [10.1.1.9]}]\nports: [{port: 80}]",
    )
    .replace(
        "labels: {",
        "labels: {service.kubernetes.io/headless: \"\", ",
    );
    let (local, _) = published(&[service("ports: [{port: 80}]"), slice.clone()]);
    assert_eq!(backends(&local, "10.1.1.9"), []);
    let (_, exported) = published(&[service("clusterIP: None, ports: [{port: 80}]"), slice]);
    assert!(exported.get("10.1.1.9").is_some());
}

/// kubernetes#127958
#[test]
fn a_target_port_can_be_in_a_sidecar() {
    let containers = "containers: [{}], initContainers: [{ports: [{name: tls, containerPort: 1}]}, {restartPolicy: \
                      Always, ports: [{name: tls, containerPort: 9443}]}]";
    let (local, _) = published(&[
        pod("p", containers, "podIP: 10.1.1.9"),
        service("selector: {app: web}, ports: [{port: 443, targetPort: tls}]"),
    ]);
    assert_eq!(backends(&local, "10.1.1.9"), [(port("", 9443), true)]);
}

/// cilium#12438, kubernetes#114440
#[test]
fn endpoints_without_slices_are_used() {
    let endpoints = "---\napiVersion: v1\nkind: Endpoints\nmetadata: {name: web}\nsubsets:\n- addresses: [{ip: \
                     192.0.2.1}, {ip: 192.0.2.2}]\n  notReadyAddresses: [{ip: 192.0.2.2}, {ip: 192.0.2.3}]\n  \
                     ports: [{port: 5432}]\n";
    let without_selector = service("ports: [{port: 5432}]");
    let (local, exported) = published(&[without_selector.clone(), endpoints.to_owned()]);
    let ready = |address: &str| (backends(&local, address), exported.get(address).is_some());
    assert_eq!(ready("192.0.2.1"), (vec![(port("", 5432), true)], true));
    assert_eq!(ready("192.0.2.2"), (vec![(port("", 5432), true)], true));
    assert_eq!(ready("192.0.2.3"), (vec![(port("", 5432), false)], false));

    let copied = slice(
        "web-x",
        "endpoints: [{addresses: [192.0.2.9]}]\nports: [{port: 5432}]",
    );
    let (local, _) = published(&[without_selector, endpoints.to_owned(), copied]);
    assert_eq!(
        local["backends"].as_object().unwrap().len(),
        1,
        "slices replace endpoints"
    );
    let (local, _) = published(&[
        service("selector: {app: db}, ports: [{port: 5432}]"),
        endpoints.to_owned(),
    ]);
    assert_eq!(local["backends"], json!({}), "the selector decides");
}

/// kubernetes#103576: no controller deletes them.
#[test]
fn slices_of_a_service_that_became_an_external_name_are_ignored() {
    let slice = slice(
        "s",
        "endpoints: [{addresses: [10.1.1.9]}]\nports: [{port: 80}]",
    );
    let external = service("type: ExternalName, externalName: db.example, ports: [{port: 80}]");
    assert_eq!(published(&[external, slice]), (Value::Null, Value::Null));
}

/// cilium#13019
#[test]
fn services_of_another_proxy_are_ignored() {
    let other = service("ports: [{port: 80}]").replace(
        "  name: web\n",
        "  name: web\n  labels: {service.kubernetes.io/service-proxy-name: istio}\n",
    );
    assert_eq!(published(&[other]), (Value::Null, Value::Null));
}

/// A real control plane says `serving: false` for such a pod.
#[test]
fn a_pod_that_is_not_ready_can_be_published() {
    let selector = "selector: {app: web}, ports: [{port: 80}], publishNotReadyAddresses: true";
    let (local, exported) = published(&[
        pod("p", "", "podIP: 10.1.1.9").replace("True", "False"),
        service(selector),
    ]);
    let backend = &local["backends"]["10.1.1.9"];
    assert_eq!(
        (&backend["ready"], &backend["serving"]),
        (&json!(true), &json!(false))
    );
    assert!(exported.get("10.1.1.9").is_some());
}

/// cilium#43723, cilium#31964
#[test]
fn zones_and_runs_of_a_job_share_an_identity() {
    let pod = |name: &str, zone: &str, uid: &str| {
        format!(
            "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: web, \
             topology.kubernetes.io/zone: {zone}, topology.kubernetes.io/region: eu, controller-uid: {uid}, \
             batch.kubernetes.io/controller-uid: {uid}}}}}\nspec: {{nodeName: a1}}\n"
        )
    };
    let text = format!("{NODE}{}{}", pod("p", "eu-1", "a7"), pod("q", "eu-2", "b8"));
    let (found, _) = publish(&objects(&text), &facts("a", 1));
    let identities: Vec<_> = found
        .iter()
        .filter(|(key, _)| key.starts_with("cilium/state/identities/"))
        .collect();
    assert_eq!(identities.len(), 1, "{identities:?}");
    assert!(
        identities[0].1.starts_with("k8s:app=web;k8s:io.cilium"),
        "{identities:?}"
    );
}

/// CVE-2020-8554
#[test]
fn external_ips_can_be_disabled() {
    let objects = objects(&format!(
        "{NODE}{}",
        service("ports: [{port: 80}], externalIPs: [192.0.2.7]")
    ));
    for is_allowed in [true, false] {
        let mut facts = facts("a", 1);
        facts.external_ips.is_enabled = is_allowed;
        let (found, _) = publish(&objects, &facts);
        assert_eq!(
            found["landbridge/local/services/default/web"].contains("192.0.2.7"),
            is_allowed
        );
    }
}
