//! Members that start again with an empty data directory.
//!
//! Such a member has forgotten its votes and the writes that it acknowledged. If it took part again, a
//! majority could elect a leader that lacks acknowledged writes. So it has to be removed and added again,
//! under a new ID.

use std::fs;
use std::time::Duration;

use landbridge_kvstore_server::engine::{ClusterState, Engine, OpenError};
use landbridge_kvstore_server::{ListenAddress, ListenUrl};
use tokio::time::timeout;

use crate::cluster::harness::{Cluster, block_on, put, value};

/// Long enough for a member to join if nothing stops it.
const JOIN_TIME: Duration = Duration::from_secs(4);

async fn write_twenty(engine: &Engine) {
    for count in 0..20 {
        engine
            .propose(put(format!("key/{count}"), "acknowledged"))
            .await
            .unwrap()
            .outcome
            .unwrap();
    }
}

fn has_all_twenty(engine: &Engine) -> bool {
    (0..20).all(|count| value(engine, &format!("key/{count}")).as_deref() == Some("acknowledged"))
}

/// Checks that the error of a start names the next steps, with the member's ID and URL.
fn assert_refused(started: Result<(), OpenError>, member_id: u64, url: &str) {
    let error = started.unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, OpenError::DataLost { .. }), "{text}");
    assert!(text.contains("already been bootstrapped"), "{text}");
    assert!(
        text.contains(&format!("etcdctl member remove {member_id:x}")),
        "{text}"
    );
    assert!(
        text.contains("etcdctl member add") && text.contains(url),
        "{text}"
    );
}

/// The writes are on the leader and on one follower. The follower loses its disk, then the leader goes down.
#[test]
fn acknowledged_writes_survive_a_lost_disk_and_one_more_member_that_is_down() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        cluster.all_published().await;
        let leader = cluster.leader().await;
        let [lost, behind] = [1, 2].map(|step| (leader + step) % 3);
        cluster.stop(behind).await;
        write_twenty(cluster.engine(leader)).await;
        let status = cluster.engine(lost).status();
        cluster.stop(lost).await;
        cluster.wipe(lost);
        cluster.kill(leader);
        cluster.restart(behind).await;

        cluster.nodes[lost].options.cluster.state = ClusterState::Existing;
        let joined = timeout(JOIN_TIME, cluster.nodes[lost].start()).await;
        assert!(
            !matches!(joined, Ok(Ok(()))),
            "a member without its data takes part again"
        );

        cluster.restart(leader).await;
        cluster.leader().await;
        assert_refused(
            cluster.nodes[lost].start().await,
            status.member_id,
            &status.peer_urls[0],
        );
        cluster.assert_converged().await;
        assert!(has_all_twenty(cluster.engine(behind)));

        // The steps that the error names.
        let by = cluster.leader().await;
        cluster
            .engine(by)
            .remove_member(status.member_id)
            .await
            .unwrap();
        cluster
            .engine(by)
            .add_member(status.peer_urls.clone(), false)
            .await
            .unwrap();
        cluster.restart(lost).await;
        cluster.wait_for_voters(by, 3).await;
        cluster.assert_converged().await;
        assert!(has_all_twenty(cluster.engine(lost)));
        assert_ne!(cluster.engine(lost).status().member_id, status.member_id);
        cluster.shutdown().await;
    });
}

/// The cluster knows that the member has a vote, though not yet its name and client URLs.
#[test]
fn an_added_member_that_lost_its_disk_before_it_published_its_urls_does_not_rejoin() {
    block_on(async {
        let mut cluster = Cluster::new(1);
        cluster.start().await;
        let added = cluster.add_stopped(0, false).await;
        // A member publishes one heartbeat interval after its start.
        let options = &mut cluster.nodes[added].options;
        (options.heartbeat, options.election_timeout) =
            (Duration::from_mins(5), Duration::from_mins(10));
        cluster.restart(added).await;
        cluster.wait_for_voters(0, 2).await;
        write_twenty(cluster.engine(0)).await;
        let is_published = |engine: &Engine| {
            engine
                .members()
                .iter()
                .all(|member| !member.client_urls.is_empty())
        };
        assert!(!is_published(cluster.engine(0)));
        cluster.kill(added);
        cluster.wipe(added);
        // The leader's quorum is gone, so that no one can confirm who the members are.
        let joined = timeout(JOIN_TIME, cluster.nodes[added].start()).await;
        assert!(
            !matches!(joined, Ok(Ok(()))),
            "a member without its data takes part again"
        );
        assert!(has_all_twenty(cluster.engine(0)));
        drop(cluster);
    });
}

