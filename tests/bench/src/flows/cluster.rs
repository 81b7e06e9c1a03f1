//! A cluster with one node: a client, a server, and a pod that a policy closes.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use landbridge_lab::{Deployment, Flags, Lab, LabName, LabSpec, PodWiring, Process, Programs};

use crate::datapath::load::{LoadResult, Mode, client};
use crate::usage;

const PORT: u16 = 8080;
/// More than a flood of a second fills.
const BUFFER_MIB: &str = "64";
/// At 200 bytes each.
pub(super) const BUFFERED_FLOWS: f64 = 64.0 * 1024.0 * 1024.0 / 200.0;

pub(super) struct Cluster {
    // Dropped before the lab.
    deployment: Deployment,
    lab: Rc<Lab>,
    node: String,
}

/// What the agent has done and used since its start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) recorded: f64,
    pub(super) lost: f64,
    pub(super) cpu_seconds: f64,
    pub(super) memory_bytes: f64,
}

impl Usage {
    pub(super) fn since(&self, before: &Self) -> Self {
        Self {
            recorded: self.recorded - before.recorded,
            lost: self.lost - before.lost,
            cpu_seconds: self.cpu_seconds - before.cpu_seconds,
            memory_bytes: self.memory_bytes - before.memory_bytes,
        }
    }
}

impl Cluster {
    /// Starts a cluster with reports about flows, and one without.
    pub(super) fn start_both() -> Result<(Self, Self)> {
        let spec = LabSpec::new(LabName::unique("flows")?)
            .with_clusters(2, 1, 3)
            .with_pods(PodWiring::Unwired);
        let lab = Rc::new(Lab::start(spec)?);
        let with = [
            "--hubble-buffer",
            BUFFER_MIB,
            "--events-per-second",
            "10000000",
        ];
        Ok((
            Self::start(&lab, "a", &with)?,
            Self::start(&lab, "b", &["--hubble", "false"])?,
        ))
    }

    fn start(lab: &Rc<Lab>, name: &str, flags: &[&str]) -> Result<Self> {
        let node = format!("{name}1");
        let host = lab.host(&node)?;
        let [pods, _] = host
            .node_addresses()
            .context("a node has addresses")?
            .pod_cidrs();
        let address = host.address().context("a node has an address")?;
        let folder = host.data_folder()?.join("objects");
        fs::create_dir_all(&folder)?;
        let manifests = MANIFESTS
            .replace("$NODE", &node)
            .replace("$PODS", &pods.to_string());
        fs::write(
            folder.join("cluster.yaml"),
            manifests.replace("$ADDRESS", &address.to_string()),
        )?;
        let programs = Programs::beside_this()?;
        let deployment = Deployment::start_with(
            lab,
            name,
            &programs,
            &folder,
            Flags {
                agents: flags,
                apiservers: &[],
            },
        )?;
        let cluster = Self {
            deployment,
            lab: Rc::clone(lab),
            node,
        };
        cluster.run_client(&[
            "load",
            "await",
            &cluster.address("server")?.to_string(),
            "1",
        ])?;
        Ok(cluster)
    }

    fn address(&self, pod: &str) -> Result<SocketAddr> {
        Ok((self.deployment.pod(pod)?.address(), PORT).into())
    }

    /// Runs a client, and waits for its result.
    pub(super) fn load(&self, mode: Mode, time: Duration) -> Result<LoadResult> {
        client(
            self.deployment.pod("client")?.host(),
            mode,
            self.address("server")?,
            time,
        )
    }

    /// Sends packets that the policy drops.
    pub(super) fn flood(&self, per_second: u32, time: Duration) -> Result<()> {
        let (to, milliseconds) = (self.address("closed")?, time.as_millis());
        self.run_client(&[
            "flood",
            &to.to_string(),
            &per_second.to_string(),
            &milliseconds.to_string(),
        ])
    }

    /// Starts a client that counts connections between workloads, until the result is dropped.
    pub(super) fn watch_traffic(&self) -> Result<Process> {
        let node = self.lab.host(&self.node)?;
        let config = node.data_folder()?.join("clusterctl.yaml");
        let admin = format!("unix://{}", self.deployment.admin_socket().display());
        fs::write(
            &config,
            format!(
                "clusters: [{{name: {}, admin: '{admin}'}}]",
                self.deployment.cluster()
            ),
        )?;
        let mut command = node.command(Programs::beside_this()?.clusterctl())?;
        command.args(["top", "--watch", "--config"]).arg(config);
        Ok(node.spawn("top", command)?)
    }

    /// Runs this program in the pod of the client.
    fn run_client(&self, args: &[&str]) -> Result<()> {
        let own = std::env::current_exe().context("cannot find this program's own file")?;
        let output = self
            .deployment
            .pod("client")?
            .host()
            .command(own)?
            .args(args)
            .output();
        let output = output.context("cannot start a client")?;
        ensure!(
            output.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    pub(super) fn usage(&self) -> Result<Usage> {
        let node = self.lab.host(&self.node)?;
        let agent = node
            .find_process("landbridge-agent")
            .context("the agent has ended")?;
        let metrics = node.inside(metrics)??;
        let sum = |name: &str| -> f64 {
            let samples = metrics.lines().filter(|line| line.starts_with(name));
            samples
                .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
                .sum()
        };
        Ok(Usage {
            recorded: sum("hubble_flows_processed_total"),
            lost: sum("hubble_lost_events_total{source=\"perf_event_ring_buffer\"}"),
            cpu_seconds: usage::cpu_seconds(agent)?,
            memory_bytes: usage::memory_mib(agent)? * 1024.0 * 1024.0,
        })
    }
}

/// Reads the metrics of the agent on this node.
fn metrics() -> Result<String> {
    let mut stream = TcpStream::connect("127.0.0.1:9962").context("the agent has no metrics")?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

const MANIFESTS: &str = "\
apiVersion: v1
kind: Namespace
metadata: {name: bench}
---
apiVersion: v1
kind: Node
metadata: {name: $NODE}
spec: {podCIDRs: [$PODS]}
status: {addresses: [{type: InternalIP, address: $ADDRESS}]}
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: bench, labels: {app: client}}
spec: {nodeName: $NODE, containers: [{name: client, image: none}]}
---
apiVersion: v1
kind: Pod
metadata: {name: server, namespace: bench, labels: {app: server}}
spec:
  nodeName: $NODE
  containers:
    - name: server
      image: none
      command: [landbridge-bench, load, server, '0.0.0.0:8080']
      ports: [{containerPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: closed, namespace: bench, labels: {app: closed}}
spec: {nodeName: $NODE, containers: [{name: closed, image: none}]}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed, namespace: bench}
spec: {podSelector: {matchLabels: {app: closed}}, policyTypes: [Ingress]}
";
