//! Users and roles in the store: watches and the gateway.

use http_body_util::{BodyExt, Full};
use landbridge_kvstore_server::AuthOptions;
use landbridge_kvstore_server::grpc::proto::{authpb, etcdserverpb as pb};
use pb::auth_client::AuthClient;
use pb::watch_client::WatchClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt;

use crate::api::store::{Client, Responses, TestStore, Watch, within_timeout};
use crate::pki::{Ca, client_tls, connect};

/// Builds a request with a token.
fn by<T>(token: &str, request: T) -> Request<T> {
    let mut request = Request::new(request);
    request
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    request
}

async fn log_in(channel: &Channel, name: &str) -> String {
    let request = pb::AuthenticateRequest {
        name: name.to_owned(),
        password: "p".to_owned(),
    };
    AuthClient::new(channel.clone())
        .authenticate(request)
        .await
        .unwrap()
        .into_inner()
        .token
}

fn watch(channel: &Channel, token: &str) -> Watch {
    let (requests, receiver) = mpsc::channel(8);
    let request = by(token, ReceiverStream::new(receiver));
    let mut client = WatchClient::new(channel.clone());
    Watch {
        requests,
        responses: Responses::of(async move { client.watch(request).await }),
    }
}

/// Adds `root`, and `user`, whose role `role` may read `a` and `b`. Then enables authentication.
async fn users(channel: &Channel) {
    let mut auth = AuthClient::new(channel.clone());
    for (user, role) in [("root", "root"), ("user", "role")] {
        let add = pb::AuthUserAddRequest {
            name: user.into(),
            password: "p".into(),
            ..Default::default()
        };
        auth.user_add(add).await.unwrap();
        auth.role_add(pb::AuthRoleAddRequest { name: role.into() })
            .await
            .unwrap();
        let grant = pb::AuthUserGrantRoleRequest {
            user: user.into(),
            role: role.into(),
        };
        auth.user_grant_role(grant).await.unwrap();
    }
    for key in ["a", "b"] {
        let read = authpb::permission::Type::Read.into();
        let perm = authpb::Permission {
            perm_type: read,
            key: key.into(),
            range_end: bytes::Bytes::default(),
        };
        let grant = pb::AuthRoleGrantPermissionRequest {
            name: "role".into(),
            perm: Some(perm),
        };
        auth.role_grant_permission(grant).await.unwrap();
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
}

/// In etcd the watch continues until its stream ends.
#[tokio::test]
async fn a_watch_ends_when_its_role_is_revoked() {
    let options = AuthOptions {
        bcrypt_cost: 4,
        ..AuthOptions::default()
    };
    let ours = TestStore::start_with_users(tempfile::tempdir().unwrap(), options, None).await;
    let client = Client::connect(&ours.endpoint("http"), "").await;
    let channel = &client.channel;
    users(channel).await;
    let (root, user) = (log_in(channel, "root").await, log_in(channel, "user").await);
    let mut auth = AuthClient::new(channel.clone());
    let mut watch = watch(channel, &user);
    let mut ids = Vec::new();
    for key in ["a", "b"] {
        let request = pb::WatchCreateRequest {
            key: key.into(),
            ..Default::default()
        };
        let response = watch.create(request).await;
        assert!(!response.canceled, "{response:?}");
        ids.push(response.watch_id);
    }
    let put = async |key: &str| {
        let request = pb::PutRequest {
            key: key.to_owned().into(),
            ..Default::default()
        };
        client.kv().put(by(&root, request)).await.unwrap();
    };
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

    put("a").await;
    let response = watch.next_event().await;
    assert_eq!((response.watch_id, response.events.len()), (ids[0], 1));
    let revoke = pb::AuthRoleRevokePermissionRequest {
        role: "role".into(),
        key: "a".into(),
        range_end: bytes::Bytes::default(),
    };
    auth.role_revoke_permission(by(&root, revoke))
        .await
        .unwrap();
    put("a").await;
    put("b").await;
    let end = watch.next_event().await;
    assert_eq!(
        (end.watch_id, end.canceled, &*end.cancel_reason),
        (ids[0], true, denied)
    );
    let response = watch.next_event().await;
    assert_eq!(
        (response.watch_id, response.events.len()),
        (ids[1], 1),
        "the other one goes on"
    );

    let revoke = pb::AuthUserRevokeRoleRequest {
        name: "user".into(),
        role: "role".into(),
    };
    auth.user_revoke_role(by(&root, revoke)).await.unwrap();
    put("b").await;
    let end = watch.next_event().await;
    assert_eq!(
        (end.watch_id, end.canceled, &*end.cancel_reason),
        (ids[1], true, denied)
    );
    ours.stop().await;
}

/// The gateway uses only the permissions of tokens. As in etcd, it refuses clients whose certificate names a
/// user, since they may expect its permissions.
#[tokio::test]
async fn the_gateway_refuses_certificates_with_a_common_name() {
    let ca = Ca::new("ours");
    let options = AuthOptions {
        bcrypt_cost: 4,
        ..AuthOptions::default()
    };
    let ours = TestStore::start_with_users(
        tempfile::tempdir().unwrap(),
        options,
        Some(ca.server_files()),
    )
    .await;
    let named = ca.sign("named");
    let nameless = ca.sign_with("nameless", |params| {
        params.distinguished_name = rcgen::DistinguishedName::new();
    });
    let channel = async |files| {
        connect(&ours.endpoint("https"), client_tls(&ca.pem(), Some(files)))
            .await
            .unwrap()
    };
    users(&channel(&named).await).await;
    for (files, answer) in [
        (&nameless, "etcdserver: user name is empty"),
        (&named, "CommonName of client"),
    ] {
        let body = Body::new(Full::from(r#"{"key":"YQ=="}"#));
        let request = http::Request::post("/v3/kv/put").body(body).unwrap();
        let response = within_timeout(channel(files).await.oneshot(request))
            .await
            .unwrap();
        let said = response.into_body().collect().await.unwrap().to_bytes();
        let said = String::from_utf8_lossy(&said);
        assert!(said.contains(answer), "{said}");
    }
    ours.stop().await;
}
