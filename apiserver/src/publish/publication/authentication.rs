//! Tells other clusters which cross-cluster connections use mTLS, because they cannot see this
//! cluster's policies.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{AuthenticationRule, AuthenticationRules, Selector};
use landbridge_objects::{NamedPolicy, Objects, PolicyName};

use super::{Publication, Subject, affected};
use crate::publish::policies::published_records;
use crate::publish::records::{MAX_RECORD_BYTES, Records};

/// The maximum size of one encoded mTLS rule. All rules that are shared with other clusters must
/// fit into a single store record.
const MAX_RULE_BYTES: usize = 16 << 10;

/// An mTLS rule that competes for space in the size-limited record that other clusters read.
struct CandidateRule<'a> {
    /// The encoded size in bytes of this mTLS rule and all earlier rules of its namespace.
    namespace_bytes: usize,
    bytes: usize,
    policy: &'a PolicyName,
    rule: &'a AuthenticationRule,
}

impl Publication {
    /// Updates the mTLS rules that are shared with other clusters from the policies that have changed.
    pub(super) fn update_authentication_rules(&mut self, old_objects: &Objects) {
        let mut is_changed = false;
        for change in old_objects.policies.diff(&self.objects.policies) {
            let (old, new) = affected::sides(&change);
            is_changed |=
                old.is_some_and(|old| self.authentication_rules.remove(&old.name).is_some());
            let Some(new) = new else { continue };
            let rules = self.rules_for_peers(new);
            if !rules.is_empty() {
                self.authentication_rules.insert(new.name.clone(), rules);
                is_changed = true;
            }
        }

        if is_changed {
            self.pending
                .earlier_keys
                .insert(AuthenticationRules::key().to_string());
            self.pending.affected.insert(Subject::AuthenticationRules);
        }
    }

    fn rules_for_peers(&self, policy: &NamedPolicy) -> Vec<AuthenticationRule> {
        let cluster = &self.facts.origin.keyspace.cluster;
        if policy
            .rules
            .iter()
            .all(|spec| spec.authentication_rules(cluster).next().is_none())
        {
            return Vec::new();
        }

        let records = published_records(policy, &self.objects, &self.facts, &mut Vec::new());
        let mut rules: Vec<_> = records
            .iter()
            .flat_map(|(_, spec)| spec.authentication_rules(cluster))
            .collect();

        let local_selector = Selector::of_cluster(cluster);
        rules.retain_mut(|rule| {
            rule.peers
                .retain(|peer| !peer.expressions.contains(&local_selector.expressions[0]));
            !rule.peers.is_empty()
        });
        rules
    }

    /// Returns the mTLS rules to share with peers, ordered so that namespaces take turns. This
    /// keeps one namespace from using up the space in the size-limited record.
    fn candidate_rules(&self) -> Vec<CandidateRule<'_>> {
        let mut bytes_by_namespace = BTreeMap::<_, usize>::new();
        let mut candidates = Vec::new();
        for (policy, rules) in &self.authentication_rules {
            let used_bytes = bytes_by_namespace.entry(&policy.namespace).or_default();
            for rule in rules {
                let bytes = serde_json::to_vec(rule).map_or(usize::MAX, |text| text.len() + 1);
                *used_bytes = used_bytes.saturating_add(bytes);
                candidates.push(CandidateRule {
                    namespace_bytes: *used_bytes,
                    bytes,
                    policy,
                    rule,
                });
            }
        }
        candidates.sort_by_key(|candidate| candidate.namespace_bytes);
        candidates
    }

    /// Adds the record that shares this cluster's mTLS rules with peers, and reports a problem for
    /// each policy with a rule that does not fit into the record.
    pub(super) fn authentication_record(&self, records: &mut Records) {
        let mut record = AuthenticationRules::default();
        let mut free_bytes = MAX_RECORD_BYTES - MAX_RULE_BYTES;
        for CandidateRule {
            bytes,
            policy,
            rule,
            ..
        } in self.candidate_rules()
        {
            let rule_fits = bytes <= free_bytes.min(MAX_RULE_BYTES)
                && record.rules.len() < AuthenticationRules::MAX_RULES;
            if rule_fits {
                free_bytes -= bytes;
                record.rules.push(rule.clone());
            } else {
                records.problems.push(format!(
                    "{policy} allows no connections with other clusters in a rule with authentication: peers learn of at most {} \
                     such rules, each of up to {MAX_RULE_BYTES} bytes; combine or shorten them",
                    AuthenticationRules::MAX_RULES
                ));
            }
        }

        records.problems.dedup();
        if !record.rules.is_empty() {
            records.landbridge(&AuthenticationRules::key(), &record);
        }
    }
}
