//! Maps that start small and grow up to their size in [`MapSizes`].
//!
//! The kernel reserves memory by the maximum number of entries, and cannot resize a map. So larger maps replace the old ones:
//!
//! ```text
//! create NAME-next, load programs that use it ─► copy the entries ─► rename it to NAME ─► replace the programs
//! ```
//!
//! Old and new programs see the same entries, and share all other maps. After a crash at any step, the next process finds
//! complete maps under their names.

use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use aya::Pod;
use aya::maps::MapData;
use landbridge_bpf_maps::{
    AffinityEntry, AffinityKey, Backend, PolicyEntry, PolicyKey, ServiceEntry, ServiceKey,
    SlotGroup, SocketTranslation,
};

use crate::error::{DatapathError, MapError};
use crate::ipcache::Ipcache;
use crate::map_sizes::MapSizes;
use crate::map_specs::{
    self, AFFINITY, BACKENDS, IPCACHE, IPCACHE_REST, MAGLEV, POLICY, SERVICES, SOCKET_SERVICE,
};
use crate::typed_map::Entries as _;
use crate::upgrade::{self, MAPS};
use crate::{batch, hooks};

/// Each growth loads all programs again, so the steps are large.
const FACTOR: u32 = 8;

/// The maps that grow: name, size in `sizes`, and first size.
fn growing(sizes: &mut MapSizes) -> [(&'static str, &mut u32, u32); 7] {
    [
        (IPCACHE, &mut sizes.ipcache, 1 << 14),
        (POLICY, &mut sizes.policy, 1 << 15),
        (SERVICES, &mut sizes.services, 1 << 13),
        (BACKENDS, &mut sizes.backends, 1 << 15),
        (MAGLEV, &mut sizes.tables, 1 << 13),
        (AFFINITY, &mut sizes.affinity, 1 << 11),
        (SOCKET_SERVICE, &mut sizes.sockets, 1 << 14),
    ]
}

/// Returns the sizes at the start of a process. Pinned maps keep their size if it is within `limits`.
pub(crate) fn first_sizes(pins: &Path, limits: &MapSizes) -> Result<MapSizes, DatapathError> {
    let (current, older) = (upgrade::directory(pins), upgrade::older(pins)?);
    let mut sizes = *limits;
    for (name, size, first) in growing(&mut sizes) {
        let kept = older.iter().filter(|version| upgrade::keeps(version, name));
        let versions = [&current]
            .into_iter()
            .chain(kept.map(|(_, version)| version));
        let pin = versions
            .map(|version| version.join(MAPS).join(name))
            .find(|pin| pin.exists());
        let pinned = pin.map(|pin| map_specs::read(name, &pin)).transpose()?;
        *size = pinned.map_or(first, |spec| spec.max_entries).min(*size);
    }
    Ok(sizes)
}

/// Returns the sizes that have room for `needed`, as far as `limits` allow. No map shrinks.
pub(crate) fn next_sizes(
    mut sizes: MapSizes,
    mut needed: MapSizes,
    mut limits: MapSizes,
) -> MapSizes {
    let wanted = growing(&mut needed).into_iter().zip(growing(&mut limits));
    for ((_, size, _), ((_, needed, _), (_, limit, _))) in
        growing(&mut sizes).into_iter().zip(wanted)
    {
        while *size < (*needed).min(*limit) {
            *size = size.saturating_mul(FACTOR).min(*limit);
        }
    }
    sizes
}

/// Names of the maps that differ between two sizes.
pub(crate) fn changed(before: &MapSizes, after: &MapSizes) -> Vec<&'static str> {
    let both = map_specs::all(before)
        .into_iter()
        .zip(map_specs::all(after));
    let mut names: Vec<_> = both
        .filter(|(before, after)| before != after)
        .map(|((name, _), _)| name)
        .collect();
    // Entries move between the two maps of the ipcache.
    if names.contains(&IPCACHE) || names.contains(&IPCACHE_REST) {
        names.retain(|name| ![IPCACHE, IPCACHE_REST].contains(name));
        names.extend([IPCACHE, IPCACHE_REST]);
    }
    names
}

/// Pin of a larger map until it is filled.
pub(crate) fn next_pin(maps: &Path, name: &str) -> PathBuf {
    maps.join(format!("{name}-next"))
}

/// Copies the entries of a map to its larger successor.
pub(crate) fn fill(maps: &Path, name: &'static str) -> Result<(), MapError> {
    let (old, new) = (maps.join(name), next_pin(maps, name));
    let open = |pin| MapData::from_pin(pin).map_err(MapError::reading(name));
    let copy = match name {
        IPCACHE => {
            let entries = Ipcache::open(&old, &maps.join(IPCACHE_REST))?.entries()?;
            let mut larger = Ipcache::open(&new, &next_pin(maps, IPCACHE_REST))?;
            return entries
                .iter()
                .try_for_each(|(address, entry)| larger.upsert(address, entry));
        }
        POLICY => copy::<PolicyKey, PolicyEntry>,
        SERVICES => copy::<ServiceKey, ServiceEntry>,
        BACKENDS => copy::<u32, Backend>,
        MAGLEV => copy::<u32, SlotGroup>,
        SOCKET_SERVICE => copy::<u64, SocketTranslation>,
        AFFINITY => copy::<AffinityKey, AffinityEntry>,
        // `IPCACHE_REST` is filled with `IPCACHE`.
        _ => return Ok(()),
    };
    copy(name, &open(&old)?, &open(&new)?)
}

pub(crate) fn copy<K: Pod + Default, V: Pod + Default>(
    name: &'static str,
    from: &MapData,
    to: &MapData,
) -> Result<(), MapError> {
    let (mut keys, mut values) = (Vec::<K>::new(), Vec::<V>::new());
    let read = batch::read(from.fd().as_fd(), |key, value| {
        keys.push(key);
        values.push(value);
    });
    read.and_then(|()| {
        batch::update(to.fd().as_fd(), &keys, &values).map_err(|partial| partial.source)
    })
    .map_err(|source| MapError::reading(name)(source.into()))
}

/// Gives filled maps the names of their predecessors. The call can be repeated.
pub(crate) fn replace_pins(maps: &Path, names: &[&str]) -> Result<(), DatapathError> {
    names
        .iter()
        .try_for_each(|name| upgrade::rename(&next_pin(maps, name), &maps.join(name)))
}

/// Deletes the maps of a growth that was not completed.
pub(crate) fn remove_unfinished(maps: &Path) -> Result<(), DatapathError> {
    let all = map_specs::all(&MapSizes::default());
    all.iter()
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
