//! Reconciles the peers of the WireGuard device with the desired configuration. It makes as few
//! changes as possible, because every change can drop packets.
//!
//! - During a key rotation, a node's next key is configured as a peer without an allowed IP. The
//!   node's address moves to that peer after its first handshake.
//! - WireGuard retries a handshake only after 5 s, by which time connections have been closed.
//!   Removing a peer and adding it again forces an immediate handshake. Simultaneous handshakes
//!   from both sides fail, so the two sides use different timeouts.
//! - Handshake attempts cycle through the node's endpoints. After that, WireGuard sends to the
//!   endpoint from which it receives the node's packets.
//! - A node that is reached through the forwarder has one fixed endpoint. Moving a session to the
//!   forwarder or away from it needs a new handshake, or the packets that are still on the old path
//!   would make WireGuard roam back.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{ClusterName, EncryptedPaths, NodeKeys, PublicKey};
use serde::{Deserialize, Serialize};

use super::{EncryptedNode, EncryptionPlan};
use crate::{ForwardedRoutes, LinkHealth, NodeRef, Reachability};

/// The keepalive interval that keeps NAT mappings open. The value comes from the WireGuard
/// documentation.
pub const KEEPALIVE_SECONDS: u16 = 25;
/// A session ends after this time (WireGuard paper, section 6.1: Reject-After-Time).
const SESSION_LIFETIME: Duration = Duration::from_mins(3);
/// The initial handshake timeout on the side of a WireGuard session that has the lower public key.
/// It doubles with each attempt, up to [`MAX_DELAY`].
const LOWER_KEY_DELAY: Duration = Duration::from_millis(400);
/// The initial handshake timeout on the side of a WireGuard session that has the higher public key.
const HIGHER_KEY_DELAY: Duration = Duration::from_millis(700);
const MAX_DELAY: Duration = Duration::from_secs(6);
/// How many retries force a handshake by removing the WireGuard peer and adding it again. Later
/// retries wait for WireGuard to repeat the handshake by itself.
const FAST_ATTEMPTS: u32 = 4;
/// The maximum number of WireGuard peers that one reconciliation removes and adds again to force a
/// handshake. Removing a peer takes milliseconds.
const MAX_RESTARTS: usize = 32;
/// The tolerance for comparing handshake times, which WireGuard devices report only approximately.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(300);
/// The maximum number of nodes or problems that a report lists.
const MAX_REPORTED: usize = 3;

/// The state of a peer, as read from the WireGuard device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DevicePeer {
    pub key: PublicKey,
    /// The only address in the WireGuard peer's list of allowed IPs.
    pub address: Option<IpAddr>,
    pub endpoint: Option<SocketAddr>,
    pub handshake_age: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PeerChange {
    /// Adds or updates a WireGuard peer. `address` becomes its allowed IP, and is removed from any
    /// other peer. If `endpoint` is `None`, the peer keeps its current endpoint.
    Set {
        key: PublicKey,
        address: Option<IpAddr>,
        endpoint: Option<SocketAddr>,
    },
    /// Starts a handshake, unless the peer already has a session or a handshake is in progress.
    Handshake(PublicKey),
    Remove(PublicKey),
}

/// The state of the WireGuard peers that cannot be read back from the device.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    nodes: BTreeMap<NodeRef, Session>,
    /// The node that owns each public key that is configured on the WireGuard device.
    owners: BTreeMap<PublicKey, NodeRef>,
    /// The UDP endpoint of the last WireGuard session with each node, keyed by node IP. For a node
    /// behind NAT, it is the only endpoint that works.
    learned: BTreeMap<IpAddr, SocketAddr>,
    key_change: Option<KeyChange>,
    problems: BTreeSet<String>,
}

/// Tracks the latest change of this node's WireGuard private key, after which every peer needs a
/// new handshake.
#[derive(Clone, Copy, Debug)]
struct KeyChange {
    changed_at: Instant,
    /// Whether handshakes with all peers have been started since this node's private key changed.
    has_started_handshakes: bool,
}

