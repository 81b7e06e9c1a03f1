//! Allocates a numeric identity for each set of labels.
//!
//! This allocator is separate from `model/control_plane/allocator.rs`, which assigns all items in
//! one step. An identity, in contrast, is allocated by creating its record in the store.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use landbridge_kvstore_schema::{ClusterId, Labels, NumericIdentity, Usage};

use crate::model::budgets::Resource;
use crate::model::label_keys::NAMESPACE_LABEL;
use crate::model::shared_pool::{PoolUsage, Reserved};

/// How long an identity stays allocated after its last pod is gone. Packets, connections and peer
/// clusters may still use the identity during this time.
pub const RELEASE_AFTER: Duration = Duration::from_mins(10);

/// The first identity of a cluster that is not reserved (Cilium `identity.MinimalAllocationIdentity`).
const FIRST_WITHIN_CLUSTER: u32 = 256;

/// All allocated identities of a cluster, and the number of pods that use each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityAllocator {
    cluster: ClusterId,
    range: RangeInclusive<u32>,
    /// The offset into the cluster's identity range at which the search for a free number starts.
    /// It only grows, and is taken modulo the length of the range.
    cursor: u64,
    by_number: BTreeMap<NumericIdentity, Labels>,
    by_labels: BTreeMap<Labels, LabelSet>,
    /// The number of identities of each namespace.
    namespace_counts: BTreeMap<String, usize>,
    /// Labels of pods that have no identity yet.
    missing: BTreeSet<Labels>,
    /// The identities that no pod uses, with the time when each was first seen unused.
    unused: BTreeMap<NumericIdentity, Option<SystemTime>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LabelSet {
    /// The identities of this label set. There are several only if another program wrote to the
    /// store, and then the lowest number is used.
    numbers: BTreeSet<NumericIdentity>,
    users: usize,
}

/// All identities of the cluster are allocated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "all {numbers} identities of cluster {cluster} are allocated; use fewer different sets of labels on pods \
     and namespaces"
)]
pub struct Exhausted {
    pub cluster: ClusterId,
    pub numbers: u32,
}

impl IdentityAllocator {
    pub fn new(cluster: ClusterId) -> Self {
        let identities = cluster.identities();
        let first = identities.start().0 + FIRST_WITHIN_CLUSTER;
        Self {
            cluster,
            range: first..=identities.end().0,
            cursor: 0,
            by_number: BTreeMap::new(),
            by_labels: BTreeMap::new(),
            namespace_counts: BTreeMap::new(),
            missing: BTreeSet::new(),
            unused: BTreeMap::new(),
        }
    }

    /// Adds an identity that has a record in the store.
    pub fn insert(&mut self, number: NumericIdentity, labels: Labels) {
        self.advance_cursor(number);
        self.remove(number);
        self.by_number.insert(number, labels.clone());
        self.adjust_namespace_count(&labels, 1);
        self.update(labels, |set| {
            set.numbers.insert(number);
        });
    }

    fn advance_cursor(&mut self, allocated: NumericIdentity) {
        if !self.range.contains(&allocated.0) {
            return;
        }

        if self.cursor < self.range_len() {
            let position = u64::from(allocated.0 - self.range.start());
            self.cursor = self.cursor.max(position + 1);
        } else if let Some(position) = self.next_free_position()
            && self.number_at(position) == allocated
        {
            self.cursor = position + 1;
        }
    }

    /// Returns the allocation cursor, where the search for a free identity number starts. Persist the
    /// cursor before deleting a released identity from the store, so its number is not reused early.
    pub const fn cursor(&self) -> u64 {
        self.cursor
    }

    /// Restores a saved [allocation cursor](Self::cursor). Call this after inserting all existing
    /// identities.
    pub fn restore_cursor(&mut self, saved: u64) {
        self.cursor = self.cursor.max(saved);
    }

    fn range_len(&self) -> u64 {
        u64::from(self.range.end() - self.range.start()) + 1
    }

    fn number_at(&self, position: u64) -> NumericIdentity {
        let offset = u32::try_from(position % self.range_len()).unwrap_or_default();
        NumericIdentity(self.range.start() + offset)
    }

    fn next_free_position(&self) -> Option<u64> {
        let mut positions = self.cursor..self.cursor.saturating_add(self.range_len());
        positions.find(|position| !self.by_number.contains_key(&self.number_at(*position)))
    }

    /// Increments the number of pods that use the identity with these labels.
    pub fn add_user(&mut self, labels: Labels) {
        self.update(labels, |set| set.users += 1);
    }

    /// Decrements the number of pods that use the identity with these labels.
    pub fn remove_user(&mut self, labels: &Labels) {
        self.update(labels.clone(), |set| {
            set.users = set.users.saturating_sub(1);
        });
    }

