//! Finds the distinct connections among the recent flows.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use landbridge_agent_mesh::{AddressName, Request, SeenConnection, SeenEndpoint};
use landbridge_bpf_maps::EventKind;
use landbridge_proxy_contract::events::Details;
use tokio::sync::watch;
use tokio::task::yield_now;

use super::ring::{CHUNK_LEN, Entry, FlowRing};
use crate::flows::flow::{Flow, FlowDetails, FlowEndpoint, Verdict};

/// The maximum number of distinct connections against which a policy change is previewed. The limit
/// exists because the BPF maps are not updated while the connections are checked.
const MAX_CONNECTIONS: usize = 8192;

/// A group of observed connections that differ only in the client's port.
pub(crate) struct SimilarConnections {
    pub(crate) client: FlowEndpoint,
    pub(crate) server: FlowEndpoint,
    pub(crate) client_ports: BTreeSet<u16>,
}

/// Collects the distinct connections in the flow buffer, scanning from the newest flow backwards
/// until `MAX_CONNECTIONS` are found. Also returns the time of the oldest flow that was scanned.
pub(crate) async fn recent_connections(
    ring: &watch::Receiver<FlowRing>,
) -> (
    BTreeMap<SeenConnection, SimilarConnections>,
    Option<SystemTime>,
) {
    let mut connections = BTreeMap::new();
    let mut oldest_flow_time = None;
    let mut end = ring.borrow().end();
    loop {
        let chunk = ring
            .borrow()
            .read(end.saturating_sub(CHUNK_LEN as u64)..end);
        end -= chunk.entries.len() as u64;

        for entry in chunk.entries.iter().rev() {
            if connections.len() == MAX_CONNECTIONS {
                return (connections, oldest_flow_time);
            }
            let Entry::Flow(flow) = entry else { continue };
            oldest_flow_time = Some(flow.time);
            let Some((seen, client, server)) = connection_of(flow) else {
                continue;
            };
            let similar = || SimilarConnections {
                client: client.clone(),
                server: server.clone(),
                client_ports: BTreeSet::new(),
            };
            connections
                .entry(seen)
                .or_insert_with(similar)
                .client_ports
                .insert(client.port);
        }

        if chunk.entries.is_empty() {
            return (connections, oldest_flow_time);
        }
        yield_now().await;
    }
}

/// Returns the client and the server of a flow, or `None` if the flow does not represent a
/// connection or request that policies would evaluate.
fn client_and_server(flow: &Flow) -> Option<(&FlowEndpoint, &FlowEndpoint)> {
    let source = flow.source.as_ref()?;
    let destination = flow.destination.as_ref()?;
    match &flow.details {
        FlowDetails::Dns(event) if event.answer.is_none() => Some((source, destination)),
        FlowDetails::Request(event) if event.response.is_none() => Some((source, destination)),
        FlowDetails::Packet(packet) => match (packet.kind, packet.is_reply) {
            (EventKind::PolicyVerdict, _) | (EventKind::Trace, Some(false)) => {
                Some((source, destination))
            }
            // Also derive connections from reply packets, because only the server's packets are
            // traced if the server sends first.
            (EventKind::Trace, Some(true)) if packet.icmp_type.is_none() => {
                Some((destination, source))
            }
            _ => None,
        },
        FlowDetails::Dns(_) | FlowDetails::Request(_) | FlowDetails::Socket(_) => None,
    }
}

/// Describes a flow's connection in the terms that policies match on, and returns it with its client
/// and server. Returns `None` for flows that policies do not evaluate, such as traffic that is still
/// addressed to a service.
fn connection_of(flow: &Flow) -> Option<(SeenConnection, &FlowEndpoint, &FlowEndpoint)> {
    let (client, server) = client_and_server(flow)?;
    let icmp_type = match &flow.details {
        FlowDetails::Packet(packet) => packet.icmp_type,
        _ => None,
    };
    let query = match &flow.details {
        FlowDetails::Dns(event) => Some(event.question.name.clone()),
        _ => None,
    };
    let server_name = match server.name.as_deref() {
        Some(AddressName::Service(_)) => return None,
        Some(AddressName::Host(name)) => Some(name.clone()),
        _ => None,
    };

    let seen = SeenConnection {
        client: SeenEndpoint {
            address: client.address,
            identity: client.identity,
        },
        server: SeenEndpoint {
            address: server.address,
            identity: server.identity,
        },
        protocol: flow.protocol,
        port: icmp_type.unwrap_or(server.port),
        server_name,
        query,
        request: request_of(flow),
        was_denied: flow.verdict != Verdict::Forwarded,
    };
    Some((seen, client, server))
}

fn request_of(flow: &Flow) -> Option<Request> {
    let FlowDetails::Request(event) = &flow.details else {
        return None;
    };
    match &event.details {
        Details::Http(http) => Some(Request::Http {
            method: http.method.clone(),
            host: Some(http.host.clone()),
            target: http.target.clone(),
        }),
        Details::Kafka(kafka) => Some(Request::Kafka {
            api: kafka.api,
            topic: kafka.topic.clone(),
        }),
        Details::Tls { server_name } => server_name
            .clone()
            .map(|server_name| Request::Tls { server_name }),
        Details::Unknown { .. }
        | Details::TlsFailed { .. }
        | Details::Overloaded
        | Details::Authenticated { .. }
        | Details::Unauthenticated { .. } => None,
    }
}
