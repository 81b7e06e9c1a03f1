//! Writes the Raft log to disk. Pending writes are combined into a frame, which is written and
//! synced as a unit.

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use landbridge_daemon::chain;
use tokio::sync::mpsc;
use tracing::{error, warn};

#[cfg(test)]
use super::SharedWriter;
use super::{Callback, Done, LogContext, SharedLog, Write};
use crate::engine::codec::{Durable, Record, encode_entry, encode_prologue, encode_record};
use crate::engine::identity::Identity;
use crate::engine::types::LogId;
#[cfg(test)]
use crate::platform::SimulatedHost;
use crate::wal::disk::is_full;
use crate::wal::{FrameLocation, Wal, WalError};

/// The size in bytes at which no more records are added to a write-ahead log frame. Without this
/// limit, a frame could be as large as all pending writes together.
const FRAME_BYTES: usize = 4 << 20;

/// A disk sync that takes at least this long is logged as a warning, as in etcd.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// The time between two write attempts while the disk is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Describes a frame (one write to the write-ahead log) that is on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) number: u64,
    /// The highest index among the Raft log entries in this write, or `None` if there are none.
    pub(super) last_index: Option<u64>,
    pub(super) bytes: u64,
}

#[derive(Debug)]
pub(in crate::engine) struct Writer {
    pub(super) wal: Wal,
    pub(super) identity: Identity,
    /// The vote, the last purged entry and the commit index that are stored on disk.
    pub(super) written: Durable,
    /// The index of the last Raft log entry on disk.
    pub(super) last_index: Option<u64>,
    /// The completed writes to the write-ahead log, starting with the oldest that contains a Raft
    /// entry which has not been purged.
    pub(super) frames: VecDeque<Frame>,
    /// The data that is being collected for the next write to the write-ahead log.
    pub(super) next: NextFrame,
    pub(super) log: SharedLog,
    pub(super) context: LogContext,
    /// The size in bytes of the part of the write-ahead log that has not been purged yet.
    pub(super) needed_bytes: Arc<AtomicU64>,
}

/// A frame that is being assembled, which is the data for the next write to the write-ahead log.
#[derive(Debug, Default)]
pub(super) struct NextFrame {
    buffer: Vec<u8>,
    /// The vote, the last purged entry and the commit index that will be on disk after this write.
    durable: Durable,
    /// The index that the last Raft log entry on disk will have after this write.
    last_index: Option<u64>,
    /// The highest index among the log entries in this write, including entries truncated later.
    highest_index: Option<u64>,
    log_ids: Vec<LogId>,
    /// Whether this write includes a record that purges old log entries.
    purges: bool,
    waiters: Vec<Waiter>,
}

/// How the log writer handles a write while the disk is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnFullDisk {
    /// Block the thread and retry the write until the disk has free space.
    Wait,
    /// Keep the data in memory, and write it the next time the log writer is called.
    Defer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Written {
    All,
    /// The disk is full, so the data stays in memory until the log writer is called again.
    Deferred,
}

/// A caller that is notified when its log write has reached the disk or has failed.
#[derive(Debug)]
enum Waiter {
    Done(Done),
    Callback(Callback),
}

impl Waiter {
    fn complete(self, outcome: &Result<(), String>) {
        let outcome = outcome.clone().map_err(io::Error::other);
        match self {
            // A send error is ignored, because the caller may have stopped waiting for the write.
            Self::Done(done) => drop(done.send(outcome)),
            Self::Callback(Callback(flushed)) => flushed.io_completed(outcome),
        }
    }
}

