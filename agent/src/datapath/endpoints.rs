//! Manages the lifecycle of the node's endpoints (pod interfaces): handles CNI requests, and cleans
//! up after crashes and deleted interfaces.
//!
//! ```text
//! ADD   ─► allocate ─ waits for the pod's identity ─► address and interface name
//!       ─► activate ─ waits until the maps have the endpoint and its policy ─► packets flow
//! CHECK ─► check
//! DEL   ─► delete ─ waits for the next reconciliation ─► the endpoint is in no map
//! ```
//!
//! - The reconciler's task owns [`Endpoints`] and lends it the datapath, so that maps and programs keep one
//!   writer.
//! - An interface without programs lets every packet through. So programs are attached before the endpoint is
//!   activated, and on deletion the interface goes first, then its programs, then the address.
//! - Activated endpoints are on disk, see [`EndpointTable`].

pub(crate) mod address_history;
mod gateways;
pub(crate) mod record;
mod requests;
mod table;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_agent_mesh::{LocalEndpoint, Mesh};
use landbridge_bpf_maps::{Address, NOT_WITHDRAWN};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::{IpPrefix, LocalPod, NamespacedName, RecordSelection};
use tokio::task::block_in_place;
use tracing::{info, warn};

pub(crate) use self::requests::{EndpointClient, EndpointError, EndpointRequest, NewEndpoint};
pub(crate) use self::table::{AllocateError, EndpointTable};

use self::requests::{Allocation, Reply};
use self::table::UnknownEndpoint;
use crate::datapath::endpoints::record::{Activation, Attachment, EndpointRecord};
use crate::datapath::writer::DatapathWriter;
use crate::host::netlink::Netlink;
use crate::host::node_network::NodeNetworkError;
use crate::host::pod_namespaces::NamespacePaths;
use crate::host::pod_network::{PodNetwork, set_up_host_side};
use crate::host::proxy_namespace::PROXY_INTERFACE;
use crate::host::sysctl;

pub(crate) struct Endpoints {
    table: EndpointTable,
    /// Index of the host interface of each activated endpoint.
    interfaces: BTreeMap<Attachment, u32>,
    pending: Vec<PendingRequest>,
    netlink: Arc<Netlink>,
    policy_audit_mode: bool,
    /// The node's new pod CIDR, while pods still have addresses from the old pod CIDR.
    next_cidr: Option<IpPrefix>,
    /// Whether the activated endpoints changed since [`Endpoints::take_changes`].
    is_changed: bool,
}

/// A CNI request whose reply has to wait for data from the store or for a BPF map update.
enum PendingRequest {
    /// An IP allocation request that waits until the pod has a security identity.
    Allocate(NewEndpoint, Reply<Allocation>),
    /// A request to enable a pod's traffic, which waits until the BPF maps contain the endpoint.
    Activate {
        attachment: Attachment,
        reply: Reply<()>,
        /// The records of other clusters that its policies needed when the endpoint entered the maps.
        needed_records: Option<RecordSelection>,
    },
    /// A deletion request that waits until the reconciler has removed the endpoint from the BPF
    /// maps.
    Delete { reply: Reply<()> },
}

impl Endpoints {
    /// Restores the endpoints of the previous agent.
    ///
    /// The BPF programs are reattached. An endpoint whose interface is gone is deleted.
    ///
    /// # Errors
    /// If interfaces cannot be read or an endpoint cannot be deleted.
    pub(crate) async fn restore(
        table: EndpointTable,
        netlink: Arc<Netlink>,
        policy_audit_mode: bool,
        datapath: &mut DatapathWriter,
    ) -> Result<Self, EndpointError> {
        let mut endpoints = Self {
            table,
            interfaces: BTreeMap::new(),
            pending: Vec::new(),
            netlink,
            policy_audit_mode,
            next_cidr: None,
            is_changed: true,
        };
        endpoints.delete_without_interface(datapath).await?;
        endpoints.delete_unfinished()?;
        endpoints.attach_programs(datapath)?;
        info!(endpoints = endpoints.iter().count(), "endpoints restored");
        Ok(endpoints)
    }

