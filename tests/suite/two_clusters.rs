//! End-to-end tests with two clusters that run Landbridge.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use landbridge_demo::{Load, Mesh, Requests, WEB_PORT};
use landbridge_lab::{
    Deployment, Flags, Impairment, LabName, Programs, Sighting, sightings, wait_until,
};
use landbridge_lab::{
    Host,
    requirement::{Requirement, met},
};
use serde_json::Value;

/// "Policy denied" among Cilium's drop reasons.
const POLICY_DENIED: u64 = 133;
/// Requests in a row that make a state stable: one second of them.
const MIN_REQUESTS: usize = 50;
/// Longest wait for the result of a load.
const TIMEOUT: Duration = Duration::from_secs(30);

fn connected(stem: &str) -> Mesh {
    Mesh::start_connected(LabName::unique(stem).unwrap()).unwrap()
}

/// The clusters of the demo with other flags. They are not connected yet.
pub(crate) fn start_with(stem: &str, flags: Flags<'_>) -> Mesh {
    Mesh::start_build(
        LabName::unique(stem).unwrap(),
        None,
        Programs::beside_this().unwrap(),
        [flags; 2],
        |_| {},
    )
    .unwrap()
}

/// Waits until a load has `min_requests` results since `start`, from both clusters.
fn wait_until_both_answer(load: &Load, start: SystemTime, min_requests: usize) {
    let both_answer = |seen: &Requests| {
        let seen = seen.since(start);
        seen.sent() >= min_requests && seen.clusters().len() == 2
    };
    load.wait_until("both clusters to answer", TIMEOUT, both_answer)
        .unwrap();
}

#[test]
fn pods_services_and_policies_work_across_clusters() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let mut mesh = connected("packets");
    etcdctl_reads_the_records(&mesh);
    pods_reach_both_addresses_of_a_pod(&mesh);
    a_pod_with_two_addresses_counts_once(&mesh);
    both_clusters_answer_for_a_global_service(&mesh);
    a_policy_denies_one_client_and_allows_the_other(&mesh);
    packets_in_the_tunnel_carry_the_identity(&mesh);
    a_policy_tells_apart_remote_pods_of_one_identity(&mesh);
    an_import_follows_its_exports_and_drains(&mesh);
    traffic_leaves_a_dead_cluster_and_returns(&mut mesh);
}

fn an_import_follows_its_exports_and_drains(mesh: &Mesh) {
    const EXPORT: &str = "{apiVersion: multicluster.x-k8s.io/v1beta1, kind: ServiceExport, metadata: {name: web, namespace: shop}}";
    let import = || {
        let services = mesh.status("a").unwrap()["services"]
            .as_array()
            .unwrap()
            .clone();
        let import = services
            .iter()
            .find(|service| service["name"] == "web.clusterset")?;
        Some(SocketAddr::new(
            import["clusterAddresses"][0].as_str()?.parse().ok()?,
            80,
        ))
    };
    mesh.b.apply("export.yaml", EXPORT).unwrap();
    let (client, address) = (
        mesh.a.pod("client-a1").unwrap().host(),
        wait_until("the import", import),
    );
    let expect = |clusters: &str| {
        wait_until(&format!("answers of {clusters}"), || {
            let requests = mesh.send_requests(client, address, 30).unwrap();
            requests.failed() == 0 && String::from_iter(requests.clusters()) == clusters
        });
    };
    expect("b");
    let why = mesh
        .clusterctl(&[
            "why",
            "a/shop/client-a1",
            "web.shop.svc.clusterset.local:80",
        ])
        .unwrap()
        .output()
        .unwrap();
    assert!(why.status.success(), "{why:?}");
    mesh.a.apply("export.yaml", EXPORT).unwrap();
    expect("ab");
    for (verb, clusters) in [("drain", "a"), ("undrain", "ab")] {
        let output = mesh
            .clusterctl(&[verb, "b", "--service", "shop/web.clusterset"])
            .unwrap()
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        expect(clusters);
    }
    mesh.b
        .apply(
            "export.yaml",
            "{apiVersion: v1, kind: Namespace, metadata: {name: empty}}",
        )
        .unwrap();
    expect("a");
}

