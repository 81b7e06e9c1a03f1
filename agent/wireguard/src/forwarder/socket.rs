//! The forwarder's UDP socket, which the agent has opened. WireGuard reaches it over loopback.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{Ipv4PacketInfo, Ipv6RecvPacketInfo, UdpGroSegment};
use rustix::net::AddressFamily;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover, socket_domain};

use super::{Route, Transmit};
use crate::udp::{self, MAX_BATCH_BYTES, MAX_SEGMENTS};

/// The number of routes for which datagrams are collected at the same time. The two directions of a
/// few busy paths then do not cut each other's batches short.
const MAX_BATCHES: usize = 8;

/// Sets the options that the forwarder needs on its socket.
pub(super) fn prepare(socket: &OwnedFd) -> io::Result<()> {
    setsockopt(socket, UdpGroSegment, &true)?;

    // On a dual-stack socket, the IPv6 option also covers IPv4.
    if socket_domain(socket)? == AddressFamily::INET6 {
        setsockopt(socket, Ipv6RecvPacketInfo, &true)?;
    } else {
        setsockopt(socket, Ipv4PacketInfo, &true)?;
    }

    // Like the kernel's WireGuard, let routers fragment instead of relying on their ICMP errors.
    set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::OMIT)?;
    Ok(())
}

/// Collects outgoing datagrams into batches. The datagrams of one route keep their order.
pub(super) struct Outbox<'a> {
    socket: BorrowedFd<'a>,
    batches: Vec<Batch>,
    /// The buffers of batches that have been sent.
    spare_buffers: Vec<Vec<u8>>,
}

/// Datagrams for one route. All but the last have the same size.
struct Batch {
    route: Route,
    segment_len: usize,
    bytes: Vec<u8>,
}

impl<'a> Outbox<'a> {
    pub(super) fn new(socket: &'a impl AsFd) -> Self {
        Self {
            socket: socket.as_fd(),
            batches: Vec::new(),
            spare_buffers: Vec::new(),
        }
    }

    /// Sends all collected datagrams.
    pub(super) fn flush(&mut self) {
        while !self.batches.is_empty() {
            self.send_batch(0);
        }
    }

    fn send_batch(&mut self, position: usize) {
        let mut batch = self.batches.remove(position);
        batch.send(self.socket);

        batch.bytes.clear();
        self.spare_buffers.push(batch.bytes);
    }
}

impl Transmit for Outbox<'_> {
    fn send(&mut self, route: Route, header: &[u8], payload: &[u8]) {
        let len = header.len() + payload.len();

        match self.batches.iter().position(|batch| batch.route == route) {
            Some(position) if self.batches[position].has_room_for(len) => {
                return self.batches[position].push(header, payload);
            }
            Some(position) => self.send_batch(position),
            None if self.batches.len() == MAX_BATCHES => self.send_batch(0),
            None => {}
        }

        let mut batch = Batch {
            route,
            segment_len: len,
            bytes: self.spare_buffers.pop().unwrap_or_default(),
        };
        batch.push(header, payload);
        self.batches.push(batch);
    }
}

impl Batch {
    fn has_room_for(&self, len: usize) -> bool {
        let ends_with_full_segment = self.bytes.len().is_multiple_of(self.segment_len);
        let max_bytes = MAX_BATCH_BYTES.min(MAX_SEGMENTS * self.segment_len);

        ends_with_full_segment && len <= self.segment_len && self.bytes.len() + len <= max_bytes
    }

    fn push(&mut self, header: &[u8], payload: &[u8]) {
        self.bytes.extend_from_slice(header);
        self.bytes.extend_from_slice(payload);
    }

    /// Sends the batch without waiting. Errors are ignored, so that a full queue or an unreachable
    /// neighbour does not hold up the other links.
    fn send(&self, socket: BorrowedFd<'_>) {
        let Route { remote, local } = self.route;
        let send = |bytes: &[u8], segment_len: Option<u16>| {
            udp::send(socket, &[IoSlice::new(bytes)], segment_len, local, remote)
        };

        let has_several = self.bytes.len() > self.segment_len;
        if has_several && send(&self.bytes, u16::try_from(self.segment_len).ok()).is_ok() {
            return;
        }

        for datagram in self.bytes.chunks(self.segment_len) {
            let _ = send(datagram, None);
        }
    }
}
