//! Interns values that many flows have in common, so that each value is in memory only once.

use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;

/// The minimum size at which the set of interned values is pruned of unused values. The set must
/// also have doubled since it was last pruned.
const MIN_PRUNED: usize = 1024;

#[derive(Debug)]
pub(super) struct Shared<T> {
    values: HashSet<Arc<T>>,
    prune_at: usize,
}

impl<T: Eq + Hash> Shared<T> {
    pub(super) fn new() -> Self {
        Self {
            values: HashSet::new(),
            prune_at: MIN_PRUNED,
        }
    }

    /// Returns the interned copy of `value`, and adds it if there is none.
    pub(super) fn share(&mut self, value: T) -> Arc<T> {
        if let Some(known) = self.values.get(&value) {
            return Arc::clone(known);
        }

        if self.values.len() >= self.prune_at {
            self.values.retain(|value| Arc::strong_count(value) > 1);
            self.prune_at = MIN_PRUNED.max(2 * self.values.len());
        }

        let value = Arc::new(value);
        self.values.insert(Arc::clone(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_are_shared_and_unused_ones_forgotten() {
        let mut shared = Shared::new();
        let kept: Vec<_> = (0..10).map(|number| shared.share(number)).collect();
        assert!(Arc::ptr_eq(&kept[3], &shared.share(3)));
        (10..100_000).for_each(|number| drop(shared.share(number)));
        assert!(shared.values.len() <= MIN_PRUNED && shared.values.contains(&3));
    }
}
