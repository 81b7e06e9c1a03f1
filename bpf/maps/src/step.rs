//! The BPF programs that are reached through tail calls.

/// The target of a tail call. The discriminant is the program's index in the `STEPS` map, a
/// `BPF_MAP_TYPE_PROG_ARRAY`.
///
/// Code that only some packets need is a separate program, so that the verifier checks it once
/// instead of once per caller.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Step {
    /// Selects the backend for a packet from a pod to a service.
    PodDnat = 0,
    /// Checks policies for a pod's packet to the selected backend, and forwards the packet.
    PodToBackend = 1,
    /// Restores the service address as the source of a backend's reply, and delivers it to the pod.
    PodReply = 2,
    /// Rewrites the source of a packet that a pod sent to itself through a service, and delivers it.
    PodHairpin = 3,
    /// Handles a pod's ARP and IPv6 neighbour discovery packets.
    PodNdp = 4,
    /// Checks policies for a packet from a pod that missed the flow cache.
    PodSlow = 5,
    /// Checks policies for a packet from the tunnel that missed the flow cache.
    OverlaySlow = 6,
    /// Checks policies for a packet from an uplink that missed the flow cache.
    UplinkInSlow = 7,
    /// Handles a flow cache miss for a packet that leaves through an uplink, and masquerades the
    /// packet if necessary.
    UplinkOutSlow = 8,
    /// Handles packets from an uplink that are not addressed to a pod: replies to masqueraded
    /// connections, and requests to services.
    UplinkToNode = 9,
    /// Selects the backend for a packet from an external client to a service.
    ExternalDnat = 10,
    /// Checks policies for an external client's packet to the selected backend, and delivers the
    /// packet if the backend is a local pod.
    ExternalPolicy = 11,
    /// Masquerades an external client's packet and forwards it to a backend on another node.
    ExternalSnat = 12,
    /// Restores the service address as the source of a backend's reply to an external client.
    ExternalReply = 13,
    /// Sends an IP fragment that was buffered because it arrived before the first fragment. BPF
    /// cannot create packets, so the buffered bytes are written into a clone of the first fragment.
    HeldFragment = 14,
    /// Redirects a packet from or to a pod to the proxy, after the policy check.
    ToProxy = 15,
    /// Handles a packet that the proxy has sent: delivers it to a local pod, or forwards it on
    /// behalf of the pod whose connection is proxied.
    FromProxy = 16,
    /// Translates an external client's packet that another node has forwarded through the tunnel for
    /// direct server return.
    DsrArrival = 17,
    /// Refuses a packet to a service with an ICMP error.
    ServiceError = 18,
}

impl Step {
    /// All tail call targets, ordered by their index in the `STEPS` map.
    pub const ALL: [Self; 19] = [
        Self::PodDnat,
        Self::PodToBackend,
        Self::PodReply,
        Self::PodHairpin,
        Self::PodNdp,
        Self::PodSlow,
        Self::OverlaySlow,
        Self::UplinkInSlow,
        Self::UplinkOutSlow,
        Self::UplinkToNode,
        Self::ExternalDnat,
        Self::ExternalPolicy,
        Self::ExternalSnat,
        Self::ExternalReply,
        Self::HeldFragment,
        Self::ToProxy,
        Self::FromProxy,
        Self::DsrArrival,
        Self::ServiceError,
    ];

    /// Name of the program in the object file.
    #[must_use]
    pub const fn program(self) -> &'static str {
        match self {
            Self::PodDnat => "pod_dnat",
            Self::PodToBackend => "pod_to_backend",
            Self::PodReply => "pod_reply",
            Self::PodHairpin => "pod_hairpin",
            Self::PodNdp => "pod_ndp",
            Self::PodSlow => "pod_slow",
            Self::OverlaySlow => "overlay_slow",
            Self::UplinkInSlow => "uplink_in_slow",
            Self::UplinkOutSlow => "uplink_out_slow",
            Self::UplinkToNode => "uplink_to_node",
            Self::ExternalDnat => "external_dnat",
            Self::ExternalPolicy => "external_policy",
            Self::ExternalSnat => "external_snat",
            Self::ExternalReply => "external_reply",
            Self::HeldFragment => "held_fragment",
            Self::ToProxy => "to_proxy",
            Self::FromProxy => "from_proxy",
            Self::DsrArrival => "dsr_arrival",
            Self::ServiceError => "service_error",
        }
    }
}
