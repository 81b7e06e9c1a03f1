//! The same node with the same traffic, in a mesh of 4 peers and in a mesh of 254.

use anyhow::Result;
use landbridge_lab::Programs;
use landbridge_simulator::Shape;

use super::nodes::Rest;
use super::pods::peer_shape;
use super::scene::{Plan, Scene};
use super::traffic::Traffic;
use super::{Figures, Metric, Scale};

const SMALL_CPU: Metric = Metric::for_information("4 peers: CPU at rest", "% of a core");
const SMALL_PACKETS: Metric = Metric::for_information("4 peers: packets at rest", "1/s");
const SMALL_MEMORY: Metric = Metric::for_information("4 peers: memory with maps", "MiB");
const CPU_GROWTH: Metric = Metric::at_most("254 peers: CPU at rest", "x", 1.5);
const PACKET_GROWTH: Metric = Metric::at_most("254 peers: packets at rest", "x", 1.5);
const MEMORY_GROWTH: Metric = Metric::at_most("254 peers: additional memory", "MiB", 64.0);

pub(super) const METRICS: &[Metric] = &[
    SMALL_CPU,
    SMALL_PACKETS,
    SMALL_MEMORY,
    CPU_GROWTH,
    PACKET_GROWTH,
    MEMORY_GROWTH,
];

const FEW_PEERS: u8 = 4;
const MANY_PEERS: u8 = 254;

struct Costs {
    rest: Rest,
    memory_mib: f64,
}

pub(super) fn measure(programs: &Programs, scale: Scale, figures: &mut Figures) -> Result<()> {
    let small = costs(programs, scale, FEW_PEERS)?;
    figures.set(SMALL_CPU, small.rest.cpu_percent);
    figures.set(SMALL_PACKETS, small.rest.packets_per_second);
    figures.set(SMALL_MEMORY, small.memory_mib);

    let large = costs(programs, scale, MANY_PEERS)?;
    figures.set(CPU_GROWTH, large.rest.cpu_percent / small.rest.cpu_percent);
    figures.set(
        PACKET_GROWTH,
        large.rest.packets_per_second / small.rest.packets_per_second,
    );
    figures.set(MEMORY_GROWTH, large.memory_mib - small.memory_mib);
    Ok(())
}

fn costs(programs: &Programs, scale: Scale, peer_count: u8) -> Result<Costs> {
    let peers = Shape {
        is_encrypted: true,
        ..peer_shape(scale)
    };
    let plan = Plan {
        peer_count,
        peers,
        real_pods: 1,
    };

    let scene = Scene::start(programs, plan)?;
    scene.add_services(peers.services)?;
    scene.connect_peers()?;
    let _traffic = Traffic::start(&scene, peers.services)?;

    Ok(Costs {
        rest: Rest::measure(&scene, scale)?,
        memory_mib: scene.node_memory_mib()? + scene.map_memory_mib()?,
    })
}
