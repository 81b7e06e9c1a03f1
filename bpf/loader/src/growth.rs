//! Maps that start small and grow up to their size in [`MapSizes`].
//!
//! The kernel reserves memory for a map's full capacity and cannot resize a map. A map therefore
//! grows by being replaced with a larger copy:
//!
//! ```text
//! create NAME-next, load programs that use it ─► copy the entries ─► rename it to NAME ─► replace the programs
//! ```
//!
//! The old and new programs see the same entries, and share all maps that do not grow. After a
//! crash at any step, the next agent process finds complete maps under their regular names.

use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use aya::Pod;
use aya::maps::MapData;
use landbridge_bpf_maps::{
    Address, AffinityEntry, AffinityKey, AliasedNode, Backend, CidrKey, IpcacheEntry, NODES_LEN,
    NodeEntry, PolicyEntry, PolicyKey, ServiceEntry, ServiceKey, SlotGroup, SocketTranslation,
};

use crate::error::{DatapathError, MapError};
use crate::ipcache::Ipcache;
use crate::map_sizes::MapSizes;
use crate::map_specs::{
    self, AFFINITY, ALIASED_NODES, BACKENDS, CIDRS, ENCRYPTED, IPCACHE, IPCACHE_REST, MAGLEV,
    NODES, POLICY, ROUTERS, SERVICES, SOCKET_SERVICE, STALE_NODES,
};
use crate::typed_map::Entries as _;
use crate::upgrade::{self, MAPS};
use crate::{batch, hooks};

/// The factor by which a map grows. It is large because each growth reloads all programs.
const FACTOR: u32 = 8;
/// The size from which a map only doubles, because its memory then matters more than a reload.
pub const LARGE_MAP_LEN: u32 = 1 << 19;

/// A map that starts small and can grow.
struct GrowingMap<'a> {
    name: &'static str,
    /// The capacity of the BPF map in entries, borrowed from a [`MapSizes`].
    size: &'a mut u32,
    initial_size: u32,
}

impl<'a> GrowingMap<'a> {
    fn new(name: &'static str, size: &'a mut u32, initial_size: u32) -> Self {
        Self {
            name,
            size,
            initial_size,
        }
    }
}

/// Lists the maps that can grow.
fn growing(sizes: &mut MapSizes) -> [GrowingMap<'_>; 8] {
    [
        GrowingMap::new(IPCACHE, &mut sizes.ipcache, 1 << 14),
        // The other maps with entries for nodes grow together with this one.
        GrowingMap::new(NODES, &mut sizes.nodes, NODES_LEN),
        GrowingMap::new(POLICY, &mut sizes.policy, 1 << 15),
        GrowingMap::new(SERVICES, &mut sizes.services, 1 << 13),
        GrowingMap::new(BACKENDS, &mut sizes.backends, 1 << 15),
        GrowingMap::new(MAGLEV, &mut sizes.tables, 1 << 13),
        GrowingMap::new(AFFINITY, &mut sizes.affinity, 1 << 11),
        GrowingMap::new(SOCKET_SERVICE, &mut sizes.sockets, 1 << 14),
    ]
}

/// Returns the BPF map capacities to use at startup. A map that an earlier process has pinned keeps
/// its capacity if that is within `limits`.
pub(crate) fn first_sizes(pins: &Path, limits: &MapSizes) -> Result<MapSizes, DatapathError> {
    let current_directory = upgrade::directory(pins);
    let older_versions = upgrade::older(pins)?;

    let mut sizes = *limits;
    for map in growing(&mut sizes) {
        let compatible_directories = older_versions
            .iter()
            .filter(|version| upgrade::keeps(version, map.name))
            .map(|version| &version.directory);
        let pin = std::iter::once(&current_directory)
            .chain(compatible_directories)
            .map(|directory| directory.join(MAPS).join(map.name))
            .find(|pin| pin.exists());

        let size = match pin {
            Some(pin) => map_specs::read(map.name, &pin)?.max_entries,
            None => map.initial_size,
        };
        *map.size = size.min(*map.size);
    }
    Ok(sizes)
}

/// Increases each map size in `sizes` until it reaches the `needed` size or its limit. No map
/// shrinks.
pub(crate) fn next_sizes(
    mut sizes: MapSizes,
    mut needed: MapSizes,
    mut limits: MapSizes,
) -> MapSizes {
    let needed_sizes = growing(&mut needed).map(|map| *map.size);
    let size_limits = growing(&mut limits).map(|map| *map.size);

    for (index, map) in growing(&mut sizes).into_iter().enumerate() {
        let limit = size_limits[index];
        while *map.size < needed_sizes[index].min(limit) {
            let larger_size = if *map.size < LARGE_MAP_LEN {
                LARGE_MAP_LEN.min(*map.size * FACTOR)
            } else {
                map.size.saturating_mul(2)
            };
            *map.size = larger_size.min(limit);
        }
    }
    sizes
}

