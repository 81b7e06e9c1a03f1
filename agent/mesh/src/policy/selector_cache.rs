//! Caches the identities that each label selector matches, so that only a new selector requires a
//! scan of all identities in the mesh.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{Labels, NumericIdentity, Selector};

use super::PolicyContext;

#[derive(Clone, Debug, Default)]
pub(super) struct SelectorCache(BTreeMap<Selector, BTreeSet<NumericIdentity>>);

impl SelectorCache {
    /// Returns the identities that a selector matches, and keeps the result up to date from now on.
    pub(super) fn select(
        &mut self,
        selector: &Selector,
        context: &PolicyContext<'_>,
    ) -> &BTreeSet<NumericIdentity> {
        self.0.entry(selector.clone()).or_insert_with(|| {
            let identities = context
                .all_records()
                .flat_map(|(_, records)| records.identities());
            identities
                .filter(|(_, labels)| selector.selects(labels))
                .map(|(identity, _)| *identity)
                .collect()
        })
    }

    /// Returns the number of identities that [`Self::select`] returns, without copying a selector
    /// that is already cached.
    pub(super) fn count(&mut self, selector: &Selector, context: &PolicyContext<'_>) -> usize {
        match self.0.get(selector) {
            Some(identities) => identities.len(),
            None => self.select(selector, context).len(),
        }
    }

    /// Returns the identities that a selector matches, if it is cached.
    pub(super) fn get(&self, selector: &Selector) -> Option<&BTreeSet<NumericIdentity>> {
        self.0.get(selector)
    }

    /// Updates the labels of an identity; `None` means that the identity was deleted. Returns the
    /// selectors that have started or stopped matching it.
    pub(super) fn update(
        &mut self,
        identity: NumericIdentity,
        labels: Option<&Labels>,
    ) -> BTreeSet<Selector> {
        let mut changed_selectors = BTreeSet::new();
        for (selector, selected) in &mut self.0 {
            let is_selected = labels.is_some_and(|labels| selector.selects(labels));
            let has_changed = if is_selected {
                selected.insert(identity)
            } else {
                selected.remove(&identity)
            };

            if has_changed {
                changed_selectors.insert(selector.clone());
            }
        }
        changed_selectors
    }

    /// Removes the selectors that are not in `used` from the cache.
    pub(super) fn retain(&mut self, used: &BTreeSet<&Selector>) {
        // Usually nothing has changed, and comparing in order is cheaper than searching.
        if !self.0.keys().eq(used.iter().copied()) {
            self.0.retain(|selector, _| used.contains(selector));
        }
    }
}
