//! A batch: the requests of one log entry.

use std::fmt;

use landbridge_kvstore_store::{Op, TxnRequest};

use super::Command;

/// Requests that are applied one after the other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Batch {
    pub(super) origin: Origin,
    pub(super) requests: Vec<Request>,
}

/// Identifies a batch. The member that created it answers its waiters when it applies the batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Origin {
    pub(super) member: u64,
    /// Random for each start of the member, so that a batch of an earlier run is not mistaken for one of this
    /// run. 0: no one waits.
    pub(super) session: u64,
    /// Number of the batch in its session.
    pub(super) sequence: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) command: Command,
    /// The revision of users and roles that authorized it. 0: it needs no authorization.
    pub(super) auth_revision: u64,
}

impl Batch {
    /// Commands of the member itself: no one waits for them, and they need no authorization.
    pub(super) fn internal(commands: impl IntoIterator<Item = Command>) -> Self {
        let requests = commands.into_iter().map(|command| Request {
            command,
            auth_revision: 0,
        });
        Self {
            origin: Origin::default(),
            requests: requests.collect(),
        }
    }
}

impl fmt::Display for Batch {
    /// Shows only the number of requests, because keys and values must not appear in logs.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} requests", self.requests.len())
    }
}

/// Approximate size of a command in bytes, in memory and in the log.
pub(super) fn weight(command: &Command) -> usize {
    /// Size without keys and values.
    const BASE: usize = 64;
    BASE + match command {
        Command::Put(put) => put.key.len() + put.value.len(),
        Command::Txn(txn) => txn_weight(txn),
        Command::DeleteRange(_)
        | Command::Compact { .. }
        | Command::SkipRevisions { .. }
        | Command::LeaseGrant { .. }
        | Command::LeaseRevoke { .. }
        | Command::Alarm { .. }
        // Short names, and rare.
        | Command::Auth(_)
        | Command::MemberAttributes { .. } => 0,
    }
}

fn txn_weight(txn: &TxnRequest) -> usize {
    const BASE: usize = 64;
    let ops = txn.success.iter().chain(&txn.failure).map(|op| match op {
        Op::Put(put) => BASE + put.key.len() + put.value.len(),
        Op::Txn(txn) => BASE + txn_weight(txn),
        Op::Range(_) | Op::Delete(_) => BASE,
    });
    ops.sum::<usize>() + txn.compare.len() * BASE
}
