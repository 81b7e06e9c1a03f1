//! One cluster of the largest size that Kubernetes supports: what single changes cost.

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;
use landbridge_lab::Programs;
use landbridge_simulator::{NodeId, OWN_CLUSTER, Shape, cluster_name, manifests};
use serde_json::{Value, json};

use super::pods::megabytes;
use super::scene::{Plan, Scene};
use super::{Figures, Metric, Scale};
use crate::usage::ChangeMeter;

const NODE_PORT_CPU: Metric = Metric::relative("CPU of an agent for a node port", "ms", 0.05, 2.0);
const DEAD_NODE_CPU: Metric = Metric::relative("CPU of an agent for a dead node", "ms", 0.05, 10.0);
const BACKEND_BYTES: Metric = Metric::relative(
    "bytes to all agents for one of 250 backends",
    "MB",
    0.01,
    1.0,
);
const NEW_NODE_CPU: Metric =
    Metric::relative("CPU of the apiserver for a new node", "ms", 0.25, 100.0);
pub(super) const METRICS: &[Metric] = &[NODE_PORT_CPU, DEAD_NODE_CPU, BACKEND_BYTES, NEW_NODE_CPU];

const CHANGE_COUNT: u32 = 4;
/// The pause after each change. It is longer than the time in which an agent treats two dead nodes as a
/// sign that their whole cluster has failed.
const CHANGE_PAUSE: Duration = Duration::from_secs(3);
/// An agent declares a dead node lost after 5 s, which is a second change.
const LOSS_TIME: Duration = Duration::from_secs(6);

const LARGE_SERVICE_BACKENDS: u32 = 250;
const LARGE_SERVICE: &str = "large";

pub(super) fn measure(programs: &Programs, scale: Scale, figures: &mut Figures) -> Result<()> {
    let shape = Shape {
        pods: scale.of(150_000),
        // The services that are added later have to fit into the namespace's budget of 10,000.
        services: scale.of(9_990),
        backends: 15,
        ..Shape::of_nodes(scale.of(5000))
    };
    let plan = Plan {
        peer_count: 0,
        peers: Shape::of_nodes(1),
        real_pods: 0,
    };
    let scene = Scene::start(programs, plan)?;
    scene.add_own_objects(shape)?;

    let meter = ChangeMeter::new(scene.agent_pid()?)?;
    figures.set(
        NODE_PORT_CPU,
        meter.measure(CHANGE_COUNT as usize, || add_node_ports(&scene, shape))?,
    );
    figures.set(
        DEAD_NODE_CPU,
        meter.measure(CHANGE_COUNT as usize, || kill_nodes(&scene, shape))?,
    );

    measure_with_agents(&scene, shape, figures)
}

fn add_node_ports(scene: &Scene, shape: Shape) -> Result<()> {
    for index in shape.services..shape.services + CHANGE_COUNT {
        let mut service = manifests::service(index);
        service["spec"]["type"] = json!("NodePort");
        scene.apply(&format!("node-port-{index}"), [service])?;

        scene
            .mesh
            .wait_for_keys("landbridge/local/services/shop/", index + 1)?;
        sleep(CHANGE_PAUSE);
    }
    Ok(())
}

/// Kills the nodes that follow the real node in name order, which it watches. Without traffic, it
/// would ignore the death of any other node.
fn kill_nodes(scene: &Scene, shape: Shape) -> Result<()> {
    let nodes = (0..shape.nodes).map(|index| NodeId {
        cluster: OWN_CLUSTER,
        index,
    });
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by_cached_key(|node| node.name());

    for &node in nodes.iter().take(CHANGE_COUNT as usize) {
        let log_start = scene.log_position();
        scene.mesh.nodes.kill(node);

        let name = format!("{}/{}", cluster_name(OWN_CLUSTER), node.name());
        scene.wait_for_dead_verdict(&name, log_start)?;
        sleep(CHANGE_PAUSE);
    }

    sleep(LOSS_TIME);
    Ok(())
}

fn measure_with_agents(scene: &Scene, shape: Shape, figures: &mut Figures) -> Result<()> {
    let mut service = manifests::service(shape.services + CHANGE_COUNT);
    service["spec"]["selector"]["app"] = json!(LARGE_SERVICE);
    scene.apply("large-service", [service])?;

    let backend = |number, is_ready| large_backend(shape, number, is_ready);
    scene.apply(
        "large-pods",
        (1..LARGE_SERVICE_BACKENDS).map(|number| backend(number, true)),
    )?;
    scene.apply("changing-pod", [backend(0, true)])?;
    scene.mesh.wait_for_keys(
        "landbridge/local/pods/shop/",
        shape.pods + LARGE_SERVICE_BACKENDS,
    )?;
    scene.wait_until_applied()?;

    let mut agents = scene.mesh.connect_agents(shape.nodes)?;
    scene.wait_until_idle()?;

    let bytes_before = agents.received_bytes()?;
    scene.apply("changing-pod", [backend(0, false)])?;
    sleep(CHANGE_PAUSE);
    scene.wait_until_done()?;
    figures.set(
        BACKEND_BYTES,
        megabytes(agents.received_bytes()? - bytes_before),
    );

    let meter = ChangeMeter::new(scene.apiserver_pid()?)?;
    let milliseconds = meter.measure(CHANGE_COUNT as usize, || {
        for index in shape.nodes..shape.nodes + CHANGE_COUNT {
            scene.apply(&format!("new-node-{index}"), [manifests::node(index)])?;
            sleep(CHANGE_PAUSE);
        }
        scene.wait_until_done()
    })?;

    agents.received_bytes()?;
    figures.set(NEW_NODE_CPU, milliseconds);
    Ok(())
}

/// Returns a pod of the large service. These pods follow all others.
fn large_backend(shape: Shape, number: u32, is_ready: bool) -> Value {
    let with_large_service = Shape {
        pods: shape.pods + LARGE_SERVICE_BACKENDS,
        ..shape
    };

    let mut pod = manifests::pod(with_large_service, shape.pods + number, is_ready);
    pod["metadata"]["labels"]["app"] = json!(LARGE_SERVICE);
    pod
}
