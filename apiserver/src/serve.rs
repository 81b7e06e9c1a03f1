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
use landbridge_objects::source::{
    Problems, Source, check_availability, connect_kubernetes, kubernetes_addresses,
};
use landbridge_pki::Pki;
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
use crate::backup::{Backup, BackupState, Copies, Folder, KubernetesObjects, StoreFacts, Writers};
use crate::config::{Config, ObjectSource};
use crate::controllers::{
    GatewayController, ImportController, LoadBalancerAssigner, assign_node_cidrs,
    report_refused_policies, report_service_policies,
};
use crate::metrics::{ApiserverMetrics, MetricSources};
use crate::peers::key_files::KeyFiles;
use crate::peers::shared_keys::SharedKeys;
use crate::peers::{self, PeerStates, PeersContext};
use crate::publish::{Publisher, PublisherState, Timing};
use crate::store::ca_replacement;
use crate::store::data_dir::DataDir;
use crate::store::external::lock_start;
use crate::store::placement::Placement;
use crate::store::prune::follow_prune_requests;
use crate::store::replicas::{Replica, Replicas};
use crate::store::users::Admission;
use crate::store::{LocalRecords, LocalStore, Removed, ReplicaOptions, StoreMembers, StoreOptions};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// How often a replica on Kubernetes checks whether the CA is available.
const CA_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A replica that waits for the CA logs a message once per this many checks.
const CA_CHECKS_PER_LOG: u64 = 10;
/// How long a replica that cannot read the objects leaves the publisher lock to other replicas.
const OBJECTS_TIMEOUT_WITH_REPLICAS: Duration = Duration::from_mins(1);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often the cluster's certificates are checked for renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// A running apiserver.
pub struct Apiserver {
    // The fields are listed in shutdown order.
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
    /// Returns the error of the first part that cannot start. No part is left running.
    pub async fn start(mut config: Config) -> anyhow::Result<Self> {
        check_addresses(&config)?;

        // The status port opens first, so that probes work during a long start.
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
        let placement = place_replicas(&mut config, kubernetes.as_ref(), &mut status).await?;
        obtain_ca(&config, &copies).await?;
        let data_dir = DataDir::open(&config.data_dir, &config.origin)?;
        let pki = open_pki(&config, &data_dir)?;

        let store_start = Box::pin(start_store(
            &config,
            &data_dir,
            &pki,
            copies.clone(),
            placement.current_replicas,
        ));
        let (store, backup) = tokio::select! {
            started = store_start => started?,
            error = status.failed() => return Err(error),
        };
        placement.running_store.send_replace(Some(store.members()));
        status.spawn_cancellable(
            "leader of the store",
            follow_leader(store.members(), has_leader),
        );
        let client = store.client().clone();

        let mut record_tasks = Tasks::new();
        start_certificate_renewal(&config, &pki, client.clone(), &mut record_tasks);
        let records = read_records(&config, &store, &backup, &mut record_tasks).await?;

        let publishing = Publishing::start(
            &config,
            client.clone(),
            source,
            kubernetes.clone(),
            publishing_tasks,
        );
        let publishers_client = client.fenced(publishing.fence.clone());
        start_certificate_issuers(
            &config,
            &pki,
            &publishers_client,
            &records,
            &publishing,
            kubernetes.clone(),
            &mut record_tasks,
        );

        let keys = SharedKeys {
            files: KeyFiles::open(data_dir.join("peers"))?,
            store: client.clone(),
            pki: Arc::clone(&pki),
        };
        let peers_context = PeersContext {
            local_store: publishers_client.clone(),
            origin: config.origin.clone(),
            cidrs: config.cidrs.clone(),
            objects: objects.clone(),
            records: records.clone(),
            keys: keys.clone(),
            has_direct_peers: config.has_direct_peers,
            is_publisher: publishing.is_publisher.clone(),
        };
        let (peer_tasks, peer_states) = start_peers(peers_context, copies);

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
    /// The readiness check that passes when the store serves all records of this cluster.
    store_ready: ReadinessCheck,
    has_leader: ReadinessCheck,
    /// The sources of metric values, which are set once all components are running. Until then,
    /// most metrics are missing.
    metric_sources: Arc<OnceLock<MetricSources>>,
}

impl StatusPort {
    async fn start(addresses: &[SocketAddr]) -> anyhow::Result<Self> {
        let mut readiness = Readiness::default();
        let store_ready = readiness.add("store");
        let has_leader = readiness.add("leader");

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

/// The channels between the task that tracks where Kubernetes runs the replicas and the store,
/// which starts later.
struct PlacementChannels {
    /// Receives the store's members once the store is running.
    running_store: watch::Sender<Option<StoreMembers>>,
    current_replicas: watch::Receiver<Vec<Replica>>,
}

/// Discovers the other replicas if Kubernetes places them, and otherwise uses the configured list.
async fn place_replicas(
    config: &mut Config,
    kubernetes: Option<&kube::Client>,
    tasks: &mut Tasks,
) -> anyhow::Result<PlacementChannels> {
    let (running_store, store_receiver) = watch::channel(None);
    let (replicas_sender, current_replicas) = watch::channel(Vec::new());

    match (&mut config.replicas, &config.source, kubernetes) {
        (Some(replicas), ObjectSource::Kubernetes { namespace, .. }, Some(client))
            if config.is_placed =>
        {
            let placement = Placement::new(
                client.clone(),
                namespace.clone(),
                config.data_dir.clone(),
                replicas.own().clone(),
                config.advertise.clone(),
            );
            if config.etcd.is_some() {
                *replicas = Box::pin(placement.prepare_without_data()).await;
                tasks.spawn_cancellable(
                    "placement of the replicas",
                    Box::pin(placement.follow_without_data(store_receiver, replicas_sender)),
                );
            } else {
                *replicas = Box::pin(placement.prepare()).await?;
                tasks.spawn_cancellable(
                    "placement of the replicas",
                    Box::pin(placement.follow(store_receiver, replicas_sender)),
                );
            }
        }
        (Some(replicas), ..) => drop(replicas_sender.send_replace(replicas.all().to_vec())),
        _ => {}
    }

    Ok(PlacementChannels {
        running_store,
        current_replicas,
    })
}

/// Fails the readiness check while this replica sees no store leader. A partitioned replica must
/// leave the Service, and must not count towards the disruption budget.
async fn follow_leader(members: StoreMembers, ready: ReadinessCheck) -> anyhow::Result<()> {
    let mut ticks = interval(LEADER_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        if members.has_leader() {
            ready.set(Ok(()));
        } else {
            ready.set(Err("this replica reaches no majority".to_owned()));
        }
    }
}

/// Checks that this process can listen at `address`.
fn check_listen(flag: &str, address: SocketAddr) -> anyhow::Result<()> {
    std::net::TcpListener::bind(address)
        .map(drop)
        .with_context(|| format!("{flag}: cannot listen at {address}"))
}

/// Restores the cluster CA. On Kubernetes, the other replicas wait until the first replica has
/// copied the CA to a Secret.
async fn obtain_ca(config: &Config, copies: &Copies) -> anyhow::Result<()> {
    let is_first = config.replicas.as_ref().is_none_or(Replicas::is_first);
    let must_wait = !is_first && matches!(config.source, ObjectSource::Kubernetes { .. });

    let mut ticks = interval(CA_CHECK_INTERVAL);
    for checks in 0_u64.. {
        ticks.tick().await;
        // Without the Secret, the local files may belong to an earlier cluster.
        let has_copy = copies.restore_files(&config.origin).await?;
        if has_copy || !must_wait {
            return check_ca(config).await;
        }

        if checks % CA_CHECKS_PER_LOG == 0 {
            info!("waiting for the first replica, which creates the CA and copies it to a Secret");
        }
    }
    Ok(())
}

/// Fails if this replica has no CA and would create a second CA for an existing cluster.
async fn check_ca(config: &Config) -> anyhow::Result<()> {
    let pki = config.data_dir.join("pki");
    let Some(replicas) = &config.replicas else {
        return Ok(());
    };
    if pki.join("ca.crt").exists() {
        return Ok(());
    }

    let missing_ca_message = |from: &str| {
        format!(
            "replica {} needs the CA of the cluster: copy pki/ca.crt and pki/ca.key from the data directory of {from} \
             to {}",
            replicas.own().name,
            pki.display()
        )
    };

    ensure!(
        replicas.is_first(),
        missing_ca_message(&replicas.first().name)
    );
    // No other replica can start without the CA, so a running replica proves that a CA exists.
    for other in replicas.others() {
        ensure!(
            !other.accepts_connections().await,
            missing_ca_message(&other.name)
        );
    }
    Ok(())
}

fn open_pki(config: &Config, data_dir: &DataDir) -> anyhow::Result<Arc<Pki>> {
    let pki = Pki::open(&data_dir.join("pki"), config.cluster(), SystemTime::now())?;
    Ok(Arc::new(pki.limit_validity(config.certificate_validity)))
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
    current_replicas: watch::Receiver<Vec<Replica>>,
) -> anyhow::Result<(LocalStore, Backup)> {
    let options = store_options(config, data_dir, pki, current_replicas)?;
    let store = open_store(config, data_dir, options).await?;
    restore_records(config, data_dir, store, copies).await
}

/// Builds the store's options, including the certificates that the store needs.
fn store_options(
    config: &Config,
    data_dir: &DataDir,
    pki: &Pki,
    current_replicas: watch::Receiver<Vec<Replica>>,
) -> anyhow::Result<StoreOptions> {
    let now = SystemTime::now();
    let replica_options = |replicas: &Replicas| {
        anyhow::Ok(ReplicaOptions {
            replicas: replicas.clone(),
            current: current_replicas,
            certificate: pki.replica(&config.hosts(), now)?,
            creates_cluster: replicas.is_first()
                && (data_dir.creates_cluster() || replicas.others().next().is_none()),
            force_new: data_dir.forces_new_cluster(config.force_new_cluster)?,
        })
    };

    if config.replicas.is_none() {
        pki.remove_replica()?;
    }

    Ok(StoreOptions {
        cluster: config.cluster().clone(),
        data_dir: data_dir.join("store"),
        listen: config.listen,
        advertise: config.advertise.clone(),
        server_certificate: pki.server(&config.hosts(), now)?,
        admin_certificate: pki.admin(now)?,
        replica: config.replicas.as_ref().map(replica_options).transpose()?,
    })
}

/// Starts the built-in store, or connects to the external etcd if one is configured.
async fn open_store(
    config: &Config,
    data_dir: &DataDir,
    options: StoreOptions,
) -> anyhow::Result<LocalStore> {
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
            // A later start without an external etcd then restores the records from the backup.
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
    Ok(store)
}

/// Restores lost records from `copies`. Shuts the store down if they cannot be restored.
async fn restore_records(
    config: &Config,
    data_dir: &DataDir,
    store: LocalStore,
    copies: Copies,
) -> anyhow::Result<(LocalStore, Backup)> {
    let origin = config.origin.clone();
    let members = store.members();
    let lock = if config.etcd.is_some() {
        Some(lock_start(store.client()).await?)
    } else {
        None
    };

    let leads = || lock.is_some() || members.leads();
    let store_facts = StoreFacts {
        is_new_cluster: data_dir.is_new(),
        may_be_old: store.may_be_old(),
        is_external: config.etcd.is_some(),
    };
    let restored = Backup::restore(copies, store.client(), origin, store_facts, leads);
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

/// Watches the records that configure the apiserver. Returns once the records have been read and
/// the store has access rules for its users.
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

/// Starts backing up the records and admitting users to the store. The `ready` check passes once
/// the store has all records of this cluster.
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

/// Starts the tasks that issue certificates to pods and to agents.
fn start_certificate_issuers(
    config: &Config,
    pki: &Arc<Pki>,
    publishers_client: &KvClient,
    records: &LocalRecords,
    publishing: &Publishing,
    kubernetes: Option<kube::Client>,
    tasks: &mut Tasks,
) {
    let issuer = WorkloadIssuer {
        pki: Arc::clone(pki),
        store: publishers_client.clone(),
        origin: config.origin.clone(),
    };
    let issuing = Box::pin(issuer.run(publishing.is_publisher.clone()));
    tasks.spawn_cancellable("certificates of pods", async {
        issuing.await;
        // The publisher has ended. Keep waiting, so that the publisher's error is reported.
        std::future::pending().await
    });

    let renewal = renew_agent_certificates(
        Arc::clone(pki),
        publishers_client.clone(),
        records.clone(),
        publishing.is_publisher.clone(),
    );
    issue_agent_certificates(config, pki, kubernetes, renewal, tasks);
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

/// Starts reading the cluster's objects. Also returns the Kubernetes client if the objects come
/// from Kubernetes.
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

/// Reserves the addresses of the Kubernetes API, so that no Service can use them as `externalIPs`.
async fn reserve_kubernetes_api(config: &mut Config) {
    if config.external_ips.is_enabled
        && let ObjectSource::Kubernetes { kubeconfig, .. } = &config.source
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
    let context = Arc::new(context);
    let mut tasks = Tasks::new();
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

/// Returns the backup location of the CA, keys, identities and peers.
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
    /// Starts the publisher and, if the objects come from Kubernetes, the controllers.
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
        if config.has_other_replicas()
            && let Some(kubernetes) = kubernetes.clone()
        {
            let checked = check_availability(kubernetes, is_available_sender);
            tasks.spawn_cancellable("availability of the Kubernetes API", checked);
        }

        let objects = source.objects();
        let stop = tasks.stop_token();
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
        let fence = publisher.fence();
        let state = publisher.state();
        let pass_seconds = publisher.pass_seconds();

        let (address_problems, addresses) = watch::channel(Vec::new());
        let (import_problems, imports) = watch::channel(Vec::new());
        let (gateway_problems, gateways) = watch::channel(Vec::new());
        let problem_sources = ProblemSources {
            manifests: source.problems(),
            addresses,
            imports,
            gateways,
        };
        let (is_publisher, problems) = watch_publisher(&mut tasks, state.clone(), problem_sources);

        if let Some(kubernetes) = kubernetes {
            let mut controllers = Controllers {
                config,
                kubernetes,
                store: client,
                source: &source,
                publisher: &state,
                is_publisher: &is_publisher,
                tasks: &mut tasks,
            };
            if config.has_mcs_api || config.syncs_slices {
                controllers.start_imports(import_problems);
            }
            if config.has_gateway_api {
                controllers.start_gateways(gateway_problems);
            }
            controllers.start_policy_status();
            if !config.cidrs.load_balancers.ranges.is_empty() {
                controllers.start_load_balancer_addresses(address_problems);
            }
            controllers.start_node_cidrs();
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

/// Starts the controllers that write to Kubernetes.
struct Controllers<'a> {
    config: &'a Config,
    kubernetes: kube::Client,
    store: KvClient,
    source: &'a Source,
    publisher: &'a watch::Receiver<PublisherState>,
    is_publisher: &'a watch::Receiver<bool>,
    tasks: &'a mut Tasks,
}

impl Controllers<'_> {
    fn start_imports(&mut self, problems: watch::Sender<Vec<String>>) {
        let controller = ImportController {
            kubernetes: self.kubernetes.clone(),
            store: self.store.clone(),
            facts: self.config.facts(),
            objects: self.source.objects(),
            is_publisher: self.is_publisher.clone(),
            problems,
        };
        self.tasks.spawn_cancellable("imports", async {
            Box::pin(controller.run()).await.map(|never| match never {})
        });
    }

    fn start_gateways(&mut self, problems: watch::Sender<Vec<String>>) {
        let controller = GatewayController {
            kubernetes: self.kubernetes.clone(),
            publisher: self.publisher.clone(),
            problems,
        };
        self.tasks.spawn_cancellable("Gateways", async {
            Box::pin(controller.run()).await.map(|never| match never {})
        });
    }

    fn start_policy_status(&mut self) {
        let reporter = report_service_policies(
            self.kubernetes.clone(),
            self.source.objects(),
            self.is_publisher.clone(),
        );
        self.tasks
            .spawn_cancellable("status of GlobalServicePolicies", async {
                reporter.await.map(|never| match never {})
            });
        self.tasks.spawn_cancellable(
            "status of refused policies",
            report_refused_policies(self.kubernetes.clone(), self.publisher.clone()),
        );
    }

    fn start_load_balancer_addresses(&mut self, problems: watch::Sender<Vec<String>>) {
        let assigner = LoadBalancerAssigner {
            client: self.kubernetes.clone(),
            store: Some(self.store.clone()),
            objects: self.source.objects(),
            is_publisher: self.is_publisher.clone(),
            pool: self.config.cidrs.load_balancers.clone(),
            problems,
        };
        self.tasks
            .spawn_cancellable("load balancer addresses", async {
                assigner.run().await.map(|never| match never {})
            });
    }

    fn start_node_cidrs(&mut self) {
        let assigner = assign_node_cidrs(
            self.kubernetes.clone(),
            self.source.objects(),
            self.is_publisher.clone(),
            self.config.cidrs.clone(),
        );
        self.tasks.spawn_cancellable("pod CIDRs of nodes", async {
            assigner.await.map(|never| match never {})
        });
    }
}

/// The problems that the object source and the controllers report.
struct ProblemSources {
    manifests: watch::Receiver<Problems>,
    addresses: watch::Receiver<Vec<String>>,
    imports: watch::Receiver<Vec<String>>,
    gateways: watch::Receiver<Vec<String>>,
}

/// Watches whether this replica holds the publisher lock, and the problems of manifests, controllers and publisher.
fn watch_publisher(
    tasks: &mut Tasks,
    mut publisher: watch::Receiver<PublisherState>,
    mut sources: ProblemSources,
) -> (watch::Receiver<bool>, watch::Receiver<Vec<String>>) {
    let (is_publisher_sender, is_publisher) = watch::channel(false);
    let (problems_sender, problems) = watch::channel(Vec::new());

    tasks.spawn_cancellable("publisher state", async move {
        loop {
            let state = publisher.borrow_and_update().clone();
            is_publisher_sender.send_if_modified(|is_publisher| {
                std::mem::replace(is_publisher, state.publishing) != state.publishing
            });

            let manifests = sources
                .manifests
                .borrow_and_update()
                .iter()
                .map(ToString::to_string)
                .collect();
            let addresses = sources.addresses.borrow_and_update().clone();
            let imports = sources.imports.borrow_and_update().clone();
            let gateways = sources.gateways.borrow_and_update().clone();
            problems_sender
                .send_replace([manifests, addresses, imports, gateways, state.problems].concat());

            let changed = tokio::select! {
                changed = publisher.changed() => changed,
                changed = sources.manifests.changed() => changed,
                // A controller that is not enabled has a closed channel, which is ignored.
                Ok(()) = sources.addresses.changed() => Ok(()),
                Ok(()) = sources.imports.changed() => Ok(()),
                Ok(()) = sources.gateways.changed() => Ok(()),
            };
            if changed.is_err() {
                // The task that ended is in the same group, which reports its error.
                std::future::pending::<()>().await;
            }
        }
    });
    (is_publisher, problems)
}

/// Starts the tasks that renew the cluster's certificates and follow a CA replacement.
fn start_certificate_renewal(config: &Config, pki: &Arc<Pki>, store: KvClient, tasks: &mut Tasks) {
    let renewal = renew_certificates(Arc::clone(pki), config.hosts(), config.replicas.is_some());
    tasks.spawn_cancellable("certificate renewal", renewal);

    let pki = Arc::clone(pki);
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

        let pki = Arc::clone(&pki);
        let hosts = hosts.clone();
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
