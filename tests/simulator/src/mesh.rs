//! Runs simulated peers and their nodes on the router of a lab, around the lab's cluster a.

use std::fs;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use etcd_client::{Certificate, Client, ConnectOptions, GetOptions, Identity, TlsOptions};
use landbridge_kvstore_schema::{EncryptionMode, Keyspace, Kind};
use landbridge_lab::{Deployment, Host, Lab, try_wait_until};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::access::{Access, Credentials, add_peers};
use crate::agents::SimulatedAgents;
use crate::nodes::SimulatedNodes;
use crate::peers::SimulatedPeers;
use crate::shape::{NODE_SUBNETS, Shape, cluster_name};

/// The node that runs the real cluster's only apiserver.
const STORE_NODE: &str = "a1";
const ROUTER: &str = "wan";

/// The port of the real cluster's store.
pub const STORE_PORT: u16 = 2379;
/// How long the real programs may take to read a mesh.
pub const SYNC_TIMEOUT: Duration = Duration::from_mins(5);

/// The simulated part of a mesh. It has to be dropped before its lab.
pub struct SimulatedMesh {
    pub peers: SimulatedPeers,
    pub nodes: SimulatedNodes,
    /// A client of the real store, with the rights of an administrator.
    store: Client,
    /// Its threads are in the router's network namespace.
    runtime: Runtime,
    router: Host,
    store_url: String,
    /// The data directory of the real apiserver.
    data_dir: PathBuf,
    credentials: Credentials,
    peer_ids: RangeInclusive<u8>,
    shape: Shape,
}

impl SimulatedMesh {
    /// Starts a peer of this shape for each of `ids`. The peers are not connected to `cluster` yet.
    ///
    /// # Errors
    /// If a socket cannot be opened, or the real store does not respond.
    pub fn start(
        lab: &Lab,
        cluster: &Deployment,
        ids: RangeInclusive<u8>,
        shape: Shape,
    ) -> Result<Self> {
        let router = lab.host(ROUTER)?;
        for subnet in NODE_SUBNETS {
            router.shell(&format!("ip route add local {subnet} dev lo"))?;
        }
        let nodes = router.inside(|| SimulatedNodes::start(shape))??;

        let node = lab.host(STORE_NODE)?;
        let node_ip = node.address().context("the node has no address")?;
        let store_url = format!("https://{node_ip}:{STORE_PORT}");
        let data_dir = cluster.data().to_owned();

        let runtime = router.inside(Runtime::new)??;
        let credentials = Credentials::generate()?;
        let gateway = gateway_of(&node)?;
        let starting_peers = SimulatedPeers::start(ids.clone(), shape, gateway, &credentials);
        let peers = router.inside(|| runtime.block_on(starting_peers))??;
        let store =
            router.inside(|| runtime.block_on(connect_as_admin(&store_url, &data_dir)))??;

        Ok(Self {
            peers,
            nodes,
            store,
            runtime,
            router,
            store_url,
            data_dir,
            credentials,
            peer_ids: ids,
            shape,
        })
    }

    /// Connects all peers at once, and waits until the real apiserver has read their records.
    ///
    /// # Errors
    /// If that takes longer than [`SYNC_TIMEOUT`].
    pub fn connect_peers(&self) -> Result<()> {
        let encryption = if self.shape.is_encrypted {
            EncryptionMode::On
        } else {
            EncryptionMode::Off
        };
        let access = |(id, url)| Access {
            name: cluster_name(id),
            id,
            url,
            pod_cidr: Shape::peer_pod_cidr(id).to_string(),
            node_cidr: Shape::peer_node_cidr(id).to_string(),
            encryption,
            endpoints: self.shape.pods as usize,
            is_translated: false,
            credentials: self.credentials.clone(),
        };
        let accesses: Vec<_> = self.peers.urls().map(access).collect();
        let data_dir = &self.data_dir;
        self.with_store(async |store| add_peers(store, data_dir, &accesses).await)?;

        // The apiserver writes the canaries after all records of a peer.
        let deadline = Instant::now() + SYNC_TIMEOUT;
        for access in accesses {
            let canary = Keyspace::cache(access.name).canary(Kind::Services);
            self.wait_for_keys_until(&canary, 1, deadline)?;
        }
        Ok(())
    }

    /// Connects the agents of the first `count` simulated nodes of the real cluster.
    ///
    /// # Errors
    /// As [`SimulatedAgents::connect`].
    pub fn connect_agents(&self, count: u32) -> Result<SimulatedAgents> {
        let url = &self.store_url;
        let pki_folder = self.data_dir.join("pki");
        let peer_ids = self.peer_ids.clone();
        let agents = SimulatedAgents::connect(url, &pki_folder, count, peer_ids, self.shape);
        self.with_store(async |_| agents.await)
    }

    /// Runs `work` on the router, with a client of the real store.
    ///
    /// # Errors
    /// If `work` fails, or takes longer than [`SYNC_TIMEOUT`].
    pub fn with_store<T: Send>(
        &self,
        work: impl AsyncFnOnce(&mut Client) -> Result<T> + Send,
    ) -> Result<T> {
        let mut store = self.store.clone();
        let runtime = &self.runtime;

        self.router.inside(|| {
            let outcome = runtime.block_on(async { timeout(SYNC_TIMEOUT, work(&mut store)).await });
            outcome.context("the store does not respond")?
        })?
    }

    /// Waits until the real store has at least `count` keys with `prefix`.
    ///
    /// # Errors
    /// If that takes longer than [`SYNC_TIMEOUT`].
    pub fn wait_for_keys(&self, prefix: &str, count: u32) -> Result<()> {
        self.wait_for_keys_until(prefix, count, Instant::now() + SYNC_TIMEOUT)
    }

    /// Checks that the simulator has lost no packets, because the real node would get the blame.
    ///
    /// # Errors
    /// If a socket of the router has dropped packets.
    pub fn check_for_losses(&self) -> Result<()> {
        let sockets = self.router.shell("cat /proc/net/udp")?;
        let mut drop_counts = sockets
            .lines()
            .skip(1)
            .filter_map(|line| line.split_whitespace().last());

        ensure!(
            drop_counts.all(|count| count == "0"),
            "the simulator has lost packets"
        );
        Ok(())
    }

    fn wait_for_keys_until(&self, prefix: &str, count: u32, deadline: Instant) -> Result<()> {
        let what = format!("the store to have {count} keys below {prefix}");
        let time_left = deadline.saturating_duration_since(Instant::now());

        Ok(try_wait_until(&what, time_left, || {
            let options = GetOptions::new().with_prefix().with_count_only();
            let response =
                self.with_store(async |store| Ok(store.get(prefix, Some(options)).await?))?;
            ensure!(
                response.count() >= count.into(),
                "it has {}",
                response.count()
            );
            Ok(())
        })?)
    }
}

/// Returns the router's address in the subnet of `node`.
fn gateway_of(node: &Host) -> Result<IpAddr> {
    let routes: Value = serde_json::from_str(&node.shell("ip -4 -json route show default")?)?;
    let gateway = routes[0]["gateway"].as_str();
    Ok(gateway.context("the node has no default route")?.parse()?)
}

async fn connect_as_admin(url: &str, data_dir: &Path) -> Result<Client> {
    let read = |name: &str| fs::read(data_dir.join("pki").join(name));
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(read("ca.crt")?))
        .identity(Identity::from_pem(read("admin.crt")?, read("admin.key")?));

    let options = ConnectOptions::new().with_tls(tls);
    Ok(Client::connect([url], Some(options)).await?)
}
