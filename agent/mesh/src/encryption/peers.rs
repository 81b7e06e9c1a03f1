//! Reconciles the peers of the WireGuard device with the plan. It makes as few changes as possible,
//! because every change can drop packets.
//!
//! - The next key of a node is a peer without an address. It gets the address with its first handshake.
//! - WireGuard repeats a handshake after 5 s, when connections are closed already. A peer that is added again starts one at once.
//!   Two handshakes that cross each other both fail, so both sides wait for different times.
//! - Each attempt goes to another endpoint of the node. WireGuard then follows the source of its packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{ClusterName, EncryptedPaths, NodeKeys, PublicKey};
use serde::{Deserialize, Serialize};

use super::{EncryptedNode, EncryptionPlan};
use crate::{NodeRef, Reachability};

/// The keepalive interval that keeps NAT mappings open. The value comes from the WireGuard
/// documentation.
pub const KEEPALIVE_SECONDS: u16 = 25;
/// A session ends after this time (WireGuard paper, section 6.1: Reject-After-Time).
const SESSION_LIFETIME: Duration = Duration::from_mins(3);
/// The initial handshake timeout of the node with the lower key. It doubles up to [`MAX_DELAY`].
const LOWER_KEY_DELAY: Duration = Duration::from_millis(400);
/// The initial handshake timeout of the node with the higher key.
const HIGHER_KEY_DELAY: Duration = Duration::from_millis(700);
const MAX_DELAY: Duration = Duration::from_secs(6);
/// The number of attempts that force a handshake by adding the peer again. Later attempts leave
/// the handshake to WireGuard.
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
    /// The only allowed IP of the peer.
    pub address: Option<IpAddr>,
    pub endpoint: Option<SocketAddr>,
    pub handshake_age: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PeerChange {
    /// Adds or updates a peer. The address is taken away from any other peer that has it. If
    /// `endpoint` is `None`, the peer keeps its current endpoint.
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
    /// The node that owns each key on the device.
    owners: BTreeMap<PublicKey, NodeRef>,
    /// The endpoint of the last session, by underlay address. For a node behind NAT, it is the only
    /// endpoint that works.
    learned: BTreeMap<IpAddr, SocketAddr>,
    key_change: Option<KeyChange>,
    problems: BTreeSet<String>,
}

/// The last change of this node's private key.
#[derive(Clone, Copy, Debug)]
struct KeyChange {
    changed_at: Instant,
    /// Whether handshakes with all peers have been started since the change.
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

type DevicePeers<'a> = BTreeMap<PublicKey, &'a DevicePeer>;

/// The next handshake attempt with any node that has no WireGuard session.
#[derive(Clone, Copy, Debug)]
pub struct NextAttempt {
    pub due_at: Instant,
    /// Whether an earlier attempt is expected to complete its handshake at any moment.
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

    /// Returns the changes that the device needs now. `own_keys` are the keys of the node `this_node`.
    pub fn step(
        &mut self,
        now: Instant,
        this_node: &NodeRef,
        own_keys: NodeKeys,
        plan: &EncryptionPlan,
        actual: &[DevicePeer],
    ) -> Vec<PeerChange> {
        let actual: DevicePeers<'_> = actual.iter().map(|peer| (peer.key, peer)).collect();
        let keys = self.accepted_keys(this_node, own_keys, plan, &actual);
        self.nodes.retain(|name, _| plan.nodes.contains_key(name));

        let mut changes = Vec::new();
        let mut restarts = 0;
        let has_new_key = self
            .key_change
            .as_mut()
            .is_some_and(|change| !std::mem::replace(&mut change.has_started_handshakes, true));

        for (name, node) in &plan.nodes {
            let session = Session {
                last_handshake: now,
                is_valid: false,
                attempt: None,
            };
            let session = self.nodes.entry(name.clone()).or_insert(session);
            let Some(&keys) = keys.get(name) else {
                session.is_valid = false;
                session.attempt = None;
                continue;
            };

            // A session is valid if its handshake is recent and happened after the last key change.
            let peer = actual.get(&keys.current);
            let age = peer.and_then(|peer| peer.handshake_age);
            let device_endpoint = peer.and_then(|peer| peer.endpoint);
            let max_age = self.key_change.map_or(Duration::MAX, |change| {
                now - change.changed_at + CLOCK_TOLERANCE
            });
            session.is_valid =
                !has_new_key && age.is_some_and(|age| age < max_age.min(SESSION_LIFETIME));
            session.last_handshake = age
                .and_then(|age| now.checked_sub(age))
                .unwrap_or(session.last_handshake);

            let has_roamed = session
                .attempt
                .is_some_and(|attempt| Some(attempt.endpoint) != device_endpoint);
            if (session.is_valid || has_roamed)
                && let Some(endpoint) = device_endpoint
            {
                self.learned.insert(node.underlay, endpoint);
            }

            // Without a valid session, start a handshake attempt, or start the next attempt if the
            // current attempt has timed out.
            let learned = self.learned.get(&node.underlay).copied();
            let first_delay = if own_keys.current > keys.current {
                HIGHER_KEY_DELAY
            } else {
                LOWER_KEY_DELAY
            };
            let attempt = |number: u32, endpoint| {
                let delay = first_delay * (1 << number.min(FAST_ATTEMPTS));
                Attempt {
                    number,
                    endpoint,
                    deadline: now + delay.min(MAX_DELAY),
                }
            };
            let mut endpoint = device_endpoint.unwrap_or(candidate(node, learned, 0));
            let mut starts_again = false;
            let running_attempt = if peer.is_some() {
                session.attempt
            } else {
                None
            };
            session.attempt = match running_attempt {
                _ if session.is_valid => None,
                None => Some(attempt(0, endpoint)),
                // The peer's handshake has arrived from another endpoint. Give it time to finish.
                Some(Attempt { number, .. }) if has_roamed => Some(attempt(number, endpoint)),
                Some(Attempt {
                    number, deadline, ..
                }) if deadline <= now && restarts < MAX_RESTARTS => {
                    endpoint = candidate(node, learned, number + 1);
                    starts_again = number < FAST_ATTEMPTS;
                    restarts += usize::from(starts_again);
                    Some(attempt(number + 1, endpoint))
                }
                waiting => waiting,
            };

            // Each key is a peer of the device, but only the current key has the node's address.
            for (key, address) in keys.all().zip([Some(node.underlay), None]) {
                let mut peer = actual.get(&key);
                if starts_again && peer.is_some() {
                    changes.push(PeerChange::Remove(key));
                    peer = None;
                }

                // Leave the endpoint of the next key alone. That key may have just been used from
                // another endpoint, and be about to become the current key.
                let moves = address.is_some() && device_endpoint != Some(endpoint);
                let endpoint = (peer.is_none() || moves).then_some(endpoint);
                if endpoint.is_some() || peer.is_some_and(|peer| peer.address != address) {
                    changes.push(PeerChange::Set {
                        key,
                        address,
                        endpoint,
                    });
                }
                if peer.is_none() || has_new_key {
                    changes.push(PeerChange::Handshake(key));
                }
            }
        }

        self.owners = keys
            .iter()
            .flat_map(|(name, keys)| keys.all().map(|key| (key, (*name).clone())))
            .collect();
        let addresses: BTreeSet<IpAddr> = plan.nodes.values().map(|node| node.underlay).collect();
        self.learned
            .retain(|address, _| addresses.contains(address));

        // Remove peers last, so that an address that moves between keys always has a peer.
        let unwanted = actual.keys().filter(|key| !self.owners.contains_key(key));
        changes
            .into_iter()
            .chain(unwanted.copied().map(PeerChange::Remove))
            .collect()
    }

