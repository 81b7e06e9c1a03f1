//! Keeps the backup of store records, the CA and client keys in Kubernetes objects.
//!
//! ```text
//! identities, allocations  ConfigMaps  landbridge-<document>             records as JSON
//! connected clusters       MeshPeers   <cluster>                         see `mesh_peer`
//! CA                       Secret      landbridge-ca                     see `secrets`
//! client keys for peers    Secret      landbridge-peer-keys
//! ```

mod mesh_peer;
mod secrets;
mod status;

use std::collections::BTreeMap;
use std::fmt::Debug;

use anyhow::{Context, bail};
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use kube::{Api, Client, Error, Resource, ResourceExt};
use landbridge_kvstore_schema::ClusterName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tracing::warn;

pub use self::mesh_peer::{
    MeshPeer, MeshPeerSpec, MeshPeerStatus, PeerAccess, PeerCondition, PeerConnection,
};
use super::documents::{Document, PEERS};

/// The field manager name for server-side apply, with which Kubernetes records who wrote a field.
const FIELD_MANAGER: &str = "landbridge-apiserver";
/// The name prefix of the `ConfigMap`s and Secrets that hold the backup.
const PREFIX: &str = "landbridge-";
/// The label that marks a `ConfigMap` as part of the backup.
const LABEL_KEY: &str = "landbridge.io/backup";
const LABEL_VALUE: &str = "records";
/// The `ConfigMap` data key that holds the backed-up records.
const RECORDS: &str = "records.json";

/// Reads and writes backup copies in one namespace. `MeshPeer` objects are cluster-scoped.
#[derive(Clone)]
pub struct KubernetesObjects {
    client: Client,
    namespace: String,
}

impl KubernetesObjects {
    pub const fn new(client: Client, namespace: String) -> Self {
        Self { client, namespace }
    }

    fn config_maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    fn secrets(&self) -> Api<Secret> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    fn mesh_peers(&self) -> Api<MeshPeer> {
        Api::all(self.client.clone())
    }

    /// Reads all backup documents from Kubernetes, keyed by name.
    ///
    /// # Errors
    /// If Kubernetes does not respond, or an object is invalid.
    pub(super) async fn read(&self) -> anyhow::Result<BTreeMap<String, Document>> {
        let copies = ListParams::default().labels(&format!("{LABEL_KEY}={LABEL_VALUE}"));
        let config_maps = self.config_maps().list(&copies).await;
        let config_maps = config_maps
            .with_context(|| format!("cannot list ConfigMaps in namespace {}", self.namespace))?;

        let mut documents = BTreeMap::new();
        for config_map in config_maps {
            let name = config_map.name_any();
            let records = config_map
                .data
                .as_ref()
                .and_then(|data| data.get(RECORDS))
                .map(String::as_str);
            let records = serde_json::from_str(records.unwrap_or_default()).with_context(|| {
                format!(
                    "ConfigMap {}/{name} is damaged; restore it from a backup, or delete it to start without \
                     its records",
                    self.namespace
                )
            })?;
            documents.insert(name.trim_start_matches(PREFIX).to_owned(), records);
        }

        let peers = self.read_peers().await?;
        if !peers.is_empty() {
            documents.insert(PEERS.to_owned(), peers);
        }
        Ok(documents)
    }

    /// Reads all `MeshPeer` objects and converts them to store records.
    async fn read_peers(&self) -> anyhow::Result<Document> {
        let mut peers = Document::new();
        for peer in self.list_peers().await?.unwrap_or_default() {
            let name = peer.name_any();
            if ClusterName::new(name.as_str()).is_err() {
                warn!(
                    name,
                    "ignoring a MeshPeer, it does not have the name of a cluster"
                );
                continue;
            }
            let records = mesh_peer::records(&name, peer.spec);
            peers
                .extend(records.with_context(|| {
                    format!("MeshPeer {name} is invalid; correct or delete it")
                })?);
        }
        Ok(peers)
    }

