//! Writes to the node's BPF maps, with a copy of their content in memory.
//!
//! Each reconciliation compares the desired state with this copy and writes only the differences.
//!
//! A separate thread prepares larger maps, so that a failover does not wait for them. Maps grow
//! when they are half full, so most writes still fit in the meantime. If the writes do not fit,
//! only the backends of existing frontends are updated until the larger maps are ready.

use std::mem::discriminant;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use landbridge_agent_mesh::{MapContents, MapWrite, ServiceSpec};
use landbridge_bpf_loader::{
    Datapath, DatapathError, DatapathMaps, LARGE_MAP_LEN, LargerMaps, MapError, MapSizes,
    UsedEntries,
};
use landbridge_bpf_maps::identity;
use landbridge_bpf_verdict::packet::protocol::UDP;
use landbridge_daemon::chain;
use landbridge_kvstore_schema::MapUsage;
use tracing::{info, warn};

/// The ratio of capacity to used entries for the BPF map of load-balanced sockets. The headroom is
/// needed because the BPF programs keep adding sockets between the agent's size checks.
const ROOM_FOR_SOCKETS: u32 = 16;
/// How long to wait before retrying after the BPF maps could not be enlarged, for example for lack
/// of memory.
const GROWTH_RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Maps {
    pub(super) datapath: Datapath,
    /// An in-memory copy of the current content of the BPF maps.
    actual: MapContents,
    /// Whether any service has used session affinity so far. The affinity map only grows if so.
    has_affinity: bool,
    /// When the last attempt to enlarge the BPF maps failed, or `None` if it did not fail.
    failed_growth: Option<Instant>,
    growth: Option<Growth>,
}

/// A background thread that prepares larger replacements for the BPF maps.
#[derive(Debug)]
struct Growth {
    thread: JoinHandle<Result<LargerMaps, DatapathError>>,
    start: Instant,
}

/// Waits for the thread that prepares larger BPF maps, so that it cannot change pinned BPF objects
/// while the datapath is being set up again.
impl Drop for Maps {
    fn drop(&mut self) {
        if let Some(growth) = self.growth.take() {
            // Wait for the thread that creates larger BPF maps, but discard its result, because
            // nothing will use those maps now.
            let _ = growth.thread.join();
        }
    }
}

/// The result of executing a list of BPF map writes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The number of BPF map writes that failed or were not attempted. The next reconciliation
    /// retries them.
    pub(super) failed: usize,
    /// Describes the first BPF map write that failed, including its error.
    pub(super) error: Option<String>,
    is_service_without_room: bool,
}

impl Outcome {
    pub(super) fn of_error(failed: usize, error: &dyn std::error::Error) -> Self {
        Self {
            failed,
            error: Some(chain(error)),
            ..Self::default()
        }
    }
}

impl Maps {
    /// Reads the BPF map entries that the previous agent left in the kernel.
    pub(super) fn read(mut datapath: Datapath) -> Result<Self, MapError> {
        let services = datapath.services().entries()?.into_iter();
        let actual = MapContents {
            ipcache: datapath.ipcache().entries()?,
            cidrs: datapath.cidrs().entries()?,
            ip_blocks: datapath.ip_blocks().entries()?,
            routers: datapath.routers().entries()?,
            nodes: datapath.nodes().entries()?,
            encrypted: datapath.encrypted().entries()?,
            aliases: datapath.aliases().entries()?,
            aliased_nodes: datapath.aliased_nodes().entries()?,
            exemptions: datapath.exemptions().entries()?.into_keys().collect(),
            node_addresses: datapath.node_addresses().entries()?,
            endpoints: datapath.endpoints().entries()?,
            policy: datapath.policy().entries()?,
            sources: datapath.sources().entries()?.into_keys().collect(),
            services: services
                .map(|(key, (settings, backends))| (key, ServiceSpec::new(settings, backends)))
                .collect(),
        };
        let has_affinity = actual
            .services
            .values()
            .any(|spec| spec.settings.affinity_seconds > 0);
        Ok(Self {
            datapath,
            actual,
            has_affinity,
            failed_growth: None,
            growth: None,
        })
    }

    pub(super) fn actual(&self) -> &MapContents {
        &self.actual
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.actual.shrink_to_fit();
    }

