//! Holds the store records of one cluster: its nodes, identities, IPs and services.
//!
//! ```text
//!           cluster ID known ──► decode ─┬─► nodes, identities, ips, services
//! value ─┬─►                             └─► rejected ─┐
//!        └─ no cluster ID yet ──► undecoded ◄──────────┘   decoded again when the ID changes
//! ```
//!
//! A record can arrive before the cluster configuration that contains the cluster ID. The result
//! does not depend on the order of arrival.

mod node;
mod remote_service;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    ClusterId, ClusterService, Identity, IpIdentityPair, IpOrPrefix, IpPrefix, Keyspace, Kind,
    Labels, LandbridgeRecord, NamedPort, NamespacedName, Node, NumericIdentity, ObjectName, Origin,
    RecordError, RecordName,
};

pub use self::node::MeshNode;
pub(crate) use self::node::{NodeRecord, is_unicast};
pub(crate) use self::remote_service::RemoteService;
use crate::address_ranges::{Blocks, Range, Ranges};
use crate::pack;

/// The nodes, identities, IPs and services that one cluster publishes in the store. These records
/// are decoded once the cluster ID is known.
#[derive(Clone, Debug)]
pub(crate) struct Records {
    keyspace: Keyspace,
    id: Option<ClusterId>,
    nodes: BTreeMap<ObjectName, NodeRecord>,
    identities: BTreeMap<NumericIdentity, Labels>,
    ips: BTreeMap<IpOrPrefix, IpOwner>,
    /// The named ports and labels last seen for each identity, so that its pods can share one copy.
    details: BTreeMap<NumericIdentity, Arc<PodDetails>>,
    services: BTreeMap<NamespacedName, RemoteService>,
    /// The /16 and /64 address blocks that contain an address with an IP record.
    ip_blocks: Blocks,
    /// The /16 and /64 address blocks that contain a service backend.
    backend_blocks: Blocks,
    /// The raw values of store records that are not decoded. An invalid value is kept with its
    /// error. A value without an error arrived before the cluster's ID, which decoding requires.
    undecoded: BTreeMap<RecordName, (Vec<u8>, Option<RecordError>)>,
    /// The record kinds for which all records of the cluster have been received.
    pub(crate) synced: BTreeSet<Kind>,
}

/// The fields of an [`IpIdentityPair`] record that the agent uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct IpOwner {
    pub(crate) identity: NumericIdentity,
    pub(crate) host: Option<IpAddr>,
    /// The pod's `namespace/name`, boxed to save memory in a mesh with half a million pods.
    pod: Option<Box<str>>,
    /// The pod fields that only policies need, or `None` if the pod has none. Pods with the same
    /// identity share the value to save memory.
    details: Option<Arc<PodDetails>>,
}

/// The named ports and labels from a pod's [`IpIdentityPair`] record. Only network policies need
/// them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PodDetails {
    named_ports: Vec<NamedPort>,
    pod_labels: BTreeMap<String, Option<String>>,
}

impl Records {
    pub(crate) const fn new(keyspace: Keyspace, id: Option<ClusterId>) -> Self {
        Self {
            keyspace,
            id,
            nodes: BTreeMap::new(),
            identities: BTreeMap::new(),
            ips: BTreeMap::new(),
            details: BTreeMap::new(),
            services: BTreeMap::new(),
            ip_blocks: Blocks::new(),
            backend_blocks: Blocks::new(),
            undecoded: BTreeMap::new(),
            synced: BTreeSet::new(),
        }
    }

    pub(crate) const fn id(&self) -> Option<ClusterId> {
        self.id
    }

    pub(crate) const fn nodes(&self) -> &BTreeMap<ObjectName, NodeRecord> {
        &self.nodes
    }

    /// Returns the whole record of a node, with its labels. Only the own cluster's are kept.
    pub(crate) fn original_node(&self, name: &ObjectName) -> Option<&Node> {
        self.nodes.get(name)?.original()
    }

    pub(crate) const fn identities(&self) -> &BTreeMap<NumericIdentity, Labels> {
        &self.identities
    }

