//! Listen URLs, and the certificates that clients need there.

use std::path::Path;

use hyper_util::rt::TokioIo;
use landbridge_kvstore_server::engine::OpenError;
use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use landbridge_kvstore_server::{
    Access, AccessRules, AllowedNames, ClientCertificates, Grant, Server, ServerOptions, ServerTls,
    StartError, TlsVersion, TlsVersions, parse_cipher_suites,
};
use pb::kv_client::KvClient;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tower::service_fn;

use crate::api::http::get;
use crate::api::store::{engine_options, within_timeout};
use crate::pki::{Ca, client_tls, connect};

async fn start(
    dir: &Path,
    urls: &[&str],
    tls: Option<ServerTls>,
    rules: AccessRules,
) -> Result<Server, StartError> {
    start_with_metrics(dir, urls, &[], tls, rules).await
}

async fn start_with_metrics(
    dir: &Path,
    urls: &[&str],
    metrics: &[&str],
    tls: Option<ServerTls>,
    rules: AccessRules,
) -> Result<Server, StartError> {
    let (_, access) = watch::channel(rules);
    let parsed = |urls: &[&str]| urls.iter().map(|url| url.parse().unwrap()).collect();
    let options = ServerOptions {
        engine: engine_options(dir),
        listen: parsed(urls),
        listen_metrics: parsed(metrics),
        advertise: Vec::new(),
        tls,
        access: Access::Rules(access),
        web_pages: landbridge_kvstore_server::WebPages::default(),
    };
    Server::start(options).await
}

async fn read(channel: Channel) -> Result<i64, String> {
    let request = pb::RangeRequest {
        key: "a".into(),
        ..Default::default()
    };
    let answer = within_timeout(KvClient::new(channel).range(request))
        .await
        .map_err(|error| format!("{error:?}"))?;
    Ok(answer.into_inner().header.unwrap().revision)
}

async fn read_from(endpoint: &str, tls: ClientTlsConfig) -> Result<i64, String> {
    read(
        within_timeout(connect(endpoint, tls))
            .await
            .map_err(|error| format!("{error:?}"))?,
    )
    .await
}

async fn unix(path: &Path) -> Channel {
    let path = path.to_owned();
    let connect = move |_| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    };
    Endpoint::from_static("http://socket")
        .connect_with_connector(service_fn(connect))
        .await
        .unwrap()
}

fn anonymous(ca: &Ca) -> ServerTls {
    ServerTls {
        clients: ClientCertificates::NotRequested,
        ..ca.server_files().into()
    }
}

#[tokio::test]
async fn a_server_listens_on_several_urls() {
    let (dir, ca) = (tempfile::tempdir().unwrap(), Ca::new("ours"));
    let socket = dir.path().join("socket");
    let urls = [
        "http://127.0.0.1:0",
        "https://127.0.0.1:0",
        &format!("unix://{}", socket.display()),
    ];
    let data = dir.path().join("data");
    let server = start(&data, &urls, Some(anonymous(&ca)), AccessRules::Open)
        .await
        .unwrap();
    let [plain, encrypted, _] = server.listen_urls() else {
        panic!("three were given")
    };
    assert_eq!(
        plain.address, encrypted.address,
        "as in etcd, both use one port"
    );
    assert_eq!(
        read_from(&plain.to_string(), ClientTlsConfig::new()).await,
        Ok(1)
    );
    assert_eq!(
        read_from(&encrypted.to_string(), client_tls(&ca.pem(), None)).await,
        Ok(1)
    );
    assert_eq!(read(unix(&socket).await).await, Ok(1));

    // A socket that a server listens on is not replaced.
    let taken = start(
        &dir.path().join("other"),
        &urls[2..],
        None,
        AccessRules::Open,
    )
    .await;
    assert!(matches!(taken, Err(StartError::Listen { .. })), "{taken:?}");
    within_timeout(server.shutdown()).await.unwrap();
    assert!(!socket.exists());

    // The socket file of a killed process is replaced.
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    let server = start(&data, &urls[2..], None, AccessRules::Open)
        .await
        .unwrap();
    assert_eq!(read(unix(&socket).await).await, Ok(1));
    within_timeout(server.shutdown()).await.unwrap();
}

