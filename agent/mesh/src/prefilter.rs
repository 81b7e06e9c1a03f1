//! Decides which source CIDRs from `Prefilter` objects a node blocks. CIDRs that would cut the node
//! off from a destination that it needs are skipped.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_bpf_maps::{PREFILTER_LEN, PrefilterKey};
use landbridge_kvstore_schema::{IpPrefix, ObjectName};

use crate::NodeRef;
use crate::address_ranges::{Range, Ranges, cidr_key};

/// The CIDRs of all `Prefilter` objects, by name.
pub(crate) type PrefilterLists = BTreeMap<ObjectName, Arc<[IpPrefix]>>;

/// A destination that the node must be able to reach, and that no prefilter may block.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Needed {
    #[error("node {0}")]
    Node(NodeRef),
    #[error("the Kubernetes API")]
    KubernetesApi,
    #[error("a server that the agent needs")]
    Server,
}

/// The cluster's prefilters, which are lists of source CIDRs whose packets nodes drop. They are
/// cheap to clone and compare, but computing their BPF map keys with [`Prefilter::keys`] is slow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prefilter {
    pub(crate) lists: PrefilterLists,
    pub(crate) needed: Vec<(IpPrefix, Needed)>,
}

impl Prefilter {
    /// Whether no prefilter applies to the node.
    pub fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }

    /// Returns the source CIDRs to block as sorted BPF map keys, and a message for each `Prefilter`
    /// object that has CIDRs which are left out.
    pub fn keys(&self) -> (Vec<PrefilterKey>, Vec<String>) {
        self.keys_within(PREFILTER_LEN as usize)
    }

    /// Returns at most `room` sorted prefilter map keys, and a message for each `Prefilter` object
    /// that is not fully applied. An object whose CIDRs do not all fit is skipped, as is a CIDR
    /// that would cut the node off from an essential destination.
    fn keys_within(&self, room: usize) -> (Vec<PrefilterKey>, Vec<String>) {
        let cut_off = self.cut_off();
        let mut keys = Vec::new();
        let mut problems = Vec::new();
        for (name, cidrs) in &self.lists {
            let previous_len = keys.len();
            if previous_len + cidrs.len() > room {
                problems.push(format!(
                    "Prefilter {name} does not apply: all objects together may have {room} CIDRs"
                ));
                continue;
            }

            let accepted_cidrs = cidrs.iter().filter(|cidr| cut_off(**cidr).is_none());
            keys.extend(accepted_cidrs.map(|cidr| PrefilterKey::new(cidr_key(*cidr))));
            let refused_count = previous_len + cidrs.len() - keys.len();
            if refused_count > 0
                && let Some((cidr, (prefix, needed))) =
                    cidrs.iter().find_map(|cidr| Some((cidr, cut_off(*cidr)?)))
            {
                problems.push(format!(
                    "Prefilter {name}: refused {refused_count} of its CIDRs, such as {cidr}, which would cut off {needed} at {prefix}; use \
                     smaller CIDRs"
                ));
            }
        }

        // The CIDR lists are often already sorted, so use the stable sort, which only has to merge
        // them.
        keys.sort();
        keys.dedup();
        (keys, problems)
    }

    /// Returns the `Prefilter` object and the CIDR that cause packets from an address to be
    /// dropped.
    pub(crate) fn find(&self, address: IpAddr) -> Option<(&ObjectName, IpPrefix)> {
        let cut_off = self.cut_off();
        let mut all_cidrs = self
            .lists
            .iter()
            .flat_map(|(name, cidrs)| cidrs.iter().map(move |cidr| (name, *cidr)));
        all_cidrs.find(|(_, cidr)| cidr.contains(address) && cut_off(*cidr).is_none())
    }

    /// Returns a function that finds an essential destination which the node could not reach if a
    /// given CIDR were blocked.
    fn cut_off<'a>(&'a self) -> impl Fn(IpPrefix) -> Option<&'a (IpPrefix, Needed)> {
        // Keep the IP families apart: `::/8` contains the IPv4-mapped addresses, but drops no IPv4.
        let family = |cidr: IpPrefix| usize::from(cidr_key(cidr).address.is_ipv4());
        let mut ranges: [Ranges<_>; 2] = Default::default();
        for needed @ (cidr, _) in &self.needed {
            ranges[family(*cidr)].insert_if_free(Range::prefix(*cidr), needed);
        }
        move |cidr| {
            ranges[family(cidr)]
                .overlapping(Range::prefix(cidr))
                .next()
                .copied()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_applies_as_a_whole_or_not_at_all_when_the_map_is_full() {
        let list = |name: &str, cidrs: &[&str]| {
            (
                ObjectName::new(name).unwrap(),
                cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect(),
            )
        };
        let lists = [
            list("a", &["192.0.2.0/25"]),
            list("b", &["198.51.100.0/24", "203.0.113.0/24"]),
            list("c", &["192.0.2.128/25"]),
        ];
        let (keys, problems) = Prefilter {
            lists: lists.into(),
            needed: Vec::new(),
        }
        .keys_within(2);
        assert_eq!(keys.len(), 2);
        assert_eq!(
            problems,
            ["Prefilter b does not apply: all objects together may have 2 CIDRs"]
        );
    }
}
