//! The in-memory part of the log: the location of every entry, and the payloads of the newest.
//!
//! ```text
//! purged │ slots: ID, size, location of every entry            │
//!        │             payloads: entries that are not durable, │
//!        │             not committed, or recent                │ ◄─ append
//! ```
//!
//! Invariants:
//! - The payload of an entry is in memory, or the entry has a location on disk.
//! - A location is valid until the entry is purged. Its segment is released afterwards.
//! - An entry is found in its frame by index and term: the frame may also have a truncated entry with the
//!   same index.

use std::collections::VecDeque;
use std::io;
use std::ops::{Bound, RangeBounds};

use landbridge_daemon::chain;

use crate::engine::batch::weight;
use crate::engine::codec::{DecodeError, Record, decode_frame};
use crate::engine::types::{Entry, LogId, Payload, Proposal, Vote};
use crate::wal::{FrameLocation, WalError};

/// The number of bytes of durable, committed log entries that are cached in memory for members that
/// lag slightly.
///
/// The cache is smaller in tests, so that tests also read entries from disk.
const CACHE_BYTES: usize = if cfg!(test) { 1 << 10 } else { 4 << 20 };

#[derive(Debug, Default)]
pub(in crate::engine) struct MemoryLog {
    /// The metadata of all log entries after `purged`, in order and without gaps.
    slots: VecDeque<Slot>,
    /// The payloads of the newest log entries.
    payloads: VecDeque<Payload>,
    payload_bytes: usize,
    /// The ID of the last entry that was purged from the Raft log because a snapshot covers it.
    pub(in crate::engine) purged: Option<LogId>,
    pub(in crate::engine) vote: Option<Vote>,
    pub(in crate::engine) committed: Option<LogId>,
}

/// The metadata of a Raft log entry: its ID, its size and its location on disk.
#[derive(Debug)]
pub(super) struct Slot {
    log_id: LogId,
    size: Size,
    /// The location of the entry in the write-ahead log, or `None` until the entry is on disk.
    location: Option<FrameLocation>,
}

impl Slot {
    pub(super) fn new(entry: &Entry, location: Option<FrameLocation>) -> Self {
        Self {
            log_id: entry.log_id,
            size: Size::of(&entry.payload),
            location,
        }
    }
}

/// The size of a Raft log entry, as a number of requests and a number of bytes.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct Size {
    pub(in crate::engine) requests: u64,
    /// The approximate size of the log entry in bytes, as estimated by [`weight`].
    pub(in crate::engine) bytes: usize,
}

impl Size {
    pub(super) fn of(payload: &Payload) -> Self {
        match payload {
            Payload::Normal(Proposal(batch)) => {
                let bytes = batch
                    .requests
                    .iter()
                    .map(|request| weight(&request.command))
                    .sum();
                Self {
                    requests: batch.requests.len() as u64,
                    bytes,
                }
            }
            Payload::Blank | Payload::Membership(_) => Self {
                requests: 1,
                bytes: 0,
            },
        }
    }
}

/// The reasons for which a Raft log entry cannot be read back from disk.
#[derive(Debug, thiserror::Error)]
pub(in crate::engine) enum ReadError {
    #[error("entry {index} of the log cannot be read again")]
    Wal { index: u64, source: WalError },
    #[error("frame {number} of the log, which holds entry {index}, cannot be read again")]
    Decode {
        index: u64,
        number: u64,
        source: DecodeError,
    },
    #[error("entry {index} of the log is not in frame {number}")]
    Missing { index: u64, number: u64 },
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> Self {
        // Put all causes into the error message, because openraft does not report an error's
        // sources.
        Self::other(chain(&error))
    }
}

/// A Raft log entry that is in memory, or the location on disk from which it can be read.
#[derive(Debug)]
pub(in crate::engine) enum EntryRef {
    InMemory(Entry),
    OnDisk(LogId, FrameLocation),
}

impl EntryRef {
    pub(super) fn index(&self) -> u64 {
        match self {
            Self::InMemory(entry) => entry.log_id.index,
            Self::OnDisk(log_id, _) => log_id.index,
        }
    }

    /// Returns the log entry, blocking if it has to be read from disk. `frame` caches the group of
    /// entries that was last read from disk.
    pub(super) fn read(self, frame: &mut Frame) -> Result<Entry, ReadError> {
        match self {
            Self::InMemory(entry) => Ok(entry),
            Self::OnDisk(log_id, location) => frame.entry(log_id, &location),
        }
    }
}

/// Caches the entries of the last frame (one write to the write-ahead log) that was read. The next
/// entry is usually in the same frame.
#[derive(Debug, Default)]
pub(super) struct Frame {
    number: u64,
    entries: Vec<Entry>,
}

impl Frame {
    fn entry(&mut self, log_id: LogId, location: &FrameLocation) -> Result<Entry, ReadError> {
        let index = log_id.index;
        let number = location.number();
        if self.number != number {
            let payload = location
                .read()
                .map_err(|source| ReadError::Wal { index, source })?;
            let records = decode_frame(&payload);
            let records = records.map_err(|source| ReadError::Decode {
                index,
                number,
                source,
            })?;
            let entries = records.into_iter().filter_map(|record| match record {
                Record::Entry(entry) => Some(entry),
                _ => None,
            });
            *self = Self {
                number,
                entries: entries.collect(),
            };
        }

        let entry = self.entries.iter().find(|entry| entry.log_id == log_id);
        entry.cloned().ok_or(ReadError::Missing { index, number })
    }
}

