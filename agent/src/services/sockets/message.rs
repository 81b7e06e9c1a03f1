//! Messages of the kernel's `sock_diag` interface (`linux/inet_diag.h`, `linux/sock_diag.h`).

use landbridge_bpf_maps::Address;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_DUMP: u16 = 0x300;

/// Size of a message header in bytes.
const HEADER_LEN: usize = 16;
/// Size of `struct inet_diag_msg` in bytes.
const SOCKET_LEN: usize = 72;
/// Size of `struct inet_diag_sockid` in bytes.
const ID_LEN: usize = 48;
/// Bits of the TCP states with a peer: established, handshake and half-closed.
const CONNECTED_TCP_STATES: u32 = 1 << 1 | 1 << 2 | 1 << 3 | 1 << 4 | 1 << 5 | 1 << 8 | 1 << 9 | 1 << 11;
/// A connected UDP socket has the state established.
const CONNECTED_UDP_STATES: u32 = 1 << 1;
const LISTENING_TCP_STATE: u32 = 1 << 10;
/// A UDP socket without a peer has the state closed.
const UNCONNECTED_UDP_STATE: u32 = 1 << 7;

pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;
pub(super) const FAMILY_IPV4: u8 = 2;
pub(super) const FAMILY_IPV6: u8 = 10;

/// Identifies a socket in requests to the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SocketName {
    pub(super) family: u8,
    /// IP protocol number.
    pub(super) protocol: u8,
    pub(super) id: [u8; ID_LEN],
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConnectedSocket {
    pub(crate) name: SocketName,
    pub(crate) peer: Address,
    /// Network byte order.
    pub(crate) peer_port: [u8; 2],
}

impl SocketName {
    /// Returns the socket cookie, by which BPF programs identify the socket: the last eight bytes, lower half
    /// first.
    pub(crate) fn cookie(&self) -> u64 {
        let halves = self.id[ID_LEN - 8..].as_chunks().0;
        halves.iter().rev().fold(0, |cookie, half| cookie << 32 | u64::from(u32::from_ne_bytes(*half)))
    }
}

impl SocketName {
    /// Returns the local address and port.
    pub(super) fn local(&self) -> (Address, u16) {
        let [high, low, _, _, rest @ ..] = self.id;
        let address = rest.first_chunk().copied().unwrap_or_default();
        (address_of(self.family, address), u16::from_be_bytes([high, low]))
    }
}

/// A message of the kernel.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// One socket of a dump, or `None` if the message is truncated.
    Socket(Option<ConnectedSocket>),
    /// End of a dump, or success.
    Done,
    /// Error number
    Error(i32),
}

/// Encodes a request for all connected sockets of a family and protocol.
pub(super) fn list(family: u8, protocol: u8) -> Vec<u8> {
    let states = if protocol == TCP { CONNECTED_TCP_STATES } else { CONNECTED_UDP_STATES };
    let name = SocketName { family, protocol, id: [0; ID_LEN] };
    request(SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST | NLM_F_DUMP, &name, states)
}

/// Encodes a request for all sockets of a family and protocol that accept connections or datagrams of any sender.
pub(super) fn list_listening(family: u8, protocol: u8) -> Vec<u8> {
    let state = if protocol == TCP { LISTENING_TCP_STATE } else { UNCONNECTED_UDP_STATE };
    let name = SocketName { family, protocol, id: [0; ID_LEN] };
    request(SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST | NLM_F_DUMP, &name, state)
}

/// Encodes a request to destroy a socket.
pub(super) fn destroy(name: &SocketName) -> Vec<u8> {
    request(SOCK_DESTROY, NLM_F_REQUEST | NLM_F_ACK, name, u32::MAX)
}

fn request(kind: u16, flags: u16, name: &SocketName, states: u32) -> Vec<u8> {
    let mut bytes = vec![0; 4];
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    bytes.extend([0; 8]);
    bytes.extend([name.family, name.protocol, 0, 0]);
    bytes.extend(states.to_ne_bytes());
    bytes.extend(name.id);
    let len = u32::try_from(bytes.len()).expect("requests are short");
    bytes[..4].copy_from_slice(&len.to_ne_bytes());
    bytes
}