    /// Executes only those `writes` that mark a destination as requiring encryption, and starts to
    /// block plaintext to such destinations. This must happen before any other BPF map write. So must
    /// attaching the programs for aliases, without which packets to a new peer would be lost.
    pub(super) fn guard(&mut self, writes: &[MapWrite]) -> Result<(), DatapathError> {
        // No other write can be made before these, so waiting for larger maps delays nothing.
        let is_guard = |write: &&MapWrite| matches!(write, MapWrite::UpsertEncrypted(..));
        let guards = writes.iter().filter(is_guard);
        if len(self.actual.encrypted.len() + guards.clone().count())
            > self.datapath.reserved().encrypted()
        {
            self.make_room(writes);
            self.complete_growth();
        }

        for write in guards {
            execute(&mut self.datapath, write)?;
            self.actual.apply(write);
        }
        if !self.actual.encrypted.is_empty() {
            self.datapath.set_guards(true)?;
        }

        let adds_alias = |write: &MapWrite| matches!(write, MapWrite::UpsertAlias(..));
        if !self.actual.aliases.is_empty() || writes.iter().any(adds_alias) {
            self.datapath.set_alias_programs(true)?;
        }
        Ok(())
    }

    /// Executes BPF map writes in order, and starts to enlarge the maps if necessary.
    ///
    /// A failed write is skipped. If it belongs to a policy, later writes that need the complete policy are
    /// skipped, too. The writes count as one change, so that the programs drop their cache of known flows
    /// only once.
    pub(super) fn write(&mut self, writes: &[MapWrite]) -> Outcome {
        if !self.make_room(writes) && self.is_growing() {
            return self.write_failovers_only(writes);
        }

        let outcome = self.write_as_one_change(writes);
        if outcome.is_service_without_room {
            // A service did not fit into the backend or Maglev table array. Grow both even if they
            // are not full, because their free space may be fragmented.
            let reserved = *self.datapath.reserved();
            self.grow(&MapSizes {
                backends: reserved.backends.saturating_add(1),
                tables: reserved.tables.saturating_add(1),
                ..reserved
            });
        }
        outcome
    }

    /// Keeps failover working while the BPF maps are too small, by executing only the writes that
    /// update existing service frontends. All other writes count as failed, so that a later
    /// reconciliation retries them.
    fn write_failovers_only(&mut self, writes: &[MapWrite]) -> Outcome {
        let owner = |spec: &ServiceSpec| (spec.settings.service, spec.settings.is_restricted);

        let mut failovers = Vec::new();
        for write in writes {
            if let MapWrite::SetService(key, new_spec) = write
                && let Some(old_spec) = self.actual.services.get(key)
                && owner(old_spec) == owner(new_spec)
            {
                failovers.push(write.clone());
            }
        }

        let postponed_count = writes.len() - failovers.len();
        Outcome {
            failed: self.write_as_one_change(&failovers).failed + postponed_count,
            error: Some("waiting for larger maps".to_owned()),
            ..Outcome::default()
        }
    }

    /// Estimates how many entries each BPF map needs after `writes`, and starts to enlarge the maps
    /// that would be more than half full. Returns whether all writes fit into the current maps.
    fn make_room(&mut self, writes: &[MapWrite]) -> bool {
        // Overestimate the map sizes: count every upsert as a new entry, and ignore deletions.
        let mut ipcache = self.actual.ipcache.len();
        let mut policy = self.actual.policy.len();
        let mut services = self.actual.services.len();
        let mut added_backends = 0;
        let mut added_maglev_tables = 0;
        for write in writes {
            match write {
                MapWrite::UpsertIpcache(..) => ipcache += 1,
                MapWrite::UpsertPolicy(..) => policy += 1,
                MapWrite::SetService(_, spec) => {
                    let room = spec.room();
                    services += 1;
                    added_backends += room.backends;
                    added_maglev_tables += room.tables;
                    self.has_affinity |= spec.settings.affinity_seconds > 0;
                }
                _ => {}
            }
        }

        let used_entries = self.datapath.used_by_services();
        let needed_nodes = self.needed_node_room(writes);
        let needed_backends = len(added_backends).saturating_add(used_entries.backends);
        let needed_maglev_tables = len(added_maglev_tables).saturating_add(used_entries.tables);

        // Reserve twice the needed entries: hash maps are faster while they are half empty, and the
        // array maps have unused gaps between services.
        self.grow(&MapSizes {
            ipcache: ipcache_size_for(len(ipcache)),
            nodes: needed_nodes.saturating_mul(2),
            policy: len(policy).saturating_mul(2),
            services: len(services).saturating_mul(2),
            backends: needed_backends.saturating_mul(2),
            tables: needed_maglev_tables.saturating_mul(2),
            // Request the maximum size for the session affinity map as soon as any service uses
            // session affinity.
            affinity: if self.has_affinity { u32::MAX } else { 0 },
            ..*self.datapath.reserved()
        });

        if self.actual.services.is_empty() {
            // Block until the larger maps are ready. There are no services yet, so this cannot
            // delay a failover.
            self.complete_growth();
        }

        let reserved = self.datapath.reserved();
        len(ipcache) <= reserved.ipcache
            && needed_nodes <= reserved.nodes
            && len(policy) <= reserved.policy
            && len(services) <= reserved.services
            && needed_backends <= reserved.backends
            && needed_maglev_tables <= reserved.tables
    }

