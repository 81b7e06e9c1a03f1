//! Keeps the node's endpoints (pod interfaces) in memory, and persists activated endpoints on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_agent_mesh::Mesh;
use landbridge_daemon::chain;
use landbridge_kvstore_schema::NamespacedName;
use tokio::task::block_in_place;
use tracing::warn;

use crate::datapath::endpoints::address_history::AddressHistory;
use crate::datapath::endpoints::record::{
    Activation, Attachment, ChainedInterface, EndpointRecord,
};
use crate::datapath::state_dir::{StateDir, StateError};
use crate::host::pod_cidr::PodCidr;
use crate::host::pod_network::PodNetwork;

/// Why no endpoint can be allocated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AllocateError {
    #[error("all addresses of the node's PodCIDR {} are taken: delete pods, or give the node a larger range", .0.first())]
    Exhausted(PodCidr),
    /// All endpoint IDs are in use. In practice, the pod CIDR runs out of addresses first.
    #[error("all 65535 endpoint ids of the node are taken")]
    NoFreeId,
    #[error(
        "interface {} of container {} belongs to pod {pod}: call DEL for it first",
        attachment.interface, attachment.container_id
    )]
    OtherPod {
        attachment: Attachment,
        pod: NamespacedName,
    },
    /// The host interface name, a hash of container ID and interface name, is already in use.
    #[error(
        "another container has the host interface {0}: call ADD again with another container id"
    )]
    NameTaken(String),
    #[error(
        "the CNI configuration and the agent disagree about chaining: use the configuration that the agent writes"
    )]
    Chaining,
}

#[derive(Debug, thiserror::Error)]
#[error("interface {} of container {} has no endpoint on this node: call ADD", .0.interface, .0.container_id)]
pub(crate) struct UnknownEndpoint(pub Attachment);

/// All endpoints of the node, keyed by container ID and interface name.
#[derive(Debug)]
pub(crate) struct EndpointTable {
    network: PodNetwork,
    state: StateDir,
    records: BTreeMap<Attachment, EndpointRecord>,
    history: AddressHistory,
}

impl EndpointTable {
    /// Reads the endpoints from disk.
    ///
    /// # Errors
    /// [`StateError`] if a file cannot be read or is malformed.
    pub(crate) fn load(network: PodNetwork, state: StateDir) -> Result<Self, StateError> {
        let mut records = state.endpoints()?;
        records.sort_by_key(|record| record.id);

        // Add the existing endpoints to the history of which pods have used each IP. The saved
        // history may lack them, because a new allocation is saved only in the endpoint's file.
        let mut history = state.address_history()?;
        for record in &records {
            for &address in record.allocated_addresses() {
                history.allocate(address, &record.pod());
            }
        }

        let records = records
            .into_iter()
            .map(|record| (record.attachment.clone(), record))
            .collect();
        Ok(Self {
            network,
            state,
            records,
            history,
        })
    }

    pub(crate) const fn network(&self) -> PodNetwork {
        self.network
    }

    /// Deletes the saved pod CIDR, so that the next node setup reads it from the store again.
    pub(crate) fn forget_cidr(&self) -> Result<(), StateError> {
        self.state.forget_pod_cidr()
    }

    pub(crate) fn get(&self, attachment: &Attachment) -> Option<&EndpointRecord> {
        self.records.get(attachment)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.records.values()
    }

    /// Allocates an endpoint ID and a pod IP for a container interface. A repeated call returns the
    /// same endpoint. In CNI chaining mode, `chained` has the interface and IPs that the other CNI
    /// chose.
    ///
    /// The endpoint is saved to disk only when it is activated. If the agent stops before that, the
    /// CNI plugin removes the interface.
    ///
    /// # Errors
    /// Returns an [`AllocateError`], in which case nothing is allocated.
    pub(crate) fn allocate(
        &mut self,
        attachment: &Attachment,
        pod: &NamespacedName,
        chained: Option<ChainedInterface>,
    ) -> Result<&EndpointRecord, AllocateError> {
        if let Some(record) = self.records.get(attachment) {
            if record.pod() != *pod {
                return Err(AllocateError::OtherPod {
                    attachment: attachment.clone(),
                    pod: record.pod(),
                });
            }
            return Ok(&self.records[attachment]);
        }

        let (host_interface, chained_ips) = match chained {
            Some(interface) => (interface.host_interface, interface.addresses),
            None => (attachment.host_interface(), Vec::new()),
        };
        if self
            .iter()
            .any(|record| record.host_interface == host_interface)
        {
            return Err(AllocateError::NameTaken(host_interface));
        }

        let address = self.select_address(pod, &chained_ips)?;
        let id = self.lowest_free_id().ok_or(AllocateError::NoFreeId)?;

        let record = EndpointRecord {
            id,
            attachment: attachment.clone(),
            namespace: pod.namespace.clone(),
            pod: pod.name.clone(),
            address,
            host_interface,
            chained: chained_ips,
            paced_rate: 0,
            activation: None,
        };
        for &address in record.allocated_addresses() {
            self.history.allocate(address, pod);
        }
        Ok(self.records.entry(attachment.clone()).or_insert(record))
    }

