//! Sends and receives ARP packets to probe for and announce IPv4 addresses (RFC 826, RFC 5227).

use std::io;
use std::net::Ipv4Addr;
use std::task::{Context, Poll};

use landbridge_agent_mesh::MacAddress;
use rustix::net::addr::{SocketAddrArg, SocketAddrLen, SocketAddrOpaque};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use tokio::net::UdpSocket;

const BROADCAST: MacAddress = [0xff; 6];
const UNKNOWN: MacAddress = [0; 6];
const ETHERTYPE: u16 = 0x0806;
/// The fixed start of an ARP packet: the types Ethernet and IPv4, and their address lengths.
const FORMAT: [u8; 6] = [0, 1, 8, 0, 6, 4];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
/// The length in bytes of an Ethernet header followed by an ARP packet for IPv4.
const FRAME_LEN: usize = 14 + 28;

/// Sends and receives the ARP packets of one interface.
pub(super) struct ArpSocket {
    /// An `AF_PACKET` socket, wrapped in tokio's `UdpSocket` to get asynchronous datagram I/O.
    socket: UdpSocket,
    mac: MacAddress,
    /// The node IP on this interface. It is the sender IP of ARP requests, because the owner of an
    /// address only answers senders that have an IP.
    source: Ipv4Addr,
}

impl ArpSocket {
    /// Opens a socket for ARP on the interface with the given index.
    ///
    /// # Errors
    /// If the process lacks `CAP_NET_RAW`, or if the interface no longer exists.
    pub(super) fn open(interface: u32, mac: MacAddress, source: Ipv4Addr) -> io::Result<Self> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        // Create the socket with protocol 0, so that it receives nothing until it is bound to the
        // uplink. Otherwise it would briefly listen on all interfaces, and could receive forged ARP
        // packets from pods.
        let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
        bind(&socket, &PacketAddress::new(interface)?)?;
        Ok(Self {
            socket: UdpSocket::from_std(socket.into())?,
            mac,
            source,
        })
    }

    /// Broadcasts an ARP request for `address`.
    pub(super) fn ask(&self, address: Ipv4Addr) -> io::Result<()> {
        self.send(REQUEST, self.source, UNKNOWN, address)
    }

    /// Sends gratuitous ARP as both a request and a reply, because some hosts only accept one kind.
    pub(super) fn announce(&self, address: Ipv4Addr) -> io::Result<()> {
        self.send(REQUEST, address, UNKNOWN, address)?;
        self.send(REPLY, address, self.mac, address)
    }

    fn send(
        &self,
        operation: u8,
        source: Ipv4Addr,
        target_mac: MacAddress,
        target: Ipv4Addr,
    ) -> io::Result<()> {
        let frame = frame(operation, (self.mac, source), (target_mac, target));
        self.socket.try_send(&frame).map(drop)
    }

    /// Reads a packet and returns its sender's IP and MAC address, or `None` if it is not valid ARP.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if no packet is waiting, or any other socket error.
    pub(super) fn receive(&self) -> io::Result<Option<(Ipv4Addr, MacAddress)>> {
        let mut frame = [0; FRAME_LEN];
        let len = self.socket.try_recv(&mut frame)?;
        Ok(if len == FRAME_LEN {
            sender(&frame)
        } else {
            None
        })
    }

    pub(super) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_recv_ready(context)
    }
}

fn frame(operation: u8, source: (MacAddress, Ipv4Addr), target: (MacAddress, Ipv4Addr)) -> Vec<u8> {
    let [high, low] = ETHERTYPE.to_be_bytes();
    let end = |(mac, address): (MacAddress, Ipv4Addr)| [&mac[..], &address.octets()].concat();
    [
        &BROADCAST[..],
        &source.0,
        &[high, low],
        &FORMAT,
        &[0, operation],
        &end(source),
        &end(target),
    ]
    .concat()
}

/// Returns the sender's IP and MAC address from an ARP request or reply.
fn sender(frame: &[u8; FRAME_LEN]) -> Option<(Ipv4Addr, MacAddress)> {
    if frame[12..14] != ETHERTYPE.to_be_bytes() || frame[14..20] != FORMAT {
        return None;
    }
    let mac = frame[22..28].try_into().expect("a MAC address has 6 bytes");
    let address: [u8; 4] = frame[28..32]
        .try_into()
        .expect("an IPv4 address has 4 bytes");
    Some((address.into(), mac))
}

/// The address to which a packet socket is bound (`sockaddr_ll` in packet(7)).
#[repr(C)]
struct PacketAddress {
    family: u16,
    /// The Ethernet protocol, in network byte order.
    protocol: u16,
    interface: i32,
    hardware_type: u16,
    packet_type: u8,
    address_len: u8,
    address: [u8; 8],
}

impl PacketAddress {
    fn new(interface: u32) -> io::Result<Self> {
        Ok(Self {
            family: AddressFamily::PACKET.as_raw(),
            protocol: ETHERTYPE.to_be(),
            interface: interface.try_into().map_err(io::Error::other)?,
            hardware_type: 0,
            packet_type: 0,
            address_len: 0,
            address: [0; 8],
        })
    }
}

#[expect(unsafe_code, reason = "rustix has no address of packet sockets")]
// SAFETY: `PacketAddress` has the layout of `sockaddr_ll` without padding, and its exact size is
// passed as the address length.
unsafe impl SocketAddrArg for PacketAddress {
    unsafe fn with_sockaddr<R>(
        &self,
        f: impl FnOnce(*const SocketAddrOpaque, SocketAddrLen) -> R,
    ) -> R {
        let len = SocketAddrLen::try_from(size_of::<Self>()).expect("an address has a few bytes");
        f((&raw const *self).cast(), len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sender_of_a_frame_is_read_back() {
        let (own, address) = ([2, 0, 0, 0, 0, 7], Ipv4Addr::new(192, 0, 2, 7));
        let sent = frame(
            REPLY,
            (own, address),
            (UNKNOWN, Ipv4Addr::new(192, 0, 2, 1)),
        );
        let mut sent: [u8; FRAME_LEN] = sent.try_into().unwrap();
        assert_eq!(sender(&sent), Some((address, own)));
        sent[15] = 6; // another kind of link
        assert_eq!(sender(&sent), None);
    }
}
