//! Errors of an engine, one enum for each operation.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use openraft::errors::{ClientWriteError, Fatal, ForwardToLeader, RaftError};

use super::identity::Identity;
use super::log::Failure;
use super::peers::Peers;
use super::snapshot::SnapshotError;
use super::types::TypeConfig;
use crate::wal::WalError;

/// The reasons for which the store engine can fail to start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("invalid setting of the store: {reason}")]
    Options { reason: String },
    /// The member has lost its data: it has run before, but its data directory is empty.
    #[error(
        "member {member_id:x} has already been bootstrapped, but its data directory is empty: run `etcdctl member remove \
         {member_id:x}` and `etcdctl member add {name} --peer-urls={peer_urls}`, then start it with \
         --initial-cluster-state=existing"
    )]
    DataLost {
        member_id: u64,
        name: String,
        peer_urls: String,
    },
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The write-ahead log passes its integrity checks, but its content is invalid.
    #[error(
        "the log in {path} cannot be replayed: use the version that wrote it, restore this member's data directory from a \
         backup, or remove the member and add it again, so that it copies the data of the other members"
    )]
    Log {
        path: PathBuf,
        source: Box<dyn Error + Send + Sync>,
    },
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// Earlier entries were purged from the log, but there is no snapshot that has them.
    #[error(
        "{path} has no snapshot of log entry {index}, with which the log continues: put it back, or remove the member and \
         add it again, so that it copies the data of the other members"
    )]
    SnapshotLost {
        path: PathBuf,
        /// The index of the last entry that was purged from the log.
        index: u64,
    },
    /// The member previously kept its write-ahead log in a different directory.
    #[error(
        "the log of this member is in {path}, not in {searched}: set --wal-dir to {path}, or move the log while the member \
         is stopped"
    )]
    LogElsewhere { path: PathBuf, searched: PathBuf },
    /// The Raft log is older than the member's snapshot.
    #[error(
        "{path} lacks the log that belongs to the snapshot beside it: put it back, or remove the member and add it again, \
         so that it copies the data of the other members"
    )]
    LogLost { path: PathBuf },
    #[error(
        "{path} is a snapshot of cluster {theirs:016x}, but the log beside it belongs to {ours:016x}: put the right \
         snapshot there"
    )]
    ForeignSnapshot {
        path: PathBuf,
        /// The cluster ID that is recorded in the snapshot file.
        theirs: u64,
        /// The cluster ID that is recorded in the write-ahead log.
        ours: u64,
    },
    #[error("cannot listen for other members on {url}")]
    Listen { url: String, source: io::Error },
    #[error(
        "the cluster has no leader after {waited:?}: check that a quorum of its members is running"
    )]
    NoLeader { waited: Duration },
    /// The member could not add itself to the cluster. This occurs only with
    /// [`ClusterState::Joining`](super::ClusterState::Joining).
    #[error(
        "{name} cannot join the cluster within {waited:?}: {reason}; check that the other members have a quorum, and that no other member uses {urls}"
    )]
    CannotJoin {
        waited: Duration,
        name: String,
        urls: String,
        reason: String,
    },
    /// This member's data differs from the data of the other members. This error is reported only
    /// with etcd's `--experimental-initial-corrupt-check`.
    #[error(
        "the data in {path} differ from those of the other members: remove this member and add it again, so that it copies \
         their data; if theirs are wrong, start it without the check"
    )]
    Differs { path: PathBuf },
    #[error(
        "the store failed during its start ({reason}): fix the cause and start the program again"
    )]
    Failed { reason: String },
    /// A call to the operating system failed.
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

impl OpenError {
    /// Adds the failed action and its file to an I/O error.
    pub(super) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            action,
            path: path.to_owned(),
            source,
        }
    }
}

/// Why a command failed, or why its result is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The cluster has no leader, so the command was not proposed.
    #[error("the cluster has no leader at the moment: try again")]
    NoLeader,
    /// This member is not the leader, so the command was not proposed.
    #[error("this member is not the leader: send the request to member {leader:016x}")]
    NotLeader { leader: u64 },
    /// The leader changed during the request. The command may have been applied.
    #[error(
        "the leader changed during the request: check whether the change was made, then try again"
    )]
    LeaderChanged,
    /// The cluster did not respond in time. The command may have been applied.
    #[error("the cluster did not answer in time: check that a quorum of its members is running")]
    TimedOut {
        /// Whether there is a leader, as far as this member knows.
        has_leader: bool,
    },
    /// The disk is full, or the store has reached its quota. The command was not proposed.
    #[error(
        "no space left for writes: free disk space, or delete keys and compact, then try again"
    )]
    NoSpace,
    #[error("the store is stopped: start it again")]
    Stopped,
    #[error(
        "this member was removed from its cluster: use another member; to bring it back, add it again with an empty data \
         directory"
    )]
    Removed,
    #[error(
        "the store accepts no requests after a failure ({reason}): fix the cause and restart the program"
    )]
    Io { reason: String },
}

