//! Queues of keys, which locks and elections are built on.
//!
//! ```text
//! name/<lease> name/<lease> name/<lease>     ordered by creation; the first entry holds the lock or leads
//!      ▲────────────┴────────────┘ each waits until all entries before it are gone
//! ```
//!
//! Invariants:
//! - Requests to the store are made with the credentials of the caller.
//! - A caller that disconnects while it waits leaves neither a key nor a lease that was made for it. A task
//!   that outlives the call, and ends with the server, adds its [`QueueEntry`] and removes it when the caller
//!   is gone.
//! - When the store changes, a waiter reads one key, and the whole queue only when that key is gone.

use std::fmt::Write;
use std::time::Duration;

use bytes::Bytes;
use landbridge_kvstore_store::{KeyRange, LeaseId};
use tokio::time::{Instant, interval_at};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use super::proto::{etcdserverpb as pb, mvccpb};
use super::service::{Service, needs_leader};
use super::status;

/// Time to live of a lease that the server grants because the caller has none; that of etcd's sessions.
const SESSION_TTL_SECONDS: i64 = 60;
/// How often the server renews such a lease while the caller waits.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// The metadata of a call, to make further requests on its behalf.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    service: Service,
    metadata: MetadataMap,
    extensions: Extensions,
}

/// An entry of a queue.
#[derive(Debug)]
pub(super) struct QueueEntry {
    pub(super) key: Bytes,
    /// The revision that created the key.
    pub(super) revision: i64,
    pub(super) lease: i64,
    /// Of the response that created or found the key.
    pub(super) header: pb::ResponseHeader,
    /// The value of the key.
    pub(super) value: Bytes,
    /// Whether the entry was the first one when it was added, if that was asked for.
    is_first: bool,
    /// Whether this call created the key.
    is_new: bool,
    /// Whether the lease was granted for this call.
    owns_lease: bool,
}

/// An entry to add to a queue.
#[derive(Clone, Debug)]
pub(super) struct NewEntry {
    /// The name of the queue.
    pub(super) name: Bytes,
    /// The lease of the key; 0 for a new one.
    pub(super) lease: i64,
    /// The value of the key.
    pub(super) value: Bytes,
    /// Whether to find out at once if the entry is the first one.
    pub(super) ask_for_first: bool,
}

