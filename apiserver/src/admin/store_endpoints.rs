//! Computes the URLs at which other clusters reach the store on Kubernetes.

use std::net::SocketAddr;

use landbridge_kvstore_schema::{NamespacedName, ObjectName};
use landbridge_objects::{Node, Objects};

/// The name of the Kubernetes Service with which the Helm chart exposes the store and flow relay.
const SERVICE: &str = "landbridge-store";
/// Maximum number of nodes whose IPs are advertised when the store is exposed through a node port.
const MAX_NODES: usize = 5;

/// Returns the URLs at which other clusters reach `port` of the store's Service. Uses the Service's
/// load balancer addresses if there are any, and otherwise node IPs with the node port.
///
/// Returns no URLs if the Service is not exposed outside the cluster, or does not have the port.
pub(super) fn service_urls(objects: &Objects, namespace: &str, port: u16) -> Vec<String> {
    let names = ObjectName::new(namespace).and_then(|namespace| {
        Ok(NamespacedName {
            namespace,
            name: ObjectName::new(SERVICE)?,
        })
    });
    let Some(service) = names.ok().and_then(|name| objects.services.get(&name)) else {
        return Vec::new();
    };
    let Some(port) = service
        .ports
        .iter()
        .find(|service_port| service_port.port.get() == port)
    else {
        return Vec::new();
    };

    if !service.load_balancers.is_empty() {
        return service
            .load_balancers
            .iter()
            .map(|host| url_of(host, port.port.get()))
            .collect();
    }

    let Some(port) = port.node_port.given() else {
        return Vec::new();
    };
    let nodes = objects
        .nodes
        .values()
        .filter_map(|node| Node::internal_ip(node))
        .take(MAX_NODES);
    nodes
        .map(|address| url_of(&address.to_string(), port.get()))
        .collect()
}

pub(super) fn url_of(host: &str, port: u16) -> String {
    match host.parse() {
        Ok(address) => format!("https://{}", SocketAddr::new(address, port)),
        Err(_) => format!("https://{host}:{port}"),
    }
}

#[cfg(test)]
mod tests {
    use landbridge_objects::{Object, Service};
    use serde_json::{Value, json};

    use super::*;

    fn endpoints(spec: &Value, status: &Value) -> Vec<String> {
        let metadata = json!({"name": SERVICE, "namespace": "landbridge-system"});
        let service = json!({"metadata": metadata, "spec": spec, "status": status});
        let node = json!({
            "metadata": {"name": "a1"},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]},
        });
        let service = serde_json::from_value(service).unwrap();
        let node = serde_json::from_value(node).unwrap();
        let warnings = &mut Vec::new();
        let objects = Objects::from_iter([
            Object::Service(
                Service::from_kubernetes(service, warnings)
                    .unwrap()
                    .unwrap()
                    .into(),
            ),
            Object::Node(
                Node::from_kubernetes(node, warnings)
                    .unwrap()
                    .unwrap()
                    .into(),
            ),
        ]);
        service_urls(&objects, "landbridge-system", 2479)
    }

    #[test]
    fn peers_use_the_load_balancer_or_else_the_node_port() {
        let port = json!({"port": 2479, "nodePort": 30479});
        let spec = |kind: &str| json!({"type": kind, "clusterIP": "10.96.0.7", "ports": [port]});
        let balancer = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.9"}]}});
        assert_eq!(
            endpoints(&spec("LoadBalancer"), &balancer),
            ["https://203.0.113.9:2479"]
        );
        let named = json!({"loadBalancer": {"ingress": [{"hostname": "lb.example"}]}});
        assert_eq!(
            endpoints(&spec("LoadBalancer"), &named),
            ["https://lb.example:2479"]
        );
        assert_eq!(
            endpoints(&spec("LoadBalancer"), &json!({})),
            ["https://192.0.2.1:30479"],
            "pending"
        );
        assert_eq!(
            endpoints(&spec("NodePort"), &json!({})),
            ["https://192.0.2.1:30479"]
        );
        let internal =
            json!({"type": "ClusterIP", "clusterIP": "10.96.0.7", "ports": [{"port": 2479}]});
        assert_eq!(endpoints(&internal, &json!({})), [""; 0]);
    }
}
