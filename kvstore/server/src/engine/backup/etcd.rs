//! Converts the state of the store to and from etcd's database format.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision, `_`, number of the change, `t` for a deletion | `mvccpb.KeyValue` |
//! | `lease` | ID | `leasepb.Lease` |
//! | `auth`, `authUsers`, `authRoles` | name | flags, `authpb.User`, `authpb.Role` |
//! | `meta` | name | compacted revision, index and term of the last log entry |
//!
//! Numbers in keys are big-endian (etcd, `server/storage/schema` and `mvcc/revision.go`). Members and alarms are left
//! out, because a restored cluster has none of the old ones.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_kvstore_store::auth::{AuthStore, Permission, PermissionKind, Role, User};
use landbridge_kvstore_store::{
    BuildError, Event, InvalidKeyValue, KeyValue, LeaseId, Store, StoreBuilder, StorePart,
};
use prost::Message;

use super::bolt::{Bolt, BoltError, Bucket, Entry};
use crate::engine::state_machine::State;

/// The keys of the entries in etcd's `meta` bucket.
const COMPACTED: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];
const INDEX: &str = "consistent_index";
const TERM: &str = "term";
/// The key under which backups store the cluster ID in the `meta` bucket, so that a restore can keep
/// the ID. etcd ignores this key.
const CLUSTER_ID: &str = "landbridge_cluster_id";

/// The length in bytes of a key in etcd's `key` bucket, excluding the suffix that marks a deletion.
const REVISION_LEN: usize = 17;
const DELETION: u8 = b't';

/// The reasons for which an etcd database cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    #[error(transparent)]
    Bolt(#[from] BoltError),
    #[error("the database has an invalid entry in its bucket {bucket}")]
    Entry { bucket: &'static str },
    #[error("the database has an invalid key")]
    KeyValue(#[from] InvalidKeyValue),
    #[error("the keys of the database do not form a valid store")]
    Parts(#[from] BuildError),
}

/// A lease as stored in etcd's database (the protobuf message `leasepb.Lease`).
#[derive(Clone, PartialEq, Message)]
struct LeaseRecord {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

/// A user as stored in etcd's database (the protobuf message `authpb.User`).
#[derive(Clone, PartialEq, Message)]
struct UserRecord {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "bytes", tag = "2")]
    password: bytes::Bytes,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    options: Option<UserOptions>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct UserOptions {
    #[prost(bool, tag = "1")]
    no_password: bool,
}

/// A role as stored in etcd's database (the protobuf message `authpb.Role`).
#[derive(Clone, PartialEq, Message)]
struct RoleRecord {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<PermissionRecord>,
}

#[derive(Clone, PartialEq, Message)]
struct PermissionRecord {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    key: bytes::Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    range_end: bytes::Bytes,
}

/// Encodes a revision in the format that etcd uses in its `key` and `meta` buckets.
fn revision_key(revision: i64, number: u32, is_deletion: bool) -> Vec<u8> {
    let mut key = Vec::with_capacity(REVISION_LEN + 1);
    key.extend(revision.to_be_bytes());
    key.push(b'_');
    key.extend(u64::from(number).to_be_bytes());
    if is_deletion {
        key.push(DELETION);
    }
    key
}

/// A decoded key from etcd's `key` bucket, which indexes all changes by revision.
struct RevisionKey {
    revision: i64,
    /// The index of this change among the changes that were made in the same store revision.
    sub_revision: u32,
    is_deletion: bool,
}

/// Decodes the revision from a key in etcd's `key` bucket. Returns `None` if the key is malformed.
fn parse_revision(key: &[u8]) -> Option<RevisionKey> {
    let (revision, rest) = key.split_first_chunk()?;
    let (number, rest) = rest.strip_prefix(b"_")?.split_first_chunk()?;
    let is_deletion = match rest {
        [] => false,
        [DELETION] => true,
        _ => return None,
    };
    let revision = Some(i64::from_be_bytes(*revision)).filter(|revision| *revision > 0)?;
    let sub_revision = u32::try_from(u64::from_be_bytes(*number)).ok()?;
    Some(RevisionKey {
        revision,
        sub_revision,
        is_deletion,
    })
}

/// Converts the store's state into the bbolt buckets of an etcd database.
pub(super) fn buckets(state: &State, cluster_id: u64) -> Vec<Bucket<'_>> {
    let auth = vec![
        named_entry("authEnabled", vec![state.auth.is_enabled().into()]),
        named_entry("authRevision", state.auth.revision().to_be_bytes().to_vec()),
    ];
    let mut buckets = vec![
        ("alarm", Vec::new()),
        ("auth", auth),
        ("authRoles", role_entries(state)),
        ("authUsers", user_entries(state)),
        ("cluster", Vec::new()),
        ("key", key_entries(state)),
        ("lease", lease_entries(state)),
        ("members", Vec::new()),
        ("members_removed", Vec::new()),
        ("meta", meta_entries(state, cluster_id)),
    ];
    buckets.sort_unstable_by_key(|(name, _)| *name);
    buckets
}

fn owned_entry<'a>(key: Vec<u8>, value: Vec<u8>) -> Entry<'a> {
    (Cow::Owned(key), Cow::Owned(value))
}

fn named_entry<'a>(name: &str, value: Vec<u8>) -> Entry<'a> {
    owned_entry(name.as_bytes().to_vec(), value)
}

fn lease_entries(state: &State) -> Vec<Entry<'_>> {
    let mut leases = Vec::new();
    for id in state.store.leases() {
        let ttl = state.store.lease_ttl_seconds(id).unwrap_or_default();
        let record = LeaseRecord { id: id.get(), ttl }.encode_to_vec();
        leases.push(owned_entry(id.get().to_be_bytes().to_vec(), record));
    }
    // Sort the leases by their encoded ID, because negative IDs come last in etcd's order.
    leases.sort_unstable();
    leases
}

fn key_entries(state: &State) -> Vec<Entry<'_>> {
    let mut keys: Vec<Entry<'_>> = state
        .store
        .versions()
        .map(|version| {
            let key = revision_key(
                version.mod_revision(),
                version.sub_revision(),
                version.is_deletion(),
            );
            (Cow::Owned(key), Cow::Borrowed(version.stored_by_etcd()))
        })
        .collect();
    keys.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
    keys
}