    pub(crate) const fn network(&self) -> PodNetwork {
        self.table.network()
    }

    /// Deletes the saved pod CIDR, so that the next node setup reads it from the store again.
    pub(crate) fn forget_cidr(&self) -> Result<(), EndpointError> {
        Ok(self.table.forget_cidr()?)
    }

    /// Sets the pod CIDR that the node is about to switch to, or `None` if no switch is pending.
    /// New endpoints are refused while a switch is pending. Returns whether the value changed.
    pub(crate) fn set_next_cidr(&mut self, cidr: Option<IpPrefix>) -> bool {
        std::mem::replace(&mut self.next_cidr, cidr) != cidr
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &EndpointRecord> {
        self.table.iter()
    }

    pub(crate) fn is_any_paced(&self) -> bool {
        self.iter().any(|record| record.paced_rate > 0)
    }

    /// Returns the index of the host interface of each activated endpoint.
    pub(crate) const fn interfaces(&self) -> &BTreeMap<Attachment, u32> {
        &self.interfaces
    }

    /// Records which IPs of deleted pods the cluster no longer publishes. Call this only when
    /// `mesh` contains all store records.
    pub(crate) fn follow_store(&mut self, mesh: &Mesh) {
        self.table.follow_store(mesh);
    }

    /// Returns, by pod interface index, the version (epoch) of this cluster's state that other
    /// nodes must confirm before they exchange packets with the pod. This proves that they no
    /// longer associate its IP with an earlier pod.
    ///
    /// `is_stale_backend` says whether this node still uses an address of the given pod as the
    /// backend address of an earlier pod. Such a pod is isolated from all other pods.
    pub(crate) fn required_epochs(
        &self,
        is_stale_backend: impl Fn(IpAddr, &NamespacedName) -> bool,
    ) -> BTreeMap<u32, u64> {
        let epochs = self.iter().filter_map(|record| {
            let interface = *self.interfaces.get(&record.attachment)?;
            let pod = record.pod();
            let mut addresses = record.addresses(self.network()).into_iter();

            let epoch = if addresses.any(|address| is_stale_backend(address, &pod)) {
                NOT_WITHDRAWN
            } else {
                self.table.required_epoch(record)
            };
            Some((interface, epoch))
        });
        epochs.collect()
    }

    /// Returns the epoch by which this cluster has stopped publishing the IPs of this node's
    /// deleted pods. The cluster's epoch counter must reach this value before other nodes can
    /// confirm that they have forgotten those IPs.
    pub(crate) fn wanted_epoch(&self) -> u64 {
        self.table.history().wanted_epoch()
    }

    /// Returns the network namespace path of each pod whose interface is set up, by interface
    /// index. Gateway endpoints are left out, because they have no namespace of their own.
    pub(crate) fn namespace_paths(&self) -> NamespacePaths {
        let paths = self.iter().filter_map(|record| {
            let interface = *self.interfaces.get(&record.attachment)?;
            let path = &record.activation.as_ref()?.network_namespace;
            (!path.is_empty()).then(|| (interface, path.into()))
        });
        paths.collect()
    }

    /// Returns all endpoints whose interface is set up, by IP address. Returns `None` if they have
    /// not changed since the last call.
    pub(crate) fn take_changes(&mut self) -> Option<BTreeMap<IpAddr, LocalEndpoint>> {
        std::mem::take(&mut self.is_changed).then(|| self.activated())
    }

    fn activated(&self) -> BTreeMap<IpAddr, LocalEndpoint> {
        let activated = self.table.iter().filter_map(|record| {
            let activation = record.activation.as_ref()?;
            let endpoint = LocalEndpoint {
                interface: *self.interfaces.get(&record.attachment)?,
                mac: activation.pod_mac,
                host_mac: activation.host_mac,
                id: record.id,
                pod: record.pod(),
                is_audited: self.policy_audit_mode,
                is_rate_limited: activation.is_rate_limited,
            };
            let addresses = record.addresses(self.network()).into_iter();
            Some(addresses.map(move |address| (address, endpoint.clone())))
        });
        activated.flatten().collect()
    }

    /// Handles a request from the CNI plugin. Errors and CHECK results are sent immediately. Other
    /// replies are queued until [`Endpoints::answer_pending`] finds that they are ready.
    pub(crate) async fn handle(&mut self, request: EndpointRequest, datapath: &mut DatapathWriter) {
        // Errors from sending a reply are ignored, because they only mean that the caller has gone.
        match request {
            EndpointRequest::Allocate(new_endpoint, reply) => {
                match self.release_predecessors(&new_endpoint, datapath) {
                    Ok(()) => self
                        .pending
                        .push(PendingRequest::Allocate(new_endpoint, reply)),
                    Err(error) => drop(reply.send(Err(error))),
                }
            }
            EndpointRequest::Activate {
                attachment,
                activation,
                reply,
            } => match self.activate(&attachment, activation, datapath).await {
                Ok(()) => self.pending.push(PendingRequest::Activate {
                    attachment,
                    reply,
                    needed_records: None,
                }),
                Err(error) => drop(reply.send(Err(error))),
            },
            EndpointRequest::Check { attachment, reply } => {
                drop(reply.send(self.check(&attachment, datapath).await));
            }
            EndpointRequest::Delete { attachment, reply } => {
                match self.delete(&attachment, datapath).await {
                    Ok(()) => self.pending.push(PendingRequest::Delete { reply }),
                    Err(error) => drop(reply.send(Err(error))),
                }
            }
        }
    }

    /// Replies to the queued CNI requests that are ready, and drops requests whose caller has gone.
    /// All other requests stay in the queue.
    ///
    /// Call this after a reconciliation, or when the BPF maps are already up to date.
    /// `can_wait_for_records` says whether the store is expected to send missing records of other clusters.
    pub(crate) fn answer_pending(
        &mut self,
        mesh: &Mesh,
        datapath: &DatapathWriter,
        has_read_store: bool,
        can_wait_for_records: bool,
    ) {
        for request in std::mem::take(&mut self.pending) {
            match request {
                PendingRequest::Allocate(_, reply) if reply.is_closed() => {}
                PendingRequest::Activate { reply, .. } if reply.is_closed() => {}
                PendingRequest::Allocate(new_endpoint, reply) => {
                    // Allocate an IP only after the agent has read the whole store, because its pod
                    // CIDR and policies may be outdated until then.
                    let published_pod = if has_read_store && mesh.is_complete() {
                        mesh.pod(&new_endpoint.pod)
                            .filter(|pod| has_uid(pod, &new_endpoint.uid))
                    } else {
                        None
                    };
                    match published_pod {
                        Some(published) => {
                            let attachment = new_endpoint.attachment.clone();
                            let allocation = self.allocate(new_endpoint, published, datapath);
                            self.table.fence_moved_addresses(&attachment, mesh);
                            drop(reply.send(allocation));
                        }
                        None => self
                            .pending
                            .push(PendingRequest::Allocate(new_endpoint, reply)),
                    }
                }
                PendingRequest::Activate {
                    attachment,
                    reply,
                    mut needed_records,
                } => {
                    let Some(is_in_maps) = self.is_in_maps(&attachment, datapath) else {
                        drop(reply.send(Err(UnknownEndpoint(attachment).into())));
                        continue;
                    };
                    if is_in_maps && needed_records.is_none() {
                        let endpoint = self.table.get(&attachment);
                        needed_records = endpoint
                            .and_then(|endpoint| mesh.records_needed_to_start(&endpoint.namespace));
                    }

                    let has_records = needed_records
                        .as_ref()
                        .is_some_and(|records| mesh.has_records(records));
                    if is_in_maps && (has_records || !can_wait_for_records) {
                        drop(reply.send(Ok(())));
                    } else {
                        self.pending.push(PendingRequest::Activate {
                            attachment,
                            reply,
                            needed_records,
                        });
                    }
                }
                PendingRequest::Delete { reply } => drop(reply.send(Ok(()))),
            }
        }
    }

    /// Releases stale endpoints whose IP or interface name another CNI has given to a new pod. Such
    /// endpoints remain if the agent missed their CNI DEL.
    fn release_predecessors(
        &mut self,
        new_endpoint: &NewEndpoint,
        datapath: &mut DatapathWriter,
    ) -> Result<(), EndpointError> {
        let Some(chained) = &new_endpoint.chained else {
            return Ok(());
        };
        let is_replaced = |record: &&EndpointRecord| {
            let has_address = record
                .chained
                .iter()
                .any(|address| chained.addresses.contains(address));
            record.attachment != new_endpoint.attachment
                && (has_address || record.host_interface == chained.host_interface)
        };

        for record in self
            .table
            .iter()
            .filter(is_replaced)
            .cloned()
            .collect::<Vec<_>>()
        {
            self.release(&record.attachment, &record.host_interface, datapath)?;
        }
        Ok(())
    }

    /// Allocates an endpoint and IP addresses for a pod, and returns the settings for its
    /// interface. `published` is the pod's record in the store. Fails while the node's pod CIDR is
    /// changing.
    fn allocate(
        &mut self,
        new_endpoint: NewEndpoint,
        published: &LocalPod,
        datapath: &DatapathWriter,
    ) -> Result<Allocation, EndpointError> {
        let NewEndpoint {
            attachment,
            pod,
            chained,
            ..
        } = new_endpoint;
        if let Some(cidr) = self.next_cidr {
            return Err(EndpointError::OldPodCidr(cidr));
        }

        let network = self.network();
        let identity = published.identity;
        let record = self.table.allocate(&attachment, &pod, chained)?;
        info!(%pod, address = %record.address, endpoint = record.id, identity, "endpoint allocated");

        let mut allocation = Allocation {
            addresses: record.addresses(network),
            gateways: network.routers(),
            host_interface: record.host_interface.clone(),
            mtu: datapath.network().pod_mtu,
            identity,
            rate_limits: published.rate_limits,
        };

        // If the datapath paces the pod's egress, the CNI plugin must not limit it as well.
        let paced_rate = if datapath.can_pace() {
            std::mem::take(&mut allocation.rate_limits.egress)
        } else {
            0
        };
        self.table.pace(&attachment, paced_rate);
        Ok(allocation)
    }

    async fn activate(
        &mut self,
        attachment: &Attachment,
        activation: Activation,
        datapath: &mut DatapathWriter,
    ) -> Result<(), EndpointError> {
        let record = self
            .table
            .get(attachment)
            .ok_or_else(|| UnknownEndpoint(attachment.clone()))?;
        let name = record.host_interface.clone();
        let id = record.id;
        let pod = record.pod();
        let interface = self.netlink.existing(&name).await?;

        // No fence keeps this node away from the new pod, and its agent may have missed the deletion.
        if !self.interfaces.contains_key(attachment) {
            datapath.forget_earlier_pod(&record.addresses(self.network()))?;
        }

        // Attach the BPF programs before marking the endpoint as active, so that no packet passes
        // unchecked. They drop every packet until the endpoint is in the BPF maps.
        datapath.attach_endpoint(record)?;
        block_in_place(|| self.table.activate(attachment, activation))?;
        self.interfaces.insert(attachment.clone(), interface.index);
        self.is_changed = true;
        info!(%pod, endpoint = id, interface = name, "endpoint activated");
        Ok(())
    }

    async fn delete(
        &mut self,
        attachment: &Attachment,
        datapath: &mut DatapathWriter,
    ) -> Result<(), EndpointError> {
        let host_interface = match self.table.get(attachment) {
            Some(record) => record.host_interface.clone(),
            None => attachment.host_interface(),
        };
        if self.network().cidr().is_some() {
            self.netlink.remove_link(&host_interface).await?;
        }
        if let Some(record) = self.release(attachment, &host_interface, datapath)? {
            info!(pod = %record.pod(), endpoint = record.id, address = %record.address, "endpoint deleted");
        }
        Ok(())
    }

    /// Detaches the BPF programs of a deleted interface, and then frees the endpoint's ID and IP.
    fn release(
        &mut self,
        attachment: &Attachment,
        host_interface: &str,
        datapath: &mut DatapathWriter,
    ) -> Result<Option<EndpointRecord>, EndpointError> {
        datapath.detach_endpoint(host_interface)?;
        let record = block_in_place(|| self.table.release(attachment))?;
        if record.is_some() {
            self.interfaces.remove(attachment);
            self.is_changed = true;
        }
        Ok(record)
    }

    /// Verifies for CNI CHECK that an endpoint still has its interface, BPF programs and map
    /// entries.
    async fn check(
        &self,
        attachment: &Attachment,
        datapath: &DatapathWriter,
    ) -> Result<(), EndpointError> {
        let record = self
            .table
            .get(attachment)
            .ok_or_else(|| UnknownEndpoint(attachment.clone()))?;
        let broken = |defect| EndpointError::Broken {
            id: record.id,
            pod: record.pod(),
            defect,
        };

        if record.activation.is_none() {
            return Err(broken("was never activated"));
        }
        let interface = self.netlink.interface(&record.host_interface).await?;
        if interface.map(|interface| interface.index) != self.interfaces.get(attachment).copied() {
            return Err(broken("has lost its interface"));
        }
        if !datapath
            .attached_endpoints()?
            .contains(&record.host_interface)
        {
            return Err(broken("has lost its BPF programs"));
        }
        if self.is_in_maps(attachment, datapath) != Some(true) {
            return Err(broken("is not in the BPF maps"));
        }
        Ok(())
    }

    /// Returns whether the maps contain all addresses of an endpoint, or `None` if the endpoint is unknown.
    ///
    /// The endpoint's policy is then in the maps too, because policies are written first.
    fn is_in_maps(&self, attachment: &Attachment, datapath: &DatapathWriter) -> Option<bool> {
        let record = self.table.get(attachment)?;
        let interface = self.interfaces.get(attachment);
        let has_entry = |address: IpAddr| {
            let entry = datapath.maps().endpoints.get(&Address::from(address));
            entry.is_some_and(|entry| entry.id == record.id && Some(&entry.interface) == interface)
        };
        Some(record.addresses(self.network()).into_iter().all(has_entry))
    }

    /// Deletes endpoints whose interface disappeared without a CNI DEL, and reattaches the BPF
    /// programs to interfaces that were recreated.
    ///
    /// # Errors
    /// If interfaces cannot be read or an endpoint cannot be deleted.
    pub(crate) async fn delete_without_interface(
        &mut self,
        datapath: &mut DatapathWriter,
    ) -> Result<(), EndpointError> {
        let activated: Vec<_> = self
            .table
            .iter()
            .filter(|record| record.activation.is_some())
            .cloned()
            .collect();

        for record in activated {
            if let Some(interface) = self.netlink.interface(&record.host_interface).await? {
                let previous_index = self
                    .interfaces
                    .insert(record.attachment.clone(), interface.index);
                let is_recreated = previous_index.is_some_and(|index| index != interface.index);
                if is_recreated {
                    datapath.attach_endpoint(&record)?;
                }
                self.is_changed |= previous_index != Some(interface.index);
                continue;
            }

            warn!(
                pod = %record.pod(), endpoint = record.id, interface = record.host_interface,
                "the endpoint's interface is gone, deleting the endpoint"
            );
            self.release(&record.attachment, &record.host_interface, datapath)?;
        }
        Ok(())
    }

    /// Sets the host interfaces of pods up again, if another program has set them down, removed their
    /// neighbour entries, or turned off their forwarding.
    ///
    /// # Errors
    /// Returns the first error from netlink or from a kernel parameter.
    pub(crate) async fn repair_interfaces(&self) -> Result<(), NodeNetworkError> {
        // In CNI chaining mode there is nothing to repair, because the other CNI owns the
        // interfaces.
        let Some(cidr) = self.network().cidr() else {
            return Ok(());
        };
        let neighbour_counts = self.netlink.count_permanent_neighbours().await?;
        let mut outcome = Ok(());

        for record in self.table.iter() {
            let (Some(activation), Some(index)) =
                (&record.activation, self.interfaces.get(&record.attachment))
            else {
                continue;
            };
            let addresses: Vec<_> = cidr.of_each_family(record.address).collect();

            // A pod's interface may already be gone, if the pod is being deleted.
            let has_ipv6 = addresses.iter().any(IpAddr::is_ipv6);
            if let Err(error) = sysctl::allow_forwarding_at(&record.host_interface, has_ipv6)
                && sysctl::has_interface(&record.host_interface)
            {
                outcome = outcome.and(Err(error.into()));
            }

            // An interface loses its neighbour entries when it is set down or its MAC address
            // changes. If it still has an entry for each pod IP, it needs no repair.
            let is_intact = neighbour_counts
                .get(index)
                .is_some_and(|count| *count >= addresses.len());
            if is_intact {
                continue;
            }
            let Some(interface) = self.netlink.interface(&record.host_interface).await? else {
                continue;
            };

            warn!(pod = %record.pod(), interface = record.host_interface, "the endpoint's interface was modified, setting it up again");
            if interface.mac != activation.host_mac {
                let restored = self.netlink.set_mac(*index, activation.host_mac).await;
                outcome = outcome.and(restored.map_err(NodeNetworkError::from));
            }
            let repaired = set_up_host_side(
                &self.netlink,
                &record.host_interface,
                &addresses,
                activation.pod_mac,
            );
            outcome = outcome.and(repaired.await);
        }
        outcome
    }

    /// Deletes the endpoints whose CNI ADD was still in progress when the previous agent ended.
    /// Only older agent versions save such endpoints.
    ///
    /// If the CNI plugin is still running, its next request fails with [`EndpointError::Unknown`] and it
    /// cleans up.
    fn delete_unfinished(&mut self) -> Result<(), EndpointError> {
        let unfinished: Vec<_> = self
            .table
            .iter()
            .filter(|record| record.activation.is_none())
            .cloned()
            .collect();
        for record in unfinished {
            warn!(pod = %record.pod(), endpoint = record.id, "endpoint was never activated, deleting it");
            block_in_place(|| self.table.release(&record.attachment))?;
        }
        Ok(())
    }

    fn attach_programs(&self, datapath: &mut DatapathWriter) -> Result<(), EndpointError> {
        for record in self.table.iter() {
            if let Err(error) = datapath.attach_endpoint(record) {
                let error = chain(&error);
                warn!(pod = %record.pod(), endpoint = record.id, error, "endpoint keeps its previous programs");
            }
        }

        for interface in datapath.attached_endpoints()? {
            if interface != PROXY_INTERFACE
                && !self
                    .table
                    .iter()
                    .any(|record| record.host_interface == interface)
            {
                // Leave the BPF programs attached to the orphaned interface, where they drop every
                // packet. Without the programs, every packet would pass.
                warn!(
                    interface,
                    "interface has no endpoint, its pod has no network: delete the pod"
                );
            }
        }
        Ok(())
    }
}

/// Returns whether a record describes the pod with this UID, not an earlier pod of the same name.
///
/// An empty UID matches any pod, because manifests and some container runtimes provide no UIDs.
fn has_uid(record: &LocalPod, uid: &str) -> bool {
    record.uid == uid || record.uid.is_empty() || uid.is_empty()
}
