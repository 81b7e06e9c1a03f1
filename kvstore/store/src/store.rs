//! The store: its state, and single puts, deletes and lease operations.

use bytes::Bytes;

use crate::compact::Sweep;
use crate::history::{Changes, Event, History, Revisions};
use crate::lease::{AttachedKey, LeaseId, Leases};
use crate::tree::{Change, Item, Tree};
use crate::versions::Versions;
use crate::{Fields, KeyRange, KeyValue, StoreError};

/// A multi-version key-value store with leases and a history of changes.
///
/// A new store has revision 1, and its first write is revision 2. Cloning is cheap: clones share
/// all tree nodes, and a change copies only a few kilobytes.
#[derive(Clone, Debug)]
pub struct Store {
    pub(crate) keys: Tree<Versions>,
    pub(crate) leases: Leases,
    pub(crate) history: History,
    /// The oldest readable revision, or -1 before the first compaction, as in etcd.
    pub(crate) compacted: i64,
    pub(crate) sweep: Sweep,
    /// Bytes of all versions in memory, including compacted ones that [`Store::compact_step`] has not removed
    /// yet.
    pub(crate) size: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutRequest {
    /// The key to write, which must not be empty.
    pub key: Bytes,
    pub value: Bytes,
    /// The lease that the key is attached to. `None` detaches it.
    pub lease: Option<LeaseId>,
    /// Whether the put keeps the key's current value. If set, `value` must be empty.
    pub ignore_value: bool,
    /// Whether the put keeps the key's current lease. If set, `lease` must be `None`.
    pub ignore_lease: bool,
    /// Return the previous version of the key.
    pub prev_kv: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutResponse {
    /// The version of the key before the put, if the request asked for it and the key existed.
    pub prev_kv: Option<KeyValue>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteRequest {
    pub range: KeyRange,
    /// Whether the response includes the deleted keys and their values.
    pub prev_kv: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteResponse {
    /// Number of deleted keys.
    pub deleted: i64,
    /// The deleted keys and their values, if the request set `prev_kv`.
    pub prev_kvs: Vec<KeyValue>,
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

impl Store {
    /// An empty store at revision 1.
    pub fn new() -> Self {
        Self {
            keys: Tree::default(),
            leases: Leases::default(),
            history: History::new(),
            compacted: -1,
            sweep: Sweep::new(0),
            size: 0,
        }
    }

    /// The revision of the last change, 1 in a new store.
    pub fn revision(&self) -> i64 {
        self.history.revisions().newest
    }

    /// The oldest readable revision, or -1 before the first compaction, as in etcd.
    pub fn compacted_revision(&self) -> i64 {
        self.compacted
    }

    /// The revisions that can be watched.
    pub fn revisions(&self) -> Revisions {
        self.history.revisions()
    }

    /// Returns the changes made at `revision` in order, or `None` if the revision is compacted or
    /// in the future.
    pub fn changes_at(&self, revision: i64) -> Option<Changes> {
        if revision < self.history.revisions().oldest {
            None
        } else {
            self.history.at(revision)
        }
    }

    /// Sets a key at a new revision.
    ///
    /// # Errors
    /// [`StoreError`] if the request is refused. The store is then unchanged.
    pub fn put(&mut self, request: &PutRequest) -> Result<PutResponse, StoreError> {
        request.validate()?;
        self.check_put(request)?;

        let mut write = Write::new(self);
        let response = write.put(request);
        write.commit();
        Ok(response)
    }

    /// Deletes the keys in a range. If no key matches, the store's revision does not change.
    ///
    /// # Errors
    /// [`StoreError`] if the request is refused. The store is then unchanged.
    pub fn delete(&mut self, request: &DeleteRequest) -> Result<DeleteResponse, StoreError> {
        request.validate()?;

        let mut write = Write::new(self);
        let response = write.delete(request);
        write.commit();
        Ok(response)
    }

    /// Creates a lease without keys. The leader's [`LeaseClock`](crate::LeaseClock) decides when it expires.
    ///
    /// # Errors
    /// [`StoreError::LeaseExists`] if the ID is in use.
    pub fn grant_lease(&mut self, id: LeaseId, ttl_seconds: i64) -> Result<(), StoreError> {
        self.leases.grant(id, ttl_seconds)
    }

    /// Removes a lease, and deletes its keys in order, at one revision.
    ///
    /// # Errors
    /// [`StoreError::LeaseNotFound`] if there is no lease with this ID.
    pub fn revoke_lease(&mut self, id: LeaseId) -> Result<(), StoreError> {
        let keys = self.leases.revoke(id)?;

        let mut write = Write::new(self);
        write.events.reserve_exact(keys.count().items);
        write.delete_keys(AttachedKey::prefetched(&keys));
        write.commit();
        Ok(())
    }

    /// All leases in the order of their IDs.
    pub fn leases(&self) -> impl Iterator<Item = LeaseId> {
        self.leases.ids()
    }

    /// Returns a lease's granted time to live in seconds, or `None` if the lease does not exist.
    pub fn lease_ttl_seconds(&self, id: LeaseId) -> Option<i64> {
        self.leases.ttl_seconds(id)
    }

    /// Returns the keys attached to a lease in order, or nothing if the lease does not exist.
    pub fn lease_keys(&self, id: LeaseId) -> impl Iterator<Item = &[u8]> {
        self.leases.keys(id)
    }

    /// Returns the first key attached to the lease that sorts at or after `from`.
    pub fn lease_key_from(&self, id: LeaseId, from: &[u8]) -> Option<&[u8]> {
        self.leases.key_from(id, from)
    }

    /// Approximate memory for all versions of all keys: keys, values, and a constant overhead for each
    /// version.
    ///
    /// Compacted versions count until [`Store::compact_step`] has removed them.
    pub fn size_bytes(&self) -> u64 {
        self.size
    }

    /// The current version of a key, if the key exists.
    pub(crate) fn current(&self, key: &[u8]) -> Option<&KeyValue> {
        self.keys.get(key).and_then(Versions::current)
    }

    /// Checks that the lease and the key that a put relies on exist. A put that passes cannot fail.
    pub(crate) fn check_put(&self, request: &PutRequest) -> Result<(), StoreError> {
        self.check_put_lease(request)?;
        self.check_put_key(request)
    }

    /// Checks that the lease to which a put attaches its key exists.
    pub(crate) fn check_put_lease(&self, request: &PutRequest) -> Result<(), StoreError> {
        let is_lease_missing = request
            .lease
            .is_some_and(|lease| !self.leases.exists(lease));
        if is_lease_missing {
            Err(StoreError::LeaseNotFound)
        } else {
            Ok(())
        }
    }

    /// Checks that the key exists if the put keeps its value or lease.
    pub(crate) fn check_put_key(&self, request: &PutRequest) -> Result<(), StoreError> {
        let needs_existing_key = request.ignore_value || request.ignore_lease;
        if needs_existing_key && self.current(&request.key).is_none() {
            Err(StoreError::KeyNotFound)
        } else {
            Ok(())
        }
    }
}

impl PutRequest {
    /// Checks that the put request is well-formed, regardless of the store's contents.
    ///
    /// # Errors
    /// Fails if the key is empty, or if the put combines a value with `ignore_value` or a lease
    /// with `ignore_lease`.
    pub fn validate(&self) -> Result<(), StoreError> {
        if self.key.is_empty() {
            return Err(StoreError::EmptyKey);
        }
        if self.ignore_value && !self.value.is_empty() {
            return Err(StoreError::ValueProvided);
        }
        if self.ignore_lease && self.lease.is_some() {
            return Err(StoreError::LeaseProvided);
        }
        Ok(())
    }

    /// Returns the fields of the version that this put creates at `revision`. `previous` is the
    /// current version of the key, if the key exists.
    fn new_fields<'a>(&'a self, previous: Option<&'a KeyValue>, revision: i64) -> Fields<'a> {
        let old_fields = previous.map(KeyValue::fields);
        let lease = if self.ignore_lease {
            old_fields.and_then(|fields| fields.lease)
        } else {
            self.lease
        };
        let value = match old_fields {
            Some(fields) if self.ignore_value => fields.value,
            _ => &self.value[..],
        };

        Fields {
            key: &self.key,
            create_revision: old_fields.map_or(revision, |fields| fields.create_revision),
            mod_revision: revision,
            version: old_fields.map_or(0, |fields| fields.version) + 1,
            value,
            lease,
        }
    }
}

impl DeleteRequest {
    /// Checks that the delete request is well-formed, regardless of the store's contents.
    pub(crate) fn validate(&self) -> Result<(), StoreError> {
        self.range.validate()
    }
}

impl KeyRange {
    /// Rejects an empty start key, as etcd does. The range of all keys starts at a single zero
    /// byte.
    pub(crate) fn validate(&self) -> Result<(), StoreError> {
        let (Self::Single(start) | Self::Between(start, _) | Self::From(start)) = self;
        if start.is_empty() {
            Err(StoreError::EmptyKey)
        } else {
            Ok(())
        }
    }
}

/// Applies the changes of one request to the store, all at the next revision. Its methods cannot
/// fail.
pub(crate) struct Write<'a> {
    pub(crate) store: &'a mut Store,
    revision: i64,
    pub(crate) events: Vec<Event>,
}

impl<'a> Write<'a> {
    pub(crate) fn new(store: &'a mut Store) -> Self {
        let revision = store.revision() + 1;
        Self {
            store,
            revision,
            events: Vec::new(),
        }
    }

    /// Returns the revision that reads within the request see. It advances with the first change.
    pub(crate) fn revision(&self) -> i64 {
        if self.events.is_empty() {
            self.revision - 1
        } else {
            self.revision
        }
    }

    pub(crate) fn put(&mut self, request: &PutRequest) -> PutResponse {
        let revision = self.revision;
        let sub_revision = self.sub_revision();
        let (previous, kv) = self.store.keys.alter(&request.key, |versions| {
            let previous = versions
                .as_ref()
                .and_then(|versions| versions.current().cloned());
            let fields = request.new_fields(previous.as_ref(), revision);
            let kv = KeyValue::with_sub_revision(&fields, sub_revision);
            let change = match versions {
                Some(versions) => {
                    versions.push(kv.clone());
                    Change::Keep
                }
                None => Change::Put(Versions::new(kv.clone())),
            };
            (change, (previous, kv))
        });

        self.store.size += size_of_version(&kv);
        self.store.leases.put(previous.as_ref(), &kv);
        self.events.push(Event::new(kv));
        PutResponse {
            prev_kv: if request.prev_kv { previous } else { None },
        }
    }

    /// Deletes all keys in the request's range and detaches them from their leases.
    pub(crate) fn delete(&mut self, request: &DeleteRequest) -> DeleteResponse {
        let Some(bounds) = request.range.bounds() else {
            return DeleteResponse::default();
        };

        let deleted_kvs: Vec<KeyValue> = self
            .store
            .keys
            .live(bounds)
            .map(|versions| versions.newest().clone())
            .collect();
        self.delete_keys(deleted_kvs.iter().map(KeyValue::key));
        self.detach_from_leases(&deleted_kvs);

        DeleteResponse {
            deleted: i64::try_from(deleted_kvs.len()).expect("the key count fits in an i64"),
            prev_kvs: if request.prev_kv {
                deleted_kvs
            } else {
                Vec::new()
            },
        }
    }

    /// Detaches deleted keys from their leases, in one batch per lease. `deleted_kvs` must be
    /// sorted by key.
    fn detach_from_leases(&mut self, deleted_kvs: &[KeyValue]) {
        let mut leased_kvs: Vec<(LeaseId, &KeyValue)> = deleted_kvs
            .iter()
            .filter_map(|kv| Some((kv.lease()?, kv)))
            .collect();

        // Use a stable sort, so that the keys of each lease stay sorted.
        leased_kvs.sort_by_key(|(lease, _)| *lease);
        for batch in leased_kvs.chunk_by(|(left, _), (right, _)| left == right) {
            let (lease, _) = batch[0];
            self.store
                .leases
                .detach(lease, batch.iter().map(|(_, kv)| kv.key()));
        }
    }

    /// Records a deletion for each of `keys`, which must exist and be sorted.
    fn delete_keys<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) {
        let Self {
            store: Store {
                keys: index, size, ..
            },
            revision,
            events,
        } = self;
        index.alter_each(keys, |versions| {
            let deletion = KeyValue::deletion(versions.key(), *revision, sub_revision(events));
            *size += size_of_version(&deletion);
            versions.push(deletion.clone());
            events.push(Event::new(deletion));
            true
        });
    }

    /// Returns the index that the next change will have among the changes of this revision.
    fn sub_revision(&self) -> u32 {
        sub_revision(&self.events)
    }

    /// Adds the changes to the history as the next revision. Does nothing without changes.
    pub(crate) fn commit(self) {
        if !self.events.is_empty() {
            self.store.history.push(Changes::new(self.events));
        }
    }
}

fn sub_revision(events: &[Event]) -> u32 {
    u32::try_from(events.len()).expect("the number of changes in a revision fits in a u32")
}

/// Returns the number of bytes that a key version adds to [`Store::size_bytes`].
pub(crate) fn size_of_version(version: &KeyValue) -> u64 {
    /// Estimated bytes per version for its pointers in the index and history, and its key entry.
    const OVERHEAD: usize = 64;
    (version.encoded().len() + OVERHEAD) as u64
}
