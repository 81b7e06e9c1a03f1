//! Starts all parts of the apiserver, and stops them in reverse order.
//!
//! ```text
//! checks ─► status port ─► data directory ─► pki ─► store ─► records ─► publisher ─► peers ─► admin API
//! ◄──────────────────────────────────────────────────────────────────────── shutdown in reverse order
//! ```
//!
//! - The checks come first: if a setting cannot work, nothing is changed.
//! - Every task belongs to a group of [`Tasks`]. If a task fails, the apiserver stops and returns the error.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use landbridge_daemon::metrics::metrics::histogram::Histogram;
use landbridge_daemon::metrics::registry;
use landbridge_daemon::mutual_tls::ServerFiles;
use landbridge_daemon::{Readiness, ReadinessCheck, StatusServer, Tasks, chain};
use landbridge_kvstore_client::{Fence, KvClient};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, watch};
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{error, info};

use crate::admin::socket::{AdminSocket, Listeners};
use crate::admin::{self, AdminContext};
use crate::agents::certificates::{AgentCertificates, WorkloadIssuer, renew_agent_certificates};
use crate::agents::relay::{self, Relay};
use crate::agents::{AGENT_PORT, AgentConnections};
use crate::backup::{Backup, BackupState, Copies, Folder, KubernetesObjects, Writers};
use crate::config::{Config, ObjectSource};
use crate::controllers::{
    GatewayController, ImportController, LoadBalancerAssigner, assign_node_cidrs,
    report_refused_policies, report_service_policies,
};
use crate::metrics::{ApiserverMetrics, MetricSources};
use crate::peers::key_files::KeyFiles;
use crate::peers::shared_keys::SharedKeys;
use crate::peers::{self, PeerStates, PeersContext};
use crate::pki::Pki;
use crate::publish::{Publisher, PublisherState, Timing};
use crate::source::brake::follow_prune_requests;
use crate::source::{
    Problems, Source, check_availability, connect_kubernetes, kubernetes_addresses,
};
use crate::store::ca_replacement;
use crate::store::data_dir::DataDir;
use crate::store::external::lock_start;
use crate::store::placement::Placement;
use crate::store::replicas::{Replica, Replicas};
use crate::store::users::Admission;
use crate::store::{LocalRecords, LocalStore, Removed, ReplicaOptions, StoreMembers, StoreOptions};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// How often a replica on Kubernetes looks for the CA, and how often it says that it waits.
const CA_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CA_CHECKS_PER_LOG: u64 = 10;
/// A replica that cannot read the objects leaves the publisher lock to the others for this time.
const OBJECTS_TIMEOUT_WITH_REPLICAS: Duration = Duration::from_mins(1);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often the cluster's certificates are checked for renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// A running apiserver.
pub struct Apiserver {
    // In the order of shutdown.
    admin: Tasks,
    peers: Tasks,
    publishing: Tasks,
    records: Tasks,
    store: LocalStore,
    status: Tasks,
    status_addresses: Vec<SocketAddr>,
    _sockets: Vec<AdminSocket>,
    _data_dir: DataDir,
}

