//! Time from the change of a pod in one cluster until the ipcache of a node in another cluster has it.
//!
//! ```text
//! simulated Kubernetes API ─► apiserver of "bench" ─┬─► apiserver of "a" ─► agent ─► ipcache ◄─ this process polls
//!                                  simulated peers ─┘
//! ```
//!
//! Everything runs on one node of a lab. Each pod changes once a second, to an identity that all clusters know already.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use landbridge_bpf_loader::PinnedIpcache;
use landbridge_bpf_loader::maps::Address;
use landbridge_kvstore_schema::{ClusterName, EncryptionMode};
use landbridge_lab::{
    Deployment, EncodedObject, Host, Lab, LabName, LabSpec, PodWiring, Programs,
    SimulatedKubernetesApi,
};
use landbridge_simulator::{Access, Credentials};
use serde_json::json;
use tokio::runtime::Runtime;

use super::peers::{self, Peers};
use super::records::Size;
use crate::source::apiserver::{self, Apiserver, CLUSTER, CLUSTER_ID, Source};
use crate::source::objects::Size as OwnSize;
use crate::usage;

/// Seconds of changes before the measurement. They create all identities.
const WARM_UP_ROUNDS: u32 = 2;
const ROUNDS: u32 = 15;
const POLL_INTERVAL: Duration = Duration::from_micros(250);
const TIMEOUT: Duration = Duration::from_mins(5);

pub(super) struct Latencies {
    /// Less than planned if changes take more than a second.
    pub(super) per_second: f64,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
}

/// Changes pods, and watches their entries in the ipcache.
struct Load<'a> {
    api: &'a SimulatedKubernetesApi,
    ipcache: PinnedIpcache,
    /// The address of each pod, and its two versions, first the current one.
    pods: Vec<(Address, [EncodedObject; 2])>,
}

pub(super) fn measure(programs: &Programs, (size, own): (Size, OwnSize)) -> Result<Latencies> {
    let spec = LabSpec::new(LabName::unique("latency")?)
        .with_clusters(1, 1, 0)
        .with_pods(PodWiring::Unwired);
    let lab = Lab::start(spec)?;
    let node = lab.host("a1")?;
    let folder = node.data_folder()?;
    write_node(&node, &folder.join("objects"))?;
    let reader = Deployment::start(&lab, "a", programs, &folder.join("objects"))?;
    let (data_dir, pins) = (reader.data(), node.bpf_folder()?);
    let url = format!(
        "https://{}:2379",
        node.address().context("a node has an address")?
    );
    let agent = node
        .find_process("landbridge-agent")
        .context("the agent has ended")?;

    node.inside(|| {
        let (runtime, program) = (Runtime::new()?, programs.apiserver());
        let simulated = Size {
            clusters: size.clusters - 1,
            ..size
        };
        let simulated = runtime.block_on(Peers::start(&programs.kvstore(), simulated))?;
        let publisher =
            runtime.block_on(Apiserver::start(&program, Source::kubernetes(own)?, own))?;
        let mut all = simulated.access();
        all.push(access(&publisher, own)?);
        let credentials = folder.join("admin");
        let mut store = runtime.block_on(apiserver::connect(
            &program,
            "a",
            data_dir,
            &credentials,
            &url,
        ))?;
        runtime.block_on(peers::connect(&mut store, data_dir, &all))?;

        let Source::Kubernetes(api) = &publisher.source else {
            bail!("the source is not Kubernetes")
        };
        let pods = own.pods().map(|pod| {
            (
                pod.address().into(),
                [pod.object(), pod.changed_object()].map(EncodedObject::new),
            )
        });
        // A larger map replaces the ipcache while it fills.
        usage::wait_until_calm(agent)?;
        let mut load = Load {
            api,
            ipcache: PinnedIpcache::open(&pins)?,
            pods: pods.collect(),
        };
        load.run(WARM_UP_ROUNDS)?;
        usage::wait_until_calm(agent)?;
        let mut times = load.run(ROUNDS)?;
        times.sort_unstable();
        let percentile =
            |percent: usize| times[(times.len() - 1) * percent / 100].as_secs_f64() * 1000.0;
        let per_second = f64::from(u32::try_from(times.len())?) / f64::from(ROUNDS);
        Ok(Latencies {
            per_second,
            p50_ms: percentile(50),
            p99_ms: percentile(99),
        })
    })?
}

impl Load<'_> {
    /// Changes each pod once in each of `rounds` seconds. Returns the time of each change, from when it was due.
    fn run(&mut self, rounds: u32) -> Result<Vec<Duration>> {
        let pods = u32::try_from(self.pods.len())?;
        let start = Instant::now();
        let plan =
            (0..rounds * pods).map(|change| start + Duration::from_secs(change.into()) / pods);
        let mut plan = plan.zip((0..self.pods.len()).cycle()).peekable();
        // By pod: when its change was due, and its identity before.
        let mut pending: BTreeMap<usize, (Instant, u32)> = BTreeMap::new();
        let mut times = Vec::new();
        while plan.peek().is_some() || !pending.is_empty() {
            while let Some((due, pod)) = plan.next_if(|(due, _)| *due <= Instant::now()) {
                // A second change would undo the first one.
                if let Entry::Vacant(entry) = pending.entry(pod) {
                    let before = self.identity(pod)?;
                    let (_, versions) = &mut self.pods[pod];
                    versions.swap(0, 1);
                    self.api.replace("pods", &versions[0]);
                    entry.insert((due, before));
                }
            }
            for (pod, (due, before)) in std::mem::take(&mut pending) {
                if self.identity(pod)? == before {
                    pending.insert(pod, (due, before));
                } else {
                    times.push(due.elapsed());
                }
            }
            ensure!(
                start.elapsed() < TIMEOUT,
                "{} changes have not reached the ipcache",
                pending.len()
            );
            sleep(POLL_INTERVAL);
        }
        Ok(times)
    }

    fn identity(&self, pod: usize) -> Result<u32> {
        let (address, _) = &self.pods[pod];
        Ok(self
            .ipcache
            .get(address)?
            .with_context(|| format!("the ipcache lacks {address:?}"))?
            .identity)
    }
}

/// Writes the manifest of the node.
fn write_node(node: &Host, folder: &Path) -> Result<()> {
    let [pods, _] = node
        .node_addresses()
        .context("a node has addresses")?
        .pod_cidrs();
    let object = json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": node.name()},
        "spec": {"podCIDRs": [pods.to_string()]},
        "status": {"addresses": [{"type": "InternalIP", "address": node.address()}]},
    });
    fs::create_dir_all(folder)?;
    Ok(fs::write(folder.join("node.yaml"), object.to_string())?)
}

/// Lets another apiserver read `publisher`, with the certificate of its administrator.
fn access(publisher: &Apiserver, own: OwnSize) -> Result<Access> {
    let read = |file: &str| fs::read_to_string(publisher.credentials().join(file));
    Ok(Access {
        is_translated: false,
        name: ClusterName::new(CLUSTER)?,
        id: CLUSTER_ID,
        url: publisher.url.clone(),
        // The part that few nodes use. The rest overlaps the pods of the lab.
        pod_cidr: "10.0.0.0/16".to_owned(),
        node_cidr: "172.16.0.0/12".to_owned(),
        encryption: EncryptionMode::Off,
        endpoints: own.pods,
        credentials: Credentials {
            ca: read("ca.crt")?,
            certificate: read("client.crt")?,
            key: read("client.key")?,
        },
    })
}
