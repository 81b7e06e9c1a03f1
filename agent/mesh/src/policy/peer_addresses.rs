//! Replaces peers in rules by their addresses, if identities do not tell them apart.
//!
//! - the backends of services
//! - pods of this cluster that a rule selects by a label that identities leave out ([`Policy::pod_labels`])

use std::collections::BTreeSet;
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    IpPrefix, Labels, LocalPod, NamespacedName, Policy, PolicyPeer, PolicyRule, Selector, ServiceName,
};

use super::{PolicyContext, selector};
use crate::ipcache::is_single;

/// Whether the policy has such peers.
pub(super) fn are_needed(policy: &Policy) -> bool {
    rules(policy).any(|rule| !rule.services.is_empty()) || selects_pods(policy)
}

/// Whether a rule has a label that identities leave out.
pub(super) fn selects_pods(policy: &Policy) -> bool {
    selectors(policy).next().is_some()
}

/// Whether a rule is about the backends of a service.
pub(super) fn refer_to(policy: &Policy, service: &NamespacedName) -> bool {
    rules(policy).flat_map(|rule| &rule.services).any(|name| is_named(service, name))
}

/// Whether a rule selects the pod by a label that identities leave out. `labels` are those of its identity.
pub(super) fn include(policy: &Policy, labels: &Labels, pod: &LocalPod) -> bool {
    selectors(policy).any(|selector| selector::selects_pod(selector, labels, &pod.labels))
}

/// Returns the policy with the addresses of its peers.
pub(super) fn with_addresses(policy: &Policy, context: &PolicyContext<'_>) -> Policy {
    let mut policy = policy.clone();
    let pod_labels = &policy.pod_labels;
    for rule in policy.ingress.iter_mut().chain(&mut policy.egress).flatten() {
        let is_in_rule = |service: &NamespacedName| rule.services.iter().any(|name| is_named(service, name));
        let services = context.backends.iter().filter(|(service, _)| is_in_rule(service));
        let services = services.flat_map(|(_, addresses)| addresses).copied();
        let peers = rule.own_peers().map(|peers| {
            let (by_address, others): (Vec<_>, Vec<_>) =
                peers.iter().partition(|peer| selector_by_address(peer, pod_labels).is_some());
            let selectors = by_address.into_iter().filter_map(|peer| selector_by_address(peer, pod_labels));
            let addresses: BTreeSet<IpAddr> =
                selectors.flat_map(|selector| context.addresses_of(selector)).chain(services).collect();
            others.into_iter().cloned().chain(addresses.into_iter().map(peer_at)).collect()
        });
        *rule = PolicyRule { peers, services: Vec::new(), ..rule.clone() };
    }
    policy
}

impl PolicyContext<'_> {
    /// The addresses of the pods of this cluster that a selector matches.
    fn addresses_of(&self, selector: &Selector) -> BTreeSet<IpAddr> {
        let identities = self.records.identities();
        let ips = self.records.ips().iter().filter(|(ip, _)| is_single(**ip));
        let selected = ips.filter(|(_, owner)| {
            let pod = owner.pod().and_then(|pod| self.pods.get(&pod));
            pod.zip(identities.get(&owner.identity))
                .is_some_and(|(pod, labels)| selector::selects_pod(selector, labels, &pod.labels))
        });
        selected.map(|(ip, _)| ip.covered().network()).collect()
    }
}

pub(super) fn rules(policy: &Policy) -> impl Iterator<Item = &PolicyRule> {
    policy.ingress.iter().chain(&policy.egress).flatten()
}

fn selectors(policy: &Policy) -> impl Iterator<Item = &Selector> {
    let peers =
        rules(policy).filter(|_| !policy.pod_labels.is_empty()).flat_map(|rule| &rule.peers).flatten();
    peers.filter_map(|peer| selector_by_address(peer, &policy.pod_labels))
}

fn selector_by_address<'a>(peer: &'a PolicyPeer, pod_labels: &BTreeSet<String>) -> Option<&'a Selector> {
    let PolicyPeer::Pods(selector) = peer else { return None };
    selector.expressions.iter().any(|one| pod_labels.contains(&one.key.key)).then_some(selector)
}

fn peer_at(address: IpAddr) -> PolicyPeer {
    PolicyPeer::Addresses { range: IpPrefix::host(address), except: Vec::new(), mesh: true }
}

fn is_named(service: &NamespacedName, name: &ServiceName) -> bool {
    service.name == name.name
        && name.namespace.as_ref().is_none_or(|namespace| service.namespace == *namespace)
}