impl Apiserver {
    /// Starts all parts.
    ///
    /// # Errors
    /// The first part that cannot start. Then nothing runs.
    pub async fn start(mut config: Config) -> anyhow::Result<Self> {
        check_addresses(&config)?;

        // First, so that probes work during a long start.
        let StatusPort {
            tasks: mut status,
            addresses: status_addresses,
            store_ready,
            has_leader,
            metric_sources,
        } = StatusPort::start(&config.status_addresses).await?;

        reserve_kubernetes_api(&mut config).await;
        let publishing_tasks = Tasks::new();
        let (source, kubernetes) = start_source(&config, publishing_tasks.stop_token()).await?;
        let objects = source.objects();

        let copies = copies(&config, kubernetes.as_ref());
        let (running, current_replicas) =
            place(&mut config, kubernetes.as_ref(), &mut status).await?;
        obtain_ca(&config, &copies).await?;
        let data_dir = DataDir::open(&config.data_dir, &config.origin)?;
        let pki = Pki::open(&data_dir.join("pki"), config.cluster(), SystemTime::now())?;
        let pki = Arc::new(pki.limit_validity(config.certificate_validity));
        let (store, backup) = tokio::select! {
            started = Box::pin(start_store(&config, &data_dir, &pki, copies.clone(), current_replicas)) => started?,
            error = status.failed() => return Err(error),
        };
        running.send_replace(Some(store.members()));
        status.spawn_cancellable(
            "leader of the store",
            follow_leader(store.members(), has_leader),
        );
        let client = store.client().clone();

        let mut record_tasks = Tasks::new();
        let renewal =
            renew_certificates(Arc::clone(&pki), config.hosts(), config.replicas.is_some());
        record_tasks.spawn_cancellable("certificate renewal", renewal);
        follow_ca(Arc::clone(&pki), client.clone(), &mut record_tasks);
        let records = read_records(&config, &store, &backup, &mut record_tasks).await?;

        let publishing = Publishing::start(
            &config,
            client.clone(),
            source,
            kubernetes.clone(),
            publishing_tasks,
        );
        let is_publisher = publishing.is_publisher.clone();
        let publishers_client = client.fenced(publishing.fence.clone());
        let issuer = WorkloadIssuer {
            pki: Arc::clone(&pki),
            store: publishers_client.clone(),
            origin: config.origin.clone(),
        };
        let issuing = Box::pin(issuer.run(is_publisher.clone()));
        record_tasks.spawn_cancellable("certificates of pods", async {
            issuing.await;
            // The publisher has ended, and its error is the one to report.
            std::future::pending().await
        });
        let renewal = renew_agent_certificates(
            Arc::clone(&pki),
            publishers_client.clone(),
            records.clone(),
            is_publisher,
        );
        issue_agent_certificates(
            &config,
            &pki,
            kubernetes.clone(),
            renewal,
            &mut record_tasks,
        );
        let files = KeyFiles::open(data_dir.join("peers"))?;
        let keys = SharedKeys {
            files,
            store: client.clone(),
            pki: Arc::clone(&pki),
        };
        let context = PeersContext {
            local_store: publishers_client.clone(),
            origin: config.origin.clone(),
            cidrs: config.cidrs.clone(),
            objects: objects.clone(),
            records: records.clone(),
            keys: keys.clone(),
            has_direct_peers: config.has_direct_peers,
            is_publisher: publishing.is_publisher.clone(),
        };
        let (peer_tasks, peer_states) = start_peers(context, copies);
        let backup = start_backup(
            backup,
            &records,
            &publishing,
            peer_states.clone(),
            store_ready,
            &mut record_tasks,
        );
        let _ = metric_sources.set(MetricSources {
            store: store.members(),
            store_space: store.space(),
            invalid_objects: publishing.problems.clone(),
            backup: backup.clone(),
            publisher: publishing.state,
            publisher_pass_seconds: publishing.pass_seconds,
            peers: peer_states.clone(),
            keys: keys.files.clone(),
            drains: records.drains.clone(),
            client_traffic: records.client_traffic.clone(),
            pki: Arc::clone(&pki),
        });

        let (sockets, listeners) =
            Listeners::bind(&config.admin_socket, config.reader_socket.as_deref())?;
        info!(
            cluster = %config.cluster(), store = %store.local_addr(), admin = %config.admin_socket.display(),
            status = ?status_addresses, "the apiserver is running"
        );
        let agents = AgentConnections::new(
            config.cluster().clone(),
            records.nodes.clone(),
            Arc::clone(&pki),
            AGENT_PORT,
        );
        let relay = Relay::new(
            config.cluster().clone(),
            agents.clone(),
            records.clone(),
            keys.files.clone(),
        );
        let relay_port = open_relay_port(&config, &pki).await?;
        let admin = AdminContext {
            config,
            pki,
            store: client,
            publishers_store: publishers_client,
            members: store.members(),
            records,
            objects,
            keys,
            agents,
            peer_states,
            is_publisher: publishing.is_publisher,
            source_problems: publishing.problems,
            store_space: store.space(),
            backup,
            connect_lock: Mutex::new(()),
        };

        Ok(Self {
            admin: start_admin(admin, listeners, relay, relay_port, kubernetes),
            peers: peer_tasks,
            publishing: publishing.tasks,
            records: record_tasks,
            store,
            status,
            status_addresses,
            _sockets: sockets,
            _data_dir: data_dir,
        })
    }

