//! The state of a node's BGP sessions.

use serde::{Deserialize, Serialize};

/// The state of the session between a node and one router.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BgpSessionReport {
    /// The router's IP address, or `gateway` or `gateway6` while the node has no default route.
    pub router: String,
    /// The router's AS number, or `None` if any number is accepted and no session exists.
    pub router_asn: Option<u32>,
    pub local_asn: u32,
    pub is_established: bool,
    /// When `is_established` last changed, in seconds since the Unix epoch.
    pub since: i64,
    /// The number of routes that the node announces in this session.
    pub routes: u32,
    /// Whether the router keeps the routes while the agent restarts.
    pub has_graceful_restart: bool,
    /// Whether the BFD session is up, or `None` if BFD is not configured.
    pub is_bfd_up: Option<bool>,
    /// How often an established session has ended since the agent started.
    pub failures: u64,
    /// Why the last session or connection attempt ended. It stays while the next session lasts.
    pub last_error: String,
}
