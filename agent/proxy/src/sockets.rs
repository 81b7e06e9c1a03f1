//! Sockets that receive packets for any address, and send from any address (`IP_TRANSPARENT`).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::libc;
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo, RcvBufForce};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use nix::{getsockopt_impl, setsockopt_impl, sockopt_impl};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// Room for the datagrams of several pods that send as many as they may, while the proxy restarts.
const QUEUE_BYTES: usize = 8 << 20;
const BACKLOG: i32 = 1024;

sockopt_impl!(
    /// Each datagram comes with its mark. Since Linux 5.19.
    ReceiveMark,
    Both,
    libc::SOL_SOCKET,
    libc::SO_RCVMARK,
    bool
);

/// Returns the sockets that receive what pods send to a port: UDP and TCP, with IPv6 if the kernel has it.
///
/// # Errors
/// If the port is in use, or the thread lacks `CAP_NET_RAW`.
pub fn listen(port: u16) -> io::Result<Vec<OwnedFd>> {
    let mut sockets = Vec::new();
    for any in [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()] {
        let udp = match bind((any, port).into(), Type::DGRAM) {
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => continue,
            bound => bound?,
        };
        setsockopt(&udp, ReceiveMark, &true)?;
        if any.is_ipv4() {
            setsockopt(&udp, Ipv4PacketInfo, &true)?;
        } else {
            setsockopt(&udp, Ipv6RecvPacketInfo, &true)?;
        }
        // Only the agent may exceed the limit of the system.
        if setsockopt(&udp, RcvBufForce, &QUEUE_BYTES).is_err() {
            udp.set_recv_buffer_size(QUEUE_BYTES)?;
        }
        let tcp = bind((any, port).into(), Type::STREAM)?;
        tcp.listen(BACKLOG)?;
        sockets.extend([udp.into(), tcp.into()]);
    }
    Ok(sockets)
}

/// Returns a socket with an address that need not be one of this machine. It does not block.
pub(crate) fn bind(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    if address.is_ipv4() {
        socket.set_ip_transparent_v4(true)?;
    } else {
        socket.set_only_v6(true)?;
        socket.set_ip_transparent_v6(true)?;
    }
    socket.set_reuse_address(kind == Type::STREAM && address.port() != 0)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// What the proxy knows about a datagram or a connection of a pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Intercepted {
    pub(crate) client: SocketAddr,
    /// Where the pod has sent it. For a service, that is the backend.
    pub(crate) server: SocketAddr,
    pub(crate) is_tcp: bool,
    /// The [verdicts](landbridge_bpf_maps::PolicyEntry::verdict) of the pod's rules for this server.
    pub(crate) verdicts: u8,
}

/// A UDP socket of [`listen`].
pub(crate) struct DatagramListener {
    socket: UdpSocket,
    port: u16,
}

impl DatagramListener {
    pub(crate) fn new(socket: Socket, port: u16) -> io::Result<Self> {
        Ok(Self { socket: UdpSocket::from_std(socket.into())?, port })
    }

    /// Waits for a datagram, and returns its length. It is safe to cancel.
    pub(crate) async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Intercepted)> {
        let mut control = [0; 128];
        let receive = || {
            let mut parts = [IoSliceMut::new(buffer)];
            let message = recvmsg::<SockaddrStorage>(
                self.socket.as_raw_fd(),
                &mut parts,
                Some(&mut control),
                MsgFlags::empty(),
            )?;
            let (mut server, mut verdicts) = (None, 0);
            for part in message.cmsgs()? {
                match part {
                    ControlMessageOwned::Ipv4PacketInfo(info) => {
                        server = Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes()));
                    }
                    ControlMessageOwned::Ipv6PacketInfo(info) => server = Some(info.ipi6_addr.s6_addr.into()),
                    ControlMessageOwned::Unknown(other) if other.cmsg_header.cmsg_type == libc::SO_MARK => {
                        verdicts = other
                            .data_bytes
                            .first_chunk()
                            .map_or(0, |mark| verdicts_of(u32::from_ne_bytes(*mark)));
                    }
                    _ => {}
                }
            }
            let client = message.address.and_then(|address| {
                let v4 = address.as_sockaddr_in().map(|address| SocketAddr::from(*address));
                v4.or_else(|| address.as_sockaddr_in6().map(|address| SocketAddr::from(*address)))
            });
            let (client, server) = client.zip(server).ok_or(io::ErrorKind::InvalidData)?;
            Ok((
                message.bytes,
                Intercepted { client, server: (server, self.port).into(), is_tcp: false, verdicts },
            ))
        };
        self.socket.async_io(Interest::READABLE, receive).await
    }

    /// Sends a datagram to a client, as its server.
    pub(crate) fn reply(&self, to: &Intercepted, datagram: &[u8]) -> io::Result<()> {
        let send = |source| {
            let client = SockaddrStorage::from(to.client);
            sendmsg(
                self.socket.as_raw_fd(),
                &[IoSlice::new(datagram)],
                &[source],
                MsgFlags::empty(),
                Some(&client),
            )
        };
        match to.server.ip() {
            IpAddr::V4(server) => {
                let address = libc::in_addr { s_addr: u32::from_ne_bytes(server.octets()) };
                let info = libc::in_pktinfo { ipi_ifindex: 0, ipi_spec_dst: address, ipi_addr: address };
                send(ControlMessage::Ipv4PacketInfo(&info))?
            }
            IpAddr::V6(server) => {
                let info = libc::in6_pktinfo {
                    ipi6_addr: libc::in6_addr { s6_addr: server.octets() },
                    ipi6_ifindex: 0,
                };
                send(ControlMessage::Ipv6PacketInfo(&info))?
            }
        };
        Ok(())
    }
}

/// Returns [`Intercepted::verdicts`] for the mark of a packet. Other marks allow nothing.
pub(crate) fn verdicts_of(mark: u32) -> u8 {
    u8::try_from(mark).unwrap_or_default()
}
