//! Finds the `toFQDNs` selectors that match a DNS name. This module does no I/O.

use std::collections::{BTreeMap, HashMap};

use landbridge_agent_mesh::NameSelector;
use landbridge_kvstore_schema::DnsPattern;

use crate::rules::Patterns;

/// The `toFQDNs` selectors in the policies of a pod.
#[derive(Debug)]
pub(super) struct RuleSet {
    selectors: Patterns<NameSelector>,
    /// A hash of the ports and requests that each `toFQDNs` selector allows
    /// ([`NameSelector::ports`]), keyed by [`NameSelector::number`].
    ports: HashMap<u32, u32>,
}

impl RuleSet {
    pub(super) fn new(selectors: BTreeMap<DnsPattern, NameSelector>) -> Self {
        let ports = selectors
            .values()
            .map(|selector| (selector.number, selector.ports))
            .collect();
        Self {
            ports,
            selectors: Patterns::new(selectors),
        }
    }

    pub(super) fn selectors<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a NameSelector> {
        self.selectors.matching(name).map(|(_, selector)| selector)
    }

    /// Returns a hash that is equal for all `toFQDNs` selectors that allow the same ports and
    /// requests, so that the caller can skip redundant selectors. Returns `None` if the pod's
    /// policies do not contain the selector.
    pub(super) fn ports_of(&self, number: u32) -> Option<u32> {
        self.ports.get(&number).copied()
    }
}
