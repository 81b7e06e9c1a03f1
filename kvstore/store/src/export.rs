//! Export and import of a store, for snapshots.
//!
//! ```text
//! Store ─► Header │ Lease … │ Version … ─► StoreBuilder ─► Store
//! ```
//!
//! Invariants:
//! - An export is complete: it has the history since the compacted revision, old versions,
//!   tombstones, and leases without keys. A member that starts from a snapshot therefore behaves
//!   exactly like the other members.
//! - The history is rebuilt from the key versions, each of which records its revision and its index
//!   within that revision. The rebuilt history shares its memory with the key index.
//! - Compacted versions are left out, even if they are still in memory.

use std::iter;

use crate::compact::{FIRST_REVISION, Sweep};
use crate::history::{Changes, History};
use crate::store::size_of_version;
use crate::tree::Item;
use crate::versions::Versions;
use crate::{Event, KeyValue, LeaseId, Store};

/// One record of a store snapshot. The header comes first, then the leases, then the key versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StorePart {
    /// The snapshot header, which comes first and occurs exactly once.
    Header {
        /// The compacted revision, or -1 before the first compaction.
        compacted: i64,
        /// The store's revision at the time of the export.
        revision: i64,
    },
    /// An exported lease. The leases in a snapshot are sorted by ID.
    Lease {
        id: LeaseId,
        /// The time to live that the lease was granted, in seconds.
        ttl_seconds: i64,
    },
    /// A version of a key. Keys are sorted, and the versions of a key start with the oldest.
    Version(Event),
}

/// Why a store cannot be rebuilt from the parts of a snapshot (header, leases and key versions).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// The snapshot header is missing, invalid, repeated, or not at the start.
    #[error("a store has exactly one header, as its first part")]
    MisplacedHeader,
    /// A lease or key version in the snapshot is out of order or occurs twice.
    #[error("the parts of the store are not in order")]
    OutOfOrder,
    #[error("a key has lease {lease:x}, which does not exist")]
    UnknownLease { lease: i64 },
    /// The snapshot lacks some or all of the changes that were made at a revision.
    #[error("the changes of revision {revision} are not complete")]
    UnknownVersion { revision: i64 },
}

impl Store {
    /// Exports the store for a snapshot: a header, then all leases, then all key versions.
    pub fn parts(&self) -> impl Iterator<Item = StorePart> {
        let header = StorePart::Header {
            compacted: self.compacted,
            revision: self.revision(),
        };
        let leases = self.leases.ids().filter_map(|id| {
            self.leases
                .ttl_seconds(id)
                .map(|ttl_seconds| StorePart::Lease { id, ttl_seconds })
        });
        let versions = self
            .versions()
            .map(|version| StorePart::Version(Event::new(version.clone())));
        iter::once(header).chain(leases).chain(versions)
    }

    /// Returns all key versions that are not compacted, sorted by key and then by revision.
    pub fn versions(&self) -> impl Iterator<Item = &KeyValue> {
        self.keys
            .iter()
            .flat_map(|versions| versions.kept(self.compacted))
    }
}

/// Rebuilds a store from the header, leases and key versions of a snapshot.
#[derive(Debug, Default)]
pub struct StoreBuilder {
    store: Option<Store>,
    /// The revision that the rebuilt store must reach, according to the snapshot header.
    revision: i64,
    /// The versions read so far of the most recent key, which is not in the store yet.
    pending_key: Option<Versions>,
    /// The puts and deletes read from the snapshot so far. They are later sorted by revision to
    /// rebuild the watch history.
    changes: Vec<HistoryEntry>,
}

/// A change to a key with its revision and sub revision, decoded once so that sorting is cheap.
#[derive(Debug)]
struct HistoryEntry {
    revision: i64,
    sub_revision: u32,
    event: Event,
}

