//! Changes of the membership and of the leader.

use std::time::{Duration, Instant};

use landbridge_kvstore_server::engine::{
    ClusterOptions, Direction, Engine, MemberError, ProposeError, ReadError,
};
use landbridge_kvstore_server::{ListenAddress, ListenUrl};
use landbridge_kvstore_store::LeaseId;
use landbridge_lab::wait_until_async;

use crate::cluster::harness::{Cluster, TIMEOUT, block_on, put, value};

/// Checks that a removed member answers all requests with that reason.
async fn assert_removed(engine: &Engine) {
    let error = engine.propose(put("key", "late")).await.unwrap_err();
    assert_eq!(error, ProposeError::Removed);
    let text = error.to_string();
    assert!(
        text.contains("removed from its cluster") && !text.contains("disk"),
        "{text}"
    );
    assert_eq!(engine.read_barrier().await, Err(ReadError::Removed));
    assert_eq!(
        engine.renew_lease(LeaseId::new(1).unwrap()).await,
        Err(ReadError::Removed)
    );
    assert_eq!(
        engine
            .add_member(vec!["http://127.0.0.1:1".to_owned()], true)
            .await,
        Err(MemberError::Stopped)
    );
}

/// A client that gives up leaves a change in the log that has no quorum yet.
#[test]
fn the_leader_completes_a_change_whose_request_was_cancelled() {
    block_on(async {
        let mut cluster = Cluster::new(5);
        for node in &mut cluster.nodes {
            node.options.strict_reconfig_check = None;
        }
        cluster.start().await;
        cluster.all_published().await;
        let leader = cluster.leader().await;
        let [follower, removed, returning, stopped] = [1, 2, 3, 4].map(|step| (leader + step) % 5);
        let removed_id = cluster.engine(removed).status().member_id;

        // After the removal, two of four voters are running. They have no quorum, so the change
        // cannot finish yet.
        cluster.stop(returning).await;
        cluster.stop(stopped).await;
        let engine = cluster.engine(leader);
        // Once both have the entry, the members without it are too few to discard it in an election.
        let has_begun = async || cluster.engine(follower).is_changing_members();
        tokio::select! {
            outcome = engine.remove_member(removed_id) => panic!("the change has ended: {outcome:?}"),
            () = wait_until_async("the change to begin", has_begun) => {}
        }

        cluster.restart(returning).await;

        let has_ended = async || !cluster.engine(follower).is_changing_members();
        wait_until_async("the change to end", has_ended).await;
        let voters = cluster.engine(follower).voters();
        assert!(voters.len() == 4 && !voters.contains(&removed_id));
        for member in [leader, follower, returning] {
            cluster.stop(member).await;
        }
    });
}

#[test]
fn a_cluster_of_one_grows_to_five_and_shrinks_again() {
    block_on(async {
        let mut cluster = Cluster::new(1);
        cluster.start().await;
        cluster
            .engine(0)
            .propose(put("key", "first"))
            .await
            .unwrap();
        for size in 2..=5 {
            let number = cluster.add(0, false).await;
            cluster.wait_for_voters(0, size).await;
            wait_until_async("the member list of the new member", async || {
                cluster.engine(number).members().len() == size
            })
            .await;
            let engine = cluster.engine(number);
            assert!(!engine.is_learner());
            engine
                .propose(put(format!("by/{number}"), "x"))
                .await
                .unwrap();
            wait_until_async("the client URLs of the new member", async || {
                cluster
                    .engine(0)
                    .members()
                    .iter()
                    .all(|member| !member.client_urls.is_empty())
            })
            .await;
        }
        cluster.assert_converged().await;
        assert_eq!(value(cluster.engine(4), "key").as_deref(), Some("first"));
        let gone = cluster.engine(4).status().member_id;
        cluster.engine(1).remove_member(gone).await.unwrap();
        let reason = cluster.engine(4).ended().await.unwrap();
        assert!(reason.contains("permanently removed"), "{reason}");
        assert_removed(cluster.engine(4)).await;
        // A restart does not bring it back.
        cluster.stop(4).await;
        cluster.restart(4).await;
        let reason = cluster.engine(4).ended().await.unwrap();
        assert!(reason.contains("permanently removed"), "{reason}");
        assert_removed(cluster.engine(4)).await;
        cluster.stop(4).await;
        assert_eq!(
            cluster.engine(0).remove_member(gone).await,
            Err(MemberError::NotFound)
        );
        cluster.assert_converged().await;
        cluster.shutdown().await;
    });
}

