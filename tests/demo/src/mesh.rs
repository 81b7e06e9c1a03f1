//! Two clusters that run Landbridge, operated with `clusterctl`. For the demo and for end-to-end tests.
//!
//! ```text
//! Mesh            both clusters: connect, status, requests between pods
//! └─ Deployment   one cluster: apiserver, agents, pods          (landbridge_lab)
//!    └─ Lab       the machines: network namespaces and links    (landbridge_lab)
//! ```
//!
//! Each cluster has the pods of its manifests. Cluster `a` has three nodes and three apiservers, cluster `b` two nodes
//! and one apiserver.

use std::ffi::OsString;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use landbridge_kvstore_schema::Translation;
use landbridge_lab::{
    Condition, Deployment, Flags, Host, Lab, LabName, LabSpec, PodWiring, Process, Programs,
    WAIT_TIMEOUT, try_wait_until,
};
use serde_json::{Value, json};

use crate::manifests;
use crate::map::Map;
use crate::requests::Requests;

/// The port of the demo's web servers.
pub const WEB_PORT: u16 = 8080;
/// Room for pods on each node.
pub(crate) const PODS_PER_NODE: u8 = 4;
/// How long nodes may take to reach each other after their start.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Clusters `a` and `b` of the demo, in a lab of their own.
pub struct Mesh {
    // Fields are dropped in this order: programs end before their lab is removed.
    pub a: Deployment,
    pub b: Deployment,
    pub lab: Lab,
    programs: Programs,
    /// Names both clusters for `clusterctl`.
    config: PathBuf,
}

impl Mesh {
    /// Starts both clusters. They are not connected yet.
    ///
    /// `manifests` is a folder with the manifests of both clusters, in `a` and `b`. The default is
    /// `deploy/demo`.
    ///
    /// # Errors
    /// If a program is missing, or does not start; with the end of its log.
    pub fn start(name: LabName, manifests: Option<&Path>) -> anyhow::Result<Self> {
        Self::start_build(
            name,
            manifests,
            Programs::beside_this()?,
            Default::default(),
            |_| {},
        )
    }

