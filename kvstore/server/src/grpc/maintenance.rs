//! The Maintenance service: status, alarms, checksums and backups of a member.

use std::io::{self, Write};
use std::pin::Pin;

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use landbridge_kvstore_store::{HashKv, Store};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::proto::etcdserverpb as pb;
use super::service::Service;
use super::status;
use crate::access::Credentials;
use crate::access::Permissions;
use crate::engine::{Alarm, AlarmKind, Command, Outcome, backup};
use crate::etcd_version::ETCD_VERSION;

type Snapshots = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

/// Size of the chunks in which a snapshot is sent.
const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of queued snapshot chunks. Reading the snapshot pauses while the queue is full.
const QUEUED_CHUNKS: usize = 4;

type Chunk = Result<pb::SnapshotResponse, Status>;

/// Sends a snapshot of the store in chunks, and stops if the client disconnects. Blocks the thread.
fn send_snapshot(snapshot: &backup::Backup, chunks: &mpsc::Sender<Chunk>) {
    let to_status = |error: io::Error| {
        Status::internal(format!("landbridge: the store cannot be copied: {error}"))
    };

    // Leave the snapshot's trailing checksum out of the reported number of remaining bytes, as etcd
    // does and as clients that show progress expect.
    let remaining = snapshot.size_bytes() - backup::HASH_BYTES;
    let mut writer = ChunkWriter {
        sender: chunks,
        buffer: BytesMut::new(),
        remaining,
    };

    if let Err(error) = snapshot.write(&mut writer).and_then(|()| writer.flush()) {
        // Ignore a failure to send the error, which means that the client has disconnected.
        drop(chunks.blocking_send(Err(to_status(error))));
    }
}

/// A writer that sends its input to the client as snapshot chunks.
struct ChunkWriter<'a> {
    sender: &'a mpsc::Sender<Chunk>,
    buffer: BytesMut,
    /// The number of snapshot bytes that have not been sent yet, excluding the checksum.
    remaining: u64,
}

impl ChunkWriter<'_> {
    fn send(&mut self, blob: Bytes) -> io::Result<()> {
        self.remaining = self.remaining.saturating_sub(blob.len() as u64);
        let chunk = pb::SnapshotResponse {
            header: None,
            remaining_bytes: self.remaining,
            blob,
            version: ETCD_VERSION.to_owned(),
        };
        self.sender
            .blocking_send(Ok(chunk))
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);

        // Send all complete chunks of snapshot data. The trailing checksum stays in the buffer,
        // and `flush` sends it as a separate chunk.
        loop {
            let len = usize::try_from(self.remaining)
                .unwrap_or(usize::MAX)
                .min(CHUNK_BYTES);
            if len == 0 || self.buffer.len() < len {
                break;
            }
            let chunk = self.buffer.split_to(len).freeze();
            self.send(chunk)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let rest = self.buffer.split().freeze();
        self.send(rest)
    }
}

fn alarm_to_proto(alarm: Alarm) -> pb::AlarmMember {
    let kind = match alarm.kind {
        AlarmKind::NoSpace => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
    };
    pb::AlarmMember {
        member_id: alarm.member_id,
        alarm: kind.into(),
    }
}

/// Formats an alarm like etcd's protobuf text form: each field is followed by a space, and zero
/// fields are omitted.
fn alarm_to_text(alarm: Alarm) -> String {
    let member = if alarm.member_id == 0 {
        String::new()
    } else {
        format!("memberID:{} ", alarm.member_id)
    };
    format!("{member}alarm:{} ", alarm.kind.name())
}

impl Service {
    /// Raises or clears an alarm through Raft. Returns the header and alarm list for the response.
    async fn change_alarm(
        &self,
        alarm: Alarm,
        action: pb::alarm_request::AlarmAction,
    ) -> Result<(pb::ResponseHeader, Vec<Alarm>), Status> {
        let raised = action == pb::alarm_request::AlarmAction::Activate;
        let (header, outcome) = self.propose(Command::Alarm { alarm, raised }).await?;
        let alarms = if matches!(outcome, Outcome::Alarm(true)) {
            vec![alarm]
        } else {
            Vec::new()
        };
        Ok((header, alarms))
    }

    /// Checks that the caller has the root permissions that maintenance calls require.
    fn authorize_maintenance<T>(
        &self,
        request: &Request<T>,
    ) -> impl Future<Output = Result<(), Status>> + use<'_, T> {
        let credentials = Credentials::of(request.extensions());
        async move {
            self.authorize(&credentials, Permissions::root).await?;
            Ok(())
        }
    }
}

#[tonic::async_trait]
impl pb::maintenance_server::Maintenance for Service {
    /// Lists, raises or clears alarms. Any authenticated user may list alarms, but only root may
    /// change them.
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        use pb::alarm_request::AlarmAction;

        match AlarmAction::try_from(request.get_ref().action) {
            Ok(AlarmAction::Get) => {
                self.authorize(&Credentials::of(request.extensions()), |_| Ok(()))
                    .await?;
            }
            Ok(AlarmAction::Activate | AlarmAction::Deactivate) | Err(_) => {
                self.authorize_maintenance(&request).await?;
            }
        }

        let pb::AlarmRequest {
            action,
            member_id,
            alarm,
        } = request.into_inner();
        // The alarm type `NONE` selects all alarms when listing, and none when raising or clearing.
        let kind = match pb::AlarmType::try_from(alarm) {
            Ok(pb::AlarmType::None) => None,
            Ok(pb::AlarmType::Nospace) => Some(AlarmKind::NoSpace),
            Ok(pb::AlarmType::Corrupt) => Some(AlarmKind::Corrupt),
            Err(_) => return Err(Status::invalid_argument("landbridge: no such alarm")),
        };

