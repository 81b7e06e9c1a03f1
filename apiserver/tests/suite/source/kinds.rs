//! Parsing and validation of each kind of object.

use std::net::IpAddr;

use landbridge_kvstore_schema::{
    AddressType, Affinity, BalanceAlgorithm, LoadBalancing, NamespacedName, ObjectName, Protocol,
    RateLimits, TrafficPolicy,
};
use landbridge_objects::{ClusterIps, RequestedAddress, RequestedNodePort, TargetPort};

use super::support::{check, demo, objects, pod_names, problems};

fn shop(name: &str) -> NamespacedName {
    NamespacedName::new("shop", name).unwrap()
}

#[test]
fn the_manifests_of_the_demo_are_valid() {
    for (cluster, nodes, pods, policies) in [("a", 3, 4, 0), ("b", 2, 5, 1)] {
        let checked = demo(cluster);
        assert!(checked.problems.is_empty(), "{:?}", problems(&checked));
        let found = checked.objects;
        assert!(found.is_complete);
        assert_eq!(
            (found.nodes.len(), found.pods.len(), found.services.len()),
            (nodes, pods, 2)
        );
        assert_eq!(
            (found.policies.len(), found.namespaces.len()),
            (policies, 1)
        );
        assert!(
            found
                .pods
                .values()
                .all(|pod| pod.addresses.is_empty() && !pod.readiness.ready)
        );
    }
}

#[test]
fn a_pod_has_the_status_that_its_kubelet_wrote() {
    let found = objects(
        r#"
apiVersion: v1
kind: Pod
metadata:
  name: web
  namespace: shop
  uid: 9f6c
  labels: {app: web, canary: ""}
  annotations: {kubernetes.io/ingress-bandwidth: 10M, kubernetes.io/egress-bandwidth: 1.5k}
  creationTimestamp: "2026-10-01T08:00:00Z"
spec:
  nodeName: a1
  serviceAccountName: seller
  hostname: web-0
  subdomain: web
  containers:
    - name: web
      image: web
      resources: {limits: {cpu: 1, memory: 1Gi}}
      ports:
        - {name: http, containerPort: 8080}
        - {containerPort: 9090, hostPort: 90, hostIP: 0.0.0.0}
    - name: side
      ports: [{name: dns, containerPort: 53, protocol: UDP, hostPort: 5353, hostIP: 192.0.2.7}]
status:
  phase: Running
  conditions: [{type: Ready, status: "True"}]
  podIP: 10.1.1.7
  podIPs: [{ip: 10.1.1.7}, {ip: "fd00::7"}]
"#,
    );
    let pod = &found.pods[&shop("web")];
    assert_eq!(pod.node, Some(ObjectName::new("a1").unwrap()));
    assert_eq!((&*pod.uid, &*pod.service_account), ("9f6c", "seller"));
    assert_eq!(
        *pod.addresses,
        ["10.1.1.7", "fd00::7"].map(|text| text.parse::<IpAddr>().unwrap())
    );
    assert!(
        pod.readiness.ready
            && !pod.readiness.terminating
            && !pod.readiness.ended
            && !pod.host_network
    );
    let ports: Vec<_> = pod
        .named_ports
        .iter()
        .map(|port| (port.name.as_str(), port.protocol, port.port.get()))
        .collect();
    assert_eq!(
        ports,
        [("http", Protocol::Tcp, 8080), ("dns", Protocol::Udp, 53)]
    );
    let ports = pod.host_ports.iter().map(|port| {
        (
            port.address,
            port.host_port.get(),
            port.container_port.get(),
            port.protocol,
        )
    });
    assert_eq!(
        pod.rate_limits,
        RateLimits {
            ingress: 10_000_000,
            egress: 1_500
        }
    );
    let one_address = "192.0.2.7".parse().ok();
    assert_eq!(
        ports.collect::<Vec<_>>(),
        [
            (None, 90, 9090, Protocol::Tcp),
            (one_address, 5353, 53, Protocol::Udp)
        ]
    );
    let hostname = pod.hostname.as_deref().unwrap();
    assert_eq!(hostname.name, "web-0");
    assert_eq!(hostname.subdomain, "web");
    assert_eq!(
        pod.labels.iter().collect::<Vec<_>>(),
        [("app", "web"), ("canary", "")]
    );
    assert_eq!(
        (pod.labels.get("canary"), pod.labels.get("can")),
        (Some(""), None)
    );
}

