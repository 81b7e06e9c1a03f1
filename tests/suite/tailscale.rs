//! Two clusters whose node IPs are Tailscale addresses.
//!
//! Every node and the lab's router run a real `tailscaled`, with its own routing rules and firewall.
//! The router also runs the coordination server, and is a client of the clusters' services.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use landbridge_bpf_loader::maps::Reason;
use landbridge_demo::{Mesh, WEB_PORT};
use landbridge_lab::requirement::{Requirement, met, programs_of};
use landbridge_lab::{
    Flags, Host, Lab, LabError, LabName, Process, Programs, WAIT_TIMEOUT, wait_until,
};
use serde_json::json;
use socket2::{Domain, Socket, Type};

use crate::kernels::guest::{NODE_PORT, exchange, pods_reach_pods};
use crate::{kernels, uplinks};

const NODES: [&str; 5] = ["a1", "a2", "a3", "b1", "b2"];
const ROUTER: &str = "wan";
/// The router's address in the network of cluster a.
const COORDINATOR: &str = "172.30.1.254";

/// The IP families of the pods.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Families {
    /// Only IPv4 fits into a tunnel with Tailscale's default MTU of 1,280 bytes.
    Ipv4,
    DualStack,
}

/// A host that has joined the tailnet.
struct Member {
    host: Host,
    daemon: Process,
    socket: PathBuf,
}

impl Member {
    fn join(host: Host, families: Families) -> Self {
        let folder = host.data_folder().unwrap();
        let socket = folder.join("tailscale.sock");

        let mut command = host.command(program("tailscaled")).unwrap();
        command.args(["--port", "41641", "--no-logs-no-support"]);
        command.arg("--socket").arg(&socket);
        command.arg("--statedir").arg(folder.join("tailscale"));
        if families == Families::DualStack {
            command.env("TS_DEBUG_MTU", "1420");
        }
        let daemon = host.spawn("tailscaled", command).unwrap();

        let member = Self {
            host,
            daemon,
            socket,
        };
        let login_server = format!("--login-server=http://{COORDINATOR}:8080");
        wait_until("the login to the tailnet", || {
            member.tailscale(&format!(
                "up {login_server} --accept-dns=false --timeout=30s"
            ))
        });
        member
    }

    /// Runs Tailscale's command line, and returns its output.
    fn tailscale(&self, arguments: &str) -> Result<String, LabError> {
        let program = program("tailscale");
        self.host.shell(&format!(
            "{} --socket {} {arguments}",
            program.display(),
            self.socket.display()
        ))
    }

    /// Returns the host's Tailscale addresses, IPv4 first.
    fn addresses(&self) -> Vec<IpAddr> {
        let lines = self.tailscale("ip").unwrap();
        lines.lines().map(|line| line.parse().unwrap()).collect()
    }
}

struct Tailnet {
    members: BTreeMap<&'static str, Member>,
    _coordinator: Process,
}

impl Tailnet {
    fn start(lab: &Lab, families: Families) -> Self {
        let router = lab.host(ROUTER).unwrap();
        let mut command = router.command(program("coordinator")).unwrap();
        command.arg(COORDINATOR);
        let coordinator = router.spawn("coordinator", command).unwrap();

        let join = |name| (name, Member::join(lab.host(name).unwrap(), families));
        Self {
            members: NODES.into_iter().chain([ROUTER]).map(join).collect(),
            _coordinator: coordinator,
        }
    }

    /// Replaces the Node manifests in `folder`, so that the node IPs are Tailscale addresses.
    fn write_nodes(&self, folder: &Path, families: Families) {
        for cluster in ["a", "b"] {
            let nodes = NODES.into_iter().filter(|name| name.starts_with(cluster));
            let manifests: Vec<_> = nodes
                .map(|name| node_manifest(&self.members[name], families))
                .collect();
            fs::write(
                folder.join(cluster).join("nodes.yaml"),
                manifests.join("\n---\n"),
            )
            .unwrap();
        }
    }
}

fn program(name: &str) -> PathBuf {
    programs_of("tailscale").unwrap().join(name)
}

fn node_manifest(node: &Member, families: Families) -> String {
    let family_count = match families {
        Families::Ipv4 => 1,
        Families::DualStack => 2,
    };
    let pod_cidrs = node.host.node_addresses().unwrap().pod_cidrs();
    let pod_cidrs = pod_cidrs.map(|cidr| cidr.to_string());

    let mut addresses = Vec::new();
    for address in &node.addresses()[..family_count] {
        addresses.push(json!({"type": "InternalIP", "address": address}));
    }
    // The lab's stores listen on `eth0`, so the host firewall has to know that address too.
    // Tunnels use the first address.
    addresses.push(json!({"type": "InternalIP", "address": node.host.address()}));

    let manifest = json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": node.host.name()},
        "spec": {"podCIDRs": pod_cidrs[..family_count]},
        "status": {"addresses": addresses},
    });
    manifest.to_string()
}

