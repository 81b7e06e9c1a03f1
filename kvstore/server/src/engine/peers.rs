//! Manages the gRPC connections and calls between the members of a store cluster.
//!
//! ```text
//! network, forward, reads ─► Peers: a channel per member and traffic class ─► link ─► other member
//! listen ─► link ─► service ─► openraft, proposals, reads, leases
//! ```
//!
//! Invariants:
//! - Each traffic class has a connection of its own, so that large messages do not delay heartbeats.
//! - A connection is closed after it has been silent for an election timeout, and not earlier.
//!   Snapshot connections may be silent for longer.
//! - Each call names its cluster and its target. A call for another cluster or member is refused.

mod link;
mod listen;
mod partition;
mod service;
mod tls;
mod traffic;

pub(super) use listen::{PeerListener, bind, serve};
pub use partition::{Direction, Partition};
pub(super) use service::PeerService;
pub(super) use traffic::RoundTripTimer;
pub use traffic::Traffic;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use self::traffic::ByteCounter;
use super::MemberError;
use super::codec::proto::change_members_request::Change;
use super::codec::proto::leader_response::Answer;
use super::codec::proto::peer_client::PeerClient;
use super::codec::proto::{ChangeMembersRequest, MembersRequest, MembersResponse};
use super::identity::Identity;
use crate::platform::Platform;
use crate::tls_settings::PeerTls;

/// The gRPC metadata keys for the cluster ID, the target member and the sending member.
const CLUSTER: &str = "landbridge-cluster";
const TO: &str = "landbridge-to";
const FROM: &str = "landbridge-from";
/// The sender ID used in calls from a member that has not joined the cluster and has no ID yet.
const NO_MEMBER: u64 = 0;
/// The error message returned to a caller that has been removed from the cluster.
const REMOVED: &str = "the member has been permanently removed from the cluster";
/// The number of election timeouts for which a connection that carries Raft snapshots may be silent
/// before it is closed. It needs extra time because a keep-alive may be queued behind up to
/// [`STREAM_WINDOW`] bytes of a snapshot.
const SNAPSHOT_SILENCE: u32 = 5;
/// HTTP/2 flow control windows in bytes.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;

/// A category of calls between members. Calls in the same category share a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TrafficClass {
    /// Small, latency-sensitive calls: Raft heartbeats, votes, read index requests and lease calls.
    Control,
    /// Calls that replicate log entries or forward batches of requests to the leader.
    Log,
    Snapshot,
}

/// Why a call to another member failed.
#[derive(Clone, Debug)]
pub(super) enum CallError {
    /// The other member could not be reached, so the call was not sent.
    Unreachable(String),
    /// The outcome is unknown: the other member may have processed the call.
    Unknown(String),
    /// The call was refused because the local member has been removed from the cluster.
    Removed,
}

impl fmt::Display for CallError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(reason) | Self::Unknown(reason) => formatter.write_str(reason),
            Self::Removed => formatter.write_str(REMOVED),
        }
    }
}

/// A snapshot that is being sent to a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    /// The index of the last log entry that the snapshot covers.
    pub(super) index: u64,
    /// When the most recent chunk of the snapshot was sent.
    pub(super) progress: Instant,
}

/// Connections to the other members. Cheap to clone.
#[derive(Clone)]
pub(super) struct Peers(Arc<Inner>);

struct Inner {
    identity: Identity,
    tls: Option<PeerTls>,
    platform: Platform,
    election_timeout: Duration,
    urls: RwLock<BTreeMap<u64, Vec<String>>>,
    channels: Mutex<BTreeMap<(u64, TrafficClass), Channel>>,
    partition: Partition,
    traffic: Mutex<BTreeMap<u64, Arc<Traffic>>>,
    /// For each member, a token that is cancelled to end the replication stream to that member.
    replication: Mutex<BTreeMap<u64, CancellationToken>>,
    transfers: Mutex<BTreeMap<u64, Transfer>>,
    started: Instant,
    /// The time of the last contact with a leader in milliseconds since `started`, or 0 if there
    /// was none.
    leader_contact: AtomicU64,
    /// A token that is cancelled when this member has been removed from the cluster.
    removed: CancellationToken,
    /// A token that closes all connections to other members when it is cancelled.
    stop: CancellationToken,
}

