//! The store record of a global service, and its JSON encoding in Cilium's format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::cilium::go_json::{self, Zero};
use crate::cilium::key::RecordName;
use crate::cluster::Origin;
use crate::excerpt::Excerpt;
use crate::name::NamespacedName;
use crate::prefix::{parse_address, print_address};
use crate::rejection::{RecordError, Rejection};

/// A shared service with its backends in one cluster (Cilium `pkg/clustermesh/store/store.go`).
///
/// The record exists only as long as the service is global and shared: a cluster that stops sharing it
/// deletes the key. So `includeExternal` and `shared` are always `true` on the wire, and are not fields of
/// this type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterService {
    /// Services with the same namespace and name in several clusters are one global service.
    pub name: NamespacedName,
    /// Cluster IPs of the service in its own cluster; none if it is headless. Other clusters do not use them.
    pub frontends: BTreeMap<IpAddr, Ports>,
    /// Endpoints that are ready, or still serve requests while they terminate.
    pub backends: BTreeMap<IpAddr, Backend>,
    /// Labels of the Kubernetes service.
    pub labels: BTreeMap<String, String>,
    /// Selector for the pods of the service.
    pub selector: BTreeMap<String, String>,
    /// Number of pods that are not in `backends` because they are not ready. Always 0 unless the service
    /// has [`Failover::min_healthy_percent`](crate::Failover::min_healthy_percent).
    ///
    /// Cilium's record has no such field, and Cilium ignores it.
    pub not_ready: u32,
    /// The addresses of the drained backends in `backends`. On the wire, these backends move to a
    /// field that Cilium ignores, which hides them from Cilium. Landbridge readers learn what is
    /// drained from the [`Drains`](crate::Drains) record instead.
    pub withheld: BTreeSet<IpAddr>,
}

/// Ports by name. An unnamed port has an empty name, and several names can have the same number.
pub type Ports = BTreeMap<String, ServicePort>;

/// A port of a frontend or backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServicePort {
    pub protocol: Protocol,
    pub port: NonZeroU16,
}

/// The protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
    /// The service port applies to every transport protocol.
    Any,
}

impl Protocol {
    const ALL: [Self; 4] = [Self::Tcp, Self::Udp, Self::Sctp, Self::Any];

    /// Returns the protocol name as it appears in store records: `TCP`, `UDP`, `SCTP` or `ANY`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
            Self::Any => "ANY",
        }
    }

    pub(crate) fn from_wire(field: &'static str, text: &str) -> Result<Self, Rejection> {
        let protocol = Self::ALL
            .into_iter()
            .find(|protocol| protocol.as_str() == text);
        protocol.ok_or_else(|| Rejection::InvalidProtocol {
            field,
            value: Excerpt::new(text),
        })
    }
}

impl FromStr for Protocol {
    type Err = Rejection;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::from_wire("protocol", text)
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// An endpoint of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backend {
    /// The backend's ports, keyed by the name of the corresponding frontend port.
    pub ports: Ports,
    /// The backend's host name within a headless service.
    pub hostname: Option<String>,
    pub zone: Option<Zone>,
}

/// Topology zone of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zone {
    pub zone: String,
    /// Zones whose clients should prefer the endpoint. Empty means no preference.
    pub for_zones: Vec<String>,
}

impl ClusterService {
    /// The maximum size of an encoded record in bytes, which is etcd's request size limit.
    pub const MAX_BYTES: usize = 3 << 19;

    /// Returns a service without addresses and labels.
    pub fn new(name: NamespacedName) -> Self {
        Self {
            name,
            frontends: BTreeMap::new(),
            backends: BTreeMap::new(),
            labels: BTreeMap::new(),
            selector: BTreeMap::new(),
            not_ready: 0,
            withheld: BTreeSet::new(),
        }
    }

    /// Returns the service's backends that are not drained, which are the only backends Cilium sees.
    pub fn offered(&self) -> impl Iterator<Item = (&IpAddr, &Backend)> {
        self.backends
            .iter()
            .filter(|(address, _)| !self.withheld.contains(address))
    }

    pub fn record_name(&self) -> RecordName {
        RecordName::Service(self.name.clone())
    }