/// A member that is alone pauses its timer.
#[test]
fn a_single_member_sends_heartbeats_once_another_one_has_joined() {
    block_on(async {
        let mut cluster = Cluster::new(1);
        cluster.start().await;
        let learner = cluster.add(0, true).await;
        cluster.all_published().await;
        // By then, the last entry is older than the election timeout.
        let quiet = Instant::now() + Duration::from_secs(2);
        wait_until_async("a heartbeat", async || {
            Instant::now() > quiet && cluster.engine(learner).has_leader()
        })
        .await;
        cluster.shutdown().await;
    });
}

#[test]
fn a_leader_transfers_leadership_before_it_is_removed() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        cluster.all_published().await;
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        let (id, term) = (
            cluster.engine(leader).status().member_id,
            cluster.engine(leader).term(),
        );
        when_healthy(async || cluster.engine(follower).remove_member(id).await)
            .await
            .unwrap();
        assert!(cluster.engine(follower).term() > term);
        let reason = cluster.engine(leader).ended().await.unwrap();
        assert!(reason.contains("permanently removed"), "{reason}");
        cluster.stop(leader).await;
        cluster.assert_converged().await;
        cluster.shutdown().await;
    });
}

#[test]
fn a_learner_gets_its_vote_when_it_is_promoted() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        for count in 0..120 {
            cluster
                .engine(0)
                .propose(put(format!("key/{count}"), "x"))
                .await
                .unwrap();
        }
        let leader = cluster.leader().await;
        let learner = cluster.add(leader, true).await;
        wait_until_async("the learner to know its role", async || {
            cluster.engine(learner).is_learner()
        })
        .await;
        let id = cluster.engine(learner).status().member_id;
        assert_eq!(
            cluster
                .engine(0)
                .add_member(vec!["http://127.0.0.1:1".to_owned()], true)
                .await,
            Err(MemberError::TooManyLearners)
        );
        assert_eq!(
            cluster.engine(leader).move_leader(id).await,
            Err(MemberError::BadTransferee)
        );
        cluster.assert_converged().await;
        assert_eq!(cluster.engine(leader).voters().len(), 3);
        let follower = cluster.follower().await;
        cluster.engine(follower).promote_member(id).await.unwrap();
        wait_until_async("the vote of the promoted member", async || {
            !cluster.engine(learner).is_learner()
        })
        .await;
        assert_eq!(cluster.engine(leader).voters().len(), 4);
        assert_eq!(
            cluster.engine(leader).promote_member(id).await,
            Err(MemberError::NotLearner)
        );
        cluster.shutdown().await;
    });
}

#[test]
fn leadership_is_transferred_on_request_and_at_shutdown() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        let id = cluster.engine(follower).status().member_id;
        assert_eq!(
            cluster.engine(follower).move_leader(id).await,
            Err(MemberError::NotLeader)
        );
        assert_eq!(
            cluster.engine(leader).move_leader(7).await,
            Err(MemberError::BadTransferee)
        );
        let term = cluster.engine(leader).term();
        cluster.engine(leader).move_leader(id).await.unwrap();
        assert_eq!(cluster.leader().await, follower);
        assert_eq!(cluster.engine(follower).term(), term + 1);
        cluster
            .engine(leader)
            .propose(put("key", "x"))
            .await
            .unwrap();
        cluster.stop(follower).await;
        // Only one term later: the leader asked a successor to stand, without an election timeout.
        let successor = cluster.leader().await;
        assert_eq!(cluster.engine(successor).term(), term + 2);
        cluster
            .engine(successor)
            .propose(put("key", "y"))
            .await
            .unwrap();
        cluster.shutdown().await;
    });
}

/// Repeats a request while the cluster is reported as unhealthy. On a slow machine the leader may lose
/// contact briefly.
async fn when_healthy<T>(ask: impl AsyncFn() -> Result<T, MemberError>) -> Result<T, MemberError> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match ask().await {
            Err(MemberError::Unhealthy) if Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            answer => return answer,
        }
    }
}

