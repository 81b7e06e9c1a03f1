//! Reads and writes many map entries with one system call.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use aya::Pod;

use crate::syscall::{Attributes, bpf, pair};

const BPF_MAP_LOOKUP_BATCH: libc::c_long = 24;
const BPF_MAP_LOOKUP_AND_DELETE_BATCH: libc::c_long = 25;
const BPF_MAP_UPDATE_BATCH: libc::c_long = 26;
const BPF_MAP_DELETE_BATCH: libc::c_long = 27;

/// Number of entries to read at once. A bucket of a hash with more entries needs a larger buffer.
const BATCH_LEN: usize = 1024;

/// A batch that the kernel processed only in part.
#[derive(Debug)]
pub(crate) struct PartialBatch {
    /// Number of entries that were written or deleted, from the first one.
    pub(crate) written: usize,
    /// Why the next entry failed.
    pub(crate) source: io::Error,
}

/// Passes every entry of a hash, a trie or an array to `visit` once. It may miss entries that are written at the same
/// time.
pub(crate) fn read<K: Pod + Default, V: Pod + Default>(
    map: BorrowedFd<'_>,
    visit: impl FnMut(K, V),
) -> io::Result<()> {
    each(BPF_MAP_LOOKUP_BATCH, map, visit)
}

/// Like [`read`] for a hash, and deletes the entries.
pub(crate) fn drain<K: Pod + Default, V: Pod + Default>(
    map: BorrowedFd<'_>,
    visit: impl FnMut(K, V),
) -> io::Result<()> {
    each(BPF_MAP_LOOKUP_AND_DELETE_BATCH, map, visit)
}

fn each<K: Pod + Default, V: Pod + Default>(
    command: libc::c_long,
    map: BorrowedFd<'_>,
    mut visit: impl FnMut(K, V),
) -> io::Result<()> {
    let (mut keys, mut values) = (vec![K::default(); BATCH_LEN], vec![V::default(); BATCH_LEN]);
    // Previous and next position of the kernel: a bucket number for a hash, a key for a trie.
    let mut positions = [(); 2].map(|()| vec![0u8; size_of::<K>().max(size_of::<u64>())]);
    let mut has_begun = false;
    loop {
        let [from, next] = &mut positions;
        let count = i32::try_from(keys.len()).map_err(io::Error::other)?;
        let mut attributes: Attributes = [0; 16];
        // in_batch, out_batch, keys, values, then count and map_fd
        attributes[0] = if has_begun { from.as_ptr() as u64 } else { 0 };
        attributes[1] = next.as_mut_ptr() as u64;
        attributes[2] = keys.as_mut_ptr() as u64;
        attributes[3] = values.as_mut_ptr() as u64;
        attributes[4] = pair(count, map.as_raw_fd())?;
        let outcome = bpf(command, &mut attributes);
        let is_last = match outcome.map_err(|error| (error.raw_os_error(), error)) {
            Ok(_) => false,
            Err((Some(libc::ENOENT), _)) => true,
            // The next bucket of the hash does not fit into the buffer.
            Err((Some(libc::ENOSPC), _)) => {
                keys.resize(keys.len() * 2, K::default());
                values.resize(values.len() * 2, V::default());
                continue;
            }
            Err((_, error)) => return Err(error),
        };
        for (key, value) in keys.iter().zip(&values).take(processed(&attributes)) {
            visit(*key, *value);
        }
        if is_last {
            return Ok(());
        }
        positions.swap(0, 1);
        has_begun = true;
    }
}

/// Number of entries that the kernel has read or written.
fn processed(attributes: &Attributes) -> usize {
    let [a, b, c, d, ..] = attributes[4].to_ne_bytes();
    usize::try_from(u32::from_ne_bytes([a, b, c, d])).unwrap_or_default()
}

/// Writes entries in their order. Existing entries are replaced.
pub(crate) fn update<K: Pod, V: Pod>(
    map: BorrowedFd<'_>,
    keys: &[K],
    values: &[V],
) -> Result<(), PartialBatch> {
    change(
        BPF_MAP_UPDATE_BATCH,
        map,
        &keys[..keys.len().min(values.len())],
        values.as_ptr() as u64,
    )
}

/// Deletes entries in their order, up to the first one that does not exist.
pub(crate) fn delete<K: Pod>(map: BorrowedFd<'_>, keys: &[K]) -> Result<(), PartialBatch> {
    change(BPF_MAP_DELETE_BATCH, map, keys, 0)
}

fn change<K: Pod>(
    command: libc::c_long,
    map: BorrowedFd<'_>,
    keys: &[K],
    values: u64,
) -> Result<(), PartialBatch> {
    if keys.is_empty() {
        return Ok(());
    }
    let refused = |source| PartialBatch { written: 0, source };
    let count = i32::try_from(keys.len())
        .map_err(io::Error::other)
        .map_err(refused)?;
    let mut attributes: Attributes = [0; 16];
    // keys, values, then count and map_fd
    attributes[2] = keys.as_ptr() as u64;
    attributes[3] = values;
    attributes[4] = pair(count, map.as_raw_fd()).map_err(refused)?;
    match bpf(command, &mut attributes) {
        Ok(_) => Ok(()),
        // The kernel returns the number of processed entries. If it fails before the first one, the number is
        // unchanged.
        Err(source) => {
            let written = Some(processed(&attributes))
                .filter(|count| *count < keys.len())
                .unwrap_or(0);
            Err(PartialBatch { written, source })
        }
    }
}
