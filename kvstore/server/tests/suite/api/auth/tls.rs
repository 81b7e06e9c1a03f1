//! Users identified by certificates, as in Cilium's cluster mesh.

use landbridge_kvstore_server::grpc::proto::{authpb, etcdserverpb as pb};
use landbridge_lab::requirement::{Requirement, met};

use super::{Transcript, User, assert_lines, cheap_passwords, keys};
use crate::api::store::{TestStore, start_etcd};
use crate::pki::{Ca, client_tls, connect};

async fn script(ca: &Ca, endpoint: &str) -> Transcript {
    let user = async |name: &str| {
        let tls = client_tls(&ca.pem(), Some(&ca.sign(name)));
        User::anonymous(connect(endpoint, tls).await.unwrap())
    };
    let mut lines = Transcript::default();
    let (root, remote) = (user("root").await, user("remote").await);
    for name in ["root", "remote"] {
        let options = Some(authpb::UserAddOptions { no_password: true });
        let request = pb::AuthUserAddRequest {
            name: name.into(),
            options,
            ..Default::default()
        };
        root.auth().user_add(root.request(request)).await.unwrap();
    }
    root.role_add("remote").await.unwrap();
    root.grant("remote", 0, "cilium/", "cilium0").await.unwrap();
    root.grant_role("remote", "remote").await.unwrap();
    root.grant_role("root", "root").await.unwrap();
    root.enable().await.unwrap();
    lines.done("root puts", root.put("cilium/a").await);
    lines.note("remote gets", remote.get("cilium/", "cilium0").await, keys);
    lines.done("remote puts", remote.put("cilium/a").await);
    lines.done(
        "remote authenticates",
        remote.authenticate("remote", "").await,
    );
    let stranger = user("stranger").await;
    lines.note("a stranger gets", stranger.get("cilium/a", "").await, keys);
    lines.done(
        "a stranger adds a user",
        stranger.user_add("eve", "secret").await,
    );
    let unnamed = user("").await;
    lines.note(
        "one without a name gets",
        unnamed.get("cilium/a", "").await,
        keys,
    );
    lines.done(
        "one without a name adds a user",
        unnamed.user_add("eve", "secret").await,
    );
    root.user_add("ann", "secret").await.unwrap();
    let ann = remote.log_in("ann", "secret").await;
    lines.note(
        "the token is of another",
        ann.get("cilium/a", "").await,
        keys,
    );
    root.grant_role("ann", "root").await.unwrap();
    lines.done("and that one may more", ann.put("cilium/b").await);
    let wrong = User {
        token: Some("abcdefghijklmnop.1".into()),
        ..root.clone()
    };
    lines.done(
        "a wrong token is not helped by a certificate",
        wrong.put("cilium/b").await,
    );
    let mut gateway = root.request(super::put("cilium/b"));
    gateway
        .metadata_mut()
        .insert("grpcgateway-accept", "*/*".parse().unwrap());
    lines.done(
        "a gateway's certificate says nothing",
        root.kv().put(gateway).await,
    );
    lines
}

#[tokio::test]
async fn a_certificate_identifies_its_user_as_in_etcd() {
    let ca = Ca::new("ours");
    let expected = include_str!("tls.txt");
    let ours = TestStore::start_with_users(
        tempfile::tempdir().unwrap(),
        cheap_passwords(),
        Some(ca.server_files()),
    )
    .await;
    let written = script(&ca, &ours.endpoint("https")).await.0;
    ours.stop().await;
    if met(&[Requirement::Etcd]) {
        let files = ca.server_files();
        let path = |path: &std::path::Path| path.to_str().unwrap().to_owned();
        let flags = [
            ("--cert-file", path(&files.certificate)),
            ("--key-file", path(&files.key)),
            ("--trusted-ca-file", path(&ca.path())),
        ];
        let mut flags: Vec<&str> = flags
            .iter()
            .flat_map(|(flag, value)| [*flag, value])
            .collect();
        flags.push("--client-cert-auth");
        flags.extend(super::ETCD_FLAGS);
        let etcd = start_etcd(&flags);
        let etcds = script(&ca, &etcd.endpoint).await.0;
        assert_lines(&etcds, expected, "etcd's lines and the recorded ones");
    }
    assert_lines(&written, expected, "our lines and etcd's");
}
