//! For each budget, a namespace that exceeds it loses only the object that does not fit.

use landbridge_apiserver::publish::Admission;
use landbridge_objects::budgets::{OVER_BUDGET, Resource};
use landbridge_objects::gateway::Plan;
use landbridge_objects::source::validate;
use serde_json::{Value, json};

use super::support::objects;

/// Creates the object with a number. Its name and namespace are added later.
type Template = fn(usize) -> Value;

fn policy(egress: &Value) -> Value {
    json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy", "spec": {"endpointSelector": {}, "egress": [egress]}})
}

fn dns_policy(number: usize) -> Value {
    // All policies share port 53.
    let ports =
        [53, 1000 + number].map(|port| json!({"port": port.to_string(), "protocol": "UDP"}));
    policy(&json!({"toPorts": [{"ports": ports, "rules": {"dns": [{"matchPattern": "*"}]}}]}))
}

/// A policy with 32 ports of its own.
fn mtls_policy(number: usize) -> Value {
    let ports: Vec<_> = (1..=32)
        .map(|offset| json!({"port": (32 * number + offset).to_string(), "protocol": "TCP"}))
        .collect();
    policy(
        &json!({"toEndpoints": [{}], "toPorts": [{"ports": ports}], "authentication": {"mode": "required"}}),
    )
}

fn http_policy(rule: &Value) -> Value {
    policy(
        &json!({"toPorts": [{"ports": [{"port": "80", "protocol": "TCP"}], "rules": {"http": [rule]}}]}),
    )
}

fn gateway(listeners: usize, protocol: &str) -> Value {
    let listener = |port| json!({"name": format!("port-{port}"), "port": port, "protocol": protocol, "allowedRoutes": {"namespaces": {"from": "All"}}});
    let listeners: Vec<_> = (1..=listeners).map(listener).collect();
    let spec = json!({"gatewayClassName": "landbridge", "listeners": listeners});
    json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway", "spec": spec})
}

/// A Gateway with a certificate of its own.
fn https_gateway(number: usize) -> Value {
    let mut gateway = gateway(1, "HTTPS");
    gateway["spec"]["listeners"][0]["tls"] =
        json!({"certificateRefs": [{"name": format!("chain-{number}")}]});
    gateway
}

/// A Secret whose certificate chain has about 470 kB.
fn large_secret() -> Value {
    let issued = rcgen::generate_simple_self_signed(["shop.example".to_owned()]).unwrap();
    let certificate = issued.cert.pem();
    let chain = certificate.repeat(470_000 / certificate.len());

    let data = json!({"tls.crt": chain, "tls.key": issued.signing_key.serialize_pem()});
    json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "stringData": data})
}

fn route(parent: &Value, matches: &[Value]) -> Value {
    let spec = json!({"parentRefs": [parent], "rules": [{"matches": matches}]});
    json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "spec": spec})
}

/// A route that is attached to all 64 listeners of the shared Gateway.
fn gateway_route(route_match: Value, count: usize) -> Value {
    route(
        &json!({"name": "common", "namespace": "infra"}),
        &vec![route_match; count],
    )
}

fn consumer_route(number: usize) -> Value {
    let parent = json!({"group": "", "kind": "Service", "name": "common", "namespace": "infra", "port": number + 1});
    route(&parent, &[])
}

fn service(spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "spec": spec})
}

fn checked_service(number: usize) -> Value {
    service(&json!({
        "type": "LoadBalancer",
        "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 30_000 + number,
        "ports": [{"port": 80}],
    }))
}

fn external_service(number: usize) -> Value {
    let addresses: Vec<_> = (1..=128)
        .map(|host| format!("100.64.{number}.{host}"))
        .collect();
    service(&json!({"externalIPs": addresses, "ports": [{"port": 80}]}))
}

fn manifest(mut object: Value, namespace: &str, name: &str) -> String {
    object["metadata"] = json!({"namespace": namespace, "name": name});
    object.to_string()
}