#[derive(Clone, Copy, Debug)]
struct Session {
    /// The time of the last handshake, or the time when the node was added to the desired WireGuard
    /// configuration if there has been no handshake yet.
    last_handshake: Instant,
    is_valid: bool,
    attempt: Option<Attempt>,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    number: u32,
    endpoint: SocketAddr,
    deadline: Instant,
}

impl Attempt {
    /// Starts a WireGuard handshake attempt, whose timeout grows exponentially with the `number` of
    /// earlier attempts.
    fn start(now: Instant, first_delay: Duration, number: u32, endpoint: SocketAddr) -> Self {
        let delay = first_delay * (1 << number.min(FAST_ATTEMPTS));
        Self {
            number,
            endpoint,
            deadline: now + delay.min(MAX_DELAY),
        }
    }
}

impl Session {
    /// Whether WireGuard has switched away from the UDP endpoint that the current handshake attempt
    /// chose. It does so when the peer's packets arrive from another address.
    fn has_roamed(&self, device_endpoint: Option<SocketAddr>) -> bool {
        self.attempt
            .is_some_and(|attempt| Some(attempt.endpoint) != device_endpoint)
    }
}

/// How the WireGuard device should try to reach one node.
#[derive(Clone, Copy)]
struct PeerSetup {
    endpoint: SocketAddr,
    /// Whether to force a handshake by removing the node's WireGuard peers and adding them again.
    must_restart: bool,
}

/// The inputs and the accumulated device changes of one reconciliation of the WireGuard peers.
struct Reconciliation<'a> {
    now: Instant,
    /// The public key that this node currently uses.
    local_key: PublicKey,
    /// When this node's private key last changed.
    key_changed_at: Option<Instant>,
    /// Whether this node's private key has changed since the previous reconciliation.
    has_new_key: bool,
    device_peers: &'a DevicePeers<'a>,
    forwarded_routes: &'a ForwardedRoutes,
    /// The number of nodes with which this reconciliation has forced a handshake, by removing their
    /// WireGuard peers and adding them again.
    restarts: usize,
    changes: Vec<PeerChange>,
}

