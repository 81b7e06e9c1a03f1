//! Names of IP protocols.

use landbridge_bpf_verdict::packet::protocol::{ICMP, ICMP6, SCTP, TCP, UDP};

/// Returns the name of an IP protocol, or its number.
pub(crate) fn protocol_name(number: u8) -> String {
    match number {
        TCP => "TCP".to_owned(),
        UDP => "UDP".to_owned(),
        ICMP => "ICMPv4".to_owned(),
        ICMP6 => "ICMPv6".to_owned(),
        SCTP => "SCTP".to_owned(),
        other => other.to_string(),
    }
}
