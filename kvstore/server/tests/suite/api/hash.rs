//! The checksum of keys and history equals etcd's after the same requests, at every revision.

use landbridge_kvstore_server::AccessRules;
use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use landbridge_lab::requirement::{Requirement, met};
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;
use tonic::Code;

use crate::api::store::{Client, TestStore, start_etcd};

/// The only compaction before the last step.
const COMPACTED: i64 = 9;

fn put(client: &Client, name: &str, value: &str, lease: i64) -> pb::PutRequest {
    pb::PutRequest {
        key: client.key(name),
        value: value.to_owned().into(),
        lease,
        ..Default::default()
    }
}

fn deletion(client: &Client, name: &str, end: &str) -> pb::DeleteRangeRequest {
    let range_end = if end.is_empty() {
        bytes::Bytes::new()
    } else {
        client.key(end)
    };
    pb::DeleteRangeRequest {
        key: client.key(name),
        range_end,
        prev_kv: false,
    }
}

/// Makes changes of all kinds: several at one revision, leases, deletions, and keys that are created again.
async fn change(client: &Client) {
    let mut kv = client.kv();
    let grant = pb::LeaseGrantRequest { id: 77, ttl: 600 };
    client.lease().lease_grant(grant).await.unwrap();
    for (name, value, lease) in [("a", "1", 0), ("b", "", 77), ("a", "2", 77), ("c", "3", 0)] {
        kv.put(put(client, name, value, lease)).await.unwrap();
    }
    // Revision 6: three changes. 7: two deletions. 8: a key is created again. 9: a deletion, which is
    // compacted later.
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    let several = vec![
        op(Request::RequestPut(put(client, "d", "4", 0))),
        op(Request::RequestDeleteRange(deletion(client, "b", ""))),
        op(Request::RequestPut(put(client, "e", "5", 0))),
    ];
    kv.txn(pb::TxnRequest {
        success: several,
        ..Default::default()
    })
    .await
    .unwrap();
    kv.delete_range(deletion(client, "c", "e")).await.unwrap();
    kv.put(put(client, "c", "6", 0)).await.unwrap();
    kv.delete_range(deletion(client, "e", "")).await.unwrap();
    kv.put(put(client, "e", "7", 77)).await.unwrap();
    kv.put(put(client, "a", "8", 0)).await.unwrap();
}

/// Returns checksum and compacted revision, or the error, for all revisions.
///
/// Our store and etcd 3.6 also return the revision of the checksum, which etcd 3.5 leaves out.
async fn hashes(client: &Client) -> Vec<Result<(u32, i64), (Code, String)>> {
    let mut maintenance = MaintenanceClient::new(client.channel.clone());
    let mut hashes = Vec::new();
    for revision in -1..20 {
        let answer = maintenance.hash_kv(pb::HashKvRequest { revision }).await;
        let answer = answer.map(|answer| {
            let answer = answer.into_inner();
            assert!(answer.hash_revision == 0 || revision == 0 || answer.hash_revision == revision);
            (answer.hash, answer.compact_revision)
        });
        hashes.push(answer.map_err(|status| (status.code(), status.message().to_owned())));
    }
    hashes
}

async fn compact(client: &Client, revision: i64) {
    client
        .kv()
        .compact(pb::CompactionRequest {
            revision,
            physical: true,
        })
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_checksum_equals_etcds_at_every_revision() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = start_etcd(&[]);
    let ours = TestStore::start(AccessRules::Open, None).await;
    let theirs = Client::connect(&etcd.endpoint, "same").await;
    let mine = Client::connect(&ours.endpoint("http"), "same").await;
    let same = async |what: &str| assert_eq!(hashes(&mine).await, hashes(&theirs).await, "{what}");
    same("of nothing").await;
    change(&mine).await;
    change(&theirs).await;
    same("of everything").await;
    for client in [&mine, &theirs] {
        compact(client, COMPACTED).await;
    }
    same("after a compaction").await;
    for client in [&mine, &theirs] {
        client
            .kv()
            .delete_range(deletion(client, "a", "z"))
            .await
            .unwrap();
    }
    same("without a key").await;
    let last = mine.revision().await;
    for client in [&mine, &theirs] {
        compact(client, last).await;
    }
    same("of nothing left").await;
    for client in [&mine, &theirs] {
        client.put("a", "9").await;
    }
    same("of a new beginning").await;
    ours.stop().await;
}

/// This checksum covers everything that the store has, so it differs from etcd's.
#[tokio::test]
async fn the_checksum_of_a_member_changes_with_every_write() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let client = Client::connect(&ours.endpoint("http"), "a").await;
    let mut maintenance = MaintenanceClient::new(client.channel.clone());
    let mut seen = std::collections::BTreeSet::new();
    for revision in 2..5 {
        client.put("1", "v").await;
        let answer = maintenance
            .hash(pb::HashRequest {})
            .await
            .unwrap()
            .into_inner();
        assert_eq!(answer.header.unwrap().revision, revision);
        assert!(seen.insert(answer.hash));
    }
    ours.stop().await;
}
