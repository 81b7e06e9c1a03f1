//! Revokes the keys of clients. The store, the flow relay and the agents then refuse them, also on open connections.
//!
//! ```text
//! connect ─► landbridge/config/issued-keys/ ── disconnect ──┐
//!                              landbridge-apiserver revoke ─┴─► landbridge/local/revoked-keys/
//! ```
//!
//! A cluster that is connected again has the same user as before. Its earlier certificates must not become valid again.

use landbridge_kvstore_client::{ClientError, KvClient, Write};
use landbridge_kvstore_schema::ClientKey;
use landbridge_pki::user::User;

/// Revokes a key of `user` for good. For an agent, also all keys that it has requested a certificate for.
///
/// # Errors
/// If the store fails.
pub async fn revoke(store: &KvClient, user: &User, key: &ClientKey) -> Result<(), ClientError> {
    store
        .put(&key.key(&ClientKey::revoked()), Vec::new(), None)
        .await?;
    if matches!(user, User::Agent(_)) {
        revoke_issued(store, &key.user).await
    } else {
        Ok(())
    }
}

/// Remembers that a connected cluster or an agent has a certificate for `key`.
pub(crate) async fn add_issued(store: &KvClient, key: &ClientKey) -> Result<(), ClientError> {
    store
        .put(&key.key(&ClientKey::issued()), Vec::new(), None)
        .await
        .map(drop)
}

/// Like [`add_issued`], unless the user has `max_keys` other keys. Returns whether the key has a record now.
pub(crate) async fn add_issued_within(
    store: &KvClient,
    key: &ClientKey,
    max_keys: usize,
) -> Result<bool, ClientError> {
    let issued = issued(store, &key.user).await?;
    if issued.contains(key) {
        return Ok(true);
    }
    let has_room = issued.len() < max_keys;
    if has_room {
        add_issued(store, key).await?;
    }
    Ok(has_room)
}

/// Returns the keys of a user that [`add_issued`] has recorded.
async fn issued(store: &KvClient, user: &str) -> Result<Vec<ClientKey>, ClientError> {
    let prefix = ClientKey::issued();
    let records = store.list(&format!("{prefix}{user}/")).await?.key_values;
    Ok(records
        .iter()
        .filter_map(|record| ClientKey::from_key(&prefix, &record.key))
        .collect())
}

/// Revokes all [`issued`] keys of a user.
pub(crate) async fn revoke_issued(store: &KvClient, user: &str) -> Result<(), ClientError> {
    let moves = issued(store, user).await?.into_iter().flat_map(|key| {
        let revoked = Write::Put {
            key: key.key(&ClientKey::revoked()),
            value: Vec::new(),
        };
        [
            revoked,
            Write::Delete {
                key: key.key(&ClientKey::issued()),
            },
        ]
    });
    store.apply(moves.collect()).await.map(drop)
}
