//! Implements openraft's network interface, which sends Raft messages to other members.

use std::future::{Future, ready};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Response, Status};
use tracing::error;

use super::codec::peer as codec;
use super::codec::{DecodeError, proto};
use super::log::SharedLog;
use super::peers::{Peers, RoundTripTimer, Traffic, TrafficClass};
use super::snapshot::SnapshotFile;
use super::types::{Member, Snapshot, TypeConfig, Vote};
use crate::platform::Platform;
use crate::wal::disk::DiskFile;

/// The maximum number of snapshot bytes in one message.
const CHUNK_BYTES: usize = 256 << 10;

/// Creates the clients through which openraft calls other members.
#[derive(Clone, Debug)]
pub(super) struct Network {
    pub(super) peers: Peers,
    pub(super) log: SharedLog,
    /// Notified when another member reports that this member's snapshot is damaged.
    pub(super) snapshot_damaged: Arc<Notify>,
}

/// A client that sends one category of Raft messages (heartbeats, log entries or snapshots) to one
/// remote member.
#[derive(Clone, Debug)]
pub(super) struct PeerConnection {
    peers: Peers,
    target: u64,
    class: TrafficClass,
    traffic: Arc<Traffic>,
    log: SharedLog,
    snapshot_damaged: Arc<Notify>,
}

