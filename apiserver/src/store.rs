//! The store of this cluster. It is embedded or external, and the apiserver connects to it like any other client.
//!
//! ```text
//! Server (embedded) ◄── mTLS ── KvClient (admin-<cluster>) ──► LocalRecords: peers, readers, nodes, …
//!     ▲                                                            │
//!     └───────────────────── access rules ◄── users ───────────────┘
//! ```
//!
//! The configuration of the mesh is in records of this store. Every part of the apiserver reads the latest
//! view of them and keeps no copy of its own.

mod age;
pub(crate) mod backends;
pub(crate) mod ca_replacement;
mod cluster;
pub mod data_dir;
pub(crate) mod external;
mod isolation;
mod metrics;
mod peer_exports;
mod placement;
pub(crate) mod prune;
mod record_feed;
mod records;
pub mod replicas;
pub mod revocation;
mod settings;
mod space;
mod startup;
pub mod users;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};
use landbridge_daemon::{Tasks, chain};
use landbridge_kvstore_client::{ClientOptions, KeyValue, KvClient};
use landbridge_kvstore_peers::watcher::CopyBudget;
use landbridge_kvstore_schema::{
    ClientKey, ClientTraffic, ClusterName, Drains, Grantee, Invite, Keyspace, Kind,
    LandbridgeRecord, Node, ObjectName, Origin, Peer, RecordName,
};
use landbridge_kvstore_server::engine::{ClusterState, Engine, EngineOptions, has_running_cluster};
use landbridge_kvstore_server::{
    Access, AccessRules, EtcdOptions, Handover, ListenUrl, Proxy, ProxyOptions, Server,
    ServerOptions, ServiceSettings, TlsFiles, WatchedSelections, WatchingUsers,
};
use tokio::sync::watch;
use tokio::time::timeout;

pub(crate) use self::peer_exports::PeerExports;
pub(crate) use self::record_feed::RecordFeed;
pub use self::settings::{DEFAULT_DATA_DIR, StoreArgs, StoreSettings};
pub(crate) use self::startup::{place_replicas, read_records, start, start_certificate_renewal};

pub use cluster::{Removed, ReplicaOptions, StoreMembers};
pub use isolation::{ISOLATION, Isolation};
pub use records::{RecordView, Records, has_record, wait_for_records};
pub use space::StoreSpace;

use landbridge_pki::private_files::read_text;
use landbridge_pki::{Certificate, CertificateFiles};

use self::age::skip_lost_revisions;
use self::cluster::{
    Members, check_for_other_clusters, release_lost_lock, remove_former_replicas, stopped,
    update_own_url, wait_for_quorum, wait_for_vote,
};
use self::isolation::follow_isolation;
use self::records::spawn_view;
use self::replicas::{Replica, Replicas};
use self::space::{HISTORY, keep_space};
use crate::store::users::{Admission, access_rules, rules_at_start};

/// Timeout of one request to the local store.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client of the store may be silent before it gets an HTTP/2 ping.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// How long a client has to answer a ping. This is etcd's default.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest time for which the store keeps the connection of a client that it cannot reach.
pub(crate) const DEAD_CLIENT_TIMEOUT: Duration = PING_INTERVAL.saturating_add(PING_TIMEOUT);
/// Timeout for loading the mesh configuration from the local store at startup.
const FIRST_READ_TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Clone, Debug)]
pub struct StoreOptions {
    pub cluster: ClusterName,
    pub data_dir: PathBuf,
    /// The size at which the store refuses writes.
    pub quota_bytes: i64,
    pub listen: SocketAddr,
    /// The URLs at which clients other than this apiserver reach the store.
    pub advertise: Vec<String>,
    pub server_certificate: CertificateFiles,
    /// Client certificate of the apiserver itself.
    pub admin_certificate: CertificateFiles,
    /// The settings for replicating the store, or `None` if this is the only replica.
    pub replica: Option<ReplicaOptions>,
}

impl StoreOptions {
    /// Returns whether this replica starts as the store's only member, in which case no other
    /// replica can supply newer records.
    fn is_alone(&self) -> bool {
        self.replica
            .as_ref()
            .is_none_or(|replica| replica.force_new || replica.replicas.others().next().is_none())
    }
}

/// The running store, with a client for it.
pub struct LocalStore {
    /// The embedded store server, or `None` with an external etcd.
    server: Option<Server>,
    members: StoreMembers,
    address: SocketAddr,
    access: watch::Sender<AccessRules>,
    client: KvClient,
    space: watch::Receiver<StoreSpace>,
    watching_users: WatchingUsers,
    handover: Handover,
    may_be_old: bool,
    tasks: Tasks,
}