impl StoreBuilder {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the next part of a snapshot (the header, a lease or a key version) to the store that is
    /// being rebuilt.
    ///
    /// # Errors
    /// [`BuildError`] if the part is out of order or invalid. The builder cannot be used afterwards.
    pub fn add(&mut self, part: StorePart) -> Result<(), BuildError> {
        let Some(store) = &mut self.store else {
            return self.add_header(&part);
        };

        match part {
            StorePart::Header { .. } => Err(BuildError::MisplacedHeader),
            StorePart::Lease { id, ttl_seconds } => {
                if self.pending_key.is_some() || store.leases.last() >= Some(id) {
                    return Err(BuildError::OutOfOrder);
                }
                store
                    .leases
                    .grant(id, ttl_seconds)
                    .map_err(|_| BuildError::OutOfOrder)
            }
            StorePart::Version(event) => self.add_version(event),
        }
    }

    /// Rebuilds the change history from the added key versions, and returns the finished store.
    ///
    /// # Errors
    /// [`BuildError`] if parts are missing.
    pub fn finish(mut self) -> Result<Store, BuildError> {
        self.finish_key()?;
        let mut store = self.store.ok_or(BuildError::MisplacedHeader)?;

        // The snapshot is sorted by key, but the history needs the changes in the order in which
        // they were made. The sub revision is the index of a change within its revision.
        self.changes
            .sort_unstable_by_key(|entry| (entry.revision, entry.sub_revision));
        let mut changes = self.changes.into_iter().peekable();
        for revision in store.revision() + 1..=self.revision {
            let may_be_incomplete = revision == store.compacted;
            let mut events = Vec::new();
            while let Some(entry) = changes.next_if(|entry| entry.revision == revision) {
                // Accept missing changes at the compacted revision, because etcd before 3.5.16
                // drops the deletions of that revision.
                let has_gap = usize::try_from(entry.sub_revision) != Ok(events.len());
                if has_gap && !may_be_incomplete {
                    return Err(BuildError::UnknownVersion { revision });
                }
                events.push(entry.event);
            }

            // A revision without changes means that the snapshot is incomplete. The compacted
            // revision is exempt, because restoring a backup can advance the store to that revision
            // without changing a key.
            if events.is_empty() && !may_be_incomplete {
                return Err(BuildError::UnknownVersion { revision });
            }
            store.history.push(Changes::new(events));
        }

        // All revisions up to the one in the snapshot header have been rebuilt. Any remaining
        // change has a later revision, so the snapshot is invalid.
        if changes.next().is_some() {
            Err(BuildError::OutOfOrder)
        } else {
            Ok(store)
        }
    }

    /// Creates an empty store from the first part of a snapshot, which must be a valid header.
    fn add_header(&mut self, part: &StorePart) -> Result<(), BuildError> {
        let &StorePart::Header {
            compacted,
            revision,
        } = part
        else {
            return Err(BuildError::MisplacedHeader);
        };
        if compacted < -1 || revision < compacted.max(1) {
            return Err(BuildError::MisplacedHeader);
        }

        let history = History::from(compacted.max(FIRST_REVISION));
        self.store = Some(Store {
            history,
            compacted,
            sweep: Sweep::new(compacted),
            ..Store::new()
        });
        self.revision = revision;
        Ok(())
    }

    /// Adds a key version from the snapshot. Versions arrive grouped by key, oldest first, and are
    /// collected in `pending_key` until the next key starts.
    fn add_version(&mut self, event: Event) -> Result<(), BuildError> {
        let starts_new_key = self
            .pending_key
            .as_ref()
            .is_some_and(|versions| versions.key() != event.key());
        if starts_new_key {
            self.finish_key()?;
        }
        let Some(store) = &mut self.store else {
            return Err(BuildError::MisplacedHeader);
        };

        let version = event.key_value().clone();
        let revision = event.revision();
        store.size += size_of_version(&version);
        match &mut self.pending_key {
            Some(versions) if versions.newest().mod_revision() >= revision => {
                return Err(BuildError::OutOfOrder);
            }
            Some(versions) => versions.push(version),
            None => self.pending_key = Some(Versions::new(version)),
        }

        // Versions from before the compacted revision cannot be watched, so the history omits them.
        if revision >= store.history.revisions().oldest {
            self.changes.push(HistoryEntry {
                revision,
                sub_revision: event.key_value().sub_revision(),
                event,
            });
        }
        Ok(())
    }

