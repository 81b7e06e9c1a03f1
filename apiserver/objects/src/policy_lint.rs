//! Finds mistakes in network policies for `clusterctl policy lint`. This module performs no I/O.
//!
//! ```text
//! manifests ─ written_rules ─► rules as their author wrote them ─┬─ workloads: do they select pods, and in which clusters?
//!                                                                └─ coverage: does another rule say the same?
//! ```

mod coverage;
mod gaps;
mod response;
mod workloads;
mod written_rules;

use std::collections::BTreeSet;

use landbridge_checks::{self as checks, Check};
use landbridge_kvstore_schema::{
    CLUSTER_LABEL, ClusterName, HttpRule, IpPrefix, Layer7Rules, PolicyPeer, Selector, TierAction,
};

pub use response::{lint_files, lint_manifests};
pub use workloads::{Workload, Workloads};

use self::coverage::Coverage;
use self::written_rules::{Direction, WrittenPeer, WrittenRule, WrittenSpec, written_specs};
use crate::identities::LabelFilter;
use crate::model::{FieldPath, Warnings};
use crate::source::PolicyManifest;

/// The state of the local and connected clusters that policies are checked against.
#[derive(Debug)]
pub struct Facts<'a> {
    pub cluster: &'a ClusterName,
    pub identity_labels: &'a LabelFilter,
    pub workloads: Workloads,
    /// Pod CIDRs of all clusters.
    pub pod_cidrs: Vec<IpPrefix>,
}

/// A likely mistake in a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Finding {
    /// Index of the affected policy in the list of checked policies.
    policy: usize,
    path: FieldPath,
    check: &'static Check,
    /// A description of the mistake in the policy and of how to fix it.
    message: String,
}

/// Returns the mistakes in `policies`, ordered by policy. The policies in `others` are not checked
/// themselves, but their rules count when looking for redundant rules and missing DNS rules.
fn lint(policies: &[PolicyManifest], others: &[PolicyManifest], facts: &Facts<'_>) -> Vec<Finding> {
    let mut coverage = Coverage::default();
    for other in others {
        coverage.add(&other.id, None, written_specs(other, facts));
    }

    let mut findings = Vec::new();
    for (index, policy) in policies.iter().enumerate() {
        let mut linter = Linter {
            policy: index,
            facts,
            findings: &mut findings,
            unusable: Vec::new(),
        };
        linter.read(policy);
        let specs = written_specs(policy, facts);
        for spec in &specs {
            linter.spec(spec);
        }
        coverage.add(&policy.id, Some(index), specs);
    }

    findings.extend(coverage.findings());
    findings.sort_by_key(|finding| finding.policy);
    findings
}

/// Collects the lint findings of a single policy.
struct Linter<'a> {
    policy: usize,
    facts: &'a Facts<'a>,
    findings: &'a mut Vec<Finding>,
    /// The paths of the policy fields that cannot be evaluated.
    unusable: Vec<FieldPath>,
}

