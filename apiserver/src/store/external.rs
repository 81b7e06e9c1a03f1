//! Supports using an external etcd instead of the embedded store.
//!
//! ```text
//! agents, peers, this apiserver ── their certificates ─► Proxy ── --kvstore-cert ─► etcd
//! ```
//!
//! Each replica runs a proxy at the port of the store. So users have the same addresses, certificates and permissions as with
//! the embedded store, and etcd needs neither users nor routes for them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, Creation, KvClient, LeaseKeeper};
use landbridge_kvstore_schema::{Area, ClusterName, LandbridgeKey};
use landbridge_kvstore_server::engine::ClusterMember;
use landbridge_kvstore_server::{EtcdHealth, ProxyMembers};
use landbridge_pki::blocks;
use landbridge_pki::private_files::read_text;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::replicas::Replica;
use super::space::{ETCD_IS_FULL, StoreSpace};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The TTL of the startup lock. A replica that dies during its start delays the other replicas for
/// this time.
const START_LOCK_TTL: Duration = Duration::from_secs(10);
const START_LOCK_INTERVAL: Duration = Duration::from_millis(200);

/// Returns a callback that provides the etcd proxy's member list, in which each apiserver replica
/// appears as an etcd member. All replicas are assumed to listen on the same `port`.
pub(super) fn members(
    own_name: String,
    advertise: Vec<String>,
    port: u16,
    current: watch::Receiver<Vec<Replica>>,
) -> ProxyMembers {
    Arc::new(move || {
        let current = current.borrow();
        let others = current.iter().filter(|replica| replica.name != own_name);
        let all = others
            .map(|replica| (replica.name.clone(), vec![replica.url_with_port(port)]))
            .chain([(own_name.clone(), advertise.clone())]);
        let member = |((name, client_urls), id)| ClusterMember {
            id,
            name,
            client_urls,
            peer_urls: Vec::new(),
            is_learner: false,
        };
        all.zip(1..).map(member).collect()
    })
}

pub(super) async fn wait_until_etcd_responds(mut health: watch::Receiver<EtcdHealth>) {
    while timeout(
        LOG_INTERVAL,
        health.wait_for(|health| *health == EtcdHealth::Responds),
    )
    .await
    .is_err()
    {
        if let EtcdHealth::Unreachable(error) = &*health.borrow() {
            warn!(
                error,
                "waiting for etcd: check --kvstore-endpoints and the certificates"
            );
        }
    }
}

/// Waits until the external etcd is found to have lost data, and then returns an error.
pub(super) async fn check_for_loss(mut health: watch::Receiver<EtcdHealth>) -> anyhow::Result<()> {
    health
        .wait_for(|health| *health == EtcdHealth::LostData)
        .await
        .context("the etcd proxy has stopped")?;
    bail!(
        "etcd has lost data or was replaced; the apiserver restores its records at the next start if etcd has none of them, \
         and otherwise only the revoked certificates"
    )
}

/// The record that says which installation uses an etcd. It has the name of the cluster, and the CAs that it trusts.
pub(super) struct Owner {
    pub(super) cluster: ClusterName,
    /// The file with the CAs that the cluster trusts.
    pub(super) cas: PathBuf,
}

impl Owner {
    fn key() -> String {
        LandbridgeKey::new(Area::Lock, &["owner"])
            .expect("the segment is valid")
            .to_string()
    }

    fn value(&self) -> anyhow::Result<String> {
        Ok(format!("{}\n{}", self.cluster, read_text(&self.cas)?))
    }

    /// Records this installation as the owner of the external etcd. Fails if Cilium or another
    /// installation already uses the etcd, because the publisher would delete their records.
    pub(super) async fn claim(&self, store: &KvClient) -> anyhow::Result<()> {
        const ADVICE: &str = "use another etcd, or delete its keys below cilium/ and landbridge/";

        let key = Self::key();
        let local_owner_record = self.value()?;
        let record = match store.get(&key).await? {
            Some(record) => record,
            // The etcd has data but no owner record. Check again before attributing the data to
            // Cilium: another replica may have claimed the etcd and started publishing since the
            // first read.
            None if !store.list("cilium/").await?.key_values.is_empty() => {
                let record = store.get(&key).await?;
                record.with_context(|| {
                    format!("--kvstore-endpoints: this etcd has records of Cilium; {ADVICE}")
                })?
            }
            None => match store
                .create(&key, local_owner_record.clone().into_bytes(), None)
                .await
                .map_err(with_advice)?
            {
                Creation::Created { .. } => return Ok(()),
                Creation::Exists(record) => record,
            },
        };

        // The etcd belongs to this installation if its owner record lists a CA that this cluster
        // trusts.
        let record = String::from_utf8_lossy(&record.value);
        let (name, owner_cas) = record.split_once('\n').unwrap_or_default();
        ensure!(
            blocks(owner_cas).any(|ca| local_owner_record.contains(ca.trim())),
            "--kvstore-endpoints: this etcd belongs to another installation, of cluster {name:?}; {ADVICE}"
        );
        Ok(())
    }

    /// Updates the etcd's owner record when the CA is replaced, and checks whether etcd is full.
    /// Runs until the future is dropped.
    pub(super) async fn keep(
        self,
        store: KvClient,
        space: watch::Sender<StoreSpace>,
    ) -> anyhow::Result<()> {
        let mut written = String::new();
        loop {
            if let Ok(value) = self.value()
                && value != written
                && store.put(&Self::key(), value.clone(), None).await.is_ok()
            {
                written = value;
            }

            // Test whether etcd is out of space by requesting a lease, which it then refuses.
            // Listing its alarms would need the root role.
            let lease_probe = async { store.keep_lease(START_LOCK_TTL).await?.revoke().await };
            let is_etcd_full = lease_probe.await.is_err_and(|error| is_full(&error));
            space.send_replace(StoreSpace {
                is_etcd_full,
                ..StoreSpace::default()
            });
            sleep(CHECK_INTERVAL).await;
        }
    }
}

fn is_full(error: &ClientError) -> bool {
    chain(error).contains("database space exceeded")
}

fn with_advice(error: ClientError) -> anyhow::Error {
    if is_full(&error) {
        anyhow!(ETCD_IS_FULL)
    } else {
        error.into()
    }
}

/// Acquires the startup lock in the external etcd, so that only one replica at a time fills an empty
/// etcd. The lock is released when the returned lease ends.
///
/// # Errors
/// If the store does not respond.
pub(crate) async fn lock_start(store: &KvClient) -> anyhow::Result<LeaseKeeper> {
    let key = LandbridgeKey::new(Area::Lock, &["start"])
        .expect("the segment is valid")
        .to_string();
    let lease = store
        .keep_lease(START_LOCK_TTL)
        .await
        .map_err(with_advice)?;
    while !matches!(
        store.create(&key, Vec::new(), Some(lease.id())).await?,
        Creation::Created { .. }
    ) {
        sleep(START_LOCK_INTERVAL).await;
    }
    Ok(lease)
}
