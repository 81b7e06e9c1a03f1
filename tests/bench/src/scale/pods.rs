//! Peers with many pods: what an agent reads and keeps, and what their changes cost the apiserver.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use landbridge_lab::Programs;
use landbridge_simulator::Shape;

use super::scene::{Plan, Scene};
use super::traffic::Traffic;
use super::{Figures, Metric, Scale};
use crate::usage;

const LISTED_BYTES: Metric = Metric::relative("bytes that an agent lists", "MB", 0.05, 5.0);
const START_CPU: Metric = Metric::relative("CPU of an agent to start", "s", 0.2, 2.0);
const MEMORY: Metric = Metric::relative("memory of an agent with its maps", "MiB", 0.4, 130.0);
const BYTES_TO_AGENTS: Metric = Metric::relative(
    "200 changes a second: bytes to all agents",
    "MB/s",
    0.05,
    1.0,
);
const APISERVER_CPU: Metric = Metric::relative(
    "200 changes a second: CPU of the apiserver",
    "% of a core",
    0.2,
    20.0,
);
pub(super) const METRICS: &[Metric] = &[
    LISTED_BYTES,
    START_CPU,
    MEMORY,
    BYTES_TO_AGENTS,
    APISERVER_CPU,
];

const PEER_COUNT: u8 = 16;
const AGENT_COUNT: u32 = 1000;
const CHANGE_COUNT: u32 = 2000;
const CHANGE_INTERVAL: Duration = Duration::from_millis(5);
/// How long the apiserver is measured without changes.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Returns the shape of a peer with 1,000 nodes, 28 pods on each, and 100 services.
pub(super) fn peer_shape(scale: Scale) -> Shape {
    Shape {
        pods: scale.of(28_000),
        identities: scale.of(500),
        services: scale.of(100),
        backends: 2,
        ..Shape::of_nodes(scale.of(1000))
    }
}

pub(super) fn measure(programs: &Programs, scale: Scale, figures: &mut Figures) -> Result<()> {
    let peers = peer_shape(scale);
    let plan = Plan {
        peer_count: PEER_COUNT,
        peers,
        real_pods: 1,
    };
    let mut scene = Scene::start(programs, plan)?;
    scene.add_services(peers.services)?;
    scene.connect_peers()?;
    let _traffic = Traffic::start(&scene, peers.services)?;

    scene.cluster.restart_agent(0)?;
    scene.wait_until_applied()?;
    figures.set(LISTED_BYTES, megabytes(scene.agent_received_bytes()?));
    figures.set(START_CPU, usage::cpu_seconds(scene.agent_pid()?)?);
    figures.set(MEMORY, scene.node_memory_mib()? + scene.map_memory_mib()?);

    measure_changes(&mut scene, scale.of(AGENT_COUNT), figures)
}

/// The costs are divided by the time in which the changes were made, even if delivering them takes longer.
fn measure_changes(scene: &mut Scene, agent_count: u32, figures: &mut Figures) -> Result<()> {
    scene.add_own_objects(Shape::of_nodes(agent_count))?;
    let mut agents = scene.mesh.connect_agents(agent_count)?;
    scene.wait_until_idle()?;

    let apiserver = scene.apiserver_pid()?;
    let idle_share = usage::cpu_share(apiserver, IDLE_TIME)?;
    let cpu_before = usage::cpu_seconds(apiserver)?;
    let bytes_before = agents.received_bytes()?;

    let started = Instant::now();
    for number in 1..=CHANGE_COUNT {
        scene.mesh.peers.change_pod();
        sleep((started + CHANGE_INTERVAL * number).saturating_duration_since(Instant::now()));
    }
    scene.wait_until_done()?;

    let seconds = (CHANGE_INTERVAL * CHANGE_COUNT).as_secs_f64();
    let bytes = agents.received_bytes()? - bytes_before;
    let idle_seconds = idle_share * (started.elapsed().as_secs_f64() - seconds);
    let cpu_seconds = usage::cpu_seconds(apiserver)? - cpu_before - idle_seconds;

    figures.set(BYTES_TO_AGENTS, megabytes(bytes) / seconds);
    figures.set(APISERVER_CPU, cpu_seconds / seconds * 100.0);
    Ok(())
}

#[expect(clippy::cast_precision_loss, reason = "the counts are below 2^52")]
pub(super) fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}
