//! Implements Hubble's `observer.Observer` gRPC service by merging the responses of many nodes.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::stream::{Stream, StreamExt};
use landbridge_api::certificates::hubble_server_name;
use landbridge_api::hubble::observer::observer_server::Observer;
use landbridge_api::hubble::observer::{
    GetEventsRequest, GetEventsResponse, GetFlowsRequest, GetFlowsResponse, GetNamespacesRequest,
    GetNamespacesResponse, GetNodesRequest, GetNodesResponse, Namespace, Node, ServerStatusRequest,
    ServerStatusResponse, Tls,
};
use landbridge_api::hubble::relay::NodeState;
use landbridge_flows::{FlowServer, FlowServers, OWN_NODES_ONLY, merged_flows};
use landbridge_kvstore_schema::{ClusterName, ObjectName};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::access::{Access, Client};
use super::limits::Limits;
use super::servers::{ObserverClient, Servers, call_all};
use super::status::{speaks_for, total};

#[derive(Clone)]
pub(super) struct RelayService {
    pub(super) access: Access,
    pub(super) servers: Arc<Servers>,
    pub(super) limits: Arc<Limits>,
    pub(super) stop: CancellationToken,
}

pub(super) type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl RelayService {
    /// Returns the agents and peer relays whose flows the requesting client may read.
    pub(super) fn servers<T>(&self, request: &Request<T>) -> Result<(Client, FlowServers), Status> {
        let client = self.access.client(request.extensions())?;
        let servers = Arc::clone(&self.servers);
        let own_only = client != Client::Own || request.metadata().contains_key(OWN_NODES_ONLY);
        Ok((
            client,
            Arc::new(move || {
                if own_only {
                    servers.agents()
                } else {
                    servers.all()
                }
            }),
        ))
    }
}

#[tonic::async_trait]
impl Observer for RelayService {
    type GetFlowsStream = Responses<GetFlowsResponse>;
    type GetAgentEventsStream = Responses<GetEventsResponse>;
    type GetDebugEventsStream = Responses<GetEventsResponse>;

    async fn get_flows(
        &self,
        request: Request<GetFlowsRequest>,
    ) -> Result<Response<Self::GetFlowsStream>, Status> {
        let (client, servers) = self.servers(&request)?;
        let permits = self.limits.admit(&client, servers().len())?;

        let flows = merged_flows(servers, request.into_inner(), MetadataMap::new());
        let flows = flows.map(move |response| {
            // The stream owns the concurrency permits, so that they are held until it is dropped.
            let _until_the_end = &permits;
            response
        });
        let flows = flows.take_until(Access::revoked(self.access.readers(), client));
        Ok(Response::new(Box::pin(
            flows.take_until(self.stop.clone().cancelled_owned()),
        )))
    }

    async fn get_agent_events(
        &self,
        _: Request<GetEventsRequest>,
    ) -> Result<Response<Self::GetAgentEventsStream>, Status> {
        Err(Status::unimplemented(
            "agents report no agent events, see their logs",
        ))
    }

    async fn get_debug_events(
        &self,
        _: Request<GetEventsRequest>,
    ) -> Result<Response<Self::GetDebugEventsStream>, Status> {
        Err(Status::unimplemented("agents report no debug events"))
    }

    async fn get_nodes(
        &self,
        request: Request<GetNodesRequest>,
    ) -> Result<Response<GetNodesResponse>, Status> {
        let (client, servers) = self.servers(&request)?;
        let _permits = self.limits.admit_short(&client)?;

        // Ask each local agent for its status, and each peer cluster's relay for its node list.
        // Only relays have a response validator (`check`), which tells them apart from agents.
        let (peers, agents) = servers()
            .into_iter()
            .partition(|server| server.check.is_some());
        let agents = call_all(agents, async |mut server: ObserverClient| {
            server.server_status(ServerStatusRequest {}).await
        });
        let peers = call_all(peers, async |mut server: ObserverClient| {
            server.get_nodes(GetNodesRequest {}).await
        });
        let (agents, peers) = tokio::join!(agents, peers);

        let agents = agents
            .into_iter()
            .map(|(server, status)| self.node(server.name, status));
        let peers = peers
            .into_iter()
            .flat_map(|(server, response)| nodes_of_peer(&server, response));
        Ok(Response::new(GetNodesResponse {
            nodes: agents.chain(peers).collect(),
        }))
    }

