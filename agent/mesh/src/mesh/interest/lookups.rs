//! Reads single pods and identities of other clusters for a while, when a flow, a socket or an
//! operator's question concerns them.

use std::net::IpAddr;

use landbridge_bpf_verdict::identity::is_allocated;
use landbridge_kvstore_schema::{ClusterName, IpOrPrefix, NumericIdentity, RecordSelection, Topic};

use crate::Mesh;
use crate::nodes::topology::Topology;
use crate::records::IpOwner;

/// How many addresses and identities flows may look up between two expiries. A pod that scans the
/// mesh must not make its node read all records.
const MAX_FLOW_LOOKUPS: usize = 4096;

impl Mesh {
    /// Returns the selection that tells which pods have `addresses`, and which labels they have. It
    /// leaves out what the node knows without a look-up.
    ///
    /// The identity of a pod is in its record. So call this again when the selection has arrived.
    pub fn pods_at(&self, addresses: impl IntoIterator<Item = IpAddr>) -> RecordSelection {
        let mut records = RecordSelection::default();

        for address in addresses {
            let Some((cluster, owner)) = self.remote_pod_at(address) else {
                continue;
            };
            self.add_lookup(
                cluster,
                Topic::PodAt(address),
                owner.is_some(),
                &mut records,
            );
            records.add(&self.labels_of(owner.map(|owner| owner.identity.0)));
        }
        records
    }

    /// Returns the selection that has the labels of `identities`. It leaves out the identities that
    /// the node knows without a look-up.
    pub fn labels_of(&self, identities: impl IntoIterator<Item = u32>) -> RecordSelection {
        let mut records = RecordSelection::default();

        for identity in identities {
            let number = NumericIdentity(identity);
            let mut peers = self.records.peers.iter();
            let owner = peers.find(|(_, peer)| peer.records.id().is_some_and(|id| id.owns(number)));

            if let Some((cluster, peer)) = owner
                && !self.is_unread_pod(identity)
            {
                let is_known = peer.records.identities().contains_key(&number);
                self.add_lookup(cluster, Topic::Identity(identity), is_known, &mut records);
            }
        }
        records
    }

    /// Reads `records` until the second [expiry](Mesh::expire_interest) from now.
    pub fn look_up(&mut self, records: &RecordSelection) {
        if self.selects_records() {
            self.interest.lookups.add(records);
            self.interest
                .lookups
                .coarsen(RecordSelection::MAX_WANTED_SIZE);
            self.interest.request(records);
        }
    }

    /// Whether there is room to look up records only for the names in flows.
    pub fn may_look_up_flows(&self) -> bool {
        self.interest.lookups.size() < MAX_FLOW_LOOKUPS
    }

    /// Whether `identity` stands for the pods of a cluster whose records this node does not read.
    pub fn is_unread_pod(&self, identity: u32) -> bool {
        let local_part = identity & ((1 << self.identity_bits()) - 1);
        let is_of_peer = !self.local.id.owns(NumericIdentity(identity));

        self.selects_records() && is_allocated(identity) && local_part == 0 && is_of_peer
    }

    /// Whether the lack of an ipcache entry for an address in the mesh shows that no pod has it.
    pub(in crate::mesh) fn would_know_pod_at(&self, topology: &Topology, address: IpAddr) -> bool {
        let Some(cluster) = self.peer_with_pod_address(topology, address) else {
            return true;
        };

        // A record that has just arrived gets its entry only in the next pass.
        self.interest.has_read(cluster, &Topic::PodAt(address))
            && self.ip_owner(cluster, address).is_none()
    }

    /// Returns the `addresses` that a pod of another cluster may have, each with that cluster.
    pub(super) fn remote_pod_addresses(
        &self,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) -> impl Iterator<Item = (&ClusterName, IpAddr)> {
        addresses.into_iter().filter_map(|address| {
            let topology = self.caches.last_topology.as_ref()?;
            Some((self.peer_with_pod_address(topology, address)?, address))
        })
    }

    pub(super) fn ip_owner(&self, cluster: &ClusterName, address: IpAddr) -> Option<&IpOwner> {
        let records = self.records_of(cluster)?;
        records.ips().get(&IpOrPrefix::address(address))
    }

    /// Adds `topic` to `records` if the node needs a look-up to know it, or to keep knowing it.
    fn add_lookup(
        &self,
        cluster: &ClusterName,
        topic: Topic<'_>,
        is_known: bool,
        records: &mut RecordSelection,
    ) {
        let cluster = cluster.as_str();
        let is_looked_up = self.interest.requested.has(cluster, &topic);

        if (is_looked_up || !is_known) && !self.interest.required.has(cluster, &topic) {
            records.insert(cluster, topic);
        }
    }

    /// Returns the peer in which a pod may have `address`, and that pod if the node has its record.
    fn remote_pod_at(&self, address: IpAddr) -> Option<(&ClusterName, Option<&IpOwner>)> {
        if let Some((cluster, _)) = self.remote_pod_addresses([address]).next() {
            return Some((cluster, self.ip_owner(cluster, address)));
        }

        // A pod outside of its node's pod CIDRs is always read, but its identity is not.
        let mut clusters = self.caches.block_users.of(address);
        clusters.find_map(|cluster| Some((cluster, Some(self.ip_owner(cluster, address)?))))
    }

    fn peer_with_pod_address<'a>(
        &self,
        topology: &'a Topology,
        address: IpAddr,
    ) -> Option<&'a ClusterName> {
        let node = topology.node_with(address)?;
        let cluster = &node.name.cluster;
        (*cluster != self.local.cluster && !node.has(address)).then_some(cluster)
    }
}
