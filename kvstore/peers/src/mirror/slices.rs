//! Makes service records of the endpoint slices of a peer that publishes nothing else.

use std::collections::BTreeMap;

use landbridge_kvstore_schema::{
    ClusterEndpointSlice, ClusterService, Kind, NamespacedName, ObjectName, Origin,
};

use super::MAX_LISTED_REFUSALS;
use crate::admission::{Refusal, limit, limit_bytes};

/// An estimate of the memory for an endpoint, and for each of its ports in the service record.
const ENTRY_BYTES: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Slices {
    by_service: BTreeMap<NamespacedName, BTreeMap<ObjectName, ClusterEndpointSlice>>,
    /// The service of each slice.
    services: BTreeMap<NamespacedName, NamespacedName>,
    /// The sum of [`size`].
    bytes: usize,
    /// The first ones.
    pub(super) refused: BTreeMap<NamespacedName, Refusal>,
}

/// Compression hides how large a slice is.
fn size(slice: &ClusterEndpointSlice) -> usize {
    let ports: usize = slice
        .ports
        .keys()
        .map(|name| name.len() + ENTRY_BYTES)
        .sum();
    let endpoints = slice.endpoints.iter().map(|endpoint| {
        let zones = endpoint
            .zone
            .iter()
            .flat_map(|zone| zone.for_zones.iter().chain([&zone.zone]));
        ENTRY_BYTES
            + ports
            + zones
                .chain(&endpoint.hostname)
                .map(|text| size_of::<String>() + text.len())
                .sum::<usize>()
    });
    ports + endpoints.sum::<usize>()
}

impl Slices {
    /// Adds, replaces or removes a slice. Returns the services that have changed, without a record if they are gone.
    pub(super) fn set(
        &mut self,
        origin: &Origin,
        name: &NamespacedName,
        value: Option<&[u8]>,
    ) -> Vec<(NamespacedName, Option<ClusterService>)> {
        self.refused.remove(name);
        let mut changed = Vec::from_iter(self.services.remove(name));
        for service in &changed {
            let removed = self
                .by_service
                .get_mut(service)
                .and_then(|slices| slices.remove(&name.name));
            self.bytes -= removed.as_ref().map_or(0, size);
        }
        match value.map(|value| self.admit(origin, name, value)) {
            Some(Ok(slice)) => {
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
                changed.push(service);
            }
            Some(Err(refusal)) if self.refused.len() < MAX_LISTED_REFUSALS => {
                self.refused.insert(name.clone(), refusal);
            }
            _ => {}
        }
        changed.dedup();
        let record = |service: NamespacedName| {
            let slices = self
                .by_service
                .remove(&service)
                .filter(|slices| !slices.is_empty());
            let record = slices
                .as_ref()
                .map(|slices| ClusterEndpointSlice::merge(service.clone(), slices.values()));
            self.by_service
                .extend(slices.map(|slices| (service.clone(), slices)));
            (service, record)
        };
        changed.into_iter().map(record).collect()
    }

    fn admit(
        &self,
        origin: &Origin,
        name: &NamespacedName,
        value: &[u8],
    ) -> Result<ClusterEndpointSlice, Refusal> {
        let (slice, kind) = (
            ClusterEndpointSlice::decode(origin, name, value)?,
            Kind::EndpointSlices,
        );
        if self.services.len() >= limit(kind) || self.bytes + size(&slice) > limit_bytes(kind) {
            return Err(Refusal::TooMany {
                kind,
                limit: limit(kind),
                limit_bytes: limit_bytes(kind),
            });
        }
        Ok(slice)
    }
}
