//! The Kubernetes objects of the matrix, derived from the table of clients. All are in the namespace `shop`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use landbridge_lab::NodeAddresses;
use serde_json::{Value, json};

use super::clients::{Backend, Balancing, CLIENTS, Client, Frontend, Origin, Policy, Protocol};
use super::probe::{Certificate, SERVER_NAME};
use super::scene::CLIENT_NODE;
use super::sites;

/// Node a1 announces both addresses of the Gateway while it is healthy.
pub(super) const GATEWAY_IPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(172, 30, 1, 239)),
    IpAddr::V6(Ipv6Addr::new(0xfd30, 1, 0, 0, 0, 0, 0, 0xef)),
];
/// The addresses of services with direct server return. The external host routes them to node a1.
pub(super) const EXTERNAL_IPS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 51, 100, 7)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 7)),
];
pub(super) const EXTERNAL_IP_CIDRS: &str =
    "198.51.100.0/28,2001:db8::/64,172.30.1.191/32,fd30:1::bf/128";

pub(super) const CLIENT_LABELS: &str = "{app: client}";
pub(super) const ADMIN_LABELS: &str = "{app: client, role: admin}";

const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";

/// Joins objects into the text of one file.
pub(super) fn file(objects: &[Value]) -> String {
    let documents: Vec<_> = objects.iter().map(Value::to_string).collect();
    documents.join("\n---\n")
}

fn object(api_version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({
        "apiVersion": api_version,
        "kind": kind,
        "metadata": {"name": name, "namespace": "shop"},
        "spec": spec,
    })
}

pub(super) fn namespace() -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}})
}

pub(super) fn node(name: &str, addresses: NodeAddresses, pod_cidrs: &[String]) -> Value {
    let mut node = crate::manifests::node(name, addresses, pod_cidrs);

    // An excluded node announces an address only if no other node can.
    if name.starts_with(Backend::A.cluster()) && name != CLIENT_NODE {
        node["metadata"]["labels"] =
            json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
    }
    node
}

/// A pod without a program. It is block YAML, because its status is appended as text.
pub(super) fn pod(name: &str, node: &str, labels: &str) -> String {
    format!(
        "apiVersion: v1\n\
         kind: Pod\n\
         metadata: {{name: {name}, namespace: shop, labels: {labels}}}\n\
         spec: {{nodeName: {node}, containers: [{{name: main, image: none}}]}}\n"
    )
}

/// The text to append to a [`pod`] that is running.
pub(super) fn ready_status(addresses: &[IpAddr]) -> String {
    let pod_ips: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let conditions = json!([{"type": "Ready", "status": "True"}]);
    let status = json!({"phase": "Running", "podIPs": pod_ips, "conditions": conditions});
    format!("status: {status}\n")
}

/// The policies of the backends and of the client pod. They allow each kind of client its own port, and nothing else.
pub(super) fn policies() -> Vec<Value> {
    let mut ingress = Vec::new();
    let mut client_egress = Vec::new();
    let mut admin_egress = Vec::new();

    for &client in CLIENTS {
        if client.origin() != Origin::Pod {
            let entity = if client.has_gateway() {
                "ingress"
            } else {
                "all"
            };
            ingress.push(json!({"fromEntities": [entity], "toPorts": whole_port(client)}));
            continue;
        }

        let clients = in_any_cluster("app", "client");
        let admins = in_any_cluster("role", "admin");
        let backends = in_any_cluster("app", "backend");
        let allowed = if client.needs_admin_role {
            &admins
        } else {
            &clients
        };

        // With an L7 policy, a client that loses its role keeps the port and the public path. So only the proxy can deny it.
        let public_requests = l7_port(client, "/public/.*");
        let admin_requests = l7_port(client, "/admin/.*");
        match client.policy {
            Policy::Port => {
                ingress.push(json!({"fromEndpoints": allowed, "toPorts": whole_port(client)}));
            }
            Policy::Mtls => ingress.push(json!({
                "fromEndpoints": allowed,
                "toPorts": whole_port(client),
                "authentication": {"mode": "required"},
            })),
            Policy::IngressRule => {
                ingress.push(json!({"fromEndpoints": clients, "toPorts": public_requests}));
                ingress.push(json!({"fromEndpoints": admins, "toPorts": admin_requests}));
            }
            Policy::EgressRule => {
                ingress.push(json!({"fromEndpoints": clients, "toPorts": whole_port(client)}));
            }
        }

        if client.policy == Policy::EgressRule {
            client_egress.push(json!({"toEndpoints": backends, "toPorts": public_requests}));
            admin_egress.push(json!({"toEndpoints": backends, "toPorts": admin_requests}));
        } else {
            client_egress.push(json!({"toEndpoints": backends, "toPorts": whole_port(client)}));
        }
    }

    let policy = |label: &str, value: &str, direction: &str, rules: &[Value]| {
        let spec = json!({"endpointSelector": {"matchLabels": {label: value}}, direction: rules});
        object("cilium.io/v2", "CiliumNetworkPolicy", value, &spec)
    };
    vec![
        policy("app", "backend", "ingress", &ingress),
        policy("app", "client", "egress", &client_egress),
        policy("role", "admin", "egress", &admin_egress),
    ]
}

pub(super) fn in_any_cluster(label: &str, value: &str) -> Value {
    json!([{
        "matchLabels": {label: value},
        "matchExpressions": [{"key": "io.cilium.k8s.policy.cluster", "operator": "Exists"}],
    }])
}

