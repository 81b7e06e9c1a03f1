//! Parses the TCP segments that the datapath holds back until the proxy approves them, and builds
//! the Ethernet frames that let a segment through or reset its connection.

use std::net::{IpAddr, SocketAddr};

use etherparse::{
    Ethernet2Header, IpHeaders, LaxNetSlice, LaxSlicedPacket, PacketBuilder, PacketBuilderStep,
    TcpHeader, TransportSlice,
};
use landbridge_bpf_maps::Proxy;
use landbridge_proxy_contract::Intercepted;

const HOP_LIMIT: u8 = 64;

/// The header of a TCP segment that the datapath holds back until the proxy approves it: a SYN, or
/// the first segment after the sender's security identity has changed.
///
/// The payload is discarded, because it may exceed the MTU and its checksum may be incomplete. This
/// costs the sender one retransmission each time its security identity changes.
pub(super) struct Segment {
    pub(super) ends: Intercepted,
    mark: u32,
    header: TcpHeader,
}

impl Segment {
    /// Parses an Ethernet frame. Returns `None` unless it contains an unfragmented TCP segment and
    /// its source MAC address encodes the datapath's metadata (the packet mark).
    pub(super) fn parse(frame: &[u8]) -> Option<Self> {
        let (ethernet, ip_packet) = Ethernet2Header::from_slice(frame).ok()?;
        let mark = Proxy::mark_of_mac(ethernet.source);

        let packet = LaxSlicedPacket::from_ip(ip_packet).ok()?;
        let (source, destination): (IpAddr, IpAddr) = match packet.net? {
            LaxNetSlice::Ipv4(ip) => (
                ip.header().source().into(),
                ip.header().destination().into(),
            ),
            LaxNetSlice::Ipv6(ip) => (
                ip.header().source().into(),
                ip.header().destination().into(),
            ),
            LaxNetSlice::Arp(_) => return None,
        };
        let TransportSlice::Tcp(tcp) = packet.transport? else {
            return None;
        };

        let client = SocketAddr::new(source, tcp.source_port());
        let server = SocketAddr::new(destination, tcp.destination_port());
        Some(Self {
            ends: Intercepted::new(client, server, true, mark)?,
            mark,
            header: tcp.to_header(),
        })
    }

    pub(super) const fn is_syn(&self) -> bool {
        self.header.syn && !self.header.ack
    }

    /// Builds the frame that approves this TCP segment. The datapath then delivers the segment to
    /// the proxy's socket, and lets later segments pass until the sender's security identity
    /// changes.
    pub(super) fn release(&self) -> Option<Vec<u8>> {
        let mut header = self.header.clone();
        // Clear the FIN flag. Only the segment's header is passed on, so a FIN would end the stream
        // before the sender has retransmitted the payload.
        header.fin = false;

        let source_mac = Proxy::mac_with_mark(self.mark);
        let ip = ip_layer(
            source_mac,
            Proxy::RELEASE_MAC,
            self.ends.client,
            self.ends.server,
        )?;
        build(ip, header)
    }

    /// Returns the reset with which a closed port answers this SYN (RFC 9293, section 3.10.7.1).
    pub(super) fn refusal(&self) -> Option<Vec<u8>> {
        let Intercepted { client, server, .. } = self.ends;

        let mut header = TcpHeader::new(server.port(), client.port(), 0, 0);
        header.rst = true;
        header.ack = true;
        header.acknowledgment_number = self.header.sequence_number.wrapping_add(1);

        let next_hop = if self.ends.is_ingress {
            Proxy::INGRESS_MAC
        } else {
            Proxy::HOST_MAC
        };
        build(ip_layer(Proxy::MAC, next_hop, server, client)?, header)
    }
}

fn ip_layer(
    source_mac: [u8; 6],
    destination_mac: [u8; 6],
    source: SocketAddr,
    destination: SocketAddr,
) -> Option<PacketBuilderStep<IpHeaders>> {
    let ethernet = PacketBuilder::ethernet2(source_mac, destination_mac);

    match (source.ip(), destination.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            Some(ethernet.ipv4(from.octets(), to.octets(), HOP_LIMIT))
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            Some(ethernet.ipv6(from.octets(), to.octets(), HOP_LIMIT))
        }
        _ => None,
    }
}

fn build(ip: PacketBuilderStep<IpHeaders>, header: TcpHeader) -> Option<Vec<u8>> {
    let builder = ip.tcp_header(header);

    let mut frame = Vec::with_capacity(builder.size(0));
    builder.write(&mut frame, &[]).ok()?;
    Some(frame)
}
