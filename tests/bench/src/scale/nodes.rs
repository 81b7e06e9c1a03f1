//! Many encrypted nodes, of which few are in use: false verdicts, and the costs of probes and of WireGuard.

use std::net::{Ipv4Addr, UdpSocket};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use landbridge_lab::Programs;
use landbridge_simulator::{DISCARD_PORT, PodId, Shape, cluster_name};
use rustix::process::{Pid, Signal, kill_process};

use super::half_core::HalfCore;
use super::scene::{Plan, Scene};
use super::traffic::Traffic;
use super::{Figures, Metric, Scale};
use crate::usage;

const DEAD_AT_FIRST_CONTACT: Metric =
    Metric::at_most("live nodes called dead at first contact", "nodes", 0.0);
const DEAD_AFTER_RESTART: Metric =
    Metric::at_most("live nodes called dead after a restart", "nodes", 0.0);
const DEAD_AFTER_NEW_KEY: Metric =
    Metric::at_most("live nodes called dead after a new key", "nodes", 0.0);
const FAILED_ROTATIONS: Metric = Metric::at_most("rotate-keys has failed", "times", 0.0);
const LOST_REQUESTS: Metric = Metric::at_most(
    "UDP requests to live backends that are lost",
    "requests",
    0.0,
);
const HANDSHAKES: Metric = Metric::relative("handshakes for a new key", "packets", 0.01, 100.0);
const HANDSHAKE_WAIT: Metric =
    Metric::for_information("longest wait of a handshake in the simulator", "ms");
const PACKETS_AT_REST: Metric =
    Metric::relative("idle packet rate without pod traffic", "1/s", 0.1, 100.0);
const CPU_AT_REST: Metric = Metric::relative(
    "CPU of agent and WireGuard at rest",
    "% of a core",
    0.2,
    1.0,
);
const MEMORY: Metric = Metric::relative("memory of agent and WireGuard", "MiB", 0.2, 80.0);
const FIRST_PACKETS_LOST: Metric = Metric::at_most(
    "first packets to unused nodes that are lost",
    "packets",
    0.0,
);
const FIRST_PACKET_DELAY: Metric = Metric::at_most("delay of a first packet, p99", "ms", 20.0);
const UNASSISTED_PACKETS_LOST: Metric =
    Metric::at_most("the same without the agent: lost", "packets", 0.0);
const UNASSISTED_PACKET_DELAY: Metric =
    Metric::at_most("the same without the agent: delay, p99", "ms", 20.0);
const PLAIN_PACKETS: Metric =
    Metric::at_most("tunnel packets that were not encrypted", "packets", 0.0);
const DETECTION_TIME: Metric = Metric::relative("a node in use dies: noticed after", "s", 1.1, 2.0);

pub(super) const METRICS: &[Metric] = &[
    DEAD_AT_FIRST_CONTACT,
    DEAD_AFTER_RESTART,
    DEAD_AFTER_NEW_KEY,
    FAILED_ROTATIONS,
    LOST_REQUESTS,
    HANDSHAKES,
    HANDSHAKE_WAIT,
    PACKETS_AT_REST,
    CPU_AT_REST,
    MEMORY,
    FIRST_PACKETS_LOST,
    FIRST_PACKET_DELAY,
    UNASSISTED_PACKETS_LOST,
    UNASSISTED_PACKET_DELAY,
    DETECTION_TIME,
    PLAIN_PACKETS,
];
pub(super) const HALF_CORE_METRICS: &[Metric] = &[
    DEAD_AT_FIRST_CONTACT,
    DEAD_AFTER_RESTART,
    DEAD_AFTER_NEW_KEY,
    FAILED_ROTATIONS,
    LOST_REQUESTS,
    HANDSHAKE_WAIT,
    DETECTION_TIME,
    PLAIN_PACKETS,
];

/// With two backends in each peer, 50 nodes are in use.
const PEER_COUNT: u8 = 25;
const BACKENDS_PER_PEER: u32 = 2;
const NODES_PER_PEER: u32 = 800;

/// How long false verdicts may take to appear after an event. It covers several probe timeouts.
const VERDICT_TIME: Duration = Duration::from_secs(8);
/// One interval of WireGuard's handshakes. For smaller meshes, one interval of its keepalives is measured.
const REST_TIME: Duration = Duration::from_mins(2);
const SHORT_REST_TIME: Duration = Duration::from_secs(25);
/// How long after a node's death its watchers send a notice: after five lost probes.
const NOTICE_DELAY: Duration = Duration::from_millis(900);

