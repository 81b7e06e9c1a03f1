//! Sends and receives neighbour discovery (NDP) messages to probe for and announce IPv6 addresses
//! (RFC 4861).

use std::io;
use std::net::{Ipv6Addr, SocketAddr, SocketAddrV6};
use std::task::{Context, Poll};

use landbridge_agent_mesh::MacAddress;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with, sockopt};
use tokio::net::UdpSocket;

const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The advertisement flag that makes other hosts replace their neighbour cache entry.
const OVERRIDE: u8 = 0x20;
/// The NDP option types that carry the sender's and the target's MAC address.
const SOURCE_MAC: u8 = 1;
const TARGET_MAC: u8 = 2;
/// The hop limit that NDP requires. It proves to the receiver that no router forwarded the message.
const HOP_LIMIT: u32 = 255;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The length of a neighbour discovery message in bytes: type, code, checksum, flags, target, and
/// one option with a MAC address.
const MESSAGE_LEN: usize = 8 + 16 + 8;

/// Sends and receives the neighbour discovery messages of one interface.
pub(super) struct NdpSocket {
    /// A raw `ICMPv6` socket, wrapped in tokio's `UdpSocket` to get asynchronous datagram I/O.
    socket: UdpSocket,
    interface: u32,
    mac: MacAddress,
}

impl NdpSocket {
    /// Opens a socket for neighbour discovery on the interface with the given name and index.
    ///
    /// # Errors
    /// If the process lacks `CAP_NET_RAW`, or if the interface no longer exists.
    pub(super) fn open(name: &str, interface: u32, mac: MacAddress) -> io::Result<Self> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(
            AddressFamily::INET6,
            SocketType::RAW,
            flags,
            Some(ipproto::ICMPV6),
        )?;
        sockopt::set_ipv6_multicast_hops(&socket, HOP_LIMIT)?;
        let socket = UdpSocket::from_std(socket.into())?;
        // Only receive from the uplink, because pods could send forged messages.
        socket.bind_device(Some(name.as_bytes()))?;
        Ok(Self {
            socket,
            interface,
            mac,
        })
    }

    /// Sends a neighbour solicitation to the solicited-node multicast group of `address`.
    pub(super) fn ask(&self, address: Ipv6Addr) -> io::Result<()> {
        let [.., a, b, c] = address.octets();
        let group = Ipv6Addr::new(
            0xff02,
            0,
            0,
            0,
            0,
            1,
            0xff00 | u16::from(a),
            u16::from_be_bytes([b, c]),
        );
        self.send(
            group,
            message(SOLICITATION, 0, address, SOURCE_MAC, self.mac),
        )
    }

    /// Sends an unsolicited neighbour advertisement for `address` to all nodes.
    pub(super) fn announce(&self, address: Ipv6Addr) -> io::Result<()> {
        self.send(
            ALL_NODES,
            message(ADVERTISEMENT, OVERRIDE, address, TARGET_MAC, self.mac),
        )
    }

    /// Sends a neighbour discovery message on this interface. The kernel fills in the checksum.
    fn send(&self, to: Ipv6Addr, message: [u8; MESSAGE_LEN]) -> io::Result<()> {
        let to = SocketAddr::V6(SocketAddrV6::new(to, 0, 0, self.interface));
        self.socket.try_send_to(&message, to).map(drop)
    }

    /// Reads a message, and returns the advertised IP and MAC address. Returns `None` if the
    /// message is not a neighbour advertisement.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if no message is waiting, or any other socket error.
    pub(super) fn receive(&self) -> io::Result<Option<(Ipv6Addr, MacAddress)>> {
        let mut message = [0; MESSAGE_LEN];
        let len = self.socket.try_recv(&mut message)?;
        Ok(if len == MESSAGE_LEN {
            advertised(&message)
        } else {
            None
        })
    }

    pub(super) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_recv_ready(context)
    }
}

fn message(
    kind: u8,
    flags: u8,
    target: Ipv6Addr,
    option: u8,
    mac: MacAddress,
) -> [u8; MESSAGE_LEN] {
    let mut message = [0; MESSAGE_LEN];
    message[0] = kind;
    message[4] = flags;
    message[8..24].copy_from_slice(&target.octets());

    message[24] = option;
    // The option length is in units of 8 bytes.
    message[25] = 1;
    message[26..].copy_from_slice(&mac);
    message
}

fn advertised(message: &[u8; MESSAGE_LEN]) -> Option<(Ipv6Addr, MacAddress)> {
    let target: [u8; 16] = message[8..24]
        .try_into()
        .expect("an IPv6 address has 16 bytes");
    let is_advertisement = message[..2] == [ADVERTISEMENT, 0] && message[24..26] == [TARGET_MAC, 1];
    is_advertisement.then(|| {
        (
            target.into(),
            message[26..].try_into().expect("a MAC address has 6 bytes"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_advertisements_tell_the_owner_of_an_address() {
        let mac = [2, 0, 0, 0, 0, 7];
        let address = "2001:db8::7".parse().unwrap();
        let advertisement = message(ADVERTISEMENT, OVERRIDE, address, TARGET_MAC, mac);
        assert_eq!(advertised(&advertisement), Some((address, mac)));
        assert_eq!(
            advertised(&message(SOLICITATION, 0, address, SOURCE_MAC, mac)),
            None
        );
    }
}
