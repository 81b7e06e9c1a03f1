//! Chooses the link for a packet, and computes what a border node tells its neighbours.
//!
//! The stages of a path are fixed, so there is no routing protocol. A border node only announces the
//! *costs* that differ from what its neighbours assume:
//!
//! | neighbour | assumes that the border node |
//! |---|---|
//! | of the same cluster | has a good direct path to all peers |
//! | of a peer | reaches all nodes of its own cluster, and offers no transit |
//!
//! The first assumption is wrong if the border node has not yet learned of a new peer. So a border node
//! also announces a hash of its set of peers. A node that computes a different hash prefers other
//! border nodes.

use std::collections::BTreeMap;
use std::time::Instant;

use landbridge_agent_mesh::{ClusterRoutes, ForwardedRoutes, LinkHealth, PathCost};
use siphasher::sip::SipHasher13;

use super::directory::{Cluster, Directory, Origin};
use super::link::{Link, MAX_REFUSED};
use super::wire::{Id, MAX_COSTS};

/// The number of costs that a hello has room for besides the hash of peers and its link's refused
/// destinations. A node that is left out here is refused as soon as a packet for it arrives.
const MAX_ANNOUNCED: usize = MAX_COSTS - MAX_REFUSED - 1;
const _: () = assert!(MAX_ANNOUNCED > landbridge_kvstore_schema::Forwarding::MAX_TRANSIT_PEERS);

/// The costs that a border node announces to the neighbours in one cluster.
pub(super) type Announcement = Vec<(Id, PathCost)>;

/// The state from which routes are computed.
#[derive(Clone, Copy)]
pub(super) struct Router<'a> {
    pub(super) directory: &'a Directory,
    pub(super) links: &'a BTreeMap<Id, Link>,
}

/// What a neighbour is for a packet. Of two paths with the same cost, the earlier kind is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HopKind {
    Destination,
    BorderOfDestination,
    BorderOfTransit,
    OwnBorder,
}

/// A neighbour through which a destination may be reachable.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hop {
    pub(super) neighbour: Id,
    pub(super) cost: PathCost,
    kind: HopKind,
}

/// The costs for all nodes of one cluster.
struct ClusterCosts {
    cluster: Id,
    /// The cost that most nodes have.
    usual: PathCost,
    exceptions: Vec<(Id, PathCost)>,
}