/// Decodes the first message and returns it with the remaining bytes. `None` if no complete message is left.
pub(super) fn read(bytes: &[u8], protocol: u8) -> Option<(Reply, &[u8])> {
    let len = usize::try_from(u32::from_ne_bytes(*bytes.first_chunk()?)).ok()?;
    let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
    let message = bytes.get(..len)?;
    let rest = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
    let body = message.get(HEADER_LEN..)?;
    let reply = match kind {
        NLMSG_DONE => Reply::Done,
        NLMSG_ERROR => match i32::from_ne_bytes(*body.first_chunk()?) {
            0 => Reply::Done,
            number => Reply::Error(number.saturating_neg()),
        },
        _ => Reply::Socket(socket(body, protocol)),
    };
    Some((reply, rest))
}

fn socket(body: &[u8], protocol: u8) -> Option<ConnectedSocket> {
    let fixed = body.get(..SOCKET_LEN)?;
    let id = *fixed.get(4..)?.first_chunk::<ID_LEN>()?;
    let family = *fixed.first()?;
    let (peer, peer_port) = peer(family, &id);
    Some(ConnectedSocket { name: SocketName { family, protocol, id }, peer, peer_port })
}

/// Returns the remote address and port of a socket.
fn peer(family: u8, id: &[u8; ID_LEN]) -> (Address, [u8; 2]) {
    let [_, _, port_a, port_b, rest @ ..] = *id;
    let mut address = [0; 16];
    address.copy_from_slice(&rest[16..32]);
    (address_of(family, address), [port_a, port_b])
}

fn address_of(family: u8, address: [u8; 16]) -> Address {
    let [a, b, c, d, ..] = address;
    if family == FAMILY_IPV4 { Address::from_ipv4([a, b, c, d]) } else { Address(address) }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;

    use super::*;

    fn address(last: u8) -> Address {
        Address::from(Ipv4Addr::new(10, 1, 1, last))
    }

    /// Encodes the kernel's message about a socket that is connected to `peer`.
    fn socket_message(peer: Address, peer_port: u16, cookie: u64) -> Vec<u8> {
        let mut body = vec![0; SOCKET_LEN];
        body[0] = FAMILY_IPV4;
        body[6..8].copy_from_slice(&peer_port.to_be_bytes());
        body[24..28].copy_from_slice(&peer.ipv4().unwrap());
        body[44..52].copy_from_slice(&cookie.to_ne_bytes());
        // Attributes follow.
        body.extend([8, 0, 8, 0, 0, 0, 0, 0]);
        let len = u32::try_from(HEADER_LEN + body.len()).unwrap();
        [&len.to_ne_bytes()[..], &SOCK_DIAG_BY_FAMILY.to_ne_bytes(), &[0; 10], &body].concat()
    }

    #[test]
    fn a_socket_is_decoded_with_its_peer_and_cookie() {
        const COOKIE: u64 = 0x0102_0304_0506_0708;
        let message = socket_message(address(5), 8080, COOKIE);
        let (reply, rest) = read(&message, TCP).unwrap();
        let Reply::Socket(Some(socket)) = reply else { panic!("{reply:?}") };
        assert!(rest.is_empty());
        assert_eq!((socket.peer, socket.peer_port), (address(5), [31, 144]));
        assert_eq!(socket.name.cookie(), COOKIE);
        let request = destroy(&socket.name);
        assert_eq!(request[HEADER_LEN..][8..56], socket.name.id);
        let mut truncated = message;
        truncated.truncate(HEADER_LEN + SOCKET_LEN - 1);
        let len = u32::try_from(truncated.len()).unwrap();
        truncated[..4].copy_from_slice(&len.to_ne_bytes());
        assert_eq!(read(&truncated, TCP).unwrap().0, Reply::Socket(None));
    }

    #[test]
    fn success_and_errors_are_distinguished() {
        let message = |kind: u16, code: i32| {
            let code = code.to_ne_bytes();
            [&20u32.to_ne_bytes()[..], &kind.to_ne_bytes(), &[0; 10], &code].concat()
        };
        assert_eq!(read(&message(NLMSG_DONE, 0), TCP).unwrap().0, Reply::Done);
        assert_eq!(read(&message(NLMSG_ERROR, 0), TCP).unwrap().0, Reply::Done);
        assert_eq!(read(&message(NLMSG_ERROR, -2), TCP).unwrap().0, Reply::Error(2));
    }

    proptest! {
        #[test]
        fn decoding_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300), len in 0u8..255) {
            let mut bytes = bytes;
            if let Some(first) = bytes.first_chunk_mut::<4>() {
                *first = u32::from(len).to_ne_bytes();
            }
            let _ = read(&bytes, UDP);
        }
    }
}
