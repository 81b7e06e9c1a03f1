//! The rules that the node's proxy evaluates: which names a pod may ask for, and which of them open a way.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_bpf_maps::identity;
use landbridge_kvstore_schema::DnsPattern;
use serde::{Deserialize, Serialize};

use super::hash;

/// The rules of all pods of this node that have any for DNS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxyRules {
    /// By each address of a pod.
    pub pods: BTreeMap<IpAddr, ProxiedPod>,
    /// By the ID of their rule set in the maps.
    pub rule_sets: BTreeMap<u32, DnsRules>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxiedPod {
    /// See [`Endpoint::tag`](landbridge_bpf_maps::Endpoint::tag).
    pub tag: u16,
    pub rule_set: u32,
    /// Audit mode: queries that no rule allows pass, too.
    pub is_audited: bool,
}

/// The part of a rule set that is about DNS.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DnsRules {
    /// For each port of DNS servers, the allowed names of each [group](landbridge_bpf_maps::PolicyEntry::group).
    pub queries: BTreeMap<u16, Vec<BTreeSet<DnsPattern>>>,
    /// The selectors of `toFQDNs`.
    pub selectors: BTreeMap<DnsPattern, NameSelector>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NameSelector {
    /// Its peer in the `POLICY` map.
    pub number: u32,
    /// Selectors with the same value allow the same ports, so that an address needs only one of them.
    pub ports: u32,
}

/// Returns [`NameSelector::number`]. It is a hash, so that learned addresses keep their meaning when rules change.
pub(super) fn number_of(selector: &DnsPattern) -> u32 {
    identity::FIRST_NAME | hash(selector.as_str().as_bytes())
}
