//! Lets benchmarks measure the memory usage of BPF maps that another process has pinned.

use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;
use std::{fs, io};

use aya::maps::MapData;

use crate::upgrade::MAPS;

/// Returns the memory usage in bytes of all maps that any version has pinned below `pins`, as the
/// kernel reports it.
///
/// The open files of the agent do not show all maps: it closes arrays after it has mapped them into its memory.
///
/// # Errors
/// If a map cannot be opened, or the kernel does not report its memory.
pub fn pinned_memory(pins: &Path) -> io::Result<u64> {
    fs::read_dir(pins)?
        .map(|version| memory_of_maps(&version?.path().join(MAPS)))
        .sum()
}

/// Returns the memory usage in bytes of the BPF maps that are pinned in one directory, whichever
/// program has pinned them.
///
/// # Errors
/// If a map cannot be opened, or the kernel does not report its memory.
pub fn memory_of_maps(folder: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for pin in fs::read_dir(folder)? {
        let map = MapData::from_pin(pin?.path()).map_err(io::Error::other)?;
        let info = fs::read_to_string(format!(
            "/proc/self/fdinfo/{}",
            map.fd().as_fd().as_raw_fd()
        ))?;
        let bytes = info
            .lines()
            .find_map(|line| line.strip_prefix("memlock:"))
            .unwrap_or_default();
        sum += bytes.trim().parse::<u64>().map_err(io::Error::other)?;
    }
    Ok(sum)
}
