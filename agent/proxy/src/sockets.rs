//! Sockets that receive packets for any address, and send from any address (`IP_TRANSPARENT`).

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

use landbridge_bpf_maps::{Direction, Proxy, identity};
use landbridge_bpf_verdict::service_nat::hairpin_address;
use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::listeners::{transparent, tune};
use nix::libc;
use nix::sys::socket::sockopt::{Ipv4RecvTtl, Ipv6RecvHopLimit};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
};
use rustix::process::{Resource, getrlimit};
use socket2::{SockRef, Socket, TcpKeepalive, Type};
use tokio::io::Interest;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::time::timeout;

/// The number of unanswered TCP keep-alive probes after which a Gateway closes a connection.
/// Internet clients often vanish without a reset, so a Gateway waits only for as long as Linux
/// retransmits data (`tcp_retries2`): about 15 minutes.
const GATEWAY_KEEPALIVE_PROBES: u32 = 15;
/// The length of the IPv6 prefix that one internet subscriber typically controls (RFC 6177).
const CLIENT_PREFIX_BITS: u32 = 64;
/// Timeout for connecting to a server. It is long enough to cover three SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The source ports of upstream connections for traffic that has already passed through the proxy
/// on the client's side. They lie below Linux's ephemeral range, so they do not collide with the
/// ports that the client pod uses.
const SECOND_HOP_PORTS: Range<u16> = 10_000..32_768;
/// How many random source ports are tried before an upstream connection fails. A client has at most
/// 4,096 connections, so the chance that a port is already in use is at most 20%.
const PORT_ATTEMPTS: u32 = 16;

/// Estimates how many more files the process may open, as the open file limit minus the number of
/// its `newest` file descriptor.
///
/// Linux assigns the lowest free number, so the estimate is too high if `newest` reused the number
/// of a closed file. Such reuse does not consume the numbers that remain above the highest open
/// descriptor.
pub(crate) fn room_above(newest: &impl AsRawFd) -> usize {
    let limit = getrlimit(Resource::Nofile)
        .current
        .and_then(|limit| usize::try_from(limit).ok());
    limit
        .unwrap_or(usize::MAX)
        .saturating_sub(newest.as_raw_fd().unsigned_abs() as usize)
}

/// Makes the kernel send a reset instead of a FIN when the socket is closed.
pub(crate) fn reset_on_close(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).set_linger(Some(Duration::ZERO))
}

/// Sets the socket options for a connection that a Gateway has accepted.
pub(crate) fn tune_for_gateway(stream: &TcpStream) -> io::Result<()> {
    SockRef::from(stream)
        .set_tcp_keepalive(&TcpKeepalive::new().with_retries(GATEWAY_KEEPALIVE_PROBES))
}

/// Whether a failed `connect` was refused by the server, or by a router on the way there.
pub(crate) fn is_refusal(error: &io::Error) -> bool {
    use io::ErrorKind::{
        ConnectionRefused, ConnectionReset, HostUnreachable, NetworkUnreachable, PermissionDenied,
    };
    matches!(
        error.kind(),
        ConnectionRefused
            | ConnectionReset
            | HostUnreachable
            | NetworkUnreachable
            | PermissionDenied
    )
}

/// Returns the address that identifies an external client for per-client limits. For a global IPv6
/// address this is the network prefix, because the client can choose any address in its network.
pub(crate) fn client_network(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V6(address) if address.segments()[0] & 0xe000 == 0x2000 => {
            let network_mask = u128::MAX << (128 - CLIENT_PREFIX_BITS);
            Ipv6Addr::from_bits(address.to_bits() & network_mask).into()
        }
        _ => client,
    }
}

/// Whether the proxy opens an upstream connection on behalf of an intercepted client or a Gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The upstream connection uses the original client's IP, and is subject to that client's
    /// network policies.
    Client,
    /// The upstream connection is made by a Gateway, and leaves through the Gateway's own
    /// interface.
    Gateway,
}

/// The unique key of a proxied connection. It omits the peer's security identity, so it stays the
/// same if that identity changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionId {
    client: SocketAddr,
    server: SocketAddr,
    is_ingress: bool,
}

/// Why a connection has come to the proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    WithRules,
    /// The destination is a service with L7 load balancing. The number is the endpoint tag, which
    /// identifies the client pod on this node.
    Balanced(u32),
    /// The connection arrived on a Gateway's interface, where the BPF programs set no packet mark.
    /// The client's security identity is therefore unknown.
    Gateway,
}

