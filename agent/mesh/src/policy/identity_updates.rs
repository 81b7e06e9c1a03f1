//! Edits the compiled rules in place when an identity appears or disappears.
//!
//! Compiling takes time in proportion to all rules of the node, and gives a changed rule set a new
//! ID, so that all of its entries are rewritten. In a large mesh, selected identities change all the
//! time, and each needs only a few entries.
//!
//! An edit only adds or removes entries that allow the one identity. Each state between two such
//! writes is therefore safe. The policies are compiled as usual if:
//!
//! - a rule that selects the identity denies, or has L7 rules, DNS rules, mTLS or port names
//! - an affected rule set has L7 rules or mTLS, because the proxy has a copy of it
//! - the identity is the only one that a selector matches, which changes the lookups that the
//!   datapath needs
//! - pods that share a rule set need different edits
//! - the policy map is nearly full

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landbridge_bpf_maps::{Direction, PolicyKey, PolicySet};
use landbridge_kvstore_schema::{
    NamespacedName, NumericIdentity, PolicyPeer, PolicyRule, Selector,
};

use super::resolution::RuleKeys;
use super::rule_sets::{Edit, RuleSet};
use super::{Policies, ResolvedPolicy};
use crate::MapLimits;

/// The number of identities after which the policies are compiled instead, until the next pass. Each
/// edit looks at all active rules, so one compilation is cheaper for a burst of identities.
const MAX_EDITED_IDENTITIES: usize = 16;

/// The edits since the last pass.
#[derive(Clone, Debug, Default)]
pub(crate) struct EditedRules {
    /// The keys of the changed map entries.
    pub(crate) keys: BTreeSet<PolicyKey>,
    identity_count: usize,
}

/// Returns how many entries edits may add to a policy map that has `map_len` entries. The last
/// quarter of the map is left to the compiler, which decides who gets it.
pub(super) const fn spare_entries(map_len: usize, limits: MapLimits) -> usize {
    (limits.policy / 4 * 3).saturating_sub(map_len)
}

/// The keys that allow one identity, before and after its change.
#[derive(Clone, Debug, Default)]
struct AllowedKeys {
    before: BTreeSet<PolicyKey>,
    after: BTreeSet<PolicyKey>,
}

impl AllowedKeys {
    fn edit(&self) -> Edit {
        Edit {
            added: &self.after - &self.before,
            removed: &self.before - &self.after,
        }
    }
}

/// The edits that one changed identity causes.
#[derive(Default)]
struct Edits {
    /// For the rules of single policies, which explanations use. They are identified by their
    /// address in memory.
    by_section: BTreeMap<*const RuleSet, Edit>,
    by_set: BTreeMap<PolicySet, Edit>,
}

impl Policies {
    /// Edits the rules after `changed_selectors` have started or stopped matching `identity`, and
    /// adds the keys of the changed map entries to `edited_rules`.
    ///
    /// Returns `None` if the policies have to be compiled instead.
    pub(super) fn edit_rules(
        &mut self,
        identity: NumericIdentity,
        changed_selectors: &BTreeSet<Selector>,
        edited_rules: &mut EditedRules,
    ) -> Option<()> {
        let matches_others = |selector| {
            let identities = self.selectors.get(selector);
            identities.is_some_and(|identities| identities.iter().any(|other| *other != identity))
        };
        edited_rules.identity_count += 1;
        if edited_rules.identity_count > MAX_EDITED_IDENTITIES
            || !self.without_room.is_empty()
            || !changed_selectors.iter().all(matches_others)
        {
            return None;
        }

        let mut edits = self.plan_edits(identity, changed_selectors)?;
        edits.by_set.retain(|_, edit| !edit.is_empty());

        let added_count = edits.by_set.values().map(|edit| edit.added.len()).sum();
        self.spare_entries = self.spare_entries.checked_sub(added_count)?;
        self.rule_sets.edit(&edits.by_set)?;
        self.edit_sections(&edits.by_section);

        for (set, edit) in edits.by_set {
            let keys = edit.added.into_iter().chain(edit.removed);
            edited_rules
                .keys
                .extend(keys.map(|key| PolicyKey { set, ..key }));
        }
        Some(())
    }

