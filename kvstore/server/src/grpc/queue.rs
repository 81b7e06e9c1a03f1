//! Implements the wait queues behind locks and elections. Each waiting caller is represented by a
//! key in the store.
//!
//! ```text
//! name/<lease> name/<lease> name/<lease>     ordered by creation; the first entry holds the lock or leads
//!      ▲────────────┴────────────┘ each waits until all entries before it are gone
//! ```
//!
//! Invariants:
//! - Requests to the store are made with the credentials of the caller.
//! - A caller that disconnects while waiting leaves behind neither its key nor a lease that was
//!   granted for it. A background task adds the [`QueueEntry`] and removes it after the disconnect.
//!   The task outlives the call, and ends with the server.
//! - When the store changes, a waiter reads only its predecessor's key. The waiter reads the whole
//!   queue only after that key is deleted.

use std::fmt::Write;
use std::time::Duration;

use bytes::Bytes;
use landbridge_kvstore_store::{KeyRange, LeaseId};
use tokio::sync::watch;
use tokio::time::{Instant, Interval, interval_at};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use super::proto::{etcdserverpb as pb, mvccpb};
use super::service::{Service, needs_leader};
use super::status;

/// TTL of the session lease that the server grants to a caller without a lease, as in etcd's
/// sessions.
const SESSION_TTL_SECONDS: i64 = 60;
/// How often the server renews a session lease while the caller waits in the queue.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// The client of a lock or election call. Its gRPC metadata is kept so that the server can make KV
/// and lease requests with the client's credentials.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    service: Service,
    metadata: MetadataMap,
    extensions: Extensions,
}

/// A caller's key in the wait queue of a lock or election.
#[derive(Debug)]
pub(super) struct QueueEntry {
    pub(super) key: Bytes,
    /// The revision that created the caller's key, which determines its place in the wait queue.
    pub(super) revision: i64,
    pub(super) lease: i64,
    /// The response header of the transaction that created or found the caller's key.
    pub(super) header: pb::ResponseHeader,
    /// The value stored under the caller's key: a candidate's announcement, or empty for a lock.
    pub(super) value: Bytes,
    /// Whether the caller's key was first in the wait queue when it was added, so that the caller
    /// need not wait. Always false unless this check was requested with `ask_for_first`.
    is_first: bool,
    /// Whether this lock or campaign call created the caller's key, rather than finding it.
    is_new: bool,
    /// Whether the server granted the lease for this call, because the caller supplied none.
    owns_lease: bool,
}

/// Describes a key to add to the wait queue of a lock or election.
#[derive(Clone, Debug)]
pub(super) struct NewEntry {
    /// The name of the lock or election.
    pub(super) name: Bytes,
    /// The lease to attach the key to, or 0 to have the server grant a new lease.
    pub(super) lease: i64,
    /// The value to store under the caller's key: a candidate's announcement, or empty for a lock.
    pub(super) value: Bytes,
    /// Whether the transaction that adds the key also checks if the key is first in the wait queue.
    pub(super) ask_for_first: bool,
}

/// A change to an existing key in the wait queue of a lock or election.
pub(super) enum EntryChange {
    Put { value: Bytes, lease: i64 },
    Delete,
}

/// The lease that a caller's lock or election key is attached to.
pub(super) struct Session {
    pub(super) lease: i64,
    /// Whether the server granted the lease for this call, because the caller supplied none.
    owns_lease: bool,
}

/// Returns the prefix of all keys that belong to the lock or election `name`.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Replaces the status code with `Unknown`. etcd implements locks and elections with an internal
/// client, and loses the status code in the same way.
pub(super) fn without_code(status: &Status) -> Status {
    Status::unknown(status.message())
}

impl Caller {
    pub(super) fn of<T>(service: &Service, request: Request<T>) -> (Self, T) {
        let (metadata, extensions, message) = request.into_parts();
        (
            Self {
                service: service.clone(),
                metadata,
                extensions,
            },
            message,
        )
    }

    pub(super) fn service(&self) -> &Service {
        &self.service
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }

    pub(super) async fn range(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        use pb::kv_server::Kv;
        Ok(self
            .service
            .range(self.request(request))
            .await?
            .into_inner())
    }

