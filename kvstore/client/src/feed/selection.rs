//! Tracks which optional records a feed delivers. This module does no I/O.
//!
//! The receiver can want another selection at any time. The feed then pauses its watch, lists the
//! added records at the revision that it has reached, and watches again from there. So the receiver
//! always has the selected records of one revision, and the order of changes is preserved.

use std::sync::Arc;

use landbridge_kvstore_schema::{OptionalRecord, RecordSelection, Topic};

use super::FeedEvent;

/// How many pods a feed keeps following after their labels have taken them out of the selection.
const MAX_RELABELLED: usize = 256;

#[derive(Debug)]
pub(super) struct Selections {
    /// What the receiver has asked for, or `None` if the feed always delivers everything.
    wanted: Option<Arc<RecordSelection>>,
    /// The value of `wanted` that was last confirmed to the receiver.
    announced: Option<Arc<RecordSelection>>,
    /// The selection for which the receiver has all records.
    current: Arc<RecordSelection>,
    /// The current selection, plus the addresses of relabelled pods.
    watched: Arc<RecordSelection>,
    relabelled_count: usize,
    /// Whether the store has applied the selection to the last complete listing.
    is_supported: bool,
}

impl Selections {
    pub(super) fn new() -> Self {
        let everything = Arc::new(RecordSelection::everything());
        Self {
            wanted: None,
            announced: None,
            current: Arc::clone(&everything),
            watched: everything,
            relabelled_count: 0,
            is_supported: false,
        }
    }

    pub(super) fn want(&mut self, selection: Arc<RecordSelection>) {
        self.wanted = Some(selection);
    }

    pub(super) const fn wanted(&self) -> Option<&Arc<RecordSelection>> {
        self.wanted.as_ref()
    }

    pub(super) const fn watched(&self) -> &Arc<RecordSelection> {
        &self.watched
    }

    pub(super) const fn is_supported(&self) -> bool {
        self.is_supported
    }

    /// Records whether the store has applied the selection to the first page of a complete listing.
    ///
    /// If not, the feed delivers everything. Otherwise each change of the selection would make the
    /// store send all records again.
    pub(super) const fn set_supported(&mut self, is_supported: bool) {
        self.is_supported = is_supported;
    }

    /// Returns the records that have to be listed to reach the wanted selection, which may be none.
    /// Returns `None` if the wanted selection is reached.
    pub(super) fn missing(&self) -> Option<RecordSelection> {
        let target = self.target()?;
        (!Arc::ptr_eq(target, &self.current)).then(|| target.without(&self.current))
    }

    /// Whether a listing delivers `record`.
    pub(super) fn is_listed(&self, record: &OptionalRecord<'_>) -> bool {
        self.target().is_none_or(|target| target.includes(record))
    }

    /// Whether the wanted selection lacks records that the current selection has.
    pub(super) fn is_shrinking(&self) -> bool {
        self.target()
            .is_some_and(|target| !target.covers(&self.current))
    }

    /// Makes the wanted selection current, after the receiver got exactly its records. Returns the
    /// event that announces it, unless the feed has no selection.
    pub(super) fn replace(&mut self) -> Option<FeedEvent> {
        self.current = match self.target() {
            Some(target) => Arc::clone(target),
            None => Arc::new(RecordSelection::everything()),
        };
        self.watched = Arc::clone(&self.current);
        self.relabelled_count = 0;

        self.announced.clone_from(&self.wanted);
        self.announcement()
    }

    fn announcement(&self) -> Option<FeedEvent> {
        Some(FeedEvent::Selected {
            selection: self.announced.clone()?,
            is_applied: self.is_supported,
        })
    }

    /// Announces the wanted selection if it is new, and needs no listing because the feed delivers
    /// everything anyway.
    pub(super) fn announce_without_listing(&mut self) -> Option<FeedEvent> {
        if self.is_supported {
            return None;
        }

        let wanted = self.wanted.as_ref()?;
        let announced = self.announced.replace(Arc::clone(wanted));

        let is_new = announced.is_none_or(|announced| !Arc::ptr_eq(&announced, wanted));
        is_new.then(|| self.announcement())?
    }

    /// Like [`Selections::replace`], if the receiver has kept all its records.
    pub(super) fn extend(&mut self) -> Option<FeedEvent> {
        let relabelled = self.watched.without(&self.current);
        let relabelled_count = self.relabelled_count;
        let announced = self.replace();

        if relabelled_count > 0 {
            Arc::make_mut(&mut self.watched).add(&relabelled);
            self.relabelled_count = relabelled_count;
        }
        announced
    }

    /// Keeps following a pod whose new identity is not selected, until the selection shrinks.
    /// Returns `false` if there are too many such pods, or if `record` is no pod.
    ///
    /// The receiver's policies may select the new identity too, but it has not had time to say so.
    /// Without the record, they would deny the pod's established connections in the meantime.
    pub(super) fn follow_relabelled(&mut self, record: &OptionalRecord<'_>) -> bool {
        let Some(address) = record.pod_address() else {
            return false;
        };
        if self.relabelled_count >= MAX_RELABELLED {
            return false;
        }

        let mut watched = RecordSelection::clone(&self.watched);
        watched.insert(record.cluster, Topic::PodAt(address));
        self.watched = Arc::new(watched);
        self.relabelled_count += 1;
        true
    }

    /// Returns the wanted selection, if the store can apply it.
    pub(super) fn target(&self) -> Option<&Arc<RecordSelection>> {
        if self.is_supported {
            self.wanted.as_ref()
        } else {
            None
        }
    }
}
