//! Keeps idle peers out of `gotatun`, and brings each back with its first packet.
//!
//! `gotatun` needs kilobytes for each peer, and checks the timers of all peers four times a second.
//! The table here has all peers, in about 200 bytes each. A peer is *awake* while `gotatun` has it
//! too.
//!
//! ```text
//! TUN ─► packet for a sleeping peer ──────┐
//!                                         ├─► Gate ─ wake ─► device, then the packet continues
//! UDP ─► handshake from a sleeping peer ──┘
//! ```
//!
//! A packet waits at the gate until its peer is awake. `gotatun` then queues it during the
//! handshake, so it is not lost. None of this needs the agent.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use gotatun::noise::handshake::parse_handshake_anon;
use gotatun::noise::rate_limiter::RateLimiter;
use gotatun::packet::{Packet, WgKind};
use gotatun::x25519;
use indexmap::IndexMap;
use landbridge_agent_mesh::{DevicePeer, PeerSettings};
use landbridge_kvstore_schema::PublicKey;
use tokio::sync::{mpsc, oneshot};

use crate::PrivateKey;

/// How long a peer without keepalives stays awake after the last packet to it.
const IDLE_TIME: Duration = Duration::from_mins(5);
/// The first byte and the length of a handshake initiation (WireGuard paper, section 5.4.2).
const INITIATION_TYPE: u8 = 1;
const INITIATION_LEN: usize = 148;
/// How many handshakes from one IP are examined per second. That takes about 5 % of a core, and
/// is enough for a large cluster behind one NAT address. A cookie does not lift the limit, because
/// only `gotatun` can verify its cookies.
const HANDSHAKES_PER_SOURCE: u64 = 1000;

/// The configuration of all peers.
#[derive(Default)]
pub(crate) struct PeerTable {
    peers: IndexMap<PublicKey, PeerSettings>,
    /// The position in `peers` of the peer that has each address.
    positions_by_address: HashMap<IpAddr, usize>,
    /// The peers that are awake, each with the time when a packet last needed it.
    awake: HashMap<PublicKey, Instant>,
}

impl PeerTable {
    /// Returns a peer without its handshake age, which only `gotatun` knows.
    pub(crate) fn get(&self, key: PublicKey) -> Option<DevicePeer> {
        Some(self.peers.get(&key)?.with_key(key))
    }

    pub(crate) fn is_awake(&self, key: PublicKey) -> bool {
        self.awake.contains_key(&key)
    }

    pub(crate) fn sleeping_peers(&self) -> impl Iterator<Item = DevicePeer> {
        self.peers
            .iter()
            .filter(|(key, _)| !self.is_awake(**key))
            .map(|(key, settings)| settings.with_key(*key))
    }

    /// Adds or updates a peer, as [`PeerChange::Set`](landbridge_agent_mesh::PeerChange::Set)
    /// describes. Returns the other peer that has lost `address`, if there is one.
    pub(crate) fn set(
        &mut self,
        key: PublicKey,
        address: Option<IpAddr>,
        endpoint: Option<SocketAddr>,
        has_keepalive: bool,
    ) -> Option<PublicKey> {
        let entry = self.peers.entry(key);
        let position = entry.index();
        let peer = entry.or_default();
        if let Some(old_address) = peer.address {
            self.positions_by_address.remove(&old_address);
        }

        peer.address = address;
        peer.endpoint = endpoint.or(peer.endpoint);
        peer.has_keepalive = has_keepalive;

        let loser_position = self.positions_by_address.insert(address?, position)?;
        let (loser_key, loser) = self.peers.get_index_mut(loser_position)?;
        loser.address = None;
        Some(*loser_key)
    }

    /// Removes a peer. Returns whether it was awake.
    pub(crate) fn remove(&mut self, key: PublicKey) -> bool {
        if let Some((position, _, peer)) = self.peers.swap_remove_full(&key) {
            if let Some(address) = peer.address {
                self.positions_by_address.remove(&address);
            }

            // The last peer has taken the position of the removed peer.
            if let Some((_, moved_peer)) = self.peers.get_index(position)
                && let Some(address) = moved_peer.address
            {
                self.positions_by_address.insert(address, position);
            }
        }
        self.awake.remove(&key).is_some()
    }

    /// Records that `gotatun` has the peer now.
    pub(crate) fn mark_awake(&mut self, key: PublicKey, now: Instant) {
        self.awake.insert(key, now);
    }

    /// Whether an awake peer may go to sleep. `peer` is its current state.
    pub(crate) fn is_idle(&self, peer: &DevicePeer, now: Instant) -> bool {
        let last_needed = self.awake.get(&peer.key);
        let is_unused = last_needed.is_some_and(|time| now >= *time + IDLE_TIME);
        is_unused && !peer.has_keepalive && !peer.has_session()
    }

    /// Records that `gotatun` no longer has a peer. The peer keeps the endpoint to which it has
    /// roamed.
    pub(crate) fn mark_asleep(&mut self, key: PublicKey, endpoint: Option<SocketAddr>) {
        self.awake.remove(&key);
        if let Some(peer) = self.peers.get_mut(&key) {
            peer.endpoint = endpoint;
        }
    }

