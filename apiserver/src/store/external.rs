//! An external etcd in place of the embedded store.
//!
//! ```text
//! agents, peers, this apiserver ── their certificates ─► Proxy ── --kvstore-cert ─► etcd
//! ```
//!
//! Each replica runs a proxy at the port of the store. So users have the same addresses, certificates and permissions as with
//! the embedded store, and etcd needs neither users nor routes for them.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use landbridge_kvstore_client::{Creation, KvClient, LeaseKeeper};
use landbridge_kvstore_schema::{
    Area, CLUSTER_CONFIG_PREFIX, ClusterConfig, ClusterName, LandbridgeKey, Origin,
};
use landbridge_kvstore_server::engine::ClusterMember;
use landbridge_kvstore_server::{EtcdHealth, ProxyMembers};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::replicas::Replica;

const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// A replica that dies during its start delays the others for this time.
const START_LOCK_TTL: Duration = Duration::from_secs(10);
const START_LOCK_INTERVAL: Duration = Duration::from_millis(200);

/// Lists the `current` replicas as members. The others listen at the same `port` as the one with the name `own`.
pub(super) fn members(
    own: String,
    advertise: Vec<String>,
    port: u16,
    current: watch::Receiver<Vec<Replica>>,
) -> ProxyMembers {
    Arc::new(move || {
        let current = current.borrow();
        let others = current.iter().filter(|replica| replica.name != own);
        let all = others
            .map(|replica| (replica.name.clone(), vec![replica.url_with_port(port)]))
            .chain([(own.clone(), advertise.clone())]);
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
    while timeout(LOG_INTERVAL, health.wait_for(|health| *health == EtcdHealth::Responds)).await.is_err() {
        if let EtcdHealth::Unreachable(error) = &*health.borrow() {
            warn!(error, "waiting for etcd: check --kvstore-endpoints and the certificates");
        }
    }
}

/// Fails when etcd has lost data.
pub(super) async fn check_for_loss(mut health: watch::Receiver<EtcdHealth>) -> anyhow::Result<()> {
    health.wait_for(|health| *health == EtcdHealth::LostData).await.context("the proxy of etcd has ended")?;
    bail!("etcd has lost data, or is another one; the apiserver restores its records at the next start")
}

/// Refuses an etcd that another cluster uses, or Cilium. The publisher would delete their records.
pub(super) async fn check_owner(store: &KvClient, origin: &Origin) -> anyhow::Result<()> {
    for record in store.list(CLUSTER_CONFIG_PREFIX).await?.key_values {
        let name = record.key.strip_prefix(CLUSTER_CONFIG_PREFIX).unwrap_or_default();
        let config = ClusterName::new(name).ok().and_then(|name| {
            ClusterConfig::decode(&name, origin.cluster_id.max_clusters(), &record.value).ok()
        });
        if config.as_ref().is_some_and(|config| config.capabilities.cached) {
            continue;
        }
        let is_own = name == origin.keyspace.cluster.as_str()
            && config.is_some_and(|config| config.id == origin.cluster_id)
            && !store.list(Area::Shared.prefix().as_str()).await?.key_values.is_empty();
        ensure!(
            is_own,
            "--kvstore-endpoints: this etcd has the records of another installation, of cluster {name}; use another etcd, or delete its keys below cilium/ and landbridge/"
        );
    }
    Ok(())
}

/// Waits until no other replica starts, so that only one fills an empty etcd. The lock ends with the lease.
///
/// # Errors
/// If the store does not respond.
pub(crate) async fn lock_start(store: &KvClient) -> anyhow::Result<LeaseKeeper> {
    let key = LandbridgeKey::new(Area::Lock, &["start"]).expect("the segment is valid").to_string();
    let lease = store.keep_lease(START_LOCK_TTL).await?;
    while !matches!(store.create(&key, Vec::new(), Some(lease.id())).await?, Creation::Created { .. }) {
        sleep(START_LOCK_INTERVAL).await;
    }
    Ok(lease)
}