#[test]
fn no_request_fails_while_agents_and_apiservers_restart() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = connected("kill");
    let loads = [(&mesh.a, "client-a1"), (&mesh.b, "client-b2")].map(|(cluster, pod)| {
        let service = mesh.web_service(cluster.cluster()).unwrap()[0];
        mesh.start_load(cluster.pod(pod).unwrap().host(), service)
            .unwrap()
    });
    let start = SystemTime::now();
    for load in &loads {
        wait_until_both_answer(load, start, MIN_REQUESTS);
    }
    for deployment in [&mut mesh.a, &mut mesh.b] {
        deployment.restart_apiserver().unwrap();
        deployment.restart_agent(0).unwrap();
        deployment.restart_agent(1).unwrap();
    }
    let restarted = SystemTime::now();
    for load in &loads {
        // Twice the time after which load balancing removes an unresponsive node.
        wait_until_both_answer(load, restarted, 4 * MIN_REQUESTS);
        let requests = load.requests().unwrap().since(start);
        assert_eq!(requests.failed(), 0, "{requests}");
    }
    for cluster in ["a", "b"] {
        wait_until("the clusters to be synced after the restarts", || {
            let status = mesh.status(cluster).unwrap();
            status["peers"][0]["state"] == "synced"
                && status["problems"].as_array().unwrap().is_empty()
        });
    }
}

/// Opens a connection from a pod of cluster a to the web service, until a pod of `cluster` answers.
fn connection_to(mesh: &Mesh, cluster: &str) -> TcpStream {
    let client = mesh.a.pod("client-a2").unwrap().host();
    let service = mesh.web_service("a").unwrap()[0];
    wait_until("a connection to the cluster", || {
        let mut stream = client
            .inside(|| TcpStream::connect(service))
            .unwrap()
            .unwrap();
        (request_on(&mut stream) == cluster).then_some(stream)
    })
}

/// Sends a request on an open connection, and returns the cluster that answers.
fn request_on(stream: &mut TcpStream) -> String {
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")
        .unwrap();
    let mut response = Vec::new();
    while !response.ends_with(b"}") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        response.push(byte[0]);
    }
    let text = String::from_utf8(response).unwrap();
    let body: Value = serde_json::from_str(text.split_once("\r\n\r\n").unwrap().1).unwrap();
    body["cluster"].as_str().unwrap().to_owned()
}

fn a_pod_with_two_addresses_counts_once(mesh: &Mesh) {
    let status = mesh.status("b").unwrap();
    let nodes = status["nodes"].as_array().unwrap().iter();
    let counted: u64 = nodes.map(|node| node["endpoints"].as_u64().unwrap()).sum();
    assert_eq!(
        counted,
        u64::try_from(mesh.b.pods().len()).unwrap(),
        "{status}"
    );
}

pub(crate) fn etcdctl_reads_the_records(mesh: &Mesh) {
    let admin = Credentials::admin(&mesh.a);
    let names = admin
        .get(&mesh.a, &["--prefix", "--keys-only", "cilium/state/"])
        .unwrap();
    for key in [
        "cilium/state/nodes/v1/a/a1",
        "cilium/state/services/v1/a/shop/web",
    ] {
        assert!(names.lines().any(|line| line == key), "no {key} in {names}");
    }
    let service = admin
        .get(
            &mesh.a,
            &["--print-value-only", "cilium/cache/services/v1/b/shop/web"],
        )
        .unwrap();
    let service: Value = serde_json::from_str(&service).unwrap();
    assert_eq!(
        (&service["cluster"], &service["clusterID"]),
        (&"b".into(), &2.into()),
        "{service}"
    );

    let peer = Credentials::of_peer(&mesh.b, "a");
    assert!(
        peer.get(&mesh.a, &["--prefix", "cilium/state/"])
            .unwrap()
            .contains("web")
    );
    for prefix in [
        "cilium/cache/",
        "landbridge/local/",
        "landbridge/config/",
        "cilium/",
        "cilium/cluster-config/",
    ] {
        let error = peer.get(&mesh.a, &["--prefix", prefix]).unwrap_err();
        assert!(error.contains("permission denied"), "{prefix}: {error}");
    }
    let error = peer
        .etcdctl(&mesh.a, &["put", "cilium/state/nodes/v1/a/a1", "{}"])
        .unwrap_err();
    assert!(error.contains("permission denied"), "{error}");
    // Cluster a signed this certificate. The store of b does not accept it.
    peer.get(&mesh.b, &["--prefix", "cilium/state/"])
        .unwrap_err();
}

