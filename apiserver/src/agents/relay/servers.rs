//! The upstream servers from which the relay reads flows: local agents and the relays of peers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use landbridge_api::hubble::observer::observer_client;
use landbridge_flows::FlowServer;
use landbridge_kvstore_schema::{ClusterName, ObjectName};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::peers::PeerRelays;
use crate::agents::AgentConnections;

/// Timeout for a unary call to an agent or relay. It is below the 12 s timeout of Hubble clients.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of agents and peer relays that are called concurrently for one request.
const MAX_CALLS: usize = 64;

pub(super) type ObserverClient = observer_client::ObserverClient<Channel>;

pub(super) struct Servers {
    /// The name of the local cluster.
    pub(super) cluster: ClusterName,
    pub(super) agents: AgentConnections,
    pub(super) peers: PeerRelays,
}

impl Servers {
    /// Returns the agents of this cluster.
    pub(super) fn agents(&self) -> Vec<FlowServer> {
        // While the apiserver starts, the nodes are not known yet, so return no agents.
        let nodes = self.agents.nodes().unwrap_or_default();
        nodes.iter().map(|node| self.agent(node)).collect()
    }

    fn agent(&self, node: &ObjectName) -> FlowServer {
        let channel = self.agents.channel(node).map_err(|error| error.to_string());
        FlowServer {
            name: format!("{}/{node}", self.cluster),
            is_relay: false,
            channel,
            check: None,
        }
    }

    /// Returns all servers to read flows from: this cluster's agents, and the flow relays of
    /// connected clusters.
    pub(super) fn all(&self) -> Vec<FlowServer> {
        let mut servers = self.agents();
        servers.extend(self.peers.servers());
        servers
    }
}

/// Makes the same unary call to all given agents and peer relays concurrently, with a timeout for
/// each call. Returns their responses in the order of `servers`.
pub(super) async fn call_all<T: Send + 'static, F>(
    servers: Vec<FlowServer>,
    call: impl Fn(ObserverClient) -> F + Send + Sync + 'static,
) -> Vec<(FlowServer, Result<T, Status>)>
where
    F: Future<Output = Result<Response<T>, Status>> + Send,
{
    let call = Arc::new(call);
    let calls = servers.into_iter().map(|server| {
        let call = Arc::clone(&call);
        async move {
            let response = match &server.channel {
                Ok(channel) => {
                    timeout(CALL_TIMEOUT, call(ObserverClient::new(channel.clone()))).await
                }
                Err(reason) => Ok(Err(Status::unavailable(reason))),
            };
            let timeout_error = || {
                Err(Status::deadline_exceeded(format!(
                    "no response within {CALL_TIMEOUT:?}"
                )))
            };
            let response = response
                .unwrap_or_else(|_| timeout_error())
                .map(Response::into_inner);
            (server, response)
        }
    });

    // Box the futures, because the compiler cannot otherwise prove that they are `Send`.
    let calls: Vec<_> = calls.map(Box::pin).collect();
    stream::iter(calls).buffered(MAX_CALLS).collect().await
}