#[test]
fn changes_that_could_cost_the_quorum_are_refused() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let (leader, follower) = (cluster.leader().await, cluster.follower().await);
        let engine = cluster.engine(follower);
        assert_eq!(
            engine.add_member(vec!["nonsense".to_owned()], false).await,
            Err(MemberError::InvalidUrls)
        );
        let taken = engine.status().peer_urls;
        let added = when_healthy(|| engine.add_member(taken.clone(), false)).await;
        assert_eq!(added, Err(MemberError::PeerUrlsExist));
        assert_eq!(
            engine.update_member(9, taken.clone()).await,
            Err(MemberError::NotFound)
        );
        let leader_id = cluster.engine(leader).status().member_id;
        assert_eq!(
            engine.update_member(leader_id, taken).await,
            Err(MemberError::PeerUrlsExist)
        );
        assert_eq!(
            engine.promote_member(leader_id).await,
            Err(MemberError::NotLearner)
        );
        // One member is down, so no member can be added, and none of the others removed.
        cluster.stop(follower).await;
        let leader = cluster.leader().await;
        let engine = cluster.engine(leader);
        let url = vec!["http://127.0.0.1:1".to_owned()];
        wait_until_async("a lost contact", async || !engine.has_contact_with_all()).await;
        assert_eq!(
            engine.add_member(url.clone(), false).await,
            Err(MemberError::Unhealthy)
        );
        assert_eq!(
            engine.add_member(url, true).await,
            Err(MemberError::Unhealthy)
        );
        let own = engine.status().member_id;
        assert_eq!(engine.remove_member(own).await, Err(MemberError::Unhealthy));
        cluster.shutdown().await;
    });
}

#[test]
fn a_member_can_be_added_while_a_minority_is_down() {
    block_on(async {
        let mut cluster = Cluster::new(4);
        cluster.start().await;
        let follower = cluster.follower().await;
        cluster.stop(follower).await;
        let leader = cluster.leader().await;
        let engine = cluster.engine(leader);
        wait_until_async("a lost contact", async || !engine.has_contact_with_all()).await;
        let url = vec!["http://127.0.0.1:1".to_owned()];
        let added = when_healthy(|| engine.add_member(url.clone(), false)).await;
        assert!(added.is_ok(), "{added:?}");
        cluster.shutdown().await;
    });
}

#[test]
fn a_member_with_a_new_peer_url_is_found() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let follower = cluster.follower().await;
        let member = cluster.engine(follower).status().member_id;
        let socket = cluster.dir.path().join("moved");
        let url = vec![format!("unix://{}", socket.display())];
        let leader = cluster.leader().await;
        let updated =
            when_healthy(|| cluster.engine(leader).update_member(member, url.clone())).await;
        assert_eq!(updated, Ok(()));

        cluster.stop(follower).await;
        cluster.nodes[follower].options.peers.listen = vec![ListenUrl {
            tls: false,
            address: ListenAddress::Unix(socket),
        }];
        cluster.restart(follower).await;
        let leader = cluster.leader().await;
        cluster
            .engine(leader)
            .propose(put("key", "value"))
            .await
            .unwrap();
        wait_until_async("the member to get the value", async || {
            value(cluster.engine(follower), "key").is_some()
        })
        .await;
        cluster.shutdown().await;
    });
}

/// As in etcd.
#[test]
fn a_new_leader_refuses_changes_until_it_knows_its_connections_unless_the_check_is_off() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        for (number, node) in cluster.nodes.iter_mut().enumerate() {
            node.options.strict_reconfig_check = (number != 0).then_some(Duration::MAX);
        }
        cluster.start().await;
        let url = vec!["http://127.0.0.1:1".to_owned()];
        let strict = cluster.engine(1).status().member_id;
        cluster.make_leader(1).await;
        assert_eq!(
            cluster.engine(2).add_member(url.clone(), true).await,
            Err(MemberError::Unhealthy)
        );
        assert_eq!(
            cluster.engine(2).remove_member(strict).await,
            Err(MemberError::Unhealthy)
        );
        cluster.make_leader(0).await;
        let added = cluster.engine(2).add_member(url, true).await;
        assert!(added.is_ok(), "{added:?}");
        cluster.shutdown().await;
    });
}

