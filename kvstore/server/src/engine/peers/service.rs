//! The gRPC service for other members.

use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use futures_util::stream::{Stream, StreamExt, unfold};
use landbridge_daemon::chain;
use landbridge_kvstore_store::{HashKv, LeaseId};
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{Fatal, RaftError};
use tonic::{Request, Response, Status, Streaming};
use tracing::warn;

use super::traffic::ByteCounter;
use super::{CLUSTER, FROM, NO_MEMBER, REMOVED, TO, id_from};
use crate::engine::codec::proto::{self, change_members_request::Change, leader_response::Answer};
use crate::engine::codec::{DecodeError, batch_from_proto, peer as codec};
use crate::engine::membership::MemberError;
use crate::engine::snapshot::{self, SnapshotFile};
use crate::engine::state_machine::State;
use crate::engine::types::{Proposal, Snapshot, TypeConfig};
use crate::engine::{Engine, Inner, ProposeError, ReadError, SnapshotError};
use crate::platform::Platform;
use crate::wal::disk::{Access, DiskFile};

type AppendResponses = Pin<Box<dyn Stream<Item = Result<proto::AppendResponse, Status>> + Send>>;

/// Handles the RPCs of the other Raft members. It does not keep the store engine alive, and fails
/// all calls once the engine is gone.
#[derive(Clone, Debug)]
pub(in crate::engine) struct PeerService(Weak<Inner>);

impl PeerService {
    pub(in crate::engine) fn new(engine: &Engine) -> Self {
        Self(Arc::downgrade(&engine.0))
    }

    fn engine(&self) -> Result<Engine, Status> {
        self.0.upgrade().map(Engine).ok_or_else(stopped)
    }

    /// Checks that a call is addressed to this cluster and member, and that its sender has not been
    /// removed from the cluster. Returns the engine that serves the call.
    fn check_call<T>(&self, request: &Request<T>) -> Result<Engine, Status> {
        let engine = self.engine()?;
        let metadata = request.metadata();
        let identity = engine.0.identity;
        let refused = |text: String| {
            warn!(reason = text, "refused a call from another member");
            Err(Status::failed_precondition(text))
        };

        match (
            id_from(metadata, CLUSTER),
            id_from(metadata, TO),
            id_from(metadata, FROM),
        ) {
            (Some(cluster), _, _) if cluster != identity.cluster_id => refused(format!(
                "cluster ID mismatch: this is {:016x}, and not {cluster:016x}",
                identity.cluster_id
            )),
            (_, Some(to), _) if to != identity.member_id => refused(format!(
                "member ID mismatch: this is {:016x}, and not {to:016x}",
                identity.member_id
            )),
            (Some(_), Some(_), Some(from)) => {
                if engine.0.shared.state().members.removed.contains(&from) {
                    return Err(Status::failed_precondition(REMOVED));
                }

                // Attribute the connection's bytes to the sending member in the peer traffic
                // metrics.
                if from != NO_MEMBER
                    && let Some(counter) = request.extensions().get::<ByteCounter>()
                {
                    counter.set_member(|| engine.0.peers.traffic(from));
                }
                Ok(engine)
            }
            _ => Err(Status::invalid_argument(
                "the metadata of the call are missing",
            )),
        }
    }

    async fn answer_vote(
        &self,
        request: Request<proto::VoteRequest>,
        is_pre_vote: bool,
    ) -> Result<Response<proto::VoteResponse>, Status> {
        let engine = self.check_call(&request)?;
        let own_vote = engine.0.server_metrics.borrow_watched().vote;
        let request =
            codec::vote_request_from_proto(request.into_inner(), own_vote).map_err(malformed)?;
        if request.last_log_id.is_some_and(|last| last.index > 0) {
            refuse_without_data(&engine)?;
        }

        let raft = &engine.0.raft;
        let response = if is_pre_vote {
            raft.pre_vote(request).await
        } else {
            raft.vote(request).await
        };
        let response = response.map_err(|error| match error {
            RaftError::Fatal(fatal) => ended(&fatal),
        })?;
        Ok(Response::new(codec::vote_response_to_proto(&response)))
    }
}

