//! Reports a global service if its ports do not match those in another cluster.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{LocalPort, LocalService, NamespacedName};

use super::Services;
use crate::Problem;
use crate::maps::protocol_numbers;

impl Services<'_> {
    /// Finds clusters that cannot serve a port, because their backends have other ports.
    pub(super) fn other_ports(
        &self,
        name: &NamespacedName,
        service: &LocalService,
    ) -> impl Iterator<Item = Problem> {
        let remote = self
            .remote
            .iter()
            .filter(|_| service.global && !service.ports.is_empty());
        remote.filter_map(move |(cluster, records)| {
            let remote_service = records.service(name)?;
            let ports = remote_service
                .backends()
                .flat_map(|(_, backend)| &backend.ports);
            let ports: BTreeMap<_, _> = ports
                .map(|(name, port)| ((name, protocol_numbers(port.protocol)), port))
                .collect();

            let mut served = BTreeSet::new();
            let mut unused = None;
            for ((name, numbers), port) in ports {
                let names: BTreeSet<&str> =
                    remote_service.port_names(name, &service.ports).collect();
                let fits = |local_port: &&LocalPort| {
                    names.contains(local_port.name.as_str())
                        && protocol_numbers(local_port.protocol)
                            .iter()
                            .any(|number| numbers.contains(number))
                };
                let mut matching_ports = service.ports.iter().filter(fits).peekable();
                if matching_ports.peek().is_none() {
                    unused.get_or_insert((name, port));
                }
                served.extend(matching_ports.map(|local_port| &local_port.name));
            }

            // Extra ports on one side are fine. Report only if both clusters have an unmatched port.
            let (example, number) = unused?;
            let missing = service
                .ports
                .iter()
                .find(|local_port| !served.contains(&local_port.name))?;
            Some(Problem::OtherPorts {
                port: missing.port.get(),
                service: name.clone(),
                cluster: (*cluster).clone(),
                ports: format!("{example:?} {} {}", number.protocol, number.port),
            })
        })
    }
}
