//! An agent on a node of a lab, with the records of a large mesh in an etcd beside it.

use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use etcd_client::{Client, Txn, TxnOp};
use landbridge_kvstore_schema::{
    ClusterId, ClusterName, IpIdentityPair, IpOrPrefix, Keyspace, LandbridgeRecord, LocalPod,
    MaxClusters, NamespacedName, NodeReport, NumericIdentity, ObjectName, Origin, RateLimits,
};
use landbridge_lab::{Etcd, Host, Lab, LabName, LabSpec, PodWiring, Process};
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use super::records::{OWN_CLUSTER, OWN_ID, Record, node_record};
use crate::usage::{self, ChangeMeter};

const NODE: &str = "a1";
/// etcd takes 128 operations in a transaction.
const BATCH_LEN: usize = 100;
const TIMEOUT: Duration = Duration::from_mins(10);
/// How long probes are counted.
const PROBE_TIME: Duration = Duration::from_secs(5);

/// An etcd on a node, with the records of this node.
pub(crate) struct Store {
    // Dropped in this order.
    pub(crate) etcd: Etcd,
    pub(crate) host: Host,
    pub(crate) lab: Lab,
}

impl Store {
    /// `pods` is the number of pods on the node.
    pub(crate) fn start(pods: u8, wiring: PodWiring) -> Result<Self> {
        let spec = LabSpec::new(LabName::unique("bench")?)
            .with_clusters(1, 1, pods)
            .with_pods(wiring);
        let lab = Lab::start(spec)?;
        let host = lab.host(NODE)?;
        let store = Self {
            etcd: Etcd::start_on(&host)?,
            host,
            lab,
        };
        let [address, _] = store.host.addresses().context("a node has addresses")?;
        store.write(vec![node_record(
            &own_origin()?,
            NODE,
            address,
            [10, OWN_ID, 1, 0],
        )])?;
        Ok(store)
    }

    /// The agent's socket.
    pub(crate) fn socket(&self) -> Result<PathBuf> {
        Ok(self.host.data_folder()?.join("agent.sock"))
    }

    pub(crate) fn write(&self, records: Vec<Record>) -> Result<()> {
        self.run(async |client| write(client, records).await.map(drop))
    }

    /// Runs `work` on the node, which the store is on.
    fn run<T: Send>(&self, work: impl AsyncFnOnce(&mut Client) -> Result<T> + Send) -> Result<T> {
        with_client(&self.host, &self.etcd.endpoint, work)
    }
}

/// Runs `work` on a host, with a client of the etcd at `url`.
pub(crate) fn with_client<T: Send>(
    host: &Host,
    url: &str,
    work: impl AsyncFnOnce(&mut Client) -> Result<T> + Send,
) -> Result<T> {
    host.inside(|| {
        let runtime: Runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { work(&mut Client::connect([url], None).await?).await })
    })?
}

/// Name and ID of the cluster of the agent.
pub(crate) fn own_origin() -> Result<Origin> {
    let id = ClusterId::new(OWN_ID.into(), MaxClusters::Of255)?;
    Ok(Origin {
        keyspace: Keyspace::state(ClusterName::new(OWN_CLUSTER)?),
        cluster_id: id,
    })
}

pub(crate) async fn write(client: &mut Client, records: Vec<Record>) -> Result<i64> {
    let mut revision = 0;
    for batch in records.chunks(BATCH_LEN) {
        let puts = batch
            .iter()
            .map(|(key, value)| TxnOp::put(key.as_str(), value.clone(), None));
        let written = client
            .txn(Txn::new().and_then(puts.collect::<Vec<_>>()))
            .await?;
        revision = written.header().context("etcd sent no header")?.revision();
    }
    Ok(revision)
}

/// A running agent. It is killed when this is dropped.
pub(crate) struct Agent {
    pub(crate) process: Process,
    pub(crate) store: Store,
}

impl Agent {
    /// Starts the program, and waits until its maps are complete and it is idle.
    pub(crate) fn start(program: &Path, store: Store) -> Result<Self> {
        let data = store.host.data_folder()?;
        let mut command = store.host.command(program)?;
        command.args([
            "--cluster",
            OWN_CLUSTER,
            "--cluster-id",
            &OWN_ID.to_string(),
            "--node",
            NODE,
        ]);
        command.args([
            "--kvstore-endpoint",
            &store.etcd.endpoint,
            "--uplink",
            "eth0",
        ]);
        command
            .arg("--socket")
            .arg(store.socket()?)
            .arg("--state-dir")
            .arg(data.join("agent"));
        command
            .arg("--bpf-dir")
            .arg(store.host.bpf_folder()?)
            .arg("--cgroup")
            .arg(store.host.cgroup());
        // The earlier build has no such flag.
        command.env("LANDBRIDGE_AGENT_HUBBLE_SOCKET", data.join("hubble.sock"));
        let process = store.host.spawn("agent", command)?;
        let agent = Self { process, store };
        agent
            .store
            .run(async |client| agent.wait_for_report(client).await)?;
        usage::wait_until_calm(agent.process.id())?;
        Ok(agent)
    }