impl ProposeError {
    pub(super) fn new(
        error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
        identity: Identity,
        failure: &Failure,
        peers: &Peers,
    ) -> Self {
        match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
                other_leader(&forward, identity)
                    .map_or(Self::NoLeader, |leader| Self::NotLeader { leader })
            }
            // openraft's other API errors are not expected here. They concern membership changes
            // and conditional writes, and proposing a store command involves neither.
            RaftError::APIError(_) => Self::LeaderChanged,
            RaftError::Fatal(fatal) => End::new(failure, peers, Some(&fatal)).into(),
        }
    }

    /// Whether the command may have been applied, so that it is not safe to repeat it.
    pub fn may_be_carried_out(&self) -> bool {
        match self {
            Self::NoLeader | Self::NotLeader { .. } | Self::NoSpace => false,
            // The command may take effect even if this member was removed from the cluster, because
            // it may have replicated the command while it was still the leader.
            Self::LeaderChanged
            | Self::TimedOut { .. }
            | Self::Stopped
            | Self::Removed
            | Self::Io { .. } => true,
        }
    }
}

/// Why a linearizable read failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("the cluster has no leader at the moment: try again")]
    NoLeader,
    #[error("this member is not the leader: send the request to member {leader:016x}")]
    NotLeader { leader: u64 },
    #[error("the cluster did not answer in time: check that a quorum of its members is running")]
    TimedOut,
    #[error("the store is stopped: start it again")]
    Stopped,
    #[error(
        "this member was removed from its cluster: use another member; to bring it back, add it again with an empty data \
         directory"
    )]
    Removed,
    #[error(
        "the store accepts no requests after a failure ({reason}): fix the cause and restart the program"
    )]
    Io { reason: String },
}

/// An error that occurred while shutting down the store engine. The engine has stopped regardless.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ShutdownError {
    #[error(
        "the {task} task of the store panicked ({reason}): report this with the log of the program"
    )]
    Panicked { task: &'static str, reason: String },
}

/// Returns the leader to which openraft redirects a request, unless it is unknown or this member.
fn other_leader(forward: &ForwardToLeader<TypeConfig>, identity: Identity) -> Option<u64> {
    forward
        .leader_id
        .filter(|leader| *leader != identity.member_id)
}

/// The reason why the store engine is no longer running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// The engine was shut down.
    Stopped,
    /// The member was removed from its cluster.
    Removed,
    Failed {
        reason: String,
    },
}

impl End {
    /// Determines why the engine has ended. `fatal` is openraft's error, if it reported one.
    pub(super) fn new(failure: &Failure, peers: &Peers, fatal: Option<&Fatal<TypeConfig>>) -> Self {
        if peers.is_removed() {
            return Self::Removed;
        }
        let reason = match fatal {
            Some(fatal) => failed(fatal, failure),
            None => failure.get().cloned(),
        };
        reason.map_or(Self::Stopped, |reason| Self::Failed { reason })
    }
}

impl From<End> for ProposeError {
    fn from(end: End) -> Self {
        match end {
            End::Stopped => Self::Stopped,
            End::Removed => Self::Removed,
            End::Failed { reason } => Self::Io { reason },
        }
    }
}

impl From<End> for ReadError {
    fn from(end: End) -> Self {
        match end {
            End::Stopped => Self::Stopped,
            End::Removed => Self::Removed,
            End::Failed { reason } => Self::Io { reason },
        }
    }
}

/// Returns why the engine failed, or `None` if it was shut down normally.
pub(super) fn failed(fatal: &Fatal<TypeConfig>, failure: &Failure) -> Option<String> {
    match (failure.get(), fatal) {
        (Some(reason), _) => Some(reason.clone()),
        (None, Fatal::Stopped) => None,
        (None, fatal) => Some(fatal.to_string()),
    }
}

/// Returns the engine's recorded failure, such as a disk error, or else the text of `error`.
pub(super) fn task_failed(error: &dyn Error, failure: &Failure) -> String {
    failure.get().cloned().unwrap_or_else(|| error.to_string())
}
