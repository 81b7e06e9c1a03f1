//! The settings and the status of a member's replicated storage engine.

use std::path::PathBuf;
use std::time::Duration;

use crate::listen::ListenUrl;
use crate::tls_settings::PeerTls;
use crate::wal::disk::RealDisk;
use crate::wal::{Wal, WalOptions};

// Both defaults match etcd. The first limits the size of the store. The second is how long a new
// leader observes which members are connected before it accepts membership changes that could break
// quorum.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
const HEALTH_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineOptions {
    /// The directory that holds the `wal` and `snap` directories, which only the current user can
    /// read.
    pub data_dir: PathBuf,
    /// A separate directory for the write-ahead log, for example on a dedicated disk. Corresponds
    /// to etcd's `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    pub name: String,
    /// The cluster to create or join. Ignored if the data directory has a log.
    pub cluster: ClusterOptions,
    pub peers: PeerOptions,
    /// The URLs at which clients reach this member. The member publishes them to the cluster.
    pub client_urls: Vec<String>,
    /// The maximum number of learners; etcd's `--max-learners`.
    pub max_learners: usize,
    pub wal: WalOptions,
    /// The usual number of requests between two snapshots. A snapshot is taken sooner if the
    /// requests are very large, and later if the store is much larger than the changes.
    pub snapshot_entries: u64,
    /// The maximum size of the store, including history; etcd's `--quota-backend-bytes`. 0 selects
    /// the default of 2 GiB, and a negative value disables the limit.
    ///
    /// When the quota is reached, the store raises an alarm and refuses writes until an operator
    /// frees space and disarms the alarm.
    pub quota_bytes: i64,
    /// How long a member waits without contact to a leader before it starts an election. Votes have
    /// to arrive within half of this time.
    pub election_timeout: Duration,
    /// Interval of the leader's heartbeats.
    pub heartbeat: Duration,
    /// Requests that take this long to apply are logged; etcd's `--warning-apply-duration`.
    pub slow_apply: Duration,
    /// How long a simple (non-JWT) auth token may go unused before it expires.
    pub token_ttl: Duration,
    pub corrupt_checks: CorruptChecks,
    /// If set, membership changes that could cost the quorum are refused. `None` corresponds to
    /// etcd's `--strict-reconfig-check=false`.
    ///
    /// The duration is how long the leader has to run before it can tell which members stay
    /// connected. Until then the leader refuses such changes, unless it is the only member.
    pub strict_reconfig_check: Option<Duration>,
}

/// Configures when members compare a checksum of all keys. As in etcd, the checks are off by
/// default.
///
/// For a large store a check takes some seconds of processor time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CorruptChecks {
    /// Whether the member refuses to start if its data differs from the other members' data; etcd's
    /// `--experimental-initial-corrupt-check`.
    pub at_start: bool,
    /// The interval at which the leader compares the checksums of all members, and raises an alarm
    /// for each member that differs; etcd's `--experimental-corrupt-check-time`.
    pub every: Option<Duration>,
}

impl EngineOptions {
    /// Returns the default settings for a single-member cluster.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self {
            data_dir: data_dir.into(),
            wal_dir: None,
            name: "default".to_owned(),
            cluster: ClusterOptions::default(),
            peers: PeerOptions::default(),
            client_urls: Vec::new(),
            max_learners: 1,
            wal: WalOptions::default(),
            snapshot_entries: 10_000,
            quota_bytes: 0,
            election_timeout: Duration::from_secs(1),
            heartbeat: Duration::from_millis(100),
            slow_apply: Duration::from_millis(100),
            token_ttl: Duration::from_mins(5),
            strict_reconfig_check: Some(HEALTH_INTERVAL),
            corrupt_checks: CorruptChecks::default(),
        }
    }
}

impl EngineOptions {
    pub(super) fn log_dir(&self) -> PathBuf {
        self.wal_dir
            .clone()
            .unwrap_or_else(|| self.data_dir.join("wal"))
    }

    /// Returns whether the member already has a log, in which case [`EngineOptions::cluster`] is
    /// ignored.
    pub fn has_log(&self) -> bool {
        Wal::exists(&RealDisk, &self.log_dir())
    }

    /// Returns the request timeout. As in etcd, it allows 5 s for the disk and the network, plus
    /// two election timeouts.
    pub(super) fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + self.election_timeout * 2
    }

    /// Returns the size limit of the store in bytes, or `None` if the limit is disabled.
    pub(super) fn quota(&self) -> Option<u64> {
        match self.quota_bytes {
            0 => Some(DEFAULT_QUOTA_BYTES),
            bytes => u64::try_from(bytes).ok(),
        }
    }
}

/// The cluster that a member with an empty data directory creates or joins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterOptions {
    /// The initial cluster members, including the local member; etcd's `--initial-cluster`. Every
    /// member must be configured with the same list.
    ///
    /// An empty list creates a single-member cluster with a random ID.
    pub initial: Vec<InitialMember>,
    pub state: ClusterState,
    /// Distinguishes clusters with the same members; etcd's `--initial-cluster-token`.
    pub token: String,
    /// Removes all other members at startup, to recover from a permanent loss of quorum; etcd's
    /// `--force-new-cluster`.
    pub force_new: bool,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            initial: Vec::new(),
            state: ClusterState::New,
            token: "landbridge".to_owned(),
            force_new: false,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    pub name: String,
    pub peer_urls: Vec<String>,
}

/// Whether a new member creates a cluster or joins a running cluster. Corresponds to etcd's
/// `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// All initial members create the cluster together.
    New,
    /// The member joins a running cluster, to which it has been added.
    Existing,
    /// The member adds itself to a running cluster. An earlier member at the same URLs, which has lost its
    /// data, is removed first. In etcd, an operator does both.
    Joining,
}

/// The settings for communication with other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerOptions {
    /// The URLs to listen on for other members. A single-member cluster does not need any.
    pub listen: Vec<ListenUrl>,
    /// The URLs at which other members reach this member.
    pub advertise: Vec<String>,
    /// The TLS settings for connections between members. They are required for `https` peer URLs.
    pub tls: Option<PeerTls>,
}

impl Default for PeerOptions {
    fn default() -> Self {
        Self {
            listen: Vec::new(),
            advertise: vec!["http://localhost:2380".to_owned()],
            tls: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineStatus {
    /// The cluster ID. It is never 0, and stays the same as long as the cluster keeps its data.
    pub cluster_id: u64,
    /// The member ID. It is never 0 and never changes.
    pub member_id: u64,
    pub name: String,
    pub peer_urls: Vec<String>,
    /// The member ID of the current leader, if this member knows it.
    pub leader: Option<u64>,
    /// Whether this member is the Raft leader.
    pub is_leader: bool,
    pub term: u64,
    /// The index of the last Raft log entry that is known to be committed.
    pub committed_index: u64,
    /// The index of the last Raft log entry that was applied to the store.
    pub applied_index: u64,
    /// The approximate size of the store in bytes. This is the size that the quota limits.
    pub store_bytes: u64,
    /// The total size in bytes of the log and snapshot files.
    pub disk_bytes: u64,
    /// The size in bytes of the log and snapshot files, excluding unused space in the log files.
    pub used_bytes: u64,
}