    /// Addresses of /healthz, /readyz and /metrics.
    pub fn status_addresses(&self) -> &[SocketAddr] {
        &self.status_addresses
    }

    /// Runs until `shutdown` completes or a part fails, then stops all parts.
    ///
    /// # Errors
    /// The error of the failed part, or of a part that did not stop cleanly.
    pub async fn run_until(mut self, shutdown: impl Future<Output = ()>) -> anyhow::Result<()> {
        let mut outcome = tokio::select! {
            () = shutdown => Ok(()),
            error = self.admin.failed() => Err(error),
            error = self.peers.failed() => Err(error),
            error = self.publishing.failed() => Err(error),
            error = self.records.failed() => Err(error),
            error = self.store.failed() => Err(error),
            error = self.status.failed() => Err(error),
        };
        info!("stopping the apiserver");
        for tasks in [self.admin, self.peers, self.publishing, self.records] {
            outcome = outcome.and(tasks.shutdown().await);
        }
        outcome = outcome.and(self.store.shutdown().await);
        outcome.and(self.status.shutdown().await)
    }
}

/// The port for probes and metrics.
struct StatusPort {
    tasks: Tasks,
    addresses: Vec<SocketAddr>,
    /// Passes when the store serves all records of this cluster.
    store_ready: ReadinessCheck,
    has_leader: ReadinessCheck,
    /// Set when all parts run. Until then, most metrics are missing.
    metric_sources: Arc<OnceLock<MetricSources>>,
}

impl StatusPort {
    async fn start(addresses: &[SocketAddr]) -> anyhow::Result<Self> {
        let mut readiness = Readiness::default();
        let (store_ready, has_leader) = (readiness.add("store"), readiness.add("leader"));
        let metric_sources = Arc::new(OnceLock::new());
        let mut registry = registry("apiserver", VERSION);
        registry.register_collector(Box::new(ApiserverMetrics(Arc::clone(&metric_sources))));
        let server = StatusServer::bind(addresses, readiness, registry)
            .await
            .context("--status-address")?;
        let addresses = server.local_addresses();
        let mut tasks = Tasks::new();
        tasks.spawn_cancellable("status server", server.run());
        Ok(Self {
            tasks,
            addresses,
            store_ready,
            has_leader,
            metric_sources,
        })
    }
}

/// Finds the other replicas, if Kubernetes places them. Returns where to put the store once it runs, and the current replicas.
async fn place(
    config: &mut Config,
    kubernetes: Option<&kube::Client>,
    tasks: &mut Tasks,
) -> anyhow::Result<(
    watch::Sender<Option<StoreMembers>>,
    watch::Receiver<Vec<Replica>>,
)> {
    let (running, store) = watch::channel(None);
    let (placed, current) = watch::channel(Vec::new());
    match (&mut config.replicas, &config.source, kubernetes) {
        (Some(replicas), ObjectSource::Kubernetes { namespace, .. }, Some(client))
            if config.is_placed =>
        {
            let (data_dir, own, urls) = (
                config.data_dir.clone(),
                replicas.own().clone(),
                config.advertise.clone(),
            );
            let placement = Placement::new(client.clone(), namespace.clone(), data_dir, own, urls);
            if config.etcd.is_some() {
                *replicas = Box::pin(placement.prepare_without_data()).await;
                tasks.spawn_cancellable(
                    "placement of the replicas",
                    Box::pin(placement.follow_without_data(store, placed)),
                );
                return Ok((running, current));
            }
            *replicas = Box::pin(placement.prepare()).await?;
            tasks.spawn_cancellable(
                "placement of the replicas",
                Box::pin(placement.follow(store, placed)),
            );
        }
        (Some(replicas), ..) => drop(placed.send_replace(replicas.all().to_vec())),
        _ => {}
    }
    Ok((running, current))
}