    /// Moves the current key into the store once all of its versions have been added.
    fn finish_key(&mut self) -> Result<(), BuildError> {
        let Some(versions) = self.pending_key.take() else {
            return Ok(());
        };
        let Some(store) = &mut self.store else {
            return Ok(());
        };
        if store
            .keys
            .last()
            .is_some_and(|last| last.key() >= versions.key())
        {
            return Err(BuildError::OutOfOrder);
        }

        if let Some(kv) = versions.current()
            && let Some(lease) = kv.lease()
        {
            if !store.leases.exists(lease) {
                return Err(BuildError::UnknownLease { lease: lease.get() });
            }
            store.leases.put(None, kv);
        }

        store.keys.insert(versions);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DeleteRequest, KeyRange, PutRequest};

    fn put(store: &mut Store, key: &'static str, lease: Option<i64>) {
        let lease = lease.map(|id| LeaseId::new(id).unwrap());
        let request = PutRequest {
            key: key.into(),
            value: key.into(),
            lease,
            ..PutRequest::default()
        };
        store.put(&request).unwrap();
    }

    fn store() -> Store {
        let mut store = Store::new();
        store.grant_lease(LeaseId::new(7).unwrap(), 60).unwrap();
        store.grant_lease(LeaseId::new(-7).unwrap(), 5).unwrap();
        put(&mut store, "b", None);
        put(&mut store, "a", Some(7));
        put(&mut store, "b", Some(7));
        put(&mut store, "c", Some(7));
        store
            .delete(&DeleteRequest {
                range: KeyRange::Single("c".into()),
                prev_kv: false,
            })
            .unwrap();
        store
    }

    fn built(parts: impl IntoIterator<Item = StorePart>) -> Result<Store, BuildError> {
        let mut builder = StoreBuilder::new();
        parts.into_iter().try_for_each(|part| builder.add(part))?;
        builder.finish()
    }

    #[test]
    fn export_and_import_give_the_same_store() {
        let mut store = store();
        for compacted in [None, Some(3), Some(6)] {
            if let Some(revision) = compacted {
                store.compact(revision).unwrap();
            }
            let copy = built(store.parts()).unwrap();
            assert!(copy.parts().eq(store.parts()), "{copy:?}");
            assert_eq!(
                (copy.revision(), copy.compacted_revision()),
                (6, store.compacted_revision())
            );
            let seven = LeaseId::new(7).unwrap();
            assert!(copy.lease_keys(seven).eq([b"a", b"b"]), "{copy:?}");
        }
    }

    #[test]
    fn import_shares_versions_with_the_history() {
        let copy = built(store().parts()).unwrap();
        let events = copy.history.since(3).next().unwrap();
        assert!(
            events[0].key_value().is_same(copy.current(b"a").unwrap()),
            "{copy:?}"
        );
    }

    #[test]
    fn missing_and_misplaced_parts_are_refused() {
        let parts: Vec<StorePart> = store().parts().collect();
        let without = |left_out: &dyn Fn(&StorePart) -> bool| {
            built(parts.iter().filter(|part| !left_out(part)).cloned()).unwrap_err()
        };
        assert_eq!(
            without(&|part| matches!(part, StorePart::Header { .. })),
            BuildError::MisplacedHeader
        );
        assert_eq!(
            without(&|part| matches!(part, StorePart::Lease { id, .. } if id.get() == 7)),
            BuildError::UnknownLease { lease: 7 }
        );
        assert_eq!(
            without(&|part| matches!(part, StorePart::Version(event) if event.revision() == 4)),
            BuildError::UnknownVersion { revision: 4 }
        );
        assert_eq!(
            without(&|part| matches!(part, StorePart::Version(event) if event.revision() == 6)),
            BuildError::UnknownVersion { revision: 6 }
        );
        assert_eq!(
            built(parts.iter().cloned().chain([parts[1].clone()])).unwrap_err(),
            BuildError::OutOfOrder
        );
        assert_eq!(built([]).unwrap_err(), BuildError::MisplacedHeader);
    }
}
