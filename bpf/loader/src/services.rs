//! Access to services and their backends.
//!
//! ```text
//! SERVICES: key ─► entry ─┬─► BACKENDS:  … │ backends of this service │ …
//!                         └─► MAGLEV:    … │ its lookup table, if any │ …
//! ```
//!
//! An update writes the new backends and lookup table to free array ranges, points the service
//! entry at them, and only then releases the old ranges. A BPF program therefore never sees a mix
//! of old and new backends.

use std::collections::BTreeMap;

use landbridge_bpf_maps::{
    Algorithm, Backend, SLOTS_PER_GROUP, ServiceEntry, ServiceKey, ServiceSettings, SlotGroup,
};
use landbridge_bpf_verdict::rendezvous::{weight_slot_count, weight_slots};
use landbridge_bpf_verdict::selection::groups_of;

use crate::backend_positions::{keep_positions, lookup_table};
use crate::error::MapError;
use crate::map_specs::{BACKENDS, MAGLEV};
use crate::mmap_array::MmapArray;
use crate::range_allocator::RangeAllocator;
use crate::typed_map::{Entries as _, KernelMap};

/// Reads and writes services. See [`DatapathMaps::services`](crate::DatapathMaps::services).
pub struct Services<'a> {
    pub(crate) maps: &'a mut ServiceMaps,
}

/// The number of entries that services use in the `BACKENDS` array and in the `MAGLEV` tables.
#[derive(Clone, Copy, Debug)]
pub struct UsedEntries {
    pub backends: u32,
    pub tables: u32,
}

/// The BPF maps that store services, and the allocators for the backend and Maglev arrays.
pub(crate) struct ServiceMaps {
    services: KernelMap<ServiceKey, ServiceEntry>,
    /// Whether the `SERVICES` map may have entries. If it is known to be empty, lookups are
    /// skipped.
    has_services: bool,
    backends: MmapArray<Backend>,
    tables: MmapArray<SlotGroup>,
    /// Allocates ranges of the `BACKENDS` array.
    backend_ranges: RangeAllocator,
    /// Allocates ranges of the `MAGLEV` array.
    table_ranges: RangeAllocator,
}

/// New entries for the `SERVICES` map, whose backends and lookup tables are already in the
/// `BACKENDS` and `MAGLEV` arrays.
#[derive(Default)]
struct Prepared {
    keys: Vec<ServiceKey>,
    entries: Vec<ServiceEntry>,
}

impl ServiceMaps {
    /// Determines which ranges of the backend and Maglev arrays existing services use. Returns
    /// `None` if the ranges of two services overlap.
    pub(crate) fn new(
        services: KernelMap<ServiceKey, ServiceEntry>,
        backends: MmapArray<Backend>,
        tables: MmapArray<SlotGroup>,
    ) -> Result<Option<Self>, MapError> {
        let mut backend_ranges = RangeAllocator::new(backends.len());
        let mut table_ranges = RangeAllocator::new(tables.len());
        let entries = services.entries()?;
        let is_consistent = entries.values().all(|service| {
            backend_ranges.reserve(service.first_backend, service.all_backends())
                && table_ranges.reserve(service.maglev_group, table_groups(service))
        });

        let has_services = !entries.is_empty();
        let maps = Self {
            services,
            has_services,
            backends,
            tables,
            backend_ranges,
            table_ranges,
        };
        Ok(is_consistent.then_some(maps))
    }

    /// Returns the number of used entries in the `BACKENDS` and `MAGLEV` arrays.
    pub(crate) fn used(&self) -> UsedEntries {
        UsedEntries {
            backends: self.backends.len() - self.backend_ranges.free_len(),
            tables: self.tables.len() - self.table_ranges.free_len(),
        }
    }

    /// Writes the backends and lookup tables of `services` to free array ranges, and returns the
    /// service entries that point to them. After an error, all new ranges are released again.
    fn prepare<'a>(
        &mut self,
        services: impl Iterator<Item = (ServiceKey, ServiceSettings, &'a [Backend])>,
    ) -> Result<Prepared, MapError> {
        let mut prepared = Prepared::default();
        for (key, settings, backends) in services {
            if let Err(error) = self.add(&mut prepared, key, settings, backends) {
                self.release(&prepared.entries);
                return Err(error);
            }
        }
        Ok(prepared)
    }

