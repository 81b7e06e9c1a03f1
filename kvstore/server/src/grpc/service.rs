//! State and checks that all gRPC services share.

use std::sync::Arc;
use std::time::Duration;

use landbridge_kvstore_store::Store;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;

use super::auth::Passwords;
use super::proto::etcdserverpb as pb;
use super::status;
use super::watch::Hub;
use crate::access::{Access, AccessError, Authorizer, Credentials, PermissionChanges, Permissions};
use crate::compaction::CompactionMode;
use crate::engine::Engine;
use crate::open_files;

/// Maximum number of snapshots that are sent concurrently. Each snapshot occupies a thread.
const MAX_SNAPSHOTS: usize = 16;
/// Maximum number of pages of selective listings that are read concurrently. Each occupies a thread.
const MAX_SCANS: usize = 2;

/// The name of the request header in which a client states its etcd API version.
const CLIENT_VERSION: &str = "client-api-version";

/// Whether the client of a request states that it has the API of etcd 3.6 or newer.
///
/// A client can claim any version, so use the result only to format errors, never to skip a check.
pub(super) fn is_since_3_6(headers: &HeaderMap) -> bool {
    let version = headers
        .get(CLIENT_VERSION)
        .and_then(|version| version.to_str().ok());
    let mut numbers = version
        .into_iter()
        .flat_map(|version| version.split('.'))
        .map(str::parse::<u32>);
    matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) >= (3, 6))
}

/// The limits and intervals of the client API. Settings that also exist in etcd use etcd's default,
/// unless noted otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceSettings {
    /// The maximum size of a request in bytes. Corresponds to etcd's `--max-request-bytes`.
    pub max_request_bytes: usize,
    /// The maximum number of operations in a transaction. Corresponds to etcd's `--max-txn-ops`.
    pub max_txn_ops: usize,
    /// Interval of progress notifications for idle watches that requested them; etcd's
    /// `--watch-progress-notify-interval`.
    pub progress_interval: Duration,
    /// How much history is kept; etcd's `--auto-compaction-mode` and `--auto-compaction-retention`. One hour
    /// by default, as Cilium sets it for its cluster mesh. etcd's default keeps everything.
    pub compaction: CompactionMode,
    /// Timeout for a client's first bytes and, with HTTP/1, for the head of each request.
    pub head_timeout: Duration,
    /// Maximum number of open connections. A single user may hold seven eighths of them.
    /// Connections beyond the limit are closed.
    ///
    /// The default is the open file limit at the time these settings are created, minus a reserve
    /// for the log and for peer connections. See [`crate::raise_open_files`].
    pub max_connections: usize,
    /// The maximum number of concurrent streams per connection. Corresponds to etcd's
    /// `--max-concurrent-streams`.
    ///
    /// Each watch is a stream, so a low limit blocks clients with many watches. Without a limit, as in etcd,
    /// one connection could use up all memory, since every stream may buffer a request.
    pub max_streams: u32,
    /// Buffer limit in bytes. It applies separately to responses that clients have not read, and to
    /// large requests that are still arriving. At the limit, reads wait and requests are rejected.
    /// One connection may use an eighth of the response limit and half of the request limit.
    pub max_buffered_bytes: usize,
    /// The idle time after which the server sends an HTTP/2 ping, or `None` to disable pings.
    /// Corresponds to etcd's `--grpc-keepalive-interval`.
    pub ping_interval: Option<Duration>,
    /// Time to wait for the answer to a ping before the connection is closed; etcd's
    /// `--grpc-keepalive-timeout`.
    pub ping_timeout: Duration,
    /// Whether the latency of calls is measured; etcd's `--metrics=extensive`.
    pub measure_latency: bool,
    /// Unary calls that take this long are logged; etcd's `--warning-unary-request-duration`.
    pub slow_request: Duration,
}

impl Default for ServiceSettings {
    fn default() -> Self {
        Self {
            max_request_bytes: 3 << 19,
            max_txn_ops: 128,
            progress_interval: Duration::from_mins(10),
            compaction: CompactionMode::Periodic(Duration::from_hours(1)),
            head_timeout: Duration::from_secs(30),
            max_connections: open_files::max_connections(),
            max_streams: 1 << 14,
            max_buffered_bytes: 256 << 20,
            ping_interval: Some(Duration::from_hours(2)),
            ping_timeout: Duration::from_secs(20),
            measure_latency: false,
            slow_request: Duration::from_millis(300),
        }
    }
}

/// Implements all gRPC services of the etcd API. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Service(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    engine: Engine,
    watch_hub: Arc<Hub>,
    settings: ServiceSettings,
    authorizer: Authorizer,
    passwords: Passwords,
    /// Signals a loss of the leader, which ends the streams that require a leader.
    leader_losses: watch::Receiver<()>,
    stop: CancellationToken,
    advertise: Vec<String>,
    min_lease_seconds: i64,
    snapshot_permits: Arc<Semaphore>,
    scan_permits: Arc<Semaphore>,
    cluster_id: u64,
    member_id: u64,
    /// Tracks background tasks that outlive the request that started them, such as lock cleanup.
    tracker: TaskTracker,
}

