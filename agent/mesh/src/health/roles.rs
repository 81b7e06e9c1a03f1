//! Decides which other nodes this node probes regardless of its traffic, and which of them it
//! *watches*, which means that it probes them at every interval. All nodes of a cluster apply the
//! same rules, so they do not need to coordinate.
//!
//! - In its own cluster, a node watches the nodes that follow it in name order, so every node has
//!   several watchers.
//! - The local nodes divide the remote clusters among themselves. The remote clusters are repeated
//!   in a round-robin list, and each local node takes a consecutive run of list entries (*slots*).
//! - In a small mesh, a node also sweeps all nodes that it does not watch. In a large mesh, it
//!   sweeps one *contact* in each cluster. The contact shows whether the path to the cluster works,
//!   and receives this node's notices for that cluster.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use landbridge_kvstore_schema::{ClusterName, ProbeSampling};

use super::Reachability;
use super::directory::{Directory, ProbeTarget};
use crate::{Named, NodeRef};

/// If there are at most this many other nodes, all of them are probed at every interval, which
/// takes fewer than 100 probes per second.
const WATCH_ALL: usize = 28;
/// Within its own cluster, a node continuously probes this many of the nodes that follow it in name
/// order. If some are unreachable, it adds further nodes until it probes this many reachable nodes.
const SUCCESSORS: usize = 4;
/// How many nodes of other clusters each node picks to probe continuously. The same node may be
/// picked twice. A node picks more if a remote cluster would otherwise be left out.
const SLOTS: usize = 12;
/// The number of local nodes that notify the others when a given node of another cluster fails or
/// recovers.
const REPORTERS: usize = 3;
/// The number of local nodes that check a reported node for the apiserver, which needs three verdicts.
const WITNESSES: usize = 5;
/// The number of nodes that are probed to tell a failed cluster from a few failed nodes. If half of
/// a cluster's nodes fail, the chance that all of these are among them is 0.4 %.
pub(super) const SAMPLE_LEN: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// The node is probed only when its turn comes in a round-robin over the nodes, or when another
    /// node asks for a probe. A failure or recovery is reported to other nodes, which do not know
    /// of it yet.
    Swept,
    /// The node is probed at every interval, but reporting its failure is left to other nodes.
    Watched,
    /// The node is probed at every interval, and its failure or recovery is reported to other nodes.
    Reported,
}

/// The nodes to probe, each with its role.
pub(super) type Roles = BTreeMap<NodeRef, Role>;

/// The contact in each remote cluster. The map is empty in a small mesh.
pub(super) type Contacts = BTreeMap<ClusterName, NodeRef>;

/// What this node knows about the mesh when it assigns roles.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) this_node: &'a NodeRef,
    pub(super) directory: &'a Directory,
    pub(super) reachability: &'a Reachability,
    pub(super) sampling: ProbeSampling,
}

impl<'a> View<'a> {
    /// Returns the nodes to probe regardless of traffic, and replaces the `contacts` that are gone
    /// or unreachable.
    pub(super) fn assign(self, contacts: &mut Contacts) -> Roles {
        let mut roles = self.successors();
        self.add_remote_slots(&mut roles);

        *contacts = self.choose_contacts(contacts, &roles);
        for contact in contacts.values() {
            roles.entry(contact.clone()).or_insert(Role::Swept);
        }

        let default_role = if self.directory.len() <= WATCH_ALL {
            Role::Watched
        } else {
            Role::Swept
        };
        for (cluster, nodes) in self.directory.clusters() {
            if !self.is_sampled(cluster) {
                for entry in nodes {
                    roles.entry(entry.name().clone()).or_insert(default_role);
                }
            }
        }
        roles
    }

    /// Whether this node probes only some of a cluster's nodes.
    pub(super) fn is_sampled(self, cluster: &ClusterName) -> bool {
        self.sampling.applies_to(cluster, &self.this_node.cluster)
    }

    /// Returns up to [`SAMPLE_LEN`] nodes that are evenly spread over a cluster. Neighbours in name
    /// order often share a zone, and would fail together.
    pub(super) fn sample(self, cluster: &ClusterName) -> impl Iterator<Item = &'a NodeRef> {
        let nodes = self.directory.of_cluster(cluster);
        let len = nodes.len().min(SAMPLE_LEN);
        let offset = self.offset();