    /// Returns the sorted namespaces that the agents and peer relays report. Servers that do not
    /// respond and invalid names are skipped.
    async fn get_namespaces(
        &self,
        request: Request<GetNamespacesRequest>,
    ) -> Result<Response<GetNamespacesResponse>, Status> {
        let (client, servers) = self.servers(&request)?;
        let _permits = self.limits.admit_short(&client)?;

        let call =
            async |mut server: ObserverClient| server.get_namespaces(GetNamespacesRequest {}).await;
        let responses = call_all(servers(), call).await;
        let all_namespaces = responses
            .into_iter()
            .filter_map(|(_, response)| response.ok());
        let all_namespaces = all_namespaces.flat_map(|response| response.namespaces);

        let is_valid = |(cluster, namespace): &(String, String)| {
            (cluster.is_empty() || ClusterName::new(cluster).is_ok())
                && ObjectName::new(namespace).is_ok()
        };
        let sorted: BTreeSet<_> = all_namespaces
            .map(|entry| (entry.cluster, entry.namespace))
            .filter(is_valid)
            .collect();
        let namespaces = sorted
            .into_iter()
            .map(|(cluster, namespace)| Namespace { cluster, namespace });
        Ok(Response::new(GetNamespacesResponse {
            namespaces: namespaces.collect(),
        }))
    }

    async fn server_status(
        &self,
        request: Request<ServerStatusRequest>,
    ) -> Result<Response<ServerStatusResponse>, Status> {
        let (client, servers) = self.servers(&request)?;
        let _permits = self.limits.admit_short(&client)?;
        let call =
            async |mut server: ObserverClient| server.server_status(ServerStatusRequest {}).await;
        Ok(Response::new(total(call_all(servers(), call).await)))
    }
}

impl RelayService {
    /// Builds the Hubble node entry for a local node from its agent's status response. `name` has
    /// the form `<cluster>/<node>`. If the status call failed, the node is reported as unavailable.
    fn node(&self, name: String, status: Result<ServerStatusResponse, Status>) -> Node {
        let cluster = &self.servers.cluster;
        let node = name
            .split_once('/')
            .and_then(|(_, node)| ObjectName::new(node).ok());
        let address = node
            .as_ref()
            .and_then(|node| self.servers.agents.address(node));
        let tls = node.map(|node| {
            let server_name = hubble_server_name(node.as_str(), cluster.as_str());
            Tls {
                enabled: true,
                server_name,
            }
        });

        let state = if status.is_ok() {
            NodeState::NodeConnected
        } else {
            NodeState::NodeUnavailable
        };
        let status = status.unwrap_or_default();
        Node {
            name,
            version: status.version,
            address: address.map_or_default(|address| address.to_string()),
            state: state.into(),
            tls,
            uptime_ns: status.uptime_ns,
            num_flows: status.num_flows,
            max_flows: status.max_flows,
            seen_flows: status.seen_flows,
        }
    }
}

/// Returns the valid nodes that a peer's flow relay lists. If the relay did not respond, returns a
/// single unavailable node that is named after the peer.
fn nodes_of_peer(server: &FlowServer, response: Result<GetNodesResponse, Status>) -> Vec<Node> {
    let Ok(GetNodesResponse { nodes }) = response else {
        let state = NodeState::NodeUnavailable.into();
        return vec![Node {
            name: server.name.clone(),
            state,
            ..Node::default()
        }];
    };

    let is_text = |text: &str| !text.contains(char::is_control);
    let is_valid = |node: &Node| {
        let server_name = node.tls.as_ref().map_or("", |tls| &tls.server_name);
        speaks_for(server, &node.name)
            && [&node.version, &node.address, server_name]
                .into_iter()
                .all(is_text)
    };
    nodes.into_iter().filter(is_valid).collect()
}
