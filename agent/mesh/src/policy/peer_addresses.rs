//! Resolves policy peers to IP addresses where security identities cannot distinguish them:
//!
//! - the backends of services
//! - pods that a rule selects by a label that is excluded from identities ([`Policy::pod_labels`])
//!
//! Remote clusters publish such labels on request. If a cluster does not, an allow rule matches
//! none of its pods, and a deny rule matches all pods that the rule's other conditions select.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    CLUSTER_LABEL, ClusterName, IpPrefix, LabelExpression, LabelKey, LabelOperator, Labels,
    LocalPod, NamespacedName, NumericIdentity, Policy, PolicyPeer, PolicyRule, Selector,
    ServiceName, TieredRule,
};

use super::budget::{ADDRESS_SCAN_COST, Budget};
use super::selector_cache::SelectorCache;
use super::{MAX_ADDRESSES, PolicyContext, selector};
use crate::Problem;
use crate::nodes::ipcache::is_single;
use crate::records::IpOwner;

/// Whether a policy selects services, or selects pods by labels that are not part of security
/// identities. Both have to be resolved to IP addresses.
pub(super) fn are_needed(policy: &Policy) -> bool {
    rules(policy).any(|rule| !rule.services.is_empty()) || selectors(policy).next().is_some()
}

/// Whether pods whose security identity has these `labels` could match one of the policy's
/// selectors that also test labels outside the identity.
pub(super) fn may_include(policy: &Policy, labels: &Labels) -> bool {
    selectors(policy).any(|(_, selector)| selector.may_select(labels))
}

/// Whether a policy's rules depend on a pod address in another cluster. `labels` are the labels of
/// the pod's identity.
pub(super) fn depend_on(policy: &Policy, labels: &Labels, owner: &IpOwner) -> bool {
    // A deny rule depends even on pods that it does not match. It blocks all of a cluster's pods
    // whose identity could match, until at least one of them has published the additional labels
    // that the selector tests.
    selectors(policy).any(|(rule, selector)| {
        selector.may_select(labels)
            && (rule.deny || selector.selects_remote(labels, owner) != Some(false))
    })
}

/// Whether a rule of the policy selects the backends of the given service.
pub(super) fn refer_to(policy: &Policy, service: &NamespacedName) -> bool {
    rules(policy)
        .flat_map(|rule| &rule.services)
        .any(|name| is_named(service, name))
}

/// Whether the policy's rules have to list a local pod by IP address, because it matches a selector
/// that tests labels outside its security identity. `labels` are the labels of that identity.
pub(super) fn include(policy: &Policy, labels: &Labels, pod: &LocalPod) -> bool {
    selectors(policy)
        .any(|(_, ByAddress { selector, .. })| selector::selects_pod(selector, labels, &pod.labels))
}

/// Returns a copy of a policy in which services, and selectors on non-identity labels, are replaced
/// by IP addresses. Also returns the first problem in resolving the pods of a remote cluster.
///
/// Returns `None` if the policy exhausts the budget.
pub(super) fn with_addresses(
    name: &NamespacedName,
    policy: &Policy,
    selectors: &mut SelectorCache,
    budget: &mut Budget,
    context: &PolicyContext<'_>,
) -> Option<(Policy, Option<Problem>)> {
    let mut policy = policy.clone();
    let mut problem = None;
    for rules in policy.ingress.iter_mut().chain(&mut policy.egress) {
        for rule in std::mem::take(rules) {
            budget.spend(1)?;
            let mut peers =
                context.resolve_peers(name, &rule, &policy.pod_labels, selectors, budget)?;

            problem = problem.or_else(|| peers.problem.take());
            rules.extend(peers.into_rules(rule));
        }
    }
    Some((policy, problem))
}

/// The peers of one rule, without services and without selectors on non-identity labels.
#[derive(Default)]
struct ResolvedPeers {
    /// The peers that the rule matches, where `None` matches all.
    certain: Option<Vec<PolicyPeer>>,
    /// The pods that a deny rule may match too, and for which it has to fail closed.
    possible: Vec<PolicyPeer>,
    problem: Option<Problem>,
}

