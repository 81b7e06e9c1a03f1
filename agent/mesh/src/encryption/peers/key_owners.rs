//! Decides which node may use which WireGuard public key.
//!
//! WireGuard identifies a peer by its key. Another cluster must not be able to disconnect a node by
//! copying its key, so a contested key goes to its current holder, or else to the only claimant in
//! the local cluster.
//!
//! Nearly every node uses exactly the keys that it has published. Only the exceptions are stored.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{NodeKeys, PublicKey};

use super::device_copy::DeviceCopy;
use crate::encryption::{EncryptedNode, EncryptedNodes};
use crate::node_lookup::NodeLookup;
use crate::{EntryChange, MeshNode, Named, NodeRef};

#[derive(Clone, Debug, Default)]
pub(super) struct KeyOwners {
    /// The other nodes that have published each public key.
    claims: NodeLookup<PublicKey>,
    /// The keys that a node may use, if they differ from its published keys. `current` is the key in
    /// use, even if the node record still lists that key as `next`.
    exceptions: BTreeMap<NodeRef, Option<NodeKeys>>,
    /// The node that owns each key in `exceptions`.
    owners_by_exception: BTreeMap<PublicKey, NodeRef>,
    /// For each node with a refused key, another node that claims the key.
    refusals: BTreeMap<NodeRef, NodeRef>,
}

/// The facts on which the ownership of keys depends, besides the claims.
pub(super) struct Evidence<'a> {
    pub(super) this_node: &'a NodeRef,
    pub(super) own_keys: NodeKeys,
    pub(super) nodes: &'a EncryptedNodes,
    pub(super) device: &'a DeviceCopy,
    /// The keys on the device that have no owner yet, by allowed IP.
    pub(super) ownerless_keys: BTreeMap<IpAddr, PublicKey>,
}

/// The keys that several nodes claim. Each is evaluated once, because a peer may have thousands of
/// nodes with the same key.
type Contests = BTreeMap<PublicKey, Contest>;

struct Contest {
    /// The claimant that may use the key, if any.
    winner: Option<NodeRef>,
    /// The first two claimants in name order.
    first_claimants: Vec<NodeRef>,
}

impl KeyOwners {
    /// Returns the node that may use `key`.
    pub(super) fn owner(&self, key: PublicKey) -> Option<&NodeRef> {
        self.owners_by_exception.get(&key).or_else(|| {
            self.claimants(key)
                .find(|claimant| !self.exceptions.contains_key(claimant))
        })
    }

    /// Returns the keys that a node may use.
    pub(super) fn keys_of(&self, node: &EncryptedNode) -> Option<NodeKeys> {
        match self.exceptions.get(node.name()) {
            Some(keys) => *keys,
            None => node.keys(),
        }
    }

    /// Returns the nodes with a refused key, each with another node that claims the key.
    pub(super) const fn refusals(&self) -> &BTreeMap<NodeRef, NodeRef> {
        &self.refusals
    }

    /// Records that a node was added, changed or removed. The node keeps its previous keys until the
    /// next [decision](Self::decide), whose scope must include the node.
    pub(super) fn change_claims(&mut self, change: &EntryChange<'_, EncryptedNode>) {
        let previous_keys = change.old.and_then(|old| self.keys_of(old));
        self.add_exception(change.name, previous_keys);

        if let Some(old) = change.old {
            for key in published_keys(&old.node) {
                self.claims.remove(key, &old.node);
            }
        }
        if let Some(new) = change.new {
            for key in published_keys(&new.node) {
                self.claims.insert(key, &new.node);
            }
        }
    }

    /// Returns the other nodes that have published `key`, in name order.
    fn claimants(&self, key: PublicKey) -> impl Iterator<Item = &NodeRef> + Clone {
        let has_key = |node: &MeshNode| published_keys(node).any(|other| other == key);
        let nodes = self.claims.get(key, has_key);
        nodes.into_iter().map(|node| &node.name)
    }

    fn add_exception(&mut self, name: &NodeRef, keys: Option<NodeKeys>) {
        self.exceptions.insert(name.clone(), keys);
        for key in keys.into_iter().flat_map(NodeKeys::all) {
            self.owners_by_exception.insert(key, name.clone());
        }
    }

