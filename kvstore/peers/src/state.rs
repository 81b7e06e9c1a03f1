//! State of the connection to a peer, as `status` and the metrics show it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{ClientView, Growth};

use super::mirror::Counts;

/// The state of the connection to a peer cluster. Only the task that watches that cluster's store
/// updates it.
#[derive(Clone, Debug)]
pub struct PeerState {
    pub phase: Phase,
    /// The ongoing outage of the peer cluster's store, or `None` while that store responds.
    pub outage: Option<Outage>,
    /// Latest known revision of the peer's store.
    pub revision: i64,
    /// The revision of the peer cluster's store up to which all changes have been copied to the
    /// local store.
    pub mirrored_revision: i64,
    /// Whether this replica has compared all of the peer cluster's records with their local copy,
    /// and written the differences.
    pub is_written: bool,
    pub last_response: Option<Instant>,
    /// The round-trip time of the last request to the peer cluster's store.
    pub round_trip: Option<Duration>,
    pub counts: Counts,
    /// Whether only the needed pods and services are requested from the peer.
    pub is_partial: bool,
    /// The growth of the copy for which the local store has no room, if needed records are missing.
    pub refused_growth: Option<Growth>,
    /// The Landbridge version that the peer last published. It is empty until that is known, and for
    /// a cluster that runs Cilium.
    pub version: String,
    /// Why this cluster rejected the record in which the peer lists what it is draining, or `None`
    /// if the record was not rejected.
    pub refused_drains: Option<String>,
    /// The peer's latest report on how the drains of this cluster affect its clients.
    pub clients: Option<Arc<ClientView>>,
    /// Whether the peer's store exceeds the limit on keys below `landbridge/shared/`. If so, this
    /// cluster cannot follow the peer's drains, addresses and certificates.
    pub shares_too_much: bool,
    /// The tunnel through which the peer's store is read, or `None` while it is read directly.
    pub tunnel: Option<TunnelKind>,
}

/// A way to the store of a peer that this cluster cannot connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TunnelKind {
    /// A connection that the peer has opened to this cluster.
    Offer,
    /// A connection that the peer has opened to the transit cluster.
    Transit,
}

/// How far the copying of a peer cluster's records has progressed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It has not yet been verified that the remote store belongs to a cluster with the configured
    /// name and ID.
    Connecting { waiting_for: String },
    /// The copy of the peer's records is incomplete or outdated.
    Syncing { waiting_for: String },
    /// All of the peer cluster's records have been copied to the local cluster.
    Synced,
}

/// A period during which the peer's store does not respond.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    pub since: Instant,
    /// The error message of the last failed request to the peer cluster's store.
    pub message: String,
    /// Whether the last request failed because no trusted CA has signed the store's certificate.
    pub is_untrusted: bool,
}

impl PeerState {
    /// Creates the connection state for a peer cluster whose store has not responded yet.
    pub fn new() -> Self {
        Self {
            phase: Phase::Connecting {
                waiting_for: "the first response of its store".to_owned(),
            },
            outage: None,
            revision: 0,
            mirrored_revision: 0,
            is_written: false,
            last_response: None,
            round_trip: None,
            counts: Counts::default(),
            is_partial: false,
            refused_growth: None,
            version: String::new(),
            refused_drains: None,
            clients: None,
            shares_too_much: false,
            tunnel: None,
        }
    }

    /// Moves the start of the peer's current outage back to `last_response`, a saved time at which
    /// the peer last responded, so that a restart does not reset the outage's duration. Does
    /// nothing if the peer has responded since the restart.
    pub fn extend_outage(&mut self, last_response: Instant) {
        if self.last_response.is_none()
            && let Some(outage) = &mut self.outage
        {
            self.last_response = Some(last_response);
            outage.since = last_response;
        }
    }

    /// Returns whether the peer is reachable and its records are synced.
    pub fn is_synced(&self) -> bool {
        self.outage.is_none() && matches!(self.phase, Phase::Synced)
    }

    /// Returns the state as one of [`PeerState::NAMES`].
    pub fn name(&self) -> &'static str {
        if self.outage.is_some() {
            return "unreachable";
        }

        match self.phase {
            Phase::Connecting { .. } => "connecting",
            Phase::Syncing { .. } => "syncing",
            Phase::Synced => "synced",
        }
    }

    /// Returns why the peer is not synced, or an empty string if it is synced.
    pub fn message(&self, now: Instant) -> String {
        if let Some(outage) = &self.outage {
            let seconds = now.saturating_duration_since(outage.since).as_secs();
            return format!(
                "no response from its store for {seconds} s: {}",
                outage.message
            );
        }

        match &self.phase {
            Phase::Connecting { waiting_for } | Phase::Syncing { waiting_for } => {
                format!("waiting for {waiting_for}")
            }
            Phase::Synced => String::new(),
        }
    }

    /// All names that [`PeerState::name`] returns.
    pub const NAMES: [&str; 4] = ["connecting", "syncing", "synced", "unreachable"];
}

impl Default for PeerState {
    fn default() -> Self {
        Self::new()
    }
}
