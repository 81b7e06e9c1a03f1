//! Keeps the peers of the WireGuard device as the plan says, with as few changes as possible: each can cost packets.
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

/// Keeps the mapping of a NAT alive. The value is that of WireGuard's documentation.
pub const KEEPALIVE_SECONDS: u16 = 25;
/// A session ends after this time (WireGuard paper, section 6.1: Reject-After-Time).
const SESSION_LIFETIME: Duration = Duration::from_mins(3);
/// The first wait for a handshake, for the node with the lower key and for the other. It doubles up to [`MAX_DELAY`].
const FIRST_DELAYS: [Duration; 2] = [Duration::from_millis(400), Duration::from_millis(700)];
const MAX_DELAY: Duration = Duration::from_secs(6);
/// Attempts that add the peer again. Later ones leave the handshake to WireGuard.
const FAST_ATTEMPTS: u32 = 4;
/// Peers that one step adds again. The kernel needs milliseconds to remove one.
const MAX_RESTARTS: usize = 32;
/// Devices know the time of a handshake only roughly.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(300);
/// Nodes and problems that a report names.
const FEW: usize = 3;

/// A peer as the device has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DevicePeer {
    pub key: PublicKey,
    /// Its only allowed IP.
    pub address: Option<IpAddr>,
    pub endpoint: Option<SocketAddr>,
    pub handshake_age: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PeerChange {
    /// Adds or changes a peer. It takes the address from another one. Without an endpoint, it keeps the one that it has.
    Set {
        key: PublicKey,
        address: Option<IpAddr>,
        endpoint: Option<SocketAddr>,
    },
    /// Starts a handshake, unless the peer has a session or one is under way.
    Handshake(PublicKey),
    Remove(PublicKey),
}

/// What the device cannot tell.
#[derive(Clone, Debug, Default)]
pub struct Peers {
    nodes: BTreeMap<NodeRef, Session>,
    /// The nodes of the keys that the device has.
    owners: BTreeMap<PublicKey, NodeRef>,
    /// The endpoint of the last session, by underlay address. A node behind NAT has no other one that works.
    learned: BTreeMap<IpAddr, SocketAddr>,
    /// When this node has changed its key, and whether all handshakes are started.
    key_change: Option<(Instant, bool)>,
    problems: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug)]
struct Session {
    /// Or when the node was first wanted.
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

impl Peers {
    /// Starts with the [endpoints](Peers::learned) of an earlier agent.
    pub fn new(learned: BTreeMap<IpAddr, SocketAddr>) -> Self {
        Self {
            learned,
            ..Self::default()
        }
    }

    pub const fn learned(&self) -> &BTreeMap<IpAddr, SocketAddr> {
        &self.learned
    }

    /// Notes that the device has got another private key, or is new. All sessions have ended then.
    pub fn restart(&mut self, now: Instant) {
        self.key_change = Some((now, false));
        self.nodes
            .values_mut()
            .for_each(|session| session.attempt = None);
    }