impl ResolvedPeers {
    fn into_rules(self, original: PolicyRule) -> Vec<PolicyRule> {
        let rule = PolicyRule {
            peers: self.certain,
            services: Vec::new(),
            ..original
        };
        if self.possible.is_empty() {
            return vec![rule];
        }

        let closing_rule = PolicyRule {
            peers: Some(self.possible),
            tiered: rule.tiered.map(TieredRule::failing_closed),
            ..rule.clone()
        };
        vec![rule, closing_rule]
    }
}

/// A pod selector that must be resolved to IP addresses, because it uses labels that are not part
/// of security identities.
#[derive(Clone, Copy)]
struct ByAddress<'a> {
    selector: &'a Selector,
    /// The pod label keys that the policy selects on, but that security identities do not include
    /// ([`Policy::pod_labels`]).
    left_out: &'a BTreeSet<String>,
}

impl<'a> ByAddress<'a> {
    fn of(peer: &'a PolicyPeer, left_out: &'a BTreeSet<String>) -> Option<Self> {
        let PolicyPeer::Pods(selector) = peer else {
            return None;
        };
        selector
            .expressions
            .iter()
            .any(|expression| left_out.contains(&expression.key.key))
            .then_some(Self { selector, left_out })
    }

    fn conditions_on_identity(self) -> impl Iterator<Item = &'a LabelExpression> {
        self.selector
            .expressions
            .iter()
            .filter(move |expression| !self.left_out.contains(&expression.key.key))
    }

    fn may_select(self, identity: &Labels) -> bool {
        self.conditions_on_identity()
            .all(|condition| condition.holds(identity))
    }

    /// Returns a copy of this selector that is limited to `clusters`, and keeps only the conditions
    /// on labels that are part of security identities. It may therefore match more pods in those
    /// clusters.
    fn by_identity_in(self, clusters: Vec<String>) -> Selector {
        let key = LabelKey {
            source: Some("k8s".to_owned()),
            key: CLUSTER_LABEL.to_owned(),
        };
        let in_clusters = LabelExpression {
            key,
            operator: LabelOperator::In,
            values: clusters,
        };
        Selector {
            expressions: self
                .conditions_on_identity()
                .cloned()
                .chain([in_clusters])
                .collect(),
        }
    }

    /// Whether the selector matches a remote pod. Returns `None` if the pod's cluster has not
    /// published a label that the selector needs.
    fn selects_remote(self, identity: &Labels, owner: &IpOwner) -> Option<bool> {
        let mut extra_labels = BTreeMap::new();
        for key in self
            .selector
            .expressions
            .iter()
            .map(|expression| &expression.key.key)
        {
            // Read a label from the pod's IP record only if the pod's security identity does not
            // already contain that label.
            if self.left_out.contains(key) && identity.get(key).is_none() {
                extra_labels.extend(
                    owner
                        .pod_labels()?
                        .get(key)?
                        .clone()
                        .map(|value| (key.clone(), value)),
                );
            }
        }
        Some(selector::selects_pod(
            self.selector,
            identity,
            &extra_labels,
        ))
    }
}

/// The pods of another cluster that a selector matches.
#[derive(Default)]
struct RemotePods {
    addresses: Vec<IpAddr>,
    /// Whether the selector may also match pods that are not in `addresses`.
    is_uncertain: bool,
    problem: Option<Problem>,
}

/// The pods that a selector matches across all remote clusters.
#[derive(Default)]
struct RemoteSelection {
    addresses: Vec<IpAddr>,
    /// The clusters for which the list of matching pod addresses may be incomplete.
    uncertain_clusters: Vec<String>,
    problem: Option<Problem>,
}

