//! Runs the recent connections of this node against changed policies, for `clusterctl policy preview`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_agent_mesh::{AddressName, ChangedVerdict, Effect, NodeRef, SeenConnection};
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
use crate::flows::recent_connections::recent_connections;
use crate::flows::ring::FlowRing;
use crate::flows::workload::{is_outside, workload};

/// Largest request: many policies of the largest size.
pub(super) const MAX_REQUEST_BYTES: usize = 16 << 20;

pub(super) struct PreviewService {
    pub(super) node: Arc<NodeRef>,
    pub(super) view: NodeView,
    pub(super) flows: watch::Receiver<FlowRing>,
}

#[tonic::async_trait]
impl NodePolicies for PreviewService {
    async fn preview(
        &self,
        request: Request<NodePreviewRequest>,
    ) -> Result<Response<PreviewResponse>, Status> {
        let records =
            request
                .into_inner()
                .records
                .into_iter()
                .map(|PolicyRecord { name, value }| {
                    let invalid =
                        |_| Status::invalid_argument(format!("invalid name of a policy {name:?}"));
                    Ok((name.parse().map_err(invalid)?, value))
                });
        let records = records.collect::<Result<_, Status>>()?;
        let (found, oldest) = recent_connections(&self.flows).await;
        let (seen, similar): (Vec<_>, Vec<_>) = found.into_iter().unzip();
        let preview = self
            .view
            .preview(records, seen.clone())
            .await
            .map_err(|error| unavailable(&error))?;
        let preview = preview.map_err(|error| Status::invalid_argument(chain(&error)))?;

        // Several flows of one connection may know more or less about it.
        let connections_at = |at: usize| {
            let SeenConnection {
                client,
                server,
                protocol,
                port,
                ..
            } = seen[at];
            similar[at]
                .client_ports
                .iter()
                .map(move |own| (client.0, *own, server.0, port, protocol))
        };
        let named: BTreeSet<_> = (0..seen.len())
            .filter(|at| seen[*at].server_name.is_some())
            .flat_map(connections_at)
            .collect();
        let mut changes = BTreeMap::<_, BTreeSet<_>>::new();
        for ChangedVerdict {
            connection: at,
            effect,
            direction,
            policies,
        } in preview.changes
        {
            let ends = [&similar[at].client, &similar[at].server].map(|end| self.name_of(end));
            let connections = connections_at(at)
                .filter(|one| seen[at].server_name.is_some() || !named.contains(one));
            let key = (
                effect,
                direction == Direction::Ingress,
                ends,
                seen[at].protocol,
                seen[at].port,
                (
                    seen[at].query.clone(),
                    seen[at].request.as_ref().map(ToString::to_string),
                ),
                policies,
            );
            changes.entry(key).or_default().extend(connections);
        }
        let changes = changes
            .into_iter()
            .filter(|(_, connections)| !connections.is_empty());
        let changes = changes.map(
            |(
                (effect, is_ingress, [client, server], protocol, port, (query, request), policies),
                connections,
            )| Change {
                effect: match effect {
                    Effect::Allowed => "allowed",
                    Effect::DependsOnName => "unknown",
                    Effect::Dropped => "dropped",
                }
                .to_owned(),
                direction: if is_ingress { "ingress" } else { "egress" }.to_owned(),
                client,
                server,
                port: format!("{port}/{}", protocol_name(protocol)),
                query: query.unwrap_or_default(),
                request: request.unwrap_or_default(),
                policies: policies.iter().map(ToString::to_string).collect(),
                connections: connections.len() as u64,
            },
        );
        let period = oldest.and_then(|time| time.elapsed().ok());
        let warning = "nodes report most of their own connections only while a host policy has rules for that direction: \
                       apply it with hostFirewall.auditMode=true to see those";
        Ok(Response::new(PreviewResponse {
            changes: changes.collect(),
            connections: (0..seen.len())
                .flat_map(connections_at)
                .collect::<BTreeSet<_>>()
                .len() as u64,
            period_millis: period.map_or(0, |period| {
                period.as_millis().try_into().unwrap_or(u64::MAX)
            }),
            warnings: preview
                .misses_host_flows
                .then(|| warning.to_owned())
                .into_iter()
                .collect(),
            is_incomplete: preview.misses_host_flows,
            ..PreviewResponse::default()
        }))
    }
}

impl PreviewService {
    /// Returns the workload, or outside of the mesh, the name or address that a rule would need.
    fn name_of(&self, end: &FlowEndpoint) -> String {
        match end.name.as_deref() {
            Some(AddressName::Host(name)) => name.clone(),
            Some(AddressName::Node(node)) if is_outside(end) => format!("outside, through {node}"),
            _ if is_outside(end) => end.address.to_string(),
            _ => {
                let found = workload(end, &self.node.cluster);
                let parts = [found.cluster, found.namespace, found.name];
                parts
                    .into_iter()
                    .filter(|part| !part.is_empty())
                    .collect::<Vec<_>>()
                    .join("/")
            }
        }
    }
}
