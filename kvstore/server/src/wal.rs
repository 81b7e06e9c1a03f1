//! The write-ahead log: a frame is durable once [`Wal::append`] has returned.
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
//! - One append writes one frame and syncs it before the next one is written. So only the last frame can be
//!   incomplete after a crash. It was never acknowledged, and recovery cuts it off. A broken frame before a
//!   complete one, or one that no crash can explain, is damage: the log refuses to open.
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
use segment::{Listed, Segment};
use spares::{Ready, Spares};

/// Length of the first segment at most: a new log opens at once, and the next segment is prepared meanwhile.
const FIRST_BYTES: u64 = 1 << 20;
/// Factor by which segments grow, up to their full length.
const GROWTH: u64 = 4;
/// Bytes reserved for writes that were accepted before the disk was full, if a segment has that many.
const RESERVE_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// Length of a segment in bytes. A larger frame gets a segment of its own.
    pub segment_bytes: u64,
    /// Number of spare segments to keep.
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

/// A frame that was read when the log was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// Frame numbers are consecutive.
    pub number: u64,
    pub payload: Vec<u8>,
}

/// Contents of a log when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovery {
    /// Prologue of the oldest segment. `None`: the log is new.
    pub prologue: Option<Vec<u8>>,
    pub frames: Vec<Recovered>,
    /// Length of an incomplete frame that was cut off. 0 after a clean shutdown.
    pub torn_bytes: u64,
}

/// Summary of a log when it was opened; the frames go to the callback of [`Wal::open_on`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Opened {
    /// Prologue of the oldest segment. `None`: the log is new.
    pub prologue: Option<Vec<u8>>,
    /// Number of frames.
    pub frames: u64,
    /// Length of an incomplete frame that was cut off. 0 after a clean shutdown.
    pub torn_bytes: u64,
}

/// When segments are created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preallocation {
    /// By a thread of the log, before they are needed.
    Background,
    /// By the append that needs one.
    OnDemand,
}

/// A log that is open for appending.
#[derive(Debug)]
pub struct Wal {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    options: WalOptions,
    /// Older segments, oldest first.
    sealed: VecDeque<Segment>,
    active: Segment,
    next_number: u64,
    spares: Spares,
    disk_space: DiskSpace,
    failed: bool,
    _lock: Box<dyn Lock>,
}

impl Wal {
    /// Opens the log in `dir` and returns all frames. Creates a log that begins with `prologue` if there is
    /// none.
    ///
    /// [`Self::open_on`] does not keep all frames in memory.
    ///
    /// # Errors
    /// As for [`Self::open_on`].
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

