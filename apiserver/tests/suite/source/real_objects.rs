//! Objects as a Kubernetes control plane and its users make them. None of them affects another object.

use landbridge_objects::{EndpointSlice, Namespace, Node, Pod, Service, ServiceCidr, Warnings};
use serde_json::json;

use super::support::{check, objects, pod, pod_names, problems};

/// Returns the objects and problems of `text` beside a valid pod.
fn beside_a_pod(text: &str) -> (usize, String) {
    let checked = check(&format!("{}---\n{text}", pod("p")));
    assert!(checked.objects.is_complete, "{:?}", problems(&checked));
    assert_eq!(pod_names(&checked.objects), ["p"]);
    (
        checked.objects.endpoint_slices.len(),
        problems(&checked).join("\n"),
    )
}

fn slice(labels: &str, spec: &str) -> String {
    format!(
        "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: {{name: s, labels: {labels}}}\n{spec}\n"
    )
}

const OF_WEB: &str = "{kubernetes.io/service-name: web}";

#[test]
fn slices_that_kube_proxy_ignores_are_ignored() {
    let addresses = "addressType: IPv4\nendpoints: [{addresses: [10.1.1.9]}]\n";
    for labels in ["null", "{app: web}", "{kubernetes.io/service-name: \"\"}"] {
        assert_eq!(beside_a_pod(&slice(labels, addresses)), (0, String::new()));
    }
    let (slices, problem) = beside_a_pod(&slice(OF_WEB, "addressType: FQDN\nendpoints: []"));
    assert_eq!(slices, 0);
    assert!(
        problem.contains("addressType: endpoints with DNS names are ignored"),
        "{problem}"
    );
    let (slices, problem) = beside_a_pod(&slice(OF_WEB, &format!("{addresses}ports: [{{}}]")));
    assert_eq!(slices, 1);
    assert!(
        problem.contains("ports[0]: a port without a number is ignored"),
        "{problem}"
    );
}

/// A mirrored slice has the condition `ready` only.
#[test]
fn missing_conditions_of_an_endpoint_are_those_of_kube_proxy() {
    let conditions = |declared: &str| {
        let text = format!(
            "addressType: IPv4\nendpoints: [{{addresses: [10.1.1.9], conditions: {declared}}}]"
        );
        let found = objects(&slice(OF_WEB, &text));
        let endpoint = &found.endpoint_slices.values().next().unwrap().endpoints[0];
        (endpoint.ready, endpoint.serving, endpoint.terminating)
    };
    assert_eq!(conditions("null"), (true, true, false));
    assert_eq!(conditions("{ready: false}"), (false, true, false));
    assert_eq!(
        conditions("{ready: true, serving: false, terminating: null}"),
        (true, false, false)
    );
}

/// `lastTransitionTime` is a required time in the API's definition. Nobody reads it here.
#[test]
fn odd_values_of_fields_that_are_not_read_are_ignored() {
    let condition = "conditions: [{type: X, status: null, lastTransitionTime: null}]";
    for text in [
        format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: s}}\nspec: {{}}\nstatus: {{{condition}}}\n"
        ),
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: p}}\nspec: {{volumes: 1}}\nstatus: {{{condition}}}\n"
        ),
        "apiVersion: v1\nkind: Node\nmetadata: {name: n, managedFields: 1}\nstatus: {images: 1}\n"
            .to_owned(),
    ] {
        objects(&text);
    }
}

