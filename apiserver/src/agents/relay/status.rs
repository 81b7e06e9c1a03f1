//! Combines the Hubble status of several agents and peer relays. This module does no I/O.

use landbridge_api::hubble::observer::ServerStatusResponse;
use landbridge_flows::FlowServer;
use landbridge_kvstore_schema::ObjectName;
use tonic::Status;

/// Maximum number of unavailable nodes that the relay status lists by name.
const MAX_NAMES: usize = 10;
/// Plausibility limits for a peer's nodes, flows and flows per second. They also keep the sums over
/// all peers from overflowing.
const MAX_NODES: u32 = 100_000;
const MAX_FLOWS: u64 = 1 << 54;
const MAX_RATE: f64 = 1e10;

/// Adds up the status responses of agents and peer relays into the status of this relay. A server
/// that did not respond, or a peer that reports implausible values, counts as one unavailable node.
pub(super) fn total(
    responses: Vec<(FlowServer, Result<ServerStatusResponse, Status>)>,
) -> ServerStatusResponse {
    let mut total = ServerStatusResponse {
        version: concat!("landbridge-apiserver ", env!("CARGO_PKG_VERSION")).to_owned(),
        ..ServerStatusResponse::default()
    };
    let mut connected = 0;
    let mut unavailable = 0;

    for (server, response) in responses {
        // Trust the status of local agents, but ignore implausible values from peer clusters'
        // relays. Only those relays have a `check` function.
        let is_trusted = server.check.is_none();
        let Some(status) = response
            .ok()
            .filter(|status| is_trusted || is_possible(status))
        else {
            unavailable += 1;
            total.unavailable_nodes.push(server.name);
            continue;
        };

        // A relay reports how many nodes it is connected to. An agent leaves that field unset, and
        // counts as one node.
        connected += status.num_connected_nodes.unwrap_or(1);
        unavailable += status.num_unavailable_nodes.unwrap_or(0);
        let names = status.unavailable_nodes.into_iter();
        total
            .unavailable_nodes
            .extend(names.filter(|name| speaks_for(&server, name)));

        total.num_flows = total.num_flows.saturating_add(status.num_flows);
        total.max_flows = total.max_flows.saturating_add(status.max_flows);
        total.seen_flows = total.seen_flows.saturating_add(status.seen_flows);
        total.flows_rate += status.flows_rate;
        if is_trusted {
            total.uptime_ns = total.uptime_ns.max(status.uptime_ns);
        }
    }

    total.unavailable_nodes.truncate(MAX_NAMES);
    total.num_connected_nodes = Some(connected);
    total.num_unavailable_nodes = Some(unavailable);
    total
}

fn is_possible(status: &ServerStatusResponse) -> bool {
    [status.num_connected_nodes, status.num_unavailable_nodes]
        .iter()
        .flatten()
        .all(|nodes| *nodes <= MAX_NODES)
        && [status.num_flows, status.max_flows, status.seen_flows]
            .iter()
            .all(|flows| *flows <= MAX_FLOWS)
        && (0.0..=MAX_RATE).contains(&status.flows_rate)
}

/// Returns whether `server` may report on the node `name`. A peer's relay is not trusted, so it may
/// only name its own cluster or the nodes of that cluster.
pub(super) fn speaks_for(server: &FlowServer, name: &str) -> bool {
    let Some((cluster, node)) = name.split_once('/') else {
        return server.name == name;
    };
    server.check.is_none() || (cluster == server.name && ObjectName::new(node).is_ok())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_peer_with_impossible_values_is_unavailable() {
        let own = FlowServer {
            name: "paris/n1".to_owned(),
            is_relay: false,
            channel: Err(String::new()),
            check: None,
        };
        let peer = FlowServer {
            name: "lyon".to_owned(),
            check: Some(Arc::new(|_| Ok(()))),
            ..own.clone()
        };
        let valid = ServerStatusResponse {
            flows_rate: 2.0,
            num_flows: 5,
            ..ServerStatusResponse::default()
        };
        let with = |status| {
            total(vec![
                (own.clone(), Ok(valid.clone())),
                (peer.clone(), Ok(status)),
            ])
        };
        let both = with(ServerStatusResponse {
            num_connected_nodes: Some(3),
            ..valid.clone()
        });
        assert_eq!((both.num_connected_nodes, both.num_flows), (Some(4), 10));
        for status in [
            ServerStatusResponse {
                num_connected_nodes: Some(u32::MAX),
                ..valid.clone()
            },
            ServerStatusResponse {
                num_flows: u64::MAX,
                ..valid.clone()
            },
            ServerStatusResponse {
                flows_rate: f64::NAN,
                ..valid.clone()
            },
            ServerStatusResponse {
                flows_rate: -2.0,
                ..valid.clone()
            },
        ] {
            let total = with(status);
            assert_eq!((total.num_connected_nodes, total.num_flows), (Some(1), 5));
            assert_eq!(total.unavailable_nodes, ["lyon"]);
        }
    }
}