/// Refuses a Raft RPC until the leader has confirmed that this member is new. A member that starts
/// without data cannot tell by itself whether it is new or has lost its log and votes.
fn refuse_without_data(engine: &Engine) -> Result<(), Status> {
    if engine.may_have_lost_data() {
        return Err(Status::unavailable(
            "the leader has not confirmed yet that this member starts for the first time",
        ));
    }
    Ok(())
}

fn stopped() -> Status {
    Status::unavailable("the member is stopping")
}

fn ended(fatal: &Fatal<TypeConfig>) -> Status {
    Status::unavailable(fatal.to_string())
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "the signature that `map_err` needs"
)]
fn malformed(error: DecodeError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn answer(answer: Answer) -> Response<proto::LeaderResponse> {
    Response::new(proto::LeaderResponse {
        answer: Some(answer),
    })
}

fn not_leader(engine: &Engine) -> Answer {
    Answer::NotLeader(proto::NotLeader {
        leader: engine.leader().unwrap_or(0),
    })
}

fn read_failed(engine: &Engine, error: &ReadError) -> Result<Answer, Status> {
    match error {
        ReadError::NoLeader | ReadError::NotLeader { .. } => Ok(not_leader(engine)),
        error => Err(Status::unavailable(error.to_string())),
    }
}

#[tonic::async_trait]
impl proto::peer_server::Peer for PeerService {
    type AppendStream = AppendResponses;

    /// Passes the leader's stream of log entries or heartbeats to openraft, and streams the results
    /// back.
    async fn append(
        &self,
        request: Request<Streaming<proto::AppendRequest>>,
    ) -> Result<Response<AppendResponses>, Status> {
        let engine = self.check_call(&request)?;
        refuse_without_data(&engine)?;

        let traffic = engine
            .0
            .peers
            .traffic(id_from(request.metadata(), FROM).unwrap_or(0));
        // The stream ends at the first invalid request. Then the responses end, too, and the leader
        // reconnects.
        let stream_state = (request.into_inner(), engine.0.peers.clone(), traffic);
        let requests = unfold(stream_state, |(mut requests, peers, traffic)| async move {
            let count_failure = || traffic.received_failures.add(1);
            let request = requests
                .message()
                .await
                .inspect_err(|_| count_failure())
                .ok()??;
            peers.record_leader_contact();
            let request = codec::append_from_proto(request).inspect_err(|error| {
                count_failure();
                warn!(%error, "received invalid entries from the leader");
            });
            Some((request.ok()?, (requests, peers, traffic)))
        });

        let answers = engine.0.raft.stream_append(Box::pin(requests));
        let answers = answers.map(|answer| match answer {
            Ok(result) => Ok(codec::appended_to_proto(&result)),
            Err(fatal) => Err(ended(&fatal)),
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn vote(
        &self,
        request: Request<proto::VoteRequest>,
    ) -> Result<Response<proto::VoteResponse>, Status> {
        self.answer_vote(request, false).await
    }

    async fn pre_vote(
        &self,
        request: Request<proto::VoteRequest>,
    ) -> Result<Response<proto::VoteResponse>, Status> {
        self.answer_vote(request, true).await
    }

    /// Receives the leader's snapshot into a temporary file, validates it, and has openraft install
    /// it. The first chunk of the stream carries the snapshot metadata.
    async fn install_snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotChunk>>,
    ) -> Result<Response<proto::InstallSnapshotResponse>, Status> {
        let engine = self.check_call(&request)?;
        refuse_without_data(&engine)?;

        let mut chunks = request.into_inner();
        let first_chunk_meta = chunks.message().await?.and_then(|chunk| chunk.meta);
        let meta = first_chunk_meta
            .ok_or_else(|| Status::invalid_argument("the metadata of the snapshot are missing"))?;
        let length = meta.length;
        let (vote, meta) = codec::snapshot_meta_from_proto(meta).map_err(malformed)?;

        let platform = engine.0.snapshots.platform.clone();
        let path = engine
            .0
            .snapshots
            .dir
            .join(format!("received-{:016x}.tmp", fastrand::u64(..)));
        let received = ReceivedFile { platform, path };
        let file = received.write(chunks, length).await?;

        // Validate the snapshot first. openraft purges the log before it installs the snapshot, and
        // a member with neither a log nor a valid snapshot cannot start.
        let state = received.read(Arc::clone(&file)).await?;
        let snapshot = SnapshotFile {
            path: received.path.clone(),
            file,
            state: Some(Box::new(state)),
        };
        let snapshot = Snapshot { meta, snapshot };

        let installed = engine.0.raft.install_full_snapshot(vote, snapshot).await;
        let response = installed.map_err(|fatal| ended(&fatal))?;
        Ok(Response::new(codec::installed_to_proto(&response.vote)))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderResponse>, Status> {
        let engine = self.check_call(&request)?;
        let request = codec::transfer_from_proto(request.into_inner()).map_err(malformed)?;
        let outcome = engine
            .0
            .raft
            .handle_transfer_leader(request)
            .await
            .map_err(|fatal| ended(&fatal))?;
        outcome.map_err(|error| Status::aborted(error.to_string()))?;
        Ok(Response::new(proto::TransferLeaderResponse {}))
    }

    async fn forward(
        &self,
        request: Request<proto::ForwardRequest>,
    ) -> Result<Response<proto::LeaderResponse>, Status> {
        let engine = self.check_call(&request)?;
        let batch = request
            .into_inner()
            .batch
            .ok_or_else(|| Status::invalid_argument("no batch"))?;
        let batch = batch_from_proto(batch).map_err(malformed)?;
        if engine.is_disk_full() {
            return Ok(answer(Answer::NoRoom(proto::NoRoom {})));
        }

        let written = engine.0.raft.client_write(Proposal(Arc::new(batch))).await;
        let Inner {
            identity,
            failure,
            peers,
            ..
        } = &*engine.0;
        let written = written.map_err(|error| ProposeError::new(error, *identity, failure, peers));
        Ok(answer(match written {
            Ok(written) => Answer::Index(written.log_id.index()),
            Err(error) if error.may_be_carried_out() => Answer::Unknown(proto::Unknown {}),
            Err(_) => not_leader(&engine),
        }))
    }

    async fn read_index(
        &self,
        request: Request<proto::ReadIndexRequest>,
    ) -> Result<Response<proto::LeaderResponse>, Status> {
        let engine = self.check_call(&request)?;
        if !engine.leads() {
            return Ok(answer(not_leader(&engine)));
        }
        match engine.read_index().await {
            Ok(index) => Ok(answer(Answer::Index(index))),
            Err(error) => read_failed(&engine, &error).map(answer),
        }
    }

    async fn renew_lease(
        &self,
        request: Request<proto::LeaseRequest>,
    ) -> Result<Response<proto::LeaderResponse>, Status> {
        let engine = self.check_call(&request)?;
        let id = LeaseId::new(request.into_inner().id)
            .map_err(|_| Status::invalid_argument("no lease"))?;
        if !engine.leads() {
            return Ok(answer(not_leader(&engine)));
        }
        match engine.renew_lease_as_leader(id).await {
            Ok(renewed) => Ok(answer(Answer::Lease(proto::LeaseAnswer {
                found: renewed.is_some(),
                milliseconds: renewed.unwrap_or(0),
            }))),
            Err(error) => read_failed(&engine, &error).map(answer),
        }
    }

    async fn lease_remaining(
        &self,
        request: Request<proto::LeaseRequest>,
    ) -> Result<Response<proto::LeaderResponse>, Status> {
        let engine = self.check_call(&request)?;
        let id = LeaseId::new(request.into_inner().id)
            .map_err(|_| Status::invalid_argument("no lease"))?;
        if !engine.0.shared.has_clock() {
            return Ok(answer(not_leader(&engine)));
        }
        let time_left = engine.lease_remaining(id);
        Ok(answer(Answer::Lease(proto::LeaseAnswer {
            found: time_left.is_some(),
            milliseconds: time_left.map_or(0, |time_left| {
                i64::try_from(time_left.as_millis()).unwrap_or(i64::MAX)
            }),
        })))
    }

    /// Handles a membership change that a follower or a joining member has sent to the leader.
    async fn change_members(
        &self,
        request: Request<proto::ChangeMembersRequest>,
    ) -> Result<Response<proto::LeaderResponse>, Status> {
        let engine = self.check_call(&request)?;
        let is_joining = id_from(request.metadata(), FROM) == Some(NO_MEMBER);
        let change = request.into_inner().change;
        let change: Change =
            change.ok_or_else(|| Status::invalid_argument("no change of members"))?;
        if !engine.leads() {
            return Ok(answer(not_leader(&engine)));
        }

        // A joining member may remove the member that it replaces only if that member has stopped
        // responding. Otherwise a misconfigured member could evict a healthy member.
        if is_joining
            && let Change::Remove(id) = change
            && !engine.is_silent(id).await
        {
            return Ok(answer(Answer::Refusal(proto::Refusal {
                code: MemberError::Unhealthy.code(),
            })));
        }

        Ok(answer(
            match engine.change_members_as_leader(change).await {
                Ok(member) => Answer::MemberId(member),
                Err(MemberError::NoLeader) => not_leader(&engine),
                Err(error) => Answer::Refusal(proto::Refusal { code: error.code() }),
            },
        ))
    }

    async fn checksum(
        &self,
        request: Request<proto::ChecksumRequest>,
    ) -> Result<Response<proto::ChecksumResponse>, Status> {
        let engine = self.check_call(&request)?;
        let checksum = engine.checksum(request.into_inner().revision).await;
        let checksum = checksum.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let HashKv {
            hash,
            hash_revision,
            compact_revision,
        } = checksum;
        Ok(Response::new(proto::ChecksumResponse {
            hash,
            hash_revision,
            compact_revision,
        }))
    }

    async fn members(
        &self,
        request: Request<proto::MembersRequest>,
    ) -> Result<Response<proto::MembersResponse>, Status> {
        drop(request);
        Ok(Response::new(self.engine()?.describe_members().await))
    }
}

/// The file of a snapshot that is being received. It is removed if it is not installed.
struct ReceivedFile {
    platform: Platform,
    path: PathBuf,
}

impl Drop for ReceivedFile {
    fn drop(&mut self) {
        // Removing the temporary file does not affect an installed snapshot, which has already been
        // renamed.
        let _ = self.platform.disk.remove(&self.path);
    }
}

impl ReceivedFile {
    /// Writes the received snapshot chunks to the temporary file and syncs it. Fails unless exactly
    /// `length` bytes arrive.
    async fn write(
        &self,
        mut chunks: Streaming<proto::SnapshotChunk>,
        length: u64,
    ) -> Result<Arc<dyn DiskFile>, Status> {
        let io_error_status =
            |error: io::Error| Status::unavailable(format!("{}: {error}", self.path.display()));
        let platform = &self.platform;
        let path = self.path.clone();
        let disk = Arc::clone(&platform.disk);
        let create = move || {
            let file = disk.open(&path, Access::Create)?;
            // Refuse the snapshot now if it does not fit on the disk.
            file.allocate(length)?;
            Ok(file)
        };
        let file = platform.blocking(create).await;
        let file = file.flatten().map_err(io_error_status)?;

        let mut received_bytes = 0;
        while let Some(chunk) = chunks.message().await? {
            let shared_file = Arc::clone(&file);
            let offset = received_bytes;
            received_bytes += chunk.bytes.len() as u64;
            let written = platform
                .blocking(move || shared_file.write_all_at(&chunk.bytes, offset))
                .await;
            written.flatten().map_err(io_error_status)?;
        }
        if received_bytes != length {
            return Err(Status::aborted(format!(
                "the snapshot has {received_bytes} of {length} bytes"
            )));
        }

        // Sync the file now, because a snapshot must be durable before it is renamed into place.
        let shared_file = Arc::clone(&file);
        platform
            .blocking(move || shared_file.sync_all())
            .await
            .flatten()
            .map_err(io_error_status)?;
        Ok(file)
    }

    /// Decodes and validates the received snapshot. Corruption is reported as `DataLoss`.
    async fn read(&self, file: Arc<dyn DiskFile>) -> Result<State, Status> {
        let path = self.path.clone();
        let loaded = self
            .platform
            .blocking(move || snapshot::read(&path, &*file))
            .await;
        match loaded.map_err(|error| Status::unavailable(error.to_string()))? {
            Ok(loaded) => Ok(loaded.state),
            Err(SnapshotError::Damaged { offset, source, .. }) => {
                let text = format!("the leader's snapshot is damaged at byte {offset}: {source}");
                warn!(reason = text, "refused a snapshot");
                Err(Status::data_loss(text))
            }
            Err(error) => Err(Status::unavailable(chain(&error))),
        }
    }
}