impl Service {
    /// Creates the etcd API services on top of `engine`. Cancelling `stop` ends all gRPC streams.
    pub(crate) fn new(
        engine: Engine,
        settings: ServiceSettings,
        access: Access,
        leader_losses: watch::Receiver<()>,
        stop: CancellationToken,
        advertise: Vec<String>,
        min_lease_seconds: i64,
    ) -> Self {
        let status = engine.status();
        let authorizer = Authorizer::new(access, engine.clone());
        let watch_hub = Hub::new(engine.change_feed(), fastrand::u64(..));

        Self(Arc::new(Shared {
            engine,
            watch_hub,
            settings,
            authorizer,
            passwords: Passwords::default(),
            leader_losses,
            stop,
            advertise,
            min_lease_seconds,
            snapshot_permits: Arc::new(Semaphore::new(MAX_SNAPSHOTS)),
            scan_permits: Arc::new(Semaphore::new(MAX_SCANS)),
            cluster_id: status.cluster_id,
            member_id: status.member_id,
            tracker: TaskTracker::new(),
        }))
    }

    /// Returns the tracker for background tasks that outlive the request that started them. The
    /// tasks end when the server stops.
    pub(crate) fn tracker(&self) -> &TaskTracker {
        &self.0.tracker
    }

    pub(super) fn engine(&self) -> &Engine {
        &self.0.engine
    }

    pub(crate) fn watch_hub(&self) -> &Arc<Hub> {
        &self.0.watch_hub
    }

    /// Dispatches changes to watches, until the future is dropped.
    pub(crate) async fn run_watches(self) {
        Arc::clone(&self.0.watch_hub)
            .run(self.0.engine.clone())
            .await;
    }

    pub(crate) fn settings(&self) -> ServiceSettings {
        self.0.settings
    }

    /// The URLs that clients use to reach this member.
    pub(super) fn advertise(&self) -> &[String] {
        &self.0.advertise
    }

    /// The shortest time to live of a lease, in seconds.
    pub(super) fn min_lease_seconds(&self) -> i64 {
        self.0.min_lease_seconds
    }

    /// Returns a permit to send a snapshot.
    ///
    /// # Errors
    /// Fails if too many snapshots are already being sent.
    pub(super) fn snapshot_permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        let permit = Arc::clone(&self.0.snapshot_permits).try_acquire_owned();
        permit.map_err(|_| status::too_many_requests())
    }

    /// Waits for a permit to scan the store for one page of a selective listing. Clients get their
    /// permits in the order of their requests.
    pub(super) async fn scan_permit(&self) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.0.scan_permits).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }

    pub(super) fn authorizer(&self) -> &Authorizer {
        &self.0.authorizer
    }

    pub(super) fn passwords(&self) -> &Passwords {
        &self.0.passwords
    }

    pub(super) fn permission_changes(&self) -> PermissionChanges {
        self.0.authorizer.changes()
    }

    /// Returns the permissions of a client, as far as this member knows.
    pub(super) fn permissions(
        &self,
        credentials: &Credentials,
    ) -> Result<Arc<Permissions>, AccessError> {
        self.0
            .authorizer
            .permissions(&self.0.authorizer.identify(credentials)?)
    }

    /// Returns the permissions of a client if they pass `check`.
    ///
    /// A failed check is repeated once this member has caught up with the leader, because another
    /// member may have granted a role or issued the token a moment ago. A recent revocation is not
    /// detected here, but later, when the version of the returned permissions is checked.
    pub(super) async fn authorize(
        &self,
        credentials: &Credentials,
        check: impl Fn(&Permissions) -> Result<(), AccessError>,
    ) -> Result<Arc<Permissions>, AccessError> {
        let try_authorize = || {
            let permissions = self.permissions(credentials)?;
            check(&permissions).map(|()| permissions)
        };
        match try_authorize() {
            Err(error) if self.0.engine.read_barrier().await.is_err() => Err(error),
            Err(_) => try_authorize(),
            authorized => authorized,
        }
    }

    /// Returns a response header with the given revision and the current Raft term.
    pub(super) fn header(&self, revision: i64) -> pb::ResponseHeader {
        self.header_of_term(revision, self.0.engine.term())
    }

    /// Returns a response header with the current store revision and Raft term.
    pub(super) fn header_now(&self) -> pb::ResponseHeader {
        self.header(self.0.engine.read(Store::revision))
    }

    pub(super) fn header_of_term(&self, revision: i64, raft_term: u64) -> pb::ResponseHeader {
        let Shared {
            cluster_id,
            member_id,
            ..
        } = *self.0;
        pb::ResponseHeader {
            cluster_id,
            member_id,
            revision,
            raft_term,
        }
    }

    /// Checks the `client-api-version` and `hasleader` headers of a request.
    pub(super) fn check_headers(&self, headers: &HeaderMap) -> Result<(), Status> {
        let version = headers.get(CLIENT_VERSION);
        if version.is_some_and(|version| std::str::from_utf8(version.as_bytes()).is_err()) {
            return Err(status::invalid_client_api_version());
        }

        let needs_leader = headers
            .get("hasleader")
            .is_some_and(|value| value == "true");
        if needs_leader && !self.0.engine.has_leader() {
            return Err(status::no_leader());
        }
        Ok(())
    }

    /// Waits until the server stops or, if `needs_leader` is set, the cluster loses its leader.
    /// Returns the error with which a gRPC stream should then end.
    pub(super) async fn stream_end(&self, needs_leader: bool) -> Status {
        let mut losses = self.0.leader_losses.clone();
        // End the stream only if the Raft cluster loses its leader from now on, not for an earlier
        // loss.
        losses.mark_unchanged();
        tokio::select! {
            biased;
            () = self.0.stop.cancelled() => status::stopped(),
            Ok(()) = losses.changed(), if needs_leader => status::no_leader(),
        }
    }
}

/// Whether a request should fail while there is no leader, rather than wait.
pub(super) fn needs_leader(metadata: &MetadataMap) -> bool {
    metadata
        .get("hasleader")
        .is_some_and(|value| value == "true")
}