    /// Writes one service's backends and Maglev lookup table to free array ranges, and appends a
    /// service entry that points to them to `prepared`. The BPF programs do not see the change yet.
    fn add(
        &mut self,
        prepared: &mut Prepared,
        key: ServiceKey,
        settings: ServiceSettings,
        backends: &[Backend],
    ) -> Result<(), MapError> {
        let backends_full = MapError::Full {
            map: BACKENDS,
            size: self.backends.len(),
        };
        let tables_full = MapError::Full {
            map: MAGLEV,
            size: self.tables.len(),
        };

        // With session affinity, each backend keeps its index in the service's backend list across
        // updates.
        let old_positions = if settings.affinity_seconds > 0 {
            self.positions(&key)?
        } else {
            Vec::new()
        };

        // Standby backends are only used for failover, so they stay out of the lookup table.
        let (mut standby_backends, backends): (Vec<_>, Vec<_>) = backends
            .iter()
            .partition(|backend| backend.role.is_standby());
        standby_backends.truncate(Backend::MAX_STANDBY);
        let standby_count = u8::try_from(standby_backends.len()).unwrap_or_default();

        let mut backend_list = keep_positions(&old_positions, &backends);
        let Ok(backend_count) = u32::try_from(backend_list.len()) else {
            return Err(backends_full);
        };
        let mut table = lookup_table(&backend_list);
        let maglev_len = u32::try_from(table.len()).unwrap_or_default();
        if settings.algorithm == Algorithm::MaglevByGroup {
            table.extend(weight_slots(&backend_list));
        }
        let slot_count = maglev_len + weight_slot_count(settings.algorithm, backend_count);

        // Allocate one range for the active backends followed by the standby backends, and one range
        // for the lookup table.
        backend_list.append(&mut standby_backends);
        let range_len = backend_count.saturating_add(standby_count.into());
        let Some(first_backend) = self.backend_ranges.allocate(range_len) else {
            return Err(backends_full);
        };
        let Some(maglev_group) = self.table_ranges.allocate(groups_of(slot_count)) else {
            self.backend_ranges.release(first_backend, range_len);
            return Err(tables_full);
        };

        prepared.keys.push(key);
        prepared.entries.push(ServiceEntry {
            first_backend,
            backend_count,
            standby_count,
            maglev_group,
            maglev_len,
            ..entry_without_backends(settings)
        });

        let groups: Vec<SlotGroup> = table
            .chunks(SLOTS_PER_GROUP as usize)
            .map(group_of)
            .collect();
        let written = self.backends.write(first_backend, &backend_list)
            && self.tables.write(maglev_group, &groups);
        debug_assert!(written, "allocated ranges are within the arrays");
        Ok(())
    }

    /// Returns a service's non-standby entries of the `BACKENDS` array. Unused entries are
    /// included, so that each backend keeps its index. The list is empty if the service does not
    /// exist.
    fn positions(&self, key: &ServiceKey) -> Result<Vec<Backend>, MapError> {
        let entry = self.services.get(key)?.unwrap_or_default();
        Ok(self
            .backends_of(&entry)
            .filter(|backend| !backend.role.is_standby())
            .collect())
    }

    /// The settings and sorted backends of a service.
    pub(crate) fn find(
        &self,
        key: &ServiceKey,
    ) -> Result<Option<(ServiceSettings, Vec<Backend>)>, MapError> {
        Ok(self.services.get(key)?.map(|entry| self.resolved(&entry)))
    }

    fn resolved(&self, entry: &ServiceEntry) -> (ServiceSettings, Vec<Backend>) {
        let mut backends: Vec<Backend> = self.backends_of(entry).collect();
        backends.retain(|backend| !backend.address.is_none());
        backends.sort_unstable();
        (entry.settings(), backends)
    }

    fn backends_of(&self, entry: &ServiceEntry) -> impl Iterator<Item = Backend> {
        (entry.first_backend..entry.first_backend + entry.all_backends())
            .filter_map(|index| self.backends.get(index))
    }

    fn release(&mut self, entries: &[ServiceEntry]) {
        for entry in entries {
            self.backend_ranges
                .release(entry.first_backend, entry.all_backends());
            self.table_ranges
                .release(entry.maglev_group, table_groups(entry));
        }
    }

    /// Writes the prepared entries to the `SERVICES` map. After an error, the remaining services
    /// keep their old entries.
    fn write(&mut self, mut prepared: Prepared) -> Result<(), MapError> {
        let mut old_entries = Vec::new();
        if let Err(error) = self.read_replaced(&mut prepared, &mut old_entries) {
            self.release(&prepared.entries);
            return Err(error);
        }

        let (written, outcome) = match self.services.upsert_all(&prepared.keys, &prepared.entries) {
            Ok(()) => (prepared.keys.len(), Ok(())),
            Err((written, error)) => (written, Err(error)),
        };

        // Release the array ranges that no service points to: the old ranges of the services that
        // were updated, and the new ranges of the services whose update failed.
        let replaced_entries: Vec<ServiceEntry> =
            old_entries.into_iter().take(written).flatten().collect();
        self.release(&replaced_entries);
        self.release(&prepared.entries[written..]);
        self.has_services |= written > 0;
        outcome
    }