impl PolicyContext<'_> {
    /// Resolves the peers of a rule of `policy`, whose selectors use the non-identity labels
    /// `pod_labels`. Returns `None` if the budget is exhausted.
    fn resolve_peers(
        &self,
        policy: &NamespacedName,
        rule: &PolicyRule,
        pod_labels: &BTreeSet<String>,
        selectors: &mut SelectorCache,
        budget: &mut Budget,
    ) -> Option<ResolvedPeers> {
        let mut resolved = ResolvedPeers::default();
        let Some(peers) = rule.own_peers() else {
            return Some(resolved);
        };

        let mut kept_peers = Vec::new();
        let mut addresses = self.service_backends_of(rule);
        for peer in peers {
            let Some(selector) = ByAddress::of(peer, pod_labels) else {
                kept_peers.push(peer.clone());
                continue;
            };
            budget.spend(ADDRESS_SCAN_COST)?;
            addresses.extend(self.addresses_of(selector.selector));

            let remote_pods =
                self.select_in_remote_clusters(policy, selector, selectors, budget)?;
            addresses.extend(remote_pods.addresses);
            resolved.problem = resolved.problem.or(remote_pods.problem);

            // In clusters where not all selected pods could be resolved to addresses, a deny rule
            // applies to every pod whose identity the selector may match.
            if rule.deny && !remote_pods.uncertain_clusters.is_empty() {
                let broad_selector = selector.by_identity_in(remote_pods.uncertain_clusters);
                resolved.possible.push(PolicyPeer::Pods(broad_selector));
            }
        }

        if rule.deny {
            let clusters = self.clusters_with_unread_backends(rule);
            budget.spend(clusters.len())?;
            let selectors = clusters.into_iter().map(Selector::of_cluster);
            resolved.possible.extend(selectors.map(PolicyPeer::Pods));
        }

        budget.spend(addresses.len())?;
        kept_peers.extend(addresses.into_iter().map(peer_at));
        resolved.certain = Some(kept_peers);
        Some(resolved)
    }

    /// Returns the backend addresses of the services that a rule names.
    fn service_backends_of(&self, rule: &PolicyRule) -> BTreeSet<IpAddr> {
        self.backends
            .iter()
            .filter(|(service, _)| rule.services.iter().any(|name| is_named(service, name)))
            .flat_map(|(_, addresses)| addresses)
            .copied()
            .collect()
    }

    /// Returns the clusters in which any pod may be a backend of the services that a rule names.
    fn clusters_with_unread_backends(&self, rule: &PolicyRule) -> BTreeSet<&ClusterName> {
        self.unread_backends
            .iter()
            .filter(|(service, _)| rule.services.iter().any(|name| is_named(service, name)))
            .map(|(_, cluster)| cluster)
            .collect()
    }

    /// Resolves a selector to pod addresses in every remote cluster. If that fails in several
    /// clusters, only the first failure is reported. Returns `None` if the budget is exhausted.
    fn select_in_remote_clusters(
        &self,
        policy: &NamespacedName,
        selector: ByAddress<'_>,
        selectors: &mut SelectorCache,
        budget: &mut Budget,
    ) -> Option<RemoteSelection> {
        let identity_selector = Selector {
            expressions: selector.conditions_on_identity().cloned().collect(),
        };
        let identities = selectors.select(&identity_selector, self);
        budget.spend_on_matches(identities.len())?;

        let mut selection = RemoteSelection::default();
        for cluster in self.peers.keys() {
            let remote_pods = self.remote_addresses_of(policy, selector, identities, cluster);
            selection.addresses.extend(remote_pods.addresses);
            selection.problem = selection.problem.or(remote_pods.problem);
            if remote_pods.is_uncertain {
                selection.uncertain_clusters.push(cluster.to_string());
            }
        }
        Some(selection)
    }

    /// Returns the addresses of the pods in a remote cluster that a selector matches. `identities`
    /// holds the identities in all clusters that the selector may match.
    ///
    /// The result is marked as possibly incomplete if it has too many addresses, if a pod's address
    /// or labels are unknown, or if no pod with one of `identities` has published its labels.
    fn remote_addresses_of(
        &self,
        policy: &NamespacedName,
        selector: ByAddress<'_>,
        identities: &BTreeSet<NumericIdentity>,
        cluster: &ClusterName,
    ) -> RemotePods {
        let records = self.peers[cluster];
        let cluster_identities = records
            .id()
            .into_iter()
            .flat_map(|id| identities.range(id.identities()));
        let labels_by_identity: BTreeMap<_, _> = cluster_identities
            .filter_map(|identity| records.identities().get_key_value(identity))
            .collect();
        let is_partly_read = self.partly_read.contains(cluster);
        if labels_by_identity.is_empty() {
            return RemotePods {
                is_uncertain: is_partly_read && selector.selector.may_select_in(cluster),
                ..RemotePods::default()
            };
        }

        let mut addresses = Vec::new();
        let mut has_published_labels = false;
        let mut has_unresolved_pod = false;
        for (ip, owner) in records.ips() {
            let Some(labels) = labels_by_identity.get(&owner.identity) else {
                continue;
            };
            let address = ip.covered().network();
            let is_selected = selector.selects_remote(labels, owner);
            has_published_labels |= is_selected.is_some();
            match is_selected {
                Some(false) => {}
                Some(true) if is_single(*ip) => {
                    // A remote cluster must not be able to claim addresses of other clusters.
                    if self.topology.may_have(cluster, address) {
                        addresses.push(address);
                    }
                }
                // The pod cannot be listed by address: either its cluster has published a whole
                // CIDR instead of a single IP, or it has not published the labels that the selector
                // tests.
                Some(true) | None => has_unresolved_pod = true,
            }
        }

        let policy = policy.clone();
        let cluster = cluster.clone();
        let problem = if addresses.len() > MAX_ADDRESSES {
            addresses.clear();
            Some(Problem::TooManyPeers {
                policy,
                cluster,
                limit: MAX_ADDRESSES,
            })
        } else {
            has_unresolved_pod.then_some(Problem::UnpublishedLabels { policy, cluster })
        };
        RemotePods {
            addresses,
            is_uncertain: problem.is_some() || !has_published_labels || is_partly_read,
            problem,
        }
    }

    /// The addresses of the pods of this cluster that a selector matches.
    fn addresses_of(&self, selector: &Selector) -> BTreeSet<IpAddr> {
        let identities = self.records.identities();
        let ips = self.records.ips().iter().filter(|(ip, _)| is_single(**ip));
        let selected = ips.filter(|(_, owner)| {
            let pod = owner.pod().and_then(|pod| self.pods.get(&pod));
            // The pod's security identity is stored both with the pod and with its IP. Use the
            // former, because the IP's copy may lag behind, and policy rules are not recomputed
            // when it catches up.
            pod.and_then(|pod| Some((pod, identities.get(&NumericIdentity(pod.identity))?)))
                .is_some_and(|(pod, labels)| selector::selects_pod(selector, labels, &pod.labels))
        });
        selected.map(|(ip, _)| ip.covered().network()).collect()
    }
}

pub(super) fn rules(policy: &Policy) -> impl Iterator<Item = &PolicyRule> {
    policy.ingress.iter().chain(&policy.egress).flatten()
}

fn selectors(policy: &Policy) -> impl Iterator<Item = (&PolicyRule, ByAddress<'_>)> {
    let has_pod_labels = !policy.pod_labels.is_empty();
    let rules = if has_pod_labels {
        Some(rules(policy))
    } else {
        None
    };
    let rules = rules.into_iter().flatten();
    let peers = rules.flat_map(|rule| rule.peers.iter().flatten().map(move |peer| (rule, peer)));
    peers.filter_map(|(rule, peer)| Some((rule, ByAddress::of(peer, &policy.pod_labels)?)))
}

fn peer_at(address: IpAddr) -> PolicyPeer {
    PolicyPeer::Addresses {
        range: IpPrefix::host(address),
        except: Vec::new(),
        mesh: true,
    }
}

fn is_named(service: &NamespacedName, name: &ServiceName) -> bool {
    service.name == name.name
        && name
            .namespace
            .as_ref()
            .is_none_or(|namespace| service.namespace == *namespace)
}