fn user_entries(state: &State) -> Vec<Entry<'_>> {
    let users = state.auth.users().map(|(name, user)| {
        let User {
            password_hash,
            no_password,
            roles,
        } = user;
        let record = UserRecord {
            name: name.into(),
            password: password_hash.clone(),
            roles: roles.iter().cloned().collect(),
            options: Some(UserOptions {
                no_password: *no_password,
            }),
        };
        named_entry(name, record.encode_to_vec())
    });
    users.collect()
}

fn role_entries(state: &State) -> Vec<Entry<'_>> {
    let roles = state.auth.roles().map(|(name, role)| {
        let permissions = role.permissions.iter().map(|permission| PermissionRecord {
            kind: permission.kind.number(),
            key: permission.key.clone(),
            range_end: permission.range_end.clone(),
        });
        let record = RoleRecord {
            name: name.into(),
            permissions: permissions.collect(),
        };
        named_entry(name, record.encode_to_vec())
    });
    roles.collect()
}

fn meta_entries(state: &State, cluster_id: u64) -> Vec<Entry<'_>> {
    let mut meta = vec![named_entry(CLUSTER_ID, cluster_id.to_be_bytes().to_vec())];
    if let Some(last) = state.last_applied {
        meta.push(named_entry(INDEX, last.index.to_be_bytes().to_vec()));
        meta.push(named_entry(
            TERM,
            last.committed_leader_id().to_be_bytes().to_vec(),
        ));
    }
    let compacted = state.store.compacted_revision();
    if compacted > 0 {
        meta.extend(COMPACTED.map(|name| named_entry(name, revision_key(compacted, 0, false))));
    }
    meta.sort_unstable();
    meta
}