/// The API leaves out kinds in a list. `null` is the same as a missing value in Go.
#[test]
fn null_is_accepted_for_every_optional_field() {
    let metadata = json!({"name": "x", "namespace": null, "uid": null, "labels": null, "annotations": null,
        "deletionTimestamp": null, "resourceVersion": null});
    let object = json!({"metadata": metadata, "spec": {
        "podCIDR": null, "podCIDRs": null,
        "nodeName": null, "serviceAccountName": null, "serviceAccount": null, "hostNetwork": null,
        "hostname": null, "subdomain": null, "initContainers": null,
        "containers": [{"restartPolicy": null, "ports": null}],
        "type": null, "selector": null, "publishNotReadyAddresses": null, "clusterIP": null, "clusterIPs": null,
        "ipFamilies": null, "ipFamilyPolicy": null, "externalIPs": null, "externalTrafficPolicy": null,
        "internalTrafficPolicy": null, "allocateLoadBalancerNodePorts": null, "healthCheckNodePort": null,
        "loadBalancerSourceRanges": null, "sessionAffinity": null, "sessionAffinityConfig": null,
        "ports": [{"name": null, "protocol": null, "port": 80, "targetPort": null, "nodePort": null}],
        "cidrs": null,
    }, "status": {
        "addresses": null, "nodeInfo": null, "phase": null, "conditions": null, "podIP": null, "podIPs": null,
        "loadBalancer": null,
    }, "addressType": "IPv4", "endpoints": null, "ports": null});
    let mut warnings = Warnings::new();
    macro_rules! read {
        ($kind:ident) => {{
            let slim = serde_json::from_value(object.clone()).unwrap();
            $kind::from_kubernetes(slim, &mut warnings)
                .unwrap()
                .is_some()
        }};
    }
    assert!(read!(Namespace) && read!(Node) && read!(Pod) && read!(Service));
    assert!(read!(ServiceCidr) && !read!(EndpointSlice));
    assert_eq!(warnings, []);
}

/// `kubectl get -o yaml` writes `List`. The API returns `PodList`, whose items have no kind.
#[test]
fn lists_are_read() {
    let item = |kind: &str, name: &str| {
        format!("- {kind}metadata: {{name: {name}, namespace: shop}}\n  spec: {{}}\n")
    };
    let kind = "apiVersion: v1\n  kind: Pod\n  ";
    let list = format!(
        "apiVersion: v1\nitems:\n{}{}kind: List\nmetadata: {{resourceVersion: \"\"}}\n",
        item(kind, "p"),
        item(kind, "q")
    );
    assert_eq!(pod_names(&objects(&list)), ["p", "q"]);
    let list = format!(
        "apiVersion: v1\nkind: PodList\nitems:\n{}---\n{}",
        item("", "p"),
        pod("q")
    );
    assert_eq!(pod_names(&objects(&list)), ["p", "q"]);
    let json = json!({"kind": "List", "apiVersion": "v1", "items": [
        {"kind": "Pod", "apiVersion": "v1", "metadata": {"name": "p", "annotations": {"a": "]}\""}}, "spec": {}},
        {"kind": "Pod", "apiVersion": "v1", "metadata": {"name": "q"}, "spec": {}},
    ]});
    assert_eq!(
        pod_names(&objects(&serde_json::to_string_pretty(&json).unwrap())),
        ["p", "q"]
    );
    assert!(objects("apiVersion: v1\nkind: ServiceList\nitems: []\n").is_complete);
}

/// Kubernetes accepted such addresses for years (KEP-4858).
#[test]
fn addresses_with_leading_zeros_are_decimal() {
    let found = objects(&slice(
        OF_WEB,
        "addressType: IPv4\nendpoints: [{addresses: [010.001.00.09]}]",
    ));
    let endpoint = &found.endpoint_slices.values().next().unwrap().endpoints[0];
    assert_eq!(
        *endpoint.addresses,
        ["10.1.0.9".parse::<std::net::IpAddr>().unwrap()]
    );
    let (_, problem) = beside_a_pod(&slice(
        OF_WEB,
        "addressType: IPv4\nendpoints: [{addresses: [10.1..9]}]",
    ));
    assert!(
        problem.contains("endpoints[0].addresses[0]: \"10.1..9\" is not an IP address"),
        "{problem}"
    );
}

#[test]
fn replicas_share_their_labels() {
    let found = objects(&format!(
        "{}---\n{}",
        pod("p-1"),
        pod("p-2").replace("app: p-2", "app: p-1")
    ));
    let labels: Vec<_> = found
        .pods
        .values()
        .map(|pod| format!("{:?}", pod.labels))
        .collect();
    assert_eq!(labels, [r#"{"app": "p-1"}"#; 2]);
}
