//! Shares the Raft log writer between a dedicated thread and the callers of `append`.
//!
//! ```text
//! append ─► few requests, an empty queue and a fast disk ─► written and synced at once
//!       └─► otherwise: queue ─► thread ─► one frame of all waiting writes
//! ```
//!
//! Handing a write to another thread and being woken afterwards takes about as long as the disk
//! write itself. With many concurrent requests, that time is spent accepting further requests. A
//! single client, however, would pay this delay on every request.
//!
//! Invariants:
//! - Writes keep their order, in whichever thread they are written.
//! - A caller of `append` never waits for the writer thread, for disk space, or for a disk whose
//!   last sync was slow.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, TryLockError};
use std::time::Duration;

use tokio::sync::mpsc;

use super::Write;
use super::writer::{Writer, Written};
use crate::wal::Wal;

/// Log entries are written on the caller's thread only if the last disk sync took at most this long.
const FAST_SYNC: Duration = Duration::from_micros(500);

#[derive(Debug)]
pub(in crate::engine) struct SharedWriter {
    /// The writer that appends to the Raft log on disk, or `None` once the log is closed.
    writer: Mutex<Option<Writer>>,
    /// The number of writes that are queued for the writer thread. It is one higher until that
    /// thread has started, which keeps callers from writing directly before then.
    pending: AtomicUsize,
}

impl SharedWriter {
    pub(in crate::engine) fn new(writer: Writer) -> Self {
        Self {
            writer: Mutex::new(Some(writer)),
            pending: AtomicUsize::new(1),
        }
    }

    /// Writes queued changes to disk until the queue is closed, and returns the write-ahead log,
    /// which is still open. Blocks the thread.
    pub(in crate::engine) fn run(&self, mut queue: mpsc::Receiver<Write>) -> Wal {
        self.with_writer(Writer::start);
        self.pending.fetch_sub(1, Ordering::Release);
        while let Some(write) = queue.blocking_recv() {
            let written = self.with_writer(|writer| writer.write_all(write, &mut queue));
            self.pending.fetch_sub(written, Ordering::Release);
        }

        let writer = self.writer.lock().expect(NO_PANIC).take();
        writer.expect("the log is closed only here").close()
    }

    fn with_writer<R>(&self, act: impl FnOnce(&mut Writer) -> R) -> R {
        act(self
            .writer
            .lock()
            .expect(NO_PANIC)
            .as_mut()
            .expect("the log is open"))
    }

    /// Counts a write that is about to be queued for the writer thread.
    pub(super) fn add_pending(&self) {
        self.pending.fetch_add(1, Ordering::Relaxed);
    }

    /// Writes to the Raft log on the calling thread if no other write is pending and the last disk
    /// sync was fast. Otherwise returns the write, which the caller must queue for the writer
    /// thread.
    ///
    /// The caller must own the sending end of that queue, so that no write is queued during the
    /// call.
    pub(super) fn write_now(&self, write: Write) -> Option<Write> {
        if self.pending.load(Ordering::Acquire) > 0 {
            return Some(write);
        }

        let mut writer = match self.writer.try_lock() {
            Ok(writer) => writer,
            Err(TryLockError::WouldBlock | TryLockError::Poisoned(_)) => return Some(write),
        };
        match &mut *writer {
            Some(writer) if writer.sync_duration() <= FAST_SYNC => match writer.write_one(write) {
                Written::All => None,
                Written::Deferred => Some(Write::Deferred),
            },
            _ => Some(write),
        }
    }
}

