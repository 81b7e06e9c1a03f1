//! Permissions of each user for each prefix, over a real connection.

use std::time::SystemTime;

use landbridge_kvstore_client::{ClientOptions, KvClient, TlsFiles};
use landbridge_kvstore_schema::ClusterName;
use landbridge_pki::Pki;
use landbridge_pki::user::User;

use landbridge_lab::wait_until_async;

use super::cluster::Cluster;

const PREFIXES: [&str; 16] = [
    "",
    "cilium/",
    "cilium/.heartbeat",
    "cilium/state/",
    "cilium/state/identities/v1/id",
    "cilium/cache/",
    "cilium/cluster-config/",
    "cilium/synced/",
    "cilium/synced/paris/",
    "landbridge/",
    "landbridge/shared/",
    "landbridge/local/",
    "landbridge/health/",
    "landbridge/health/paris1/report",
    "landbridge/config/",
    "landbridge/lock/",
];

#[tokio::test(flavor = "multi_thread")]
async fn each_user_has_exactly_its_permissions() {
    let mut paris = Cluster::start("paris", 1).await;
    paris.describe().await;
    paris
        .store
        .put("landbridge/config/readers/lyon", "{}", None)
        .await
        .unwrap();
    let roles: [(&str, &[&str], &[&str]); 4] = [
        ("admin-paris", &PREFIXES, &PREFIXES[1..]),
        (
            "agent-paris1",
            &[
                "cilium/.heartbeat",
                "cilium/state/",
                "cilium/state/identities/v1/id",
                "cilium/cache/",
                "cilium/cluster-config/",
                "cilium/synced/",
                "cilium/synced/paris/",
                "landbridge/shared/",
                "landbridge/local/",
                "landbridge/health/",
                "landbridge/health/paris1/report",
            ],
            &["landbridge/health/paris1/report"],
        ),
        (
            "local-paris",
            &[
                "cilium/.heartbeat",
                "cilium/cache/",
                "cilium/cluster-config/",
                "cilium/synced/",
                "cilium/synced/paris/",
            ],
            &[],
        ),
        (
            "remote-lyon",
            &[
                "cilium/.heartbeat",
                "cilium/state/",
                "cilium/state/identities/v1/id",
                "cilium/synced/paris/",
                "landbridge/shared/",
            ],
            &[],
        ),
    ];
    for (user, readable, writable) in roles {
        let client = paris.store_as(user);
        wait_until_async("the user has access", async || {
            client.get("cilium/.heartbeat").await.ok()
        })
        .await;
        for prefix in PREFIXES {
            assert_eq!(
                client.list(prefix).await.is_ok(),
                readable.contains(&prefix),
                "{user} reads {prefix:?}"
            );
            if !prefix.is_empty() {
                let name = if prefix.ends_with("/report") {
                    ""
                } else {
                    "test-of-permissions"
                };
                let key = format!("{prefix}{name}");
                let written = client.put(&key, "x", None).await.is_ok();
                assert_eq!(written, writable.contains(&prefix), "{user} writes {key:?}");
                if written {
                    client.delete(&key).await.unwrap();
                }
            }
        }
    }
    let reader = paris.store_as("remote-lyon");
    assert!(
        reader
            .get("cilium/cluster-config/paris")
            .await
            .unwrap()
            .is_some()
    );
    assert!(reader.get("cilium/cluster-config/lyon").await.is_err());
    assert!(
        paris
            .store_as("remote-nice")
            .get("cilium/.heartbeat")
            .await
            .is_err(),
        "nice is not a reader"
    );
    assert!(
        paris
            .store_as("agent-paris2")
            .get("cilium/.heartbeat")
            .await
            .is_err(),
        "the node does not exist"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_another_ca_with_the_same_name_are_refused() {
    let mut paris = Cluster::start("paris", 1).await;
    paris.describe().await;
    let dir = tempfile::tempdir().unwrap();
    let name = ClusterName::new("paris").unwrap();
    let forged = Pki::open(&dir.path().join("pki"), &name, SystemTime::now()).unwrap();
    forged
        .issue_client(&User::Admin, SystemTime::now())
        .unwrap()
        .write_to(dir.path())
        .unwrap();
    let tls = TlsFiles {
        ca: paris.args.store.data_dir.join("pki/ca.crt"),
        certificate: dir.path().join("client.crt"),
        key: dir.path().join("client.key"),
        server_name: None,
    };
    let endpoints = paris.args.store.advertise.clone();
    let request_timeout = std::time::Duration::from_secs(2);
    let client = KvClient::new(ClientOptions {
        endpoints,
        tls: Some(tls),
        request_timeout,
    })
    .unwrap();
    assert!(client.get("cilium/.heartbeat").await.is_err());
}
