//! Measures what border nodes cost, and how long TCP pauses when a path is lost.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use landbridge_demo::{Mesh, Site, Sites};
use landbridge_lab::{
    Flags, Host, Impairment, LabName, Port, Process, WAIT_TIMEOUT, try_wait_until,
};
use serde_json::json;

use super::{Figures, Measurement, PORT, TICKS_PER_SECOND, machine_seconds, send_bulk, serve};
use crate::report::Goal;

const FLAGS: Flags<'static> = Flags {
    agents: &["--wireguard=user-space"],
    apiservers: &[],
};

/// The pause after two retransmissions of TCP, which Linux sends after 200 ms and 400 ms more.
const PAUSE_FLOOR_MILLIS: f64 = 600.0;
const MAX_PAUSE_MILLIS: f64 = 1000.0;
/// How long a stream is watched after a path is lost.
const WATCH_TIME: Duration = Duration::from_secs(3);

pub(super) fn rows(rounds: usize, time: Duration) -> Result<[Measurement; 4]> {
    let [path_cost, border_cost] = costs(rounds, time)?;
    let [border_pause, detour_pause] = pauses(rounds)?;
    let pause_goal = Goal::RatioAtMost(MAX_PAUSE_MILLIS / PAUSE_FLOOR_MILLIS);

    Ok([
        (
            "CPU through a border node, vs an nftables port forward",
            "s/GB",
            path_cost,
            Goal::RatioAtMost(1.5),
        ),
        (
            "CPU of a border node, vs decrypting and encrypting",
            "s/GB",
            border_cost,
            Goal::RatioAtMost(1.0 / 3.0),
        ),
        (
            "TCP pause after losing a border node, vs the floor",
            "ms",
            border_pause,
            pause_goal,
        ),
        (
            "TCP pause after losing the direct path, vs the floor",
            "ms",
            detour_pause,
            pause_goal,
        ),
    ])
}

/// Clusters in which pod-b1 reaches pod-a1 through another node of cluster a.
struct Scene {
    _server: Process,
    sites: Sites,
    mesh: Mesh,
}

impl Scene {
    fn start(sites: &[Site]) -> Result<Self> {
        let (sites, mesh) = Sites::start(LabName::unique("borders")?, sites, FLAGS, |spec| spec)?;
        Ok(Self {
            _server: serve(mesh.a.pod("pod-a1")?.host())?,
            sites,
            mesh,
        })
    }

    fn connect(&self, arguments: &[&str]) -> Result<()> {
        let arguments = [&["connect", "--timeout", "2m"], arguments].concat();
        let output = self.mesh.clusterctl(&arguments)?.output()?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    }

    fn client(&self) -> Result<&Host> {
        Ok(self.mesh.b.pod("pod-b1")?.host())
    }

    /// Returns the CPU seconds per GB of the whole machine, and of the WireGuard processes of `nodes`.
    fn cost(&self, nodes: &[&str], time: Duration) -> Result<[f64; 2]> {
        let server = SocketAddr::new(self.mesh.a.pod("pod-a1")?.address(), PORT);
        let seconds = || {
            let processes = nodes.iter().map(|node| self.wireguard_seconds(node));
            anyhow::Ok([machine_seconds()?, processes.sum::<Result<f64>>()?])
        };

        let before = seconds()?;
        let gigabytes = send_bulk(self.client()?, server, time)?;
        let after = seconds()?;
        Ok([0, 1].map(|index| (after[index] - before[index]) / gigabytes))
    }

