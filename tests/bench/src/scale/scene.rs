//! A lab with one real node, and the simulated mesh around it on the lab's router.

use std::collections::BTreeSet;
use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use landbridge_demo::layer7;
use landbridge_kvstore_schema::{Keyspace, Kind};
use landbridge_lab::{
    Deployment, Flags, Host, Lab, LabName, LabSpec, PodWiring, Programs, try_wait_until,
};
use landbridge_simulator::{
    OWN_CLUSTER, OWN_POD_CIDR, STORE_PORT, SYNC_TIMEOUT, Shape, SimulatedMesh, cluster_name,
    manifests,
};
use serde_json::{Value, json};

use crate::usage;

const NODE: &str = "a1";
const METRICS_ADDRESS: &str = "127.0.0.1:9962";

/// How long the programs may stay busy after a change, before they are measured anyway.
const IDLE_TIMEOUT: Duration = Duration::from_secs(40);
/// The programs are idle if they use less than this share of a core during [`IDLE_PERIOD`].
const IDLE_SHARE: f64 = 0.3;
const IDLE_PERIOD: Duration = Duration::from_secs(2);
/// The number of objects in one manifest.
const MANIFEST_LEN: usize = 1000;

/// The part of a line in the agent's log that says that a node has become unreachable. All builds have it.
const DEAD_NODE_WORDS: &str = "node does not reply to probes";
const RETURNED_NODE_WORDS: &str = "node replies to probes again";

/// What a [`Scene`] consists of.
#[derive(Clone, Copy)]
pub(super) struct Plan {
    pub(super) peer_count: u8,
    pub(super) peers: Shape,
    /// The number of real pods, which are named `client-0`, `client-1` and so on in the namespace `local`.
    pub(super) real_pods: u8,
}

/// The fields are dropped in their order, so programs and sockets are gone before the lab is removed.
pub(super) struct Scene {
    pub(super) mesh: SimulatedMesh,
    pub(super) cluster: Deployment,
    pub(super) node: Host,
    programs: Programs,
    _lab: Lab,
}

impl Scene {
    /// Starts the real cluster and the simulator. The peers are not connected yet.
    pub(super) fn start(programs: &Programs, plan: Plan) -> Result<Self> {
        let spec = LabSpec::new(LabName::unique("scale")?)
            .with_clusters(1, 1, plan.real_pods)
            .with_pods(PodWiring::Unwired);
        let lab = Lab::start(spec)?;
        let node = lab.host(NODE)?;

        let cluster = start_cluster(&lab, &node, programs, plan.real_pods)?;
        let peer_ids = Shape::peer_ids(plan.peer_count);

        Ok(Self {
            mesh: SimulatedMesh::start(&lab, &cluster, peer_ids, plan.peers)?,
            cluster,
            node,
            programs: programs.clone(),
            _lab: lab,
        })
    }

    /// Connects all peers at once, and waits until the agent has applied their records.
    pub(super) fn connect_peers(&self) -> Result<()> {
        self.mesh.connect_peers()?;
        self.wait_until_applied()
    }

    /// Adds simulated nodes, pods and services to the real cluster, and waits until the agent has them.
    pub(super) fn add_own_objects(&self, shape: Shape) -> Result<()> {
        self.apply("nodes", (0..shape.nodes).map(manifests::node))?;
        self.apply(
            "pods",
            (0..shape.pods).map(|index| manifests::pod(shape, index, true)),
        )?;

        let own = Keyspace::state(cluster_name(OWN_CLUSTER));
        self.mesh
            .wait_for_keys(own.watch_prefix(Kind::Nodes).as_str(), shape.nodes + 1)?;
        self.mesh
            .wait_for_keys("landbridge/local/pods/shop/", shape.pods)?;
        self.add_services(shape.services)
    }

    /// Adds the global services with the first `count` numbers, and waits until the agent has them.
    pub(super) fn add_services(&self, count: u32) -> Result<()> {
        self.apply("services", (0..count).map(manifests::service))?;
        self.mesh
            .wait_for_keys("landbridge/local/services/shop/", count)?;
        self.wait_until_applied()
    }

    /// Adds or replaces the manifests whose names start with `name`.
    pub(super) fn apply(&self, name: &str, objects: impl IntoIterator<Item = Value>) -> Result<()> {
        let documents: Vec<_> = objects
            .into_iter()
            .map(|object| object.to_string())
            .collect();
        for (number, chunk) in documents.chunks(MANIFEST_LEN).enumerate() {
            self.cluster
                .apply(&format!("{name}-{number}"), &chunk.join("\n---\n"))?;
        }
        Ok(())
    }