impl Reconciliation<'_> {
    /// Returns the endpoint that the WireGuard device currently uses for a public key.
    fn device_endpoint(&self, key: PublicKey) -> Option<SocketAddr> {
        self.device_peers.get(&key)?.endpoint
    }

    /// Returns how to move the session with a node to the forwarder or away from it, or `None` if
    /// the session already takes the right path.
    fn change_path(
        &mut self,
        name: &NodeRef,
        node: &EncryptedNode,
        key: PublicKey,
    ) -> Option<PeerSetup> {
        let current = self.device_endpoint(key)?;
        let is_forwarded = current.ip().is_loopback();

        let endpoint = match node.forwarder_endpoint() {
            Some(endpoint) if endpoint != current => endpoint,
            None if is_forwarded => candidate(node, None, 0),
            _ => return None,
        };
        let keep_session = |endpoint| PeerSetup {
            endpoint,
            must_restart: false,
        };

        // A border node has named the wrong source, or the node has got another number.
        if is_forwarded && endpoint.ip().is_loopback() {
            return Some(keep_session(endpoint));
        }

        // A direct session carries the traffic until the forwarder can.
        let handshake_age = self.device_peers[&key].handshake_age;
        let has_session = handshake_age.is_some_and(|age| age < SESSION_LIFETIME);
        let is_forwarder_ready = self.forwarded_routes.cost(name).health == LinkHealth::Good;
        let must_wait = !is_forwarded && has_session && !is_forwarder_ready;
        if must_wait || self.restarts == MAX_RESTARTS {
            return Some(keep_session(current));
        }

        self.restarts += 1;
        Some(PeerSetup {
            endpoint,
            must_restart: true,
        })
    }

    /// Updates a WireGuard session from the last handshake that the device reports. A session is
    /// valid if its handshake is recent and happened after this node's last key change.
    fn refresh_session(&self, session: &mut Session, key: PublicKey) {
        let age = self
            .device_peers
            .get(&key)
            .and_then(|peer| peer.handshake_age);
        let max_age = self.key_changed_at.map_or(Duration::MAX, |changed_at| {
            self.now - changed_at + CLOCK_TOLERANCE
        });

        session.is_valid =
            !self.has_new_key && age.is_some_and(|age| age < max_age.min(SESSION_LIFETIME));
        session.last_handshake = age
            .and_then(|age| self.now.checked_sub(age))
            .unwrap_or(session.last_handshake);
    }

    /// Starts, retries or ends the handshake attempts with a node, and returns how the device
    /// should try to reach the node. `learned_endpoint` is the endpoint that worked last.
    fn advance_handshake(
        &mut self,
        session: &mut Session,
        node: &EncryptedNode,
        key: PublicKey,
        learned_endpoint: Option<SocketAddr>,
    ) -> PeerSetup {
        let device_endpoint = self.device_endpoint(key);
        let mut setup = PeerSetup {
            endpoint: device_endpoint.unwrap_or(candidate(node, learned_endpoint, 0)),
            must_restart: false,
        };
        if session.is_valid {
            session.attempt = None;
            return setup;
        }

        // Start the handshake attempts over if the node's key is not on the WireGuard device.
        let running_attempt = if self.device_peers.contains_key(&key) {
            session.attempt
        } else {
            None
        };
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

    fn start_attempt(&self, key: PublicKey, number: u32, endpoint: SocketAddr) -> Attempt {
        // Simultaneous handshakes from both sides fail, so each side uses a different timeout.
        let first_delay = if self.local_key > key {
            HIGHER_KEY_DELAY
        } else {
            LOWER_KEY_DELAY
        };
        Attempt::start(self.now, first_delay, number, endpoint)
    }

    /// Queues the device changes for one node. Each of the node's keys is a separate WireGuard
    /// peer, but only the current key has the node IP as its allowed IP.
    fn configure_peers(&mut self, node: &EncryptedNode, keys: NodeKeys, setup: PeerSetup) {
        let has_new_endpoint = self.device_endpoint(keys.current) != Some(setup.endpoint);

        for (key, address) in keys.all().zip([Some(node.underlay), None]) {
            let mut peer = self.device_peers.get(&key);
            if setup.must_restart && peer.is_some() {
                self.changes.push(PeerChange::Remove(key));
                peer = None;
            }

            // During a key rotation, a node has one WireGuard peer for its current key and one for
            // its next key. Do not overwrite the endpoint of the second peer, because the node may
            // have just used its next key from another endpoint, and be about to switch to that
            // key.
            let is_current_key = address.is_some();
            let needs_endpoint = peer.is_none() || (is_current_key && has_new_endpoint);
            if needs_endpoint || peer.is_some_and(|peer| peer.address != address) {
                self.changes.push(PeerChange::Set {
                    key,
                    address,
                    endpoint: needs_endpoint.then_some(setup.endpoint),
                });
            }
            if peer.is_none() || self.has_new_key {
                self.changes.push(PeerChange::Handshake(key));
            }
        }
    }
}

/// Decides which node owns a WireGuard public key that several nodes have published.
struct KeyClaims<'a> {
    this_node: &'a NodeRef,
    plan: &'a EncryptionPlan,
    /// The nodes that have published each public key.
    claimants: BTreeMap<PublicKey, BTreeSet<&'a NodeRef>>,
    /// The node that owned each public key after the previous reconciliation.
    previous_owners: &'a BTreeMap<PublicKey, NodeRef>,
    /// The public keys that are configured on the WireGuard device, keyed by allowed IP.
    device_keys: BTreeMap<IpAddr, PublicKey>,
}

impl<'a> KeyClaims<'a> {
    fn new(
        this_node: &'a NodeRef,
        own_keys: NodeKeys,
        plan: &'a EncryptionPlan,
        previous_owners: &'a BTreeMap<PublicKey, NodeRef>,
        device_peers: &DevicePeers<'_>,
    ) -> Self {
        let mut claimants: BTreeMap<PublicKey, BTreeSet<&NodeRef>> = own_keys
            .all()
            .map(|key| (key, [this_node].into()))
            .collect();
        for (name, node) in &plan.nodes {
            for key in node.keys.into_iter().flat_map(NodeKeys::all) {
                claimants.entry(key).or_default().insert(name);
            }
        }

        let device_keys = device_peers
            .values()
            .filter_map(|peer| Some((peer.address?, peer.key)))
            .collect();
        Self {
            this_node,
            plan,
            claimants,
            previous_owners,
            device_keys,
        }
    }

