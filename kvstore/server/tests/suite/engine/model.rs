//! Compares the engine with a plain store, through random commands and restarts.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use landbridge_kvstore_server::engine::{Applied, Command, EngineOptions, Outcome};
use landbridge_kvstore_store::auth::{AuthChange, AuthCommand, AuthStore};
use landbridge_kvstore_store::{
    Compare, CompareOperator, CompareTarget, DeleteRequest, KeyRange, Op, PutRequest, RangeError,
    Store, StoreError, TxnLimits, TxnRequest,
};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;

use super::{block_on, lease, options, put, try_open};

#[derive(Clone, Debug)]
enum Step {
    Propose(Command),
    /// Concurrent puts of different keys.
    ProposeMany(u8),
    Reopen,
    /// Drops the engine without a shutdown.
    Drop,
}

fn any_key() -> impl Strategy<Value = Bytes> {
    prop::sample::select(vec!["a", "a/b", "b", "b\0", "c"]).prop_map(Bytes::from)
}

fn any_op() -> impl Strategy<Value = Op> {
    let value = prop::collection::vec(any::<u8>(), 0..300);
    prop_oneof![
        4 => (any_key(), value, prop::option::of(1i64..4)).prop_map(|(key, value, id)| {
            Op::Put(PutRequest { key, value: value.into(), lease: id.map(lease), ..PutRequest::default() })
        }),
        1 => any_key().prop_map(|key| Op::Delete(DeleteRequest { range: KeyRange::prefix(&key), prev_kv: true })),
    ]
}

fn any_command() -> impl Strategy<Value = Command> {
    let compare = (any_key(), 0i64..3).prop_map(|(key, version)| Compare {
        range: KeyRange::Single(key),
        operator: CompareOperator::Greater,
        target: CompareTarget::Version(version),
    });
    let ops = || prop::collection::vec(any_op(), 0..3);
    let txn = (prop::collection::vec(compare, 0..2), ops(), ops());
    prop_oneof![
        6 => any_op().prop_map(|op| match op {
            Op::Put(put) => Command::Put(put),
            Op::Delete(delete) => Command::DeleteRange(delete),
            Op::Range(_) | Op::Txn(_) => unreachable!("not generated"),
        }),
        3 => txn.prop_map(|(compare, success, failure)| Command::Txn(TxnRequest { compare, success, failure })),
        2 => (1i64..4).prop_map(|id| Command::LeaseGrant { id: lease(id), ttl_seconds: 3600 }),
        1 => (1i64..4).prop_map(|id| Command::LeaseRevoke { id: lease(id), within: None }),
        1 => (1i64..60).prop_map(|revision| Command::Compact { revision }),
        1 => (1i64..200).prop_map(|to| Command::SkipRevisions { to }),
        2 => any_change().prop_map(|change| Command::Auth(AuthCommand { by: "root".into(), change })),
    ]
}

fn any_change() -> impl Strategy<Value = AuthChange> {
    let name = || prop::sample::select(vec!["root", "a", "b"]).prop_map(str::to_owned);
    prop_oneof![
        Just(AuthChange::Enable),
        Just(AuthChange::Disable),
        (name(), any::<bool>()).prop_map(|(name, no_password)| AuthChange::UserAdd {
            name,
            password_hash: "hash".into(),
            no_password
        }),
        name().prop_map(|name| AuthChange::UserDelete { name }),
        name().prop_map(|name| AuthChange::RoleAdd { name }),
        (name(), name()).prop_map(|(user, role)| AuthChange::UserGrantRole { user, role }),
    ]
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        30 => any_command().prop_map(Step::Propose),
        2 => (1u8..40).prop_map(Step::ProposeMany),
        1 => Just(Step::Reopen),
        1 => Just(Step::Drop),
    ]
}

