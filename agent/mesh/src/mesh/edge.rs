//! Computes the settings for traffic from outside the mesh: which source CIDRs the prefilter drops
//! on arrival, and which nodes take part in direct server return (DSR).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use landbridge_bpf_maps::{Address, CidrKey, DSR_SENDERS_LEN, EXTERNAL_RANGES_LEN};
use landbridge_kvstore_schema::{
    ForwardingMode, IpPrefix, LandbridgeRecord, LocalService, ObjectName, PrefilterRecord,
    is_tunnel_address,
};

use super::hosts::KUBERNETES_API;
use super::{Mesh, OtherCni};
use crate::address_ranges::cidr_key;
use crate::prefilter::{Needed, Prefilter};
use crate::{ApplyError, DsrSettings, MeshNode};

/// The number of other nodes that each node probes to test whether direct server return works.
const PROBED_NODES: usize = 3;

/// A test of whether the network permits direct server return. Two echo requests are sent to
/// another node, one from the node IP and one from an address that the network does not know. If
/// only the first is answered, the network drops packets with foreign source addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReturnProbe {
    pub to: IpAddr,
    /// The IP of this node in the underlay network.
    pub own: IpAddr,
    /// The source address that tests whether the underlay network drops packets from unknown
    /// sources. It is the gateway IP of this node's pods, so replies arrive through the tunnel.
    pub foreign: IpAddr,
}

impl Mesh {
    /// Returns whether the external addresses of a service may have changed since the last call.
    pub fn take_external_change(&mut self) -> bool {
        std::mem::take(&mut self.are_external_ranges_changed)
    }

    /// Returns the addresses that routers may send to this node for services: the load balancer pool, and all external addresses.
    pub fn external_ranges(&self) -> BTreeSet<CidrKey> {
        let services = || self.records.services.values();
        let addresses = services()
            .flat_map(|service| &service.external.addresses)
            .chain(services().flat_map(LocalService::external_cluster_ips))
            .map(|address| IpPrefix::host(*address));

        self.records
            .load_balancer_pool
            .iter()
            .copied()
            .chain(addresses)
            .take(EXTERNAL_RANGES_LEN as usize)
            .map(cidr_key)
            .collect()
    }

    pub(super) fn dsr(&self) -> Option<&DsrSettings> {
        (self.settings.other_cni == OtherCni::None).then_some(&self.settings.dsr)
    }

    /// Returns the addresses of the nodes that may forward DSR connections to this node.
    pub fn dsr_senders(&self) -> BTreeSet<Address> {
        let topology = self.current_topology();
        let nodes = topology.nodes().filter(|node| self.is_dsr_sender(node));
        nodes
            .flat_map(MeshNode::underlay_addresses)
            .map(Address::from)
            .take(DSR_SENDERS_LEN as usize)
            .collect()
    }

    /// Whether a node belongs to the [`Mesh::dsr_senders`].
    pub fn is_dsr_sender(&self, node: &MeshNode) -> bool {
        self.dsr()
            .is_some_and(|dsr| dsr.includes(&self.local, node))
    }

    /// Returns the IPv4 and the IPv6 source address that other nodes expect on tunnel packets from
    /// this node. A family without such an address gets `::`.
    pub fn tunnel_sources(&self) -> [Address; 2] {
        let node_ips: Vec<_> = self
            .this_node()
            .iter()
            .flat_map(MeshNode::underlay_addresses)
            .collect();
        let usable_ip = |is_ipv4| {
            node_ips
                .iter()
                .find(|ip| ip.is_ipv4() == is_ipv4)
                .filter(|ip| self.observed.node_addresses.contains(ip))
        };
        [true, false].map(|is_ipv4| usable_ip(is_ipv4).copied().map_or_default(Address::from))
    }