    /// Encodes the service as JSON, with the cluster name and ID of `origin`.
    pub fn encode(&self, origin: &Origin) -> Vec<u8> {
        // Cilium's format keeps the ports, host names and zones of backends in separate maps.
        // Drained ("withheld") backends go into an extra field, which hides them from Cilium.
        let mut offered_backends = BTreeMap::new();
        let mut withheld_backends = BTreeMap::new();
        let mut hostnames = BTreeMap::new();
        let mut zones = BTreeMap::new();
        for (&ip, backend) in &self.backends {
            let ports = wire_ports(&backend.ports);
            if self.withheld.contains(&ip) {
                withheld_backends.insert(print_address(ip), ports);
            } else {
                offered_backends.insert(print_address(ip), ports);
            }

            if let Some(hostname) = &backend.hostname {
                hostnames.insert(print_address(ip), Zero(hostname.clone()));
            }
            if let Some(zone) = &backend.zone {
                zones.insert(print_address(ip), Zero(WireZone::from(zone)));
            }
        }

        go_json::encode(&Wire {
            cluster: Zero(origin.keyspace.cluster.to_string()),
            namespace: Zero(self.name.namespace.to_string()),
            name: Zero(self.name.name.to_string()),
            frontends: Zero(
                self.frontends
                    .iter()
                    .map(|(ip, ports)| (print_address(*ip), wire_ports(ports)))
                    .collect(),
            ),
            backends: Zero(offered_backends),
            hostnames: Zero(hostnames),
            zones: Zero(zones),
            labels: Zero(self.labels.clone()),
            selector: Zero(self.selector.clone()),
            include_external: true,
            shared: true,
            cluster_id: Zero(origin.cluster_id.get().into()),
            not_ready: Zero(self.not_ready),
            withheld: Zero(withheld_backends),
        })
    }

    /// Decodes and validates the service that the cluster `origin` published under `name`.
    ///
    /// Host names and zones without a matching backend are ignored. Stricter than Cilium: unknown protocols,
    /// port 0 and two spellings of one address are refused.
    ///
    /// # Errors
    /// [`RecordError`] if the value is too large or invalid, or does not match its key or cluster.
    pub fn decode(
        origin: &Origin,
        name: &NamespacedName,
        value: &[u8],
    ) -> Result<Self, RecordError> {
        let wire = go_json::decode(value, Self::MAX_BYTES);
        let service = wire.and_then(|wire: Wire| wire.validated(origin, name));
        service.map_err(|rejection| {
            RecordError::new(origin, &RecordName::Service(name.clone()), rejection)
        })
    }
}

type WirePorts = BTreeMap<String, Zero<WirePort>>;

