//! Exchanges the pod labels that cross-cluster policy rules need but that are not part of security
//! identities.
//!
//! ```text
//! policy in cluster a ─► WantedLabels of a ─► copy in b ─► labels in the address records of b ─► agents of a
//! ```
//!
//! Pod IP records therefore carry such labels only while a policy needs them.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{LandbridgeRecord, WantedLabels};
use landbridge_objects::selectors::{labels_besides_identities, labels_of_other_clusters};
use landbridge_objects::{Objects, Pod};

use super::{Publication, Subject, affected};
use crate::publish::policies::policy_records;
use crate::publish::records::Records;

impl Publication {
    /// Sets the pod labels that peers request for their policies, from the local copies of their
    /// requests. Returns whether the set of labels has changed.
    pub fn set_labels_for_peers<'a>(
        &mut self,
        copies: impl Iterator<Item = (&'a str, &'a [u8])>,
    ) -> bool {
        let requests = copies.filter_map(|(key, value)| WantedLabels::decode(key, value).ok());
        let requested_keys = requests.flat_map(|request| request.keys);
        let WantedLabels { keys } =
            WantedLabels::limited(requested_keys, WantedLabels::MAX_PUBLISHED_KEYS);

        let is_changed = keys != self.labels_for_peers;
        self.labels_for_peers = keys;
        self.pending.compares_all |= is_changed;
        is_changed
    }

    /// Returns the pod's value for each label that peers request, or `None` if it lacks the label.
    pub(super) fn answer_to_peers(&self, pod: &Pod) -> BTreeMap<String, Option<String>> {
        let mut labels = self.labels_with(pod, &self.labels_for_peers);
        self.labels_for_peers
            .iter()
            .map(|key| (key.clone(), labels.remove(key)))
            .collect()
    }

    /// Updates which pod labels this cluster asks its peers to publish, after policies have
    /// changed. These are the labels that policies select remote pods by, but that are not part of
    /// security identities.
    pub(super) fn update_wanted_labels(&mut self, old_objects: &Objects) {
        let filter = &self.facts.identity_labels;
        let cluster = &self.facts.origin.keyspace.cluster;

        let mut is_changed = false;
        for change in old_objects.policies.diff(&self.objects.policies) {
            let (old, new) = affected::sides(&change);
            is_changed |= old.is_some_and(|old| self.wanted_labels.remove(&old.name).is_some());
            let Some(new) = new else { continue };
            let needs_extra_labels = new
                .rules
                .iter()
                .any(|rule| labels_besides_identities(rule, filter).next().is_some());
            if needs_extra_labels {
                let records = policy_records(new, cluster);
                let keys = records
                    .iter()
                    .flat_map(|(_, rule)| labels_of_other_clusters(rule, filter, cluster));
                self.wanted_labels
                    .insert(new.name.clone(), keys.map(str::to_owned).collect());
                is_changed = true;
            }
        }

        if is_changed {
            self.pending
                .earlier_keys
                .insert(WantedLabels::key().to_string());
            self.pending.affected.insert(Subject::WantedLabels);
        }
    }

    /// Adds the record that asks peers to publish the pod labels that local policies need. The
    /// record's size is limited, so a problem is reported for each label that does not fit.
    pub(super) fn wanted_labels_record(&self, records: &mut Records) {
        let mut by_namespace = BTreeMap::<_, BTreeSet<&String>>::new();
        for (policy, keys) in &self.wanted_labels {
            by_namespace
                .entry(&policy.namespace)
                .or_default()
                .extend(keys);
        }

        // The number of requested labels is limited. Take every namespace's first label, then every
        // namespace's second, and so on, so that no namespace can crowd out the others.
        let mut interleaved_keys: Vec<_> = by_namespace
            .into_values()
            .flat_map(|keys| keys.into_iter().enumerate())
            .collect();
        interleaved_keys.sort_unstable();
        let request = WantedLabels::limited(
            interleaved_keys.into_iter().map(|(_, key)| key.clone()),
            WantedLabels::MAX_KEYS,
        );

        for (policy, keys) in &self.wanted_labels {
            records.problems.extend(keys.difference(&request.keys).map(|key| {
                format!(
                    "{policy} cannot select pods of other clusters by the label {key}: all policies together may use {} labels that are excluded from identities, with keys of up to {} bytes; use another label",
                    WantedLabels::MAX_KEYS,
                    WantedLabels::MAX_TEXT_BYTES
                )
            }));
        }
        if !request.keys.is_empty() {
            records.landbridge(&WantedLabels::key(), &request);
        }
    }
}
