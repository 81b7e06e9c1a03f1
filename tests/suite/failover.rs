//! Failover of a global service while the preferred cluster loses its backends one by one.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use landbridge_demo::{Mesh, Requests};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, LabName, wait_until};
use serde_json::Value;

/// The backends in cluster a.
const PODS: [&str; 4] = ["web-a1", "web-a2", "web-a3", "web-a4"];
const REQUESTS: u32 = 300;
/// Longest wait for the result of a load.
const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn the_next_cluster_takes_over_step_by_step() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let mut shop = Shop::start(folder.path());
    shop.next_cluster_gets_what_the_first_cannot_take();
    shop.backends_that_return_start_slowly();
    shop.clients_keep_their_backend_in_the_next_cluster();
}

/// Both clusters of the demo, with four backends in a and two in b.
struct Shop {
    mesh: Mesh,
    manifests: PathBuf,
    service: SocketAddr,
}

impl Shop {
    fn start(folder: &Path) -> Self {
        let demo = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/demo");
        for cluster in ["a", "b"] {
            copy(&demo.join(cluster), &folder.join(cluster));
        }
        let pods = folder.join("a/pods");
        for (name, like) in [("web-a3", "web-a1"), ("web-a4", "web-a2")] {
            let manifest = fs::read_to_string(pods.join(format!("{like}.yaml"))).unwrap();
            fs::write(
                pods.join(format!("{name}.yaml")),
                manifest.replace(like, name),
            )
            .unwrap();
        }
        let mesh = Mesh::start(LabName::unique("graded").unwrap(), Some(folder)).unwrap();
        let connected = mesh
            .clusterctl(&["connect", "a", "b"])
            .unwrap()
            .output()
            .unwrap();
        assert!(
            connected.status.success(),
            "{connected:?}\n{}",
            mesh.log_tails()
        );
        let service = mesh.web_service("a").unwrap()[0];
        Self {
            mesh,
            manifests: folder.to_owned(),
            service,
        }
    }

    /// Sets annotations and fields of the service in cluster a.
    fn configure(&self, annotations: &str, spec: &str) {
        let manifest = fs::read_to_string(self.manifests.join("a/web.yaml")).unwrap();
        let global = "service.cilium.io/global: \"true\"\n";
        let manifest = manifest.replace(global, &format!("{global}    {annotations}\n"));
        self.mesh
            .a
            .apply(
                "web.yaml",
                &manifest.replace("spec:\n", &format!("spec:\n  {spec}\n")),
            )
            .unwrap();
    }

    /// Sets which pods of cluster a or b are ready.
    fn set_ready(&self, ready: &[&str], pods: &[&str]) {
        for name in pods {
            let cluster = if name.starts_with("web-a") {
                &self.mesh.a
            } else {
                &self.mesh.b
            };
            let file = format!("pods/{name}.yaml");
            let manifest =
                fs::read_to_string(self.manifests.join(cluster.cluster()).join(&file)).unwrap();
            let addresses = cluster.pod(name).unwrap().addresses().iter();
            let addresses: Vec<_> = addresses
                .map(|address| format!("{{ip: \"{address}\"}}"))
                .collect();
            let status = if ready.contains(name) {
                "True"
            } else {
                "False"
            };
            let status = format!(
                "status:\n  phase: Running\n  podIPs: [{}]\n  conditions: [{{type: Ready, status: \"{status}\"}}]\n",
                addresses.join(", ")
            );
            cluster
                .apply(&file, &format!("{}\n{status}", manifest.trim_end()))
                .unwrap();
        }
    }

    fn client(&self, name: &str) -> &Host {
        self.mesh.a.pod(name).unwrap().host()
    }

    fn send(&self, client: &str, count: u32) -> Requests {
        let requests = self
            .mesh
            .send_requests(self.client(client), self.service, count)
            .unwrap();
        assert_eq!(requests.failed(), 0, "{requests}");
        requests
    }

    /// The pods that answer a client.
    fn answering(&self, client: &str) -> BTreeSet<String> {
        answering_pods(&self.send(client, 20))
    }

    fn next_cluster_gets_what_the_first_cannot_take(&self) {
        let annotations = "landbridge.io/order: local, b\n    landbridge.io/min-healthy: 70%";
        self.configure(annotations, "sessionAffinity: None");
        for (ready, expected) in [(4, 100), (3, 100), (2, 71), (1, 36), (0, 0), (4, 100_u32)] {
            self.set_ready(&PODS[..ready], &PODS);
            wait_until(
                &format!("{expected} % in cluster a with {ready} backends"),
                || {
                    let status = self.mesh.status("a").unwrap();
                    let share = match status["failovers"][0]["shares"].as_object() {
                        Some(shares) => shares.get("a").and_then(Value::as_u64).unwrap_or(0),
                        None => 1000,
                    };
                    (share + 5) / 10 == u64::from(expected)
                },
            );
            // There is no report before the first change either, and a report may be that of other nodes.
            if [0, 100].contains(&expected) {
                wait_until("the node of the client to follow", || {
                    (share_of_a(&self.send("client-a1", 50)) - f64::from(expected)).abs() < 1.0
                });
            }
            let found = share_of_a(&self.send("client-a1", REQUESTS));
            println!(
                "{ready} of 4 backends ready: cluster a answers {found:.0} %, expected {expected} %"
            );
            // Three standard deviations of a random selection are 8 %.
            let tolerance = if [0, 100].contains(&expected) {
                0.0
            } else {
                12.0
            };
            let difference = (found - f64::from(expected)).abs();
            assert!(
                difference <= tolerance,
                "{found} % instead of {expected} % with {ready} backends"
            );
            if ready == 2 {
                self.status_says_why();
            }
        }
    }