fn pods_reach_both_addresses_of_a_pod(mesh: &Mesh) {
    let (client, web) = (
        mesh.a.pod("client-a1").unwrap(),
        mesh.b.pod("web-b2").unwrap(),
    );
    let families: Vec<bool> = web.addresses().iter().map(IpAddr::is_ipv4).collect();
    assert_eq!(families, [true, false], "{:?}", web.addresses());
    for address in web.addresses() {
        let requests = mesh
            .send_requests(client.host(), SocketAddr::new(*address, WEB_PORT), 10)
            .unwrap();
        assert_eq!(requests.failed(), 0, "{address}: {requests}");
    }
    // The gateways of pods in the other cluster, a node, and the router. The router has no routes to pods, so
    // this works only because the node masquerades.
    for target in [
        "10.2.2.1",
        "fd10:2:2::1",
        "172.30.2.2",
        "fd30:2::2",
        "172.30.1.254",
        "fd30:1::fe",
    ] {
        let pong = client
            .host()
            .run("ping", ["-c", "1", "-W", "5", target])
            .unwrap();
        assert!(
            pong.status.success(),
            "{target}: {}",
            String::from_utf8_lossy(&pong.stdout)
        );
    }
}

pub(crate) fn both_clusters_answer_for_a_global_service(mesh: &Mesh) {
    for (cluster, deployment) in [("a", &mesh.a), ("b", &mesh.b)] {
        let client = deployment.pod(&format!("client-{cluster}1")).unwrap();
        let targets = mesh.web_service(cluster).unwrap();
        assert_eq!(targets.map(|target| target.is_ipv4()), [true, false]);
        for target in targets {
            let requests = mesh.send_requests(client.host(), target, 100).unwrap();
            assert_eq!(requests.failed(), 0, "{requests}");
            for pod in ["web-a1", "web-a2", "web-b1", "web-b2"] {
                assert!(
                    requests.answered_by(pod) > 0,
                    "{pod} answered no request to {target}"
                );
            }
        }
    }
}

fn a_policy_denies_one_client_and_allows_the_other(mesh: &Mesh) {
    let vault = SocketAddr::new(mesh.b.pod("vault").unwrap().address(), WEB_PORT);
    let dropped = || mesh.dropped_packets("b", POLICY_DENIED).unwrap();
    let before = dropped();
    let allowed = mesh
        .send_requests(mesh.a.pod("client-a1").unwrap().host(), vault, 5)
        .unwrap();
    assert_eq!(allowed.failed(), 0, "{allowed}");
    let denied = mesh
        .send_requests(mesh.b.pod("client-b1").unwrap().host(), vault, 5)
        .unwrap();
    assert_eq!(denied.failed(), 5, "{denied}");
    wait_until("the drops to be counted", || dropped() >= before + 5);
}

/// Until cluster a publishes the label, the rule denies both clients.
fn a_policy_tells_apart_remote_pods_of_one_identity(mesh: &Mesh) {
    let policy = "apiVersion: cilium.io/v2\nkind: CiliumNetworkPolicy\nmetadata: {name: by-name, namespace: shop}\nspec:\n  \
                  endpointSelector: {matchLabels: {app: vault}}\n  ingressDeny:\n  - fromEndpoints:\n    - matchLabels: \
                  {io.cilium.k8s.policy.cluster: a, statefulset.kubernetes.io/pod-name: client-a2}\n";
    let vault = SocketAddr::new(mesh.b.pod("vault").unwrap().address(), WEB_PORT);
    let connects = |pod| {
        mesh.send_requests(mesh.a.pod(pod).unwrap().host(), vault, 1)
            .unwrap()
            .failed()
            == 0
    };
    wait_until("the second client to connect", || connects("client-a2"));
    mesh.b.apply("by-name.yaml", policy).unwrap();
    wait_until("only the named client to be denied", || {
        !connects("client-a2") && connects("client-a1")
    });
}

