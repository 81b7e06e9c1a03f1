//! The contents of a node's BPF maps, and the order of writes from one state to another.
//!
//! ```text
//! upserts    encrypted ─► aliases ─► nodes ─► cidrs, routers ─► ipcache ─► policy, ip_blocks ─► endpoints ─► sources ─► services
//! deletions  services ─► sources ─► endpoints ─► policy, ip_blocks ─► ipcache ─► cidrs, routers ─► nodes ─► aliases ─► encrypted
//! ```
//!
//! - If one map entry refers to another, the referenced entry is written first and deleted last.
//! - Upserts precede deletions, so that an address that stays in the maps always has an entry.
//! - The host firewall's exemptions are written before its rules.
//! - A rule set is complete before an endpoint refers to it. The old rule set is deleted later.
//! - An identity is listed as [known](PolicyKey::known) only while the rule sets of the endpoints
//!   include the rules for that identity.

pub(crate) mod limits;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use landbridge_bpf_maps::{
    Address, AliasKey, AliasedNode, Backend, BlockEntry, BlockKey, CidrKey, Endpoint, Exemption,
    IpcacheEntry, KeyForms, NodeAddress, NodeEntry, NodeNumber, PolicyEntry, PolicyKey, PolicySet,
    ServiceKey, ServiceSettings, SourceKey, identity,
};
use landbridge_kvstore_schema::IpPrefix;

use crate::address_ranges::{cidr_key, shortened};

use landbridge_bpf_verdict::packet::protocol::{SCTP, TCP, UDP};
use landbridge_kvstore_schema::Protocol;

use crate::{MapLimits, pack};

/// Contents of a node's BPF maps, either desired or read from the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MapContents {
    pub ipcache: BTreeMap<Address, IpcacheEntry>,
    /// The identities and nodes of CIDRs, used for addresses that have no exact match in `ipcache`.
    pub cidrs: BTreeMap<CidrKey, IpcacheEntry>,
    /// The CIDRs that the rules of all policy rule sets refer to.
    pub ip_blocks: BTreeMap<BlockKey, BlockEntry>,
    /// Maps the gateway address of each node's pods to that node's IP, so that CIDR policy rules
    /// treat the gateway address like the node IP.
    pub routers: BTreeMap<Address, Address>,
    /// The entries of the other nodes in the `NODES` array. Unused array elements are omitted.
    pub nodes: BTreeMap<NodeNumber, NodeEntry>,
    /// The destinations that must not receive unencrypted packets. The value is the node's index in
    /// the `NODES` array for a node IP, and 0 for a pod CIDR.
    pub encrypted: BTreeMap<CidrKey, u32>,
    /// The real CIDRs of peers and their aliases, each with the bits in which the two differ.
    pub aliases: BTreeMap<AliasKey, Address>,
    /// The underlay addresses of the nodes whose cluster has aliases, each with that cluster's ID.
    pub aliased_nodes: BTreeMap<Address, AliasedNode>,
    /// The ports that the host firewall never blocks.
    pub exemptions: BTreeSet<Exemption>,
    /// The IPs of other nodes that have a host firewall policy. Pods reach these nodes through the
    /// tunnel, so that the firewall learns the pods' identities.
    pub node_addresses: BTreeMap<Address, NodeAddress>,
    /// The endpoints of this node's pods, and of the node itself under [`Endpoint::HOST_KEY`].
    pub endpoints: BTreeMap<Address, Endpoint>,
    /// The network policy rules of all rule sets. A rule set that allows nothing has no entries.
    pub policy: BTreeMap<PolicyKey, PolicyEntry>,
    /// The allowed client CIDRs of services that set `loadBalancerSourceRanges`.
    pub sources: BTreeSet<SourceKey>,
    pub services: BTreeMap<ServiceKey, ServiceSpec>,
}

/// The load balancing settings and the backends of one service frontend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceSpec {
    pub settings: ServiceSettings,
    /// The active backends, sorted. Connections are refused if the list is empty.
    pub backends: Vec<Backend>,
    /// The standby backends, sorted. They receive only connection retries and the connections that
    /// would have gone to ejected backends.
    pub standby: Vec<Backend>,
}

impl ServiceSpec {
    /// Creates a service frontend from its backend list in the BPF maps, which it splits into
    /// active and standby backends.
    pub fn new(settings: ServiceSettings, all: Vec<Backend>) -> Self {
        let (backends, standby) = all
            .into_iter()
            .partition(|backend| !backend.role.is_standby());
        Self {
            settings,
            backends,
            standby,
        }
    }

