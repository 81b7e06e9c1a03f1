//! Memory, CPU time and delay of both agents with the records of a large mesh.
//!
//! Cilium's agent is that of node b2, and ours runs on a node of another lab. Each reads an etcd of its own, and is connected to all
//! simulated clusters before they get records. With an external etcd, our agent reads all pods, whatever its policies need.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{Map, MapData};
use etcd_client::Client;
use landbridge_bpf_loader::{PinnedIpcache, memory_of_maps};
use landbridge_kvstore_schema::{
    LabelExpression, LabelOperator, LandbridgeRecord, Layout, NamespacedName, Policy, PolicyPeer,
    PolicyRule, Selector,
};
use landbridge_lab::{Etcd, EtcdMember, Host, PodWiring, Programs, requirement, try_wait_until};
use landbridge_soak::two_clusters::{TIMEOUT, TwoClusters, kubectl};
use serde_json::{Value, json};

use crate::mesh::agent::{Agent, Store, own_origin, with_client, write};
use crate::mesh::records::{OWN_ID, Record, Size, identity_of, identity_record, name_of};
use crate::report::{Goal, Row};
use crate::usage::{self, ChangeMeter};

const SIZE: Size = Size {
    clusters: 25,
    nodes: 100,
    endpoints: 10_000,
};
/// The numbers of clusters that have records at each measurement.
const STAGES: [usize; 2] = [5, 25];
const CHANGES: usize = 500;
const POLL_INTERVAL: Duration = Duration::from_micros(100);
const INTAKE_TIMEOUT: Duration = Duration::from_mins(15);
/// How long the CPU time at rest is measured.
const IDLE_TIME: Duration = Duration::from_secs(20);

const CILIUM_POLICY: &str = "
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: remote-pods}
spec:
  endpointSelector: {matchLabels: {app: client}}
  ingress:
    - fromEndpoints:
        - matchLabels: {io.kubernetes.pod.namespace: shop}
          matchExpressions: [{key: io.cilium.k8s.policy.cluster, operator: Exists}]
";

/// The identity of an address in the ipcache.
type Lookup = Box<dyn Fn(Ipv4Addr) -> Option<u32>>;

struct Reader<'a> {
    pid: u32,
    /// The host and the URL of its etcd.
    store: (&'a Host, &'a str),
    /// Opens the current ipcache. A larger map replaces ours while it fills.
    open: &'a (dyn Fn() -> Result<Lookup> + Sync),
    map_memory_mib: &'a (dyn Fn() -> Result<f64> + Sync),
    /// Counts the entries of all policy maps.
    policy_entries: &'a (dyn Fn() -> Result<usize> + Sync),
}

/// The policies of the measured nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Policies {
    None,
    /// One pod admits all pods of the simulated clusters, which a policy selects by their labels.
    SelectAllRemotePods,
}

impl Policies {
    /// Returns the goal for a CPU figure. The goals apply only with the policy.
    const fn goal(self, max_ratio: f64) -> Goal {
        match self {
            Self::None => Goal::None,
            Self::SelectAllRemotePods => Goal::RatioAtMost(max_ratio),
        }
    }
}

struct Figure {
    name: String,
    unit: &'static str,
    goal: Goal,
    value: f64,
}

pub(super) fn measure(clusters: &TwoClusters, policies: Policies) -> Result<Vec<Row>> {
    let our_figures = measure_ours(policies)?;
    let cilium_figures = measure_cilium(clusters, policies)?;

    let prefix = match policies {
        Policies::None => "no policy",
        Policies::SelectAllRemotePods => "with the policy",
    };
    let pairs = our_figures.into_iter().zip(cilium_figures);
    let rows = pairs.map(|(ours, cilium)| {
        let name = format!("{prefix}: {}", ours.name);
        Row::new(
            name,
            ours.unit,
            (Some(ours.value), Some(cilium.value)),
            ours.goal,
        )
    });
    Ok(rows.collect())
}

