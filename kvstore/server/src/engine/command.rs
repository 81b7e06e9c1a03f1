//! Commands of the replicated store, and their results.

use landbridge_kvstore_store::auth::{AuthCommand, AuthError, AuthOutcome, AuthStore, KeySet};
use landbridge_kvstore_store::{
    DeleteRequest, DeleteResponse, LeaseId, PutRequest, PutResponse, RangeError, StoreError,
    TxnLimits, TxnRequest, TxnResponse,
};

use super::Alarm;
use super::members::Attributes;
use super::state_machine::State;
use crate::planted::{PlantedBug, planted_once};

/// An operation that modifies the replicated store. Every member applies all commands in the same
/// order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Put(PutRequest),
    DeleteRange(DeleteRequest),
    Txn(TxnRequest),
    /// Discards the history before a revision.
    Compact {
        /// The oldest store revision that remains readable after the compaction.
        revision: i64,
    },
    /// Advances the store to a later revision and discards its history. This is needed after a
    /// restore, because clients may have seen revisions that the store no longer has.
    SkipRevisions {
        to: i64,
    },
    LeaseGrant {
        /// The lease ID, which is chosen by the member that proposes the command.
        id: LeaseId,
        ttl_seconds: i64,
    },
    /// Revokes a lease and deletes its keys.
    LeaseRevoke {
        id: LeaseId,
        /// The key ranges that the client may delete, or `None` for all keys. The command is
        /// refused if the lease has a key outside these ranges when the command is applied.
        within: Option<KeySet>,
    },
    /// Changes users and roles.
    Auth(AuthCommand),
    /// Publishes the name and the client URLs of a member. Each member does so when it starts.
    MemberAttributes {
        member_id: u64,
        name: String,
        client_urls: Vec<String>,
    },
    Alarm {
        alarm: Alarm,
        /// True raises the alarm, and false disarms it.
        raised: bool,
    },
}

impl Command {
    /// Applies the command from the Raft log entry at `index`, unless an active alarm forbids it.
    ///
    /// The result must be the same on all members, so it depends only on the command and the state.
    /// Limits that are configured per member are therefore checked before a command is proposed.
    pub(super) fn apply(&self, state: &mut State, index: u64) -> Result<Outcome, StoreError> {
        if let Some(refusal) = state.alarms.refuse(self) {
            return Err(refusal);
        }

        let store = &mut state.store;
        match self {
            // Tests inject this bug to make one member's data diverge from the rest of the cluster.
            Self::Put(put) if planted_once(PlantedBug::OtherValueAtOneMember) => store
                .put(&PutRequest {
                    value: "planted".into(),
                    ..put.clone()
                })
                .map(Outcome::Put),
            Self::Put(put) => store.put(put).map(Outcome::Put),
            Self::DeleteRange(delete) => store.delete(delete).map(Outcome::DeleteRange),
            Self::Txn(txn) => store
                .txn(
                    txn,
                    TxnLimits {
                        max_ops: usize::MAX,
                    },
                )
                .map(Outcome::Txn),
            Self::Compact { revision } => {
                // Compaction only marks the old revisions as unreadable. A background task frees
                // their memory later.
                store.compact(*revision)?;
                Ok(Outcome::Compacted)
            }
            Self::SkipRevisions { to } => {
                *store = store
                    .skip_to(*to)
                    .map_err(|_| StoreError::Range(RangeError::Compacted))?;
                Ok(Outcome::Compacted)
            }
            Self::LeaseGrant { id, ttl_seconds } => store
                .grant_lease(*id, *ttl_seconds)
                .map(|()| Outcome::LeaseGranted),
            Self::LeaseRevoke { id, within } => {
                // Revoking a lease deletes its keys, so the client must be allowed to delete them.
                let may_delete_keys = within
                    .as_ref()
                    .is_none_or(|allowed_keys| allowed_keys.contains_lease(store, *id));
                if !may_delete_keys {
                    return Err(AuthError::PermissionDenied.into());
                }
                store.revoke_lease(*id).map(|()| Outcome::LeaseRevoked)
            }
            Self::Auth(command) => {
                Ok(AuthStore::apply(&mut state.auth, command, index).map(Outcome::Auth)?)
            }
            Self::MemberAttributes {
                member_id,
                name,
                client_urls,
            } => {
                let attributes = Attributes {
                    name: name.clone(),
                    client_urls: client_urls.clone(),
                };
                state.members.publish(*member_id, attributes);
                Ok(Outcome::MemberPublished)
            }
            Self::Alarm { alarm, raised } => Ok(Outcome::Alarm(state.alarms.set(*alarm, *raised))),
        }
    }
}

/// The result of applying a command, together with the store revision and the Raft term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The result, or why the store refused the command.
    pub outcome: Result<Outcome, StoreError>,
    /// Revision of the store after the command.
    pub revision: i64,
    /// Term of the leader that accepted the command.
    pub term: u64,
}

/// The response of a store command that was applied successfully.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Put(PutResponse),
    DeleteRange(DeleteResponse),
    Txn(TxnResponse),
    Compacted,
    LeaseGranted,
    LeaseRevoked,
    Auth(AuthOutcome),
    MemberPublished,
    /// The result of raising or disarming an alarm. It is false only if the alarm to disarm was not
    /// active.
    Alarm(bool),
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_store::KeyRange;

    use super::*;

    /// Another client may attach a key after the permissions were checked.
    #[test]
    fn a_lease_with_a_key_outside_of_the_permitted_ranges_is_not_revoked() {
        let id = LeaseId::new(7).unwrap();
        let mut state = State::default();
        let mut apply = |command: Command| command.apply(&mut state, 1);
        let put = |key: &'static str| {
            Command::Put(PutRequest {
                key: key.into(),
                lease: Some(id),
                ..PutRequest::default()
            })
        };
        let revoke = |within: Option<KeyRange>| Command::LeaseRevoke {
            id,
            within: within.map(|range| [range].into_iter().collect()),
        };
        let permitted = || Some(KeyRange::Between("a".into(), "b".into()));
        apply(Command::LeaseGrant {
            id,
            ttl_seconds: 60,
        })
        .unwrap();
        apply(put("a/1")).unwrap();
        apply(put("b")).unwrap();
        assert_eq!(
            apply(revoke(permitted())),
            Err(StoreError::Auth(AuthError::PermissionDenied))
        );
        apply(Command::DeleteRange(DeleteRequest {
            range: KeyRange::Single("b".into()),
            prev_kv: false,
        }))
        .unwrap();
        assert_eq!(apply(revoke(permitted())), Ok(Outcome::LeaseRevoked));
        assert_eq!(apply(revoke(permitted())), Err(StoreError::LeaseNotFound));
        apply(Command::LeaseGrant {
            id,
            ttl_seconds: 60,
        })
        .unwrap();
        apply(put("b")).unwrap();
        assert_eq!(apply(revoke(None)), Ok(Outcome::LeaseRevoked));
    }
}