/// Returns the prefix of the keys of a queue.
pub(super) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Drops the status code. etcd's server calls itself as a client here, and loses it too.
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

    /// Puts a value and lease, or deletes the key if `value` is `None`. Does nothing if the key is no longer
    /// the one that `revision` created.
    pub(super) async fn replace(
        &self,
        key: &Bytes,
        revision: i64,
        value: Option<(Bytes, i64)>,
    ) -> Result<pb::TxnResponse, Status> {
        use pb::request_op::Request as Op;
        let op = match value {
            Some((value, lease)) => Op::RequestPut(pb::PutRequest {
                key: key.clone(),
                value,
                lease,
                ..Default::default()
            }),
            None => Op::RequestDeleteRange(pb::DeleteRangeRequest {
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

    /// Returns the given lease, or a new one if it is 0, and whether it is new.
    pub(super) async fn session(&self, lease: i64) -> Result<(i64, bool), Status> {
        use pb::lease_server::Lease;
        if lease != 0 {
            return Ok((lease, false));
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
        Ok((granted.id, true))
    }

    /// Adds an entry and waits until it is the first one. Then `finish` makes the response.
    ///
    /// The entry stays if `finish` succeeds and the caller is still connected.
    pub(super) async fn enqueue<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send>(
        self,
        new_entry: NewEntry,
        finish: impl FnOnce(Self, QueueEntry, bool) -> F + Send + 'static,
    ) -> Result<T, Status> {
        let disconnected = CancellationToken::new();
        let disconnect = disconnected.clone().drop_guard();
        let tracker = self.service.tracker().clone();
        let (response, received) = tokio::sync::oneshot::channel();
        tracker.spawn(async move {
            let name = new_entry.name.clone();
            let entry = match self.add(new_entry).await {
                Ok(entry) => entry,
                Err(error) => return drop(response.send(Err(error))),
            };
            let created = entry.created();
            let outcome = tokio::select! {
                biased;
                () = disconnected.cancelled() => Err(Status::cancelled("context canceled")),
                outcome = async {
                    let has_waited = self.wait_until_first(&name, &entry).await?;
                    finish(self.clone(), entry, has_waited).await
                } => outcome,
            };
            let has_succeeded = outcome.is_ok();
            if response.send(outcome).is_err() || !has_succeeded {
                self.delete_created(created).await;
            }
        });
        let outcome = received.await.unwrap_or_else(|_| Err(status::stopped()));
        drop(disconnect.disarm());
        outcome.map_err(|status| without_code(&status))
    }

    async fn add(&self, new_entry: NewEntry) -> Result<QueueEntry, Status> {
        use pb::request_op::Request as Op;
        use pb::response_op::Response;
        let NewEntry {
            name,
            lease,
            value,
            ask_for_first,
        } = new_entry;
        if lease < 0 {
            return Err(Status::not_found("etcdserver: requested lease not found"));
        }
        let (lease, owns_lease) = self.session(lease).await?;
        let mut key = name.to_vec();
        let mut suffix = String::new();
        write!(suffix, "/{lease:x}").map_err(|error| Status::internal(error.to_string()))?;
        key.extend_from_slice(suffix.as_bytes());
        let key = Bytes::from(key);
        let put = pb::PutRequest {
            key: key.clone(),
            value: value.clone(),
            lease,
            ..Default::default()
        };
        let get = pb::RangeRequest {
            key: key.clone(),
            ..Default::default()
        };
        let mut ops = [Op::RequestPut(put), Op::RequestRange(get)].map(|op| {
            let first = ask_for_first.then(|| Op::RequestRange(first_of(&name)));
            let ops = std::iter::once(op).chain(first);
            ops.map(|op| pb::RequestOp { request: Some(op) })
                .collect::<Vec<_>>()
        });
        let request = pb::TxnRequest {
            compare: vec![is_created_at(key.clone(), 0)],
            success: std::mem::take(&mut ops[0]),
            failure: std::mem::take(&mut ops[1]),
        };
        let response = self.txn(request).await;
        if owns_lease && response.is_err() {
            self.revoke(lease).await;
        }
        let response = response?;
        let header = response.header.unwrap_or_default();
        let mut ranges =
            response
                .responses
                .into_iter()
                .filter_map(|response| match response.response {
                    Some(Response::ResponseRange(range)) => Some(range.kvs.into_iter().next()),
                    _ => None,
                });
        let (revision, value) = if response.succeeded {
            (header.revision, value)
        } else {
            let found = ranges
                .next()
                .flatten()
                .ok_or_else(|| Status::internal("landbridge: no key"))?;
            (
                found.create_revision(),
                Bytes::copy_from_slice(found.value()),
            )
        };
        let is_first = match ranges.next() {
            Some(first) => first.is_none_or(|first| first.create_revision() == revision),
            None => false,
        };
        Ok(QueueEntry {
            key,
            revision,
            lease,
            header,
            value,
            is_first,
            is_new: response.succeeded,
            owns_lease,
        })
    }

    /// Waits until there is no entry before this one. Returns whether there was one.
    async fn wait_until_first(&self, name: &[u8], entry: &QueueEntry) -> Result<bool, Status> {
        if entry.is_first {
            return Ok(false);
        }
        let mut revisions = self.service.engine().revisions();
        let mut has_waited = false;
        let mut renewals = interval_at(Instant::now() + RENEWAL_INTERVAL, RENEWAL_INTERVAL);
        loop {
            revisions.borrow_and_update();
            let Some(before) = self.last_before(name, entry.revision).await? else {
                return Ok(has_waited);
            };
            has_waited = true;
            let key = KeyRange::Single(Bytes::copy_from_slice(before.key()));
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
                if !self.service.has_key(&key, before.create_revision()) {
                    break;
                }
            }
        }
    }

    /// Returns the last entry that was created before a revision.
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
        // Errors are ignored: the key is deleted with its lease at the latest.
        match (key, lease) {
            (_, Some(lease)) => self.revoke(lease).await,
            (Some(key), None) => drop(self.replace(&key, revision, None).await),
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

/// What a call has created, to be deleted if it fails.
#[derive(Debug)]
struct Created {
    key: Option<Bytes>,
    revision: i64,
    lease: Option<i64>,
}

impl Service {
    /// Whether a key exists and is still the one that `revision` created.
    pub(super) fn has_key(&self, key: &KeyRange, revision: i64) -> bool {
        let request = landbridge_kvstore_store::RangeRequest::new(key.clone());
        self.engine().read(|store| {
            let found = store.range(&request);
            found.is_ok_and(|found| {
                found
                    .kvs
                    .first()
                    .is_some_and(|kv| kv.create_revision() == revision)
            })
        })
    }
}

/// Returns a request for the first entry of a queue.
pub(super) fn first_of(name: &[u8]) -> pb::RangeRequest {
    let prefix = prefix(name);
    // The prefix ends in a slash, and `0` is the next character.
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
