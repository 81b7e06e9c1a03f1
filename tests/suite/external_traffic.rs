//! Services of type NodePort and LoadBalancer, and external IPs: traffic from outside of the mesh.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use landbridge_demo::{Mesh, Request, Requests};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, LabName, wait_until};

/// Node port of the service `cluster-policy`, with backends in both clusters.
const CLUSTER_POLICY_PORT: u16 = 30_080;
/// External IP of the same service, at port 80.
const EXTERNAL_IP: &str = "198.51.100.7";
/// Node port of the service `local-policy`, with `externalTrafficPolicy: Local`.
const LOCAL_POLICY_PORT: u16 = 30_081;
/// External IP and node port of the service `restricted`, with `loadBalancerSourceRanges`.
const RESTRICTED_IP: &str = "198.51.100.8";
const RESTRICTED_PORT: u16 = 30_082;
/// `healthCheckNodePort` of the service `balanced`.
const HEALTH_CHECK_PORT: u16 = 30_999;
/// The only node with a backend of that service.
const NODE_OF_VAULT: &str = "b2";

/// The only address of the pool in [`CILIUM_OBJECTS`].
const SHARED_IP: &str = "172.30.2.190";

/// A pool for two services, and a policy that lets only the nodes in the zone `ZONE` announce addresses.
const CILIUM_OBJECTS: &str = "
apiVersion: cilium.io/v2
kind: CiliumLoadBalancerIPPool
metadata: {name: shared}
spec:
  blocks: [{start: 172.30.2.190}]
  serviceSelector:
    matchExpressions: [{key: io.kubernetes.service.name, operator: In, values: [first, second]}]
---
apiVersion: cilium.io/v2alpha1
kind: CiliumL2AnnouncementPolicy
metadata: {name: edge}
spec:
  loadBalancerIPs: true
  nodeSelector: {matchLabels: {topology.kubernetes.io/zone: ZONE}}
";

/// Address of the service `public`, in the pool of cluster b.
const LOAD_BALANCER_IP: &str = "172.30.2.205";

fn service(name: &str, port: u16, annotations: &str, spec: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop, annotations: {{{annotations}}}}}\n\
         spec:\n  ipFamilyPolicy: PreferDualStack\n  selector: {{app: web}}\n\
         \x20 ports: [{{name: http, port: 80, targetPort: http, nodePort: {port}}}]\n  {spec}\n"
    )
}

fn restricted_service(source_ranges: &str) -> String {
    let spec = format!(
        "type: LoadBalancer\n  externalIPs: [{RESTRICTED_IP}]\n  loadBalancerSourceRanges: [{source_ranges}]"
    );
    service("restricted", RESTRICTED_PORT, "", &spec)
}

#[test]
fn external_clients_reach_services() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mesh = Mesh::start_connected(LabName::unique("external").unwrap()).unwrap();
    let global = "service.cilium.io/global: \"true\"";
    let node_port = format!("type: NodePort\n  externalIPs: [{EXTERNAL_IP}]");
    let balanced = format!(
        "type: LoadBalancer\n  externalTrafficPolicy: Local\n  healthCheckNodePort: {HEALTH_CHECK_PORT}"
    );
    let manifests = [
        service("cluster-policy", CLUSTER_POLICY_PORT, global, &node_port),
        service(
            "local-policy",
            LOCAL_POLICY_PORT,
            global,
            "type: NodePort\n  externalTrafficPolicy: Local",
        ),
        restricted_service("192.0.2.0/24"),
        service("balanced", 30_083, "", &balanced).replace("app: web", "app: vault"),
    ];
    for cluster in [&mesh.a, &mesh.b] {
        cluster
            .apply("external.yaml", &manifests.join("---\n"))
            .unwrap();
    }
    node_ports_reach_backends_of_both_clusters(&mesh);
    external_ips_reach_the_same_backends(&mesh);
    with_local_policy_nodes_use_only_their_own_pods(&mesh);
    health_check_ports_report_local_backends(&mesh);
    source_ranges_restrict_pods_and_external_clients(&mesh);
    load_balancers_have_an_address_in_the_network_of_the_nodes(&mesh);
    services_share_an_address_from_a_pool_that_a_policy_announces(&mesh);
}

/// The router between the clusters. It has routes to nodes, but not to pods.
fn external_client(mesh: &Mesh) -> Host {
    mesh.lab.host("wan").unwrap()
}

fn send(mesh: &Mesh, from: &Host, target: SocketAddr, count: u32) -> Requests {
    mesh.send_requests(from, target, count).unwrap()
}

