//! Computes the host firewall's exempt ports and the addresses of the nodes that it protects.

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
const ETCD_CLIENT_PORT: u16 = 2379;
const ETCD_PEER_PORT: u16 = 2380;
/// The etcd ports must stay open, because the Kubernetes API depends on them.
const ETCD_PORTS: [u16; 2] = [ETCD_CLIENT_PORT, ETCD_PEER_PORT];
const API_PORT: u16 = 6443;
/// The maximum number of Kubernetes API server endpoints that are exempt from the host firewall.
const MAX_API_SERVERS: usize = EXEMPTIONS_LEN as usize / 8;

/// The agent's host firewall settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostSettings {
    /// Whether traffic that host policies would deny is only reported, and not dropped.
    pub is_audited: bool,
    /// The traffic that the agent itself needs, which host policies never block.
    pub exemptions: BTreeSet<Exemption>,
}

/// The most recently computed contents of the `EXEMPTIONS` and `NODE_ADDRESSES` maps.
#[derive(Clone, Debug)]
pub(super) struct Hosts {
    pub(super) exemptions: BTreeSet<Exemption>,
    pub(super) node_addresses: BTreeMap<Address, NodeAddress>,
}

impl Hosts {
    pub(super) fn new(actual: &MapContents) -> Self {
        Self {
            exemptions: actual.exemptions.clone(),
            node_addresses: actual.node_addresses.clone(),
        }
    }
}

impl Mesh {
    /// Returns the traffic that the host firewall must never block: the exempt ports of `policies`,
    /// the agent's own connections, etcd, and the Kubernetes API servers.
    pub(super) fn exemptions(
        &self,
        policies: &Policies,
        topology: &Topology,
    ) -> BTreeSet<Exemption> {
        let ports = policies.exempt_ports().chain(ETCD_PORTS).chain([API_PORT]);
        let mut exemptions: BTreeSet<_> = ports.map(Exemption::between_nodes).collect();
        exemptions.extend(&self.settings.host_firewall.exemptions);

        let backends = self
            .records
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
        let servers: Vec<(IpAddr, u16)> = servers.take(MAX_API_SERVERS).collect();
        if servers.is_empty() {
            // The `kubernetes` service has no backends after the last API server has stopped. Keep
            // the previous firewall exemptions, or the node could not reach a restarted server to
            // learn that it is back.
            exemptions.extend(&self.hosts.exemptions);
        }

        for (ip, port) in servers {
            exemptions.insert(Exemption::to(ip.into(), port));
            let Some(node) = topology.node_with(ip) else {
                continue;
            };
            exemptions.insert(Exemption::between_nodes(port));
            // An API server on this node may use an external etcd, so allow the etcd client port to
            // any destination.
            if self.local.is_this_node(&node.name) {
                exemptions.insert(Exemption::to_any(ETCD_CLIENT_PORT));
            }
        }
        exemptions
    }

    /// Computes the `NODE_ADDRESSES` map, which lists the other nodes that have a host firewall, so
    /// that pods reach them through the tunnel. A node stays in the map after its last host policy
    /// is deleted, so that established connections keep their path.
    pub(super) fn addresses_of_hosts(&self, topology: &Topology) -> BTreeMap<Address, NodeAddress> {
        let previous_entries = &self.hosts.node_addresses;
        if previous_entries.is_empty() && !self.policies.are_for_nodes() {
            return BTreeMap::new();
        }

        let local_entries =
            self.with_numbers(topology.local_nodes())
                .filter_map(|(number, node)| {
                    let record = self.records.own.original_node(&node.name.node);
                    let has_policy =
                        record.is_some_and(|record| self.policies.select_node(&record.labels));
                    // The map entry sends pod traffic through the tunnel. Only the node IP needs
                    // one, because traffic to the node's other addresses always takes the tunnel.
                    let address: Address = node.underlay.into();
                    let entry = NodeAddress {
                        node: number,
                        has_policy: has_policy.into(),
                    };
                    (has_policy || previous_entries.contains_key(&address))
                        .then_some((address, entry))
                });

        // When encryption is turned off, nodes of other clusters are added to `NODE_ADDRESSES`, so
        // that established connections to them stay in the tunnel. Keep those entries.
        let previous_nodes = previous_entries
            .keys()
            .filter_map(|address| topology.node_with((*address).into()));
        let peer_nodes = previous_nodes.filter(|node| {
            node.name.cluster != self.local.cluster
                && previous_entries.contains_key(&node.underlay.into())
        });
        let peer_entries = self.with_numbers(peer_nodes).map(|(number, node)| {
            (
                node.underlay.into(),
                NodeAddress {
                    node: number,
                    has_policy: 0,
                },
            )
        });

        // Fill at most half of `NODE_ADDRESSES`, because the entries of new nodes are written
        // before the entries of removed nodes are deleted.
        local_entries
            .chain(peer_entries)
            .take(NODE_ADDRESSES_LEN as usize / 2)
            .collect()
    }
}