    /// Publishes a pod and connects it with the CNI plugin. Returns its address, and how long the plugin took.
    pub(crate) fn add_pod(
        &self,
        number: u8,
        identity: NumericIdentity,
    ) -> Result<(Ipv4Addr, Duration)> {
        let store = &self.store;
        let name = format!("a1p{number}");
        let pod = NamespacedName::new("shop", &name)?;
        let record = LocalPod {
            node: ObjectName::new("a1")?,
            identity: identity.0,
            uid: String::new(),
            host_ports: Vec::new(),
            rate_limits: RateLimits::default(),
            named_ports: Vec::new(),
            labels: [].into(),
        };
        store.write(vec![(LocalPod::key(&pod).to_string(), record.encode())])?;

        let socket = store.socket()?;
        let config = format!(
            r#"{{"cniVersion":"1.1.0","name":"landbridge","type":"landbridge-cni","agentSocket":"{}"}}"#,
            socket.display()
        );
        let own = std::env::current_exe().context("cannot find this program's own file")?;
        let mut command = store.host.command(own.with_file_name("landbridge-cni"))?;
        command
            .env("CNI_COMMAND", "ADD")
            .env("CNI_CONTAINERID", &name)
            .env("CNI_IFNAME", "eth0");
        command
            .env("CNI_NETNS", store.lab.host(&name)?.namespace_path())
            .env("CNI_PATH", "/");
        command.env(
            "CNI_ARGS",
            format!("IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name}"),
        );

        let start = Instant::now();
        let mut plugin = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("landbridge-cni")?;
        plugin
            .stdin
            .take()
            .context("standard input is piped")?
            .write_all(config.as_bytes())?;
        let output = plugin.wait_with_output()?;
        let time = start.elapsed();

        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(
            output.status.success(),
            "landbridge-cni cannot connect {name}: {text}"
        );
        let result: Value = serde_json::from_str(&text)?;
        let address = result["ips"][0]["address"]
            .as_str()
            .and_then(|address| address.split_once('/'));
        let address: Ipv4Addr = address.context("the pod has no address")?.0.parse()?;

        let pair = IpIdentityPair {
            ip: IpOrPrefix::address(address.into()),
            host_ip: store.host.address(),
            identity,
            encryption_key: 0,
            metadata: String::new(),
            namespace: "shop".to_owned(),
            pod_name: name,
            service_account: String::new(),
            named_ports: Vec::new(),
            pod_labels: [].into(),
            is_in_pod_cidr: false,
        };
        store.write(vec![(
            own_origin()?.keyspace.key(&pair.record_name()),
            pair.encode(),
        )])?;
        Ok((address, time))
    }

    /// Returns the number of entries in a BPF map, according to the node's last report.
    pub(crate) fn map_entries(&self, name: &str) -> Result<u32> {
        let report = self.store.run(read_report)?;
        let maps = report.context("the agent has no report")?.datapath.maps;
        let map = maps.iter().find(|map| map.name == name);
        Ok(map
            .with_context(|| format!("the report lacks the map {name}"))?
            .entries)
    }

    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        usage::cpu_seconds(self.process.id())
    }

    pub(crate) fn map_memory_mib(&self) -> Result<f64> {
        usage::map_memory_mib(&self.store.host)
    }

    /// Returns the memory of the process without its BPF maps.
    pub(super) fn memory_mib(&self) -> Result<f64> {
        usage::anonymous_memory_mib(self.process.id())
    }

    /// Measures the CPU time that the agent needs without changes.
    pub(super) fn meter(&self) -> Result<ChangeMeter> {
        ChangeMeter::new(self.process.id())
    }

    /// Returns the CPU time for one of the `changes`, in milliseconds. A slow agent needs a longer `pause` between
    /// two changes, because it would handle several together.
    pub(super) fn measure_changes(
        &self,
        meter: &ChangeMeter,
        (changes, pause): (usize, Duration),
        record: impl Fn(usize) -> Result<Record>,
    ) -> Result<f64> {
        let records: Vec<Record> = (0..changes).map(record).collect::<Result<_>>()?;
        meter.measure(changes, || {
            self.store.run(async |client| {
                for record in records {
                    write(client, vec![record]).await?;
                    tokio::time::sleep(pause).await;
                }
                Ok(())
            })
        })
    }

    /// Returns the echo requests per second that the node sends, as its kernel counts them.
    pub(super) fn measure_probes(&self) -> Result<f64> {
        let sent = || -> Result<f64> {
            let counters =
                std::fs::read_to_string(format!("/proc/{}/net/snmp", self.process.id()))?;
            // A line of names, then one of values.
            let mut lines = counters
                .lines()
                .filter(|line| line.starts_with("IcmpMsg:"))
                .map(str::split_whitespace);
            let (names, values) = lines
                .next()
                .zip(lines.next())
                .context("the node has sent no ICMP")?;
            let (_, value) = names
                .zip(values)
                .find(|(name, _)| *name == "OutType8")
                .context("no probes")?;
            Ok(value.parse()?)
        };
        // Until the nodes count as lost.
        sleep(PROBE_TIME);
        let (before, start) = (sent()?, Instant::now());
        sleep(PROBE_TIME);
        Ok((sent()? - before) / start.elapsed().as_secs_f64())
    }

    /// Waits until the agent has written its maps for the first time.
    async fn wait_for_report(&self, client: &mut Client) -> Result<()> {
        let end = Instant::now() + TIMEOUT;
        while Instant::now() < end {
            let report = read_report(client).await?;
            if report.is_some_and(|report| report.datapath.applied_revision > 0) {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        bail!("the agent does not report:\n{}", self.process.log())
    }
}

async fn read_report(client: &mut Client) -> Result<Option<NodeReport>> {
    let key = NodeReport::key(&ObjectName::new(NODE)?).to_string();
    let response = client.get(key.as_str(), None).await?;

    let Some(record) = response.kvs().first() else {
        return Ok(None);
    };
    Ok(Some(NodeReport::decode(&key, record.value())?))
}
