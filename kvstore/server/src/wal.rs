//! The write-ahead log is a sequence of files, called segments. Each append writes one checksummed
//! record, called a frame, which is durable once [`Wal::append`] has returned.
//!
//! ```text
//! <dir>/0000000000000007.wal   header │ prologue │ frame │ frame │ … │ frame │ zeros
//!       0000000000000008.wal   header │ prologue │ frame │ … zeros
//!       ready-….wal            zeros: becomes the next segment
//!       spare-….wal            a released segment: to be overwritten with zeros
//!       lock                   held by the process that has the log open
//! ```
//!
//! Invariants:
//! - An append writes one frame and syncs it before the next frame is written. So only the last
//!   frame can be incomplete after a crash. That frame was never acknowledged, and recovery cuts it
//!   off. A broken frame that precedes a complete frame, or that no crash can explain, means
//!   corruption, and the log refuses to open.
//! - A segment begins with a prologue from the caller, which repeats the state that older segments held.
//! - A segment has its full length and is filled with zeros before it is used, so that a sync writes data but
//!   no file metadata. That halves the latency of a single append.
//! - After a failed write or sync the state of the disk is unknown, so the log accepts no more writes
//!   ("fsyncgate").

pub mod disk;
mod error;
mod frame;
mod location;
mod segment;
mod spares;

pub use error::WalError;
pub use location::FrameLocation;
pub use spares::DiskSpace;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::planted::{PlantedBug, planted};
use disk::{Access, Disk, Lock, RealDisk, create_dirs};
use segment::{LogFiles, Segment};
use spares::{Ready, SpareFiles, Spares};

/// The maximum size in bytes of the first write-ahead log segment. It is small so that a new log
/// opens quickly. The next segment is prepared in the background.
const FIRST_BYTES: u64 = 1 << 20;
/// The factor by which each log segment file is larger than the previous one, until segments reach
/// their full length.
const GROWTH: u64 = 4;
/// The log space in bytes that is kept in reserve, so that writes that were already accepted can
/// complete when the disk fills up. The reserve is capped at a quarter of the segment size.
const RESERVE_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// The length of a log segment file in bytes. A write that is larger than this gets a segment
    /// of its own.
    pub segment_bytes: u64,
    /// The number of unused log segment files to keep for reuse.
    pub spares: usize,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            spares: 2,
        }
    }
}

/// A frame (the data of one append) that was read when the write-ahead log was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The sequence number of the frame in the write-ahead log. Frames are numbered consecutively.
    pub number: u64,
    pub payload: Vec<u8>,
}

/// The data that was recovered from the write-ahead log when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// The caller's state that is stored at the start of the oldest segment file, or `None` if the
    /// log is new.
    pub prologue: Option<Vec<u8>>,
    pub frames: Vec<Recovered>,
    /// The length in bytes of an incomplete write that was cut off the end of the log. It is 0
    /// after a clean shutdown.
    pub torn_bytes: u64,
}

/// A summary of write-ahead log recovery. The recovered records are not included, because they are
/// passed to the callback of [`Wal::open_on`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Opened {
    /// The caller's state that is stored at the start of the oldest segment file, or `None` if the
    /// log is new.
    pub prologue: Option<Vec<u8>>,
    /// The number of frames that were recovered from the write-ahead log.
    pub frames: u64,
    /// The length in bytes of an incomplete write that was cut off the end of the log. It is 0
    /// after a clean shutdown.
    pub torn_bytes: u64,
}

/// Whether log segment files are created in advance or on demand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preallocation {
    /// A background thread creates write-ahead log segments before they are needed.
    Background,
    /// A write-ahead log segment is created only when an append does not fit in the current
    /// segment.
    OnDemand,
}

/// A write-ahead log that is open for appending.
#[derive(Debug)]
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: WalOptions,
    /// The log segments that are no longer appended to, oldest first.
    sealed: VecDeque<Segment>,
    active: Segment,
    next_number: u64,
    spares: Spares,
    disk_space: DiskSpace,
    failed: bool,
    _lock: Box<dyn Lock>,
}