/// A replica that is cut off must leave the Service, and must not count for the disruption budget.
async fn follow_leader(members: StoreMembers, ready: ReadinessCheck) -> anyhow::Result<()> {
    let mut ticks = interval(LEADER_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        ready.set(
            members
                .has_leader()
                .then_some(())
                .ok_or_else(|| "this replica reaches no majority".to_owned()),
        );
    }
}

/// Checks that this process can listen at `address`.
fn check_listen(flag: &str, address: SocketAddr) -> anyhow::Result<()> {
    std::net::TcpListener::bind(address)
        .map(drop)
        .with_context(|| format!("{flag}: cannot listen at {address}"))
}

/// Restores the CA of the cluster. On Kubernetes, replicas wait until the first one has copied it.
async fn obtain_ca(config: &Config, copies: &Copies) -> anyhow::Result<()> {
    let is_first = config.replicas.as_ref().is_none_or(Replicas::is_first);
    let waits = !is_first && matches!(config.source, ObjectSource::Kubernetes { .. });
    let mut ticks = interval(CA_CHECK_INTERVAL);
    for checks in 0_u64.. {
        ticks.tick().await;
        // Without the Secret, local files may be those of an earlier cluster.
        let has_copy = copies.restore_files(&config.origin).await?;
        if has_copy || !waits {
            return check_ca(config).await;
        }
        if checks % CA_CHECKS_PER_LOG == 0 {
            info!("waiting for the first replica, which creates the CA and copies it to a Secret");
        }
    }
    Ok(())
}

/// Checks that a replica does not create a CA of its own if there is a cluster.
async fn check_ca(config: &Config) -> anyhow::Result<()> {
    let pki = config.data_dir.join("pki");
    let Some(replicas) = config
        .replicas
        .as_ref()
        .filter(|_| !pki.join("ca.crt").exists())
    else {
        return Ok(());
    };
    let copy = |from: &str| {
        format!(
            "replica {} needs the CA of the cluster: copy pki/ca.crt and pki/ca.key from the data directory of {from} \
             to {}",
            replicas.own().name,
            pki.display()
        )
    };
    ensure!(replicas.is_first(), copy(&replicas.first().name));
    // Without the CA of the first replica, no other can have started.
    for other in replicas.others() {
        ensure!(!other.accepts_connections().await, copy(&other.name));
    }
    Ok(())
}

/// Watches the peers, and reports their states on Kubernetes.
fn start_peers(context: PeersContext, copies: Copies) -> (Tasks, PeerStates) {
    let mut tasks = Tasks::new();
    let (states_sender, states) = watch::channel(BTreeMap::new());
    let reported = copies.report_peers(states.clone(), context.is_publisher.clone());
    tasks.spawn_cancellable("epochs", peers::epochs::run(context.clone()));
    tasks.spawn_cancellable("peer watchers", peers::run(context, states_sender));
    tasks.spawn_cancellable("status of MeshPeers", reported);
    (tasks, states)
}

