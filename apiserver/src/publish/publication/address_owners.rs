//! An index from each IP address to the pods that claim it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_kvstore_schema::NamespacedName;
use landbridge_objects::Pod;

/// An index of pods by IP. Several pods can briefly claim the same IP when the IP of a terminated
/// pod is reused.
#[derive(Default)]
pub(super) struct AddressOwners {
    /// Maps each IP to a pod that claims it. In the rare case that several pods claim the same IP,
    /// the additional pods are kept in `others`.
    pods: BTreeMap<IpAddr, Arc<Pod>>,
    others: BTreeMap<IpAddr, Vec<Arc<Pod>>>,
}

impl AddressOwners {
    pub(super) fn insert(&mut self, address: IpAddr, pod: &Arc<Pod>) {
        self.remove(&address, &pod.name);
        if let Some(other) = self.pods.insert(address, Arc::clone(pod)) {
            self.others.entry(address).or_default().push(other);
        }
    }

    pub(super) fn remove(&mut self, address: &IpAddr, name: &NamespacedName) {
        let mut others = self.others.remove(address).unwrap_or_default();
        others.retain(|pod| pod.name != *name);
        if self.pods.get(address).is_some_and(|pod| pod.name == *name) {
            match others.pop() {
                Some(next) => drop(self.pods.insert(*address, next)),
                None => drop(self.pods.remove(address)),
            }
        }
        if !others.is_empty() {
            self.others.insert(*address, others);
        }
    }

    pub(super) fn get(&self, address: &IpAddr) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods
            .get(address)
            .into_iter()
            .chain(self.others.get(address).into_iter().flatten())
    }
}