/// etcd's `--listen-metrics-urls`: for monitoring systems that have no certificate.
#[tokio::test]
async fn a_metrics_url_serves_only_metrics_and_health() {
    let (dir, ca) = (tempfile::tempdir().unwrap(), Ca::new("ours"));
    let (urls, metrics) = (["https://127.0.0.1:0"], ["http://127.0.0.1:0"]);
    let tls = Some(ca.server_files().into());
    let server = start_with_metrics(dir.path(), &urls, &metrics, tls, AccessRules::Open)
        .await
        .unwrap();
    let [url] = server.metrics_urls() else {
        panic!("one was given")
    };
    let endpoint = url.to_string();
    for (path, part) in [
        ("/metrics", "etcd_server_has_leader 1"),
        ("/health", "\"true\""),
        ("/readyz", "ok"),
        ("/livez", "ok"),
    ] {
        let (status, text) = get(&endpoint, path).await;
        assert!(
            status == 200 && text.contains(part),
            "{path}: {status} {text}"
        );
    }
    for path in ["/version", "/v3/kv/range", "/"] {
        assert_eq!(get(&endpoint, path).await.0, 404, "{path}");
    }
    let refused = read_from(&endpoint, ClientTlsConfig::new())
        .await
        .unwrap_err();
    assert!(refused.contains("404"), "{refused}");
    within_timeout(server.shutdown()).await.unwrap();
}

#[tokio::test]
async fn invalid_listen_urls_prevent_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let bare = start(
        dir.path(),
        &["https://127.0.0.1:0"],
        None,
        AccessRules::Open,
    )
    .await;
    assert!(
        matches!(bare, Err(StartError::NoCertificate { .. })),
        "{bare:?}"
    );
    let nowhere = start(dir.path(), &[], None, AccessRules::Open).await;
    assert!(
        matches!(nowhere, Err(StartError::NoListenUrl)),
        "{nowhere:?}"
    );
    let file = dir.path().join("file");
    std::fs::write(&file, "precious").unwrap();
    let over = start(
        dir.path(),
        &[&format!("unix://{}", file.display())],
        None,
        AccessRules::Open,
    )
    .await;
    assert!(matches!(over, Err(StartError::Listen { .. })), "{over:?}");
    assert_eq!(std::fs::read(&file).unwrap(), b"precious");
}

/// Only a stale socket is replaced, as for clients.
#[tokio::test]
async fn a_regular_file_at_the_path_of_a_peer_socket_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let (file, socket) = (dir.path().join("file"), dir.path().join("socket"));
    std::fs::write(&file, "precious").unwrap();
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    let start = async |path: &Path| {
        let mut engine = engine_options(&dir.path().join("data"));
        engine.peers.listen = vec![format!("unix://{}", path.display()).parse().unwrap()];
        let options = ServerOptions {
            engine,
            listen: vec!["http://127.0.0.1:0".parse().unwrap()],
            listen_metrics: Vec::new(),
            advertise: Vec::new(),
            tls: None,
            access: Access::Rules(watch::channel(AccessRules::Open).1),
            web_pages: landbridge_kvstore_server::WebPages::default(),
        };
        Server::start(options).await
    };
    let over = start(&file).await;
    assert!(
        matches!(&over, Err(StartError::Engine(OpenError::Listen { .. }))),
        "{over:?}"
    );
    assert_eq!(std::fs::read(&file).unwrap(), b"precious");
    let server = start(&socket).await.unwrap();
    assert!(std::os::unix::net::UnixStream::connect(&socket).is_ok());
    within_timeout(server.shutdown()).await.unwrap();
}