    /// Estimates the value of [`MapSizes::nodes`] with which all entries of nodes fit after `writes`.
    fn needed_node_room(&self, writes: &[MapWrite]) -> u32 {
        let last_node = self.actual.nodes.last_key_value();
        let mut last_number = last_node.map_or(0, |(number, _)| number.0);
        let mut routers = self.actual.routers.len();
        let mut cidrs = self.actual.cidrs.len();
        let mut encrypted = self.actual.encrypted.len();
        for write in writes {
            match write {
                MapWrite::SetNode(number, _) => last_number = last_number.max(number.0),
                MapWrite::UpsertRouter(..) => routers += 1,
                MapWrite::UpsertCidr(..) => cidrs += 1,
                MapWrite::UpsertEncrypted(..) => encrypted += 1,
                _ => {}
            }
        }

        let reserved = self.datapath.reserved();
        let needed = len(routers).max(last_number + 1);
        if len(cidrs) > reserved.all_cidrs() || len(encrypted) > reserved.encrypted() {
            needed.max(reserved.nodes + 1)
        } else {
            needed
        }
    }

    pub(super) fn make_room_for_sockets(&mut self) {
        let reserved = *self.datapath.reserved();
        if reserved.sockets < self.datapath.sizes().sockets {
            // If the load-balanced sockets cannot be counted, grow the BPF map that tracks them to
            // its maximum size.
            let used = self.datapath.used_by_sockets().unwrap_or(u32::MAX);
            self.grow(&MapSizes {
                sockets: used.saturating_mul(ROOM_FOR_SOCKETS),
                ..reserved
            });
        }
    }

    /// Starts a thread that prepares larger BPF maps, if the current maps are smaller than `needed`.
    fn grow(&mut self, needed: &MapSizes) {
        let has_failed_recently = self
            .failed_growth
            .is_some_and(|failed_at| failed_at.elapsed() < GROWTH_RETRY_INTERVAL);
        if self.is_growing() || has_failed_recently {
            return;
        }

        match self.datapath.plan_growth(needed) {
            Ok(None) => self.failed_growth = None,
            Ok(Some(planned)) => {
                match thread::Builder::new()
                    .name("map growth".to_owned())
                    .spawn(|| planned.prepare())
                {
                    Ok(thread) => {
                        self.growth = Some(Growth {
                            thread,
                            start: Instant::now(),
                        });
                    }
                    Err(error) => self.on_failed_growth(&chain(&error)),
                }
            }
            Err(error) => self.on_failed_growth(&chain(&error)),
        }
    }

    pub(super) const fn is_growing(&self) -> bool {
        self.growth.is_some()
    }

    /// Returns whether larger maps are ready, so that [`Maps::complete_growth`] would not block.
    pub(super) fn has_larger_maps(&self) -> bool {
        self.growth
            .as_ref()
            .is_some_and(|growth| growth.thread.is_finished())
    }

