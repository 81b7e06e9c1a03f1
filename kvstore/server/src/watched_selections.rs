//! Tracks which records of other clusters the clients of one server have selected in their watches.
//! The apiserver learns from this what it has to copy from those clusters.

use std::collections::BTreeMap;
use std::sync::Arc;

use landbridge_kvstore_schema::{Layout, RecordSelection};
use landbridge_kvstore_store::KeyRange;
use tokio::sync::watch;

/// The prefix of the copies of other clusters' records. Peers may not read it, so their selections
/// among this cluster's own records do not count.
const CACHE_PREFIX: &[u8] = Layout::Cache.prefix().as_bytes();

/// The selections of the open watches on the copies of other clusters. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct WatchedSelections(watch::Sender<OpenWatches>);

#[derive(Debug, Default)]
struct OpenWatches {
    by_id: BTreeMap<u64, Arc<RecordSelection>>,
    next_id: u64,
}

/// Returns the selection of each watch once. See [`WatchedSelections::subscribe`].
#[derive(Debug)]
pub struct NewSelections {
    watches: watch::Receiver<OpenWatches>,
    next_id: u64,
}

/// Keeps a selection in [`WatchedSelections`] until it is dropped.
#[derive(Debug)]
pub(crate) struct SelectionRegistration {
    selections: WatchedSelections,
    id: u64,
}

impl WatchedSelections {
    /// Returns a reader for the selections of the watches that are open now or opened later.
    pub fn subscribe(&self) -> NewSelections {
        NewSelections {
            watches: self.0.subscribe(),
            next_id: 0,
        }
    }

    /// Adds the selection of a watch on `range`, unless that is not a watch on the copies.
    pub(crate) fn register(
        &self,
        range: &KeyRange,
        selection: &Arc<RecordSelection>,
    ) -> Option<SelectionRegistration> {
        range.intersection(&KeyRange::prefix(CACHE_PREFIX))?;

        let mut id = 0;
        self.0.send_modify(|watches| {
            id = watches.next_id;
            watches.next_id += 1;
            watches.by_id.insert(id, Arc::clone(selection));
        });
        Some(SelectionRegistration {
            selections: self.clone(),
            id,
        })
    }
}

impl NewSelections {
    /// Returns the selections of the open watches that no earlier call has returned.
    pub fn take(&mut self) -> Vec<Arc<RecordSelection>> {
        let watches = self.watches.borrow_and_update();
        let first_id = std::mem::replace(&mut self.next_id, watches.next_id);

        let new_watches = watches.by_id.range(first_id..);
        new_watches
            .map(|(_, selection)| Arc::clone(selection))
            .collect()
    }

    /// Waits until a watch has been opened since the last [`Self::take`]. Cancel safe.
    pub async fn changed(&mut self) {
        if self.watches.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for SelectionRegistration {
    fn drop(&mut self) {
        // A removal does not notify the readers, because they only look for new selections.
        self.selections.0.send_if_modified(|watches| {
            watches.by_id.remove(&self.id);
            false
        });
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::Topic;

    use super::*;

    #[test]
    fn a_reader_gets_each_open_watch_on_the_copies_once() {
        let selections = WatchedSelections::default();
        let selection_of = |cluster| Arc::new(RecordSelection::of(cluster, Topic::All));
        let open = |prefix: &str, cluster| {
            selections.register(&KeyRange::prefix(prefix.as_bytes()), &selection_of(cluster))
        };

        let _lyon = open("cilium/cache/", "lyon");
        let _of_peer = open("cilium/state/", "nice");
        drop(open("cilium/cache/", "oslo"));

        let mut reader = selections.subscribe();
        assert_eq!(reader.take(), [selection_of("lyon")]);
        assert_eq!(reader.take(), []);

        let _rome = open("cilium/cache/ip/", "rome");
        assert_eq!(reader.take(), [selection_of("rome")]);
        assert_eq!(selections.subscribe().take().len(), 2);
    }
}