    pub(crate) const fn ips(&self) -> &BTreeMap<IpOrPrefix, IpOwner> {
        &self.ips
    }

    /// Whether the cluster may have an IP record for an address. This check is faster than a
    /// lookup, but can return false positives.
    pub(crate) fn may_have(&self, address: IpAddr) -> bool {
        self.ip_blocks.may_contain(address)
    }

    /// Returns the /16 and /64 blocks that contain an address with an IP record.
    pub(crate) fn ip_blocks(&self) -> impl Iterator<Item = Range> {
        self.ip_blocks.iter()
    }

    /// Returns the addresses in `cidr` for which the cluster has published an IP record.
    pub(crate) fn addresses_within(&self, cidr: IpPrefix) -> impl Iterator<Item = IpAddr> {
        let following = self.ips.range(IpOrPrefix::address(cidr.network())..);
        following
            .map(|(ip, _)| ip.covered().network())
            .take_while(move |address| cidr.contains(*address))
    }

    pub(crate) const fn services(&self) -> &BTreeMap<NamespacedName, RemoteService> {
        &self.services
    }

    /// Returns the backends that this cluster publishes for a Service or a `ServiceImport`.
    pub(crate) fn service(&self, name: &NamespacedName) -> Option<&RemoteService> {
        self.services.get(&name.shared_name())
    }

    /// Returns the services that have a backend IP in `ranges`. The search is skipped if `ranges`
    /// overlaps none of the /16 or /64 prefixes that contain backends.
    pub(crate) fn services_with_backends_in(
        &self,
        ranges: &Ranges<()>,
    ) -> impl Iterator<Item = &NamespacedName> {
        let is_near = self.backend_blocks.may_overlap(ranges);
        let services = is_near.then_some(&self.services).into_iter().flatten();
        let matching_services =
            services.filter(|(_, service)| service.backends().any(|(ip, _)| ranges.contains(*ip)));
        matching_services.map(|(name, _)| name)
    }

    /// Returns the decoding error of each store record that was rejected.
    pub(crate) fn rejected(&self) -> impl Iterator<Item = &RecordError> {
        self.undecoded
            .values()
            .filter_map(|(_, reason)| reason.as_ref())
    }

    pub(crate) fn contains(&self, name: &RecordName) -> bool {
        let is_decoded = match name {
            RecordName::Node(node) => self.nodes.contains_key(node),
            RecordName::Identity(number) => self.identities.contains_key(number),
            RecordName::Ip(ip) => self.ips.contains_key(ip),
            RecordName::Service(service) => self.services.contains_key(service),
            RecordName::EndpointSlice(_) | RecordName::ServiceExport(_) => false,
        };
        is_decoded || self.undecoded.contains_key(name)
    }