fn measure_ours(policies: Policies) -> Result<Vec<Figure>> {
    let client_identity = identity_of(OWN_ID, 0);
    let store = Store::start(1, PodWiring::Unwired)?;
    store.write(configs())?;
    store.write(vec![identity_record(
        &own_origin()?,
        client_identity,
        "client",
    )])?;
    if policies == Policies::SelectAllRemotePods {
        store.write(vec![policy_record()?])?;
    }

    let agent = Agent::start(&Programs::beside_this()?.agent(), store)?;
    agent.add_pod(1, client_identity)?;

    let open = || -> Result<Lookup> {
        let ipcache = PinnedIpcache::open(&agent.store.host.bpf_folder()?)?;
        Ok(Box::new(move |address| {
            Some(ipcache.get(&address.into()).ok()??.identity)
        }))
    };
    let reader = Reader {
        pid: agent.process.id(),
        store: (&agent.store.host, agent.store.etcd.endpoint.as_str()),
        open: &open,
        map_memory_mib: &|| agent.map_memory_mib(),
        policy_entries: &|| Ok(agent.map_entries("policy")?.try_into()?),
    };
    reader.measure(policies)
}

/// Returns the record that an apiserver would publish for [`CILIUM_POLICY`].
fn policy_record() -> Result<Record> {
    let selector = |key: &str, value: &str| {
        let expression = LabelExpression {
            key: key.parse().unwrap_or_else(|never| match never {}),
            operator: LabelOperator::In,
            values: vec![value.to_owned()],
        };
        Selector {
            expressions: vec![expression],
        }
    };
    let remote_pods = selector("k8s:io.kubernetes.pod.namespace", "shop");

    let rule = PolicyRule {
        peers: Some(vec![PolicyPeer::Pods(remote_pods)]),
        ..PolicyRule::default()
    };
    let policy = Policy {
        subject: selector("k8s:app", "client"),
        ingress: Some(vec![rule]),
        ..Policy::default()
    };

    let name = NamespacedName::new("shop", "remote-pods")?;
    Ok((Policy::key(&name).to_string(), policy.encode()))
}

/// Starts an etcd on the control plane of Cilium's cluster, with the simulated clusters but without their pods.
fn start_etcd_for_cilium(clusters: &TwoClusters, url: &str) -> Result<Etcd> {
    let data_folder = clusters.file("simulated");
    if data_folder.exists() {
        fs::remove_dir_all(&data_folder)?;
    }

    let host = clusters.b.control_plane();
    let member = EtcdMember::new(
        url.to_owned(),
        "http://127.0.0.1:2580".to_owned(),
        data_folder,
    );
    let mut etcd = member.spawn(host.command(requirement::etcd().context("there is no etcd")?)?)?;
    etcd.wait_until_ready()?;

    with_client(host, url, async |client| write(client, configs()).await)?;
    Ok(etcd)
}

/// Connects Cilium to the simulated clusters, and restarts the measured agent, so that it keeps no memory of an
/// earlier case. Returns the name of the agent's pod.
fn connect_cilium(clusters: &TwoClusters, url: &str) -> Result<String> {
    let files = SIZE
        .numbers()
        .map(|number| (name_of(number).to_string(), format!("endpoints: [{url:?}]")));
    let patch = json!({"stringData": files.collect::<Value>()}).to_string();
    clusters.b.kubectl(&[
        "patch",
        "secret",
        "cilium-clustermesh",
        "--namespace=kube-system",
        "--patch",
        &patch,
    ])?;

    let agent_pods = "pods -n kube-system -l k8s-app=cilium --field-selector=spec.nodeName=b2";
    kubectl(&clusters.b, &format!("delete {agent_pods}"))?;

    let all_ready = format!("{0}/{0} remote clusters ready", SIZE.clusters + 1);
    let pod = try_wait_until("Cilium to read all clusters", TIMEOUT, || {
        let pod = kubectl(&clusters.b, &format!("get {agent_pods} --output=name")).ok()?;
        let status = cilium_dbg(clusters, &pod, "status").ok()?;
        status.contains(&all_ready).then_some(pod)
    })?;
    Ok(pod)
}