    /// Counts a packet to `address`. Returns the key of its peer if that has to wake up.
    fn note_outgoing(&mut self, address: IpAddr, now: Instant) -> Option<PublicKey> {
        let position = *self.positions_by_address.get(&address)?;
        let (key, peer) = self.peers.get_index_mut(position)?;
        peer.sent += 1;

        let Some(last_needed) = self.awake.get_mut(key) else {
            return Some(*key);
        };
        *last_needed = now;
        None
    }

    fn has_sleeping_peers(&self) -> bool {
        self.awake.len() < self.peers.len()
    }
}

/// A request to the device to wake peers. The device drops `done` when they are awake.
pub(crate) struct WakeRequest {
    pub(crate) keys: HashSet<PublicKey>,
    pub(crate) done: oneshot::Sender<()>,
}

/// The point at which packets wait for their peers. The device and its transports share it.
pub(crate) struct Gate {
    table: Mutex<PeerTable>,
    identity: Mutex<Identity>,
    wake_requests: mpsc::Sender<WakeRequest>,
}

/// What is needed to find out who has sent a handshake to this node.
struct Identity {
    private_key: x25519::StaticSecret,
    public_key: x25519::PublicKey,
    rate_limiter: RateLimiter,
}

impl Identity {
    fn new(key: &PrivateKey) -> Self {
        let private_key = x25519::StaticSecret::from(key.expose());
        let public_key = x25519::PublicKey::from(&private_key);

        Self {
            rate_limiter: RateLimiter::new(&public_key, HANDSHAKES_PER_SOURCE),
            private_key,
            public_key,
        }
    }

    /// Returns the key that a handshake initiation names as its sender. `gotatun` authenticates the
    /// sender later. Returns `None` without expensive work if the sender does not know this node's
    /// public key, or sends too many handshakes.
    fn sender_of(&self, datagram: &[u8], source: SocketAddr) -> Option<PublicKey> {
        self.rate_limiter.try_reset_count();

        let packet = Packet::from_bytes(BytesMut::from(datagram));
        let Ok(WgKind::HandshakeInit(initiation)) = self.rate_limiter.verify_packet(source, packet)
        else {
            return None;
        };
        let handshake = parse_handshake_anon(&self.private_key, &self.public_key, &initiation);
        Some(PublicKey(handshake.ok()?.peer_static_public))
    }
}

impl Gate {
    pub(crate) fn new(key: &PrivateKey) -> (Arc<Self>, mpsc::Receiver<WakeRequest>) {
        // Each of the two transports waits for its request before it sends another.
        let (wake_requests, receiver) = mpsc::channel(2);
        let gate = Self {
            table: Mutex::default(),
            identity: Mutex::new(Identity::new(key)),
            wake_requests,
        };
        (Arc::new(gate), receiver)
    }

    pub(crate) fn table(&self) -> MutexGuard<'_, PeerTable> {
        lock(&self.table)
    }

    pub(crate) fn set_key(&self, key: &PrivateKey) {
        *lock(&self.identity) = Identity::new(key);
    }

    /// Wakes the peers of the given packet destinations.
    pub(crate) async fn admit_outgoing(&self, destinations: &[IpAddr]) {
        let now = Instant::now();

        // Most packets of a batch have the same destination, and one lookup is enough for them.
        let keys = {
            let mut table = self.table();
            let runs = destinations.chunk_by(|left, right| left == right);
            runs.filter_map(|run| table.note_outgoing(run[0], now))
                .collect()
        };
        self.wake(keys).await;
    }

    /// Wakes the peers that start a handshake with one of the given datagrams.
    pub(crate) async fn admit_incoming(&self, datagrams: &[(Packet, SocketAddr)]) {
        let mut keys = HashSet::new();

        for (datagram, source) in datagrams {
            let is_initiation = datagram.len() == INITIATION_LEN && datagram[0] == INITIATION_TYPE;
            if !is_initiation || !self.table().has_sleeping_peers() {
                continue;
            }

            let sender = lock(&self.identity).sender_of(datagram, *source);
            let table = self.table();
            keys.extend(sender.filter(|key| table.get(*key).is_some() && !table.is_awake(*key)));
        }
        self.wake(keys).await;
    }

    async fn wake(&self, keys: HashSet<PublicKey>) {
        if keys.is_empty() {
            return;
        }

        // Both steps fail only if the device has stopped, which drops the packets anyway.
        let (done, is_done) = oneshot::channel();
        let _ = self.wake_requests.send(WakeRequest { keys, done }).await;
        let _ = is_done.await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Each step gives a peer an address, or removes the peer.
        #[test]
        fn a_packet_wakes_the_peer_that_has_its_destination(
            steps in vec((0..5_u8, prop::option::of(0..5_u8)), 1..20),
        ) {
            let address_of = |number| IpAddr::from([10, 0, 0, number]);
            let mut table = PeerTable::default();
            let mut owners = BTreeMap::new();

            for (key_number, address_number) in steps {
                let key = PublicKey([key_number; 32]);
                owners.retain(|_, owner| *owner != key);
                if let Some(address) = address_number.map(address_of) {
                    let loser = table.set(key, Some(address), None, false);
                    prop_assert_eq!(loser, owners.insert(address, key));
                } else {
                    table.remove(key);
                }

                for address in (0..5).map(address_of) {
                    let woken_key = table.note_outgoing(address, Instant::now());
                    prop_assert_eq!(woken_key.as_ref(), owners.get(&address));
                }
            }
        }
    }
}
