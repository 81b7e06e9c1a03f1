//! The WireGuard sessions of the simulated nodes. `gotatun` implements the protocol.
//!
//! The sessions have no timers. So they never expire, and only the real node starts handshakes.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use gotatun::noise::handshake::parse_handshake_anon;
use gotatun::noise::index_table::IndexTable;
use gotatun::noise::rate_limiter::RateLimiter;
use gotatun::noise::{Tunn, TunnResult};
use gotatun::packet::{Packet, WgData, WgHandshakeInit, WgKind};
use gotatun::x25519::PublicKey;

use super::lock;
use crate::shape::NodeId;

/// The two ends of a session.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Pair {
    pub(super) node: NodeId,
    pub(super) real_node: Ipv4Addr,
}

pub(super) struct Sessions {
    /// Each session has a lock of its own, so that a handshake does not delay the packets of other nodes.
    by_pair: Mutex<HashMap<Pair, Arc<Mutex<Tunn>>>>,
    indexes: IndexTable,
    /// `gotatun` requires a rate limiter, but it is never consulted.
    rate_limiter: Arc<RateLimiter>,
}

impl Sessions {
    pub(super) fn new() -> Self {
        Self {
            by_pair: Mutex::default(),
            indexes: IndexTable::from_os_rng(),
            rate_limiter: Arc::new(RateLimiter::new(&PublicKey::from([0; 32]), u64::MAX)),
        }
    }

    /// Returns the response of a simulated node to a handshake initiation. The node accepts any key, as if it had
    /// always read the real node's newest record.
    pub(super) fn accept(&self, pair: Pair, initiation: Packet<WgHandshakeInit>) -> Option<Packet> {
        let respond = |session: &mut Tunn, initiation| match session
            .handle_incoming_packet(WgKind::HandshakeInit(initiation))
        {
            TunnResult::WriteToNetwork(response) => Some(Packet::from(response)),
            _ => None,
        };

        if let Some(session) = self.session_of(pair)
            && let Some(response) = respond(&mut lock(&session), Packet::copy_from(&*initiation))
        {
            return Some(response);
        }

        // This is the first handshake, or the real node has a new key.
        let private_key = pair.node.private_key();
        let initiator =
            parse_handshake_anon(&private_key, &PublicKey::from(&private_key), &initiation).ok()?;
        let mut session = Tunn::new(
            private_key,
            initiator.peer_static_public.into(),
            None,
            None,
            self.indexes.clone(),
            Arc::clone(&self.rate_limiter),
        );

        let response = respond(&mut session, initiation)?;
        lock(&self.by_pair).insert(pair, Arc::new(Mutex::new(session)));
        Some(response)
    }

    /// Decrypts a packet for a simulated node. The result is empty for a keepalive.
    pub(super) fn decrypt(&self, pair: Pair, data: Packet<WgData>) -> Option<Packet> {
        let session = self.session_of(pair)?;
        match lock(&session).handle_incoming_packet(WgKind::Data(data)) {
            TunnResult::WriteToTunnel(packet) => Some(packet),
            _ => None,
        }
    }

    /// Encrypts an IP packet from a simulated node. Returns `None` if the node has no session.
    pub(super) fn encrypt(&self, pair: Pair, packet: &[u8]) -> Option<Packet> {
        let session = self.session_of(pair)?;
        let data = lock(&session).encapsulate_with_session(to_packet(packet));
        data.ok().map(Packet::from)
    }

    fn session_of(&self, pair: Pair) -> Option<Arc<Mutex<Tunn>>> {
        lock(&self.by_pair).get(&pair).cloned()
    }
}

pub(super) fn to_packet(bytes: &[u8]) -> Packet {
    Packet::from_bytes(BytesMut::from(bytes))
}
