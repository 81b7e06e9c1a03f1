//! Reads the file of a [`Capture`](crate::Capture): addresses of packets, also inside of VXLAN (RFC 7348,
//! section 5).

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

const FILE_HEADER_LEN: usize = 24;
const RECORD_HEADER_LEN: usize = 16;
const ETHERNET_LEN: usize = 14;
const IPV6_LEN: usize = 40;
const UDP_LEN: usize = 8;
const VXLAN_LEN: usize = 8;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// The port of Linux and Landbridge. The port in RFC 7348 is another one.
const VXLAN_PORT: u16 = 8472;

/// The addresses of a captured packet. In a VXLAN tunnel, those of the inner packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sighting {
    /// The port is 0 if the protocol has no ports.
    pub source: SocketAddr,
    pub destination: SocketAddr,
    /// The IP protocol number.
    pub protocol: u8,
    pub tunnel: Option<Tunnel>,
}

/// The outer addresses and the VNI of a packet in a VXLAN tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tunnel {
    pub source: IpAddr,
    pub destination: IpAddr,
    /// In tunnels of Landbridge, the identity of the sender.
    pub vni: u32,
}

impl Sighting {
    /// Reads an Ethernet frame. `None` if it is not IP, or truncated.
    pub fn of(frame: &[u8]) -> Option<Self> {
        let (outer, payload) = Self::read(frame)?;
        if outer.protocol != UDP || outer.destination.port() != VXLAN_PORT {
            return Some(outer);
        }
        let vxlan = payload.get(UDP_LEN..)?;
        let [_, _, _, _, vni @ .., _] = *vxlan.first_chunk::<VXLAN_LEN>()?;
        let [a, b, c] = vni;
        let (inner, _) = Self::read(vxlan.get(VXLAN_LEN..)?)?;
        let tunnel = Tunnel {
            source: outer.source.ip(),
            destination: outer.destination.ip(),
            vni: u32::from_be_bytes([0, a, b, c]),
        };
        Some(Self {
            tunnel: Some(tunnel),
            ..inner
        })
    }

    /// Reads the outer headers. Also returns the IP payload.
    fn read(frame: &[u8]) -> Option<(Self, &[u8])> {
        let packet = frame.get(ETHERNET_LEN..)?;
        let address4 = |at: usize| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<4>()?));
        let address6 = |at: usize| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<16>()?));
        let (source, destination, protocol, header_len) = match frame.get(12..ETHERNET_LEN)? {
            [0x08, 0x00] => {
                let header_len = usize::from(packet.first()? & 0xf) * 4;
                (address4(12)?, address4(16)?, *packet.get(9)?, header_len)
            }
            [0x86, 0xdd] => (address6(8)?, address6(24)?, *packet.get(6)?, IPV6_LEN),
            _ => return None,
        };
        let payload = packet.get(header_len..)?;
        let ports = match (protocol, payload.first_chunk::<4>()) {
            (TCP | UDP, Some([a, b, c, d])) => {
                [u16::from_be_bytes([*a, *b]), u16::from_be_bytes([*c, *d])]
            }
            _ => [0, 0],
        };
        let [source, destination] = [
            SocketAddr::new(source, ports[0]),
            SocketAddr::new(destination, ports[1]),
        ];
        Some((
            Self {
                source,
                destination,
                protocol,
                tunnel: None,
            },
            payload,
        ))
    }
}

/// Reads all frames of a capture file.
///
/// # Errors
/// If the file cannot be read or is truncated.
pub fn frames(file: &Path) -> io::Result<Vec<Vec<u8>>> {
    let bytes = fs::read(file)?;
    let truncated = || {
        io::Error::new(
            io::ErrorKind::UnexpectedEof,
            format!("{} is truncated", file.display()),
        )
    };
    let mut rest = bytes.get(FILE_HEADER_LEN..).ok_or_else(truncated)?;
    let mut frames = Vec::new();
    while !rest.is_empty() {
        let (header, frame) = rest
            .split_first_chunk::<RECORD_HEADER_LEN>()
            .ok_or_else(truncated)?;
        let [_, _, _, _, _, _, _, _, len @ .., _, _, _, _] = *header;
        let len = usize::try_from(u32::from_le_bytes(len)).map_err(io::Error::other)?;
        let (frame, after) = frame.split_at_checked(len).ok_or_else(truncated)?;
        frames.push(frame.to_vec());
        rest = after;
    }
    Ok(frames)
}

/// Reads the addresses of all IP packets in a capture file.
///
/// # Errors
/// As [`frames`].
pub fn sightings(file: &Path) -> io::Result<Vec<Sighting>> {
    Ok(frames(file)?
        .iter()
        .filter_map(|frame| Sighting::of(frame))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ethernet(kind: [u8; 2], packet: &[u8]) -> Vec<u8> {
        [&[0; 12][..], &kind, packet].concat()
    }

    fn ipv4(protocol: u8, [source, destination]: [[u8; 4]; 2], payload: &[u8]) -> Vec<u8> {
        let mut header = [0; 20];
        (header[0], header[9]) = (0x45, protocol);
        header[12..16].copy_from_slice(&source);
        header[16..].copy_from_slice(&destination);
        ethernet([8, 0], &[&header, payload].concat())
    }

    fn ports(source: u16, destination: u16) -> Vec<u8> {
        [
            &source.to_be_bytes()[..],
            &destination.to_be_bytes(),
            &[0; 4],
        ]
        .concat()
    }

    #[test]
    fn tunneled_packets_have_their_inner_addresses() {
        let mut inner = [0; 40];
        (inner[0], inner[6], inner[23], inner[39]) = (0x60, TCP, 1, 2);
        let inner = ethernet([0x86, 0xdd], &[&inner[..], &ports(40_000, 443)].concat());
        let vxlan = [
            &ports(50_000, VXLAN_PORT)[..],
            &[8, 0, 0, 0, 1, 2, 3, 0],
            &inner,
        ]
        .concat();
        let frame = ipv4(UDP, [[172, 30, 1, 1], [172, 30, 2, 1]], &vxlan);
        let expected = Sighting {
            source: "[::1]:40000".parse().unwrap(),
            destination: "[::2]:443".parse().unwrap(),
            protocol: TCP,
            tunnel: Some(Tunnel {
                source: "172.30.1.1".parse().unwrap(),
                destination: "172.30.2.1".parse().unwrap(),
                vni: 0x01_02_03,
            }),
        };
        assert_eq!(Sighting::of(&frame), Some(expected));
        // No truncated frame passes as a complete one.
        let whole = frame.len() - 4;
        for len in 0..whole {
            let cut = Sighting::of(&frame[..len]);
            assert!(
                cut.is_none_or(|cut| cut.tunnel.is_none() || cut.source.port() == 0),
                "{len}: {cut:?}"
            );
        }
    }

    #[test]
    fn icmp_has_port_zero_and_arp_is_ignored() {
        const ICMP: u8 = 1;
        let echo =
            Sighting::of(&ipv4(ICMP, [[10, 0, 0, 1], [10, 0, 0, 2]], &[8, 0, 1, 2])).unwrap();
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        assert_eq!(
            (echo.source, echo.destination),
            (address("10.0.0.1:0"), address("10.0.0.2:0"))
        );
        assert_eq!((echo.protocol, echo.tunnel), (ICMP, None));
        assert_eq!(Sighting::of(&ethernet([8, 6], &[0; 28])), None);
    }
}
