//! Map pressure: warns before a BPF map is full, so that the operator can raise its size.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landbridge_bpf_loader::{InUse, MapError, MapSizes, MapUsage as LruMaps};
use landbridge_bpf_maps::LruMap;
use landbridge_kvstore_schema::MapUsage;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::host::cpu_time::thread_cpu_time;

/// The minimum pause between two scans that count the entries in the LRU maps.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The pause between scans of the BPF maps, as a multiple of the last scan's CPU time. This limits
/// CPU usage when the maps have many entries.
const PAUSE_RATIO: u32 = 200;
/// A map that was nearly full has room again when its usage falls below this percentage.
const RECOVERY_PERCENT: u64 = 70;

/// Tracks how full the BPF maps are, including the LRU maps that the BPF programs write.
pub(crate) struct MapPressure {
    lru_maps: Arc<LruMaps>,
    sizes: MapSizes,
    next_count: Instant,
    /// The usage of each LRU map when its entries were last counted.
    usage: Vec<MapUsage>,
    /// The number of failed insertions per map when the agent started. They are not reported,
    /// because earlier agents may have had smaller maps.
    unwritten_before: Unwritten,
    unwritten: BTreeMap<String, u64>,
    /// The maps for which a "nearly full" warning has been logged.
    nearly_full: BTreeSet<String>,
}

/// Per map, the number of entries that could not be written since the map was created.
type Unwritten = [(LruMap, u64); LruMap::ALL.len()];

impl MapPressure {
    pub(crate) fn new(lru_maps: LruMaps, sizes: MapSizes) -> Result<Self, MapError> {
        Ok(Self {
            unwritten_before: lru_maps.unwritten()?,
            lru_maps: Arc::new(lru_maps),
            sizes,
            next_count: Instant::now(),
            usage: Vec::new(),
            unwritten: BTreeMap::new(),
            nearly_full: BTreeSet::new(),
        })
    }

    /// Adds the usage of the LRU maps to `maps`, and logs a warning for each map that is nearly full.
    ///
    /// Returns the number of entries that could not be written since the agent started, by map.
    pub(crate) async fn update(
        &mut self,
        maps: &mut Vec<MapUsage>,
    ) -> Result<BTreeMap<String, u64>, MapError> {
        if Instant::now() >= self.next_count {
            let lru_maps = Arc::clone(&self.lru_maps);
            let count = move || {
                let begin = thread_cpu_time();
                Ok((
                    lru_maps.in_use()?,
                    lru_maps.unwritten()?,
                    thread_cpu_time().saturating_sub(begin),
                ))
            };
            // Joining the map scan fails if shutdown has cancelled it. In that case, report the
            // usage from the previous scan.
            if let Ok(counted) = spawn_blocking(count).await {
                let (in_use, unwritten, cpu_time) = counted?;
                self.set_usage(&in_use, &unwritten);
                self.next_count = Instant::now() + MIN_PAUSE.max(cpu_time * PAUSE_RATIO);
            }
        }

        maps.extend(self.usage.iter().cloned());
        self.log_changes(maps);
        Ok(self.unwritten.clone())
    }

    fn set_usage(&mut self, in_use: &[InUse], unwritten: &Unwritten) {
        let usage = in_use.iter().map(
            |InUse {
                 map,
                 entries,
                 size,
                 evicts,
             }| MapUsage {
                name: self.sizes.of(*map).0.to_owned(),
                entries: *entries,
                size: *size,
                evicts: *evicts,
            },
        );
        self.usage = usage.collect();

        let unwritten = since(&self.unwritten_before, unwritten, &self.sizes);
        for (map, count) in &unwritten {
            let entries = count - self.unwritten.get(map).copied().unwrap_or_default();
            if entries > 0 {
                warn!(
                    map,
                    entries,
                    "BPF map is full, entries in use were refused or evicted: raise its --map-size"
                );
            }
        }
        self.unwritten = unwritten;
    }

    fn log_changes(&mut self, maps: &[MapUsage]) {
        for map in maps {
            let MapUsage {
                name,
                entries,
                size,
                evicts,
            } = map;
            // Clear a map's "nearly full" warning only when its usage is well below the warning
            // threshold, so that the log does not flap.
            let has_room = u64::from(*entries) * 100 < u64::from(*size) * RECOVERY_PERCENT;
            if map.is_nearly_full() && self.nearly_full.insert(name.clone()) {
                let when_full = if *evicts {
                    "evicts entries in use"
                } else {
                    "rejects new entries"
                };
                warn!(
                    map = name,
                    entries, size, when_full, "BPF map is nearly full: raise its --map-size"
                );
            } else if has_room && self.nearly_full.remove(name) {
                info!(map = name, entries, size, "BPF map has room again");
            }
        }
    }
}

/// Returns the number of failed insertions between two snapshots, by BPF map name. Maps without new
/// failures are omitted.
fn since(before: &Unwritten, now: &Unwritten, sizes: &MapSizes) -> BTreeMap<String, u64> {
    let counts = before
        .iter()
        .zip(now)
        .map(|((map, before), (_, now))| (map, now.saturating_sub(*before)));
    let counts = counts.filter(|(_, count)| *count > 0);
    counts
        .map(|(map, count)| (sizes.of(*map).0.to_owned(), count))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_start_with_the_agent() {
        let counted = |connections, sockets| {
            LruMap::ALL.map(|map| match map {
                LruMap::Connections => (map, connections),
                LruMap::Sockets => (map, sockets),
                _ => (map, 0),
            })
        };
        let since = |now| since(&counted(5, 0), &now, &MapSizes::default());
        assert_eq!(since(counted(5, 0)), [].into());
        assert_eq!(
            since(counted(7, 1)),
            [("connections".to_owned(), 2), ("sockets".to_owned(), 1)].into()
        );
    }
}
