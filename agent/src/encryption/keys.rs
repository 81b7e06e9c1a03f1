//! Stores the node's WireGuard keys in the state directory. Private keys never leave the node.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use anyhow::Context as _;
use landbridge_agent_mesh::{EncryptionPlan, NodeRef};
use landbridge_daemon::{chain, files};
use landbridge_kvstore_client::{ClientError, KvClient};
use landbridge_kvstore_schema::{LandbridgeRecord as _, NodeKeys, ObjectName};
use landbridge_wireguard::PrivateKey;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, warn};

const KEYS: &str = "wireguard-keys.json";
const ENDPOINTS: &str = "wireguard-endpoints.json";
/// How often the agent checks that its public keys are in the store, and rewrites them if
/// necessary, until they appear in the published node record.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Serialize, Deserialize)]
struct Keys {
    /// The node that owns the keys. A node with a cloned disk must not use the same keys.
    node: String,
    current: PrivateKey,
    next: Option<PrivateKey>,
    created: SystemTime,
}

impl Keys {
    fn public(&self) -> NodeKeys {
        NodeKeys {
            current: self.current.public(),
            next: self.next.as_ref().map(PrivateKey::public),
        }
    }
}

pub(super) struct KeyFiles {
    folder: PathBuf,
    keys: Keys,
    public: watch::Sender<NodeKeys>,
    lifetime: Duration,
    endpoints: BTreeMap<IpAddr, SocketAddr>,
}

impl KeyFiles {
    /// Loads the node's WireGuard keys and the saved UDP endpoints of its peers from `folder`.
    /// Generates and saves a new key if the key file is missing, corrupt or from another node.
    pub(super) fn open(folder: &Path, node: &NodeRef, lifetime: Duration) -> anyhow::Result<Self> {
        let path = folder.join(KEYS);
        let node = node.to_string();
        let saved_keys = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
            Ok(json) => serde_json::from_slice::<Keys>(&json).ok(),
        };

        let keys = if let Some(keys) = saved_keys.filter(|keys| keys.node == node) {
            keys
        } else {
            let keys = Keys {
                node,
                current: PrivateKey::generate()?,
                next: None,
                created: SystemTime::now(),
            };
            write(folder, &keys)?;
            keys
        };

        let endpoints = fs::read(folder.join(ENDPOINTS))
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok());
        let public = watch::Sender::new(keys.public());
        Ok(Self {
            folder: folder.to_owned(),
            keys,
            public,
            lifetime,
            endpoints: endpoints.unwrap_or_default(),
        })
    }

    pub(super) const fn private(&self) -> &PrivateKey {
        &self.keys.current
    }

    pub(super) const fn next_private(&self) -> Option<&PrivateKey> {
        self.keys.next.as_ref()
    }

    pub(super) fn public(&self) -> NodeKeys {
        *self.public.borrow()
    }

    /// Returns whether the key has reached its lifetime. The first byte of the public key shortens
    /// the lifetime by up to 10%, so that nodes do not all rotate their keys at once.
    pub(super) fn is_old(&self) -> bool {
        let lifetime = self
            .lifetime
            .saturating_sub(self.lifetime / 2560 * u32::from(self.public().current.0[0]));
        !lifetime.is_zero() && self.keys.created.elapsed().is_ok_and(|age| age >= lifetime)
    }

    pub(super) fn create_next(&mut self) -> anyhow::Result<()> {
        self.replace(Keys {
            next: Some(PrivateKey::generate()?),
            ..self.keys.clone()
        })
    }

    pub(super) fn use_next(&mut self) -> anyhow::Result<()> {
        let current = self.keys.next.clone().context("there is no next key")?;
        self.replace(Keys {
            current,
            next: None,
            created: SystemTime::now(),
            node: self.keys.node.clone(),
        })
    }

    fn replace(&mut self, keys: Keys) -> anyhow::Result<()> {
        write(&self.folder, &keys)?;
        self.public.send_replace(keys.public());
        self.keys = keys;
        Ok(())
    }

    /// Returns the UDP endpoints of other nodes, as of the last [`KeyFiles::save_endpoints`].
    pub(super) const fn endpoints(&self) -> &BTreeMap<IpAddr, SocketAddr> {
        &self.endpoints
    }

    /// Saves the UDP endpoints of other nodes, for use when the local WireGuard device is
    /// recreated. Without them, a node behind NAT is unreachable for the 15 s that it needs to
    /// notice the new device.
    pub(super) fn save_endpoints(&mut self, endpoints: &BTreeMap<IpAddr, SocketAddr>) {
        if *endpoints != self.endpoints {
            self.endpoints.clone_from(endpoints);
            let text = serde_json::to_vec(endpoints).unwrap_or_default();
            if let Err(error) = files::replace(&self.folder.join(ENDPOINTS), &text, 0o644) {
                warn!(%error, "cannot save the WireGuard endpoints of other nodes");
            }
        }
    }

    /// Returns a task that publishes this node's WireGuard public keys to the store and keeps them
    /// up to date. The task ends when `self` is dropped.
    pub(super) fn publisher(
        &self,
        store: KvClient,
        node: &ObjectName,
        plans: watch::Receiver<Option<Arc<EncryptionPlan>>>,
    ) -> impl Future<Output = ()> + use<> {
        let mut public = self.public.subscribe();
        let key = NodeKeys::key(node).to_string();
        async move {
            loop {
                let keys = *public.borrow_and_update();
                let is_published = plans
                    .borrow()
                    .as_ref()
                    .is_some_and(|plan| plan.published == Some(keys));
                // Log a failure to publish only at debug level, because the status already lists
                // the nodes whose WireGuard key is missing.
                if !is_published && let Err(error) = publish(&store, &key, keys).await {
                    debug!(
                        error = chain(&error),
                        "WireGuard key not published, retrying"
                    );
                }

                let key_change = timeout(PUBLISH_INTERVAL, public.changed()).await;
                let is_sender_dropped = matches!(key_change, Ok(Err(_)));
                if is_sender_dropped {
                    return;
                }
            }
        }
    }
}

async fn publish(store: &KvClient, key: &str, keys: NodeKeys) -> Result<(), ClientError> {
    let value = keys.encode();
    if store
        .get(key)
        .await?
        .is_none_or(|stored| *stored.value != value)
    {
        store.put(key, value, None).await?;
    }
    Ok(())
}

fn write(folder: &Path, keys: &Keys) -> anyhow::Result<()> {
    let path = folder.join(KEYS);
    files::replace(&path, &serde_json::to_vec(keys)?, 0o600)
        .with_context(|| format!("cannot write {}", path.display()))
}