impl LocalStore {
    /// Starts a local proxy to an external etcd, waits until etcd responds, and claims the etcd for
    /// this cluster.
    ///
    /// # Errors
    /// If the address is in use, a certificate cannot be read, or the etcd belongs to another installation.
    pub async fn start_external(options: StoreOptions, etcd: EtcdOptions) -> anyhow::Result<Self> {
        let (access, rules) = watch::channel(initial_access_rules(&options)?);

        // The records in etcd may be older than what agents and peers have already seen. Assume
        // that they are current only if another apiserver replica is serving them.
        let listen = options.listen;
        let may_be_old = match &options.replica {
            Some(replica) => !is_other_replica_serving(&replica.replicas, listen.port()).await,
            None => true,
        };

        let (name, current_replicas) = match options.replica {
            Some(replica) => (replica.replicas.own().name.clone(), replica.current),
            None => (options.cluster.to_string(), watch::channel(Vec::new()).1),
        };
        let members = external::members(name, options.advertise, listen.port(), current_replicas);

        let owner = external::Owner {
            cluster: options.cluster,
            cas: options.server_certificate.ca.clone(),
        };
        let tls = server_files(options.server_certificate).into();
        let proxy = Proxy::start(ProxyOptions {
            listen,
            tls,
            rules,
            members: Arc::clone(&members),
            etcd,
            ping_interval: PING_INTERVAL,
            ping_timeout: PING_TIMEOUT,
        });
        let proxy = proxy.with_context(|| format!("cannot start the etcd proxy at {listen}"))?;
        let address = proxy.local_addr();
        let watching_users = proxy.watching_users().clone();
        let handover = proxy.handover().clone();

        let client = admin_client(address, options.admin_certificate)?;
        external::wait_until_etcd_responds(proxy.health()).await;
        owner.claim(&client).await?;

        let mut tasks = Tasks::new();
        tasks.spawn_cancellable("data of etcd", external::check_for_loss(proxy.health()));
        let members = StoreMembers(Members::External {
            list: members,
            proxy: Arc::new(proxy),
        });
        let (space_sender, space) = watch::channel(StoreSpace::default());
        tasks.spawn_cancellable(
            "owner and space of etcd",
            owner.keep(client.clone(), space_sender),
        );

        Ok(Self {
            server: None,
            watching_users,
            handover,
            members,
            address,
            access,
            client,
            space,
            may_be_old,
            tasks,
        })
    }

    /// Starts the embedded store, and waits for a quorum.
    ///
    /// The store accepts only the apiserver itself until [`LocalRecords::watch`] has loaded the
    /// access rules for other users.
    ///
    /// # Errors
    /// If the address is in use, or the store's files cannot be read or written.
    pub async fn start(options: StoreOptions) -> anyhow::Result<Self> {
        let is_alone = options.is_alone();
        let (access, rules) = watch::channel(initial_access_rules(&options)?);

        let mut engine = EngineOptions::new(options.data_dir);
        engine.quota_bytes = options.quota_bytes;
        engine.cluster.token = format!("landbridge-{}", options.cluster);
        let tls = server_files(options.server_certificate);
        let listen = options.listen;
        let replicas = options
            .replica
            .as_ref()
            .map(|replica| (replica.replicas.clone(), replica.current.clone()));
        if let Some(replica) = options.replica {
            replica.configure(&options.cluster, listen.ip(), &mut engine);
        }

        let mut server_options = ServerOptions {
            engine,
            listen: vec![ListenUrl::https(listen)],
            listen_metrics: Vec::new(),
            advertise: options.advertise,
            tls: Some(tls.into()),
            access: Access::Rules(rules),
            web_pages: landbridge_kvstore_server::WebPages::default(),
        };
        let settings = ServiceSettings {
            compaction: HISTORY,
            ping_interval: Some(PING_INTERVAL),
            ping_timeout: PING_TIMEOUT,
            ..ServiceSettings::default()
        };

        if server_options.engine.cluster.force_new {
            prepare_forced_cluster(&mut server_options.engine).await?;
        }

        let server = Server::start_with(server_options, settings).await;
        let server = server.with_context(|| format!("cannot start the store at {listen}"))?;
        let address = server
            .local_addr()
            .context("the store does not listen at any address")?;
        let client = admin_client(address, options.admin_certificate)?;
        let (space_sender, space) = watch::channel(StoreSpace::default());

        // An old timestamp in the heartbeat key means that the store may have lost recent writes.
        // Catch up with the Raft log before reading the key, because a new member sees old
        // timestamps while it is still receiving the log.
        wait_until_caught_up(server.engine()).await?;
        let may_have_lost_revisions =
            skip_lost_revisions(server.engine(), SystemTime::now()).await?;

        let mut tasks = Tasks::new();
        if let Some((replicas, current_replicas)) = replicas {
            let membership = maintain_membership(
                server.engine().clone(),
                client.clone(),
                replicas,
                current_replicas,
            );
            tasks.spawn_cancellable("membership of this replica", membership);
        }
        let space_task = keep_space(server.engine().clone(), space_sender);
        tasks.spawn_cancellable("space of the store", async {
            space_task.await;
            Ok(())
        });

        let members = StoreMembers::of(server.engine().clone());
        Ok(Self {
            watching_users: server.watch_counters().users().clone(),
            handover: server.handover().clone(),
            server: Some(server),
            members,
            address,
            access,
            client,
            space,
            may_be_old: is_alone || may_have_lost_revisions,
            tasks,
        })
    }

