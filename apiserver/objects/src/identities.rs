//! Security identities: numbers for sets of pod labels, used by policies and tunnel packets.
//!
//! ```text
//! pod ─ identity_labels ─► Labels ─┐
//!                                  ├─► IdentityAllocator ─ missing, next_free ─► new records ─► store
//! identity records of the store ───┘                     └ release_unused ─────► deleted records
//! ```
//!
//! - The identity records in the store are the source of truth. An apiserver that takes over
//!   publishing restores the allocator from these records.
//! - An identity keeps its labels while it is used, and for [`RELEASE_AFTER`] after that.
//! - Pods cannot choose the labels that describe their origin, such as namespace and cluster.

mod allocator;
mod label_filter;
mod labels;

pub use allocator::{Exhausted, IdentityAllocator, RELEASE_AFTER};
pub use label_filter::{InvalidPattern, LabelFilter};
pub use labels::{identity_labels, labels_with};
