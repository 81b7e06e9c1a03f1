//! The flow relay of the apiserver, read with Cilium's own `hubble` and with `clusterctl observe`.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, hubble, met};
use landbridge_lab::{Deployment, Host, LabName, Process, wait_until};
use serde_json::Value;

use crate::flow_clients::{a_full_relay_is_an_error, clients_that_never_read_need_little_memory};
use crate::hubble::{certificate, has_gaps, revoke};

/// The output of a program, and whether it succeeded.
fn text(
    Output {
        status,
        stdout,
        stderr,
    }: Output,
) -> (bool, String) {
    (
        status.success(),
        [stdout, stderr]
            .map(|bytes| String::from_utf8(bytes).unwrap())
            .concat(),
    )
}

/// Cilium's command line, connected to a relay.
struct Hubble {
    node: Host,
    flags: Vec<String>,
}

impl Hubble {
    /// Through the socket of the admin API.
    fn local(node: &Host, cluster: &Deployment) -> Self {
        let server = format!("unix://{}", cluster.admin_socket().display());
        Self {
            node: node.clone(),
            flags: vec!["--server".to_owned(), server],
        }
    }

    /// Through the port of the relay on `server`, with these files.
    fn remote(node: &Host, server: &Host, [ca, certificate, key]: [PathBuf; 3]) -> Self {
        let files = [
            ("ca-cert-files", ca),
            ("client-cert-file", certificate),
            ("client-key-file", key),
        ];
        let files = files.map(|(flag, path)| format!("--tls-{flag}={}", path.display()));
        let server = format!("--server=tls://{}:4245", server.address().unwrap());
        Self {
            node: node.clone(),
            flags: [&[server][..], &files].concat(),
        }
    }

    fn run(&self, args: &[&str]) -> (bool, String) {
        let mut command = self.node.command(hubble("hubble").unwrap()).unwrap();
        text(command.args(args).args(&self.flags).output().unwrap())
    }

    /// Returns the lines of a command that has to succeed.
    fn lines(&self, args: &[&str]) -> Vec<String> {
        let (is_success, text) = self.run(args);
        assert!(is_success && !has_gaps(&text), "{args:?}: {text}");
        text.lines().map(str::to_owned).collect()
    }

    fn follow(&self, args: &[&str]) -> Process {
        let mut command = self.node.command(hubble("hubble").unwrap()).unwrap();
        command
            .args(["observe", "--follow"])
            .args(args)
            .args(&self.flags);
        self.node.spawn("follow", command).unwrap()
    }
}

fn files(folder: &Path, names: [&str; 3]) -> [PathBuf; 3] {
    names.map(|name| folder.join(name))
}

/// Sends packets from one node of cluster b to the other.
fn ping(mesh: &Mesh) {
    let (client, server) = (
        mesh.b.pod("client-b2").unwrap(),
        mesh.b.pod("web-b1").unwrap(),
    );
    client.host().reaches(server.address()).unwrap();
}

fn clusterctl(mesh: &Mesh, args: &[&str]) -> (bool, String) {
    text(mesh.clusterctl(args).unwrap().output().unwrap())
}

/// Runs `clusterctl observe` until all nodes are available.
fn observe(mesh: &Mesh, args: &[&str]) -> String {
    wait_until("the flows of all nodes", || {
        let (is_success, text) = clusterctl(mesh, &[&["observe"], args].concat());
        if is_success { Ok(text) } else { Err(text) }
    })
}

/// Whether the flows of different nodes are in the order of their times. The processors of one node may overtake each other.
fn are_merged(flows: &[Value]) -> bool {
    let time = |flow: &Value| {
        flow["time"]
            .as_str()
            .unwrap()
            .trim_end_matches('Z')
            .to_owned()
    };
    flows.is_sorted_by(|one, next| one["node_name"] == next["node_name"] || time(one) <= time(next))
}

fn the_flags_select_flows(mesh: &Mesh, relay: &Hubble) {
    for args in [["--last", "3"], ["--first", "3"]] {
        assert_eq!(
            relay.lines(&["observe", args[0], args[1]]).len(),
            3,
            "{args:?}"
        );
    }
    let recent = relay.lines(&["observe", "--since", "10m", "-o", "json"]);
    let recent = recent
        .iter()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let recent: Vec<Value> = recent.filter(|line| line["flow"].is_object()).collect();
    assert!(recent.len() > 3 && are_merged(&recent), "{recent:?}");
    let others = relay.lines(&["observe", "--all", "--not", "--pod", "shop/client-b2"]);
    assert!(
        others.iter().all(|line| !line.contains("client-b2")),
        "{others:?}"
    );
    let (is_success, error) =
        relay.run(&["observe", "--trace-id", "0af7651916cd43dd8448eb211c80319c"]);
    assert!(!is_success && error.contains("trace"), "{error}");

    let following = relay.follow(&["--from-pod", "shop/client-b2", "--to-pod", "shop/web-b1"]);
    wait_until("new flows", || {
        ping(mesh);
        following.log().contains("shop/client-b2")
    });
}

