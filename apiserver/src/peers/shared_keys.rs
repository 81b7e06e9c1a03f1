//! Shares the client keys for peers among the replicas of the apiserver, so that each can read every peer.
//!
//! ```text
//! replica that connects: KeyFiles ── seals ─► landbridge/config/peer-keys/<peer>/… ── opens ─► KeyFiles: others
//! ```
//!
//! - Records are encrypted with a key of the cluster's CA, which only apiservers have.
//! - Key files are deleted when their peer is removed, not when their record disappears, because a
//!   store that lost its data has no records.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_daemon::chain;
use landbridge_kvstore_client::{ClientError, FeedEvent, KeyValue, KvClient};
use landbridge_kvstore_schema::{
    ClusterName, LandbridgeKey, Peer, peer_key_key, peer_keys_prefix, requested_peer_key_key,
};
use landbridge_pki::{Certificate, Pki, SealError};
use tracing::{info, warn};

use super::key_files::{KeyFiles, KeyFilesError, PeerKey};
use crate::store::{RecordView, wait_for_records};

/// How long a new TLS client key stays in the store while it waits for the peer cluster to issue
/// its certificate.
const REQUEST_TTL: Duration = Duration::from_hours(1);

/// The TLS client keys with which this cluster authenticates to peer clusters. They are kept on
/// this replica's disk, and in the store for the other replicas.
#[derive(Clone, Debug)]
pub struct SharedKeys {
    pub files: KeyFiles,
    pub store: KvClient,
    pub pki: Arc<Pki>,
}

impl SharedKeys {
    /// Returns a handle to the same keys that uses another store client, such as one that can only
    /// write while this replica holds the publisher lock.
    #[must_use]
    pub fn through(&self, store: &KvClient) -> Self {
        Self {
            store: store.clone(),
            ..self.clone()
        }
    }

    /// Creates a key for `peer` and returns the request for its certificate (PEM). Any replica can
    /// [`install`](Self::install) the certificate.
    ///
    /// # Errors
    /// [`SharedKeysError`] if a key file or the store cannot be used.
    pub async fn request(&self, peer: &ClusterName) -> Result<String, SharedKeysError> {
        let created = self.files.request(peer)?;
        // Store the new private key under a lease, so that it expires if no certificate is ever
        // issued for it.
        let lease = self.store.keep_lease(REQUEST_TTL).await?;
        self.put(
            &requested_peer_key_key(peer),
            created.key.as_bytes(),
            Some(lease.id()),
        )
        .await?;
        Ok(created.request)
    }

    /// Installs the certificate that the cluster `peer` has issued for a newly created TLS client
    /// key, so that all replicas start using that key.
    ///
    /// # Errors
    /// If the store cannot be written, or as [`KeyFiles::install`].
    pub async fn install(
        &self,
        peer: &ClusterName,
        user: &str,
        certificate: &str,
        ca: &Certificate,
        now: SystemTime,
    ) -> Result<(), SharedKeysError> {
        let requested = requested_peer_key_key(peer).to_string();
        if let Some(record) = self.store.get(&requested).await? {
            let key = String::from_utf8_lossy(&self.open(&record)?).into_owned();
            self.files.set_requested(peer, &key)?;
        }
        self.files.install(peer, user, certificate, ca, now)?;
        self.share(peer).await?;
        self.store.delete(&requested).await?;
        Ok(())
    }

    /// Writes the active client key, certificate and CA for `peer` to the store, encrypted, so that
    /// the other replicas can use them.
    ///
    /// # Errors
    /// [`SharedKeysError`] if a key file or the store cannot be used.
    pub async fn share(&self, peer: &ClusterName) -> Result<(), SharedKeysError> {
        if let Some(key) = self.files.get(peer) {
            self.put(&peer_key_key(peer), &key.encode(), None).await?;
        }
        Ok(())
    }