    pub(super) async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        use pb::kv_server::Kv;
        Ok(self.service.txn(self.request(request)).await?.into_inner())
    }

    pub(super) async fn delete(&self, key: Bytes) -> Result<pb::DeleteRangeResponse, Status> {
        use pb::kv_server::Kv;
        let request = pb::DeleteRangeRequest {
            key,
            ..Default::default()
        };
        Ok(self
            .service
            .delete_range(self.request(request))
            .await?
            .into_inner())
    }

    /// Applies `change` to `key` in a transaction that succeeds only if the key's create revision
    /// is still `revision`.
    pub(super) async fn replace(
        &self,
        key: &Bytes,
        revision: i64,
        change: EntryChange,
    ) -> Result<pb::TxnResponse, Status> {
        use pb::request_op::Request as Op;
        let op = match change {
            EntryChange::Put { value, lease } => Op::RequestPut(pb::PutRequest {
                key: key.clone(),
                value,
                lease,
                ..Default::default()
            }),
            EntryChange::Delete => Op::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key.clone(),
                ..Default::default()
            }),
        };
        self.txn(pb::TxnRequest {
            compare: vec![is_created_at(key.clone(), revision)],
            success: vec![pb::RequestOp { request: Some(op) }],
            failure: Vec::new(),
        })
        .await
    }

    /// Returns a session with the given lease, or grants a new lease if `lease` is 0.
    pub(super) async fn session(&self, lease: i64) -> Result<Session, Status> {
        use pb::lease_server::Lease;
        if lease != 0 {
            return Ok(Session {
                lease,
                owns_lease: false,
            });
        }

        let request = pb::LeaseGrantRequest {
            ttl: SESSION_TTL_SECONDS,
            id: 0,
        };
        let granted = self
            .service
            .lease_grant(self.request(request))
            .await?
            .into_inner();
        Ok(Session {
            lease: granted.id,
            owns_lease: true,
        })
    }

    /// Adds an entry to the wait queue of a lock or election, waits until the entry is first, and
    /// calls `finish` to build the response. The last argument of `finish` tells whether the caller
    /// had to wait.
    ///
    /// The entry stays if `finish` succeeds and the caller is still connected.
    pub(super) async fn enqueue<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send>(
        self,
        new_entry: NewEntry,
        finish: impl FnOnce(Self, QueueEntry, bool) -> F + Send + 'static,
    ) -> Result<T, Status> {
        // Wait for the lock or election in a separate task, which can still clean up after a client
        // disconnect has dropped this future. A drop guard notifies the task of the disconnect.
        let disconnected = CancellationToken::new();
        let disconnect_guard = disconnected.clone().drop_guard();
        let tracker = self.service.tracker().clone();
        let (outcome_sender, outcome_receiver) = tokio::sync::oneshot::channel();

        tracker.spawn(async move {
            let name = new_entry.name.clone();
            let entry = match self.add(new_entry).await {
                Ok(entry) => entry,
                Err(error) => return drop(outcome_sender.send(Err(error))),
            };
            let created_key_and_lease = entry.created();

            let outcome = tokio::select! {
                biased;
                () = disconnected.cancelled() => Err(Status::cancelled("context canceled")),
                outcome = async {
                    let has_waited = self.wait_until_first(&name, &entry).await?;
                    finish(self.clone(), entry, has_waited).await
                } => outcome,
            };

            // If the call has failed or the client is gone, delete the key that it created, so that
            // the key does not block the other waiters.
            let has_succeeded = outcome.is_ok();
            let is_client_gone = outcome_sender.send(outcome).is_err();
            if is_client_gone || !has_succeeded {
                self.delete_created(created_key_and_lease).await;
            }
        });

        let outcome = outcome_receiver
            .await
            .unwrap_or_else(|_| Err(status::stopped()));
        drop(disconnect_guard.disarm());
        outcome.map_err(|status| without_code(&status))
    }

    /// Joins the wait queue of a lock or election by creating the key `<name>/<lease>`. If the key
    /// already exists, it keeps its value and its place in the queue.
    async fn add(&self, new_entry: NewEntry) -> Result<QueueEntry, Status> {
        let NewEntry {
            name,
            lease,
            value,
            ask_for_first,
        } = new_entry;
        if lease < 0 {
            return Err(Status::not_found("etcdserver: requested lease not found"));
        }

        let Session { lease, owns_lease } = self.session(lease).await?;
        let key = entry_key(&name, lease)?;

        let mut request = put_or_get(&key, value.clone(), lease);
        if ask_for_first {
            append_read_of_oldest_key(&mut request, &name);
        }
        let response = self.txn(request).await;
        if owns_lease && response.is_err() {
            // Do not leak the lease that the server granted for this call.
            self.revoke(lease).await;
        }
        let response = response?;

        // The response holds up to two reads, in this order: the caller's key if it already
        // existed, and the key at the head of the wait queue if that was requested.
        let header = response.header.unwrap_or_default();
        let mut read_results = first_key_of_each_range(response.responses);
        let is_new = response.succeeded;
        let (revision, value) = if is_new {
            (header.revision, value)
        } else {
            let existing_kv = read_results
                .next()
                .flatten()
                .ok_or_else(|| Status::internal("landbridge: no key"))?;
            (
                existing_kv.create_revision(),
                Bytes::copy_from_slice(existing_kv.value()),
            )
        };
        let is_first = match read_results.next() {
            Some(head) => head.is_none_or(|head| head.create_revision() == revision),
            None => false,
        };

        Ok(QueueEntry {
            key,
            revision,
            lease,
            header,
            value,
            is_first,
            is_new,
            owns_lease,
        })
    }

    /// Waits until `entry` is first in the wait queue of the lock or election. Returns whether it
    /// had to wait.
    async fn wait_until_first(&self, name: &[u8], entry: &QueueEntry) -> Result<bool, Status> {
        if entry.is_first {
            return Ok(false);
        }

        let mut revisions = self.service.engine().revisions();
        let mut has_waited = false;
        let mut renewals = interval_at(Instant::now() + RENEWAL_INTERVAL, RENEWAL_INTERVAL);
        loop {
            // Find the key directly ahead of the caller's key in the wait queue. If there is none,
            // the caller holds the lock or has won the election.
            revisions.borrow_and_update();
            let Some(predecessor) = self.last_before(name, entry.revision).await? else {
                return Ok(has_waited);
            };
            has_waited = true;

            self.wait_for_deletion(&predecessor, entry, &mut revisions, &mut renewals)
                .await?;
        }
    }

    /// Waits until `predecessor`, the key ahead of `entry` in the wait queue, is deleted. If the
    /// server granted the entry's lease, renews that lease during the wait.
    async fn wait_for_deletion(
        &self,
        predecessor: &mvccpb::KeyValue,
        entry: &QueueEntry,
        revisions: &mut watch::Receiver<i64>,
        renewals: &mut Interval,
    ) -> Result<(), Status> {
        let key = KeyRange::Single(Bytes::copy_from_slice(predecessor.key()));
        loop {
            tokio::select! {
                end = self.service.stream_end(needs_leader(&self.metadata)) => return Err(end),
                Ok(()) = revisions.changed() => {}
                _ = renewals.tick(), if entry.owns_lease => {
                    if let Ok(lease) = LeaseId::new(entry.lease) {
                        self.service.engine().renew_lease(lease).await?;
                    }
                    continue;
                }
            }
            if !self.service.has_key(&key, predecessor.create_revision()) {
                return Ok(());
            }
        }
    }

    /// Returns the newest key of a lock or election that was created before the given revision.
    async fn last_before(
        &self,
        name: &[u8],
        revision: i64,
    ) -> Result<Option<mvccpb::KeyValue>, Status> {
        let request = pb::RangeRequest {
            max_create_revision: revision - 1,
            sort_order: pb::range_request::SortOrder::Descend.into(),
            ..first_of(name)
        };
        Ok(self.range(request).await?.kvs.into_iter().next())
    }

    async fn delete_created(&self, created: Created) {
        let Created {
            key,
            revision,
            lease,
        } = created;
        // Ignore cleanup errors, because a leftover key is deleted when its lease expires.
        match (key, lease) {
            (_, Some(lease)) => self.revoke(lease).await,
            (Some(key), None) => drop(self.replace(&key, revision, EntryChange::Delete).await),
            (None, None) => {}
        }
    }

    async fn revoke(&self, lease: i64) {
        use pb::lease_server::Lease;
        drop(
            self.service
                .lease_revoke(self.request(pb::LeaseRevokeRequest { id: lease }))
                .await,
        );
    }
}