    /// Returns a store client with all permissions.
    pub fn client(&self) -> &KvClient {
        &self.client
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns the users that watch the store through this replica.
    pub fn watching_users(&self) -> WatchingUsers {
        self.watching_users.clone()
    }

    /// Returns which records of other clusters are watched through this replica, or `None` with an
    /// external etcd, which ignores selections.
    pub fn watched_selections(&self) -> Option<WatchedSelections> {
        let counters = self.server.as_ref()?.watch_counters();
        Some(counters.selections().clone())
    }

    /// Returns a budget for the partial copies of peers, which follows the size of the embedded store.
    pub fn copy_budget(&self) -> CopyBudget {
        let Some(server) = &self.server else {
            return CopyBudget::unlimited();
        };

        let engine = server.engine().clone();
        CopyBudget::new(move || StoreSpace::of(&engine).usage())
    }

    /// The connections at the store's port that are for [tunnels](crate::peers::tunnel).
    pub const fn handover(&self) -> &Handover {
        &self.handover
    }

    pub fn members(&self) -> StoreMembers {
        self.members.clone()
    }

    /// Returns whether the store may have lost writes that agents and other clusters have already
    /// seen. That is possible if this replica started as the only member, or if all replicas were
    /// stopped for some time.
    pub const fn may_be_old(&self) -> bool {
        self.may_be_old
    }

    /// Returns a channel with the store's size and size limit, which are zero until first measured.
    pub fn space(&self) -> watch::Receiver<StoreSpace> {
        self.space.clone()
    }

    /// Waits until the store fails, for example because of its disk, and returns the reason.
    pub async fn failed(&mut self) -> anyhow::Error {
        let Some(server) = &self.server else {
            return self.tasks.failed().await;
        };
        tokio::select! {
            error = self.tasks.failed() => error,
            reason = server.engine().ended() => stopped(reason),
        }
    }

    pub fn access(&self) -> watch::Sender<AccessRules> {
        self.access.clone()
    }

    /// Stops the store. Every acknowledged write is on disk.
    ///
    /// # Errors
    /// If the store did not stop cleanly.
    pub async fn shutdown(self) -> anyhow::Result<()> {
        let tasks = self.tasks.shutdown().await;
        let Some(server) = self.server else {
            return tasks;
        };
        let server = server
            .shutdown()
            .await
            .context("cannot stop the store cleanly");
        server.and(tasks)
    }
}

/// Returns the store's access rules during startup, which admit only the apiserver itself.
fn initial_access_rules(options: &StoreOptions) -> anyhow::Result<AccessRules> {
    let certificate = Certificate::from_pem(&read_text(&options.admin_certificate.certificate)?)?;
    Ok(rules_at_start(&options.cluster, &certificate.client_key()))
}

/// Returns whether any other replica accepts connections at the store's client `port`.
async fn is_other_replica_serving(replicas: &Replicas, port: u16) -> bool {
    for replica in replicas.others() {
        let store = Replica {
            name: replica.name.clone(),
            url: replica.url_with_port(port),
        };
        if store.accepts_connections().await {
            return true;
        }
    }
    false
}

/// Configures the store to start as a single-member Raft cluster for `--force-new-cluster`. Fails
/// if the other replicas still run a Raft cluster.
async fn prepare_forced_cluster(engine: &mut EngineOptions) -> anyhow::Result<()> {
    ensure!(
        !has_running_cluster(engine).await,
        "--force-new-cluster: the other replicas are running without this replica; start it without the flag"
    );
    engine.cluster.initial.clear();
    engine.cluster.state = ClusterState::New;
    Ok(())
}

/// Waits until the replicas have a quorum, and this replica has caught up with the Raft log and has
/// a vote. A rollout stops the next replica once this one is ready, so its vote is needed then.
async fn wait_until_caught_up(engine: &Engine) -> anyhow::Result<()> {
    wait_for_quorum(engine).await?;
    while engine.read_barrier().await.is_err() {
        wait_for_quorum(engine).await?;
    }
    wait_for_vote(engine).await
}

/// Runs this replica's Raft maintenance tasks, such as updating its member URL and removing former
/// replicas. Fails if the other replicas have formed a separate Raft cluster.
async fn maintain_membership(
    engine: Engine,
    client: KvClient,
    replicas: Replicas,
    current_replicas: watch::Receiver<Vec<Replica>>,
) -> anyhow::Result<()> {
    update_own_url(&engine, &replicas.own().url).await;
    tokio::select! {
        result = check_for_other_clusters(&engine, &replicas) => result,
        () = release_lost_lock(&engine, &client) => Ok(()),
        () = remove_former_replicas(&engine, &current_replicas) => Ok(()),
        () = follow_isolation(&engine, &client) => Ok(()),
    }
}

fn server_files(files: CertificateFiles) -> TlsFiles {
    TlsFiles {
        ca: files.ca,
        certificate: files.certificate,
        key: files.key,
    }
}

fn admin_client(store: SocketAddr, certificate: CertificateFiles) -> anyhow::Result<KvClient> {
    Ok(KvClient::new(ClientOptions {
        endpoints: vec![format!("https://{}", loopback_if_unspecified(store))],
        tls: Some(client_files(certificate, None)),
        request_timeout: REQUEST_TIMEOUT,
    })?)
}

/// Returns the TLS files for a store client. For `server_name`, see
/// [`landbridge_kvstore_client::TlsFiles`].
pub fn client_files(
    files: CertificateFiles,
    server_name: Option<String>,
) -> landbridge_kvstore_client::TlsFiles {
    let CertificateFiles {
        ca,
        certificate,
        key,
    } = files;
    landbridge_kvstore_client::TlsFiles {
        ca,
        certificate,
        key,
        server_name,
    }
}

/// Returns the address to connect to if a server listens at `listen`.
pub(crate) fn loopback_if_unspecified(mut listen: SocketAddr) -> SocketAddr {
    match listen.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => listen.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => listen.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    listen
}

/// Records of the local store that configure the apiserver.
#[derive(Clone, Debug)]
pub struct LocalRecords {
    /// The connected clusters whose stores this cluster reads.
    pub peers: RecordView<ClusterName, Peer>,
    /// The clusters that are allowed to read this cluster's store.
    pub readers: RecordView<ClusterName, Grantee>,
    /// The published nodes of this cluster, by name.
    pub nodes: RecordView<ObjectName, Node>,
    pub revoked: RecordView<ClientKey, ()>,
    /// The invites for connecting other clusters, by store key. These records and those in the
    /// following fields can expire, and are cached so that finding expired ones needs no store
    /// request.
    pub invites: RecordView<String, Invite>,
    pub drains: RecordView<String, Drains>,
    pub peer_drains: RecordView<String, Drains>,
    pub client_traffic: RecordView<String, ClientTraffic>,
}

impl LocalRecords {
    /// Spawns tasks that keep an in-memory view of each kind of configuration record, and a task
    /// that derives the store's access rules from these views. `admission` says which kinds of users
    /// may currently connect.
    pub fn watch(
        client: &KvClient,
        origin: &Origin,
        admission: watch::Receiver<Admission>,
        access: watch::Sender<AccessRules>,
        tasks: &mut Tasks,
    ) -> Self {
        let cluster = origin.keyspace.cluster.clone();
        let nodes = Keyspace::state(cluster.clone()).watch_prefix(Kind::Nodes);
        let origin = origin.clone();
        let records = Self {
            peers: spawn_view(
                tasks,
                "peer records",
                client,
                &Peer::prefix(),
                decode_by_cluster,
            ),
            readers: spawn_view(
                tasks,
                "reader records",
                client,
                &Grantee::prefix(),
                decode_by_cluster,
            ),
            nodes: spawn_view(tasks, "node records", client, &nodes, move |record| {
                decode_node(&origin, record)
            }),
            revoked: spawn_view(
                tasks,
                "revoked keys",
                client,
                &ClientKey::revoked(),
                decode_revoked,
            ),
            invites: spawn_view(
                tasks,
                "invite records",
                client,
                &Invite::prefix(),
                decode_by_key,
            ),
            drains: spawn_view(
                tasks,
                "drain records",
                client,
                &Drains::key(),
                decode_by_key,
            ),
            peer_drains: spawn_view(
                tasks,
                "drains of peers",
                client,
                &Drains::copies(),
                decode_by_key,
            ),
            client_traffic: spawn_view(
                tasks,
                "traffic records",
                client,
                &ClientTraffic::key(),
                decode_by_key,
            ),
        };

        let views = records.clone();
        tasks.spawn_cancellable("access rules", async move {
            update_access_rules(&cluster, admission, views, &access).await;
            Ok(())
        });
        records
    }

