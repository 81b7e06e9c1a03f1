//! Alarms: a problem of a member that makes the whole cluster refuse writes, until an operator disarms the
//! alarm.
//!
//! Commands raise and disarm alarms, so that every member refuses the same requests. As in etcd 3.5, NOSPACE
//! refuses commands that need more space, and CORRUPT refuses all changes. Reads are always allowed.

use std::collections::BTreeSet;

use landbridge_kvstore_store::{Op, StoreError, TxnRequest};

use super::Command;

/// The kind of an alarm. The variants are in the same order as etcd's alarm type numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    /// The store has reached its quota.
    NoSpace,
    /// The members of the cluster disagree about the stored data.
    Corrupt,
}

impl AlarmKind {
    /// Returns the name that etcd uses for this kind of alarm.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alarm {
    pub kind: AlarmKind,
    /// The ID of the member for which the alarm was raised. As in etcd, the ID does not have to
    /// belong to an existing member.
    pub member_id: u64,
}

/// The set of NOSPACE and CORRUPT alarms that are currently active in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Alarms(BTreeSet<Alarm>);

impl Alarms {
    pub(super) fn iter(&self) -> impl Iterator<Item = Alarm> {
        self.0.iter().copied()
    }

    /// Raises or disarms an alarm. Returns false only when disarming an alarm that was not raised.
    pub(super) fn set(&mut self, alarm: Alarm, raised: bool) -> bool {
        if raised {
            self.0.insert(alarm);
            true
        } else {
            self.0.remove(&alarm)
        }
    }

    pub(super) fn has(&self, kind: AlarmKind) -> bool {
        self.0.iter().any(|alarm| alarm.kind == kind)
    }

    /// Returns the error for a command that an active alarm forbids, or `None` if the command is
    /// allowed.
    pub(super) fn refuse(&self, command: &Command) -> Option<StoreError> {
        let changes_store = match command {
            Command::Put(_)
            | Command::DeleteRange(_)
            | Command::Txn(_)
            | Command::Compact { .. }
            | Command::SkipRevisions { .. }
            | Command::LeaseGrant { .. }
            | Command::LeaseRevoke { .. } => true,
            Command::Alarm { .. } | Command::Auth(_) | Command::MemberAttributes { .. } => false,
        };
        if changes_store && self.has(AlarmKind::Corrupt) {
            return Some(StoreError::Corrupt);
        }

        (self.has(AlarmKind::NoSpace) && grows(command)).then_some(StoreError::NoSpace)
    }
}

impl FromIterator<Alarm> for Alarms {
    fn from_iter<Iter: IntoIterator<Item = Alarm>>(alarms: Iter) -> Self {
        Self(alarms.into_iter().collect())
    }
}

/// Returns whether a command may increase the size of the store. A transaction may do so if its
/// success or failure branch contains a put.
pub(super) fn grows(command: &Command) -> bool {
    match command {
        Command::Put(_) | Command::LeaseGrant { .. } => true,
        Command::Txn(txn) => contains_put(txn),
        Command::DeleteRange(_)
        | Command::Compact { .. }
        | Command::SkipRevisions { .. }
        | Command::LeaseRevoke { .. }
        | Command::Alarm { .. }
        | Command::Auth(_)
        | Command::MemberAttributes { .. } => false,
    }
}

fn contains_put(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match op {
        Op::Put(_) => true,
        Op::Txn(txn) => contains_put(txn),
        Op::Range(_) | Op::Delete(_) => false,
    })
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_store::{DeleteRequest, KeyRange, PutRequest};

    use super::*;

    fn put() -> PutRequest {
        PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        }
    }

    #[test]
    fn nospace_refuses_growing_commands_and_corrupt_refuses_all_changes() {
        let nested = TxnRequest {
            failure: vec![Op::Put(put())],
            ..TxnRequest::default()
        };
        let growing = [
            Command::Put(put()),
            Command::Txn(TxnRequest {
                success: vec![Op::Txn(nested)],
                ..TxnRequest::default()
            }),
        ];
        let delete = DeleteRequest {
            range: KeyRange::Single("k".into()),
            prev_kv: false,
        };
        let others = [
            Command::DeleteRange(delete),
            Command::Compact { revision: 2 },
        ];
        let mut alarms = Alarms::default();
        assert!(
            growing
                .iter()
                .chain(&others)
                .all(|command| alarms.refuse(command).is_none())
        );
        let full = Alarm {
            kind: AlarmKind::NoSpace,
            member_id: 7,
        };
        assert!(alarms.set(full, true));
        assert!(
            growing
                .iter()
                .all(|command| alarms.refuse(command) == Some(StoreError::NoSpace))
        );
        assert!(
            others
                .iter()
                .all(|command| alarms.refuse(command).is_none())
        );
        alarms.set(
            Alarm {
                kind: AlarmKind::Corrupt,
                member_id: 7,
            },
            true,
        );
        assert!(
            growing
                .iter()
                .chain(&others)
                .all(|command| alarms.refuse(command) == Some(StoreError::Corrupt))
        );
        // An alarm can always be disarmed.
        let clear = Command::Alarm {
            alarm: full,
            raised: false,
        };
        assert_eq!(alarms.refuse(&clear), None);
        assert!(alarms.set(full, false) && !alarms.set(full, false));
    }
}
