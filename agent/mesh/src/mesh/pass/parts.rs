//! Computes the contents of the node, address, service and endpoint BPF maps separately, so that an
//! incremental update can recompute only some of them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_bpf_maps::{
    Address, Endpoint, IpcacheEntry, NodeEntry, NodeNumber, ServiceKey, SourceKey,
};
use landbridge_kvstore_schema::{
    HostPort, LocalPod, LocalService, NamespacedName, NumericIdentity,
};

use crate::nodes::address_quotas::AddressQuotas;
use crate::nodes::ipcache::{self, Ipcache};
use crate::nodes::node_quota::NodeQuota;
use crate::nodes::numbers;
use crate::nodes::topology::Topology;
use crate::policy::{EndpointRules, HOST, IpFamilies, Policies, Subject};
use crate::records::{MeshNode, RemoteService};
use crate::services::{ServicesInMaps, host_ports, node_ports};
use crate::{Mesh, OtherCni, Problem, ProxyRules, ServiceSpec, policy};

impl Mesh {
    pub(super) fn node_entry(&self, node: &MeshNode) -> NodeEntry {
        let limits = [
            self.observed.path_mtus.get(&node.name.cluster),
            self.encryption.mtu(node),
        ];
        let real_id = self.real_id(&node.name.cluster);

        NodeEntry {
            renumbered_bits: real_id.map_or(0, |real_id| real_id ^ node.cluster_id.get()),
            mtu: limits.into_iter().flatten().min().map_or(0, u32::from),
            ..numbers::entry(node)
        }
    }

