//! The settings of the agent that affect the contents of the BPF maps.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::{HostSettings, OtherCni};
use crate::{DsrSettings, MapLimits, PortSettings};

const ETHERNET_MTU: u32 = 1500;

/// The settings of a [`Mesh`](super::Mesh), which are fixed when the mesh is created.
#[derive(Clone, Debug)]
pub struct MeshSettings {
    /// The sizes of the BPF maps. The computed map contents never exceed these sizes.
    pub limits: MapLimits,
    /// The smallest MTU of the uplinks, in bytes.
    pub link_mtu: u32,
    /// The port range of `NodePort` services, and the port and protocol of the tunnel between
    /// nodes.
    pub ports: PortSettings,
    /// Whether node ports are also served at the loopback addresses.
    pub has_localhost_node_ports: bool,
    /// Whether another CNI plugin connects this node's pods, either during a migration or through
    /// CNI chaining.
    pub other_cni: OtherCni,
    /// The settings for direct server return.
    pub dsr: DsrSettings,
    pub host_firewall: HostSettings,
    /// The addresses at which this agent connects to the store. Services cannot use them.
    pub store_addresses: BTreeSet<SocketAddr>,
    pub pod_records: PodRecords,
}

/// Which pods, identities and services of other clusters a node reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodRecords {
    /// Like `Needed` in a large mesh, and like `All` otherwise.
    Auto,
    All,
    /// Only the records that the node's policies, services and traffic need.
    Needed,
}

impl Default for MeshSettings {
    fn default() -> Self {
        Self {
            limits: MapLimits::NONE,
            link_mtu: ETHERNET_MTU,
            ports: PortSettings::default(),
            has_localhost_node_ports: false,
            other_cni: OtherCni::None,
            dsr: DsrSettings::default(),
            host_firewall: HostSettings::default(),
            store_addresses: BTreeSet::new(),
            pod_records: PodRecords::Auto,
        }
    }
}
