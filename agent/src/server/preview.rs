//! Runs the recent connections of this node against changed policies, for `clusterctl policy preview`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_agent_mesh::{
    AddressName, ChangedVerdict, Effect, NodeRef, PolicyName, SeenConnection,
};
use landbridge_api::policies::node_policies_server::NodePolicies;
use landbridge_api::policies::{Change, NodePreviewRequest, PolicyRecord, PreviewResponse};
use landbridge_bpf_maps::Direction;
use landbridge_daemon::chain;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::trace::unavailable;
use crate::datapath::view::NodeView;
use crate::datapath::view::protocol::protocol_name;
use crate::flows::flow::FlowEndpoint;
use crate::flows::recent_connections::{SimilarConnections, recent_connections};
use crate::flows::ring::FlowRing;
use crate::flows::workload::{is_outside, workload};

/// The maximum size of a request, which has room for many policies of the largest size.
pub(super) const MAX_REQUEST_BYTES: usize = 16 << 20;

pub(super) struct PreviewService {
    pub(super) node: Arc<NodeRef>,
    pub(super) view: NodeView,
    pub(super) flows: watch::Receiver<FlowRing>,
}

/// Identifies a connection, so that it is counted once even if it has several flows.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ConnectionId {
    client: IpAddr,
    client_port: u16,
    server: IpAddr,
    server_port: u16,
    protocol: u8,
}

/// The fields by which connections are grouped and sorted into the rows of a policy preview.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChangeKey {
    effect: Effect,
    is_ingress: bool,
    client: String,
    server: String,
    protocol: u8,
    port: u16,
    query: Option<String>,
    request: Option<String>,
    policies: Vec<PolicyName>,
}

impl ChangeKey {
    fn into_change(self, connection_count: usize) -> Change {
        let effect = match self.effect {
            Effect::Allowed => "allowed",
            Effect::DependsOnName => "unknown",
            Effect::Dropped => "dropped",
        };

        Change {
            effect: effect.to_owned(),
            direction: if self.is_ingress { "ingress" } else { "egress" }.to_owned(),
            client: self.client,
            server: self.server,
            port: format!("{}/{}", self.port, protocol_name(self.protocol)),
            query: self.query.unwrap_or_default(),
            request: self.request.unwrap_or_default(),
            policies: self.policies.iter().map(ToString::to_string).collect(),
            connections: connection_count as u64,
        }
    }
}

/// Expands a group of connections that differ only in the client port into their connection IDs.
fn connection_ids(
    seen: &SeenConnection,
    similar: &SimilarConnections,
) -> impl Iterator<Item = ConnectionId> {
    similar
        .client_ports
        .iter()
        .map(move |&client_port| ConnectionId {
            client: seen.client.address,
            client_port,
            server: seen.server.address,
            server_port: seen.port,
            protocol: seen.protocol,
        })
}

#[tonic::async_trait]
impl NodePolicies for PreviewService {
    /// Evaluates this node's recent connections against the proposed policies, and returns the
    /// connections whose verdict would change. The policies are not applied.
    async fn preview(
        &self,
        request: Request<NodePreviewRequest>,
    ) -> Result<Response<PreviewResponse>, Status> {
        let parse_record = |PolicyRecord { name, value }| {
            let invalid = |_| Status::invalid_argument(format!("invalid policy name {name:?}"));
            Ok((name.parse().map_err(invalid)?, value))
        };
        let records = request.into_inner().records.into_iter().map(parse_record);
        let records = records.collect::<Result<_, Status>>()?;

        // Connections that differ only in the client port are evaluated once, as a group.
        let (connection_groups, oldest_flow_time) = recent_connections(&self.flows).await;
        let (seen, similar): (Vec<_>, Vec<_>) = connection_groups.into_iter().unzip();
        let preview = self
            .view
            .preview(records, seen.clone())
            .await
            .map_err(|error| unavailable(&error))?;
        let preview = preview.map_err(|error| Status::invalid_argument(chain(&error)))?;

        let changes = self.group_changes(preview.changes, &seen, &similar);
        let all_connections: BTreeSet<_> = seen
            .iter()
            .zip(&similar)
            .flat_map(|(seen, similar)| connection_ids(seen, similar))
            .collect();

        let period = oldest_flow_time.and_then(|time| time.elapsed().ok());
        let warning = "nodes report most of their own connections only while a host policy has rules for that direction: \
                       apply it with hostFirewall.auditMode=true to see those";
        Ok(Response::new(PreviewResponse {
            changes,
            connections: all_connections.len() as u64,
            period_millis: period.map_or(0, |period| {
                period.as_millis().try_into().unwrap_or(u64::MAX)
            }),
            warnings: if preview.misses_host_flows {
                vec![warning.to_owned()]
            } else {
                Vec::new()
            },
            is_incomplete: preview.misses_host_flows,
            ..PreviewResponse::default()
        }))
    }
}

impl PreviewService {
    /// Groups the connections whose policy verdict would change into the rows of the preview.
    ///
    /// Connections that differ only in the client port were evaluated together. Each verdict has an
    /// index into two parallel slices: `seen` holds the connection that was evaluated, and
    /// `similar` holds the endpoints and client ports that it represents.
    fn group_changes(
        &self,
        verdicts: Vec<ChangedVerdict>,
        seen: &[SeenConnection],
        similar: &[SimilarConnections],
    ) -> Vec<Change> {
        // A connection can appear twice, because only some of its recorded flows may include the
        // server's DNS name. Find the connections with a name, to skip their duplicates below.
        let named_connections: BTreeSet<_> = seen
            .iter()
            .zip(similar)
            .filter(|(seen, _)| seen.server_name.is_some())
            .flat_map(|(seen, similar)| connection_ids(seen, similar))
            .collect();

        let mut rows = BTreeMap::<ChangeKey, BTreeSet<ConnectionId>>::new();
        for verdict in verdicts {
            let seen = &seen[verdict.connection];
            let similar = &similar[verdict.connection];
            let key = ChangeKey {
                effect: verdict.effect,
                is_ingress: verdict.direction == Direction::Ingress,
                client: self.name_of(&similar.client),
                server: self.name_of(&similar.server),
                protocol: seen.protocol,
                port: seen.port,
                query: seen.query.clone(),
                request: seen.request.as_ref().map(ToString::to_string),
                policies: verdict.policies,
            };

            let has_server_name = seen.server_name.is_some();
            let is_duplicate =
                |id: &ConnectionId| !has_server_name && named_connections.contains(id);
            let connections = connection_ids(seen, similar).filter(|id| !is_duplicate(id));
            rows.entry(key).or_default().extend(connections);
        }

        rows.into_iter()
            .filter(|(_, connections)| !connections.is_empty())
            .map(|(key, connections)| key.into_change(connections.len()))
            .collect()
    }

    /// Returns the workload name of an endpoint. For an external endpoint, returns the DNS name or
    /// IP address that a policy rule would need.
    fn name_of(&self, end: &FlowEndpoint) -> String {
        match end.name.as_deref() {
            Some(AddressName::Host(name)) => name.clone(),
            Some(AddressName::Node(node)) if is_outside(end) => format!("outside, through {node}"),
            _ if is_outside(end) => end.address.to_string(),
            _ => {
                let workload = workload(end, &self.node.cluster);
                let parts = [workload.cluster, workload.namespace, workload.name];
                parts
                    .into_iter()
                    .filter(|part| !part.is_empty())
                    .collect::<Vec<_>>()
                    .join("/")
            }
        }
    }
}