impl ConnectionId {
    /// Returns the IP that policy rules match as the peer: the client for ingress, and the server
    /// for egress.
    pub(crate) const fn peer(&self) -> IpAddr {
        if self.is_ingress {
            self.client.ip()
        } else {
            self.server.ip()
        }
    }

    pub(crate) const fn of(ends: &Intercepted) -> Self {
        Self {
            client: ends.client,
            server: ends.server,
            is_ingress: ends.is_ingress,
        }
    }
}

/// Returns the client and server of an accepted connection and the reason why it reached the proxy,
/// or `None` if the connection is already closed.
pub(crate) fn identify(stream: &TcpStream) -> Option<(Intercepted, Arrival)> {
    let mark = SockRef::from(stream).mark().ok()?;
    let client = stream.peer_addr().ok()?;
    let server = stream.local_addr().ok()?;

    let Some(mut ends) = Intercepted::new(client, server, true, mark & !Proxy::BALANCED) else {
        let from_world = Proxy::mark(Direction::Ingress, identity::WORLD);
        return Some((
            Intercepted::new(client, server, true, from_world)?,
            Arrival::Gateway,
        ));
    };
    if mark & Proxy::BALANCED == 0 {
        return Some((ends, Arrival::WithRules));
    }

    // The packet mark normally carries the peer's security identity. A load-balanced connection has
    // no backend yet, so its mark carries a tag that identifies the client pod instead. Extract the
    // tag, and use `world` as the peer's identity while there is no backend.
    let tag = std::mem::replace(&mut ends.peer, identity::WORLD);
    Some((ends, Arrival::Balanced(tag)))
}

/// Opens the upstream connection to the server, with the client's IP as the source address.
pub(crate) async fn connect(ends: Intercepted, origin: Origin) -> io::Result<TcpStream> {
    let client = ends.client.ip();
    if origin == Origin::Gateway {
        let no_mark = 0;
        return connect_from((client, 0).into(), ends.server, no_mark).await;
    }

    // A pod drops packets from its own IP, so a pod that calls itself gets a substitute source IP.
    let source = if ends.is_hairpin() {
        hairpin_address(&client.into()).into()
    } else {
        client
    };
    let mark = if ends.is_ingress || ends.is_hairpin() {
        Proxy::INGRESS
    } else {
        Proxy::EGRESS
    };

    // Proxies have their own range of source ports, so the port shows whether the connection has
    // already passed through the client's egress proxy.
    let comes_from_proxy = ends.is_ingress && ends.client.port() >= Proxy::FIRST_PORT;
    if !comes_from_proxy {
        return connect_from((source, 0).into(), ends.server, mark).await;
    }

    // Pick a source port outside the range that the proxy on the client's side uses. Otherwise the
    // incoming connection and this upstream connection could have the same addresses and ports, and
    // would share a connection tracking entry.
    for _ in 0..PORT_ATTEMPTS {
        let port = fastrand::u16(SECOND_HOP_PORTS);
        match connect_from((source, port).into(), ends.server, mark).await {
            Err(error) if is_port_taken(&error) => {}
            connected => return connected,
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

fn is_port_taken(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable
    )
}

async fn connect_from(source: SocketAddr, server: SocketAddr, mark: u32) -> io::Result<TcpStream> {
    let socket = transparent(source, Type::STREAM)?;
    socket.set_reuse_address(source.port() != 0)?;
    socket.bind(&source.into())?;
    socket.set_mark(mark)?;
    reset_on_close(&socket)?;
    tune(&socket)?;

    timeout(
        CONNECT_TIMEOUT,
        TcpSocket::from_std_stream(socket.into()).connect(server),
    )
    .await?
}

/// Opens the socket for datagrams that arrive on a Gateway's interface. When a new proxy opens its
/// own socket, that socket takes over the traffic.
pub(crate) fn listen_as_gateway(address: SocketAddr, interface: &str) -> io::Result<UdpSocket> {
    let socket = transparent(address, Type::DGRAM)?;
    socket.set_reuse_address(true)?;
    // Bind to the Gateway's interface, so that this socket does not receive the DNS queries that
    // are redirected to the proxy for policy checks. Those can have the same destination, but
    // arrive on another interface.
    socket.bind_device(Some(interface.as_bytes()))?;
    if address.is_ipv4() {
        setsockopt(&socket, Ipv4RecvTtl, &true)?;
    } else {
        setsockopt(&socket, Ipv6RecvHopLimit, &true)?;
    }

    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}

/// The metadata of a datagram. A field is `None` or 0 unless its socket option is set.
pub(crate) struct Received {
    pub(crate) len: usize,
    pub(crate) client: SocketAddr,
    pub(crate) ttl: u32,
    server: Option<IpAddr>,
    mark: u32,
}

impl Received {
    /// Stores the TTL, destination IP or packet mark that a `recvmsg` control message carries.
    fn apply_control_message(&mut self, message: &ControlMessageOwned) {
        match message {
            ControlMessageOwned::Ipv4Ttl(ttl) | ControlMessageOwned::Ipv6HopLimit(ttl) => {
                self.ttl = ttl.unsigned_abs();
            }
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                self.server = Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes()));
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                self.server = Some(info.ipi6_addr.s6_addr.into());
            }
            ControlMessageOwned::SoMark(mark) => self.mark = *mark,
            _ => {}
        }
    }
}

