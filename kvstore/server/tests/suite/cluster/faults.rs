//! Members that are killed, restarted and partitioned.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use landbridge_kvstore_server::engine::{Command, ProposeError};
use landbridge_kvstore_store::LeaseId;
use landbridge_lab::wait_until_async;

use crate::cluster::harness::{Cluster, block_on, put, snapshots, value};

#[test]
fn answered_writes_survive_the_loss_of_the_leader() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let leader = cluster.leader().await;
        let enough = Arc::new(AtomicBool::new(false));
        let mut writers = tokio::task::JoinSet::new();
        for (number, engine) in cluster.running().filter(|(number, _)| *number != leader) {
            let (engine, enough) = (engine.clone(), Arc::clone(&enough));
            writers.spawn(async move {
                let mut answered = BTreeMap::new();
                for count in 0u64.. {
                    if enough.load(Ordering::Relaxed) {
                        break;
                    }
                    let key = format!("{number}/{count}");
                    match engine.propose(put(key.clone(), "x")).await {
                        Ok(applied) => drop(answered.insert(key, applied.revision)),
                        Err(error) => assert!(error.may_be_carried_out(), "{error}"),
                    }
                }
                answered
            });
        }
        let before = cluster.engine(leader).status().applied_index;
        wait_until_async("writes", async || {
            cluster.engine(leader).status().applied_index > before + 50
        })
        .await;
        cluster.kill(leader);
        let next = cluster.leader().await;
        assert_ne!(next, leader);
        let before = cluster.engine(next).status().applied_index;
        wait_until_async("writes", async || {
            cluster.engine(next).status().applied_index > before + 50
        })
        .await;
        enough.store(true, Ordering::Relaxed);
        let mut answered = BTreeMap::new();
        while let Some(writer) = writers.join_next().await {
            answered.extend(writer.unwrap());
        }
        cluster.restart(leader).await;
        cluster.assert_converged().await;
        for key in answered.keys() {
            assert!(
                value(cluster.engine(leader), key).is_some(),
                "{key} is lost"
            );
        }
        cluster.shutdown().await;
    });
}

#[test]
fn a_partitioned_member_does_not_depose_the_leader_when_it_returns() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let leader = cluster.leader().await;
        let other = cluster.follower().await;
        let term = cluster.engine(leader).term();
        cluster.partition(other);
        wait_until_async("a member without a leader", async || {
            !cluster.engine(other).has_leader()
        })
        .await;
        for count in 0..20 {
            cluster
                .engine(leader)
                .propose(put("key", count.to_string()))
                .await
                .unwrap();
        }
        // Long enough for an election, which pre-votes have to prevent.
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        assert_eq!(cluster.engine(other).term(), term);
        cluster.heal();
        cluster.assert_converged().await;
        assert_eq!(cluster.engine(leader).term(), term);
        assert!(cluster.engine(leader).status().is_leader);
        cluster.shutdown().await;
    });
}

#[test]
fn a_partitioned_leader_confirms_neither_reads_nor_writes() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let old = cluster.leader().await;
        cluster
            .engine(old)
            .propose(put("key", "old"))
            .await
            .unwrap();
        cluster.partition(old);
        let (stale, lost) = tokio::join!(
            cluster.engine(old).read_barrier(),
            cluster.engine(old).propose(put("key", "lost"))
        );
        assert!(stale.is_err(), "{stale:?}");
        assert!(
            lost.as_ref().is_err_and(ProposeError::may_be_carried_out),
            "{lost:?}"
        );
        // On a busy machine the election may take longer than a request.
        let mut new = None;
        wait_until_async("another leader", async || {
            new =
                (0..3).find(|number| *number != old && cluster.engine(*number).status().is_leader);
            new.is_some()
        })
        .await;
        let new = new.unwrap();
        cluster
            .engine(new)
            .propose(put("key", "new"))
            .await
            .unwrap();
        cluster.heal();
        cluster.assert_converged().await;
        assert_eq!(value(cluster.engine(old), "key").as_deref(), Some("new"));
        cluster.shutdown().await;
    });
}

