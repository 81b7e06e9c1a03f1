//! The objects that the benchmark creates.

use std::net::Ipv4Addr;

use landbridge_lab::BUSYBOX_IMAGE;
use serde_json::{Value, json};

/// Of all servers and services.
pub(super) const PORT: u16 = 8080;
/// Cluster IPs. All services have one in their manifest, so Kubernetes assigns none that is needed here.
pub(super) const SERVER: Ipv4Addr = Ipv4Addr::new(10, 96, 1, 1);
const ROLLOUT: Ipv4Addr = Ipv4Addr::new(10, 96, 1, 2);
pub(super) const FIRST_OF_MANY: Ipv4Addr = Ipv4Addr::new(10, 96, 2, 0);

/// A pod that runs the server of [`load`](crate::datapath::load), and its label `app`.
pub(super) fn server(program: &str, name: &str, node: &str, app: &str) -> Value {
    let command = json!([program, "load", "server", format!("0.0.0.0:{PORT}")]);
    pod(name, node, app, &command)
}

pub(super) fn client(node: &str) -> Value {
    pod("client", node, "client", &Value::Null)
}

/// The image has no C library, so pods take that of their node.
fn pod(name: &str, node: &str, app: &str, command: &Value) -> Value {
    let folders = [
        ("programs", "/opt/landbridge"),
        ("lib", "/lib"),
        ("lib64", "/lib64"),
    ];
    let mounts =
        folders.map(|(name, path)| json!({ "name": name, "mountPath": path, "readOnly": true }));
    let volumes = folders.map(|(name, path)| json!({ "name": name, "hostPath": { "path": path } }));
    let container = json!({ "name": "main", "image": BUSYBOX_IMAGE, "command": command, "volumeMounts": mounts });
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name, "labels": { "app": app } },
        "spec": { "nodeName": node, "containers": [container], "volumes": volumes },
    })
}

/// A service with the pods that have its name as their label `app`.
pub(super) fn server_service() -> Value {
    service("server", SERVER, &json!({ "app": "server" }))
}

/// A deployment with its service.
pub(super) fn rollout(pods: u16) -> [Value; 2] {
    let labels = json!({ "app": "rollout" });
    let container = json!({ "name": "main", "image": BUSYBOX_IMAGE });
    let deployment = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": "rollout" },
        "spec": {
            "replicas": pods,
            "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": { "containers": [container] } },
        },
    });
    [deployment, service("rollout", ROLLOUT, &labels)]
}

/// One of many services, with its endpoints. Its cluster IP is `number` addresses behind the first.
pub(super) fn service_with_endpoints(number: u16, endpoints: &[&str]) -> [Value; 2] {
    let name = format!("many-{number}");
    let endpoints: Vec<Value> = endpoints
        .iter()
        .map(|address| json!({ "addresses": [address] }))
        .collect();
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": { "name": name, "labels": { "kubernetes.io/service-name": name } },
        "addressType": "IPv4",
        "ports": [{ "name": "", "port": PORT }],
        "endpoints": endpoints,
    });
    let address = Ipv4Addr::from_bits(FIRST_OF_MANY.to_bits() + u32::from(number));
    [service(&name, address, &Value::Null), slice]
}

fn service(name: &str, address: Ipv4Addr, selector: &Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": name },
        "spec": { "clusterIP": address, "selector": selector, "ports": [{ "port": PORT }] },
    })
}

pub(super) fn list(objects: &[Value]) -> String {
    json!({ "apiVersion": "v1", "kind": "List", "items": objects }).to_string()
}