    /// Whether the WireGuard device already uses `key` for the node `name`.
    fn holds(&self, name: &NodeRef, key: PublicKey) -> bool {
        match self.previous_owners.get(&key) {
            Some(owner) => owner == name,
            None => self
                .plan
                .nodes
                .get(name)
                .is_some_and(|node| self.device_keys.get(&node.underlay) == Some(&key)),
        }
    }

    /// Returns the node that may use a public key. Another cluster must not be able to disconnect a
    /// node by copying its key, so a contested key goes to its current holder, or else to the only
    /// claimant in the local cluster.
    fn owner(&self, key: PublicKey) -> Option<&'a NodeRef> {
        let claimants = self.claimants.get(&key)?;
        let (local_claimants, remote_claimants): (Vec<&NodeRef>, Vec<&NodeRef>) = claimants
            .iter()
            .copied()
            .partition(|name| name.cluster == self.this_node.cluster);
        let holder = claimants
            .get(self.this_node)
            .or_else(|| claimants.iter().find(|name| self.holds(name, key)));

        match (holder, &local_claimants[..], &remote_claimants[..]) {
            (Some(owner), ..) | (_, [owner], _) | (_, [], [owner]) => Some(*owner),
            _ => None,
        }
    }

    /// Returns another node whose claim prevents the node `name` from using its published `key`.
    fn rival(&self, name: &NodeRef, key: PublicKey) -> Option<&'a NodeRef> {
        self.owner(key)
            .or_else(|| {
                self.claimants[&key]
                    .iter()
                    .copied()
                    .find(|other| *other != name)
            })
            .filter(|other| *other != name)
    }

    /// Looks up a node's public key in the local WireGuard device. This is needed after a store
    /// rebuild, until the node has published its key again.
    ///
    /// Returns `None` if another node has published the same key, because WireGuard identifies each
    /// peer by its key.
    fn unpublished_key(&self, name: &NodeRef, node: &EncryptedNode) -> Option<PublicKey> {
        let key = *self.device_keys.get(&node.underlay)?;
        (self.holds(name, key) && !self.claimants.contains_key(&key)).then_some(key)
    }
}

type DevicePeers<'a> = BTreeMap<PublicKey, &'a DevicePeer>;

/// When the next WireGuard handshake retry is due, across all nodes that have no session.
#[derive(Clone, Copy, Debug)]
pub struct NextAttempt {
    pub due_at: Instant,
    /// Whether a WireGuard handshake is still in its first few attempts, and so may complete at any
    /// moment.
    pub expects_handshake: bool,
}

impl Peers {
    /// Creates the peer state from the WireGuard [endpoints](Peers::learned) that the previous
    /// agent process learned.
    pub fn new(learned: BTreeMap<IpAddr, SocketAddr>) -> Self {
        Self {
            learned,
            ..Self::default()
        }
    }

    pub const fn learned(&self) -> &BTreeMap<IpAddr, SocketAddr> {
        &self.learned
    }

    /// Records that the device is new or has a new private key, which ends all sessions.
    pub fn restart(&mut self, now: Instant) {
        self.key_change = Some(KeyChange {
            changed_at: now,
            has_started_handshakes: false,
        });
        self.nodes
            .values_mut()
            .for_each(|session| session.attempt = None);
    }

