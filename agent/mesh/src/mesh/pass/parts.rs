//! Computes the parts of the map contents that a pass can replace independently of each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_bpf_maps::{
    Address, Endpoint, IpcacheEntry, NODES_LEN, NodeEntry, NodeNumber, ServiceKey, SourceKey,
};
use landbridge_kvstore_schema::{
    HostPort, LocalPod, LocalService, NamespacedName, NumericIdentity,
};

use crate::nodes::ipcache::{self, Ipcache};
use crate::nodes::numbers;
use crate::nodes::topology::{MeshNode, Topology};
use crate::policy::{EndpointRules, HOST, Policies, Subject};
use crate::records::RemoteService;
use crate::services::{host_ports, node_ports};
use crate::{Mesh, OtherCni, Problem, ServiceSpec, policy};

impl Mesh {
    pub(super) fn node_entry(&self, node: &MeshNode) -> NodeEntry {
        let limits = [
            self.path_mtus.get(&node.name.cluster),
            self.encryption.mtu(node),
        ];
        NodeEntry {
            mtu: limits.into_iter().flatten().min().map_or(0, u32::from),
            ..numbers::entry(node)
        }
    }

    /// Leaves out this node, and others without a number.
    pub(in crate::mesh) fn with_numbers<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
    ) -> impl Iterator<Item = (NodeNumber, &'a MeshNode)> {
        nodes.filter_map(|node| Some((self.numbers.get(&node.name)?, node)))
    }

    /// Assigns numbers to new nodes, and computes the `NODES` map.
    pub(super) fn number_nodes(&mut self, topology: &Topology) -> BTreeMap<NodeNumber, NodeEntry> {
        let others: Vec<_> = self.other_nodes(topology).collect();
        let without_number = self.numbers.assign(&others, !self.complete).into_iter();
        let problem = |node: &MeshNode| Problem::NoNodeNumber {
            node: node.name.clone(),
            limit: NODES_LEN - 1,
        };
        self.last_pass.node_problems = without_number.map(problem).collect();
        self.with_numbers(topology.nodes())
            .map(|(number, node)| (number, self.node_entry(node)))
            .collect()
    }

    /// Computes the `IPCACHE` map, after [`Mesh::number_nodes`].
    pub(super) fn all_addresses(
        &mut self,
        topology: &Topology,
        endpoints: &BTreeMap<Address, Endpoint>,
    ) -> BTreeMap<Address, IpcacheEntry> {
        let mut ipcache = self.ipcache(topology);
        ipcache.add_nodes(&self.node_addresses);
        let pods = endpoints
            .iter()
            .filter(|(address, _)| **address != Endpoint::HOST_KEY);
        ipcache
            .addresses
            .extend(pods.map(|(address, pod)| (*address, ipcache::local_entry(pod))));
        for (cluster, records) in self.clusters() {
            ipcache.add_records(cluster, records);
        }
        let Ipcache {
            addresses,
            cidrs,
            has_cidr_records,
            problems,
            ..
        } = ipcache;
        let last = &mut self.last_pass;
        (
            last.cidr_records,
            last.has_cidr_records,
            last.address_problems,
        ) = (cidrs, has_cidr_records, problems);
        addresses
    }

    /// Computes the `SERVICES` and `SOURCES` maps, with host ports.
    pub(super) fn all_services(
        &mut self,
        topology: &Topology,
    ) -> (BTreeMap<ServiceKey, ServiceSpec>, BTreeSet<SourceKey>) {
        if !self.serves() {
            (
                self.services_in_maps,
                self.last_pass.service_problems,
                self.last_pass.host_ports,
            ) = Default::default();
            return Default::default();
        }
        let mut slow_start = std::mem::take(&mut self.slow_start);
        let remote = self
            .peers
            .iter()
            .map(|(cluster, peer)| (cluster, &peer.records))
            .collect();
        let parts = self.service_parts(topology, &remote);
        let (mut services, sources, mut problems, in_maps) =
            parts.frontends(&self.services, self.limits, &mut slow_start);
        let is_outside = |key: &&ServiceKey| {
            key.is_node_port() && !self.ports.node_ports.contains(u16::from_be_bytes(key.port))
        };
        let range = self.ports.node_ports;
        problems.extend(
            services
                .keys()
                .find(is_outside)
                .map(|key| Problem::NodePortRange {
                    port: u16::from_be_bytes(key.port),
                    range,
                }),
        );
        services.extend(self.node_marks(topology.local_nodes(), &services));
        let own = topology
            .local_nodes()
            .filter(|node| self.local.is_this_node(&node.name));
        let own = own
            .flat_map(MeshNode::underlay_addresses)
            .chain(self.node_addresses.iter().copied());
        // Other programs may have cluster IPs on an interface of the node, such as the IPVS mode of kube-proxy.
        let own = own.filter(|ip| !self.service_cidrs.iter().any(|cidr| cidr.contains(*ip)));
        let node = host_ports::ThisNode {
            addresses: own.collect(),
            reserved: parts.reserved,
            cluster: self.local.id.get(),
            limit: self.limits.services,
        };
        problems.extend(host_ports::add_to(
            &mut services,
            &self.endpoints,
            &self.last_pods,
            node,
        ));
        (self.slow_start, self.services_in_maps) = (slow_start, in_maps);
        (self.last_pass.service_problems, self.last_pass.host_ports) =
            (problems, self.host_ports());
        (services, sources)
    }

    /// See [`node_ports::node_marks`].
    pub(super) fn node_marks<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
        services: &BTreeMap<ServiceKey, ServiceSpec>,
    ) -> BTreeMap<ServiceKey, ServiceSpec> {
        let others = nodes.filter(|node| !self.local.is_this_node(&node.name));
        node_ports::node_marks(&self.local.cluster, others, self.localhosts, services)
    }

    /// The host ports of this node, each with address and name of its pod.
    pub(super) fn host_ports(&self) -> Vec<(IpAddr, NamespacedName, HostPort)> {
        let ports = self.endpoints.iter().flat_map(|(address, endpoint)| {
            let ports = self
                .last_pods
                .get(&endpoint.pod)
                .into_iter()
                .flat_map(|pod| &pod.host_ports);
            ports.map(|port| (*address, endpoint.pod.clone(), *port))
        });
        ports.collect()
    }

    /// Returns the addresses of a service's backends, in all clusters if it is global.
    fn backends(
        &self,
        name: &NamespacedName,
        service: &LocalService,
        topology: &Topology,
    ) -> BTreeSet<IpAddr> {
        let remote = self
            .peers
            .iter()
            .filter(|_| service.global)
            .flat_map(|(cluster, peer)| {
                let backends = peer
                    .records
                    .service(name)
                    .into_iter()
                    .flat_map(RemoteService::backends);
                // Otherwise a peer could open the way to any address.
                backends
                    .map(|(address, _)| *address)
                    .filter(|address| topology.may_have(cluster, *address))
            });
        service
            .all_backends()
            .map(|(address, _)| *address)
            .chain(remote)
            .collect()
    }

    /// Computes the `ENDPOINTS` and `POLICY` maps.
    pub(super) fn endpoints_and_policy(
        &mut self,
        topology: &Topology,
    ) -> (BTreeMap<Address, Endpoint>, policy::RuleMaps) {
        // A set, because a pod with two addresses is only one problem.
        let mut problems = BTreeSet::new();
        for endpoint in self.endpoints.values() {
            let Some(identity) = self
                .last_pods
                .get(&endpoint.pod)
                .map(|pod| NumericIdentity(pod.identity))
            else {
                problems.insert(Problem::UnknownPod {
                    pod: endpoint.pod.clone(),
                });
                continue;
            };
            if !self.own.identities().contains_key(&identity) {
                let pod = endpoint.pod.clone();
                problems.insert(Problem::UnknownLabels {
                    pod,
                    identity: identity.0,
                });
            }
        }
        self.last_pass.endpoint_problems = problems.into_iter().collect();
        let mut policies = std::mem::take(&mut self.policies);
        let (by_subject, policy) = self.rule_sets_of(&mut policies, &self.last_pods, topology);
        self.policies = policies;
        let with_rules = |name: &NamespacedName| {
            let subject = self.policies.subject(name)?;
            let EndpointRules {
                ingress,
                egress,
                port_prefixes,
                ingress_unused_forms,
                egress_unused_forms,
            } = *by_subject.get(subject)?;
            let rules = Endpoint {
                ingress,
                egress,
                port_prefixes,
                ingress_unused_forms,
                egress_unused_forms,
                ..Endpoint::default()
            };
            Some(Endpoint {
                identity: subject.identity.0,
                ..rules
            })
        };
        let flag = |is_set: bool, flag: u32| if is_set { flag } else { 0 };
        let pods = self.endpoints.iter().filter_map(|(ip, endpoint)| {
            let entry = Endpoint {
                interface: endpoint.interface,
                mac: endpoint.mac,
                host_mac: endpoint.host_mac,
                id: endpoint.id,
                flags: flag(endpoint.is_audited, Endpoint::AUDIT)
                    | flag(self.other_cni == OtherCni::Migration, Endpoint::AUDIT_WORLD)
                    | flag(endpoint.is_rate_limited, Endpoint::RATE_LIMITED),
                ..with_rules(&endpoint.pod)?
            };
            Some((Address::from(*ip), entry))
        });
        let flags = flag(self.hosts.settings.is_audited, Endpoint::AUDIT);
        let host = with_rules(&HOST).map(|rules| Endpoint {
            interface: Endpoint::HOST_INTERFACE,
            flags,
            ..rules
        });
        let endpoints = pods.chain(host.map(|host| (Endpoint::HOST_KEY, host)));
        let endpoints = endpoints.collect();
        self.proxy_rules = Arc::new(self.policies.proxy_rules(
            &endpoints,
            self.identity_bits(),
            self.trust_domains(),
        ));
        self.hosts.exemptions = host
            .map(|_| self.exemptions(&self.policies, topology))
            .unwrap_or_default();
        self.hosts.node_addresses = self.addresses_of_hosts(topology);
        (endpoints, policy)
    }

    /// Computes the rule sets that `policies` give to `pods` and to the node.
    pub(in crate::mesh) fn rule_sets_of(
        &self,
        policies: &mut Policies,
        pods: &BTreeMap<NamespacedName, LocalPod>,
        topology: &Topology,
    ) -> (BTreeMap<Subject, EndpointRules>, policy::RuleMaps) {
        let in_rules = self
            .services
            .iter()
            .filter(|(name, _)| policies.refer_to(name));
        let backends = in_rules
            .map(|(name, service)| (name, self.backends(name, service, topology)))
            .collect();
        let context = policy::PolicyContext {
            local: &self.local,
            pods: &self.pods,
            records: &self.own,
            peers: self
                .peers
                .iter()
                .map(|(cluster, peer)| (cluster, &peer.records))
                .collect(),
            topology,
            backends,
            pod_families: [IpAddr::is_ipv4, IpAddr::is_ipv6]
                .map(|is| self.endpoints.keys().any(is)),
            limits: self.limits,
        };
        policies.rule_sets_of(pods, &context)
    }
}