fn packets_in_the_tunnel_carry_the_identity(mesh: &Mesh) {
    let (client, vault) = (
        mesh.a.pod("client-a1").unwrap(),
        mesh.b.pod("vault").unwrap(),
    );
    let key = format!("cilium/state/ip/v1/default/{}", client.address());
    let record = Credentials::admin(&mesh.a)
        .get(&mesh.a, &["--print-value-only", &key])
        .unwrap();
    let record: Value = serde_json::from_str(&record).unwrap();

    let node = mesh.lab.host("b2").unwrap();
    let file = node.data_folder().unwrap().join("tunnel.pcap");
    let capture = node.capture("lb_wg", &file).unwrap();
    let target = SocketAddr::new(vault.address(), WEB_PORT);
    let requests = mesh.send_requests(client.host(), target, 1).unwrap();
    capture.stop().unwrap();
    assert_eq!(requests.failed(), 0, "{requests}");

    let of_client = |seen: &&Sighting| {
        seen.source.ip() == client.address() && seen.destination.ip() == vault.address()
    };
    let seen = sightings(&file).unwrap();
    let of_client: Vec<&Sighting> = seen.iter().filter(of_client).collect();
    assert!(
        !of_client.is_empty(),
        "none of {} packets is from the client",
        seen.len()
    );
    for packet in of_client {
        assert_eq!(
            u64::from(packet.tunnel.unwrap().vni),
            record["ID"].as_u64().unwrap()
        );
    }
}

pub(crate) fn traffic_leaves_a_dead_cluster_and_returns(mesh: &mut Mesh) {
    let service = mesh.web_service("a").unwrap()[0];
    let load = mesh
        .start_load(mesh.a.pod("client-a2").unwrap().host(), service)
        .unwrap();
    wait_until_both_answer(&load, SystemTime::now(), MIN_REQUESTS);

    let link = mesh.lab.link("b").unwrap();
    let cut = SystemTime::now();
    link.set_both(Impairment::CUT).unwrap();
    mesh.b.kill().unwrap();
    let limit = cut + Duration::from_secs(5);
    let has_results = |seen: &Requests| seen.since(limit).sent() >= MIN_REQUESTS;
    load.wait_until("requests after the failover", TIMEOUT, has_results)
        .unwrap();
    for request in load.requests().unwrap().since(limit).iter() {
        assert_eq!(request.cluster(), Some("a"), "{request:?}");
    }

    // The cluster starts before its link is back, as after a power failure.
    mesh.b.restart().unwrap();
    link.clear().unwrap();
    wait_until_both_answer(&load, SystemTime::now(), MIN_REQUESTS);
    let requests = load.requests().unwrap().since(limit);
    assert_eq!(requests.failed(), 0, "{requests}");
}

/// Certificate files of a client of a cluster's store.
pub(crate) struct Credentials {
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

impl Credentials {
    pub(crate) fn admin(cluster: &Deployment) -> Self {
        let pki = cluster.data().join("pki");
        Self {
            ca: pki.join("ca.crt"),
            certificate: pki.join("admin.crt"),
            key: pki.join("admin.key"),
        }
    }

    pub(crate) fn of_agent(node: &Host) -> Self {
        let file = |name: &str| node.data_folder().unwrap().join("certificates").join(name);
        Self {
            ca: file("ca.crt"),
            certificate: file("client.crt"),
            key: file("client.key"),
        }
    }

    /// The certificate with which `reader` reads the records of `peer`.
    pub(crate) fn of_peer(reader: &Deployment, peer: &str) -> Self {
        let folder = reader.data().join("peers").join(peer);
        let file = |name: &str| folder.join(name);
        Self {
            ca: file("ca.pem"),
            certificate: file("certificate.pem"),
            key: file("key.pem"),
        }
    }

    fn get(&self, cluster: &Deployment, args: &[&str]) -> Result<String, String> {
        self.etcdctl(cluster, &[&["get"], args].concat())
    }

    pub(crate) fn etcdctl(&self, cluster: &Deployment, args: &[&str]) -> Result<String, String> {
        let node = cluster.nodes().next().unwrap();
        let mut command: Command = node.command("etcdctl").unwrap();
        let endpoint = format!("https://{}:2379", node.addresses().unwrap()[0]);
        let path = |path: &Path| path.to_str().unwrap().to_owned();
        command
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &endpoint, "--command-timeout=5s"]);
        command.args([
            "--cacert",
            &path(&self.ca),
            "--cert",
            &path(&self.certificate),
            "--key",
            &path(&self.key),
        ]);
        let output = command.args(args).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() {
            Ok(text(output.stdout))
        } else {
            Err(text(output.stderr))
        }
    }
}

