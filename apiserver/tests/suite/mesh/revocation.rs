//! Certificates that are revoked before they expire.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use landbridge_api::admin::RemovePeerRequest;
use landbridge_kvstore_client::{ClientError, ClientOptions, FeedEvent, KvClient, TlsFiles};
use landbridge_lab::wait_until_async;

use super::cluster::{Cluster, connect};

fn client(of: &Cluster, dir: &Path, files: [&str; 3]) -> KvClient {
    let [ca, certificate, key] = files.map(|name| dir.join(name));
    let tls = Some(TlsFiles {
        ca,
        certificate,
        key,
        server_name: None,
    });
    let endpoints = of.args.store.advertise.clone();
    KvClient::new(ClientOptions {
        endpoints,
        tls,
        request_timeout: Duration::from_secs(5),
    })
    .unwrap()
}

async fn wait_until_denied(client: &KvClient) {
    wait_until_async("the store denies the client", async || {
        matches!(
            client.list("cilium/state/").await,
            Err(ClientError::PermissionDenied { .. })
        )
        .then_some(())
    })
    .await;
}

/// Runs a command of the program with the data directory of a cluster. The last flag gets `path`.
async fn run(cluster: &Cluster, args: &[&str], path: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_landbridge-apiserver"));
    command
        .args(args)
        .arg(path)
        .arg("--data-dir")
        .arg(&cluster.args.store.data_dir);
    tokio::task::spawn_blocking(move || command.output().unwrap())
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stolen_key_of_a_peer_stays_useless_when_it_is_connected_again() {
    let (mut paris, mut lyon) = (
        Cluster::start("paris", 1).await,
        Cluster::start("lyon", 2).await,
    );
    connect(&mut paris, &mut lyon).await;
    let (stolen, files) = (
        tempfile::tempdir().unwrap(),
        ["ca.pem", "certificate.pem", "key.pem"],
    );
    for file in files {
        fs::copy(
            lyon.key_file("paris").with_file_name(file),
            stolen.path().join(file),
        )
        .unwrap();
    }
    let thief = client(&paris, stolen.path(), files);
    thief.list("cilium/state/").await.unwrap();

    paris
        .admin
        .remove_peer(RemovePeerRequest {
            peer: "lyon".to_owned(),
        })
        .await
        .unwrap();
    lyon.admin
        .remove_peer(RemovePeerRequest {
            peer: "paris".to_owned(),
        })
        .await
        .unwrap();
    connect(&mut paris, &mut lyon).await;
    wait_until_denied(&thief).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_administrator_loses_its_watches_and_stays_out() {
    let (mut paris, dir) = (
        Cluster::start("paris", 1).await,
        tempfile::tempdir().unwrap(),
    );
    let issued = run(
        &paris,
        &["certificate", "--user", "admin-paris", "--out"],
        dir.path(),
    )
    .await;
    assert!(issued.status.success(), "{issued:?}");
    let is_listed = async |paris: &mut Cluster| {
        paris
            .status()
            .await
            .certificates
            .iter()
            .any(|certificate| certificate.name == "user admin-paris")
    };
    assert!(is_listed(&mut paris).await);
    let admin = client(&paris, dir.path(), ["ca.crt", "client.crt", "client.key"]);
    let mut feed = admin.feed("landbridge/config/");
    while !matches!(feed.next().await.unwrap(), FeedEvent::Synced { .. }) {}

    let store = paris.args.store.advertise[0].clone();
    let revoke = ["revoke", "--store", &store, "--certificate"];
    for (file, error) in [
        ("admin.crt", "of this apiserver"),
        ("admin.key", "X.509"),
        ("server.crt", "not a user"),
    ] {
        let refused = run(
            &paris,
            &revoke,
            &paris.args.store.data_dir.join("pki").join(file),
        )
        .await;
        assert!(
            String::from_utf8_lossy(&refused.stderr).contains(error),
            "{refused:?}"
        );
    }
    let revoked = run(&paris, &revoke, &dir.path().join("client.crt")).await;
    assert!(revoked.status.success(), "{revoked:?}");
    let interrupted =
        async { while !matches!(feed.next().await.unwrap(), FeedEvent::Interrupted { .. }) {} };
    tokio::time::timeout(Duration::from_mins(1), interrupted)
        .await
        .expect("the watch ends");
    wait_until_denied(&admin).await;
    assert!(!is_listed(&mut paris).await);

    // Neither a new store nor its publisher forgets it. Other administrators keep their access.
    wait_until_async("the revocation has a copy", async || {
        paris
            .args
            .store
            .data_dir
            .join("backup/revoked-keys.json")
            .exists()
            .then_some(())
    })
    .await;
    paris.stop().await;
    fs::remove_dir_all(paris.args.store.data_dir.join("store")).unwrap();
    paris.restart().await;
    paris.describe().await;
    wait_until_denied(&admin).await;
    assert_eq!(paris.keys("landbridge/local/revoked-keys/").await.len(), 1);

    // The owner needs new files, but no restart.
    run(
        &paris,
        &["certificate", "--user", "admin-paris", "--out"],
        dir.path(),
    )
    .await;
    wait_until_async("the new certificate is in use", async || {
        admin.list("cilium/state/").await.ok()
    })
    .await;
}
