//! Finds out whether the direct read of a peer is ahead of the apiserver's cache, or behind it.
//!
//! The two sources share no revisions, but they deliver the same changes in the same order. So the
//! source that repeats a change of the other source is behind.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// The maximum number of changes that are remembered for one peer.
const MAX_CHANGES: usize = 4096;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Source {
    Cache,
    #[default]
    Direct,
}

/// Whether the other source has already delivered a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    First,
    Repeated,
}

/// The changes that only one of the two sources has delivered so far.
#[derive(Debug, Default)]
pub(super) struct Lead {
    leader: Source,
    /// The hash of each change, oldest first.
    changes: VecDeque<u64>,
}

impl Lead {
    /// Records that `source` has delivered a change. A `value` of `None` is a deletion.
    pub(super) fn deliver(&mut self, source: Source, key: &str, value: Option<&[u8]>) -> Delivery {
        let mut hasher = DefaultHasher::new();
        key.hash(&mut hasher);
        value.hash(&mut hasher);
        let change = hasher.finish();

        if source != self.leader {
            // A source skips changes when it lists the records again, so any change may be next.
            if let Some(position) = self.changes.iter().position(|known| *known == change) {
                self.changes.drain(..=position);
                return Delivery::Repeated;
            }

            self.leader = source;
            self.changes.clear();
        }

        // The oldest changes are kept, because the other source delivers them next.
        if self.changes.len() < MAX_CHANGES {
            self.changes.push_back(change);
        }
        Delivery::First
    }
}