        let (header, alarms) = match (AlarmAction::try_from(action), kind) {
            (Ok(AlarmAction::Get), kind) => {
                self.engine().read_barrier().await?;
                let mut alarms = self.engine().alarms();
                alarms.retain(|alarm| kind.is_none_or(|kind| alarm.kind == kind));
                (self.header_now(), alarms)
            }
            (Ok(action), Some(kind)) => {
                self.change_alarm(Alarm { kind, member_id }, action).await?
            }
            // An alarm request succeeds without any effect if its action is unknown, or if it does
            // not say which type of alarm to raise or clear.
            (Ok(_), None) | (Err(_), _) => (self.header_now(), Vec::new()),
        };

        let alarms = alarms.into_iter().map(alarm_to_proto).collect();
        Ok(Response::new(pb::AlarmResponse {
            header: Some(header),
            alarms,
        }))
    }

    /// Reports this member's version, store size and Raft progress. A missing leader and active
    /// alarms are listed as errors.
    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        // As in etcd 3.6 and later, any authenticated user may read the status.
        self.authorize(&Credentials::of(request.extensions()), |_| Ok(()))
            .await?;

        let status = self.engine().status();
        let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);

        let mut errors = Vec::new();
        if status.leader.is_none() {
            errors.push("etcdserver: no leader".to_owned());
        }
        errors.extend(self.engine().alarms().into_iter().map(alarm_to_text));

        // The storage quota limits the size of the store's data, rather than of its files on disk.
        // Report 0 if there is no quota.
        let quota = self.engine().quota_bytes().unwrap_or(0);
        let revision = self.engine().read(Store::revision);

        Ok(Response::new(pb::StatusResponse {
            header: Some(self.header_of_term(revision, status.term)),
            version: ETCD_VERSION.to_owned(),
            // Report the same value as the database size and the size in use, because there is no
            // free space for defragmentation to reclaim.
            db_size: bytes(status.store_bytes),
            db_size_in_use: bytes(status.store_bytes),
            leader: status.leader.unwrap_or(0),
            raft_index: status.committed_index,
            raft_term: status.term,
            raft_applied_index: status.applied_index,
            errors,
            db_size_quota: bytes(quota),
            is_learner: self.engine().is_learner(),
            ..pb::StatusResponse::default()
        }))
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        self.authorize_maintenance(&request).await?;
        // Defragmentation does nothing, because deleted keys leave no unused space in memory or in
        // the log.
        Ok(Response::new(pb::DefragmentResponse { header: None }))
    }

    async fn hash(
        &self,
        request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        self.authorize_maintenance(&request).await?;

        let snapshot = self.engine().backup();
        let revision = snapshot.revision();
        let hash_result = tokio::task::spawn_blocking(move || snapshot.checksum()).await;
        let hash_result =
            hash_result.map_err(|_| Status::aborted("landbridge: the store is stopping"))?;
        let hash = hash_result.map_err(|error| Status::internal(format!("landbridge: {error}")))?;
        Ok(Response::new(pb::HashResponse {
            header: Some(self.header(revision)),
            hash,
        }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        self.authorize_maintenance(&request).await?;

        let revision = request.get_ref().revision;
        let current_revision = self.engine().read(Store::revision);
        let hash_result = self.engine().hash_kv(revision).await;
        let HashKv {
            hash,
            hash_revision,
            compact_revision,
        } = hash_result.map_err(|error| status::refused(error.into()))?;
        Ok(Response::new(pb::HashKvResponse {
            header: Some(self.header(current_revision)),
            hash,
            compact_revision,
            hash_revision,
        }))
    }

    type SnapshotStream = Snapshots;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Snapshots>, Status> {
        self.authorize_maintenance(&request).await?;
        let permit = self.snapshot_permit()?;

        let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS);
        let snapshot = self.engine().backup();
        // The task that sends the snapshot needs no cancellation, because it stops when the
        // response stream is dropped.
        tokio::task::spawn_blocking(move || {
            send_snapshot(&snapshot, &sender);
            drop(permit);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(chunks))))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        self.authorize_maintenance(&request).await?;
        self.engine()
            .move_leader(request.get_ref().target_id)
            .await?;
        // As in etcd, the `MoveLeader` response has no header.
        Ok(Response::new(pb::MoveLeaderResponse::default()))
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        use pb::downgrade_request::DowngradeAction;

        self.authorize_maintenance(&request).await?;
        let pb::DowngradeRequest { action, version } = request.into_inner();
        match DowngradeAction::try_from(action) {
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
                downgrade_target(&version)?;
                // Refuse even a valid downgrade request, which etcd would accept, because no older
                // version can read this store's files.
                Err(status::not_capable())
            }
            // A downgrade is never in progress, so there is nothing to cancel.
            Ok(DowngradeAction::Cancel) => Err(status::no_downgrade()),
            Err(_) => Err(Status::unknown("etcdserver: unknown method")),
        }
    }
}

/// Checks that a downgrade targets the previous minor version. As in etcd, the patch version is
/// ignored.
fn downgrade_target(version: &str) -> Result<(), Status> {
    let parts: Vec<u64> = version
        .split(['-', '+'])
        .next()
        .unwrap_or_default()
        .split('.')
        .map(str::parse)
        .collect::<Result<_, _>>()
        .map_err(|_| status::wrong_downgrade_format())?;

    match parts[..] {
        [major, minor] | [major, minor, _] => {
            if (major, minor) == (3, 4) {
                Ok(())
            } else {
                Err(status::invalid_downgrade())
            }
        }
        _ => Err(status::wrong_downgrade_format()),
    }
}