    /// Returns the probes with which a node in tunnel mode tests whether the network permits direct
    /// server return (DSR). The list is empty unless a service may use DSR.
    pub fn return_probes(&self) -> Vec<ReturnProbe> {
        let uses_dsr = |dsr: &DsrSettings| {
            dsr.mode != ForwardingMode::Snat
                || self
                    .records
                    .services
                    .values()
                    .any(|service| dsr.mode_of(service) != ForwardingMode::Snat)
        };
        let Some(this_node) = self
            .dsr()
            .filter(|dsr| uses_dsr(dsr))
            .and_then(|_| self.this_node())
        else {
            return Vec::new();
        };

        let topology = self.current_topology();

        // Start with the nodes whose names sort after this node, so that nodes probe different targets.
        let (earlier_nodes, later_nodes): (Vec<_>, Vec<_>) = topology
            .local_nodes()
            .partition(|node| node.name <= this_node.name);
        let targets = later_nodes.into_iter().chain(earlier_nodes).filter(|node| {
            node.name != this_node.name && !node.routers().any(|router| self.is_encrypted(router))
        });

        // Probe each target node from both the node IP and the pods' gateway IP. If only the first
        // probe is answered, the underlay network drops packets from unknown sources.
        let probe = |node: &MeshNode| {
            let (foreign, own) = this_node.routers_with_own_address().next()?;
            let to = node
                .underlay_addresses()
                .find(|to| to.is_ipv4() == foreign.is_ipv4())?;
            Some(ReturnProbe { to, own, foreign })
        };
        targets.filter_map(probe).take(PROBED_NODES).collect()
    }

    pub(super) fn apply_prefilter(
        &mut self,
        name: &str,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        let name = ObjectName::new(name).map_err(|_| ApplyError::Name {
            key: key.to_owned(),
            part: "object",
        })?;

        // Mark the policies as changed when the list of blocked source CIDRs changes. Otherwise the
        // reconciler would assume that only individual addresses and services have changed
        // (`PassScope::Entries`), and would skip the rest of its work.
        self.note_policies();
        self.records.prefilters.remove(&name);
        if let Some(value) = value {
            self.records
                .prefilters
                .insert(name, PrefilterRecord::decode(key, value)?.cidrs.into());
        }
        Ok(())
    }

    /// Tracks the addresses of the Kubernetes API servers. An empty list is ignored, because the
    /// last server removes itself when it stops and must be reachable when it returns.
    pub(super) fn note_api_servers(&mut self) {
        let backends = self
            .records
            .services
            .get(&KUBERNETES_API)
            .into_iter()
            .flat_map(LocalService::all_backends);
        let servers: Vec<_> = backends.map(|(address, _)| *address).collect();
        if !servers.is_empty() && servers != self.records.api_servers {
            self.records.api_servers = servers;
            if !self.records.prefilters.is_empty() {
                self.note_policies();
            }
        }
    }

    /// Returns the CIDRs whose packets are dropped at the uplinks, together with the addresses that
    /// must never be dropped: nodes, Kubernetes API servers and the servers that the agent needs.
    pub fn prefilter(&self) -> Prefilter {
        if self.records.prefilters.is_empty() || self.settings.other_cni == OtherCni::Chained {
            return Prefilter::default();
        }

        let topology = self.current_topology();
        let nodes = topology.nodes().flat_map(|node| {
            let endpoints = node
                .endpoints
                .iter()
                .map(|endpoint| IpPrefix::host(endpoint.ip()));
            let translation = topology.translation(&node.name.cluster);
            let real_address = move |ip: IpAddr| {
                let real_ip = translation.to_real(ip);
                (real_ip != ip.to_canonical()).then_some(real_ip)
            };
            let real_ip = real_address(node.node_ip).map(IpPrefix::host);

            // Aliases and tunnel addresses never pass an uplink. They are in ranges that common
            // lists of bogons contain.
            let claims = node
                .claims()
                .map(|claim| claim.covered())
                .filter(move |cidr| {
                    real_address(cidr.network()).is_none() && !is_tunnel_address(cidr.network())
                });
            let cidrs = claims.chain(endpoints).chain(real_ip);
            cidrs.map(|cidr| (cidr, Needed::Node(node.name.clone())))
        });

        let api_servers = self
            .records
            .api_servers
            .iter()
            .map(|address| (IpPrefix::host(*address), Needed::KubernetesApi));

        let exempt_addresses = self
            .settings
            .host_firewall
            .exemptions
            .iter()
            .map(|exemption| exemption.address);
        let servers = exempt_addresses
            .filter(|address| !address.is_none())
            .map(IpAddr::from)
            .chain(self.settings.store_addresses.iter().map(SocketAddr::ip));
        let servers = servers.map(|address| (IpPrefix::host(address), Needed::Server));

        Prefilter {
            lists: self.records.prefilters.clone(),
            needed: nodes.chain(api_servers).chain(servers).collect(),
        }
    }
}
