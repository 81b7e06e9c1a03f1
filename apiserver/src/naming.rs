//! Finds the name and ID of a cluster that was installed without them, and renames a cluster.
//!
//! A rename keeps the store, the CA and the numbers of all identities, so the datapath does not
//! change:
//!
//! ```text
//! no peers? ─► cluster.json ─► certificates for the new name ─► labels of identities ─► publish
//! ```
//!
//! An agent accepts only a store whose certificate has the name that the agent was started with. So
//! agents with the old name keep their state until they are restarted with the new one.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};
use landbridge_kvstore_client::{ClientError, KvClient};
use landbridge_kvstore_schema::{
    ClusterName, Identity, Keyspace, Kind, Origin, Peer, RecordName, cluster_config_key,
};
use landbridge_objects::addresses::comma_separated;
use landbridge_objects::source::connect_kubernetes;
use tokio::time::timeout;
use tracing::info;

use crate::backup::{Copies, KubernetesObjects};
use crate::cluster::{ClusterArgs, ClusterSettings};
use crate::peers::purge;
use crate::store::data_dir::ClusterIdentity;

/// How long the apiserver waits for Kubernetes to tell it the name of the cluster.
const KUBERNETES_TIMEOUT: Duration = Duration::from_secs(10);

impl ClusterArgs {
    /// Fills in a missing `--cluster` and `--cluster-id` with the name and ID of the existing
    /// cluster. A new cluster gets a name that is derived from its `kube-system` namespace.
    ///
    /// # Errors
    /// If Kubernetes does not respond, and `data_dir` has not been used before.
    pub async fn complete(&mut self, data_dir: &Path) -> anyhow::Result<()> {
        if self.cluster.is_some() && self.cluster_id.is_some() {
            return Ok(());
        }

        let client = connect_kubernetes(self.kubeconfig.as_deref()).await?;
        let objects = KubernetesObjects::new(client.clone(), self.namespace.clone());
        let backed_up = timeout(KUBERNETES_TIMEOUT, objects.installed_identity()).await;
        let backed_up = backed_up.context("the Kubernetes API does not respond");

        // The Secret comes first, because the data directory may date from before a rename.
        let existing = match (backed_up.flatten(), ClusterIdentity::read(data_dir)?) {
            (Ok(Some(identity)), _) | (_, Some(identity)) => Some(identity),
            (Ok(None), None) => None,
            (Err(error), None) => {
                return Err(error.context("cannot find the name and ID of the cluster"));
            }
        };

        if let Some(existing) = existing {
            self.cluster.get_or_insert(existing.name);
            self.cluster_id.get_or_insert(existing.id.into());
        } else if self.cluster.is_none() {
            let name = derive_name(client).await;
            let name = name.context("cannot derive a name for the cluster; set --cluster")?;
            self.cluster = Some(name.to_string());
        }
        Ok(())
    }
}

async fn derive_name(client: Client) -> anyhow::Result<ClusterName> {
    // The apiserver may list namespaces, but not get them.
    let params = ListParams::default().fields("metadata.name=kube-system");
    let namespaces = Api::<Namespace>::all(client).list(&params).await?;

    let uid = namespaces.items.first().and_then(ResourceExt::uid);
    let uid = uid.context("there is no namespace kube-system")?;
    Ok(ClusterName::derived_from(&uid))
}

/// Checks that a cluster that is about to be renamed has no peers, which know it by its name.
///
/// # Errors
/// If it has peers, or the backup cannot be read.
pub(crate) async fn check_rename(
    settings: &ClusterSettings,
    copies: &Copies,
) -> anyhow::Result<()> {
    let Some(previous_name) = &settings.previous_name else {
        return Ok(());
    };

    let backed_up = match copies {
        Copies::Kubernetes { objects, .. } => objects.installed_identity().await?,
        Copies::Files(_) => None,
    };
    let existing = backed_up.or(ClusterIdentity::read(&settings.store.data_dir)?);

    // The flag may stay after the rename, when the cluster has peers again.
    if existing.is_none_or(|existing| existing.name != previous_name.as_str()) {
        return Ok(());
    }

    let peers = copies.connected_clusters().await?;
    ensure!(
        peers.is_empty(),
        "--previous-name: cluster {previous_name} cannot be renamed while it is connected to {}; \
         restore its name, and run `clusterctl disconnect` first",
        comma_separated(&peers)
    );
    Ok(())
}

/// Moves the records of a renamed cluster to its current name. The publisher does this for all
/// records that it computes, but identities must keep their numbers.
///
/// It runs at every start, because a backup may date from before the rename.
pub(crate) async fn rename_records(
    store: &KvClient,
    origin: &Origin,
    former_names: &[ClusterName],
) -> Result<(), ClientError> {
    if former_names.is_empty() {
        return Ok(());
    }

    let private_origin = Origin {
        keyspace: Keyspace::private(origin.keyspace.cluster.clone()),
        cluster_id: origin.cluster_id,
    };
    for origin in [origin, &private_origin] {
        relabel_identities(store, origin).await?;
    }

    // Agents would mistake the cluster config under the former name for a peer's config, so delete
    // it. Keep it if a real peer has that name by now, which is the usual reason for a rename.
    for name in former_names {
        let config = store.get(&cluster_config_key(name)).await?;
        let peer = store.get(&Peer::key(name).to_string()).await?;
        if config.is_some() && peer.is_none() {
            purge(store, name).await?;
            info!(from = %name, to = %origin.keyspace.cluster, "renamed the cluster");
        }
    }
    Ok(())
}

/// Gives all identities in the keyspace of `origin` the cluster label of `origin`.
async fn relabel_identities(store: &KvClient, origin: &Origin) -> Result<(), ClientError> {
    let prefix = origin.keyspace.watch_prefix(Kind::Identities);
    let listing = store.list(prefix.as_str()).await?;

    for record in listing.key_values {
        let Some(value) = relabelled(origin, &record.key, &record.value) else {
            continue;
        };
        // Another replica may have started earlier, and be publishing already.
        store
            .put_if_unchanged(&record.key, value, &record.key, listing.revision)
            .await?;
    }
    Ok(())
}

/// Returns the record of an identity with the cluster label of `origin`, or `None` if the record
/// has that label already or is not an identity.
fn relabelled(origin: &Origin, key: &str, value: &[u8]) -> Option<Vec<u8>> {
    let RecordName::Identity(number) = origin.keyspace.parse(key.as_bytes()).ok()? else {
        return None;
    };
    let labels = str::from_utf8(value).ok()?.parse().ok()?;

    let new_value = Identity::new(origin, number, labels).ok()?.encode();
    (new_value != value).then_some(new_value)
}