fn users_need_a_certificate(mesh: &Mesh, node: &Host, other: &Host) {
    let user = certificate(mesh, node, "agent-b2");
    let agent = Hubble::remote(
        other,
        node,
        files(&user, ["ca.crt", "client.crt", "client.key"]),
    );
    let (is_success, error) = agent.run(&["observe"]);
    assert!(
        !is_success && error.contains("use a certificate for hubble-b"),
        "{error}"
    );
    let server = format!("{}:4245", node.address().unwrap());
    let plain = Hubble {
        node: other.clone(),
        flags: vec!["--server".to_owned(), server],
    };
    assert!(!plain.run(&["observe"]).0, "without TLS");
}

fn a_revoked_user_loses_the_flows(mesh: &Mesh, node: &Host, other: &Host) {
    let user = certificate(mesh, node, "admin-b");
    let admin = Hubble::remote(
        other,
        node,
        files(&user, ["ca.crt", "client.crt", "client.key"]),
    );
    let mut following = admin.follow(&[]);
    wait_until("flows", || {
        ping(mesh);
        following.log().contains("shop/")
    });
    revoke(mesh, node, &user);
    wait_until("the user to lose the connection", || {
        following.wait(Duration::from_millis(100)).is_ok()
    });
    assert!(!admin.run(&["observe"]).0);
}

#[test]
fn clusterctl_shows_flows_with_their_clusters_and_policies() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mesh = Mesh::start_connected(LabName::unique("observe").unwrap()).unwrap();
    let vault = mesh.b.pod("vault").unwrap().address();
    let denied = wait_until("the policy to drop a packet", || {
        mesh.b
            .pod("client-b1")
            .unwrap()
            .host()
            .reaches(vault)
            .unwrap();
        let args = [
            "observe",
            "--type",
            "drop",
            "--last",
            "1",
            "--to-pod",
            "shop/vault",
        ];
        let (is_success, flows) = clusterctl(&mesh, &args);
        (is_success && flows.contains("DROPPED")).then_some(flows)
    });
    let expected = [
        "b/shop/client-b1",
        "-> b/shop/vault",
        "Policy denied DROPPED",
        "by CiliumNetworkPolicy shop/vault",
    ];
    assert!(
        denied.lines().count() == 1 && expected.iter().all(|text| denied.contains(text)),
        "{denied}"
    );

    let service = mesh.web_service("a").unwrap()[0];
    mesh.send_requests(mesh.a.pod("client-a1").unwrap().host(), service, 20)
        .unwrap();
    let json = |args: &[&str]| {
        let text = observe(&mesh, &[&["-o", "json"], args].concat());
        text.lines()
            .map(|line| serde_json::from_str::<Value>(line).unwrap())
            .collect::<Vec<_>>()
    };
    let calls = [
        "--all",
        "--from-pod",
        "shop/client-a1",
        "--to-cluster",
        "b",
        "--port",
        "8080",
    ];
    let flows = wait_until("flows of both clusters", || {
        let flows = json(&calls);
        let is_from = |cluster: &str| {
            flows
                .iter()
                .any(|flow| flow["node_name"].as_str().unwrap().starts_with(cluster))
        };
        (is_from("a/") && is_from("b/")).then_some(flows)
    });
    assert!(are_merged(&flows), "{flows:?}");
    let uuids: std::collections::BTreeSet<_> = flows
        .iter()
        .map(|flow| flow["flow"]["uuid"].as_str())
        .collect();
    assert_eq!(uuids.len(), flows.len(), "each flow is there once");
    assert!(!json(&["--all", "--to-service", "shop/web"]).is_empty());

    let table = observe(&mesh, &["-o", "table", "--last", "5"]);
    assert!(
        table.starts_with("TIMESTAMP") && table.lines().count() == 6,
        "{table}"
    );
    let (is_success, error) = clusterctl(&mesh, &["observe", "--port", "http"]);
    assert!(!is_success && error.contains("port \"http\""), "{error}");
}

mod full {
    use super::*;

