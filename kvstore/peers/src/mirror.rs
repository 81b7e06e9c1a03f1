//! Computes the local copy of a peer cluster's records, and the store writes that maintain it.
//!
//! ```text
//!  peer's store                                     local store
//!  cilium/state/… ─ upsert, delete ─► Mirror ─ writes ─► cilium/cache/…/<peer>/…
//!                                       └─ diff(actual) ─┘  after a start or a failed write
//! ```
//!
//! - A refused record is not in the copy. If an admitted record becomes invalid, its copy is deleted.
//! - Values are copied byte for byte, except for records with refused addresses, services that are
//!   built from endpoint slices, and the records of a peer that this cluster translates.
//! - Memory is bounded by the limits of each kind, whatever the peer publishes.
//! - This module is pure. It orders writes as readers need them: nodes, identities, addresses, services,
//!   then deletions.

mod slices;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use bytes::Bytes;
use landbridge_kvstore_client::Write;
use landbridge_kvstore_schema::{
    Epoch, IpOrPrefix, KeyError, Keyspace, Kind, LandbridgeRecord as _, NamespacedName,
    PartialCopy, RecordName, RecordSelection, Usage,
};

use self::slices::Slices;
use super::admission::{
    AdmissionRules, Admitted, MAX_CIDRS, Refusal, admit, cidr_count, limit, limit_bytes,
};

/// Maximum number of refused peer records that [`Counts::refusals`] describes. Messages about size
/// limits that the peer exceeds do not count towards this maximum.
pub const MAX_LISTED_REFUSALS: usize = 20;

/// Maximum number of a peer cluster's invalid keys that are remembered for status reports.
const MAX_INVALID_KEYS: usize = 1_000;
/// Maximum length in bytes of an invalid key that is kept in memory. Longer invalid keys are
/// ignored.
const MAX_INVALID_KEY_BYTES: usize = 1_000;

/// All records read from one peer cluster's store. Each record is validated, and then either
/// admitted to the local store or refused.
#[derive(Debug)]
pub struct Mirror {
    rules: AdmissionRules,
    /// The keyspace in the local store to which the peer cluster's records are copied.
    copy: Keyspace,
    records: BTreeMap<Kind, BTreeMap<RecordName, Record>>,
    /// The names of the peer cluster's records that failed validation, and are either not copied or
    /// copied without some of their addresses.
    refused: BTreeSet<(Kind, RecordName)>,
    /// The total size in bytes of the peer cluster's record values, per record kind.
    bytes: BTreeMap<Kind, usize>,
    /// How many entries each peer record takes in the agents' CIDR maps, if it takes any.
    /// `total_cidrs` is the sum.
    cidrs: BTreeMap<RecordName, usize>,
    total_cidrs: usize,
    /// The IPs of the peer cluster's nodes that passed validation, each with the number of nodes
    /// that use it.
    nodes: BTreeMap<IpAddr, usize>,
    /// For each node IP, how many of the peer cluster's accepted pod IPs are hosted on that node.
    /// They are counted even if the node's own record is missing or refused.
    hosts: BTreeMap<IpAddr, usize>,
    /// A counter that increases whenever one of the peer cluster's node records changes.
    node_changes: u64,
    invalid_keys: BTreeSet<String>,
    /// For each record kind, the number of records that were ignored because the peer publishes too
    /// many records or bytes of that kind.
    overflow: BTreeMap<Kind, u64>,
    /// Number of records that were ignored because they would exceed [`MAX_CIDRS`].
    cidr_overflow: u64,
    changes: u64,
    /// The peer's endpoint slices, or `None` if the peer publishes service records.
    slices: Option<Slices>,
    /// The latest marker that the peer cluster has published so that readers can tell which of its
    /// changes they have received. `None` if the peer publishes no such markers, as with Cilium.
    epoch: Option<Epoch>,
    /// Which of the peer's pods and services were read, or `None` if all were.
    partial_copy: Option<PartialCopy>,
}

