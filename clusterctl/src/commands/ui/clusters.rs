//! Connections to all clusters, and their status.
//!
//! [`Clusters::watch`] is the only task that opens connections. HTTP handlers read the latest
//! status that it has published.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures_util::future::join_all;
use landbridge_api::admin::GetStatusRequest;
use landbridge_flows::FlowServer;
use landbridge_output::escaped_lines;
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataMap;

use super::state::{ClusterState, Status};
use crate::client::admin::{Cluster, relay_metadata};
use crate::client::contexts::ClusterContext;
use crate::terminal::reading::Unreachable;

/// The interval between status queries.
const INTERVAL: Duration = Duration::from_secs(1);
const REQUEST: GetStatusRequest = GetStatusRequest {
    without_paths: true,
    without_services: false,
};

pub(super) struct Clusters {
    contexts: Vec<ClusterContext>,
    timeout: Duration,
    state: watch::Sender<State>,
}

/// The connection state of one configured cluster.
#[derive(Default)]
struct Member {
    cluster: Option<Cluster>,
    /// The cluster's name in the mesh, which may differ from its context name.
    own_name: Option<String>,
}

/// The latest state of all clusters, shared with the HTTP handlers. It is cheap to clone.
#[derive(Clone, Default)]
pub(super) struct State {
    /// The flow relays of the clusters. A relay merges the network flows that nodes report.
    pub(super) servers: Arc<Vec<FlowServer>>,
    /// The status of all clusters as one line of JSON. Empty until they have been polled once.
    pub(super) status: Arc<str>,
}

impl State {
    /// Returns the gRPC metadata for flow queries. If several clusters are queried, it asks each
    /// cluster to report only the flows of its own nodes.
    pub(super) fn metadata(&self) -> MetadataMap {
        relay_metadata(self.servers.len())
    }
}

impl Clusters {
    pub(super) fn new(contexts: Vec<ClusterContext>, timeout: Duration) -> Self {
        let servers = contexts
            .iter()
            .map(|context| without_channel(context, "is not connected yet"));
        let servers = Arc::new(servers.collect());
        Self {
            contexts,
            timeout,
            state: watch::Sender::new(State {
                servers,
                ..State::default()
            }),
        }
    }

    pub(super) fn state(&self) -> watch::Receiver<State> {
        self.state.subscribe()
    }

    /// Polls all clusters and publishes their state until the future is dropped.
    pub(super) async fn watch<T>(&self) -> T {
        let mut members: Vec<Member> = self.contexts.iter().map(|_| Member::default()).collect();
        loop {
            let queries = self
                .contexts
                .iter()
                .zip(&mut members)
                .map(|(context, member)| self.ask(context, member));
            let mut clusters = Vec::new();
            let mut unreachable = Vec::new();
            for answer in join_all(queries).await {
                match answer {
                    Ok(cluster) => clusters.push(cluster),
                    Err(error) => unreachable.push(error),
                }
            }

            let servers = self
                .contexts
                .iter()
                .zip(&members)
                .map(|(context, member)| match &member.cluster {
                    Some(cluster) => cluster.flow_server(),
                    None => without_channel(context, "does not respond"),
                });
            let servers = Arc::new(servers.collect());
            let status: Arc<str> = json!({ "status": Status { clusters, unreachable } })
                .to_string()
                .into();

            // Always store the current connections for flow queries, but notify browsers only if
            // the clusters' status has changed.
            self.state.send_if_modified(|state| {
                let is_new = state.status != status;
                *state = State { servers, status };
                is_new
            });
            sleep(INTERVAL).await;
        }
    }

    /// Queries a cluster's state, reconnecting if the previous query failed.
    async fn ask(
        &self,
        context: &ClusterContext,
        member: &mut Member,
    ) -> Result<ClusterState, Unreachable> {
        let query = async {
            let cluster = match member.cluster.take() {
                Some(cluster) => cluster,
                None => Cluster::open(context.clone()).await?,
            };
            let status = cluster.api.clone().get_status(REQUEST).await;
            let status = status
                .map_err(|status| cluster.error(&status))?
                .into_inner();
            anyhow::Ok((cluster, status))
        };

        let timeout_error = || {
            anyhow!(
                "cluster {} did not respond within {:?}; check its apiserver",
                context.name,
                self.timeout
            )
        };
        match timeout(self.timeout, query)
            .await
            .unwrap_or_else(|_| Err(timeout_error()))
        {
            Ok((cluster, status)) => {
                *member = Member {
                    cluster: Some(cluster),
                    own_name: Some(status.cluster.clone()),
                };
                Ok(status.into())
            }
            Err(error) => {
                let reason = escaped_lines(&format!("{error:#}"));
                let name = member.own_name.as_ref().unwrap_or(&context.name).clone();
                Err(Unreachable { name, reason })
            }
        }
    }
}

fn without_channel(context: &ClusterContext, reason: &str) -> FlowServer {
    FlowServer {
        name: context.name.clone(),
        is_relay: true,
        channel: Err(reason.to_owned()),
        check: None,
    }
}