    /// Returns the active backends followed by the standby backends, as the maps store them.
    pub fn all_backends(&self) -> Cow<'_, [Backend]> {
        if self.standby.is_empty() {
            (&self.backends).into()
        } else {
            [&self.backends[..], &self.standby].concat().into()
        }
    }
}

/// A single update or deletion in one of the node's BPF maps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MapWrite {
    SetNode(NodeNumber, NodeEntry),
    ClearNode(NodeNumber),
    UpsertEncrypted(CidrKey, u32),
    DeleteEncrypted(CidrKey),
    UpsertAlias(AliasKey, Address),
    DeleteAlias(AliasKey),
    UpsertAliasedNode(Address, AliasedNode),
    DeleteAliasedNode(Address),
    UpsertCidr(CidrKey, IpcacheEntry),
    DeleteCidr(CidrKey),
    UpsertIpBlock(BlockKey, BlockEntry),
    DeleteIpBlock(BlockKey),
    UpsertRouter(Address, Address),
    DeleteRouter(Address),
    UpsertIpcache(Address, IpcacheEntry),
    DeleteIpcache(Address),
    UpsertPolicy(PolicyKey, PolicyEntry),
    DeletePolicy(PolicyKey),
    UpsertEndpoint(Address, Endpoint),
    DeleteEndpoint(Address),
    InsertExemption(Exemption),
    DeleteExemption(Exemption),
    UpsertNodeAddress(Address, NodeAddress),
    DeleteNodeAddress(Address),
    InsertSource(SourceKey),
    DeleteSource(SourceKey),
    /// Replaces all backends of a frontend at once.
    SetService(ServiceKey, ServiceSpec),
    RemoveService(ServiceKey),
}

/// The `POLICY` and `IP_BLOCKS` keys of the policy rule sets that no endpoint needs any more.
struct UnusedRules<'a> {
    rules: Vec<&'a PolicyKey>,
    ip_blocks: Vec<&'a BlockKey>,
}

impl MapContents {
    /// Returns the entry that the datapath uses for a pod without an ipcache entry of its own, or
    /// `None` if `address` is not in the pod CIDR of another node.
    pub(crate) fn unknown_pod_at(&self, address: Address) -> Option<&IpcacheEntry> {
        let key = cidr_key(IpPrefix::host(address.into()));
        let mut lengths = (0..=key.prefix_len).rev();

        let entry = lengths.find_map(|len| self.cidrs.get(&shortened(key, len)))?;
        (entry.node != NodeNumber::NONE).then_some(entry)
    }

    /// Returns the BPF map writes that turn `actual` into `self`, in an order that is safe to apply.
    ///
    /// Pass `deletions: false` while store records may still be missing, to keep the entries that
    /// exist only in `actual`. Stale rules in a rule set that endpoints use are deleted regardless,
    /// because they would allow packets that no policy allows.
    #[must_use]
    pub fn writes(&self, actual: &Self, deletions: bool) -> Vec<MapWrite> {
        let mut writes = self.node_and_address_upserts(actual);
        let unused_rules = self.push_policy_writes(actual, &mut writes);
        self.push_service_upserts(actual, &mut writes);
        if deletions {
            self.push_deletions(actual, unused_rules, &mut writes);
        }
        writes
    }

    /// Returns the map writes that add or update nodes, addresses and host firewall exemptions.
    fn node_and_address_upserts(&self, actual: &Self) -> Vec<MapWrite> {
        let encrypted = changed(&self.encrypted, &actual.encrypted);
        let mut writes: Vec<_> = encrypted
            .map(|(key, node)| MapWrite::UpsertEncrypted(*key, *node))
            .collect();
        writes.extend(
            changed(&self.aliases, &actual.aliases)
                .map(|(key, bits)| MapWrite::UpsertAlias(*key, *bits)),
        );
        writes.extend(
            changed(&self.aliased_nodes, &actual.aliased_nodes)
                .map(|(key, node)| MapWrite::UpsertAliasedNode(*key, *node)),
        );
        writes.extend(
            changed(&self.nodes, &actual.nodes).map(|(key, value)| MapWrite::SetNode(*key, *value)),
        );
        writes.extend(
            changed(&self.cidrs, &actual.cidrs)
                .map(|(key, value)| MapWrite::UpsertCidr(*key, *value)),
        );
        writes.extend(
            changed(&self.routers, &actual.routers)
                .map(|(key, value)| MapWrite::UpsertRouter(*key, *value)),
        );
        writes.extend(
            changed(&self.ipcache, &actual.ipcache)
                .map(|(key, value)| MapWrite::UpsertIpcache(*key, *value)),
        );
        let node_addresses = changed(&self.node_addresses, &actual.node_addresses);
        writes.extend(node_addresses.map(|(key, value)| MapWrite::UpsertNodeAddress(*key, *value)));
        writes.extend(
            self.exemptions
                .difference(&actual.exemptions)
                .map(|key| MapWrite::InsertExemption(*key)),
        );
        writes
    }