    /// Returns the keys that each node may use. In the result, `current` is the key in use, even if
    /// the node record still lists that key as `next`.
    fn accepted_keys<'a>(
        &mut self,
        this_node: &NodeRef,
        own_keys: NodeKeys,
        plan: &'a EncryptionPlan,
        actual: &DevicePeers<'_>,
    ) -> BTreeMap<&'a NodeRef, NodeKeys> {
        let mut claims: BTreeMap<PublicKey, BTreeSet<&NodeRef>> = own_keys
            .all()
            .map(|key| (key, [this_node].into()))
            .collect();
        for (name, node) in &plan.nodes {
            for key in node.keys.into_iter().flat_map(NodeKeys::all) {
                claims.entry(key).or_default().insert(name);
            }
        }

        let by_address: BTreeMap<_, _> = actual
            .values()
            .filter_map(|peer| Some((peer.address?, peer.key)))
            .collect();
        let holds = |name: &NodeRef, key: PublicKey| match self.owners.get(&key) {
            Some(owner) => owner == name,
            None => plan
                .nodes
                .get(name)
                .is_some_and(|node| by_address.get(&node.underlay) == Some(&key)),
        };

        // A peer must not be able to disconnect a node by copying its key. A contested key goes to
        // its current holder, or else to the only claimant in the local cluster.
        let owner = |key: PublicKey| {
            let claimants = claims.get(&key)?;
            let (own_cluster, others): (Vec<_>, Vec<_>) = claimants
                .iter()
                .partition(|name| name.cluster == this_node.cluster);
            let holder = claimants
                .get(this_node)
                .or_else(|| claimants.iter().find(|name| holds(name, key)));
            match (holder, &own_cluster[..], &others[..]) {
                (Some(only), ..) | (_, [only], _) | (_, [], [only]) => Some(*only),
                _ => None,
            }
        };

        let mut accepted = BTreeMap::new();
        let mut problems = BTreeSet::new();
        for (name, node) in &plan.nodes {
            // A rebuilt store briefly has no keys, so fall back to the key that is on the device.
            let device_key = by_address
                .get(&node.underlay)
                .filter(|key| holds(name, **key) && !claims.contains_key(key));
            let Some(keys) = node.keys else {
                if let Some(key) = device_key {
                    accepted.insert(
                        name,
                        NodeKeys {
                            current: *key,
                            next: None,
                        },
                    );
                }
                continue;
            };

            let mut check = |key: PublicKey| {
                let other = owner(key)
                    .or_else(|| claims[&key].iter().copied().find(|other| *other != name))
                    .filter(|other| *other != name);
                problems.extend(other.map(|other| {
                    format!("the key of node {name} is refused, because node {other} claims it, too: replace it with clusterctl rotate-keys")
                }));
                other.is_none().then_some(key)
            };
            let current = check(keys.current);
            let next = keys
                .next
                .filter(|next| *next != keys.current)
                .and_then(check);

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

    /// Returns the next handshake attempt, or `None` if all nodes have a WireGuard session.
    pub fn next_attempt(&self) -> Option<NextAttempt> {
        let attempts = || self.nodes.values().filter_map(|session| session.attempt);
        let deadline = attempts().map(|attempt| attempt.deadline).min()?;
        Some(NextAttempt {
            due_at: deadline,
            expects_handshake: attempts().any(|attempt| attempt.number < FAST_ATTEMPTS),
        })
    }

    /// Returns a message for each of the first few refused keys.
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

            paths.unready += u32::from(reachability.is_reachable(name));
            if paths.missing.len() < MAX_REPORTED {
                let endpoints: Vec<_> = node.endpoints.iter().map(ToString::to_string).collect();
                paths.missing.push(match node.keys {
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