    /// Writes this replica's TLS client key for `peer` to the store like [`SharedKeys::share`], but
    /// only if the store has an older version of it.
    pub(super) async fn share_if_newer(&self, peer: &ClusterName) -> Result<(), SharedKeysError> {
        let stored = self.store.get(&peer_key_key(peer).to_string()).await?;
        let stored = stored.and_then(|record| self.decode(&record).ok());
        let is_older = |stored| {
            self.files
                .get(peer)
                .is_some_and(|local_key| local_key.renews(&stored, SystemTime::now()))
        };
        if stored.is_some_and(is_older) {
            self.share(peer).await
        } else {
            Ok(())
        }
    }

    /// Deletes the client keys for `peer` from the store and from this replica's disk.
    ///
    /// # Errors
    /// [`SharedKeysError`] if the store or a key file cannot be changed. Some keys may then remain.
    pub async fn remove(&self, peer: &ClusterName) -> Result<(), SharedKeysError> {
        for key in [peer_key_key(peer), requested_peer_key_key(peer)] {
            self.store.delete(&key.to_string()).await?;
        }
        Ok(self.files.remove(peer)?)
    }

    /// Saves the client keys that other replicas share to local files, and shares the keys that
    /// only this replica has. Runs until the future is dropped.
    pub(super) async fn follow(self, mut peers: RecordView<ClusterName, Peer>) {
        let mut feed = self.store.feed(peer_keys_prefix().as_str());
        while let Some(event) = feed.next().await {
            let result = match event {
                FeedEvent::Upsert(record) => self.receive(&record).await,
                // Upload the client keys that the store lacks, as it does after data loss or after
                // an upgrade from a version without replicas.
                FeedEvent::Synced { .. } => self.share_missing(&mut peers).await,
                _ => Ok(()),
            };
            if let Err(error) = result {
                warn!(
                    error = chain(&error),
                    "cannot share the client keys for peers with other replicas"
                );
            }
        }
    }

    async fn receive(&self, record: &KeyValue) -> Result<(), SharedKeysError> {
        let name = record
            .key
            .strip_prefix(peer_keys_prefix().as_str())
            .unwrap_or_default();
        let Ok(peer) = ClusterName::new(name) else {
            return Ok(());
        };

        let key = self.decode(record)?;
        let local_key = self.files.get(&peer);
        if local_key
            .as_ref()
            .is_some_and(|local_key| local_key.renews(&key, SystemTime::now()))
        {
            return self.share(&peer).await;
        }
        if local_key.as_ref() != Some(&key) {
            self.files.set(&peer, &key)?;
            info!(cluster = %peer, "received the client key for a connected cluster from another replica");
        }
        Ok(())
    }

    async fn share_missing(
        &self,
        peers: &mut RecordView<ClusterName, Peer>,
    ) -> Result<(), SharedKeysError> {
        let Some(peers) = wait_for_records(peers).await else {
            return Ok(());
        };
        for peer in peers.records.keys() {
            if self
                .store
                .get(&peer_key_key(peer).to_string())
                .await?
                .is_none()
            {
                self.share(peer).await?;
            }
        }
        Ok(())
    }

    async fn put(
        &self,
        key: &LandbridgeKey,
        secret: &[u8],
        lease: Option<i64>,
    ) -> Result<(), SharedKeysError> {
        let key = key.to_string();
        let sealed = self.pki.seal(&key, secret)?;
        self.store.put(&key, sealed, lease).await?;
        Ok(())
    }

    fn decode(&self, record: &KeyValue) -> Result<PeerKey, SharedKeysError> {
        Ok(PeerKey::decode(&self.open(record)?).ok_or(SealError::OtherKey)?)
    }

    fn open(&self, record: &KeyValue) -> Result<Vec<u8>, SharedKeysError> {
        Ok(self.pki.open_sealed(&record.key, &record.value)?)
    }
}

/// An error in sharing the TLS client key for a peer cluster among the apiserver replicas.
#[derive(Debug, thiserror::Error)]
pub enum SharedKeysError {
    #[error(transparent)]
    Files(#[from] KeyFilesError),
    #[error("the store of this cluster failed")]
    Store(#[from] ClientError),
    #[error("the key for a peer cannot be read: {0}")]
    Sealed(#[from] SealError),
}

impl From<landbridge_pki::private_files::FileError> for SharedKeysError {
    fn from(error: landbridge_pki::private_files::FileError) -> Self {
        Self::Files(error.into())
    }
}
