//! Establishes the WireGuard session with one node, and queues the device changes for that.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{NodeKeys, PublicKey};

use super::device_copy::{DeviceCopy, PeerChange, SESSION_LIFETIME};
use crate::encryption::EncryptedNode;
use crate::{ForwardedRoutes, LinkHealth, NodeRef};

/// The initial handshake timeout on the side of a WireGuard session that has the lower public key.
/// It doubles with each attempt, up to [`MAX_DELAY`].
const LOWER_KEY_DELAY: Duration = Duration::from_millis(400);
/// The initial handshake timeout on the side of a WireGuard session that has the higher public key.
const HIGHER_KEY_DELAY: Duration = Duration::from_millis(700);
const MAX_DELAY: Duration = Duration::from_secs(6);
/// How many retries force a handshake by removing the WireGuard peer and adding it again. Later
/// retries wait for WireGuard to repeat the handshake by itself.
pub(super) const FAST_ATTEMPTS: u32 = 4;
/// The maximum number of WireGuard peers that one reconciliation removes and adds again to force a
/// handshake. Removing a peer takes milliseconds.
const MAX_RESTARTS: usize = 32;
/// The tolerance for comparing handshake times, which WireGuard devices report only approximately.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(300);
/// A session that ends less than this time before its lifetime is over has simply expired.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(10);

/// A session that exists or is needed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    /// The time of the last handshake, or the time since which the session has been needed if there
    /// has been no handshake yet.
    pub(super) last_handshake: Instant,
    pub(super) is_valid: bool,
    pub(super) purpose: Purpose,
    pub(super) attempt: Option<Attempt>,
    /// When the node is next told that it is behind NAT, and the pause before that.
    pub(super) next_nat_warning: Option<(Instant, Duration)>,
}

/// Says how far the agent looks after a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Traffic has started the session, and it ends with that traffic.
    Traffic,
    /// Traffic is waiting for a session. The agent retries handshakes until this time.
    WaitingTraffic(Instant),
    /// The session is maintained with or without traffic.
    Kept,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) number: u32,
    endpoint: SocketAddr,
    pub(super) deadline: Instant,
}

impl Session {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            last_handshake: now,
            is_valid: false,
            purpose: Purpose::Traffic,
            attempt: None,
            next_nat_warning: None,
        }
    }

    /// Whether WireGuard has switched away from the UDP endpoint that the current handshake attempt
    /// chose. It does so when the peer's packets arrive from another address.
    pub(super) fn has_roamed(&self, device_endpoint: Option<SocketAddr>) -> bool {
        self.attempt
            .is_some_and(|attempt| Some(attempt.endpoint) != device_endpoint)
    }

    /// Whether the last handshake is so recent that the other node may still send with its keys.
    pub(super) fn is_young(&self, now: Instant) -> bool {
        now + EXPIRY_TOLERANCE < self.last_handshake + SESSION_LIFETIME
    }
}

/// How the WireGuard device should try to reach one node.
#[derive(Clone, Copy)]
pub(super) struct PeerSetup {
    pub(super) endpoint: SocketAddr,
    /// Whether to remove the node's WireGuard peers and add them again. That ends a running
    /// handshake, and with keepalives it starts a new one.
    pub(super) must_restart: bool,
}

impl PeerSetup {
    pub(super) const fn at(endpoint: SocketAddr) -> Self {
        Self {
            endpoint,
            must_restart: false,
        }
    }
}

/// The inputs and the accumulated device changes of one reconciliation of the WireGuard peers.
pub(super) struct Reconciliation<'a> {
    pub(super) now: Instant,
    /// The public key that this node currently uses.
    pub(super) local_key: PublicKey,
    /// When this node's private key last changed.
    pub(super) key_changed_at: Option<Instant>,
    /// Whether this node's private key has changed since the previous reconciliation.
    pub(super) has_new_key: bool,
    pub(super) device: &'a mut DeviceCopy,
    pub(super) forwarded_routes: &'a ForwardedRoutes,
    /// The number of nodes whose WireGuard peers this reconciliation has removed and added again.
    pub(super) restarts: usize,
    pub(super) changes: Vec<PeerChange>,
}

