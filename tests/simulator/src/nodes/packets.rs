//! Parses the VXLAN packets that the real node sends, and builds the responses. This module does no I/O.

use std::net::Ipv4Addr;

use etherparse::{
    Icmpv4Type, IpHeaders, NetSlice, PacketBuilder, PacketBuilderStep, SlicedPacket, TransportSlice,
};
use landbridge_bpf_maps::KEY_CHECK_PORT;

use super::{DISCARD_PORT, ECHO_PORT};
use crate::shape::Shape;

pub(super) const VXLAN_PORT: u16 = 8472;
const VXLAN_HEADER_LEN: usize = 8;
/// The flag that marks the VNI as valid (RFC 7348, section 5).
const VXLAN_FLAGS: [u8; 4] = [0x08, 0, 0, 0];

/// The real node drops frames that have its own MAC address as their source.
const SIMULATED_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const TTL: u8 = 64;

/// Messages between agents are echo requests with this identifier (`agent/src/health/icmp.rs`).
const MESSAGE_IDENTIFIER: u16 = 0;
const NOTICE_MARK: &[u8] = b"lbnotice";

/// What a tunnel packet carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Content {
    Probe,
    /// A notice or an inquiry.
    Message,
    KeyCheck,
    /// A datagram to [`ECHO_PORT`] of a pod.
    Echo,
    /// A datagram to [`DISCARD_PORT`], with the number that it starts with.
    Numbered(u32),
}

/// A packet from the real node.
pub(super) struct Received {
    pub(super) content: Content,
    pub(super) envelope: Envelope,
    /// The VXLAN packet that a node would send back.
    pub(super) response: Option<Vec<u8>>,
}

/// The headers of a packet from the real node, as far as a packet in the other direction needs them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Envelope {
    /// The VNI, which is the sender's identity.
    identity: u32,
    destination_mac: [u8; 6],
    source: Ipv4Addr,
    destination: Ipv4Addr,
}

impl Envelope {
    /// Returns a notice with which the node that has received this probe asks the real node to probe
    /// `subject`.
    pub(super) fn notice(self, subject: &str) -> Option<Vec<u8>> {
        let mut payload = [NOTICE_MARK, subject.as_bytes()].concat();
        payload.resize(payload.len().next_multiple_of(2), 0);

        let mut packet = self.vxlan_header();
        let builder = self.reversed().icmpv4_echo_request(MESSAGE_IDENTIFIER, 0);
        builder.write(&mut packet, &payload).ok()?;
        Some(packet)
    }

    fn udp_response(
        self,
        source_port: u16,
        destination_port: u16,
        payload: &[u8],
    ) -> Option<Vec<u8>> {
        let mut packet = self.vxlan_header();
        let builder = self.reversed().udp(source_port, destination_port);
        builder.write(&mut packet, payload).ok()?;
        Some(packet)
    }

    fn vxlan_header(self) -> Vec<u8> {
        [VXLAN_FLAGS, (self.identity << 8).to_be_bytes()].concat()
    }

    fn reversed(self) -> PacketBuilderStep<IpHeaders> {
        PacketBuilder::ethernet2(SIMULATED_MAC, self.destination_mac).ipv4(
            self.destination.octets(),
            self.source.octets(),
            TTL,
        )
    }
}

/// Handles the payload of a datagram to the VXLAN port. `peers` is the shape of the simulated peers.
/// Returns `None` for a packet that simulated nodes ignore.
pub(super) fn receive(vxlan: &[u8], peers: Shape) -> Option<Received> {
    let (header, frame) = vxlan.split_first_chunk::<VXLAN_HEADER_LEN>()?;
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let NetSlice::Ipv4(ip) = packet.net? else {
        return None;
    };

    let envelope = Envelope {
        identity: u32::from_be_bytes(*header.last_chunk()?) >> 8,
        destination_mac: *frame.first_chunk()?,
        source: ip.header().source_addr(),
        destination: ip.header().destination_addr(),
    };
    let received = |content, response| {
        Some(Received {
            content,
            envelope,
            response,
        })
    };

    match packet.transport? {
        TransportSlice::Icmpv4(icmp) => match icmp.icmp_type() {
            Icmpv4Type::EchoRequest(echo) if echo.id == MESSAGE_IDENTIFIER => {
                received(Content::Message, None)
            }
            Icmpv4Type::EchoRequest(echo) => {
                let mut reply = envelope.vxlan_header();
                let builder = envelope.reversed().icmpv4_echo_reply(echo.id, echo.seq);
                builder.write(&mut reply, icmp.payload()).ok()?;
                received(Content::Probe, Some(reply))
            }
            _ => None,
        },
        TransportSlice::Udp(udp) => match udp.destination_port() {
            KEY_CHECK_PORT => {
                let answer = [b"!", udp.payload().strip_prefix(b"?")?].concat();
                let response = envelope.udp_response(KEY_CHECK_PORT, KEY_CHECK_PORT, &answer);
                received(Content::KeyCheck, response)
            }
            ECHO_PORT => {
                let pod = peers.pod_at(envelope.destination)?;
                let from_pod = Envelope {
                    identity: peers.identity_of(pod, 0).0,
                    ..envelope
                };
                let response = from_pod.udp_response(ECHO_PORT, udp.source_port(), udp.payload());
                received(Content::Echo, response)
            }
            DISCARD_PORT => {
                let number = u32::from_be_bytes(*udp.payload().first_chunk()?);
                received(Content::Numbered(number), None)
            }
            _ => None,
        },
        _ => None,
    }
}

/// Returns the VXLAN packet inside an IP packet that WireGuard has decrypted.
pub(super) fn vxlan_in(decrypted: &[u8]) -> Option<&[u8]> {
    match SlicedPacket::from_ip(decrypted).ok()?.transport? {
        TransportSlice::Udp(udp) if udp.destination_port() == VXLAN_PORT => Some(udp.payload()),
        _ => None,
    }
}

/// Returns the IP packet that carries `vxlan` between two nodes, for WireGuard to encrypt.
pub(super) fn in_ip_packet(
    vxlan: &[u8],
    source: Ipv4Addr,
    destination: Ipv4Addr,
) -> Option<Vec<u8>> {
    let mut packet = Vec::new();
    let builder = PacketBuilder::ipv4(source.octets(), destination.octets(), TTL);
    builder
        .udp(VXLAN_PORT, VXLAN_PORT)
        .write(&mut packet, vxlan)
        .ok()?;
    Some(packet)
}
