//! Reads the transit cluster of a connection, whose wire format is an empty name if there is none.

use crate::admin::{Forwarding, PeerStatus};

impl Forwarding {
    /// Returns the name of the transit cluster, if the connection has one.
    pub fn transit(&self) -> Option<&str> {
        Some(self.via.as_str()).filter(|via| !via.is_empty())
    }
}

impl PeerStatus {
    /// Returns the name of the transit cluster through which this peer is reached, if there is one.
    pub fn transit(&self) -> Option<&str> {
        self.forwarding.as_ref()?.transit()
    }
}
