//! Compares the proxy with Envoy and HAProxy, which forward the same requests through the same datapath.

mod gateway;
mod mtls;

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use landbridge_demo::Mesh;
use landbridge_demo::layer7::{Client, policy, script, start_envoy, start_kafka, start_successor};
use landbridge_lab::{Host, LabName, Process, WAIT_TIMEOUT, try_wait_until};
use serde_json::{Value, json};

use crate::report::{Goal, Report, Row, write_section};
use crate::usage::{cpu_seconds, memory_mib, peak_memory_mib};

const RULES: usize = 100;
/// The last rule allows it.
const PATH: &str = "/api/99/item";
const ROUNDS: usize = 5;
/// Ports of nginx for HTTP/1.1 and HTTP/2: for the peers, and with rules. The peers listen at the first two.
const OPEN: [u16; 2] = [9000, 9001];
const RULED: [u16; 2] = [9002, 9003];
/// A service for the [`OPEN`] ports, which is balanced per request.
const SERVICE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 200, 1));
/// Options of h2load for the two versions, and for many connections.
const LOADS: [&str; 2] = ["--h1 -c 32", "-c 4 -m 16"];
const MANY: &str = "--h1 -c 1000";

/// Compare the proxy for HTTP, Gateways, mTLS and Kafka with Envoy and HAProxy
///
/// It needs haproxy, nginx and h2load, such as Debian's haproxy, nginx-light and nghttp2-client. All are pods of one node, and each
/// proxy has one worker thread.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use a small size, to check that the benchmark works
    #[arg(long, conflicts_with = "write")]
    quick: bool,
    /// Measure this build of landbridge-proxy
    #[arg(long, value_name = "PATH")]
    proxy: Option<PathBuf>,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
}

/// Its name, its unit, our figure and that to compare it with, and the goal for their ratio.
type Figure = (&'static str, &'static str, [f64; 2], f64);

/// A proxy, and how a client reaches the server through it.
struct Contender<'a> {
    processes: [&'a Process; 2],
    client: &'a Host,
    targets: [SocketAddr; 2],
}