impl Inner {
    /// Connects to `member` at its current peer URLs, unless a simulated partition blocks it.
    async fn dial_member(&self, member: u64, counter: ByteCounter) -> std::io::Result<link::Link> {
        let urls = self
            .urls
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&member)
            .cloned();
        let partition = &self.partition;
        if partition.is_cut(member, Direction::To) || partition.is_cut(member, Direction::From) {
            return Err(std::io::ErrorKind::HostUnreachable.into());
        }

        let urls = urls.unwrap_or_default();
        let link = link::dial(&urls, self.tls.as_ref(), &self.platform, &self.stop).await?;
        Ok(link
            .with_partition(partition.clone(), member)
            .with_counter(counter))
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Peers")
            .field("identity", &self.0.identity)
            .finish_non_exhaustive()
    }
}

impl Peers {
    pub(super) fn new(
        identity: Identity,
        tls: Option<PeerTls>,
        platform: Platform,
        election_timeout: Duration,
        stop: CancellationToken,
    ) -> Self {
        Self(Arc::new(Inner {
            identity,
            tls,
            platform,
            election_timeout,
            urls: RwLock::default(),
            channels: Mutex::default(),
            partition: Partition::default(),
            traffic: Mutex::default(),
            replication: Mutex::default(),
            transfers: Mutex::default(),
            started: Instant::now(),
            leader_contact: AtomicU64::new(0),
            removed: CancellationToken::new(),
            stop,
        }))
    }

    pub(super) fn platform(&self) -> &Platform {
        &self.0.platform
    }

    pub(super) fn election_timeout(&self) -> Duration {
        self.0.election_timeout
    }

    pub(super) fn uptime(&self) -> Duration {
        self.0.started.elapsed()
    }

    /// Records that the leader has just called this member.
    pub(super) fn record_leader_contact(&self) {
        let millis = u64::try_from(self.uptime().as_millis()).unwrap_or(u64::MAX);
        self.0
            .leader_contact
            .store(millis.max(1), Ordering::Relaxed);
    }

    /// Returns the value of [`Self::uptime`] at the time when a leader last called this member.
    pub(super) fn last_leader_contact(&self) -> Option<Duration> {
        let millis = self.0.leader_contact.load(Ordering::Relaxed);
        (millis > 0).then(|| Duration::from_millis(millis))
    }

    /// Returns whether the leader has contacted this member within the last election timeout.
    pub(super) fn has_leader_contact(&self) -> bool {
        self.last_leader_contact()
            .is_some_and(|contact| self.uptime() <= contact + self.0.election_timeout)
    }

    pub(super) fn partition(&self) -> Partition {
        self.0.partition.clone()
    }

    /// Returns the statistics of the traffic with one member.
    pub(super) fn traffic(&self, member: u64) -> Arc<Traffic> {
        let mut traffic = self
            .0
            .traffic
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        Arc::clone(traffic.entry(member).or_default())
    }

    /// Returns the traffic statistics of every member that this member has communicated with.
    pub(super) fn all_traffic(&self) -> BTreeMap<u64, Arc<Traffic>> {
        self.0
            .traffic
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns a token that is cancelled when log replication to `member` has to be interrupted.
    pub(super) fn replication_token(&self, member: u64) -> CancellationToken {
        let mut tokens = self
            .0
            .replication
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        tokens.entry(member).or_default().clone()
    }

    /// Cancels the Raft log replication stream to `member`. Returns false if there is nothing to
    /// cancel, because no stream has been started since the previous call.
    pub(super) fn interrupt_replication(&self, member: u64) -> bool {
        let token = self
            .0
            .replication
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&member);
        token.iter().for_each(CancellationToken::cancel);
        token.is_some()
    }