/// Receives a datagram into `buffer`. Returns its length and sender, and the TTL, destination IP
/// and packet mark from its control messages. This function is cancel safe.
pub(crate) async fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<Received> {
    let mut control = [0; 128];
    let receive = || {
        let mut parts = [IoSliceMut::new(buffer)];
        let message = recvmsg::<SockaddrStorage>(
            socket.as_raw_fd(),
            &mut parts,
            Some(&mut control),
            MsgFlags::empty(),
        )?;

        let client = message
            .address
            .as_ref()
            .and_then(socket_address)
            .ok_or(io::ErrorKind::InvalidData)?;
        let mut received = Received {
            len: message.bytes,
            client,
            ttl: 0,
            server: None,
            mark: 0,
        };

        for part in message.cmsgs()? {
            received.apply_control_message(&part);
        }
        Ok(received)
    };

    socket.async_io(Interest::READABLE, receive).await
}

fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address
        .as_sockaddr_in()
        .map(|address| SocketAddr::from(*address));
    v4.or_else(|| {
        address
            .as_sockaddr_in6()
            .map(|address| SocketAddr::from(*address))
    })
}

/// A UDP socket that receives intercepted datagrams, as opened by `listen_for_datagrams`.
pub(crate) struct DatagramListener {
    socket: UdpSocket,
    port: u16,
}

impl DatagramListener {
    pub(crate) fn new(socket: Socket, port: u16) -> io::Result<Self> {
        // Set `SO_REUSEADDR`, so that Gateways can listen on the same port as this socket. The
        // option may be missing if an older proxy version handed the socket over.
        socket.set_reuse_address(true)?;
        Ok(Self {
            socket: UdpSocket::from_std(socket.into())?,
            port,
        })
    }

    /// Waits for a datagram, and returns its length. It is safe to cancel.
    pub(crate) async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Intercepted)> {
        let Received {
            len,
            client,
            server,
            mark,
            ..
        } = receive(&self.socket, buffer).await?;
        let packet = server
            .and_then(|server| Intercepted::new(client, (server, self.port).into(), false, mark));
        Ok((len, packet.ok_or(io::ErrorKind::InvalidData)?))
    }

    /// Sends a datagram to a client, with the server's address as the source.
    pub(crate) fn reply(&self, ends: &Intercepted, datagram: &[u8]) -> io::Result<()> {
        let send = |source| {
            let client = SockaddrStorage::from(ends.client);
            sendmsg(
                self.socket.as_raw_fd(),
                &[IoSlice::new(datagram)],
                &[source],
                MsgFlags::empty(),
                Some(&client),
            )
        };

        match ends.server.ip() {
            IpAddr::V4(server) => {
                let address = libc::in_addr {
                    s_addr: u32::from_ne_bytes(server.octets()),
                };
                let info = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: address,
                    ipi_addr: address,
                };
                send(ControlMessage::Ipv4PacketInfo(&info))?
            }
            IpAddr::V6(server) => {
                let info = libc::in6_pktinfo {
                    ipi6_addr: libc::in6_addr {
                        s6_addr: server.octets(),
                    },
                    ipi6_ifindex: 0,
                };
                send(ControlMessage::Ipv6PacketInfo(&info))?
            }
        };
        Ok(())
    }
}
