//! Reads and writes many map entries with one system call.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use aya::Pod;

use crate::syscall::{Attributes, bpf, pair};

const BPF_MAP_LOOKUP_BATCH: libc::c_long = 24;
const BPF_MAP_LOOKUP_AND_DELETE_BATCH: libc::c_long = 25;
const BPF_MAP_UPDATE_BATCH: libc::c_long = 26;
const BPF_MAP_DELETE_BATCH: libc::c_long = 27;

// The offsets, in 64-bit words, of the fields of `union bpf_attr` that the batch commands use.
const IN_BATCH: usize = 0;
const OUT_BATCH: usize = 1;
const KEYS: usize = 2;
const VALUES: usize = 3;
const COUNT_AND_MAP_FD: usize = 4;

/// The number of entries to read per system call. The buffer grows if a hash bucket is larger.
const BATCH_LEN: usize = 1024;

/// The error for a batch of map writes or deletions that the kernel processed only in part.
#[derive(Debug)]
pub(crate) struct PartialBatch {
    /// The number of entries at the start of the batch that were written or deleted.
    pub(crate) written: usize,
    /// The error for the first map entry that the kernel did not process.
    pub(crate) source: io::Error,
}

/// Calls `visit` once for every entry of a hash map, trie or array. Entries that are written
/// concurrently may be missed.
pub(crate) fn read<K: Pod + Default, V: Pod + Default>(
    map: BorrowedFd<'_>,
    mut visit: impl FnMut(K, V),
) -> io::Result<()> {
    read_batches(BPF_MAP_LOOKUP_BATCH, map, 1, |key, values| {
        visit(key, values[0]);
    })
}

/// Calls `visit` once for every entry of a per-CPU array, with the values of all possible CPUs.
pub(crate) fn read_per_cpu<V: Pod + Default>(
    map: BorrowedFd<'_>,
    visit: impl FnMut(u32, &[V]),
) -> io::Result<()> {
    // The kernel pads the value of each CPU to a multiple of 8 bytes.
    const { assert!(size_of::<V>().is_multiple_of(8)) };

    let cpu_count = aya::util::nr_cpus().map_err(|(_, error)| error)?;
    read_batches(BPF_MAP_LOOKUP_BATCH, map, cpu_count.get() as usize, visit)
}

/// Deletes every entry of a hash map and passes the deleted entries to `visit`.
pub(crate) fn drain<K: Pod + Default, V: Pod + Default>(
    map: BorrowedFd<'_>,
    mut visit: impl FnMut(K, V),
) -> io::Result<()> {
    read_batches(BPF_MAP_LOOKUP_AND_DELETE_BATCH, map, 1, |key, values| {
        visit(key, values[0]);
    })
}

/// Repeats the batch lookup `command` until the whole map has been read, and passes each key to
/// `visit` with its values. A per-CPU map has a value for each possible CPU, and other maps have one.
fn read_batches<K: Pod + Default, V: Pod + Default>(
    command: libc::c_long,
    map: BorrowedFd<'_>,
    values_per_key: usize,
    mut visit: impl FnMut(K, &[V]),
) -> io::Result<()> {
    let mut keys = vec![K::default(); BATCH_LEN];
    let mut values = vec![V::default(); BATCH_LEN * values_per_key];

    // The kernel returns a cursor from which the next call continues. Make room for both kinds of
    // cursor: a bucket number for a hash map, and a key for a trie.
    let cursor_len = size_of::<K>().max(size_of::<u64>());
    let mut cursor = vec![0u8; cursor_len];
    let mut next_cursor = vec![0u8; cursor_len];
    let mut has_cursor = false;

    loop {
        let count = i32::try_from(keys.len()).map_err(io::Error::other)?;
        let mut attributes: Attributes = [0; 16];
        attributes[IN_BATCH] = if has_cursor {
            cursor.as_ptr() as u64
        } else {
            0
        };
        attributes[OUT_BATCH] = next_cursor.as_mut_ptr() as u64;
        attributes[KEYS] = keys.as_mut_ptr() as u64;
        attributes[VALUES] = values.as_mut_ptr() as u64;
        attributes[COUNT_AND_MAP_FD] = pair(count, map.as_raw_fd())?;

        let is_last = match bpf(command, &mut attributes) {
            Ok(_) => false,
            // `ENOENT` marks the end of the map, but the call may still have returned entries.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => true,
            // The next hash bucket does not fit into the buffers, so retry with larger buffers.
            Err(error) if error.raw_os_error() == Some(libc::ENOSPC) => {
                keys.resize(keys.len() * 2, K::default());
                values.resize(values.len() * 2, V::default());
                continue;
            }
            Err(error) => return Err(error),
        };

        let entries = keys.iter().zip(values.chunks_exact(values_per_key));
        for (key, values) in entries.take(processed(&attributes)) {
            visit(*key, values);
        }
        if is_last {
            return Ok(());
        }

        std::mem::swap(&mut cursor, &mut next_cursor);
        has_cursor = true;
    }
}

/// Returns the number of map entries that the kernel processed in a batch call.
fn processed(attributes: &Attributes) -> usize {
    let [a, b, c, d, ..] = attributes[COUNT_AND_MAP_FD].to_ne_bytes();
    usize::try_from(u32::from_ne_bytes([a, b, c, d])).unwrap_or_default()
}

/// Writes entries to a BPF map in the given order, replacing existing entries.
pub(crate) fn update<K: Pod, V: Pod>(
    map: BorrowedFd<'_>,
    keys: &[K],
    values: &[V],
) -> Result<(), PartialBatch> {
    write_batch(
        BPF_MAP_UPDATE_BATCH,
        map,
        &keys[..keys.len().min(values.len())],
        values.as_ptr() as u64,
    )
}

/// Deletes map entries in order, and stops with an error at the first key that does not exist.
pub(crate) fn delete<K: Pod>(map: BorrowedFd<'_>, keys: &[K]) -> Result<(), PartialBatch> {
    write_batch(BPF_MAP_DELETE_BATCH, map, keys, 0)
}

/// Runs a batch update or delete `command` on `keys`. `values_address` points to one value per key
/// for an update, and is 0 for a delete.
fn write_batch<K: Pod>(
    command: libc::c_long,
    map: BorrowedFd<'_>,
    keys: &[K],
    values_address: u64,
) -> Result<(), PartialBatch> {
    if keys.is_empty() {
        return Ok(());
    }

    let nothing_written = |source| PartialBatch { written: 0, source };
    let count = i32::try_from(keys.len())
        .map_err(io::Error::other)
        .map_err(nothing_written)?;
    let mut attributes: Attributes = [0; 16];
    attributes[KEYS] = keys.as_ptr() as u64;
    attributes[VALUES] = values_address;
    attributes[COUNT_AND_MAP_FD] = pair(count, map.as_raw_fd()).map_err(nothing_written)?;

    match bpf(command, &mut attributes) {
        Ok(_) => Ok(()),
        // The kernel overwrites `count` with the number of processed entries. If the call fails
        // before the first entry, `count` still holds the length of the whole batch.
        Err(source) => {
            let reported_count = processed(&attributes);
            let written = if reported_count < keys.len() {
                reported_count
            } else {
                0
            };
            Err(PartialBatch { written, source })
        }
    }
}
