//! Cilium's own Hubble Relay reads the flows of all nodes of a cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use landbridge_api::load::RunRequest;
use landbridge_api::load::load_client::LoadClient;
use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, hubble, met};
use landbridge_lab::{Host, LabName, Process, Programs, wait_until};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};
use tonic::{Code, Status};

const SERVER: &str = "127.0.0.1:4245";

/// Whether the command line has printed a placeholder for a missing field.
///
/// Any output may have drops, because nodes drop the probes of nodes that they do not know yet. Their reasons may begin
/// with `UNKNOWN_`. As with Cilium, a dropped packet may be a request or a reply, which is printed as `<>`.
pub(crate) fn has_gaps(output: &str) -> bool {
    let lacks_direction = |line: &str| line.contains("<>") && !line.contains("DROPPED");
    let output = output.replace(r#""drop_reason_desc":"UNKNOWN_"#, "");
    output.lines().any(lacks_direction)
        || ["N/A", "UNKNOWN", "Success"]
            .iter()
            .any(|gap| output.contains(gap))
}

#[test]
fn a_dropped_probe_has_no_gaps() {
    assert!(!has_gaps(
        r#"{"verdict":"DROPPED","drop_reason":172,"drop_reason_desc":"UNKNOWN_SENDER"}"#
    ));
    assert!(!has_gaps(
        "10.2.2.1 (remote-node) <> 10.2.1.2 (world) Unknown sender DROPPED (ICMPv4 EchoRequest)"
    ));
    assert!(
        has_gaps("shop/client <> shop/web to-endpoint FORWARDED")
            && has_gaps("shop/client UNKNOWN")
    );
}

/// Writes a certificate for a user of the store into a folder of the node.
pub(crate) fn certificate(mesh: &Mesh, node: &Host, user: &str) -> PathBuf {
    let out = node.data_folder().unwrap().join(user);
    let mut issue = node
        .command(Programs::beside_this().unwrap().apiserver())
        .unwrap();
    issue
        .arg("certificate")
        .arg("--data-dir")
        .arg(mesh.b.data())
        .args(["--user", user])
        .arg("--out")
        .arg(&out);
    let issued = issue.output().unwrap();
    assert!(
        issued.status.success(),
        "{}",
        String::from_utf8_lossy(&issued.stderr)
    );
    out
}

/// Revokes the certificate in a folder of [`certificate`].
pub(crate) fn revoke(mesh: &Mesh, node: &Host, folder: &Path) {
    let mut revoke = node
        .command(Programs::beside_this().unwrap().apiserver())
        .unwrap();
    revoke.args([
        "revoke",
        "--store",
        &format!("https://{}:2379", node.address().unwrap()),
    ]);
    revoke
        .arg("--data-dir")
        .arg(mesh.b.data())
        .arg("--certificate")
        .arg(folder.join("client.crt"));
    let revoked = revoke.output().unwrap();
    assert!(revoked.status.success(), "{revoked:?}");
}

/// Starts a relay that gets the list of nodes from `peers`.
fn start_relay(node: &Host, peers: &str, certificate: &Path) -> Process {
    let mut relay = node.command(hubble("hubble-relay").unwrap()).unwrap();
    relay.args([
        "serve",
        "--peer-service",
        peers,
        "--cluster-name",
        "b",
        "--disable-server-tls",
        "--gops=false",
    ]);
    relay.args([
        "--listen-address",
        SERVER,
        "--retry-timeout",
        "1s",
        "--health-listen-address",
        "127.0.0.1:4222",
    ]);
    relay
        .arg("--tls-hubble-server-ca-files")
        .arg(certificate.join("ca.crt"));
    relay
        .arg("--tls-hubble-client-cert-file")
        .arg(certificate.join("client.crt"));
    relay
        .arg("--tls-hubble-client-key-file")
        .arg(certificate.join("client.key"));
    node.spawn("hubble-relay", relay).unwrap()
}

fn run(node: &Host, args: &[&str]) -> String {
    let mut command = node.command(hubble("hubble").unwrap()).unwrap();
    let Output { stdout, stderr, .. } = command
        .args(["--server", SERVER])
        .args(args)
        .output()
        .unwrap();
    [stdout, stderr]
        .map(|bytes| String::from_utf8(bytes).unwrap())
        .concat()
}

fn other_users_may_not_read_flows(mesh: &Mesh, node: &Host) {
    for (user, may_read) in [("admin-b", true), ("local-b", false), ("agent-b2", false)] {
        let output = observe_at_port(node, &certificate(mesh, node, user))
            .output()
            .unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.success(), may_read, "{user}: {error}");
        assert!(
            may_read || error.contains("use a certificate for hubble-b"),
            "{user}: {error}"
        );
    }
}

fn observe_at_port(node: &Host, certificate: &Path) -> Command {
    let file = |name| certificate.join(name).display().to_string();
    let server = format!("tls://{}:4244", node.address().unwrap());
    let mut command = node.command(hubble("hubble").unwrap()).unwrap();
    command.args([
        "observe",
        "--server",
        &server,
        "--tls-server-name",
        "b1.b.hubble-grpc.cilium.io",
    ]);
    command.args([
        "--tls-ca-cert-files",
        &file("ca.crt"),
        "--tls-client-cert-file",
        &file("client.crt"),
    ]);
    command.args(["--tls-client-key-file", &file("client.key")]);
    command
}