    /// Reconciles the WireGuard device: returns the changes that turn its `actual` peers into the
    /// peers in `plan`, and that retry overdue handshakes. `own_keys` are this node's public keys.
    pub fn step(
        &mut self,
        now: Instant,
        this_node: &NodeRef,
        own_keys: NodeKeys,
        plan: &EncryptionPlan,
        actual: &[DevicePeer],
        forwarded_routes: &ForwardedRoutes,
    ) -> Vec<PeerChange> {
        let actual: DevicePeers<'_> = actual.iter().map(|peer| (peer.key, peer)).collect();
        let keys = self.accepted_keys(this_node, own_keys, plan, &actual);
        self.nodes.retain(|name, _| plan.nodes.contains_key(name));

        // After this node's private key has changed, start a handshake with every peer, but only
        // in the first reconciliation.
        let has_new_key = self
            .key_change
            .is_some_and(|change| !change.has_started_handshakes);
        if let Some(change) = &mut self.key_change {
            change.has_started_handshakes = true;
        }

        let mut reconciliation = Reconciliation {
            now,
            local_key: own_keys.current,
            key_changed_at: self.key_change.map(|change| change.changed_at),
            has_new_key,
            device_peers: &actual,
            forwarded_routes,
            restarts: 0,
            changes: Vec::new(),
        };
        for (name, node) in &plan.nodes {
            self.reconcile_node(&mut reconciliation, name, node, keys.get(name).copied());
        }

        // Remember which node owns each key, and forget the endpoints of nodes that are gone.
        self.owners = keys
            .iter()
            .flat_map(|(name, keys)| keys.all().map(|key| (key, (*name).clone())))
            .collect();
        let addresses: BTreeSet<IpAddr> = plan.nodes.values().map(|node| node.underlay).collect();
        self.learned
            .retain(|address, _| addresses.contains(address));

        // Remove WireGuard peers last, so that a node IP that moves to a new key stays reachable.
        let unwanted = actual.keys().filter(|key| !self.owners.contains_key(key));
        reconciliation
            .changes
            .into_iter()
            .chain(unwanted.copied().map(PeerChange::Remove))
            .collect()
    }

    /// Updates the WireGuard session with one node, and queues the device changes that the node
    /// needs. `keys` is `None` if the node has no usable key.
    fn reconcile_node(
        &mut self,
        reconciliation: &mut Reconciliation<'_>,
        name: &NodeRef,
        node: &EncryptedNode,
        keys: Option<NodeKeys>,
    ) {
        let session = self.nodes.entry(name.clone()).or_insert(Session {
            last_handshake: reconciliation.now,
            is_valid: false,
            attempt: None,
        });
        let Some(keys) = keys else {
            session.is_valid = false;
            session.attempt = None;
            return;
        };
        reconciliation.refresh_session(session, keys.current);

        if let Some(setup) = reconciliation.change_path(name, node, keys.current) {
            self.learned.remove(&node.underlay);
            session.is_valid = false;
            session.attempt = setup
                .must_restart
                .then(|| reconciliation.start_attempt(keys.current, 0, setup.endpoint));
            reconciliation.configure_peers(node, keys, setup);
            return;
        }

        // Remember the endpoint from which the node was heard, so that later handshakes try it
        // first.
        let device_endpoint = reconciliation.device_endpoint(keys.current);
        if node.forwarder_endpoint().is_some() {
            self.learned.remove(&node.underlay);
        } else if (session.is_valid || session.has_roamed(device_endpoint))
            && let Some(endpoint) = device_endpoint
        {
            self.learned.insert(node.underlay, endpoint);
        }

        let learned_endpoint = self.learned.get(&node.underlay).copied();
        let setup = reconciliation.advance_handshake(session, node, keys.current, learned_endpoint);
        reconciliation.configure_peers(node, keys, setup);
    }