#[test]
fn a_pod_has_a_default_namespace_and_service_account() {
    let found = objects("apiVersion: v1\nkind: Pod\nmetadata: {name: p}\nspec: {containers: []}\n");
    let (name, pod) = found.pods.iter().next().unwrap();
    assert_eq!(
        (name.to_string(), &*pod.service_account),
        ("default/p".to_owned(), "default")
    );
}

#[test]
fn service_annotations_have_older_names_and_ignore_case() {
    let service = |annotations: &str| {
        let text = format!(
            "apiVersion: v1\nkind: Service\nmetadata:\n  name: web\n  namespace: shop\n  annotations: \
             {annotations}\nspec: {{ports: [{{port: 80}}]}}\n"
        );
        let service = check(&text).objects.services[&shop("web")].clone();
        (service.global, service.shared, service.affinity)
    };
    assert_eq!(service("{}"), (false, false, Affinity::None));
    assert_eq!(
        service(r#"{service.cilium.io/global: "TRUE"}"#),
        (true, true, Affinity::None)
    );
    assert_eq!(
        service(r#"{io.cilium/global-service: "true"}"#),
        (true, true, Affinity::None)
    );
    assert_eq!(
        service(r#"{service.cilium.io/shared: "true"}"#),
        (false, false, Affinity::None)
    );
    let unshared = r#"{io.cilium/global-service: "true", io.cilium/shared-service: "False"}"#;
    assert_eq!(service(unshared), (true, false, Affinity::None));
    let local = r#"{service.cilium.io/global: "true", service.cilium.io/affinity: Local}"#;
    assert_eq!(service(local), (true, true, Affinity::Local));
    assert_eq!(
        service("{service.cilium.io/affinity: remote}"),
        (false, false, Affinity::None)
    );
}

#[test]
fn services_have_load_balancing_settings() {
    let service = |annotations: &str, spec: &str| {
        let text = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop, annotations: \
             {annotations}}}\nspec: {{ports: [{{port: 80}}]{spec}}}\n"
        );
        let service = check(&text).objects.services[&shop("web")].clone();
        let mut balance = service.balance.clone();
        service.failover.apply_to(&mut balance);
        balance
    };
    assert_eq!(service("{}", ""), LoadBalancing::default());
    assert_eq!(
        service("{}", ", sessionAffinity: None").session_affinity_seconds,
        0
    );
    assert_eq!(
        service("{}", ", sessionAffinity: ClientIP").session_affinity_seconds,
        10_800
    );
    let timeout =
        ", sessionAffinity: ClientIP, sessionAffinityConfig: {clientIP: {timeoutSeconds: 60}}";
    assert_eq!(service("{}", timeout).session_affinity_seconds, 60);
    for (text, algorithm) in [
        ("random", BalanceAlgorithm::Random),
        ("Maglev", BalanceAlgorithm::Maglev),
        ("round-robin", BalanceAlgorithm::RoundRobin),
    ] {
        let annotation = format!("{{service.cilium.io/lb-algorithm: {text}}}");
        assert_eq!(service(&annotation, "").algorithm, algorithm);
    }
    let weights = service(r#"{landbridge.io/weights: "a=90, b=10"}"#, "").weights;
    let weights: Vec<_> = weights
        .iter()
        .map(|(cluster, weight)| format!("{cluster} {weight}"))
        .collect();
    assert_eq!(weights, ["a 90", "b 10"]);
}

#[test]
fn services_request_cluster_ips() {
    let address = |spec: &str| {
        let text = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\nspec: {{ports: \
             [{{port: 80}}]{spec}}}\n"
        );
        let ClusterIps { ipv4, ipv6, .. } = objects(&text).services[&shop("web")].cluster_ips;
        (ipv4, ipv6)
    };
    use RequestedAddress::{Any, AnyIfPossible, Given, Headless, None};
    let (ipv4, ipv6) = (
        Given("10.96.0.9".parse().unwrap()),
        Given("fd10:96::9".parse().unwrap()),
    );
    for (spec, expected) in [
        ("", (Any, None)),
        (", clusterIP: \"\"", (Any, None)),
        (", clusterIP: None", (Headless, None)),
        (
            ", clusterIP: None, ipFamilyPolicy: RequireDualStack",
            (Headless, Headless),
        ),
        (
            ", clusterIP: 10.96.0.9, clusterIPs: [10.96.0.9]",
            (ipv4, None),
        ),
        (", clusterIP: \"fd10:96::9\"", (None, ipv6)),
        (
            ", clusterIPs: [\"fd10:96::9\", 10.96.0.9], ipFamilyPolicy: RequireDualStack",
            (ipv4, ipv6),
        ),
        (
            ", clusterIP: 10.96.0.9, ipFamilyPolicy: PreferDualStack",
            (ipv4, AnyIfPossible),
        ),
        (", ipFamilyPolicy: RequireDualStack", (Any, Any)),
        (", ipFamilies: [IPv6]", (None, Any)),
        (
            ", ipFamilies: [IPv6], ipFamilyPolicy: PreferDualStack",
            (AnyIfPossible, Any),
        ),
        (
            ", type: ExternalName, externalName: x.example",
            (None, None),
        ),
    ] {
        assert_eq!(address(spec), expected, "{spec}");
    }
}

