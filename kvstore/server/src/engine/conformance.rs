//! Runs openraft's storage test suite. After each test the log on disk is compared with the one in memory.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use openraft::StorageError;
use openraft::storage::RaftLogStorage;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::EngineOptions;
use super::identity::Identity;
use super::log::{LogContext, LogStore, MemoryLog, ReadError, Replay, SharedLog, SharedWriter};
use super::state_machine::{DirLock, Shared, Snapshots, StateMachine};
use super::storage::{Recovered, recover};
use super::types::{Entry, TypeConfig};
use crate::platform::Platform;
use crate::wal::disk::RealDisk;
use crate::wal::{self, Preallocation, Wal, WalOptions};

const WAL: WalOptions = WalOptions {
    segment_bytes: 16 << 10,
    spares: 1,
};

struct Builder;

/// The files of a test. They are checked after the test has dropped its log.
struct Disk {
    dir: TempDir,
    log: SharedLog,
    writer: Option<JoinHandle<Wal>>,
}

impl Drop for Disk {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        drop(self.writer.take().unwrap().join().unwrap());
        // The suite has logs that begin with index 1 but were not purged. Our log refuses these.
        let first = self.log.lock().first_index();
        if self.log.lock().purged.map_or(0, |purged| purged.index + 1) != first {
            return;
        }
        let (_wal, recovery) = Wal::open(&self.dir.path().join("wal"), WAL, b"").unwrap();
        let mut replay = Replay::default();
        for frame in &recovery.frames {
            replay.frame(frame.number, &frame.payload, None);
        }
        let (disk, _) = replay
            .finish(&recovery.prologue.unwrap())
            .unwrap()
            .into_parts();
        let memory = self.log.lock();
        let entries = |log: &MemoryLog| {
            log.read(..)
                .collect::<Result<Vec<Entry>, ReadError>>()
                .unwrap()
        };
        assert_eq!(entries(&disk), entries(&memory));
        assert_eq!((disk.purged, disk.vote), (memory.purged, memory.vote));
    }
}

fn options(dir: PathBuf) -> EngineOptions {
    EngineOptions {
        wal: WAL,
        ..EngineOptions::new(dir)
    }
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, Disk> for Builder {
    async fn build(&self) -> Result<(Disk, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let options = options(dir.path().to_owned());
        let context = LogContext::default();
        let disk: Arc<dyn wal::disk::Disk> = Arc::new(RealDisk);
        let identity = Identity::alone("test", &[], 1);
        let recovered = recover(
            &options,
            Some(identity),
            &disk,
            Preallocation::Background,
            &context,
        );
        let Recovered {
            mut log,
            writer,
            queue,
            state,
            snapshot,
            ..
        } = recovered.unwrap();
        assert!(snapshot.is_none());
        let shared_log = log.get_log_reader().await;
        let writer = Arc::new(SharedWriter::new(writer));
        log.enable_inline_writes(
            Arc::clone(&writer),
            identity.member_id,
            state.membership.membership(),
        );
        let writer = Some(std::thread::spawn(move || writer.run(queue)));
        let snapshots = Snapshots {
            platform: Platform::default(),
            dir: dir.path().join("snap"),
            cluster_id: identity.cluster_id,
            current: Arc::default(),
            dir_lock: DirLock::default(),
            newest: tokio::sync::watch::Sender::new(0),
            counters: context.counters,
            stop: context.stop,
        };
        let options = EngineOptions::new(dir.path());
        let shared = Shared::new(
            state,
            identity.member_id,
            1,
            &options,
            &Platform::default().clock,
            Arc::default(),
        );
        let state_machine = StateMachine {
            shared: Arc::new(shared),
            snapshots,
        };
        Ok((
            Disk {
                dir,
                log: shared_log,
                writer,
            },
            log,
            state_machine,
        ))
    }
}

#[test]
fn log_and_state_machine_pass_openrafts_suite() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(Suite::test_all(Builder)).unwrap();
}