    /// Waits until the larger BPF maps are prepared, and switches the datapath over to them.
    pub(super) fn complete_growth(&mut self) {
        let Some(Growth { thread, start }) = self.growth.take() else {
            return;
        };
        let prepared = thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));

        let copy_start = Instant::now();
        match prepared.and_then(|larger| self.datapath.complete_growth(larger)) {
            Ok(()) => {
                let now_mib = self.datapath.reserved().memory().empty >> 20;
                let took_ms = start.elapsed().as_millis();
                let writes_waited_ms = copy_start.elapsed().as_millis();
                info!(now_mib, took_ms, writes_waited_ms, "BPF maps have grown");
                self.failed_growth = None;
            }
            Err(error) => self.on_failed_growth(&chain(&error)),
        }
    }

    fn on_failed_growth(&mut self, error: &str) {
        if self.failed_growth.replace(Instant::now()).is_none() {
            warn!(error, "BPF maps cannot grow, retrying");
        }
    }

    fn write_as_one_change(&mut self, writes: &[MapWrite]) -> Outcome {
        let Self {
            datapath, actual, ..
        } = self;

        // Map writes normally invalidate the BPF programs' cache of known flows. Avoid that if only
        // services change, unless a UDP service loses a backend to which cached flows may still
        // lead.
        let moves_sockets = |write: &MapWrite| {
            matches!(write, MapWrite::SetService(key, _) | MapWrite::RemoveService(key) if key.protocol == UDP)
                && actual.can_make_stale(write)
        };
        if writes
            .iter()
            .all(|write| is_service_write(write) && !moves_sockets(write))
        {
            return write_all(datapath, actual, writes);
        }

        let written = datapath.change(|tables| write_all(tables, actual, writes));
        written.unwrap_or_else(|error| Outcome::of_error(writes.len(), &error))
    }

    /// Returns the usage of the maps that reject new entries when they are full. The nodes in the
    /// maps have `pod_cidr_count` pod CIDRs.
    pub(super) fn usage(&self, pod_cidr_count: usize) -> Vec<MapUsage> {
        // A map can normally grow to its maximum size. After growth has failed, the limit is the
        // current size.
        let sizes = if self.failed_growth.is_some() {
            self.datapath.reserved()
        } else {
            self.datapath.sizes()
        };
        let MapContents {
            ipcache,
            cidrs,
            ip_blocks,
            endpoints,
            policy,
            sources,
            services,
            ..
        } = &self.actual;
        let UsedEntries { backends, tables } = self.datapath.used_by_services();
        let other_cidr_count = cidrs.len().saturating_sub(pod_cidr_count);
        let policy_cidr_count = other_cidr_count.max(ip_blocks.len());

        let usage = [
            ("ipcache", len(ipcache.len()), sizes.ipcache),
            ("cidrs", len(policy_cidr_count), sizes.policy_cidrs()),
            ("nodes", len(pod_cidr_count), sizes.nodes),
            ("endpoints", len(endpoints.len()), sizes.endpoints),
            ("policy", len(policy.len()), sizes.policy),
            ("sources", len(sources.len()), sizes.sources),
            ("services", len(services.len()), sizes.services),
            ("backends", backends, sizes.backends),
            ("tables", tables, sizes.tables),
        ];
        let usage = usage.into_iter();
        usage
            .map(|(name, entries, size)| MapUsage {
                name: name.to_owned(),
                entries,
                size,
                evicts: false,
            })
            .collect()
    }
}

/// Returns the size that the ipcache should have for this many addresses. A large ipcache grows only
/// when it is 7/8 full, because each doubling takes at least 36 MiB.
fn ipcache_size_for(address_count: u32) -> u32 {
    let half_empty = address_count.saturating_mul(2).min(LARGE_MAP_LEN);
    half_empty.max(address_count.saturating_add(address_count / 7))
}

