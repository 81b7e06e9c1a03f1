//! Starts our store in this process, and etcd as a child process.
//!
//! Each sequence gets new stores. Both listen on loopback and have the same limits.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use landbridge_kvstore_server::engine::EngineOptions;
use landbridge_kvstore_server::wal::WalOptions;
use landbridge_kvstore_server::{
    Access, AuthOptions, ListenUrl, Server, ServerOptions, ServiceSettings,
};
use landbridge_lab::{Etcd, EtcdMember};
use tempfile::TempDir;
use tonic::transport::Channel;

/// Limit for requests. Small, so that tests can exceed it often.
pub(crate) const MAX_REQUEST_BYTES: usize = 16 << 10;
/// The minimum, because the strength of password hashes does not matter here.
const BCRYPT_COST: u32 = 4;
/// Interval of progress notifications: the minimum that etcd accepts.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for each response. Long enough for a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_mins(2);

/// A pair: one value for our store, one for etcd.
#[derive(Clone, Debug, Default)]
pub(crate) struct Both<T> {
    pub ours: T,
    pub etcd: T,
}

impl<T> Both<T> {
    /// Both values, with the names of their stores.
    pub(crate) fn each(&mut self) -> [(&'static str, &mut T); 2] {
        [("ours", &mut self.ours), ("etcd", &mut self.etcd)]
    }
}

pub(crate) struct Stores {
    ours: Ours,
    etcd: Etcd,
    _etcd_folder: TempDir,
}

impl Stores {
    pub(crate) async fn start(etcd: &Path, has_users: bool) -> Self {
        let folder = folder();
        let etcd = start_etcd(etcd, folder.path(), has_users).await;
        Self {
            ours: Ours::start().await,
            etcd,
            _etcd_folder: folder,
        }
    }

    pub(crate) async fn connect(&self) -> Both<Channel> {
        Both {
            ours: connect(&self.ours.endpoint()).await,
            etcd: connect(&self.etcd.endpoint).await,
        }
    }

    pub(crate) async fn stop(self) {
        self.ours.server.shutdown().await.unwrap();
    }
}

async fn connect(endpoint: &str) -> Channel {
    let channel = Channel::from_shared(endpoint.to_owned()).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match channel.connect().await {
            Ok(channel) => return channel,
            Err(error) => assert!(Instant::now() < deadline, "{endpoint}: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Disk space for all concurrent sequences, in bytes. The log of each etcd starts with two files of 64 MiB.
const REQUIRED_BYTES: u64 = 4 << 30;

/// A directory in memory if there is enough space, because that is faster. Otherwise one on disk.
fn folder() -> TempDir {
    let memory = Path::new("/dev/shm");
    let folder = tempfile::Builder::new();
    let free = rustix::fs::statvfs(memory).map_or(0, |about| about.f_bavail * about.f_frsize);
    if free >= REQUIRED_BYTES {
        folder.tempdir_in(memory)
    } else {
        folder.tempdir()
    }
    .unwrap()
}

struct Ours {
    server: Server,
    _folder: TempDir,
}

impl Ours {
    async fn start() -> Self {
        let folder = folder();
        let engine = EngineOptions {
            wal: WalOptions {
                segment_bytes: 4 << 20,
                spares: 0,
            },
            ..EngineOptions::new(folder.path())
        };
        let listen = vec![ListenUrl::http("127.0.0.1:0".parse().unwrap())];
        let access = Access::Store(AuthOptions {
            bcrypt_cost: BCRYPT_COST,
            ..AuthOptions::default()
        });
        let options = ServerOptions {
            engine,
            listen,
            listen_metrics: Vec::new(),
            advertise: Vec::new(),
            tls: None,
            access,
            web_pages: landbridge_kvstore_server::WebPages::default(),
        };
        let settings = ServiceSettings {
            max_request_bytes: MAX_REQUEST_BYTES,
            progress_interval: PROGRESS_INTERVAL,
            ..ServiceSettings::default()
        };
        let server = Server::start_with(options, settings).await.unwrap();
        Self {
            server,
            _folder: folder,
        }
    }

    fn endpoint(&self) -> String {
        format!("http://{}", self.server.local_addr().unwrap())
    }
}

/// Starts a real etcd with its data in `folder`.
async fn start_etcd(binary: &Path, folder: &Path, has_users: bool) -> Etcd {
    let mut command = Command::new(binary);
    let (size, cost) = (MAX_REQUEST_BYTES.to_string(), BCRYPT_COST.to_string());
    command.args(["--max-request-bytes", &size, "--bcrypt-cost", &cost]);
    let interval = format!("{}ms", PROGRESS_INTERVAL.as_millis());
    command.args([
        "--experimental-watch-progress-notify-interval",
        &interval,
        "--log-level",
        "panic",
    ]);
    if has_users {
        // Otherwise a deleted user still gets tokens until etcd commits its batch of changes.
        command.args(["--backend-batch-limit", "1"]);
    }
    // Ten etcds share a few processors. One thread each reduces context switches, and a larger heap reduces
    // garbage collection.
    command
        .arg("--unsafe-no-fsync")
        .envs([("GOMAXPROCS", "1"), ("GOGC", "800")]);
    let mut etcd = EtcdMember::single(folder).unwrap().spawn(command).unwrap();
    let ready = tokio::task::spawn_blocking(move || etcd.wait_until_ready().map(|()| etcd));
    ready.await.unwrap().unwrap()
}
