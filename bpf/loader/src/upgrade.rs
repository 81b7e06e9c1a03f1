//! Upgrades and rolls back the datapath without interrupting traffic, when the pinned BPF maps have
//! a different layout or size.
//!
//! ```text
//! open        v1/maps/CONNECTIONS … ─► v2/maps   maps that the programs write, if their layout is the same
//!             v1/{endpoints, …}     ─► v2        links, which keep the old programs and their maps in use
//!             the agent fills the new maps
//! take over   the links get the new programs, v1 is deleted
//! ```
//!
//! If only map sizes change, the maps move from `v2` to `v2-resized`, which then counts as an older version.
//! Its links are already in `v2`.
//!
//! A rollback takes the same steps, with the newer version in the role of the "older" version. In
//! `kept/`, the newer version has recorded the layout in which each map's entries last changed
//! their meaning. Programs that exist only in the newer version are detached.
//!
//! Every step is a rename or can be repeated. After a crash, the next process continues.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use landbridge_bpf_maps::SCHEMA;

use crate::clsact;
use crate::error::DatapathError;
use crate::hooks::{create_directory, directories, remove_directory};
use crate::map_sizes::MapSizes;
use crate::map_specs::{self, KEPT_ON_UPGRADE, MapSpec};

/// The name of the subdirectory in which each version pins its BPF maps.
pub(crate) const MAPS: &str = "maps";
/// The directory that tells other Landbridge versions which BPF maps they can reuse. It has an
/// empty subdirectory per map, such as `CONNECTIONS-9`, where 9 is the layout version in which the
/// entries last changed their meaning. All sibling directories except `maps` hold pinned BPF links.
const KEPT: &str = "kept";
/// The name suffix of the directory that holds the old BPF maps after map sizes have changed.
const RESIZED: &str = "-resized";

/// The directory of BPF maps and links that a previously running Landbridge version has pinned.
pub(crate) struct PinnedVersion {
    /// The version number of the map layout.
    schema: u32,
    pub(crate) directory: PathBuf,
}

/// Returns the directory in which this version pins its BPF maps and links.
pub(crate) fn directory(pins: &Path) -> PathBuf {
    pins.join(format!("v{SCHEMA}"))
}

/// Moves this version's pinned maps to `v<schema>-resized` if the configured size of any map has
/// changed. The moved maps are then replaced in the same way as the maps of an older version.
///
/// # Errors
/// [`DatapathError::Directory`] or [`DatapathError::Map`] if a pin cannot be read or moved.
pub(crate) fn set_aside_resized(pins: &Path, sizes: &MapSizes) -> Result<(), DatapathError> {
    let maps = directory(pins).join(MAPS);
    let resized_maps = pins.join(format!("v{SCHEMA}{RESIZED}")).join(MAPS);

    if !has_resized_map(&maps, sizes)? {
        return Ok(());
    }

    create_directory(&resized_maps)?;
    for (name, _) in map_specs::all(sizes) {
        let pin = maps.join(name);
        let destination = resized_maps.join(name);
        if destination.exists() {
            // An earlier resize was interrupted after it had moved the original BPF map aside and
            // pinned a replacement. The replacement was never filled, so delete it.
            remove(&pin)?;
        } else {
            rename(&pin, &destination)?;
        }
    }
    Ok(())
}

/// Returns whether any map pinned in `maps` differs from its specification in capacity only.
fn has_resized_map(maps: &Path, sizes: &MapSizes) -> Result<bool, DatapathError> {
    let mut is_resized = false;
    for (name, expected_spec) in map_specs::all(sizes) {
        let pin = maps.join(name);
        if pin.exists() {
            let pinned_spec = map_specs::read(name, &pin)?;
            let resized_spec = MapSpec {
                max_entries: expected_spec.max_entries,
                ..pinned_spec
            };
            is_resized |= pinned_spec != expected_spec && resized_spec == expected_spec;
        }
    }
    Ok(is_resized)
}

/// Lists the previously running Landbridge versions that still have pinned maps or links.
///
/// # Errors
/// [`DatapathError::Directory`] if the pins cannot be listed.
pub(crate) fn older(pins: &Path) -> Result<Vec<PinnedVersion>, DatapathError> {
    let mut versions = Vec::new();
    for path in directories(pins)? {
        let name = path.file_name().and_then(|name| name.to_str());
        let Some(name) = name.and_then(|name| name.strip_prefix('v')) else {
            continue;
        };
        let resized = name.strip_suffix(RESIZED);
        let Ok(schema) = resized.unwrap_or(name).parse() else {
            continue;
        };

        if schema != SCHEMA || resized.is_some() {
            versions.push(PinnedVersion {
                schema,
                directory: path,
            });
        }
    }
    Ok(versions)
}