#[test]
fn only_the_object_beyond_the_budget_is_refused() {
    // Each row has the number of objects that fit.
    let rows: [(Resource, usize, Template); 14] = [
        (Resource::DnsPorts, 7, dns_policy),
        (Resource::PolicyPorts, 64, mtls_policy),
        (Resource::PolicyBytes, 20, |_| {
            http_policy(&json!({"headers": [format!("x: {}", "a".repeat(810_000))]}))
        }),
        (Resource::RegexBytes, 31, |_| {
            http_policy(&json!({"path": "/(?:a{200}){100}"}))
        }),
        (Resource::Gateways, 32, |_| gateway(1, "HTTP")),
        (Resource::Listeners, 8, |_| gateway(64, "TCP")),
        (Resource::UdpListeners, 1, |_| gateway(64, "UDP")),
        (Resource::CertificateBytes, 17, https_gateway),
        (Resource::RouteBytes, 10, |_| {
            gateway_route(
                json!({"headers": [{"name": "x", "value": "a".repeat(800_000)}]}),
                1,
            )
        }),
        (Resource::RouteMatches, 16, |_| {
            gateway_route(json!({"method": "GET"}), 64)
        }),
        (Resource::RoutePatterns, 16, |_| {
            gateway_route(
                json!({"path": {"type": "RegularExpression", "value": "/a+"}}),
                1,
            )
        }),
        (Resource::ConsumerPorts, 128, consumer_route),
        (Resource::HealthCheckPorts, 256, checked_service),
        (Resource::ExternalAddresses, 8, external_service),
    ];
    let ports: Vec<_> = (1..200)
        .map(|port| json!({"name": format!("port-{port}"), "port": port}))
        .collect();

    for (resource, fitting, template) in rows {
        let mut files = vec![
            manifest(gateway(64, "HTTP"), "infra", "common"),
            manifest(service(&json!({"ports": ports})), "infra", "common"),
            manifest(template(fitting), "aaa", "surplus"),
            manifest(template(fitting + 1), "shop", "victim"),
        ];
        files.extend(
            (0..fitting).map(|number| manifest(template(number), "aaa", &format!("fits-{number}"))),
        );
        if resource == Resource::CertificateBytes {
            let secret =
                |namespace, number| manifest(large_secret(), namespace, &format!("chain-{number}"));
            files.extend((0..=fitting).map(|number| secret("aaa", number)));
            files.push(secret("shop", fitting + 1));
        }

        let folder = tempfile::tempdir().unwrap();
        for (number, text) in files.iter().enumerate() {
            std::fs::write(folder.path().join(format!("{number}.yaml")), text).unwrap();
        }
        let checked = validate(folder.path()).unwrap();
        assert!(
            checked.problems.is_empty(),
            "{:?}",
            checked.problems.first()
        );

        let mut objects = checked.objects;
        let mut admission = Admission::default();
        admission.apply_to(&mut objects);
        let plan = Plan::new(&objects, true);
        let mut problems = plan.problems;
        for (name, gateway) in &plan.gateways {
            let state = format!("Gateway {name}: {gateway:?}");
            if state.contains(OVER_BUDGET) {
                problems.push(state);
            }
        }
        problems.extend(admission.problems());

        assert!(
            problems
                .iter()
                .any(|problem| problem.contains(resource.name())),
            "{resource:?}: {problems:?}"
        );
        assert!(
            problems
                .iter()
                .all(|problem| problem.contains("aaa/surplus")),
            "{resource:?}: {problems:?}"
        );
    }
}

#[test]
fn the_youngest_policy_is_refused_and_fails_closed_until_there_is_room() {
    let mut text = String::new();
    for number in 0..8 {
        let mut policy = dns_policy(number);
        policy["spec"]["ingressDeny"] = json!([{"fromEntities": ["world"]}]);
        policy["metadata"] = json!({
            "namespace": "aaa",
            "name": format!("dns-{number}"),
            "creationTimestamp": format!("{}-01-01T00:00:00Z", 2020 - number),
        });
        text += &(policy.to_string() + "\n---\n");
    }
    let mut declared = objects(&text);
    let mut admission = Admission::default();

    let mut admitted = declared.clone();
    admission.apply_to(&mut admitted);
    let youngest = &admitted.policies.values().next().unwrap().rules[0];
    assert!(youngest.is_refused);
    assert_eq!(youngest.egress, Some(Vec::new()));
    let denial = &youngest.ingress.as_ref().unwrap()[0];
    assert!(denial.deny && denial.peers.is_none() && denial.ports.is_none());

    declared.policies = declared.policies.without_max().1;
    let mut admitted = declared.clone();
    admission.apply_to(&mut admitted);
    assert_eq!(admitted, declared);
}