impl Args {
    pub(crate) fn measure(&self) -> Result<Report> {
        let (requests, megabytes) = if self.quick {
            (2000, 20)
        } else {
            (30_000, 100)
        };
        let (mesh, folder) = (
            Mesh::start(LabName::unique("proxy")?, None)?,
            tempfile::tempdir()?,
        );
        let (node, near, far, folder) = (
            mesh.lab.host("a1")?,
            mesh.a.pod("client-a1")?,
            mesh.a.pod("web-a1")?,
            folder.path(),
        );
        let rules: Vec<Value> = (0..RULES)
            .map(|number| json!({"method": "GET", "path": format!("/api/{number}/[a-z]+")}))
            .collect();
        declare(&mesh, &rules)?;
        let _nginx = start_nginx(far.host(), folder)?;
        // If it were still starting, it would take over from its successor.
        let socket = node.data_folder()?.join("proxy/proxy.sock");
        let first = try_wait_until("the proxy", WAIT_TIMEOUT, || {
            node.find_process("landbridge-proxy")
                .filter(|_| socket.exists())
        })?;
        let proxy = start_successor(&node, self.proxy.as_deref(), &["--threads", "1"])?;
        try_wait_until("the handover", WAIT_TIMEOUT, || {
            !node.processes().contains(&first)
        })?;
        let envoy = [0, 1].map(|version| {
            let folder = folder.join(version.to_string());
            fs::create_dir(&folder)?;
            start_envoy(
                near.host(),
                &[(OPEN[version], &rules)],
                (far.address(), OPEN[version]).into(),
                &folder,
            )
        });
        let ([envoy1, envoy2], haproxy) =
            (envoy, start_haproxy(near.host(), far.address(), folder)?);
        let (envoy1, envoy2, at) = (envoy1?, envoy2?, |address: IpAddr, ports: [u16; 2]| {
            ports.map(|port| (address, port).into())
        });
        let contenders = [
            Contender {
                processes: [&proxy; 2],
                client: near.host(),
                targets: at(far.address(), RULED),
            },
            Contender {
                processes: [&envoy1, &envoy2],
                client: far.host(),
                targets: at(near.address(), OPEN),
            },
            Contender {
                processes: [&haproxy; 2],
                client: far.host(),
                targets: at(near.address(), OPEN.map(|port| port + 10)),
            },
            Contender {
                processes: [&proxy; 2],
                client: near.host(),
                targets: at(SERVICE, OPEN),
            },
        ];
        let idle = each(&contenders, Contender::memory_at_rest)?;
        let cpu = [0, 1].map(|version| {
            medians(|| {
                each(&contenders, |one| {
                    one.load(version, LOADS[version], requests)
                })
            })
        });
        let busy = each(&contenders[..3], |one| {
            one.load(0, MANY, requests)
                .and_then(|_| peak_memory_mib(one.processes[0].id()))
        })?;
        let _kafka = start_kafka(far, near.address(), folder)?;
        let ways = [
            (&proxy, near.host(), far.address(), 9092),
            (&haproxy, far.host(), near.address(), 9096),
        ];
        let kafka = medians(|| {
            each(&ways, |(process, client, host, port)| {
                load_kafka(process, client, (*host, *port).into(), megabytes)
            })
        })?;

        let [http1, http2] = cpu;
        let (http1, http2) = (http1?, http2?);
        let row = |name: &str, unit, ours: f64, peer: f64, goal: Option<f64>| {
            Row::new(
                name.to_owned(),
                unit,
                (Some(ours), Some(peer)),
                goal.filter(|_| !self.quick)
                    .map_or(Goal::None, Goal::RatioAtMost),
            )
        };
        let mut rows = vec![
            row(
                "CPU per request, HTTP/1.1, Envoy",
                "µs",
                http1[0],
                http1[1],
                Some(0.5),
            ),
            row(
                "CPU per request, HTTP/2, Envoy",
                "µs",
                http2[0],
                http2[1],
                Some(0.5),
            ),
            row(
                "CPU per request, HTTP/1.1, HAProxy",
                "µs",
                http1[0],
                http1[2],
                Some(1.5),
            ),
            row(
                "CPU per request, HTTP/2, HAProxy",
                "µs",
                http2[0],
                http2[2],
                None,
            ),
            row(
                "CPU per balanced request, HTTP/1.1, Envoy",
                "µs",
                http1[3],
                http1[1],
                Some(0.5),
            ),
            row(
                "CPU per balanced request, HTTP/2, Envoy",
                "µs",
                http2[3],
                http2[1],
                Some(0.5),
            ),
            row(
                "memory at rest, Envoy",
                "MiB",
                idle[0],
                idle[1],
                Some(1.0 / 3.0),
            ),
            row(
                "peak memory, 1,000 connections, Envoy",
                "MiB",
                busy[0],
                busy[1],
                Some(0.75),
            ),
            row(
                "CPU per MB of Kafka, HAProxy in TCP mode",
                "µs",
                kafka[0],
                kafka[1],
                Some(1.5),
            ),
        ];
        let routed = gateway::measure(
            &mesh,
            &proxy,
            folder,
            (requests, if self.quick { 50 } else { 5000 }),
        )?;
        rows.extend(
            routed.map(|(name, unit, [ours, peer], goal)| row(name, unit, ours, peer, Some(goal))),
        );
        let encrypted = mtls::measure(&mesh, &proxy, folder, requests)?;
        rows.extend(
            encrypted
                .map(|(name, unit, [ours, peer], goal)| row(name, unit, ours, peer, Some(goal))),
        );
        let report = Report {
            bench: "proxy",
            peer: "peer".to_owned(),
            command: "cargo xtask bench proxy".to_owned(),
            rows,
        };
        if self.write {
            write_section(report.bench, &report)?;
        }
        Ok(report)
    }
}

/// Declares the rules of the server, and its balanced service.
fn declare(mesh: &Mesh, rules: &[Value]) -> Result<()> {
    let ports = |ports: &[u16]| {
        ports
            .iter()
            .map(|port| json!({"port": port.to_string()}))
            .collect::<Vec<_>>()
    };
    let topics = ["produce", "consume"].map(|role| json!({"role": role, "topic": "payments"}));
    let to_ports = json!([
        {"ports": ports(&[OPEN[0], OPEN[1], 9096])},
        {"ports": ports(&RULED), "rules": {"http": rules}},
        {"ports": ports(&[9092]), "rules": {"kafka": topics}},
    ]);
    mesh.a
        .apply("rules.yaml", &policy("web", "ingress", &to_ports))?;
    let metadata = json!({"name": "nginx", "namespace": "shop", "annotations": {"service.cilium.io/lb-l7": "enabled"}});
    let spec = json!({"clusterIP": SERVICE, "selector": {"app": "web"}, "internalTrafficPolicy": "Local",
            "ports": OPEN.map(|port| json!({"name": format!("p{port}"), "port": port, "appProtocol": if port == OPEN[0] { "http" } else { "h2c" }}))});
    mesh.a.apply(
        "nginx.yaml",
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
            .to_string(),
    )?;
    Ok(())
}

