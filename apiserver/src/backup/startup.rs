//! Restores the cluster's CA and the store's records from the backup when the apiserver starts, and
//! then starts the tasks that keep the backup up to date.

use std::time::Duration;

use anyhow::ensure;
use landbridge_daemon::{ReadinessCheck, Tasks};
use tokio::time::interval;
use tracing::info;

use super::{Backup, BackupState, Copies, Folder, KubernetesObjects, StoreFacts, Writers};
use crate::cluster::{ClusterContext, ClusterSettings, ObjectSource, PublisherRole};
use crate::peers::PeerStates;
use crate::store::LocalStore;
use crate::store::data_dir::DataDir;
use crate::store::external::lock_start;
use crate::store::replicas::Replicas;
use crate::store::users::Admission;

/// How often a replica on Kubernetes checks whether the CA is available.
const CA_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// While a replica waits for the cluster CA to become available, it logs once per this many polls.
const CA_CHECKS_PER_LOG: u64 = 10;

/// Returns the backup location of the CA, keys, identities and peers.
pub(crate) fn locate_copies(
    settings: &ClusterSettings,
    kubernetes: Option<&kube::Client>,
) -> Copies {
    let data_dir = settings.store.data_dir.clone();
    match (&settings.source, kubernetes) {
        (ObjectSource::Kubernetes { namespace, .. }, Some(client)) => {
            let objects = KubernetesObjects::new(client.clone(), namespace.clone());
            Copies::Kubernetes {
                objects,
                data_dir,
                has_replicas: settings.store.has_other_replicas(),
            }
        }
        _ => Copies::Files(Folder::new(data_dir.join("backup"))),
    }
}

/// Restores the cluster CA. On Kubernetes, the other replicas wait until the first replica has
/// copied the CA to a Secret.
pub(crate) async fn obtain_ca(settings: &ClusterSettings, copies: &Copies) -> anyhow::Result<()> {
    let is_first = settings
        .store
        .replicas
        .as_ref()
        .is_none_or(Replicas::is_first);
    let must_wait = !is_first && matches!(settings.source, ObjectSource::Kubernetes { .. });

    let mut ticks = interval(CA_CHECK_INTERVAL);
    for checks in 0_u64.. {
        ticks.tick().await;
        // The other replicas wait for the CA Secret even if they have local CA files, because those
        // files may belong to an earlier cluster.
        let has_copy = copies
            .restore_files(&settings.origin, settings.previous_name.as_ref())
            .await?;
        if has_copy || !must_wait {
            return check_ca(settings).await;
        }

        if checks % CA_CHECKS_PER_LOG == 0 {
            info!("waiting for the first replica, which creates the CA and copies it to a Secret");
        }
    }
    Ok(())
}

/// Fails if this replica has no CA and would create a second CA for an existing cluster.
async fn check_ca(settings: &ClusterSettings) -> anyhow::Result<()> {
    let pki = settings.store.data_dir.join("pki");
    let Some(replicas) = &settings.store.replicas else {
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
    // Refuse to create a CA if another replica is running. That replica could not have started
    // without a CA, so the cluster already has one.
    for other in replicas.others() {
        ensure!(
            !other.accepts_connections().await,
            missing_ca_message(&other.name)
        );
    }
    Ok(())
}

/// Restores the store's records from the backup if the store has lost them. Shuts the store down if
/// the restore fails.
pub(crate) async fn restore_records(
    settings: &ClusterSettings,
    data_dir: &DataDir,
    store: LocalStore,
    copies: Copies,
) -> anyhow::Result<(LocalStore, Backup)> {
    let origin = settings.origin.clone();
    let members = store.members();

    // Only one replica may restore the backup. With the embedded store, that is the Raft leader.
    // With an external etcd, the replicas take a lock.
    let lock = if settings.store.etcd.is_some() {
        Some(lock_start(store.client()).await?)
    } else {
        None
    };

    let leads = || lock.is_some() || members.leads();
    let store_facts = StoreFacts {
        is_new_cluster: data_dir.is_new(),
        may_be_old: store.may_be_old(),
        is_external: settings.store.etcd.is_some(),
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

/// Starts the tasks that back up the store's records and manage which users may connect. The
/// `ready` check passes once the store has all records of this cluster.
pub(crate) fn start(
    cluster: &ClusterContext<'_>,
    backup: Backup,
    role: &PublisherRole,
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
        peers: cluster.records.peers.clone(),
        peer_states,
    };
    backup.start(writers, role.is_publisher.clone(), tasks)
}
