//! The clusters that a command for the whole mesh calls.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::anyhow;
use landbridge_api::admin::DescribeClusterRequest;
use landbridge_output::escaped;
use tokio::task::JoinSet;

use crate::client::admin::{Cluster, in_time};
use crate::client::contexts::{ClusterContext, Contexts};

/// All clusters that `clusterctl` knows.
#[derive(Default)]
pub(crate) struct Mesh {
    /// Those that respond. Each is there once, also if it has several names in the configuration.
    pub(crate) members: Vec<Member>,
    /// Errors of the others.
    pub(crate) unreachable: Vec<anyhow::Error>,
    /// The names that clusters call themselves, by their names in the configuration.
    own_names: BTreeMap<String, String>,
}

/// A cluster that responds.
pub(crate) struct Member {
    pub(crate) cluster: Cluster,
    /// The name that the cluster calls itself.
    pub(crate) name: String,
    /// Names of the connected clusters.
    pub(crate) peers: Vec<String>,
    /// Those of them that run Cilium.
    pub(crate) cilium_peers: Vec<String>,
    /// Fingerprint of its CA. Clusters of different meshes may have the same name.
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
    /// Calls all clusters of the configuration, and those of `names` that are contexts, at the same time.
    ///
    /// A cluster that needs longer than `timeout` is unreachable.
    pub(crate) async fn open(contexts: &Contexts, names: &[String], timeout: Duration) -> Self {
        let mut all: Vec<_> = names
            .iter()
            .filter_map(|name| contexts.find(name).ok())
            .collect();
        match contexts.find_all(&[]) {
            Ok(configured) => all.extend(configured),
            Err(error) if all.is_empty() => {
                return Self {
                    unreachable: vec![error],
                    ..Self::default()
                };
            }
            // The names are enough without a configuration.
            Err(_) => {}
        }
        Self::of(all, timeout).await
    }

    /// Calls only these clusters.
    pub(crate) async fn of(mut all: Vec<ClusterContext>, timeout: Duration) -> Self {
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all.dedup_by(|a, b| a.name == b.name);
        let open = |context: ClusterContext| async move {
            (
                context.name.clone(),
                Member::open_within(context, timeout).await,
            )
        };
        let mut opening: JoinSet<_> = all.into_iter().map(open).collect();
        let (mut members, mut unreachable) = (Vec::<Member>::new(), Vec::new());
        let mut own_names = BTreeMap::new();
        while let Some(Ok((name, opened))) = opening.join_next().await {
            let member = match opened {
                Ok(member) => member,
                Err(error) => {
                    unreachable.push((name, error));
                    continue;
                }
            };
            own_names.insert(member.cluster.context.name.clone(), member.name.clone());
            let known = members.iter().find(|known| known.name == member.name);
            match known {
                None => members.push(member),
                Some(known) if known.ca == member.ca => {}
                Some(known) => unreachable.push((
                    name,
                    anyhow!(
                        "{} and {} are different clusters named {}: use --config with those of one mesh",
                        known.cluster,
                        member.cluster,
                        escaped(&member.name)
                    ),
                )),
            }
        }
        members.sort_by(|a, b| a.name.cmp(&b.name));
        let mut mesh = Self {
            members,
            unreachable: Vec::new(),
            own_names,
        };
        // It has no admin API.
        unreachable.retain(|(name, _)| !mesh.cilium_peers().contains(name.as_str()));
        mesh.unreachable
            .extend(unreachable.into_iter().map(|(_, error)| error));
        mesh
    }

    /// Returns the connected clusters that run Cilium.
    pub(crate) fn cilium_peers(&self) -> BTreeSet<&str> {
        self.members
            .iter()
            .flat_map(|member| &member.cilium_peers)
            .map(String::as_str)
            .collect()
    }

    /// Returns the name that a cluster calls itself. `given` may be its name in the configuration.
    pub(crate) fn own_name(&self, given: &str) -> String {
        self.own_names
            .get(given)
            .map_or(given, String::as_str)
            .to_owned()
    }
}
