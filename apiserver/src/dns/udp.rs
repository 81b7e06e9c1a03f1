//! Datagrams whose responses leave from the address at which they have arrived.
//!
//! A socket that listens on all addresses would otherwise take the source from the routes. On a node with
//! several addresses, the resolver would then ignore the response.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;

use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

pub(super) struct Datagram {
    pub(super) len: usize,
    pub(super) client: SocketAddr,
    destination: Option<Destination>,
}

enum Destination {
    Ipv4(in_pktinfo),
    Ipv6(in6_pktinfo),
}

pub(super) fn bind(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = std::net::UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;

    if address.is_ipv4() {
        setsockopt(&socket, Ipv4PacketInfo, &true)?;
    } else {
        setsockopt(&socket, Ipv6RecvPacketInfo, &true)?;
    }
    Ok(socket)
}

pub(super) async fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<Datagram> {
    let mut control = nix::cmsg_space!(in6_pktinfo);

    let receive = || {
        let mut parts = [IoSliceMut::new(buffer)];
        let flags = MsgFlags::empty();
        let message =
            recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;

        // Only the address has to be the same. The routes may select another interface for the response.
        let destination = message.cmsgs()?.find_map(|part| match part {
            ControlMessageOwned::Ipv4PacketInfo(info) => Some(Destination::Ipv4(in_pktinfo {
                ipi_ifindex: 0,
                ..info
            })),
            ControlMessageOwned::Ipv6PacketInfo(info) => Some(Destination::Ipv6(in6_pktinfo {
                ipi6_ifindex: 0,
                ..info
            })),
            _ => None,
        });

        let client = message.address.as_ref().and_then(socket_address);
        Ok(Datagram {
            len: message.bytes,
            client: client.ok_or(io::ErrorKind::InvalidData)?,
            destination,
        })
    };
    socket.async_io(Interest::READABLE, receive).await
}

/// Sends a response without waiting for room in the socket's buffer.
pub(super) fn respond(socket: &UdpSocket, query: &Datagram, response: &[u8]) -> io::Result<()> {
    let source = query
        .destination
        .as_ref()
        .map(|destination| match destination {
            Destination::Ipv4(info) => ControlMessage::Ipv4PacketInfo(info),
            Destination::Ipv6(info) => ControlMessage::Ipv6PacketInfo(info),
        });

    sendmsg(
        socket.as_raw_fd(),
        &[IoSlice::new(response)],
        source.as_slice(),
        MsgFlags::empty(),
        Some(&SockaddrStorage::from(query.client)),
    )?;
    Ok(())
}

fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let ipv4 = address.as_sockaddr_in().map(|ipv4| SocketAddr::from(*ipv4));
    ipv4.or_else(|| {
        address
            .as_sockaddr_in6()
            .map(|ipv6| SocketAddr::from(*ipv6))
    })
}
