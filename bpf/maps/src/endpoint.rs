//! Endpoints: pods of this node.

use crate::{Address, KeyForms, PolicySet};

/// A pod of this node. Value of the `ENDPOINTS` map.
///
/// The map is a `BPF_MAP_TYPE_HASH`, its key the pod's [`Address`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// Interface index of the node's end of the pod's veth pair.
    ///
    /// A packet with the pod's address as source is accepted from this interface only.
    pub interface: u32,
    /// Security identity of the pod.
    pub identity: u32,
    /// Rules for traffic to the pod; [`PolicySet::NOT_ENFORCED`] without an ingress policy.
    pub ingress: PolicySet,
    /// Rules for traffic from the pod; [`PolicySet::NOT_ENFORCED`] without an egress policy.
    pub egress: PolicySet,
    /// MAC address of the pod's end of the veth pair.
    pub mac: [u8; 6],
    /// MAC address of the node's end of the veth pair.
    pub host_mac: [u8; 6],
    /// Endpoint ID, unique on this node.
    pub id: u16,
    /// Lengths of the port prefixes in both rule sets: bit `n` stands for
    /// [`port_prefix_len`](crate::PolicyKey::port_prefix_len) `n`, from 1 to 15. Each costs a lookup per
    /// packet.
    pub port_prefixes: u16,
    /// Key forms that no rule of `ingress` has. The programs skip their lookups.
    pub ingress_unused_forms: KeyForms,
    /// Key forms that no rule of `egress` has.
    pub egress_unused_forms: KeyForms,
    /// [`Endpoint::AUDIT`] and the other flags.
    pub flags: u32,
}

impl Endpoint {
    /// The key of the node itself, while a host policy selects it: `::1`, which no valid packet on a link has.
    pub const HOST_KEY: Address = Address::from_words([0, 0, 0, 1u32.to_be()]);
    /// The interface index of the host endpoint. It is the loopback interface, so that no pod has
    /// the same [tag](Self::tag).
    pub const HOST_INTERFACE: u32 = 1;

    /// Audit mode: reports traffic that policies would deny, but lets it through.
    pub const AUDIT: u32 = 1;
    /// The node's end of the veth pair has a queueing discipline, which packets to the pod have to pass.
    pub const RATE_LIMITED: u32 = 2;

    /// Enables audit mode only for connections from the `world` identity. That includes the pods of
    /// another CNI if that CNI masquerades their traffic.
    pub const AUDIT_WORLD: u32 = 4;

    /// Distinguishes this pod from earlier pods with the same address.
    ///
    /// The tag is the lower half of the interface index, which the kernel increments for each new
    /// interface. `id` is unsuitable because the next pod may get the same ID.
    #[must_use]
    pub const fn tag(&self) -> u16 {
        Self::tag_of(self.interface)
    }

    /// Returns the [tag](Self::tag) of the pod with this interface index.
    #[must_use]
    pub const fn tag_of(interface: u32) -> u16 {
        let [.., a, b] = interface.to_be_bytes();
        u16::from_be_bytes([a, b])
    }
}

/// Size of the `SOCKET_BYPASS` map, a `BPF_MAP_TYPE_HASH`. Its keys are the network namespace cookies of the pods whose sockets keep
/// the addresses of services. Their packets are translated instead.
pub const SOCKET_BYPASS_LEN: u32 = 1 << 12;

/// Size of the `POD_NAMESPACES` map, a `BPF_MAP_TYPE_HASH` from each pod IP of this node to the cookie of the pod's network namespace.
pub const POD_NAMESPACES_LEN: u32 = 2 * SOCKET_BYPASS_LEN;