#[derive(Debug)]
struct Record {
    value: Bytes,
    result: Result<Admitted, Refusal>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub admitted: BTreeMap<Kind, usize>,
    /// The number of refused records per [`Refusal::reason`].
    pub refused: BTreeMap<&'static str, u64>,
    /// Messages for a sample of the peer records that failed validation, each with the key and the
    /// reason. Messages that merely report an ignored node address come last, and are not counted
    /// in `refused`.
    pub refusals: Vec<String>,
    /// The use of the peer's limits, by the name of what is counted. Unused limits are omitted.
    pub limits: BTreeMap<String, Usage>,
}

impl Mirror {
    pub fn new(rules: AdmissionRules) -> Self {
        let copy = Keyspace::cache(rules.origin.keyspace.cluster.clone());
        Self {
            rules,
            copy,
            records: BTreeMap::new(),
            refused: BTreeSet::new(),
            bytes: BTreeMap::new(),
            cidrs: BTreeMap::new(),
            total_cidrs: 0,
            nodes: BTreeMap::new(),
            hosts: BTreeMap::new(),
            node_changes: 0,
            invalid_keys: BTreeSet::new(),
            overflow: BTreeMap::new(),
            cidr_overflow: 0,
            changes: 0,
            slices: None,
            epoch: None,
            partial_copy: None,
        }
    }

    /// Reads the backends of services from endpoint slices, instead of service records.
    #[must_use]
    pub fn with_slices(self) -> Self {
        Self {
            slices: Some(Slices::default()),
            ..self
        }
    }

    /// Adds or replaces a peer cluster's record. Returns the writes that update the local copy.
    pub fn upsert(&mut self, key: &str, value: Bytes) -> Vec<Write> {
        if key == Epoch::KEY {
            self.epoch = Epoch::decode(key, &value).ok();
            return self.epoch_write().into_iter().collect();
        }

        self.changes += 1;
        match self.parse_key(key) {
            Some(RecordName::EndpointSlice(slice)) => self.set_slice(&slice, Some(&value)),
            Some(RecordName::Service(_)) if self.slices.is_some() => Vec::new(),
            Some(name) => self.insert(name, value),
            None => Vec::new(),
        }
    }

    /// Sets which of the peer's pods and services are read from now on; `None` stands for all.
    /// Returns the write that tells the readers of the local copy, if this is a change.
    pub fn set_partial_copy(&mut self, copy: Option<&PartialCopy>) -> Option<Write> {
        let encoded = |copy: &PartialCopy| Bytes::from(copy.encode());
        let old_value = self.partial_copy.as_ref().map(encoded);
        self.partial_copy = copy.cloned();
        self.changes += 1;

        let key = PartialCopy::key(&self.copy.cluster);
        write_for_change(key, old_value.as_ref(), copy.map(encoded))
    }

    /// Whether the pod with the real `address` is copied, and a feed with `selection` delivers it.
    pub fn has_selected_pod(&self, selection: &RecordSelection, address: IpAddr) -> bool {
        let name = RecordName::Ip(IpOrPrefix::address(address));
        let Some(record) = self.records.get(&Kind::Ips).and_then(|ips| ips.get(&name)) else {
            return false;
        };

        let key = self.rules.origin.keyspace.key(&name);
        record.copy().is_some() && selection.delivers(key.as_bytes(), &record.value)
    }

    pub const fn partial_copy(&self) -> Option<&PartialCopy> {
        self.partial_copy.as_ref()
    }

    /// Returns the number of records of one kind, including refused records.
    pub fn record_count(&self, kind: Kind) -> usize {
        self.records.get(&kind).map_or(0, BTreeMap::len)
    }

    /// Returns the records of one kind as the peer has published them, including refused records.
    pub fn values_of_kind(&self, kind: Kind) -> impl Iterator<Item = (&RecordName, &Bytes)> {
        let records = self.records.get(&kind).into_iter().flatten();
        records.map(|(name, record)| (name, &record.value))
    }