    /// Whether nothing has been received for the cluster: neither a record, nor the notice that all
    /// records of some kind have been listed.
    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
            && self.identities.is_empty()
            && self.ips.is_empty()
            && self.services.is_empty()
            && self.undecoded.is_empty()
            && self.synced.is_empty()
    }

    /// Inserts or replaces a store record, or deletes the record if `value` is `None`.
    ///
    /// # Errors
    /// Returns [`RecordError`] if the value is rejected. The record is then treated as absent.
    pub(crate) fn apply(
        &mut self,
        name: RecordName,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        let previous_node = match &name {
            RecordName::Node(node) => self.nodes.remove(node),
            _ => None,
        };
        self.remove(&name);
        let Some(value) = value else { return Ok(()) };
        let Some(cluster_id) = self.id else {
            self.undecoded.insert(name, (value.to_vec(), None));
            return Ok(());
        };

        let origin = Origin {
            keyspace: self.keyspace.clone(),
            cluster_id,
        };
        self.insert(&origin, &name, value, previous_node)
            .inspect_err(|error| {
                self.undecoded
                    .insert(name, (value.to_vec(), Some(error.clone())));
            })
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        pack(&mut self.nodes);
        pack(&mut self.ips);
    }

    /// Sets the ID of the cluster. If it changes, all records are decoded again.
    pub(crate) fn set_id(&mut self, id: Option<ClusterId>) {
        if self.id == id {
            return;
        }

        let values = self.take_values();
        self.id = id;
        for (name, value) in values {
            // The result can be ignored, because `apply` stores each rejected value with its error.
            let _ = self.apply(name, Some(&value));
        }
    }

    /// Decodes a store record and adds it to the collection for its kind. Nothing changes on an
    /// error. `previous_node` is the record that a node record replaces.
    fn insert(
        &mut self,
        origin: &Origin,
        name: &RecordName,
        value: &[u8],
        previous_node: Option<NodeRecord>,
    ) -> Result<(), RecordError> {
        match name {
            RecordName::Node(node) => {
                let mut record = NodeRecord::new(origin, Node::decode(origin, node, value)?);
                if let Some(previous) = previous_node {
                    record.reuse_node(previous);
                }

                // The key shares its string with the node.
                let key = record.node().map_or(node, |node| &node.name.node).clone();
                self.nodes.insert(key, record);
            }
            RecordName::Identity(number) => {
                let identity = Identity::decode(origin, *number, value)?;
                self.identities.insert(*number, identity.labels().clone());
            }
            RecordName::Ip(ip) => {
                let pair = IpIdentityPair::decode(origin, *ip, value)?;
                let owner = self.ip_owner(pair);
                self.ips.insert(*ip, owner);
                self.ip_blocks.insert(ip.covered().network());
            }
            RecordName::Service(service) => {
                let decoded = RemoteService::from(ClusterService::decode(origin, service, value)?);
                for (address, _) in decoded.backends() {
                    self.backend_blocks.insert(*address);
                }
                self.services.insert(service.clone(), decoded);
            }
            // Agents need neither `EndpointSlice` records, which only repeat what the service
            // records contain, nor `ServiceExport` records.
            RecordName::EndpointSlice(_) | RecordName::ServiceExport(_) => {}
        }
        Ok(())
    }

    /// Converts an IP record to the compact form that the agent keeps in memory.
    fn ip_owner(&mut self, pair: IpIdentityPair) -> IpOwner {
        let pod = NamespacedName::new(&pair.namespace, &pair.pod_name).ok();
        let details = PodDetails {
            named_ports: pair.named_ports,
            pod_labels: pair.pod_labels,
        };
        IpOwner {
            identity: pair.identity,
            host: pair.host_ip,
            pod: pod.map(|pod| pod.to_string().into_boxed_str()),
            details: self.share_details(pair.identity, details),
        }
    }

    /// Returns a shared copy of a pod's named ports and labels, or `None` if the pod has none. To
    /// save memory, the last copy for the same identity is reused if it is equal.
    fn share_details(
        &mut self,
        identity: NumericIdentity,
        details: PodDetails,
    ) -> Option<Arc<PodDetails>> {
        if details == PodDetails::default() {
            return None;
        }

        let last = self
            .details
            .get(&identity)
            .filter(|last| ***last == details);
        let shared = last.map_or_else(|| Arc::new(details), Arc::clone);
        self.details.insert(identity, Arc::clone(&shared));
        Some(shared)
    }

    fn remove(&mut self, name: &RecordName) {
        self.undecoded.remove(name);
        match name {
            RecordName::Node(node) => drop(self.nodes.remove(node)),
            RecordName::Identity(number) => {
                self.identities.remove(number);
                self.details.remove(number);
            }
            RecordName::Ip(ip) => {
                if self.ips.remove(ip).is_some() {
                    self.ip_blocks.remove(ip.covered().network());
                }
            }
            RecordName::Service(service) => {
                for (address, _) in self
                    .services
                    .remove(service)
                    .iter()
                    .flat_map(RemoteService::backends)
                {
                    self.backend_blocks.remove(*address);
                }
            }
            RecordName::EndpointSlice(_) | RecordName::ServiceExport(_) => {}
        }
    }

    /// Removes all records and returns them as encoded store values.
    ///
    /// Decoded records are re-encoded. This is only needed when the cluster ID changes, which is
    /// too rare to justify keeping all raw values in memory.
    fn take_values(&mut self) -> Vec<(RecordName, Vec<u8>)> {
        let undecoded = std::mem::take(&mut self.undecoded)
            .into_iter()
            .map(|(name, (value, _))| (name, value));
        let mut values: Vec<_> = undecoded.collect();
        let Some(cluster_id) = self.id else {
            return values;
        };

        let origin = Origin {
            keyspace: self.keyspace.clone(),
            cluster_id,
        };
        let nodes = std::mem::take(&mut self.nodes).into_iter();
        let nodes = nodes.map(|(name, node)| node.into_record(name));
        values.extend(nodes.map(|node| (node.record_name(), node.encode(&origin))));

        let identities = std::mem::take(&mut self.identities).into_iter();
        values.extend(identities.map(|(number, labels)| {
            (
                RecordName::Identity(number),
                labels.to_string().into_bytes(),
            )
        }));

        self.details.clear();
        let ips = std::mem::take(&mut self.ips).into_iter();
        values.extend(ips.map(|(ip, owner)| (RecordName::Ip(ip), owner.pair(ip).encode())));

        self.ip_blocks = Blocks::new();
        self.backend_blocks = Blocks::new();
        let services = std::mem::take(&mut self.services).into_iter();
        let services = services.map(|(name, service)| service.record(name));
        values.extend(services.map(|service| (service.record_name(), service.encode(&origin))));
        values
    }
}