    /// Selects a free IP from the node's pod CIDR. In CNI chaining mode, returns the first IP that
    /// the other CNI assigned instead.
    fn select_address(
        &self,
        pod: &NamespacedName,
        chained_ips: &[IpAddr],
    ) -> Result<IpAddr, AllocateError> {
        let used_ips: BTreeSet<_> = self.iter().map(|record| record.address).collect();
        match (self.network.cidr(), chained_ips.first()) {
            (Some(cidr), None) => self
                .history
                .free_address(cidr, pod, &used_ips)
                .ok_or(AllocateError::Exhausted(cidr)),
            (None, Some(address)) => Ok(*address),
            _ => Err(AllocateError::Chaining),
        }
    }

    fn lowest_free_id(&self) -> Option<u16> {
        let used_ids: BTreeSet<_> = self.iter().map(|record| record.id).collect();
        (1..=u16::MAX).find(|id| !used_ids.contains(id))
    }

    /// Sets the egress rate limit of an endpoint. Has no effect once the endpoint is activated.
    pub(crate) fn pace(&mut self, attachment: &Attachment, bits_per_second: u64) {
        if let Some(record) = self
            .records
            .get_mut(attachment)
            .filter(|record| record.activation.is_none())
        {
            record.paced_rate = bits_per_second;
        }
    }

    /// Marks an endpoint as activated, and saves it to disk. Does nothing for an unknown endpoint.
    ///
    /// # Errors
    /// [`StateError`]; the endpoint is unchanged then.
    pub(crate) fn activate(
        &mut self,
        attachment: &Attachment,
        activation: Activation,
    ) -> Result<(), StateError> {
        let Some(record) = self.records.get_mut(attachment) else {
            return Ok(());
        };
        if record.activation.as_ref() == Some(&activation) {
            return Ok(());
        }

        let activated = EndpointRecord {
            activation: Some(activation),
            ..record.clone()
        };
        self.state.save_endpoint(&activated)?;
        *record = activated;
        Ok(())
    }

    /// Releases the id and the address of an endpoint. Returns its record if it existed.
    ///
    /// # Errors
    /// [`StateError`]; the endpoint still exists then.
    pub(crate) fn release(
        &mut self,
        attachment: &Attachment,
    ) -> Result<Option<EndpointRecord>, StateError> {
        let Some(record) = self.records.get(attachment) else {
            return Ok(None);
        };
        let id = record.id;

        // Save the pod IP history before deleting the endpoint, so that the IP cannot look as if it
        // had never been used after a crash.
        for &address in record.allocated_addresses() {
            self.history.release(address, record.pod());
        }
        self.save_history();
        self.state.delete_endpoint(id)?;
        Ok(self.records.remove(attachment))
    }

    pub(super) const fn history(&self) -> &AddressHistory {
        &self.history
    }

    /// Returns the epoch that other nodes must confirm before they exchange packets with an endpoint.
    pub(super) fn required_epoch(&self, record: &EndpointRecord) -> u64 {
        let addresses = record.allocated_addresses().iter();
        let epochs = addresses.map(|&address| self.history.required_epoch(address));
        epochs.max().unwrap_or_default()
    }

    /// Protects a new pod from traffic that is meant for the previous owner of its IP address.
    ///
    /// With CNI chaining, the address may have belonged to a pod on another node. The new pod is
    /// then *fenced*: it exchanges no traffic with a node until that node has learned that the old
    /// pod is gone.
    pub(super) fn fence_moved_addresses(&mut self, attachment: &Attachment, mesh: &Mesh) {
        let mut has_changed = self.note_other_owners(mesh);

        // A repeated CNI ADD must not fence a pod that is already running.
        if let Some(record) = self.records.get(attachment)
            && record.activation.is_none()
        {
            for &address in &record.chained {
                let epoch = mesh.withdrawal_epoch(address);
                has_changed |= self.history.raise_epoch(address, epoch);
            }
        }

        if has_changed {
            self.save_history();
        }
    }

    /// Finds the addresses that another CNI has given to a local pod, while the store lists them for
    /// a different pod. Returns whether the history changed.
    fn note_other_owners(&mut self, mesh: &Mesh) -> bool {
        let mut has_changed = false;

        for record in self.records.values() {
            for &address in &record.chained {
                if let Some(owner) = mesh.published_pod(address)
                    && owner != record.pod()
                {
                    has_changed |= self.history.note_published(address, owner);
                }
            }
        }

        has_changed
    }

