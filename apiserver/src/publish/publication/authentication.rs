//! Tells other clusters which connections with them have mTLS. They do not see the policies of this one.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{AuthenticationRule, AuthenticationRules, Selector};

use super::{Publication, Subject, affected};
use crate::objects::{NamedPolicy, Objects};
use crate::publish::policies::published_records;
use crate::publish::records::{MAX_RECORD_BYTES, Records};

/// So that all rules fit into a record.
const MAX_RULE_BYTES: usize = 16 << 10;

impl Publication {
    /// Finds the rules of changed policies that may select pods of other clusters.
    pub(super) fn update_authentication_rules(&mut self, before: &Objects) {
        let mut is_changed = false;
        for change in before.policies.diff(&self.objects.policies) {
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
            self.earlier_keys
                .insert(AuthenticationRules::key().to_string());
            self.affected.insert(Subject::AuthenticationRules);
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
        let own = Selector::of_cluster(cluster);
        rules.retain_mut(|rule| {
            rule.peers
                .retain(|peer| !peer.expressions.contains(&own.expressions[0]));
            !rule.peers.is_empty()
        });
        rules
    }

    /// Namespaces take turns, so that none can use up the room of the others.
    pub(super) fn authentication_record(&self, records: &mut Records) {
        let (mut counts, mut all) = (BTreeMap::<_, usize>::new(), Vec::new());
        for (policy, rules) in &self.authentication_rules {
            let used = counts.entry(&policy.namespace).or_default();
            for rule in rules {
                let bytes = serde_json::to_vec(rule).map_or(usize::MAX, |text| text.len() + 1);
                *used = used.saturating_add(bytes);
                all.push((*used, bytes, policy, rule));
            }
        }
        all.sort_by_key(|(used, ..)| *used);
        let (mut record, mut room) = (
            AuthenticationRules::default(),
            MAX_RECORD_BYTES - MAX_RULE_BYTES,
        );
        for (_, bytes, policy, rule) in all {
            if bytes <= room.min(MAX_RULE_BYTES)
                && record.rules.len() < AuthenticationRules::MAX_RULES
            {
                room -= bytes;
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