fn cilium_dbg(clusters: &TwoClusters, pod: &str, arguments: &str) -> Result<String> {
    let command = format!(
        "exec -n kube-system {} -- cilium-dbg {arguments}",
        pod.trim()
    );
    kubectl(&clusters.b, &command)
}

fn measure_cilium(clusters: &TwoClusters, policies: Policies) -> Result<Vec<Figure>> {
    let host = clusters.b.control_plane();
    let address = host.address().context("a node has an address")?;
    let url = format!("http://{address}:2579");

    if policies == Policies::SelectAllRemotePods {
        clusters.b.apply(CILIUM_POLICY)?;
    }
    let _etcd = start_etcd_for_cilium(clusters, &url)?;
    let pod = connect_cilium(clusters, &url)?;

    let pid = clusters
        .lab
        .host("b2")?
        .find_process("cilium-agent")
        .context("Cilium's agent has ended")?;
    let pins = PathBuf::from(format!("/proc/{pid}/root/sys/fs/bpf/tc/globals"));
    let open = || -> Result<Lookup> {
        // `ipcache_key` and `remote_endpoint_info` in Cilium's bpf/lib/eps.h: cluster, padding, family and address; identity first.
        let map = LpmTrie::<_, [u8; 20], [u32; 6]>::try_from(Map::LpmTrie(MapData::from_pin(
            pins.join("cilium_ipcache_v2"),
        )?))?;
        Ok(Box::new(move |address| {
            let mut key = [0; 20];
            key[3] = 1;
            key[4..8].copy_from_slice(&address.octets());
            Some(map.get(&Key::new(64, key), 0).ok()?[0])
        }))
    };
    let map_memory_mib = || Ok(f64::from(u32::try_from(memory_of_maps(&pins)? >> 10)?) / 1024.0);
    let policy_entries = || {
        let entries = cilium_dbg(clusters, &pod, "bpf policy get --all --numeric")?;
        Ok(entries.lines().count())
    };

    usage::wait_until_calm(pid)?;
    let reader = Reader {
        pid,
        store: (host, &url),
        open: &open,
        map_memory_mib: &map_memory_mib,
        policy_entries: &policy_entries,
    };
    reader.measure(policies)
}

/// The records that make the simulated clusters known.
fn configs() -> Vec<Record> {
    SIZE.numbers()
        .flat_map(|number| {
            Size {
                nodes: 0,
                endpoints: 0,
                ..SIZE
            }
            .records_of(number, Layout::Cache)
        })
        .collect()
}

/// Cilium connects again and reads all records anew if it misses this for two minutes.
async fn beat(client: &mut Client) -> Result<()> {
    write(
        client,
        vec![(
            "cilium/.heartbeat".to_owned(),
            b"2026-10-01T08:00:00Z".to_vec(),
        )],
    )
    .await
    .map(drop)
}

