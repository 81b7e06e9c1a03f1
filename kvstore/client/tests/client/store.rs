//! The stores that the scenarios run against: etcd and Landbridge's.

use std::path::PathBuf;
use std::pin::Pin;
use std::process::Command;
use std::time::{Duration, Instant};

use landbridge_kvstore_client::{ClientOptions, KvClient, TlsFiles};
use landbridge_kvstore_server::engine::{ClusterOptions, EngineOptions};
use landbridge_kvstore_server::{
    Access, AuthOptions, ListenAddress, ListenUrl, Server, ServerOptions,
};
use landbridge_lab::requirement::etcd;
use landbridge_lab::{EtcdMember, ReservedPort, wait_until_async};
use tempfile::TempDir;

/// Starts a store. Dropping the returned value kills it without a clean shutdown.
#[derive(Clone, Copy)]
pub(crate) struct Kind {
    run: fn(Place) -> Starting,
}

type Starting = Pin<Box<dyn Future<Output = Box<dyn Send>> + Send>>;

pub(crate) const ETCD: Kind = Kind {
    run: |place| Box::pin(std::future::ready(run_etcd(&place))),
};

pub(crate) const LANDBRIDGE: Kind = Kind {
    run: |place| Box::pin(run_landbridge(place)),
};

/// Address and data directory of a store.
#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) data: PathBuf,
    /// Client URL.
    pub(crate) endpoint: String,
    /// URL for other members.
    pub(crate) peer: String,
    /// Initial cluster token. The cluster ID depends on it.
    pub(crate) token: String,
    /// Certificate and key of the server, and the CA of its clients.
    pub(crate) tls: Option<TlsFiles>,
}

pub(crate) struct Store {
    kind: Kind,
    pub(crate) place: Place,
    running: Option<Box<dyn Send>>,
    folder: TempDir,
    data_folders: u32,
    /// For clients and for other members.
    _ports: [ReservedPort; 2],
}

impl Store {
    pub(crate) async fn start(kind: Kind) -> Self {
        let store = Self::start_with_tls(kind, "127.0.0.1", None).await;
        until_serving(&store.client()).await;
        store
    }

    /// Does not wait until the store is ready.
    pub(crate) async fn start_with_tls(kind: Kind, host: &str, tls: Option<TlsFiles>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let ports = [ReservedPort::new().unwrap(), ReservedPort::new().unwrap()];
        let scheme = if tls.is_some() { "https" } else { "http" };
        let place = Place {
            data: folder.path().join("data-0"),
            endpoint: format!("{scheme}://{host}:{}", ports[0].number()),
            peer: format!("http://127.0.0.1:{}", ports[1].number()),
            token: "first".to_owned(),
            tls,
        };
        let mut store = Self {
            kind,
            place,
            running: None,
            folder,
            data_folders: 0,
            _ports: ports,
        };
        store.run().await;
        store
    }

    pub(crate) fn endpoint(&self) -> &str {
        &self.place.endpoint
    }

    /// `host:port`.
    pub(crate) fn address(&self) -> &str {
        self.place.endpoint.split_once("://").unwrap().1
    }

    pub(crate) fn client(&self) -> KvClient {
        client_of(&[self.endpoint()])
    }

    pub(crate) fn kill(&mut self) {
        self.running = None;
    }

    /// Starts the store with the same address and data.
    pub(crate) async fn run(&mut self) {
        self.running = Some((self.kind.run)(self.place.clone()).await);
    }

    /// Replaces the store by an empty one with the same address.
    pub(crate) async fn replace(&mut self, token: &str) {
        self.kill();
        self.data_folders += 1;
        self.place.data = self
            .folder
            .path()
            .join(format!("data-{}", self.data_folders));
        token.clone_into(&mut self.place.token);
        self.run().await;
    }

    pub(crate) async fn compact(&self, revision: i64) {
        let mut client = etcd_client::Client::connect([self.endpoint()], None)
            .await
            .unwrap();
        client.compact(revision, None).await.unwrap();
    }
}

pub(crate) fn client_of(endpoints: &[&str]) -> KvClient {
    let endpoints = endpoints
        .iter()
        .map(|&endpoint| endpoint.to_owned())
        .collect();
    let request_timeout = Duration::from_mins(1);
    KvClient::new(ClientOptions {
        endpoints,
        tls: None,
        request_timeout,
    })
    .unwrap()
}

pub(crate) async fn until_serving(client: &KvClient) {
    wait_until_async("the store to be ready", async || client.probe().await).await;
}

fn run_etcd(place: &Place) -> Box<dyn Send> {
    let mut command = Command::new(etcd().expect("scenarios for etcd only run if it is installed"));
    command.args([
        "--unsafe-no-fsync",
        "--log-level",
        "error",
        "--initial-cluster-token",
        &place.token,
    ]);
    if let Some(tls) = &place.tls {
        command
            .arg("--client-cert-auth")
            .arg("--trusted-ca-file")
            .arg(&tls.ca);
        command
            .arg("--cert-file")
            .arg(&tls.certificate)
            .arg("--key-file")
            .arg(&tls.key);
    }
    let member = EtcdMember::new(
        place.endpoint.clone(),
        place.peer.clone(),
        place.data.clone(),
    );
    Box::new(member.spawn(command).unwrap())
}

/// Runs the server in this process. Dropping it stops it immediately.
async fn run_landbridge(place: Place) -> Box<dyn Send> {
    let (scheme, address) = place.endpoint.split_once("://").unwrap();
    let listen = ListenUrl {
        tls: scheme == "https",
        address: ListenAddress::Tcp(address.parse().unwrap()),
    };
    let tls = place.tls.as_ref().map(|files| {
        let files = landbridge_kvstore_server::TlsFiles {
            ca: files.ca.clone(),
            certificate: files.certificate.clone(),
            key: files.key.clone(),
        };
        files.into()
    });
    let options = || {
        let engine = EngineOptions {
            cluster: ClusterOptions {
                token: place.token.clone(),
                ..ClusterOptions::default()
            },
            ..EngineOptions::new(&place.data)
        };
        ServerOptions {
            engine,
            listen: vec![listen.clone()],
            listen_metrics: Vec::new(),
            advertise: vec![place.endpoint.clone()],
            tls: tls.clone(),
            access: Access::Store(AuthOptions::default()),
            web_pages: landbridge_kvstore_server::WebPages::default(),
        }
    };
    let deadline = Instant::now() + Duration::from_mins(1);
    loop {
        // A server that was dropped takes a moment to release its port and data.
        match Server::start(options()).await {
            Ok(server) => return Box::new(server),
            Err(error) => assert!(Instant::now() < deadline, "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