#[test]
fn a_partitioned_leader_renews_no_lease() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let old = cluster.leader().await;
        let id = LeaseId::new(7).unwrap();
        cluster
            .engine(old)
            .propose(Command::LeaseGrant {
                id,
                ttl_seconds: 600,
            })
            .await
            .unwrap();
        assert_eq!(cluster.engine(old).renew_lease(id).await, Ok(Some(600)));
        cluster.partition(old);
        // The next leader would not know of this renewal.
        let renewed = cluster.engine(old).renew_lease(id).await;
        assert!(renewed.is_err(), "{renewed:?}");
        cluster.heal();
        cluster.leader().await;
        assert_eq!(cluster.engine(old).renew_lease(id).await, Ok(Some(600)));
        cluster.shutdown().await;
    });
}

/// Starts a cluster, stops a follower, and writes 400 entries. Returns also the leader and that follower.
async fn cluster_with_a_member_behind() -> (Cluster, usize, usize) {
    let mut cluster = Cluster::new(3);
    cluster.start().await;
    let leader = cluster.leader().await;
    let behind = cluster.follower().await;
    cluster.stop(behind).await;
    let log = cluster.nodes[leader].options.data_dir.join("wal");
    let files = std::fs::read_dir(log)
        .unwrap()
        .map(|file| file.unwrap().path());
    let first_segment = files
        .filter(|file| file.extension().is_some_and(|kind| kind == "wal"))
        .min()
        .unwrap();
    for count in 0..400 {
        cluster
            .engine(leader)
            .propose(put(format!("key/{}", count % 9), vec![b'x'; 500]))
            .await
            .unwrap();
    }
    // For an election timeout, the leader keeps the log for the stopped member.
    wait_until_async("the leader to purge its log", async || {
        !first_segment.exists()
    })
    .await;
    (cluster, leader, behind)
}

#[test]
fn a_member_that_is_far_behind_gets_a_snapshot() {
    block_on(async {
        let (mut cluster, leader, behind) = cluster_with_a_member_behind().await;
        let data = cluster.nodes[leader].options.data_dir.clone();
        wait_until_async("a snapshot", async || snapshots(&data) > 0).await;
        cluster.restart(behind).await;
        cluster.assert_converged().await;
        let data = cluster.nodes[behind].options.data_dir.clone();
        assert!(snapshots(&data) > 0);
        // Later entries arrive, too, even after a restart.
        cluster.stop(behind).await;
        cluster.restart(behind).await;
        cluster
            .engine(behind)
            .propose(put("after", ""))
            .await
            .unwrap();
        cluster.assert_converged().await;
        cluster.shutdown().await;
    });
}

#[test]
fn a_damaged_snapshot_of_the_leader_is_replaced() {
    block_on(async {
        let (mut cluster, leader, behind) = cluster_with_a_member_behind().await;
        let dir = cluster.nodes[leader].options.data_dir.join("snap");
        let mut snapshot = None;
        wait_until_async("a snapshot", async || {
            let files = std::fs::read_dir(&dir)
                .unwrap()
                .map(|file| file.unwrap().path());
            snapshot = files
                .filter(|file| file.extension().is_some_and(|kind| kind == "snap"))
                .max();
            snapshot.is_some()
        })
        .await;
        let snapshot = snapshot.unwrap();
        std::fs::OpenOptions::new()
            .write(true)
            .open(&snapshot)
            .unwrap()
            .write_all_at(b"damage", 1_000)
            .unwrap();
        cluster.restart(behind).await;
        cluster.assert_converged().await;
        assert!(!std::fs::read(&snapshot).is_ok_and(|bytes| bytes[1_000..].starts_with(b"damage")));
        cluster.shutdown().await;
    });
}
