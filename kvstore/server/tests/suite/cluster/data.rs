//! Checksums of members, and traffic between them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use landbridge_kvstore_server::backup::{BackupFile, RestoreOptions, read_backup, restore};
use landbridge_kvstore_server::engine::{Engine, EngineOptions, OpenError};
use landbridge_kvstore_server::wal::WalOptions;
use landbridge_lab::wait_until_async;

use crate::cluster::harness::{Cluster, block_on, put};

#[test]
fn members_have_the_same_checksum_and_count_their_traffic() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        let (leads, follows) = (cluster.engine(leader), cluster.engine(follower));
        let checksum = |engine: &Engine| engine.backup().checksum().unwrap();
        let before = checksum(leads);
        leads.propose(put("k", vec![1; 100_000])).await.unwrap();
        assert_ne!(checksum(leads), before);
        wait_until_async("equal checksums", async || {
            cluster
                .running()
                .map(|(_, engine)| checksum(engine))
                .collect::<BTreeSet<u32>>()
                .len()
                == 1
        })
        .await;

        let of = |engine: &Engine| engine.status().member_id;
        let to_follower = leads.traffic()[&of(follows)].clone();
        let from_leader = follows.traffic()[&of(leads)].clone();
        assert!(to_follower.sent_bytes.get() > 100_000 && to_follower.received_bytes.get() > 0);
        assert!(from_leader.received_bytes.get() > 100_000 && from_leader.sent_bytes.get() > 0);
        wait_until_async("the answer to a heartbeat", async || {
            to_follower.round_trips.count.get() > 0
        })
        .await;
        // Calls may have failed while the members started.
        let failures = to_follower.sent_failures.get();
        cluster.kill(follower);
        wait_until_async("a call that fails", async || {
            to_follower.sent_failures.get() > failures
        })
        .await;
        cluster.shutdown().await;
    });
}

/// Creates backups of a cluster and of a copy of it. They differ in one value.
async fn backups() -> [BackupFile; 2] {
    let dir = tempfile::tempdir().unwrap();
    let folders = ["one", "two"].map(|name| dir.path().join(name));
    let open = |folder: &Path| {
        let wal = WalOptions {
            segment_bytes: 64 << 10,
            spares: 0,
        };
        Engine::open(EngineOptions {
            wal,
            ..EngineOptions::new(folder)
        })
    };
    open(&folders[0]).await.unwrap().shutdown().await.unwrap();
    let copied = Command::new("cp")
        .arg("-r")
        .args(&folders)
        .status()
        .unwrap();
    assert!(copied.success());
    let mut backups = Vec::new();
    for (folder, value) in folders.iter().zip(["same", "other"]) {
        let engine = open(folder).await.unwrap();
        engine
            .propose(put("k", value))
            .await
            .unwrap()
            .outcome
            .unwrap();
        let path = dir.path().join(value);
        engine
            .backup()
            .write(&mut std::fs::File::create(&path).unwrap())
            .unwrap();
        engine.shutdown().await.unwrap();
        backups.push(read_backup(&path).unwrap());
    }
    backups.try_into().unwrap()
}

#[test]
fn the_initial_corrupt_check_refuses_a_member_with_other_data() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        let backups = backups().await;
        for (number, node) in cluster.nodes.iter().enumerate() {
            let EngineOptions {
                data_dir,
                name,
                cluster,
                peers,
                wal,
                ..
            } = node.options.clone();
            // With bumped revisions the cluster keeps its ID. Otherwise the two backups would become
            // different clusters.
            let (advertise, bump_revision, mark_compacted) = (peers.advertise, 1000, true);
            let options = RestoreOptions {
                data_dir,
                wal_dir: None,
                name,
                cluster,
                advertise,
                bump_revision,
                mark_compacted,
                wal,
            };
            restore(&backups[usize::from(number == 2)], &options).unwrap();
        }
        for node in &mut cluster.nodes {
            node.options.corrupt_checks.at_start = true;
        }
        cluster.nodes[0].start().await.unwrap();
        cluster.nodes[1].start().await.unwrap();
        cluster.leader().await;
        let refused = cluster.nodes[2].start().await.unwrap_err();
        assert!(matches!(refused, OpenError::Differs { .. }), "{refused}");
        cluster.shutdown().await;
    });
}