mod full {
    use super::*;

    /// `ptp` and `host-local` give the pods their addresses, and the network routes them.
    #[test]
    fn clusters_behind_another_cni_have_services_and_policies() {
        if !met(&[
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::CniPlugins,
        ]) {
            return;
        }
        let mut mesh = start_with(
            "chain",
            Flags {
                agents: &["--chained"],
                apiservers: &["--ipam", "chained"],
            },
        );
        let router = mesh.lab.host("wan").unwrap();
        for (cluster, nodes) in [("a", 3), ("b", 2)] {
            for node in (1..=nodes).map(|number| mesh.lab.cluster(cluster).unwrap().node(number)) {
                for (cidr, via) in node.pod_cidrs().iter().zip(node.underlay()) {
                    let added = router
                        .run(
                            "ip",
                            ["route", "add", &cidr.to_string(), "via", &via.to_string()],
                        )
                        .unwrap();
                    assert!(added.status.success(), "{added:?}");
                }
            }
        }
        let connect = |flags: &[&str]| {
            mesh.clusterctl(&[&["connect", "a", "b"], flags].concat())
                .unwrap()
                .output()
                .unwrap()
        };
        let refused = connect(&[]);
        assert!(
            String::from_utf8_lossy(&refused.stderr).contains("use --encryption off"),
            "{refused:?}"
        );
        let connected = connect(&["--encryption", "off"]);
        assert!(
            connected.status.success(),
            "{connected:?}\n{}",
            mesh.log_tails()
        );

        both_clusters_answer_for_a_global_service(&mesh);
        a_policy_denies_one_client_and_allows_the_other(&mesh);
        an_address_that_moves_to_another_node_is_fenced(&mut mesh);
        traffic_leaves_a_dead_cluster_and_returns(&mut mesh);
    }

    /// While cluster b has no apiserver, pods on node a1 get addresses that pods on node a2 had.
    fn an_address_that_moves_to_another_node_is_fenced(mesh: &mut Mesh) {
        let host = mesh.lab.host("a1p4").unwrap();
        let programs = Programs::beside_this().unwrap();
        let mut last_pod = "first";
        let mut addresses = mesh.a.add_pod(&programs, &host, "shop", last_pod).unwrap();
        wait_until("b to reach a new pod", || {
            reaches(&mesh.b, "client-b2", addresses[0])
        });
        mesh.b.kill_replica("b1").unwrap();

        for (name, moved_family, is_agent_restarted) in [
            ("unused", None, false),
            ("moved-ipv4", Some(0), false),
            ("moved-ipv6", Some(1), false),
            ("moved-before-restart", Some(0), true),
        ] {
            // `host-local` allocates addresses in ascending order.
            for address in &mut addresses {
                *address = match *address {
                    IpAddr::V4(address) => IpAddr::V4((address.to_bits() + 1).into()),
                    IpAddr::V6(address) => IpAddr::V6((address.to_bits() + 1).into()),
                };
            }
            if let Some(family) = moved_family {
                publish_and_withdraw_on_a2(mesh, addresses[family]);
            }
            if is_agent_restarted {
                mesh.a.restart_agent(0).unwrap();
            }

            mesh.a
                .remove_pod(&programs, &host, "shop", last_pod)
                .unwrap();
            last_pod = name;
            let allocated = mesh.a.add_pod(&programs, &host, "shop", name).unwrap();
            assert_eq!(allocated, addresses);

            let address = addresses[moved_family.unwrap_or_default()];
            wait_until("a current node to reach the pod", || {
                reaches(&mesh.a, "client-a2", address)
            });
            let is_reached = reaches(&mesh.b, "client-b2", address);
            assert_eq!(is_reached, moved_family.is_none(), "{name}");
        }

        mesh.b.restart_replica("b1").unwrap();
        wait_until("the fence to be lifted", || {
            reaches(&mesh.b, "client-b2", addresses[0])
        });
    }

