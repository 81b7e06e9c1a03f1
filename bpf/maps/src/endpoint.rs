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
    /// A bit set of the port range sizes that the pod's policy rules use. Bit `n`, from 1 to 15, is
    /// set if a rule has the [port prefix length](crate::PolicyKey::port_prefix_len) `n`. Each set
    /// bit costs an additional map lookup per packet.
    pub port_prefixes: u16,
    /// The policy map lookups that the BPF programs can skip, because none of the pod's ingress
    /// rules could match them. There is one lookup for each way of selecting the peer and the port.
    pub ingress_unused_forms: KeyForms,
    /// The policy map lookups that the BPF programs can skip, because none of the pod's egress
    /// rules could match them.
    pub egress_unused_forms: KeyForms,
    /// A bit set of endpoint options, such as [`Endpoint::AUDIT`].
    pub flags: u32,
}

impl Endpoint {
    /// The key under which the node itself is stored in `ENDPOINTS` while a host policy selects it.
    /// The key is `::1`, which never appears in a valid packet on the network.
    pub const HOST_KEY: Address = Address::from_words([0, 0, 0, 1u32.to_be()]);
    /// The interface index of the endpoint that represents the node itself. Endpoints are told
    /// apart by a [tag](Self::tag) taken from this index, so the node uses the loopback index,
    /// which no pod has.
    pub const HOST_INTERFACE: u32 = 1;

    /// Audit mode: reports traffic that policies would deny, but lets it through.
    pub const AUDIT: u32 = 1;
    /// Set if the pod has a rate limit. Packets to the pod must then go through the queueing
    /// discipline on the node's end of its veth pair.
    pub const RATE_LIMITED: u32 = 2;

    /// Reports policy denials without enforcing them, but only for connections from outside the
    /// mesh (the `world` identity). That includes the pods of another CNI if that CNI masquerades
    /// their traffic.
    pub const AUDIT_WORLD: u32 = 4;

    /// Returns the pod's tag, a number that distinguishes it from earlier pods with the same IP.
    ///
    /// The tag is the lower half of the interface index, which the kernel increments for each new
    /// interface. `id` is unsuitable because the next pod may get the same ID.
    #[must_use]
    pub const fn tag(&self) -> u16 {
        Self::tag_of(self.interface)
    }

    /// Returns the [tag](Self::tag) that identifies a pod: the low 16 bits of its interface index.
    #[must_use]
    pub const fn tag_of(interface: u32) -> u16 {
        let [.., a, b] = interface.to_be_bytes();
        u16::from_be_bytes([a, b])
    }
}

/// The capacity of the `SOCKET_BYPASS` hash map. Its keys are the network namespace cookies of the
/// pods for which service addresses are translated in each packet instead of at the socket.
pub const SOCKET_BYPASS_LEN: u32 = 1 << 12;

/// Size of the `POD_NAMESPACES` map, a `BPF_MAP_TYPE_HASH` from each pod IP of this node to the cookie of the pod's network namespace.
pub const POD_NAMESPACES_LEN: u32 = 2 * SOCKET_BYPASS_LEN;
