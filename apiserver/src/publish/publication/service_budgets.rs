//! Charges the records of each service to the [budgets](landbridge_objects::budgets) of its
//! namespace.
//!
//! The size of a service changes with each of its backends, so this module updates the budgets one
//! service at a time. A service that exceeds a budget is refused or published in part, and is
//! admitted completely as soon as there is room for it.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{Keyspace, Kind, NamespacedName, ObjectName};
use landbridge_objects::budgets::{Budgets, Cost, OverBudget, Resource};

#[derive(Debug, Default)]
pub(super) struct ServiceBudgets {
    budgets: Budgets,
    /// The size that is charged for each service.
    charged: BTreeMap<NamespacedName, ServiceSize>,
    /// The full size of each service that is refused or published in part.
    waiting: BTreeMap<NamespacedName, ServiceSize>,
    /// Whether a waiting service may fit, because room has been freed since the last search.
    has_new_room: bool,
}

/// What the records of one service take in the stores of this cluster and of its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceSize {
    bytes: usize,
    is_shared: bool,
    /// The size of the record for the service's `ServiceExport`, or 0 if there is none.
    export_bytes: usize,
}

impl ServiceSize {
    /// Measures all `records` of a service, which are keys and values.
    pub(super) fn of(records: &[(String, Vec<u8>)], keyspace: &Keyspace) -> Self {
        let shared_prefix = keyspace.watch_prefix(Kind::Services);
        let export_prefix = keyspace.watch_prefix(Kind::ServiceExports);

        let mut size = Self::default();
        for (key, value) in records {
            let bytes = key.len() + value.len();
            size.bytes += bytes;
            size.is_shared |= shared_prefix.contains(key.as_bytes());
            if export_prefix.contains(key.as_bytes()) {
                size.export_bytes += bytes;
            }
        }
        size
    }

    fn cost(self) -> Cost {
        let mut cost = Cost::of(Resource::ServiceBytes, self.bytes);
        cost.add(Resource::SharedServices, self.is_shared.into());
        cost.add(Resource::Exports, (self.export_bytes > 0).into());
        cost.add(Resource::ExportBytes, self.export_bytes);
        cost
    }
}

impl ServiceBudgets {
    /// Charges a service with its new size instead of its previous size.
    ///
    /// # Errors
    /// [`OverBudget`] if the service does not fit. Nothing is charged for it then, and it waits for
    /// room.
    pub(super) fn admit(
        &mut self,
        name: &NamespacedName,
        size: ServiceSize,
    ) -> Result<(), OverBudget> {
        self.waiting.remove(name);
        if self.charged.get(name) == Some(&size) {
            return Ok(());
        }

        self.release(name);
        self.charge(name, size).inspect_err(|_| {
            self.waiting.insert(name.clone(), size);
        })
    }

    /// Charges `size` to the namespace of a service that is currently not charged.
    ///
    /// After [`Self::admit`] has refused a service, call this with the size of the service's reduced
    /// records. The service then still waits for room for its complete records.
    ///
    /// # Errors
    /// [`OverBudget`] if `size` does not fit.
    pub(super) fn charge(
        &mut self,
        name: &NamespacedName,
        size: ServiceSize,
    ) -> Result<(), OverBudget> {
        self.budgets.charge(&name.namespace, &size.cost())?;
        self.charged.insert(name.clone(), size);
        Ok(())
    }

    pub(super) fn is_charged(&self, name: &NamespacedName) -> bool {
        self.charged.contains_key(name)
    }

    /// Returns how many more bytes the records of a namespace's services may have.
    pub(super) fn free_bytes(&self, namespace: &ObjectName) -> usize {
        self.budgets.remaining(namespace, Resource::ServiceBytes)
    }

    /// Forgets a service that has no records anymore.
    pub(super) fn remove(&mut self, name: &NamespacedName) {
        self.waiting.remove(name);
        self.release(name);
    }

    /// Admits the waiting services for which there is room now, and returns their names. Their
    /// records still have to be published.
    pub(super) fn admit_waiting(&mut self) -> Vec<NamespacedName> {
        if !self.has_new_room {
            return Vec::new();
        }

        // Services that already have clients come first.
        let mut waiting: Vec<_> = std::mem::take(&mut self.waiting).into_iter().collect();
        waiting.sort_by_key(|(name, _)| !self.is_charged(name));

        let mut names = Vec::new();
        for (name, size) in waiting {
            let published_part = self.charged.get(&name).copied();

            if self.admit(&name, size).is_ok() {
                names.push(name);
            } else if let Some(part) = published_part {
                let restored = self.charge(&name, part);
                debug_assert!(restored.is_ok(), "the part has just been released");
            }
        }

        // Each attempt above has released a service only in order to charge it again.
        self.has_new_room = false;
        names
    }

    fn release(&mut self, name: &NamespacedName) {
        if let Some(size) = self.charged.remove(name) {
            self.budgets.release(&name.namespace, &size.cost());
            self.has_new_room = true;
        }
    }
}
