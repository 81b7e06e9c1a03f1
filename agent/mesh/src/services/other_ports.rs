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
            let there = records.service(name)?;
            let ports = there.backends().flat_map(|(_, backend)| &backend.ports);
            let ports: BTreeMap<_, _> = ports
                .map(|(name, port)| ((name, protocol_numbers(port.protocol)), port))
                .collect();
            let (mut served, mut unused) = (BTreeSet::new(), None);
            for ((name, numbers), port) in ports {
                let names: BTreeSet<&str> = there.port_names(name, &service.ports).collect();
                let fits = |own: &&LocalPort| {
                    names.contains(own.name.as_str())
                        && protocol_numbers(own.protocol)
                            .iter()
                            .any(|number| numbers.contains(number))
                };
                let mut own = service.ports.iter().filter(fits).peekable();
                if own.peek().is_none() {
                    unused.get_or_insert((name, port));
                }
                served.extend(own.map(|own| &own.name));
            }
            // It is no mistake if only one of the two has more ports.
            let (example, number) = unused?;
            let missing = service
                .ports
                .iter()
                .find(|own| !served.contains(&own.name))?;
            Some(Problem::OtherPorts {
                port: missing.port.get(),
                service: name.clone(),
                cluster: (*cluster).clone(),
                ports: format!("{example:?} {} {}", number.protocol, number.port),
            })
        })
    }
}