impl Wal {
    /// Opens the write-ahead log in `dir` and returns all its frames. If no log exists, creates a
    /// log that begins with `prologue`, the caller's initial state.
    ///
    /// Use [`Self::open_on`] to avoid keeping all frames in memory.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::open_on`].
    pub fn open(
        dir: &Path,
        options: WalOptions,
        prologue: &[u8],
    ) -> Result<(Self, Recovery), WalError> {
        let mut frames = Vec::new();
        let mut visit = |location: &FrameLocation, payload: &[u8]| {
            frames.push(Recovered {
                number: location.number(),
                payload: payload.to_vec(),
            });
        };
        let (wal, opened) = Self::open_on(
            Arc::new(RealDisk),
            dir,
            options,
            Preallocation::Background,
            prologue,
            &mut visit,
        )?;

        let Opened {
            prologue,
            torn_bytes,
            ..
        } = opened;
        Ok((
            wal,
            Recovery {
                prologue,
                frames,
                torn_bytes,
            },
        ))
    }

    /// Opens and recovers the write-ahead log in `dir` on `disk`. If no log exists, creates a log
    /// that begins with `prologue`, the caller's initial state.
    ///
    /// Calls `visit` with every recovered frame in order, even if recovery fails later.
    ///
    /// # Errors
    /// - [`WalError::Damaged`] if an acknowledged frame cannot be read.
    /// - [`WalError::Missing`] if there is a gap between segments. A missing newest segment cannot
    ///   be detected here.
    /// - [`WalError::InUse`] if another process has the log open.
    /// - [`WalError::Io`] if a file operation fails.
    pub fn open_on(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: WalOptions,
        preallocation: Preallocation,
        prologue: &[u8],
        visit: &mut dyn FnMut(&FrameLocation, &[u8]),
    ) -> Result<(Self, Opened), WalError> {
        create_dirs(&*disk, dir).map_err(WalError::io("create", dir))?;
        let lock = lock(&*disk, dir)?;

        // A crash may have happened between a rename and the sync of its directory. Sync the log
        // directory so that its current file names are durable.
        sync_dir(&*disk, dir)?;

        let files = segment::list(&*disk, dir)?;
        let spare_files = collect_spare_files(&*disk, options, &files)?;
        let RecoveredSegments {
            mut segments,
            next_number,
            summary,
        } = recover_segments(&*disk, dir, &files.sequences, visit)?;

        let disk_space = DiskSpace::default();
        disk_space.set_reserve(RESERVE_BYTES.min(options.segment_bytes / 4));
        let spares = Spares::new(
            Arc::clone(&disk),
            dir,
            options.segment_bytes,
            disk_space.clone(),
            preallocation,
            spare_files,
        )?;

        // Continue appending to the newest segment, or create the first segment of a new log.
        let active = if let Some(newest_segment) = segments.pop_back() {
            newest_segment
        } else {
            let min_len = segment::len_for(prologue.len(), 0);
            let ready = spares.make_new(options.segment_bytes.min(FIRST_BYTES).max(min_len))?;
            Segment::create(&*disk, dir, 1, next_number, prologue, ready)?
        };
        disk_space.set_left(active.left());
        request_next_segment(&spares, &active, options);

        let wal = Self {
            disk,
            dir: dir.to_owned(),
            options,
            sealed: segments,
            active,
            next_number,
            spares,
            disk_space,
            failed: false,
            _lock: lock,
        };
        Ok((wal, summary))
    }

    /// Whether `dir` contains a log with at least one segment. Files left behind by an interrupted
    /// creation do not count.
    pub fn exists(disk: &dyn Disk, dir: &Path) -> bool {
        segment::list(disk, dir).is_ok_and(|files| !files.sequences.is_empty())
    }