/// Starts the store, and restores its records from `copies` if it has lost its data.
async fn start_store(
    config: &Config,
    data_dir: &DataDir,
    pki: &Pki,
    copies: Copies,
    current: watch::Receiver<Vec<Replica>>,
) -> anyhow::Result<(LocalStore, Backup)> {
    let now = SystemTime::now();
    let replica = |replicas: &Replicas| {
        anyhow::Ok(ReplicaOptions {
            replicas: replicas.clone(),
            current,
            certificate: pki.replica(&config.hosts(), now)?,
            creates_cluster: replicas.is_first()
                && (data_dir.creates_cluster() || replicas.others().next().is_none()),
            force_new: data_dir.forces_new_cluster(config.force_new_cluster)?,
        })
    };
    if config.replicas.is_none() {
        pki.remove_replica()?;
    }
    let options = StoreOptions {
        cluster: config.cluster().clone(),
        data_dir: data_dir.join("store"),
        listen: config.listen,
        advertise: config.advertise.clone(),
        server_certificate: pki.server(&config.hosts(), now)?,
        admin_certificate: pki.admin(now)?,
        replica: config.replicas.as_ref().map(replica).transpose()?,
    };
    if options
        .replica
        .as_ref()
        .is_some_and(|replica| replica.force_new)
    {
        data_dir.renew_id()?;
    }
    let started = match &config.etcd {
        Some(etcd) => {
            let store = LocalStore::start_external(options, etcd.clone()).await?;
            // Without the flag, the next start restores the records from their copies.
            data_dir.put_store_aside()?;
            Ok(store)
        }
        None => LocalStore::start(options).await,
    };
    let store = match started {
        Err(error) if error.is::<Removed>() => {
            data_dir.put_store_aside()?;
            return Err(error.context(
                "start this replica again, then it joins them; its store is in store.outdated",
            ));
        }
        started => started?,
    };
    data_dir.store_started(config.force_new_cluster)?;
    let (origin, members) = (config.origin.clone(), store.members());
    let lock = if config.etcd.is_some() {
        Some(lock_start(store.client()).await?)
    } else {
        None
    };
    let leads = || lock.is_some() || members.leads();
    let restored = Backup::restore(
        copies,
        store.client(),
        origin,
        data_dir.is_new(),
        store.may_be_old(),
        (config.etcd.is_some(), leads),
    );
    let restored = restored.await;
    if let Some(lock) = lock {
        lock.revoke().await?;
    }
    match restored {
        Ok(backup) => Ok((store, backup)),
        Err(error) => {
            store.shutdown().await?;
            Err(error)
        }
    }
}

/// Watches the records that configure the apiserver. Returns when they are read, and the store has rules for their users.
async fn read_records(
    config: &Config,
    store: &LocalStore,
    backup: &Backup,
    tasks: &mut Tasks,
) -> anyhow::Result<LocalRecords> {
    let mut rules = store.access().subscribe();
    let records = LocalRecords::watch(
        store.client(),
        &config.origin,
        backup.admission(),
        store.access(),
        tasks,
    );
    records.wait_until_read().await?;
    rules
        .changed()
        .await
        .context("the store has no rules for its users")?;
    Ok(records)
}

/// Keeps copies of the records, and admits users to the store. It is ready when it has all records of this cluster.
fn start_backup(
    backup: Backup,
    records: &LocalRecords,
    publishing: &Publishing,
    peer_states: PeerStates,
    ready: ReadinessCheck,
    tasks: &mut Tasks,
) -> BackupState {
    let mut admission = backup.admission();
    tasks.spawn_cancellable("readiness of the store", async move {
        if admission
            .wait_for(|admission| *admission >= Admission::Peers)
            .await
            .is_ok()
        {
            ready.pass();
        }
        std::future::pending().await
    });
    let writers = Writers {
        peers: records.peers.clone(),
        peer_states,
    };
    backup.start(writers, publishing.is_publisher.clone(), tasks)
}