    /// Returns the key in the local store to which an admitted record is copied.
    fn copy_key(&self, name: &RecordName) -> String {
        self.copy.key(&self.rules.copy_name(name))
    }

    fn epoch_write(&self) -> Option<Write> {
        Some(Write::Put {
            key: Epoch::copy_key(&self.copy.cluster),
            value: self.epoch?.encode(),
        })
    }

    fn set_slice(&mut self, name: &NamespacedName, value: Option<&[u8]>) -> Vec<Write> {
        let Some(slices) = &mut self.slices else {
            return Vec::new();
        };
        let services = slices.set(&self.rules.origin, name, value).into_iter();
        let writes = services.flat_map(|(name, record)| match record {
            Some(record) => self.insert(
                RecordName::Service(name),
                record.encode(&self.rules.origin).into(),
            ),
            None => self.remove(&RecordName::Service(name)),
        });
        writes.collect()
    }

    fn insert(&mut self, name: RecordName, value: Bytes) -> Vec<Write> {
        let kind = name.kind();
        let records = self.records.entry(kind).or_default();
        let old_len = records.get(&name).map(|record| record.value.len());
        let bytes = self.bytes.entry(kind).or_default();
        let new_bytes = *bytes - old_len.unwrap_or_default() + value.len();
        if new_bytes > limit_bytes(kind) || (old_len.is_none() && records.len() >= limit(kind)) {
            *self.overflow.entry(kind).or_default() += 1;
            // The new value exceeds the peer's limits. Remove the record, or the local copy would
            // keep its outdated value.
            return self.remove(&name);
        }

        let cidrs = cidr_count(&self.rules.origin, &name, &value);
        self.total_cidrs -= self.cidrs.remove(&name).unwrap_or_default();
        if self.total_cidrs + cidrs > MAX_CIDRS {
            self.cidr_overflow += 1;
            return self.remove(&name);
        }
        if cidrs > 0 {
            self.cidrs.insert(name.clone(), cidrs);
            self.total_cidrs += cidrs;
        }

        *bytes = new_bytes;
        self.check(name, value)
    }

    /// Removes a peer cluster's record. Returns the writes that update the local copy.
    pub fn delete(&mut self, key: &str) -> Vec<Write> {
        self.changes += 1;
        self.invalid_keys.remove(key);
        match self.rules.origin.keyspace.parse(key.as_bytes()) {
            Ok(RecordName::EndpointSlice(slice)) => self.set_slice(&slice, None),
            Ok(RecordName::Service(_)) if self.slices.is_some() => Vec::new(),
            Ok(name) => self.remove(&name),
            Err(_) => Vec::new(),
        }
    }

    fn remove(&mut self, name: &RecordName) -> Vec<Write> {
        let removed = self
            .records
            .get_mut(&name.kind())
            .and_then(|records| records.remove(name));
        let Some(Record { value, result }) = removed else {
            return Vec::new();
        };

        *self.bytes.entry(name.kind()).or_default() -= value.len();
        self.total_cidrs -= self.cidrs.remove(name).unwrap_or_default();
        self.refused.remove(&(name.kind(), name.clone()));
        self.node_changes += u64::from(name.kind() == Kind::Nodes);

        let Ok(admitted) = result else {
            return Vec::new();
        };
        recount(&mut self.hosts, &admitted.host, []);
        let delete = Write::Delete {
            key: self.copy_key(name),
        };
        let services = self.replace_node(&admitted.node_addresses, &BTreeSet::new());
        [delete].into_iter().chain(services).collect()
    }