/// The keys, leases, users, roles and metadata that were read from an etcd database.
#[derive(Debug)]
pub(super) struct Database {
    pub(super) store: Store,
    pub(super) auth: AuthStore,
    /// The cluster ID stored in the database, or 0 if etcd wrote the database.
    pub(super) cluster_id: u64,
    /// Index of the last log entry that the database contains.
    pub(super) index: u64,
    /// The number of etcd members that the database lists. It is 0 for a Landbridge backup, which
    /// omits the membership.
    pub(super) members: usize,
}

/// Reads a database that was written by etcd 3.4 or newer, or by a Landbridge backup.
///
/// # Errors
/// [`EtcdError`] if the database is damaged, or has content that this store does not support.
pub(super) fn read(bolt: &Bolt) -> Result<Database, EtcdError> {
    let mut meta: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    bolt.for_each("meta", &mut |name, value| {
        drop(meta.insert(name.to_vec(), value.to_vec()));
    })?;
    let number = |name: &str| {
        meta.get(name.as_bytes())
            .and_then(|value| Some(u64::from_be_bytes(*value.first_chunk()?)))
    };

    // Use the later of the finished and the scheduled compaction revision, because an unfinished
    // compaction may already have removed some key versions.
    let compacted = COMPACTED
        .iter()
        .filter_map(|name| i64::try_from(number(name)?).ok())
        .max()
        .unwrap_or(-1);

    let mut members = 0;
    bolt.for_each("members", &mut |_, _| members += 1)?;
    Ok(Database {
        store: read_store(bolt, compacted)?,
        auth: read_auth(bolt)?,
        cluster_id: number(CLUSTER_ID).unwrap_or_default(),
        index: number(INDEX).unwrap_or_default(),
        members,
    })
}

/// Reads the TTL of every lease, in seconds.
fn read_leases(bolt: &Bolt) -> Result<BTreeMap<LeaseId, i64>, EtcdError> {
    let mut leases: BTreeMap<LeaseId, i64> = BTreeMap::new();
    let mut is_valid = true;
    bolt.for_each("lease", &mut |_, value| {
        let lease = LeaseRecord::decode(value).ok();
        match lease.and_then(|lease| Some((LeaseId::new(lease.id).ok()?, lease.ttl))) {
            Some((id, ttl)) => drop(leases.insert(id, ttl)),
            None => is_valid = false,
        }
    })?;
    if !is_valid {
        return Err(EtcdError::Entry { bucket: "lease" });
    }

    Ok(leases)
}

/// All key versions in an etcd database, in revision order.
struct KeyHistory {
    versions: Vec<KeyValue>,
    last_revision: i64,
}

/// Reads all key versions from etcd's `key` bucket.
fn read_key_history(bolt: &Bolt) -> Result<KeyHistory, EtcdError> {
    let mut revision = 1;
    let mut versions: Vec<KeyValue> = Vec::new();
    let mut outcome = Ok(());
    bolt.for_each("key", &mut |key, value| {
        let Some(key) = parse_revision(key) else {
            outcome = Err(EtcdError::Entry { bucket: "key" });
            return;
        };
        revision = revision.max(key.revision);
        // Skip the empty placeholder that `etcdutl snapshot restore --bump-revision` writes.
        if value.is_empty() {
            return;
        }
        match KeyValue::from_stored_by_etcd(value, key.revision, key.sub_revision, key.is_deletion)
        {
            Ok(version) => versions.push(version),
            Err(error) => outcome = Err(error.into()),
        }
    })?;
    outcome?;

    Ok(KeyHistory {
        versions,
        last_revision: revision,
    })
}

