//! The Raft log: durable on disk, with the newest entries in memory.
//!
//! ```text
//! openraft ── append, vote, truncate, purge ─► queue ─► writer ─► one frame of all waiting writes ─► disk
//!    │          └─► a few small entries: written at once, without the queue
//!    └── read ◄── entries since the last purge: the newest from memory, others from disk by their location
//! ```
//!
//! Invariants:
//! - Writes reach the disk in their order: a vote is durable before the entries of its term.
//! - An entry can be read as soon as it is appended, before it is durable.
//! - The commit index is written with the next frame, never on its own. After a crash, the next
//!   leader establishes the commit index again.

mod memory;
mod replay;
mod shared_writer;
mod writer;

pub(super) use memory::{MemoryLog, ReadError};
pub(super) use replay::Replay;
pub(super) use shared_writer::SharedWriter;
pub(super) use writer::Writer;

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use openraft::storage::{RaftLogReader, RaftLogStorage};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::counters::Counters;
use super::types::{Entry, Flushed, LogId, LogState, Membership, Payload, TypeConfig, Vote};
use memory::{EntryRef, Frame, Size};

/// The maximum number of writes that wait for the disk. When the queue is full, openraft waits.
const QUEUE_LEN: usize = 1024;

/// The size in bytes at which no more log entries are added to a replication message.
const MESSAGE_BYTES: usize = 1 << 20;

/// A shared cell for the error that stopped this member's Raft engine. It is empty until such an
/// error occurs.
pub(super) type Failure = Arc<OnceLock<String>>;

/// Handles that the writer of the log shares with the rest of the engine.
#[derive(Clone, Debug, Default)]
pub(super) struct LogContext {
    pub(super) failure: Failure,
    pub(super) counters: Arc<Counters>,
    pub(super) stop: CancellationToken,
}

/// A change to the Raft log that is waiting to be written to disk.
#[derive(Debug)]
pub(super) enum Write {
    Vote(Vote, Done),
    Entries(Vec<Entry>, Callback),
    TruncateAfter(Option<LogId>, Done),
    Purge(LogId),
    /// Retries the log write that was deferred because the disk was full.
    Deferred,
}

type Done = oneshot::Sender<io::Result<()>>;

/// Notifies openraft that appended log entries have been synced to disk.
pub(super) struct Callback(Flushed);

impl Debug for Callback {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Callback")
    }
}

/// The handle through which openraft writes the log.
#[derive(Debug)]
pub(super) struct LogStore {
    log: SharedLog,
    writes: mpsc::Sender<Write>,
    inline_writes: Option<InlineWrites>,
}

/// Decides which log entries the caller of `append` writes to disk inline, instead of queueing them
/// for the writer thread.
#[derive(Debug)]
struct InlineWrites {
    writer: Arc<SharedWriter>,
    member_id: u64,
    /// Whether the Raft cluster has no other member, according to the latest membership log entry.
    is_only_member: bool,
}

impl InlineWrites {
    /// The maximum number of requests that are written to disk inline, bypassing the writer thread.
    /// Under higher load, openraft should keep accepting requests while the disk is busy.
    const MAX_REQUESTS: u64 = 8;
    /// The maximum number of bytes that are written to disk inline, bypassing the writer thread.
    /// Writing this much takes about as long as writing one byte.
    const MAX_BYTES: usize = 64 << 10;

    /// Returns whether the caller of `append` may block on the disk. A leader with followers must
    /// not block, because it has to replicate the entries while they are being written.
    fn allows(&self, entries: &[Entry], leader: Option<u64>) -> bool {
        let sizes = || entries.iter().map(|entry| Size::of(&entry.payload));
        (self.is_only_member || leader != Some(self.member_id))
            && sizes().map(|size| size.requests).sum::<u64>() <= Self::MAX_REQUESTS
            && sizes().map(|size| size.bytes).sum::<usize>() <= Self::MAX_BYTES
    }

    fn update_membership(&mut self, entries: &[Entry]) {
        for entry in entries {
            if let Payload::Membership(membership) = &entry.payload {
                self.is_only_member = is_only_member(membership, self.member_id);
            }
        }
    }
}

fn is_only_member(membership: &Membership, member_id: u64) -> bool {
    membership.nodes().all(|(id, _)| *id == member_id)
}

/// The handle through which openraft reads the log.
#[derive(Clone, Debug)]
pub(super) struct SharedLog(Arc<Mutex<MemoryLog>>);

