//! Uses short-lived pods to check the connectivity of a node that has been switched to a different
//! CNI.
//!
//! ```text
//! pod on the node ◄──► pod on another node of each network        by address, and through a service
//! ```

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use futures_util::future::try_join_all;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout_at};

use super::super::rollout::{POLL_INTERVAL, is_ready, linux_nodes};
use super::Cluster;
use super::pods::{self, Network};
use crate::client::kubernetes::api_error;
use crate::client::kubernetes::is_pod_ready;
use crate::client::short_lived_pods::{ConnectivityPod, wait_until_deleted};
use crate::commands::connectivity::probe::OPEN_PORT;

/// The label on the temporary pods and services that check a migrated node's connectivity. Its
/// value is the object's role, such as `server`.
pub(super) const LABEL: &str = "landbridge.io/migration-check";
/// How many test pods may get an IP from the wrong CNI after a node is switched, before the check
/// fails. The agent and the container runtime apply the switch within a second or two.
const MAX_WRONG_PODS: usize = 15;

/// Waits until new pods on `node` get IPs from the `destination` network, and optionally checks
/// their connectivity. Returns a summary to append to the progress message.
pub(super) async fn run(
    cluster: &Cluster,
    node: &str,
    destination: Network,
    checks_connectivity: bool,
    deadline: Instant,
) -> anyhow::Result<String> {
    let pods = Api::namespaced(cluster.client.clone(), &cluster.namespace);
    let check = Check {
        cluster,
        pods,
        services: Api::namespaced(cluster.client.clone(), &cluster.namespace),
        deadline,
    };

    check.clean_up().await?;
    let outcome = check.run(node, destination, checks_connectivity).await;
    let cleanup = check.clean_up().await;
    outcome.and_then(|summary| cleanup.map(|()| summary))
}

struct Check<'a> {
    cluster: &'a Cluster,
    pods: Api<Pod>,
    services: Api<Service>,
    deadline: Instant,
}

