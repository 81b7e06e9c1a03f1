//! A single engine on real files.

mod damage;
mod durability;
mod model;

use std::fs;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use landbridge_kvstore_server::engine::{Command, Engine, EngineOptions, OpenError};
use landbridge_kvstore_server::wal::{WalError, WalOptions};
use landbridge_kvstore_store::{KeyRange, LeaseId, PutRequest, RangeRequest, Store, StorePart};
use landbridge_lab::wait_until_async;

/// Environment variable with the data directory for a child process that writes until it is killed.
const VICTIM: &str = "LANDBRIDGE_TEST_VICTIM_ENGINE";
/// Limit for everything that a test waits for.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Small limits, so that a few commands fill several segments and cause snapshots.
fn options(dir: &Path) -> EngineOptions {
    EngineOptions {
        wal: WalOptions {
            segment_bytes: 4 << 10,
            spares: 1,
        },
        snapshot_entries: 20,
        election_timeout: Duration::from_millis(200),
        heartbeat: Duration::from_millis(50),
        ..EngineOptions::new(dir)
    }
}

/// Opens an engine whose data directory no other test uses.
///
/// It retries, because a process that another test starts holds a copy of the lock between its fork and its
/// exec.
async fn try_open(options: EngineOptions) -> Result<Engine, OpenError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match Engine::open(options.clone()).await {
            Err(OpenError::Wal(WalError::InUse { .. })) if Instant::now() < deadline => {}
            outcome => return outcome,
        }
    }
}

async fn open(dir: &Path) -> Engine {
    try_open(options(dir)).await.unwrap()
}

fn block_on<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(test)
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Command {
    Command::Put(PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    })
}

fn put_with_lease(key: &'static str, lease: LeaseId) -> Command {
    Command::Put(PutRequest {
        key: key.into(),
        lease: Some(lease),
        ..PutRequest::default()
    })
}

fn lease(id: i64) -> LeaseId {
    LeaseId::new(id).unwrap()
}

fn parts(engine: &Engine) -> Vec<StorePart> {
    engine.read(|store| store.parts().collect())
}

fn value(store: &Store, key: &str) -> Option<Bytes> {
    let range = KeyRange::Single(Bytes::copy_from_slice(key.as_bytes()));
    store
        .range(&RangeRequest::new(range))
        .unwrap()
        .kvs
        .first()
        .map(|kv| Bytes::copy_from_slice(kv.value()))
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    files
}

/// Waits until there is a snapshot that includes the entry `index`.
async fn snapshot_upto(dir: &Path, index: u64) -> PathBuf {
    let last = || files(&dir.join("snap")).pop();
    let reached = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_str().unwrap();
        name.strip_suffix(".snap")
            .is_some_and(|hex| u64::from_str_radix(hex, 16).unwrap() >= index)
    };
    wait_until_async("the snapshot", async || {
        last().as_ref().is_some_and(reached)
    })
    .await;
    last().unwrap()
}
