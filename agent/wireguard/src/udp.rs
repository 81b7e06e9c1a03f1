//! Sends and receives UDP datagrams in batches.
//!
//! Datagrams of the same size pass through the kernel's network stack as the *segments* of one large
//! datagram (`UDP_SEGMENT`, `UDP_GRO`), which saves most of the kernel's work.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd as _};

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg,
};

/// The maximum number of segments in a batch (`UDP_MAX_SEGMENTS` in Linux).
pub(crate) const MAX_SEGMENTS: usize = 64;
/// The maximum size of a batch, which leaves room for headers within the size limit of IP.
pub(crate) const MAX_BATCH_BYTES: usize = 65_400;
/// The size of a buffer that holds any batch.
pub const RECEIVE_BUFFER_BYTES: usize = 1 << 16;
const CONTROL_BUFFER_BYTES: usize = 128;

/// A batch of datagrams from one sender.
pub struct Batch<'a> {
    bytes: &'a [u8],
    segment_len: usize,
    pub source: SocketAddr,
    /// The address to which the batch was sent, if the socket has asked for it (`IP_PKTINFO`).
    pub destination: Option<IpAddr>,
}

impl<'a> Batch<'a> {
    pub fn datagrams(&self) -> impl Iterator<Item = &'a [u8]> {
        // An empty datagram has the length 0, on which `chunks` would panic.
        self.bytes.chunks(self.segment_len.max(1))
    }
}

/// Receives one batch into `buffer`.
///
/// # Errors
/// If `recvmsg` fails. The error is [`io::ErrorKind::WouldBlock`] if no datagram is waiting.
pub fn receive(socket: impl AsFd, buffer: &mut [u8]) -> io::Result<Batch<'_>> {
    let mut control = [0; CONTROL_BUFFER_BYTES];
    let mut parts = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrStorage>(
        socket.as_fd().as_raw_fd(),
        &mut parts,
        Some(&mut control),
        MsgFlags::empty(),
    )?;

    let len = message.bytes;
    let mut segment_len = len;
    let mut destination = None;
    for part in message.cmsgs()? {
        match part {
            ControlMessageOwned::UdpGroSegments(size) => {
                segment_len = usize::try_from(size).unwrap_or(len);
            }
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                destination = Some(Ipv4Addr::from(info.ipi_addr.s_addr.to_ne_bytes()).into());
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                destination = Some(Ipv6Addr::from(info.ipi6_addr.s6_addr).to_canonical());
            }
            _ => {}
        }
    }

    let source = message.address.and_then(address_of);
    Ok(Batch {
        source: source.ok_or(io::ErrorKind::InvalidData)?,
        bytes: &buffer[..len],
        segment_len,
        destination,
    })
}

/// Sends `parts` as one datagram, or as segments of `segment_len` bytes of which the last may be
/// shorter. Without `source`, the kernel chooses the source address.
///
/// # Errors
/// A batch also fails if its segments exceed the path MTU, because the kernel cannot fragment them.
pub fn send(
    socket: impl AsFd,
    parts: &[IoSlice<'_>],
    segment_len: Option<u16>,
    source: Option<IpAddr>,
    destination: SocketAddr,
) -> io::Result<()> {
    let ipv4_info;
    let ipv6_info;
    let mut control = Vec::with_capacity(2);

    match source {
        Some(IpAddr::V4(source)) => {
            ipv4_info = in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: in_addr {
                    s_addr: u32::from_ne_bytes(source.octets()),
                },
                ipi_addr: in_addr { s_addr: 0 },
            };
            control.push(ControlMessage::Ipv4PacketInfo(&ipv4_info));
        }
        Some(IpAddr::V6(source)) => {
            ipv6_info = in6_pktinfo {
                ipi6_addr: in6_addr {
                    s6_addr: source.octets(),
                },
                ipi6_ifindex: 0,
            };
            control.push(ControlMessage::Ipv6PacketInfo(&ipv6_info));
        }
        None => {}
    }
    control.extend(segment_len.as_ref().map(ControlMessage::UdpGsoSegments));

    sendmsg(
        socket.as_fd().as_raw_fd(),
        parts,
        &control,
        MsgFlags::empty(),
        Some(&SockaddrStorage::from(destination)),
    )?;
    Ok(())
}

fn address_of(address: SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address
        .as_sockaddr_in()
        .map(|address| SocketAddr::from(*address));
    let mut socket_address = v4.or_else(|| {
        address
            .as_sockaddr_in6()
            .map(|address| SocketAddr::from(*address))
    })?;
    socket_address.set_ip(socket_address.ip().to_canonical());
    Some(socket_address)
}
