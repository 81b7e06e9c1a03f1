//! The publisher lock, which elects the replica that writes the cluster's records. It is a store
//! key that is attached to its holder's lease.
//!
//! A waiting replica that can read the Kubernetes objects announces itself in a second key. A
//! holder that can no longer read the objects releases the lock only if that key exists.

use std::time::Duration;

use landbridge_kvstore_client::{ClientError, Creation, Fence, KvClient, LeaseKeeper};
use landbridge_kvstore_schema::{Area, LandbridgeKey, PUBLISHER_LOCK};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::info;

/// How often a waiting replica checks whether the publisher lock is free. If the holder dies, no
/// replica writes the cluster's records for up to this interval plus the TTL of the holder's lease.
const ACQUIRE_INTERVAL: Duration = Duration::from_millis(500);

/// How often the replica that holds the publisher lock checks that it still holds it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Represents this replica's ownership of the lock that lets it write the cluster's records to the
/// store.
#[derive(Debug)]
pub(super) struct Lock {
    lease: LeaseKeeper,
    client: KvClient,
    create_revision: i64,
}

impl Lock {
    /// Waits until this replica holds the lock.
    ///
    /// `holder` names this replica and becomes the value of the key. `can_publish` tells whether
    /// this replica can read current objects. `on_waiting` is called once the store has responded.
    ///
    /// # Errors
    /// [`ClientError`] if the store does not respond. This replica may then hold the lock until its lease
    /// expires.
    pub(super) async fn acquire(
        client: &KvClient,
        holder: &str,
        ttl: Duration,
        can_publish: &watch::Receiver<bool>,
        on_waiting: &(dyn Fn() + Sync),
    ) -> Result<Self, ClientError> {
        let mut lease = client.keep_lease(ttl).await?;
        on_waiting();
        let lease_id = lease.id();
        let create_revision = tokio::select! {
            taken = take(client, holder, lease_id, can_publish) => taken?,
            () = lease.lost() => return Box::pin(Self::acquire(client, holder, ttl, can_publish, on_waiting)).await,
        };
        update_candidate(client, holder, lease_id, false).await?;
        Ok(Self {
            lease,
            client: client.clone(),
            create_revision,
        })
    }

    /// Returns a fencing token, which makes the store refuse this replica's writes once it has lost
    /// the lock.
    pub(super) fn fence(&self) -> Fence {
        Fence {
            key: PUBLISHER_LOCK.to_owned(),
            create_revision: self.create_revision,
        }
    }

    /// Waits until the lock is lost.
    ///
    /// An expired lease is noticed before another replica can get the lock. A deleted key is noticed within a
    /// second.
    pub(super) async fn lost(&mut self) {
        let lease_id = self.lease.id();
        tokio::select! {
            () = self.lease.lost() => {}
            () = key_lost(&self.client, lease_id) => {}
        }
    }

    /// Releases the lock, so that another replica can get it at once.
    pub(super) async fn release(self) -> Result<(), ClientError> {
        self.lease.revoke().await
    }
}

/// Waits until the publisher lock should be handed over: this replica has been unable to read the
/// Kubernetes objects for `patience`, and another replica can read them.
pub(super) async fn is_better_elsewhere(
    client: &KvClient,
    holder: &str,
    mut can_publish: watch::Receiver<bool>,
    patience: Duration,
) {
    // The `can_publish` channel is closed if nothing monitors whether the Kubernetes objects are
    // readable. They then count as always readable, so the lock is never handed over.
    while can_publish
        .wait_for(|can_publish| !can_publish)
        .await
        .is_ok()
    {
        if timeout(patience, can_publish.wait_for(|can_publish| *can_publish))
            .await
            .is_ok()
        {
            continue;
        }
        while !*can_publish.borrow() {
            if let Ok(Some(candidate)) = client.get(&candidate_key()).await
                && *candidate.value != *holder.as_bytes()
            {
                return;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
    std::future::pending::<()>().await;
}

/// Returns the store key by which a waiting replica announces that it can read the Kubernetes
/// objects, and so could take over the publisher lock.
fn candidate_key() -> String {
    LandbridgeKey::new(Area::Lock, &["candidate"])
        .expect("the segment is valid")
        .to_string()
}

/// Claims or releases the candidate key, with which a replica announces that it is ready to take the
/// publisher lock. All replicas share this key, so it is left alone while another replica holds it.
async fn update_candidate(
    client: &KvClient,
    holder: &str,
    lease: i64,
    is_candidate: bool,
) -> Result<(), ClientError> {
    let key = candidate_key();
    match client.get(&key).await? {
        None if is_candidate => client.create(&key, holder, Some(lease)).await.map(drop),
        Some(record) if !is_candidate && record.lease == lease => {
            client.delete(&key).await.map(drop)
        }
        _ => Ok(()),
    }
}

/// Creates the lock key as soon as no other replica holds it. Returns the store revision that
/// created the key.
async fn take(
    client: &KvClient,
    holder: &str,
    lease: i64,
    can_publish: &watch::Receiver<bool>,
) -> Result<i64, ClientError> {
    let mut is_logged = false;
    loop {
        // Read the lock key before trying to create it, because even a failed creation adds an entry
        // to the Raft log.
        match client.get(PUBLISHER_LOCK).await? {
            // This replica already holds the lock: an earlier request created the key, but the
            // response was lost.
            Some(key_value) if key_value.lease == lease => return Ok(key_value.create_revision),
            // A killed process of this same replica left the lock behind. Delete the key instead of
            // waiting for its lease to expire, unless another replica has taken the lock meanwhile.
            Some(key_value) if *key_value.value == *holder.as_bytes() => {
                let create_revision = key_value.create_revision;
                let lock = Fence {
                    key: PUBLISHER_LOCK.to_owned(),
                    create_revision,
                };
                // Delete the stale lock key only if its create revision is unchanged, because
                // another replica may have acquired the lock since the key was read.
                match client
                    .fenced(watch::channel(Some(lock)).1)
                    .delete(PUBLISHER_LOCK)
                    .await
                {
                    Ok(_) | Err(ClientError::LockLost { .. }) => continue,
                    Err(error) => return Err(error),
                }
            }
            // Another replica holds the publisher lock. Announce in the store whether this replica
            // could take over, in case the holder loses access to the Kubernetes objects.
            Some(key_value) => {
                if !is_logged {
                    let other = String::from_utf8_lossy(&key_value.value).into_owned();
                    info!(holder = other, "another replica holds the publisher lock");
                    is_logged = true;
                }
                let can_publish = *can_publish.borrow();
                update_candidate(client, holder, lease, can_publish).await?;
            }
            None => {
                let created = client.create(PUBLISHER_LOCK, holder, Some(lease)).await?;
                if let Creation::Created { revision } = created {
                    return Ok(revision);
                }
            }
        }
        sleep(ACQUIRE_INTERVAL).await;
    }
}

async fn key_lost(client: &KvClient, lease: i64) {
    loop {
        sleep(CHECK_INTERVAL).await;
        // Errors are ignored: if the store stays unreachable, the lease expires and ends the lock.
        if let Ok(record) = client.get(PUBLISHER_LOCK).await
            && record.is_none_or(|record| record.lease != lease)
        {
            return;
        }
    }
}