fn a_revoked_client_loses_its_flows(mesh: &Mesh, node: &Host) {
    let certificate = certificate(mesh, node, "admin-b");
    let mut follow = observe_at_port(node, &certificate);
    follow.arg("--follow");
    let mut following = node.spawn("revoked", follow).unwrap();
    let (client, server) = (
        mesh.b.pod("client-b2").unwrap(),
        mesh.b.pod("web-b1").unwrap(),
    );
    wait_until("flows", || {
        client.host().reaches(server.address()).unwrap();
        following.log().contains("shop/")
    });
    revoke(mesh, node, &certificate);
    wait_until("the client to lose its connection", || {
        following.wait(Duration::from_millis(100)).is_ok()
    });
    assert!(
        !observe_at_port(node, &certificate)
            .output()
            .unwrap()
            .status
            .success()
    );
}

/// Who reads flows may not use the other services at the port. The certificates exist already.
fn only_administrators_may_open_connections(node: &Host) {
    for (user, expected) in [
        ("hubble-b", Code::PermissionDenied),
        ("admin-b", Code::NotFound),
    ] {
        let certificate = node.data_folder().unwrap().join(user);
        let error = node.inside(|| call_nothing(node, &certificate)).unwrap();
        assert_eq!(error.code(), expected, "{user}: {error}");
    }
}

/// Asks the agent to call a service that does not exist.
fn call_nothing(node: &Host, certificate: &Path) -> Status {
    let read = |name| fs::read(certificate.join(name)).unwrap();
    let tls = ClientTlsConfig::new()
        .domain_name("b1.b.hubble-grpc.cilium.io")
        .ca_certificate(Certificate::from_pem(read("ca.crt")))
        .identity(Identity::from_pem(read("client.crt"), read("client.key")));
    let server = format!("https://{}:4244", node.address().unwrap());
    let channel = Channel::from_shared(server)
        .unwrap()
        .tls_config(tls)
        .unwrap();
    let request = RunRequest {
        service: "shop/nothing".to_owned(),
        rate: 1,
        timeout_millis: 1,
        duration_seconds: 1,
        ..RunRequest::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let channel = channel.connect().await.unwrap();
        LoadClient::new(channel).run(request).await.unwrap_err()
    })
}

mod full {
    use super::*;

    #[test]
    fn hubble_relay_reads_the_flows_of_all_nodes() {
        if !met(&[
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Hubble,
        ]) {
            return;
        }
        let mesh = Mesh::start(LabName::unique("relay").unwrap(), None).unwrap();
        let node = mesh.lab.host("b1").unwrap();
        let user = certificate(&mesh, &node, "hubble-b");
        let is_connected = |nodes: &str| {
            let status = run(&node, &["status"]);
            status
                .contains(&format!("Connected Nodes: {nodes}"))
                .then_some(status)
        };
        // By TCP, the relay checks another name in the certificate than by the Unix socket.
        let socket = format!(
            "unix://{}",
            node.data_folder().unwrap().join("hubble.sock").display()
        );
        let relay = start_relay(&node, &socket, &user);
        wait_until("the relay to reach both nodes", || is_connected("2/2"));
        drop(relay);
        let _relay = start_relay(&node, &format!("{}:4244", node.address().unwrap()), &user);
        wait_until("the relay to reach both nodes by TCP", || {
            is_connected("2/2")
        });

        let (client, server) = (
            mesh.b.pod("client-b2").unwrap(),
            mesh.b.pod("web-b1").unwrap(),
        );
        let flows = wait_until("flows of both nodes", || {
            client.host().reaches(server.address()).unwrap();
            let flows = run(
                &node,
                &["observe", "--print-node-name", "--to-pod", "shop/web-b1"],
            );
            let is_complete = ["[b/b1]", "[b/b2]"].iter().all(|name| flows.contains(name));
            (is_complete && !flows.contains("unavailable")).then_some(flows)
        });
        assert!(
            flows.contains("shop/client-b2") && !has_gaps(&flows),
            "{flows}"
        );
        let namespaces = run(&node, &["list", "namespaces"]);
        assert!(namespaces.contains("shop"), "{namespaces}");
        let mut follow = node.command(hubble("hubble").unwrap()).unwrap();
        follow.args([
            "--server",
            SERVER,
            "observe",
            "--follow",
            "--print-node-name",
            "--to-workload",
            "web",
        ]);
        let following = node.spawn("follow", follow).unwrap();
        wait_until("new flows of both nodes", || {
            client.host().reaches(server.address()).unwrap();
            ["[b/b1]", "[b/b2]"]
                .iter()
                .all(|name| following.log().contains(name))
        });
        drop(following);

        other_users_may_not_read_flows(&mesh, &node);
        only_administrators_may_open_connections(&node);
        a_revoked_client_loses_its_flows(&mesh, &node);
        mesh.lab.host("b2").unwrap().kill().unwrap();
        let status = wait_until("the relay to miss a node", || is_connected("1/2"));
        assert!(status.contains("b/b2"), "{status}");
    }
}