    /// Updates the history of which pods have used each IP, based on the pod IPs that are published
    /// in the store. Call this only when `mesh` contains all store records.
    pub(super) fn follow_store(&mut self, mesh: &Mesh) {
        let mut has_changed = self.history.follow_node_removals(mesh.epoch());
        has_changed |= self.history.close_gap(mesh.epoch());

        // Add IPs to the pod IP history if no local endpoint uses them but the store still lists
        // them for a pod. The history may lack them if the Pod object got its IP after the pod
        // ended, or if the node lost its state directory.
        let taken: BTreeSet<IpAddr> = self
            .iter()
            .flat_map(EndpointRecord::allocated_addresses)
            .copied()
            .collect();
        let cidr = self.network.cidr();
        for address in cidr
            .iter()
            .flat_map(|cidr| mesh.published_addresses(cidr.first()))
        {
            if !taken.contains(&address)
                && let Some(pod) = mesh.published_pod(address)
            {
                has_changed |= self.history.note_published(address, pod);
            }
        }

        has_changed |= self.note_other_owners(mesh);
        has_changed |= self
            .history
            .follow_withdrawals(mesh.epoch(), |address| mesh.published_pod(address));
        if has_changed {
            self.history.forget_oldest(&taken);
            self.save_history();
        }
    }

    /// Saves the pod IP history to disk. An error is only logged, because a full disk must not
    /// prevent pod deletion. The next change saves the whole history again.
    fn save_history(&self) {
        if let Err(error) = block_in_place(|| self.state.save_address_history(&self.history)) {
            warn!(error = chain(&error), "cannot save the pod IP history");
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn table(folder: &std::path::Path, cidr: &str) -> EndpointTable {
        EndpointTable::load(
            PodNetwork::Cidr(crate::host::pod_cidr::tests::cidr(cidr)),
            StateDir::open(folder).unwrap(),
        )
        .unwrap()
    }

    fn attachment(number: u8) -> Attachment {
        Attachment {
            container_id: format!("container-{number}"),
            interface: "eth0".to_owned(),
        }
    }

    fn pod(number: u8) -> NamespacedName {
        NamespacedName::new("shop", &format!("cart-{number}")).unwrap()
    }

    fn activation() -> Activation {
        Activation {
            pod_mac: [2; 6],
            host_mac: [4; 6],
            network_namespace: "/run/netns/x".to_owned(),
            is_rate_limited: false,
            network: "landbridge".to_owned(),
        }
    }

    #[test]
    fn endpoints_survive_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let mut first = table(folder.path(), "10.1.2.0/24");
        let before = first
            .allocate(&attachment(1), &pod(1), None)
            .unwrap()
            .clone();
        assert_eq!(
            (before.id, before.address.to_string().as_str()),
            (1, "10.1.2.3")
        );
        assert_eq!(
            *first.allocate(&attachment(1), &pod(1), None).unwrap(),
            before,
            "a second call returns the same endpoint"
        );
        first.activate(&attachment(1), activation()).unwrap();
        first.allocate(&attachment(2), &pod(2), None).unwrap();
        first.release(&attachment(2)).unwrap().unwrap();
        first.allocate(&attachment(3), &pod(3), None).unwrap();
        drop(first);

        let second = table(folder.path(), "10.1.2.0/24");
        let restored: Vec<_> = second.iter().cloned().collect();
        assert_eq!(
            restored,
            [EndpointRecord {
                activation: Some(activation()),
                ..before
            }]
        );
    }

    #[test]
    fn an_attachment_belongs_to_one_pod() {
        let folder = tempfile::tempdir().unwrap();
        let mut table = table(folder.path(), "10.1.2.0/24");
        table.allocate(&attachment(1), &pod(1), None).unwrap();
        let error = table.allocate(&attachment(1), &pod(2), None).unwrap_err();
        assert!(
            error.to_string().contains("belongs to pod shop/cart-1"),
            "{error}"
        );
    }

    #[test]
    fn a_full_pod_cidr_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let mut table = table(folder.path(), "10.1.2.0/29");
        for number in 0..4 {
            table
                .allocate(&attachment(number), &pod(number), None)
                .unwrap();
        }
        let error = table.allocate(&attachment(9), &pod(9), None).unwrap_err();
        assert!(error.to_string().contains("10.1.2.0/29"), "{error}");
        table.release(&attachment(2)).unwrap();
        table.allocate(&attachment(9), &pod(9), None).unwrap();
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        /// Ids and addresses stay unique, and the disk has the same endpoints as the memory.
        #[test]
        fn ids_and_addresses_are_unique(calls in prop::collection::vec((any::<bool>(), 0u8..12), 1..40)) {
            let folder = tempfile::tempdir().unwrap();
            let mut first = table(folder.path(), "10.1.2.0/28");
            for (allocates, number) in calls {
                if allocates {
                    first.allocate(&attachment(number), &pod(number), None).unwrap();
                    first.activate(&attachment(number), activation()).unwrap();
                } else {
                    first.release(&attachment(number)).unwrap();
                }
                let addresses: BTreeSet<_> = first.iter().map(|record| record.address).collect();
                let ids: BTreeSet<_> = first.iter().map(|record| record.id).collect();
                prop_assert_eq!((addresses.len(), ids.len()), (first.iter().count(), first.iter().count()));
            }
            let before: Vec<_> = first.iter().cloned().collect();
            drop(first);
            prop_assert_eq!(table(folder.path(), "10.1.2.0/28").iter().cloned().collect::<Vec<_>>(), before);
        }
    }
}
