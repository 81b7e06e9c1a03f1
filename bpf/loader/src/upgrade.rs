//! Upgrades and rollbacks without interruption: takes over pins with another map layout or other map sizes.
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
//! A rollback takes the same steps, with the newer version as the "older" one. That version has listed in `kept/` since which
//! layout the entries of each map have their meaning. Programs that only it has are detached.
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

/// Directory with the maps of a version.
pub(crate) const MAPS: &str = "maps";
/// Directory with an empty one for each map that upgrades keep, such as `CONNECTIONS-9`. The other directories have links.
const KEPT: &str = "kept";
/// Suffix of the directory with the old maps after a change of sizes.
const RESIZED: &str = "-resized";

/// Directory with the pins of this version.
pub(crate) fn directory(pins: &Path) -> PathBuf {
    pins.join(format!("v{SCHEMA}"))
}

/// Moves the maps of this version to `v<schema>-resized` if one of them does not have the wanted size.
///
/// # Errors
/// [`DatapathError::Directory`] or [`DatapathError::Map`] if a pin cannot be read or moved.
pub(crate) fn set_aside_resized(pins: &Path, sizes: &MapSizes) -> Result<(), DatapathError> {
    let (maps, aside) = (
        directory(pins).join(MAPS),
        pins.join(format!("v{SCHEMA}{RESIZED}")).join(MAPS),
    );
    let mut is_resized = false;
    for (name, wanted) in map_specs::all(sizes) {
        let pin = maps.join(name);
        if pin.exists() {
            let found = map_specs::read(name, &pin)?;
            is_resized |= found != wanted
                && MapSpec {
                    max_entries: wanted.max_entries,
                    ..found
                } == wanted;
        }
    }
    if !is_resized {
        return Ok(());
    }
    create_directory(&aside)?;
    for (name, _) in map_specs::all(sizes) {
        let (pin, place) = (maps.join(name), aside.join(name));
        if place.exists() {
            // An earlier process created this map to replace the old one, but never filled it.
            remove(&pin)?;
        } else {
            rename(&pin, &place)?;
        }
    }
    Ok(())
}

/// Lists the versions that ran before this one: layout of their maps and directory of their pins.
///
/// # Errors
/// [`DatapathError::Directory`] if the pins cannot be listed.
pub(crate) fn older(pins: &Path) -> Result<Vec<(u32, PathBuf)>, DatapathError> {
    let mut older = Vec::new();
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
            older.push((schema, path));
        }
    }
    Ok(older)
}

/// Tells other versions which maps they can keep.
pub(crate) fn describe(current: &Path) -> Result<(), DatapathError> {
    KEPT_ON_UPGRADE.iter().try_for_each(|(name, since)| {
        create_directory(&current.join(format!("{KEPT}/{name}-{since}")))
    })
}

/// Whether the entries of a map mean the same in another version and in this one.
pub(crate) fn keeps((schema, other): &(u32, PathBuf), map: &str) -> bool {
    KEPT_ON_UPGRADE.iter().any(|(name, since)| {
        *name == map
            && if *schema > SCHEMA {
                other.join(format!("{KEPT}/{name}-{since}")).exists()
            } else {
                since <= schema
            }
    })
}

fn link_groups(version: &Path) -> Result<impl Iterator<Item = PathBuf>, DatapathError> {
    Ok(directories(version)?
        .into_iter()
        .filter(|links| !links.ends_with(MAPS) && !links.ends_with(KEPT)))
}

/// Detaches the programs that this version does not have. They would go on with maps that nobody writes.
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

/// Moves links, and maps that can be kept, from an older version to this one.
///
/// # Errors
/// [`DatapathError::Directory`] or [`DatapathError::Map`] if a pin cannot be read or moved.
pub(crate) fn move_pins(
    version @ (_, older): &(u32, PathBuf),
    current: &Path,
    sizes: &MapSizes,
) -> Result<(), DatapathError> {
    let maps = current.join(MAPS);
    create_directory(&maps)?;
    for (name, wanted) in map_specs::all(sizes) {
        let pin = older.join(MAPS).join(name);
        if !keeps(version, name) || !pin.exists() || maps.join(name).exists() {
            continue;
        }
        if map_specs::read(name, &pin)? == wanted {
            rename(&pin, &maps.join(name))?;
        }
    }
    for links in link_groups(older)? {
        for directory in directories(&links)? {
            let place = current.join(links.strip_prefix(older).unwrap_or(&links));
            create_directory(&place)?;
            let place = place.join(directory.strip_prefix(&links).unwrap_or(&directory));
            if !place.exists() {
                rename(&directory, &place)?;
            }
        }
    }
    Ok(())
}

/// Deletes the pins of older versions.
///
/// # Errors
/// [`DatapathError::Directory`] if a pin cannot be deleted.
pub(crate) fn delete(older: &[(u32, PathBuf)]) -> Result<(), DatapathError> {
    older
        .iter()
        .try_for_each(|(_, directory)| remove_directory(directory))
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
