//! How a cluster's local view of a peer differs from what the peer really has.
//!
//! Between clusters, everything is real. Inside a cluster, everything about a peer is local: the
//! [`Peer`](crate::Peer) record, the copies of the peer's records and the BPF maps all hold the
//! local view. Only the code at the edges needs a [`Translation`], that is, admission for records,
//! the tunnel interface for packets, and the proxy for certificates.
//!
//! A version that does not know translations finds that the peer's records do not match the agreed
//! values, and refuses them.

use serde::{Deserialize, Serialize};

/// The differences between this cluster's view of a peer and the peer itself. Most peers have
/// none, which is the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Translation {
    /// The ID that the peer has given itself, if this cluster numbers the peer differently because
    /// that ID was taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub real_id: Option<u16>,
}

impl Translation {
    /// Whether this cluster sees the peer as it is.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