        (0..len).map(move |number| {
            let index = offset + number * nodes.len() / len;
            nodes[index % nodes.len()].name()
        })
    }

    /// Returns the few local nodes that check `node` when it is reported, which may include this
    /// node. They are spread over the cluster, so that they rarely share a network fault.
    pub(super) fn witnesses_of(self, node: &NodeRef) -> BTreeSet<&'a NodeRef> {
        let other_nodes = self.directory.of_cluster(&self.this_node.cluster);
        let cluster_size = 1 + other_nodes.len();
        let own_position = self.directory.position(self.this_node);
        let first_position = offset_of(node);

        let witness = |number: usize| {
            let position = (first_position + number * cluster_size / WITNESSES) % cluster_size;
            match position.cmp(&own_position) {
                Ordering::Less => &other_nodes[position].node.name,
                Ordering::Equal => self.this_node,
                Ordering::Greater => &other_nodes[position - 1].node.name,
            }
        };
        (0..WITNESSES).map(witness).collect()
    }

    /// Returns the node of a cluster to try in the given round of a search for survivors.
    pub(super) fn scout(self, cluster: &ClusterName, round: usize) -> Option<&'a NodeRef> {
        // A prime that exceeds the size of any cluster leads to each node once, and scatters the
        // rounds over the zones.
        const STRIDE: usize = 1_000_003;

        let nodes = self.directory.of_cluster(cluster);
        let index = (self.offset() + round * STRIDE).checked_rem(nodes.len())?;
        Some(nodes[index].name())
    }

    /// Returns the nodes that follow this node in its own cluster. For each that is unreachable, a
    /// reachable node further down the list is added.
    fn successors(self) -> Roles {
        let ring = self.directory.ring_after(self.this_node);
        let successors = ring.clone().take(SUCCESSORS);
        let reachable_successors = ring
            .filter(|node| self.reachability.is_reachable(node))
            .take(SUCCESSORS);

        successors
            .chain(reachable_successors)
            .map(|node| (node.clone(), Role::Reported))
            .collect()
    }

    /// Adds this node's share of the remote nodes. The reachable local nodes number the probing
    /// assignments, and each takes an equally long range of these numbers.
    fn add_remote_slots(self, roles: &mut Roles) {
        let peers: Vec<&[ProbeTarget]> = self.peers().map(|(_, nodes)| nodes).collect();
        if peers.is_empty() {
            return;
        }

        let local_cluster = &self.this_node.cluster;
        let unreachable = &self.reachability.unreachable;
        let unreachable_local_nodes = || {
            let nodes = unreachable.iter();
            nodes.filter(|node| node.cluster == *local_cluster)
        };
        let unreachable_earlier_count = unreachable_local_nodes()
            .filter(|node| *node < self.this_node)
            .count();
        let rank = self.directory.position(self.this_node) - unreachable_earlier_count;
        let local_node_count =
            1 + self.directory.of_cluster(local_cluster).len() - unreachable_local_nodes().count();

        let slots_per_node = SLOTS.max(peers.len().div_ceil(local_node_count));
        for slot in rank * slots_per_node..(rank + 1) * slots_per_node {
            // Consecutive slots cycle through the remote clusters, and each cycle moves on to the
            // next node of every cluster.
            let nodes = peers[slot % peers.len()];
            let cycle = slot / peers.len();
            let role = if cycle < nodes.len() * REPORTERS {
                Role::Reported
            } else {
                Role::Watched
            };

            // If a remote node is picked twice, this node reports its failures if either pick says so.
            let node = self.first_reachable(nodes, cycle, |_| true);
            let known_role = roles.entry(node.clone()).or_insert(role);
            *known_role = role.max(*known_role);
        }
    }

    /// Returns a contact for each sampled remote cluster. A contact is kept for as long as
    /// possible, because a new one needs a new WireGuard session. It is not a watched node, so that
    /// it gives a second opinion when a watched node fails.
    fn choose_contacts(self, previous: &Contacts, watched: &Roles) -> Contacts {
        if !self.sampling.peers {
            return Contacts::new();
        }

        let is_unwatched = |node: &NodeRef| !watched.contains_key(node);
        let is_still_suitable = |node: &&NodeRef| {
            self.directory.get(node).is_some()
                && self.reachability.is_reachable(node)
                && is_unwatched(node)
        };

        let offset = self.offset();
        let contacts = self.peers().map(|(cluster, nodes)| {
            let contact = previous
                .get(cluster)
                .filter(is_still_suitable)
                .unwrap_or_else(|| self.first_reachable(nodes, offset, is_unwatched));
            (cluster.clone(), contact.clone())
        });
        contacts.collect()
    }

    /// Returns the first reachable and eligible node from the position `start` on, or the node at
    /// that position if there is none. Probes of a node that is already down would not show when
    /// the rest of its cluster fails.
    fn first_reachable(
        self,
        nodes: &'a [ProbeTarget],
        start: usize,
        is_eligible: impl Fn(&NodeRef) -> bool,
    ) -> &'a NodeRef {
        let (earlier, later) = nodes.split_at(start % nodes.len());
        let first = later[0].name();
        if self.reachability.down_clusters.contains(&first.cluster) {
            return first;
        }

        let mut ring = later.iter().chain(earlier).map(Named::name);
        ring.find(|node| self.reachability.is_reachable(node) && is_eligible(node))
            .unwrap_or(first)
    }

    fn peers(self) -> impl Iterator<Item = (&'a ClusterName, &'a [ProbeTarget])> {
        let clusters = self.directory.clusters();
        clusters.filter(|(cluster, _)| **cluster != self.this_node.cluster)
    }

    /// Returns a number that differs between nodes, so that they pick different nodes of a cluster.
    fn offset(self) -> usize {
        offset_of(self.this_node)
    }
}

fn offset_of(node: &NodeRef) -> usize {
    let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(node);
    usize::try_from(hash >> 40).unwrap_or_default()
}