    /// Applies `change` to the pod count and identities of a label set. Then updates which identities
    /// are unused and whether the label set still needs an identity.
    fn update(&mut self, labels: Labels, change: impl FnOnce(&mut LabelSet)) {
        let set = self.by_labels.entry(labels.clone()).or_default();
        change(set);
        let is_used = set.users > 0;
        let has_number = !set.numbers.is_empty();

        let used_number = if is_used { set.numbers.first() } else { None };
        for number in &set.numbers {
            if used_number == Some(number) {
                self.unused.remove(number);
            } else {
                self.unused.entry(*number).or_insert(None);
            }
        }

        if !is_used && !has_number {
            self.by_labels.remove(&labels);
        }
        if is_used && !has_number {
            self.missing.insert(labels);
        } else {
            self.missing.remove(&labels);
        }
    }

    /// Returns the identity of a set of labels.
    pub fn number(&self, labels: &Labels) -> Option<NumericIdentity> {
        self.by_labels.get(labels)?.numbers.first().copied()
    }

    /// Returns how many of the cluster's identities are allocated.
    pub fn usage(&self) -> Usage {
        Usage {
            used: self.by_number.len(),
            capacity: (self.range.end() - self.range.start() + 1) as usize,
        }
    }

    pub fn labels(&self, number: NumericIdentity) -> Option<&Labels> {
        self.by_number.get(&number)
    }

    /// Returns all allocated identities.
    pub fn iter(&self) -> impl Iterator<Item = (NumericIdentity, &Labels)> {
        self.by_number
            .iter()
            .map(|(number, labels)| (*number, labels))
    }

    /// Returns the next free identity number after the most recently allocated number.
    ///
    /// Numbers are reused as late as possible, because a cluster that was disconnected for a long time
    /// may still associate a number with its old labels.
    ///
    /// # Errors
    /// [`Exhausted`] if all numbers of the cluster are in use.
    pub fn next_free(&self) -> Result<NumericIdentity, Exhausted> {
        if let Some(position) = self.next_free_position() {
            return Ok(self.number_at(position));
        }

        Err(Exhausted {
            cluster: self.cluster,
            numbers: self.range.end() - self.range.start() + 1,
        })
    }

    /// Returns the label sets that need an identity and whose namespace is below its identity
    /// limit.
    pub fn missing(&self) -> impl Iterator<Item = &Labels> {
        self.missing
            .iter()
            .filter(|labels| self.has_budget_for(labels))
    }

    /// Whether the namespace named in these labels may get another identity.
    pub fn has_budget_for(&self, labels: &Labels) -> bool {
        self.namespace_count(labels) < Resource::Identities.limit()
            && self.check_reserve(labels).is_ok()
    }

    /// Checks that an identity for these labels leaves enough identities for other namespaces.
    ///
    /// # Errors
    /// [`Reserved`] if few identities are free, and the namespace already has many.
    pub fn check_reserve(&self, labels: &Labels) -> Result<(), Reserved> {
        let usage = PoolUsage {
            items: "identities",
            capacity: self.range_len().into(),
            used: self.by_number.len(),
        };
        usage.check_reserve(self.namespace_count(labels))
    }

    fn namespace_count(&self, labels: &Labels) -> usize {
        let count = labels
            .get(NAMESPACE_LABEL)
            .and_then(|namespace| self.namespace_counts.get(namespace.value()));
        count.copied().unwrap_or_default()
    }

    fn adjust_namespace_count(&mut self, labels: &Labels, change: isize) {
        let Some(namespace) = labels.get(NAMESPACE_LABEL) else {
            return;
        };

        let count = self
            .namespace_counts
            .entry(namespace.value().to_owned())
            .or_default();
        *count = count.saturating_add_signed(change);
        if *count == 0 {
            self.namespace_counts.remove(namespace.value());
        }
    }

    /// Releases identities that no pod used for [`RELEASE_AFTER`], and returns their numbers.
    pub fn release_unused(&mut self, now: SystemTime) -> Vec<NumericIdentity> {
        let mut released = Vec::new();
        for (number, since) in &mut self.unused {
            match now.duration_since(*since.get_or_insert(now)) {
                Ok(unused) if unused >= RELEASE_AFTER => released.push(*number),
                Ok(_) => {}
                // The system clock was set back, so count the identity as unused from now.
                Err(_) => *since = Some(now),
            }
        }

        for number in &released {
            self.remove(*number);
        }
        released
    }

    fn remove(&mut self, number: NumericIdentity) {
        self.unused.remove(&number);
        let Some(labels) = self.by_number.remove(&number) else {
            return;
        };
        self.adjust_namespace_count(&labels, -1);
        self.update(labels, |set| {
            set.numbers.remove(&number);
        });
    }
}