    /// Appends the map writes that update policy rules and then switch the endpoints to them.
    /// Returns the rules that can be deleted afterwards.
    fn push_policy_writes<'a>(
        &'a self,
        actual: &'a Self,
        writes: &mut Vec<MapWrite>,
    ) -> UnusedRules<'a> {
        // Policy rules that are no longer desired must always be deleted if their rule set stays in
        // use, because they would still affect packets. The rules of unused sets are deleted only
        // after no endpoint refers to them.
        let used_sets = self.policy_sets();
        let (wrong_rules, unused_rules): (Vec<&PolicyKey>, Vec<&PolicyKey>) =
            stale(&self.policy, &actual.policy).partition(|key| {
                used_sets.contains(&key.set) || key.set == PolicySet::NOT_ENFORCED
            });
        let (wrong_blocks, unused_blocks): (Vec<&BlockKey>, Vec<&BlockKey>) =
            stale(&self.ip_blocks, &actual.ip_blocks).partition(|key| used_sets.contains(&key.set));

        // Policy map entries with the set ID `NOT_ENFORCED` are not rules. Each tells the BPF
        // programs that a security identity was taken into account when the rules were computed.
        // Write them last, after the endpoints have switched to the new rules.
        let (known_identities, rules): (Vec<_>, Vec<_>) = changed(&self.policy, &actual.policy)
            .partition(|(key, _)| key.set == PolicySet::NOT_ENFORCED);

        let upsert_policy =
            |(key, value): (&PolicyKey, &PolicyEntry)| MapWrite::UpsertPolicy(*key, *value);
        writes.extend(rules.into_iter().map(upsert_policy));
        writes.extend(
            changed(&self.ip_blocks, &actual.ip_blocks)
                .map(|(key, value)| MapWrite::UpsertIpBlock(*key, *value)),
        );
        writes.extend(
            wrong_rules
                .into_iter()
                .map(|key| MapWrite::DeletePolicy(*key)),
        );
        writes.extend(
            wrong_blocks
                .into_iter()
                .map(|key| MapWrite::DeleteIpBlock(*key)),
        );

        writes.extend(
            changed(&self.endpoints, &actual.endpoints)
                .map(|(key, value)| MapWrite::UpsertEndpoint(*key, *value)),
        );
        writes.extend(known_identities.into_iter().map(upsert_policy));

        UnusedRules {
            rules: unused_rules,
            ip_blocks: unused_blocks,
        }
    }

    /// Appends the map writes that add or update services, starting with their allowed client CIDRs.
    fn push_service_upserts(&self, actual: &Self, writes: &mut Vec<MapWrite>) {
        writes.extend(
            self.sources
                .difference(&actual.sources)
                .map(|key| MapWrite::InsertSource(*key)),
        );
        writes.extend(
            changed(&self.services, &actual.services)
                .map(|(key, spec)| MapWrite::SetService(*key, spec.clone())),
        );
    }

    /// Appends the deletions of the map entries that exist only in `actual`. Each entry is deleted
    /// before the entries that it refers to.
    fn push_deletions(
        &self,
        actual: &Self,
        unused_rules: UnusedRules<'_>,
        writes: &mut Vec<MapWrite>,
    ) {
        writes.extend(
            stale(&self.services, &actual.services).map(|key| MapWrite::RemoveService(*key)),
        );
        writes.extend(
            actual
                .sources
                .difference(&self.sources)
                .map(|key| MapWrite::DeleteSource(*key)),
        );
        writes.extend(
            stale(&self.endpoints, &actual.endpoints).map(|key| MapWrite::DeleteEndpoint(*key)),
        );
        writes.extend(
            actual
                .exemptions
                .difference(&self.exemptions)
                .map(|key| MapWrite::DeleteExemption(*key)),
        );
        writes.extend(
            stale(&self.node_addresses, &actual.node_addresses)
                .map(|key| MapWrite::DeleteNodeAddress(*key)),
        );

        writes.extend(
            unused_rules
                .rules
                .into_iter()
                .map(|key| MapWrite::DeletePolicy(*key)),
        );
        writes.extend(
            unused_rules
                .ip_blocks
                .into_iter()
                .map(|key| MapWrite::DeleteIpBlock(*key)),
        );

        writes
            .extend(stale(&self.ipcache, &actual.ipcache).map(|key| MapWrite::DeleteIpcache(*key)));
        writes.extend(stale(&self.cidrs, &actual.cidrs).map(|key| MapWrite::DeleteCidr(*key)));
        writes
            .extend(stale(&self.routers, &actual.routers).map(|key| MapWrite::DeleteRouter(*key)));
        writes.extend(stale(&self.nodes, &actual.nodes).map(|key| MapWrite::ClearNode(*key)));
        writes.extend(
            stale(&self.aliased_nodes, &actual.aliased_nodes)
                .map(|key| MapWrite::DeleteAliasedNode(*key)),
        );
        writes.extend(stale(&self.aliases, &actual.aliases).map(|key| MapWrite::DeleteAlias(*key)));
        writes.extend(
            stale(&self.encrypted, &actual.encrypted).map(|key| MapWrite::DeleteEncrypted(*key)),
        );
    }

    /// Returns the map writes that turn `actual` into `self`, like [`writes`](Self::writes), but
    /// keeps the size of the policy maps within `limits` at every step.
    ///
    /// If the old and the new rules do not fit together, the writes block the endpoints whose rules change, delete
    /// the old rules, and then add the new ones.
    #[must_use]
    pub fn writes_within(
        &self,
        actual: &Self,
        deletions: bool,
        limits: &MapLimits,
    ) -> Vec<MapWrite> {
        let writes = self.writes(actual, deletions);
        let new_rules = writes
            .iter()
            .filter(|write| matches!(write, MapWrite::UpsertPolicy(..)))
            .count();
        if actual.policy.len() + new_rules <= limits.policy
            && union_len(&self.cidrs, &actual.cidrs) <= limits.all_cidrs()
            && union_len(&self.ip_blocks, &actual.ip_blocks) <= limits.cidrs
        {
            return writes;
        }

        let blocked = self.with_blocked_endpoints(actual, deletions);
        let mut writes = blocked.writes(actual, true);
        writes.extend(self.writes(&blocked, deletions));
        writes
    }

    /// Returns a copy of `actual` with only the policy rules and CIDRs that are still desired. In
    /// the copy, endpoints whose rules change deny all traffic.
    ///
    /// This intermediate state frees map space when the old and the new rules do not fit together.
    /// Endpoints and CIDRs that are no longer desired are removed only if `deletions` is set.
    fn with_blocked_endpoints(&self, actual: &Self, deletions: bool) -> Self {
        let mut blocked = actual.clone();
        if deletions {
            blocked
                .endpoints
                .retain(|address, _| self.endpoints.contains_key(address));
        }

        // Deny an endpoint's traffic in each direction in which policy is enforced and the rules
        // change. The `DENY_ALL` set is empty, so tell the BPF programs to skip their lookups in
        // it.
        let must_block = |current: PolicySet, desired: PolicySet| {
            current != PolicySet::NOT_ENFORCED && current != desired
        };
        for (address, endpoint) in &mut blocked.endpoints {
            let Some(desired) = self.endpoints.get(address) else {
                continue;
            };
            if must_block(endpoint.ingress, desired.ingress) {
                endpoint.ingress = PolicySet::DENY_ALL;
                endpoint.ingress_unused_forms = KeyForms::ALL;
            }
            if must_block(endpoint.egress, desired.egress) {
                endpoint.egress = PolicySet::DENY_ALL;
                endpoint.egress_unused_forms = KeyForms::ALL;
            }
        }

        // Free the map space of rule sets that are neither still in use nor desired.
        let remaining_sets = blocked.policy_sets();
        let desired_sets = self.policy_sets();
        blocked
            .policy
            .retain(|key, _| remaining_sets.contains(&key.set) || desired_sets.contains(&key.set));
        blocked
            .ip_blocks
            .retain(|key, _| remaining_sets.contains(&key.set) || desired_sets.contains(&key.set));
        if deletions {
            let is_policy_cidr = |entry: &IpcacheEntry| entry.identity >= identity::FIRST_LOCAL;
            blocked
                .cidrs
                .retain(|key, entry| !is_policy_cidr(entry) || self.cidrs.contains_key(key));
        }
        blocked
    }

    /// Applies a write to this in-memory copy, with the same effect that it has on the BPF maps.
    pub fn apply(&mut self, write: &MapWrite) {
        match write {
            MapWrite::SetNode(key, value) => drop(self.nodes.insert(*key, *value)),
            MapWrite::ClearNode(key) => drop(self.nodes.remove(key)),
            MapWrite::UpsertEncrypted(key, value) => drop(self.encrypted.insert(*key, *value)),
            MapWrite::DeleteEncrypted(key) => drop(self.encrypted.remove(key)),
            MapWrite::UpsertAlias(key, value) => drop(self.aliases.insert(*key, *value)),
            MapWrite::DeleteAlias(key) => drop(self.aliases.remove(key)),
            MapWrite::UpsertAliasedNode(key, value) => {
                self.aliased_nodes.insert(*key, *value);
            }
            MapWrite::DeleteAliasedNode(key) => drop(self.aliased_nodes.remove(key)),
            MapWrite::UpsertCidr(key, value) => drop(self.cidrs.insert(*key, *value)),
            MapWrite::DeleteCidr(key) => drop(self.cidrs.remove(key)),
            MapWrite::UpsertIpBlock(key, value) => drop(self.ip_blocks.insert(*key, *value)),
            MapWrite::DeleteIpBlock(key) => drop(self.ip_blocks.remove(key)),
            MapWrite::UpsertRouter(key, value) => drop(self.routers.insert(*key, *value)),
            MapWrite::DeleteRouter(key) => drop(self.routers.remove(key)),
            MapWrite::UpsertIpcache(key, value) => drop(self.ipcache.insert(*key, *value)),
            MapWrite::DeleteIpcache(key) => drop(self.ipcache.remove(key)),
            MapWrite::UpsertPolicy(key, value) => drop(self.policy.insert(*key, *value)),
            MapWrite::DeletePolicy(key) => drop(self.policy.remove(key)),
            MapWrite::UpsertEndpoint(key, value) => drop(self.endpoints.insert(*key, *value)),
            MapWrite::DeleteEndpoint(key) => drop(self.endpoints.remove(key)),
            MapWrite::InsertExemption(key) => drop(self.exemptions.insert(*key)),
            MapWrite::DeleteExemption(key) => drop(self.exemptions.remove(key)),
            MapWrite::UpsertNodeAddress(key, value) => {
                self.node_addresses.insert(*key, *value);
            }
            MapWrite::DeleteNodeAddress(key) => drop(self.node_addresses.remove(key)),
            MapWrite::InsertSource(key) => drop(self.sources.insert(*key)),
            MapWrite::DeleteSource(key) => drop(self.sources.remove(key)),
            MapWrite::SetService(key, spec) => drop(self.services.insert(*key, spec.clone())),
            MapWrite::RemoveService(key) => drop(self.services.remove(key)),
        }
    }

    /// Frees the unused memory of the maps that grow with the mesh, in linear time.
    pub fn shrink_to_fit(&mut self) {
        pack(&mut self.ipcache);
        pack(&mut self.cidrs);
        pack(&mut self.routers);
        pack(&mut self.nodes);
        pack(&mut self.encrypted);
        pack(&mut self.aliased_nodes);
    }

    /// Returns the IDs of the policy rule sets that at least one endpoint uses.
    fn policy_sets(&self) -> BTreeSet<PolicySet> {
        self.endpoints
            .values()
            .flat_map(|endpoint| [endpoint.ingress, endpoint.egress])
            .collect()
    }
}

/// Returns the number of distinct keys in the two maps together.
fn union_len<K: Ord, V>(desired: &BTreeMap<K, V>, actual: &BTreeMap<K, V>) -> usize {
    actual.len() + stale(actual, desired).count()
}

/// The entries of `desired` that are missing or different in `actual`.
fn changed<'a, K: Ord, V: PartialEq>(
    desired: &'a BTreeMap<K, V>,
    actual: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    desired
        .iter()
        .filter(|(key, value)| actual.get(key) != Some(value))
}

/// Returns the map keys that exist in `actual` but not in `desired`.
fn stale<'a, K: Ord, V>(
    desired: &'a BTreeMap<K, V>,
    actual: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = &'a K> {
    actual.keys().filter(|key| !desired.contains_key(key))
}

/// The IP protocol numbers for the protocol of a port.
pub(crate) const fn protocol_numbers(protocol: Protocol) -> &'static [u8] {
    match protocol {
        Protocol::Tcp => &[TCP],
        Protocol::Udp => &[UDP],
        Protocol::Sctp => &[SCTP],
        Protocol::Any => &[TCP, UDP, SCTP],
    }
}
