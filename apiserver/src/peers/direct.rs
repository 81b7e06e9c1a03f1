//! Publishes the endpoints and credentials with which agents read the stores of peers directly.
//! These records are deleted if `--direct-peers` is off.

use std::collections::BTreeMap;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, KvClient, Write};
use landbridge_kvstore_peers::addresses::AddressesByCluster;
use landbridge_kvstore_peers::node_owners::NodeOwners;
use landbridge_kvstore_schema::{Addresses, ClusterName, DirectPeer, LandbridgeRecord, Peer};
use tracing::warn;

use super::PeersContext;
use super::key_files::PeerKey;

/// The desired store values by key. A value of `None` leaves the existing record unchanged.
type Records = BTreeMap<String, Option<Vec<u8>>>;

/// Remembers the peer endpoints and credentials that this replica last published for agents, so
/// that unchanged records are not written again.
#[derive(Default)]
pub(super) struct DirectRecords(Option<Records>);

impl DirectRecords {
    /// Writes the changed records that let agents read peer stores directly. The next call retries
    /// failed writes.
    pub(super) async fn write(
        &mut self,
        context: &PeersContext,
        peers: &BTreeMap<ClusterName, Peer>,
        clusters: &AddressesByCluster,
        node_owners: &NodeOwners,
    ) {
        // Clear the cache of written records, and restore it only on success. The next call then
        // rereads the store if a write fails or another replica has taken over publishing.
        let written_records = self.0.take();
        if !*context.is_publisher.borrow() {
            return;
        }

        let mut desired_records = Records::new();
        if context.has_direct_peers {
            let local_addresses = clusters.get(&context.origin.keyspace.cluster);
            desired_records.insert(
                Addresses::key().to_string(),
                local_addresses.map(Addresses::encode),
            );
            for (name, peer) in peers {
                // A new apiserver replica may not have the TLS client key for this peer cluster
                // yet. `record` is then `None`, which preserves the credentials that are already
                // published for agents.
                let record = context.keys.files.get(name).map(|peer_key| {
                    let PeerKey {
                        key,
                        certificate,
                        ca,
                    } = peer_key;
                    let peer = Peer {
                        node_addresses: node_owners.of(name).collect(),
                        ..peer.clone()
                    };
                    DirectPeer {
                        peer,
                        ca,
                        certificate,
                        key,
                    }
                    .encode()
                });
                desired_records.insert(DirectPeer::key(name).to_string(), record);
            }
        }

        if written_records.as_ref() != Some(&desired_records)
            && let Err(error) = replace(&context.local_store, &desired_records).await
        {
            return warn!(
                error = chain(&error),
                "cannot publish the peer store endpoints for the agents"
            );
        }
        self.0 = Some(desired_records);
    }
}

async fn replace(store: &KvClient, desired_records: &Records) -> Result<(), ClientError> {
    let stored_records = store.list(DirectPeer::prefix().as_str()).await?.key_values;
    let stored_records: BTreeMap<_, _> = stored_records
        .into_iter()
        .map(|record| (record.key, record.value))
        .collect();

    let puts = desired_records.iter().filter_map(|(key, value)| {
        let value = value.as_ref().filter(|value| {
            stored_records
                .get(key)
                .is_none_or(|stored_value| stored_value != *value)
        })?;
        Some(Write::Put {
            key: key.clone(),
            value: value.clone(),
        })
    });
    let stale = stored_records
        .keys()
        .filter(|key| !desired_records.contains_key(*key));
    let writes: Vec<_> = puts
        .chain(stale.map(|key| Write::Delete { key: key.clone() }))
        .collect();

    if writes.is_empty() {
        Ok(())
    } else {
        store.apply(writes).await.map(drop)
    }
}
