//! Replicated member data that Raft's membership lacks: names, client URLs and removed member IDs.

use std::collections::{BTreeMap, BTreeSet};

use super::types::{Membership, StoredMembership};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Members {
    pub(super) attributes: BTreeMap<u64, Attributes>,
    /// IDs of removed members. They are never used again.
    pub(super) removed: BTreeSet<u64>,
}

/// The attributes that each member publishes when it starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Attributes {
    pub(super) name: String,
    pub(super) client_urls: Vec<String>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMember {
    /// The member ID, which is never 0.
    pub id: u64,
    /// The member name, which is empty if the member was added and has not started yet.
    pub name: String,
    pub peer_urls: Vec<String>,
    /// The client URLs, which are empty until the member has started for the first time.
    pub client_urls: Vec<String>,
    pub is_learner: bool,
}

impl Members {
    /// Sets the name and client URLs of a member, unless the member was removed from the cluster.
    pub(super) fn publish(&mut self, member: u64, attributes: Attributes) {
        if !self.removed.contains(&member) {
            self.attributes.insert(member, attributes);
        }
    }

    /// Marks all members that are in the old membership but not in the new membership as removed.
    pub(super) fn update(&mut self, old_membership: &Membership, new_membership: &Membership) {
        for (id, _) in old_membership.nodes() {
            if new_membership.get_node(id).is_none() {
                self.attributes.remove(id);
                self.removed.insert(*id);
            }
        }
    }

    /// Returns all cluster members with their published names and client URLs, sorted by ID.
    pub(super) fn list(&self, membership: &StoredMembership) -> Vec<ClusterMember> {
        let member = |(id, member): (&u64, &super::types::Member)| {
            let attributes = self.attributes.get(id).cloned().unwrap_or_default();
            let name = if attributes.name.is_empty() {
                member.name.clone()
            } else {
                attributes.name
            };
            ClusterMember {
                id: *id,
                name,
                peer_urls: member.peer_urls.clone(),
                client_urls: attributes.client_urls,
                is_learner: member.is_learner,
            }
        };
        membership.nodes().map(member).collect()
    }
}
