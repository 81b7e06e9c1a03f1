//! Finds the nodes that may still mistake a local pod for an earlier pod with the same address.
//!
//! A *fence* blocks traffic between the pod and such a node until the node confirms a recent enough
//! *epoch*, which is a marker in this cluster's stream of records. A cluster that has never
//! confirmed an epoch, such as a cluster with an older version, counts as up to date. It could
//! otherwise never reach a reused address again.

use std::collections::BTreeMap;
use std::net::IpAddr;

use imbl::OrdMap;
use landbridge_bpf_maps::{Address, NOT_WITHDRAWN};
use landbridge_kvstore_schema::{
    ClusterName, Confirmations, Epoch, IpOrPrefix, IpPrefix, LandbridgeRecord as _, NamespacedName,
    RecordName,
};

use super::Mesh;
use super::other_cni::OtherCni;
use super::withdrawals::Withdrawals;
use crate::{ApplyError, EpochProgress, MeshNode, NodeRef, Problem};

/// Tracks positions (epochs) in each cluster's stream of store updates, in order to find the nodes
/// that have not yet learned that a local pod reuses an IP address.
#[derive(Clone, Debug, Default)]
pub(super) struct Epochs {
    own: Epoch,
    of_peers: BTreeMap<ClusterName, u64>,
    /// For each cluster, how far its nodes have applied this cluster's stream of record changes.
    confirmations: OrdMap<ClusterName, Confirmations>,
    /// For each local pod, the version of this cluster's state that other nodes must have applied,
    /// so that they do not mistake the pod for an earlier pod with the same IP. See
    /// [`Mesh::set_required_epochs`].
    required: BTreeMap<u32, u64>,
    /// The withdrawn pod IPs of all nodes. They are tracked only with CNI chaining.
    withdrawals: Withdrawals,
}

/// A published pod IP that another CNI may later give to a pod on any node.
#[derive(Debug)]
pub(super) struct MovableAddress {
    address: IpAddr,
    pod: NamespacedName,
}

/// The contents of the `FENCES` and `STALE_NODES` maps, which block traffic between pods with
/// reused addresses and nodes with outdated records. Both maps are empty while all nodes are
/// sufficiently up to date.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fences {
    /// How far a node must have applied this cluster's record changes to reach each pod, as an
    /// epoch number. The key is the pod's interface index.
    pub pods: BTreeMap<u32, u64>,
    /// How far each lagging node has applied this cluster's record changes, as an epoch number. The
    /// keys are the node's underlay addresses.
    pub stale_nodes: BTreeMap<Address, u64>,
}

struct StaleNode<'a> {
    node: &'a MeshNode,
    confirmed: u64,
}

impl Epochs {
    /// Updates the version number of this cluster's published state from its store record. If the
    /// record was deleted, the previous number is kept.
    pub(super) fn apply_own(&mut self, value: Option<&[u8]>) -> Result<(), ApplyError> {
        if let Some(value) = value {
            self.own = Epoch::decode(Epoch::KEY, value)?;
        }
        Ok(())
    }

    pub(super) fn apply_copy(
        &mut self,
        peer: ClusterName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        match value {
            Some(value) => self
                .of_peers
                .insert(peer, Epoch::decode(key, value)?.number),
            None => self.of_peers.remove(&peer),
        };
        Ok(())
    }

    /// Updates how far the nodes of the cluster `reader` have applied this cluster's record
    /// changes. If the store key is deleted, the last value is kept, because a deletion does not
    /// mean that lagging nodes have caught up.
    pub(super) fn apply_confirmations(
        &mut self,
        reader: ClusterName,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        if let Some(value) = value {
            self.confirmations
                .insert(reader, Confirmations::decode(key, value)?);
        }
        Ok(())
    }

    pub(super) fn forget_peer(&mut self, peer: &ClusterName) {
        self.confirmations.remove(peer);
    }
}

impl Mesh {
    /// Returns the latest version of the local cluster's published state that this node has
    /// received.
    pub const fn epoch(&self) -> Epoch {
        self.epochs.own
    }

    /// Returns the latest version of each cluster's published state that this node has received. A
    /// version counts as applied only once the next update of the BPF maps has succeeded.
    pub fn epochs(&self) -> BTreeMap<ClusterName, u64> {
        let mut epochs = self.epochs.of_peers.clone();
        if self.epochs.own.number > 0 {
            epochs.insert(self.local.cluster.clone(), self.epochs.own.number);
        }
        epochs
    }

    /// Returns how far the nodes of the mesh have applied this cluster's records.
    pub fn epoch_progress(&self) -> EpochProgress {
        EpochProgress {
            epoch: self.epochs.own.number,
            confirmations: self.epochs.confirmations.clone(),
        }
    }

    /// Returns the number of nodes in this cluster.
    pub fn cluster_size(&self) -> usize {
        self.records.own.nodes().len()
    }

    /// Returns the addresses in `cidr` that this cluster publishes.
    pub fn published_addresses(&self, cidr: IpPrefix) -> impl Iterator<Item = IpAddr> {
        self.records.own.addresses_within(cidr)
    }

    /// Returns the pod for which this cluster publishes an address.
    pub fn published_pod(&self, address: IpAddr) -> Option<NamespacedName> {
        self.records
            .own
            .ips()
            .get(&IpOrPrefix::address(address))?
            .pod()
    }

    /// Returns an epoch that follows every withdrawal of `address` on any node of this cluster.
    /// Returns 0 without CNI chaining, because an address then stays on one node.
    pub fn withdrawal_epoch(&self, address: IpAddr) -> u64 {
        self.epochs.withdrawals.epoch_of(address)
    }

    /// Returns the [`Mesh::withdrawal_epoch`] of addresses that this node knows nothing about.
    pub const fn base_withdrawal_epoch(&self) -> u64 {
        self.epochs.withdrawals.base_epoch()
    }