    /// Returns the changes that the device needs now. `own` are the keys of the node `this`.
    pub fn step(
        &mut self,
        now: Instant,
        (this, own): (&NodeRef, NodeKeys),
        plan: &EncryptionPlan,
        actual: &[DevicePeer],
    ) -> Vec<PeerChange> {
        let actual: DevicePeers<'_> = actual.iter().map(|peer| (peer.key, peer)).collect();
        let keys = self.accepted_keys((this, own), plan, &actual);
        self.nodes.retain(|name, _| plan.nodes.contains_key(name));
        let (mut changes, mut restarts) = (Vec::new(), 0);
        let has_new_key = self
            .key_change
            .as_mut()
            .is_some_and(|(_, is_done)| !std::mem::replace(is_done, true));
        for (name, node) in &plan.nodes {
            let session = Session {
                last_handshake: now,
                is_valid: false,
                attempt: None,
            };
            let session = self.nodes.entry(name.clone()).or_insert(session);
            let Some(&keys) = keys.get(name) else {
                (session.is_valid, session.attempt) = (false, None);
                continue;
            };
            let peer = actual.get(&keys.current);
            let (age, seen) = (
                peer.and_then(|peer| peer.handshake_age),
                peer.and_then(|peer| peer.endpoint),
            );
            let limit = self
                .key_change
                .map_or(Duration::MAX, |(at, _)| now - at + CLOCK_TOLERANCE);
            session.is_valid =
                !has_new_key && age.is_some_and(|age| age < limit.min(SESSION_LIFETIME));
            session.last_handshake = age
                .and_then(|age| now.checked_sub(age))
                .unwrap_or(session.last_handshake);
            let has_roamed = session
                .attempt
                .is_some_and(|attempt| Some(attempt.endpoint) != seen);
            self.learned.extend(
                seen.filter(|_| session.is_valid || has_roamed)
                    .map(|seen| (node.underlay, seen)),
            );

            let learned = self.learned.get(&node.underlay).copied();
            let attempt = |number: u32, endpoint| {
                let delay = FIRST_DELAYS[usize::from(own.current > keys.current)]
                    * (1 << number.min(FAST_ATTEMPTS));
                Attempt {
                    number,
                    endpoint,
                    deadline: now + delay.min(MAX_DELAY),
                }
            };
            let (mut endpoint, mut starts_again) =
                (seen.unwrap_or(candidate(node, learned, 0)), false);
            session.attempt = match session.attempt.filter(|_| peer.is_some()) {
                _ if session.is_valid => None,
                None => Some(attempt(0, endpoint)),
                // Its handshake has arrived, and needs a moment.
                Some(Attempt { number, .. }) if has_roamed => Some(attempt(number, endpoint)),
                Some(Attempt {
                    number, deadline, ..
                }) if deadline <= now && restarts < MAX_RESTARTS => {
                    (endpoint, starts_again) =
                        (candidate(node, learned, number + 1), number < FAST_ATTEMPTS);
                    restarts += usize::from(starts_again);
                    Some(attempt(number + 1, endpoint))
                }
                waiting => waiting,
            };
            for (key, address) in keys.all().zip([Some(node.underlay), None]) {
                let peer = actual.get(&key).filter(|_| !starts_again);
                changes.extend(
                    (starts_again && actual.contains_key(&key)).then_some(PeerChange::Remove(key)),
                );
                // The other key may have just been used from elsewhere, and is about to become the current one.
                let moves = address.is_some() && seen != Some(endpoint);
                let endpoint = (peer.is_none() || moves).then_some(endpoint);
                if endpoint.is_some() || peer.is_some_and(|peer| peer.address != address) {
                    changes.push(PeerChange::Set {
                        key,
                        address,
                        endpoint,
                    });
                }
                changes
                    .extend((peer.is_none() || has_new_key).then_some(PeerChange::Handshake(key)));
            }
        }
        self.owners = keys
            .iter()
            .flat_map(|(name, keys)| keys.all().map(|key| (key, (*name).clone())))
            .collect();
        let addresses: BTreeSet<IpAddr> = plan.nodes.values().map(|node| node.underlay).collect();
        self.learned
            .retain(|address, _| addresses.contains(address));
        // Last, so that an address that moves always has a peer.
        let unwanted = actual.keys().filter(|key| !self.owners.contains_key(key));
        changes
            .into_iter()
            .chain(unwanted.copied().map(PeerChange::Remove))
            .collect()
    }