/// Starts the clusters of the demo in a tailnet, and connects them with the default encryption.
fn start_clusters(families: Families) -> (Mesh, Tailnet) {
    let manifests = tempfile::tempdir().unwrap();
    let demo = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/demo/.");
    let copied = Command::new("cp")
        .args(["-r", demo])
        .arg(manifests.path())
        .status();
    assert!(copied.unwrap().success());

    let flags = Flags {
        agents: &["--uplink", "tailscale0,eth0"],
        apiservers: &[],
    };
    let mut tailnet = None;
    let mesh = Mesh::start_build(
        LabName::unique("tailnet").unwrap(),
        Some(manifests.path()),
        Programs::beside_this().unwrap(),
        [flags; 2],
        |lab| {
            let started = tailnet.insert(Tailnet::start(lab, families));
            started.write_nodes(manifests.path(), families);
        },
    )
    .unwrap();

    uplinks::clusterctl(&mesh, &["connect", "a", "b", "--timeout", "2m"]).unwrap();
    (mesh, tailnet.unwrap())
}

fn wait_until_healthy(mesh: &Mesh) {
    wait_until("a healthy mesh", || uplinks::clusterctl(mesh, &["status"]));
}

/// Checks that packets of the full size fit through the tunnel, WireGuard and Tailscale together.
fn large_messages_cross_clusters(mesh: &Mesh) {
    let client = mesh.a.pod("client-a1").unwrap();
    let server = mesh.b.pod("web-b2").unwrap();

    for (client_ip, server_ip) in client.addresses().iter().zip(server.addresses()) {
        let listen = || TcpListener::bind((*server_ip, 0));
        let listener = server.host().inside(listen).unwrap().unwrap();
        let target = listener.local_addr().unwrap();
        let connect = || TcpStream::connect_timeout(&target, WAIT_TIMEOUT);
        let stream = client.host().inside(connect).unwrap().unwrap();

        assert_eq!(exchange(stream, &listener), *client_ip);
    }
}

/// Checks that the router reaches both clusters through a node port on a Tailscale address.
fn a_node_port_serves_the_tailnet(mesh: &Mesh, tailnet: &Tailnet, node_ips: &[IpAddr]) {
    kernels::guest::publish_node_port(mesh);

    let client = &tailnet.members[ROUTER].host;
    for address in node_ips {
        let target = SocketAddr::new(*address, NODE_PORT);
        wait_until(&format!("both clusters to answer at {target}"), || {
            let requests = mesh.send_requests(client, target, 30).unwrap();
            requests.failed() == 0 && requests.clusters().len() == 2
        });
    }
}

/// Checks that Tailscale's search for a better path to a peer does not get through the tunnel.
fn tailscale_does_not_use_the_tunnel(mesh: &Mesh, tailnet: &Tailnet) {
    let reason = u64::from(Reason::ENCAPSULATION_PROHIBITED.0);
    let dropped_packets = || mesh.dropped_packets("a", reason).unwrap();
    let dropped_before = dropped_packets();

    // This makes Tailscale forget its paths, and try every address of its peers again.
    tailnet.members["a1"].tailscale("debug rebind").unwrap();

    wait_until("the probes of Tailscale to be dropped", || {
        dropped_packets() > dropped_before
    });
}

/// Checks that Tailscale can still use a server in a pod, such as a relay.
fn tailscale_reaches_pods(mesh: &Mesh, tailnet: &Tailnet) {
    const TAILSCALE_MARK: u32 = 0x8_0000;

    let server = SocketAddr::new(mesh.b.pod("web-b2").unwrap().address(), WEB_PORT);
    let open = || Socket::new(Domain::IPV4, Type::STREAM, None);
    let socket = tailnet.members["a1"].host.inside(open).unwrap().unwrap();

    socket.set_mark(TAILSCALE_MARK).unwrap();
    socket
        .connect_timeout(&server.into(), WAIT_TIMEOUT)
        .unwrap();
}

/// Restarts `tailscaled`, which deletes its interface and creates another one.
fn pods_are_reached_after_a_restart(mesh: &Mesh, tailnet: &mut Tailnet) {
    let member = tailnet.members.get_mut("b2").unwrap();
    member.daemon.restart().unwrap();

    let client = mesh.a.pod("client-a1").unwrap().host();
    let server = SocketAddr::new(mesh.b.pod("web-b2").unwrap().address(), WEB_PORT);
    wait_until("the pod on b2 to answer again", || {
        mesh.send_requests(client, server, 5).unwrap().failed() == 0
    });
    wait_until_healthy(mesh);
}

fn check_clusters(families: Families) {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Tailscale,
    ]) {
        return;
    }
    let (mesh, mut tailnet) = start_clusters(families);
    wait_until_healthy(&mesh);

    let mut node_ips = tailnet.members["a1"].addresses();
    let mut router_ips = tailnet.members[ROUTER].addresses();
    if families == Families::Ipv4 {
        node_ips.retain(IpAddr::is_ipv4);
        router_ips.retain(IpAddr::is_ipv4);
    }

    pods_reach_pods(&mesh);
    large_messages_cross_clusters(&mesh);
    a_node_port_serves_the_tailnet(&mesh, &tailnet, &node_ips);
    tailscale_does_not_use_the_tunnel(&mesh, &tailnet);
    tailscale_reaches_pods(&mesh, &tailnet);
    pods_are_reached_after_a_restart(&mesh, &mut tailnet);

    let node = &tailnet.members["a1"].host;
    uplinks::a_host_policy_applies(&mesh, node, &node_ips, &router_ips);
    large_messages_cross_clusters(&mesh);
    kernels::guest::the_service_fails_over(&mesh);
}

mod full {
    use super::*;

    #[test]
    fn ipv4_clusters_work_with_the_defaults_of_tailscale() {
        check_clusters(Families::Ipv4);
    }

    #[test]
    fn dual_stack_clusters_work_with_a_larger_mtu() {
        check_clusters(Families::DualStack);
    }
}
