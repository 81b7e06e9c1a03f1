//! The simulated objects of the real node's cluster, which its real apiserver reads as manifests.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use crate::nodes::ECHO_PORT;
use crate::records::{NAMESPACE, PORT_NAME, service_name};
use crate::shape::{NodeId, OWN_CLUSTER, PodId, Shape};

const FIRST_CLUSTER_IP: u32 = Ipv4Addr::new(10, 96, 1, 0).to_bits();

pub fn node(index: u32) -> Value {
    let node = NodeId {
        cluster: OWN_CLUSTER,
        index,
    };

    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": node.name()},
        "spec": {"podCIDRs": [node.pod_cidr()]},
        "status": {"addresses": [{"type": "InternalIP", "address": node.ip()}]},
    })
}

/// Returns a running pod. It has the label of its service, if it is a backend of one.
pub fn pod(shape: Shape, index: u32, is_ready: bool) -> Value {
    let pod = PodId {
        cluster: OWN_CLUSTER,
        index,
    };
    let app = shape
        .service_of(pod)
        .map_or_else(|| "none".to_owned(), service_name);
    let readiness = if is_ready { "True" } else { "False" };

    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"namespace": NAMESPACE, "name": format!("app-7d4b9c6f5d-{index}"), "labels": {"app": app}},
        "spec": {"nodeName": shape.node_of(pod).name(), "containers": [{"name": "main", "image": "none"}]},
        "status": {
            "phase": "Running",
            "podIPs": [{"ip": shape.address_of(pod)}],
            "conditions": [{"type": "Ready", "status": readiness}],
        },
    })
}

/// Returns a global service, whose backends are the simulated pods that have its label, in all clusters.
pub fn service(index: u32) -> Value {
    let name = service_name(index);

    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": NAMESPACE, "name": name, "annotations": {"service.cilium.io/global": "true"}},
        "spec": {
            "clusterIP": cluster_ip(index),
            "selector": {"app": name},
            "ports": [{"name": PORT_NAME, "protocol": "UDP", "port": ECHO_PORT}],
        },
    })
}

pub const fn cluster_ip(service: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(FIRST_CLUSTER_IP + service)
}