    /// Replaces the admission rules and rechecks the peer records that the change can affect.
    /// Returns the writes that update the local copy.
    ///
    /// If the peer's translation changes, then so do the keys of its copies. The caller must then
    /// use [`Mirror::diff`] instead of these writes.
    pub fn set_rules(&mut self, rules: AdmissionRules) -> Vec<Write> {
        let old_rules = std::mem::replace(&mut self.rules, rules);
        let rules = &self.rules;

        // The validation rules change whenever any node or peer cluster is added or removed, which
        // is too often to revalidate every record. Do so only in the rare case that this peer's
        // settings or the pod CIDRs of other clusters have changed.
        let affects_all = old_rules.origin != rules.origin
            || old_rules.local_id != rules.local_id
            || old_rules.translation != rules.translation
            || old_rules.pod_cidrs != rules.pod_cidrs
            || old_rules.node_cidrs != rules.node_cidrs
            || !old_rules
                .pod_ranges_of_others()
                .eq(rules.pod_ranges_of_others());

        let affected_records = if affects_all {
            values_of(self.records.values().flatten(), |_| true)
        } else {
            self.records_with_address_conflicts()
        };

        self.changes += u64::from(!affected_records.is_empty());
        self.recheck(affected_records)
    }

    /// Returns the peer records to recheck after the addresses of other clusters have changed:
    /// admitted records with a node IP that another cluster now uses, and records that were refused
    /// for an address conflict, which may now be resolved.
    fn records_with_address_conflicts(&self) -> Vec<(RecordName, Bytes)> {
        let used_node_ips = self.nodes.keys().chain(self.hosts.keys());
        let lost_node_ips: BTreeSet<IpAddr> = used_node_ips
            .copied()
            .filter(|address| !self.rules.allows_node_at(*address))
            .collect();

        let is_affected = |record: &Record| match &record.result {
            Ok(admitted) => admitted
                .node_addresses
                .iter()
                .chain(&admitted.host)
                .any(|address| lost_node_ips.contains(address)),
            Err(refusal) => matches!(
                refusal,
                Refusal::NodeInUse { .. } | Refusal::AddressInUse { .. }
            ),
        };

        if lost_node_ips.is_empty() {
            // No other cluster has taken over any of this peer's node IPs, so the records that
            // passed validation stay valid. Only previously refused records need to be checked
            // again.
            let refused_records = self
                .refused
                .iter()
                .map(|(kind, name)| (name, &self.records[kind][name]));
            values_of(refused_records, is_affected)
        } else {
            values_of(self.records.values().flatten(), is_affected)
        }
    }

    pub const fn rules(&self) -> &AdmissionRules {
        &self.rules
    }

    /// Returns the addresses of the peer's valid nodes, including addresses that another peer owns.
    pub fn claimed_nodes(&self) -> BTreeSet<IpAddr> {
        let nodes = self
            .records
            .get(&Kind::Nodes)
            .into_iter()
            .flat_map(BTreeMap::values);
        let claimed = nodes.filter_map(|record| match &record.result {
            Ok(admitted) => Some(&admitted.node_addresses),
            Err(Refusal::NodeInUse { claimed, .. }) => Some(claimed),
            Err(_) => None,
        });
        claimed.flatten().copied().collect()
    }

    /// Returns a counter that increases whenever the node IPs that the peer cluster publishes
    /// ([`Mirror::claimed_nodes`]) may have changed.
    pub const fn node_changes(&self) -> u64 {
        self.node_changes
    }

    /// Returns the writes that make the local store match the peer cluster's admitted records.
    ///
    /// `actual` must contain every key and value that is currently stored locally for that peer.
    pub fn diff<'a>(&self, actual: impl IntoIterator<Item = (&'a str, &'a [u8])>) -> Vec<Write> {
        let mut actual: BTreeMap<_, _> = actual.into_iter().collect();

        let partial_key = PartialCopy::key(&self.copy.cluster);
        let old_partial = actual.remove(partial_key.as_str());
        let old_partial = old_partial.map(Bytes::copy_from_slice);
        let new_partial = self.partial_copy.as_ref().map(|copy| copy.encode().into());
        let partial_write = write_for_change(partial_key, old_partial.as_ref(), new_partial);

