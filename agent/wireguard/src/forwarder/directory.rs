//! The nodes and clusters that a forwarder knows, and which packets each neighbour may send.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use landbridge_agent_mesh::{ForwardedCluster, ForwardingPlan, NodeRef};
use landbridge_kvstore_schema::{ClusterName, ObjectName};

use super::wire::{DropReason, Id, Packet};

/// A [`ForwardingPlan`], indexed by the IDs that packets carry.
pub(super) struct Directory {
    pub(super) own_id: Id,
    pub(super) own_cluster: Id,
    pub(super) is_border: bool,
    /// Equal on all nodes of this cluster that know the same peers.
    pub(super) peers_hash: Id,
    pub(super) clusters: BTreeMap<Id, Cluster>,
    pub(super) nodes: BTreeMap<Id, Node>,
    by_local_address: BTreeMap<Ipv4Addr, Id>,
}

pub(super) struct Cluster {
    pub(super) name: ClusterName,
    pub(super) via: Option<Id>,
    /// The clusters that this cluster may reach through ours, if they name this cluster, too.
    transit_for: BTreeSet<Id>,
    pub(super) nodes: Vec<Id>,
    pub(super) borders: Vec<Id>,
}

pub(super) struct Node {
    pub(super) name: ObjectName,
    pub(super) cluster: Id,
    is_border: bool,
    local_address: Option<Ipv4Addr>,
}

/// Where a packet comes from, which limits the links that it may take next. Each step leads to a
/// later stage of the path, so packets cannot loop even while the plans of two nodes differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    ThisNode,
    /// Another node of this cluster.
    ThisCluster,
    /// Another cluster. The packet must not take a transit cluster after this one.
    Peer,
}

/// What to do with a packet from a neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Pass the packet to WireGuard, from the loopback address that stands for its source.
    Deliver(Ipv4Addr),
    Forward(Origin),
}

impl Directory {
    pub(super) fn new(plan: &ForwardingPlan) -> Self {
        let peers = plan.peers().map(|(name, _)| Id::of_cluster(name).0);
        let mut directory = Self {
            peers_hash: Id(!peers.fold(0, u64::wrapping_add)),
            own_id: Id::of_node(&plan.this_node),
            own_cluster: Id::of_cluster(&plan.this_node.cluster),
            is_border: plan.is_border(&plan.this_node),
            clusters: BTreeMap::new(),
            nodes: BTreeMap::new(),
            by_local_address: BTreeMap::new(),
        };

        // This cluster comes first, so that no peer can take an ID from one of its nodes.
        let own_cluster = plan.clusters.get_key_value(&plan.this_node.cluster);
        for (name, cluster) in own_cluster.into_iter().chain(plan.peers()) {
            directory.add_cluster(name, cluster);
        }
        directory
    }

    fn add_cluster(&mut self, name: &ClusterName, planned: &ForwardedCluster) {
        let cluster_id = Id::of_cluster(name);
        let settings = &planned.settings;
        let mut cluster = Cluster {
            name: name.clone(),
            via: settings.via.as_ref().map(Id::of_cluster),
            transit_for: settings.transit_for.iter().map(Id::of_cluster).collect(),
            nodes: Vec::new(),
            borders: Vec::new(),
        };

        for (node_name, node) in &planned.nodes {
            let id = Id::of_node(&NodeRef {
                cluster: name.clone(),
                node: node_name.clone(),
            });
            if self.nodes.contains_key(&id) {
                continue;
            }

            cluster.nodes.push(id);
            cluster.borders.extend(node.is_border.then_some(id));
            self.by_local_address
                .extend(node.local_address.map(|address| (address, id)));

            let node = Node {
                name: node_name.clone(),
                cluster: cluster_id,
                is_border: node.is_border,
                local_address: node.local_address,
            };
            self.nodes.insert(id, node);
        }
        self.clusters.entry(cluster_id).or_insert(cluster);
    }

    /// Returns the node for which WireGuard sends to the loopback address `address`.
    pub(super) fn node_at(&self, address: Ipv4Addr) -> Option<Id> {
        self.by_local_address.get(&address).copied()
    }

    pub(super) fn cluster_of(&self, node: Id) -> Option<Id> {
        self.nodes.get(&node).map(|node| node.cluster)
    }

    /// Whether this node exchanges packets with other clusters.
    pub(super) fn is_edge(&self) -> bool {
        self.is_border || self.borders_of(self.own_cluster).is_empty()
    }

    pub(super) fn borders_of(&self, cluster: Id) -> &[Id] {
        self.clusters
            .get(&cluster)
            .map_or(&[], |cluster| &cluster.borders)
    }

    pub(super) fn via_of(&self, cluster: Id) -> Option<Id> {
        self.clusters.get(&cluster)?.via
    }

    /// Returns the clusters that `cluster` may reach through this cluster.
    pub(super) fn transit_peers(&self, cluster: Id) -> impl Iterator<Item = Id> {
        let named = self.clusters.get(&cluster).into_iter();
        let named = named.flat_map(|cluster| &cluster.transit_for).copied();
        named.filter(move |other| self.names_for_transit(*other, cluster))
    }

    fn names_for_transit(&self, cluster: Id, other: Id) -> bool {
        self.clusters
            .get(&cluster)
            .is_some_and(|cluster| cluster.transit_for.contains(&other))
    }

    /// Decides what to do with a packet that `neighbour` has sent.
    pub(super) fn admit(&self, neighbour: Id, packet: &Packet<'_>) -> Result<Action, DropReason> {
        let sender = self.nodes.get(&neighbour).ok_or(DropReason::NotAllowed)?;
        require(sender.is_border || packet.source == neighbour)?;

        // A border node whose agent is down does not learn of new nodes, but still forwards their
        // packets. It assumes that they are from the cluster that has handed them over.
        let source = self.nodes.get(&packet.source);
        let source_cluster = source.map_or(sender.cluster, |node| node.cluster);

        if packet.destination == self.own_id {
            let is_allowed = sender.cluster == self.own_cluster
                || self.may_enter(source_cluster, sender.cluster);
            require(is_allowed)?;

            let address = source.and_then(|node| node.local_address);
            return address.map(Action::Deliver).ok_or(DropReason::NoRoute);
        }

        require(self.is_border)?;
        let destination_cluster = self.cluster_of(packet.destination);
        let destination_cluster = destination_cluster.ok_or(DropReason::NoRoute)?;

        if sender.cluster == self.own_cluster {
            require(packet.source == neighbour && destination_cluster != self.own_cluster)?;
            return Ok(Action::Forward(Origin::ThisCluster));
        }

        if destination_cluster == self.own_cluster {
            require(self.may_enter(source_cluster, sender.cluster))?;
        } else {
            require(source_cluster == sender.cluster)?;
            require(self.allows_transit(source_cluster, destination_cluster))?;
        }
        Ok(Action::Forward(Origin::Peer))
    }

    /// Whether the peer `sender` may hand packets of the cluster `source` to this cluster.
    fn may_enter(&self, source: Id, sender: Id) -> bool {
        source == sender || self.via_of(source) == Some(sender)
    }

    fn allows_transit(&self, first: Id, second: Id) -> bool {
        self.names_for_transit(first, second) && self.names_for_transit(second, first)
    }
}

const fn require(is_allowed: bool) -> Result<(), DropReason> {
    if is_allowed {
        Ok(())
    } else {
        Err(DropReason::NotAllowed)
    }
}
