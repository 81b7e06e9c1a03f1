//! Connections to all clusters, and their status.
//!
//! [`Clusters::watch`] is the only task that opens connections. Pages read its latest result.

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

/// Time between two looks at the status.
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

/// A cluster, as far as it is known.
#[derive(Default)]
struct Member {
    cluster: Option<Cluster>,
    /// The name that the cluster calls itself. Its context may have another one.
    own_name: Option<String>,
}

/// What pages need. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct State {
    /// The flow relays.
    pub(super) servers: Arc<Vec<FlowServer>>,
    /// A line for the page. Empty until all clusters were asked.
    pub(super) status: Arc<str>,
}

impl State {
    /// For calls of all flow relays.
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

    /// Asks all clusters again and again, until the future is dropped.
    pub(super) async fn watch<T>(&self) -> T {
        let mut members: Vec<Member> = self.contexts.iter().map(|_| Member::default()).collect();
        loop {
            let asked = self
                .contexts
                .iter()
                .zip(&mut members)
                .map(|(context, member)| self.ask(context, member));
            let (mut clusters, mut unreachable) = (Vec::new(), Vec::new());
            for answer in join_all(asked).await {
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
            self.state.send_if_modified(|state| {
                let is_new = state.status != status;
                *state = State { servers, status };
                is_new
            });
            sleep(INTERVAL).await;
        }
    }

    /// Returns the state of a cluster. Opens the connection again if it has failed.
    async fn ask(
        &self,
        context: &ClusterContext,
        member: &mut Member,
    ) -> Result<ClusterState, Unreachable> {
        let asked = async {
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
        let late = || {
            anyhow!(
                "cluster {} did not respond within {:?}; check its apiserver",
                context.name,
                self.timeout
            )
        };
        match timeout(self.timeout, asked)
            .await
            .unwrap_or_else(|_| Err(late()))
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