impl Reconciliation<'_> {
    pub(super) fn push(&mut self, change: PeerChange) {
        self.device.apply(change);
        self.changes.push(change);
    }

    /// Returns how to move the session with a node to the forwarder or away from it, or `None` if
    /// the session already takes the right path.
    pub(super) fn change_path(
        &mut self,
        name: &NodeRef,
        node: &EncryptedNode,
        key: PublicKey,
    ) -> Option<PeerSetup> {
        let current = self.device.endpoint(key)?;
        let is_forwarded = current.ip().is_loopback();

        let endpoint = match node.forwarder_endpoint() {
            Some(endpoint) if endpoint != current => endpoint,
            None if is_forwarded => candidate(node, None, 0),
            _ => return None,
        };

        // A border node has named the wrong source, or the node has got another number.
        if is_forwarded && endpoint.ip().is_loopback() {
            return Some(PeerSetup::at(endpoint));
        }

        // A direct session carries the traffic until the forwarder can.
        let has_session = self.device.has_session(key);
        let is_forwarder_ready = self.forwarded_routes.cost(name).health == LinkHealth::Good;
        let must_wait = !is_forwarded && has_session && !is_forwarder_ready;
        if must_wait || self.restarts == MAX_RESTARTS {
            return Some(PeerSetup::at(current));
        }

        self.restarts += 1;
        Some(PeerSetup {
            endpoint,
            must_restart: true,
        })
    }

    /// Updates a WireGuard session from the last handshake that the device reports. A session is
    /// valid if its handshake is recent and happened after this node's last key change.
    pub(super) fn refresh_session(&self, session: &mut Session, key: PublicKey) {
        let age = self.device.handshake_age(key);
        let max_age = self.key_changed_at.map_or(Duration::MAX, |changed_at| {
            self.now - changed_at + CLOCK_TOLERANCE
        });
        session.is_valid =
            !self.has_new_key && age.is_some_and(|age| age < max_age.min(SESSION_LIFETIME));

        // The last handshake of an idle peer may be days old. It says nothing about how long a
        // session has been needed.
        if let Some(handshake) = age.and_then(|age| self.now.checked_sub(age))
            && (session.is_valid || handshake > session.last_handshake)
        {
            session.last_handshake = handshake;
        }
    }

    /// Starts, retries or ends the handshake attempts with a node, and returns how the device
    /// should try to reach the node. `learned_endpoint` is the endpoint that worked last.
    pub(super) fn advance_handshake(
        &mut self,
        session: &mut Session,
        node: &EncryptedNode,
        key: PublicKey,
        learned_endpoint: Option<SocketAddr>,
    ) -> PeerSetup {
        let device_endpoint = self.device.endpoint(key);
        let mut setup =
            PeerSetup::at(device_endpoint.unwrap_or_else(|| candidate(node, learned_endpoint, 0)));
        if session.is_valid {
            session.attempt = None;
            return setup;
        }

        // Start the handshake attempts over if the node's key is not on the WireGuard device.
        let running_attempt = self.device.get(key).and(session.attempt);
        let attempt_number = match running_attempt {
            None => 0,
            // The peer's handshake has arrived from another endpoint. Restart the timeout, so that
            // the handshake can finish.
            Some(attempt) if session.has_roamed(device_endpoint) => attempt.number,
            // The handshake has timed out, so try the node's next endpoint.
            Some(attempt) if attempt.deadline <= self.now && self.restarts < MAX_RESTARTS => {
                setup.endpoint = candidate(node, learned_endpoint, attempt.number + 1);
                // The first few retries force a handshake by removing and adding the peer. That is
                // slow, so `restarts` limits how often one reconciliation does it.
                if attempt.number < FAST_ATTEMPTS {
                    setup.must_restart = true;
                    self.restarts += 1;
                }
                attempt.number + 1
            }
            // The handshake has not timed out yet, or this reconciliation has reached its limit of
            // forced handshakes.
            Some(_) => return setup,
        };

        session.attempt = Some(self.start_attempt(key, attempt_number, setup.endpoint));
        setup
    }

    /// Starts a handshake attempt, whose timeout grows exponentially with the `number` of earlier
    /// attempts.
    pub(super) fn start_attempt(
        &self,
        key: PublicKey,
        number: u32,
        endpoint: SocketAddr,
    ) -> Attempt {
        // Simultaneous handshakes from both sides fail, so each side uses a different timeout.
        let first_delay = if self.local_key > key {
            HIGHER_KEY_DELAY
        } else {
            LOWER_KEY_DELAY
        };
        let delay = first_delay * (1 << number.min(FAST_ATTEMPTS));

        Attempt {
            number,
            endpoint,
            deadline: self.now + delay.min(MAX_DELAY),
        }
    }

    /// Queues the device changes for one node. Each of the node's keys is a separate WireGuard
    /// peer, but only the current key has the node IP as its allowed IP.
    pub(super) fn configure_peers(
        &mut self,
        node: &EncryptedNode,
        keys: NodeKeys,
        setup: PeerSetup,
        keepalive: bool,
    ) {
        let has_new_endpoint = self.device.endpoint(keys.current) != Some(setup.endpoint);

        for (key, address) in keys.all().zip([Some(node.underlay()), None]) {
            if setup.must_restart && self.device.get(key).is_some() {
                self.push(PeerChange::Remove(key));
            }
            let peer = self.device.get(key).copied();

            // During a key rotation, a node has one WireGuard peer for its current key and one for
            // its next key. Do not overwrite the endpoint of the second peer while it is active,
            // because the node may have just used its next key from another endpoint, and be about
            // to switch to that key.
            let is_current_key = address.is_some();
            let needs_endpoint =
                peer.is_none() || (has_new_endpoint && (is_current_key || !keepalive));
            let has_settings =
                peer.is_some_and(|peer| peer.address == address && peer.has_keepalive == keepalive);
            if needs_endpoint || !has_settings {
                self.push(PeerChange::Set {
                    key,
                    address,
                    endpoint: needs_endpoint.then_some(setup.endpoint),
                    keepalive,
                });
            }

            let was_idle = peer.is_none_or(|peer| !peer.has_keepalive);
            if keepalive && (was_idle || self.has_new_key) {
                self.push(PeerChange::Handshake(key));
            }
        }
    }
}

/// Returns the WireGuard endpoint for a handshake attempt. An endpoint that has worked before is
/// used for the first two attempts.
fn candidate(node: &EncryptedNode, learned: Option<SocketAddr>, attempt: u32) -> SocketAddr {
    let others = node
        .endpoints
        .iter()
        .copied()
        .filter(|endpoint| Some(*endpoint) != learned);
    let endpoints: Vec<_> = [learned; 2].into_iter().flatten().chain(others).collect();
    endpoints[attempt as usize % endpoints.len()]
}