fn transport(client: Client) -> &'static str {
    if client.protocol.is_udp() {
        "UDP"
    } else {
        "TCP"
    }
}

fn whole_port(client: Client) -> Value {
    json!([{"ports": [{"port": client.port().to_string(), "protocol": transport(client)}]}])
}

fn l7_port(client: Client, path: &str) -> Value {
    let mut to_ports = whole_port(client);
    to_ports[0]["rules"] = if client.protocol == Protocol::Dns {
        json!({"dns": [{"matchName": SERVER_NAME}]})
    } else {
        json!({"http": [{"path": path}]})
    };
    to_ports
}

/// The Gateway `door` with a listener for each of its clients, and its certificate.
pub(super) fn gateway(certificate: &Certificate) -> Vec<Value> {
    let listeners: Vec<_> = CLIENTS
        .iter()
        .filter(|client| client.frontend == Frontend::Gateway)
        .map(|client| listener(*client))
        .collect();
    let spec = json!({
        "gatewayClassName": "landbridge",
        "addresses": GATEWAY_IPS.map(|address| json!({"value": address})),
        "listeners": listeners,
    });
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "kubernetes.io/tls",
        "metadata": {"name": "door", "namespace": "shop"},
        "stringData": {"tls.crt": certificate.certificate_pem, "tls.key": certificate.key_pem},
    });
    vec![gateway_object("door", &spec), secret]
}

pub(super) fn gateway_object(name: &str, spec: &Value) -> Value {
    object(GATEWAY_API, "Gateway", name, spec)
}

pub(super) fn listener(client: Client) -> Value {
    let mut listener = json!({"name": client.name, "port": client.port()});
    listener["protocol"] = match client.protocol {
        Protocol::Tcp => "TCP",
        Protocol::Udp | Protocol::Dns => "UDP",
        Protocol::Http | Protocol::WebSocket | Protocol::Grpc | Protocol::GrpcStream => "HTTP",
        Protocol::Https => {
            listener["tls"] = json!({"certificateRefs": [{"name": "door"}]});
            "HTTPS"
        }
        Protocol::Tls => {
            listener["tls"] = json!({"mode": "Passthrough"});
            "TLS"
        }
    }
    .into();
    listener
}

/// The Service of a client in the cluster of a backend, with its export or its route.
pub(super) fn service(client: Client, name: &str, cluster: Backend) -> Vec<Value> {
    let spec = json!({
        "ipFamilyPolicy": "RequireDualStack",
        "selector": {"app": "backend"},
        "ports": [{"name": "main", "port": client.port(), "protocol": transport(client)}],
    });
    let mut service = object("v1", "Service", name, &spec);
    let mut annotations = json!({"service.cilium.io/global": "true"});
    let mut objects = Vec::new();

    let has_clients = cluster == Backend::A;
    match client.frontend {
        Frontend::Import => {
            annotations = json!({});
            let api_version = "multicluster.x-k8s.io/v1beta1";
            objects.push(object(api_version, "ServiceExport", name, &json!({})));
        }
        Frontend::Balanced => annotations["service.cilium.io/lb-l7"] = "enabled".into(),
        Frontend::NodePort => service["spec"]["type"] = "NodePort".into(),
        Frontend::Dsr if has_clients => {
            annotations["service.cilium.io/forwarding-mode"] = "dsr".into();
            service["spec"]["externalIPs"] = json!(EXTERNAL_IPS);
        }
        Frontend::Gateway if has_clients => objects.push(route(client, name)),
        _ => {}
    }

    match client.balancing {
        Balancing::Default => {}
        Balancing::Maglev => {
            annotations["service.cilium.io/lb-algorithm"] = "maglev".into();
            annotations["landbridge.io/weights"] = "a=3, b=4, c=5".into();
        }
        Balancing::ConnectionLimit => annotations["landbridge.io/max-connections"] = "20".into(),
    }

    service["metadata"]["annotations"] = annotations;
    match client.frontend {
        Frontend::Announced(announcement) => announcement.add_to(&mut service, cluster),
        Frontend::Sites(_) if client.has_gateway() => {
            let mut route = route(client, name);
            sites::attach_route(client, &mut route);
            objects.push(route);
        }
        Frontend::Sites(_) => sites::expose_service(client, &mut service, cluster),
        _ => {}
    }
    objects.push(service);
    objects
}

/// Adds about 7 KiB of labels to each Service among `objects`. Its shared record contains the labels.
pub(super) fn enlarge_services(objects: &mut [Value]) {
    for object in objects {
        if object["kind"] != "Service" {
            continue;
        }

        for number in 0..100 {
            object["metadata"]["labels"][format!("padding-{number}")] = "x".repeat(60).into();
        }
    }
}

fn route(client: Client, service: &str) -> Value {
    let mut spec = json!({
        "parentRefs": [{"name": "door", "sectionName": client.name}],
        "rules": [{"backendRefs": [{"name": service, "port": client.port()}]}],
    });
    let kind = match client.protocol {
        Protocol::Tcp => "TCPRoute",
        Protocol::Udp | Protocol::Dns => "UDPRoute",
        Protocol::Http | Protocol::Https | Protocol::WebSocket => "HTTPRoute",
        Protocol::Grpc | Protocol::GrpcStream => "GRPCRoute",
        Protocol::Tls => {
            spec["hostnames"] = json!([SERVER_NAME]);
            "TLSRoute"
        }
    };
    object(GATEWAY_API, kind, client.name, &spec)
}