    /// Records progress in sending a Raft snapshot to `member`. `index` is the snapshot's last log
    /// index, or `None` once the transfer has ended.
    pub(super) fn set_transfer(&self, member: u64, index: Option<u64>) {
        let mut transfers = self
            .0
            .transfers
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        match index {
            Some(index) => drop(transfers.insert(
                member,
                Transfer {
                    index,
                    progress: Instant::now(),
                },
            )),
            None => drop(transfers.remove(&member)),
        }
    }

    /// Returns the progress of the snapshot transfer to `member`, if a transfer is running.
    pub(super) fn transfer(&self, member: u64) -> Option<Transfer> {
        self.0
            .transfers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&member)
            .copied()
    }

    /// Returns whether this member has learned that it was removed from the cluster.
    pub(super) fn is_removed(&self) -> bool {
        self.0.removed.is_cancelled()
    }

    pub(super) fn set_removed(&self) {
        self.0.removed.cancel();
    }

    /// Waits until this member knows that it was removed.
    pub(super) async fn removed(&self) {
        self.0.removed.cancelled().await;
    }

    /// Sets the peer URLs of a member.
    pub(super) fn set_urls(&self, member: u64, urls: &[String]) {
        let mut urls_by_member = self.0.urls.write().unwrap_or_else(PoisonError::into_inner);
        if urls_by_member
            .get(&member)
            .is_none_or(|known_urls| known_urls != urls)
        {
            urls_by_member.insert(member, urls.to_vec());
        }
    }

    /// Returns a gRPC client for calls to `member`. The client connects on first use.
    pub(super) fn client(&self, member: u64, class: TrafficClass) -> PeerClient<Channel> {
        let mut channels = self
            .0
            .channels
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let channel = channels
            .entry((member, class))
            .or_insert_with(|| self.channel(member, class));
        // Disable the gRPC message size limits, because other members are trusted.
        PeerClient::new(channel.clone())
            .max_decoding_message_size(usize::MAX)
            .max_encoding_message_size(usize::MAX)
    }

    /// Creates a gRPC channel to `member` that connects on first use, and that detects a dead
    /// connection with HTTP/2 keep-alives.
    fn channel(&self, member: u64, class: TrafficClass) -> Channel {
        let timeout = self.0.election_timeout;
        let silence_in_election_timeouts = if class == TrafficClass::Snapshot {
            SNAPSHOT_SILENCE
        } else {
            1
        };

        let inner = Arc::clone(&self.0);
        let counter = ByteCounter::new(self.traffic(member));
        let connector = tower::service_fn(move |_| {
            let inner = Arc::clone(&inner);
            let counter = counter.clone();
            async move { inner.dial_member(member, counter).await.map(TokioIo::new) }
        });

        // The endpoint URI is a placeholder, because the connector looks up the member's URLs.
        Endpoint::from_static("http://peer")
            .connect_timeout(timeout)
            .http2_keep_alive_interval(timeout / 2)
            // Wait at least an election timeout for a keep-alive response. A shorter timeout could
            // close the connection to a busy member and lose the calls in flight.
            .keep_alive_timeout(timeout * silence_in_election_timeouts)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .connect_with_connector_lazy(connector)
    }

    /// Wraps `message` in a request from this member to the member `to`.
    pub(super) fn request<T>(&self, to: u64, message: T) -> Request<T> {
        let Identity {
            cluster_id,
            member_id,
            ..
        } = self.0.identity;
        with_ids(message, cluster_id, to, member_id)
    }

    /// Classifies the error of a call. Also marks this member as removed if the error says so.
    pub(super) fn call_error(&self, status: &Status) -> CallError {
        if status.message() == REMOVED {
            self.set_removed();
            return CallError::Removed;
        }

        let cause = std::error::Error::source(status);
        // Report the last cause in the error chain, which is the underlying connection error.
        let causes: Vec<_> = std::iter::successors(cause, |cause| cause.source()).collect();
        let reason = causes
            .last()
            .map_or_else(|| status.message().to_owned(), ToString::to_string);
        if causes.iter().any(|cause| cause.is::<tonic::ConnectError>()) {
            return CallError::Unreachable(reason);
        }
        CallError::Unknown(format!("{}: {reason}", status.code()))
    }
}

