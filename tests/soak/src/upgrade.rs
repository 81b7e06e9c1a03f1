//! Upgrades a mesh under load, one program at a time, and rolls its agents back.
//!
//! ```text
//! cluster a   earlier ─► this ─► this ─► later agents ─► this
//! cluster b   earlier    earlier ─► this
//! ```

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use landbridge_demo::{Load, Mesh, Requests, WEB_PORT};
use landbridge_lab::{Deployment, LabName, Programs, try_wait_until};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_mins(1);
const PROGRAMS: [&str; 7] = [
    "clusterctl",
    "landbridge-agent",
    "landbridge-apiserver",
    "landbridge-cni",
    "landbridge-demo",
    "landbridge-proxy",
    "landbridge-wireguard",
];

/// Upgrade a mesh from an earlier version under load, and roll its agents back from a later one
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Folder with the programs of the earlier version
    #[arg(long, value_name = "DIR")]
    earlier: PathBuf,
    /// Folder with an agent that has another map layout
    #[arg(long, value_name = "DIR")]
    later: PathBuf,
}

/// Traffic that has to go on.
struct Traffic {
    loads: Vec<Load>,
    /// To the service, and to a pod with a policy in the other cluster.
    connections: Vec<TcpStream>,
    start: SystemTime,
}

/// One change of the programs in one cluster.
struct Step<'a> {
    name: &'static str,
    /// The folder with the programs to install.
    programs: &'a Path,
    cluster: &'static str,
    restarts_apiserver: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let this = Programs::beside_this()?;
    let installed = tempfile::tempdir()?;
    install(&args.earlier, installed.path())?;

    let mut mesh = Mesh::start_build(
        LabName::unique("upgrade")?,
        None,
        Programs::in_folder(installed.path())?,
        Default::default(),
        |_| {},
    )?;
    let connected = mesh.clusterctl(&["connect", "a", "b"])?.output()?;
    ensure!(connected.status.success(), "{connected:?}");
    let mut traffic = Traffic::start(&mesh)?;

    let mut layouts = Vec::new();
    for (number, step) in (1..).zip(steps(this.folder(), &args.later)) {
        let name = step.name;
        install(step.programs, installed.path())?;

        let deployment = if step.cluster == "a" {
            &mut mesh.a
        } else {
            &mut mesh.b
        };
        restart(deployment, step.restarts_apiserver).with_context(|| format!("step {name}"))?;

        let requests = check(&mesh, number, name, &mut traffic)
            .with_context(|| format!("step {name}\n{}", mesh.log_tails()))?;
        let layout = layout(&mesh)?;
        println!("{name}: node a1 has the maps {layout}; {requests} requests, none failed");
        layouts.push(layout);
    }

    // The earlier version may have the same layout as this one, but the later version must not.
    let [upgraded, _, later, rolled_back] = layouts.as_slice() else {
        bail!("expected one layout for each step, but got {layouts:?}");
    };
    ensure!(
        later != upgraded && rolled_back == upgraded,
        "the layouts were {layouts:?}"
    );
    Ok(())
}

fn steps<'a>(this: &'a Path, later: &'a Path) -> [Step<'a>; 4] {
    [
        Step {
            name: "upgraded-a",
            programs: this,
            cluster: "a",
            restarts_apiserver: true,
        },
        Step {
            name: "upgraded-b",
            programs: this,
            cluster: "b",
            restarts_apiserver: true,
        },
        Step {
            name: "later-a",
            programs: later,
            cluster: "a",
            restarts_apiserver: false,
        },
        Step {
            name: "rolled-back-a",
            programs: this,
            cluster: "a",
            restarts_apiserver: false,
        },
    ]
}

/// Replaces the programs that `from` has, as a package manager does.
fn install(from: &Path, to: &Path) -> Result<()> {
    for name in PROGRAMS.iter().filter(|name| from.join(name).exists()) {
        fs::copy(from.join(name), to.join("new"))?;
        fs::rename(to.join("new"), to.join(name))?;
    }
    Ok(())
}

fn restart(deployment: &mut Deployment, restarts_apiserver: bool) -> Result<()> {
    let nodes: Vec<_> = deployment
        .nodes()
        .map(|node| node.name().to_owned())
        .collect();

    if restarts_apiserver {
        let replicas = if nodes.len() < 3 { 1 } else { 3 };
        for node in nodes.iter().take(replicas) {
            deployment.restart_replica(node)?;
        }
    }

    for index in 0..nodes.len() {
        deployment.restart_agent(index)?;
    }
    Ok(())
}

