//! Lets an agent ask other agents whether they have installed its next WireGuard public key, and tell
//! them that they are behind NAT. Each UDP datagram consists of one byte for the message type,
//! followed by a key.
//!
//! Datagrams are only accepted from the tunnel, which authenticates the sender's router address.

use std::future::pending;
use std::io;
use std::net::IpAddr;

use landbridge_bpf_maps::KEY_CHECK_PORT;
use landbridge_kvstore_schema::PublicKey;
use socket2::SockRef;
use tokio::net::UdpSocket;

use super::process::udp_socket;
use crate::host::node_network::OVERLAY_INTERFACE;

/// The length of a UDP message between agents: one byte for the message type,
/// and a 32-byte WireGuard public key.
const DATAGRAM_LEN: usize = 33;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// Asks whether the receiver's WireGuard device has this public key of the sender.
    Question(PublicKey),
    /// Confirms that the sender's WireGuard device has this public key, and that the sender is
    /// watching for a handshake that uses the key.
    Answer(PublicKey),
    /// Says that the receiver's packets reach the sender, which has this public key, from an
    /// endpoint that the receiver has not published.
    BehindNat(PublicKey),
}

#[derive(Debug, Default)]
pub(super) struct KeyChecks(Option<UdpSocket>);

impl KeyChecks {
    /// Opens the socket on which agents ask each other about WireGuard keys, unless it is already
    /// open.
    pub(super) fn open(&mut self) -> io::Result<()> {
        if self.0.is_none() {
            let socket = udp_socket(KEY_CHECK_PORT)?;
            socket.bind_device(Some(OVERLAY_INTERFACE.as_bytes()))?;
            self.0 = Some(UdpSocket::from_std(socket.into())?);
        }
        Ok(())
    }

    /// Sends a message to another agent. Errors are ignored, because all messages are repeated.
    pub(super) fn send(&self, to: IpAddr, message: Message) {
        let (kind, PublicKey(key)) = match message {
            Message::Question(key) => (b'?', key),
            Message::Answer(key) => (b'!', key),
            Message::BehindNat(key) => (b'N', key),
        };
        if let Some(socket) = &self.0 {
            let to = std::net::SocketAddr::new(to, KEY_CHECK_PORT);
            let _ = SockRef::from(socket).send_to(&[&[kind][..], &key].concat(), &to.into());
        }
    }

    /// Waits for a message from another agent, and returns it with the sender's IP. This method is
    /// cancel safe.
    pub(super) async fn receive(&self) -> (IpAddr, Message) {
        let Some(socket) = &self.0 else {
            return pending().await;
        };
        loop {
            let mut datagram = [0; DATAGRAM_LEN];
            let Ok((DATAGRAM_LEN, from)) = socket.recv_from(&mut datagram).await else {
                continue;
            };

            let message = match datagram {
                [b'?', key @ ..] => Message::Question(PublicKey(key)),
                [b'!', key @ ..] => Message::Answer(PublicKey(key)),
                [b'N', key @ ..] => Message::BehindNat(PublicKey(key)),
                _ => continue,
            };
            return (from.ip().to_canonical(), message);
        }
    }
}