const NO_PANIC: &str = "the writer has not panicked";

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use landbridge_kvstore_store::PutRequest;
    use openraft::storage::RaftLogStorage;
    use openraft::type_config::TypeConfigExt;

    use super::*;
    use crate::engine::Command;
    use crate::engine::batch::Batch;
    use crate::engine::crash_points::recovered;
    use crate::engine::log::LogStore;
    use crate::engine::storage::Recovered;
    use crate::engine::types::{Entry, Flushed, LogId, Membership, Payload, Proposal, TypeConfig};
    use crate::wal::disk::memory::MemoryDisk;

    const SMALL: usize = 10;
    const LARGE: usize = 100 << 10;

    /// The log of a single member. The test itself does the work of the writer's thread.
    struct Bench {
        disk: MemoryDisk,
        log: LogStore,
        writer: Arc<SharedWriter>,
        queue: mpsc::Receiver<Write>,
        next: u64,
    }

    impl Bench {
        fn new() -> Self {
            let disk = MemoryDisk::default();
            let Recovered {
                mut log,
                writer,
                queue,
                identity,
                ..
            } = recovered(&disk).unwrap();
            let writer = Arc::new(SharedWriter::new(writer));
            writer.with_writer(Writer::start);
            writer.pending.store(0, Ordering::Relaxed);
            let no_others = Membership::new(vec![], BTreeMap::new()).unwrap();
            log.enable_inline_writes(Arc::clone(&writer), identity.member_id, &no_others);
            Self {
                disk,
                log,
                writer,
                queue,
                next: 0,
            }
        }

        /// Appends an entry with a value of `len` bytes. The returned future completes when it is on disk.
        async fn append(&mut self, len: usize) -> BoxFuture<'static, bool> {
            let put = PutRequest {
                key: "k".into(),
                value: vec![1; len].into(),
                ..PutRequest::default()
            };
            let payload = Payload::Normal(Proposal(Arc::new(Batch::internal([Command::Put(put)]))));
            let entry = Entry {
                log_id: LogId::new_term_index(1, self.next),
                payload,
            };
            self.next += 1;
            let (done, flushed) = TypeConfig::oneshot();
            self.log
                .append([entry], Flushed::signal(done))
                .await
                .unwrap();
            Box::pin(async { matches!(flushed.await, Ok(Ok(()))) })
        }

        /// Runs the writer's thread once.
        fn run_thread(&mut self) {
            let first = self.queue.try_recv().unwrap();
            let written = self
                .writer
                .with_writer(|writer| writer.write_all(first, &mut self.queue));
            self.writer.pending.fetch_sub(written, Ordering::Release);
        }

        /// The indexes of the entries that a restart recovers.
        fn recovered(&self) -> Vec<u64> {
            let Recovered { log, .. } = recovered(&self.disk.after_kill()).unwrap();
            let log = log.memory();
            log.read(..)
                .map(|entry| entry.unwrap().log_id.index)
                .collect()
        }
    }

    #[tokio::test]
    async fn a_small_entry_is_written_at_once_unless_others_wait() {
        let mut bench = Bench::new();
        assert_eq!(bench.append(SMALL).await.now_or_never(), Some(true));
        let mut large = bench.append(LARGE).await;
        let mut behind = bench.append(SMALL).await;
        assert_eq!(
            ((&mut large).now_or_never(), (&mut behind).now_or_never()),
            (None, None)
        );
        assert_eq!(bench.recovered(), [0]);
        bench.run_thread();
        assert_eq!(
            (large.now_or_never(), behind.now_or_never()),
            (Some(true), Some(true))
        );
        assert_eq!(bench.append(SMALL).await.now_or_never(), Some(true));
        assert_eq!(bench.recovered(), [0, 1, 2, 3]);
    }

    #[tokio::test]
    async fn on_a_full_disk_the_thread_writes_the_entry() {
        let mut bench = Bench::new();
        bench.disk.set_capacity(Some(0));
        let mut waits = loop {
            let mut entry = bench.append(SMALL).await;
            if (&mut entry).now_or_never().is_none() {
                break entry;
            }
        };
        let mut behind = bench.append(SMALL).await;
        assert_eq!((&mut behind).now_or_never(), None);
        bench.disk.set_capacity(None);
        bench.run_thread();
        assert_eq!(
            ((&mut waits).now_or_never(), behind.now_or_never()),
            (Some(true), Some(true))
        );
        assert_eq!(bench.recovered(), (0..bench.next).collect::<Vec<_>>());
    }
}
