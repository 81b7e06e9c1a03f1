//! Packet I/O on the WireGuard device's TUN interface and UDP socket, which the agent has opened.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use gotatun::packet::{Ip, Packet, PacketBufPool};
use gotatun::tun::{IpRecv, IpSend, MtuWatcher};
use gotatun::udp::{UdpRecv, UdpSend, UdpTransportFactory, UdpTransportFactoryParams};
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::UdpGroSegment;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::UdpSocket;

use crate::idle_peers::Gate;
use crate::udp::{self, MAX_BATCH_BYTES, MAX_SEGMENTS, RECEIVE_BUFFER_BYTES};

#[derive(Clone)]
pub(crate) struct Tun {
    file: Arc<AsyncFd<OwnedFd>>,
    mtu: u16,
    gate: Arc<Gate>,
}

impl Tun {
    pub(crate) fn new(file: OwnedFd, mtu: u16, gate: Arc<Gate>) -> io::Result<Self> {
        #[expect(deprecated, reason = "a file stays open while it has an owner")]
        Ok(Self {
            file: Arc::new(AsyncFd::new(file)?),
            mtu,
            gate,
        })
    }
}

impl IpSend for Tun {
    async fn send(&mut self, packet: Packet<Ip>) -> io::Result<()> {
        // Writing to a TUN interface never blocks. Ignore errors, which drops the packet if the
        // interface is down.
        let _ = rustix::io::write(&*self.file, &packet.into_bytes());
        Ok(())
    }
}

impl IpRecv for Tun {
    async fn recv<'a>(
        &'a mut self,
        pool: &mut PacketBufPool,
    ) -> io::Result<impl Iterator<Item = Packet<Ip>> + 'a> {
        let mut packets = Vec::new();
        let mut ready = self
            .file
            .ready(Interest::READABLE | Interest::ERROR)
            .await?;

        while packets.len() < MAX_SEGMENTS {
            let mut packet = pool.get();
            packet.buf_mut().resize(self.mtu.into(), 0);
            let Ok(len) = ready.try_io(|file| Ok(rustix::io::read(file, &mut packet[..])?)) else {
                break;
            };
            packet.truncate(len?);
            packets.extend(packet.try_into_ip().ok());
        }
        drop(ready);

        let destinations: Vec<_> = packets
            .iter()
            .filter_map(|packet| packet.destination())
            .collect();
        self.gate.admit_outgoing(&destinations).await;
        Ok(packets.into_iter())
    }

    fn mtu(&self) -> MtuWatcher {
        MtuWatcher::new(self.mtu)
    }
}

/// The device's UDP socket. `gotatun` binds again after each key change, and gets this same socket.
#[derive(Clone)]
pub(crate) struct Udp {
    socket: Arc<UdpSocket>,
    gate: Arc<Gate>,
}

impl Udp {
    pub(crate) fn new(socket: OwnedFd, gate: Arc<Gate>) -> io::Result<Self> {
        setsockopt(&socket, UdpGroSegment, &true)?;
        Ok(Self {
            socket: Arc::new(UdpSocket::from_std(socket.into())?),
            gate,
        })
    }

    /// Sends packets as the segments of one datagram. All but the last must have the same size.
    async fn send_segments(&self, packets: &[(Packet, SocketAddr)]) -> io::Result<()> {
        let parts: Vec<_> = packets
            .iter()
            .map(|(packet, _)| IoSlice::new(packet))
            .collect();
        let size = u16::try_from(parts[0].len()).map_err(io::Error::other)?;
        let destination = packets[0].1;

        let send = || udp::send(&*self.socket, &parts, Some(size), None, destination);
        self.socket.async_io(Interest::WRITABLE, send).await
    }
}

impl UdpTransportFactory for Udp {
    type Send = Self;
    type Recv = Self;

    async fn bind(&mut self, _: &UdpTransportFactoryParams) -> io::Result<(Self, Self)> {
        Ok((self.clone(), self.clone()))
    }
}

impl UdpSend for Udp {
    type SendManyBuf = ();

    async fn send_to(&self, packet: Packet, destination: SocketAddr) -> io::Result<()> {
        self.socket.send_to(&packet, destination).await.map(drop)
    }

    fn max_number_of_packets_to_send(&self) -> usize {
        MAX_SEGMENTS
    }

    /// Ignores send errors, so that an unreachable peer does not block packets to other peers.
    async fn send_many_to(
        &self,
        (): &mut (),
        packets: &mut Vec<(Packet, SocketAddr)>,
    ) -> io::Result<()> {
        let mut rest = &packets[..];
        while !rest.is_empty() {
            let (batch, later) = rest.split_at(segments(
                rest.iter()
                    .map(|(packet, destination)| (packet.len(), *destination)),
            ));

            // Fall back to sending packets one by one if the batch fails. That happens when its UDP
            // segments exceed the path MTU, because the kernel cannot fragment them.
            if batch.len() == 1 || self.send_segments(batch).await.is_err() {
                for (packet, destination) in batch {
                    let _ = self.socket.send_to(packet, destination).await;
                }
            }
            rest = later;
        }
        packets.clear();
        Ok(())
    }
}

/// Returns how many leading packets can be sent as the segments of one datagram, which is at least
/// one. Each item is the size and the destination of a packet.
fn segments(mut packets: impl Iterator<Item = (usize, SocketAddr)>) -> usize {
    let Some((size, first_destination)) = packets.next() else {
        return 1;
    };

    let mut previous_size = size;
    let fits = |(len, destination): &(usize, SocketAddr)| {
        *destination == first_destination
            && *len <= size
            && std::mem::replace(&mut previous_size, *len) == size
    };
    1 + packets
        .take((MAX_BATCH_BYTES / size.max(1)).saturating_sub(1))
        .take_while(fits)
        .count()
}

impl UdpRecv for Udp {
    type RecvManyBuf = Vec<u8>;

    /// Always fails. Receiving single packets is not needed, as `gotatun` only receives batches.
    async fn recv_from(&mut self, _: &mut PacketBufPool) -> io::Result<(Packet, SocketAddr)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Receives one batch of datagrams, and appends them to `packets`.
    async fn recv_many_from(
        &mut self,
        buffer: &mut Vec<u8>,
        pool: &mut PacketBufPool,
        packets: &mut Vec<(Packet, SocketAddr)>,
    ) -> io::Result<()> {
        buffer.resize(RECEIVE_BUFFER_BYTES, 0);
        let old_len = packets.len();

        let receive = || {
            let batch = udp::receive(&*self.socket, buffer)?;
            packets.extend(batch.datagrams().map(|datagram| {
                let mut packet = pool.get();
                packet.buf_mut().clear();
                packet.buf_mut().extend_from_slice(datagram);
                (packet, batch.source)
            }));
            Ok(())
        };
        self.socket.async_io(Interest::READABLE, receive).await?;

        self.gate.admit_incoming(&packets[old_len..]).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_have_one_size_and_one_destination() {
        let count = |packets: &[(usize, u16)]| {
            segments(
                packets
                    .iter()
                    .map(|(len, port)| (*len, SocketAddr::from(([10, 0, 0, 1], *port)))),
            )
        };
        assert_eq!(count(&[(1452, 1), (1452, 1), (100, 1), (100, 1)]), 3);
        assert_eq!(count(&[(100, 1), (1452, 1)]), 1);
        assert_eq!(count(&[(1452, 1), (1452, 2), (1452, 1)]), 1);
        assert_eq!(count(&[(1452, 1); 64]), 45);
        assert_eq!(count(&[(65_500, 1); 2]), 1);
    }
}
