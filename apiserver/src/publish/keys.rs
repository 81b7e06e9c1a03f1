//! Defines under which store keys the apiserver publishes its cluster's state, and the order in
//! which it writes them.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr};

use landbridge_kvstore_client::Write;
use landbridge_kvstore_schema::{
    Area, AuthenticationRules, ClientKey, Confirmations, DirectPeer, DnsNames, Epoch, GatewayLease,
    Keyspace, NamespacedName, NodeGateways, Policy, RetiredKeys, ReuseRecord, SharedFacts,
    StalePeer, TrustBundle, WantedLabels, cluster_config_key, is_local_traffic_key,
    load_balancer_ips_prefix, node_port_prefix, pod_cidr_prefix, service_address_prefix,
    synced_prefix,
};
use landbridge_objects::{Objects, PolicyName};

use super::policies::policy_of_record;

/// The store records that the publisher must not delete, because the objects that they were
/// computed from may still exist but cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ProtectedRecords {
    /// Whether all records are protected from deletion.
    pub(super) everything: bool,
    /// The network policies that cannot be read, and whose existing store records are therefore
    /// kept.
    policies: BTreeSet<PolicyName>,
}

impl ProtectedRecords {
    /// Determines which store records must be kept because their source objects are unreadable.
    pub(super) fn of(objects: &Objects) -> Self {
        Self {
            everything: !objects.is_complete,
            policies: objects.unreadable_policies.clone(),
        }
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        let policy = || {
            let path = key.strip_prefix(Policy::prefix().as_str())?;
            let (namespace, name) = path.split_once('/')?;
            policy_of_record(&NamespacedName::new(namespace, name).ok()?)
        };
        // Never delete records that agents or the admin API write, or that are copied from peer
        // clusters. They are not derived from Kubernetes objects, so the lack of a matching object
        // does not make them stale.
        self.everything
            || is_local_traffic_key(key)
            || key == Epoch::KEY
            || StalePeer::prefix().contains(key.as_bytes())
            || Confirmations::copies().contains(key.as_bytes())
            || DnsNames::copies().contains(key.as_bytes())
            || WantedLabels::copies().contains(key.as_bytes())
            || TrustBundle::copies().contains(key.as_bytes())
            || AuthenticationRules::copies().contains(key.as_bytes())
            || DirectPeer::prefix().contains(key.as_bytes())
            || NodeGateways::prefix().contains(key.as_bytes())
            || GatewayLease::prefix().contains(key.as_bytes())
            || key == RetiredKeys::key().to_string()
            || ClientKey::revoked().contains(key.as_bytes())
            || (!self.policies.is_empty()
                && policy().is_some_and(|policy| self.policies.contains(&policy)))
    }
}

/// Keys that only the publisher writes. It leaves all other keys alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublisherKeys {
    pub prefixes: Vec<String>,
    /// The individual store keys that the publisher maintains, in addition to all keys under
    /// `prefixes`.
    pub keys: Vec<String>,
}

/// Returns the store keys and key prefixes under which the apiserver publishes its cluster's state.
pub fn publisher_keys(keyspace: &Keyspace) -> PublisherKeys {
    let prefixes = [
        Area::Local.prefix(),
        service_address_prefix::<Ipv4Addr>(),
        service_address_prefix::<Ipv6Addr>(),
        load_balancer_ips_prefix(),
        node_port_prefix(),
        pod_cidr_prefix(),
        synced_prefix(&keyspace.cluster),
    ];
    let prefixes = prefixes.iter().map(ToString::to_string);
    PublisherKeys {
        prefixes: prefixes.chain([STATE_PREFIX.to_owned()]).collect(),
        keys: vec![
            ReuseRecord::Allocations.key().to_string(),
            ReuseRecord::IdentityCursor.key().to_string(),
            SharedFacts::key().to_string(),
            WantedLabels::key().to_string(),
            AuthenticationRules::key().to_string(),
            cluster_config_key(&keyspace.cluster),
        ],
    }
}

/// Prefix of the records that a cluster publishes about itself.
const STATE_PREFIX: &str = "cilium/state/";

/// Orders store writes so that readers never see a reference to a missing record.
///
/// 1. Upserts come first, so that an IP that moves always has an owner. Identities precede IPs, and
///    the keys that mark a kind of record as synced come last.
/// 2. Deletions follow, in the reverse order.
pub(super) fn in_order(mut upserts: Vec<(String, Vec<u8>)>, mut stale: Vec<String>) -> Vec<Write> {
    upserts.sort_by_key(|(key, _)| rank(key));
    stale.sort_by_key(|key| Reverse(rank(key)));
    let upserts = upserts
        .into_iter()
        .map(|(key, value)| Write::Put { key, value });
    upserts
        .chain(stale.into_iter().map(|key| Write::Delete { key }))
        .collect()
}

/// Returns the sort rank of a store key within a batch of writes. Lower ranks are written first.
///
/// Address allocations come first. Policies precede the pods that they protect, and every other
/// record precedes the records that refer to it.
fn rank(key: &str) -> usize {
    const ORDER: [&str; 13] = [
        "landbridge/config/",
        "landbridge/local/policies/",
        "landbridge/local/state/identities/",
        "cilium/state/identities/",
        "cilium/state/nodes/",
        "landbridge/local/state/ip/",
        "cilium/state/ip/",
        "cilium/state/services/",
        "cilium/state/endpointslices/",
        "cilium/state/serviceexports/",
        "landbridge/local/pods/",
        "landbridge/",
        "cilium/cluster-config/",
    ];
    ORDER
        .iter()
        .position(|prefix| key.starts_with(prefix))
        .unwrap_or(ORDER.len())
}