    /// Appends `payload` to the write-ahead log as one frame, syncs it to disk, and returns its
    /// location.
    ///
    /// If the frame needs a new segment file, `prologue` provides the state to write at its start.
    ///
    /// # Errors
    /// [`WalError::Failed`] after an earlier write or sync failed. [`WalError::NoRoom`] if no
    /// segment can be created, for example because the disk is full: nothing is lost, and the
    /// caller may try again. [`WalError::Io`] if a file operation fails.
    pub fn append(
        &mut self,
        payload: &[u8],
        prologue: impl FnOnce() -> Vec<u8>,
    ) -> Result<FrameLocation, WalError> {
        if self.failed {
            return Err(WalError::Failed);
        }

        let frame_len = frame::encoded_len(payload.len());
        if !self.active.has_room_for(frame_len) {
            self.start_segment(&prologue(), frame_len)?;
        }

        // After a failed write or sync the state of the disk is unknown, so refuse all later
        // appends.
        let number = self.next_number;
        let location = self
            .active
            .append(number, payload)
            .inspect_err(|_| self.failed = true)?;

        self.next_number += 1;
        self.disk_space.set_left(self.active.left());
        request_next_segment(&self.spares, &self.active, self.options);
        Ok(location)
    }

    /// Seals the active log segment, and starts a new segment that begins with `prologue` and has
    /// room for a record of `frame_len` bytes.
    fn start_segment(&mut self, prologue: &[u8], frame_len: u64) -> Result<(), WalError> {
        let segment_len =
            next_len(&self.active, self.options).max(segment::len_for(prologue.len(), frame_len));
        let zeroed_file = self.spares.take(segment_len)?;

        // From here on, a file with the new segment's name may exist. A failed append therefore
        // cannot be retried, and an error marks the whole log as failed.
        let sequence = self.active.sequence() + 1;
        let next_segment = Segment::create(
            &*self.disk,
            &self.dir,
            sequence,
            self.next_number,
            prologue,
            zeroed_file,
        );
        let next_segment = next_segment.inspect_err(|_| self.failed = true)?;

        self.sealed
            .push_back(std::mem::replace(&mut self.active, next_segment));
        Ok(())
    }

    /// Returns how long the disk sync of the last append took.
    pub fn sync_duration(&self) -> Duration {
        self.active.sync_duration
    }

    /// Returns a handle that reports whether the disk has space for more writes.
    pub fn disk_space(&self) -> DiskSpace {
        self.disk_space.clone()
    }

    /// Removes the old write-ahead log segments in which all frames have a sequence number below
    /// `number`. Some of their files are kept for reuse.
    ///
    /// # Errors
    /// [`WalError::Io`] if a file operation fails. The next call releases the remaining segments.
    pub fn release_before(&mut self, number: u64) -> Result<(), WalError> {
        while let Some(oldest) = self.sealed.front() {
            // Stop at the first log segment that still holds a needed record. A segment's records
            // end just before the first record of the next segment.
            let next_segment = self.sealed.get(1).unwrap_or(&self.active);
            if next_segment.first_number() > number {
                break;
            }

            // Release the oldest segment first and sync after each segment, so that a crash leaves
            // no gap. A file is reused only after the removal of its old name is durable.
            let keep_for_reuse = self.spares.len() < self.options.spares
                && oldest.len() == self.options.segment_bytes;
            if keep_for_reuse {
                let spare = segment::discard(&*self.disk, &self.dir, oldest.sequence())?;
                self.sealed.pop_front();
                sync_dir(&*self.disk, &self.dir)?;
                self.spares.recycle(spare);
            } else {
                self.disk
                    .remove(oldest.path())
                    .map_err(WalError::io("remove", oldest.path()))?;
                self.sealed.pop_front();
                sync_dir(&*self.disk, &self.dir)?;
            }
        }
        Ok(())
    }

    /// Returns the sequence number that the next appended frame will get.
    pub fn next_number(&self) -> u64 {
        self.next_number
    }
}