    /// Returns the WireGuard keys that each node may use, and records a problem for each key that
    /// is refused because another node claims it. In the result, `current` is the key in use, even
    /// if the node record still lists that key as `next`.
    fn accepted_keys<'a>(
        &mut self,
        this_node: &NodeRef,
        own_keys: NodeKeys,
        plan: &'a EncryptionPlan,
        actual: &DevicePeers<'_>,
    ) -> BTreeMap<&'a NodeRef, NodeKeys> {
        let claims = KeyClaims::new(this_node, own_keys, plan, &self.owners, actual);

        let mut accepted = BTreeMap::new();
        let mut problems = BTreeSet::new();
        for (name, node) in &plan.nodes {
            let Some(keys) = node.keys else {
                // Node records briefly lack their WireGuard keys after the store is rebuilt, so
                // keep using the key that the device already has for this node.
                if let Some(key) = claims.unpublished_key(name, node) {
                    accepted.insert(
                        name,
                        NodeKeys {
                            current: key,
                            next: None,
                        },
                    );
                }
                continue;
            };

            let mut accept_key = |key: PublicKey| {
                let Some(other) = claims.rival(name, key) else {
                    return Some(key);
                };
                problems.insert(format!(
                    "the key of node {name} is refused, because node {other} also claims it: replace it with clusterctl rotate-keys"
                ));
                None
            };
            let current = accept_key(keys.current);
            let next = keys
                .next
                .filter(|next| *next != keys.current)
                .and_then(accept_key);

            // During a key rotation, switch to the node's next key once the node has started to use
            // it, or if another node claims its current key.
            let is_used = |key: &PublicKey| {
                actual
                    .get(key)
                    .is_some_and(|peer| peer.address.is_some() || peer.handshake_age.is_some())
            };
            if let Some(next) = next
                && (current.is_none() || is_used(&next))
            {
                accepted.insert(
                    name,
                    NodeKeys {
                        current: next,
                        next: None,
                    },
                );
            } else if let Some(current) = current {
                accepted.insert(name, NodeKeys { current, next });
            }
        }

        self.problems = problems;
        accepted
    }

    /// Whether the WireGuard device accepts the given key of a node, as of the last reconciliation.
    pub fn knows(&self, node: &NodeRef, key: PublicKey) -> bool {
        self.owners.get(&key) == Some(node)
    }

    /// Returns when the next handshake retry is due, or `None` if all nodes have a WireGuard
    /// session.
    pub fn next_attempt(&self) -> Option<NextAttempt> {
        let attempts = || self.nodes.values().filter_map(|session| session.attempt);
        let deadline = attempts().map(|attempt| attempt.deadline).min()?;
        Some(NextAttempt {
            due_at: deadline,
            expects_handshake: attempts().any(|attempt| attempt.number < FAST_ATTEMPTS),
        })
    }

    /// Returns messages about the first few WireGuard keys that were refused because several nodes
    /// claim them.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.problems.iter().take(MAX_REPORTED).cloned()
    }

    /// Returns the state of the WireGuard sessions with each cluster, as of the last
    /// reconciliation.
    pub fn paths(
        &self,
        now: Instant,
        plan: &EncryptionPlan,
        reachability: &Reachability,
    ) -> BTreeMap<ClusterName, EncryptedPaths> {
        let empty = |mode: &_| EncryptedPaths {
            mode: *mode,
            ..EncryptedPaths::default()
        };
        let mut paths_by_cluster: BTreeMap<_, _> = plan
            .clusters
            .iter()
            .map(|(name, mode)| (name.clone(), empty(mode)))
            .collect();

        // The report names only the first few nodes that lack a WireGuard session. Prefer nodes
        // that health probes can reach over nodes that are down anyway.
        let mut nodes: Vec<_> = plan.nodes.iter().collect();
        nodes.sort_by_key(|(name, _)| !reachability.is_reachable(name));
        for (name, node) in nodes {
            let Some(paths) = paths_by_cluster.get_mut(&name.cluster) else {
                continue;
            };

            let session = self.nodes.get(name);
            let age = session.map_or(0, |session| (now - session.last_handshake).as_secs());
            paths.oldest_handshake_seconds = paths
                .oldest_handshake_seconds
                .max(age.try_into().unwrap_or(u32::MAX));
            paths.nodes += 1;
            if session.is_some_and(|session| session.is_valid) {
                paths.sessions += 1;
                continue;
            }

            if reachability.is_reachable(name) {
                paths.unready += 1;
            }
            if paths.missing.len() < MAX_REPORTED {
                let endpoints: Vec<_> = node.endpoints.iter().map(ToString::to_string).collect();
                paths.missing.push(match node.keys {
                    Some(_) if node.forwarder_endpoint().is_some() => {
                        format!("{} through the forwarder", name.node)
                    }
                    Some(_) => format!("{} at {}", name.node, endpoints.join(" or ")),
                    None => format!("{}, whose agent has published no key", name.node),
                });
            }
        }
        paths_by_cluster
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