impl Writer {
    /// Returns a shared counter with the size in bytes of the part of the write-ahead log that has
    /// not been purged yet.
    pub(in crate::engine) fn needed_bytes(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.needed_bytes)
    }

    /// Writes queued changes to disk until the queue is closed, and returns the write-ahead log,
    /// which is still open. Blocks the thread.
    #[cfg(test)]
    pub(in crate::engine) fn run(self, queue: mpsc::Receiver<Write>) -> Wal {
        SharedWriter::new(self).run(queue)
    }

    /// Writes queued changes to the simulated disk until the queue is closed. Unlike [`Self::run`],
    /// this does not block the simulation's only thread. Writes take simulated time.
    #[cfg(test)]
    pub(in crate::engine) async fn run_simulated(
        mut self,
        mut queue: mpsc::Receiver<Write>,
        host: Arc<dyn SimulatedHost>,
    ) -> Wal {
        self.start();
        while let Some(write) = queue.recv().await {
            host.write_to_disk().await;
            self.add_all(write, &mut queue);
            while self.write_frame(OnFullDisk::Defer) == Written::Deferred {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        self.close()
    }

    pub(super) fn start(&mut self) {
        self.next.durable = self.written;
        self.next.last_index = self.last_index;
        // Release obsolete log segment files now, in case a crash interrupted an earlier cleanup.
        self.release();
    }

    /// Combines `first` and all currently queued writes into one write to disk. Returns the number
    /// of combined writes.
    pub(super) fn write_all(&mut self, first: Write, queue: &mut mpsc::Receiver<Write>) -> usize {
        let count = self.add_all(first, queue);
        self.write_frame(OnFullDisk::Wait);
        count
    }

    fn add_all(&mut self, first: Write, queue: &mut mpsc::Receiver<Write>) -> usize {
        self.add(first);
        let mut count = 1;
        while let Ok(write) = queue.try_recv() {
            self.add(write);
            count += 1;
        }
        count
    }

    /// Writes a single change to the write-ahead log immediately. If the disk is full, the data is
    /// kept in memory for the next call.
    pub(super) fn write_one(&mut self, write: Write) -> Written {
        self.add(write);
        self.write_frame(OnFullDisk::Defer)
    }

    /// Returns how long the last sync of the write-ahead log took.
    pub(super) fn sync_duration(&self) -> Duration {
        self.wal.sync_duration()
    }

    /// Writes the commit index to disk if it has changed, and returns the write-ahead log.
    pub(super) fn close(mut self) -> Wal {
        if self.add_committed() {
            self.write_frame(OnFullDisk::Wait);
        }
        self.wal
    }

    /// Lets a test write to the write-ahead log synchronously, bypassing the writer's queue.
    #[cfg(test)]
    pub(in crate::engine) fn write_now(&mut self, write: Write) {
        if self.next.durable == Durable::default() {
            self.next.durable = self.written;
            self.next.last_index = self.last_index;
        }
        self.add(write);
        self.write_frame(OnFullDisk::Wait);
    }

    /// Adds a log write to the data that will be written to disk next.
    fn add(&mut self, write: Write) {
        let waiter = match write {
            Write::Vote(vote, done) => {
                encode_record(&Record::Vote(vote), &mut self.next.buffer);
                self.next.durable.vote = Some(vote);
                Some(Waiter::Done(done))
            }
            Write::Entries(entries, callback) => {
                for entry in &entries {
                    encode_entry(entry, &mut self.next.buffer);
                    self.next.log_ids.push(entry.log_id);
                    self.next.last_index = Some(entry.log_id.index);
                    self.next.highest_index = self.next.highest_index.max(Some(entry.log_id.index));

                    // Split a large append into several disk writes, to bound the buffer size.
                    if self.next.buffer.len() >= FRAME_BYTES {
                        self.write_frame(OnFullDisk::Wait);
                    }
                }
                Some(Waiter::Callback(callback))
            }
            Write::TruncateAfter(last, done) => {
                encode_record(&Record::TruncateAfter(last), &mut self.next.buffer);
                self.next.last_index = last.map(|last| last.index);
                Some(Waiter::Done(done))
            }
            Write::Purge(upto) => {
                encode_record(&Record::Purged(upto), &mut self.next.buffer);
                self.next.durable.purged = Some(upto);
                // If the purge goes beyond the last entry, the log now ends at the purged index.
                self.next.last_index = self.next.last_index.max(Some(upto.index));
                self.next.purges = true;
                None
            }
            // This message only asks to retry a write that was postponed because the disk was full.
            // The data of that write is still buffered, so there is nothing to add.
            Write::Deferred => None,
        };
        self.next.waiters.extend(waiter);
    }

    /// Adds the Raft commit index to the next disk write if the index has advanced and the
    /// committed entry will be on disk after that write. Returns whether the commit index was
    /// added.
    fn add_committed(&mut self) -> bool {
        let committed = self.log.lock().committed;
        let is_new = committed > self.next.durable.committed
            && committed.map(|committed| committed.index) <= self.next.last_index;
        if is_new && let Some(committed) = committed {
            encode_record(&Record::Committed(committed), &mut self.next.buffer);
            self.next.durable.committed = Some(committed);
        }
        is_new
    }

    /// Writes the collected data to the write-ahead log as one frame, and notifies all callers that
    /// wait for it.
    fn write_frame(&mut self, on_full_disk: OnFullDisk) -> Written {
        let outcome = match self.context.failure.get() {
            // The log has failed permanently. Return its error even if there is nothing to write,
            // because callers may be waiting for entries that were part of the failed write.
            Some(reason) => {
                self.next.buffer.clear();
                Err(reason.clone())
            }
            None if self.next.buffer.is_empty() => Ok(()),
            None => match self.append(on_full_disk) {
                Some(outcome) => outcome,
                None => return Written::Deferred,
            },
        };

        for waiter in mem::take(&mut self.next.waiters) {
            waiter.complete(&outcome);
        }
        if mem::take(&mut self.next.purges) && outcome.is_ok() {
            self.release();
        }
        Written::All
    }

    /// Appends the buffered records to the write-ahead log as one frame. Returns `None` if the
    /// write was deferred because the disk is full. A write error fails the log permanently.
    fn append(&mut self, on_full_disk: OnFullDisk) -> Option<Result<(), String>> {
        self.add_committed();
        let payload = mem::take(&mut self.next.buffer);
        let Some(appended) = self.append_with_retries(&payload, on_full_disk) else {
            self.next.buffer = payload;
            return None;
        };

        let took = self.wal.sync_duration();
        self.context.counters.count_frame(took, payload.len());
        if took >= SLOW_SYNC {
            warn!(?took, expected = ?SLOW_SYNC, "the disk is slow: syncing the log took too long");
        }

        Some(match appended {
            Ok(location) => {
                self.record_appended_frame(&location, payload);
                Ok(())
            }
            Err(error) => {
                let reason = chain(&error);
                error!(error = reason, "the log accepts no more writes");
                // Mark this store member as failed. If it has failed before, keep the original
                // reason.
                Err(self.context.failure.get_or_init(|| reason).clone())
            }
        })
    }

    /// Appends `payload` to the write-ahead log. While the disk is full, either retries or returns
    /// `None`, depending on `on_full_disk`.
    fn append_with_retries(
        &mut self,
        payload: &[u8],
        on_full_disk: OnFullDisk,
    ) -> Option<Result<FrameLocation, WalError>> {
        let identity = self.identity;
        let written = self.written;
        let mut has_warned = false;

        loop {
            match self
                .wal
                .append(payload, || encode_prologue(identity, &written))
            {
                // If the disk is full, retry later instead of failing, because openraft has already
                // accepted the log entries. New proposals are refused until there is space again.
                Err(WalError::NoRoom { source, .. })
                    if is_full(&source) && !self.context.stop.is_cancelled() =>
                {
                    if on_full_disk == OnFullDisk::Defer {
                        return None;
                    }
                    if !has_warned {
                        has_warned = true;
                        warn!(%source, "the disk is full: the log waits for free space");
                    }
                    std::thread::sleep(RETRY_INTERVAL);
                }
                outcome => return Some(outcome),
            }
        }
    }

    /// Records in the writer and in the in-memory Raft log that the buffered data has been written
    /// to disk at `location`.
    fn record_appended_frame(&mut self, location: &FrameLocation, payload: Vec<u8>) {
        let number = location.number();
        let bytes = payload.len() as u64;
        self.frames.push_back(Frame {
            number,
            last_index: self.next.highest_index.take(),
            bytes,
        });
        self.needed_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.written = self.next.durable;
        self.last_index = self.next.last_index;

        // Reuse the buffer's allocation for the next write to the log.
        self.next.buffer = payload;
        self.next.buffer.clear();

        self.log.lock().set_location(&self.next.log_ids, location);
        self.next.log_ids.clear();
    }

    /// Releases the log segment files that contain only purged entries.
    fn release(&mut self) {
        let Some(purged) = self.written.purged else {
            return;
        };
        while let Some(frame) = self.frames.front()
            && frame.last_index.is_none_or(|last| last <= purged.index)
        {
            self.needed_bytes.fetch_sub(frame.bytes, Ordering::Relaxed);
            self.frames.pop_front();
        }

        let first_needed_frame = self
            .frames
            .front()
            .map_or_else(|| self.wal.next_number(), |frame| frame.number);
        if let Err(error) = self.wal.release_before(first_needed_frame) {
            // Only warn: leftover segment files just waste disk space, and the next purge retries.
            warn!(
                error = chain(&error),
                "cannot release unused segments of the log"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use landbridge_kvstore_store::PutRequest;
    use openraft::storage::RaftLogStorage;

    use openraft::type_config::TypeConfigExt;

    use super::FRAME_BYTES;
    use crate::engine::batch::Batch;
    use crate::engine::identity::Identity;
    use crate::engine::log::LogContext;
    use crate::engine::storage::{Recovered, recover};
    use crate::engine::types::{Entry, Flushed, LogId, Payload, Proposal, TypeConfig};
    use crate::engine::{Command, EngineOptions};
    use crate::wal::Preallocation;
    use crate::wal::disk::{Disk, RealDisk};

    /// An entry that puts a value of `len` bytes.
    fn entry(index: u64, len: usize) -> Entry {
        let put = PutRequest {
            key: "k".into(),
            value: vec![1; len].into(),
            ..PutRequest::default()
        };
        let payload = Payload::Normal(Proposal(Arc::new(Batch::internal([Command::Put(put)]))));
        Entry {
            log_id: LogId::new_term_index(1, index),
            payload,
        }
    }

    fn open(options: &EngineOptions) -> Recovered {
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let identity = Identity::alone("test", &[], 1);
        recover(
            options,
            Some(identity),
            &disk,
            Preallocation::OnDemand,
            &LogContext::default(),
        )
        .unwrap()
    }

    /// Number of frames for puts with values of these lengths, if all of them wait for the disk at once.
    async fn frames(values: impl IntoIterator<Item = usize>) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        let Recovered {
            mut log,
            writer,
            queue,
            ..
        } = open(&EngineOptions::new(dir.path()));
        for (index, len) in (0..).zip(values) {
            log.append([entry(index, len)], Flushed::noop())
                .await
                .unwrap();
        }
        drop(log);
        let wal = tokio::task::spawn_blocking(|| writer.run(queue))
            .await
            .unwrap();
        wal.next_number() - 1
    }

    #[tokio::test]
    async fn waiting_writes_share_a_frame_unless_they_are_large() {
        assert_eq!(frames([10; 100]).await, 1);
        assert_eq!(frames([3 << 20; 5]).await, 3);
        assert_eq!(frames([]).await, 0);
    }

    #[tokio::test]
    async fn an_entry_of_a_frame_that_cannot_be_written_is_not_reported_as_durable() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = EngineOptions::new(dir.path());
        options.wal.segment_bytes = 1 << 16;
        let Recovered {
            mut log,
            writer,
            queue,
            ..
        } = open(&options);
        // A large frame needs a segment of its own, which cannot be created any more.
        std::fs::remove_dir_all(dir.path().join("wal")).unwrap();
        let (done, flushed) = TypeConfig::oneshot();
        log.append([entry(0, FRAME_BYTES)], Flushed::signal(done))
            .await
            .unwrap();
        drop(log);
        tokio::task::spawn_blocking(|| writer.run(queue))
            .await
            .unwrap();
        flushed.await.unwrap().unwrap_err();
    }
}
