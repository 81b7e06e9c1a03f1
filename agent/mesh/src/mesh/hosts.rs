//! What host policies need besides their rules: the ports that stay open, and the addresses of the nodes that they select.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::LazyLock;

use landbridge_bpf_maps::{Address, EXEMPTIONS_LEN, Exemption, NODE_ADDRESSES_LEN, NodeAddress};
use landbridge_kvstore_schema::{LocalService, NamespacedName};

use super::Mesh;
use crate::MapContents;
use crate::nodes::topology::Topology;
use crate::policy::Policies;

/// The service whose backends are the servers of the Kubernetes API.
pub(super) static KUBERNETES_API: LazyLock<NamespacedName> =
    LazyLock::new(|| NamespacedName::new("default", "kubernetes").expect("both are valid names"));
/// The ports of etcd for clients and members. The Kubernetes API stops without them.
const ETCD_PORTS: [u16; 2] = [2379, 2380];
const API_PORT: u16 = 6443;

/// Settings of an agent for host policies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostSettings {
    /// Reports traffic that they would deny, but lets it through.
    pub is_audited: bool,
    /// What the agent itself needs.
    pub exemptions: BTreeSet<Exemption>,
}

/// The settings, and the entries of both maps as of the last pass.
#[derive(Clone, Debug)]
pub(super) struct Hosts {
    pub(super) settings: HostSettings,
    pub(super) exemptions: BTreeSet<Exemption>,
    pub(super) node_addresses: BTreeMap<Address, NodeAddress>,
}

impl Hosts {
    pub(super) fn new(actual: &MapContents) -> Self {
        let (exemptions, node_addresses) =
            (actual.exemptions.clone(), actual.node_addresses.clone());
        Self {
            settings: HostSettings::default(),
            exemptions,
            node_addresses,
        }
    }
}

impl Mesh {
    #[must_use]
    pub fn with_host_settings(mut self, settings: HostSettings) -> Self {
        self.hosts.settings = settings;
        self
    }

    /// Returns the ports that stay open with these policies.
    pub(super) fn exemptions(
        &self,
        policies: &Policies,
        topology: &Topology,
    ) -> BTreeSet<Exemption> {
        let ports = policies.exempt_ports().chain(ETCD_PORTS).chain([API_PORT]);
        let mut all: BTreeSet<_> = ports.map(Exemption::between_nodes).collect();
        all.extend(&self.hosts.settings.exemptions);
        let backends = self
            .services
            .get(&KUBERNETES_API)
            .into_iter()
            .flat_map(LocalService::all_backends);
        let servers = backends.flat_map(|(ip, backend)| {
            backend
                .ports
                .values()
                .map(move |port| (*ip, port.port.get()))
        });
        let servers: Vec<(IpAddr, u16)> = servers.take(EXEMPTIONS_LEN as usize / 8).collect();
        if servers.is_empty() {
            // The last server removes itself when it stops. Nobody could report its return.
            all.extend(&self.hosts.exemptions);
        }
        for (ip, port) in servers {
            all.insert(Exemption::to(ip.into(), port));
            let Some(node) = topology.node_with(ip) else {
                continue;
            };
            all.insert(Exemption::between_nodes(port));
            // Its etcd may be outside of the cluster.
            all.extend(
                self.local
                    .is_this_node(&node.name)
                    .then_some(Exemption::to_any(ETCD_PORTS[0])),
            );
        }
        all
    }

    /// Computes the `NODE_ADDRESSES` map. A node stays there when its last policy goes, for the connections of that time.
    pub(super) fn addresses_of_hosts(&self, topology: &Topology) -> BTreeMap<Address, NodeAddress> {
        let known = &self.hosts.node_addresses;
        if known.is_empty() && !self.policies.are_for_nodes() {
            return BTreeMap::new();
        }
        let entries = self
            .with_numbers(topology.local_nodes())
            .filter_map(|(number, node)| {
                let record = self.own.nodes().get(&node.name.node);
                let has_policy =
                    record.is_some_and(|record| self.policies.select_node(&record.labels));
                // Pods call its other addresses through the tunnel in any case.
                let (address, entry) = (
                    node.underlay.into(),
                    NodeAddress {
                        node: number,
                        has_policy: has_policy.into(),
                    },
                );
                (has_policy || known.contains_key(&address)).then_some((address, entry))
            });
        // Those of other clusters are there because their traffic was encrypted.
        let remote = known
            .keys()
            .filter_map(|address| topology.node_with((*address).into()));
        let remote = remote.filter(|node| {
            node.name.cluster != self.local.cluster && known.contains_key(&node.underlay.into())
        });
        let remote = self.with_numbers(remote).map(|(number, node)| {
            (
                node.underlay.into(),
                NodeAddress {
                    node: number,
                    has_policy: 0,
                },
            )
        });
        entries
            .chain(remote)
            .take(NODE_ADDRESSES_LEN as usize / 2)
            .collect()
    }
}