impl Linter<'_> {
    fn add(&mut self, path: &FieldPath, check: &'static Check, message: String) {
        self.findings.push(Finding {
            policy: self.policy,
            path: path.clone(),
            check,
            message,
        });
    }

    /// Reports the parts of a policy that cannot be parsed or evaluated.
    fn read(&mut self, policy: &PolicyManifest) {
        let mut warnings = Warnings::new();
        if let Err(error) = policy.read(&policy.object, &mut warnings) {
            let message = format!(
                "{}; without an earlier version, it isolates all pods that it may select",
                error.message
            );
            self.add(&error.path, &checks::POLICY_READABLE, message);
        }

        for warning in gaps::all_gaps(policy, warnings) {
            let loss = gaps::loss(policy, &warning).map_or_default(|loss| format!(": {loss}"));
            self.add(
                &warning.path,
                &checks::POLICY_PARTS,
                format!("{}{loss}", warning.message),
            );
            self.unusable.push(warning.path);
        }
    }

    fn spec(&mut self, spec: &WrittenSpec) {
        self.subject(spec);
        for rule in &spec.rules {
            let is_unusable = self
                .unusable
                .iter()
                .any(|path| path.starts_with(&rule.path));
            if !is_unusable && !rule.has_unknown_labels {
                self.rule(spec, rule);
            }
        }
    }

    /// Reports a policy that applies to no pod, or a host firewall policy that applies to no node.
    fn subject(&mut self, spec: &WrittenSpec) {
        let workloads = &self.facts.workloads;
        if workloads.are_unknown {
            return;
        }

        if spec.subject.on_nodes().is_some() {
            if !workloads
                .nodes
                .iter()
                .any(|labels| spec.subject.selects_node(labels))
            {
                let message = "the policy applies to no node: none has these labels".to_owned();
                self.add(&spec.subject_path, &checks::POLICY_SUBJECT, message);
            }
            return;
        }

        let mut selected = workloads.selected_by(&spec.subject).peekable();
        let message = if selected.peek().is_none() {
            workloads.missing(&spec.subject)
        } else if selected.all(|workload| workload.host_network) {
            "it selects only pods in the host network, which need a policy with nodeSelector"
                .to_owned()
        } else {
            return;
        };
        self.add(
            &spec.subject_path,
            &checks::POLICY_SUBJECT,
            format!("the policy applies to no pod: {message}"),
        );
    }

    fn rule(&mut self, spec: &WrittenSpec, rule: &WrittenRule) {
        if rule.matches_nothing() {
            let effect = if rule.denies() { "denies" } else { "allows" };
            let message = format!("the rule {effect} nothing, because it has an empty list");
            return self.add(&rule.path, &checks::POLICY_RULES, message);
        }

        if !self.facts.workloads.are_unknown {
            let denies_in_all_clusters = rule
                .tiered()
                .is_some_and(|rule| rule.action == TierAction::Deny);
            for peer in &rule.peers {
                if denies_in_all_clusters {
                    self.denied_peer(spec, rule, peer);
                } else {
                    self.peer(spec, rule, peer);
                }
            }
        }
        self.http_rules(rule);
        self.cidrs(rule);
    }

    /// Reports HTTP rules that probably match fewer requests than intended.
    fn http_rules(&mut self, rule: &WrittenRule) {
        let lists = rule.rules.iter().filter_map(|rule| rule.layer7.as_deref());
        let entries = lists.flat_map(|list| {
            if let Layer7Rules::Http(entries) = list {
                &entries[..]
            } else {
                &[]
            }
        });
        for message in entries.filter_map(likely_mistake).collect::<BTreeSet<_>>() {
            self.add(&rule.path, &checks::POLICY_RULES, message);
        }
    }

    /// Reports CIDRs that lie within a pod CIDR, because CIDR rules do not select pods.
    fn cidrs(&mut self, rule: &WrittenRule) {
        let peers = rule
            .rules
            .iter()
            .flat_map(|rule| rule.peers.iter().flatten());
        let pod_ranges: BTreeSet<String> = peers
            .filter_map(|peer| match peer {
                PolicyPeer::Addresses {
                    range, mesh: false, ..
                } => Some(range),
                _ => None,
            })
            .filter(|range| self.facts.pod_cidrs.iter().any(|cidr| cidr.covers(range)))
            .map(ToString::to_string)
            .collect();
        for range in pod_ranges {
            let message = format!(
                "{range} contains pod IPs, which CIDR rules do not select; select pods by labels"
            );
            self.add(&rule.path, &checks::POLICY_RULES, message);
        }
    }

    /// Reports a peer selector that matches no pods, or that probably excludes the pods of other
    /// clusters by mistake.
    fn peer(&mut self, spec: &WrittenSpec, rule: &WrittenRule, peer: &WrittenPeer) {
        let cluster = self.facts.cluster;
        let workloads = &self.facts.workloads;
        let local_workloads: Vec<&Workload> = workloads.selected_by(&peer.selector).collect();
        let excluded_clusters = self.excluded_clusters(peer);
        if excluded_clusters.is_empty() {
            if local_workloads.is_empty() {
                let message = format!(
                    "the rule selects no pod: {}",
                    workloads.missing(&peer.selector)
                );
                self.add(&peer.path, &checks::POLICY_RULES, message);
            }
            return;
        }

        let other_clusters = excluded_clusters.join(", ");
        let message = if local_workloads.is_empty() {
            format!("it selects no pod: cluster {cluster} has none, but {other_clusters} has")
        } else {
            // The selector matches local pods but misses similar pods in other clusters. Report
            // that only if the server pods back a global service, whose connections cross clusters.
            let Some(service) = self.global_service(spec, rule, local_workloads) else {
                return;
            };
            format!(
                "it selects pods of cluster {cluster} only, but {other_clusters} has such pods, too, and the \
                 service {service} is global"
            )
        };

        let advice = format!(
            "a selector without a cluster means the policy's own one. Add {{key: {CLUSTER_LABEL}, operator: Exists}} to \
             its matchExpressions to select all clusters"
        );
        self.add(
            &peer.path,
            &checks::POLICY_CLUSTERS,
            format!("{message}; {advice}"),
        );
    }

    /// Reports a `Deny` rule of a `ClusterNetworkPolicy` that selects no pod. Also reports one that
    /// exempts pods of this cluster, and so probably denies the same pods of other clusters by mistake.
    fn denied_peer(&mut self, spec: &WrittenSpec, rule: &WrittenRule, peer: &WrittenPeer) {
        let workloads = &self.facts.workloads;
        let mut selectors = std::iter::once(&peer.selector).chain(&peer.remote_selector);
        if selectors.all(|selector| workloads.selected_by(selector).next().is_none()) {
            let message = format!(
                "the rule selects no pod: {}",
                workloads.missing(&peer.selector)
            );
            return self.add(&peer.path, &checks::POLICY_RULES, message);
        }

        let Some(remote_selector) = &peer.remote_selector else {
            return;
        };
        let as_written = without_cluster(&peer.selector);
        let without_exemptions = without_cluster(remote_selector);

        let selected: Vec<&Workload> = workloads.selected_by(&as_written).collect();
        let exempt: Vec<&Workload> = workloads
            .selected_by(&without_exemptions)
            .filter(|workload| !selected.iter().any(|other| std::ptr::eq(*other, *workload)))
            .collect();
        let mut clusters = exempt.iter().map(|workload| &workload.cluster);
        let Some(cluster) = clusters.find(|name| *name != self.facts.cluster) else {
            return;
        };
        let Some(service) = self.global_service(spec, rule, exempt) else {
            return;
        };

        let message = format!(
            "NotIn and DoesNotExist exempt pods of cluster {} only, but {cluster} has such pods, too, and the service \
             {service} is global. Add {{key: {CLUSTER_LABEL}, operator: Exists}} to the matchExpressions to exempt them \
             in all clusters",
            self.facts.cluster
        );
        self.add(&peer.path, &checks::POLICY_CLUSTERS, message);
    }

    /// Returns a global service that the servers of a rule's connections back. `peers` are the
    /// workloads at the other end of the rule.
    fn global_service(
        &self,
        spec: &WrittenSpec,
        rule: &WrittenRule,
        peers: Vec<&Workload>,
    ) -> Option<String> {
        let servers = match rule.direction {
            Direction::Ingress => self.facts.workloads.selected_by(&spec.subject).collect(),
            Direction::Egress => peers,
        };
        let service = servers
            .iter()
            .find_map(|workload| workload.global_service.as_ref());
        service.map(ToString::to_string)
    }

    /// Returns the sorted names of the clusters whose pods a peer selector misses only because the
    /// selector names no cluster, and so defaults to the local cluster.
    fn excluded_clusters(&self, peer: &WrittenPeer) -> Vec<String> {
        if peer.names_clusters {
            return Vec::new();
        }

        let mesh_selector = without_cluster(&peer.selector);
        let clusters: BTreeSet<&ClusterName> = self
            .facts
            .workloads
            .selected_by(&mesh_selector)
            .map(|workload| &workload.cluster)
            .filter(|name| *name != self.facts.cluster)
            .collect();
        clusters.iter().map(ToString::to_string).collect()
    }
}

/// Removes the cluster condition from a selector, so that it matches pods in all clusters.
fn without_cluster(selector: &Selector) -> Selector {
    let others = selector
        .expressions
        .iter()
        .filter(|expression| expression.key.key != CLUSTER_LABEL);
    Selector {
        expressions: others.cloned().collect(),
    }
}

/// Explains why an HTTP rule probably matches fewer requests than its author intended, if it does.
fn likely_mistake(HttpRule { method, path, .. }: &HttpRule) -> Option<String> {
    let is_word = |text: &&str| text.bytes().all(|byte| byte.is_ascii_lowercase());
    if let Some(method) = method.as_deref().filter(is_word) {
        return Some(format!(
            "method {method} matches no usual request, write {}",
            method.to_uppercase()
        ));
    }

    let path = path.as_deref()?;
    if path.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        return Some(format!(
            "path {path} matches no request, because paths begin with /"
        ));
    }
    let folder = path.strip_suffix("/*")?;
    Some(format!(
        "path {path} is a regular expression, and matches nothing below {folder}/; write {folder}/.*"
    ))
}

#[cfg(test)]
mod tests;