    /// Reads the service entries that will be replaced, and copies their round-robin counters to
    /// the new entries.
    fn read_replaced(
        &self,
        prepared: &mut Prepared,
        replaced: &mut Vec<Option<ServiceEntry>>,
    ) -> Result<(), MapError> {
        if !self.has_services {
            return Ok(());
        }
        for (key, entry) in prepared.keys.iter().zip(&mut prepared.entries) {
            let old_entry = self.services.get(key)?;
            entry.round_robin = old_entry.map_or(0, |old_entry| old_entry.round_robin);
            replaced.push(old_entry);
        }
        Ok(())
    }
}

/// Encodes a service's settings as an entry of the `SERVICES` map that has no backends yet.
fn entry_without_backends(settings: ServiceSettings) -> ServiceEntry {
    let ServiceSettings {
        service,
        algorithm,
        affinity_seconds,
        is_restricted,
        is_for_this_node,
        tries,
        timeout_shift,
        has_limit,
        is_per_request,
    } = settings;

    ServiceEntry {
        service,
        affinity_seconds,
        algorithm: algorithm as u8,
        is_restricted: is_restricted.into(),
        is_for_this_node: is_for_this_node.into(),
        tries,
        timeout_shift,
        has_limit: has_limit.into(),
        is_per_request: is_per_request.into(),
        ..ServiceEntry::default()
    }
}

/// Returns the number of entries that a service uses in the `MAGLEV` array.
fn table_groups(entry: &ServiceEntry) -> u32 {
    let algorithm = Algorithm::from_number(entry.algorithm);
    let weight_count = weight_slot_count(algorithm, entry.backend_count);
    groups_of(entry.maglev_len.saturating_add(weight_count))
}

fn group_of(slots: &[u16]) -> SlotGroup {
    let mut group = SlotGroup::default();
    for (target, slot) in group.0.iter_mut().zip(slots) {
        *target = *slot;
    }
    group
}

impl Services<'_> {
    /// Sets settings and backends of a service.
    ///
    /// A connection sees either the old or the new backends. Without backends, connections are refused. With
    /// more than 65,521 backends, weights have no effect. Only the first [`Backend::MAX_STANDBY`]
    /// standby backends are used.
    ///
    /// # Errors
    /// [`MapError::Full`] if a map has no room for the new entries beside the old ones, or
    /// [`MapError::Kernel`]. The service does not change then.
    pub fn set(
        &mut self,
        key: ServiceKey,
        settings: ServiceSettings,
        backends: &[Backend],
    ) -> Result<(), MapError> {
        let prepared = self.maps.prepare([(key, settings, backends)].into_iter())?;
        self.maps.write(prepared)
    }

    /// Sets the settings and backends of many services with batched system calls. Each service
    /// changes atomically, but the batch as a whole does not.
    ///
    /// # Errors
    /// See [`Services::set`]. Some services may have changed already.
    pub fn load(
        &mut self,
        services: &BTreeMap<ServiceKey, (ServiceSettings, &[Backend])>,
    ) -> Result<(), MapError> {
        let services = services
            .iter()
            .map(|(key, (settings, backends))| (*key, *settings, *backends));
        let prepared = self.maps.prepare(services)?;
        self.maps.write(prepared)
    }

    /// Removes a service. Returns whether it existed. Its address is not translated any more.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read or write a map.
    pub fn remove(&mut self, key: &ServiceKey) -> Result<bool, MapError> {
        let Some(old_entry) = self.maps.services.get(key)? else {
            return Ok(false);
        };
        let removed = self.maps.services.remove(key)?;
        self.maps.release(&[old_entry]);
        Ok(removed)
    }

    /// Returns all services with their settings and sorted backends.
    ///
    /// # Errors
    /// [`MapError::Kernel`] if the kernel refuses to read or write a map.
    pub fn entries(
        &self,
    ) -> Result<BTreeMap<ServiceKey, (ServiceSettings, Vec<Backend>)>, MapError> {
        let services = self.maps.services.entries()?.into_iter();
        Ok(services
            .map(|(key, entry)| (key, self.maps.resolved(&entry)))
            .collect())
    }
}
