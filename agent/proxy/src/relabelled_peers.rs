//! Decides when to probe the connections of pods whose labels, and thus identity, have changed.
//!
//! The proxy learns a new identity from the client's packets, and an idle client sends none. So the proxy sends a TCP keep-alive
//! probe, whose reply carries the identity.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

/// How many TCP keep-alive probes are sent to a relabelled pod, to learn its new security identity
/// from the replies. One is not enough, because the pod's own node may get the new identity later
/// than this node.
const PROBES: u32 = 4;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct RelabelledPeers {
    remaining_probes: HashMap<IpAddr, u32>,
    last_probe: Option<Instant>,
}

impl RelabelledPeers {
    pub(crate) fn add(&mut self, peers: Vec<IpAddr>) {
        self.remaining_probes
            .extend(peers.into_iter().map(|peer| (peer, PROBES)));
    }

    /// Returns the IPs of the relabelled pods that are due for a TCP keep-alive probe, if any.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<HashSet<IpAddr>> {
        let is_too_early = self
            .last_probe
            .is_some_and(|last| now < last + PROBE_INTERVAL);
        if self.remaining_probes.is_empty() || is_too_early {
            return None;
        }
        self.last_probe = Some(now);

        let peers = self.remaining_probes.keys().copied().collect();
        self.remaining_probes.retain(|_, remaining| {
            *remaining -= 1;
            *remaining > 0
        });
        Some(peers)
    }
}