    /// Opens the log in `dir` of a disk, or creates one that begins with `prologue`.
    ///
    /// Calls `visit` with every frame, in order, even if an error follows.
    ///
    /// # Errors
    /// [`WalError::Damaged`] if an acknowledged frame cannot be read. [`WalError::Missing`] if a segment
    /// between others is gone; a missing newest segment cannot be detected here. [`WalError::InUse`],
    /// [`WalError::Io`].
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
        // A crash may have happened between a rename and the sync of its directory. Make the names found here
        // durable.
        sync_dir(&*disk, dir)?;
        let listed = segment::list(&*disk, dir)?;
        let (ready, raw) = sort_files(&*disk, options, &listed)?;
        let sequences = listed.sequences;
        let mut opened = Opened::default();
        let mut segments = VecDeque::new();
        let mut next_number = 1;
        for (position, &sequence) in sequences.iter().enumerate() {
            if sequence != sequences[0] + position as u64 {
                return Err(WalError::Missing {
                    path: segment::path(dir, sequences[0] + position as u64),
                });
            }
            let is_last = position + 1 == sequences.len();
            let (segment, found) = Segment::recover(&*disk, dir, sequence, is_last, visit)?;
            if position == 0 {
                opened.prologue = Some(found.prologue);
                next_number = segment.first_number();
            } else if segment.first_number() != next_number {
                return Err(WalError::Damaged {
                    path: segment.path().to_owned(),
                    offset: 0,
                });
            }
            opened.torn_bytes += found.torn_bytes;
            opened.frames += found.frames;
            next_number += found.frames;
            segments.push_back(segment);
        }
        let disk_space = DiskSpace::default();
        disk_space.set_reserve(RESERVE_BYTES.min(options.segment_bytes / 4));
        let spares = |ahead| {
            Spares::new(
                Arc::clone(&disk),
                dir,
                options.segment_bytes,
                disk_space.clone(),
                ahead,
                raw,
                ready,
            )
        };
        let (active, spares) = if let Some(active) = segments.pop_back() {
            (active, spares(preallocation == Preallocation::Background)?)
        } else {
            let spares = spares(preallocation == Preallocation::Background)?;
            let least = segment::len_for(prologue.len(), 0);
            let ready = spares.make_new(options.segment_bytes.min(FIRST_BYTES).max(least))?;
            (
                Segment::create(&*disk, dir, 1, next_number, prologue, ready)?,
                spares,
            )
        };
        disk_space.set_left(active.left());
        request_next_segment(&spares, &active, options);
        let (dir, sealed) = (dir.to_owned(), segments);
        let failed = false;
        Ok((
            Self {
                disk,
                dir,
                options,
                sealed,
                active,
                next_number,
                spares,
                disk_space,
                failed,
                _lock: lock,
            },
            opened,
        ))
    }

    /// Whether `dir` has a log. Files without a segment, which an interrupted creation leaves, are no log.
    pub fn exists(disk: &dyn Disk, dir: &Path) -> bool {
        segment::list(disk, dir).is_ok_and(|listed| !listed.sequences.is_empty())
    }

    /// Appends a frame and returns its location. The frame is durable when this returns.
    ///
    /// If the frame needs a new segment, `prologue` provides the beginning of that segment.
    ///
    /// # Errors
    /// [`WalError::Failed`] after an earlier write or sync failed. [`WalError::NoRoom`] if no segment can be
    /// created, for example because the disk is full: nothing is lost, and the caller may try again.
    /// [`WalError::Io`].
    pub fn append(
        &mut self,
        payload: &[u8],
        prologue: impl FnOnce() -> Vec<u8>,
    ) -> Result<FrameLocation, WalError> {
        if self.failed {
            return Err(WalError::Failed);
        }
        let needed = frame::encoded_len(payload.len());
        if !self.active.has_room_for(needed) {
            let prologue = prologue();
            let bytes =
                next_len(&self.active, self.options).max(segment::len_for(prologue.len(), needed));
            let ready = self.spares.take(bytes)?;
            let sequence = self.active.sequence() + 1;
            // From here on a file may have the segment's name, so a failure is final.
            let next = Segment::create(
                &*self.disk,
                &self.dir,
                sequence,
                self.next_number,
                &prologue,
                ready,
            );
            let next = next.inspect_err(|_| self.failed = true)?;
            self.sealed
                .push_back(std::mem::replace(&mut self.active, next));
        }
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

    /// Duration of the last append's sync.
    pub fn sync_duration(&self) -> Duration {
        self.active.sync_duration
    }

    /// A handle that reports whether the disk has space for more.
    pub fn disk_space(&self) -> DiskSpace {
        self.disk_space.clone()
    }

    /// Releases the segments that hold only frames before `number`. Keeps some of their files as spares.
    ///
    /// # Errors
    /// [`WalError::Io`]. The next call releases the segments that are left.
    pub fn release_before(&mut self, number: u64) -> Result<(), WalError> {
        while let Some(oldest) = self.sealed.front() {
            // The frames of a segment end where the next segment begins.
            let next = self.sealed.get(1).unwrap_or(&self.active);
            if next.first_number() > number {
                break;
            }
            // Oldest first, each one durably, so that a crash leaves no gap. A file is reused only after its
            // old name is durably gone.
            if self.spares.len() < self.options.spares && oldest.len() == self.options.segment_bytes
            {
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

    /// The number of the next frame.
    pub fn next_number(&self) -> u64 {
        self.next_number
    }
}

/// Length of the segment after `active`. Segments grow, so that a small store has a small log and opens
/// quickly.
fn next_len(active: &Segment, options: WalOptions) -> u64 {
    active
        .len()
        .saturating_mul(GROWTH)
        .min(options.segment_bytes)
}

/// Requests the next segment once half of the active one is used.
fn request_next_segment(spares: &Spares, active: &Segment, options: WalOptions) {
    if active.left() < active.len() / 2 {
        spares.want(next_len(active, options));
    }
}

/// Removes unusable files. Returns a segment of zeros, if there is one, and the files that can be
/// overwritten.
fn sort_files(
    disk: &dyn Disk,
    options: WalOptions,
    listed: &Listed,
) -> Result<(Option<Ready>, Vec<PathBuf>), WalError> {
    let (mut ready, mut raw) = (None, Vec::new());
    for path in listed.ready.iter().chain(&listed.raw) {
        let file = disk
            .open(path, Access::Change)
            .map_err(WalError::io("open", path))?;
        let len = file.len().map_err(WalError::io("look at", path))?;
        let is_zeros = listed.ready.contains(path);
        if len != options.segment_bytes
            || raw.len() + usize::from(ready.is_some()) >= options.spares.max(1)
        {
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
    Ok((ready, raw))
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

/// Makes the names in a directory durable.
fn sync_dir(disk: &dyn Disk, dir: &Path) -> Result<(), WalError> {
    if planted(PlantedBug::RenameNotSynced) {
        return Ok(());
    }
    disk.sync_dir(dir).map_err(WalError::io("sync", dir))
}
