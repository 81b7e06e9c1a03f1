//! The alerts and dashboards of the chart in a real Prometheus, which reads the metrics of two clusters.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{Read, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use landbridge_demo::Mesh;
use landbridge_demo::layer7::policy;
use landbridge_lab::requirement::{Requirement, met, prometheus};
use landbridge_lab::{Direction, Host, LabName, Process, try_wait_until, wait_until};
use serde_json::{Value, json};

const ADDRESS: &str = "127.0.0.1:9090";
/// The alerts of a cluster that does not respond at all.
const DEAD_CLUSTER: [&str; 7] = [
    "LandbridgeAgentDown",
    "LandbridgeApiserverDown",
    "LandbridgeFailover",
    "LandbridgeLinkDown",
    "LandbridgeNodeUnreachable",
    "LandbridgePeerDown",
    "LandbridgePeerNotSynced",
];

const BGP_SESSION: &str = "
apiVersion: cilium.io/v2
kind: CiliumBGPClusterConfig
metadata: {name: all}
spec:
  bgpInstances:
    - name: main
      localASN: 64512
      peers: [{name: router, peerASN: 65000, peerAddress: 172.30.1.254}]
";

/// Lets clients in cluster a use the web servers of cluster b, while these are healthy.
fn prefer_cluster_b(mesh: &Mesh) {
    let web = fs::read_to_string(folder("deploy/demo/a/web.yaml")).unwrap();
    let global = "service.cilium.io/global: \"true\"\n";
    let preferred = format!("{global}    service.cilium.io/affinity: remote\n");
    mesh.a
        .apply("web.yaml", &web.replace(global, &preferred))
        .unwrap();
}

/// Sends a ping, a request, and some that policies deny.
fn cause_traffic(mesh: &Mesh) {
    let client = mesh.a.pod("client-a1").unwrap();
    client
        .host()
        .reaches(mesh.a.pod("web-a2").unwrap().address())
        .unwrap();
    let web = mesh.web_service("a").unwrap()[0];
    mesh.send_requests(client.host(), web, 1).unwrap();
    let _server = client
        .host()
        .inside(|| TcpListener::bind((client.address(), 9000)))
        .unwrap()
        .unwrap();
    // The second one is a heartbeat of Kafka.
    for request in [
        &b"GET / HTTP/1.0\r\n\r\n"[..],
        b"\0\0\0\x0a\0\x0c\0\0\0\0\0\x01\0\0",
    ] {
        let connect = || {
            TcpStream::connect_timeout(&(client.address(), 9000).into(), Duration::from_millis(200))
        };
        if let Ok(mut stream) = mesh
            .a
            .pod("web-a2")
            .unwrap()
            .host()
            .inside(connect)
            .unwrap()
        {
            stream
                .set_read_timeout(Some(Duration::from_millis(200)))
                .unwrap();
            let _ = stream
                .write_all(request)
                .and_then(|()| stream.read(&mut [0]));
        }
    }
    let vault = (mesh.b.pod("vault").unwrap().address(), 8080).into();
    let denied = mesh.b.pod("client-b1").unwrap().host();
    // The answer does not matter, and takes long.
    let _ = denied.inside(|| TcpStream::connect_timeout(&vault, Duration::from_millis(20)));
}

