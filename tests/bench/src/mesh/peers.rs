//! Simulated peers: each is a `landbridge-kvstore` on loopback with the records of a cluster. They do not read the apiserver.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use etcd_client::{Certificate, Client, ConnectOptions, GetOptions, TlsOptions};
use landbridge_kvstore_schema::{
    EncryptionMode, LandbridgeRecord, Layout, StoreEndpoints, used_ca_key,
};
use landbridge_lab::{Etcd, EtcdMember};
use landbridge_simulator::{Access, Credentials, add_peers};
use rustix::thread::disable_transparent_huge_pages;
use tempfile::TempDir;
use tokio::time::sleep;

use super::agent::write;
use super::records::{Size, name_of};

const COPY_TIMEOUT: Duration = Duration::from_mins(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Running stores. They are killed when this is dropped.
pub(super) struct Peers {
    /// With the number of the cluster.
    stores: Vec<(u8, Etcd, Client)>,
    size: Size,
    credentials: Credentials,
    /// Number of changes until now.
    changes: usize,
    /// Likewise for nodes.
    new_nodes: usize,
    _folder: TempDir,
}

impl Peers {
    /// Starts the stores, and writes their records.
    pub(super) async fn start(program: &Path, size: Size) -> Result<Self> {
        let folder =
            tempfile::tempdir().context("cannot create a folder for the stores of peers")?;
        let credentials = Credentials::generate()?;
        credentials.write(folder.path())?;
        let spawn = |number: u8| {
            let mut member = EtcdMember::single(&folder.path().join(number.to_string()))?;
            member.client_url = member.client_url.replace("http:", "https:");
            let mut command = Command::new(program);
            command
                .arg("--cert-file")
                .arg(folder.path().join("certificate.pem"));
            command.arg("--key-file").arg(folder.path().join("key.pem"));
            // The stores should leave processors and disk to the measured programs.
            command.args([
                "--heartbeat-interval",
                "5000",
                "--election-timeout",
                "50000",
                "--unsafe-no-fsync",
            ]);
            command.env("TOKIO_WORKER_THREADS", "1");
            anyhow::Ok((number, member.spawn(command)?))
        };
        // They inherit this. With huge pages, each would need 30 MiB.
        disable_transparent_huge_pages(true)?;
        let spawned: Result<Vec<_>> = size.numbers().map(spawn).collect();
        disable_transparent_huge_pages(false)?;

        let tls = TlsOptions::new().ca_certificate(Certificate::from_pem(&credentials.ca));
        let options = ConnectOptions::new().with_tls(tls);
        let mut stores = Vec::new();
        for (number, mut store) in spawned? {
            store.wait_until_ready()?;
            let mut client = Client::connect([&store.endpoint], Some(options.clone())).await?;
            let (urls, ca_certificates) = (vec![store.endpoint.clone()], credentials.ca.clone());
            let endpoints = StoreEndpoints {
                urls,
                ca_certificates,
                flow_relay: None,
            };
            let mut records = size.records_of(number, Layout::State);
            records.push((StoreEndpoints::key().to_string(), endpoints.encode()));
            // As in a mesh where each cluster is connected with all others.
            let used_ca = |other| (used_ca_key(&name_of(other)).to_string(), b"01".to_vec());
            records.extend(size.numbers().map(used_ca));
            write(&mut client, records).await?;
            stores.push((number, store, client));
        }
        Ok(Self {
            stores,
            size,
            credentials,
            changes: 0,
            new_nodes: 0,
            _folder: folder,
        })
    }

    pub(super) fn access(&self) -> Vec<Access> {
        let access = |(number, store, _): &(u8, Etcd, Client)| Access {
            name: name_of(*number),
            id: *number,
            url: store.endpoint.clone(),
            pod_cidr: format!("10.{number}.0.0/16"),
            node_cidr: "172.16.0.0/12".to_owned(),
            encryption: EncryptionMode::Off,
            endpoints: self.size.endpoints,
            is_translated: false,
            credentials: self.credentials.clone(),
        };
        self.stores.iter().map(access).collect()
    }

    /// Changes the identity of one endpoint. The peers take turns.
    pub(super) async fn change(&mut self) -> Result<()> {
        self.changes += 1;
        let turn = self.changes % self.stores.len();
        let (number, _, client) = &mut self.stores[turn];
        let index = self.changes * 7 % self.size.endpoints;
        write(
            client,
            vec![
                self.size
                    .endpoint(*number, index, self.changes, Layout::State),
            ],
        )
        .await
        .map(drop)
    }

    /// Adds a node. The peers take turns.
    pub(super) async fn add_node(&mut self) -> Result<()> {
        let node = self.size.new_node(self.new_nodes, Layout::State)?;
        let turn = self.new_nodes % self.stores.len();
        self.new_nodes += 1;
        let (_, _, client) = &mut self.stores[turn];
        write(client, vec![node]).await.map(drop)
    }
}

/// Adds `peers`, and waits until the apiserver has copied their endpoints.
pub(super) async fn connect(store: &mut Client, data_dir: &Path, peers: &[Access]) -> Result<()> {
    add_peers(store, data_dir, peers).await?;

    let start = Instant::now();
    let count = GetOptions::new().with_prefix().with_count_only();
    for Access {
        name, endpoints, ..
    } in peers
    {
        let (prefix, wanted) = (
            format!("cilium/cache/ip/v1/{name}/"),
            i64::try_from(*endpoints)?,
        );
        while store
            .get(prefix.as_str(), Some(count.clone()))
            .await?
            .count()
            < wanted
        {
            ensure!(
                start.elapsed() < COPY_TIMEOUT,
                "the apiserver has not copied the endpoints of {name}"
            );
            sleep(POLL_INTERVAL).await;
        }
    }
    eprintln!("{} peers copied in {:.1?}", peers.len(), start.elapsed());
    Ok(())
}
