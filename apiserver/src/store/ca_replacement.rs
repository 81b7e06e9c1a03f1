//! Distributes the CA's certificates and keys to all apiserver replicas during a CA replacement.
//! One replica encrypts them into a store record, which the other replicas decrypt.
//!
//! ```text
//! admin/replace_ca.rs ── seals ─► landbridge/config/certificate-authority ── opens ─► pki/ of each replica
//! ```

use std::time::SystemTime;

use landbridge_daemon::chain;
use landbridge_kvstore_client::{Backoff, ClientError, FeedEvent, KvClient};
use landbridge_kvstore_schema::certificate_authority_key;
use landbridge_pki::{AuthorityFiles, Pki, PkiError, SealError};
use tokio::time::sleep;
use tracing::{error, info};

/// Why a replica cannot use a new CA.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    #[error("the local store failed")]
    Store(#[from] ClientError),
    #[error(transparent)]
    Pki(#[from] PkiError),
    #[error("cannot encrypt or decrypt the new CA")]
    Seal(#[from] SealError),
    #[error("the record of the new CA is invalid")]
    Record(#[from] serde_json::Error),
    /// The CA was changed concurrently, for example by another replica.
    #[error("the CA was changed at the same time; try again")]
    Changed,
}

/// Writes updated CA certificates and keys to the store for all apiserver replicas, and installs
/// them on this replica.
///
/// `known_revision` is the revision of the store's CA record, as returned by [`receive`]. The write
/// fails if the record has changed since, so that two replicas cannot introduce different CAs.
///
/// # Errors
/// [`CaError`] if the store or the files of the CA cannot be used.
pub(crate) async fn share(
    pki: &Pki,
    store: &KvClient,
    known_revision: i64,
    files: AuthorityFiles,
    now: SystemTime,
) -> Result<(), CaError> {
    let key = certificate_authority_key().to_string();
    let sealed = pki.seal_with_ca_in_use(&key, &serde_json::to_vec(&files)?)?;
    if !store.replace(&key, sealed, known_revision).await? {
        return Err(CaError::Changed);
    }
    pki.adopt(files, now)?;
    Ok(())
}

/// Installs the CA certificates and keys that an apiserver replica last wrote to the store. Returns
/// the revision of that record, or 0 if there is none.
///
/// # Errors
/// [`CaError`] if the store or the files of the CA cannot be used.
pub(crate) async fn receive(pki: &Pki, store: &KvClient, now: SystemTime) -> Result<i64, CaError> {
    let Some(record) = store.get(&certificate_authority_key().to_string()).await? else {
        return Ok(0);
    };
    let files = serde_json::from_slice(&pki.open_sealed(&record.key, &record.value)?)?;
    if pki.adopt(files, now)? {
        info!(
            ca = pki.ca().fingerprint(),
            "the CA of the cluster is being replaced"
        );
    }
    Ok(record.mod_revision)
}

/// Watches the store and installs the CA certificates and keys that other apiserver replicas write,
/// until the future is dropped.
pub(crate) async fn follow(pki: &Pki, store: &KvClient) {
    let mut feed = store.feed(&certificate_authority_key().to_string());
    while let Some(event) = feed.next().await {
        if !matches!(event, FeedEvent::Upsert(_)) {
            continue;
        }

        let mut is_failing = false;
        let mut backoff = Backoff::default();
        while let Err(error) = receive(pki, store, SystemTime::now()).await {
            if !is_failing {
                error!(
                    error = chain(&error),
                    "cannot use the new CA of the cluster, retrying; if this lasts, stop this replica and copy pki/ from the \
                     data directory of another one"
                );
            }
            is_failing = true;
            sleep(backoff.failed()).await;
        }
    }
}