impl MemoryLog {
    /// Creates the in-memory Raft log from consecutive log entries. Only the newest entries may have
    /// payloads in memory, and every other entry needs a location on disk.
    pub(super) fn new(
        purged: Option<LogId>,
        entries: impl IntoIterator<Item = (Slot, Option<Payload>)>,
    ) -> Self {
        let mut log = Self {
            purged,
            ..Self::default()
        };
        for (slot, payload) in entries {
            log.push(slot, payload);
        }
        log
    }

    /// Returns the index of the first Raft log entry, or of the next entry if the log is empty.
    pub(in crate::engine) fn first_index(&self) -> u64 {
        let next = self
            .purged
            .map_or(0, |purged| purged.index.saturating_add(1));
        self.slots.front().map_or(next, |first| first.log_id.index)
    }

    pub(in crate::engine) fn last_log_id(&self) -> Option<LogId> {
        self.slots.back().map(|slot| slot.log_id).or(self.purged)
    }

    /// Converts a range of Raft log indexes to offsets into the in-memory list of log entries,
    /// clamped to the entries that exist.
    fn positions(&self, range: impl RangeBounds<u64>) -> std::ops::Range<usize> {
        let position = |index: u64| {
            let skipped = index.saturating_sub(self.first_index());
            usize::try_from(skipped)
                .unwrap_or(usize::MAX)
                .min(self.slots.len())
        };

        let start = match range.start_bound() {
            Bound::Included(index) => position(*index),
            Bound::Excluded(index) => position(index.saturating_add(1)),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => position(index.saturating_add(1)),
            Bound::Excluded(index) => position(*index),
            Bound::Unbounded => self.slots.len(),
        };
        start..end.max(start)
    }

    /// Returns the IDs and sizes of the log entries that exist in an index range.
    pub(in crate::engine) fn sizes(
        &self,
        range: impl RangeBounds<u64>,
    ) -> impl DoubleEndedIterator<Item = (LogId, Size)> {
        self.slots
            .range(self.positions(range))
            .map(|slot| (slot.log_id, slot.size))
    }

    /// Returns the log entries that exist in an index range. An entry that is not in memory is
    /// returned as its location on disk.
    pub(in crate::engine) fn find(
        &self,
        range: impl RangeBounds<u64>,
    ) -> impl Iterator<Item = EntryRef> {
        let positions = self.positions(range);
        let first_in_memory = self.slots.len() - self.payloads.len();
        let skipped = positions.start.saturating_sub(first_in_memory);
        let mut payloads = self.payloads.range(skipped..);
        let slots = self.slots.range(positions.clone());

        positions.zip(slots).filter_map(move |(position, slot)| {
            let Slot {
                log_id, location, ..
            } = slot;
            if position >= first_in_memory {
                let payload = payloads.next()?.clone();
                return Some(EntryRef::InMemory(Entry {
                    log_id: *log_id,
                    payload,
                }));
            }
            Some(EntryRef::OnDisk(*log_id, location.clone()?))
        })
    }

    /// Reads the log entries that exist in an index range, loading one write-ahead log frame at a
    /// time. Blocks the thread.
    pub(in crate::engine) fn read(
        &self,
        range: impl RangeBounds<u64>,
    ) -> impl Iterator<Item = Result<Entry, ReadError>> {
        let mut frame = Frame::default();
        self.find(range)
            .map(move |entry_ref| entry_ref.read(&mut frame))
    }

    pub(super) fn append(&mut self, entry: Entry) {
        self.push(Slot::new(&entry, None), Some(entry.payload));
    }

    fn push(&mut self, slot: Slot, payload: Option<Payload>) {
        if let Some(payload) = payload {
            self.payload_bytes += slot.size.bytes;
            self.payloads.push_back(payload);
        }
        self.slots.push_back(slot);
    }

    /// Records the disk location of log entries after they have been written.
    pub(super) fn set_location(&mut self, log_ids: &[LogId], location: &FrameLocation) {
        for log_id in log_ids {
            let position = self.positions(log_id.index..=log_id.index).start;
            if let Some(slot) = self
                .slots
                .get_mut(position)
                .filter(|slot| slot.log_id == *log_id)
            {
                slot.location = Some(location.clone());
            }
        }
        self.evict_payloads();
    }

    /// Evicts the payloads of the oldest log entries from memory while the cache exceeds its size
    /// limit.
    fn evict_payloads(&mut self) {
        while self.payload_bytes > CACHE_BYTES
            && let Some(oldest) = self.slots.get(self.slots.len() - self.payloads.len())
            && oldest.location.is_some()
            // Uncommitted entries stay in memory, because they will be needed soon.
            && Some(oldest.log_id) <= self.committed
        {
            self.payload_bytes -= oldest.size.bytes;
            self.payloads.pop_front();
        }
    }

    pub(super) fn truncate_after(&mut self, last: Option<LogId>) {
        let kept_count = last.map_or(0, |last| {
            last.index
                .saturating_add(1)
                .saturating_sub(self.first_index())
        });
        let kept_count = usize::try_from(kept_count)
            .unwrap_or(usize::MAX)
            .min(self.slots.len());

        for slot in self.slots.drain(kept_count..).rev() {
            if self.payloads.pop_back().is_some() {
                self.payload_bytes -= slot.size.bytes;
            }
        }
    }

    pub(super) fn purge(&mut self, upto: LogId) {
        let purged_count = self.positions(..=upto.index).end;
        let first_in_memory = self.slots.len() - self.payloads.len();
        self.payloads
            .drain(..purged_count.saturating_sub(first_in_memory));
        self.payload_bytes -= self
            .slots
            .drain(..purged_count)
            .skip(first_in_memory)
            .map(|slot| slot.size.bytes)
            .sum::<usize>();
        self.purged = self.purged.max(Some(upto));
    }
}
