//! Answered writes survive kills and restarts, and leases expire.

use std::collections::BTreeMap;
use std::env;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{self, Stdio};
use std::time::{Duration, Instant};

use landbridge_kvstore_server::engine::{Command, EngineOptions};
use landbridge_kvstore_server::wal::{Wal, WalOptions};
use landbridge_kvstore_store::{Store, StoreError};
use landbridge_lab::wait_until_async;

use super::{
    TIMEOUT, VICTIM, block_on, files, lease, open, options, parts, put, put_with_lease,
    snapshot_upto, try_open, value,
};

#[test]
fn answered_writes_survive_a_kill() {
    if let Ok(dir) = env::var(VICTIM) {
        block_on(async {
            let engine = open(Path::new(&dir)).await;
            let mut writers = tokio::task::JoinSet::new();
            for writer in 0..8 {
                let engine = engine.clone();
                writers.spawn(async move {
                    for count in 0..u64::MAX {
                        let key = format!("{}/{writer}", count % 5);
                        let applied = engine
                            .propose(put(key.clone(), count.to_string()))
                            .await
                            .unwrap();
                        println!("answered {key} {count} {}", applied.revision);
                    }
                });
            }
            while writers.join_next().await.is_some() {}
        });
    }
    let dir = tempfile::tempdir().unwrap();
    let mut revision_before = 1;
    for _ in 0..5 {
        let mut command = process::Command::new(env::current_exe().unwrap());
        command
            .args([
                "--exact",
                "engine::durability::answered_writes_survive_a_kill",
                "--nocapture",
            ])
            .env(VICTIM, dir.path());
        let mut victim = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(victim.stdout.take().unwrap()).lines();
        let mut answered: BTreeMap<String, (u64, i64)> = BTreeMap::new();
        let mut note = |line: String| {
            // The test harness prints the test's name before the first line. The last line may be incomplete.
            let (_, answer) = line.rsplit_once("answered ")?;
            let [key, count, revision] = answer.split(' ').collect::<Vec<_>>().try_into().ok()?;
            let (count, revision) = (count.parse().ok()?, revision.parse().ok()?);
            let last = answered.entry(key.to_owned()).or_insert((count, revision));
            *last = (*last).max((count, revision));
            Some(())
        };
        for _ in 0..300 {
            note(lines.next().unwrap().unwrap());
        }
        victim.kill().unwrap();
        victim.wait().unwrap();
        // All output before the kill counts, except for an incomplete last line.
        let rest: Vec<String> = lines.map_while(Result::ok).collect();
        let whole = rest.len().saturating_sub(1);
        for line in rest.into_iter().take(whole) {
            note(line);
        }

        block_on(async {
            let engine = open(dir.path()).await;
            let revision = engine.read(Store::revision);
            for (key, (count, at)) in &answered {
                assert!(
                    *at > revision_before && *at <= revision,
                    "{key} at {at} of {revision}"
                );
                // Each writer has at most one unanswered put, which may be on disk.
                let found = engine.read(|store| value(store, key)).unwrap();
                let found: u64 = std::str::from_utf8(&found).unwrap().parse().unwrap();
                assert!(
                    found == *count || found == *count + 5,
                    "{key} is {found}, {count} was answered"
                );
            }
            assert_eq!(
                engine.propose(put("more", "")).await.unwrap().revision,
                revision + 1
            );
            revision_before = revision + 1;
            engine.shutdown().await.unwrap();
        });
    }
}

#[test]
fn a_restart_keeps_all_state_and_begins_a_new_term() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).await;
        engine
            .propose(Command::LeaseGrant {
                id: lease(7),
                ttl_seconds: 600,
            })
            .await
            .unwrap();
        for count in 0..30 {
            engine
                .propose(put(format!("key/{}", count % 4), count.to_string()))
                .await
                .unwrap();
        }
        engine
            .propose(put_with_lease("leased", lease(7)))
            .await
            .unwrap();
        engine
            .propose(Command::Compact { revision: 9 })
            .await
            .unwrap();
        let (before, status) = (parts(&engine), engine.status());
        assert_ne!(status.cluster_id, 0);
        assert_ne!(status.member_id, 0);
        assert_ne!(status.member_id, status.cluster_id);
        assert_eq!(
            (status.leader, status.is_leader),
            (Some(status.member_id), true)
        );
        engine.shutdown().await.unwrap();

        // The IDs do not change with the settings.
        let mut moved = options(dir.path());
        moved.peers.advertise = vec!["https://elsewhere:2380".to_owned()];
        let engine = try_open(moved).await.unwrap();
        assert_eq!(parts(&engine), before);
        let after = engine.status();
        assert_eq!(
            (after.cluster_id, after.member_id),
            (status.cluster_id, status.member_id)
        );
        assert!(
            after.term > status.term,
            "{} then {}",
            status.term,
            after.term
        );
        // A new leader gives leases their full time, plus the election timeout.
        let remaining = engine.lease_remaining(lease(7));
        assert!(remaining > Some(Duration::from_secs(590)), "{remaining:?}");
        assert_eq!(engine.renew_lease(lease(7)).await.unwrap(), Some(600));
        let refused = engine
            .propose(Command::LeaseGrant {
                id: lease(7),
                ttl_seconds: 1,
            })
            .await
            .unwrap();
        assert_eq!(refused.outcome, Err(StoreError::LeaseExists));
        engine.shutdown().await.unwrap();
    });
}