    fn wireguard_seconds(&self, node: &str) -> Result<f64> {
        /// The position of `utime` in `/proc/PID/stat`, which `stime` follows.
        const USER_TIME: usize = 13;

        let process = self
            .mesh
            .lab
            .host(node)?
            .find_process("landbridge-wireguard");
        let stat = fs::read_to_string(format!("/proc/{}/stat", process.context("no process")?))?;
        let times = stat.split(' ').skip(USER_TIME).take(2);
        Ok(times.map(str::parse::<f64>).sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
    }

    /// Returns the longest pause of a steady TCP stream after `fault`, in milliseconds.
    fn pause_after(&self, fault: impl FnOnce() -> Result<()> + Send) -> Result<f64> {
        let pod = self.mesh.a.pod("pod-a1")?;
        let listener = pod
            .host()
            .inside(|| TcpListener::bind((pod.address(), 0)))??;
        let target = listener.local_addr()?;
        let mut sender = self.client()?.inside(|| TcpStream::connect(target))??;
        let (mut receiver, _) = listener.accept()?;
        sender.set_nodelay(true)?;
        receiver.set_read_timeout(Some(WAIT_TIMEOUT))?;

        thread::scope(|scope| {
            let fault = scope.spawn(|| {
                thread::sleep(WATCH_TIME / 10);
                fault()
            });
            scope.spawn(move || {
                let end = Instant::now() + WATCH_TIME;
                while Instant::now() < end && sender.write_all(&[0; 1000]).is_ok() {
                    thread::sleep(Duration::from_millis(2));
                }
            });

            let mut longest = Duration::ZERO;
            let mut last_arrival = Instant::now();
            while receiver.read(&mut [0; 8192])? > 0 {
                longest = longest.max(last_arrival.elapsed());
                last_arrival = Instant::now();
            }

            fault.join().map_err(|_| anyhow!("the fault panicked"))??;
            Ok(longest.as_secs_f64() * 1000.0)
        })
    }

    /// Waits until no cluster has a problem, and no traffic takes the transit cluster.
    fn wait_for_direct_path(&self) -> Result<()> {
        Ok(try_wait_until(
            "the direct path",
            WAIT_TIMEOUT,
            || -> Result<()> {
                let output = self.mesh.clusterctl(&["status"])?.output()?;
                let text = String::from_utf8(output.stdout)?;
                ensure!(
                    output.status.success() && text.contains("else via c"),
                    "{text}"
                );
                Ok(())
            },
        )?)
    }
}

/// Returns the CPU time of the whole path, and the CPU time of the border node alone.
fn costs(rounds: usize, time: Duration) -> Result<[Figures; 2]> {
    let cloud = Site {
        nodes: 2,
        borders: &[2],
        has_open_store: true,
    };
    let forwarded = Scene::start(&[cloud, Site::closed(1)])?;
    forwarded.connect(&["a", "b"])?;
    let floor = start_port_forward(cloud)?;

    let [mut path, mut border] = <[Figures; 2]>::default();
    for _ in 0..rounds {
        let costs = [
            forwarded.cost(&["a2"], time)?,
            floor.cost(&["a1", "b1"], time)?,
        ];
        for (side, [machine, processes]) in costs.into_iter().enumerate() {
            path[side].push(machine);
            border[side].push(processes);
        }
    }
    Ok([path, border])
}

/// Starts the same clusters without a border node. Node a2 forwards a port to WireGuard on node a1.
fn start_port_forward(cloud: Site) -> Result<Scene> {
    let site = Site {
        borders: &[],
        ..cloud
    };
    let scene = Scene::start(&[site, Site::closed(1)])?;
    let lab = &scene.mesh.lab;
    let gateway = lab.cluster("a").context("there is no cluster a")?.node(2);
    let public = gateway.public().context("node a2 is not behind NAT")?;

    for (number, port) in [(1, 40_000), (2, 51_871)] {
        let mut node = site.node_object(lab, "a", number)?;
        node["metadata"]["annotations"] =
            json!({"landbridge.io/public-address": SocketAddr::new(public, port)});

        scene
            .mesh
            .a
            .apply(&format!("a{number}"), &node.to_string())?;
        scene.sites.firewall.open(gateway, Port::Udp(port))?;
    }
    lab.host("a2")?.shell(
        "nft 'table ip gateway {
            chain in { type nat hook prerouting priority dstnat; udp dport 40000 dnat to 172.30.1.1:51871; }
            chain out { type nat hook postrouting priority srcnat; ct status dnat masquerade; }
        }'",
    )?;

    scene.connect(&["a", "b"])?;
    Ok(scene)
}

/// Returns the TCP pauses after losing a border node, and the TCP pauses after losing the direct path.
fn pauses(rounds: usize) -> Result<[Figures; 2]> {
    let office = Site {
        nodes: 3,
        borders: &[2, 3],
        has_open_store: false,
    };
    let hub = Site {
        nodes: 1,
        borders: &[1],
        has_open_store: true,
    };
    let scene = Scene::start(&[office, Site::closed(1), hub])?;
    scene.connect(&["a", "b", "c", "--via", "c"])?;

    let lab = &scene.mesh.lab;
    let firewall = &scene.sites.firewall;
    let pair = lab.cluster("a").zip(lab.cluster("b"));
    let pair = pair.context("the lab lacks a cluster")?;

    let mut border_pauses = Vec::new();
    let mut detour_pauses = Vec::new();
    for _ in 0..rounds {
        // The stream may use only one of the two border nodes.
        let mut longest = 0.0_f64;
        for border in ["a2", "a3"] {
            scene.wait_for_direct_path()?;
            let cable = lab.link(border)?;
            let unplug = || Ok(cable.set_both(Impairment::CUT).map(drop)?);
            longest = longest.max(scene.pause_after(unplug)?);
            cable.clear()?;
        }
        border_pauses.push(longest);

        scene.wait_for_direct_path()?;
        detour_pauses.push(scene.pause_after(|| Ok(firewall.cut(pair.into())?))?);
        firewall.mend()?;
    }
    Ok([border_pauses, detour_pauses].map(|pauses| [pauses, vec![PAUSE_FLOOR_MILLIS]]))
}
