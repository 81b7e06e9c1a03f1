//! Describes how much of a peer is wanted or copied, apart from single pods.

use std::collections::BTreeSet;

use landbridge_kvstore_schema::{Growth, PartialCopy};

/// What the local store has of a peer's pods and services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredCopy {
    pub extent: Extent,
    /// The growth for which the store had no room when the copy was last written.
    pub refused: Option<Growth>,
}

/// A part of a peer's pods and services. The default value has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The pods and services of these namespaces.
    Namespaces(BTreeSet<String>),
    Complete,
}

impl Default for Extent {
    fn default() -> Self {
        Self::Namespaces(BTreeSet::new())
    }
}

impl Extent {
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Complete, _) => true,
            (Self::Namespaces(_), Self::Complete) => false,
            (Self::Namespaces(own), Self::Namespaces(others)) => others.is_subset(own),
        }
    }

    /// Whether `copy` has exactly these namespaces. `None` stands for a complete copy.
    pub(super) fn describes(&self, copy: Option<&PartialCopy>) -> bool {
        match (self, copy) {
            (Self::Namespaces(namespaces), Some(copy)) => *namespaces == copy.namespaces,
            (Self::Complete, None) => true,
            (Self::Namespaces(_), None) | (Self::Complete, Some(_)) => false,
        }
    }

    pub(super) fn union(&self, other: &Self) -> Self {
        match (self, other) {
            (Self::Namespaces(own), Self::Namespaces(others)) => Self::Namespaces(own | others),
            (Self::Complete, _) | (_, Self::Complete) => Self::Complete,
        }
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        match (self, other) {
            (Self::Namespaces(own), Self::Namespaces(others)) => Self::Namespaces(own & others),
            (Self::Complete, smaller) | (smaller, Self::Complete) => smaller.clone(),
        }
    }
}
