//! Records which connection owns each entry of the NAT maps `MASQUERADE` and `SERVICE_FLOWS`, so
//! that the entries of closed connections can be reclaimed.
//!
//! The algorithm is in `landbridge_bpf_verdict::owners`.

use crate::ConnectionKey;

/// A connection that owns a NAT translation. Value of the `MASQUERADE_OWNERS` and `FLOW_OWNERS`
/// arrays.
///
/// The last entry of each array is not a connection. Its first word counts the translations created.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Owner {
    pub connection: ConnectionKey,
    /// When the NAT entry was created, in eighths of a second like
    /// [`ConnectionEntry::expires_at`](crate::ConnectionEntry::expires_at). The value is 0 if this
    /// array entry was never used.
    pub created_at: u32,
    /// Reserved, always 0.
    pub reserved: u32,
}