impl QueueEntry {
    fn created(&self) -> Created {
        Created {
            key: self.is_new.then(|| self.key.clone()),
            revision: self.revision,
            lease: self.owns_lease.then_some(self.lease),
        }
    }
}

/// The key and lease that a lock or campaign call has created. They are deleted if the call fails.
#[derive(Debug)]
struct Created {
    key: Option<Bytes>,
    revision: i64,
    lease: Option<i64>,
}

impl Service {
    /// Whether `key` exists and has the create revision `revision`.
    pub(super) fn has_key(&self, key: &KeyRange, revision: i64) -> bool {
        let request = landbridge_kvstore_store::RangeRequest::new(key.clone());
        self.engine().read(|store| {
            let response = store.range(&request);
            response.is_ok_and(|response| {
                response
                    .kvs
                    .first()
                    .is_some_and(|kv| kv.create_revision() == revision)
            })
        })
    }
}

/// Returns a range request for the oldest key of a lock or election.
pub(super) fn first_of(name: &[u8]) -> pb::RangeRequest {
    let prefix = prefix(name);
    // Increment the prefix's trailing slash to get the exclusive end of the key range.
    let mut range_end = prefix.to_vec();
    if let Some(last) = range_end.last_mut() {
        *last += 1;
    }
    pb::RangeRequest {
        key: prefix,
        range_end: range_end.into(),
        limit: 1,
        sort_order: pb::range_request::SortOrder::Ascend.into(),
        sort_target: pb::range_request::SortTarget::Create.into(),
        ..Default::default()
    }
}