/// The port at both addresses of every node, with the node's name.
fn at_nodes(mesh: &Mesh, port: u16) -> Vec<(String, SocketAddr)> {
    let at_node = |node: &Host| {
        let name = node.name().to_owned();
        node.addresses()
            .unwrap()
            .map(|address| (name.clone(), SocketAddr::new(address, port)))
    };
    mesh.a
        .nodes()
        .chain(mesh.b.nodes())
        .flat_map(at_node)
        .collect()
}

fn node_ports_reach_backends_of_both_clusters(mesh: &Mesh) {
    let external = external_client(mesh);
    for (_, target) in at_nodes(mesh, CLUSTER_POLICY_PORT) {
        wait_until(&format!("both clusters to answer at {target}"), || {
            send(mesh, &external, target, 20).clusters().len() == 2
        });
        let requests = send(mesh, &external, target, 40);
        assert_eq!(requests.failed(), 0, "{target}: {requests}");
    }
    // Pods and nodes of the mesh can use node ports, too.
    let (pod, node) = (
        mesh.a.pod("client-a1").unwrap().host(),
        mesh.lab.host("a1").unwrap(),
    );
    for (_, target) in at_nodes(mesh, CLUSTER_POLICY_PORT) {
        for client in [pod, &node] {
            let requests = send(mesh, client, target, 20);
            assert_eq!(
                requests.failed(),
                0,
                "{} to {target}: {requests}",
                client.name()
            );
        }
    }
}

/// Checks that `clusterctl status` shows these cells for a service.
fn assert_is_listed(mesh: &Mesh, cluster: &str, service: &str, cells: &[&str]) {
    let status = mesh
        .clusterctl(&["status", cluster, "-o", "wide"])
        .unwrap()
        .output()
        .unwrap();
    let table = String::from_utf8(status.stdout).unwrap();
    let row = table
        .lines()
        .find(|line| line.starts_with(service))
        .unwrap_or_default();
    let found: Vec<_> = row.split([' ', ',']).collect();
    assert!(cells.iter().all(|cell| found.contains(cell)), "{table}");
}

