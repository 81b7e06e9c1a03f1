//! Requests that etcd 3.5.16 allows and later versions refuse: checked against our store only.

use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use pb::request_op::Request;
use tonic::{Code, Status};

use super::{User, assert_denied, cheap_passwords, put, range};
use crate::api::conformance::assert_refused;
use crate::api::store::{Client, Responses, TestStore, Watch};

async fn users() -> (TestStore, User, User, User) {
    let ours =
        TestStore::start_with_users(tempfile::tempdir().unwrap(), cheap_passwords(), None).await;
    let anonymous = User::anonymous(Client::connect(&ours.endpoint("http"), "").await.channel);
    let root = anonymous.enable_auth().await;
    root.add_user_with_role("ann", &[(2, "a", "b"), (1, "w", "")])
        .await;
    let ann = anonymous.log_in("ann", "secret").await;
    (ours, anonymous, root, ann)
}

fn nameless<T: std::fmt::Debug>(outcome: Result<T, Status>) {
    assert_refused(
        outcome,
        Code::InvalidArgument,
        "etcdserver: user name is empty",
    );
}

/// etcd checks nested transactions since 3.5.28.
#[tokio::test]
async fn nested_transactions_need_permission_too() {
    let (ours, _, root, ann) = users().await;
    root.put("z").await.unwrap();
    let lease = root
        .lease()
        .lease_grant(root.request(pb::LeaseGrantRequest { ttl: 60, id: 7 }))
        .await;
    lease.unwrap();
    let leased = |key| pb::PutRequest {
        lease: 7,
        ..put(key)
    };
    root.kv().put(root.request(leased("z"))).await.unwrap();
    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    for inner in [
        op(Request::RequestRange(range("z", ""))),
        op(Request::RequestPut(put("z"))),
        op(Request::RequestPut(pb::PutRequest {
            prev_kv: true,
            ..put("w")
        })),
        op(Request::RequestPut(leased("a"))),
    ] {
        let nested = |ops| {
            op(Request::RequestTxn(pb::TxnRequest {
                success: ops,
                ..Default::default()
            }))
        };
        let txn = pb::TxnRequest {
            failure: vec![nested(vec![nested(vec![inner])])],
            ..Default::default()
        };
        assert_denied(ann.kv().txn(ann.request(txn)).await);
    }
    ours.stop().await;
}

/// Before 3.5.28, etcd allows these to every client, even without credentials.
#[tokio::test]
async fn managing_the_store_needs_root() {
    let (ours, anonymous, root, ann) = users().await;
    root.put("a").await.unwrap();
    let compact = || pb::CompactionRequest {
        revision: 2,
        physical: false,
    };
    nameless(anonymous.kv().compact(anonymous.request(compact())).await);
    assert_denied(ann.kv().compact(ann.request(compact())).await);
    root.kv().compact(root.request(compact())).await.unwrap();
    nameless(
        anonymous
            .lease()
            .lease_grant(anonymous.request(pb::LeaseGrantRequest { ttl: 60, id: 1 }))
            .await,
    );
    nameless(
        anonymous
            .lease()
            .lease_leases(anonymous.request(pb::LeaseLeasesRequest {}))
            .await,
    );
    let mut cluster = pb::cluster_client::ClusterClient::new(anonymous.channel.clone());
    nameless(
        cluster
            .member_list(anonymous.request(pb::MemberListRequest { linearizable: true }))
            .await,
    );
    let remove = pb::MemberRemoveRequest { id: 1 };
    nameless(cluster.member_remove(anonymous.request(remove)).await);
    assert_denied(cluster.member_remove(ann.request(remove)).await);
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(anonymous.channel.clone());
    let activate = pb::AlarmRequest {
        action: 1,
        ..Default::default()
    };
    for (user, check) in [
        (&anonymous, nameless::<()> as fn(_)),
        (&ann, assert_denied::<()>),
    ] {
        check(maintenance.alarm(user.request(activate)).await.map(drop));
        check(
            maintenance
                .defragment(user.request(pb::DefragmentRequest {}))
                .await
                .map(drop),
        );
        check(
            maintenance
                .hash(user.request(pb::HashRequest {}))
                .await
                .map(drop),
        );
        check(
            maintenance
                .hash_kv(user.request(pb::HashKvRequest { revision: 0 }))
                .await
                .map(drop),
        );
        check(
            maintenance
                .snapshot(user.request(pb::SnapshotRequest {}))
                .await
                .map(drop),
        );
        check(
            maintenance
                .move_leader(user.request(pb::MoveLeaderRequest { target_id: 1 }))
                .await
                .map(drop),
        );
    }
    ours.stop().await;
}