    /// Writes a backup document to Kubernetes, or deletes it there if it has no content.
    ///
    /// # Errors
    /// If Kubernetes does not respond, or refuses the change.
    pub(super) async fn write(
        &self,
        name: &str,
        document: Option<&Document>,
    ) -> anyhow::Result<()> {
        if name == PEERS {
            return self.write_peers(document.unwrap_or(&Document::new())).await;
        }

        let name = format!("{PREFIX}{name}");
        let Some(document) = document else {
            return delete(&self.config_maps(), &name).await;
        };
        let config_map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": { "name": name, "labels": { LABEL_KEY: LABEL_VALUE } },
            "data": { RECORDS: serde_json::to_string_pretty(document)? },
        });
        apply(&self.config_maps(), &name, &config_map).await
    }

    /// Backs up the store's peer records as one `MeshPeer` object per connected cluster. Only
    /// writes the objects that differ, and deletes the objects of clusters that are no longer
    /// connected.
    async fn write_peers(&self, records: &Document) -> anyhow::Result<()> {
        let desired_specs = mesh_peer::specs(records)?;
        let Some(existing_peers) = self.list_peers().await? else {
            // The missing `MeshPeer` CRD is only an error if there are peers to back up.
            if desired_specs.is_empty() {
                return Ok(());
            }
            bail!(
                "Kubernetes does not know MeshPeer objects; run `clusterctl upgrade`, or `kubectl apply` \
                 the file crds/landbridge.io_meshpeers.yaml of the Helm chart"
            );
        };

        let existing_peers: BTreeMap<_, _> = existing_peers
            .into_iter()
            .map(|peer| (peer.name_any(), peer.spec))
            .collect();
        for (name, spec) in &desired_specs {
            if existing_peers.get(name.as_str()) == Some(spec) {
                continue;
            }
            let peer = json!({
                "apiVersion": MeshPeer::api_version(&()),
                "kind": MeshPeer::kind(&()),
                "metadata": { "name": name.as_str() },
                "spec": spec,
            });
            apply(&self.mesh_peers(), name.as_str(), &peer).await?;
        }

        for name in existing_peers.keys() {
            let is_connected = desired_specs
                .keys()
                .any(|cluster| cluster.as_str() == name.as_str());
            if is_connected {
                continue;
            }
            warn!(
                cluster = name,
                "deleting a MeshPeer of a cluster that is not connected"
            );
            delete(&self.mesh_peers(), name).await?;
        }
        Ok(())
    }

    /// Lists the `MeshPeer` objects. Returns `None` if their CRD is not installed.
    async fn list_peers(&self) -> anyhow::Result<Option<Vec<MeshPeer>>> {
        match self.mesh_peers().list(&ListParams::default()).await {
            Ok(peers) => Ok(Some(peers.items)),
            Err(Error::Api(status)) if status.is_not_found() => Ok(None),
            Err(error) => Err(error).context("cannot list MeshPeers"),
        }
    }
}

impl Debug for KubernetesObjects {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KubernetesObjects")
            .field("namespace", &self.namespace)
            .finish_non_exhaustive()
    }
}

async fn apply<K>(api: &Api<K>, name: &str, object: &impl Serialize) -> anyhow::Result<()>
where
    K: Clone + DeserializeOwned + Debug,
{
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let object = serde_json::to_value(object)?;
    let kind = object["kind"].as_str().unwrap_or_default().to_owned();
    api.patch(name, &params, &Patch::Apply(object))
        .await
        .with_context(|| format!("cannot write {kind} {name}"))?;
    Ok(())
}

async fn delete<K>(api: &Api<K>, name: &str) -> anyhow::Result<()>
where
    K: Clone + DeserializeOwned + Debug,
{
    api.delete_opt(name, &DeleteParams::default())
        .await
        .with_context(|| format!("cannot delete {name}"))?;
    Ok(())
}
