//! Assigns pod CIDRs to nodes that have none, as on EKS, and keeps them in annotations of the nodes.
//!
//! This module also clears the `NetworkUnavailable` condition, with which some clouds keep pods off
//! a new node until the CNI is ready.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::ObjectName;
use landbridge_objects::addresses::{ClusterCidrs, Ipam};
use landbridge_objects::control_plane::assign_pod_cidrs;
use landbridge_objects::{LatestObjects, Objects, annotations};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// How long to wait for Kubernetes to assign a pod CIDR to a new node by itself.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How often nodes are checked for a missing pod CIDR.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Assigns pod CIDRs to nodes by annotating them. Only the apiserver replica that is elected to
/// publish the cluster's objects does this.
///
/// A node uses its CIDR only once the annotation has come back from the Kubernetes API, so that all
/// replicas see the same assignment.
///
/// # Errors
/// Fails if the publisher task has ended.
pub async fn assign_node_cidrs(
    client: Client,
    objects: LatestObjects,
    mut is_publisher: watch::Receiver<bool>,
    cidrs: ClusterCidrs,
) -> anyhow::Result<Infallible> {
    // In chained mode, another CNI assigns pod IPs, so nodes need no pod CIDR from Landbridge.
    if cidrs.ipam == Ipam::Chained {
        return std::future::pending().await;
    }

    let nodes = Api::<Node>::all(client);
    let mut waiting_since = BTreeMap::new();
    let mut reported_problems = Vec::new();
    // If Kubernetes is expected to assign pod CIDRs, give it time to do so first.
    let grace = if cidrs.ipam == Ipam::Kubernetes {
        GRACE_PERIOD
    } else {
        Duration::ZERO
    };

    loop {
        is_publisher.wait_for(|is_publisher| *is_publisher).await?;
        let latest = objects.borrow().clone();
        if let Some(objects) = latest {
            let overdue_nodes = overdue(&objects, &mut waiting_since, grace, Instant::now());
            if cidrs.ipam != Ipam::Migration {
                mark_available(&nodes, &objects).await;
            }

            if !overdue_nodes.is_empty() {
                let problems = annotate_nodes(&nodes, &objects, &cidrs, &overdue_nodes).await;
                if problems != reported_problems {
                    for problem in &problems {
                        warn!(problem, "pod CIDR problem");
                    }
                    reported_problems = problems;
                }
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Allocates pod CIDRs for the nodes that Kubernetes has not given a CIDR in time, and writes them
/// to the nodes' annotations. Returns the allocation problems. Failed writes are only logged,
/// because the next check repeats them.
async fn annotate_nodes(
    nodes: &Api<Node>,
    objects: &Objects,
    cidrs: &ClusterCidrs,
    overdue_nodes: &BTreeSet<ObjectName>,
) -> Vec<String> {
    let (assignments, problems) = assign_pod_cidrs(objects, cidrs);
    for (node, pod_cidrs) in assignments {
        if !overdue_nodes.contains(&node) {
            continue;
        }

        let cidr = pod_cidrs
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(",");
        let annotations = BTreeMap::from([(annotations::POD_CIDRS, &cidr)]);
        let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
        match nodes
            .patch(node.as_str(), &PatchParams::default(), &patch)
            .await
        {
            Ok(_) => info!(node = %node, cidr = %cidr, "assigned a pod CIDR"),
            Err(error) => {
                warn!(node = %node, error = chain(&error), "cannot write the pod CIDR of a node");
            }
        }
    }
    problems
}

/// Clears the `NetworkUnavailable` condition of nodes that have a pod CIDR. This does not admit
/// pods too early, because a node only becomes Ready once its Landbridge agent is ready.
async fn mark_available(nodes: &Api<Node>, objects: &Objects) {
    let unavailable = objects
        .nodes
        .values()
        .filter(|node| node.is_network_unavailable);
    for node in unavailable.filter(|node| node.pod_cidr.is_some() || node.pod_cidr6.is_some()) {
        let condition = json!({"type": "NetworkUnavailable", "status": "False", "reason": "LandbridgeIsUp", "message": ""});
        let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
        if let Err(error) = nodes
            .patch_status(node.name.as_str(), &PatchParams::default(), &patch)
            .await
        {
            warn!(node = %node.name, error = chain(&error), "cannot clear NetworkUnavailable");
        }
    }
}

/// Returns the nodes that have lacked a pod CIDR for the `grace` period. Updates `waiting`, which
/// records since when each node has lacked a pod CIDR.
fn overdue(
    objects: &Objects,
    waiting: &mut BTreeMap<ObjectName, Instant>,
    grace: Duration,
    now: Instant,
) -> BTreeSet<ObjectName> {
    let lacks_cidr = |name: &ObjectName| {
        objects
            .nodes
            .get(name)
            .is_some_and(|node| node.pod_cidr.is_none() && node.pod_cidr6.is_none())
    };
    waiting.retain(|name, _| lacks_cidr(name));
    for name in objects.nodes.keys().filter(|name| lacks_cidr(name)) {
        waiting.entry(name.clone()).or_insert(now);
    }

    let overdue = waiting
        .iter()
        .filter(|(_, since)| now.duration_since(**since) >= grace);
    overdue.map(|(name, _)| name.clone()).collect()
}
