//! The record of an endpoint slice: protobuf, compressed with zstd (Cilium 1.20, CFP-41953).

use std::collections::BTreeMap;
use std::io::Read as _;
use std::net::IpAddr;

use prost::Message;
use ruzstd::decoding::StreamingDecoder;
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use sha2::{Digest as _, Sha256};

use crate::cilium::service::port_number;
use crate::prefix::{parse_address, print_address};
use crate::{
    ClusterName, ClusterService, Excerpt, IpFamily, NamespacedName, ObjectName, Origin, Ports,
    Protocol, RecordError, RecordName, Rejection, ServicePort, Zone,
};

/// The label that names the service to which an endpoint slice belongs (KEP-752).
pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// Kubernetes allows 1,000 endpoints and 100 ports in a slice.
const MAX_ENDPOINTS: usize = 1000;
const MAX_PORTS: usize = 100;
/// The number of hash characters at the end of a slice name.
const NAME_HASH_LEN: usize = 8;

/// Backends of a service that have the same IP family and ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEndpointSlice {
    pub name: NamespacedName,
    pub service: ObjectName,
    pub family: IpFamily,
    pub ports: Ports,
    /// The endpoints of the slice. Endpoints that are neither ready nor serving are omitted.
    pub endpoints: Vec<SliceEndpoint>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SliceEndpoint {
    pub address: IpAddr,
    /// Whether the endpoint is ready. An endpoint that is not ready is terminating.
    pub is_ready: bool,
    pub hostname: Option<String>,
    pub zone: Option<Zone>,
}

impl ClusterEndpointSlice {
    /// The maximum size of a record in bytes, both before and after decompression.
    pub const MAX_BYTES: usize = 1 << 20;

    /// Splits the backends of a service into endpoint slices by IP family and ports, omitting
    /// drained backends. The slice names include `cluster`, so they differ between clusters.
    pub fn split(service: &ClusterService, cluster: &ClusterName) -> Vec<Self> {
        let mut groups: BTreeMap<(IpFamily, &Ports), Vec<SliceEndpoint>> = BTreeMap::new();
        for (&address, backend) in service.offered() {
            let endpoint = SliceEndpoint {
                address,
                is_ready: true,
                hostname: backend.hostname.clone(),
                zone: backend.zone.clone(),
            };
            groups
                .entry((IpFamily::of(address), &backend.ports))
                .or_default()
                .push(endpoint);
        }

        let mut slices = Vec::new();
        for ((family, ports), endpoints) in groups {
            for (chunk_index, endpoints) in endpoints.chunks(MAX_ENDPOINTS).enumerate() {
                // Hash what distinguishes the slices of a service, to get stable, distinct names.
                let mut hash =
                    Sha256::new_with_prefix(format!("{cluster} {} {chunk_index}", family.as_str()));
                for (name, ServicePort { protocol, port }) in ports {
                    hash.update(format!(" {name} {protocol} {port}"));
                }
                let hash = data_encoding::BASE32_DNSSEC.encode(&hash.finalize());
                let name = format!("{}-{cluster}-{}", service.name.name, &hash[..NAME_HASH_LEN]);

                // Skip an endpoint slice whose generated name is too long. Kubernetes Service names
                // are short enough, so this only affects services read from manifest files.
                let Ok(name) = NamespacedName::new(service.name.namespace.as_str(), &name) else {
                    continue;
                };
                slices.push(Self {
                    name,
                    service: service.name.name.clone(),
                    family,
                    ports: ports.clone(),
                    endpoints: endpoints.to_vec(),
                });
            }
        }
        slices
    }