    /// Waits until the peer clusters, the clusters with read access, the nodes and the revoked keys
    /// have been loaded from the store.
    ///
    /// # Errors
    /// If the store does not respond within a minute.
    pub async fn wait_until_read(&self) -> anyhow::Result<()> {
        let Self {
            mut peers,
            mut readers,
            mut nodes,
            mut revoked,
            ..
        } = self.clone();
        let all = async {
            wait_for_records(&mut peers).await.is_some()
                && wait_for_records(&mut readers).await.is_some()
                && wait_for_records(&mut nodes).await.is_some()
                && wait_for_records(&mut revoked).await.is_some()
        };
        match timeout(FIRST_READ_TIMEOUT, all).await {
            Ok(true) => Ok(()),
            _ => {
                bail!(
                    "cannot read the local store within {FIRST_READ_TIMEOUT:?}, see the log for the reason"
                )
            }
        }
    }
}

/// Keeps the store's access rules up to date. They depend on this cluster's nodes, the clusters
/// with read access, the revoked client keys, and which kinds of users may currently connect. The
/// first update waits until all four are known.
async fn update_access_rules(
    cluster: &ClusterName,
    mut admission: watch::Receiver<Admission>,
    LocalRecords {
        mut readers,
        mut nodes,
        mut revoked,
        ..
    }: LocalRecords,
    access: &watch::Sender<AccessRules>,
) {
    loop {
        let latest_readers = readers.borrow_and_update().clone();
        let latest_nodes = nodes.borrow_and_update().clone();
        let latest_revoked = revoked.borrow_and_update().clone();
        if let Some(readers) = latest_readers
            && let Some(nodes) = latest_nodes
            && let Some(revoked) = latest_revoked
        {
            let admission = *admission.borrow_and_update();
            let rules = access_rules(
                cluster,
                admission,
                nodes.records.keys(),
                readers.records.keys(),
                revoked.records.keys(),
            );
            access.send_if_modified(|current| {
                let is_changed = *current != rules;
                *current = rules;
                is_changed
            });
        }

        let changed = tokio::select! {
            changed = readers.changed() => changed,
            changed = nodes.changed() => changed,
            changed = revoked.changed() => changed,
            // Keep running if the `admission` channel closes. Its last value then continues to
            // decide which kinds of users may connect to the store.
            Ok(()) = admission.changed() => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Decodes a record whose key ends in the name of a cluster.
fn decode_by_cluster<T: LandbridgeRecord>(record: &KeyValue) -> Result<(ClusterName, T), String> {
    let name = record.key.rsplit('/').next().unwrap_or_default();
    let name = ClusterName::new(name).map_err(|error| error.to_string())?;
    Ok((name, decode_by_key(record)?.1))
}

fn decode_by_key<T: LandbridgeRecord>(record: &KeyValue) -> Result<(String, T), String> {
    let value = T::decode(&record.key, &record.value).map_err(|error| chain(&error))?;
    Ok((record.key.clone(), value))
}

fn decode_revoked(record: &KeyValue) -> Result<(ClientKey, ()), String> {
    let key = ClientKey::from_key(&ClientKey::revoked(), &record.key);
    Ok((
        key.ok_or("the key does not end in a user and a fingerprint")?,
        (),
    ))
}

fn decode_node(origin: &Origin, record: &KeyValue) -> Result<(ObjectName, Node), String> {
    match origin.keyspace.parse(record.key.as_bytes()) {
        Ok(RecordName::Node(name)) => {
            let node = Node::decode(origin, &name, &record.value).map_err(|error| chain(&error))?;
            Ok((name, node))
        }
        Ok(_) => Err("the key is not the key of a node".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}
