//! Tracks which users have an open watch stream.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// The open watch streams of one server, with the user of each client certificate. Clones share
/// their state.
#[derive(Clone, Debug, Default)]
pub struct WatchingUsers(Arc<Mutex<BTreeMap<u64, OpenStream>>>);

#[derive(Debug)]
struct OpenStream {
    user: Arc<str>,
    opened_at: Instant,
}

/// Keeps a watch stream in [`WatchingUsers`] until it is dropped.
#[derive(Debug)]
pub(crate) struct StreamRegistration {
    users: WatchingUsers,
    id: u64,
}

impl WatchingUsers {
    /// Returns when the oldest open watch stream of `user` was opened, or `None` if there is none.
    pub fn watching_since(&self, user: &str) -> Option<Instant> {
        let streams = self.streams();
        let oldest = streams.values().find(|stream| &*stream.user == user)?;
        Some(oldest.opened_at)
    }

    /// Adds a watch stream. Returns `None` for a client without a certificate.
    pub(crate) fn register(&self, user: Option<Arc<str>>) -> Option<StreamRegistration> {
        let stream = OpenStream {
            user: user?,
            opened_at: Instant::now(),
        };

        // Ascending IDs keep the streams sorted by age.
        let mut streams = self.streams();
        let id = streams.keys().next_back().map_or(0, |last_id| last_id + 1);
        streams.insert(id, stream);

        Some(StreamRegistration {
            users: self.clone(),
            id,
        })
    }

    fn streams(&self) -> MutexGuard<'_, BTreeMap<u64, OpenStream>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for StreamRegistration {
    fn drop(&mut self) {
        self.users.streams().remove(&self.id);
    }
}