    /// Merges endpoint slices into a service, which reverses [`Self::split`]. Terminating endpoints
    /// are used only if no endpoint is ready.
    pub fn merge<'a>(
        name: NamespacedName,
        slices: impl Iterator<Item = &'a Self> + Clone,
    ) -> ClusterService {
        let has_ready = slices
            .clone()
            .flat_map(|slice| &slice.endpoints)
            .any(|endpoint| endpoint.is_ready);

        let mut service = ClusterService::new(name);
        for slice in slices {
            for endpoint in &slice.endpoints {
                if endpoint.is_ready != has_ready {
                    continue;
                }

                let backend = service.backends.entry(endpoint.address).or_default();
                backend.ports.extend(slice.ports.clone());
                backend.hostname.clone_from(&endpoint.hostname);
                backend.zone.clone_from(&endpoint.zone);
            }
        }
        service
    }

    pub fn record_name(&self) -> RecordName {
        RecordName::EndpointSlice(self.name.clone())
    }

    /// Encodes the endpoint slice as compressed protobuf, with the cluster name and ID of `origin`.
    pub fn encode(&self, origin: &Origin) -> Vec<u8> {
        let port = |(name, port): (&String, &ServicePort)| WirePort {
            name: Some(name.clone()),
            protocol: Some(port.protocol.to_string()),
            port: Some(port.port.get().into()),
        };
        let wire = Wire {
            cluster: origin.keyspace.cluster.to_string(),
            cluster_id: origin.cluster_id.get().into(),
            namespace: self.name.namespace.to_string(),
            name: self.name.name.to_string(),
            labels: [(SERVICE_NAME_LABEL.to_owned(), self.service.to_string())].into(),
            address_type: self.family.as_str().to_owned(),
            endpoints: self.endpoints.iter().map(WireEndpoint::new).collect(),
            ports: self.ports.iter().map(port).collect(),
        };
        compress_to_vec(&*wire.encode_to_vec(), CompressionLevel::Fastest)
    }

    /// Decodes and validates the endpoint slice that the cluster `origin` published under `name`.
    ///
    /// # Errors
    /// [`RecordError`] if the value is too large or invalid, or does not match its key or cluster.
    pub fn decode(
        origin: &Origin,
        name: &NamespacedName,
        value: &[u8],
    ) -> Result<Self, RecordError> {
        let slice = Wire::decompress(value).and_then(|wire| wire.validated(origin, name));
        slice.map_err(|rejection| {
            RecordError::new(origin, &RecordName::EndpointSlice(name.clone()), rejection)
        })
    }
}

#[derive(Message)]
struct Wire {
    #[prost(string, tag = 1)]
    cluster: String,
    #[prost(uint32, tag = 2)]
    cluster_id: u32,
    #[prost(string, tag = 3)]
    namespace: String,
    #[prost(string, tag = 4)]
    name: String,
    #[prost(btree_map = "string, string", tag = 5)]
    labels: BTreeMap<String, String>,
    #[prost(string, tag = 7)]
    address_type: String,
    #[prost(message, repeated, tag = 8)]
    endpoints: Vec<WireEndpoint>,
    #[prost(message, repeated, tag = 9)]
    ports: Vec<WirePort>,
}

#[derive(Message)]
struct WireEndpoint {
    #[prost(string, repeated, tag = 1)]
    addresses: Vec<String>,
    #[prost(message, optional, tag = 2)]
    conditions: Option<WireConditions>,
    #[prost(string, optional, tag = 3)]
    hostname: Option<String>,
    #[prost(string, optional, tag = 7)]
    zone: Option<String>,
    #[prost(message, optional, tag = 8)]
    hints: Option<WireHints>,
}

#[derive(Message)]
struct WireConditions {
    #[prost(bool, optional, tag = 1)]
    ready: Option<bool>,
    #[prost(bool, optional, tag = 2)]
    serving: Option<bool>,
    #[prost(bool, optional, tag = 3)]
    terminating: Option<bool>,
}

#[derive(Message)]
struct WireHints {
    #[prost(message, repeated, tag = 1)]
    for_zones: Vec<WireZone>,
}

#[derive(Message)]
struct WireZone {
    #[prost(string, tag = 1)]
    name: String,
}

