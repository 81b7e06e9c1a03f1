//! Assigns pod CIDRs to nodes that have none, as on EKS, and keeps them in annotations of the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{IpPrefix, ObjectName};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::objects::control_plane::assign_pod_cidrs;
use crate::objects::{LatestObjects, Objects, annotations};

/// A control plane that assigns pod CIDRs itself gets this time for a new node.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How often nodes are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Assigns parts of `pods` to nodes while this replica is the publisher.
///
/// A node uses its CIDR once the annotation has come back from the Kubernetes API. So all replicas see the
/// same.
///
/// # Errors
/// If the publisher or the source has ended.
pub async fn assign_node_cidrs(
    client: Client,
    objects: LatestObjects,
    mut is_publisher: watch::Receiver<bool>,
    pods: Vec<IpPrefix>,
) -> anyhow::Result<Infallible> {
    let nodes = Api::<Node>::all(client);
    let mut waiting = BTreeMap::new();
    let mut reported = Vec::new();
    loop {
        is_publisher.wait_for(|is_publisher| *is_publisher).await?;
        let latest = objects.borrow().clone();
        let overdue = latest.as_ref().map(|objects| overdue(objects, &mut waiting, Instant::now()));
        if let Some((objects, overdue)) = latest.zip(overdue).filter(|(_, overdue)| !overdue.is_empty()) {
            let (assigned, problems) = assign_pod_cidrs(&objects, &pods);
            for (node, cidr) in assigned.into_iter().filter(|(node, _)| overdue.contains(node)) {
                let annotations = BTreeMap::from([(annotations::POD_CIDRS, cidr.to_string())]);
                let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
                match nodes.patch(node.as_str(), &PatchParams::default(), &patch).await {
                    Ok(_) => info!(node = %node, cidr = %cidr, "assigned a pod CIDR"),
                    Err(error) => {
                        warn!(node = %node, error = chain(&error), "cannot write the pod CIDR of a node");
                    }
                }
            }
            if problems != reported {
                for problem in &problems {
                    warn!(problem, "pod CIDR problem");
                }
                reported = problems;
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns the nodes that had no pod CIDR for the whole [`GRACE_PERIOD`]. Updates `waiting`: the nodes
/// without one, and since when.
fn overdue(
    objects: &Objects,
    waiting: &mut BTreeMap<ObjectName, Instant>,
    now: Instant,
) -> BTreeSet<ObjectName> {
    let has_none = |name: &ObjectName| {
        objects.nodes.get(name).is_some_and(|node| node.pod_cidr.is_none() && node.pod_cidr6.is_none())
    };
    waiting.retain(|name, _| has_none(name));
    for name in objects.nodes.keys().filter(|name| has_none(name)) {
        waiting.entry(name.clone()).or_insert(now);
    }
    let overdue = waiting.iter().filter(|(_, since)| now.duration_since(**since) >= GRACE_PERIOD);
    overdue.map(|(name, _)| name.clone()).collect()
}
