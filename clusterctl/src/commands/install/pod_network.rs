//! Verifies that a new pod gets a network.
//!
//! A Ready node does not prove that. A container runtime may report its network as ready as soon as
//! it finds a CNI configuration, without looking for the plugin.

use std::time::Instant;

use k8s_openapi::api::core::v1::Pod;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt as _};
use landbridge_output::{Mark, escaped, print_line};
use serde_json::json;
use tokio::time::sleep;

use super::diagnosis::{Diagnosis, Suspects};
use super::facts::AGENTS;
use super::node_checks::{NAME, delete_pods};
use super::rollout::{
    NAME_LABEL, POLL_INTERVAL, is_component, is_on, is_ready, linux_nodes, own_pods,
};
use crate::client::kubernetes::api_error;
use crate::client::short_lived_pods::ConnectivityPod;

/// Runs a short-lived pod on one of the nodes that have an agent.
///
/// # Errors
/// If the pod has no IP address by `deadline`, or a request to the Kubernetes API fails.
pub(super) async fn verify(
    client: &Client,
    namespace: &str,
    deadline: Instant,
) -> anyhow::Result<()> {
    let Some(pod) = test_pod(client, namespace).await? else {
        return Ok(());
    };

    // A quota or an admission policy that refuses this pod says nothing about the network.
    let pods = Api::<Pod>::namespaced(client.clone(), namespace);
    let pod = match pods.create(&PostParams::default(), &pod).await {
        Ok(pod) => pod,
        Err(error) => return warn_unverified(&api_error(error).to_string()),
    };

    let mut diagnosis = Diagnosis::new(client, namespace);
    let result = wait_for_network(&pods, &pod.name_any(), &mut diagnosis, deadline).await;
    delete_pods(client, namespace).await?;
    result
}

/// Returns a pod with the agents' image that ends at once, or `None` if no node can run it.
async fn test_pod(client: &Client, namespace: &str) -> anyhow::Result<Option<Pod>> {
    let nodes = linux_nodes(client).await?;
    let agent = own_pods(client, namespace).await?.into_iter().find(|pod| {
        is_component(pod, AGENTS) && nodes.iter().any(|node| is_on(pod, node) && is_ready(node))
    });

    let manifest = agent.and_then(|agent| {
        let spec = agent.spec?;
        let pod = ConnectivityPod {
            metadata: json!({"generateName": format!("{NAME}-"), "labels": {NAME_LABEL: NAME}}),
            node: spec.node_name.as_deref()?,
            container_name: "network",
            image: spec.containers.first()?.image.as_deref()?,
            image_pull_secrets: spec.image_pull_secrets.as_deref(),
            args: &["--help".to_owned()],
            readiness_port: None,
            resources: None,
        };
        Some(pod.manifest())
    });
    Ok(manifest.map(serde_json::from_value).transpose()?)
}

/// Waits until the pod has an IP address, or can no longer get one.
async fn wait_for_network(
    pods: &Api<Pod>,
    name: &str,
    diagnosis: &mut Diagnosis<'_>,
    deadline: Instant,
) -> anyhow::Result<()> {
    const STEP: &str = "a new pod gets a network";

    while let Some(pod) = pods.get_opt(name).await.map_err(api_error)? {
        let status = pod.status.clone().unwrap_or_default();
        let phase = status.phase.as_deref();
        if status.pod_ip.is_some() || phase == Some("Succeeded") {
            return Ok(());
        }
        // The pod has not started, for example because its node is full.
        if phase == Some("Failed") {
            return warn_unverified(&status.message.unwrap_or_default());
        }

        let suspects = Suspects {
            pods: &[pod],
            nodes: &[],
        };
        if Instant::now() >= deadline {
            return Err(diagnosis.timeout_error(STEP, suspects).await);
        }
        diagnosis.explain_if_stalled(STEP, suspects).await?;
        sleep(POLL_INTERVAL).await;
    }
    warn_unverified("the pod for this check was deleted")
}

fn warn_unverified(reason: &str) -> anyhow::Result<()> {
    print_line(format_args!(
        "{} cannot verify that pods get a network: {}",
        Mark::Warning,
        escaped(reason)
    ))
}