/// The names of the folders with pins.
fn layout(mesh: &Mesh) -> Result<String> {
    let entries = fs::read_dir(mesh.lab.host("a1")?.bpf_folder()?)?;
    let names: Result<Vec<_>> = entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect();
    Ok(names?.join(" "))
}

/// Checks that changes still reach the other cluster, that policies hold, and that nothing broke. Returns the number of requests.
fn check(mesh: &Mesh, number: u8, step: &str, traffic: &mut Traffic) -> Result<usize> {
    let annotations = json!({"service.cilium.io/global": "true"});
    for (host, own, other) in [(1, &mesh.a, &mesh.b), (2, &mesh.b, &mesh.a)] {
        // Only the other cluster has backends.
        let (name, address) = (
            format!("{step}-{}", own.cluster()),
            SocketAddr::from(([10, 96, 200 + number, host], 80)),
        );
        for (deployment, selector) in [(own, "nothing"), (other, "web")] {
            let service = json!({
                "apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "namespace": "shop", "annotations": annotations},
                "spec": {"clusterIP": address.ip(), "selector": {"app": selector}, "ports": [{"name": "http", "port": 80, "targetPort": "http"}]},
            });
            deployment.apply(&format!("{name}.yaml"), &service.to_string())?;
        }
        for node in 1..=2 {
            let client = own.pod(&format!("client-{}{node}", own.cluster()))?.host();
            try_wait_until(
                "the other cluster to answer for a new service",
                TIMEOUT,
                || {
                    let requests = mesh
                        .send_requests(client, address, 5)
                        .map_err(|error| error.to_string())?;
                    if requests.failed() == 0 {
                        Ok(())
                    } else {
                        Err(requests.to_string())
                    }
                },
            )?;
        }
    }
    let denied = mesh.send_requests(mesh.b.pod("client-b1")?.host(), vault(mesh)?, 2)?;
    ensure!(denied.failed() == 2, "a policy does not hold: {denied}");
    for cluster in ["a", "b"] {
        try_wait_until("no problems", TIMEOUT, || {
            match mesh
                .status(cluster)
                .map(|status| status["problems"].clone())
            {
                Ok(problems) if problems == json!([]) => Ok(()),
                problems => Err(format!("cluster {cluster}: {problems:?}")),
            }
        })?;
    }
    traffic.check()
}

fn vault(mesh: &Mesh) -> Result<SocketAddr> {
    Ok(SocketAddr::new(mesh.b.pod("vault")?.address(), WEB_PORT))
}

impl Traffic {
    fn start(mesh: &Mesh) -> Result<Self> {
        let mut traffic = Self {
            loads: Vec::new(),
            connections: Vec::new(),
            start: SystemTime::now(),
        };
        for (deployment, pod) in [(&mesh.a, "client-a1"), (&mesh.b, "client-b2")] {
            let (client, service) = (
                deployment.pod(pod)?.host(),
                mesh.web_service(deployment.cluster())?[0],
            );
            traffic.loads.push(mesh.start_load(client, service)?);
            for _ in 0..20 {
                traffic
                    .connections
                    .push(client.inside(|| TcpStream::connect(service))??);
            }
        }
        let vault = vault(mesh)?;
        traffic.connections.push(
            mesh.a
                .pod("client-a1")?
                .host()
                .inside(|| TcpStream::connect(vault))??,
        );
        traffic.check()?;
        Ok(traffic)
    }

    fn check(&mut self) -> Result<usize> {
        for (number, connection) in self.connections.iter_mut().enumerate() {
            request_on(connection).with_context(|| format!("open connection {number}"))?;
        }
        let (now, mut sent) = (SystemTime::now(), 0);
        for load in &self.loads {
            load.wait_until("both clusters to answer", TIMEOUT, |seen: &Requests| {
                seen.since(now).sent() >= 100 && seen.since(now).clusters().len() == 2
            })?;
            let requests = load.requests()?.since(self.start);
            ensure!(requests.failed() == 0, "{requests}");
            sent += requests.sent();
        }
        Ok(sent)
    }
}

fn request_on(stream: &mut TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")?;
    // The body is a JSON object.
    let mut byte = [0];
    while byte != *b"}" {
        stream.read_exact(&mut byte)?;
    }
    Ok(())
}
