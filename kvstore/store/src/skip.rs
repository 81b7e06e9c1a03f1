//! Advances the revision of a store that was restored from an old copy.

use crate::{BuildError, Event, Store, StoreBuilder, StorePart};

impl Store {
    /// Returns a store with the same keys and leases at a later revision, without any history.
    ///
    /// Clients that watch from an earlier revision receive a compaction error and list again.
    ///
    /// # Errors
    /// [`BuildError`] if `revision` is not later than the current one.
    pub fn skip_to(&self, revision: i64) -> Result<Self, BuildError> {
        if revision <= self.revision() {
            return Err(BuildError::MisplacedHeader);
        }

        let mut builder = StoreBuilder::new();
        builder.add(StorePart::Header {
            compacted: revision,
            revision,
        })?;

        for part in self.parts().skip(1) {
            let is_old = |version: &Event| {
                self.current(version.key())
                    .is_none_or(|kv| kv.mod_revision() != version.revision())
            };
            if !matches!(&part, StorePart::Version(version) if is_old(version)) {
                builder.add(part)?;
            }
        }
        builder.finish()
    }
}

#[cfg(test)]
mod tests {
    use crate::{DeleteRequest, KeyRange, LeaseId, PutRequest, RangeError, RangeRequest, Store};

    #[test]
    fn a_store_that_skips_revisions_keeps_its_keys_and_loses_its_history() {
        let mut store = Store::new();
        let lease = LeaseId::new(7).unwrap();
        store.grant_lease(lease, 60).unwrap();
        for (key, lease) in [("a", None), ("b", Some(lease)), ("a", None), ("c", None)] {
            store
                .put(&PutRequest {
                    key: key.into(),
                    lease,
                    ..PutRequest::default()
                })
                .unwrap();
        }
        store
            .delete(&DeleteRequest {
                range: KeyRange::Single("c".into()),
                prev_kv: false,
            })
            .unwrap();
        let all = RangeRequest::new(KeyRange::From("\0".into()));
        let before = store.range(&all).unwrap().kvs;
        assert!(store.skip_to(store.revision()).is_err());

        let mut store = store.skip_to(1_000).unwrap();
        assert_eq!(
            (store.revision(), store.compacted_revision()),
            (1_000, 1_000)
        );
        assert_eq!(store.range(&all).unwrap().kvs, before);
        assert_eq!(store.lease_keys(lease).count(), 1);
        let earlier = RangeRequest {
            revision: 999,
            ..all.clone()
        };
        assert_eq!(
            store.range(&earlier).unwrap_err(),
            RangeError::Compacted.into()
        );
        store
            .put(&PutRequest {
                key: "a".into(),
                ..PutRequest::default()
            })
            .unwrap();
        assert_eq!(store.range(&all).unwrap().kvs[0].version(), 3);
        store.compact(1_001).unwrap();
        while store.compact_step(1) {}
        let sizes = store.range(&all).unwrap().kvs.len();
        assert_eq!((sizes, store.revision()), (2, 1_001));
    }
}
