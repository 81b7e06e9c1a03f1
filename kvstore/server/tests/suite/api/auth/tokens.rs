//! Tokens: where clients send them, and when they expire.

use landbridge_kvstore_server::AuthOptions;
use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use tonic::{Code, Request};

use super::{Transcript, User, cheap_passwords, compare, range};
use crate::api::conformance::assert_refused;
use crate::api::store::{Client, TestStore};

#[tokio::test]
async fn tokens_are_accepted_and_expire_as_in_etcd() {
    compare(include_str!("tokens.txt"), async |anonymous| {
        let mut lines = Transcript::default();
        let root = anonymous.enable_auth().await;
        let token = root.token.clone().unwrap();
        let get = async |name: &'static str, token: &str| {
            let mut request = Request::new(range("a", ""));
            request.metadata_mut().insert(name, token.parse().unwrap());
            anonymous.kv().range(request).await
        };
        lines.done("token", get("token", &token).await);
        lines.done("authorization", get("authorization", &token).await);
        lines.done("neither", anonymous.get("a", "").await);
        let (secret, index) = token.split_once('.').unwrap();
        for wrong in [
            "",
            ".",
            "x",
            secret,
            &format!("{secret}.x"),
            &format!("{secret}.{index}.1"),
            "x.1",
        ] {
            lines.done("wrong token", get("token", wrong).await);
        }
        let mut both = Request::new(range("a", ""));
        both.metadata_mut()
            .insert("authorization", token.parse().unwrap());
        both.metadata_mut().insert("token", "x.1".parse().unwrap());
        lines.done(
            "a wrong token and a right authorization",
            anonymous.kv().range(both).await,
        );

        root.add_user_with_role("ann", &[(2, "a", "b")]).await;
        let ann = anonymous.log_in("ann", "secret").await;
        lines.done("ann", ann.put("a").await);
        let request = pb::AuthUserChangePasswordRequest {
            name: "ann".into(),
            password: "other".into(),
            ..Default::default()
        };
        root.auth()
            .user_change_password(root.request(request))
            .await
            .unwrap();
        lines.done("ann, whose password was changed", ann.put("a").await);
        let again = anonymous.log_in("ann", "other").await;
        lines.done("ann again", again.put("a").await);
        root.auth()
            .auth_disable(root.request(pb::AuthDisableRequest {}))
            .await
            .unwrap();
        lines.done(
            "a wrong token while nobody is asked",
            get("token", "x.1").await,
        );
        anonymous.enable().await.unwrap();
        lines.done("ann, whose token was of before", again.put("a").await);
        lines
    })
    .await;
}

/// As in etcd since 3.5.31.
#[tokio::test]
async fn a_token_may_have_the_prefix_bearer() {
    let ours =
        TestStore::start_with_users(tempfile::tempdir().unwrap(), cheap_passwords(), None).await;
    let root = User::anonymous(Client::connect(&ours.endpoint("http"), "").await.channel)
        .enable_auth()
        .await;
    let bearer = User {
        token: root.token.as_ref().map(|token| format!("Bearer {token}")),
        ..root
    };
    bearer.get("a", "").await.unwrap();
    ours.stop().await;
}

#[tokio::test]
async fn users_survive_a_restart_and_tokens_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let ours = TestStore::start_with_users(dir, cheap_passwords(), None).await;
    let root = User::anonymous(Client::connect(&ours.endpoint("http"), "").await.channel)
        .enable_auth()
        .await;
    root.add_user_with_role("ann", &[(2, "a", "b")]).await;
    let dir = ours.stop_and_keep().await;
    let ours = TestStore::start_with_users(dir, cheap_passwords(), None).await;
    let channel = Client::connect(&ours.endpoint("http"), "").await.channel;
    assert_refused(
        User::anonymous(channel.clone()).get("a", "").await,
        Code::InvalidArgument,
        "etcdserver: user name is empty",
    );
    let root = User {
        channel: channel.clone(),
        ..root
    };
    let (code, text) = (Code::Unauthenticated, "etcdserver: invalid auth token");
    assert_refused(root.get("a", "").await, code, text);
    User::anonymous(channel)
        .log_in("ann", "secret")
        .await
        .put("a")
        .await
        .unwrap();
    ours.stop().await;
}

#[tokio::test]
async fn a_signed_token_expires_when_users_or_roles_change() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    std::fs::write(&key, "a secret").unwrap();
    let token = format!("jwt,sign-method=HS256,priv-key={},ttl=10m", key.display())
        .parse()
        .unwrap();
    let ours = TestStore::start_with_users(
        dir,
        AuthOptions {
            token,
            ..cheap_passwords()
        },
        None,
    )
    .await;
    let anonymous = User::anonymous(Client::connect(&ours.endpoint("http"), "").await.channel);
    let root = anonymous.enable_auth().await;
    assert_eq!(root.token.as_ref().unwrap().split('.').count(), 3);
    root.put("a").await.unwrap();
    root.add_user_with_role("ann", &[(2, "a", "b")]).await;
    // The token is older than the last change of users now. Root can still manage users, but needs a new
    // token for keys.
    let old = "etcdserver: revision of auth store is old";
    assert_refused(root.put("a").await, Code::InvalidArgument, old);
    assert_refused(root.get("a", "").await, Code::InvalidArgument, old);
    anonymous
        .log_in("root", "secret")
        .await
        .put("a")
        .await
        .unwrap();
    let ann = anonymous.log_in("ann", "secret").await;
    ann.put("a").await.unwrap();
    super::assert_denied(ann.put("b").await);
    let forged = User {
        token: Some("abcdefghijklmnop.3".into()),
        ..anonymous.clone()
    };
    assert_refused(
        forged.put("a").await,
        Code::Unauthenticated,
        "etcdserver: invalid auth token",
    );
    ours.stop().await;
}
