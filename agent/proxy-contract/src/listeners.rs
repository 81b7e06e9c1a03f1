//! The sockets that receive packets for any address (`IP_TRANSPARENT`).
//!
//! The agent opens them, and each proxy inherits them. So packets wait in their queues while the
//! proxy restarts.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use landbridge_bpf_maps::Proxy;
use nix::libc;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{
    IpBindAddressNoPort, Ipv4PacketInfo, Ipv6RecvPacketInfo, RcvBufForce, RcvMark,
};
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};

/// The port of the proxy's TCP listener ([`listen_for_connections`]). A BPF program steers
/// connections to this listener regardless of their destination port.
pub const LISTENER_PORT: u16 = 1;
/// Receive buffer size. It holds the datagrams that several pods may send during a proxy restart.
const QUEUE_BYTES: usize = 8 << 20;
const BACKLOG: i32 = 4096;
/// How long a connection may be idle before TCP keep-alive probes start. Further probes are
/// sent every [`KEEPALIVE_INTERVAL`].
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_mins(1);
/// The number of unanswered keep-alive probes after which a connection is closed. It amounts to
/// two hours, which is how long an unproxied connection survives with the Linux defaults.
const KEEPALIVE_PROBES: u32 = 120;

/// Opens the listener for all TCP connections that are redirected to the proxy. It is dual-stack if
/// the kernel supports IPv6.
///
/// # Errors
/// If the port is in use, or the thread lacks `CAP_NET_RAW`.
pub fn listen_for_connections() -> io::Result<OwnedFd> {
    let (socket, wildcard_ip) = match Socket::new(Domain::IPV6, Type::STREAM.nonblocking(), None) {
        Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => (
            Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?,
            IpAddr::from(Ipv4Addr::UNSPECIFIED),
        ),
        created => {
            let socket = created?;
            socket.set_only_v6(false)?;
            (socket, Ipv6Addr::UNSPECIFIED.into())
        }
    };

    // `IP_TRANSPARENT` is an IPv4 socket option, but it also takes effect for IPv6.
    socket.set_ip_transparent_v4(true)?;
    tune(&socket)?;
    socket.bind(&SocketAddr::new(wildcard_ip, LISTENER_PORT).into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Opens the sockets on which the proxy receives the UDP datagrams that pods send to `port`: one
/// for IPv4, and one for IPv6 if the kernel supports it.
///
/// # Errors
/// If the port is in use, or the thread lacks `CAP_NET_RAW`.
pub fn listen_for_datagrams(port: u16) -> io::Result<Vec<OwnedFd>> {
    let mut sockets = Vec::new();
    for wildcard_ip in [
        IpAddr::from(Ipv4Addr::UNSPECIFIED),
        Ipv6Addr::UNSPECIFIED.into(),
    ] {
        let address = SocketAddr::new(wildcard_ip, port);
        let udp = match transparent(address, Type::DGRAM) {
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => continue,
            created => created?,
        };

        // Pending DNS queries may keep an earlier socket on this port open, so allow a second
        // bind. The kernel delivers datagrams to the newest socket.
        udp.set_reuse_address(true)?;
        udp.bind(&address.into())?;

        setsockopt(&udp, RcvMark, &true)?;
        if wildcard_ip.is_ipv4() {
            setsockopt(&udp, Ipv4PacketInfo, &true)?;
        } else {
            setsockopt(&udp, Ipv6RecvPacketInfo, &true)?;
        }

        // Exceeding the system's receive buffer limit takes privileges that the agent has but the
        // proxy lacks. Without them, let the kernel cap the size.
        if setsockopt(&udp, RcvBufForce, &QUEUE_BYTES).is_err() {
            udp.set_recv_buffer_size(QUEUE_BYTES)?;
        }
        sockets.push(udp.into());
    }
    Ok(sockets)
}

/// Returns a socket that receives the packets that the datapath holds for the proxy, see
/// [`Proxy::HELD_ETHER_TYPE`].
///
/// # Errors
/// If the kernel has no packet sockets, or the thread lacks `CAP_NET_RAW`.
pub fn listen_for_held_packets() -> io::Result<OwnedFd> {
    let ether_type = i32::from(Proxy::HELD_ETHER_TYPE.to_be());
    let socket = Socket::new(
        Domain::PACKET,
        Type::RAW.nonblocking(),
        Some(ether_type.into()),
    )?;

    // Exceeding the system's receive buffer limit takes privileges that the agent has but the proxy
    // lacks. Without them, let the kernel cap the size.
    if setsockopt(&socket, RcvBufForce, &QUEUE_BYTES).is_err() {
        socket.set_recv_buffer_size(QUEUE_BYTES)?;
    }
    Ok(socket.into())
}

/// Whether a socket is the packet socket that [`listen_for_held_packets`] opens, rather than a TCP
/// or UDP listener.
pub fn is_for_held_packets(socket: &OwnedFd) -> bool {
    SockRef::from(socket)
        .domain()
        .is_ok_and(|domain| domain == Domain::PACKET)
}

/// Returns the port that a socket is bound to.
///
/// # Errors
/// If the socket is not an IPv4 or IPv6 socket.
pub fn port_of(socket: &OwnedFd) -> io::Result<u16> {
    Ok(SockRef::from(socket)
        .local_addr()?
        .as_socket()
        .ok_or(io::ErrorKind::InvalidInput)?
        .port())
}

/// Returns a non-blocking socket that is bound to `address`, which does not have to be local.
///
/// # Errors
/// If the port is in use, or the thread lacks `CAP_NET_RAW`.
pub fn bind(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = transparent(address, kind)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Creates a non-blocking socket that may use non-local addresses. Unlike [`bind`], it leaves the
/// socket unbound, and `address` only selects the IP family.
///
/// # Errors
/// If the thread lacks `CAP_NET_RAW`.
pub fn transparent(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    if address.is_ipv4() {
        socket.set_ip_transparent_v4(true)?;
    } else {
        socket.set_only_v6(true)?;
        socket.set_ip_transparent_v6(true)?;
    }

    // Defer the choice of the source port until `connect`, so that TCP connections to
    // different servers can share a port.
    setsockopt(&socket, IpBindAddressNoPort, &(kind == Type::STREAM))?;
    Ok(socket)
}

/// Configures a TCP socket for proxying. Accepted sockets inherit these options from the listener.
///
/// The keep-alive probes of the client and the server end at the proxy and never reach the other
/// side. The proxy therefore sends its own probes to notice when either is gone.
///
/// # Errors
/// If the socket is not a TCP socket.
pub fn tune(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    // Limit unsent data, or the kernel would queue megabytes for a peer that does not read.
    socket.set_tcp_notsent_lowat(128 << 10)?;

    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)
}
