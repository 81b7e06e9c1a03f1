//! What traffic with the outside needs besides services: the prefilter, and the nodes of direct server return.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use landbridge_bpf_maps::{Address, CidrKey, DSR_SENDERS_LEN, EXTERNAL_RANGES_LEN};
use landbridge_kvstore_schema::{
    ForwardingMode, IpPrefix, LandbridgeRecord, LocalService, ObjectName, PrefilterRecord,
};

use super::hosts::KUBERNETES_API;
use super::{Mesh, OtherCni};
use crate::address_ranges::cidr_key;
use crate::prefilter::{Needed, Prefilter};
use crate::{ApplyError, DsrSettings, MeshNode};

/// Nodes that one node sends its [`ReturnProbe`]s to.
const PROBED_NODES: usize = 3;

/// Two echo requests to another node. If only that from `own` gets a reply, the network drops packets with a foreign source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReturnProbe {
    pub to: IpAddr,
    /// The address of this node in the network.
    pub own: IpAddr,
    /// Its router address, which the network does not know. The reply comes through the tunnel.
    pub foreign: IpAddr,
}

impl Mesh {
    /// Returns whether the external addresses of a service may have changed since the last call.
    pub fn take_external_change(&mut self) -> bool {
        std::mem::take(&mut self.are_external_ranges_changed)
    }

    /// Returns the addresses that routers may send to this node for services: the load balancer pool, and all external addresses.
    pub fn external_ranges(&self) -> BTreeSet<CidrKey> {
        let addresses = self
            .services
            .values()
            .flat_map(|service| &service.external.addresses)
            .map(|address| IpPrefix::host(*address));

        self.load_balancer_pool
            .iter()
            .copied()
            .chain(addresses)
            .take(EXTERNAL_RANGES_LEN as usize)
            .map(cidr_key)
            .collect()
    }

    #[must_use]
    pub fn with_dsr(mut self, settings: DsrSettings) -> Self {
        self.dsr = settings;
        self
    }

    pub(super) fn dsr(&self) -> Option<&DsrSettings> {
        (self.other_cni == OtherCni::None).then_some(&self.dsr)
    }

    /// Returns the addresses of the nodes that may forward clients for direct server return to this one.
    pub fn dsr_senders(&self) -> BTreeSet<Address> {
        let topology = self.current_topology();
        let nodes = topology.nodes().filter(|node| {
            self.dsr()
                .is_some_and(|dsr| dsr.includes(&self.local, node))
        });
        nodes
            .flat_map(MeshNode::underlay_addresses)
            .map(Address::from)
            .take(DSR_SENDERS_LEN as usize)
            .collect()
    }

    /// Returns the IPv4 and the IPv6 address where other nodes expect the tunnels of this one to start, or `::`.
    pub fn tunnel_sources(&self) -> [Address; 2] {
        let own: Vec<_> = self
            .this_node()
            .iter()
            .flat_map(MeshNode::underlay_addresses)
            .collect();
        let usable = |is_ipv4| {
            own.iter()
                .find(|ip| ip.is_ipv4() == is_ipv4)
                .filter(|ip| self.node_addresses.contains(ip))
        };
        [true, false].map(|is_ipv4| {
            usable(is_ipv4)
                .copied()
                .map(Address::from)
                .unwrap_or_default()
        })
    }

    /// Returns the probes of a node with tunnels. There are none while no service has direct server return.
    pub fn return_probes(&self) -> Vec<ReturnProbe> {
        let is_used = |dsr: &DsrSettings| {
            dsr.mode != ForwardingMode::Snat
                || self
                    .services
                    .values()
                    .any(|service| dsr.mode_of(service) != ForwardingMode::Snat)
        };
        let Some(this) = self
            .dsr()
            .filter(|dsr| is_used(dsr))
            .and_then(|_| self.this_node())
        else {
            return Vec::new();
        };
        let topology = self.current_topology();
        // Each node has other ones.
        let (before, after): (Vec<_>, Vec<_>) = topology
            .local_nodes()
            .partition(|node| node.name <= this.name);
        let others = after.into_iter().chain(before).filter(|node| {
            node.name != this.name && !node.routers.iter().any(|router| self.is_encrypted(*router))
        });
        let probe = |node: &MeshNode| {
            let (foreign, own) = this.routers_with_own_address().next()?;
            let to = node
                .underlay_addresses()
                .find(|to| to.is_ipv4() == foreign.is_ipv4())?;
            Some(ReturnProbe { to, own, foreign })
        };
        others.filter_map(probe).take(PROBED_NODES).collect()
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
        // So the next pass has a larger scope than single entries.
        self.note_policies();
        self.prefilters.remove(&name);
        if let Some(value) = value {
            self.prefilters
                .insert(name, PrefilterRecord::decode(key, value)?.cidrs.into());
        }
        Ok(())
    }

    /// Follows the servers of the Kubernetes API. The last one removes itself when it stops, and has to be able to return.
    pub(super) fn note_api_servers(&mut self) {
        let backends = self
            .services
            .get(&KUBERNETES_API)
            .into_iter()
            .flat_map(LocalService::all_backends);
        let servers: Vec<_> = backends.map(|(address, _)| *address).collect();
        if !servers.is_empty() && servers != self.api_servers {
            self.api_servers = servers;
            if !self.prefilters.is_empty() {
                self.note_policies();
            }
        }
    }

    /// Returns the prefilters, with the addresses that they must not drop.
    pub fn prefilter(&self) -> Prefilter {
        if self.prefilters.is_empty() || self.other_cni == OtherCni::Chained {
            return Prefilter::default();
        }
        let topology = self.current_topology();
        let nodes = topology.nodes().flat_map(|node| {
            let endpoints = node
                .endpoints
                .iter()
                .map(|endpoint| IpPrefix::host(endpoint.ip()));
            let cidrs = node.claims().map(|claim| claim.covered()).chain(endpoints);
            cidrs.map(|cidr| (cidr, Needed::Node(node.name.clone())))
        });
        let api = self
            .api_servers
            .iter()
            .map(|address| (IpPrefix::host(*address), Needed::KubernetesApi));
        let exempt = self
            .hosts
            .settings
            .exemptions
            .iter()
            .map(|exemption| exemption.address);
        let servers = exempt
            .filter(|address| !address.is_none())
            .map(IpAddr::from)
            .chain(self.store.iter().map(SocketAddr::ip));
        let servers = servers.map(|address| (IpPrefix::host(address), Needed::Server));
        Prefilter {
            lists: self.prefilters.clone(),
            needed: nodes.chain(api).chain(servers).collect(),
        }
    }
}