/// The JSON form of a service record, with the fields in the order of Cilium's Go struct. Addresses
/// are strings, because Go sorts a map by the text of its keys.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Wire {
    cluster: Zero<String>,
    namespace: Zero<String>,
    name: Zero<String>,
    frontends: Zero<BTreeMap<String, Zero<WirePorts>>>,
    backends: Zero<BTreeMap<String, Zero<WirePorts>>>,
    #[serde(skip_serializing_if = "Zero::is_zero")]
    hostnames: Zero<BTreeMap<String, Zero<String>>>,
    #[serde(skip_serializing_if = "Zero::is_zero")]
    zones: Zero<BTreeMap<String, Zero<WireZone>>>,
    labels: Zero<BTreeMap<String, String>>,
    selector: Zero<BTreeMap<String, String>>,
    #[serde(skip_deserializing)]
    include_external: bool,
    #[serde(skip_deserializing)]
    shared: bool,
    #[serde(rename = "clusterID")]
    cluster_id: Zero<u32>,
    #[serde(rename = "landbridgeNotReady", skip_serializing_if = "Zero::is_zero")]
    not_ready: Zero<u32>,
    #[serde(rename = "landbridgeWithheld", skip_serializing_if = "Zero::is_zero")]
    withheld: Zero<BTreeMap<String, Zero<WirePorts>>>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct WirePort {
    protocol: Zero<String>,
    port: Zero<u16>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WireZone {
    zone: Zero<String>,
    for_zones: Zero<Vec<WireForZone>>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct WireForZone {
    name: Zero<String>,
}

impl From<&Zone> for WireZone {
    fn from(zone: &Zone) -> Self {
        let for_zones = zone.for_zones.iter().map(|name| WireForZone {
            name: Zero(name.clone()),
        });
        Self {
            zone: Zero(zone.zone.clone()),
            for_zones: Zero(for_zones.collect()),
        }
    }
}

impl From<WireZone> for Zone {
    fn from(wire: WireZone) -> Self {
        Self {
            zone: wire.zone.0,
            for_zones: wire
                .for_zones
                .0
                .into_iter()
                .map(|zone| zone.name.0)
                .collect(),
        }
    }
}

impl Wire {
    /// Checks that the JSON form of a service matches its store key and cluster, and assembles each
    /// backend from the separate maps of ports, host names and zones.
    fn validated(
        mut self,
        origin: &Origin,
        name: &NamespacedName,
    ) -> Result<ClusterService, Rejection> {
        Rejection::check_cluster("cluster", &self.cluster.0, &origin.keyspace.cluster)?;
        Rejection::check_key("namespace", &self.namespace.0, name.namespace.as_str())?;
        Rejection::check_key("name", &self.name.0, name.name.as_str())?;
        Rejection::check_cluster_id("clusterID", self.cluster_id.0, origin.cluster_id)?;

        let frontends = by_address("frontends", self.frontends.0, |_, ports| {
            decode_ports("frontends", ports)
        })?;

        // Drained ("withheld") backends have their own JSON field. Remember their addresses, and
        // decode them together with the other backends.
        let withheld = self
            .withheld
            .0
            .keys()
            .filter_map(|text| parse_address(text))
            .collect();
        self.backends.0.append(&mut self.withheld.0);
        let backends = by_address("backends", self.backends.0, |ip, ports| {
            let ports = decode_ports("backends", ports)?;
            let hostname = self.hostnames.0.remove(ip).map(|hostname| hostname.0);
            let zone = self.zones.0.remove(ip).map(|zone| zone.0.into());
            Ok(Backend {
                ports,
                hostname,
                zone,
            })
        })?;

        Ok(ClusterService {
            name: name.clone(),
            frontends,
            backends,
            labels: self.labels.0,
            selector: self.selector.0,
            not_ready: self.not_ready.0,
            withheld,
        })
    }
}

/// Decodes a JSON map of frontends or backends, keyed by IP address. Rejects duplicate addresses.
fn by_address<T>(
    field: &'static str,
    wire: BTreeMap<String, Zero<WirePorts>>,
    mut read: impl FnMut(&str, WirePorts) -> Result<T, Rejection>,
) -> Result<BTreeMap<IpAddr, T>, Rejection> {
    let mut entries = BTreeMap::new();
    for (text, ports) in wire {
        let invalid = || Rejection::InvalidAddress {
            field,
            value: Excerpt::new(&text),
        };
        let address = parse_address(&text).ok_or_else(invalid)?;
        if entries.insert(address, read(&text, ports.0)?).is_some() {
            return Err(Rejection::DuplicateAddress {
                field,
                value: Excerpt::new(&text),
            });
        }
    }
    Ok(entries)
}

fn decode_ports(field: &'static str, wire: WirePorts) -> Result<Ports, Rejection> {
    let read = |(name, Zero(wire)): (String, Zero<WirePort>)| {
        let protocol = Protocol::from_wire(field, &wire.protocol.0)?;
        let port = port_number(field, &name, wire.port.0)?;
        Ok((name, ServicePort { protocol, port }))
    };
    wire.into_iter().map(read).collect()
}

fn wire_ports(ports: &Ports) -> Zero<WirePorts> {
    let wire = |port: &ServicePort| WirePort {
        protocol: Zero(port.protocol.as_str().to_owned()),
        port: Zero(port.port.get()),
    };
    Zero(
        ports
            .iter()
            .map(|(name, port)| (name.clone(), Zero(wire(port))))
            .collect(),
    )
}

pub(crate) fn port_number(
    field: &'static str,
    name: &str,
    port: u16,
) -> Result<NonZeroU16, Rejection> {
    NonZeroU16::new(port).ok_or_else(|| Rejection::PortZero {
        field,
        value: Excerpt::new(name),
    })
}