/// Adds a route for an external IP to the router, with node a2 as the next hop.
fn add_route_via_a2(mesh: &Mesh, address: &str) {
    let node = mesh.lab.host("a2").unwrap().addresses().unwrap()[0].to_string();
    let output = external_client(mesh)
        .run("ip", ["route", "add", address, "via", &node])
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn external_ips_reach_the_same_backends(mesh: &Mesh) {
    let (external, pod) = (
        external_client(mesh),
        mesh.b.pod("client-b1").unwrap().host(),
    );
    add_route_via_a2(mesh, EXTERNAL_IP);
    for client in [&external, pod] {
        let requests = send(
            mesh,
            client,
            SocketAddr::new(EXTERNAL_IP.parse().unwrap(), 80),
            40,
        );
        assert!(
            requests.clusters().len() == 2 && requests.failed() == 0,
            "{requests}"
        );
    }
    assert_is_listed(
        mesh,
        "a",
        "shop/cluster-policy",
        &[EXTERNAL_IP, &CLUSTER_POLICY_PORT.to_string()],
    );
}

fn with_local_policy_nodes_use_only_their_own_pods(mesh: &Mesh) {
    // Pods and nodes of the mesh are external clients of other nodes.
    let (pod_client, node_client) = (
        mesh.a.pod("client-a1").unwrap(),
        mesh.lab.host("a1").unwrap(),
    );
    for (node, target) in at_nodes(mesh, LOCAL_POLICY_PORT) {
        let pod = format!("web-{node}");
        let clients = [&external_client(mesh), pod_client.host(), &node_client];
        for client in clients
            .into_iter()
            .filter(|client| node != "a1" || client.name() == "wan")
        {
            if mesh.a.pod(&pod).or_else(|_| mesh.b.pod(&pod)).is_err() {
                assert_eq!(
                    send(mesh, client, target, 2).failed(),
                    2,
                    "{node} has no pod"
                );
                continue;
            }
            let is_own =
                |request: &Request| request.answer().is_some_and(|answer| answer.pod == pod);
            wait_until(&format!("an answer at {target}"), || {
                send(mesh, client, target, 1).failed() == 0
            });
            let requests = send(mesh, client, target, 40);
            assert!(
                requests.iter().all(is_own),
                "{} to {target}: {requests:?}",
                client.name()
            );
        }
    }
}

fn health_check_ports_report_local_backends(mesh: &Mesh) {
    let get = |target: SocketAddr| {
        let get = || -> io::Result<String> {
            let mut stream = TcpStream::connect_timeout(&target, Duration::from_secs(1))?;
            stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: node\r\n\r\n")?;
            io::read_to_string(stream)
        };
        external_client(mesh).inside(get).unwrap()
    };
    for (node, target) in at_nodes(mesh, HEALTH_CHECK_PORT) {
        let (status, count) = if node == NODE_OF_VAULT {
            ("200 OK", 1)
        } else {
            ("503 Service Unavailable", 0)
        };
        wait_until(&format!("{target} to return {status}"), || {
            get(target).is_ok_and(|answer| {
                answer.starts_with(&format!("HTTP/1.1 {status}\r\n"))
                    && answer.contains(&format!(
                        "\r\nx-load-balancing-endpoint-weight: {count}\r\n"
                    ))
                    && answer.contains(&format!("\"localEndpoints\":{count}"))
            })
        });
    }
}

fn source_ranges_restrict_pods_and_external_clients(mesh: &Mesh) {
    add_route_via_a2(mesh, RESTRICTED_IP);
    let target = SocketAddr::new(RESTRICTED_IP.parse().unwrap(), 80);
    let (external, pod) = (
        external_client(mesh),
        mesh.a.pod("client-a1").unwrap().host(),
    );
    // Node ports ignore the source ranges: there the load balancer enforces them.
    let node = SocketAddr::new(
        mesh.lab.host("a2").unwrap().addresses().unwrap()[0],
        RESTRICTED_PORT,
    );
    wait_until("an answer at the node port", || {
        send(mesh, &external, node, 3).failed() == 0
    });
    for client in [&external, pod] {
        assert_eq!(send(mesh, client, target, 3).failed(), 3);
    }
    let all_addresses = "0.0.0.0/1, 128.0.0.0/1";
    mesh.a
        .apply("external.yaml", &restricted_service(all_addresses))
        .unwrap();
    for client in [&external, pod] {
        wait_until("an answer for an allowed client", || {
            send(mesh, client, target, 1).failed() == 0
        });
    }
}

fn load_balancers_have_an_address_in_the_network_of_the_nodes(mesh: &Mesh) {
    let public = service(
        "public",
        30_084,
        "",
        &format!("type: LoadBalancer\n  loadBalancerIP: {LOAD_BALANCER_IP}"),
    );
    mesh.b.apply("public.yaml", &public).unwrap();
    let target = SocketAddr::new(LOAD_BALANCER_IP.parse().unwrap(), 80);
    let external = external_client(mesh);
    wait_until("an answer of the load balancer", || {
        send(mesh, &external, target, 1).failed() == 0
    });
    assert_eq!(send(mesh, &external, target, 10).failed(), 0);
    assert_is_listed(mesh, "b", "shop/public", &[LOAD_BALANCER_IP]);
}

fn services_share_an_address_from_a_pool_that_a_policy_announces(mesh: &Mesh) {
    let sharing = |name, node_port| {
        let key = "lbipam.cilium.io/sharing-key: web";
        service(name, node_port, key, "type: LoadBalancer")
    };
    let services = [
        sharing("first", 30_085),
        sharing("second", 30_086).replace("port: 80", "port: 81"),
    ];
    let external = external_client(mesh);
    let announcer_count = || {
        let nodes = mesh.b.nodes();
        let entries = nodes.map(|node| node.shell("ip neighbour show proxy").unwrap());
        entries.filter(|text| text.contains(SHARED_IP)).count()
    };
    let select_zone = |zone| {
        let objects = CILIUM_OBJECTS.replace("ZONE", zone);
        mesh.b.apply("cilium-objects.yaml", &objects).unwrap();
    };

    select_zone("zone-b");
    mesh.b
        .apply("shared.yaml", &services.join("---\n"))
        .unwrap();
    for port in [80, 81] {
        let target = SocketAddr::new(SHARED_IP.parse().unwrap(), port);
        wait_until("an answer at the shared address", || {
            send(mesh, &external, target, 5).failed() == 0
        });
    }
    assert_eq!(announcer_count(), 1);

    for (port, name) in [(80, "service shop/first"), (81, "service shop/second")] {
        let target = format!("{SHARED_IP}:{port}");
        let mut why = mesh.clusterctl(&["why", "b/shop/web-b1", &target]).unwrap();
        let answer = String::from_utf8(why.output().unwrap().stdout).unwrap();
        assert!(answer.contains(name), "{answer}");
    }

    select_zone("elsewhere");
    wait_until("the announcement to end", || announcer_count() == 0);
}