    /// Decides again which keys the nodes in `scope` may use. Returns the keys that they had before.
    pub(super) fn decide(
        &mut self,
        scope: &BTreeSet<NodeRef>,
        evidence: &Evidence<'_>,
    ) -> Vec<PublicKey> {
        // All decisions are based on the previous owners, so that their order does not matter.
        let mut new_exceptions = Vec::new();
        let mut new_refusals = Vec::new();
        let mut previous_keys = Vec::new();
        let mut contests = Contests::new();
        for name in scope {
            let node = evidence.nodes.get(name);
            let published = node.and_then(EncryptedNode::keys);
            let previous = self.exceptions.get(name).copied().unwrap_or(published);
            previous_keys.extend(previous.into_iter().flat_map(NodeKeys::all));

            let Decision { keys, rival } =
                node.map_or_default(|node| self.decide_for(node, evidence, &mut contests));
            if keys != published {
                new_exceptions.push((name, keys));
            }
            new_refusals.extend(rival.map(|rival| (name.clone(), rival)));
        }

        for name in scope {
            self.refusals.remove(name);
            let keys = self.exceptions.remove(name).flatten();
            for key in keys.into_iter().flat_map(NodeKeys::all) {
                self.owners_by_exception.remove(&key);
            }
        }

        self.refusals.extend(new_refusals);
        for (name, keys) in new_exceptions {
            self.add_exception(name, keys);
        }
        previous_keys
    }

    fn decide_for(
        &self,
        node: &EncryptedNode,
        evidence: &Evidence<'_>,
        contests: &mut Contests,
    ) -> Decision {
        let Some(published) = node.keys() else {
            return Decision {
                keys: self.unpublished_key(node, evidence).map(only),
                rival: None,
            };
        };

        let mut first_rival = None;
        let mut accept = |key: PublicKey| {
            let Some(rival) = self.rival(node.name(), key, evidence, contests) else {
                return Some(key);
            };
            first_rival.get_or_insert(rival);
            None
        };
        let current = accept(published.current);
        let next = published
            .next
            .filter(|next| *next != published.current)
            .and_then(accept);

        // During a key rotation, switch to the node's next key once the node has started to use it,
        // or if another node claims its current key.
        let is_used = |key| {
            let has_address = evidence
                .device
                .get(key)
                .is_some_and(|peer| peer.address.is_some());
            has_address || evidence.device.handshake_age(key).is_some()
        };
        let keys = match (current, next) {
            (None, Some(next)) => Some(only(next)),
            (Some(_), Some(next)) if is_used(next) => Some(only(next)),
            (Some(current), next) => Some(NodeKeys { current, next }),
            (None, None) => None,
        };

        Decision {
            keys,
            rival: first_rival,
        }
    }

    /// Returns another node whose claim prevents the node `name` from using its published `key`.
    fn rival(
        &self,
        name: &NodeRef,
        key: PublicKey,
        evidence: &Evidence<'_>,
        contests: &mut Contests,
    ) -> Option<NodeRef> {
        if evidence.own_keys.all().any(|own_key| own_key == key) {
            return Some(evidence.this_node.clone());
        }
        if !contests.contains_key(&key) && self.claimants(key).all(|claimant| claimant == name) {
            return None;
        }

        let contest = contests
            .entry(key)
            .or_insert_with(|| self.contest(key, evidence));
        match &contest.winner {
            Some(winner) => (winner != name).then(|| winner.clone()),
            None => contest
                .first_claimants
                .iter()
                .find(|claimant| *claimant != name)
                .cloned(),
        }
    }

    fn contest(&self, key: PublicKey, evidence: &Evidence<'_>) -> Contest {
        let claimants = self.claimants(key);

        // The holder is the claimant for which the device already uses the key.
        let owner = self.owner(key);
        let holder = claimants.clone().find(|claimant| match owner {
            Some(owner) => owner == *claimant,
            None => evidence
                .nodes
                .get(claimant)
                .is_some_and(|node| evidence.ownerless_keys.get(&node.underlay()) == Some(&key)),
        });

        let mut local_claimants = claimants
            .clone()
            .filter(|claimant| claimant.cluster == evidence.this_node.cluster);
        let only_local_claimant = match (local_claimants.next(), local_claimants.next()) {
            (Some(claimant), None) => Some(claimant),
            _ => None,
        };

        Contest {
            winner: holder.or(only_local_claimant).cloned(),
            first_claimants: claimants.take(2).cloned().collect(),
        }
    }

    /// Returns the key that the device has for a node whose record has none. Records briefly lack
    /// their keys after the store is rebuilt. Returns `None` if any node has published that key.
    fn unpublished_key(&self, node: &EncryptedNode, evidence: &Evidence<'_>) -> Option<PublicKey> {
        let key = match self.keys_of(node) {
            Some(keys) => keys.current,
            None => *evidence.ownerless_keys.get(&node.underlay())?,
        };

        let has_address = evidence.device.get(key)?.address == Some(node.underlay());
        let is_claimed = self.claimants(key).next().is_some()
            || evidence.own_keys.all().any(|own_key| own_key == key);
        (has_address && !is_claimed).then_some(key)
    }
}

#[derive(Default)]
struct Decision {
    keys: Option<NodeKeys>,
    rival: Option<NodeRef>,
}

fn published_keys(node: &MeshNode) -> impl Iterator<Item = PublicKey> {
    node.keys.into_iter().flat_map(NodeKeys::all)
}

const fn only(key: PublicKey) -> NodeKeys {
    NodeKeys {
        current: key,
        next: None,
    }
}
