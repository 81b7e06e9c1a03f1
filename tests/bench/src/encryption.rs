//! Compares WireGuard in user space with wireguard-go below a VXLAN device, and a mesh with encryption with one without.

mod forwarding;

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use landbridge_demo::Mesh;
use landbridge_lab::{
    Flags, Host, Impairment, Lab, LabName, LabSpec, PodWiring, Process, Programs, WAIT_TIMEOUT,
    try_wait_until,
};

use crate::datapath::load::{self, Mode};
use crate::datapath::median;
use crate::report::{Goal, Report, Row, write_section};

pub(crate) const PORT: u16 = 9000;
/// Length of one measurement of a plain path.
const BURST: Duration = Duration::from_millis(100);
/// `USER_HZ`, the unit of `/proc/stat`.
const TICKS_PER_SECOND: f64 = 100.0;

/// Compare the cost of encryption with that of wireguard-go
///
/// It needs Debian's packages wireguard-go and wireguard-tools. CPU time is that of the whole machine, with client and server.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Use a small size, to check that the benchmark works
    #[arg(long, conflicts_with = "write")]
    quick: bool,
    /// Update the table in tests/bench/RESULTS.md
    #[arg(long)]
    write: bool,
    /// Measure only border nodes and detours
    #[arg(long, conflicts_with = "write")]
    only_forwarding: bool,
}

impl Args {
    pub(crate) fn measure(&self) -> Result<Report> {
        let (rounds, time) = if self.quick {
            (1, Duration::from_secs(1))
        } else {
            (7, Duration::from_secs(3))
        };
        let goal = |goal| if self.quick { Goal::None } else { goal };

        let mut rows = Vec::new();
        if !self.only_forwarding {
            rows.extend(direct_rows(rounds, time)?);
        }
        rows.extend(forwarding::rows(rounds, time)?);

        let rows = rows.into_iter().map(|(metric, unit, figures, wanted)| {
            Row::new(
                metric.to_owned(),
                unit,
                figures.map(|all| Some(median(all))).into(),
                goal(wanted),
            )
        });
        let (peer, command) = (
            "see each row".to_owned(),
            "cargo xtask bench encryption".to_owned(),
        );
        let report = Report {
            bench: "encryption",
            peer,
            command,
            rows: rows.collect(),
        };
        if self.write {
            write_section(report.bench, &report)?;
        }
        Ok(report)
    }
}

/// Ours, and those of the peer.
type Figures = [Vec<f64>; 2];

/// The name, unit, figures and goal of a row.
type Measurement = (&'static str, &'static str, Figures, Goal);

/// Measures clusters whose nodes reach each other directly.
fn direct_rows(rounds: usize, time: Duration) -> Result<[Measurement; 5]> {
    let first = Sample::start()?;
    let [cost, leave] = encrypted_path(&first, rounds, time)?;
    let samples = [first, Sample::start()?];
    let [noise, exchanges, bulk] = plain_path(&samples, rounds * 10)?;

    Ok([
        (
            "CPU, pod to pod, vs wireguard-go",
            "s/GB",
            cost,
            Goal::RatioAtMost(1.0),
        ),
        (
            "leave a dead cluster, vs no encryption",
            "ms",
            leave,
            Goal::RatioAtMost(1.1),
        ),
        (
            "round trips on a plain path, vs no encryption",
            "1/s",
            exchanges,
            Goal::RatioAtLeast(0.95),
        ),
        (
            "throughput on a plain path, vs no encryption",
            "Gbit/s",
            bulk,
            Goal::RatioAtLeast(0.95),
        ),
        (
            "noise: round trips in two meshes without encryption",
            "1/s",
            noise,
            Goal::None,
        ),
    ])
}

/// A mesh with a client, a server in its own cluster, and one in the other.
struct Sample {
    client: Host,
    near: SocketAddr,
    far: SocketAddr,
    _servers: [Process; 2],
    mesh: Mesh,
}

