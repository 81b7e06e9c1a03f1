//! Rebuilds a store that has lost its data.
//!
//! ```text
//! 1. Write the rebuild marker to the empty store.
//! 2. Restore the backed-up records.
//! 3. Publish this cluster's records, then admit peers.
//! 4. Copy the peers' records, delete the marker, then admit agents.
//! ```
//!
//! - The rebuild marker is a key in the store, so a killed apiserver continues where it stopped.
//! - Agents and peers delete every record that the store does not list, so they are only admitted
//!   once the records are complete. Until then, agents keep their BPF maps and traffic keeps
//!   flowing.
//! - Agents do not wait long for an unresponsive peer. They keep its records (`lost_caches`).
//! - Peers are admitted before agents. Otherwise, two clusters that are rebuilt at the same time
//!   would wait for each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, KvClient, Write};
use landbridge_kvstore_schema::{
    Area, ClientKey, ClusterEncryption, ClusterId, ClusterName, Identity, Keyspace, Label,
    LandbridgeKey, LandbridgeRecord, NumericIdentity, Origin, Peer, RecordName, cluster_config_key,
    lost_cache_key,
};
use landbridge_objects::addresses::comma_separated;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::documents::Document;
use crate::peers::mirrored_config;
use crate::store::users::Admission;
use crate::store::{RecordView, wait_for_records};
use landbridge_kvstore_peers::admission::KINDS;

const RESTORING: &[u8] = b"restoring";
const PUBLISHING: &[u8] = b"publishing";

/// How long a rebuilt store keeps agents out while it waits for the records of peers, which may be
/// unreachable.
const PEERS_TIMEOUT: Duration = Duration::from_secs(30);
/// Key prefix of the sync canaries of all clusters. A canary is a key that signals that all records
/// of one kind are present.
const CANARIES: &str = "cilium/synced/";
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How many security identity numbers to skip after a restore. These numbers may have been
/// allocated after the last backup, so they must not be reused soon.
const SKIPPED_IDENTITIES: u32 = 256;

/// Returns the key of the rebuild marker, which exists until a rebuilt store is complete.
fn mark() -> String {
    LandbridgeKey::new(Area::Lock, &["rebuild"])
        .expect("the segment is valid")
        .to_string()
}

/// Returns whether the store has to be filled from the backup, because the store was never written
/// or a restore was interrupted.
///
/// An external etcd also has other writers, so its revision does not show whether Landbridge has
/// used it. In that case, pass this cluster's name as `external`: a restore is needed if the
/// cluster's config record is missing.
pub(super) async fn needs_restore(
    store: &KvClient,
    external: Option<&ClusterName>,
) -> Result<bool, ClientError> {
    match store.get(&mark()).await? {
        Some(mark) => Ok(*mark.value == *RESTORING),
        None if let Some(cluster) = external => {
            Ok(store.get(&cluster_config_key(cluster)).await?.is_none())
        }
        // In the etcd API, a store that has never been written has revision 1.
        None => Ok(store.probe().await?.revision <= 1),
    }
}

/// Whether the store is still being refilled after it lost its data.
pub(super) async fn is_incomplete(store: &KvClient) -> Result<bool, ClientError> {
    Ok(store.get(&mark()).await?.is_some())
}

/// Writes the backed-up records to a store that has lost its data. [`is_incomplete`] stays true
/// afterwards, until a [`Gate`] lets both peer clusters and agents read the store again.
pub(super) async fn restore(
    store: &KvClient,
    origin: &Origin,
    copies: &BTreeMap<String, Document>,
) -> Result<(), ClientError> {
    // Set the rebuild marker first, so that an interrupted restore is repeated at the next start.
    store.put(&mark(), RESTORING, None).await?;

    // Add a placeholder security identity with a high number, so that new identities do not reuse
    // numbers that were allocated after the backup.
    let records = copies.values().flatten();
    let records = records.map(|(key, value)| (key.clone(), value.clone()));
    let records: Vec<_> = records.chain(last_identity(origin, copies)).collect();
    let count = records.len();
    let put = |(key, value): (String, String)| Write::Put {
        key,
        value: value.into_bytes(),
    };

    // The backup lacks the records that were copied from peer clusters. Add markers that tell
    // agents to keep using those records instead of treating them as deleted.
    let mut writes: Vec<_> = records.into_iter().map(put).collect();
    writes.extend(lost_caches(origin, copies));
    store.apply(writes).await?;

    // Record that the backup is restored, so that a restarted apiserver skips the restore and goes
    // on to publish the cluster's objects.
    store.put(&mark(), PUBLISHING, None).await?;

    if count == 0 {
        warn!(
            "the store was empty, and there is no copy of its records: identities get new numbers, and \
             clusters have to be connected again"
        );
    } else {
        info!(
            records = count,
            "the store was empty, restored identities, peers and allocations"
        );
    }
    Ok(())
}