/// Parses the hexadecimal cluster ID or member ID stored under `key` in a call's gRPC metadata.
fn id_from(metadata: &MetadataMap, key: &str) -> Option<u64> {
    u64::from_str_radix(metadata.get(key)?.to_str().ok()?, 16).ok()
}

/// Asks the member at `urls` for the members of its cluster.
pub(super) async fn ask_members(
    urls: &[String],
    tls: Option<&PeerTls>,
    platform: &Platform,
    timeout: Duration,
) -> Result<MembersResponse, String> {
    let stop = CancellationToken::new();
    let channel = channel_to(urls, tls, platform, timeout, &stop);
    let _close_on_return = stop.drop_guard();
    let members = PeerClient::new(channel).members(MembersRequest {}).await;
    members
        .map(tonic::Response::into_inner)
        .map_err(|status| status.message().to_owned())
}

/// Sends a membership change to the Raft leader at `urls`. This is used by a member that has not
/// joined the cluster yet, and so has no member ID.
pub(super) async fn change_members_of(
    urls: &[String],
    tls: Option<&PeerTls>,
    platform: &Platform,
    timeout: Duration,
    cluster_id: u64,
    leader_id: u64,
    change: Change,
) -> Result<(), String> {
    let stop = CancellationToken::new();
    let channel = channel_to(urls, tls, platform, timeout, &stop);
    let _close_on_return = stop.drop_guard();

    let message = ChangeMembersRequest {
        change: Some(change),
    };
    let request = with_ids(message, cluster_id, leader_id, NO_MEMBER);
    let answer = PeerClient::new(channel).change_members(request).await;
    match answer
        .map_err(|status| status.message().to_owned())?
        .into_inner()
        .answer
    {
        Some(Answer::MemberId(_)) => Ok(()),
        Some(Answer::Refusal(refusal)) => Err(MemberError::from_code(refusal.code).to_string()),
        _ => Err("the member is no longer the leader".to_owned()),
    }
}

/// Creates a short-lived gRPC channel to the member at `urls`, for use before the local member has
/// started. Cancelling `stop` closes the channel.
fn channel_to(
    urls: &[String],
    tls: Option<&PeerTls>,
    platform: &Platform,
    timeout: Duration,
    stop: &CancellationToken,
) -> Channel {
    let urls = urls.to_vec();
    let tls = tls.cloned();
    let platform = platform.clone();
    let stop = stop.clone();
    let connector = tower::service_fn(move |_| {
        let urls = urls.clone();
        let tls = tls.clone();
        let platform = platform.clone();
        let stop = stop.clone();
        async move {
            Ok::<_, std::io::Error>(TokioIo::new(
                link::dial(&urls, tls.as_ref(), &platform, &stop).await?,
            ))
        }
    });

    Endpoint::from_static("http://peer")
        .connect_timeout(timeout)
        .timeout(timeout)
        .connect_with_connector_lazy(connector)
}

/// Wraps `message` in a request whose metadata names the cluster, the target and the sender.
fn with_ids<T>(message: T, cluster: u64, to: u64, from: u64) -> Request<T> {
    let mut request = Request::new(message);
    for (key, id) in [(CLUSTER, cluster), (TO, to), (FROM, from)] {
        let value = AsciiMetadataValue::try_from(format!("{id:016x}"));
        request
            .metadata_mut()
            .insert(key, value.expect("digits are ASCII"));
    }
    request
}