fn folder(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

struct Prometheus {
    node: Host,
    _process: Process,
}

impl Prometheus {
    /// Starts Prometheus with the alerts of the chart. They fire at once, not after the time in `for`.
    fn start(mesh: &Mesh) -> Self {
        let node = mesh.lab.host("a1").unwrap();
        let data = node.data_folder().unwrap().join("prometheus");
        fs::create_dir_all(&data).unwrap();
        let alerts = fs::read_to_string(folder("deploy/chart/monitoring/alerts.yaml")).unwrap();
        let at_once: Vec<&str> = alerts
            .lines()
            .filter(|line| !line.trim_start().starts_with("for: "))
            .collect();
        fs::write(data.join("alerts.yaml"), at_once.join("\n")).unwrap();
        let targets = |cluster: &str, nodes: &[&str], port: u16| {
            let address =
                |name: &&str| format!("{}:{port}", mesh.lab.host(name).unwrap().address().unwrap());
            let targets: Vec<String> = nodes.iter().map(address).collect();
            json!({"targets": targets, "labels": {"cluster": cluster}})
        };
        let (a, b) = (&["a1", "a2", "a3"], &["b1", "b2"]);
        let job =
            |name: &str, targets: [Value; 2]| json!({"job_name": name, "static_configs": targets});
        let config = json!({
            "global": {"scrape_interval": "500ms", "scrape_timeout": "500ms", "evaluation_interval": "500ms"},
            "rule_files": [data.join("alerts.yaml")],
            "scrape_configs": [
                job("landbridge-agent", [targets("a", a, 9962), targets("b", b, 9962)]),
                job("landbridge-apiserver", [targets("a", a, 9880), targets("b", &b[..1], 9880)]),
            ],
        });
        // JSON is YAML.
        fs::write(data.join("prometheus.yaml"), config.to_string()).unwrap();
        let mut command = node.command(prometheus().unwrap()).unwrap();
        command
            .arg("--config.file")
            .arg(data.join("prometheus.yaml"));
        command.arg("--storage.tsdb.path").arg(data.join("data"));
        command.args(["--web.listen-address", ADDRESS, "--log.level", "warn"]);
        let process = node.spawn("prometheus", command).unwrap();
        let prometheus = Self {
            node,
            _process: process,
        };
        wait_until("Prometheus", || {
            prometheus
                .get("/-/ready")
                .is_ok_and(|answer| answer.contains("is Ready"))
        });
        prometheus
    }

    fn get(&self, path: &str) -> io::Result<String> {
        let request = format!("GET {path} HTTP/1.0\r\n\r\n");
        let answer = self.node.inside(|| {
            let mut stream = TcpStream::connect(ADDRESS)?;
            stream.write_all(request.as_bytes())?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer).map(|_| answer)
        });
        let answer = answer.unwrap()?;
        Ok(answer
            .split_once("\r\n\r\n")
            .map_or_default(|(_, body)| body.to_owned()))
    }

    /// Returns `data` of an answer of the API.
    fn data(&self, path: &str) -> Value {
        let answer: Value = serde_json::from_str(&self.get(path).unwrap()).unwrap();
        let remarks = [&answer["warnings"], &answer["infos"]];
        assert!(
            answer["status"] == "success" && remarks.iter().all(|list| list.is_null()),
            "{path}: {answer}"
        );
        answer["data"].clone()
    }

    /// Returns the series of an expression.
    fn query(&self, expression: &str) -> Vec<Value> {
        let mut path = "/api/v1/query?query=".to_owned();
        expression
            .bytes()
            .for_each(|byte| write!(path, "%{byte:02x}").unwrap());
        self.data(&path)["result"].as_array().unwrap().clone()
    }

    fn alerts(&self) -> Vec<Value> {
        let rules = self.data("/api/v1/rules?type=alert");
        let groups = rules["groups"].as_array().unwrap();
        let alerts: Vec<Value> = groups
            .iter()
            .flat_map(|group| group["rules"].as_array().unwrap())
            .cloned()
            .collect();
        for alert in &alerts {
            assert_ne!(alert["health"], "err", "{alert}");
        }
        alerts
    }

    fn firing(&self) -> BTreeSet<String> {
        let alerts = self
            .alerts()
            .into_iter()
            .filter(|alert| alert["state"] == "firing");
        alerts
            .map(|alert| alert["name"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Returns all expressions of the dashboards, and those of the alerts without their limits.
    fn expressions(&self) -> Vec<String> {
        let without_limit = |alert: Value| {
            let expression = alert["query"].as_str().unwrap();
            let limit = [" == ", " != ", " > ", " >= ", " < ", " <= "]
                .iter()
                .filter_map(|sign| expression.rfind(sign))
                .max()
                .unwrap_or_else(|| panic!("the alert `{expression}` has no comparison"));
            expression[..limit].to_owned()
        };
        let mut expressions: Vec<String> = self.alerts().into_iter().map(without_limit).collect();
        for dashboard in ["mesh", "flows"] {
            let path = folder("deploy/chart/monitoring")
                .join(dashboard)
                .with_extension("json");
            let dashboard: Value =
                serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap();
            let panels = dashboard["panels"].as_array().unwrap();
            let targets = panels
                .iter()
                .filter_map(|panel| panel["targets"].as_array())
                .flatten();
            expressions.extend(targets.map(|target| {
                let expression = target["expr"].as_str().unwrap();
                expression
                    .replace("$cluster", ".*")
                    .replace("$__rate_interval", "5s")
            }));
        }
        assert!(
            expressions.len() > 40 && !expressions.concat().contains('$'),
            "{expressions:#?}"
        );
        expressions
    }
}

/// Makes a node of cluster b a border node, and waits until the cluster has published that.
fn label_border_node(mesh: &Mesh, node: &str) {
    let manifests = mesh.lab.host("b1").unwrap().data_folder().unwrap();
    let labels = format!("  name: {node}\n  labels:\n");

    for entry in fs::read_dir(manifests.join("manifests")).unwrap() {
        let path = entry.unwrap().path();
        if let Ok(text) = fs::read_to_string(&path)
            && text.contains(&labels)
        {
            let labelled = format!("{labels}    landbridge.io/border: 'true'\n");
            fs::write(path, text.replace(&labels, &labelled)).unwrap();
        }
    }

    wait_until("a border node", || {
        let status = mesh.status("b").unwrap();
        let mut nodes = status["nodes"].as_array().unwrap().iter();
        nodes.any(|found| found["name"] == node && found["isBorder"] == true)
    });
}

mod full {
    use super::*;

    #[test]
    fn alerts_fire_when_a_cluster_dies_and_all_panels_have_data() {
        if !met(&[
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Prometheus,
        ]) {
            return;
        }
        let mesh = Mesh::start(LabName::unique("alerts").unwrap(), None).unwrap();
        let prometheus = Prometheus::start(&mesh);
        let rules = json!([
            {"ports": [{"port": "9000"}], "rules": {"http": [{"path": "/x"}]}},
            {"ports": [{"port": "9000"}], "rules": {"kafka": [{"role": "produce"}]}},
            {"ports": [{"port": "8080"}]},
        ]);
        mesh.a
            .apply("requests.yaml", &policy("client", "ingress", &rules))
            .unwrap();
        let mut without_data = prometheus.expressions();
        let mut look_at_all = || {
            cause_traffic(&mesh);
            without_data.retain(|expression| prometheus.query(expression).is_empty());
            without_data.clone()
        };
        wait_until(
            "an alert about the vault, which has no backend before the clusters are connected",
            || {
                prometheus
                    .firing()
                    .contains("LandbridgeServiceWithoutBackends")
            },
        );
        look_at_all();

        prefer_cluster_b(&mesh);
        label_border_node(&mesh, "b1");
        let connected = mesh
            .clusterctl(&["connect", "a", "b"])
            .unwrap()
            .output()
            .unwrap();
        assert!(connected.status.success(), "{connected:?}");
        wait_until("an alert about the only border node", || {
            prometheus.firing().contains("LandbridgeSingleBorderNode")
        });

        label_border_node(&mesh, "b2");
        wait_until("healthy clusters without alerts", || {
            look_at_all();
            let firing = prometheus.firing();
            if firing.is_empty() {
                Ok(())
            } else {
                Err(format!("{firing:?}"))
            }
        });

        // The lab's router does not speak BGP.
        mesh.a.apply("bgp.yaml", BGP_SESSION).unwrap();
        wait_until("an alert about the BGP sessions", || {
            prometheus.firing().contains("LandbridgeBgpSessionDown")
        });

        // For the metrics of drains and of open connections.
        assert!(
            mesh.clusterctl(&["drain", "a/a3"])
                .unwrap()
                .status()
                .unwrap()
                .success()
        );
        let web = mesh.web_service("a").unwrap()[0];
        let _open = mesh
            .a
            .pod("client-a1")
            .unwrap()
            .host()
            .inside(|| TcpStream::connect(web))
            .unwrap()
            .unwrap();
        wait_until("an open connection", || {
            !look_at_all().concat().contains("open_connections")
        });

        // The kernel of a node responds to probes as long as the node runs.
        mesh.b.kill().unwrap();
        let uplink = mesh.lab.link("b").unwrap();
        for direction in Direction::BOTH {
            uplink.cut(direction).unwrap();
        }
        wait_until("the alerts of a dead cluster", || {
            look_at_all();
            let firing = prometheus.firing();
            let missing: Vec<_> = DEAD_CLUSTER
                .iter()
                .filter(|alert| !firing.contains(**alert))
                .collect();
            if missing.is_empty() {
                Ok(())
            } else {
                Err(format!("{missing:?}"))
            }
        });
        wait_until("data for all panels and alerts", || {
            let missing = look_at_all();
            if missing.is_empty() {
                Ok(())
            } else {
                Err(format!("{missing:#?}"))
            }
        });
        // A session of WireGuard lasts three minutes.
        try_wait_until("an old handshake", Duration::from_mins(4), || {
            prometheus.firing().contains("LandbridgeHandshakeOld")
        })
        .unwrap();
    }
}
