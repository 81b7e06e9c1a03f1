//! Applies committed entries to the store, in order.
//!
//! ```text
//! committed entries ─► StateMachine ─► State, under a lock ─► watchers, then the callers of `propose`
//!                           │             └─► readers
//!                           └─► a copy of the state ─► snapshot file, in the background
//! ```
//!
//! Invariants:
//! - openraft's worker is the only writer. Entries are applied in batches; a reader sees either none or all
//!   of a batch.
//! - A revision can be read before watchers are notified of it.

mod apply_batch;
mod shared;
mod snapshots;
mod state;

pub(super) use shared::Shared;
pub(super) use snapshots::{Current, DirLock, SnapshotBuilder, Snapshots};
pub(super) use state::State;

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, RaftStateMachine};

use super::snapshot::{self, SnapshotFile};
use super::types::{Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use apply_batch::ApplyBatch;

#[derive(Debug)]
pub(super) struct StateMachine {
    pub(super) shared: Arc<Shared>,
    pub(super) snapshots: Snapshots,
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let state = self.shared.state();
        Ok((state.last_applied, state.membership.clone()))
    }

    async fn apply<Entries>(&mut self, mut entries: Entries) -> io::Result<()>
    where
        Entries:
            Stream<Item = io::Result<(Entry, Option<ApplyResponder<TypeConfig>>)>> + Unpin + Send,
    {
        let mut batch = ApplyBatch::default();
        while let Some(entry) = entries.next().await {
            let (entry, responder) = entry?;
            batch.push(entry, responder);
            if batch.is_full() {
                self.shared.apply(&mut batch);
            }
        }
        self.shared.apply(&mut batch);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        // Cloning the state is cheap because the copy shares keys and values. Reads are not
        // blocked.
        let state = Arc::new(self.shared.state().clone());
        SnapshotBuilder {
            state,
            snapshots: self.snapshots.clone(),
        }
    }

    /// Replaces the applied state with a received snapshot, after moving the snapshot file to its
    /// final path so that it survives a restart.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        received: SnapshotFile,
    ) -> io::Result<()> {
        let disk = Arc::clone(&self.snapshots.platform.disk);
        let dir = self.snapshots.dir.clone();
        let final_path = snapshot::path(&dir, meta.last_log_id);
        let path = final_path.clone();
        let file = Arc::clone(&received.file);

        let loaded = self.snapshots.blocking(move || {
            // Reuse the state if the snapshot was already decoded during validation.
            let state = match received.state {
                Some(state) => *state,
                None => snapshot::read(&received.path, &*received.file)?.state,
            };
            if received.path != path {
                snapshot::finish(&*disk, &dir, &received.path, &path)?;
            }
            Ok(state)
        });
        let state = loaded.await?;

        self.snapshots.replace(Current {
            meta: meta.clone(),
            path: final_path,
            file,
        });
        self.shared.install(state);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.current().clone().map(Snapshot::from))
    }
}
