//! Connects a cluster that runs Cilium. Cilium has no admin API, so this module performs the steps
//! of `connect` on Cilium's Kubernetes objects.
//!
//! | step | objects |
//! |---|---|
//! | describe | `ConfigMap` cilium-config, Service clustermesh-apiserver, Nodes, `CiliumNodes` |
//! | sign our certificate | Secret cilium-ca |
//! | add or remove a peer | `ConfigMap` clustermesh-remote-users, Secrets cilium-kvstoremesh and cilium-clustermesh |

mod installation;
mod peer_files;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, bail};
use clap::Args;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Secret, Service};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams};
use kube::{Api, Client, Resource};
use landbridge_api::admin::{AddPeerRequest, DescribeClusterResponse, GetStatusResponse};
use landbridge_kvstore_schema::IpPrefix;
use landbridge_pki::{KeyRequest, sign_with_foreign_ca};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use self::installation::{Installation, STORE_CERTIFICATE};
use self::peer_files::{AGENTS, Access, KVSTOREMESH, USERS, USERS_FILE};
use crate::client::contexts::{self, ClusterContext};
use crate::client::kubernetes::{self, NotInstalled, api_error};

/// The field manager name under which Kubernetes records the changes of this command.
const FIELD_MANAGER: &str = "clusterctl-connect";

/// The flags for a cluster that runs Cilium.
#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "With a cluster that runs Cilium")]
pub(crate) struct CiliumOptions {
    /// Pod CIDRs of the Cilium cluster [default: read from Cilium's configuration]
    #[arg(long, value_name = "CIDR", value_delimiter = ',')]
    cilium_pod_cidr: Vec<IpPrefix>,
    /// Instead of modifying the Cilium cluster, write Helm values to this new file and wait until
    /// you have applied them
    #[arg(long, value_name = "FILE")]
    cilium_values: Option<PathBuf>,
}

pub(crate) struct Cilium {
    client: Client,
    namespace: String,
    installation: Installation,
    options: CiliumOptions,
    /// The TLS client keys with which Cilium will read the stores of new peer clusters, by peer
    /// name. The lock also serializes changes to Cilium's list of remote etcd users.
    keys: Mutex<BTreeMap<String, String>>,
}

impl Cilium {
    /// Looks for Cilium in a cluster whose admin API has failed with `error`.
    ///
    /// # Errors
    /// Returns the original `error` unless the cluster runs Cilium instead of Landbridge.
    pub(crate) async fn find(
        context: ClusterContext,
        options: &CiliumOptions,
        error: anyhow::Error,
    ) -> anyhow::Result<Self> {
        let namespace = error
            .downcast_ref::<NotInstalled>()
            .and_then(|not_installed| not_installed.cilium.clone());
        let Some(namespace) = namespace else {
            return Err(error);
        };
        let contexts::Access::Kubernetes {
            kubeconfig,
            context,
        } = context.access
        else {
            return Err(error);
        };

        let client = kubernetes::client(*kubeconfig, &context).await?;
        let installation = read(&client, &namespace)
            .await
            .with_context(|| format!("cannot read Cilium in cluster {context}"))?;
        Ok(Self {
            client,
            namespace,
            installation,
            options: options.clone(),
            keys: Mutex::default(),
        })
    }

    pub(crate) fn name(&self) -> &str {
        self.installation.name()
    }

    pub(super) fn describe(&self) -> anyhow::Result<DescribeClusterResponse> {
        self.installation
            .describe(&self.options.cilium_pod_cidr, SystemTime::now())
    }

    /// Returns a Landbridge status response for the Cilium cluster, which lists only its nodes.
    /// Cilium's agents send no status reports, so a node's readiness in Kubernetes is used instead.
    pub(super) fn status(&self) -> GetStatusResponse {
        self.installation.status()
    }

    /// Whether the command writes Helm values for the user to apply, instead of changing Cilium.
    pub(super) const fn writes_values(&self) -> bool {
        self.options.cilium_values.is_some()
    }