    /// Pairs each node with its index in the `NODES` map. Omits this node and any other node that
    /// has no index.
    pub(in crate::mesh) fn with_numbers<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
    ) -> impl Iterator<Item = (NodeNumber, &'a MeshNode)> {
        nodes.filter_map(|node| Some((self.numbers.get(&node.name)?, node)))
    }

    /// Like [`Mesh::with_numbers`], but pairs the other nodes that have no index with
    /// [`NodeNumber::UNUSABLE`].
    pub(in crate::mesh) fn with_any_numbers<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
    ) -> impl Iterator<Item = (NodeNumber, &'a MeshNode)> {
        let others = nodes.filter(|node| !self.local.is_this_node(&node.name));
        others.map(|node| {
            let number = self.numbers.get(&node.name);
            (number.unwrap_or(NodeNumber::UNUSABLE), node)
        })
    }

    /// Assigns an index in the `NODES` map to each node that fits into the maps, and returns the
    /// contents of that map.
    pub(super) fn number_nodes(&mut self, topology: &Topology) -> BTreeMap<NodeNumber, NodeEntry> {
        let limits = self.settings.limits;
        let has_priority = |node: &&MeshNode| {
            node.name.cluster == self.local.cluster || self.numbers.get_or_find(node).is_some()
        };
        let (mut nodes, new_nodes): (Vec<_>, Vec<_>) =
            self.other_nodes(topology).partition(has_priority);
        nodes.extend(new_nodes);

        let mut quota = NodeQuota::default();
        let mut admitted_nodes = Vec::new();
        for node in nodes {
            if quota.reserve(node, &limits) {
                admitted_nodes.push(node);
            }
        }

        // The numbers of removed nodes are free only after this pass. Nodes that need them wait for
        // the next full pass.
        let keep_others = !self.records.complete;
        for node in self
            .numbers
            .assign(&admitted_nodes, limits.nodes, keep_others)
        {
            quota.release(node);
            quota.refuse(node);
            self.has_old_problems = true;
        }
        self.caches.last_pass.node_problems = quota.problems(&limits);
        self.caches.last_pass.node_quota = quota;

        self.with_numbers(topology.nodes())
            .map(|(number, node)| (number, self.node_entry(node)))
            .collect()
    }

    /// Computes the `IPCACHE` map. Its entries refer to nodes by index, so [`Mesh::number_nodes`]
    /// must run first.
    pub(super) fn all_addresses(
        &mut self,
        topology: &Topology,
        endpoints: &BTreeMap<Address, Endpoint>,
    ) -> BTreeMap<Address, IpcacheEntry> {
        let mut ipcache = self.ipcache(topology);
        ipcache.add_nodes(&self.observed.node_addresses);
        if let Some(address) = self.own_tunnel_address() {
            ipcache.addresses.insert(address.into(), ipcache::HOST);
        }

        let pods = endpoints
            .iter()
            .filter(|(address, _)| **address != Endpoint::HOST_KEY);
        ipcache
            .addresses
            .extend(pods.map(|(address, pod)| (*address, ipcache::local_entry(pod))));
        for (cluster, records) in self.clusters() {
            ipcache.add_records(cluster, records);
        }
        let quotas = self.fit_into_map(&mut ipcache);

        let Ipcache {
            addresses,
            cidrs,
            has_cidr_records,
            problems,
            ..
        } = ipcache;
        self.caches.last_pass.address_quotas = quotas;
        self.caches.last_pass.cidr_records = cidrs;
        self.caches.last_pass.has_cidr_records = has_cidr_records;
        self.caches.last_pass.address_problems = problems;
        addresses
    }

    /// Leaves out addresses if the `IPCACHE` map is too small for all, and returns the quotas.
    fn fit_into_map(&self, ipcache: &mut Ipcache<'_>) -> AddressQuotas {
        let mut quotas = AddressQuotas::none(self.settings.limits.ipcache);
        if quotas.is_enough_for(ipcache.addresses.len()) {
            return quotas;
        }

        let own = ipcache.demand_of(&self.local.cluster, &self.records.own);
        let peers = self.records.peers.iter();
        let peers = peers.map(|(cluster, peer)| ipcache.demand_of(cluster, &peer.records));
        let previous = &self.caches.last_pass.address_quotas;
        quotas.divide(ipcache.addresses.len(), own, peers.collect(), previous);

        for address in quotas.left_out() {
            ipcache.addresses.remove(&address.into());
        }
        ipcache.problems.extend(quotas.problems());
        quotas
    }

    /// Computes the complete `SERVICES` and `SOURCES` maps, including node ports and host ports.
    /// Both maps are empty if this node does not translate service addresses.
    pub(super) fn all_services(
        &mut self,
        topology: &Topology,
    ) -> (BTreeMap<ServiceKey, ServiceSpec>, BTreeSet<SourceKey>) {
        if !self.serves() {
            self.caches.services_in_maps = ServicesInMaps::default();
            self.caches.last_pass.service_problems = Vec::new();
            self.caches.last_pass.host_ports = Vec::new();
            return Default::default();
        }

        let mut slow_start = std::mem::take(&mut self.slow_start);
        let peer_records = self.peer_records();
        let parts = self.service_parts(topology, &peer_records);
        let (mut services, sources, mut problems, in_maps) = parts.frontends(
            &self.records.services,
            self.settings.limits,
            &mut slow_start,
        );

        problems.extend(self.node_port_range_problem(&services));
        services.extend(self.node_marks(topology.local_nodes(), &services));

        // Add the pods' host ports last, so that services take priority if the `SERVICES` map
        // cannot hold both.
        let node = host_ports::ThisNode {
            addresses: self.host_port_addresses(topology).collect(),
            reserved: parts.reserved,
            cluster: self.local.id.get(),
            limit: self.settings.limits.services,
        };
        problems.extend(host_ports::add_to(
            &mut services,
            &self.observed.endpoints,
            &self.records.last_pods,
            node,
        ));

        self.slow_start = slow_start;
        self.caches.services_in_maps = in_maps;
        self.caches.last_pass.service_problems = problems;
        self.caches.last_pass.host_ports = self.host_ports();
        (services, sources)
    }

    /// Returns a problem for the first node port that lies outside the configured node port range.
    fn node_port_range_problem(
        &self,
        services: &BTreeMap<ServiceKey, ServiceSpec>,
    ) -> Option<Problem> {
        let range = self.settings.ports.node_ports;
        let port = services
            .keys()
            .filter(|key| key.is_node_port())
            .map(|key| u16::from_be_bytes(key.port))
            .find(|port| !range.contains(*port))?;
        Some(Problem::NodePortRange { port, range })
    }

    /// Returns the addresses of this node at which the host ports of pods are served.
    fn host_port_addresses(&self, topology: &Topology) -> impl Iterator<Item = IpAddr> {
        let this_node = topology
            .local_nodes()
            .filter(move |node| self.local.is_this_node(&node.name));
        let node_ips = this_node
            .flat_map(MeshNode::underlay_addresses)
            .chain(self.observed.node_addresses.iter().copied());

        // Do not mistake the cluster IPs of services for node addresses. Programs such as
        // kube-proxy in IPVS mode assign them to an interface of the node.
        node_ips.filter(move |ip| {
            !self
                .records
                .service_cidrs
                .iter()
                .any(|cidr| cidr.contains(*ip))
        })
    }

    /// Returns the service map entries that make node ports reachable at the addresses of other
    /// nodes. See [`node_ports::node_marks`].
    pub(super) fn node_marks<'a>(
        &self,
        nodes: impl Iterator<Item = &'a MeshNode>,
        services: &BTreeMap<ServiceKey, ServiceSpec>,
    ) -> BTreeMap<ServiceKey, ServiceSpec> {
        let others = nodes.filter(|node| !self.local.is_this_node(&node.name));
        let localhosts: &[IpAddr] = if self.settings.has_localhost_node_ports {
            &node_ports::LOCALHOSTS
        } else {
            &[]
        };

        node_ports::node_marks(&self.local.cluster, others, localhosts, services)
    }

    /// The host ports of this node, each with address and name of its pod.
    pub(super) fn host_ports(&self) -> Vec<(IpAddr, NamespacedName, HostPort)> {
        let ports = self
            .observed
            .endpoints
            .iter()
            .flat_map(|(address, endpoint)| {
                let ports = self
                    .records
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
        let mut addresses: BTreeSet<IpAddr> = service
            .all_backends()
            .map(|(address, _)| *address)
            .collect();
        if !service.global {
            return addresses;
        }

        for (cluster, peer) in &self.records.peers {
            let backends = peer
                .records
                .service(name)
                .into_iter()
                .flat_map(RemoteService::backends);
            for (address, _) in backends {
                // Ignore backend addresses whose owner is outside the remote cluster. Otherwise
                // that cluster could list any address as a backend, and policies that allow traffic
                // to the service would allow that address too.
                if topology.may_have(cluster, *address) {
                    addresses.insert(*address);
                }
            }
        }
        addresses
    }

    /// Returns a problem for each pod on this node whose record or identity labels are unknown.
    fn endpoint_problems(&self) -> Vec<Problem> {
        // Collect the problems in a set, so that a pod with two addresses is reported only once.
        let mut problems = BTreeSet::new();
        for endpoint in self.observed.endpoints.values() {
            let Some(identity) = self
                .records
                .last_pods
                .get(&endpoint.pod)
                .map(|pod| NumericIdentity(pod.identity))
            else {
                problems.insert(Problem::UnknownPod {
                    pod: endpoint.pod.clone(),
                });
                continue;
            };
            if !self.records.own.identities().contains_key(&identity) {
                let pod = endpoint.pod.clone();
                problems.insert(Problem::UnknownLabels {
                    pod,
                    identity: identity.0,
                });
            }
        }
        problems.into_iter().collect()
    }

    /// Computes the `ENDPOINTS` and `POLICY` maps. Also updates the proxy rules and the host
    /// firewall entries, which depend on them.
    pub(super) fn endpoints_and_policy(
        &mut self,
        topology: &Topology,
    ) -> (BTreeMap<Address, Endpoint>, policy::RuleMaps) {
        self.caches.last_pass.endpoint_problems = self.endpoint_problems();

        let mut policies = std::mem::take(&mut self.policies);
        let (rules_by_subject, policy) =
            self.rule_sets_of(&mut policies, &self.records.last_pods, topology);
        self.policies = policies;
        self.interest.note_compiled_policies();

        let mut endpoints = self.pod_endpoints(&rules_by_subject);
        let host_endpoint = self.host_endpoint(&rules_by_subject);
        if let Some(host_endpoint) = host_endpoint {
            endpoints.insert(Endpoint::HOST_KEY, host_endpoint);
        }

        self.caches.proxy_rules = Arc::new(ProxyRules {
            identity_bits: self.identity_bits(),
            trust_domains: self.trust_domains(),
            real_ids: self.real_ids(),
            ..self.policies.proxy_rules(&endpoints)
        });
        self.hosts.exemptions = if host_endpoint.is_some() {
            self.exemptions(&self.policies, topology)
        } else {
            BTreeSet::new()
        };
        self.hosts.node_addresses = self.addresses_of_hosts(topology);
        (endpoints, policy)
    }

    /// Returns an `ENDPOINTS` entry in which only the security identity and the policy rule sets of
    /// a pod, or of the node, are filled in.
    fn endpoint_with_rules(
        &self,
        name: &NamespacedName,
        rules_by_subject: &BTreeMap<Subject, EndpointRules>,
    ) -> Option<Endpoint> {
        let subject = self.policies.subject(name)?;
        let EndpointRules {
            ingress,
            egress,
            port_prefixes,
            ingress_unused_forms,
            egress_unused_forms,
        } = *rules_by_subject.get(subject)?;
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
    }

    /// Returns the `ENDPOINTS` entries of this node's pods, except for pods without a known record.
    fn pod_endpoints(
        &self,
        rules_by_subject: &BTreeMap<Subject, EndpointRules>,
    ) -> BTreeMap<Address, Endpoint> {
        let flag = |is_set: bool, flag: u32| if is_set { flag } else { 0 };
        let pods = self.observed.endpoints.iter().filter_map(|(ip, endpoint)| {
            let entry = Endpoint {
                interface: endpoint.interface,
                mac: endpoint.mac,
                host_mac: endpoint.host_mac,
                id: endpoint.id,
                flags: flag(endpoint.is_audited, Endpoint::AUDIT)
                    | flag(
                        self.settings.other_cni == OtherCni::Migration,
                        Endpoint::AUDIT_WORLD,
                    )
                    | flag(endpoint.is_rate_limited, Endpoint::RATE_LIMITED),
                ..self.endpoint_with_rules(&endpoint.pod, rules_by_subject)?
            };
            Some((Address::from(*ip), entry))
        });
        pods.collect()
    }

    /// Returns the `ENDPOINTS` entry of the node itself, or `None` if no host policy selects it.
    fn host_endpoint(
        &self,
        rules_by_subject: &BTreeMap<Subject, EndpointRules>,
    ) -> Option<Endpoint> {
        let flags = if self.settings.host_firewall.is_audited {
            Endpoint::AUDIT
        } else {
            0
        };
        Some(Endpoint {
            interface: Endpoint::HOST_INTERFACE,
            flags,
            ..self.endpoint_with_rules(&HOST, rules_by_subject)?
        })
    }

    /// Compiles `policies` into the rule sets of `pods` and of the node itself. Returns the rule set
    /// IDs for each group of pods with the same rules, and the rule sets' BPF map entries.
    pub(in crate::mesh) fn rule_sets_of(
        &self,
        policies: &mut Policies,
        pods: &BTreeMap<NamespacedName, LocalPod>,
        topology: &Topology,
    ) -> (BTreeMap<Subject, EndpointRules>, policy::RuleMaps) {
        let referenced_services = self
            .records
            .services
            .iter()
            .filter(|(name, _)| policies.refer_to(name));
        let backends = referenced_services
            .map(|(name, service)| (name, self.backends(name, service, topology)))
            .collect();

        let context = policy::PolicyContext {
            local: &self.local,
            pods: &self.records.pods,
            records: &self.records.own,
            peers: self
                .records
                .peers
                .iter()
                .map(|(cluster, peer)| (cluster, &peer.records))
                .collect(),
            partly_read: self.partly_read_peers(),
            topology,
            backends,
            unread_backends: self.unread_backends(policies),
            pod_families: IpFamilies {
                ipv4: self.observed.endpoints.keys().any(IpAddr::is_ipv4),
                ipv6: self.observed.endpoints.keys().any(IpAddr::is_ipv6),
            },
            limits: self.settings.limits,
        };
        policies.rule_sets_of(pods, &context)
    }
}
