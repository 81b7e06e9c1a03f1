//! Finds the last entry in the log of an etcd member.
//!
//! ```text
//! <first entry>.wal:  length │ walpb.Record, padded to 8 bytes │ length │ … │ zeros
//! ```
//!
//! The highest byte of the length has the number of padding bytes (etcd, `server/storage/wal/encoder.go`).

use std::io;
use std::path::Path;

use prost::Message;

use crate::wal::disk::{Access, Disk, read_all};

/// The type code of an etcd write-ahead log record that contains a Raft log entry.
const ENTRY: i64 = 2;

/// A record in etcd's write-ahead log (the protobuf message `walpb.Record`).
#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// The index field of an etcd Raft log entry (the protobuf message `raftpb.Entry`).
#[derive(Clone, Copy, PartialEq, Message)]
struct Entry {
    #[prost(uint64, tag = "3")]
    index: u64,
}

/// The log index that is reported if the last entry cannot be determined, because the end of etcd's
/// write-ahead log is damaged or was only partly written.
const UNKNOWN: u64 = u64::MAX;

/// Returns the index of the last entry of the etcd log in `dir`, or `None` if there is no log.
///
/// The index is 0 if the log has no entries, and [`UNKNOWN`] if the log may contain entries beyond
/// the readable part.
///
/// # Errors
/// Fails if the directory or a log file cannot be read.
pub(super) fn last_index(disk: &dyn Disk, dir: &Path) -> io::Result<Option<u64>> {
    if !disk.is_dir(dir) {
        return Ok(None);
    }

    // etcd names its log segment files `<sequence number>-<first index>.wal`, in hexadecimal.
    let is_segment = |path: &&std::path::PathBuf| {
        path.extension().is_some_and(|kind| kind == "wal")
            && path
                .file_stem()
                .is_some_and(|name| name.to_string_lossy().contains('-'))
    };

    let files = disk.list(dir)?;
    let mut newest_index = None;
    for path in files.iter().filter(is_segment).rev() {
        let bytes = read_all(&*disk.open(path, Access::Read)?)?;
        newest_index = Some(last_entry(&bytes).unwrap_or(0));
        if newest_index > Some(0) {
            break;
        }
    }
    Ok(newest_index)
}

/// Returns the index of the last Raft entry in a segment file of etcd's write-ahead log, or `None`
/// if there is no entry. Returns [`UNKNOWN`] if anything but zeros follows the readable records.
fn last_entry(mut bytes: &[u8]) -> Option<u64> {
    // Each record starts with a 64-bit field whose low bits are the record's length. If the top
    // bit is set, the three bits above the length are the number of padding bytes.
    const LENGTH_BITS: u32 = 56;
    const LENGTH_MASK: u64 = (1 << LENGTH_BITS) - 1;
    const HAS_PADDING: u64 = 1 << 63;
    const PADDING_MASK: u64 = 0b111;

    let mut newest_index = None;
    while let Some((length_field, rest)) = bytes.split_first_chunk() {
        let length_field = u64::from_le_bytes(*length_field);
        let padding = if length_field & HAS_PADDING == 0 {
            0
        } else {
            (length_field >> LENGTH_BITS) & PADDING_MASK
        };
        let len = usize::try_from(length_field & LENGTH_MASK)
            .ok()
            .filter(|len| *len > 0);
        let Some((record, rest)) = len.and_then(|len| rest.split_at_checked(len)) else {
            break;
        };

        let Ok(record) = Record::decode(record) else {
            return Some(UNKNOWN);
        };
        if record.kind == ENTRY {
            newest_index = Some(Entry::decode(&*record.data).map_or(UNKNOWN, |entry| entry.index));
        }

        let Some(rest) = usize::try_from(padding)
            .ok()
            .and_then(|padding| rest.get(padding..))
        else {
            break;
        };
        bytes = rest;
    }

    // The unused end of a segment is zero-filled, so any other byte may belong to a damaged entry.
    if bytes.iter().any(|byte| *byte != 0) {
        Some(UNKNOWN)
    } else {
        newest_index
    }
}
