//! IPv6-only and dual-stack clusters.

use std::collections::BTreeMap;

use landbridge_api::node::GetStatusRequest;
use landbridge_api::node::node_client::NodeClient;
use landbridge_kvstore_schema::{
    LandbridgeRecord, LocalBackend, LocalBackendPort, LocalPort, LocalService, NamespacedName,
    Protocol,
};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until;
use serde_json::Value;
use tokio::runtime::Runtime;
use tonic::transport::Endpoint;

use crate::host_ports::ask;
use crate::mesh::{until_reachable, until_reached};
use crate::monitor::{event, monitor};
use crate::outside::source_seen;
use crate::ping_pong::PingPong;
use crate::sockets::{PORT, serve};
use crate::world::{DEADLINE, World};

/// The router of the lab, outside of the mesh.
const OUTSIDE: &str = "fd30:1::fe";
const SERVICE: &str = "fd10:96::5";
const NODE_PORT: u16 = 30_080;
const DUAL_STACK_CIDRS: &str = "10.1.1.0/24,fd10:1:1::/64";

#[test]
fn a_cluster_needs_no_ipv4_addresses() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start_without_ipv4("ipv6");
    let (mut one, two) = (world.start_agent("a1"), world.start_agent("a2"));
    let near = world.add_ipv6_pod(&one, "a1p1");
    let neighbour = world.add_ipv6_pod(&one, "a1p2");
    let far = world.add_ipv6_pod(&two, "a2p1");
    assert_eq!(
        [near, neighbour, far].map(|ip| ip.to_string()),
        ["fd10:1:1::3", "fd10:1:1::4", "fd10:1:2::3"]
    );
    for (from, to) in [
        ("a1p1", neighbour),
        ("a1p1", far),
        ("a2p1", near),
        ("a1", far),
        ("a2", far),
    ] {
        until_reached(&world, from, to);
    }
    until_reachable(&world, true);
    let (pod, wan) = (world.host("a1p1"), world.host("wan"));
    // A tunnel over IPv6 adds 70 bytes. The largest packet of a pod still fits.
    let sent = pod
        .run(
            "ping",
            [
                "-c1",
                "-W3",
                "-Mdo",
                "-s",
                &(1430 - 48).to_string(),
                &far.to_string(),
            ],
        )
        .unwrap();
    assert!(
        sent.status.success(),
        "{}",
        String::from_utf8_lossy(&sent.stdout)
    );

    // Pods leave the cluster under the address of their node.
    let own = world.address("a1");
    wait_until("the first connection", || {
        source_seen(&pod, &wan, OUTSIDE.parse().unwrap()) == Some(own)
    });
    assert_eq!(
        source_seen(&pod, &world.host("a2"), world.address("a2")),
        Some(own)
    );

    serve(&world.host("a2p1"), far, "far!");
    publish_service(&world, far);
    for client in ["a1p1", "a2p1", "a1", "a2"] {
        wait_until(&format!("{client} to reach the service"), || {
            ask(&world.host(client), "tcp", SERVICE.parse().unwrap(), 80) == "far!"
        });
    }
    for client in ["a1p1", "a1", "wan"] {
        for node in ["a1", "a2"] {
            wait_until(
                &format!("{client} to reach the node port of {node}"),
                || ask(&world.host(client), "tcp", world.address(node), NODE_PORT) == "far!",
            );
        }
    }

    let connection = PingPong::start(&pod, &world.host("a2p1"), far);
    assert!(one.process.terminate(DEADLINE).unwrap().success());
    one.process.restart().unwrap();
    one.until_ready();
    connection.continues();
    connection.stop();
    one.cni(&world, "DEL", "a1p2").unwrap();
    assert!(!world.host("a2p1").reaches(neighbour).unwrap());
}

#[test]
fn the_node_api_lists_both_addresses_of_a_dual_stack_pod() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("dual-api");
    world.publish_node("a1", DUAL_STACK_CIDRS);
    let agent = world.start_agent("a1");
    world.add_pod(&agent, "a1p1");

    let socket = Endpoint::from_shared(format!("unix://{}", agent.socket.display())).unwrap();
    let status = Runtime::new().unwrap().block_on(async {
        let mut client = NodeClient::new(socket.connect().await.unwrap());
        client.get_status(GetStatusRequest {}).await.unwrap()
    });

    assert_eq!(
        status.get_ref().endpoints[0].addresses,
        ["10.1.1.3", "fd10:1:1::3"]
    );
}

#[test]
fn calls_of_an_ipv6_service_have_an_ipv6_source() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start("dual-call");
    world.publish_node("a1", DUAL_STACK_CIDRS);
    let agent = world.start_agent("a1");
    world.add_pod(&agent, "a1p1");
    world.add_pod(&agent, "a1p2");

    let backend = "fd10:1:1::4".parse().unwrap();
    world.publish_address("a1p2", backend);
    publish_service(&world, backend);

    let calls = monitor(&agent, "calls", &["--type", "trace-sock"]);
    let script = format!("exec 3<>/dev/tcp/{SERVICE}/80");
    for (client, source) in [("a1p1", "fd10:1:1::3"), ("a1", "fd10:1:1::1")] {
        let is_from_client = |flow: &Value| {
            let is_from_node = flow["source"]["labels"][0] == "reserved:host";
            is_from_node == (client == "a1")
        };
        let call = || {
            let mut command = world.host(client).command("timeout").unwrap();
            command.args(["1", "bash", "-c", &script]).output().unwrap()
        };

        let flow = event(&calls, is_from_client, call);
        assert_eq!(flow["IP"]["source"], source, "{flow}");
    }
}

/// Publishes a service with a cluster IP and a node port.
fn publish_service(world: &World, backend: std::net::IpAddr) {
    let (protocol, name) = (Protocol::Tcp, String::new());
    let ports = [(
        name.clone(),
        LocalBackendPort {
            protocol,
            port: PORT.try_into().unwrap(),
        },
    )];
    let ready = LocalBackend {
        node: None,
        ports: BTreeMap::from(ports),
        ready: true,
        serving: true,
        terminating: false,
        hints: None,
    };
    let port = LocalPort {
        name,
        protocol,
        port: 80.try_into().unwrap(),
        node_port: Some(NODE_PORT.try_into().unwrap()),
    };
    let service = LocalService {
        addresses: vec![SERVICE.parse().unwrap()],
        ports: vec![port],
        backends: [(backend, ready)].into(),
        ..LocalService::default()
    };
    let key = LocalService::key(&NamespacedName::new("shop", "names").unwrap());
    world.put(&key.to_string(), service.encode());
}
