//! What happens to the only machine of cluster b: it reboots, it is replaced, or it gets a new control plane.

use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result};
use landbridge_lab::Impairment;

use super::clients::Backend::B;
use super::manifests;
use super::scene::Scene;

/// How long the machine is down. Other nodes give up on it after 5 s.
const DOWNTIME: Duration = Duration::from_secs(8);

const NEW_NODE: &str = "b1-new";
/// The number of the lab node whose pod CIDRs the new node gets.
const NEW_NODE_NUMBER: u8 = 9;
const NEW_POD: &str = "backend-new";

pub(super) fn reboot(scene: &mut Scene) -> Result<()> {
    power_cycle(scene)?;
    Ok(scene.cluster_mut(B).restart_agent(0)?)
}

/// Lets the machine join as a new node with a new backend. The objects of the old node and its pod stay, and still count as ready.
pub(super) fn replace_node(scene: &mut Scene) -> Result<()> {
    power_cycle(scene)?;
    let machine = scene.lab.host(B.node())?;
    for state in ["agent", "proxy"] {
        fs::remove_dir_all(machine.data_folder()?.join(state))?;
    }

    let addresses = machine
        .node_addresses()
        .context("a node has no addresses")?;
    let pod_cidrs = scene.addresses(B)?.node(NEW_NODE_NUMBER).pod_cidrs();
    let node = manifests::node(NEW_NODE, addresses, &pod_cidrs.map(|cidr| cidr.to_string()));
    let programs = scene.programs.clone();
    scene.cluster(B).apply(NEW_NODE, &node.to_string())?;
    scene
        .cluster_mut(B)
        .register_first_node(&programs, NEW_NODE)?;

    let pod = manifests::pod(NEW_POD, NEW_NODE, "{app: backend}");
    scene.cluster(B).apply(NEW_POD, &pod)?;
    let pod_ips =
        scene
            .cluster(B)
            .connect_pod(&programs, scene.backend_pod(B)?, "shop", NEW_POD)?;
    scene.start_server(B)?;

    let ready_pod = pod + &manifests::ready_status(&pod_ips);
    Ok(scene.cluster(B).apply(NEW_POD, &ready_pod)?)
}

/// Deletes what the stopped agent knows about addresses. Its WireGuard key stays, because a new key would stop all packets of stale nodes.
pub(super) fn forget_addresses(scene: &Scene) -> Result<()> {
    let state = scene.lab.host(B.node())?.data_folder()?.join("agent");
    for name in ["node.json", "addresses.json"] {
        fs::remove_file(state.join(name)).with_context(|| format!("cannot delete {name}"))?;
    }
    Ok(())
}

/// Gives the cluster an empty store and a new CA while its backend keeps running, and connects it again.
pub(super) fn rebuild_cluster(scene: &mut Scene) -> Result<()> {
    let programs = scene.programs.clone();
    scene.cluster_mut(B).replace_disk(B.node())?;
    scene
        .cluster_mut(B)
        .register_first_node(&programs, B.node())?;

    scene.connect()
}

/// Takes from the machine what a reboot takes: its processes, its BPF maps and the interface of its pod. Only its apiserver starts again.
fn power_cycle(scene: &mut Scene) -> Result<()> {
    let machine = scene.lab.host(B.node())?;
    let cable = scene.lab.link(B.node())?;
    cable.set_both(Impairment::CUT)?;

    scene.ip(scene.backend_pod(B)?.name(), "link delete eth0")?;
    machine.kill()?;
    fs::remove_dir_all(machine.bpf_folder()?)?;
    machine.bpf_folder()?;
    thread::sleep(DOWNTIME);

    cable.clear()?;
    Ok(scene.cluster_mut(B).restart_apiserver()?)
}