        let desired: BTreeMap<String, &Bytes> = self
            .copies()
            .map(|(name, value)| (self.copy_key(name), value))
            .collect();

        let puts = self.copies().filter_map(|(name, value)| {
            let key = self.copy_key(name);
            (actual.get(key.as_str()) != Some(&&value[..])).then(|| Write::Put {
                key,
                value: value.to_vec(),
            })
        });

        // Delete in reverse key order, so that an IP is deleted before its security identity.
        let stale_keys = actual
            .keys()
            .rev()
            .filter(|key| !desired.contains_key(**key));
        let deletions = stale_keys.map(|key| Write::Delete {
            key: (*key).to_owned(),
        });

        // The `PartialCopy` must never claim a record that the store lacks. The epoch comes last,
        // because readers that see it assume that all of the peer's earlier changes have been copied.
        let writes = puts.chain(partial_write).chain(deletions);
        writes.chain(self.epoch_write()).collect()
    }

    /// Returns a counter that increases whenever the result of [`Mirror::counts`] may have changed.
    pub const fn changes(&self) -> u64 {
        self.changes
    }

    /// Counts the peer cluster's admitted and refused records, and describes a sample of refusals.
    pub fn counts(&self) -> Counts {
        let admitted = self
            .records
            .iter()
            .map(|(kind, records)| (*kind, records.len()));
        let mut counts = Counts {
            admitted: admitted.collect(),
            limits: self.limit_usage(),
            ..Counts::default()
        };

        let harmless_refusals = self.count_refused_records(&mut counts);
        counts.admitted.retain(|_, records| *records > 0);
        self.count_invalid_keys(&mut counts);
        self.count_exceeded_limits(&mut counts);

        for (name, refusal) in self.slices.iter().flat_map(|slices| &slices.refused) {
            *counts.refused.entry(refusal.reason()).or_default() += 1;
            counts
                .refusals
                .push(format!("endpoint slice {name}: {refusal}"));
        }

        counts.refusals.extend(harmless_refusals);
        counts
    }

    fn limit_usage(&self) -> BTreeMap<String, Usage> {
        let mut limits = BTreeMap::new();
        let mut add = |name: String, used: usize, capacity: usize| {
            if used > 0 {
                limits.insert(name, Usage { used, capacity });
            }
        };

        for (&kind, records) in &self.records {
            add(format!("{kind} records"), records.len(), limit(kind));
        }
        for (&kind, &bytes) in &self.bytes {
            add(format!("bytes of {kind} records"), bytes, limit_bytes(kind));
        }
        add("CIDRs".to_owned(), self.total_cidrs, MAX_CIDRS);
        limits
    }

    /// Updates the statistics in `counts` with the peer records that failed validation. A record
    /// that is not copied at all no longer counts as admitted. Cases in which only a node address
    /// is ignored are not counted, and their messages are returned instead.
    fn count_refused_records(&self, counts: &mut Counts) -> Vec<String> {
        let mut harmless_refusals = Vec::new();
        for (kind, name) in &self.refused {
            let refusal = match &self.records[kind][name].result {
                Ok(admitted) => admitted
                    .refusal
                    .as_ref()
                    .map(|refusal| (refusal, "; the remaining addresses are used")),
                Err(refusal) => {
                    *counts.admitted.entry(*kind).or_default() -= 1;
                    Some((refusal, ""))
                }
            };
            let Some((refusal, remark)) = refusal else {
                continue;
            };

            let messages = if matches!(refusal, Refusal::UnusedAddress { .. }) {
                &mut harmless_refusals
            } else {
                *counts.refused.entry(refusal.reason()).or_default() += 1;
                &mut counts.refusals
            };
            if messages.len() < MAX_LISTED_REFUSALS {
                let key = self.rules.origin.keyspace.key(name);
                messages.push(format!("{key}: {refusal}{remark}"));
            }
        }
        harmless_refusals
    }

    fn count_invalid_keys(&self, counts: &mut Counts) {
        if !self.invalid_keys.is_empty() {
            *counts
                .refused
                .entry(Refusal::InvalidKey.reason())
                .or_default() += self.invalid_keys.len() as u64;
            let room = MAX_LISTED_REFUSALS - counts.refusals.len();
            counts.refusals.extend(
                self.invalid_keys
                    .iter()
                    .take(room)
                    .map(|key| format!("{key:?}: {}", Refusal::InvalidKey)),
            );
        }
    }

    fn count_exceeded_limits(&self, counts: &mut Counts) {
        let mut add_refusal = |refusal: Refusal, ignored_records: u64| {
            *counts.refused.entry(refusal.reason()).or_default() += ignored_records;
            counts.refusals.push(refusal.to_string());
        };

        for (&kind, &ignored_records) in &self.overflow {
            let refusal = Refusal::TooMany {
                kind,
                limit: limit(kind),
                limit_bytes: limit_bytes(kind),
            };
            add_refusal(refusal, ignored_records);
        }
        if self.cidr_overflow > 0 {
            add_refusal(Refusal::TooManyCidrs, self.cidr_overflow);
        }
    }

    /// Whether the peer's records should be listed again, to fetch those that were discarded for
    /// exceeding a count or size limit. This is the case once usage has dropped below 90% of that
    /// limit.
    pub fn needs_relist(&self) -> bool {
        let len = |kind| self.records.get(&kind).map_or(0, BTreeMap::len);
        let bytes = |kind| self.bytes.get(&kind).copied().unwrap_or_default();
        let has_room =
            |kind| len(kind) < limit(kind) / 10 * 9 && bytes(kind) < limit_bytes(kind) / 10 * 9;
        self.overflow.keys().any(|kind| has_room(*kind))
            || (self.cidr_overflow > 0 && self.total_cidrs < MAX_CIDRS / 10 * 9)
            || self.slices.as_ref().is_some_and(Slices::needs_relist)
    }

    /// Runs admission on a peer record and stores the result. Returns the writes that update the
    /// local copy of that record, and of any services that a change of node IPs affects.
    fn check(&mut self, name: RecordName, value: Bytes) -> Vec<Write> {
        let result = admit(
            &self.rules,
            |address| self.nodes.contains_key(&address),
            &name,
            &value,
        );
        let key = self.copy_key(&name);

        // Track the record as refused even if validation has only removed some of its addresses.
        let is_fully_admitted = result
            .as_ref()
            .is_ok_and(|admitted| admitted.refusal.is_none());
        if is_fully_admitted {
            self.refused.remove(&(name.kind(), name.clone()));
        } else {
            self.refused.insert((name.kind(), name.clone()));
        }

        let record = Record { value, result };
        let new_copy = record.copy().cloned();
        let new_node_ips = record.node_addresses();
        let new_host_ip = record.host();

        if name.kind() == Kind::Nodes {
            self.node_changes += 1;
        }
        let old_record = self
            .records
            .entry(name.kind())
            .or_default()
            .insert(name, record);

        // If the record is a pod IP, update the number of pod IPs per node.
        let old_host_ip = old_record.as_ref().and_then(Record::host);
        recount(&mut self.hosts, &old_host_ip, &new_host_ip);

        let old_copy = old_record.as_ref().and_then(Record::copy);
        let write = write_for_change(key, old_copy, new_copy);

        // If the record changes a node's IPs, revalidate the affected services, because a backend
        // outside the peer's pod CIDRs is accepted only at one of its node IPs.
        let old_node_ips = old_record.as_ref().map_or_default(Record::node_addresses);
        let service_writes = self.replace_node(&old_node_ips, &new_node_ips);
        write.into_iter().chain(service_writes).collect()
    }

    /// Replaces the addresses of a node and rechecks the services that depend on node addresses.
    fn replace_node(&mut self, old: &BTreeSet<IpAddr>, new: &BTreeSet<IpAddr>) -> Vec<Write> {
        if old == new {
            return Vec::new();
        }
        recount(&mut self.nodes, old, new);
        let services = self.records.get(&Kind::Services).into_iter().flatten();
        self.recheck(values_of(services, |record| match &record.result {
            Ok(admitted) => admitted.depends_on_nodes,
            Err(refusal) => matches!(
                refusal,
                Refusal::OutsidePodCidrs { .. } | Refusal::Alias { .. }
            ),
        }))
    }

    fn recheck(&mut self, records: Vec<(RecordName, Bytes)>) -> Vec<Write> {
        records
            .into_iter()
            .flat_map(|(name, value)| self.check(name, value))
            .collect()
    }

    fn parse_key(&mut self, key: &str) -> Option<RecordName> {
        match self.rules.origin.keyspace.parse(key.as_bytes()) {
            Ok(name) => Some(name),
            // Silently ignore the key: the peer may publish record kinds or schema versions that
            // this release does not know.
            Err(KeyError::OtherKeyspace { .. }) => None,
            Err(KeyError::InvalidName { .. }) => {
                if self.invalid_keys.len() < MAX_INVALID_KEYS && key.len() <= MAX_INVALID_KEY_BYTES
                {
                    self.invalid_keys.insert(key.to_owned());
                }
                None
            }
        }
    }

    /// Returns the name and value of every peer record that is to be copied to the local store.
    fn copies(&self) -> impl Iterator<Item = (&RecordName, &Bytes)> {
        self.records
            .values()
            .flatten()
            .filter_map(|(name, record)| Some((name, record.copy()?)))
    }
}