    fn status_says_why(&self) {
        let reason = "2 of 4 backends in a are healthy, below 70 %";
        // Each node reports for itself.
        wait_until("all nodes to give the reason", || {
            let output = self
                .mesh
                .clusterctl(&["status", "a"])
                .unwrap()
                .output()
                .unwrap();
            let table = String::from_utf8(output.stdout).unwrap();
            let rows = table.lines().map(|row| {
                row.split("  ")
                    .map(str::trim)
                    .filter(|cell| !cell.is_empty())
                    .collect::<Vec<_>>()
            });
            let is_found = rows
                .into_iter()
                .any(|cells| cells == ["a", "shop/web", "a 71 %, b 29 %", reason]);
            if is_found { Ok(()) } else { Err(table) }
        });
    }

    /// Whether cluster a gets all connections of its clients.
    fn prefers_a(&self) -> bool {
        self.mesh.status("a").unwrap()["failovers"]
            .as_array()
            .is_none_or(Vec::is_empty)
    }

    fn backends_that_return_start_slowly(&self) {
        self.configure(
            "landbridge.io/order: local\n    landbridge.io/slow-start: 8s",
            "sessionAffinity: None",
        );
        self.set_ready(&[], &PODS);
        let load = self
            .mesh
            .start_load(self.client("client-a1"), self.service)
            .unwrap();
        let only_b = |seen: &Requests| {
            let recent = seen.since(SystemTime::now() - Duration::from_secs(1));
            recent.sent() >= 25 && recent.clusters().into_iter().eq(["b"])
        };
        load.wait_until("cluster b to answer alone", TIMEOUT, only_b)
            .unwrap();
        self.set_ready(&PODS, &PODS);
        load.wait_until("cluster a to answer", TIMEOUT, |seen: &Requests| {
            seen.iter()
                .last()
                .is_some_and(|request| request.cluster() == Some("a"))
        })
        .unwrap();
        let first = SystemTime::now();
        let end = first + Duration::from_secs(10);
        load.wait_until("the end of the slow start", TIMEOUT, |seen: &Requests| {
            seen.since(end).sent() >= 25
        })
        .unwrap();
        let requests = load.requests().unwrap();
        assert_eq!(requests.failed(), 0, "{requests}");
        let share = |from: u64, until: u64| {
            let [from, until] = [from, until].map(|seconds| first + Duration::from_secs(seconds));
            share_of_a(&requests.since(from).until(until))
        };
        let shares = [share(0, 2), share(4, 6), share_of_a(&requests.since(end))];
        println!(
            "cluster a answers {shares:.0?} % at the start, in the middle, and at the end of its slow start"
        );
        assert!(
            shares[0] < 55.0 && shares[1] > shares[0] && shares[2] > 99.9,
            "{shares:?}"
        );
    }

    fn clients_keep_their_backend_in_the_next_cluster(&mut self) {
        self.configure("landbridge.io/order: local", "sessionAffinity: ClientIP");
        self.set_ready(&[], &PODS);
        let in_b = |pods: &BTreeSet<String>| {
            pods.len() == 1 && pods.iter().all(|pod| pod.starts_with("web-b"))
        };
        let kept = wait_until("a backend in cluster b", || {
            Some(self.answering("client-a1")).filter(|pods| in_b(pods))
        });
        // The first service with affinity makes each agent load its programs again.
        wait_until("all three nodes to report the failover", || {
            self.mesh.status("a").unwrap()["failovers"][0]["nodes"] == 3
        });
        self.set_ready(&PODS, &PODS);
        wait_until("cluster a to get new clients", || self.prefers_a());
        assert!(
            self.answering("client-a2")
                .iter()
                .all(|pod| pod.starts_with("web-a"))
        );
        assert_eq!(
            self.answering("client-a1"),
            kept,
            "the backend is still healthy"
        );

        // Outside of the cgroup, the packets of the pod are translated instead of its sockets.
        let client = self.client("client-a1");
        let by_packet = self
            .mesh
            .send_requests_outside_cgroup(client, self.service, 5)
            .unwrap();
        let ipv6_service = self.mesh.web_service("a").unwrap()[1];
        self.mesh.send_requests(client, ipv6_service, 1).unwrap();
        assert_eq!(
            [&answering_pods(&by_packet), &self.answering("client-a1")],
            [&kept; 2],
            "with packet translation, and after a call of the other IP family"
        );

        self.mesh.a.restart_agent(0).unwrap();
        assert_eq!(
            self.answering("client-a1"),
            kept,
            "after a restart of the agent"
        );
        let pods: Vec<&str> = kept.iter().map(String::as_str).collect();
        self.set_ready(&[], &pods);
        wait_until("the client to leave the unhealthy backend", || {
            self.answering("client-a1")
                .iter()
                .all(|pod| pod.starts_with("web-a"))
        });
    }
}

fn answering_pods(requests: &Requests) -> BTreeSet<String> {
    requests
        .iter()
        .filter_map(|request| Some(request.answer()?.pod.clone()))
        .collect()
}

/// The part of the requests that cluster a has answered, in percent.
fn share_of_a(requests: &Requests) -> f64 {
    let count = |number: usize| f64::from(u32::try_from(number).unwrap());
    let of_a = requests
        .iter()
        .filter(|request| request.cluster() == Some("a"))
        .count();
    count(of_a) / count(requests.sent()) * 100.0
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}
