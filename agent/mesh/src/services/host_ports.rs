//! Host ports: ports of this node that lead to a container (`hostPort` in Kubernetes).
//!
//! A host port is a frontend with a single backend. Services take precedence, as in kube-proxy.
//! Host ports are read from the pod's record, so they do not depend on the configuration of the
//! container runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

use landbridge_bpf_maps::{Backend, ServiceKey};
use landbridge_kvstore_schema::{LocalPod, NamespacedName};

use crate::maps::protocol_numbers;
use crate::services::can_translate;
use crate::services::reserved_ports::ReservedPorts;
use crate::{FullMap, LocalEndpoint, Problem, ServiceSpec};

/// The properties of this node that are needed to compute the frontends of host ports.
pub(crate) struct ThisNode<'a> {
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) reserved: ReservedPorts<'a>,
    pub(crate) cluster: u16,
    /// The maximum number of frontends in the `services` BPF map.
    pub(crate) limit: usize,
}

/// Adds a frontend to `services` for each `hostPort` of the local pods, at this node's IPs and at
/// localhost. Returns a problem for each host port that cannot be served.
pub(crate) fn add_to(
    services: &mut BTreeMap<ServiceKey, ServiceSpec>,
    endpoints: &BTreeMap<IpAddr, LocalEndpoint>,
    pods: &BTreeMap<NamespacedName, LocalPod>,
    mut node: ThisNode<'_>,
) -> BTreeSet<Problem> {
    node.addresses.extend([
        IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::LOCALHOST),
    ]);

    let mut problems = BTreeSet::new();
    for (pod_address, endpoint) in smallest_namespaces_first(endpoints, pods) {
        for port in pods
            .get(&endpoint.pod)
            .into_iter()
            .flat_map(|pod| &pod.host_ports)
        {
            let [protocol] = *protocol_numbers(port.protocol) else {
                continue;
            };
            let backend = Backend::new(
                (*pod_address).into(),
                port.container_port.get().to_be_bytes(),
                node.cluster,
            );
            let mapping = PortMapping {
                pod: &endpoint.pod,
                host_port: port.host_port,
                protocol,
                backend,
            };

            // Only addresses of this node are used, so that a pod cannot claim any other address.
            let host_ips = node.addresses.iter().filter(|ip| {
                ip.is_ipv4() == pod_address.is_ipv4()
                    && port.address.is_none_or(|host_ip| host_ip == **ip)
            });
            for host_ip in host_ips {
                problems.extend(mapping.add_frontends(*host_ip, &node, services));
            }
        }
    }
    problems
}

/// A host port, and the container port that it forwards to.
struct PortMapping<'a> {
    pod: &'a NamespacedName,
    host_port: NonZeroU16,
    protocol: u8,
    backend: Backend,
}

impl PortMapping<'_> {
    /// Adds the frontends for this host port at one node IP to `services`. Returns a problem if the
    /// port cannot be translated, is reserved by the node, or does not fit into the map.
    fn add_frontends(
        &self,
        host_ip: IpAddr,
        node: &ThisNode<'_>,
        services: &mut BTreeMap<ServiceKey, ServiceSpec>,
    ) -> Option<Problem> {
        let port = self.host_port;
        let key_for = |scope| ServiceKey {
            address: host_ip.into(),
            port: port.get().to_be_bytes(),
            protocol: self.protocol,
            scope,
        };

        if !can_translate(self.protocol, port.get().to_be_bytes(), self.backend.port) {
            return Some(Problem::SctpHostPort {
                pod: self.pod.clone(),
                port,
            });
        }
        if node.reserved.has(&key_for(ServiceKey::INTERNAL)) {
            return Some(Problem::ReservedHostPort {
                pod: self.pod.clone(),
                port,
            });
        }

        let scopes: &[u8] = if host_ip.is_loopback() {
            &[ServiceKey::INTERNAL]
        } else {
            &[ServiceKey::INTERNAL, ServiceKey::EXTERNAL]
        };
        for key in scopes.iter().copied().map(key_for) {
            // Skip the host port if the service map already has its address and port, or if a
            // service uses the same number as a `NodePort`.
            if services.contains_key(&key) || services.contains_key(&key.as_node_port()) {
                continue;
            }
            if services.len() >= node.limit {
                let map = FullMap {
                    name: "services",
                    size: node.limit,
                };
                return Some(Problem::HostPortWithoutRoom {
                    pod: self.pod.clone(),
                    port,
                    map,
                });
            }

            let spec = ServiceSpec {
                backends: vec![self.backend],
                ..ServiceSpec::default()
            };
            services.insert(key, spec);
        }
        None
    }
}

/// Sorts pods by the number of host ports in their namespace, so that a full service map affects
/// the namespace with the most host ports first.
fn smallest_namespaces_first<'a>(
    endpoints: &'a BTreeMap<IpAddr, LocalEndpoint>,
    pods: &BTreeMap<NamespacedName, LocalPod>,
) -> Vec<(&'a IpAddr, &'a LocalEndpoint)> {
    let mut port_counts = BTreeMap::<_, usize>::new();
    for endpoint in endpoints.values() {
        let ports = pods
            .get(&endpoint.pod)
            .map_or(0, |pod| pod.host_ports.len());
        *port_counts.entry(&endpoint.pod.namespace).or_default() += ports;
    }

    let mut ordered: Vec<_> = endpoints.iter().collect();
    ordered.sort_by_key(|(_, endpoint)| port_counts[&endpoint.pod.namespace]);
    ordered
}
