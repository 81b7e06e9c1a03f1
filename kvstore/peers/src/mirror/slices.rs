//! Builds service records for a peer that publishes its services only as endpoint slices.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    ClusterEndpointSlice, ClusterService, Kind, NamespacedName, ObjectName, Origin,
};

use super::MAX_LISTED_REFUSALS;
use crate::admission::{Refusal, limit, limit_bytes};

/// Estimated memory use in bytes of one endpoint, and of each of its ports in the service record.
const ENTRY_BYTES: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Slices {
    by_service: BTreeMap<NamespacedName, BTreeMap<ObjectName, ClusterEndpointSlice>>,
    /// Maps the name of each endpoint slice to the service that the slice belongs to.
    services: BTreeMap<NamespacedName, NamespacedName>,
    /// The estimated memory use in bytes of all of the peer's endpoint slices.
    bytes: usize,
    /// The estimated size of the smallest endpoint slice that was ignored because the peer exceeded
    /// a limit, or `None` if no slice was ignored.
    smallest_ignored_bytes: Option<usize>,
    /// The first [`MAX_LISTED_REFUSALS`] endpoint slices that were rejected as invalid or over a
    /// limit, each with the reason.
    pub(super) refused: BTreeMap<NamespacedName, Refusal>,
}

/// Estimates the memory use of a slice in bytes. The size of the stored value is no guide, because
/// the value is compressed.
fn size(slice: &ClusterEndpointSlice) -> usize {
    let port_bytes: usize = slice
        .ports
        .keys()
        .map(|name| name.len() + ENTRY_BYTES)
        .sum();
    let endpoint_bytes = slice.endpoints.iter().map(|endpoint| {
        let zones = endpoint
            .zone
            .iter()
            .flat_map(|zone| zone.for_zones.iter().chain([&zone.zone]));
        ENTRY_BYTES
            + port_bytes
            + zones
                .chain(&endpoint.hostname)
                .map(|text| size_of::<String>() + text.len())
                .sum::<usize>()
    });
    port_bytes + endpoint_bytes.sum::<usize>()
}

impl Slices {
    /// Adds or replaces a peer cluster's endpoint slice, or removes it if `value` is `None`.
    ///
    /// Returns each affected service with its new record, or with `None` if it has no slices left.
    pub(super) fn set(
        &mut self,
        origin: &Origin,
        name: &NamespacedName,
        value: Option<&[u8]>,
    ) -> Vec<(NamespacedName, Option<ClusterService>)> {
        self.refused.remove(name);
        // Remove the old version of the endpoint slice first, because the new version may belong to
        // another service.
        let mut changed_services = Vec::from_iter(self.remove(name));

        match value.map(|value| self.admit(origin, name, value)) {
            Some(Ok(slice)) => changed_services.push(self.insert(name, slice)),
            Some(Err(refusal)) if self.refused.len() < MAX_LISTED_REFUSALS => {
                self.refused.insert(name.clone(), refusal);
            }
            _ => {}
        }

        changed_services.dedup();
        changed_services
            .into_iter()
            .map(|service| {
                let record = self.rebuild_service(&service);
                (service, record)
            })
            .collect()
    }

    /// Stores an endpoint slice that has passed validation and the size limits, and returns the
    /// name of its service.
    fn insert(&mut self, name: &NamespacedName, slice: ClusterEndpointSlice) -> NamespacedName {
        let service = NamespacedName {
            namespace: name.namespace.clone(),
            name: slice.service.clone(),
        };
        self.bytes += size(&slice);
        self.services.insert(name.clone(), service.clone());
        self.by_service
            .entry(service.clone())
            .or_default()
            .insert(name.name.clone(), slice);
        service
    }

    /// Removes an endpoint slice. Returns the name of its service, or `None` for an unknown slice.
    fn remove(&mut self, name: &NamespacedName) -> Option<NamespacedName> {
        let service = self.services.remove(name)?;
        let removed_slice = self
            .by_service
            .get_mut(&service)
            .and_then(|slices| slices.remove(&name.name));
        self.bytes -= removed_slice.as_ref().map_or(0, size);
        Some(service)
    }

    /// Merges the slices of `service` into a record. Forgets the service if it has no slices left.
    fn rebuild_service(&mut self, service: &NamespacedName) -> Option<ClusterService> {
        let slices = self.by_service.get(service)?;
        if slices.is_empty() {
            self.by_service.remove(service);
            return None;
        }
        Some(ClusterEndpointSlice::merge(
            service.clone(),
            slices.values(),
        ))
    }

    /// Whether the peer's endpoint slices should be listed again, because a slice that was ignored
    /// for exceeding the count or memory limit would now fit within 90% of both limits.
    pub(super) fn needs_relist(&self) -> bool {
        let kind = Kind::EndpointSlices;
        self.smallest_ignored_bytes.is_some_and(|ignored_bytes| {
            self.services.len() < limit(kind) / 10 * 9
                && self.bytes + ignored_bytes < limit_bytes(kind) / 10 * 9
        })
    }

    fn admit(
        &mut self,
        origin: &Origin,
        name: &NamespacedName,
        value: &[u8],
    ) -> Result<ClusterEndpointSlice, Refusal> {
        let slice = ClusterEndpointSlice::decode(origin, name, value)?;
        let kind = Kind::EndpointSlices;
        let slice_bytes = size(&slice);
        if self.services.len() >= limit(kind) || self.bytes + slice_bytes > limit_bytes(kind) {
            let smallest_bytes = self.smallest_ignored_bytes.unwrap_or(usize::MAX);
            self.smallest_ignored_bytes = Some(smallest_bytes.min(slice_bytes));
            return Err(Refusal::TooMany {
                kind,
                limit: limit(kind),
                limit_bytes: limit_bytes(kind),
            });
        }
        Ok(slice)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::tests::{lyon, service};
    use crate::mirror::Mirror;

    #[test]
    fn ignored_slices_are_relisted_when_there_is_room() {
        let origin = lyon().origin;
        let slice = ClusterEndpointSlice::split(&service(&["10.2.1.7"]), &origin.keyspace.cluster)
            .remove(0);
        let key = origin.keyspace.key(&slice.record_name());
        let max_bytes = limit_bytes(Kind::EndpointSlices);
        let mut mirror = Mirror::new(lyon()).with_slices();
        assert!(!mirror.needs_relist());

        mirror.slices.as_mut().unwrap().bytes = max_bytes;
        assert_eq!(mirror.upsert(&key, slice.encode(&origin).into()), []);

        for (used_percent, needs_relist) in [(100, false), (95, false), (85, true)] {
            mirror.slices.as_mut().unwrap().bytes = max_bytes / 100 * used_percent;
            assert_eq!(mirror.needs_relist(), needs_relist, "{used_percent}%");
        }
    }
}