/// Its revisions start again, so clients must not mistake it for the old cluster.
#[test]
fn a_recreated_store_has_another_cluster_id() {
    block_on(async {
        let mut clusters = Vec::new();
        for _ in 0..2 {
            let dir = tempfile::tempdir().unwrap();
            let engine = open(dir.path()).await;
            clusters.push(engine.status().cluster_id);
            engine.shutdown().await.unwrap();
        }
        assert_ne!(clusters[0], clusters[1]);
    });
}

#[test]
fn concurrent_proposals_share_writes_to_the_disk() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let options = EngineOptions {
            wal: WalOptions::default(),
            snapshot_entries: 100_000,
            ..options(dir.path())
        };
        let engine = try_open(options.clone()).await.unwrap();
        let mut writers = tokio::task::JoinSet::new();
        for writer in 0..50 {
            let engine = engine.clone();
            writers.spawn(async move {
                for count in 0..20 {
                    engine
                        .propose(put(format!("{writer}/{count}"), "value"))
                        .await
                        .unwrap();
                }
            });
        }
        while let Some(writer) = writers.join_next().await {
            writer.unwrap();
        }
        assert_eq!(engine.read(Store::revision), 1001);
        engine.shutdown().await.unwrap();
        let (wal, _) = Wal::open(&dir.path().join("wal"), options.wal, b"").unwrap();
        let frames = wal.next_number() - 1;
        assert!(
            (20..500).contains(&frames),
            "{frames} frames for 1000 proposals"
        );
    });
}

#[test]
fn snapshots_free_the_space_of_the_log() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).await;
        for count in 0..150 {
            engine
                .propose(put("key", vec![b'x'; 1000 + count % 3]))
                .await
                .unwrap();
            engine
                .propose(Command::Compact {
                    revision: engine.read(Store::revision),
                })
                .await
                .unwrap();
        }
        let index = engine.status().applied_index;
        snapshot_upto(dir.path(), index - 20).await;
        // 150 kB were written. What remains are the entries since the last snapshot, and a spare segment.
        wait_until_async("old segments to be deleted", async || {
            engine.status().disk_bytes < 35_000
        })
        .await;
        let status = engine.status();
        assert!(
            status.used_bytes > 1000 && status.used_bytes <= status.disk_bytes,
            "{status:?}"
        );
        wait_until_async("old snapshots to be deleted", async || {
            files(&dir.path().join("snap")).len() == 1
        })
        .await;
        let before = parts(&engine);
        engine.shutdown().await.unwrap();
        let engine = open(dir.path()).await;
        assert_eq!(parts(&engine), before);
        engine.shutdown().await.unwrap();
    });
}

#[test]
fn the_keys_of_an_expired_lease_are_deleted() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).await;
        // Long enough for renewals and puts on a busy machine.
        let ttl = Duration::from_secs(3);
        engine
            .propose(Command::LeaseGrant {
                id: lease(1),
                ttl_seconds: 3,
            })
            .await
            .unwrap();
        engine
            .propose(Command::LeaseGrant {
                id: lease(2),
                ttl_seconds: 600,
            })
            .await
            .unwrap();
        for key in ["one", "two"] {
            engine.propose(put_with_lease(key, lease(1))).await.unwrap();
        }
        let mut revisions = engine.revisions();
        let revision = *revisions.borrow_and_update();

        // The lease does not expire while it is renewed.
        let begin = Instant::now();
        let mut renewed = begin;
        while begin.elapsed() < ttl * 2 {
            let now = Instant::now();
            assert_eq!(engine.renew_lease(lease(1)).await.unwrap(), Some(3));
            renewed = now;
            tokio::time::sleep(ttl / 15).await;
        }
        assert_eq!(engine.read(Store::revision), revision);
        assert!(
            engine
                .lease_remaining(lease(1))
                .is_some_and(|left| left <= ttl)
        );

        // Then all its keys are deleted in one revision, and not too early.
        tokio::time::timeout(TIMEOUT, revisions.changed())
            .await
            .unwrap()
            .unwrap();
        assert!(renewed.elapsed() >= ttl, "{:?}", renewed.elapsed());
        assert_eq!(*revisions.borrow(), revision + 1);
        assert_eq!(
            engine.read(|store| value(store, "one").or(value(store, "two"))),
            None
        );
        assert!(engine.read(|store| store.leases().eq([lease(2)])));
        assert_eq!(engine.renew_lease(lease(1)).await.unwrap(), None);
        assert_eq!(engine.lease_remaining(lease(1)), None);
        assert!(engine.lease_remaining(lease(2)).is_some());
        engine.shutdown().await.unwrap();
    });
}

#[test]
fn a_renewal_of_an_expired_lease_waits_until_its_keys_are_deleted() {
    block_on(async {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path()).await;
        engine
            .propose(Command::LeaseGrant {
                id: lease(1),
                ttl_seconds: 3,
            })
            .await
            .unwrap();
        engine
            .propose(put_with_lease("leased", lease(1)))
            .await
            .unwrap();
        // Wait until the moment when the lease expires.
        let remaining = || engine.lease_remaining(lease(1)).unwrap_or_default();
        wait_until_async("the last moments of the lease", async || {
            remaining() < Duration::from_millis(5)
        })
        .await;
        wait_until_async("the end of the lease", async || remaining().is_zero()).await;
        assert_eq!(engine.renew_lease(lease(1)).await.unwrap(), None);
        assert_eq!(engine.read(|store| value(store, "leased")), None);
        assert_eq!(engine.renew_lease(lease(77)).await.unwrap(), None);
        engine.shutdown().await.unwrap();
    });
}
