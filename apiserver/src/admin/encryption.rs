//! Changes the encryption mode for traffic with a peer, and rotates the WireGuard keys of nodes.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_api::admin::{RotateKeysRequest, RotateKeysResponse, SetEncryptionRequest};
use landbridge_kvstore_schema::{ClusterName, EncryptionMode, LandbridgeRecord, Peer, RetiredKeys};
use landbridge_objects::addresses::comma_separated;
use tracing::info;

use super::AdminContext;
use super::error::AdminError;
use super::forwarding::ForwardingError;

/// Maximum number of nodes listed in an error message.
const MAX_LISTED_NODES: usize = 10;

impl AdminContext {
    pub(super) async fn set_encryption(
        &self,
        request: &SetEncryptionRequest,
    ) -> Result<(), AdminError> {
        let name = self.parse_peer(&request.peer)?;
        let mode = EncryptionMode::from_name(&request.mode).ok_or(AdminError::EncryptionMode)?;
        if mode != EncryptionMode::Off && self.is_chained() {
            return Err(AdminError::Chained);
        }

        let _lock = self.connect_lock.lock().await;
        if mode != EncryptionMode::On {
            self.check_works_unencrypted(&name).await?;
        }

        let set_mode = |peer: &mut Peer| peer.encryption = mode;
        let peer_exists = self
            .change_record(&name, &Peer::key(&name).to_string(), set_mode)
            .await?;
        if !peer_exists {
            return Err(AdminError::NoPeer { name });
        }
        info!(cluster = %name, mode = mode.name(), "set the encryption with a peer");
        Ok(())
    }

    /// Fails if the traffic with a peer is forwarded, or can only be translated inside WireGuard.
    async fn check_works_unencrypted(&self, name: &ClusterName) -> Result<(), AdminError> {
        let peers = self.list_records::<Peer>(&Peer::prefix()).await?;
        let Some(peer) = peers.get(name) else {
            return Ok(());
        };
        if peer.forwarding.is_some() {
            return Err(ForwardingError::Unencrypted.into());
        }

        let translation = &peer.translation;
        let lacks_tunnel = translation.needs_tunnel() && !self.local_cluster().await?.has_tunnels;
        if translation.uses_tunnel_addresses || lacks_tunnel {
            return Err(AdminError::NeedsEncryption { name: name.clone() });
        }
        Ok(())
    }

    /// Asks the requested nodes, or all nodes if none is named, to replace their WireGuard keys.
    ///
    /// The nodes' current public keys are recorded in the store as retired, so a node that is down
    /// replaces its key exactly once when it comes back. Returns the retired key of each node.
    pub(super) async fn rotate_keys(
        &self,
        request: &RotateKeysRequest,
    ) -> Result<RotateKeysResponse, AdminError> {
        let nodes = self
            .records
            .nodes
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        let node_keys = nodes.records.iter().map(|(name, node)| {
            (
                name.as_str(),
                node.wireguard_keys().map(|keys| keys.current),
            )
        });
        let node_keys: BTreeMap<_, _> = node_keys.collect();

        if let Some(name) = request
            .nodes
            .iter()
            .find(|name| !node_keys.contains_key(name.as_str()))
        {
            let nodes = comma_separated(node_keys.keys().take(MAX_LISTED_NODES));
            return Err(AdminError::NoNode {
                name: name.clone(),
                cluster: self.config.cluster().clone(),
                nodes,
            });
        }

        let keys_in_use: BTreeSet<_> = node_keys.values().flatten().copied().collect();
        let mut keys_to_retire = node_keys;
        keys_to_retire.retain(|name, _| {
            request.nodes.is_empty() || request.nodes.iter().any(|node| node == name)
        });

        let _lock = self.connect_lock.lock().await;
        let store_key = RetiredKeys::key().to_string();
        let stored = self.store.get(&store_key).await?;
        let old_record = stored
            .as_ref()
            .and_then(|stored| RetiredKeys::decode(&store_key, &stored.value).ok())
            .unwrap_or_default();

        // Keep the WireGuard keys from earlier rotations only while a node still uses them, so that
        // the list of retired keys stays small.
        let mut retired = RetiredKeys {
            keys: &old_record.keys & &keys_in_use,
            forced: &old_record.forced & &keys_in_use,
        };
        retired.keys.extend(keys_to_retire.values().flatten());
        if request.force {
            // In a forced rotation, a node replaces its WireGuard key without waiting for other
            // nodes to learn the new key.
            retired.forced.extend(keys_to_retire.values().flatten());
        }

        let expected_revision = stored.map_or(0, |stored| stored.mod_revision);
        let is_written = self
            .store
            .replace(&store_key, retired.encode(), expected_revision)
            .await?;
        if !is_written {
            return Err(AdminError::Contended { key: store_key });
        }

        let retired_by_node = keys_to_retire
            .into_iter()
            .map(|(name, key)| (name.to_owned(), key.map_or_default(String::from)));
        Ok(RotateKeysResponse {
            retired: retired_by_node.collect(),
        })
    }
}
