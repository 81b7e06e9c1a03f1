//! The fuzz harness for the write-ahead log. See `tests/fuzz/README.md`.
//!
//! ```text
//! damage │ prologue │ frame │ frame │ … ─► log files ─► damaged files ─► recovery ─► store ─► snapshot
//! ```
//!
//! The harness writes the frames through the real log, so that they get valid checksums, which a
//! fuzzer could not guess.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::log::LogContext;
use super::state_machine::State;
use super::storage::{Recovered, recover};
use super::{EngineOptions, snapshot};
use crate::wal::disk::memory::MemoryDisk;
use crate::wal::disk::{Access, Disk};
use crate::wal::{FrameLocation, Preallocation, Wal, WalError, WalOptions};

const SEPARATOR: &[u8] = b"\n---\n";

const DATA_DIR: &str = "/data";
const WAL_DIR: &str = "/data/wal";
const SNAPSHOT_DIR: &str = "/data/snap";
/// The segments are so small that most inputs fill several.
const WAL_OPTIONS: WalOptions = WalOptions {
    segment_bytes: 1 << 10,
    spares: 0,
};

/// Writes a log, damages its files, and starts a store from it. Returns whether the store starts.
///
/// # Panics
/// Panics if recovery returns a frame that was never written, or if the store that results from the
/// log does not survive a snapshot.
pub fn wal(input: &[u8]) -> bool {
    // The checksums have a random salt, and an input has to take the same path each time.
    fastrand::seed(0);

    let parts = split(input);
    let [damage, prologue, frames @ ..] = &parts[..] else {
        return false;
    };

    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::default());
    write_log(&disk, prologue, frames).expect("a disk in memory does not fail");
    damage_files(&*disk, damage);

    let Ok(recovered_frames) = read_log(&disk) else {
        assert!(!damage.is_empty(), "an intact log cannot be opened");
        return false;
    };
    let intact_frames = frames.get(..recovered_frames.len());
    assert_eq!(
        intact_frames.map(<[_]>::concat),
        Some(recovered_frames.concat())
    );
    assert!(recovered_frames.len() == frames.len() || !damage.is_empty());

    let Some(state) = start_store(&disk) else {
        return false;
    };
    check_snapshot(&*disk, &state);
    true
}

fn split(input: &[u8]) -> Vec<&[u8]> {
    let mut parts = Vec::new();
    let mut rest = input;
    while let Some(end) = rest
        .windows(SEPARATOR.len())
        .position(|bytes| bytes == SEPARATOR)
    {
        parts.push(&rest[..end]);
        rest = &rest[end + SEPARATOR.len()..];
    }

    parts.push(rest);
    parts
}

fn open_log(
    disk: &Arc<dyn Disk>,
    prologue: &[u8],
    visit: &mut dyn FnMut(&FrameLocation, &[u8]),
) -> Result<Wal, WalError> {
    let (wal, _summary) = Wal::open_on(
        Arc::clone(disk),
        Path::new(WAL_DIR),
        WAL_OPTIONS,
        Preallocation::OnDemand,
        prologue,
        visit,
    )?;
    Ok(wal)
}

fn write_log(disk: &Arc<dyn Disk>, prologue: &[u8], frames: &[&[u8]]) -> Result<(), WalError> {
    let mut wal = open_log(disk, prologue, &mut |_, _| {})?;
    for frame in frames {
        wal.append(frame, || prologue.to_vec())?;
    }
    Ok(())
}

fn read_log(disk: &Arc<dyn Disk>) -> Result<Vec<Vec<u8>>, WalError> {
    let mut frames = Vec::new();
    open_log(disk, &[], &mut |_, frame| frames.push(frame.to_vec()))?;
    Ok(frames)
}

/// Applies each group of five bytes as a change to a segment: the number of the segment, an offset
/// in two bytes, a length, and the byte to write that many times. A length of 0 truncates the file.
fn damage_files(disk: &dyn Disk, damage: &[u8]) {
    let mut segments: Vec<PathBuf> = disk.list(Path::new(WAL_DIR)).expect("the log exists");
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
    segments.sort();

    let (changes, _incomplete_change) = damage.as_chunks();
    for &[segment, offset_high, offset_low, len, byte] in changes {
        let path = &segments[usize::from(segment) % segments.len()];
        let file = disk.open(path, Access::Change).expect("the file exists");
        let file_len = file.len().expect("the file exists");
        let offset = u64::from(u16::from_be_bytes([offset_high, offset_low])) % (file_len + 1);

        let changed = match len {
            0 => file.set_len(offset),
            _ => file.write_all_at(&vec![byte; len.into()], offset),
        };
        changed.expect("a disk in memory does not fail");
    }
}

/// Recovers a member as a restart does, and applies the entries that were not yet committed.
fn start_store(disk: &Arc<dyn Disk>) -> Option<State> {
    let options = EngineOptions {
        wal: WAL_OPTIONS,
        ..EngineOptions::new(DATA_DIR)
    };
    let context = LogContext::default();
    let Recovered {
        shared_log,
        mut state,
        ..
    } = recover(&options, None, disk, Preallocation::OnDemand, &context).ok()?;

    let first_unapplied = state
        .last_applied
        .map_or(0, |last| last.index.saturating_add(1));
    for entry in shared_log.lock().read(first_unapplied..) {
        let entry = entry.expect("recovery has read this entry");
        state.apply(&entry, |_, _, _| {});
    }
    Some(state)
}

/// A member that cannot read its own snapshot would lose its data at the next restart.
fn check_snapshot(disk: &dyn Disk, state: &State) {
    let encode = |state: &State| {
        let mut bytes = Vec::new();
        snapshot::write_to(&mut bytes, 1, &state.meta(), state).expect("a vector takes any bytes");
        bytes
    };

    let path = snapshot::write(disk, Path::new(SNAPSHOT_DIR), 1, &state.meta(), state)
        .expect("a disk in memory does not fail");
    let file = disk.open(&path, Access::Read).expect("the file exists");
    let loaded = snapshot::read(&path, &*file).expect("a member can read its own snapshot");
    assert_eq!(encode(&loaded.state), encode(state));
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_wal_corpus_has_its_known_results() {
        landbridge_lab::replay_corpus("wal", super::wal);
    }
}
