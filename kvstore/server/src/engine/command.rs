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

/// A change of the store. Every member applies all commands in the same order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Put(PutRequest),
    DeleteRange(DeleteRequest),
    Txn(TxnRequest),
    /// Discards the history before a revision.
    Compact {
        /// The oldest revision that is kept.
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
    /// Applies the command. The result depends only on the command and the state, so that it is the same on
    /// all members.
    ///
    /// Limits in the options of a member are checked before a command is proposed.
    pub(super) fn apply(&self, state: &mut State, index: u64) -> Result<Outcome, StoreError> {
        if let Some(refusal) = state.alarms.refuse(self) {
            return Err(refusal);
        }

        let store = &mut state.store;
        match self {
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
                // The module `compaction` frees the memory later.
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
                if within
                    .as_ref()
                    .is_some_and(|within| !within.contains_lease(store, *id))
                {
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

/// An applied command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The result, or why the store refused the command.
    pub outcome: Result<Outcome, StoreError>,
    /// Revision of the store after the command.
    pub revision: i64,
    /// Term of the leader that accepted the command.
    pub term: u64,
}

/// Result of a command.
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
    /// False only if the command tried to disarm an alarm that was not raised.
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