/// Builds a store from the leases and key versions in an etcd database, omitting the history that a
/// compaction at revision `compacted` removes.
fn read_store(bolt: &Bolt, compacted: i64) -> Result<Store, EtcdError> {
    let leases = read_leases(bolt)?;
    let KeyHistory {
        mut versions,
        last_revision,
    } = read_key_history(bolt)?;

    // The store's current revision is at least the compacted revision. The newest key version can
    // be older than that if compaction removed a final deletion, or if a restore bumped the
    // revision.
    let revision = last_revision.max(compacted);
    if revision == i64::MAX {
        return Err(EtcdError::Entry { bucket: "key" });
    }

    // The sort is stable, so the versions of each key stay in revision order.
    versions.sort_by(|left, right| left.key().cmp(right.key()));

    let mut builder = StoreBuilder::new();
    builder.add(StorePart::Header {
        compacted,
        revision,
    })?;
    for (id, ttl_seconds) in leases {
        builder.add(StorePart::Lease { id, ttl_seconds })?;
    }
    for versions in versions.chunk_by(|left, right| left.key() == right.key()) {
        for version in retained_versions(versions, compacted) {
            builder.add(StorePart::Version(Event::new(version.clone())))?;
        }
    }
    Ok(builder.finish()?)
}

/// The versions of a key that a compaction keeps: the last one up to the compacted revision, and all later ones.
fn retained_versions(versions: &[KeyValue], compacted: i64) -> &[KeyValue] {
    let first_uncompacted = versions.partition_point(|version| version.mod_revision() <= compacted);
    let Some(last) = first_uncompacted
        .checked_sub(1)
        .and_then(|last| versions.get(last))
    else {
        return versions;
    };
    let is_gone = last.is_deletion() && last.mod_revision() < compacted;
    if is_gone {
        &versions[first_uncompacted..]
    } else {
        &versions[first_uncompacted - 1..]
    }
}

/// Reads the users, the roles and the authentication settings from an etcd database.
fn read_auth(bolt: &Bolt) -> Result<AuthStore, EtcdError> {
    const FIRST_AUTH_REVISION: u64 = 1;

    let mut is_enabled = false;
    let mut revision = FIRST_AUTH_REVISION;
    bolt.for_each("auth", &mut |name, value| match name {
        b"authEnabled" => is_enabled = value == [1],
        b"authRevision" => {
            revision = value
                .first_chunk()
                .map_or(FIRST_AUTH_REVISION, |value| u64::from_be_bytes(*value));
        }
        _ => {}
    })?;

    // The `for_each` callbacks cannot return an error, so remember which bucket has an undecodable
    // entry, and fail after reading the users and roles.
    let mut invalid_bucket = None;
    let mut users = BTreeMap::new();
    bolt.for_each("authUsers", &mut |name, value| {
        if let Ok(name) = String::from_utf8(name.to_vec())
            && let Ok(record) = UserRecord::decode(value)
        {
            users.insert(name, user_from_record(record));
        } else {
            invalid_bucket = Some("authUsers");
        }
    })?;

    let mut roles = BTreeMap::new();
    bolt.for_each("authRoles", &mut |name, value| {
        if let Ok(name) = String::from_utf8(name.to_vec())
            && let Ok(role) = RoleRecord::decode(value)
        {
            roles.insert(name, role_from_record(role));
        } else {
            invalid_bucket = Some("authRoles");
        }
    })?;

    match invalid_bucket {
        Some(bucket) => Err(EtcdError::Entry { bucket }),
        None => Ok(AuthStore::from_parts(
            is_enabled,
            revision.max(FIRST_AUTH_REVISION),
            users,
            roles,
        )),
    }
}

fn user_from_record(record: UserRecord) -> User {
    User {
        password_hash: record.password,
        no_password: record.options.is_some_and(|options| options.no_password),
        roles: record.roles.into_iter().collect(),
    }
}

fn role_from_record(record: RoleRecord) -> Role {
    let permissions = record.permissions.into_iter().map(|permission| Permission {
        kind: PermissionKind::from_number(permission.kind),
        key: permission.key,
        range_end: permission.range_end,
    });
    Role {
        permissions: permissions.collect(),
    }
}

/// Converts an etcd database into a store state that has no cluster membership or Raft history.
impl From<Database> for State {
    fn from(Database { store, auth, .. }: Database) -> Self {
        Self {
            store,
            auth: Arc::new(auth),
            ..Self::default()
        }
    }
}