/// Applies a command to the plain store.
fn apply(
    (store, auth): &mut (Store, Arc<AuthStore>),
    command: &Command,
) -> Result<Outcome, StoreError> {
    match command {
        Command::Put(put) => store.put(put).map(Outcome::Put),
        Command::DeleteRange(delete) => store.delete(delete).map(Outcome::DeleteRange),
        Command::Txn(txn) => store.txn(txn, TxnLimits::default()).map(Outcome::Txn),
        Command::Compact { revision } => store
            .compact(*revision)
            .map(|()| Outcome::Compacted)
            .map_err(StoreError::Range),
        Command::SkipRevisions { to } => {
            *store = store
                .skip_to(*to)
                .map_err(|_| StoreError::Range(RangeError::Compacted))?;
            Ok(Outcome::Compacted)
        }
        Command::LeaseGrant { id, ttl_seconds } => store
            .grant_lease(*id, *ttl_seconds)
            .map(|()| Outcome::LeaseGranted),
        Command::LeaseRevoke { id, .. } => store.revoke_lease(*id).map(|()| Outcome::LeaseRevoked),
        Command::Auth(command) => Ok(Outcome::Auth(AuthStore::apply(auth, command, 0)?)),
        Command::MemberAttributes { .. } => unreachable!("not generated"),
        Command::Alarm { .. } => unreachable!("alarms are not part of the store"),
    }
}

#[test]
fn the_engine_has_the_same_state_as_a_store_with_the_same_commands() {
    let mut runner = TestRunner::new(ProptestConfig {
        cases: 12,
        ..ProptestConfig::default()
    });
    let steps = (prop::collection::vec(any_step(), 1..120), 2u64..30);
    let outcome = runner.run(&steps, |(steps, snapshot_entries)| {
        block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let options = EngineOptions {
                snapshot_entries,
                ..options(dir.path())
            };
            let mut engine = try_open(options.clone()).await.unwrap();
            let mut model = (Store::new(), Arc::new(AuthStore::default()));
            for step in steps.into_iter().chain([Step::Reopen]) {
                match step {
                    Step::Propose(command) => {
                        let applied = engine.propose(command.clone()).await.unwrap();
                        let outcome = apply(&mut model, &command);
                        let revision = model.0.revision();
                        let Applied { term, .. } = applied;
                        prop_assert_eq!(
                            applied,
                            Applied {
                                outcome,
                                revision,
                                term
                            }
                        );
                    }
                    Step::ProposeMany(count) => {
                        let mut puts = tokio::task::JoinSet::new();
                        for number in 0..count {
                            let (engine, command) =
                                (engine.clone(), put(vec![b'm', number], vec![number]));
                            puts.spawn(
                                async move { (engine.propose(command.clone()).await, command) },
                            );
                        }
                        let mut applied = BTreeMap::new();
                        while let Some(put) = puts.join_next().await {
                            let (outcome, command) = put.unwrap();
                            applied.insert(outcome.unwrap().revision, command);
                        }
                        // Each put has a revision of its own, which determines their order.
                        for (revision, command) in applied {
                            prop_assert!(apply(&mut model, &command).is_ok());
                            prop_assert_eq!(model.0.revision(), revision);
                        }
                    }
                    Step::Reopen => {
                        engine.shutdown().await.unwrap();
                        engine = try_open(options.clone()).await.unwrap();
                    }
                    Step::Drop => {
                        drop(engine);
                        engine = try_open(options.clone()).await.unwrap();
                    }
                }
                let is_equal = engine.read_state(|store, auth| {
                    store.parts().eq(model.0.parts()) && *auth == *model.1
                });
                prop_assert!(is_equal);
                prop_assert_eq!(*engine.revisions().borrow(), model.0.revision());
                let auth = engine.auth();
                let is_equal = *auth.borrow() == model.1;
                prop_assert!(is_equal);
            }
            engine.shutdown().await.unwrap();
            Ok(())
        })
    });
    outcome.unwrap();
}