/// Returns the names of the maps that must be replaced to get from `old_sizes` to `new_sizes`.
pub(crate) fn changed(old_sizes: &MapSizes, new_sizes: &MapSizes) -> Vec<&'static str> {
    let mut names: Vec<_> = map_specs::all(old_sizes)
        .into_iter()
        .zip(map_specs::all(new_sizes))
        .filter(|(old_map, new_map)| old_map != new_map)
        .map(|((name, _), _)| name)
        .collect();

    // The ipcache is split over two maps. Resizing moves entries between them, so both are replaced
    // together.
    if names.contains(&IPCACHE) || names.contains(&IPCACHE_REST) {
        names.retain(|name| ![IPCACHE, IPCACHE_REST].contains(name));
        names.extend([IPCACHE, IPCACHE_REST]);
    }
    names
}

/// Returns the temporary path at which a larger map is pinned until it has been filled.
pub(crate) fn next_pin(maps: &Path, name: &str) -> PathBuf {
    maps.join(format!("{name}-next"))
}

/// Copies the entries of a map to its larger successor.
pub(crate) fn fill(maps: &Path, name: &'static str) -> Result<(), MapError> {
    let old_pin = maps.join(name);
    let new_pin = next_pin(maps, name);
    let open = |pin| MapData::from_pin(pin).map_err(MapError::reading(name));

    let copy = match name {
        IPCACHE => {
            let entries = Ipcache::open(&old_pin, &maps.join(IPCACHE_REST))?.entries()?;
            let mut larger = Ipcache::open(&new_pin, &next_pin(maps, IPCACHE_REST))?;
            return entries
                .iter()
                .try_for_each(|(address, entry)| larger.upsert(address, entry));
        }
        NODES => copy::<u32, NodeEntry>,
        CIDRS => copy::<CidrKey, IpcacheEntry>,
        ROUTERS => copy::<Address, Address>,
        ENCRYPTED => copy::<CidrKey, u32>,
        ALIASED_NODES => copy::<Address, AliasedNode>,
        STALE_NODES => copy::<Address, u64>,
        POLICY => copy::<PolicyKey, PolicyEntry>,
        SERVICES => copy::<ServiceKey, ServiceEntry>,
        BACKENDS => copy::<u32, Backend>,
        MAGLEV => copy::<u32, SlotGroup>,
        SOCKET_SERVICE => copy::<u64, SocketTranslation>,
        AFFINITY => copy::<AffinityKey, AffinityEntry>,
        // The ipcache's second map, `IPCACHE_REST`, needs no copy of its own: copying `IPCACHE`
        // fills both.
        IPCACHE_REST => return Ok(()),
        _ => unreachable!("bug: map {name} does not grow"),
    };
    copy(name, &open(&old_pin)?, &open(&new_pin)?)
}

pub(crate) fn copy<K: Pod + Default, V: Pod + Default>(
    name: &'static str,
    from: &MapData,
    to: &MapData,
) -> Result<(), MapError> {
    let mut keys = Vec::<K>::new();
    let mut values = Vec::<V>::new();
    let read = batch::read(from.fd().as_fd(), |key, value| {
        keys.push(key);
        values.push(value);
    });

    read.and_then(|()| {
        batch::update(to.fd().as_fd(), &keys, &values).map_err(|partial| partial.source)
    })
    .map_err(|source| MapError::reading(name)(source.into()))
}

/// Replaces the pinned maps with their larger copies by renaming the pins. The call is idempotent.
///
/// The ipcache consists of two maps, and a crash between their renames leaves mismatched sizes. The
/// next process detects that in [`upgrade::set_aside_resized`] and fills new maps, while the
/// attached programs keep using the old maps.
pub(crate) fn replace_pins(maps: &Path, names: &[&str]) -> Result<(), DatapathError> {
    names
        .iter()
        .try_for_each(|name| upgrade::rename(&next_pin(maps, name), &maps.join(name)))
}

/// Deletes the larger maps that an interrupted resize has left behind.
pub(crate) fn remove_unfinished(maps: &Path) -> Result<(), DatapathError> {
    let specs = map_specs::all(&MapSizes::default());
    specs
        .iter()
        .try_for_each(|(name, _)| hooks::remove_pin(&next_pin(maps, name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first() -> MapSizes {
        first_sizes(Path::new("/nonexistent"), &MapSizes::default()).unwrap()
    }

    #[test]
    fn first_sizes_save_70_mib() {
        let saved = MapSizes::default().memory().empty - first().memory().empty;
        assert!(saved > 70 << 20, "{saved}");
    }

    #[test]
    fn the_ipcache_for_50_000_pods_takes_10_mib() {
        let larger = next_sizes(
            first(),
            MapSizes {
                ipcache: 2 * 50_000,
                ..first()
            },
            MapSizes::default(),
        );
        let added = larger.memory().empty - first().memory().empty;
        assert!(added < 10 << 20, "{added}");
    }

    #[test]
    fn maps_grow_in_steps_up_to_their_limit_and_never_shrink() {
        let limits = MapSizes::default();
        let next = |needed| next_sizes(first(), needed, limits);
        assert_eq!(
            next(MapSizes {
                ipcache: 1,
                connections: u32::MAX,
                ..first()
            }),
            first()
        );
        let larger = next(MapSizes {
            ipcache: first().ipcache + 1,
            ..first()
        });
        assert_eq!(
            larger,
            MapSizes {
                ipcache: FACTOR * first().ipcache,
                ..first()
            }
        );
        assert_eq!(changed(&first(), &larger), [IPCACHE, IPCACHE_REST]);
        assert_eq!(
            next(MapSizes {
                policy: u32::MAX,
                ..limits
            }),
            limits
        );
    }
}
