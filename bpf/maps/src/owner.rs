//! The connections that own the entries of `MASQUERADE` and `SERVICE_FLOWS`.
//!
//! `landbridge_bpf_verdict::owners` has the algorithm.

use crate::ConnectionKey;

/// A connection with a translation. Value of `MASQUERADE_OWNERS` and `FLOW_OWNERS`, both a `BPF_MAP_TYPE_ARRAY`.
///
/// The last entry of each map is no owner. Its first word counts the translations that were created.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Owner {
    pub connection: ConnectionKey,
    /// When the translation was created, in the unit of [`ConnectionEntry::expires_at`](crate::ConnectionEntry::expires_at).
    /// 0 in a slot that was never used.
    pub created_at: u32,
    /// Reserved, always 0.
    pub reserved: u32,
}
