//! Programs that other programs continue with through a tail call.

/// A program for tail calls. The number is its index in the `STEPS` map, a `BPF_MAP_TYPE_PROG_ARRAY`.
///
/// Code that only some packets need is a program of its own, so that the verifier checks it once and not in
/// every caller.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Step {
    /// From a pod to a service: selects the backend.
    PodDnat = 0,
    /// From a pod to the selected backend: checks policies and forwards the packet.
    PodToBackend = 1,
    /// From a backend to a pod: replaces the backend by the service and delivers the packet.
    PodReply = 2,
    /// From a pod to itself through a service: replaces the source address and delivers the packet.
    PodHairpin = 3,
    /// From a pod to its own link: ARP and neighbour discovery.
    PodNdp = 4,
    /// From a pod, and not a known flow: checks policies.
    PodSlow = 5,
    /// From the tunnel, and not a known flow: checks policies.
    OverlaySlow = 6,
    /// From the underlay, and not a known flow: checks policies.
    UplinkInSlow = 7,
    /// To the underlay, and not a known flow: masquerades the packet if necessary.
    UplinkOutSlow = 8,
    /// From the underlay, but not to a pod: a reply to a masqueraded connection, or a call of a service.
    UplinkToNode = 9,
    /// From an external client to a service: selects the backend.
    ExternalDnat = 10,
    /// From an external client to the selected backend: checks policies and delivers the packet to a pod of
    /// this node.
    ExternalPolicy = 11,
    /// From an external client to a backend on another node: masquerades and forwards the packet.
    ExternalSnat = 12,
    /// From a backend to an external client: replaces the backend by the service and sends the reply.
    ExternalReply = 13,
    /// A copy of a first fragment: turns it into a fragment that has waited for it.
    HeldFragment = 14,
    /// A packet from or to a pod, after the policies: hands it to the proxy.
    ToProxy = 15,
    /// From the proxy: delivers a packet to its pod, or sends it on as one of the pod.
    FromProxy = 16,
    /// From an external client, through the tunnel of another node: translates the packet for a pod that replies directly.
    DsrArrival = 17,
    /// Refuses a packet to a service with an ICMP error.
    ServiceError = 18,
}

impl Step {
    /// All programs, ordered by index.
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