/// As in etcd, the cluster flags count only at the first start.
#[test]
fn a_restart_before_the_first_entry_does_not_need_the_cluster_flags() {
    block_on(async {
        let mut cluster = Cluster::new(1);
        cluster.start().await;
        let new = cluster.add_stopped(0, true).await;
        let leader = cluster.engine(0);
        let id = leader
            .members()
            .iter()
            .find(|member| member.is_learner)
            .unwrap()
            .id;
        leader.partition().cut(id, Direction::To);
        cluster.restart(new).await;
        cluster.stop(new).await;
        cluster.nodes[new].options.cluster = ClusterOptions::default();
        cluster.restart(new).await;
        assert_eq!(cluster.engine(new).status().leader, None);
        cluster.engine(0).propose(put("k", "v")).await.unwrap();
        cluster.heal();
        wait_until_async("the data of the other members", async || {
            value(cluster.engine(new), "k").as_deref() == Some("v")
        })
        .await;
        cluster.shutdown().await;
    });
}

/// As in etcd, the members of an old cluster can be replaced one by one by those of a new cluster with the
/// same URLs.
#[test]
fn a_new_cluster_can_replace_an_old_one_at_the_same_urls() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let leader = cluster.leader().await;
        cluster
            .engine(leader)
            .propose(put("old", "x"))
            .await
            .unwrap();
        let old = cluster.engine(leader).status().cluster_id;
        for number in 0..3 {
            cluster.stop(number).await;
            std::fs::remove_dir_all(&cluster.nodes[number].options.data_dir).unwrap();
            cluster.nodes[number].options.cluster.token = "other".to_owned();
            cluster.restart(number).await;
        }
        let leader = cluster.leader().await;
        assert_ne!(cluster.engine(leader).status().cluster_id, old);
        cluster
            .engine(leader)
            .propose(put("new", "x"))
            .await
            .unwrap();
        wait_until_async("the write on all members", async || {
            cluster
                .running()
                .filter(|(_, engine)| value(engine, "new").is_some())
                .count()
                == 3
        })
        .await;
        assert!(
            cluster
                .running()
                .all(|(_, engine)| value(engine, "old").is_none())
        );
        cluster.shutdown().await;
    });
}

/// Acknowledged entries are kept, even if the remaining member does not know that they were committed.
#[test]
fn force_new_cluster_keeps_acknowledged_entries_and_removes_all_other_members() {
    block_on(async {
        let mut cluster = Cluster::new(3);
        cluster.start().await;
        let leader = cluster.leader().await;
        let [left, lost] = [1, 2].map(|step| (leader + step) % 3);
        for count in 0..120 {
            cluster
                .engine(leader)
                .propose(put(format!("key/{count}"), "x"))
                .await
                .unwrap();
        }
        let (identity, url) = {
            let status = cluster.engine(left).status();
            ((status.cluster_id, status.member_id), status.peer_urls)
        };
        cluster.stop(lost).await;
        // Two members are the majority, so the remaining one has the entry on disk.
        cluster
            .engine(leader)
            .propose(put("last", "x"))
            .await
            .unwrap();
        cluster.kill(leader);
        cluster.stop(left).await;

        cluster.restart(left).await;
        let pending = cluster.engine(left).propose(put("alone", "no"));
        let answer = tokio::time::timeout(Duration::from_secs(2), pending).await;
        assert!(!matches!(answer, Ok(Ok(_))), "{answer:?}");
        assert_eq!(cluster.engine(left).members().len(), 3);
        cluster.stop(left).await;

        cluster.nodes[left].options.cluster.force_new = true;
        // The flag has no effect at the second start.
        for round in 0..2 {
            cluster.restart(left).await;
            let engine = cluster.engine(left);
            let status = engine.status();
            assert!(status.is_leader, "{status:?}");
            assert_eq!(
                ((status.cluster_id, status.member_id), &status.peer_urls),
                (identity, &url)
            );
            let members: Vec<u64> = engine.members().iter().map(|member| member.id).collect();
            assert_eq!((members, engine.voters().len()), (vec![identity.1], 1));
            engine.read_barrier().await.unwrap();
            assert_eq!(value(engine, "last").as_deref(), Some("x"));
            assert_eq!(value(engine, "key/119").as_deref(), Some("x"));
            engine
                .propose(put(format!("alone/{round}"), "yes"))
                .await
                .unwrap();
            cluster.stop(left).await;
        }
        cluster.nodes[left].options.cluster.force_new = false;
        cluster.restart(left).await;
        assert_eq!(
            value(cluster.engine(left), "alone/1").as_deref(),
            Some("yes")
        );
        // New members can be added, and get all data.
        let new = cluster.add(left, false).await;
        cluster.assert_converged().await;
        assert_eq!(value(cluster.engine(new), "last").as_deref(), Some("x"));
        cluster.shutdown().await;
    });
}