const FIRST_PACKETS_PER_PEER: u32 = 40;
const FIRST_PACKET_INTERVAL: Duration = Duration::from_millis(2);
/// A first packet that has not arrived after this time counts as lost.
const FIRST_PACKET_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn measure(programs: &Programs, scale: Scale, figures: &mut Figures) -> Result<()> {
    let shape = shape(scale);
    let mut scene = start(programs, shape)?;
    let traffic = make_first_contact(&scene, figures)?;

    let rest = Rest::measure(&scene, scale)?;
    figures.set(PACKETS_AT_REST, rest.packets_per_second);
    figures.set(CPU_AT_REST, rest.cpu_percent);
    figures.set(MEMORY, scene.node_memory_mib()?);

    restart_and_rotate(&mut scene, &traffic, None, figures)?;
    kill_node_in_use(&scene, figures)?;

    // These packets come last, because their sessions would count as nodes in use.
    let with_agent = FirstPackets::send(&scene, shape, 0)?;
    with_agent.record(FIRST_PACKETS_LOST, FIRST_PACKET_DELAY, figures);

    let agent = Pid::from_raw(scene.agent_pid()?.cast_signed()).context("the agent has no ID")?;
    kill_process(agent, Signal::STOP)?;
    let without_agent = FirstPackets::send(&scene, shape, 1);
    kill_process(agent, Signal::CONT)?;
    without_agent?.record(UNASSISTED_PACKETS_LOST, UNASSISTED_PACKET_DELAY, figures);

    figures.set_count(PLAIN_PACKETS, scene.mesh.nodes.counts().plain);
    Ok(())
}

pub(super) fn measure_with_half_a_core(
    programs: &Programs,
    scale: Scale,
    figures: &mut Figures,
) -> Result<()> {
    let mut scene = start(programs, shape(scale))?;
    let limit = HalfCore::start(scene.node.clone())?;

    let traffic = make_first_contact(&scene, figures)?;
    restart_and_rotate(&mut scene, &traffic, Some(&limit), figures)?;
    kill_node_in_use(&scene, figures)
}

/// What a node needs while nothing changes.
pub(super) struct Rest {
    /// Without the packets of pods.
    pub(super) packets_per_second: f64,
    /// For the agent and WireGuard in user space, in percent of one core.
    pub(super) cpu_percent: f64,
}

impl Rest {
    pub(super) fn measure(scene: &Scene, scale: Scale) -> Result<Self> {
        let time = if scale.is_full() {
            REST_TIME
        } else {
            SHORT_REST_TIME
        };

        let before = scene.mesh.nodes.counts();
        let cpu_share = usage::total_cpu_share(&scene.node_pids()?, time)?;
        let sent = scene.mesh.nodes.counts() - before;

        let packet_count = u32::try_from(sent.all.saturating_sub(sent.pod_packets))?;
        Ok(Self {
            packets_per_second: f64::from(packet_count) / time.as_secs_f64(),
            cpu_percent: cpu_share * 100.0,
        })
    }
}

fn shape(scale: Scale) -> Shape {
    let nodes = scale.of(NODES_PER_PEER);
    Shape {
        pods: nodes,
        services: 1,
        backends: BACKENDS_PER_PEER,
        is_encrypted: true,
        ..Shape::of_nodes(nodes)
    }
}

fn start(programs: &Programs, peers: Shape) -> Result<Scene> {
    let plan = Plan {
        peer_count: PEER_COUNT,
        peers,
        real_pods: 1,
    };
    let scene = Scene::start(programs, plan)?;
    scene.add_services(1)?;
    Ok(scene)
}

fn make_first_contact(scene: &Scene, figures: &mut Figures) -> Result<Traffic> {
    scene.connect_peers()?;
    sleep(VERDICT_TIME);

    end_phase(
        scene,
        DEAD_AT_FIRST_CONTACT,
        scene.count_dead_nodes(0, 0),
        figures,
    )?;
    Traffic::start(scene, 1)
}