/// Returns a caller's key in a lock or election: `<name>/<lease ID in hexadecimal>`.
fn entry_key(name: &[u8], lease: i64) -> Result<Bytes, Status> {
    let mut key = name.to_vec();
    let mut suffix = String::new();
    write!(suffix, "/{lease:x}").map_err(|error| Status::internal(error.to_string()))?;
    key.extend_from_slice(suffix.as_bytes());
    Ok(Bytes::from(key))
}

/// Makes both branches of a transaction also read the oldest key of the lock or election `name`.
fn append_read_of_oldest_key(txn: &mut pb::TxnRequest, name: &[u8]) {
    for branch in [&mut txn.success, &mut txn.failure] {
        let read_oldest = pb::request_op::Request::RequestRange(first_of(name));
        branch.push(pb::RequestOp {
            request: Some(read_oldest),
        });
    }
}

/// Yields the first key of each range response in a transaction, or `None` for an empty range.
fn first_key_of_each_range(
    responses: Vec<pb::ResponseOp>,
) -> impl Iterator<Item = Option<mvccpb::KeyValue>> {
    use pb::response_op::Response;

    responses
        .into_iter()
        .filter_map(|response| match response.response {
            Some(Response::ResponseRange(range)) => Some(range.kvs.into_iter().next()),
            _ => None,
        })
}

/// Returns a transaction that creates `key` if it does not exist, and reads it otherwise.
fn put_or_get(key: &Bytes, value: Bytes, lease: i64) -> pb::TxnRequest {
    use pb::request_op::Request as Op;

    let put = Op::RequestPut(pb::PutRequest {
        key: key.clone(),
        value,
        lease,
        ..Default::default()
    });
    let get = Op::RequestRange(pb::RangeRequest {
        key: key.clone(),
        ..Default::default()
    });
    pb::TxnRequest {
        compare: vec![is_created_at(key.clone(), 0)],
        success: vec![pb::RequestOp { request: Some(put) }],
        failure: vec![pb::RequestOp { request: Some(get) }],
    }
}

fn is_created_at(key: Bytes, revision: i64) -> pb::Compare {
    use pb::compare::{CompareResult, CompareTarget, TargetUnion};
    pb::Compare {
        key,
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Default::default()
    }
}