/// Missing fields have Kubernetes' defaults. Fields that kube-proxy ignores are ignored.
#[test]
fn services_have_settings_for_external_access() {
    let service = |spec: &str, more: &str| {
        let text = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\nspec: {{ports: \
             [{{port: 80}}]{spec}}}\n{more}"
        );
        check(&text).objects.services[&shop("web")].clone()
    };
    let node_port = |spec: &str| service(spec, "").ports[0].node_port;
    assert_eq!(node_port(""), RequestedNodePort::None);
    assert_eq!(node_port(", type: NodePort"), RequestedNodePort::Any);
    assert_eq!(node_port(", type: LoadBalancer"), RequestedNodePort::Any);
    assert_eq!(
        node_port(", type: LoadBalancer, allocateLoadBalancerNodePorts: false"),
        RequestedNodePort::None
    );

    let status = "status:\n  loadBalancer:\n    ingress:\n    - {ip: 203.0.113.1}\n    - {hostname: lb.example}\n\
                  \x20   - {ip: 203.0.113.2, ipMode: Proxy}\n    - {ip: 203.0.113.3, ipMode: VIP}\n";
    let addresses = |spec: &str| {
        let external = &service(spec, status).external.addresses;
        external
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(
        addresses(", type: NodePort"),
        "",
        "the status is from a former load balancer"
    );
    assert_eq!(addresses(", type: LoadBalancer"), "203.0.113.1 203.0.113.3");
    assert_eq!(addresses(", externalIPs: [198.51.100.7]"), "198.51.100.7");
    assert_eq!(
        addresses(", clusterIP: None, externalIPs: [198.51.100.7]"),
        ""
    );
    assert_eq!(
        addresses(", ipFamilyPolicy: PreferDualStack, externalIPs: [\"2001:db8::7\"]"),
        "2001:db8::7"
    );
    assert_eq!(
        addresses(", externalIPs: [\"2001:db8::7\"]"),
        "",
        "IPv4 is the default family"
    );

    let policies = |spec: &str| {
        let service = service(&format!(", type: NodePort{spec}"), "");
        (service.traffic, service.external.traffic)
    };
    assert_eq!(
        policies(""),
        (TrafficPolicy::Cluster, TrafficPolicy::Cluster)
    );
    assert_eq!(
        policies(", internalTrafficPolicy: Local"),
        (TrafficPolicy::Local, TrafficPolicy::Cluster)
    );
    assert_eq!(
        policies(", externalTrafficPolicy: Local"),
        (TrafficPolicy::Cluster, TrafficPolicy::Local)
    );

    let source_ranges = |list: &str| {
        let spec = format!(", type: LoadBalancer, loadBalancerSourceRanges: [{list}]");
        let ranges = &service(&spec, "").external.source_ranges;
        ranges
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(
        source_ranges("10.0.0.0/8, \"fd00::/8\""),
        "10.0.0.0/8 fd00::/8"
    );
    assert_eq!(
        source_ranges("10.0.0.0/8, 0.0.0.0/0"),
        "",
        "all IPv4 clients have access"
    );
    assert_eq!(source_ranges("0.0.0.0/0, \"fd00::/8\""), "fd00::/8");
}

#[test]
fn target_ports_are_numbers_or_names() {
    let found = objects(
        "apiVersion: v1\nkind: Service\nmetadata: {name: web, namespace: shop}\nspec:\n  ports:\n\
         \x20 - {name: a, port: 80}\n  - {name: b, port: 81, targetPort: 8081}\n  - {name: c, port: 82, \
         targetPort: http}\n",
    );
    let targets: Vec<_> = found.services[&shop("web")]
        .ports
        .iter()
        .map(|port| port.target.clone())
        .collect();
    let number = |port: u16| TargetPort::Number(port.try_into().unwrap());
    assert_eq!(
        targets,
        [
            number(80),
            number(8081),
            TargetPort::Name("http".to_owned())
        ]
    );
}

#[test]
fn nodes_have_addresses_and_pod_cidrs() {
    let found = objects(
        "apiVersion: v1\nkind: Node\nmetadata: {name: a1, labels: {topology.kubernetes.io/zone: z}}\n\
         spec: {podCIDRs: [\"fd00:1::/64\", 10.1.1.0/24], podCIDR: \"fd00:1::/64\"}\nstatus:\n  addresses:\n\
         \x20 - {type: Hostname, address: a1.example}\n  - {type: ExternalIP, address: 203.0.113.1}\n\
         \x20 - {type: InternalIP, address: 172.30.1.1}\n  nodeInfo: {bootID: b00t}\n",
    );
    let node = &found.nodes[&ObjectName::new("a1").unwrap()];
    assert_eq!(node.internal_ip(), Some("172.30.1.1".parse().unwrap()));
    assert_eq!(node.addresses[0].address_type, AddressType::ExternalIp);
    assert_eq!(node.router(), Some("10.1.1.1".parse().unwrap()));
    assert_eq!(node.health(), Some("10.1.1.2".parse().unwrap()));
    assert_eq!(node.router6(), Some("fd00:1::1".parse().unwrap()));
    assert_eq!(node.health6(), Some("fd00:1::2".parse().unwrap()));
    assert_eq!((node.zone(), node.boot_id.as_str()), (Some("z"), "b00t"));
}

#[test]
fn json_is_parsed_and_unknown_kinds_are_ignored() {
    let found = objects(
        "{\"apiVersion\": \"v1\", \"kind\": \"Pod\",\n \"metadata\": {\"name\": \"p\"}, \"spec\": \
         {\"containers\": []}}\n--- # comment\napiVersion: apps/v1\nkind: Deployment\nmetadata: {name: \
         d}\nspec: {replicas: 3}\n---\napiVersion: serving.knative.dev/v1\nkind: Service\nmetadata: {name: \
         other}\n",
    );
    assert_eq!(pod_names(&found), ["p"]);
    assert!(found.services.is_empty());
}

#[test]
fn a_static_pod_has_the_uid_that_its_container_runtime_knows() {
    let found = objects(
        "apiVersion: v1\nkind: Pod\nmetadata: {name: p, uid: of-mirror, annotations: {kubernetes.io/config.mirror: of-kubelet}}\n\
         spec: {containers: []}\n",
    );
    assert_eq!(&*found.pods.values().next().unwrap().uid, "of-kubelet");
}

/// kubernetes#106267
#[test]
fn only_the_first_address_of_an_endpoint_is_used() {
    let checked = check(
        "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: {name: s, labels: {kubernetes.io/service-name: web}}\n\
         addressType: IPv4\nendpoints: [{addresses: [192.0.2.1, 198.51.100.1]}]\n",
    );
    let slice = checked.objects.endpoint_slices.values().next().unwrap();
    assert_eq!(
        slice.endpoints[0].addresses[..],
        [IpAddr::from([192, 0, 2, 1])]
    );
    assert!(
        checked.problems[0]
            .to_string()
            .contains("only the first address")
    );
}

#[test]
fn other_clusters_reach_wireguard_at_the_annotation_or_at_the_addresses_of_a_node() {
    let endpoints = |annotations: &str, external: &str| {
        let found = objects(&format!(
            "{{apiVersion: v1, kind: Node, metadata: {{name: a1, annotations: {{{annotations}}}}}, \
             status: {{addresses: [{external} {{type: InternalIP, address: 172.30.1.1}}]}}}}"
        ));
        format!(
            "{:?}",
            found.nodes[&ObjectName::new("a1").unwrap()].wireguard_endpoints()
        )
    };
    let external = "{type: ExternalIP, address: 203.0.113.1},";
    assert_eq!(endpoints("", ""), "[]");
    assert_eq!(
        endpoints("", external),
        "[172.30.1.1:51871, 203.0.113.1:51871]"
    );
    assert_eq!(
        endpoints("landbridge.io/public-address: '2001:db8::1'", external),
        "[[2001:db8::1]:51871]"
    );
    assert_eq!(
        endpoints("landbridge.io/public-address: '203.0.113.7:40001'", ""),
        "[203.0.113.7:40001]"
    );
}
