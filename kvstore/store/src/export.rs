//! Export and import of a store, for snapshots.
//!
//! ```text
//! Store ─► Header │ Lease … │ Version … ─► StoreBuilder ─► Store
//! ```
//!
//! Invariants:
//! - The parts contain everything: the history since the compacted revision, old versions, tombstones, and
//!   leases without keys. So a member that starts from a snapshot behaves exactly like the others.
//! - The history is rebuilt from the versions, which contain their revision and sub revision. Versions and
//!   history share memory again.
//! - Compacted versions are left out, even if they are still in memory.

use std::iter;

use crate::compact::{FIRST_REVISION, Sweep};
use crate::history::{Changes, History};
use crate::store::size_of_version;
use crate::tree::Item;
use crate::versions::Versions;
use crate::{Event, KeyValue, LeaseId, Store};

/// A part of an exported store. Parts come in the order of the variants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StorePart {
    /// The header, which is the first part and occurs exactly once.
    Header {
        /// The compacted revision, or -1 before the first compaction.
        compacted: i64,
        /// The current revision.
        revision: i64,
    },
    /// A lease. Leases are sorted by ID.
    Lease {
        id: LeaseId,
        /// The granted time to live.
        ttl_seconds: i64,
    },
    /// A version of a key. Keys are sorted, and the versions of a key start with the oldest.
    Version(Event),
}

/// Why a store cannot be rebuilt from the parts of a snapshot (header, leases and key versions).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// The header is missing, invalid, repeated, or not the first part.
    #[error("a store has exactly one header, as its first part")]
    MisplacedHeader,
    /// A lease or key version in the snapshot is out of order or occurs twice.
    #[error("the parts of the store are not in order")]
    OutOfOrder,
    #[error("a key has lease {lease:x}, which does not exist")]
    UnknownLease { lease: i64 },
    /// Some changes of a revision are missing.
    #[error("the changes of revision {revision} are not complete")]
    UnknownVersion { revision: i64 },
}

impl Store {
    /// Exports the store.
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

    /// All versions that are not compacted, in the order of their keys and then of their revisions.
    pub fn versions(&self) -> impl Iterator<Item = &KeyValue> {
        self.keys
            .iter()
            .flat_map(|versions| versions.kept(self.compacted))
    }
}

/// Builds a store from its parts.
#[derive(Debug, Default)]
pub struct StoreBuilder {
    store: Option<Store>,
    /// The current revision, from the header.
    revision: i64,
    /// Versions of the key that is being added.
    last: Option<Versions>,
    /// The changes from which the history is rebuilt, not yet sorted by revision.
    changes: Vec<HistoryEntry>,
}

/// A change with its position in the history, decoded once so that sorting is cheap.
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
    /// [`BuildError`] if the part does not follow the previous ones. The builder cannot be used afterwards.
    pub fn add(&mut self, part: StorePart) -> Result<(), BuildError> {
        let Some(store) = &mut self.store else {
            return self.add_header(&part);
        };

        match part {
            StorePart::Header { .. } => Err(BuildError::MisplacedHeader),
            StorePart::Lease { id, ttl_seconds } => {
                if self.last.is_some() || store.leases.last() >= Some(id) {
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

    /// Returns the store after all parts were added.
    ///
    /// # Errors
    /// [`BuildError`] if parts are missing.
    pub fn finish(mut self) -> Result<Store, BuildError> {
        self.finish_key()?;
        let mut store = self.store.ok_or(BuildError::MisplacedHeader)?;

        self.changes
            .sort_unstable_by_key(|entry| (entry.revision, entry.sub_revision));
        let mut changes = self.changes.into_iter().peekable();
        for revision in store.revision() + 1..=self.revision {
            let mut events = Vec::new();
            while let Some(entry) = changes.next_if(|entry| entry.revision == revision) {
                // The compacted revision may have gaps: etcd before 3.5.16 removes its deletions.
                let has_gap = usize::try_from(entry.sub_revision) != Ok(events.len());
                if has_gap && revision != store.compacted {
                    return Err(BuildError::UnknownVersion { revision });
                }
                events.push(entry.event);
            }

            // A restore can raise the revision. Then the compacted revision has no changes.
            if events.is_empty() && revision != store.compacted {
                return Err(BuildError::UnknownVersion { revision });
            }
            store.history.push(Changes::new(events));
        }

        if changes.next().is_some() {
            Err(BuildError::OutOfOrder)
        } else {
            Ok(store)
        }
    }

    /// Creates the empty store from the first part, which must be a valid header.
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

    fn add_version(&mut self, event: Event) -> Result<(), BuildError> {
        if self
            .last
            .as_ref()
            .is_some_and(|last| last.key() != event.key())
        {
            self.finish_key()?;
        }
        let Some(store) = &mut self.store else {
            return Err(BuildError::MisplacedHeader);
        };

        let version = event.key_value().clone();
        let revision = event.revision();
        store.size += size_of_version(&version);
        match &mut self.last {
            Some(last) if last.newest().mod_revision() >= revision => {
                return Err(BuildError::OutOfOrder);
            }
            Some(last) => last.push(version),
            None => self.last = Some(Versions::new(version)),
        }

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
        let Some(versions) = self.last.take() else {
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
