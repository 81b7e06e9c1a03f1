//! Reports a global service if its ports do not match those in another cluster.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{ClusterName, LocalPort, LocalService, NamespacedName};

use super::Services;
use crate::Problem;
use crate::maps::protocol_numbers;
use crate::records::RemoteService;

impl Services<'_> {
    /// Returns a problem for each remote cluster whose backends do not match a port of a global
    /// service.
    pub(super) fn other_ports(
        &self,
        name: &NamespacedName,
        service: &LocalService,
    ) -> impl Iterator<Item = Problem> {
        self.remote.iter().filter_map(move |(cluster, records)| {
            if !service.global || service.ports.is_empty() {
                return None;
            }
            port_mismatch(name, service, cluster, records.service(name)?)
        })
    }
}

/// Matches the backend ports in a remote cluster against the ports of the local service. Returns a
/// problem if both sides have a port without a counterpart, which suggests a naming mistake.
fn port_mismatch(
    name: &NamespacedName,
    service: &LocalService,
    cluster: &ClusterName,
    remote_service: &RemoteService,
) -> Option<Problem> {
    // Deduplicate the ports of all remote backends by name and protocol.
    let remote_ports = remote_service
        .backends()
        .flat_map(|(_, backend)| &backend.ports);
    let remote_ports: BTreeMap<_, _> = remote_ports
        .map(|(name, port)| ((name, protocol_numbers(port.protocol)), port))
        .collect();

    // Match the service's ports in this cluster with its ports in the remote cluster, by port name
    // and protocol.
    let mut matched_local_names = BTreeSet::new();
    let mut unmatched_remote_port = None;
    for ((port_name, protocols), port) in remote_ports {
        let local_names: BTreeSet<&str> = remote_service
            .port_names(port_name, &service.ports)
            .collect();
        let is_match = |local_port: &&LocalPort| {
            local_names.contains(local_port.name.as_str())
                && protocol_numbers(local_port.protocol)
                    .iter()
                    .any(|number| protocols.contains(number))
        };
        let mut matching_ports = service.ports.iter().filter(is_match).peekable();
        if matching_ports.peek().is_none() {
            unmatched_remote_port.get_or_insert((port_name, port));
        }
        matched_local_names.extend(matching_ports.map(|local_port| &local_port.name));
    }

    // A service may have extra ports in one of the two clusters. Report a problem only if each
    // cluster has a port that the other cluster lacks.
    let (remote_name, remote_port) = unmatched_remote_port?;
    let unmatched_local_port = service
        .ports
        .iter()
        .find(|local_port| !matched_local_names.contains(&local_port.name))?;
    Some(Problem::OtherPorts {
        port: unmatched_local_port.port.get(),
        service: name.clone(),
        cluster: cluster.clone(),
        ports: format!(
            "{remote_name:?} {} {}",
            remote_port.protocol, remote_port.port
        ),
    })
}
