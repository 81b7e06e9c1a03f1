//! Settings and status of an engine.

use std::path::PathBuf;
use std::time::Duration;

use crate::listen::ListenUrl;
use crate::tls_settings::PeerTls;
use crate::wal::disk::RealDisk;
use crate::wal::{Wal, WalOptions};

// The default quota and the health interval are the same as in etcd.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
const HEALTH_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineOptions {
    /// The directory that holds the `wal` and `snap` directories, which only the current user can
    /// read.
    pub data_dir: PathBuf,
    /// Another directory for the log, for example on a disk of its own; etcd's `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    pub name: String,
    /// The cluster to create or join. Ignored if the data directory has a log.
    pub cluster: ClusterOptions,
    pub peers: PeerOptions,
    /// URLs for clients. The member publishes them to the cluster.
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
    /// A simple token expires if it is not used for this long.
    pub token_ttl: Duration,
    pub corrupt_checks: CorruptChecks,
    /// If set, membership changes that could cost the quorum are refused. `None` corresponds to
    /// etcd's
    /// `--strict-reconfig-check=false`.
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
    /// Do not start if the data differ from the other members'; etcd's
    /// `--experimental-initial-corrupt-check`.
    pub at_start: bool,
    /// Interval at which the leader compares all members, and raises an alarm for those that differ; etcd's
    /// `--experimental-corrupt-check-time`.
    pub every: Option<Duration>,
}

impl EngineOptions {
    /// Settings for a cluster of one member.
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

    /// How long a request may take, as in etcd: 5 s for disk and network, and the time of two elections.
    pub(super) fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + self.election_timeout * 2
    }

    /// The size limit of the store, if there is one.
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
    /// All members, including this one; etcd's `--initial-cluster`. All of them need the same list.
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
    /// URLs under which other members reach this one.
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
    /// The leader, as far as this member knows.
    pub leader: Option<u64>,
    /// Whether this member leads.
    pub is_leader: bool,
    pub term: u64,
    /// Index of the last entry known to be committed.
    pub committed_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// The approximate size of the store in bytes. This is the size that the quota limits.
    pub store_bytes: u64,
    /// Size of all files: log and snapshots.
    pub disk_bytes: u64,
    /// `disk_bytes` without the unused part of the log.
    pub used_bytes: u64,
}