/// As in etcd since 3.5.28.
#[tokio::test]
async fn keep_alive_needs_write_permission_and_listing_read_permission() {
    let (ours, _, root, ann) = users().await;
    root.lease()
        .lease_grant(root.request(pb::LeaseGrantRequest { ttl: 60, id: 7 }))
        .await
        .unwrap();
    let keep_alive = |user: &User| {
        let mut lease = user.lease();
        let request = user.request(tokio_stream::iter([pb::LeaseKeepAliveRequest { id: 7 }]));
        Responses::of(async move { lease.lease_keep_alive(request).await })
    };
    assert_eq!(
        keep_alive(&ann).message().await.unwrap().unwrap().ttl,
        60,
        "no key is attached to it"
    );
    ann.lease()
        .lease_leases(ann.request(pb::LeaseLeasesRequest {}))
        .await
        .unwrap();
    root.kv()
        .put(root.request(pb::PutRequest {
            lease: 7,
            ..put("z")
        }))
        .await
        .unwrap();
    assert_denied(keep_alive(&ann).message().await);
    assert_denied(
        ann.lease()
            .lease_leases(ann.request(pb::LeaseLeasesRequest {}))
            .await,
    );
    assert_eq!(keep_alive(&root).message().await.unwrap().unwrap().ttl, 60);
    ours.stop().await;
}

/// In etcd a watch continues without permission. Since 3.5.33, the permission is checked again when the watch
/// starts.
#[tokio::test]
async fn a_watch_outlives_its_token_but_not_its_permission() {
    let (ours, anonymous, root, ann) = users().await;
    let mut watch = Watch::open_as(ann.channel.clone(), ann.token.as_deref());
    let create = |key: &'static str, end: &'static str| pb::WatchCreateRequest {
        key: key.into(),
        range_end: end.into(),
        ..Default::default()
    };
    const DENIED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    for (key, end) in [("a", "\0"), ("w", ""), ("", "\0"), ("a", "c")] {
        let refused = watch.create(create(key, end)).await;
        assert_eq!(
            (
                refused.watch_id,
                refused.canceled,
                &refused.cancel_reason[..]
            ),
            (-1, true, DENIED)
        );
    }
    let id = watch.create(create("a", "b")).await.watch_id;
    // The change ends ann's tokens, and not the watch.
    let request = pb::AuthUserChangePasswordRequest {
        name: "ann".into(),
        password: "other".into(),
        ..Default::default()
    };
    root.auth()
        .user_change_password(root.request(request))
        .await
        .unwrap();
    root.put("a").await.unwrap();
    assert_eq!(watch.next_event().await.events.len(), 1);
    const INVALID: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
    assert_eq!(watch.create(create("a", "b")).await.cancel_reason, INVALID);
    root.grant("ann", 1, "a", "b").await.unwrap();
    let ended = watch.next_event().await;
    assert_eq!(
        (ended.watch_id, ended.canceled, &ended.cancel_reason[..]),
        (id, true, DENIED)
    );
    let mut nameless = Watch::open(anonymous.channel.clone());
    let refused = nameless.create(create("a", "")).await;
    assert_eq!(
        refused.cancel_reason,
        "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
    );
    ours.stop().await;
}

#[tokio::test]
async fn permission_for_a_lease_with_many_keys_depends_on_each_key() {
    let (ours, _, root, ann) = users().await;
    ann.lease()
        .lease_grant(ann.request(pb::LeaseGrantRequest { ttl: 60, id: 7 }))
        .await
        .unwrap();
    for number in 0..200 {
        let request = pb::PutRequest {
            key: format!("a{number}").into(),
            lease: 7,
            ..Default::default()
        };
        ann.kv().put(ann.request(request)).await.unwrap();
    }
    root.kv()
        .put(root.request(pb::PutRequest {
            lease: 7,
            ..put("m")
        }))
        .await
        .unwrap();
    assert_denied(
        ann.kv()
            .put(ann.request(pb::PutRequest {
                lease: 7,
                ..put("a")
            }))
            .await,
    );
    root.kv()
        .delete_range(root.request(pb::DeleteRangeRequest {
            key: "m".into(),
            ..Default::default()
        }))
        .await
        .unwrap();
    ann.kv()
        .put(ann.request(pb::PutRequest {
            lease: 7,
            ..put("a")
        }))
        .await
        .unwrap();
    ours.stop().await;
}

/// Clients may ask without a login whether they need one, but not for the state of a member.
#[tokio::test]
async fn the_version_of_a_client_does_not_decide_what_needs_a_login() {
    let (ours, anonymous, _, _) = users().await;
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(anonymous.channel.clone());
    for version in ["3.5.16", "3.7.0"] {
        fn request<T>(version: &str, message: T) -> tonic::Request<T> {
            let mut request = tonic::Request::new(message);
            request
                .metadata_mut()
                .insert("client-api-version", version.parse().unwrap());
            request
        }
        let asked = anonymous
            .auth()
            .auth_status(request(version, pb::AuthStatusRequest {}))
            .await;
        let seen = maintenance
            .status(request(version, pb::StatusRequest {}))
            .await;
        assert_eq!(
            (asked.is_ok(), seen.is_ok()),
            (true, false),
            "{version}: {asked:?} {seen:?}"
        );
    }
    ours.stop().await;
}