impl Contender<'_> {
    /// After a first request.
    fn memory_at_rest(&self) -> Result<f64> {
        try_wait_until(
            "an answer; are haproxy and nginx installed?",
            WAIT_TIMEOUT,
            || {
                let response = Client::connect(self.client, self.targets[0])
                    .and_then(|mut client| client.ask(&format!("GET {PATH}")));
                response.is_ok_and(|response| response.status() == 200)
            },
        )?;
        memory_mib(self.processes[0].id())
    }

    /// Returns the microseconds of CPU for a request.
    fn load(&self, version: usize, options: &str, requests: u32) -> Result<f64> {
        self.load_of(&[self.processes[version]], version, options, requests)
    }

    /// The same for several processes together.
    fn load_of(
        &self,
        processes: &[&Process],
        version: usize,
        options: &str,
        requests: u32,
    ) -> Result<f64> {
        let cpu = || {
            processes
                .iter()
                .map(|process| cpu_seconds(process.id()))
                .sum::<Result<f64>>()
        };
        let (before, mut command) = (cpu()?, self.client.command("h2load")?);
        command.args(options.split(' ')).args([
            "-n",
            &requests.to_string(),
            &format!("http://{}{PATH}", self.targets[version]),
        ]);
        let text = String::from_utf8(command.output().context("cannot run h2load")?.stdout)?;
        ensure!(
            text.contains(&format!("status codes: {requests} 2xx")),
            "some requests have failed:\n{text}"
        );
        Ok((cpu()? - before) * 1e6 / f64::from(requests))
    }
}

fn each<T>(all: &[T], measure: impl Fn(&T) -> Result<f64>) -> Result<Vec<f64>> {
    all.iter().map(measure).collect()
}

/// Measures all in turn, several times.
fn medians(round: impl Fn() -> Result<Vec<f64>>) -> Result<Vec<f64>> {
    let rounds = (0..ROUNDS).map(|_| round()).collect::<Result<Vec<_>>>()?;
    let median = |at: usize| {
        let mut values: Vec<f64> = rounds.iter().map(|round| round[at]).collect();
        values.sort_by(f64::total_cmp);
        values[ROUNDS / 2]
    };
    Ok((0..rounds[0].len()).map(median).collect())
}

/// Returns the microseconds of CPU for a megabyte that is written or read.
fn load_kafka(process: &Process, client: &Host, broker: SocketAddr, megabytes: u32) -> Result<f64> {
    let before = cpu_seconds(process.id())?;
    let arguments = [
        "load".to_owned(),
        broker.ip().to_string(),
        broker.port().to_string(),
        megabytes.to_string(),
    ];
    let output = script(client, "kafka_clients.py")?
        .args(arguments)
        .output()?;
    ensure!(
        output.status.success(),
        "the client of Kafka has failed: {output:?}"
    );
    Ok((cpu_seconds(process.id())? - before) * 1e6 / f64::from(2 * megabytes))
}

/// It answers with 1 KiB.
fn start_nginx(host: &Host, folder: &Path) -> Result<Process> {
    let settings = format!(
        "daemon off; master_process off; pid nginx.pid; worker_rlimit_nofile 8192; events {{ worker_connections 4096; }}
        http {{ access_log off; keepalive_requests 10000000; server {{
            listen {} backlog=4096; listen {} http2; listen {} backlog=4096; listen {} http2; return 200 '{}'; }} }}",
        OPEN[0],
        OPEN[1],
        RULED[0],
        RULED[1],
        "x".repeat(1024)
    );
    fs::write(folder.join("nginx.conf"), settings)?;
    let mut command = host.command("nginx")?;
    command
        .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
        .arg(folder);
    Ok(host.spawn("nginx", command)?)
}

/// It has one expression for all rules, which is its best case.
fn start_haproxy(host: &Host, server: IpAddr, folder: &Path) -> Result<Process> {
    let listener = |port: u16, protocol: &str| {
        format!(
            "listen http-{port}\n mode http\n bind :{}{protocol}\n http-request deny unless METH_GET {{ path_reg ^/api/[0-9]+/[a-z]+$ }}\n \
             server one {server}:{port}{protocol}\n",
            port + 10
        )
    };
    let common = "global\n nbthread 1\n maxconn 2000\ndefaults\n timeout connect 5s\n timeout client 1m\n timeout server 1m";
    let kafka = format!("listen kafka\n mode tcp\n bind :9096\n server one {server}:9096");
    fs::write(
        folder.join("haproxy.cfg"),
        format!(
            "{common}\n{}{}{kafka}\n",
            listener(OPEN[0], ""),
            listener(OPEN[1], " proto h2")
        ),
    )?;
    let mut command = host.command("haproxy")?;
    command.arg("-f").arg(folder.join("haproxy.cfg"));
    Ok(host.spawn("haproxy", command)?)
}