    /// Describes, for the user, each change that adding a peer would make to the Cilium cluster.
    pub(super) fn changes(&self, peer: &str) -> Vec<String> {
        if let Some(file) = &self.options.cilium_values {
            return vec![format!(
                "nothing changes; the values for its chart go to {}",
                file.display()
            )];
        }

        let namespace = &self.namespace;
        let mut changes = vec![format!(
            "ConfigMap {namespace}/{USERS} gets the user remote-{peer}, who can only read"
        )];
        if self.installation.has_kvstoremesh {
            changes.push(format!(
                "Secret {namespace}/{KVSTOREMESH} gets the cluster {peer}"
            ));
        }
        changes.push(format!(
            "Secret {namespace}/{AGENTS} gets the cluster {peer}"
        ));
        changes.push(
            "a later Helm upgrade of Cilium fails or reverts these changes; --cilium-values avoids that"
                .to_owned(),
        );
        changes
    }

    pub(super) async fn request_certificate(&self, peer: &str) -> anyhow::Result<String> {
        let KeyRequest { key, request } = KeyRequest::new()?;
        self.keys.lock().await.insert(peer.to_owned(), key);
        Ok(request)
    }

    pub(super) fn sign_certificate(&self, peer: &str, request: &str) -> anyhow::Result<String> {
        let ca = self.installation.ca()?;
        let signed = sign_with_foreign_ca(
            ca.certificate,
            ca.key,
            &peer_files::user(peer),
            request,
            SystemTime::now(),
        );
        signed.context("cannot sign with the Secret cilium-ca")
    }

    /// Adds a peer to Cilium, or writes the Helm values that add it. A dry run also checks that the
    /// user has the permissions to change Cilium.
    pub(super) async fn add_peer(&self, request: &AddPeerRequest) -> anyhow::Result<()> {
        let peer = request.peer.as_ref().context("the request has no peer")?;
        self.installation.check_peer(peer)?;

        let mut keys = self.keys.lock().await;
        let key = if request.dry_run {
            String::new()
        } else {
            keys.remove(&peer.name).context("the peer has no key")?
        };
        let access = Access::new(peer, &request.certificate, &key)?;

        if let Some(path) = &self.options.cilium_values {
            return self.write_values(path, &access, request.dry_run);
        }
        if let Some(manager) = self
            .installation
            .managers_of(&peer.name)
            .find(|name| *name != FIELD_MANAGER)
        {
            bail!(
                "{manager} manages its connection to {}: use --cilium-values",
                peer.name
            );
        }
        self.change(&peer.name, Some(&access), request.dry_run)
            .await
    }

    /// Writes the Helm values for a peer to a new file. Only the owner can read the file, because
    /// it contains a private key.
    fn write_values(&self, path: &Path, access: &Access<'_>, dry_run: bool) -> anyhow::Result<()> {
        if !dry_run {
            let file = OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(path);
            let written = file.and_then(|mut file| writeln!(file, "{:#}", access.values()));
            written.with_context(|| format!("cannot create {}", path.display()))?;
            landbridge_output::eprintln!(
                "{0} has a private key. Now upgrade Cilium's chart in cluster {1} with `--reuse-values --values {0}`",
                path.display(),
                self.name()
            );
        } else if path.exists() {
            bail!(
                "{} exists: remove it, or choose another file",
                path.display()
            );
        }
        Ok(())
    }

    /// Removes a peer. Returns whether the cluster had the peer when the command began.
    pub(crate) async fn remove_peer(&self, peer: &str) -> anyhow::Result<bool> {
        let _lock = self.keys.lock().await;
        match &self.options.cilium_values {
            None => self.change(peer, None, false).await?,
            Some(path) if path.exists() => landbridge_output::eprintln!(
                "the values in {} no longer work: delete the file, and remove them from Cilium's chart",
                path.display()
            ),
            Some(_) => {}
        }
        Ok(self.installation.peers().any(|known| known == peer))
    }

    /// Checks with a dry run that the user is permitted to remove a peer from the Cilium cluster.
    pub(crate) async fn check_removal(&self, peer: &str) -> anyhow::Result<()> {
        self.change(peer, None, true).await
    }

    /// Adds a peer to Cilium's user list and Secrets, or removes the peer if `access` is `None`.
    async fn change(
        &self,
        peer: &str,
        access: Option<&Access<'_>>,
        dry_run: bool,
    ) -> anyhow::Result<()> {
        let users = get::<ConfigMap>(&self.client, &self.namespace, USERS).await?;
        if let Some(users) = users {
            let text = users
                .data
                .unwrap_or_default()
                .remove(USERS_FILE)
                .unwrap_or_default();
            let text = peer_files::with_user(&text, peer, access.is_some())?;
            let patch = json!({"metadata": {"resourceVersion": users.metadata.resource_version}, "data": {USERS_FILE: text}});
            self.patch::<ConfigMap>(USERS, &patch, dry_run).await?;
        }

        for (secret, data) in peer_files::secrets(
            peer,
            access,
            self.installation.has_kvstoremesh,
            &self.namespace,
        ) {
            self.patch::<Secret>(secret, &json!({"data": data}), dry_run)
                .await?;
        }
        Ok(())
    }

