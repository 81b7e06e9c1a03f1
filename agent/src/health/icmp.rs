//! ICMP echo requests and replies (RFC 792, RFC 4443) for health probes.
//!
//! The payload of a probe is a per-process secret, so that other machines cannot forge a reply.
//! Messages between agents are also sent as echo requests, so they pass any firewall that allows probes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::task::{Context, Poll};

use landbridge_agent_mesh::{InquiryMessage, Notice};
use rustix::net::sockopt::{
    Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
    set_socket_recv_buffer_size_force,
};
use rustix::net::{
    AddressFamily, RecvFlags, SocketFlags, SocketType, bind, ipproto, recvfrom, socket_with,
};
use tokio::net::UdpSocket;

/// The message type of an echo request in ICMP and in ICMPv6.
const REQUEST: [u8; 2] = [8, 128];
const REPLY: [u8; 2] = [0, 129];
/// The lengths of an IPv4 header without options and of an IPv6 header, in bytes.
const IP_HEADER: [usize; 2] = [20, 40];
const CHECKSUM: Range<usize> = 2..4;
const IDENTIFIER: Range<usize> = 4..6;
const SEQUENCE: Range<usize> = 6..8;
const SECRET: Range<usize> = 8..16;

/// Length of an echo request without its IP header, in bytes.
const ECHO_LEN: usize = SECRET.end;
/// The ICMP receive buffer size in bytes. It fits the longest health notice from another agent.
/// Longer packets are truncated.
const PACKET_LEN: usize = 512;
/// The size of a socket's receive buffer. The default holds only 90 replies of full size, which is
/// less than arrives while a busy agent waits for a CPU.
const SOCKET_BYTES: usize = 2 << 20;
/// Marks an echo request as a notice, which asks another agent to probe a node or cluster
/// immediately. The name of that node or cluster follows, zero-padded to an even length. The
/// sequence number is the notice's hop limit, which older agents ignore.
const NOTICE: Echo = Echo {
    identifier: 0,
    secret: u64::from_be_bytes(*b"lbnotice"),
};
/// Marks an echo request as a query to another agent about a backend's health, or as the answer.
/// The message follows as JSON, zero-padded to an even length. Older agents ignore these packets.
const INQUIRY: Echo = Echo {
    identifier: 0,
    secret: u64::from_be_bytes(*b"lbinquir"),
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// The reply to the probe with this sequence number.
    Reply(u16),
    Notice {
        notice: Notice,
        hops: u8,
    },
    Inquiry(InquiryMessage),
}

/// Creates the echo requests of one process and recognises the replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Echo {
    pub(crate) identifier: u16,
    pub(crate) secret: u64,
}

impl Echo {
    /// Encodes an ICMP or ICMPv6 echo request. The payload is the eight-byte `secret` by which the
    /// packet and its reply are recognized, followed by `data`.
    fn request(self, sequence: u16, data: &[u8], is_ipv6: bool) -> Vec<u8> {
        let mut packet = [&[0; ECHO_LEN], data].concat();
        packet.resize(packet.len().next_multiple_of(2), 0);
        packet[0] = REQUEST[usize::from(is_ipv6)];
        packet[IDENTIFIER].copy_from_slice(&self.identifier.to_be_bytes());
        packet[SEQUENCE].copy_from_slice(&sequence.to_be_bytes());
        packet[SECRET].copy_from_slice(&self.secret.to_be_bytes());

        // The ICMPv6 checksum covers the IP addresses, so the kernel fills it in.
        let checksum = if is_ipv6 { 0 } else { checksum(&packet) };
        packet[CHECKSUM].copy_from_slice(&checksum.to_be_bytes());
        packet
    }

    /// Parses an ICMP packet as a reply to one of this process's probes, or as a message from another
    /// agent. Returns `None` for any other packet.
    ///
    /// Raw sockets deliver IPv4 packets with their IP header, and IPv6 packets without it.
    fn parse(self, packet: &[u8], is_ipv6: bool) -> Option<Message> {
        let header_len = if is_ipv6 {
            0
        } else {
            (usize::from(packet.first()? & 0x0f) * 4).max(IP_HEADER[0])
        };
        let (header, data) = packet.get(header_len..)?.split_first_chunk::<ECHO_LEN>()?;
        let sequence = u16::from_be_bytes([header[6], header[7]]);

        // The ICMP checksum is not compared here, because the kernel has verified it.
        let header_matches = |types: [u8; 2], echo: Self| {
            header[..CHECKSUM.start] == [types[usize::from(is_ipv6)], 0]
                && header[IDENTIFIER] == echo.identifier.to_be_bytes()
                && header[SECRET] == echo.secret.to_be_bytes()
        };

        if header_matches(REQUEST, NOTICE) {
            let notice = Notice::parse(str::from_utf8(data).ok()?.trim_end_matches('\0'))?;
            let hops = sequence.try_into().ok()?;
            return Some(Message::Notice { notice, hops });
        }
        if header_matches(REQUEST, INQUIRY) {
            let json = data.strip_suffix(&[0]).unwrap_or(data);
            return serde_json::from_slice(json).ok().map(Message::Inquiry);
        }
        header_matches(REPLY, self).then_some(Message::Reply(sequence))
    }
}