impl IpOwner {
    pub(crate) fn is_of(&self, pod: &NamespacedName) -> bool {
        let name = self.pod.as_deref().and_then(|name| name.split_once('/'));
        name == Some((pod.namespace.as_str(), pod.name.as_str()))
    }

    pub(crate) fn named_ports(&self) -> &[NamedPort] {
        self.details
            .as_ref()
            .map_or_default(|details| &details.named_ports[..])
    }

    /// Returns the pod labels that are published at the request of other clusters. See
    /// [`IpIdentityPair::pod_labels`].
    pub(crate) fn pod_labels(&self) -> Option<&BTreeMap<String, Option<String>>> {
        self.details.as_ref().map(|details| &details.pod_labels)
    }

    /// Returns the pod that owns the IP address, if the IP record contains a valid pod name.
    pub(crate) fn pod(&self) -> Option<NamespacedName> {
        let (namespace, name) = self.pod.as_deref()?.split_once('/')?;
        NamespacedName::new(namespace, name).ok()
    }

    fn pair(self, ip: IpOrPrefix) -> IpIdentityPair {
        let (namespace, pod_name) = self
            .pod
            .as_deref()
            .and_then(|pod| pod.split_once('/'))
            .unwrap_or_default();
        let PodDetails {
            named_ports,
            pod_labels,
        } = self.details.map_or_default(Arc::unwrap_or_clone);
        IpIdentityPair {
            ip,
            host_ip: self.host,
            identity: self.identity,
            encryption_key: 0,
            metadata: String::new(),
            namespace: namespace.to_owned(),
            pod_name: pod_name.to_owned(),
            service_account: String::new(),
            named_ports,
            pod_labels,
            is_in_pod_cidr: false,
        }
    }
}

/// Decodes a record and passes it to `set`. A deleted or invalid record is passed as `None`, so
/// that its previous value does not stay in use.
pub(crate) fn set_record<T: LandbridgeRecord>(
    key: &str,
    value: Option<&[u8]>,
    set: impl FnOnce(Option<T>),
) -> Result<(), RecordError> {
    let (record, result) = match value.map(|value| T::decode(key, value)).transpose() {
        Ok(record) => (record, Ok(())),
        Err(error) => (None, Err(error)),
    };
    set(record);
    result
}

/// Decodes a store record of the local cluster into `records`, or deletes it if `value` is `None`.
pub(crate) fn own_record<T: LandbridgeRecord>(
    records: &mut BTreeMap<NamespacedName, T>,
    name: NamespacedName,
    key: &str,
    value: Option<&[u8]>,
) -> Result<(), RecordError> {
    records.remove(&name);
    if let Some(value) = value {
        records.insert(name, T::decode(key, value)?);
    }
    Ok(())
}