    async fn patch<K: Namespaced>(
        &self,
        name: &str,
        patch: &Value,
        dry_run: bool,
    ) -> anyhow::Result<()> {
        let api = Api::<K>::namespaced(self.client.clone(), &self.namespace);
        let params = PatchParams {
            dry_run,
            field_manager: Some(FIELD_MANAGER.to_owned()),
            ..PatchParams::default()
        };
        let patched = api.patch(name, &params, &Patch::Merge(patch)).await;
        patched
            .map(drop)
            .map_err(api_error)
            .with_context(|| format!("cannot change {} {name}", K::kind(&())))
    }
}

trait Namespaced:
    Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned
{
}

impl<
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned,
> Namespaced for K
{
}

async fn get<K: Namespaced>(
    client: &Client,
    namespace: &str,
    name: &str,
) -> anyhow::Result<Option<K>> {
    Api::namespaced(client.clone(), namespace)
        .get_opt(name)
        .await
        .map_err(api_error)
}

/// Returns the data of a `ConfigMap`, or `None` if it does not exist.
async fn config_map_data(
    client: &Client,
    namespace: &str,
    name: &str,
) -> anyhow::Result<Option<BTreeMap<String, String>>> {
    let config_map = get::<ConfigMap>(client, namespace, name).await?;
    Ok(config_map.map(|config_map| config_map.data.unwrap_or_default()))
}

/// Returns the data of a Secret as text, or `None` if it does not exist.
async fn secret_data(
    client: &Client,
    namespace: &str,
    name: &str,
) -> anyhow::Result<Option<BTreeMap<String, String>>> {
    let Some(secret) = get::<Secret>(client, namespace, name).await? else {
        return Ok(None);
    };

    let entries = secret.data.unwrap_or_default().into_iter();
    let texts = entries.map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned()));
    Ok(Some(texts.collect()))
}

/// Reads the Kubernetes objects that describe a Cilium installation.
async fn read(client: &Client, namespace: &str) -> anyhow::Result<Installation> {
    Ok(Installation {
        config: config_map_data(client, namespace, "cilium-config")
            .await?
            .context("there is no ConfigMap cilium-config")?,
        // Errors are ignored, because the kubeadm configuration only helps to guess pod CIDRs.
        kubeadm: config_map_data(client, "kube-system", "kubeadm-config")
            .await
            .ok()
            .flatten()
            .unwrap_or_default(),
        ca: secret_data(client, namespace, "cilium-ca")
            .await?
            .unwrap_or_default(),
        store_certificate: secret_data(client, namespace, STORE_CERTIFICATE)
            .await?
            .and_then(|mut files| files.remove("tls.crt")),
        peer_files: get(client, namespace, AGENTS).await?,
        has_kvstoremesh: secret_data(client, namespace, KVSTOREMESH).await?.is_some(),
        has_users: config_map_data(client, namespace, USERS).await?.is_some(),
        service: get::<Service>(client, namespace, "clustermesh-apiserver").await?,
        routers: routers(client).await?,
        nodes: Api::<Node>::all(client.clone())
            .list(&ListParams::default())
            .await
            .map_err(api_error)?
            .items,
    })
}

/// Returns the router IPs (`CiliumInternalIP`) of all Cilium nodes.
async fn routers(client: &Client) -> anyhow::Result<Vec<IpAddr>> {
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk("cilium.io", "v2", "CiliumNode"));
    let nodes = Api::<DynamicObject>::all_with(client.clone(), &kind)
        .list(&ListParams::default())
        .await;
    let nodes = nodes
        .map_err(api_error)
        .context("cannot list CiliumNodes")?;

    let addresses = nodes
        .iter()
        .filter_map(|node| node.data["spec"]["addresses"].as_array())
        .flatten();
    let routers = addresses.filter(|address| address["type"] == "CiliumInternalIP");
    Ok(routers
        .filter_map(|address| address["ip"].as_str()?.parse().ok())
        .collect())
}