    /// [`Mesh::start`] with the programs of any build, and flags for each cluster. `prepare` runs before them.
    ///
    /// # Errors
    /// As [`Mesh::start`].
    pub fn start_build(
        name: LabName,
        manifests: Option<&Path>,
        programs: Programs,
        flags: [Flags<'_>; 2],
        prepare: impl FnOnce(&Lab),
    ) -> anyhow::Result<Self> {
        Self::start_with(lab_spec(name), programs, flags, |lab, folder| {
            prepare(lab);
            manifests.map_or_else(
                || manifests::unpack(folder),
                |manifests| Ok(manifests.to_owned()),
            )
        })
    }

    /// Like [`Mesh::start`], but both clusters have the same ID, pod CIDRs and node IPs. Each node
    /// is behind one-to-one NAT.
    ///
    /// # Errors
    /// As [`Mesh::start`].
    pub fn start_with_equal_addresses(
        name: LabName,
        programs: Programs,
        flags: [Flags<'_>; 2],
    ) -> anyhow::Result<Self> {
        Self::start_with_addresses(name, programs, flags, LabSpec::with_equal_addresses)
    }

    /// Like [`Mesh::start`], but `change` chooses the addresses of the clusters.
    ///
    /// # Errors
    /// As [`Mesh::start`].
    pub fn start_with_addresses(
        name: LabName,
        programs: Programs,
        flags: [Flags<'_>; 2],
        change: impl FnOnce(LabSpec) -> LabSpec,
    ) -> anyhow::Result<Self> {
        let spec = change(lab_spec(name));
        Self::start_with(spec, programs, flags, manifests::unpack_with_nodes_of_lab)
    }

    /// Starts both clusters in a lab. `unpack` returns the folder with their manifests, and may write them to a new folder.
    ///
    /// # Errors
    /// As [`Mesh::start`].
    pub fn start_with(
        spec: LabSpec,
        programs: Programs,
        flags: [Flags<'_>; 2],
        unpack: impl FnOnce(&Lab, &Path) -> anyhow::Result<PathBuf>,
    ) -> anyhow::Result<Self> {
        let lab = Lab::start(spec)?;
        let manifests = unpack(&lab, &lab.data().join("deploy"))?;
        let (a, b) = std::thread::scope(|scope| {
            let a = scope.spawn(|| {
                Deployment::start_with(&lab, "a", &programs, &manifests.join("a"), flags[0])
            });
            let b = Deployment::start_with(&lab, "b", &programs, &manifests.join("b"), flags[1]);
            (a.join(), b)
        });
        let (a, b) = (a.map_err(|_| anyhow!("starting cluster a panicked"))??, b?);

        let config = config_in(lab.data());
        write_config(&config, [&a, &b])?;
        Ok(Self {
            a,
            b,
            lab,
            programs,
            config,
        })
    }

    /// Lets both clusters run until their lab is removed by name.
    pub(crate) fn keep(
        self,
        relay_command: Vec<OsString>,
        keeper: Option<u32>,
    ) -> anyhow::Result<()> {
        self.lab.keep(relay_command, keeper)?;
        self.a.leave_running();
        self.b.leave_running();
        Ok(())
    }

    /// Waits until the status of both clusters has all pods and no problems.
    pub(crate) fn wait_until_healthy(&self) -> anyhow::Result<()> {
        // Agents have just started, and probe each other only every few hundred milliseconds.
        let is_healthy = |cluster: &Deployment| {
            let status = self
                .status(cluster.cluster())
                .map_err(|error| format!("{error:#}"))?;
            let nodes = status["nodes"].as_array().into_iter().flatten();
            let pods: u64 = nodes.filter_map(|node| node["endpoints"].as_u64()).sum();
            match &status["problems"] {
                problems if *problems != json!([]) => Err(problems.to_string()),
                _ if pods < cluster.pods().len() as u64 => Err(format!("{pods} pods are reported")),
                _ => Ok(()),
            }
        };
        Ok(try_wait_until(
            "both clusters to be healthy",
            START_TIMEOUT,
            || [&self.a, &self.b].into_iter().try_for_each(is_healthy),
        )?)
    }

    /// Starts both clusters and connects them.
    ///
    /// # Errors
    /// As [`Mesh::start`], or if `clusterctl connect` fails; with its output and the ends of all logs.
    pub fn start_connected(name: LabName) -> anyhow::Result<Self> {
        Self::start_connected_with(name, Programs::beside_this()?, "on")
    }

    /// [`Mesh::start_connected`] with the programs of another build, and a value for `--encryption`.
    ///
    /// # Errors
    /// As [`Mesh::start_connected`].
    pub fn start_connected_with(
        name: LabName,
        programs: Programs,
        encryption: &str,
    ) -> anyhow::Result<Self> {
        let mesh = Self::start_build(name, None, programs, Default::default(), |_| {})?;
        let output = mesh
            .clusterctl(&["connect", "a", "b", "--encryption", encryption])?
            .output()?;
        let text = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        ensure!(
            output.status.success(),
            "{}\n{}",
            text.concat(),
            mesh.log_tails()
        );
        Ok(mesh)
    }

    /// `clusterctl` with these arguments, to be run on a node. It knows both clusters by name.
    ///
    /// # Errors
    /// If the node is gone.
    pub fn clusterctl(&self, args: &[&str]) -> anyhow::Result<Command> {
        // On a node, so that it ends with the lab. In its own process group, so that Ctrl-C does not reach it
        // first.
        let mut command = self.lab.host("a1")?.command(self.programs.clusterctl())?;
        command
            .process_group(0)
            .args(args)
            .arg("--config")
            .arg(&self.config);
        command.env("CLUSTERCTL_NO_PAGER", "1");
        Ok(command)
    }

    /// Starts the map of both clusters. It runs on this machine and not on a node, so that browsers reach it.
    ///
    /// # Errors
    /// As [`Map::open`].
    pub fn open_map(&self) -> anyhow::Result<Map> {
        // It ends with this process, also after a signal.
        let mut clusterctl = Command::new("setpriv");
        clusterctl
            .args(["--pdeathsig", "KILL"])
            .arg(self.programs.clusterctl());
        clusterctl.env("CLUSTERCTL_CONFIG", &self.config);
        Map::open(clusterctl)
    }

    /// The state of a cluster: its element of `clusters` in the output of `clusterctl status -o json`.
    ///
    /// A store without a leader gives no status, and on a busy machine an election can happen at any time. So the question is repeated.
    ///
    /// # Errors
    /// If the cluster does not respond within [`WAIT_TIMEOUT`].
    pub fn status(&self, cluster: &str) -> anyhow::Result<Value> {
        let ask = || {
            self.ask_status(cluster)
                .map_err(|error| format!("{error:#}"))
        };

        Ok(try_wait_until("a status", WAIT_TIMEOUT, ask)?)
    }

    fn ask_status(&self, cluster: &str) -> anyhow::Result<Value> {
        let output = self
            .clusterctl(&["status", cluster, "-o", "json", "--timeout", "15s"])?
            .output()?;
        let report: Value = serde_json::from_slice(&output.stdout)
            .with_context(|| format!("no status: {}", String::from_utf8_lossy(&output.stderr)))?;
        let status = report["clusters"].get(0).cloned();
        status.with_context(|| {
            format!(
                "cluster {cluster} does not respond: {}",
                report["unreachable"]
            )
        })
    }

    /// Returns the address at which the pods of `cluster` reach the address `real` of its peer.
    ///
    /// # Errors
    /// As [`Mesh::status`].
    pub fn alias_in(&self, cluster: &str, real: IpAddr) -> anyhow::Result<IpAddr> {
        alias_in(&self.status(cluster)?["peers"][0], real)
    }

    /// The addresses and port of the service `shop/web` in a cluster, IPv4 first.
    ///
    /// # Errors
    /// If the service has no such addresses.
    pub fn web_service(&self, cluster: &str) -> anyhow::Result<[SocketAddr; 2]> {
        let status = self.status(cluster)?;
        let services = status["services"].as_array().context("no services")?;
        let is_web = |service: &&Value| service["namespace"] == "shop" && service["name"] == "web";
        let web = services
            .iter()
            .find(is_web)
            .context("no service shop/web")?;
        let port = web["ports"][0]["port"]
            .as_u64()
            .context("service shop/web has no port")?
            .try_into()?;
        let addresses = web["clusterAddresses"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str);
        let addresses: Vec<SocketAddr> = addresses
            .map(|address| Ok(SocketAddr::new(address.parse()?, port)))
            .collect::<anyhow::Result<_>>()?;
        match addresses[..] {
            [ipv4, ipv6] if ipv4.is_ipv4() && ipv6.is_ipv6() => Ok([ipv4, ipv6]),
            _ => bail!(
                "service shop/web should have an IPv4 and an IPv6 address, but has {addresses:?}"
            ),
        }
    }

    /// The number of packets that a cluster's nodes dropped for a reason, which is one of Cilium's numbers.
    ///
    /// # Errors
    /// As [`Mesh::status`].
    pub fn dropped_packets(&self, cluster: &str, reason: u64) -> anyhow::Result<u64> {
        let status = self.status(cluster)?;
        let nodes = status["nodes"].as_array().into_iter().flatten();
        let drops = nodes.flat_map(|node| node["drops"].as_array().into_iter().flatten());
        Ok(drops
            .filter(|drop| drop["reason"] == reason)
            .filter_map(|drop| drop["packets"].as_u64())
            .sum())
    }

    /// Sends `count` requests from a host to `target`, and waits for all results.
    ///
    /// # Errors
    /// If the client cannot be run. A request that fails is a result.
    pub fn send_requests(
        &self,
        from: &Host,
        target: SocketAddr,
        count: u32,
    ) -> anyhow::Result<Requests> {
        run_client(from.command(self.programs.clusterctl())?, target, count)
    }

    /// [`Mesh::send_requests`], but hidden from the programs that translate addresses in `connect()`.
    ///
    /// Those are attached to the node's cgroup. The client runs outside of it, and only in the pod's network
    /// namespace, like the guest of a virtual machine.
    ///
    /// # Errors
    /// As [`Mesh::send_requests`].
    pub fn send_requests_outside_cgroup(
        &self,
        from: &Host,
        target: SocketAddr,
        count: u32,
    ) -> anyhow::Result<Requests> {
        from.inside(|| run_client(Command::new(self.programs.clusterctl()), target, count))?
    }

    /// Sends requests from a host to `target` at a steady rate until the load is dropped.
    ///
    /// # Errors
    /// If the client cannot be started.
    pub fn start_load(&self, from: &Host, target: SocketAddr) -> anyhow::Result<Load> {
        self.start_load_at(from, target, 50)
    }

    /// [`Mesh::start_load`] with this many requests a second.
    ///
    /// # Errors
    /// If the client cannot be started.
    pub fn start_load_at(
        &self,
        from: &Host,
        target: SocketAddr,
        rate: u16,
    ) -> anyhow::Result<Load> {
        let mut command = from.command(self.programs.clusterctl())?;
        let interval = humantime::format_duration(Duration::from_secs(1) / u32::from(rate.max(1)));
        command.args([
            "demo",
            "load",
            &target.to_string(),
            "--interval",
            &interval.to_string(),
        ]);
        Load::start(from, command)
    }

    /// The last lines of every program's log.
    pub fn log_tails(&self) -> String {
        format!("{}\n{}", self.a.log_tails(), self.b.log_tails())
    }

    /// Ends all programs and removes the lab. Unlike a drop, reports what could not be removed.
    ///
    /// # Errors
    /// The first thing that could not be removed.
    pub fn remove(self) -> anyhow::Result<()> {
        drop((self.a, self.b));
        Ok(self.lab.remove()?)
    }
}

fn lab_spec(name: LabName) -> LabSpec {
    let mut spec = LabSpec::new(name)
        .with_clusters(2, 2, PODS_PER_NODE)
        .with_pods(PodWiring::Unwired);
    // Its apiserver has three replicas.
    spec.clusters[0].nodes = 3;
    spec
}

/// Returns the alias for an address of a peer, or the address itself if it has none. `peer` is an
/// element of `peers` in a cluster's status.
pub(crate) fn alias_in(peer: &Value, real: IpAddr) -> anyhow::Result<IpAddr> {
    let aliases = peer["aliases"].as_array().cloned().unwrap_or_default();
    let translation: Translation = serde_json::from_value(json!({"aliases": aliases}))?;
    Ok(translation.to_local(real))
}

/// A client that sends requests at a steady rate. It ends when this is dropped.
pub struct Load {
    process: Process,
}

impl Load {
    /// Starts a command that runs `clusterctl demo load`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(host: &Host, command: Command) -> anyhow::Result<Self> {
        // The results are in the log, and programs of one name share their log.
        static STARTED: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "load-{}-{}",
            std::process::id(),
            STARTED.fetch_add(1, Relaxed)
        );
        Ok(Self {
            process: host.spawn(&name, command)?,
        })
    }

    /// All requests until now that have a result, and none that was sent after one without.
    ///
    /// # Errors
    /// If the client printed something else.
    pub fn requests(&self) -> anyhow::Result<Requests> {
        Requests::parse(&self.process.log())
    }

    /// Waits until the requests fulfil a condition, and returns its value.
    ///
    /// # Errors
    /// If the condition does not hold within `timeout`. `what` names it in the message.
    pub fn wait_until<C: Condition>(
        &self,
        what: &str,
        timeout: Duration,
        condition: impl Fn(&Requests) -> C,
    ) -> anyhow::Result<C::Value> {
        let outcome = try_wait_until(what, timeout, || match self.requests() {
            Ok(requests) => condition(&requests).check().ok().map(Ok),
            Err(error) => Some(Err(error)),
        });
        outcome.with_context(|| format!("{}", self.requests().unwrap_or_default()))?
    }

    /// Starts the client again after it was killed with its node. Earlier requests stay in the list.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        Ok(self.process.restart()?)
    }
}

/// Runs `clusterctl demo load` until it ends. `clusterctl` is the program on the host of the client.
pub(crate) fn run_client(
    mut clusterctl: Command,
    target: SocketAddr,
    count: u32,
) -> anyhow::Result<Requests> {
    clusterctl.args([
        "demo",
        "load",
        &target.to_string(),
        "--interval",
        "5ms",
        "--count",
        &count.to_string(),
    ]);
    Requests::of(clusterctl)
}

/// The file that names both clusters for `clusterctl`, in the data folder of their lab.
pub(crate) fn config_in(data: &Path) -> PathBuf {
    data.join("clusterctl.yaml")
}

pub(crate) fn write_config<'a>(
    path: &Path,
    clusters: impl IntoIterator<Item = &'a Deployment>,
) -> anyhow::Result<()> {
    let context = |cluster: &Deployment| {
        let admin = format!("unix://{}", cluster.admin_socket().display());
        json!({ "name": cluster.cluster(), "admin": admin })
    };
    // JSON is YAML.
    let config = json!({ "clusters": clusters.into_iter().map(context).collect::<Vec<_>>() });
    fs::write(path, config.to_string()).with_context(|| format!("cannot write {}", path.display()))
}