fn restart_and_rotate(
    scene: &mut Scene,
    traffic: &Traffic,
    limit: Option<&HalfCore>,
    figures: &mut Figures,
) -> Result<()> {
    // The first phase includes everything before the restart.
    end_phase(
        scene,
        DEAD_AT_FIRST_CONTACT,
        scene.count_dead_nodes(0, 0),
        figures,
    )?;

    let agent_start = scene.log_position();
    match limit {
        Some(limit) => limit.restart_agent(|| scene.cluster.restart_agent(0))?,
        None => scene.cluster.restart_agent(0)?,
    }
    scene.wait_until_applied()?;
    sleep(VERDICT_TIME);

    let dead_count = scene.count_dead_nodes(agent_start, agent_start);
    end_phase(scene, DEAD_AFTER_RESTART, dead_count, figures)?;

    let rotation_start = scene.log_position();
    let packets_before = scene.mesh.nodes.counts();
    let has_rotated = scene.rotate_keys()?;
    figures.set_count(FAILED_ROTATIONS, u64::from(!has_rotated));

    // Without a new key, there is nothing to count.
    if has_rotated {
        sleep(VERDICT_TIME);
        scene.wait_until_idle()?;

        let dead_count = scene.count_dead_nodes(agent_start, rotation_start);
        end_phase(scene, DEAD_AFTER_NEW_KEY, dead_count, figures)?;
        figures.set_count(
            HANDSHAKES,
            (scene.mesh.nodes.counts() - packets_before).handshakes,
        );
    }

    figures.set_count(LOST_REQUESTS, traffic.lost_requests());
    Ok(())
}

/// Records the false verdicts of a phase, together with the figures that apply to the run so far.
fn end_phase(scene: &Scene, metric: Metric, dead_count: u64, figures: &mut Figures) -> Result<()> {
    scene.mesh.check_for_losses()?;

    figures.set_count(metric, dead_count);
    figures.set(
        HANDSHAKE_WAIT,
        millis(scene.mesh.nodes.longest_handshake_wait()),
    );
    figures.set_count(PLAIN_PACKETS, scene.mesh.nodes.counts().plain);
    Ok(())
}

/// What has become of one datagram each to pods on nodes that have had no traffic.
struct FirstPackets {
    lost_count: usize,
    /// The delays of the others, shortest first.
    delays: Vec<Duration>,
}

impl FirstPackets {
    /// Sends the datagrams. Each of the two rounds has its own nodes, and spares the first nodes of
    /// each cluster, which an agent probes anyway.
    fn send(scene: &Scene, shape: Shape, round: u32) -> Result<Self> {
        let client = scene.cluster.pod("client-0")?.host();
        let socket = client.inside(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;

        let count = FIRST_PACKETS_PER_PEER.min(shape.nodes / 3);
        let first_index = shape.nodes / 4 + round * count;
        let mut numbers = round * count * u32::from(PEER_COUNT)..;
        let mut departures = Vec::new();
        for index in first_index..first_index + count {
            for (cluster, number) in Shape::peer_ids(PEER_COUNT).zip(&mut numbers) {
                let pod = shape.address_of(PodId { cluster, index });

                departures.push((number, Instant::now()));
                socket.send_to(&number.to_be_bytes(), (pod, DISCARD_PORT))?;
                sleep(FIRST_PACKET_INTERVAL);
            }
        }
        sleep(FIRST_PACKET_TIMEOUT);

        scene.mesh.check_for_losses()?;
        let arrivals = scene.mesh.nodes.arrivals();
        let mut delays: Vec<_> = departures
            .iter()
            .filter_map(|(number, departure)| {
                Some(arrivals.get(number)?.duration_since(*departure))
            })
            .collect();
        delays.sort();

        Ok(Self {
            lost_count: departures.len() - delays.len(),
            delays,
        })
    }

    fn record(&self, lost: Metric, delay: Metric, figures: &mut Figures) {
        figures.set_count(lost, self.lost_count as u64);
        if let Some(&p99) = self.delays.get(self.delays.len() * 99 / 100) {
            figures.set(delay, millis(p99));
        }
    }
}

/// This also shows that the agent still notices a node that is really dead.
fn kill_node_in_use(scene: &Scene, figures: &mut Figures) -> Result<()> {
    let node = scene
        .mesh
        .nodes
        .last_used_node()
        .context("no node is in use")?;

    let log_start = scene.log_position();
    let killed_at = Instant::now();
    scene.mesh.nodes.kill(node);

    sleep(NOTICE_DELAY);
    if !scene.mesh.nodes.send_notice_about(node) {
        eprintln!("  no node could send a notice");
    }

    let name = format!("{}/{}", cluster_name(node.cluster), node.name());
    scene.wait_for_dead_verdict(&name, log_start)?;
    figures.set(DETECTION_TIME, killed_at.elapsed().as_secs_f64());
    Ok(())
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}
