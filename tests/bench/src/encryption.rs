//! Compares WireGuard in user space with wireguard-go below a VXLAN device, and a mesh with encryption with one without.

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
use crate::report::{Goal, Report, Row, write_section};

const PORT: u16 = 9000;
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
}

impl Args {
    pub(crate) fn measure(&self) -> Result<Report> {
        let (rounds, time) =
            if self.quick { (1, Duration::from_secs(1)) } else { (7, Duration::from_secs(3)) };
        let mesh = start_mesh()?;
        let (client, near, far) =
            (mesh.a.pod("client-a1")?.host(), mesh.a.pod("web-a2")?, mesh.b.pod("web-b2")?);
        let _servers = [serve(near.host())?, serve(far.host())?];
        let [near, far] = [near, far].map(|pod| SocketAddr::new(pod.address(), PORT));
        let peer = WireGuardGo::start()?;
        let mut samples: [[Vec<f64>; 2]; 4] = Default::default();
        for _ in 0..rounds {
            for (side, encryption) in [(1, "off"), (0, "on")] {
                let output = mesh.clusterctl(&["connect", "a", "b", "--encryption", encryption])?.output()?;
                ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
                let cost = if side == 0 {
                    cpu_per_gb(client, far, time)
                } else {
                    cpu_per_gb(&peer.client, peer.server, time)
                };
                let rate = |mode| load::client(client, mode, near, time / 2).map(|result| result.rate);
                let figures = [cost?, time_to_leave(&mesh)?, rate(Mode::Exchange)?, rate(Mode::Bulk)? * 8e-9];
                samples.iter_mut().zip(figures).for_each(|(all, figure)| all[side].push(figure));
            }
        }
        let rows = [
            ("CPU, pod to pod, vs wireguard-go", "s/GB", Goal::RatioAtMost(1.0)),
            ("leave a dead cluster, vs no encryption", "ms", Goal::RatioAtMost(1.1)),
            ("round trips on a plain path, vs no encryption", "1/s", Goal::RatioAtLeast(0.95)),
            ("bulk on a plain path, vs no encryption", "Gbit/s", Goal::RatioAtLeast(0.95)),
        ];
        let rows = rows.into_iter().zip(samples).map(|((metric, unit, goal), samples)| {
            let [ours, peer] =
                samples.map(|mut all| Some(*all.select_nth_unstable_by(rounds / 2, f64::total_cmp).1));
            Row::new(metric.to_owned(), unit, (ours, peer), if self.quick { Goal::None } else { goal })
        });
        let (peer, command) = ("see each row".to_owned(), "cargo xtask bench encryption".to_owned());
        let report = Report { bench: "encryption", peer, command, rows: rows.collect() };
        if self.write {
            write_section(report.bench, &report)?;
        }
        Ok(report)
    }
}

fn start_mesh() -> Result<Mesh> {
    let flags = [Flags { agents: &["--wireguard=user-space"], apiservers: &[] }; 2];
    let mut spec =
        LabSpec::new(LabName::unique("encryption")?).with_clusters(2, 2, 4).with_pods(PodWiring::Unwired);
    spec.clusters[0].nodes = 3;
    let demo = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/demo");
    Mesh::start_with(spec, Programs::beside_this()?, flags, |_, _| Ok(demo.into()))
}

fn serve(host: &Host) -> Result<Process> {
    let mut server = host.command(std::env::current_exe()?)?;
    server.args(["load", "server", &format!("0.0.0.0:{PORT}")]);
    Ok(host.spawn("echo", server)?)
}

fn cpu_per_gb(client: &Host, server: SocketAddr, time: Duration) -> Result<f64> {
    let busy = || {
        let text = fs::read_to_string("/proc/stat")?;
        // Without idle, iowait and steal.
        let ticks =
            text.split_whitespace().skip(1).take(7).enumerate().filter(|(at, _)| ![3, 4].contains(at));
        anyhow::Ok(ticks.map(|(_, ticks)| ticks.parse::<f64>()).sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
    };
    let before = busy()?;
    let rate = load::client(client, Mode::Bulk, server, time)?.rate;
    Ok((busy()? - before) / (rate * time.as_secs_f64() / 1e9))
}

/// Cuts cluster b off. Returns the milliseconds until node a1 avoids both of its nodes.
fn time_to_leave(mesh: &Mesh) -> Result<f64> {
    let (link, log) = (mesh.lab.link("b")?, mesh.lab.data().join("log/a1-agent.log"));
    let count = |text| fs::read_to_string(&log).map_or(0, |log| log.matches(text).count());
    let (before, start) = (count("does not reply to probes"), Instant::now());
    link.set_both(Impairment::CUT)?;
    try_wait_until("cluster b to be avoided", WAIT_TIMEOUT, || {
        count("does not reply to probes") >= before + 2
    })?;
    let time = start.elapsed();
    link.set_both(Impairment::NONE)?;
    try_wait_until("the mesh to recover", WAIT_TIMEOUT, || {
        mesh.clusterctl(&["status"])
            .is_ok_and(|mut status| status.output().is_ok_and(|output| output.status.success()))
    })?;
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
            let output = host.run("sh", ["-ec", &format!("cd {}; {script}", lab.data().display())])?;
            ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
            Ok(())
        };
        shell(&nodes[0], "umask 077; wg genkey >1.key; wg genkey >2.key".to_owned())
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
            try_wait_until("wireguard-go to start; is it installed?", WAIT_TIMEOUT, || {
                shell(node, format!("wg show {name}")).is_ok()
            })?;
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
        Ok(Self { client, server: ([192, 168, 1, 2], PORT).into(), _processes: processes, _lab: lab })
    }
}