    #[test]
    fn hubble_reads_the_flows_of_all_nodes_from_the_apiserver() {
        if !met(&[
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Hubble,
        ]) {
            return;
        }
        let mesh = Mesh::start(LabName::unique("flows").unwrap(), None).unwrap();
        let [node, other] = ["b1", "b2"].map(|name| mesh.lab.host(name).unwrap());
        let user = certificate(&mesh, &node, "hubble-b");
        let remote = Hubble::remote(
            &other,
            &node,
            files(&user, ["ca.crt", "client.crt", "client.key"]),
        );
        for relay in [&Hubble::local(&node, &mesh.b), &remote] {
            wait_until("flows of both nodes", || {
                ping(&mesh);
                let (_, flows) =
                    relay.run(&["observe", "--print-node-name", "--to-pod", "shop/web-b1"]);
                let is_complete = ["[b/b1]", "[b/b2]"].iter().all(|name| flows.contains(name));
                if is_complete && !has_gaps(&flows) {
                    Ok(())
                } else {
                    Err(flows)
                }
            });
            let status = relay.lines(&["status"]).concat();
            assert!(status.contains("Connected Nodes: 2/2"), "{status}");
            let nodes = relay.lines(&["list", "nodes"]).concat();
            assert!(
                nodes.matches("Connected").count() == 2 && nodes.contains("b/b2"),
                "{nodes}"
            );
            assert!(
                relay
                    .lines(&["list", "namespaces"])
                    .concat()
                    .contains("shop")
            );
            the_flags_select_flows(&mesh, relay);
        }
        users_need_a_certificate(&mesh, &node, &other);
        a_revoked_user_loses_the_flows(&mesh, &node, &other);
        clients_that_never_read_need_little_memory(&mesh);
        a_full_relay_is_an_error(&mesh);
        wait_until("the place of a client that went away", || {
            remote.run(&["observe", "--last", "1"]).0
        });

        let following = remote.follow(&["--print-node-name"]);
        other.kill().unwrap();
        let remote = Hubble {
            node: node.clone(),
            ..remote
        };
        let status = wait_until("the relay to miss a node", || {
            let (_, status) = remote.run(&["status"]);
            status.contains("Connected Nodes: 1/2").then_some(status)
        });
        assert!(status.contains("b/b2"), "{status}");
        let (is_success, flows) = remote.run(&["observe", "--last", "1"]);
        assert!(
            is_success && flows.contains("b/b2"),
            "the missing node is named: {flows}"
        );
        assert!(!flows.contains("N/A"), "the notice has a time: {flows}");
        let partial = mesh
            .clusterctl(&["observe", "b"])
            .unwrap()
            .output()
            .unwrap();
        assert_eq!(partial.status.code(), Some(5), "{partial:?}");
        drop(following);
    }

    #[test]
    fn connected_clusters_read_flows_only_if_they_may() {
        if !met(&[
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Hubble,
        ]) {
            return;
        }
        let mesh = Mesh::start_connected(LabName::unique("share").unwrap()).unwrap();
        let [a1, b1] = ["a1", "b1"].map(|name| mesh.lab.host(name).unwrap());
        let relay = Hubble::local(&a1, &mesh.a);
        // For a moment, a cluster that has just lost its permission counts as unavailable.
        let nodes = || relay.run(&["list", "nodes"]).1;
        // The key with which cluster a reads the store of cluster b.
        let key = files(
            &mesh.a.data().join("peers/b"),
            ["ca.pem", "certificate.pem", "key.pem"],
        );
        let at_b = Hubble::remote(&a1, &b1, key);
        assert!(!nodes().contains("b/b1"));
        let (is_success, error) = at_b.run(&["observe"]);
        assert!(
            !is_success && error.contains("cluster a may not read the flows of cluster b"),
            "{error}"
        );

        let (is_success, shared) = clusterctl(&mesh, &["connect", "a", "b", "--share-flows"]);
        assert!(is_success, "{shared}");
        wait_until("cluster a to see the nodes of cluster b", || {
            nodes().contains("b/b1")
        });
        let following = relay.follow(&["--print-node-name", "--node-name", "b/*"]);
        wait_until("flows of cluster b", || {
            ping(&mesh);
            following.log().contains("b/b1")
        });
        let nodes_of_b = at_b.lines(&["list", "nodes"]).concat();
        assert!(
            nodes_of_b.contains("b/b1") && !nodes_of_b.contains("a/a1"),
            "{nodes_of_b}"
        );

        let directly = at_b.follow(&[]);
        wait_until("flows of cluster b", || {
            ping(&mesh);
            directly.log().contains("shop/")
        });
        let (is_success, revoked) =
            clusterctl(&mesh, &["connect", "a", "b", "--share-flows=false"]);
        assert!(is_success, "{revoked}");
        let mut directly = directly;
        directly
            .wait(Duration::from_secs(10))
            .expect("the stream ends at once");
        assert!(!at_b.run(&["observe"]).0);
        wait_until("cluster a to leave out cluster b", || {
            nodes().lines().all(|node| !node.starts_with('b'))
        });
    }
}