    fn publish_and_withdraw_on_a2(mesh: &Mesh, address: IpAddr) {
        let pod = serde_json::json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"namespace": "shop", "name": "predecessor"},
            "spec": {"nodeName": "a2", "containers": [{"name": "main", "image": "none"}]},
            "status": {"phase": "Running", "podIPs": [{"ip": address}]},
        });
        let target = SocketAddr::new(address, 80).to_string();
        let is_published = || {
            let mut why = mesh
                .clusterctl(&["why", "a/shop/client-a1", &target])
                .unwrap();
            String::from_utf8_lossy(&why.output().unwrap().stdout).contains("predecessor")
        };

        mesh.a.apply("predecessor", &pod.to_string()).unwrap();
        wait_until("the address to be published", is_published);
        mesh.a.delete("predecessor").unwrap();
        wait_until("the address to be withdrawn", || !is_published());
    }

    /// Whether a pod gets an answer from a closed port of `address`.
    fn reaches(cluster: &Deployment, pod: &str, address: IpAddr) -> bool {
        let target = SocketAddr::new(address, 9);
        let connect = || TcpStream::connect_timeout(&target, Duration::from_secs(4));
        let outcome = cluster.pod(pod).unwrap().host().inside(connect).unwrap();
        outcome.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    }

    #[test]
    fn no_request_fails_while_a_cluster_rebuilds_its_store() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let mut mesh = connected("rebuild");
        let loads = [(&mesh.a, "client-a1"), (&mesh.b, "client-b2")].map(|(cluster, pod)| {
            let service = mesh.web_service(cluster.cluster()).unwrap()[0];
            mesh.start_load(cluster.pod(pod).unwrap().host(), service)
                .unwrap()
        });
        let start = SystemTime::now();
        for load in &loads {
            wait_until_both_answer(load, start, MIN_REQUESTS);
        }
        let service = mesh.web_service("b").unwrap();
        // The other cluster has replicas that keep the data.
        mesh.b.lose_store().unwrap();
        for cluster in ["a", "b"] {
            wait_until(
                "the clusters to be synced after the loss of the store",
                || {
                    let status = mesh.status(cluster).unwrap();
                    status["peers"][0]["state"] == "synced"
                        && status["problems"].as_array().unwrap().is_empty()
                },
            );
        }
        assert_eq!(
            mesh.web_service("b").unwrap(),
            service,
            "cluster IPs should survive"
        );
        let rebuilt = SystemTime::now();
        for load in &loads {
            wait_until_both_answer(load, rebuilt, 4 * MIN_REQUESTS);
            let requests = load.requests().unwrap().since(start);
            assert_eq!(requests.failed(), 0, "{requests}");
        }
    }

    /// The apiserver admits its agents after 30 seconds, without the records of the other cluster.
    #[test]
    fn a_cluster_without_an_apiserver_still_serves_one_that_has_lost_its_store() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let mut mesh = connected("kept");
        for node in ["a1", "a2", "a3"] {
            mesh.a.kill_replica(node).unwrap();
        }
        let service = mesh.web_service("b").unwrap()[0];
        let load = mesh
            .start_load(mesh.b.pod("client-b2").unwrap().host(), service)
            .unwrap();
        let start = SystemTime::now();
        wait_until_both_answer(&load, start, MIN_REQUESTS);
        mesh.b.lose_store().unwrap();
        wait_until("the agents to have read the new store", || {
            let nodes = mesh.status("b").unwrap()["nodes"].take();
            let has_read =
                |node: &Value| node["reporting"] == true && node["syncedPeers"][0].is_null();
            nodes
                .as_array()
                .is_some_and(|nodes| !nodes.is_empty() && nodes.iter().all(has_read))
        });

        // Each prefix is listed on its own, so the load has to continue for a while.
        let listed_at = SystemTime::now();
        load.wait_until("further requests", TIMEOUT, |seen: &Requests| {
            seen.since(listed_at).sent() >= 6 * MIN_REQUESTS
        })
        .unwrap();
        let requests = load.requests().unwrap().since(start);
        assert_eq!(requests.failed(), 0, "{requests}");

        // Clients prefer clusters with current records, so cluster a only serves once b cannot.
        for backend in ["web-b1", "web-b2"] {
            mesh.b.pod(backend).unwrap().host().kill().unwrap();
        }
        let killed_at = SystemTime::now();
        load.wait_until("cluster a to take over", TIMEOUT, |seen: &Requests| {
            let seen = seen.since(killed_at);
            seen.iter()
                .filter(|request| request.cluster() == Some("a"))
                .count()
                >= MIN_REQUESTS
        })
        .unwrap();
    }

    #[test]
    fn clusters_can_be_disconnected_and_connected_again() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let mesh = connected("part");
        let client = mesh.a.pod("client-a1").unwrap().host();
        let web = SocketAddr::new(mesh.b.pod("web-b1").unwrap().address(), WEB_PORT);
        let send = |target, count| mesh.send_requests(client, target, count).unwrap();
        assert_eq!(send(web, 1).failed(), 0);

        let output = mesh
            .clusterctl(&["disconnect", "a", "b", "--force"])
            .unwrap()
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        wait_until("pods of the other cluster to be unreachable", || {
            send(web, 1).failed() == 1
        });
        let service = mesh.web_service("a").unwrap()[0];
        wait_until("the service to have only backends of a", || {
            send(service, 20)
                .iter()
                .all(|request| request.cluster() == Some("a"))
        });

        let output = mesh
            .clusterctl(&["connect", "a", "b"])
            .unwrap()
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(
            send(web, 1).failed(),
            0,
            "after connect, packets should reach the other cluster at once"
        );
        assert_eq!(send(service, 100).clusters().len(), 2);
    }

    /// Cluster b leaves service under load, stays so while everything restarts, and returns.
    #[test]
    fn a_drained_cluster_gets_no_new_connections_and_no_request_fails() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let mut mesh = connected("drain");
        let clusterctl =
            |mesh: &Mesh, args: &[&str]| mesh.clusterctl(args).unwrap().output().unwrap();
        let loads = [(&mesh.a, "client-a1"), (&mesh.b, "client-b2")].map(|(cluster, pod)| {
            let service = mesh.web_service(cluster.cluster()).unwrap()[0];
            mesh.start_load(cluster.pod(pod).unwrap().host(), service)
                .unwrap()
        });
        let start = SystemTime::now();
        for load in &loads {
            wait_until_both_answer(load, start, MIN_REQUESTS);
        }
        let mut open = connection_to(&mesh, "b");

        let refused = clusterctl(&mesh, &["drain", "b"]);
        let reason = String::from_utf8_lossy(&refused.stderr);
        assert!(
            refused.status.code() == Some(6) && reason.contains("shop/vault"),
            "{refused:?}"
        );
        let drained = clusterctl(&mesh, &["drain", "b", "--over", "4s", "--force", "--wait"]);
        assert!(drained.status.success(), "{drained:?}");
        let limit = SystemTime::now();
        let only_a_answers = |load: &Load, since: SystemTime| {
            let has_results = |seen: &Requests| seen.since(since).sent() >= 2 * MIN_REQUESTS;
            load.wait_until("requests after the drain", TIMEOUT, has_results)
                .unwrap();
            let requests = load.requests().unwrap();
            let recent = requests.since(since);
            let of_b = recent
                .iter()
                .filter(|request| request.cluster() == Some("b"));
            let late: Vec<_> = of_b
                .filter_map(|request| request.sent_at().duration_since(since).ok())
                .collect();
            assert!(
                late.is_empty(),
                "b has answered this long after the drain: {late:?}"
            );
            assert_eq!(requests.since(start).failed(), 0, "{requests}");
        };
        for load in &loads {
            only_a_answers(load, limit);
        }
        assert_eq!(request_on(&mut open), "b", "an open connection stays");
        let why = clusterctl(&mesh, &["why", "a/shop/client-a1", "shop/vault:80"]);
        assert!(
            String::from_utf8_lossy(&why.stdout).contains("were drained with --force"),
            "{why:?}"
        );

        for deployment in [&mut mesh.a, &mut mesh.b] {
            deployment.restart_apiserver().unwrap();
            deployment.restart_agent(0).unwrap();
            deployment.restart_agent(1).unwrap();
        }
        mesh.b.lose_store().unwrap();
        wait_until("cluster b to have its records again", || {
            let status = mesh.status("b").unwrap();
            status["peers"][0]["state"] == "synced" && status["drains"][0]["share"] == 0
        });
        for load in &loads {
            only_a_answers(load, limit);
        }

        let undrained = clusterctl(&mesh, &["undrain", "b"]);
        assert!(undrained.status.success(), "{undrained:?}");
        let returned = SystemTime::now();
        for load in &loads {
            wait_until_both_answer(load, returned, MIN_REQUESTS);
            assert_eq!(load.requests().unwrap().since(start).failed(), 0);
        }
    }
}
