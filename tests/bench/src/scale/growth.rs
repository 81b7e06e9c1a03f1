//! The same node with the same traffic, in meshes of 4 to 254 peers.

use anyhow::{Context as _, Result};
use landbridge_lab::Programs;
use landbridge_simulator::Shape;

use super::nodes::Rest;
use super::pods::{megabytes, peer_shape};
use super::scene::{Plan, Scene};
use super::traffic::Traffic;
use super::{Figures, Metric, Scale};
use crate::usage;

/// One size of the mesh, with the rows for its figures.
struct Size {
    peer_count: u8,
    cpu_at_rest: Metric,
    packets_at_rest: Metric,
    memory: Metric,
    start_cpu: Metric,
    listed_bytes: Metric,
}

macro_rules! size {
    ($peers:literal) => {
        Size {
            peer_count: $peers,
            cpu_at_rest: Metric::for_information(
                concat!($peers, " peers: CPU at rest"),
                "% of a core",
            ),
            packets_at_rest: Metric::for_information(
                concat!($peers, " peers: packets at rest"),
                "1/s",
            ),
            memory: Metric::for_information(concat!($peers, " peers: memory with maps"), "MiB"),
            start_cpu: Metric::for_information(concat!($peers, " peers: CPU to restart"), "s"),
            listed_bytes: Metric::for_information(concat!($peers, " peers: bytes listed"), "MB"),
        }
    };
}

/// The third size has more nodes than 16 bits can number.
const SIZES: [Size; 4] = [size!(4), size!(16), size!(70), size!(254)];

const CPU_GROWTH: Metric = Metric::at_most("from 4 to 254 peers: CPU at rest", "x", 1.5);
const PACKET_GROWTH: Metric = Metric::at_most("from 4 to 254 peers: packets at rest", "x", 1.5);
const MEMORY_GROWTH: Metric =
    Metric::at_most("from 4 to 254 peers: additional memory", "MiB", 64.0);

pub(super) fn metrics() -> Vec<Metric> {
    let of_sizes = SIZES.iter().flat_map(|size| {
        [
            size.cpu_at_rest,
            size.packets_at_rest,
            size.memory,
            size.start_cpu,
            size.listed_bytes,
        ]
    });
    of_sizes
        .chain([CPU_GROWTH, PACKET_GROWTH, MEMORY_GROWTH])
        .collect()
}

pub(super) fn measure(programs: &Programs, scale: Scale, figures: &mut Figures) -> Result<()> {
    for size in &SIZES {
        measure_size(programs, scale, size, figures)?;
    }

    let [small, .., large] = &SIZES;
    let figure = |metric| figures.get(metric).context("a figure is missing");
    let cpu_growth = figure(large.cpu_at_rest)? / figure(small.cpu_at_rest)?;
    let packet_growth = figure(large.packets_at_rest)? / figure(small.packets_at_rest)?;
    let memory_growth = figure(large.memory)? - figure(small.memory)?;

    figures.set(CPU_GROWTH, cpu_growth);
    figures.set(PACKET_GROWTH, packet_growth);
    figures.set(MEMORY_GROWTH, memory_growth);
    Ok(())
}

fn measure_size(
    programs: &Programs,
    scale: Scale,
    size: &Size,
    figures: &mut Figures,
) -> Result<()> {
    // Each node has one pod. The agent does not read further pods, as the case `pods` shows, and
    // 28 on each of 254,000 nodes would not fit into a store of the default size.
    let full_shape = peer_shape(scale);
    let peers = Shape {
        pods: full_shape.nodes,
        is_encrypted: true,
        ..full_shape
    };
    let plan = Plan {
        peer_count: size.peer_count,
        peers,
        real_pods: 1,
    };

    let mut scene = Scene::start(programs, plan)?;
    // The nodes of a cluster share the work of watching its peers, so the real node needs neighbours.
    scene.add_own_objects(Shape::of_nodes(peers.nodes - 1))?;
    scene.add_services(peers.services)?;
    scene.connect_peers()?;
    let _traffic = Traffic::start(&scene, peers.services)?;

    let rest = Rest::measure(&scene, scale)?;
    figures.set(size.cpu_at_rest, rest.cpu_percent);
    figures.set(size.packets_at_rest, rest.packets_per_second);
    figures.set(
        size.memory,
        scene.node_memory_mib()? + scene.map_memory_mib()?,
    );

    scene.cluster.restart_agent(0)?;
    scene.wait_until_applied()?;
    figures.set(size.start_cpu, usage::cpu_seconds(scene.agent_pid()?)?);
    figures.set(size.listed_bytes, megabytes(scene.agent_received_bytes()?));
    Ok(())
}
