//! Another program deletes the tc filters that attach the BPF programs, as traffic shapers do.

use anyhow::{Result, ensure};
use landbridge_lab::Host;
use serde_json::Value;

use super::clients::Backend;
use super::scene::{CLIENT_NODE, Scene, items};

/// Deletes the filters of all interfaces of the clients' node and of the node in cluster b.
pub(super) fn remove(scene: &Scene) -> Result<()> {
    // `tc filter delete` also succeeds if there is nothing to delete.
    check_attached(scene)?;

    for node in nodes(scene)? {
        for interface in filtered_interfaces(&node)? {
            run_for_both_hooks(&node, "delete", &interface)?;
        }
    }
    Ok(())
}

/// Checks that both nodes have interfaces with a clsact qdisc, and that each of these interfaces has a BPF filter.
pub(super) fn check_attached(scene: &Scene) -> Result<()> {
    for node in nodes(scene)? {
        let name = node.name();
        let interfaces = filtered_interfaces(&node)?;
        ensure!(!interfaces.is_empty(), "node {name} uses no tc filters");

        for interface in interfaces {
            let filters = run_for_both_hooks(&node, "show", &interface)?;
            ensure!(
                filters.contains("bpf"),
                "interface {interface} of node {name} has no BPF filter"
            );
        }
    }
    Ok(())
}

fn nodes(scene: &Scene) -> Result<[Host; 2]> {
    Ok([
        scene.lab.host(CLIENT_NODE)?,
        scene.lab.host(Backend::B.node())?,
    ])
}

fn filtered_interfaces(node: &Host) -> Result<Vec<String>> {
    let qdiscs: Value = serde_json::from_str(&node.shell("tc -json qdisc show")?)?;

    Ok(items(&qdiscs)
        .iter()
        .filter(|qdisc| qdisc["kind"] == "clsact")
        .filter_map(|qdisc| qdisc["dev"].as_str())
        .map(str::to_owned)
        .collect())
}

/// Runs a `tc filter` command for the ingress and egress hooks of an interface, and returns the output.
fn run_for_both_hooks(node: &Host, verb: &str, interface: &str) -> Result<String> {
    let command = format!("tc filter {verb} dev {interface}");
    Ok(node.shell(&format!("{command} ingress; {command} egress"))?)
}