/// A member that is behind may not have heard that another one has started since.
#[test]
fn the_answer_of_one_member_that_is_behind_is_not_enough_to_rejoin() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let leader = cluster.leader().await;
        let added = cluster.add_stopped(leader, false).await;
        cluster.assert_converged().await;
        let behind = (leader + 1) % 3;
        cluster.stop(behind).await;
        cluster.restart(added).await;
        cluster.wait_for_voters(leader, 4).await;
        for number in [added, leader, (leader + 2) % 3] {
            cluster.kill(number);
        }
        cluster.wipe(added);
        cluster.restart(behind).await;
        let joined = timeout(JOIN_TIME, cluster.nodes[added].start()).await;
        assert!(
            !matches!(joined, Ok(Ok(()))),
            "a member without its data takes part again"
        );
        drop(cluster);
    });
}

/// What is left of a start that a crash interrupted before the log had its first segment.
#[test]
fn a_join_that_was_interrupted_before_the_log_existed_can_be_repeated() {
    block_on(async {
        let mut cluster = Cluster::new(1);
        cluster.start().await;
        let added = cluster.add_stopped(0, false).await;
        let log = cluster.nodes[added].options.data_dir.join("wal");
        fs::create_dir_all(&log).unwrap();
        fs::write(log.join("lock"), "").unwrap();
        fs::write(log.join("spare-new-0000000000000001.wal"), [0; 512]).unwrap();
        cluster.restart(added).await;
        cluster.wait_for_voters(0, 2).await;
        let id = cluster.engine(added).status().member_id;
        assert!(
            cluster
                .engine(0)
                .members()
                .iter()
                .any(|member| member.id == id)
        );
        cluster.assert_converged().await;
        cluster.shutdown().await;
    });
}

/// A start that was interrupted does not hide that the member has run before.
#[test]
fn files_that_are_no_log_do_not_let_a_member_rejoin() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        cluster.all_published().await;
        let status = cluster.engine(2).status();
        cluster.stop(2).await;
        let log = cluster.nodes[2].options.data_dir.join("wal");
        for file in fs::read_dir(&log).unwrap() {
            let path = file.unwrap().path();
            if path.extension().is_some_and(|extension| extension == "wal") {
                fs::remove_file(path).unwrap();
            }
        }
        fs::remove_dir_all(cluster.nodes[2].options.data_dir.join("snap")).unwrap();
        for state in [ClusterState::New, ClusterState::Existing] {
            cluster.nodes[2].options.cluster.state = state;
            assert_refused(
                cluster.nodes[2].start().await,
                status.member_id,
                &status.peer_urls[0],
            );
        }
        cluster.shutdown().await;
    });
}

#[test]
fn a_joining_member_adds_itself_and_replaces_the_one_that_lost_its_data() {
    block_on(async {
        let mut cluster = Cluster::new(1);
        cluster.start().await;
        cluster
            .engine(0)
            .propose(put("key", "before"))
            .await
            .unwrap();
        cluster.join().await;
        cluster.join().await;
        cluster.wait_for_voters(0, 3).await;
        cluster.assert_converged().await;
        let lost = cluster.engine(1).status().member_id;

        cluster.kill(1);
        cluster.wipe(1);
        cluster.restart(1).await;
        cluster.wait_for_voters(0, 3).await;
        let members = cluster.engine(0).members();
        assert!(
            members.len() == 3 && members.iter().all(|member| member.id != lost),
            "{members:?}"
        );
        let leader = cluster.leader().await;
        cluster
            .engine(leader)
            .propose(put("key", "after"))
            .await
            .unwrap();
        cluster.assert_converged().await;
        assert_eq!(value(cluster.engine(1), "key").as_deref(), Some("after"));
        cluster.shutdown().await;
    });
}

/// As on another machine with a copy of the first one's settings.
#[test]
fn a_joining_member_does_not_replace_one_that_runs() {
    block_on(async {
        let mut cluster = Cluster::new(1);
        cluster.start().await;
        cluster.join().await;
        cluster.wait_for_voters(0, 2).await;
        cluster.all_published().await;
        let members = cluster.engine(0).members();

        let mut options = cluster.nodes[1].options.clone();
        options.data_dir = cluster.dir.path().join("copy");
        let address = ListenAddress::Unix(cluster.dir.path().join("peer-copy"));
        options.peers.listen = vec![ListenUrl {
            tls: false,
            address,
        }];
        let started = timeout(JOIN_TIME, Engine::open(options)).await;
        assert!(started.is_err(), "{started:?}");
        assert_eq!(cluster.engine(0).members(), members);
        cluster
            .engine(1)
            .propose(put("key", "value"))
            .await
            .unwrap();
        cluster.assert_converged().await;
        cluster.shutdown().await;
    });
}