    /// Waits until the agent's maps reflect what the store has now, and the programs are idle.
    pub(super) fn wait_until_applied(&self) -> Result<()> {
        let response = self
            .mesh
            .with_store(async |store| Ok(store.get("cilium/.heartbeat", None).await?))?;
        let revision = response
            .header()
            .context("the store has sent no header")?
            .revision();

        try_wait_until("the agent to apply all records", SYNC_TIMEOUT, || {
            let applied: i64 = self.metric("landbridge_agent_store_revision ")?.parse()?;
            ensure!(
                applied >= revision,
                "it has revision {applied} of {revision}"
            );
            Ok(())
        })?;
        self.wait_until_idle()
    }

    /// Waits until the real programs are idle, but at most for [`IDLE_TIMEOUT`].
    pub(super) fn wait_until_idle(&self) -> Result<()> {
        self.becomes_idle_within(IDLE_TIMEOUT).map(drop)
    }

    /// Waits until the real programs have worked off a change, so that its whole cost is counted.
    pub(super) fn wait_until_done(&self) -> Result<()> {
        ensure!(
            self.becomes_idle_within(SYNC_TIMEOUT)?,
            "the programs are still busy after {SYNC_TIMEOUT:?}"
        );
        Ok(())
    }

    fn becomes_idle_within(&self, time: Duration) -> Result<bool> {
        let mut pids = self.node_pids()?;
        pids.push(self.apiserver_pid()?);

        let deadline = Instant::now() + time;
        while Instant::now() < deadline {
            if usage::total_cpu_share(&pids, IDLE_PERIOD)? < IDLE_SHARE {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the value of the first of the agent's samples that starts with `prefix`.
    pub(super) fn metric(&self, prefix: &str) -> Result<String> {
        let mut client = layer7::Client::connect(&self.node, METRICS_ADDRESS.parse()?)?;
        let metrics = client.ask("GET /metrics")?.body;

        let sample = metrics.lines().find(|line| line.starts_with(prefix));
        let value = sample.and_then(|sample| sample.rsplit(' ').next());
        Ok(value
            .with_context(|| format!("the agent has no sample {prefix}"))?
            .to_owned())
    }

    /// Returns the length of the agent's log, which marks the present moment in it.
    pub(super) fn log_position(&self) -> usize {
        self.cluster.agent_logs().len()
    }

    /// Returns the number of nodes that the running agent has considered unreachable at any time since
    /// the log position `phase_start`. The agent has started at the log position `agent_start`.
    pub(super) fn count_dead_nodes(&self, agent_start: usize, phase_start: usize) -> u64 {
        let log = self.cluster.agent_logs();
        let before_phase = log.get(agent_start..phase_start).unwrap_or_default();
        let in_phase = log.get(phase_start..).unwrap_or_default();
        count_dead_nodes(before_phase, in_phase) as u64
    }

    /// Waits until the log of the agent says, after its first `log_start` bytes, that `node` is unreachable.
    /// `node` is `CLUSTER/NODE`.
    pub(super) fn wait_for_dead_verdict(&self, node: &str, log_start: usize) -> Result<()> {
        const TIMEOUT: Duration = Duration::from_secs(20);

        let deadline = Instant::now() + TIMEOUT;
        loop {
            let log = self.cluster.agent_logs();
            let mut new_lines = log.get(log_start..).unwrap_or_default().lines();
            if new_lines.any(|line| node_in(line, DEAD_NODE_WORDS) == Some(node)) {
                return Ok(());
            }

            ensure!(
                Instant::now() < deadline,
                "the agent has not noticed within {TIMEOUT:?} that {node} is dead"
            );
            sleep(Duration::from_millis(20));
        }
    }

    /// Runs `clusterctl rotate-keys`, and returns whether it has succeeded.
    pub(super) fn rotate_keys(&self) -> Result<bool> {
        let address = format!("unix://{}", self.cluster.admin_socket().display());
        let mut command = self.node.command(self.programs.clusterctl())?;
        command.args(["rotate-keys", &address, "--timeout", "30s"]);

        let output = command.output()?;
        if !output.status.success() {
            eprintln!(
                "  rotate-keys: {:.300}",
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        Ok(output.status.success())
    }

    pub(super) fn agent_pid(&self) -> Result<u32> {
        self.node
            .find_process("landbridge-agent")
            .context("the agent does not run")
    }

    pub(super) fn apiserver_pid(&self) -> Result<u32> {
        self.node
            .find_process("landbridge-apiserver")
            .context("the apiserver does not run")
    }

    /// Returns the IDs of the agent and, if it runs, of WireGuard in user space.
    pub(super) fn node_pids(&self) -> Result<Vec<u32>> {
        let wireguard = self.node.find_process("landbridge-wireguard");
        Ok([self.agent_pid()?].into_iter().chain(wireguard).collect())
    }

    /// Returns the memory of the agent and of WireGuard in user space, without the BPF maps.
    pub(super) fn node_memory_mib(&self) -> Result<f64> {
        self.node_pids()?
            .into_iter()
            .map(usage::anonymous_memory_mib)
            .sum()
    }

    pub(super) fn map_memory_mib(&self) -> Result<f64> {
        usage::map_memory_mib(&self.node)
    }

    /// Returns the bytes that the running agent has received over its open connections to the store.
    pub(super) fn agent_received_bytes(&self) -> Result<u64> {
        let sockets = self.node.shell(&format!(
            "ss --no-header --oneline --tcp --info --processes dport = :{STORE_PORT}"
        ))?;

        let owner = format!("pid={},", self.agent_pid()?);
        let lines = sockets.lines().filter(|line| line.contains(&owner));
        let counts = lines
            .flat_map(str::split_whitespace)
            .filter_map(|field| field.strip_prefix("bytes_received:"));
        let total: u64 = counts.map(str::parse::<u64>).sum::<Result<_, _>>()?;

        ensure!(total > 0, "the agent has no connection to the store");
        Ok(total)
    }
}

/// Counts the nodes that were unreachable at the end of the first part of a log, or became so in the second.
fn count_dead_nodes(before_phase: &str, in_phase: &str) -> usize {
    let mut dead_nodes = BTreeSet::new();
    for line in before_phase.lines() {
        dead_nodes.extend(node_in(line, DEAD_NODE_WORDS));
        if let Some(node) = node_in(line, RETURNED_NODE_WORDS) {
            dead_nodes.remove(node);
        }
    }

    dead_nodes.extend(
        in_phase
            .lines()
            .filter_map(|line| node_in(line, DEAD_NODE_WORDS)),
    );
    dead_nodes.len()
}

/// Returns the node that a line of the agent's log is about, if the line has these words.
fn node_in<'a>(line: &'a str, words: &str) -> Option<&'a str> {
    let (message, node) = line.rsplit_once(" node=")?;
    message.contains(words).then_some(node)
}

fn start_cluster(lab: &Lab, node: &Host, programs: &Programs, pod_count: u8) -> Result<Deployment> {
    let addresses = node.node_addresses().context("the node has no addresses")?;
    let [node_ip, _] = addresses.underlay();
    let [pod_cidr, _] = addresses.pod_cidrs();

    let mut objects = vec![
        json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": NODE},
            "spec": {"podCIDRs": [pod_cidr.to_string()]},
            "status": {"addresses": [{"type": "InternalIP", "address": node_ip}]},
        })
        .to_string(),
    ];
    for number in 0..pod_count {
        objects.push(format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: client-{number}, namespace: local, labels: {{app: client-{number}}}}}\n\
             spec: {{nodeName: {NODE}, containers: [{{name: idle, command: [sleep, infinity]}}]}}\n"
        ));
    }

    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("real.yaml"), objects.join("\n---\n"))?;

    let flags = Flags {
        apiservers: &["--pod-cidr", OWN_POD_CIDR],
        ..Flags::default()
    };
    Ok(Deployment::start_with(
        lab,
        "a",
        programs,
        folder.path(),
        flags,
    )?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_counts_once_if_it_is_dead_at_any_time_in_a_phase() {
        let dead =
            |node| format!("WARN a {DEAD_NODE_WORDS}, so its backends are avoided node={node}\n");
        let returned = |node| format!("INFO {RETURNED_NODE_WORDS} node={node}\n");

        let before_phase = [dead("b/earlier"), returned("b/earlier"), dead("b/still")].concat();
        let in_phase = [
            dead("b/flapping"),
            returned("b/flapping"),
            dead("b/flapping"),
            returned("b/still"),
        ]
        .concat();
        assert_eq!(count_dead_nodes(&before_phase, &in_phase), 2);
    }
}
