//! Starts the store of this replica, and the tasks that keep its certificates valid.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use landbridge_daemon::{Tasks, chain};
use landbridge_kvstore_client::KvClient;
use landbridge_kvstore_schema::{ClusterName, Origin};
use landbridge_pki::Pki;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tracing::error;

use super::data_dir::DataDir;
use super::placement::Placement;
use super::replicas::{Replica, Replicas};
use super::users::Admission;
use super::{
    LocalRecords, LocalStore, Removed, ReplicaOptions, StoreMembers, StoreOptions, StoreSettings,
    ca_replacement,
};

/// How often the cluster's certificates are checked for renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// Connects the store to the replica placement task, which tracks the nodes on which Kubernetes
/// runs the replicas. The task starts before the store does.
pub(crate) struct ReplicaPlacement {
    /// Once the store is running, passes its Raft members to the task that tracks where the
    /// apiserver replicas run.
    pub(crate) running_store: watch::Sender<Option<StoreMembers>>,
    pub(crate) current_replicas: watch::Receiver<Vec<Replica>>,
    /// Whether Kubernetes could not be read, so that only the member list in the local store data
    /// says which other replicas exist.
    relies_on_local_data: bool,
}

impl ReplicaPlacement {
    /// Checks that the replica still knows its Raft cluster after `backup::obtain_ca`, which
    /// may have set outdated store data aside.
    ///
    /// # Errors
    /// If the replica relied on that data. It would otherwise consider itself alone, and create a
    /// second Raft cluster beside the running one.
    pub(crate) fn check_members_are_known(&self, settings: &StoreSettings) -> anyhow::Result<()> {
        let has_store_data = settings.data_dir.join("store").exists();
        ensure!(
            has_store_data || !self.relies_on_local_data,
            "the store data in {} was outdated, and the other replicas could not be read from the \
             Kubernetes API; this replica joins them at its next start",
            settings.data_dir.display()
        );
        Ok(())
    }
}

/// Determines which apiserver replicas exist, and returns a channel with the current list.
///
/// If Kubernetes schedules the replicas, this discovers them, updates `settings.replicas`, and
/// spawns a task that keeps the list up to date. Otherwise the configured list never changes.
pub(crate) async fn place_replicas(
    settings: &mut StoreSettings,
    kubernetes: Option<&kube::Client>,
    namespace: Option<&str>,
    tasks: &mut Tasks,
) -> anyhow::Result<ReplicaPlacement> {
    let (running_store, store_receiver) = watch::channel(None);
    let (replicas_sender, current_replicas) = watch::channel(Vec::new());
    let mut relies_on_local_data = false;

    match (&mut settings.replicas, namespace, kubernetes) {
        (Some(replicas), Some(namespace), Some(client)) if settings.is_placed => {
            let placement = Placement::new(
                client.clone(),
                namespace.to_owned(),
                settings.data_dir.clone(),
                replicas.own().clone(),
                settings.advertise.clone(),
            );

            if settings.etcd.is_some() {
                // With an external etcd, the replicas store no data themselves.
                *replicas = Box::pin(placement.prepare_with_external_etcd()).await;
                tasks.spawn_cancellable(
                    "placement of the replicas",
                    Box::pin(placement.follow_with_external_etcd(store_receiver, replicas_sender)),
                );
            } else {
                match Box::pin(placement.prepare()).await? {
                    Some(discovered_replicas) => *replicas = discovered_replicas,
                    None => relies_on_local_data = true,
                }
                tasks.spawn_cancellable(
                    "placement of the replicas",
                    Box::pin(placement.follow(store_receiver, replicas_sender)),
                );
            }
        }
        // The apiserver replicas were listed in `--replicas` and never change, so publish the list
        // once.
        (Some(replicas), ..) => drop(replicas_sender.send_replace(replicas.all().to_vec())),
        // A single apiserver has no replica list to publish.
        _ => {}
    }

    Ok(ReplicaPlacement {
        running_store,
        current_replicas,
        relies_on_local_data,
    })
}