/// Returns the write that changes `key` from `old_value` to `new_value`, if they differ. A value of
/// `None` means that the key does not exist.
fn write_for_change(
    key: String,
    old_value: Option<&Bytes>,
    new_value: Option<Bytes>,
) -> Option<Write> {
    match (old_value, new_value) {
        (Some(old_value), Some(new_value)) if *old_value == new_value => None,
        (_, Some(new_value)) => Some(Write::Put {
            key,
            value: new_value.into(),
        }),
        (Some(_), None) => Some(Write::Delete { key }),
        (None, None) => None,
    }
}

fn values_of<'a>(
    records: impl Iterator<Item = (&'a RecordName, &'a Record)>,
    is_wanted: impl Fn(&Record) -> bool,
) -> Vec<(RecordName, Bytes)> {
    records
        .filter(|(_, record)| is_wanted(record))
        .map(|(name, record)| (name.clone(), record.value.clone()))
        .collect()
}

/// Updates `counts`, the number of records that use each IP address, when one record's addresses
/// change from `old` to `new`.
fn recount<'a>(
    counts: &mut BTreeMap<IpAddr, usize>,
    old: impl IntoIterator<Item = &'a IpAddr>,
    new: impl IntoIterator<Item = &'a IpAddr>,
) {
    for address in new {
        *counts.entry(*address).or_default() += 1;
    }
    for address in old {
        let count = counts
            .get_mut(address)
            .expect("every address is counted when its record is added");
        *count -= 1;
        if *count == 0 {
            counts.remove(address);
        }
    }
}

impl Record {
    /// Returns the underlay addresses if the record is an admitted node, otherwise an empty set.
    fn node_addresses(&self) -> BTreeSet<IpAddr> {
        match &self.result {
            Ok(admitted) => admitted.node_addresses.clone(),
            Err(_) => BTreeSet::new(),
        }
    }

    /// If this record describes a pod IP and has passed validation, returns the IP of the node that
    /// hosts the pod.
    fn host(&self) -> Option<IpAddr> {
        self.result.as_ref().ok()?.host
    }

    /// Returns the value to write to the local copy of this peer record, or `None` if the record is
    /// refused.
    fn copy(&self) -> Option<&Bytes> {
        let admitted = self.result.as_ref().ok()?;
        Some(admitted.copy.as_ref().unwrap_or(&self.value))
    }
}

#[cfg(test)]
mod tests;