/// Issues certificates for agents. On Kubernetes, each request needs the token of a pod. Elsewhere, `renewal`
/// trusts the certificate that the agent has already.
fn issue_agent_certificates(
    config: &Config,
    pki: &Arc<Pki>,
    kubernetes: Option<kube::Client>,
    renewal: impl Future<Output = ()> + Send + 'static,
    tasks: &mut Tasks,
) {
    let ObjectSource::Kubernetes { namespace, .. } = &config.source else {
        tasks.spawn_cancellable("certificates of agents", async {
            renewal.await;
            Ok(())
        });
        return;
    };
    if let Some((listen, kubernetes)) = config.certificate_listen.zip(kubernetes) {
        let certificates = AgentCertificates {
            pki: Arc::clone(pki),
            hosts: config.hosts(),
            kubernetes,
            namespace: namespace.clone(),
        };
        let served = certificates.serve(listen);
        tasks.spawn_cancellable("certificates of agents", async {
            served.await.map(|never| match never {})
        });
    }
}

/// Starts to read the cluster's objects. Returns the client of the Kubernetes API, if they come from there.
async fn start_source(
    config: &Config,
    stop: CancellationToken,
) -> anyhow::Result<(Source, Option<kube::Client>)> {
    match &config.source {
        ObjectSource::Manifests(dir) => {
            let source = Source::start(dir.clone(), stop).await;
            Ok((
                source.with_context(|| format!("--manifests: {}", dir.display()))?,
                None,
            ))
        }
        ObjectSource::Kubernetes { kubeconfig, .. } => {
            let client = connect_kubernetes(kubeconfig.as_deref()).await?;
            Ok((
                Source::watch_kubernetes(
                    client.clone(),
                    config.cidrs.ipam,
                    config.has_gateway_api,
                    stop,
                ),
                Some(client),
            ))
        }
    }
}

/// Fails if an address cannot be used, before anything has changed.
fn check_addresses(config: &Config) -> anyhow::Result<()> {
    check_listen("--listen", config.listen)?;
    if let Some(address) = config.hubble_relay_listen {
        check_listen("--hubble-relay-listen", address)?;
    }
    Listeners::check(&config.admin_socket, config.reader_socket.as_deref())
}

/// Keeps `externalIPs` away from the address of the Kubernetes API.
async fn reserve_kubernetes_api(config: &mut Config) {
    if let (true, ObjectSource::Kubernetes { kubeconfig, .. }) =
        (config.external_ips.is_enabled, &config.source)
    {
        config.external_ips.kubernetes_api = kubernetes_addresses(kubeconfig.as_deref()).await;
    }
}

async fn open_relay_port(
    config: &Config,
    pki: &Pki,
) -> anyhow::Result<Option<(TcpListener, ServerFiles)>> {
    let Some(address) = config.hubble_relay_listen else {
        return Ok(None);
    };
    relay::listen(address, pki, &config.hosts()).await.map(Some)
}

/// Serves the admin API and the flow relay, and removes peers that were not confirmed in time.
fn start_admin(
    context: AdminContext,
    listeners: Listeners,
    relay: Relay,
    relay_port: Option<(TcpListener, ServerFiles)>,
    kubernetes: Option<kube::Client>,
) -> Tasks {
    let (context, mut tasks) = (Arc::new(context), Tasks::new());
    let stop = tasks.stop_token();
    if let Some((listener, files)) = relay_port {
        tasks.spawn(
            "flow relay",
            relay.clone().serve(listener, files, stop.clone()),
        );
    }
    tasks.spawn(
        "admin API",
        admin::serve(Arc::clone(&context), relay, listeners, kubernetes, stop),
    );
    let endpoints = admin::publish_store_endpoints(Arc::clone(&context));
    tasks.spawn_cancellable("addresses of the store", async {
        endpoints.await;
        Ok(())
    });
    let invited = admin::serve_invited(Arc::clone(&context));
    tasks.spawn_cancellable("invited clusters", async {
        invited.await;
        Ok(())
    });
    let views = admin::publish_client_views(Arc::clone(&context));
    tasks.spawn_cancellable("drains of peers", async {
        views.await;
        Ok(())
    });
    tasks.spawn_cancellable("peer expiry", async {
        admin::remove_expired(context).await;
        Ok(())
    });
    tasks
}

