//! Memory, CPU time and delay of both agents with the records of a large mesh.
//!
//! Cilium's agent is that of node b2, and ours runs on a node of another lab. Each reads an etcd of its own, and is connected to all
//! simulated clusters before they get records.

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
use landbridge_kvstore_schema::Layout;
use landbridge_lab::{EtcdMember, Host, PodWiring, Programs, requirement, try_wait_until};
use landbridge_soak::two_clusters::{TIMEOUT, TwoClusters, kubectl};
use serde_json::{Value, json};

use crate::mesh::agent::{Agent, Store, with_client, write};
use crate::mesh::records::{Record, Size, identity_of, name_of};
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

/// The identity of an address in the ipcache.
type Lookup = Box<dyn Fn(Ipv4Addr) -> Option<u32>>;

struct Reader<'a> {
    pid: u32,
    /// The host and the URL of its etcd.
    store: (&'a Host, &'a str),
    /// Opens the current ipcache. A larger map replaces ours while it fills.
    open: &'a (dyn Fn() -> Result<Lookup> + Sync),
    map_memory_mib: &'a (dyn Fn() -> Result<f64> + Sync),
}

/// Name, unit, goal and figure.
type Figure = (String, &'static str, Goal, f64);

pub(super) fn measure(clusters: &TwoClusters) -> Result<Vec<Row>> {
    let pairs = measure_ours()?.into_iter().zip(measure_cilium(clusters)?);
    Ok(pairs
        .map(|((name, unit, goal, ours), (.., cilium))| {
            Row::new(name, unit, (Some(ours), Some(cilium)), goal)
        })
        .collect())
}

fn measure_ours() -> Result<Vec<Figure>> {
    let store = Store::start(0, PodWiring::Unwired)?;
    store.write(configs())?;
    let agent = Agent::start(&Programs::beside_this()?.agent(), store)?;
    let open = || -> Result<Lookup> {
        let ipcache = PinnedIpcache::open(&agent.store.host.bpf_folder()?)?;
        Ok(Box::new(move |address| {
            Some(ipcache.get(&address.into()).ok()??.identity)
        }))
    };
    let store = (&agent.store.host, agent.store.etcd.endpoint.as_str());
    Reader {
        pid: agent.process.id(),
        store,
        open: &open,
        map_memory_mib: &|| agent.map_memory_mib(),
    }
    .measure()
}

fn measure_cilium(clusters: &TwoClusters) -> Result<Vec<Figure>> {
    let host = clusters.b.control_plane();
    let url = format!(
        "http://{}:2579",
        host.address().context("a node has an address")?
    );
    let member = EtcdMember::new(
        url.clone(),
        "http://127.0.0.1:2580".to_owned(),
        clusters.file("simulated"),
    );
    let mut etcd = member.spawn(host.command(requirement::etcd().context("there is no etcd")?)?)?;
    etcd.wait_until_ready()?;
    with_client(host, &url, async |client| write(client, configs()).await)?;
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
    let pod = kubectl(
        &clusters.b,
        "get pods -n kube-system -l k8s-app=cilium --field-selector=spec.nodeName=b2 --output=name",
    )?;
    try_wait_until("Cilium to read all clusters", TIMEOUT, || {
        let status = kubectl(
            &clusters.b,
            &format!("exec -n kube-system {} -- cilium-dbg status", pod.trim()),
        );
        status.is_ok_and(|status| {
            status.contains(&format!("{0}/{0} remote clusters ready", SIZE.clusters + 1))
        })
    })?;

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
    Reader {
        pid,
        store: (host, &url),
        open: &open,
        map_memory_mib: &map_memory_mib,
    }
    .measure()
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
    fn measure(&self) -> Result<Vec<Figure>> {
        let (numbers, third): (Vec<_>, _) =
            (SIZE.numbers().collect(), Goal::RatioAtMost(1.0 / 3.0));
        let (mut figures, mut seconds, mut done) = (Vec::new(), 0.0, 0);
        for stage in STAGES {
            let meter = ChangeMeter::new(self.pid)?;
            seconds += meter.measure(1, || self.take_in(&numbers[done..stage]))? / 1000.0;
            done = stage;
            let pods = format!("{},000 remote pods", stage * SIZE.endpoints / 1000);
            let (process, maps) = (process_memory_mib(self.pid)?, (self.map_memory_mib)()?);
            figures.extend([
                (
                    format!("memory of agent and maps, {pods}"),
                    "MiB",
                    third,
                    process + maps,
                ),
                (
                    format!("memory of the maps alone, {pods}"),
                    "MiB",
                    Goal::None,
                    maps,
                ),
                (format!("CPU time to take in {pods}"), "s", third, seconds),
                (
                    format!("CPU at rest, {pods}"),
                    "%",
                    Goal::None,
                    usage::cpu_share(self.pid, Duration::from_secs(10))? * 100.0,
                ),
            ]);
        }
        let name = "p99 from a changed record to the ipcache".to_owned();
        figures.push((
            name,
            "ms",
            Goal::RatioAtMost(1.0 / super::NOISE),
            self.p99_ms(&numbers)?,
        ));
        Ok(figures)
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
