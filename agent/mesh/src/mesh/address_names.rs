//! Resolves addresses to the names of pods, nodes, services and policies, for display to users.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    ClusterName, IpOrPrefix, IpPrefix, Label, Labels, NamespacedName, NumericIdentity,
};

use super::Mesh;
use crate::maps::protocol_numbers;
use crate::policy::{HOST, PolicyExplanation, PolicyLookup};
use crate::records::IpOwner;
use crate::{MeshNode, NodeRef};

/// The pod, node, service or external host that an IP address belongs to, for display to users.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AddressName {
    Pod {
        cluster: ClusterName,
        /// The pod name, or `None` if the pod's record is missing or has no valid name.
        pod: Option<NamespacedName>,
    },
    Node(NodeRef),
    /// The address belongs to a service of the local cluster.
    Service(NamespacedName),
    /// An address outside the mesh that lies in a CIDR which a policy refers to.
    Range(IpPrefix),
    /// An address outside the mesh that the pod at the other end resolved from this DNS name.
    Host(String),
}

impl Mesh {
    /// Resolves IP addresses to the names of their owners, such as pods, nodes or services, as of
    /// the last computation of the BPF map contents. Omits unknown addresses.
    pub fn address_names(&self, addresses: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, AddressName> {
        let mut names = BTreeMap::new();
        let mut unnamed_addresses = BTreeSet::new();
        for address in addresses {
            match self.owner_name(*address) {
                Some(name) => drop(names.insert(*address, name)),
                None => drop(unnamed_addresses.insert(*address)),
            }
        }
        if unnamed_addresses.is_empty() {
            return names;
        }

        // An external address that several services share is named after none of them.
        let mut external_names: BTreeMap<IpAddr, Option<&NamespacedName>> = BTreeMap::new();
        for (name, service) in &self.records.services {
            for address in &service.addresses {
                if unnamed_addresses.contains(address) {
                    names.insert(*address, AddressName::Service(name.clone()));
                }
            }
            for address in service.external.addresses.intersection(&unnamed_addresses) {
                let entry = external_names.entry(*address);
                entry.and_modify(|name| *name = None).or_insert(Some(name));
            }
        }
        for (address, name) in external_names {
            if let Some(name) = name {
                let entry = names.entry(address);
                entry.or_insert_with(|| AddressName::Service(name.clone()));
            }
        }

        for address in unnamed_addresses {
            if let Some(range) = self.policies.cidr_identities.smallest_around(address) {
                names.entry(address).or_insert(AddressName::Range(range));
            }
        }
        names
    }

    /// Returns the services that use the given node ports, each a port and an IP protocol number.
    /// Omits node ports that no service uses.
    pub fn node_port_names(
        &self,
        node_ports: &BTreeSet<(u16, u8)>,
    ) -> BTreeMap<(u16, u8), AddressName> {
        let mut names = BTreeMap::new();
        if node_ports.is_empty() {
            return names;
        }

        for (name, service) in &self.records.services {
            for port in &service.ports {
                let protocols = protocol_numbers(port.protocol).iter();
                let keys =
                    protocols.filter_map(|protocol| Some((port.node_port?.get(), *protocol)));
                for key in keys.filter(|key| node_ports.contains(key)) {
                    names
                        .entry(key)
                        .or_insert_with(|| AddressName::Service(name.clone()));
                }
            }
        }
        names
    }

    /// Returns the addresses of a service of this cluster, and of the pods with this name in all clusters.
    pub fn addresses_of(&self, name: &NamespacedName) -> BTreeSet<IpAddr> {
        let local_pods = self
            .observed
            .endpoints
            .iter()
            .filter(|(_, endpoint)| endpoint.pod == *name);
        let local_pods = local_pods.map(|(address, _)| *address);
        let services = self.records.services.get(name).into_iter();
        let services = services.flat_map(|service| {
            service
                .addresses
                .iter()
                .chain(&service.external.addresses)
                .copied()
        });

        let records = self.clusters().flat_map(|(_, records)| records.ips());
        let pods = records.filter(|(_, owner)| owner.pod().as_ref() == Some(name));
        local_pods
            .chain(services)
            .chain(pods.map(|(address, _)| address.covered().network()))
            .collect()
    }

    /// Explains why network policies allow or deny a pod's packet, using the most recently computed
    /// rules.
    ///
    /// Returns `None` if no policy applies to the pod in the packet's direction (ingress or
    /// egress), or if the pod is not on this node.
    pub fn explain_policy(&self, question: &PolicyLookup) -> Option<PolicyExplanation> {
        let address = IpAddr::from(question.pod);
        let is_host = || {
            self.observed.node_addresses.contains(&address)
                || self.this_node().is_some_and(|node| node.has(address))
        };
        let pod = match self.observed.endpoints.get(&address) {
            Some(endpoint) => &endpoint.pod,
            None if self.policies.are_for_nodes() && is_host() => &HOST,
            None => return None,
        };

        let question = PolicyLookup {
            peer_address: self
                .address_in_policies(question.peer_address.into())
                .into(),
            ..*question
        };
        self.policies
            .explain(pod, &question, self.local.id.max_clusters().local_bits())
    }

    /// Returns the IP under which network policies know `address`. Another node sends to pods from
    /// its router address, but policies match its node IP. All other addresses are returned
    /// unchanged.
    pub(super) fn address_in_policies(&self, address: IpAddr) -> IpAddr {
        let node = self
            .caches
            .last_topology
            .as_ref()
            .and_then(|topology| topology.node_with(address));
        let node = node
            .filter(|node| !self.local.is_this_node(&node.name))
            .into_iter();
        let mut routers = node.flat_map(MeshNode::routers_with_own_address);
        routers
            .find(|(router, _)| *router == address)
            .map_or(address, |(_, node_ip)| node_ip)
    }

    /// Returns the pod labels that a numeric security identity stands for, in any cluster.
    pub fn identity_labels(&self, identity: u32) -> Option<&Labels> {
        self.clusters()
            .find_map(|(_, records)| records.identities().get(&NumericIdentity(identity)))
    }

    /// Returns the labels of this node.
    pub fn node_labels(&self) -> Labels {
        let labels = self.own_node().into_iter().flat_map(|node| &node.labels);
        labels
            .filter_map(|(key, value)| Label::new("k8s", key, value).ok())
            .collect()
    }

    /// Returns the nodes of this cluster, including this node.
    pub fn cluster_nodes(&self) -> Vec<MeshNode> {
        let topology = self.current_topology();
        let others = topology
            .local_nodes()
            .filter(|node| !self.local.is_this_node(&node.name));
        self.this_node()
            .into_iter()
            .chain(others.cloned())
            .collect()
    }

    /// Returns the pod or node that owns an address, or `None` if the address is outside the mesh.
    fn owner_name(&self, address: IpAddr) -> Option<AddressName> {
        if let Some(endpoint) = self.observed.endpoints.get(&address) {
            let cluster = self.local.cluster.clone();
            return Some(AddressName::Pod {
                cluster,
                pod: Some(endpoint.pod.clone()),
            });
        }
        self.published_owner_name(address)
    }

    /// Returns the pod for which any cluster publishes an address.
    pub(super) fn published_pod_in_mesh(&self, address: IpAddr) -> Option<NamespacedName> {
        match self.published_owner_name(address)? {
            AddressName::Pod { pod, .. } => pod,
            _ => None,
        }
    }

    /// Returns the pod or node that owns an address according to the store.
    fn published_owner_name(&self, address: IpAddr) -> Option<AddressName> {
        let key = IpOrPrefix::address(address);
        let Some(node) = self
            .caches
            .last_topology
            .as_ref()
            .and_then(|topology| topology.node_with(address))
        else {
            // The address is outside all pod CIDRs, so look for a cluster that has published it as
            // a pod IP. If several clusters have, the first one wins, as in the ipcache.
            let mut owners = self
                .clusters()
                .filter_map(|(cluster, records)| Some((cluster, records.ips().get(&key)?)));
            let (cluster, owner) = owners.next()?;
            return Some(AddressName::Pod {
                cluster: cluster.clone(),
                pod: owner.pod(),
            });
        };

        if node.has(address) {
            return Some(AddressName::Node(node.name.clone()));
        }

        // The address lies in a node's pod CIDR, so look up the pod in that node's cluster.
        let cluster = &node.name.cluster;
        let records = self
            .clusters()
            .find(|(name, _)| *name == cluster)
            .map(|(_, records)| records);
        let pod = records
            .and_then(|records| records.ips().get(&key))
            .and_then(IpOwner::pod);
        Some(AddressName::Pod {
            cluster: cluster.clone(),
            pod,
        })
    }
}
