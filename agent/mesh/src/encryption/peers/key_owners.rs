//! Decides which node may use which WireGuard public key.
//!
//! WireGuard identifies a peer by its key. Another cluster must not be able to disconnect a node by
//! copying its key, so a contested key goes to its current holder, or else to the only claimant in
//! the local cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{NodeKeys, PublicKey};

use super::device_copy::DeviceCopy;
use crate::NodeRef;
use crate::encryption::{EncryptedNode, EncryptedNodes};

#[derive(Clone, Debug, Default)]
pub(super) struct KeyOwners {
    /// The other nodes that have published each public key.
    claimants: BTreeMap<PublicKey, Vec<NodeRef>>,
    /// The node that owns each public key that is configured on the device.
    owners: BTreeMap<PublicKey, NodeRef>,
    /// The keys that each node may use. `current` is the key in use, even if the node record still
    /// lists that key as `next`.
    accepted: BTreeMap<NodeRef, NodeKeys>,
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

impl KeyOwners {
    pub(super) fn owner(&self, key: PublicKey) -> Option<&NodeRef> {
        self.owners.get(&key)
    }

    pub(super) fn keys_of(&self, node: &NodeRef) -> Option<NodeKeys> {
        self.accepted.get(node).copied()
    }

    /// Returns the nodes with a refused key, each with another node that claims the key.
    pub(super) const fn refusals(&self) -> &BTreeMap<NodeRef, NodeRef> {
        &self.refusals
    }

    /// Records that a node has published other keys than before.
    pub(super) fn change_claims(
        &mut self,
        node: &NodeRef,
        old_keys: Option<NodeKeys>,
        new_keys: Option<NodeKeys>,
    ) {
        for key in old_keys.into_iter().flat_map(NodeKeys::all) {
            if let Some(claimants) = self.claimants.get_mut(&key) {
                claimants.retain(|claimant| claimant != node);
                if claimants.is_empty() {
                    self.claimants.remove(&key);
                }
            }
        }

        for key in new_keys.into_iter().flat_map(NodeKeys::all) {
            let claimants = self.claimants.entry(key).or_default();
            if !claimants.contains(node) {
                claimants.reserve_exact(1);
                claimants.push(node.clone());
            }
        }
    }

    /// Decides again which keys the nodes in `scope` may use. Returns the keys that they had before.
    pub(super) fn decide(
        &mut self,
        scope: &BTreeSet<NodeRef>,
        evidence: &Evidence<'_>,
    ) -> Vec<PublicKey> {
        // All decisions are based on the previous owners, so that their order does not matter.
        let mut decisions = Vec::new();
        for name in scope {
            let decision = match evidence.nodes.get(name) {
                Some(node) => self.decide_for(name, node, evidence),
                None => Decision::default(),
            };
            decisions.push((name, decision));
        }

        let mut previous_keys = Vec::new();
        for name in scope {
            self.refusals.remove(name);
            for key in self
                .accepted
                .remove(name)
                .into_iter()
                .flat_map(NodeKeys::all)
            {
                self.owners.remove(&key);
                previous_keys.push(key);
            }
        }

        for (name, Decision { keys, rival }) in decisions {
            self.refusals
                .extend(rival.map(|rival| (name.clone(), rival)));
            if let Some(keys) = keys {
                self.owners
                    .extend(keys.all().map(|key| (key, name.clone())));
                self.accepted.insert(name.clone(), keys);
            }
        }
        previous_keys
    }

    fn decide_for(
        &self,
        name: &NodeRef,
        node: &EncryptedNode,
        evidence: &Evidence<'_>,
    ) -> Decision {
        let Some(published) = node.keys else {
            return Decision {
                keys: self.unpublished_key(name, node, evidence).map(only),
                rival: None,
            };
        };

        let mut first_rival = None;
        let mut accept = |key: PublicKey| {
            let Some(rival) = self.rival(name, key, evidence) else {
                return Some(key);
            };
            first_rival.get_or_insert_with(|| rival.clone());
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
            let peer = evidence.device.get(key);
            peer.is_some_and(|peer| peer.address.is_some() || peer.handshake_age.is_some())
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
    fn rival<'a>(
        &'a self,
        name: &NodeRef,
        key: PublicKey,
        evidence: &Evidence<'a>,
    ) -> Option<&'a NodeRef> {
        if evidence.own_keys.all().any(|own_key| own_key == key) {
            return Some(evidence.this_node);
        }

        let claimants = self.claimants.get(&key)?;
        let holder = claimants
            .iter()
            .find(|claimant| self.holds(claimant, key, evidence));
        let mut local_claimants = claimants
            .iter()
            .filter(|claimant| claimant.cluster == evidence.this_node.cluster);
        let only_local_claimant = match (local_claimants.next(), local_claimants.next()) {
            (Some(claimant), None) => Some(claimant),
            _ => None,
        };

        match holder.or(only_local_claimant) {
            Some(owner) => (owner != name).then_some(owner),
            None => claimants.iter().find(|claimant| *claimant != name),
        }
    }

    /// Whether the device already uses `key` for the node `name`.
    fn holds(&self, name: &NodeRef, key: PublicKey, evidence: &Evidence<'_>) -> bool {
        if let Some(owner) = self.owner(key) {
            return owner == name;
        }

        let node = evidence.nodes.get(name);
        node.is_some_and(|node| evidence.ownerless_keys.get(&node.underlay) == Some(&key))
    }

    /// Returns the key that the device has for a node whose record has none. Records briefly lack
    /// their keys after the store is rebuilt. Returns `None` if any node has published that key.
    fn unpublished_key(
        &self,
        name: &NodeRef,
        node: &EncryptedNode,
        evidence: &Evidence<'_>,
    ) -> Option<PublicKey> {
        let key = match self.keys_of(name) {
            Some(keys) => keys.current,
            None => *evidence.ownerless_keys.get(&node.underlay)?,
        };

        let has_address = evidence.device.get(key)?.address == Some(node.underlay);
        let is_claimed = self.claimants.contains_key(&key)
            || evidence.own_keys.all().any(|own_key| own_key == key);
        (has_address && !is_claimed).then_some(key)
    }
}

#[derive(Default)]
struct Decision {
    keys: Option<NodeKeys>,
    rival: Option<NodeRef>,
}

const fn only(key: PublicKey) -> NodeKeys {
    NodeKeys {
        current: key,
        next: None,
    }
}
