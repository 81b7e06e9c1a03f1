//! Writes the Kubernetes objects through which DNS servers and ingress controllers discover the
//! services of other clusters.
//!
//! ```text
//! exports of all clusters ─► ServiceImport, a derived Service for its address, conditions of the ServiceExport
//! backends, their health and drains ─► EndpointSlices, for imports and for global services that ask for them
//! ```
//!
//! Agents only need the cluster IP of the derived Service. The modules `desired` and `endpoints`
//! compute the objects, and `writer` sends them to Kubernetes.

mod desired;
mod endpoints;
#[cfg(test)]
mod tests;
mod writer;

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use futures_util::future::OptionFuture;
use kube::Client;
use landbridge_kvstore_client::KvClient;
use landbridge_objects::LatestObjects;
use landbridge_objects::service_import::imports;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::endpoints::EndpointFeeds;
use self::writer::Writer;
use crate::publish::ClusterFacts;
use crate::store::PeerExports;

/// Maximum time between two reconciliations, so that failed writes are retried.
const MAX_INTERVAL: Duration = Duration::from_secs(5);
const MIN_PAUSE: Duration = Duration::from_millis(100);
/// After a reconciliation, the controller pauses for this multiple of the computation time, so that
/// a peer cannot keep the apiserver busy.
const PAUSE_RATIO: u32 = 4;

pub struct ImportController {
    pub kubernetes: Client,
    pub store: KvClient,
    pub facts: ClusterFacts,
    pub objects: LatestObjects,
    pub is_publisher: watch::Receiver<bool>,
    /// Reports one message for each request that the Kubernetes API has rejected.
    pub problems: watch::Sender<Vec<String>>,
}

impl ImportController {
    /// Reconciles the Kubernetes objects for imported services, but only while this apiserver
    /// replica is the one that publishes the cluster's records.
    ///
    /// # Errors
    /// If the task that publishes the records has ended.
    pub async fn run(mut self) -> anyhow::Result<Infallible> {
        let mut is_publisher = self.is_publisher.clone();
        loop {
            is_publisher.wait_for(|is_publisher| *is_publisher).await?;
            tokio::select! {
                never = self.reconcile_forever() => match never {},
                is_waiting = async { is_publisher.wait_for(|is_publisher| !is_publisher).await.map(drop) } => is_waiting?,
            }
            self.problems.send_replace(Vec::new());
        }
    }

    /// Recomputes and writes the objects for imported services whenever the local objects, the
    /// peers' exports or the backends change, and at least once per `MAX_INTERVAL`.
    async fn reconcile_forever(&mut self) -> Infallible {
        let facts = &self.facts;
        let keyspace = &facts.origin.keyspace;
        let mut peer_exports = PeerExports::open(&self.store).await;
        let mut writer = Writer::new(self.kubernetes.clone(), facts.has_mcs_api);
        // The store watches for backends are opened on demand, because they are large and most
        // clusters do not need them.
        let mut backend_watches: Option<EndpointFeeds> = None;

        loop {
            let latest = self.objects.borrow_and_update().clone();
            if let Some(objects) = latest.filter(|objects| objects.is_complete) {
                let started_at = Instant::now();
                let imports = if facts.has_mcs_api {
                    imports(&objects, keyspace, &facts.cidrs, &peer_exports.exports())
                } else {
                    [].into()
                };
                let mut desired = desired::of_imports(&objects, facts, &imports);

                // Add endpoint slices for the imports and global services that need them.
                let services_with_slices =
                    desired::slice_users(&objects, facts.syncs_slices, &imports);
                if services_with_slices.is_empty() {
                    backend_watches = None;
                } else if backend_watches.is_none() {
                    backend_watches = Some(EndpointFeeds::open(&self.store).await);
                }
                if let Some(backend_watches) = &mut backend_watches {
                    let records =
                        backend_watches.read(&facts.origin, &peer_exports, &services_with_slices);
                    desired.extend(records.slices(
                        &keyspace.cluster,
                        &services_with_slices,
                        SystemTime::now(),
                    ));
                }

                // Pause in proportion to the computation time, so that a peer cluster cannot keep
                // this task busy by changing its records constantly.
                let pause = (started_at.elapsed() * PAUSE_RATIO).clamp(MIN_PAUSE, MAX_INTERVAL);
                let problems = writer.write(desired, peer_exports.is_complete()).await;
                self.problems.send_if_modified(|known| {
                    std::mem::replace(known, problems.clone()) != problems
                });
                sleep(pause).await;
            }

            let changed = async {
                tokio::select! {
                    Ok(()) = self.objects.changed() => {}
                    () = peer_exports.changed() => {}
                    Some(()) = OptionFuture::from(backend_watches.as_mut().map(EndpointFeeds::changed)) => {}
                }
            };
            let _ = timeout(MAX_INTERVAL, changed).await;
        }
    }
}