/// The Internet checksum (RFC 1071) of an even number of bytes.
fn checksum(packet: &[u8]) -> u16 {
    let (pairs, _) = packet.as_chunks();
    let words = pairs
        .iter()
        .map(|pair| u32::from(u16::from_be_bytes(*pair)));
    let sum: u32 = words.sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    !u16::try_from((folded & 0xffff) + (folded >> 16)).expect("two foldings leave 16 bits")
}

/// Sends echo requests to addresses of one IP family, and receives the replies.
pub(crate) struct EchoSocket {
    /// The raw ICMP socket. It is wrapped in tokio's UDP socket type, because it sends and receives
    /// datagrams in the same way.
    socket: UdpSocket,
    echo: Echo,
    is_ipv6: bool,
}

impl EchoSocket {
    /// Opens a socket at an address of this node.
    ///
    /// # Errors
    /// Without `CAP_NET_RAW`, or if no interface has the address.
    pub(crate) fn open(address: IpAddr, echo: Echo) -> io::Result<Self> {
        let (family, protocol) = match address {
            IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP),
            IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6),
        };
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(family, SocketType::RAW, flags, Some(protocol))?;

        // Ignore the known path MTU, so that a probe is sent at full size even if a route or an ICMP
        // error reports a smaller MTU.
        match address {
            IpAddr::V4(_) => set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?,
            IpAddr::V6(_) => set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?,
        }

        // This fails in a user namespace, where the default size has to do.
        let _ = set_socket_recv_buffer_size_force(&socket, SOCKET_BYTES);

        bind(&socket, &SocketAddr::new(address, 0))?;
        Ok(Self {
            socket: UdpSocket::from_std(socket.into())?,
            echo,
            is_ipv6: address.is_ipv6(),
        })
    }

    /// Whether `address` has the same IP family as this socket.
    pub(crate) fn has_family_of(&self, address: IpAddr) -> bool {
        self.is_ipv6 == address.is_ipv6()
    }

    /// Waits until the ICMP socket is writable, which is necessary before sending on a new socket.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        self.socket.writable().await
    }

    /// Sends an echo request, zero-padded to an IP packet of `packet_len` bytes.
    pub(crate) fn send(
        &self,
        address: IpAddr,
        sequence: u16,
        packet_len: Option<u16>,
    ) -> io::Result<()> {
        let mut request = self.echo.request(sequence, &[], self.is_ipv6);
        // The request can be padded after encoding, because zero bytes do not change the ICMP checksum.
        let header = IP_HEADER[usize::from(self.is_ipv6)];
        let len = packet_len.map_or(0, |len| usize::from(len).saturating_sub(header));
        request.resize(len.max(request.len()), 0);
        self.socket
            .try_send_to(&request, SocketAddr::new(address, 0))
            .map(drop)
    }

    /// Tells the agent on another node that a node or cluster has stopped or resumed answering
    /// probes. `address` is the gateway IP of the receiving node's pods.
    pub(crate) fn send_notice(&self, address: IpAddr, notice: &Notice, hops: u8) -> io::Result<()> {
        let request = NOTICE.request(hops.into(), notice.to_string().as_bytes(), self.is_ipv6);
        self.socket
            .try_send_to(&request, SocketAddr::new(address, 0))
            .map(drop)
    }

    /// Sends a query about a backend's health, or the answer to such a query, to the agent on
    /// another node. `address` is that node's router address.
    pub(crate) fn send_inquiry(&self, address: IpAddr, message: &InquiryMessage) -> io::Result<()> {
        let request = INQUIRY.request(0, &serde_json::to_vec(message)?, self.is_ipv6);
        self.socket
            .try_send_to(&request, SocketAddr::new(address, 0))
            .map(drop)
    }

    /// Returns the next packet with its source, or `None` if it is not for this process.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::WouldBlock`] if no packet is waiting, or any other socket error.
    pub(crate) fn receive(&self) -> io::Result<Option<(IpAddr, Message)>> {
        let mut packet = [0; PACKET_LEN];
        let (len, from) = match self.socket.try_recv_from(&mut packet) {
            // Tokio only knows what had arrived when it last polled the socket. After a pause of
            // this thread, replies that it does not know of would count as lost.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let (len, _, from) = recvfrom(&self.socket, &mut packet, RecvFlags::empty())?;
                let Some(from) = from.and_then(|from| SocketAddr::try_from(from).ok()) else {
                    return Ok(None);
                };
                (len, from)
            }
            received => received?,
        };

        Ok(self
            .echo
            .parse(&packet[..len], self.is_ipv6)
            .map(|message| (from.ip(), message)))
    }

    /// Polls whether the ICMP socket has a packet to read. If not, the task is woken when a packet
    /// arrives.
    pub(crate) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.poll_recv_ready(context)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds the packet that a raw socket receives after a request: the type changes, and with it the checksum.
    fn reply(mut request: Vec<u8>, options: usize, is_ipv6: bool) -> Vec<u8> {
        request[0] = REPLY[usize::from(is_ipv6)];
        let mut packet = if is_ipv6 {
            Vec::new()
        } else {
            vec![0; IP_HEADER[0] + options * 4]
        };
        if let Some(version_and_len) = packet.first_mut() {
            *version_and_len = 0x45 + u8::try_from(options).unwrap();
        }
        packet.extend(request);
        packet
    }

    proptest! {
        #[test]
        fn a_reply_matches_its_request(identifier: u16, secret: u64, sequence: u16, is_ipv6: bool, options in 0usize..=10) {
            let echo = Echo { identifier, secret };
            let request = echo.request(sequence, &[], is_ipv6);
            prop_assert!(is_ipv6 || checksum(&request) == 0, "the checksum of a packet with a correct checksum is 0");
            let packet = reply(request, options, is_ipv6);
            prop_assert_eq!(echo.parse(&packet, is_ipv6), Some(Message::Reply(sequence)));
            let other = Echo { secret: secret.wrapping_add(1), ..echo };
            prop_assert_eq!(other.parse(&packet, is_ipv6), None);
        }

        #[test]
        fn other_packets_are_ignored(packet in prop::collection::vec(any::<u8>(), 0..80), is_ipv6: bool) {
            let echo = Echo { identifier: 7, secret: 0x1234_5678_9abc_def0 };
            prop_assert_eq!(echo.parse(&packet, is_ipv6), None);
        }
    }

    #[test]
    fn a_notice_is_read_but_the_kernels_reply_to_it_is_not() {
        let echo = Echo {
            identifier: 7,
            secret: 9,
        };
        for text in [
            "paris",
            "rome",
            &format!("paris/{}", ["node"; 50].join(".")),
        ] {
            assert_eq!(checksum(&NOTICE.request(0, text.as_bytes(), false)), 0);
            let request = NOTICE.request(3, text.as_bytes(), true);
            assert_eq!(
                echo.parse(&request, true),
                Some(Message::Notice {
                    notice: Notice::parse(text).unwrap(),
                    hops: 3
                })
            );
            assert_eq!(echo.parse(&reply(request, 0, true), true), None);
        }
        assert_eq!(echo.parse(&NOTICE.request(0, b"\x1b[2J", true), true), None);
    }

    #[test]
    fn the_longest_inquiry_fits_and_the_kernels_reply_to_it_is_ignored() {
        use landbridge_agent_mesh::{DatagramCounts, Inquiry, InquiryAnswer, InquiryClient};

        let address = IpAddr::from([0xff; 16]);
        let message = InquiryMessage {
            inquiry: Inquiry {
                client: InquiryClient::Forwarded(address),
                backend: SocketAddr::new(address, u16::MAX),
                is_udp: false,
            },
            answer: Some(InquiryAnswer {
                is_denied: false,
                datagrams: DatagramCounts {
                    requests: u32::MAX,
                    replies: u32::MAX,
                    refusals: u32::MAX,
                },
            }),
        };
        let request = INQUIRY.request(0, &serde_json::to_vec(&message).unwrap(), true);
        assert!(request.len() + IP_HEADER[0] <= PACKET_LEN);
        assert_eq!(
            NOTICE.parse(&request, true),
            Some(Message::Inquiry(message))
        );
        assert_eq!(NOTICE.parse(&reply(request, 0, true), true), None);
    }

    #[test]
    fn an_own_request_is_no_reply() {
        let echo = Echo {
            identifier: 7,
            secret: 9,
        };
        let mut packet = reply(echo.request(3, &[], false), 0, false);
        packet[IP_HEADER[0]] = REQUEST[0];
        assert_eq!(echo.parse(&packet, false), None);
        assert_eq!(echo.parse(&echo.request(3, &[], true), true), None);
    }
}