impl Reader<'_> {
    fn measure(&self, policies: Policies) -> Result<Vec<Figure>> {
        let numbers: Vec<_> = SIZE.numbers().collect();
        let mut figures = Vec::new();
        let mut sync_seconds = 0.0;
        let mut synced_clusters = 0;

        for cluster_count in STAGES {
            let new_clusters = &numbers[synced_clusters..cluster_count];
            let meter = ChangeMeter::new(self.pid)?;
            sync_seconds += meter.measure(1, || self.take_in(new_clusters))? / 1000.0;
            synced_clusters = cluster_count;

            let map_memory = (self.map_memory_mib)()?;
            let total_memory = process_memory_mib(self.pid)? + map_memory;
            let idle_percent = usage::cpu_share(self.pid, IDLE_TIME)? * 100.0;

            if policies == Policies::SelectAllRemotePods {
                self.expect_policy_entries(cluster_count * SIZE.identities())?;
            }

            let thousands_of_pods = cluster_count * SIZE.endpoints / 1000;
            let figure = |name, unit, goal, value| Figure {
                name: format!("{name}, {thousands_of_pods},000 remote pods"),
                unit,
                goal,
                value,
            };
            figures.extend([
                figure(
                    "memory of agent and maps",
                    "MiB",
                    Goal::RatioAtMost(1.0 / 3.0),
                    total_memory,
                ),
                figure("memory of the maps alone", "MiB", Goal::None, map_memory),
                figure(
                    "CPU time for the initial sync",
                    "s",
                    policies.goal(1.0 / 5.0),
                    sync_seconds,
                ),
                figure("CPU at rest", "%", policies.goal(1.0 / 3.0), idle_percent),
            ]);
        }

        figures.push(Figure {
            name: "p99 from a changed record to the ipcache".to_owned(),
            unit: "ms",
            goal: Goal::RatioAtMost(1.0 / super::NOISE),
            value: self.p99_ms(&numbers)?,
        });
        Ok(figures)
    }

    /// Fails unless the policy has selected all identities. Otherwise, the agent did less work than intended.
    fn expect_policy_entries(&self, identities: usize) -> Result<()> {
        // Our count comes from the node report, which can be a minute old.
        let condition = format!("the policy maps to have entries for {identities} identities");
        try_wait_until(&condition, TIMEOUT, || {
            (self.policy_entries)().is_ok_and(|entries| entries >= identities)
        })?;
        Ok(())
    }

    /// Writes the records of clusters, and waits until the agent has all their pods and is calm.
    fn take_in(&self, numbers: &[u8]) -> Result<()> {
        let (host, url) = self.store;
        for number in numbers {
            with_client(host, url, async |client| {
                beat(client).await?;
                write(client, SIZE.records_of(*number, Layout::Cache)).await
            })?;
        }
        let start = Instant::now();
        loop {
            with_client(host, url, beat)?;
            let is_calm = usage::cpu_share(self.pid, Duration::from_secs(3))? < 0.3;
            let lookup = (self.open)()?;
            let has = |number, pod| {
                lookup(SIZE.address(number, pod).0) == Some(identity_of(number, pod / 10).0)
            };
            if is_calm
                && numbers
                    .iter()
                    .all(|number| (0..SIZE.endpoints).all(|pod| has(*number, pod)))
            {
                return Ok(());
            }
            ensure!(
                start.elapsed() < INTAKE_TIMEOUT,
                "the ipcache lacks pods after {INTAKE_TIMEOUT:?}"
            );
        }
    }

    /// Gives pods another identity, one after the other. The time begins when etcd has confirmed the write.
    fn p99_ms(&self, numbers: &[u8]) -> Result<f64> {
        let (host, url) = self.store;
        with_client(host, url, async |client| {
            beat(client).await?;
            let (lookup, mut times) = ((self.open)()?, Vec::new());
            for (pod, number) in (0..CHANGES).zip(numbers.iter().copied().cycle()) {
                write(client, vec![SIZE.endpoint(number, pod, 1, Layout::Cache)]).await?;
                let start = Instant::now();
                while lookup(SIZE.address(number, pod).0)
                    != Some(identity_of(number, pod / 10 + 1).0)
                {
                    ensure!(
                        start.elapsed() < TIMEOUT,
                        "a change has not reached the ipcache"
                    );
                    sleep(POLL_INTERVAL);
                }
                times.push(start.elapsed());
                sleep(Duration::from_millis(20));
            }
            times.sort_unstable();
            Ok(times[CHANGES * 99 / 100 - 1].as_secs_f64() * 1000.0)
        })
    }
}

/// Returns the resident memory of a process, without the BPF maps that it has mapped.
fn process_memory_mib(pid: u32) -> Result<f64> {
    let (mut kib, mut is_map) = (0.0, false);
    for line in fs::read_to_string(format!("/proc/{pid}/smaps"))?.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["Rss:", size, _] if !is_map => kib += size.parse::<f64>()?,
            [first, ..] if !first.ends_with(':') => is_map = line.ends_with("bpf-map"),
            _ => {}
        }
    }
    Ok(kib / 1024.0)
}