impl Check<'_> {
    /// Verifies that a test server pod on `node` gets its IP from the CNI that the node is
    /// migrating to. If `checks_connectivity` is true, also tests traffic to and from pods on other
    /// nodes. Returns a summary to append to the progress message.
    async fn run(
        &self,
        node: &str,
        destination: Network,
        checks_connectivity: bool,
    ) -> anyhow::Result<String> {
        let local_server = self.server_in(node, destination).await?;
        if !checks_connectivity {
            return Ok(String::new());
        }

        let other_nodes = self.other_nodes(node).await?;
        let servers = try_join_all(
            other_nodes
                .iter()
                .map(async |other| self.server(other).await),
        )
        .await?;

        // A client pod on each node connects to every server pod, and to a Service in front of
        // them.
        let mut targets = BTreeSet::from([self.service().await?]);
        targets.extend(servers.iter().chain([&local_server]).filter_map(address));
        let mut command = vec!["reach".to_owned()];
        command.extend(targets.iter().map(ToString::to_string));
        let clients = other_nodes
            .iter()
            .map(String::as_str)
            .chain([node])
            .map(|client_node| self.run_client(client_node, &command));
        try_join_all(clients).await?;

        Ok(if other_nodes.is_empty() {
            "; its pods reach each other and services".to_owned()
        } else {
            format!(
                "; its pods and those of {} reach each other and services",
                other_nodes.join(" and ")
            )
        })
    }

    /// Picks the nodes to test `node` against: one other ready node for each CNI, if there is one.
    async fn other_nodes(&self, node: &str) -> anyhow::Result<Vec<String>> {
        let nodes = linux_nodes(&self.cluster.client).await?;

        let mut names = Vec::new();
        for network in [Network::Former, Network::Landbridge] {
            let other_node = nodes.iter().find(|other| {
                other.name_any() != node && is_ready(other) && Network::of_node(other) == network
            });
            if let Some(other_node) = other_node {
                names.push(other_node.name_any());
            }
        }
        Ok(names)
    }

    /// Runs a client pod on a node to completion, and fails unless the pod succeeds.
    async fn run_client(&self, node: &str, args: &[String]) -> anyhow::Result<()> {
        let pod = self.start(node, "client", args, pods::has_ended).await?;
        let status = pod.status.unwrap_or_default();
        let message = || {
            let state = status
                .container_statuses
                .as_ref()?
                .first()?
                .state
                .as_ref()?;
            state.terminated.as_ref()?.message.as_deref()
        };
        ensure!(
            status.phase.as_deref() == Some("Succeeded"),
            "the check from node {node} has failed ({}): check that firewalls allow tunnelPort between all nodes",
            message().unwrap_or("its pod has not run").trim()
        );
        Ok(())
    }

    /// Recreates a test server pod on `node` until it gets an IP from the expected CNI, `network`.
    /// Fails after `MAX_WRONG_PODS` attempts.
    async fn server_in(&self, node: &str, network: Network) -> anyhow::Result<Pod> {
        for _ in 0..MAX_WRONG_PODS {
            let server = self.server(node).await?;
            if Network::of_address(&server, &self.cluster.ranges) == Some(network) {
                return Ok(server);
            }
            self.clean_up().await?;
        }
        anyhow::bail!(
            "its new pods do not get addresses of {network}: see the log of its agent, and check cni.confPath"
        )
    }

    async fn server(&self, node: &str) -> anyhow::Result<Pod> {
        self.start(
            node,
            "server",
            &["serve".to_owned(), node.to_owned()],
            is_pod_ready,
        )
        .await
    }

    /// Starts `clusterctl connectivity` in a pod on `node`, and polls the pod until the predicate
    /// `has_state` returns true.
    async fn start(
        &self,
        node: &str,
        role: &str,
        args: &[String],
        has_state: fn(&Pod) -> bool,
    ) -> anyhow::Result<Pod> {
        let agent = self
            .cluster
            .agents
            .spec
            .as_ref()
            .and_then(|spec| spec.template.spec.as_ref())
            .context("the agent DaemonSet has no pod template")?;
        let image = agent
            .containers
            .first()
            .and_then(|container| container.image.as_deref())
            .context("the agent DaemonSet has no image")?;

        let manifest = ConnectivityPod {
            metadata: metadata(role),
            node,
            container_name: role,
            image,
            image_pull_secrets: agent.image_pull_secrets.as_deref(),
            args,
            readiness_port: (role == "server").then_some(OPEN_PORT),
            resources: None,
        }
        .manifest();
        let mut pod = self
            .pods
            .create(&PostParams::default(), &serde_json::from_value(manifest)?)
            .await
            .map_err(api_error)?;

        while !has_state(&pod) {
            ensure!(
                Instant::now() < self.deadline && !pods::has_ended(&pod),
                "no pod starts on node {node}: see kubectl get events --namespace {}",
                self.cluster.namespace
            );
            sleep(POLL_INTERVAL).await;
            pod = self.pods.get(&pod.name_any()).await.map_err(api_error)?;
        }
        Ok(pod)
    }

    /// Creates a Service whose backends are all test server pods.
    async fn service(&self) -> anyhow::Result<SocketAddr> {
        let service = json!({"metadata": metadata("service"), "spec": {"selector": {LABEL: "server"}, "ports": [{"port": OPEN_PORT}]}});
        let created = self
            .services
            .create(&PostParams::default(), &serde_json::from_value(service)?)
            .await
            .map_err(api_error)?;
        let address = created.spec.and_then(|spec| spec.cluster_ip?.parse().ok());
        Ok(SocketAddr::new(
            address.context("the service has no address")?,
            OPEN_PORT,
        ))
    }

    /// Deletes all test pods and services, including leftovers of an interrupted command. Waits for
    /// the pods, because a pod has to terminate before its node switches to another CNI again.
    async fn clean_up(&self) -> anyhow::Result<()> {
        let selector = ListParams::default().labels(LABEL);
        let params = DeleteParams::default();
        self.services
            .delete_collection(&params, &selector)
            .await
            .map_err(api_error)?;
        self.pods
            .delete_collection(&params, &selector)
            .await
            .map_err(api_error)?;

        // Pods that are still terminating at the deadline do not fail the check.
        let deletion = wait_until_deleted(&self.pods, &selector);
        timeout_at(self.deadline.into(), deletion)
            .await
            .unwrap_or(Ok(()))
    }
}

fn metadata(role: &str) -> Value {
    json!({"generateName": "landbridge-migration-", "labels": {LABEL: role}})
}

/// Returns the address of a test server pod. Uses the pod's primary IP, because the former CNI may
/// not support the other IP family.
fn address(pod: &Pod) -> Option<SocketAddr> {
    Some(SocketAddr::new(
        pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?,
        OPEN_PORT,
    ))
}
