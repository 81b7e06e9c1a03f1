//! Writes what agents need to read the stores of peers themselves, or deletes it if they should not.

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

/// The records for direct agent access to peer stores that this replica has written since it became
/// the publisher.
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
        let written = self.0.take();
        if !*context.is_publisher.borrow() {
            return;
        }

        let mut desired = Records::new();
        if context.has_direct_peers {
            let local_addresses = clusters.get(&context.origin.keyspace.cluster);
            desired.insert(
                Addresses::key().to_string(),
                local_addresses.map(Addresses::encode),
            );
            for (name, peer) in peers {
                // A new replica may not have the client key for this peer yet.
                let record = context.keys.files.get(name).map(
                    |PeerKey {
                         key,
                         certificate,
                         ca,
                     }| {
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
                    },
                );
                desired.insert(DirectPeer::key(name).to_string(), record);
            }
        }

        if written.as_ref() != Some(&desired)
            && let Err(error) = replace(&context.local_store, &desired).await
        {
            return warn!(
                error = chain(&error),
                "cannot tell the agents how to read the peers"
            );
        }
        self.0 = Some(desired);
    }
}

async fn replace(store: &KvClient, desired: &Records) -> Result<(), ClientError> {
    let actual = store.list(DirectPeer::prefix().as_str()).await?.key_values;
    let actual: BTreeMap<_, _> = actual
        .into_iter()
        .map(|record| (record.key, record.value))
        .collect();

    let puts = desired.iter().filter_map(|(key, value)| {
        let value = value
            .as_ref()
            .filter(|value| actual.get(key).is_none_or(|actual| actual != *value))?;
        Some(Write::Put {
            key: key.clone(),
            value: value.clone(),
        })
    });
    let stale = actual.keys().filter(|key| !desired.contains_key(*key));
    let writes: Vec<_> = puts
        .chain(stale.map(|key| Write::Delete { key: key.clone() }))
        .collect();

    if writes.is_empty() {
        Ok(())
    } else {
        store.apply(writes).await.map(drop)
    }
}