/// Returns where copies of the CA, keys, identities and peers are.
fn copies(config: &Config, kubernetes: Option<&kube::Client>) -> Copies {
    let data_dir = config.data_dir.clone();
    match (&config.source, kubernetes) {
        (ObjectSource::Kubernetes { namespace, .. }, Some(client)) => {
            let objects = KubernetesObjects::new(client.clone(), namespace.clone());
            Copies::Kubernetes {
                objects,
                data_dir,
                has_replicas: config.has_other_replicas(),
            }
        }
        _ => Copies::Files(Folder::new(data_dir.join("backup"))),
    }
}

/// The object source and the publisher.
struct Publishing {
    tasks: Tasks,
    /// The publisher lock, while this replica holds it.
    fence: watch::Receiver<Option<Fence>>,
    state: watch::Receiver<PublisherState>,
    pass_seconds: Histogram,
    /// Whether this replica holds the publisher lock.
    is_publisher: watch::Receiver<bool>,
    /// Problems of manifests and of the publisher, one sentence each.
    problems: watch::Receiver<Vec<String>>,
}

impl Publishing {
    /// `kubernetes` is the client of the Kubernetes API, if the objects come from there.
    fn start(
        config: &Config,
        client: KvClient,
        source: Source,
        kubernetes: Option<kube::Client>,
        mut tasks: Tasks,
    ) -> Self {
        let facts = config.facts();
        let prune = source.prune_requests();
        let mut timing = Timing::default();
        if config.has_other_replicas() {
            timing.objects_timeout = OBJECTS_TIMEOUT_WITH_REPLICAS;
        }
        let (is_available_sender, is_available) = watch::channel(true);
        if let Some(kubernetes) = kubernetes.clone().filter(|_| config.has_other_replicas()) {
            let checked = check_availability(kubernetes, is_available_sender);
            tasks.spawn_cancellable("availability of the Kubernetes API", checked);
        }
        let (objects, stop) = (source.objects(), tasks.stop_token());
        let publisher = Publisher::spawn(
            client.clone(),
            objects,
            is_available,
            facts,
            prune.subscribe(),
            timing,
            stop,
        );
        tasks.spawn_cancellable(
            "requests to prune",
            follow_prune_requests(client.clone(), prune),
        );
        let (fence, state, pass_seconds) = (
            publisher.fence(),
            publisher.state(),
            publisher.pass_seconds(),
        );
        let (without_address, address_problems) = watch::channel(Vec::new());
        let (unwritten, import_problems) = watch::channel(Vec::new());
        let (refused, gateway_problems) = watch::channel(Vec::new());
        let (is_publisher, problems) = watch_publisher(
            &mut tasks,
            state.clone(),
            source.problems(),
            [address_problems, import_problems, gateway_problems],
        );
        if let Some(kubernetes) = kubernetes {
            if config.has_mcs_api || config.syncs_slices {
                let controller = ImportController {
                    kubernetes: kubernetes.clone(),
                    store: client.clone(),
                    facts: config.facts(),
                    objects: source.objects(),
                    is_publisher: is_publisher.clone(),
                    problems: unwritten,
                };
                tasks.spawn_cancellable("imports", async {
                    Box::pin(controller.run()).await.map(|never| match never {})
                });
            }
            if config.has_gateway_api {
                let controller = GatewayController {
                    kubernetes: kubernetes.clone(),
                    publisher: state.clone(),
                    problems: refused,
                };
                tasks.spawn_cancellable("Gateways", async {
                    Box::pin(controller.run()).await.map(|never| match never {})
                });
            }
            let reported =
                report_service_policies(kubernetes.clone(), source.objects(), is_publisher.clone());
            tasks.spawn_cancellable("status of GlobalServicePolicies", async {
                reported.await.map(|never| match never {})
            });
            tasks.spawn_cancellable(
                "status of refused policies",
                report_refused_policies(kubernetes.clone(), state.clone()),
            );
            if !config.cidrs.load_balancers.ranges.is_empty() {
                let assigner = LoadBalancerAssigner {
                    client: kubernetes.clone(),
                    store: Some(client),
                    objects: source.objects(),
                    is_publisher: is_publisher.clone(),
                    pool: config.cidrs.load_balancers.clone(),
                    problems: without_address.clone(),
                };
                tasks.spawn_cancellable("load balancer addresses", async {
                    assigner.run().await.map(|never| match never {})
                });
            }
            let assigned = assign_node_cidrs(
                kubernetes,
                source.objects(),
                is_publisher.clone(),
                config.cidrs.clone(),
            );
            tasks.spawn_cancellable("pod CIDRs of nodes", async {
                assigned.await.map(|never| match never {})
            });
        }
        tasks.spawn("object source", async {
            source.ended().await;
            Ok(())
        });
        tasks.spawn("publisher", async {
            publisher.ended().await;
            Ok(())
        });
        Self {
            tasks,
            fence,
            state,
            pass_seconds,
            is_publisher,
            problems,
        }
    }
}