/// As in etcd: with a CA, certificates are required; with `--client-cert-auth`, their common name is the
/// user.
#[tokio::test]
async fn a_certificate_identifies_the_user_only_if_configured() {
    let ca = Ca::new("ours");
    let root = Grant {
        user: "ada".to_owned(),
        root: true,
        ..Grant::default()
    };
    for names_user in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let clients = ClientCertificates::Required {
            ca: ca.path(),
            revocation_list: None,
            names_user,
            allowed: AllowedNames::Any,
            must_match_address: false,
        };
        let tls = ServerTls {
            clients,
            ..ca.server_files().into()
        };
        let rules = AccessRules::ByUser(vec![root.clone()].into());
        let server = start(dir.path(), &["https://127.0.0.1:0"], Some(tls), rules)
            .await
            .unwrap();
        let endpoint = server.listen_urls()[0].to_string();
        let answer = read_from(&endpoint, client_tls(&ca.pem(), Some(&ca.sign("ada")))).await;
        match answer {
            Ok(_) => assert!(names_user),
            Err(error) => assert!(
                !names_user && error.contains("user name is empty"),
                "{error}"
            ),
        }
        let bare = read_from(&endpoint, client_tls(&ca.pem(), None))
            .await
            .unwrap_err();
        assert!(!bare.contains("etcdserver"), "{bare}");
        within_timeout(server.shutdown()).await.unwrap();
    }
}

/// etcd's `--client-cert-allowed-hostname` and similar flags, and its check of the IP address of members.
#[tokio::test]
async fn certificates_without_a_required_name_are_refused() {
    let ca = Ca::new("ours");
    let elsewhere = ca.sign_with("elsewhere", |params| {
        params.subject_alt_names = vec![rcgen::SanType::IpAddress("10.9.9.9".parse().unwrap())];
    });
    let (ada, bob) = (ca.sign("ada"), ca.sign("bob"));
    let names = AllowedNames::CommonNames(vec!["ada".to_owned()]);
    let hosts = AllowedNames::Hosts(vec!["localhost".to_owned()]);
    for (allowed, must_match_address, accepted, refused) in [
        (names, false, [&ada, &ada], &bob),
        (hosts, false, [&ada, &bob], &elsewhere),
        (AllowedNames::Any, true, [&ada, &bob], &elsewhere),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let clients = ClientCertificates::Required {
            ca: ca.path(),
            revocation_list: None,
            names_user: false,
            allowed,
            must_match_address,
        };
        let tls = ServerTls {
            clients,
            ..ca.server_files().into()
        };
        let server = start(
            dir.path(),
            &["https://127.0.0.1:0"],
            Some(tls),
            AccessRules::Open,
        )
        .await
        .unwrap();
        let endpoint = server.listen_urls()[0].to_string();
        for files in accepted {
            assert_eq!(
                read_from(&endpoint, client_tls(&ca.pem(), Some(files))).await,
                Ok(1)
            );
        }
        read_from(&endpoint, client_tls(&ca.pem(), Some(refused)))
            .await
            .unwrap_err();
        within_timeout(server.shutdown()).await.unwrap();
    }
}

#[tokio::test]
async fn only_configured_tls_versions_and_cipher_suites_are_used() {
    let (dir, ca) = (tempfile::tempdir().unwrap(), Ca::new("ours"));
    let versions = TlsVersions::new(TlsVersion::V1_2, TlsVersion::V1_2).unwrap();
    let suites = parse_cipher_suites(["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"]).unwrap();
    let tls = ServerTls {
        versions,
        cipher_suites: suites,
        ..anonymous(&ca)
    };
    let server = start(
        dir.path(),
        &["https://127.0.0.1:0"],
        Some(tls),
        AccessRules::Open,
    )
    .await
    .unwrap();
    assert_eq!(
        read_from(
            &server.listen_urls()[0].to_string(),
            client_tls(&ca.pem(), None)
        )
        .await,
        Ok(1)
    );
    within_timeout(server.shutdown()).await.unwrap();

    // The key in this test is an ECDSA key, which does not work with RSA suites.
    let suites = parse_cipher_suites(["TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"]).unwrap();
    let tls = ServerTls {
        versions,
        cipher_suites: suites,
        ..anonymous(&ca)
    };
    let server = start(
        dir.path(),
        &["https://127.0.0.1:0"],
        Some(tls),
        AccessRules::Open,
    )
    .await
    .unwrap();
    read_from(
        &server.listen_urls()[0].to_string(),
        client_tls(&ca.pem(), None),
    )
    .await
    .unwrap_err();
    within_timeout(server.shutdown()).await.unwrap();
}
