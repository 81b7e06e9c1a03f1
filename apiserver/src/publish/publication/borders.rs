//! Decides which nodes are published as border nodes.
//!
//! Without any border node, each node would have to reach other clusters by itself, which their
//! firewalls do not allow. So while a peer depends on them, the last border nodes stay even if they
//! lose their label. The label value `false` removes them anyway.

use std::collections::BTreeSet;

use landbridge_kvstore_schema::{
    BORDER_LABEL, ClusterName, MAX_BORDER_NODES, Node, ObjectName, Peer, RecordName,
};
use landbridge_objects::Objects;

use super::{Publication, Subject};

#[derive(Default)]
pub(super) struct Borders {
    pub(super) nodes: BTreeSet<ObjectName>,
    /// Whether the traffic with any peer passes through forwarders.
    pub(super) are_needed: bool,
    /// Whether `nodes` has to be computed again.
    pub(super) are_outdated: bool,
}

impl Publication {
    /// Takes note of the connected clusters, on which prefilters and border nodes depend.
    pub fn set_peers<'a>(&mut self, peers: impl Iterator<Item = &'a (ClusterName, Peer)>) {
        let peers: Vec<_> = peers.collect();

        let are_needed = peers.iter().any(|(_, peer)| peer.forwarding.is_some());
        self.borders.are_outdated |= are_needed != self.borders.are_needed;
        self.borders.are_needed = are_needed;

        self.protect_peer_stores(peers.into_iter());
    }

    /// Takes note of a stored record, which may be a border node of an earlier publisher.
    pub(super) fn restore_border(&mut self, key: &str, value: &[u8]) {
        let origin = &self.facts.origin;
        if let Ok(RecordName::Node(name)) = origin.keyspace.parse(key.as_bytes())
            && Node::decode(origin, &name, value).is_ok_and(|node| node.is_border())
        {
            self.borders.are_outdated |= self.borders.nodes.insert(name);
        }
    }

    /// Updates the set of border nodes, and schedules the records of the nodes that join or leave it.
    pub(super) fn update_borders(&mut self) {
        if !std::mem::take(&mut self.borders.are_outdated) {
            return;
        }

        let nodes = self.borders.select(&self.objects);
        let changed = nodes.symmetric_difference(&self.borders.nodes);
        self.pending
            .affected
            .extend(changed.cloned().map(Subject::Node));
        self.borders.nodes = nodes;
    }
}

impl Borders {
    fn select(&self, objects: &Objects) -> BTreeSet<ObjectName> {
        let with_label = |value: Option<&'static str>| {
            let nodes = objects.nodes.values();
            nodes
                .filter(move |node| node.labels.get(BORDER_LABEL).map(String::as_str) == value)
                .map(|node| node.name.clone())
        };

        let labelled: BTreeSet<_> = with_label(Some("true")).take(MAX_BORDER_NODES).collect();
        if !labelled.is_empty() || !self.are_needed {
            return labelled;
        }

        let unlabelled = with_label(None);
        unlabelled
            .filter(|name| self.nodes.contains(name))
            .collect()
    }
}