    /// Returns the keys that each node may use. `current` is the one in use, which the record may still call the next one.
    fn accepted_keys<'a>(
        &mut self,
        (this, own): (&NodeRef, NodeKeys),
        plan: &'a EncryptionPlan,
        actual: &DevicePeers<'_>,
    ) -> BTreeMap<&'a NodeRef, NodeKeys> {
        let mut claims: BTreeMap<PublicKey, BTreeSet<&NodeRef>> =
            own.all().map(|key| (key, [this].into())).collect();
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
        // A peer must not take a node away by copying its key.
        let owner = |key: PublicKey| {
            let all = claims.get(&key)?;
            let (own_cluster, others): (Vec<_>, Vec<_>) =
                all.iter().partition(|name| name.cluster == this.cluster);
            let holder = all
                .get(this)
                .or_else(|| all.iter().find(|name| holds(name, key)));
            match (holder, &own_cluster[..], &others[..]) {
                (Some(only), ..) | (_, [only], _) | (_, [], [only]) => Some(*only),
                _ => None,
            }
        };
        let (mut accepted, mut problems) = (BTreeMap::new(), BTreeSet::new());
        for (name, node) in &plan.nodes {
            // A store that was rebuilt has no keys for a moment.
            let kept = by_address
                .get(&node.underlay)
                .filter(|key| holds(name, **key) && !claims.contains_key(key));
            let Some(keys) = node.keys else {
                accepted.extend(kept.map(|key| {
                    (
                        name,
                        NodeKeys {
                            current: *key,
                            next: None,
                        },
                    )
                }));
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
            let (current, next) = (
                check(keys.current),
                keys.next
                    .filter(|next| *next != keys.current)
                    .and_then(check),
            );
            let is_used = |key: &PublicKey| {
                actual
                    .get(key)
                    .is_some_and(|peer| peer.address.is_some() || peer.handshake_age.is_some())
            };
            accepted.extend(match (current, next) {
                (_, Some(next)) if current.is_none() || is_used(&next) => Some((
                    name,
                    NodeKeys {
                        current: next,
                        next: None,
                    },
                )),
                _ => current.map(|current| (name, NodeKeys { current, next })),
            });
        }
        self.problems = problems;
        accepted
    }

    /// Whether the device accepts a key of a node, as of the last step.
    pub fn knows(&self, node: &NodeRef, key: PublicKey) -> bool {
        self.owners.get(&key) == Some(node)
    }

    /// When the next attempt is due, and whether a handshake is expected any moment. `None` if all nodes have a session.
    pub fn next_attempt(&self) -> Option<(Instant, bool)> {
        let attempts = || self.nodes.values().filter_map(|session| session.attempt);
        let deadline = attempts().map(|attempt| attempt.deadline).min()?;
        Some((
            deadline,
            attempts().any(|attempt| attempt.number < FAST_ATTEMPTS),
        ))
    }

    /// The first refused keys, one sentence each.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        self.problems.iter().take(FEW).cloned()
    }

    /// The sessions with each cluster, as of the last step.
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
        let mut all: BTreeMap<_, _> = plan
            .clusters
            .iter()
            .map(|(name, mode)| (name.clone(), empty(mode)))
            .collect();
        let mut nodes: Vec<_> = plan.nodes.iter().collect();
        nodes.sort_by_key(|(name, _)| !reachability.is_reachable(name));
        for (name, node) in nodes {
            let (Some(paths), session) = (all.get_mut(&name.cluster), self.nodes.get(name)) else {
                continue;
            };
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
            if paths.missing.len() < FEW {
                let endpoints: Vec<_> = node.endpoints.iter().map(ToString::to_string).collect();
                paths.missing.push(match node.keys {
                    Some(_) => format!("{} at {}", name.node, endpoints.join(" or ")),
                    None => format!("{}, whose agent has published no key", name.node),
                });
            }
        }
        all
    }
}

/// The endpoint for an attempt. One that has worked gets two.
fn candidate(node: &EncryptedNode, learned: Option<SocketAddr>, attempt: u32) -> SocketAddr {
    let others = node
        .endpoints
        .iter()
        .copied()
        .filter(|endpoint| Some(*endpoint) != learned);
    let all: Vec<_> = [learned; 2].into_iter().flatten().chain(others).collect();
    all[attempt as usize % all.len()]
}
