//! The BPF map entries that agents create from published records.

use std::net::IpAddr;

use landbridge_agent_mesh::{LocalNode, MapContents, Mesh, MeshSettings, ServiceSpec};
use landbridge_bpf_maps::ServiceKey;
use landbridge_kvstore_schema::ObjectName;

use super::support::{facts, objects, publish};

const MANIFESTS: &str = r#"
apiVersion: v1
kind: Node
metadata: {name: a1}
spec: {podCIDR: 10.1.1.0/24}
status: {addresses: [{type: InternalIP, address: 172.30.1.1}]}
---
apiVersion: v1
kind: Node
metadata: {name: a2}
spec: {podCIDR: 10.1.2.0/24}
status: {addresses: [{type: InternalIP, address: 172.30.1.2}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-1, namespace: shop, labels: {app: web}}
spec: {nodeName: a1, containers: [{name: web}]}
status: {podIPs: [{ip: 10.1.1.3}], conditions: [{type: Ready, status: "True"}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-2, namespace: shop, labels: {app: web}}
spec: {nodeName: a2, containers: [{name: web}]}
status: {podIPs: [{ip: 10.1.2.3}], conditions: [{type: Ready, status: "True"}]}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  healthCheckNodePort: 31234
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080, nodePort: 30080}]
status: {loadBalancer: {ingress: [{ip: 203.0.113.9, ipMode: VIP}]}}
"#;

/// Returns a line for each frontend on a node: address, port, scope and backends.
fn frontends(node: &str) -> Vec<String> {
    let facts = facts("a", 1);
    let (records, problems) = publish(&objects(MANIFESTS), &facts);
    assert_eq!(problems, Vec::<String>::new());
    let (cluster, id) = (
        facts.origin.keyspace.cluster.clone(),
        facts.origin.cluster_id,
    );
    let mut mesh = Mesh::new(
        LocalNode {
            cluster,
            id,
            node: ObjectName::new(node).unwrap(),
        },
        MeshSettings::default(),
        &MapContents::default(),
    );
    for (key, value) in records {
        mesh.apply(&key, Some(value.as_bytes())).unwrap();
    }
    mesh.set_complete(true);
    let services = mesh
        .desired()
        .services
        .into_iter()
        .filter(|(key, _)| key.scope != ServiceKey::NODE_ADDRESS);
    let line = |(key, spec): (ServiceKey, ServiceSpec)| {
        let scope = if key.scope == ServiceKey::INTERNAL {
            "inside"
        } else {
            "outside"
        };
        let backends = spec
            .backends
            .iter()
            .map(|backend| format!(" {}", IpAddr::from(backend.address)));
        let backends: String = backends.collect();
        format!(
            "{}:{} {scope}:{backends}",
            IpAddr::from(key.address),
            u16::from_be_bytes(key.port)
        )
    };
    services.map(line).collect()
}

#[test]
fn each_node_has_the_frontends_of_a_service() {
    for (node, here) in [("a1", "10.1.1.3"), ("a2", "10.1.2.3")] {
        let expected = [
            "0.0.0.0:30080 inside: 10.1.1.3 10.1.2.3".to_owned(),
            format!("0.0.0.0:30080 outside: {here}"),
            "10.96.1.0:80 inside: 10.1.1.3 10.1.2.3".to_owned(),
            "203.0.113.9:80 inside: 10.1.1.3 10.1.2.3".to_owned(),
            format!("203.0.113.9:80 outside: {here}"),
        ];
        assert_eq!(frontends(node), expected, "{node}");
    }
}