/// The segments that were found when a log was opened.
struct RecoveredSegments {
    /// The recovered log segments, oldest first. The list is empty if the log is new.
    segments: VecDeque<Segment>,
    /// The sequence number for the next record that is appended to the write-ahead log.
    next_number: u64,
    summary: Opened,
}

/// Opens the write-ahead log segments in order, and calls `visit` with each frame. Fails if the
/// segment sequence numbers or the frame numbers have a gap.
fn recover_segments(
    disk: &dyn Disk,
    dir: &Path,
    sequences: &[u64],
    visit: &mut dyn FnMut(&FrameLocation, &[u8]),
) -> Result<RecoveredSegments, WalError> {
    let mut summary = Opened::default();
    let mut segments = VecDeque::new();
    let mut next_number = 1;

    for (position, &sequence) in sequences.iter().enumerate() {
        let expected_sequence = sequences[0] + position as u64;
        if sequence != expected_sequence {
            return Err(WalError::Missing {
                path: segment::path(dir, expected_sequence),
            });
        }

        let is_last = position + 1 == sequences.len();
        let (segment, contents) = Segment::recover(disk, dir, sequence, is_last, visit)?;

        // The oldest segment provides the initial state and the first frame number. Every later
        // segment must continue the frame numbering without a gap.
        if position == 0 {
            summary.prologue = Some(contents.prologue);
            next_number = segment.first_number();
        } else if segment.first_number() != next_number {
            return Err(WalError::Damaged {
                path: segment.path().to_owned(),
                offset: 0,
            });
        }

        summary.torn_bytes += contents.torn_bytes;
        summary.frames += contents.frames;
        next_number += contents.frames;
        segments.push_back(segment);
    }

    Ok(RecoveredSegments {
        segments,
        next_number,
        summary,
    })
}

/// Returns the size in bytes for the log segment after `active`. Segments start small and grow, so
/// that a small store has a small log and opens quickly.
fn next_len(active: &Segment, options: WalOptions) -> u64 {
    active
        .len()
        .saturating_mul(GROWTH)
        .min(options.segment_bytes)
}

/// Requests preallocation of the next log segment once half of the active segment is used.
fn request_next_segment(spares: &Spares, active: &Segment, options: WalOptions) {
    if active.left() < active.len() / 2 {
        spares.want(next_len(active, options));
    }
}

/// Returns the unused segment files that an earlier run left for reuse. Removes files of the wrong
/// length, and files beyond the configured number of spares.
///
/// At most one zero-filled file is returned as ready for use. All other files are zeroed again.
fn collect_spare_files(
    disk: &dyn Disk,
    options: WalOptions,
    files: &LogFiles,
) -> Result<SpareFiles, WalError> {
    let mut ready: Option<Ready> = None;
    let mut raw = Vec::new();

    for path in files.ready.iter().chain(&files.raw) {
        let file = disk
            .open(path, Access::Change)
            .map_err(WalError::io("open", path))?;
        let len = file.len().map_err(WalError::io("stat", path))?;
        let is_zeros = files.ready.contains(path);
        let spare_count = raw.len() + usize::from(ready.is_some());

        if len != options.segment_bytes || spare_count >= options.spares.max(1) {
            disk.remove(path).map_err(WalError::io("remove", path))?;
        } else if is_zeros && ready.is_none() {
            ready = Some(Ready {
                path: path.clone(),
                file,
                len,
            });
        } else {
            raw.push(path.clone());
        }
    }

    Ok(SpareFiles { ready, raw })
}

/// Locks the log against other processes until the returned lock is dropped.
fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn Lock>, WalError> {
    let path = dir.join("lock");
    disk.lock(&path).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => WalError::InUse {
            path: dir.to_owned(),
        },
        _ => WalError::io("lock", &path)(error),
    })
}

/// Syncs a directory, which makes the file names in it durable.
fn sync_dir(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    if planted(PlantedBug::RenameNotSynced) {
        return Ok(());
    }
    disk.sync_dir(dir).map_err(WalError::io("sync", dir))
}