    fn plan_edits(
        &self,
        identity: NumericIdentity,
        changed_selectors: &BTreeSet<Selector>,
    ) -> Option<Edits> {
        let mut edits = Edits::default();
        // Many groups of pods can share the rules of a policy.
        let mut keys_by_section: BTreeMap<*const RuleSet, AllowedKeys> = BTreeMap::new();

        for (subject, sets) in &self.assigned {
            let policies = self.active.get(subject).map_or(&[][..], Vec::as_slice);

            for (direction, set) in [
                (Direction::Ingress, sets.ingress),
                (Direction::Egress, sets.egress),
            ] {
                let mut merged_keys = AllowedKeys::default();
                for (name, policy) in policies {
                    let Some((section, rules)) = self.section_of(name, policy, direction) else {
                        continue;
                    };

                    let keys = match keys_by_section.entry(Arc::as_ptr(section)) {
                        Entry::Occupied(entry) => entry.into_mut(),
                        Entry::Vacant(entry) => {
                            let keys =
                                self.allowed_keys(name, rules, identity, changed_selectors)?;
                            edits.by_section.insert(*entry.key(), keys.edit());
                            entry.insert(keys)
                        }
                    };
                    merged_keys.before.extend(&keys.before);
                    merged_keys.after.extend(&keys.after);
                }

                match edits.by_set.entry(set) {
                    Entry::Vacant(entry) => drop(entry.insert(merged_keys.edit())),
                    Entry::Occupied(entry) if *entry.get() == merged_keys.edit() => {}
                    Entry::Occupied(_) => return None,
                }
            }
        }
        Some(edits)
    }

    /// Returns the compiled and the original rules that a policy has for one direction.
    fn section_of<'a>(
        &'a self,
        name: &NamespacedName,
        compiled: &'a ResolvedPolicy,
        direction: Direction,
    ) -> Option<(&'a Arc<RuleSet>, &'a [PolicyRule])> {
        let record = self.records.get(name)?;
        match direction {
            Direction::Ingress => compiled.ingress.as_ref().zip(record.ingress.as_deref()),
            Direction::Egress => compiled.egress.as_ref().zip(record.egress.as_deref()),
        }
    }

    /// Returns the keys with which `rules` allow `identity`, or `None` if a rule that selects it
    /// does anything else.
    fn allowed_keys(
        &self,
        record: &NamespacedName,
        rules: &[PolicyRule],
        identity: NumericIdentity,
        changed_selectors: &BTreeSet<Selector>,
    ) -> Option<AllowedKeys> {
        let mut keys = AllowedKeys::default();

        for rule in rules {
            let mut selected_before = false;
            let mut selects_now = false;
            for peer in rule.own_peers().unwrap_or_default() {
                // The cache has all selectors that resolve to single identities.
                if let PolicyPeer::Pods(selector) = peer
                    && let Some(identities) = self.selectors.get(selector)
                {
                    let matches_now = identities.contains(&identity);
                    let matched_before = if changed_selectors.contains(selector) {
                        !matches_now
                    } else {
                        matches_now
                    };
                    selects_now |= matches_now;
                    selected_before |= matched_before;
                }
            }
            if !selected_before && !selects_now {
                continue;
            }
            if !rule.port_names.is_empty() {
                return None;
            }

            let rule_keys = RuleKeys::new(record, rule, &BTreeSet::new());
            for key in rule_keys.plain_keys(identity.0)? {
                if selected_before {
                    keys.before.insert(key);
                }
                if selects_now {
                    keys.after.insert(key);
                }
            }
        }
        Some(keys)
    }

    /// Edits the rules of single policies. Many pods can share them, so all references are collected
    /// first. The rules would otherwise be copied.
    fn edit_sections(&mut self, edits: &BTreeMap<*const RuleSet, Edit>) {
        self.merged.clear();

        let policies = self.active.values_mut().flatten().map(|(_, policy)| policy);
        let sections = policies.flat_map(|policy| [&mut policy.ingress, &mut policy.egress]);
        let mut references: BTreeMap<*const RuleSet, Vec<&mut Arc<RuleSet>>> = BTreeMap::new();
        for section in sections.flatten() {
            references
                .entry(Arc::as_ptr(section))
                .or_default()
                .push(section);
        }

        for (address, mut references) in references {
            let Some(edit) = edits.get(&address).filter(|edit| !edit.is_empty()) else {
                continue;
            };

            let mut section = Arc::default();
            for reference in &mut references {
                section = std::mem::take(*reference);
            }
            Arc::make_mut(&mut section).apply(edit);
            for reference in references {
                *reference = Arc::clone(&section);
            }
        }
    }
}
