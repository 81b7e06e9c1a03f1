//! Host ports: ports of this node that lead to a container (`hostPort` in Kubernetes).
//!
//! A host port is a frontend with a single backend. Services take precedence, as in kube-proxy.
//! Host ports are read from the pod's record, so they do not depend on the configuration of the
//! container runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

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
    /// How many frontends fit into the maps.
    pub(crate) limit: usize,
}

/// Adds the frontends of all host ports at the addresses of this node. Returns problems.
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
            let pod = &endpoint.pod;
            let number = port.host_port;
            let backend = Backend::new(
                (*pod_address).into(),
                port.container_port.get().to_be_bytes(),
                node.cluster,
            );

            // Only addresses of this node are used, so that a pod cannot claim any other address.
            let is_wanted = |ip: &&IpAddr| {
                ip.is_ipv4() == pod_address.is_ipv4()
                    && port.address.is_none_or(|wanted| wanted == **ip)
            };
            for address in node.addresses.iter().filter(is_wanted) {
                let [protocol] = *protocol_numbers(port.protocol) else {
                    continue;
                };
                if !can_translate(protocol, number.get().to_be_bytes(), backend.port) {
                    problems.insert(Problem::SctpHostPort {
                        pod: pod.clone(),
                        port: number,
                    });
                    continue;
                }

                let key = |scope| ServiceKey {
                    address: (*address).into(),
                    port: number.get().to_be_bytes(),
                    protocol,
                    scope,
                };
                if node.reserved.has(&key(ServiceKey::INTERNAL)) {
                    problems.insert(Problem::ReservedHostPort {
                        pod: pod.clone(),
                        port: number,
                    });
                    continue;
                }

                let scopes: &[u8] = if address.is_loopback() {
                    &[ServiceKey::INTERNAL]
                } else {
                    &[ServiceKey::INTERNAL, ServiceKey::EXTERNAL]
                };
                for key in scopes.iter().copied().map(key) {
                    if services.contains_key(&key) || services.contains_key(&key.as_node_port()) {
                        continue;
                    }
                    if services.len() >= node.limit {
                        let map = FullMap {
                            name: "services",
                            size: node.limit,
                        };
                        problems.insert(Problem::HostPortWithoutRoom {
                            pod: pod.clone(),
                            port: number,
                            map,
                        });
                        continue;
                    }
                    services.insert(
                        key,
                        ServiceSpec {
                            backends: vec![backend],
                            ..ServiceSpec::default()
                        },
                    );
                }
            }
        }
    }
    problems
}

/// Orders the endpoints so that the namespace with the most host ports is the first to find the map full.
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
