//! The host firewall. Its policies treat the node like a pod with the reserved name [`HOST`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use landbridge_kvstore_schema::{NamespacedName, NumericIdentity};

use super::{Policies, PolicyContext, Subject};

/// The pod name that stands for the node itself in policies. No real pod can have this name,
/// because its namespace contains a dot.
pub(crate) static HOST: LazyLock<NamespacedName> =
    LazyLock::new(|| NamespacedName::new("reserved.host", "host").expect("both are valid names"));

impl Subject {
    pub(super) fn is_host(&self) -> bool {
        self.identity == NumericIdentity::HOST
    }
}

impl Policies {
    /// Whether the cluster has a host policy.
    pub(crate) fn are_for_nodes(&self) -> bool {
        !self.of_nodes.is_empty()
    }

    /// Whether a host policy selects a node with these labels.
    pub(crate) fn select_node(&self, labels: &BTreeMap<String, String>) -> bool {
        self.of_nodes
            .values()
            .any(|subject| subject.selects_node(labels))
    }

    /// Returns the apiserver ports, which are exempt from the host firewall.
    pub(crate) fn exempt_ports(&self) -> impl Iterator<Item = u16> {
        let policies = self
            .of_nodes
            .keys()
            .filter_map(|name| self.records.get(name));
        policies.flat_map(|policy| policy.exempt_ports.iter().copied())
    }

    pub(super) fn note_host_policy(&mut self, name: &NamespacedName) {
        let subject = self
            .records
            .get(name)
            .map(|policy| &policy.subject)
            .or_else(|| self.unreadable.get(name));
        match subject.filter(|subject| subject.on_nodes().is_some()) {
            Some(subject) => self.of_nodes.insert(name.clone(), subject.clone()),
            None => self.of_nodes.remove(name),
        };
    }

    /// Returns the identity and labels from which this node's host firewall rules are computed, or
    /// `None` if no host policy selects the node.
    pub(super) fn host_subject(&self, context: &PolicyContext<'_>) -> Option<Subject> {
        let node = context.records.original_node(&context.local.node);
        let no_labels = BTreeMap::new();
        let labels = node.map_or(&no_labels, |node| &node.labels);
        self.select_node(labels).then(|| Subject {
            identity: NumericIdentity::HOST,
            ports: BTreeSet::new(),
            labels: labels.clone(),
        })
    }
}
