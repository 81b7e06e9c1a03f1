//! What all parts of the apiserver share: the cluster's settings, objects, CA and store.

mod bgp_settings;
mod settings;

use std::sync::Arc;

use anyhow::Context;
use landbridge_kvstore_client::KvClient;
use landbridge_objects::source::{Source, connect_kubernetes, kubernetes_addresses};
use landbridge_objects::{LatestObjects, OptionalApis};
use landbridge_pki::Pki;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::bgp_settings::BgpArgs;
pub use self::settings::{ApiArgs, ClusterArgs, ClusterSettings, NetworkArgs, ObjectSource};
use crate::store::data_dir::DataDir;
use crate::store::{LocalRecords, LocalStore};

/// The shared resources that each component of the apiserver receives when it starts. They are
/// available once the store is running.
pub(crate) struct ClusterContext<'a> {
    pub(crate) settings: &'a ClusterSettings,
    /// The Kubernetes client, or `None` if the objects come from manifests.
    pub(crate) kubernetes: Option<kube::Client>,
    pub(crate) objects: LatestObjects,
    pub(crate) data_dir: &'a DataDir,
    pub(crate) pki: Arc<Pki>,
    pub(crate) store: &'a LocalStore,
    pub(crate) records: LocalRecords,
}

/// Lets a task act only while this replica holds the publisher lock, which elects the one replica
/// that writes the cluster's records to the store.
pub(crate) struct PublisherRole {
    /// Whether this replica is currently elected to write the cluster's records to the store.
    pub(crate) is_publisher: watch::Receiver<bool>,
    /// A store client whose writes are rejected once this replica has lost the publisher lock.
    pub(crate) store: KvClient,
}

/// Starts reading the cluster's objects. Also returns the Kubernetes client if the objects come
/// from Kubernetes.
pub(crate) async fn start_source(
    settings: &ClusterSettings,
    stop: CancellationToken,
) -> anyhow::Result<(Source, Option<kube::Client>)> {
    match &settings.source {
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
                    settings.cidrs.ipam,
                    OptionalApis {
                        gateway_api: settings.apis.gateway_api,
                        bgp: settings.bgp.clone(),
                    },
                    stop,
                ),
                Some(client),
            ))
        }
    }
}

/// Reserves the addresses of the Kubernetes API, so that no Service can use them as `externalIPs`.
pub(crate) async fn reserve_kubernetes_api(settings: &mut ClusterSettings) {
    if settings.external_ips.is_enabled
        && let ObjectSource::Kubernetes { kubeconfig, .. } = &settings.source
    {
        settings.external_ips.kubernetes_api = kubernetes_addresses(kubeconfig.as_deref()).await;
    }
}