#[derive(Message)]
struct WirePort {
    #[prost(string, optional, tag = 1)]
    name: Option<String>,
    #[prost(string, optional, tag = 2)]
    protocol: Option<String>,
    #[prost(int32, optional, tag = 3)]
    port: Option<i32>,
}

fn invalid(field: &'static str, value: &impl ToString) -> Rejection {
    Rejection::InvalidField {
        field,
        value: Excerpt::new(&value.to_string()),
    }
}

impl Wire {
    fn decompress(value: &[u8]) -> Result<Self, Rejection> {
        const MAX_BYTES: usize = ClusterEndpointSlice::MAX_BYTES;
        /// The largest zstd window that Cilium's readers accept.
        const MAX_WINDOW_BYTES: u64 = 16 << 20;

        Rejection::check_size(value, MAX_BYTES)?;
        let decoder = StreamingDecoder::new_with_max_window_size(value, MAX_WINDOW_BYTES);
        let mut decompressed_bytes = Vec::new();
        let mut limited_reader = decoder
            .map_err(|error| invalid("zstd", &error))?
            .take(MAX_BYTES as u64 + 1);
        limited_reader
            .read_to_end(&mut decompressed_bytes)
            .map_err(|error| invalid("zstd", &error))?;

        Rejection::check_size(&decompressed_bytes, MAX_BYTES)?;
        Message::decode(&*decompressed_bytes).map_err(|error| invalid("protobuf", &error))
    }

    /// Converts the protobuf form of an endpoint slice, after checking that it matches its store
    /// key and cluster and stays within the size limits of Kubernetes.
    fn validated(
        self,
        origin: &Origin,
        name: &NamespacedName,
    ) -> Result<ClusterEndpointSlice, Rejection> {
        Rejection::check_cluster("cluster", &self.cluster, &origin.keyspace.cluster)?;
        Rejection::check_key("namespace", &self.namespace, name.namespace.as_str())?;
        Rejection::check_key("name", &self.name, name.name.as_str())?;
        Rejection::check_cluster_id("clusterID", self.cluster_id, origin.cluster_id)?;

        let service = self
            .labels
            .get(SERVICE_NAME_LABEL)
            .map_or("", String::as_str);
        let service =
            ObjectName::new(service).map_err(|_| invalid(SERVICE_NAME_LABEL, &service))?;

        let family = [IpFamily::V4, IpFamily::V6]
            .into_iter()
            .find(|family| family.as_str() == self.address_type);
        let family = family.ok_or_else(|| invalid("addressType", &self.address_type))?;

        if self.endpoints.len() > MAX_ENDPOINTS || self.ports.len() > MAX_PORTS {
            return Err(invalid(
                "length",
                &format!(
                    "{} endpoints, {} ports",
                    self.endpoints.len(),
                    self.ports.len()
                ),
            ));
        }

        let ports = decode_ports(self.ports)?;
        let mut endpoints = Vec::new();
        for wire_endpoint in self.endpoints {
            if let Some(endpoint) = wire_endpoint.validated(family)? {
                endpoints.push(endpoint);
            }
        }

        Ok(ClusterEndpointSlice {
            name: name.clone(),
            service,
            family,
            ports,
            endpoints,
        })
    }
}

fn decode_ports(wire_ports: Vec<WirePort>) -> Result<Ports, Rejection> {
    let mut ports = Ports::new();
    for wire_port in wire_ports {
        // Skip a port entry without a number. It stands for all ports, and proxies ignore it.
        let Some(number) = wire_port.port else {
            continue;
        };

        let name = wire_port.name.unwrap_or_default();
        let protocol =
            Protocol::from_wire("ports", wire_port.protocol.as_deref().unwrap_or("TCP"))?;
        let number = u16::try_from(number).map_err(|_| invalid("ports", &number))?;
        let port = port_number("ports", &name, number)?;
        ports.insert(name, ServicePort { protocol, port });
    }
    Ok(ports)
}