    /// Records that the agent has listed the store. Unlike a watch, a list does not show which
    /// addresses were withdrawn, so every address counts as withdrawn just now.
    pub fn note_listed(&mut self) {
        if self.settings.other_cni == OtherCni::Chained {
            let next_epoch = self.epochs.own.number.saturating_add(1);
            self.epochs.withdrawals.assume_all_before(next_epoch);
        }
    }

    /// Returns the pod IP that one of this cluster's records publishes, if another CNI manages it.
    pub(super) fn movable_address(&self, name: &RecordName) -> Option<MovableAddress> {
        let RecordName::Ip(ip) = name else {
            return None;
        };
        if self.settings.other_cni != OtherCni::Chained {
            return None;
        }

        let address = ip.covered().network();
        let pod = self.published_pod(address)?;
        Some(MovableAddress { address, pod })
    }

    /// Records a withdrawal if an address is no longer published for its earlier pod.
    pub(super) fn note_if_withdrawn(&mut self, earlier: &MovableAddress) {
        if self.published_pod(earlier.address).as_ref() != Some(&earlier.pod) {
            let next_epoch = self.epochs.own.number.saturating_add(1);
            self.epochs.withdrawals.insert(earlier.address, next_epoch);
        }
    }

    /// Sets how far other nodes must have applied this cluster's record changes before they may
    /// exchange packets with each pod. `required` maps a pod's interface index to an epoch number.
    pub fn set_required_epochs(&mut self, required: BTreeMap<u32, u64>) {
        self.epochs.required = required;
    }

    /// Returns the map entries that isolate pods with reused addresses from nodes with outdated
    /// records. It uses the nodes from the last computation of the map contents.
    pub fn fences(&self) -> Fences {
        let stale_nodes = self.stale_nodes();
        let oldest = stale_nodes.iter().map(|stale| stale.confirmed).min();

        let mut fences = Fences::default();
        for (&interface, &required) in &self.epochs.required {
            if required == NOT_WITHDRAWN || oldest.is_some_and(|oldest| oldest < required) {
                fences.pods.insert(interface, required);
            }
        }
        for StaleNode { node, confirmed } in stale_nodes {
            for address in node.underlay_addresses() {
                fences.stale_nodes.insert(address.into(), confirmed);
            }
        }
        fences
    }

    /// Returns the other nodes that may still attribute a local pod's address to an earlier pod,
    /// because they have not confirmed applying enough of this cluster's record changes.
    fn stale_nodes(&self) -> Vec<StaleNode<'_>> {
        // Find the version of this cluster's state that a node needs in order to know about every
        // IP reuse by a local pod. Skip pods whose address the store still lists under an earlier
        // pod, because they are isolated from all other nodes anyway.
        let epochs = self.epochs.required.values().copied();
        let Some(required) = epochs.filter(|epoch| *epoch != NOT_WITHDRAWN).max() else {
            return Vec::new();
        };
        let Some(topology) = &self.caches.last_topology else {
            return Vec::new();
        };

        let mut stale_nodes = Vec::new();
        for (cluster, confirmations) in &self.epochs.confirmations {
            // Each cluster reports one version of this cluster's state that its nodes have applied,
            // and lists stalled nodes as exceptions. If that version is too old, any of its nodes
            // may be outdated. Otherwise, only the stalled nodes may be.
            let names: Vec<_> = match self.records_of(cluster) {
                Some(records) if confirmations.epoch < required => records.nodes().keys().collect(),
                _ => confirmations.stalled.keys().collect(),
            };

            for name in names {
                let confirmed = confirmations.epoch_of(name);
                let name = NodeRef {
                    cluster: cluster.clone(),
                    node: name.clone(),
                };
                if confirmed < required
                    && !self.local.is_this_node(&name)
                    && let Some(node) = topology.node(&name)
                {
                    stale_nodes.push(StaleNode { node, confirmed });
                }
            }
        }
        stale_nodes
    }

    /// Explains why the pod at `interface` cannot exchange packets with the address `peer`, if the
    /// reason is that the peer's node may still mistake the pod for an earlier pod.
    pub(super) fn fence_towards(
        &self,
        pod: &NamespacedName,
        interface: u32,
        peer: IpAddr,
    ) -> Option<Problem> {
        let node = self.caches.last_topology.as_ref()?.node_with(peer);
        let stale_nodes = self.stale_nodes();
        let stale = stale_nodes.iter().find(|stale| Some(stale.node) == node);
        self.fence_problem(pod, interface, stale)
    }

    /// Returns a problem for the first pod that is isolated from a reachable node because that
    /// node's records are outdated. Unreachable nodes are ignored, because the isolation makes no
    /// difference to them.
    pub(super) fn problem_of_fences(&self) -> Option<Problem> {
        let stale_nodes = self.stale_nodes();
        let oldest = stale_nodes
            .iter()
            .filter(|stale| self.observed.reachability.is_reachable(&stale.node.name))
            .min_by_key(|stale| stale.confirmed);

        self.observed
            .endpoints
            .values()
            .find_map(|endpoint| self.fence_problem(&endpoint.pod, endpoint.interface, oldest))
    }

    fn fence_problem(
        &self,
        pod: &NamespacedName,
        interface: u32,
        stale: Option<&StaleNode<'_>>,
    ) -> Option<Problem> {
        let required = *self.epochs.required.get(&interface)?;
        if required == NOT_WITHDRAWN {
            return Some(Problem::AddressNotWithdrawn { pod: pod.clone() });
        }

        let stale = stale?;
        (stale.confirmed < required).then(|| Problem::ReusedAddress {
            pod: pod.clone(),
            node: stale.node.name.clone(),
        })
    }
}