/// Starts the built-in store, or connects to the external etcd if one is configured.
pub(crate) async fn start(
    settings: &StoreSettings,
    cluster: &ClusterName,
    data_dir: &DataDir,
    pki: &Pki,
    current_replicas: watch::Receiver<Vec<Replica>>,
) -> anyhow::Result<LocalStore> {
    let options = store_options(settings, cluster, data_dir, pki, current_replicas)?;

    // When this replica is forced to form a new Raft cluster, change the ID of its store data. The
    // other replicas' data still has the old ID, which marks it as outdated.
    let forces_new_cluster = options
        .replica
        .as_ref()
        .is_some_and(|replica| replica.force_new);
    if forces_new_cluster {
        data_dir.renew_id()?;
    }

    let start_result = match &settings.etcd {
        Some(etcd) => {
            let store = LocalStore::start_external(options, etcd.clone()).await?;
            // Move the embedded store's data aside, so that a later start without an external etcd
            // restores the backup instead of using outdated data.
            data_dir.put_store_aside()?;
            Ok(store)
        }
        None => LocalStore::start(options).await,
    };

    let store = match start_result {
        // The other replicas have removed this replica from the Raft cluster. Move its data aside,
        // so that it joins again at the next start.
        Err(error) if error.is::<Removed>() => {
            data_dir.put_store_aside()?;
            return Err(error.context(
                "restart this replica to rejoin the cluster; its old data is in store.outdated",
            ));
        }
        start_result => start_result?,
    };

    data_dir.store_started(settings.force_new_cluster)?;
    Ok(store)
}

/// Builds the store's options, including the certificates that the store needs.
fn store_options(
    settings: &StoreSettings,
    cluster: &ClusterName,
    data_dir: &DataDir,
    pki: &Pki,
    current_replicas: watch::Receiver<Vec<Replica>>,
) -> anyhow::Result<StoreOptions> {
    let now = SystemTime::now();
    let replica_options = |replicas: &Replicas| {
        // Only the first replica bootstraps the Raft cluster, and only if the cluster is new or
        // has no other replicas.
        anyhow::Ok(ReplicaOptions {
            replicas: replicas.clone(),
            current: current_replicas,
            certificate: pki.replica(&settings.hosts(), now)?,
            creates_cluster: replicas.is_first()
                && (data_dir.creates_cluster() || replicas.others().next().is_none()),
            force_new: data_dir.forces_new_cluster(settings.force_new_cluster)?,
        })
    };

    // A single apiserver needs no certificate for Raft, so delete any that is left over.
    if settings.replicas.is_none() {
        pki.remove_replica()?;
    }

    Ok(StoreOptions {
        cluster: cluster.clone(),
        data_dir: data_dir.join("store"),
        quota_bytes: settings.quota_bytes,
        listen: settings.listen,
        advertise: settings.advertise.clone(),
        server_certificate: pki.server(&settings.hosts(), now)?,
        admin_certificate: pki.admin(now)?,
        replica: settings
            .replicas
            .as_ref()
            .map(replica_options)
            .transpose()?,
    })
}

/// Starts watching the store keys that configure the apiserver. Returns once those keys have been
/// read and the store has access rules for its users.
pub(crate) async fn read_records(
    origin: &Origin,
    store: &LocalStore,
    admission: watch::Receiver<Admission>,
    tasks: &mut Tasks,
) -> anyhow::Result<LocalRecords> {
    let mut rules = store.access().subscribe();
    let records = LocalRecords::watch(store.client(), origin, admission, store.access(), tasks);

    records.wait_until_read().await?;
    rules
        .changed()
        .await
        .context("the store has no rules for its users")?;
    Ok(records)
}

/// Starts the tasks that renew the cluster's certificates and watch for a replacement of the CA.
pub(crate) fn start_certificate_renewal(
    settings: &StoreSettings,
    pki: &Arc<Pki>,
    store: KvClient,
    tasks: &mut Tasks,
) {
    let renewal = renew_certificates(
        Arc::clone(pki),
        settings.hosts(),
        settings.replicas.is_some(),
    );
    tasks.spawn_cancellable("certificate renewal", renewal);

    let pki = Arc::clone(pki);
    tasks.spawn_cancellable("replacement of the CA", async move {
        ca_replacement::follow(&pki, &store).await;
        Ok(())
    });
}

/// Renews the replica, server and admin certificates when they are due or when the CA is replaced.
/// Servers and clients need no restart, because they read the files for each connection.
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
        // Requesting a certificate rewrites its files if it is due for renewal. Only that side
        // effect is needed here.
        let renewal = tokio::task::spawn_blocking(move || {
            let now = SystemTime::now();
            if has_replicas {
                pki.replica(&hosts, now)?;
            }
            pki.server(&hosts, now)
                .and_then(|_| pki.admin(now))
                .map(drop)
        });

        if let Err(error) = renewal.await.context("certificate renewal panicked")? {
            error!(
                error = chain(&error),
                "cannot renew the cluster's certificates"
            );
        }
    }
}