impl WireEndpoint {
    fn new(endpoint: &SliceEndpoint) -> Self {
        let hints = match &endpoint.zone {
            Some(zone) if !zone.for_zones.is_empty() => Some(WireHints {
                for_zones: zone
                    .for_zones
                    .iter()
                    .map(|name| WireZone { name: name.clone() })
                    .collect(),
            }),
            _ => None,
        };

        Self {
            addresses: vec![print_address(endpoint.address)],
            conditions: Some(WireConditions {
                ready: Some(endpoint.is_ready),
                serving: Some(true),
                terminating: Some(!endpoint.is_ready),
            }),
            hostname: endpoint.hostname.clone(),
            zone: endpoint.zone.as_ref().map(|zone| zone.zone.clone()),
            hints,
        }
    }

    /// Validates an endpoint of a slice with the given IP family. Returns `None` unless the
    /// endpoint is ready, or is still serving while it terminates.
    fn validated(self, family: IpFamily) -> Result<Option<SliceEndpoint>, Rejection> {
        let text = self.addresses.first().map_or("", String::as_str);
        let address = parse_address(text)
            .filter(|address| IpFamily::of(*address) == family)
            .ok_or_else(|| Rejection::InvalidAddress {
                field: "endpoints",
                value: Excerpt::new(text),
            })?;

        let conditions = self.conditions.unwrap_or_default();
        let is_ready = conditions.ready.unwrap_or(true);
        let serves_while_terminating =
            conditions.serving == Some(true) && conditions.terminating == Some(true);
        if !is_ready && !serves_while_terminating {
            return Ok(None);
        }

        let hints = self.hints.unwrap_or_default();
        let for_zones = hints.for_zones.into_iter().map(|zone| zone.name).collect();
        Ok(Some(SliceEndpoint {
            address,
            is_ready,
            hostname: self.hostname,
            zone: self.zone.map(|zone| Zone { zone, for_zones }),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClusterId, Keyspace, MaxClusters};

    #[test]
    fn a_service_is_the_same_after_its_way_through_slices() {
        let keyspace = Keyspace::state("paris".parse().unwrap());
        let origin = Origin {
            keyspace,
            cluster_id: ClusterId::new(7, MaxClusters::Of255).unwrap(),
        };
        let mut service = ClusterService::new("shop/cart".parse().unwrap());
        let backend = |port: u16| crate::Backend {
            ports: [(
                "http".to_owned(),
                ServicePort {
                    protocol: Protocol::Tcp,
                    port: port.try_into().unwrap(),
                },
            )]
            .into(),
            hostname: Some("cart-0".to_owned()),
            zone: Some(Zone {
                zone: "x".to_owned(),
                for_zones: vec!["y".to_owned()],
            }),
        };
        service
            .backends
            .extend((0..1001).map(|host| (IpAddr::V4((0x0a07_0000 + host).into()), backend(80))));
        service.backends.extend(
            [("10.8.0.1", 81), ("fd07::1", 80)]
                .map(|(ip, port)| (ip.parse().unwrap(), backend(port))),
        );
        let slices = ClusterEndpointSlice::split(&service, &origin.keyspace.cluster);
        let read = |slice: &ClusterEndpointSlice| {
            ClusterEndpointSlice::decode(&origin, &slice.name, &slice.encode(&origin))
        };
        let by_name: BTreeMap<_, _> = slices
            .iter()
            .map(|slice| (&slice.name, read(slice).unwrap()))
            .collect();
        assert_eq!(by_name.len(), 4);
        assert_eq!(
            ClusterEndpointSlice::merge(service.name.clone(), by_name.values()),
            service
        );

        let large = compress_to_vec(&*vec![0; 2 << 20], CompressionLevel::Fastest);
        let refused = ClusterEndpointSlice::decode(&origin, &slices[0].name, &large).unwrap_err();
        assert_eq!(refused.rejection.reason(), "too_large");
        assert!(
            ClusterEndpointSlice::decode(&origin, &slices[1].name, &slices[0].encode(&origin))
                .is_err()
        );
    }
}