/// Records in `kept/` which maps another version can keep when it takes over from this version.
pub(crate) fn describe(current: &Path) -> Result<(), DatapathError> {
    KEPT_ON_UPGRADE.iter().try_for_each(|(name, since)| {
        create_directory(&current.join(format!("{KEPT}/{name}-{since}")))
    })
}

/// Returns whether a map that another Landbridge version has pinned can be reused, because its
/// entries have the same meaning in both versions.
pub(crate) fn keeps(version: &PinnedVersion, map: &str) -> bool {
    let Some((name, since)) = KEPT_ON_UPGRADE.into_iter().find(|(name, _)| *name == map) else {
        return false;
    };

    let is_rollback = version.schema > SCHEMA;
    if is_rollback {
        version
            .directory
            .join(format!("{KEPT}/{name}-{since}"))
            .exists()
    } else {
        since <= version.schema
    }
}

fn link_groups(version: &Path) -> Result<impl Iterator<Item = PathBuf>, DatapathError> {
    Ok(directories(version)?
        .into_iter()
        .filter(|links| !links.ends_with(MAPS) && !links.ends_with(KEPT)))
}

/// Detaches the programs that this version does not have. Otherwise they would keep running with
/// maps that are no longer updated.
pub(crate) fn detach_unknown(
    current: &Path,
    is_known: impl Fn(&str) -> bool,
) -> Result<(), DatapathError> {
    for links in link_groups(current)? {
        for directory in directories(&links)? {
            for pin in directories(&directory)? {
                let name = pin
                    .file_name()
                    .and_then(|name| name.to_str())
                    .unwrap_or_default();
                let filter = name.strip_suffix(clsact::MARKER);
                if is_known(filter.unwrap_or(name)) {
                    continue;
                }

                if filter.is_some() {
                    clsact::detach_unknown(&directory);
                }
                remove(&pin)?;
            }
        }
    }
    Ok(())
}

/// Moves a previous version's pinned links and reusable maps into this version's directory,
/// `current`. Pins that already exist in `current` are not overwritten.
///
/// # Errors
/// [`DatapathError::Directory`] or [`DatapathError::Map`] if a pin cannot be read or moved.
pub(crate) fn move_pins(
    version: &PinnedVersion,
    current: &Path,
    sizes: &MapSizes,
) -> Result<(), DatapathError> {
    let old_directory = &version.directory;
    let maps = current.join(MAPS);
    create_directory(&maps)?;

    // Reuse a map only if its meaning, type and sizes are all unchanged.
    for (name, expected_spec) in map_specs::all(sizes) {
        let pin = old_directory.join(MAPS).join(name);
        if !keeps(version, name) || !pin.exists() || maps.join(name).exists() {
            continue;
        }
        if map_specs::read(name, &pin)? == expected_spec {
            rename(&pin, &maps.join(name))?;
        }
    }

    // Move the pinned BPF links of each interface or cgroup, such as `uplink/eth0@2`, into this
    // version's directory. The previous version's programs stay attached through them.
    for links in link_groups(old_directory)? {
        for directory in directories(&links)? {
            let destination = current.join(links.strip_prefix(old_directory).unwrap_or(&links));
            create_directory(&destination)?;
            let destination =
                destination.join(directory.strip_prefix(&links).unwrap_or(&directory));
            if !destination.exists() {
                rename(&directory, &destination)?;
            }
        }
    }
    Ok(())
}

/// Deletes the pins of older versions.
///
/// # Errors
/// [`DatapathError::Directory`] if a pin cannot be deleted.
pub(crate) fn delete(versions: &[PinnedVersion]) -> Result<(), DatapathError> {
    versions
        .iter()
        .try_for_each(|version| remove_directory(&version.directory))
}

fn remove(pin: &Path) -> Result<(), DatapathError> {
    match fs::remove_file(pin) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(DatapathError::Directory {
            action: "delete",
            path: pin.to_owned(),
            source,
        }),
        _ => Ok(()),
    }
}

pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), DatapathError> {
    match fs::rename(from, to) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(DatapathError::Directory {
            action: "move",
            path: from.to_owned(),
            source,
        }),
        _ => Ok(()),
    }
}