impl Network {
    fn connection(&self, target: u64, member: &Member, class: TrafficClass) -> PeerConnection {
        let Self {
            peers,
            log,
            snapshot_damaged,
        } = self.clone();
        peers.set_urls(target, &member.peer_urls);
        let traffic = peers.traffic(target);
        PeerConnection {
            peers,
            target,
            class,
            traffic,
            log,
            snapshot_damaged,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, member: &Member) -> PeerConnection {
        self.connection(target, member, TrafficClass::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, member: &Member) -> PeerConnection {
        self.connection(target, member, TrafficClass::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, member: &Member) -> PeerConnection {
        self.connection(target, member, TrafficClass::Snapshot)
    }
}

impl PeerConnection {
    fn unreachable(reason: impl ToString) -> Unreachable<TypeConfig> {
        Unreachable::from_string(reason)
    }

    fn failed(&self, status: &Status) -> Unreachable<TypeConfig> {
        let error = self.peers.call_error(status).to_string();
        self.traffic.record_error(error.clone());
        Self::unreachable(error)
    }

    /// Waits up to `time_limit` for the response to a call to another member, and records the
    /// success or failure in that member's traffic statistics.
    async fn response<T>(
        &self,
        time_limit: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Unreachable<TypeConfig>> {
        match timeout(time_limit, call).await {
            Ok(Ok(response)) => {
                self.traffic.record_success();
                Ok(response.into_inner())
            }
            Ok(Err(status)) => Err(self.failed(&status)),
            Err(_) => {
                let error = "the member did not answer in time".to_owned();
                self.traffic.record_error(error.clone());
                Err(Self::unreachable(error))
            }
        }
    }

    async fn request_vote(
        &self,
        request: &VoteRequest<TypeConfig>,
        time_limit: Duration,
        is_pre_vote: bool,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.peers.client(self.target, TrafficClass::Control);
        let request = self
            .peers
            .request(self.target, codec::vote_request_to_proto(request));
        let response = if is_pre_vote {
            self.response(time_limit, client.pre_vote(request)).await?
        } else {
            self.response(time_limit, client.vote(request)).await?
        };
        decoded(codec::vote_response_from_proto(response))
    }

    /// Interrupts log replication if the entries that would follow `request` have been purged,
    /// which openraft does not notice by itself. Returns whether the entries were purged.
    fn interrupt_if_purged(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let is_purged = self.class == TrafficClass::Log
            && request.entries.is_empty()
            && request.prev_log_id < self.log.lock().purged;
        if is_purged {
            self.peers.interrupt_replication(self.target);
        }
        is_purged
    }

    /// Decodes a member's responses to append requests, until `interrupted` is cancelled.
    fn decode_append_responses(
        self,
        responses: tonic::Streaming<proto::AppendResponse>,
        timer: Option<RoundTripTimer>,
        interrupted: CancellationToken,
    ) -> BoxStream<'static, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>> {
        let responses = responses.take_until(interrupted.clone().cancelled_owned());
        let responses = responses.map(move |response| match response {
            Ok(response) => {
                if let Some(timer) = &timer {
                    timer.response_received();
                }
                decoded(codec::appended_from_proto(response))
            }
            Err(status) => Err(self.failed(&status).into()),
        });

        // End an interrupted replication stream with an error. Otherwise openraft would retry the
        // same log entries.
        let interruption = stream::once(async move { interrupted.is_cancelled() });
        let interruption = interruption.filter(|is_cancelled| ready(*is_cancelled));
        responses
            .chain(interruption.map(|_| Err(too_far_behind_error().into())))
            .boxed()
    }
}

fn too_far_behind_error() -> Unreachable<TypeConfig> {
    PeerConnection::unreachable("the member is too far behind for the log, it gets a snapshot")
}

fn decoded<T>(message: Result<T, DecodeError>) -> Result<T, RPCError<TypeConfig>> {
    message.map_err(|error| RPCError::Unreachable(PeerConnection::unreachable(error)))
}

impl RaftNetworkV2<TypeConfig> for PeerConnection {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let mut responses = self.stream_append(stream::iter([request]), option).await?;
        match responses.next().await {
            Some(response) => response,
            None => Err(Self::unreachable("the member did not answer").into()),
        }
    }

    /// Streams log entries or heartbeats to the remote member, and returns its responses.
    ///
    /// Log replication is interrupted with an error if the member needs entries that the leader
    /// has purged, so that openraft sends a snapshot instead.
    fn stream_append<S>(
        &mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<
        '_,
        Result<
            BoxStream<'_, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let interrupted = match self.class {
            TrafficClass::Log => self.peers.replication_token(self.target),
            // The token interrupts a stream when the log entries that it needs have been purged.
            // Heartbeats and snapshots need no entries, so they get a token that never fires.
            TrafficClass::Control | TrafficClass::Snapshot => CancellationToken::new(),
        };

        let connection = self.clone();
        let mut input =
            input.take_while(move |request| ready(!connection.interrupt_if_purged(request)));

        Box::pin(async move {
            // After a failure openraft delays the first request. Connect only when there is a request.
            // Otherwise this would reconnect without a pause while the member is down.
            let Some(first_request) = input.next().await else {
                return if interrupted.is_cancelled() {
                    Err(too_far_behind_error().into())
                } else {
                    Ok(stream::empty().boxed())
                };
            };
            let requests = stream::once(async { first_request }).chain(input);

            // Measure the round-trip time only for heartbeats, which use the control connection.
            let timer = (self.class == TrafficClass::Control)
                .then(|| RoundTripTimer::new(Arc::clone(&self.traffic)));
            let request_timer = timer.clone();
            let requests = requests.map(move |request| {
                if let Some(timer) = &request_timer {
                    timer.request_sent();
                }
                codec::append_to_proto(&request)
            });

            let request = self.peers.request(self.target, requests);
            let mut client = self.peers.client(self.target, self.class);
            // The timeout covers only opening the stream. After that, keep-alives detect a silent
            // connection.
            let responses = self
                .response(self.peers.election_timeout(), client.append(request))
                .await?;

            Ok(self
                .clone()
                .decode_append_responses(responses, timer, interrupted))
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(&request, option.soft_ttl(), false).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(&request, option.soft_ttl(), true).await
    }

    /// Streams a snapshot to the remote member, first its metadata and then the file in chunks, and
    /// waits until the member has installed the snapshot or `cancel` completes.
    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let unreadable =
            |error: io::Error| Self::unreachable(format!("cannot read the snapshot: {error}"));
        let file = snapshot.snapshot.file;
        let length = file.len().map_err(unreadable)?;
        let meta = codec::snapshot_meta_to_proto(&vote, &snapshot.meta, length);
        let meta_chunk = proto::SnapshotChunk {
            meta: Some(meta),
            bytes: Bytes::new(),
        };

        // Record progress with each chunk, so that the leader keeps the log entries that the member
        // will need after the snapshot.
        let index = snapshot.meta.last_log_id.map_or(0, |last| last.index);
        let transfer = Arc::new(SnapshotTransfer {
            peers: self.peers.clone(),
            target: self.target,
            index,
        });
        let progress_tracker = Arc::clone(&transfer);
        let chunks =
            stream::once(async { meta_chunk }).chain(chunks(self.peers.platform().clone(), file));
        let chunks = chunks.inspect(move |_| progress_tracker.record_progress());

        let mut client = self.peers.client(self.target, TrafficClass::Snapshot);
        let call = client.install_snapshot(self.peers.request(self.target, chunks));
        let response = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            response = call => response,
        };
        drop(transfer);

        let response = response.map_err(|status| {
            // The receiver reports a corrupt snapshot as `DataLoss`. Request a new snapshot then.
            if status.code() == Code::DataLoss {
                let path = snapshot.snapshot.path.display();
                error!(%path, "the snapshot is damaged: writing another one");
                self.snapshot_damaged.notify_one();
            }
            self.failed(&status)
        })?;
        let vote = codec::installed_from_proto(response.into_inner()).map_err(Self::unreachable)?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.peers.client(self.target, TrafficClass::Control);
        let request = self
            .peers
            .request(self.target, codec::transfer_to_proto(&request));
        self.response(option.soft_ttl(), client.transfer_leader(request))
            .await?;
        Ok(Ok(()))
    }

    fn backoff(&self) -> Option<Backoff> {
        // Keep the reconnect delay short, so that a restarted member hears from the leader before
        // it starts an election.
        let max_delay = self.peers.election_timeout() / 4;
        Some(Backoff::new(std::iter::repeat_with(move || {
            max_delay.mul_f64(0.5 + fastrand::f64() / 2.0)
        })))
    }
}

/// Tracks the transfer of a snapshot to a member. Dropping the value marks the transfer as ended.
struct SnapshotTransfer {
    peers: Peers,
    target: u64,
    /// The index of the last log entry that the snapshot covers.
    index: u64,
}

impl SnapshotTransfer {
    fn record_progress(&self) {
        self.peers.set_transfer(self.target, Some(self.index));
    }
}

impl Drop for SnapshotTransfer {
    fn drop(&mut self) {
        self.peers.set_transfer(self.target, None);
    }
}

/// Streams a snapshot file in chunks. A read error ends the stream early, which the receiver
/// detects because it knows the file length.
fn chunks(
    platform: Platform,
    file: Arc<dyn DiskFile>,
) -> impl Stream<Item = proto::SnapshotChunk> + Send + 'static {
    stream::unfold((file, 0), move |(file, offset)| {
        let platform = platform.clone();
        async move {
            let read = platform.blocking(move || {
                let mut bytes = vec![0; CHUNK_BYTES];
                let read = file.read_at(&mut bytes, offset)?;
                bytes.truncate(read);
                io::Result::Ok((bytes, file))
            });
            let (bytes, file) = read.await.ok()?.ok()?;
            if bytes.is_empty() {
                return None;
            }

            let next_offset = offset + bytes.len() as u64;
            let chunk = proto::SnapshotChunk {
                meta: None,
                bytes: bytes.into(),
            };
            Some((chunk, (file, next_offset)))
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Poll;

    use super::*;
    use crate::engine::identity::Identity;
    use crate::engine::log::{LogStore, MemoryLog};

    #[tokio::test]
    async fn no_connection_is_attempted_before_there_is_a_request() {
        let dir = tempfile::tempdir().unwrap();
        let timeout = Duration::from_secs(10);
        let identity = Identity {
            cluster_id: 1,
            member_id: 1,
            alone: true,
        };
        let peers = Peers::new(
            identity,
            None,
            Platform::default(),
            timeout,
            CancellationToken::new(),
        );
        let url = format!("unix://{}", dir.path().join("missing").display());
        let member = Member {
            name: "down".to_owned(),
            peer_urls: vec![url],
            is_learner: false,
        };
        let (_, log, _) = LogStore::new(MemoryLog::default());
        let network = Network {
            peers,
            log,
            snapshot_damaged: Arc::default(),
        };
        let mut connection = network.connection(2, &member, TrafficClass::Log);
        let is_polled = Arc::new(AtomicBool::new(false));
        let polled = Arc::clone(&is_polled);
        let requests = stream::poll_fn(move |_| {
            polled.store(true, Ordering::Relaxed);
            Poll::Ready(None)
        });
        assert!(
            connection
                .stream_append(requests, RPCOption::new(timeout))
                .await
                .is_ok()
        );
        assert!(is_polled.load(Ordering::Relaxed));
    }
}