/// Writes back the revocations of client keys that are in the backup but missing from the store, so
/// that those keys stay revoked.
pub(super) async fn revoke_again(
    store: &KvClient,
    copies: &BTreeMap<String, Document>,
) -> Result<(), ClientError> {
    let prefix = ClientKey::revoked();
    let mut lost_revocations: BTreeSet<&String> = copies
        .values()
        .flat_map(Document::keys)
        .filter(|key| prefix.contains(key.as_bytes()))
        .collect();
    for record in store.list(prefix.as_str()).await?.key_values {
        lost_revocations.remove(&record.key);
    }

    if !lost_revocations.is_empty() {
        warn!(
            keys = lost_revocations.len(),
            "the store is older than its copies, revoked keys again; check `clusterctl peers`"
        );
        store
            .apply(
                lost_revocations
                    .into_iter()
                    .map(|key| Write::Put {
                        key: key.clone(),
                        value: Vec::new(),
                    })
                    .collect(),
            )
            .await?;
    }
    Ok(())
}

/// Returns the store writes that tell agents to keep each peer's records until the records have
/// been copied again. A peer's pods may still serve traffic while its apiserver is down.
fn lost_caches(origin: &Origin, copies: &BTreeMap<String, Document>) -> Vec<Write> {
    let writes = |(key, value): (&String, &String)| {
        let name = ClusterName::new(key.strip_prefix(Peer::prefix().as_str())?).ok()?;
        let peer = Peer::decode(key, value.as_bytes()).ok()?;
        let encryption = ClusterEncryption::new(peer.encryption, &peer.pod_cidrs);
        let id = ClusterId::new(peer.id.into(), origin.cluster_id.max_clusters()).ok()?;
        let config = Write::Put {
            key: cluster_config_key(&name),
            value: mirrored_config(id, encryption, peer.translation, peer.forwarding).encode(),
        };
        Some([
            config,
            Write::Put {
                key: lost_cache_key(&name),
                value: Vec::new(),
            },
        ])
    };
    copies
        .values()
        .flatten()
        .filter_map(writes)
        .flatten()
        .collect()
}

/// Returns the record of a placeholder identity whose number is well above all restored identities.
///
/// New identities are numbered after the highest existing identity. Without the gap, a label set
/// could reuse a number allocated just before the data loss, and agents could briefly confuse the
/// two identities.
fn last_identity(origin: &Origin, copies: &BTreeMap<String, Document>) -> Option<(String, String)> {
    let keyspaces = [
        origin.keyspace.clone(),
        Keyspace::private(origin.keyspace.cluster.clone()),
    ];
    let names = copies.values().flat_map(BTreeMap::keys).filter_map(|key| {
        keyspaces
            .iter()
            .find_map(|keyspace| keyspace.parse(key.as_bytes()).ok())
    });
    let identities = names.filter_map(|name| match name {
        RecordName::Identity(number) => Some(number),
        _ => None,
    });

    let number = NumericIdentity(identities.max()?.0 + SKIPPED_IDENTITIES);
    let number_text = number.to_string();
    let label = Label::new("landbridge", "restored", &number_text).ok()?;
    let identity = Identity::new(origin, number, [label].into_iter().collect()).ok()?;
    let value = String::from_utf8(identity.encode()).ok()?;
    Some((origin.keyspace.key(&identity.name()), value))
}

/// Keeps peer clusters and agents from reading a store that is being refilled after data loss,
/// until the records that they need are complete.
pub(super) struct Gate {
    pub(super) store: KvClient,
    pub(super) cluster: ClusterName,
    pub(super) peers: RecordView<ClusterName, Peer>,
    pub(super) admission: watch::Sender<Admission>,
    /// Describes which records the rebuilt store still lacks, for the cluster status.
    pub(super) waiting_for: watch::Sender<Option<String>>,
}

impl Gate {
    /// Runs until both peers and agents are allowed to read the rebuilt store.
    pub(super) async fn run(mut self) {
        if wait_for_records(&mut self.peers).await.is_none() {
            return;
        }

        let mut published_at = None;
        loop {
            match self.check(&mut published_at).await {
                Ok(Some(missing)) => drop(self.waiting_for.send_replace(Some(missing))),
                Ok(None) => break,
                Err(error) => warn!(error = chain(&error), "cannot read the rebuilt store"),
            }
            sleep(CHECK_INTERVAL).await;
        }

        info!("the rebuilt store is complete");
        self.admission.send_replace(Admission::Everyone);
        self.waiting_for.send_replace(None);
    }