impl Sample {
    fn start() -> Result<Self> {
        let flags = [Flags {
            agents: &["--wireguard=user-space"],
            apiservers: &[],
        }; 2];
        let mut spec = LabSpec::new(LabName::unique("encryption")?)
            .with_clusters(2, 2, 4)
            .with_pods(PodWiring::Unwired);
        let demo = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/demo");
        spec.clusters[0].nodes = 3;
        let mesh = Mesh::start_with(
            spec,
            Programs::beside_this()?,
            flags,
            |_, _| Ok(demo.into()),
        )?;
        let (client, pods) = (
            mesh.a.pod("client-a1")?.host().clone(),
            [mesh.a.pod("web-a2")?, mesh.b.pod("web-b2")?],
        );
        let servers = [serve(pods[0].host())?, serve(pods[1].host())?];
        let [near, far] = pods.map(|pod| SocketAddr::new(pod.address(), PORT));
        Ok(Self {
            client,
            near,
            far,
            _servers: servers,
            mesh,
        })
    }

    fn set_encryption(&self, is_on: bool) -> Result<()> {
        let value = if is_on { "on" } else { "off" };
        let output = self
            .mesh
            .clusterctl(&["connect", "a", "b", "--encryption", value])?
            .output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    fn plain_rate(&self, mode: Mode) -> Result<f64> {
        Ok(load::client(&self.client, mode, self.near, BURST)?.rate)
    }
}

/// Returns the CPU time per GB, and the time to leave a dead cluster.
fn encrypted_path(ours: &Sample, rounds: usize, time: Duration) -> Result<[Figures; 2]> {
    let (peer, [mut cost, mut leave]) = (WireGuardGo::start()?, <[Figures; 2]>::default());
    for _ in 0..rounds {
        ours.set_encryption(false)?;
        cost[1].push(cpu_per_gb(&peer.client, peer.server, time)?);
        leave[1].push(time_to_leave(&ours.mesh)?);
        ours.set_encryption(true)?;
        cost[0].push(cpu_per_gb(&ours.client, ours.far, time)?);
        leave[0].push(time_to_leave(&ours.mesh)?);
    }
    Ok([cost, leave])
}

/// Returns the round trips of both meshes without encryption, then round trips and throughput with and without it.
///
/// The speed of a shared machine changes within seconds, so the meshes take turns in short bursts. Each is once the encrypted one.
fn plain_path(meshes: &[Sample; 2], bursts: usize) -> Result<[Figures; 3]> {
    let [mut noise, mut exchanges, mut bulk] = <[Figures; 3]>::default();
    let measure = |pair: [&Sample; 2], mode, factor: f64, figures: &mut Figures| {
        for side in [0, 1].repeat(bursts) {
            figures[side].push(pair[side].plain_rate(mode)? * factor);
        }
        anyhow::Ok(())
    };
    meshes
        .iter()
        .try_for_each(|mesh| mesh.set_encryption(false))?;
    measure(meshes.each_ref(), Mode::Exchange, 1.0, &mut noise)?;
    for pair in [[&meshes[0], &meshes[1]], [&meshes[1], &meshes[0]]] {
        pair[0].set_encryption(true)?;
        pair[1].set_encryption(false)?;
        measure(pair, Mode::Exchange, 1.0, &mut exchanges)?;
        measure(pair, Mode::Bulk, 8e-9, &mut bulk)?;
    }
    Ok([noise, exchanges, bulk])
}

/// Starts the server of the load at [`PORT`].
pub(crate) fn serve(host: &Host) -> Result<Process> {
    let mut server = host.command(std::env::current_exe()?)?;
    server.args(["load", "server", &format!("0.0.0.0:{PORT}")]);
    Ok(host.spawn("echo", server)?)
}

fn cpu_per_gb(client: &Host, server: SocketAddr, time: Duration) -> Result<f64> {
    let before = machine_seconds()?;
    let gigabytes = send_bulk(client, server, time)?;
    Ok((machine_seconds()? - before) / gigabytes)
}

/// Sends as much as possible for `time`. Returns the gigabytes that were sent.
fn send_bulk(client: &Host, server: SocketAddr, time: Duration) -> Result<f64> {
    let rate = load::client(client, Mode::Bulk, server, time)?.rate;
    Ok(rate * time.as_secs_f64() / 1e9)
}

/// Returns the CPU time that the whole machine has used.
fn machine_seconds() -> Result<f64> {
    const IDLE_AND_IOWAIT: [usize; 2] = [3, 4];

    let text = fs::read_to_string("/proc/stat")?;
    let columns = text.split_whitespace().skip(1).take(7).enumerate();

    let mut ticks = 0.0;
    for (_, column) in columns.filter(|(index, _)| !IDLE_AND_IOWAIT.contains(index)) {
        ticks += column.parse::<f64>()?;
    }
    Ok(ticks / TICKS_PER_SECOND)
}

/// Cuts cluster b off. Returns the milliseconds until node a1 avoids both of its nodes.
fn time_to_leave(mesh: &Mesh) -> Result<f64> {
    let (link, log) = (
        mesh.lab.link("b")?,
        mesh.lab.data().join("log/a1-agent.log"),
    );
    let count = |text| fs::read_to_string(&log).map_or(0, |log| log.matches(text).count());
    let (before, start) = (count("does not reply to probes"), Instant::now());
    link.set_both(Impairment::CUT)?;
    try_wait_until("cluster b to be avoided", WAIT_TIMEOUT, || {
        count("does not reply to probes") >= before + 2
    })?;
    let time = start.elapsed();
    let is_healthy = || {
        mesh.clusterctl(&["status"])
            .is_ok_and(|mut status| status.output().is_ok_and(|output| output.status.success()))
    };
    // Otherwise the reports of the outage could arrive during the next switch, and make it turn back.
    try_wait_until("the status to show the outage", WAIT_TIMEOUT, || {
        !is_healthy()
    })?;
    link.set_both(Impairment::NONE)?;
    try_wait_until("the mesh to recover", WAIT_TIMEOUT, is_healthy)?;
    Ok(time.as_secs_f64() * 1000.0)
}

/// Two nodes without Landbridge, with the same router between them.
struct WireGuardGo {
    client: Host,
    server: SocketAddr,
    _processes: Vec<Process>,
    _lab: Lab,
}

impl WireGuardGo {
    fn start() -> Result<Self> {
        let lab = Lab::start(LabSpec::new(LabName::unique("wggo")?).with_clusters(2, 1, 1))?;
        let (nodes, mut processes) = ([lab.host("a1")?, lab.host("b1")?], Vec::new());
        let shell = |host: &Host, script: String| {
            let output = host.run(
                "sh",
                ["-ec", &format!("cd {}; {script}", lab.data().display())],
            )?;
            ensure!(
                output.status.success(),
                "{script}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
            Ok(())
        };
        shell(
            &nodes[0],
            "umask 077; wg genkey >1.key; wg genkey >2.key".to_owned(),
        )
        .context("install wireguard-tools")?;
        for (node, (own, other)) in nodes.iter().zip([(1, 2), (2, 1)]) {
            // All network namespaces share the folder of its sockets.
            let name = format!("wg{}-{own}", std::process::id());
            // Debian 12 has another name for it.
            let mut daemon = node.command("sh")?;
            daemon.args([
                "-c",
                &format!("exec $(command -v wireguard-go wireguard | head -1) --foreground {name}"),
            ]);
            processes.push(node.spawn("wireguard-go", daemon)?);
            try_wait_until(
                "wireguard-go to start; is it installed?",
                WAIT_TIMEOUT,
                || shell(node, format!("wg show {name}")).is_ok(),
            )?;
            shell(
                node,
                format!(
                    "wg set {name} private-key {own}.key listen-port 51820 peer $(wg pubkey <{other}.key) \
                     endpoint 172.30.{other}.1:51820 allowed-ips 192.168.0.{other}
                 ip address add 192.168.0.{own}/24 dev {name}; ip link set {name} up mtu 1420
                 ip link add vx mtu 1370 type vxlan id 1 remote 192.168.0.{other} dstport 8472
                 ip address add 192.168.1.{own}/24 dev vx; ip link set vx up"
                ),
            )?;
        }
        processes.push(serve(&nodes[1])?);
        let [client, _] = nodes;
        Ok(Self {
            client,
            server: ([192, 168, 1, 2], PORT).into(),
            _processes: processes,
            _lab: lab,
        })
    }
}
