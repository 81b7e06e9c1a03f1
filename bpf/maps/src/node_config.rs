//! The node settings that the loader passes to the BPF programs as constants.

use crate::{Address, MASQUERADE_PORTS};

/// Number of uplinks that a node can have.
pub const MAX_UPLINKS: usize = 4;

/// An uplink, which is a network interface that leads to other nodes or to external hosts.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Uplink {
    /// The source address for masqueraded IPv4 packets on this uplink, or `::` to keep the pod's
    /// address. Requires [`NodeConfig::MASQUERADE`].
    pub masquerade: Address,
    /// The source address for masqueraded IPv6 packets on this uplink, or `::` to keep the pod's
    /// address.
    pub masquerade6: Address,
    /// The interface index of the uplink, or 0 if this list entry is unused.
    pub interface: u32,
}

impl Uplink {
    pub const NONE: Self = Self {
        masquerade: Address([0; 16]),
        masquerade6: Address([0; 16]),
        interface: 0,
    };

    /// Returns a list for [`NodeConfig::uplinks`] in which this interface is the only used entry.
    #[must_use]
    pub const fn alone(self) -> [Self; MAX_UPLINKS] {
        [self, Self::NONE, Self::NONE, Self::NONE]
    }

    /// Returns the masquerading address for an IP version.
    #[must_use]
    pub const fn masquerade(&self, version: u8) -> Address {
        if version == 4 {
            self.masquerade
        } else {
            self.masquerade6
        }
    }
}

/// Settings of a node, set once when the programs are loaded.
///
/// The verifier knows their values and removes code that is switched off.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeConfig {
    /// Gateway of the pods, the first address of the node's IPv4 pod CIDR; `::` without one.
    pub router: Address,
    /// The address that answers health probes from other nodes. It is the second address of the
    /// IPv4 pod CIDR, or `::` if the node has no such CIDR.
    pub health: Address,
    /// The IPv6 gateway of the pods. It is the first address of the node's IPv6 pod CIDR, or `::`
    /// if the node has no such CIDR.
    pub router6: Address,
    /// The IPv6 address that answers health probes. It is the second address of the node's IPv6 pod
    /// CIDR, or `::` if the node has no such CIDR.
    pub health6: Address,
    /// The interfaces to other nodes and external hosts, with unused entries at the end. The first
    /// uplink is the fallback for packets whose route does not lead through any uplink.
    pub uplinks: [Uplink; MAX_UPLINKS],
    /// Index of the tunnel interface.
    pub overlay_interface: u32,
    /// The size in bytes of the largest packet that fits into a tunnel over IPv4, or 0 to disable
    /// the MTU check. For a tunnel over IPv6, the limit is 20 bytes lower.
    pub overlay_mtu: u32,
    /// The UDP port of the overlay tunnel, to which pods may not send. 0 lifts that restriction.
    pub overlay_port: u32,
    /// ID of the node's cluster.
    pub cluster: u32,
    /// The bit position at which the cluster ID starts within a numeric security identity: 16 in a
    /// mesh of up to 255 clusters, and 15 in a mesh of up to 511.
    pub cluster_shift: u32,
    /// A bit set of datapath options, such as [`NodeConfig::DIRECT`].
    pub flags: u32,
    /// The first and last source port for masquerading. Zeros select the default, [`MASQUERADE_PORTS`].
    pub masquerade_ports: [u16; 2],
    /// The first and last port of the `NodePort` range. Zeros select the Kubernetes default range.
    pub node_ports: [u16; 2],
    /// The index of the uplink that belongs to Tailscale, or 0 if there is no such uplink.
    pub tailscale_interface: u32,
    /// The kernel's timer frequency (`HZ`), which the BPF programs need to shorten the SYN
    /// retransmission timeout. If it is 0, they leave that timeout unchanged.
    pub ticks_per_second: u32,
    /// The cookie of the host network namespace (`SO_NETNS_COOKIE`), whose sockets may not bind
    /// service ports. A value of 0 lifts that restriction, and host ports then do not work on
    /// loopback addresses.
    pub netns_cookie: u64,
}

impl NodeConfig {
    /// Direct routing: packets to other nodes use the underlay's routes instead of a tunnel.
    ///
    /// Without a tunnel header, the identity of a sender comes from the ipcache.
    pub const DIRECT: u32 = 1;
    /// Masquerade traffic from pods to the world.
    pub const MASQUERADE: u32 = 2;
    /// Socket-level load balancing applies only to the node's own sockets. For pods, service
    /// addresses are translated in each packet instead.
    pub const HOST_SOCKETS_ONLY: u32 = 4;
    /// kube-proxy also runs on the node, and keeps handling the existing external TCP connections
    /// that the BPF programs do not track.
    pub const BESIDE_KUBE_PROXY: u32 = 8;
    /// The node is migrating from another CNI plugin and may still have pods of that plugin. The
    /// kernel's network stack forwards packets between those pods and the overlay tunnel.
    pub const MIGRATION: u32 = 16;
    /// Another CNI manages pod addresses and routes. The network stack forwards all pod traffic to
    /// and from the uplinks, where no BPF programs are attached. Requires [`NodeConfig::DIRECT`].
    pub const CHAINED: u32 = 32;
    /// The XDP programs are loaded. They run on each uplink that supports native XDP.
    pub const XDP: u32 = 64;
    /// The tunnel interface uses Geneve instead of VXLAN. Only the XDP program needs this flag.
    pub const GENEVE: u32 = 128;
    /// The processor reorders loads and stores, as arm64 does, so the programs execute their memory
    /// barriers. The loader sets this flag on every architecture except x86-64.
    pub const WEAK_MEMORY_ORDER: u32 = 1 << 30;
    /// The kernel is older than Linux 5.18, so a socket program can only fail a system call with
    /// `EPERM` and cannot choose the error code.
    pub const EPERM_ONLY: u32 = 1 << 31;

    /// Returns whether `port`, in network byte order, is in the `NodePort` `range`. A range of zeros
    /// selects the Kubernetes default.
    #[inline]
    #[must_use]
    pub const fn is_node_port(range: [u16; 2], port: [u8; 2]) -> bool {
        let [first, last] = if range[1] == 0 {
            [30_000, 32_767]
        } else {
            range
        };
        let port = u16::from_be_bytes(port);
        first <= port && port <= last
    }

    /// Returns the first and last source port for masquerading: `ports`, or the default range if
    /// `ports` is all zeros.
    #[must_use]
    pub const fn ports_of(ports: [u16; 2]) -> [u16; 2] {
        match ports {
            [0, 0] => [*MASQUERADE_PORTS.start(), *MASQUERADE_PORTS.end()],
            ports => ports,
        }
    }
}
