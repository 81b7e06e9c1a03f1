//! Charges the records of each service to the [budgets](landbridge_objects::budgets) of its
//! namespace.
//!
//! The size of a service changes with each of its backends, so this module updates the budgets one
//! service at a time. A new service that exceeds a budget is refused, and is admitted as soon as
//! there is room for it. A published service is instead [limited](ServiceBudgets::room_for) to the
//! backends that fit.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{Keyspace, Kind, NamespacedName};
use landbridge_objects::budgets::{Budgets, Cost, OverBudget, Resource};

#[derive(Debug, Default)]
pub(super) struct ServiceBudgets {
    budgets: Budgets,
    admitted: BTreeMap<NamespacedName, ServiceSize>,
    refused: BTreeMap<NamespacedName, ServiceSize>,
    /// Whether a refused service may fit, because room has been freed since the last search.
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
    /// [`OverBudget`] if the service does not fit. Nothing is charged for it then.
    pub(super) fn admit(
        &mut self,
        name: &NamespacedName,
        size: ServiceSize,
    ) -> Result<(), OverBudget> {
        if self.admitted.get(name) == Some(&size) {
            return Ok(());
        }
        self.remove(name);

        if let Err(error) = self.budgets.charge(&name.namespace, &size.cost()) {
            self.refused.insert(name.clone(), size);
            return Err(error);
        }
        self.admitted.insert(name.clone(), size);
        Ok(())
    }

    /// Returns how many bytes the records of a service may have in total.
    pub(super) fn room_for(&self, name: &NamespacedName) -> usize {
        let own_bytes = self.admitted.get(name).map_or(0, |size| size.bytes);
        let free_bytes = self
            .budgets
            .remaining(&name.namespace, Resource::ServiceBytes);
        own_bytes + free_bytes
    }

    /// Stops charging a service.
    pub(super) fn remove(&mut self, name: &NamespacedName) {
        self.refused.remove(name);
        if let Some(size) = self.admitted.remove(name) {
            self.budgets.release(&name.namespace, &size.cost());
            self.has_new_room = true;
        }
    }

    /// Admits the refused services for which there is room now, and returns their names. Their
    /// records still have to be published.
    pub(super) fn admit_waiting(&mut self) -> Vec<NamespacedName> {
        if !std::mem::take(&mut self.has_new_room) {
            return Vec::new();
        }

        let mut names = Vec::new();
        for (name, size) in std::mem::take(&mut self.refused) {
            if self.admit(&name, size).is_ok() {
                names.push(name);
            }
        }
        names
    }
}