    /// Checks how far the store has been refilled, and lets peer clusters read it once this
    /// cluster's own records are complete.
    ///
    /// Returns a description of what agents are still waiting for. Returns `None` and deletes the
    /// rebuild marker if nothing is missing or the wait for peers has timed out. `published_at`
    /// remembers between calls when that wait began.
    async fn check(
        &self,
        published_at: &mut Option<Instant>,
    ) -> Result<Option<String>, ClientError> {
        let peers = self.peers.borrow().clone();
        let peers = peers.iter().flat_map(|peers| peers.records.keys());
        // To find out which clusters still lack records, list the canary keys, each of which marks
        // one kind of a cluster's records as complete.
        let canaries = self.store.list(CANARIES).await?.key_values;
        let canaries = canaries.into_iter().map(|canary| canary.key).collect();
        let missing = match Missing::new(&self.cluster, peers, &canaries) {
            Missing::Own => {
                return Ok(Some("all objects of this cluster are published".to_owned()));
            }
            Missing::Peers(missing) => missing,
        };

        self.admission.send_if_modified(|admission| {
            std::mem::replace(admission, Admission::Peers) != Admission::Peers
        });

        let names = comma_separated(&missing);
        if !missing.is_empty() {
            if published_at.get_or_insert_with(Instant::now).elapsed() < PEERS_TIMEOUT {
                return Ok(Some(format!(
                    "the records of other clusters are copied: {names}"
                )));
            }
            warn!(
                clusters = names,
                "the rebuilt store lacks the records of clusters that do not respond"
            );
        }

        self.store.delete(&mark()).await?;
        Ok(None)
    }
}

/// Which records a rebuilt store still lacks, according to the canary keys that mark each kind of
/// record as complete.
#[derive(Debug, PartialEq, Eq)]
enum Missing {
    /// This cluster has not yet published all of its own records to the rebuilt store.
    Own,
    /// This cluster's own records are complete, but those of the listed peer clusters have not been
    /// fully copied to the store yet.
    Peers(Vec<ClusterName>),
}

impl Missing {
    fn new<'a>(
        cluster: &ClusterName,
        peers: impl Iterator<Item = &'a ClusterName>,
        canaries: &BTreeSet<String>,
    ) -> Self {
        let is_complete = |keyspace: &Keyspace| {
            KINDS
                .iter()
                .all(|kind| canaries.contains(&keyspace.canary(*kind)))
        };
        if !is_complete(&Keyspace::state(cluster.clone())) {
            return Self::Own;
        }
        let missing = peers.filter(|peer| !is_complete(&Keyspace::cache((*peer).clone())));
        Self::Peers(missing.cloned().collect())
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::MaxClusters;

    use super::*;

    fn name(name: &str) -> ClusterName {
        ClusterName::new(name).unwrap()
    }

    #[test]
    fn a_store_is_complete_with_all_canaries_of_all_clusters() {
        let canaries = |keyspace: Keyspace| KINDS.map(|kind| keyspace.canary(kind));
        let peers = [name("lyon"), name("nice")];
        let missing =
            |canaries: &BTreeSet<String>| Missing::new(&name("paris"), peers.iter(), canaries);
        let mut found = BTreeSet::from(canaries(Keyspace::cache(name("nice"))));
        found.extend(canaries(Keyspace::state(name("paris"))).into_iter().skip(1));
        assert_eq!(missing(&found), Missing::Own);
        found.extend(canaries(Keyspace::state(name("paris"))));
        assert_eq!(missing(&found), Missing::Peers(vec![name("lyon")]));
        found.extend(canaries(Keyspace::cache(name("lyon"))));
        assert_eq!(missing(&found), Missing::Peers(vec![]));
    }

    #[test]
    fn new_identities_leave_a_gap_after_the_copied_ones() {
        let keyspace = Keyspace::state(name("paris"));
        let origin = Origin {
            keyspace,
            cluster_id: ClusterId::new(1, MaxClusters::Of255).unwrap(),
        };
        let copies = |numbers: [u32; 2]| {
            let key = |number| {
                (
                    origin
                        .keyspace
                        .key(&RecordName::Identity(NumericIdentity(number))),
                    String::new(),
                )
            };
            BTreeMap::from([(
                "identities".to_owned(),
                numbers.map(key).into_iter().collect(),
            )])
        };
        let (key, value) = last_identity(&origin, &copies([65_793, 66_000])).unwrap();
        assert_eq!(key, "cilium/state/identities/v1/id/66256");
        Identity::decode(&origin, NumericIdentity(66_256), value.as_bytes()).unwrap();
        assert_eq!(
            last_identity(&origin, &copies([65_793, 131_071])),
            None,
            "the range ends there"
        );
        assert_eq!(last_identity(&origin, &BTreeMap::new()), None);
    }
}