/// Watches whether this replica holds the publisher lock, and the problems of manifests, controllers and publisher.
fn watch_publisher(
    tasks: &mut Tasks,
    mut publisher: watch::Receiver<PublisherState>,
    mut manifest_problems: watch::Receiver<Problems>,
    [
        mut address_problems,
        mut import_problems,
        mut gateway_problems,
    ]: [watch::Receiver<Vec<String>>; 3],
) -> (watch::Receiver<bool>, watch::Receiver<Vec<String>>) {
    let (is_publisher_sender, is_publisher) = watch::channel(false);
    let (problems_sender, problems) = watch::channel(Vec::new());
    tasks.spawn_cancellable("publisher state", async move {
        loop {
            let state = publisher.borrow_and_update().clone();
            is_publisher_sender.send_if_modified(|is_publisher| {
                std::mem::replace(is_publisher, state.publishing) != state.publishing
            });
            let manifests = manifest_problems
                .borrow_and_update()
                .iter()
                .map(ToString::to_string)
                .collect();
            let addresses = address_problems.borrow_and_update().clone();
            let imports = import_problems.borrow_and_update().clone();
            let gateways = gateway_problems.borrow_and_update().clone();
            problems_sender
                .send_replace([manifests, addresses, imports, gateways, state.problems].concat());
            let changed = tokio::select! {
                changed = publisher.changed() => changed,
                changed = manifest_problems.changed() => changed,
                // Without a pool, nothing sends any.
                Ok(()) = address_problems.changed() => Ok(()),
                Ok(()) = import_problems.changed() => Ok(()),
                Ok(()) = gateway_problems.changed() => Ok(()),
            };
            if changed.is_err() {
                // The task that ended is in the same group, which reports its error.
                std::future::pending::<()>().await;
            }
        }
    });
    (is_publisher, problems)
}

fn follow_ca(pki: Arc<Pki>, store: KvClient, tasks: &mut Tasks) {
    tasks.spawn_cancellable("replacement of the CA", async move {
        ca_replacement::follow(&pki, &store).await;
        Ok(())
    });
}

/// Renews the cluster's certificates when they are due, or the CA is replaced. Servers and clients read the files for each
/// connection.
async fn renew_certificates(
    pki: Arc<Pki>,
    hosts: Vec<String>,
    has_replicas: bool,
) -> anyhow::Result<()> {
    let mut ticks = interval(RENEWAL_CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut authority = pki.authority();
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            changed = authority.changed() => changed.context("the CA is no longer watched")?,
        }
        let (pki, hosts) = (Arc::clone(&pki), hosts.clone());
        let renewed = tokio::task::spawn_blocking(move || {
            let now = SystemTime::now();
            if has_replicas {
                pki.replica(&hosts, now)?;
            }
            pki.server(&hosts, now)
                .and_then(|_| pki.admin(now))
                .map(drop)
        });
        if let Err(error) = renewed.await.context("certificate renewal panicked")? {
            error!(
                error = chain(&error),
                "cannot renew the cluster's certificates"
            );
        }
    }
}
