//! A batch is a group of requests that are replicated together as one Raft log entry.

use std::fmt;

use landbridge_kvstore_store::{Op, TxnRequest};

use super::Command;

/// A group of requests that are replicated as one Raft log entry and applied in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Batch {
    pub(super) origin: Origin,
    pub(super) requests: Vec<Request>,
}

/// Identifies a batch of requests, so that the member that created the batch can answer the waiting
/// callers when it applies the batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Origin {
    pub(super) member: u64,
    /// A random number chosen at each start of the member, so that batches from an earlier run are
    /// not mistaken for batches from this run. 0 means that no caller waits for the batch.
    pub(super) session: u64,
    /// The sequence number of the batch within the current run of the member.
    pub(super) sequence: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) command: Command,
    /// The revision of the store's users and roles at the time when the command was authorized, or
    /// 0 if it needs no authorization.
    pub(super) auth_revision: u64,
}

impl Batch {
    /// Creates a batch of commands that the member issues itself. No caller waits for these
    /// commands, and they need no authorization.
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
    /// The estimated size of a command in bytes, excluding its keys and values.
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
// Commands that change auth settings or member attributes are rare and small, so the size estimate
// ignores their contents.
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