impl SharedLog {
    pub(super) fn lock(&self) -> MutexGuard<'_, MemoryLog> {
        self.0.lock().expect("nothing that holds it panics")
    }

    /// Loads the Raft log entries that `find` selects, from memory or from disk.
    ///
    /// Reading from disk blocks only briefly: the entries are recent, so the page cache usually has them, and
    /// a leader reads one message at a time.
    fn read(&self, find: impl Fn(&MemoryLog) -> Vec<EntryRef>) -> io::Result<Vec<Entry>> {
        let entry_refs = find(&self.lock());
        let mut frame = Frame::default();
        let mut entries = Vec::with_capacity(entry_refs.len());
        for entry_ref in entry_refs {
            let index = entry_ref.index();
            match entry_ref.read(&mut frame) {
                Ok(entry) => entries.push(entry),
                // The read failed because the entry was concurrently purged from the log. Skip it,
                // since openraft tolerates missing purged entries.
                Err(_) if index < self.lock().first_index() => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(entries)
    }
}

impl LogStore {
    /// Returns the handles for writing and reading the recovered log, and the queue from which the
    /// log writer receives writes.
    pub(super) fn new(log: MemoryLog) -> (Self, SharedLog, mpsc::Receiver<Write>) {
        let log = SharedLog(Arc::new(Mutex::new(log)));
        let (writes, queue) = mpsc::channel(QUEUE_LEN);
        (
            Self {
                log: log.clone(),
                writes,
                inline_writes: None,
            },
            log,
            queue,
        )
    }

    /// Allows `append` to write small log entries directly to disk, bypassing the writer thread.
    pub(super) fn enable_inline_writes(
        &mut self,
        writer: Arc<SharedWriter>,
        member_id: u64,
        membership: &Membership,
    ) {
        let is_only_member = is_only_member(membership, member_id);
        self.inline_writes = Some(InlineWrites {
            writer,
            member_id,
            is_only_member,
        });
    }

    /// The part of the log that is in memory.
    #[cfg(test)]
    pub(super) fn memory(&self) -> MutexGuard<'_, MemoryLog> {
        self.log.lock()
    }

    async fn write(&self, write: Write) -> io::Result<()> {
        if let Some(inline) = &self.inline_writes {
            inline.writer.add_pending();
        }
        // A generic error is enough here, because the log writer has already reported why it
        // stopped.
        self.writes
            .send(write)
            .await
            .map_err(|_| io::Error::other("the log writer has stopped"))
    }

    async fn write_and_wait(&self, write: impl FnOnce(Done) -> Write) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        self.write(write(done)).await?;
        written
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the log writer has stopped")))
    }
}

impl RaftLogReader<TypeConfig> for SharedLog {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.read(|log| log.find(range.clone()).collect())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let entries = self.read(|log| {
            let mut remaining_bytes = MESSAGE_BYTES;
            let fits = |(_, size): &(LogId, Size)| {
                let has_room = remaining_bytes > 0;
                remaining_bytes = remaining_bytes.saturating_sub(size.bytes);
                has_room
            };
            let count = log.sizes(start..end).take_while(fits).count();
            log.find(start..end).take(count).collect()
        })?;

        // If the start of the requested range was purged, the follower would receive a log with a
        // gap. Return no entries instead: openraft then sends an empty message, upon which the
        // `network` module ends the replication stream.
        let has_gap = entries
            .first()
            .is_some_and(|first| first.log_id.index != start);
        Ok(if has_gap { Vec::new() } else { entries })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.lock().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = SharedLog;

    async fn get_log_state(&mut self) -> io::Result<LogState> {
        let log = self.log.lock();
        Ok(LogState {
            last_purged_log_id: log.purged,
            last_log_id: log.last_log_id(),
        })
    }

    async fn get_log_reader(&mut self) -> SharedLog {
        self.log.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.write_and_wait(|done| Write::Vote(*vote, done)).await?;
        self.log.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: Flushed) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let leader = {
            let mut log = self.log.lock();
            entries.iter().cloned().for_each(|entry| log.append(entry));
            log.vote.map(|vote| vote.leader_id.voted_for)
        };

        let mut write = Write::Entries(entries, Callback(callback));
        if let (Some(inline), Write::Entries(entries, _)) = (&mut self.inline_writes, &write) {
            inline.update_membership(entries);
            if inline.allows(entries, leader) {
                match inline.writer.write_now(write) {
                    None => return Ok(()),
                    Some(remaining) => write = remaining,
                }
            }
        }
        self.write(write).await
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.log.lock().truncate_after(last);
        self.write_and_wait(|done| Write::TruncateAfter(last, done))
            .await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.log.lock().purge(upto);
        self.write(Write::Purge(upto)).await
    }
}
