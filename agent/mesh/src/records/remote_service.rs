//! A compact form of another cluster's service, since a mesh may have half a million backends.

use std::collections::BTreeMap;
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    Backend, ClusterService, LocalPort, NamespacedName, Ports, ServicePort, Zone,
};

/// The fields of a [`ClusterService`] record that the agent uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RemoteService {
    /// The backend addresses, grouped by their ports and zone hints. Most services have one group,
    /// or one group per zone.
    groups: Box<[(BackendSettings, Box<[IpAddr]>)]>,
    /// The number of the service's pods that are not ready. See [`ClusterService::not_ready`].
    pub(crate) not_ready: u32,
    /// One address of the service with its ports. `None` for a headless service.
    frontend: Option<Box<(IpAddr, PortList)>>,
}

/// The fields of a remote [`Backend`] that the agent uses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackendSettings {
    pub(crate) ports: PortList,
    /// The zones whose clients should prefer the backend. See [`Zone::for_zones`].
    pub(crate) for_zones: Box<[String]>,
}

/// A compact list of named ports. It replaces [`Ports`], which needs 300 bytes even for a single
/// port.
type PortList = Box<[(String, ServicePort)]>;

impl From<ClusterService> for RemoteService {
    fn from(service: ClusterService) -> Self {
        let mut groups: BTreeMap<BackendSettings, Vec<IpAddr>> = BTreeMap::new();
        for (address, Backend { ports, zone, .. }) in service.backends {
            let for_zones = zone.unwrap_or_default().for_zones.into();
            groups
                .entry(BackendSettings {
                    ports: list(ports),
                    for_zones,
                })
                .or_default()
                .push(address);
        }

        let frontend = service.frontends.into_iter().next();
        Self {
            groups: groups
                .into_iter()
                .map(|(settings, addresses)| (settings, addresses[..].into()))
                .collect(),
            not_ready: service.not_ready,
            frontend: frontend.map(|(address, ports)| Box::new((address, list(ports)))),
        }
    }
}

fn list(ports: Ports) -> PortList {
    let mut list = Vec::with_capacity(ports.len());
    list.extend(ports);
    list.into()
}

impl RemoteService {
    pub(crate) fn backends(&self) -> impl Iterator<Item = (&IpAddr, &BackendSettings)> {
        let groups = self.groups.iter();
        groups.flat_map(|(settings, addresses)| {
            addresses.iter().map(move |address| (address, settings))
        })
    }

    pub(crate) fn backend_count(&self) -> usize {
        self.groups
            .iter()
            .map(|(_, addresses)| addresses.len())
            .sum()
    }

    /// Returns the names of the local service's ports whose connections may go to the remote
    /// service's port `name`.
    ///
    /// As in Cilium, an unnamed port matches every name. Landbridge applies that rule only if both
    /// services have a single port, or if the remote service has no port numbers to compare.
    pub(crate) fn port_names<'a>(
        &self,
        name: &'a str,
        local_ports: &'a [LocalPort],
    ) -> impl Iterator<Item = &'a str> + use<'a> {
        let name = self.port_name(name, local_ports);
        let unnamed_matches_all = self
            .frontend
            .as_deref()
            .is_none_or(|(_, ports)| ports.len() == 1 && local_ports.len() == 1);
        let names = local_ports.iter().map(|port| port.name.as_str());
        names.filter(move |other| {
            *other == name || unnamed_matches_all && (other.is_empty() || name.is_empty())
        })
    }

    /// Translates a port name of the remote service to the name of the matching port of the local
    /// service.
    ///
    /// A local port with the same name takes precedence over a local port with the same number.
    fn port_name<'a>(&self, name: &'a str, local_ports: &'a [LocalPort]) -> &'a str {
        let Some((_, ports)) = self.frontend.as_deref() else {
            return name;
        };
        let find = |name: &str| {
            ports
                .iter()
                .find(|(port_name, _)| port_name == name)
                .map(|(_, port)| *port)
        };
        if local_ports.iter().any(|other| other.name == name) {
            return name;
        }
        let Some(port) = find(name) else {
            return name;
        };

        let is_same = |other: &&LocalPort| {
            (other.protocol, other.port) == (port.protocol, port.port)
                && find(&other.name).is_none()
        };
        local_ports
            .iter()
            .find(is_same)
            .map_or(name, |other| &other.name)
    }

    pub(super) fn record(&self, name: NamespacedName) -> ClusterService {
        let backend = |BackendSettings { ports, for_zones }: &BackendSettings| Backend {
            ports: ports.iter().cloned().collect(),
            hostname: None,
            zone: (!for_zones.is_empty()).then(|| Zone {
                for_zones: for_zones.to_vec(),
                ..Zone::default()
            }),
        };
        let frontends = self.frontend.as_deref().into_iter();
        ClusterService {
            name,
            frontends: frontends
                .map(|(address, ports)| (*address, ports.iter().cloned().collect()))
                .collect(),
            backends: self
                .backends()
                .map(|(address, settings)| (*address, backend(settings)))
                .collect(),
            labels: BTreeMap::new(),
            selector: BTreeMap::new(),
            not_ready: self.not_ready,
            withheld: [].into(),
        }
    }
}
