//! Connects to every known cluster, for commands that act on the whole mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use landbridge_api::admin::DescribeClusterRequest;
use landbridge_output::escaped;
use tokio::task::JoinSet;

use crate::client::admin::{Cluster, in_time};
use crate::client::contexts::{ClusterContext, Contexts};

/// All clusters that `clusterctl` knows.
#[derive(Default)]
pub(crate) struct Mesh {
    /// The reachable clusters. A cluster appears once even if it is configured under several names.
    pub(crate) members: Vec<Member>,
    /// The errors of the clusters that could not be reached.
    pub(crate) unreachable: Vec<anyhow::Error>,
    /// Maps each cluster's name in the configuration to its name in the mesh.
    own_names: BTreeMap<String, String>,
}

/// A cluster of the mesh whose admin API has responded.
pub(crate) struct Member {
    pub(crate) cluster: Cluster,
    /// The cluster's name in the mesh, as reported by its apiserver.
    pub(crate) name: String,
    /// Names of the connected clusters.
    pub(crate) peers: Vec<String>,
    /// Names of the connected clusters that run Cilium.
    pub(crate) cilium_peers: Vec<String>,
    /// The CA fingerprint, which distinguishes clusters of different meshes that share a name.
    ca: String,
}

impl Member {
    pub(crate) async fn open_within(
        context: ClusterContext,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let name = context.name.clone();
        in_time(&name, timeout, Self::open(context)).await
    }

    pub(crate) async fn open(context: ClusterContext) -> anyhow::Result<Self> {
        let mut cluster = Cluster::open(context).await?;
        let description = cluster
            .api
            .describe_cluster(DescribeClusterRequest {})
            .await;
        let description = description
            .map_err(|status| cluster.error(&status))?
            .into_inner();
        Ok(Self {
            cluster,
            name: description.name,
            peers: description.peers,
            cilium_peers: description.cilium_peers,
            ca: description.ca_fingerprint,
        })
    }
}

impl Mesh {
    /// Connects concurrently to all configured clusters and to any of `names` that can be resolved.
    ///
    /// A cluster that needs longer than `timeout` is unreachable.
    pub(crate) async fn open(contexts: &Contexts, names: &[String], timeout: Duration) -> Self {
        let mut clusters: Vec<_> = names
            .iter()
            .filter_map(|name| contexts.find(name).ok())
            .collect();
        match contexts.find_all(&[]) {
            Ok(configured) => clusters.extend(configured),
            Err(error) if clusters.is_empty() => {
                return Self {
                    unreachable: vec![error],
                    ..Self::default()
                };
            }
            // Ignore the failure to list the configured clusters, and continue with the clusters
            // that the user has named.
            Err(_) => {}
        }
        Self::of(clusters, timeout).await
    }

    /// Connects concurrently to the given clusters only. A cluster that fails, or needs longer than
    /// `timeout`, is recorded as unreachable.
    pub(crate) async fn of(mut clusters: Vec<ClusterContext>, timeout: Duration) -> Self {
        clusters.sort_by(|a, b| a.name.cmp(&b.name));
        clusters.dedup_by(|a, b| a.name == b.name);

        let open = |context: ClusterContext| async move {
            (
                context.name.clone(),
                Member::open_within(context, timeout).await,
            )
        };
        let tasks: JoinSet<_> = clusters.into_iter().map(open).collect();

        let mut mesh = Self::default();
        let mut failures = Vec::new();
        for (name, result) in tasks.join_all().await {
            if let Err(error) = result.and_then(|member| mesh.add_member(member)) {
                failures.push((name, error));
            }
        }
        mesh.members.sort_by(|a, b| a.name.cmp(&b.name));

        // Cilium clusters have no admin API, so they are not reported as unreachable.
        failures.retain(|(name, _)| !mesh.cilium_peers().contains(name.as_str()));
        mesh.unreachable
            .extend(failures.into_iter().map(|(_, error)| error));
        mesh
    }

    /// Adds a reachable cluster, unless it was already added under another configured name.
    ///
    /// # Errors
    /// If a cluster with a different CA has the same name in the mesh.
    fn add_member(&mut self, member: Member) -> anyhow::Result<()> {
        self.own_names
            .insert(member.cluster.context.name.clone(), member.name.clone());

        let Some(existing_member) = self.members.iter().find(|other| other.name == member.name)
        else {
            self.members.push(member);
            return Ok(());
        };
        ensure!(
            existing_member.ca == member.ca,
            "{} and {} are different clusters named {}: use --config to list only one mesh",
            existing_member.cluster,
            member.cluster,
            escaped(&member.name)
        );
        Ok(())
    }

    /// Returns the connected clusters that run Cilium.
    pub(crate) fn cilium_peers(&self) -> BTreeSet<&str> {
        self.members
            .iter()
            .flat_map(|member| &member.cilium_peers)
            .map(String::as_str)
            .collect()
    }

    /// Translates a cluster's name in the `clusterctl` configuration to the name that the cluster
    /// itself reports. An unknown name is returned unchanged.
    pub(crate) fn own_name(&self, name: &str) -> String {
        self.own_names
            .get(name)
            .map_or(name, String::as_str)
            .to_owned()
    }
}