fn len(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

/// Returns whether a network policy would be incomplete if this BPF map write failed. This applies
/// to policy entries and to the CIDRs that policy rules refer to.
const fn is_policy_write(write: &MapWrite) -> bool {
    match write {
        MapWrite::UpsertPolicy(..)
        | MapWrite::UpsertIpBlock(..)
        | MapWrite::UpsertRouter(..)
        | MapWrite::InsertExemption(_) => true,
        MapWrite::UpsertCidr(_, entry) => entry.identity >= identity::FIRST_LOCAL,
        _ => false,
    }
}

const fn is_service_write(write: &MapWrite) -> bool {
    matches!(write, MapWrite::SetService(..) | MapWrite::RemoveService(_))
}

/// Executes BPF map writes in order, and records each successful write in the in-memory copy
/// `actual`. Consecutive writes of the same kind are batched.
///
/// After a policy write fails, the writes that would switch endpoints to the incomplete policy or
/// delete the old policy are skipped and count as failed.
fn write_all(tables: &mut DatapathMaps, actual: &mut MapContents, writes: &[MapWrite]) -> Outcome {
    let mut outcome = Outcome::default();
    let mut is_policy_complete = true;

    for writes in writes.chunk_by(|a, b| discriminant(a) == discriminant(b)) {
        let needs_policy = matches!(
            writes[0],
            MapWrite::UpsertEndpoint(..) | MapWrite::DeletePolicy(_) | MapWrite::DeleteIpBlock(_)
        );
        if needs_policy && !is_policy_complete {
            outcome.failed += writes.len();
            continue;
        }

        // If a batch fails, its remaining writes are tried one by one.
        let batched_count = if writes.len() > 1 {
            write_batch(tables, writes)
        } else {
            0
        };
        writes[..batched_count]
            .iter()
            .for_each(|write| actual.apply(write));

        for write in &writes[batched_count..] {
            match execute(tables, write) {
                Ok(()) => actual.apply(write),
                Err(error) => {
                    outcome
                        .error
                        .get_or_insert_with(|| format!("{write:?}: {}", chain(&error)));
                    outcome.failed += 1;
                    outcome.is_service_without_room |=
                        is_service_write(write) && matches!(error, MapError::Full { .. });
                    is_policy_complete &= !is_policy_write(write);
                }
            }
        }
    }
    outcome
}

/// Executes BPF map writes with batched system calls. `writes` must be non-empty and all of the same
/// variant.
///
/// Returns how many writes at the start of the slice succeeded. The caller must execute the rest.
fn write_batch(tables: &mut DatapathMaps, writes: &[MapWrite]) -> usize {
    use MapWrite::{
        ClearNode, DeleteCidr, DeleteEndpoint, DeleteExemption, DeleteIpBlock, DeleteIpcache,
        DeleteNodeAddress, DeletePolicy, DeleteRouter, DeleteSource, InsertExemption, InsertSource,
        RemoveService, SetNode, SetService, UpsertCidr, UpsertEndpoint, UpsertIpBlock,
        UpsertIpcache, UpsertNodeAddress, UpsertPolicy, UpsertRouter,
    };

    /// Iterates over the keys or key-value pairs of all writes of one kind, so that they can be
    /// sent to the kernel as a batch.
    macro_rules! all {
        ($kind:ident($($field:ident),+)) => {
            writes.iter().filter_map(|write| match write {
                $kind($($field),+) => Some(($(*$field),+)),
                _ => None,
            })
        };
    }

    let outcome = match writes[0] {
        UpsertCidr(..) => tables
            .cidrs()
            .upsert_all(&all!(UpsertCidr(key, entry)).collect::<Vec<_>>()),
        UpsertIpBlock(..) => tables
            .ip_blocks()
            .upsert_all(&all!(UpsertIpBlock(key, entry)).collect::<Vec<_>>()),
        UpsertIpcache(..) => tables
            .ipcache()
            .upsert_all(&all!(UpsertIpcache(key, entry)).collect::<Vec<_>>()),
        UpsertPolicy(..) => tables
            .policy()
            .upsert_all(&all!(UpsertPolicy(key, entry)).collect::<Vec<_>>()),
        UpsertEndpoint(..) => tables
            .endpoints()
            .upsert_all(&all!(UpsertEndpoint(key, entry)).collect::<Vec<_>>()),
        UpsertRouter(..) => tables
            .routers()
            .upsert_all(&all!(UpsertRouter(key, entry)).collect::<Vec<_>>()),
        DeleteRouter(_) => tables
            .routers()
            .remove_all(&all!(DeleteRouter(key)).collect::<Vec<_>>()),
        DeleteCidr(_) => tables
            .cidrs()
            .remove_all(&all!(DeleteCidr(key)).collect::<Vec<_>>()),
        DeleteIpBlock(_) => tables
            .ip_blocks()
            .remove_all(&all!(DeleteIpBlock(key)).collect::<Vec<_>>()),
        DeleteIpcache(_) => tables
            .ipcache()
            .remove_all(&all!(DeleteIpcache(key)).collect::<Vec<_>>()),
        DeletePolicy(_) => tables
            .policy()
            .remove_all(&all!(DeletePolicy(key)).collect::<Vec<_>>()),
        DeleteEndpoint(_) => tables
            .endpoints()
            .remove_all(&all!(DeleteEndpoint(key)).collect::<Vec<_>>()),
        SetService(..) => {
            let services = writes.iter().filter_map(|write| match write {
                SetService(key, spec) => Some((*key, spec.settings, spec.all_backends())),
                _ => None,
            });
            let services: Vec<_> = services.collect();
            let services = services
                .iter()
                .map(|(key, settings, backends)| (*key, (*settings, &**backends)));
            // A failed batch does not say how many services were written, so report zero to make
            // the caller retry them all. Writing a service twice is harmless.
            tables
                .services()
                .load(&services.collect())
                .map_err(|error| (0, error))
        }
        // The remaining kinds of map write are too rare to be worth batching. Report zero completed
        // writes, so that the caller executes them one by one.
        InsertExemption(_)
        | MapWrite::UpsertEncrypted(..)
        | MapWrite::DeleteEncrypted(_)
        | MapWrite::UpsertAlias(..)
        | MapWrite::DeleteAlias(_)
        | MapWrite::UpsertAliasedNode(..)
        | MapWrite::DeleteAliasedNode(_)
        | DeleteExemption(_)
        | UpsertNodeAddress(..)
        | DeleteNodeAddress(_)
        | SetNode(..)
        | ClearNode(_)
        | InsertSource(_)
        | DeleteSource(_)
        | RemoveService(_) => return 0,
    };

    // The batch error is discarded, because the caller retries the failed write on its own and
    // reports that error.
    outcome.map_or_else(|(written, _)| written, |()| writes.len())
}

/// Applies a single write to its BPF map. Maps that represent sets store the dummy value 1.
fn execute(tables: &mut DatapathMaps, write: &MapWrite) -> Result<(), MapError> {
    match write {
        MapWrite::SetNode(number, node) => tables.nodes().set(*number, *node),
        MapWrite::ClearNode(number) => tables.nodes().clear(*number),
        MapWrite::UpsertEncrypted(key, node) => tables.encrypted().upsert(key, node),
        MapWrite::DeleteEncrypted(key) => tables.encrypted().remove(key).map(drop),
        MapWrite::UpsertAlias(key, bits) => tables.aliases().upsert(key, bits),
        MapWrite::DeleteAlias(key) => tables.aliases().remove(key).map(drop),
        MapWrite::UpsertAliasedNode(address, node) => tables.aliased_nodes().upsert(address, node),
        MapWrite::DeleteAliasedNode(node) => tables.aliased_nodes().remove(node).map(drop),
        MapWrite::UpsertCidr(key, entry) => tables.cidrs().upsert(key, entry),
        MapWrite::DeleteCidr(key) => tables.cidrs().remove(key).map(drop),
        MapWrite::UpsertIpBlock(key, entry) => tables.ip_blocks().upsert(key, entry),
        MapWrite::DeleteIpBlock(key) => tables.ip_blocks().remove(key).map(drop),
        MapWrite::UpsertRouter(router, node) => tables.routers().upsert(router, node),
        MapWrite::DeleteRouter(router) => tables.routers().remove(router).map(drop),
        MapWrite::UpsertIpcache(address, entry) => tables.ipcache().upsert(address, entry),
        MapWrite::DeleteIpcache(address) => tables.ipcache().remove(address).map(drop),
        MapWrite::UpsertPolicy(key, entry) => tables.policy().upsert(key, entry),
        MapWrite::DeletePolicy(key) => tables.policy().remove(key).map(drop),
        MapWrite::UpsertEndpoint(address, endpoint) => tables.endpoints().upsert(address, endpoint),
        MapWrite::DeleteEndpoint(address) => tables.endpoints().remove(address).map(drop),
        MapWrite::InsertExemption(key) => tables.exemptions().upsert(key, &1),
        MapWrite::DeleteExemption(key) => tables.exemptions().remove(key).map(drop),
        MapWrite::UpsertNodeAddress(address, node) => tables.node_addresses().upsert(address, node),
        MapWrite::DeleteNodeAddress(address) => tables.node_addresses().remove(address).map(drop),
        MapWrite::InsertSource(key) => tables.sources().upsert(key, &1),
        MapWrite::DeleteSource(key) => tables.sources().remove(key).map(drop),
        MapWrite::SetService(key, spec) => {
            tables
                .services()
                .set(*key, spec.settings, &spec.all_backends())
        }
        MapWrite::RemoveService(key) => tables.services().remove(key).map(drop),
    }
}
