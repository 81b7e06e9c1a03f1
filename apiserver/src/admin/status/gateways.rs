//! Reports a problem for each Gateway that depends on a node whose agent is down.

use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{Gateway, LocalService, NamespacedName, ObjectName};

use super::snapshot::StatusSnapshot;

pub(super) fn problems(snapshot: &StatusSnapshot, problems: &mut Vec<Problem>) {
    for (name, service) in &snapshot.services {
        let Some(gateway) = gateway_name(name) else {
            continue;
        };

        let takeovers = takeovers(snapshot, service);
        if !takeovers.is_empty() {
            let takeovers = takeovers.join(", and ");
            problems.push(Problem::new(
                &checks::GATEWAYS,
                format!(
                    "Gateway {gateway}: {takeovers} from a node whose agent and proxy are down"
                ),
            ));
        } else if let Some(node) = node_without_agent(snapshot, service) {
            problems.push(Problem::new(
                &checks::GATEWAYS,
                format!(
                    "Gateway {gateway}: node {node} serves it only as long as its proxy keeps running, because its agent does not report"
                ),
            ));
        }
    }
}

/// Returns the name of the Gateway that a Service was created for. A long name is shortened, as in the name of the Service.
fn gateway_name(service: &NamespacedName) -> Option<String> {
    let name = service
        .name
        .as_str()
        .strip_prefix(Gateway::SERVICE_PREFIX)?;
    Some(format!("{}/{name}", service.namespace))
}

/// Returns a status message for each load balancer IP of the Service that has failed over to a
/// standby node.
fn takeovers(snapshot: &StatusSnapshot, service: &LocalService) -> Vec<String> {
    let mut takeovers = Vec::new();
    for (node, report) in &snapshot.reports {
        let addresses = report
            .taken_over_addresses
            .intersection(&service.external.announced);
        takeovers.extend(addresses.map(|address| format!("node {node} has taken over {address}")));
    }
    takeovers
}

/// Returns the first node that runs a backend of the Service but has no status report from its
/// agent.
fn node_without_agent<'a>(
    snapshot: &StatusSnapshot,
    service: &'a LocalService,
) -> Option<&'a ObjectName> {
    service
        .all_backends()
        .filter_map(|(_, backend)| backend.node.as_ref())
        .find(|node| snapshot.nodes.contains_key(*node) && !snapshot.reports.contains_key(*node))
}
