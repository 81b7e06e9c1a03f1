//! Inquiries: queries in which a client's node asks a backend's node why traffic went unanswered.
//!
//! ```text
//!  client's node                                   backend's node
//!    a SYN or datagram has no answer ── Inquiry ──►  evaluates its ingress policy for this client
//!    settles it a second later ◄──── InquiryAnswer ─ adds what it has seen of direct server return
//! ```
//!
//! - To the client, a policy drop looks like a dead backend. Only the backend's node has the
//!   policy.
//! - With direct server return, only the backend's node sees UDP replies and ICMP errors.
//!
//! A node can only answer for its own backends. If it does not answer, unanswered traffic counts as
//! a failure, except that UDP with direct server return is not counted at all.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use landbridge_bpf_maps::ConnectResult::{Refused, Responded, Unanswered};
use landbridge_bpf_maps::{BackendKey, ConnectStats};
use serde::{Deserialize, Serialize};

use super::{BackendId, BackendResults, Client, Pair};

/// A query that asks a backend's node why the traffic of one client to that backend went
/// unanswered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Inquiry {
    pub client: InquiryClient,
    pub backend: SocketAddr,
    pub is_udp: bool,
}

/// The client whose traffic went unanswered. The variant determines which source address the
/// backend sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum InquiryClient {
    /// A client whose packets keep their source IP: a pod, or an external client with direct server
    /// return.
    Direct(IpAddr),
    /// The client that got no reply from the backend is the node that sends this query.
    Node,
    /// An external client whose traffic the querying node forwards. A backend on another node sees
    /// the querying node's address as the source.
    Forwarded(IpAddr),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct InquiryAnswer {
    /// Whether the backend's ingress policy drops the client's packets.
    pub is_denied: bool,
    pub datagrams: DatagramCounts,
}

/// The sampled UDP traffic between all external clients and a backend in the last second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DatagramCounts {
    pub requests: u32,
    pub replies: u32,
    pub refusals: u32,
}

/// A message between agents that asks why traffic to a backend went unanswered, or that repeats
/// such a query together with its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InquiryMessage {
    pub inquiry: Inquiry,
    /// What the backend's node knows about the unanswered traffic, or `None` if this message is the
    /// query.
    pub answer: Option<InquiryAnswer>,
}

impl Inquiry {
    pub(super) fn new(pair: Pair, has_dsr: bool) -> Self {
        let client = match pair.client {
            Client::Internal(node) if node == BackendKey::NODE => InquiryClient::Node,
            Client::Internal(pod) => InquiryClient::Direct(pod.into()),
            external if has_dsr => InquiryClient::Direct(external.address().into()),
            external => InquiryClient::Forwarded(external.address().into()),
        };
        Self {
            client,
            backend: pair.backend.socket_address(),
            is_udp: pair.backend.is_udp,
        }
    }

    pub(super) fn backend_id(&self) -> BackendId {
        BackendId {
            address: self.backend.ip().into(),
            port: self.backend.port().to_be_bytes(),
            is_udp: self.is_udp,
        }
    }
}

impl From<DatagramCounts> for BackendResults {
    fn from(counts: DatagramCounts) -> Self {
        ConnectStats::default()
            .with(Unanswered, counts.requests.into())
            .with(Responded, counts.replies.into())
            .with(Refused, counts.refusals.into())
            .into()
    }
}

/// Per-backend UDP statistics of external clients for the last two measurement intervals. They are
/// used to answer other nodes' queries about this node's backends.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentDatagrams {
    current: BTreeMap<BackendId, BackendResults>,
    previous: BTreeMap<BackendId, BackendResults>,
}

impl RecentDatagrams {
    /// Starts a new measurement interval, and records the UDP traffic of external clients per
    /// backend.
    pub(super) fn observe(&mut self, results: impl Iterator<Item = (BackendId, BackendResults)>) {
        self.previous = std::mem::take(&mut self.current);
        for (backend, counts) in results.filter(|(backend, _)| backend.is_udp) {
            *self.current.entry(backend).or_default() += counts;
        }
    }

    pub(super) fn counts(&self, backend: BackendId) -> DatagramCounts {
        let mut sum = BackendResults::default();
        for interval in [&self.current, &self.previous] {
            sum += interval.get(&backend).copied().unwrap_or_default();
        }
        let count = |result| u32::try_from(sum.get(result)).unwrap_or(u32::MAX);
        DatagramCounts {
            requests: count(Unanswered),
            replies: count(Responded),
            refusals: count(Refused),
        }
    }
}