impl Router<'_> {
    /// Returns the best hop for a packet. Equally good hops share the pairs of nodes by rendezvous
    /// hashing, so that all border nodes are active, and the loss of one moves only its own pairs.
    pub(super) fn next_hop(
        self,
        now: Instant,
        origin: Origin,
        source: Id,
        destination: Id,
    ) -> Option<Hop> {
        let rank = |hop: &Hop| {
            let hasher = SipHasher13::new_with_keys(source.0, destination.0);
            let weight = hasher.hash(&hop.neighbour.0.to_be_bytes());
            (hop.cost, hop.kind, weight)
        };

        self.hops(origin, destination)
            .filter(|hop| self.links[&hop.neighbour].can_send(now))
            .min_by_key(rank)
    }

    /// Returns the cost of the best path to a node.
    pub(super) fn cost(self, origin: Origin, destination: Id) -> PathCost {
        if destination == self.directory.own_id {
            return PathCost::default();
        }

        let costs = self.hops(origin, destination).map(|hop| hop.cost);
        costs.min().unwrap_or(PathCost::UNREACHABLE)
    }

    /// Returns all neighbours that a packet from `origin` may take towards `destination`.
    fn hops(self, origin: Origin, destination: Id) -> impl Iterator<Item = Hop> {
        let directory = self.directory;
        let cluster = directory.cluster_of(destination);
        let peer = cluster.filter(|cluster| *cluster != directory.own_cluster);

        let via = peer.and_then(|peer| directory.via_of(peer));
        let (transit, own_cluster) = match origin {
            Origin::ThisNode if peer.is_some() => (via, Some(directory.own_cluster)),
            Origin::ThisNode | Origin::ThisCluster => (via, None),
            Origin::Peer => (None, None),
        };

        let borders = move |cluster: Option<Id>, kind: HopKind| {
            let borders = cluster.map_or(&[][..], |cluster| directory.borders_of(cluster));
            borders.iter().map(move |border| (*border, kind))
        };

        [(destination, HopKind::Destination)]
            .into_iter()
            .chain(borders(peer, HopKind::BorderOfDestination))
            .chain(borders(transit, HopKind::BorderOfTransit))
            .chain(borders(own_cluster, HopKind::OwnBorder))
            .filter_map(move |(neighbour, kind)| self.hop(neighbour, kind, cluster?, destination))
    }

    /// Returns the hop through `neighbour` to the node `destination` of `cluster`, or `None` if this
    /// node has no link with that neighbour.
    fn hop(self, neighbour: Id, kind: HopKind, cluster: Id, destination: Id) -> Option<Hop> {
        let link = self.links.get(&neighbour)?;
        let announced = || {
            link.announced_cost(destination)
                .or_else(|| link.announced_cost(cluster))
        };

        let onward = match kind {
            HopKind::Destination => PathCost::default(),
            HopKind::OwnBorder => {
                let mut cost = announced().unwrap_or_default();
                if link.announced_cost(self.directory.peers_hash).is_none() {
                    cost.health = cost.health.max(LinkHealth::Degraded);
                }
                cost
            }
            HopKind::BorderOfDestination => PathCost {
                is_transit: false,
                ..announced().unwrap_or_default()
            },
            HopKind::BorderOfTransit => PathCost {
                is_transit: true,
                ..announced().unwrap_or(PathCost::UNREACHABLE)
            },
        };

        let cost = match link.health().max(onward.health) {
            LinkHealth::Down => PathCost::UNREACHABLE,
            health => PathCost { health, ..onward },
        };
        Some(Hop {
            neighbour,
            cost,
            kind,
        })
    }

    /// Returns what this border node announces, by the cluster of the neighbours. A peer learns
    /// nothing about the clusters that it may not reach.
    pub(super) fn announcements(self) -> BTreeMap<Id, Announcement> {
        let directory = self.directory;
        if !directory.is_border {
            return BTreeMap::new();
        }

        let clusters = directory.clusters.keys();
        let for_peers: BTreeMap<_, _> = clusters
            .map(|cluster| (*cluster, self.cluster_costs(Origin::Peer, *cluster)))
            .collect();

        let mut announcements = BTreeMap::new();
        let mut for_own_nodes = Vec::new();
        for (peer, _) in self.peers() {
            let own_cluster = for_peers.get(&directory.own_cluster);
            let offered = directory.transit_peers(peer);
            let offered: Vec<_> = offered.filter_map(|id| for_peers.get(&id)).collect();

            announcements.insert(peer, announcement(&offered, own_cluster.as_slice()));
            for_own_nodes.push(self.cluster_costs(Origin::ThisCluster, peer));
        }

        let for_own_nodes: Vec<_> = for_own_nodes.iter().collect();
        let mut for_own_nodes = announcement(&[], &for_own_nodes);
        for_own_nodes.insert(0, (directory.peers_hash, PathCost::default()));
        announcements.insert(directory.own_cluster, for_own_nodes);
        announcements
    }

    /// Returns the paths that this node's own packets take.
    pub(super) fn own_routes(self) -> ForwardedRoutes {
        let mut routes = ForwardedRoutes::default();
        for (id, peer) in self.peers() {
            let costs = self.cluster_costs(Origin::ThisNode, id);
            let name = |node: &Id| self.directory.nodes[node].name.clone();
            let exceptions = costs.exceptions.iter();

            let knows_transit = peer.via.is_some() && self.directory.is_edge();
            let cluster_routes = ClusterRoutes {
                usual: costs.usual,
                exceptions: exceptions.map(|(node, cost)| (name(node), *cost)).collect(),
                has_transit: knows_transit.then(|| self.has_transit_to(peer)),
            };
            routes.0.insert(peer.name.clone(), cluster_routes);
        }
        routes
    }

    fn has_transit_to(self, peer: &Cluster) -> bool {
        let nodes = peer.nodes.iter();
        let mut hops = nodes.flat_map(|node| self.hops(Origin::ThisCluster, *node));
        hops.any(|hop| hop.kind == HopKind::BorderOfTransit && hop.cost.is_reachable())
    }

    fn peers(&self) -> impl Iterator<Item = (Id, &Cluster)> {
        let clusters = self.directory.clusters.iter();
        clusters
            .map(|(id, cluster)| (*id, cluster))
            .filter(|(id, _)| *id != self.directory.own_cluster)
    }

    fn cluster_costs(self, origin: Origin, cluster: Id) -> ClusterCosts {
        let nodes = self.directory.clusters[&cluster].nodes.iter();
        let mut costs: Vec<_> = nodes
            .map(|node| (*node, self.cost(origin, *node)))
            .collect();

        let mut counts: BTreeMap<PathCost, usize> = BTreeMap::new();
        for (_, cost) in &costs {
            *counts.entry(*cost).or_default() += 1;
        }

        // `max_by_key` returns the last maximum, so the reversed order breaks a tie in favour of the lowest cost.
        let most_common = counts.into_iter().rev().max_by_key(|(_, count)| *count);
        let usual = most_common.map_or(PathCost::UNREACHABLE, |(cost, _)| cost);

        costs.retain(|(_, cost)| *cost != usual);
        ClusterCosts {
            cluster,
            usual,
            exceptions: costs,
        }
    }
}

/// Builds an announcement. The clusters in `offered` are always listed, because neighbours assume no
/// transit. The clusters in `assumed` are listed only if their path is not good. If the announcement
/// is too long, the costs of single nodes are left out first.
fn announcement(offered: &[&ClusterCosts], assumed: &[&ClusterCosts]) -> Announcement {
    let impaired = assumed
        .iter()
        .filter(|costs| costs.usual != PathCost::default());
    let clusters = offered.iter().chain(impaired);
    let nodes = assumed.iter().chain(offered);

    clusters
        .map(|costs| (costs.cluster, costs.usual))
        .chain(nodes.flat_map(|costs| costs.exceptions.iter().copied()))
        .take(MAX_ANNOUNCED)
        .collect()
}
