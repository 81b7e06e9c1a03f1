//! The reasons for which the datapath drops packets.

/// Why a packet was dropped; 0 for a forwarded packet.
///
/// Numbers and texts are Cilium's (`pkg/monitor/api/drop.go`), so that existing tools show them correctly. Reasons that Cilium
/// does not have are numbered downwards from 255.
#[repr(transparent)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reason(pub u8);

impl Reason {
    /// A pseudo reason under which the metrics count packets that XDP has forwarded. These packets
    /// are also included in the total of forwarded packets. It is not part of [`Reason::ALL`].
    pub const ACCELERATED: Self = Self(127);
}

/// Declares a constant for each drop reason, with its numeric code and its description.
macro_rules! reasons {
    ($($(#[$meaning:meta])+ $name:ident = $number:literal, $text:literal;)+) => {
        impl Reason {
            $($(#[$meaning])+ pub const $name: Self = Self($number);)+

            /// All reasons, including [`Reason::FORWARDED`].
            pub const ALL: [Self; [$($number),+].len()] = [$(Self::$name),+];

            /// Returns the description of the drop reason, or `Unknown` for a number that is not in
            /// [`Reason::ALL`].
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)+
                    _ => "Unknown",
                }
            }
        }
    };
}

reasons! {
    /// The packet was forwarded, not dropped.
    FORWARDED = 0, "Success";
    /// The source address does not belong to the sender.
    INVALID_SOURCE = 132, "Invalid source ip";
    /// No policy rule allows the packet.
    POLICY_DENIED = 133, "Policy denied";
    /// A header is truncated or inconsistent.
    INVALID_PACKET = 134, "Invalid packet";
    /// A TCP packet with invalid flags, or one that belongs to no connection and does not open one.
    INVALID_CONNECTION = 135, "CT: Truncated or invalid header";
    /// The packet is too large for the tunnel. Its sender gets an ICMP error.
    FRAGMENTATION_NEEDED = 136, "Fragmentation needed";
    /// The protocol is not TCP, UDP, SCTP or ICMP, so replies could not be recognised.
    UNKNOWN_TRANSPORT = 137, "CT: Unknown L4 protocol";
    /// The pod could not distinguish this connection from one that the same client opened through
    /// a service.
    ///
    /// This happens if a remote client connects to a `NodePort` and then to the pod IP from the
    /// same source port.
    CONNECTION_CONFLICT = 138, "CT: Can't create entry from packet";
    /// The packet is not IPv4, IPv6 or ARP.
    UNSUPPORTED_PROTOCOL = 139, "Unsupported L3 protocol";
    /// A tail call failed, because its target program is missing from the `STEPS` map.
    MISSED_TAIL_CALL = 140, "Missed tail call";
    /// The kernel refused to change the packet.
    WRITE_FAILED = 141, "Error writing to packet";
    /// The metadata of a tunnelled packet's outer headers (the tunnel key) could not be read.
    INVALID_TUNNEL_KEY = 147, "Error retrieving tunnel key";
    /// The packet was sent to this node, but its destination address is not on this node.
    UNKNOWN_TARGET = 150, "Unknown L3 target address";
    /// A BPF map has no room to track the connection, so its replies would be dropped. The
    /// `UNWRITTEN` counters show which map is full.
    CONNECTION_NOT_TRACKED = 155, "CT: Map insertion failed";
    /// Too many extension headers, or a routing header that sends the packet on to another destination.
    INVALID_EXTENSION_HEADER = 156, "Invalid IPv6 extension header";
    /// The service has no backend, or the destination is an unused address in a service CIDR.
    NO_SERVICE_BACKEND = 158, "Service backend not found";
    /// The node of the destination has no underlay address.
    NO_TUNNEL_ENDPOINT = 160, "No tunnel/encapsulation endpoint (datapath BUG!)";
    /// A pod exceeds its bandwidth limit by so much that the packet would be queued for too long.
    PACING_HORIZON = 162, "Reached EDT rate-limiting drop horizon";
    /// A backend's reply cannot be translated back to the service address, because the NAT entry
    /// has expired. The client's next packet renews the entry.
    SERVICE_FLOW_EXPIRED = 163, "Unknown connection tracking state";
    /// All ports for masquerading are in use.
    NO_MASQUERADE_PORT = 167, "No mapping for NAT masquerade";
    /// The packet cannot be masqueraded, because its replies could not be translated back. It has
    /// no port or identifier, or it is SCTP, whose ports cannot be rewritten.
    MASQUERADE_UNSUPPORTED = 168, "Unsupported protocol for NAT masquerade";
    /// A pod sends tunnel packets, which only nodes may do.
    ENCAPSULATION_PROHIBITED = 170, "Encapsulation traffic is prohibited";
    /// The sender may not use the identity in the tunnel header.
    INVALID_IDENTITY = 171, "Invalid identity";
    /// The tunnel packet did not come from the node on which its sender runs.
    UNKNOWN_SENDER = 172, "Unknown sender";
    /// The packet is a later fragment of a datagram whose first fragment, which carries the ports,
    /// was not seen.
    FRAGMENT_NOT_FOUND = 175, "First logical datagram fragment not found";
    /// A pod sends an `ICMPv6` message that only routers may send.
    FORBIDDEN_ICMP6 = 176, "Forbidden ICMPv6 message";
    /// The client is not in the `loadBalancerSourceRanges` of the service.
    FORBIDDEN_SOURCE = 177, "Denied by LB src range check";
    /// A policy rule denies the packet.
    POLICY_DENIED_BY_DENYLIST = 181, "Policy denied by denylist";
    /// A rule requires mTLS, and the connection has none.
    AUTHENTICATION_REQUIRED = 189, "Authentication required";
    /// The packet is unencrypted, but is from or to a node that requires encryption, or to an
    /// unknown pod in such a node's cluster.
    UNENCRYPTED = 195, "Traffic is unencrypted";
    /// The time to live or hop limit has run out.
    TTL_EXCEEDED = 196, "TTL exceeded";
    /// A pod has exceeded its rate limit for DNS queries or SYNs to the proxy.
    RATE_LIMITED = 198, "Rate limit of the proxy exceeded";
    /// The packet is between a pod with a reused IP and a remote node that may still associate the
    /// IP with the previous pod.
    REUSED_ADDRESS = 250, "Peer has outdated records of a reused address";
    /// The source address is in a CIDR that the prefilter blocks.
    PREFILTERED = 251, "Source is in a prefilter";
    /// L7 rules apply to the packet, but the proxy that evaluates them is not running.
    NO_PROXY = 252, "Proxy of the node does not run";
    /// All backends of the service have as many connections as `landbridge.io/max-connections` allows.
    CONNECTION_LIMIT = 253, "Connection limit of all backends reached";
    /// A backend's refusal or late reply is withheld from the client, because the connection is
    /// retried on another backend.
    TRIED_ELSEWHERE = 254, "Connection goes to another backend";
    /// The packet was dropped on purpose by a failure drill (`clusterctl drill`).
    INJECTED_BY_DRILL = 255, "Injected by a drill";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_names_of_reasons_are_unique() {
        for (place, reason) in Reason::ALL.iter().enumerate() {
            let mut others = Reason::ALL[place + 1..].iter();
            assert!(
                others.all(|other| other != reason && other.name() != reason.name()),
                "{reason:?}"
            );
        }
        assert_eq!(Reason(1).name(), "Unknown");
    }
}
