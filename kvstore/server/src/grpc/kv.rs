//! The KV service: reads and writes keys.

use std::collections::BTreeSet;
use std::sync::Arc;

use landbridge_kvstore_schema::RecordSelection;
use landbridge_kvstore_store::{
    LeaseId, Op, RangeRequest, Store, StoreError, TxnLimits, TxnRequest, TxnResponse,
};
use prost::Message;
use tonic::metadata::MetadataValue;
use tonic::{Extensions, Request, Response, Status};

use super::convert::{self, TxnShape};
use super::proto::etcdserverpb as pb;
use super::selection::{self, Scope};
use super::service::Service;
use super::status;
use crate::access::Credentials;
use crate::access::{AccessError, Permissions};
use crate::buffer_limit::ConnectionBuffers;
use crate::engine::{Applied, Command, Outcome};

/// The maximum number of retries for a command when users or roles change between authorizing and
/// applying it.
const AUTHORIZATION_RETRIES: usize = 3;

impl Service {
    /// Proposes a command that needs no further authorization, and waits for its outcome.
    pub(super) async fn propose(
        &self,
        command: Command,
    ) -> Result<(pb::ResponseHeader, Outcome), Status> {
        self.outcome(self.engine().propose_as(command, 0).await?)
    }

    /// Authorizes the user with `check`, proposes the command, and waits for its outcome.
    ///
    /// If this member was lagging, users or roles may have changed by the time the command is
    /// applied, and the store rejects the command. The change may not affect this user, so the
    /// command is then authorized and proposed again.
    pub(super) async fn propose_authorized(
        &self,
        credentials: &Credentials,
        check: impl Fn(&Permissions) -> Result<(), AccessError>,
        command: impl Fn(&Permissions) -> Command,
    ) -> Result<(pb::ResponseHeader, Outcome), Status> {
        let mut retries = 0..AUTHORIZATION_RETRIES;
        loop {
            let permissions = self.authorize(credentials, &check).await?;
            let applied = self
                .engine()
                .propose_as(command(&permissions), permissions.version())
                .await?;

            let is_outdated = matches!(applied.outcome, Err(StoreError::AuthOldRevision));
            if !is_outdated || retries.next().is_none() {
                return self.outcome(applied);
            }
            self.engine().read_barrier().await?;
        }
    }

    /// Authorizes a transaction that contains writes, and replicates it through Raft.
    async fn propose_txn(
        &self,
        credentials: &Credentials,
        check: impl Fn(&Permissions) -> Result<(), AccessError>,
        request: &TxnRequest,
    ) -> Result<(pb::ResponseHeader, TxnResponse), Status> {
        let command = |_: &Permissions| Command::Txn(request.clone());
        let (header, outcome) = self.propose_authorized(credentials, check, command).await?;
        let Outcome::Txn(response) = outcome else {
            return Err(unexpected_outcome(&outcome));
        };
        Ok((header, response))
    }

    /// Runs a read-only transaction against the local store.
    fn read_txn(
        &self,
        permissions: &Permissions,
        request: &TxnRequest,
        limits: TxnLimits,
    ) -> Result<(pb::ResponseHeader, TxnResponse), Status> {
        let read = |store: &Store| (store.revision(), store.read_txn(request, limits));
        let (revision, response) = self.read_as(permissions, read)?;
        let response = response.map_err(status::refused)?;

        self.counters().operations.count_txn(&response);
        Ok((self.header(revision), response))
    }

    /// Answers a range request that selects pods.
    ///
    /// After an outage, all agents list at the same time. Their pages are read on a few separate
    /// threads, so that heartbeats, leases and watches do not queue behind them.
    async fn selective_range(
        &self,
        permissions: &Permissions,
        request: RangeRequest,
        selection: RecordSelection,
        scope: Scope,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        let permit = self.scan_permit().await;

        // Scan a clone, so that writes do not wait.
        let store = self.read_as(permissions, Store::clone)?;
        let header = self.header(store.revision());
        let keys_only = request.keys_only;
        let scanning = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            selection::page(&store, &request, &selection, scope)
        });

        let page = scanning
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        let page = page.map_err(status::refused)?;
        self.counters().operations.ranges.add(1);

        let mut response = Response::new(convert::range_response(header, page, keys_only));
        response.metadata_mut().insert(
            selection::APPLIED_HEADER,
            MetadataValue::from_static("applied"),
        );
        Ok(response)
    }

    fn outcome(&self, applied: Applied) -> Result<(pb::ResponseHeader, Outcome), Status> {
        let Applied {
            outcome,
            revision,
            term,
        } = applied;
        Ok((
            self.header_of_term(revision, term),
            outcome.map_err(status::refused)?,
        ))
    }

    /// Checks that a write request is within the size limit. As in etcd, an invalid auth token is
    /// reported in preference to an oversized request.
    fn check_size(&self, credentials: &Credentials, request_bytes: usize) -> Result<(), Status> {
        if request_bytes <= self.settings().max_request_bytes {
            return Ok(());
        }
        self.authorizer().identify(credentials)?;
        Err(status::request_too_large())
    }

    /// Checks that the user may attach keys to `leases`.
    ///
    /// As in etcd, the user must be allowed to delete the keys that are already attached, because
    /// keys are deleted together with their lease.
    fn check_leases(
        &self,
        permissions: &Permissions,
        leases: &BTreeSet<LeaseId>,
    ) -> Result<(), AccessError> {
        if leases.is_empty() || permissions.root().is_ok() {
            return Ok(());
        }
        self.engine().read(|store| {
            leases
                .iter()
                .try_for_each(|lease| permissions.write_lease(store, *lease))
        })
    }

    /// Makes a read linearizable, unless it is `serializable`, by waiting until this member has
    /// applied everything that any client may have seen. Returns the user's permissions after the
    /// wait.
    pub(super) async fn linearize(
        &self,
        credentials: &Credentials,
        permissions: Arc<Permissions>,
        serializable: bool,
        check: impl Fn(&Permissions) -> Result<(), AccessError>,
    ) -> Result<Arc<Permissions>, Status> {
        if serializable {
            return Ok(permissions);
        }

        self.engine().read_barrier().await?;
        if self
            .engine()
            .read_state(|_, auth| permissions.check_current(auth))
            .is_ok()
        {
            return Ok(permissions);
        }

        let permissions = self.permissions(credentials)?;
        check(&permissions)?;
        Ok(permissions)
    }

    /// Reads the store on behalf of a user.
    ///
    /// # Errors
    /// Fails if users or roles have changed since `permissions` were looked up.
    pub(super) fn read_as<R>(
        &self,
        permissions: &Permissions,
        read: impl FnOnce(&Store) -> R,
    ) -> Result<R, AccessError> {
        self.engine().read_state(|store, auth| {
            permissions.check_current(auth)?;
            Ok(read(store))
        })
    }
}

#[tonic::async_trait]
impl pb::kv_server::Kv for Service {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        self.check_learner_range(&request)?;
        let credentials = Credentials::of(request.extensions());
        let buffers = buffers(request.extensions());
        let wire_request = request.into_inner();
        let serializable = wire_request.serializable;
        let request = convert::range(&wire_request)?;

        let check = |permissions: &Permissions| permissions.read(&request.range);
        let permissions = self.authorize(&credentials, check).await?;
        let permissions = self
            .linearize(&credentials, permissions, serializable, check)
            .await?;

        wait_for_room(buffers.as_ref()).await;
        if let Some(selection) = selection::decode(&wire_request.record_selection)? {
            let scope = if wire_request.only_selected_records {
                Scope::OnlySelected
            } else {
                Scope::WithOtherRecords
            };
            return self
                .selective_range(&permissions, request, selection, scope)
                .await;
        }

        let read = |store: &Store| (store.revision(), store.range(&request));
        let (revision, response) = self.read_as(&permissions, read)?;
        let response = response.map_err(status::refused)?;

        self.counters().operations.ranges.add(1);
        Ok(Response::new(convert::range_response(
            self.header(revision),
            response,
            request.keys_only,
        )))
    }

    type RangeStreamStream = super::range_stream::RangeParts;

    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        self.range_in_parts(request).await
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        let credentials = Credentials::of(request.extensions());
        let buffers = buffers(request.extensions());
        let request = request.into_inner();
        let request_bytes = request.encoded_len();
        let request = convert::put(&request)?;
        self.check_size(&credentials, request_bytes)?;

        let leases = request.lease.into_iter().collect();
        let check = |permissions: &Permissions| {
            permissions.put(&request)?;
            self.check_leases(permissions, &leases)
        };
        let command = |_: &Permissions| Command::Put(request.clone());
        let (header, outcome) = self
            .propose_authorized(&credentials, check, command)
            .await?;
        let Outcome::Put(response) = outcome else {
            return Err(unexpected_outcome(&outcome));
        };

        if response.prev_kv.is_some() {
            wait_for_room(buffers.as_ref()).await;
        }
        Ok(Response::new(convert::put_response(header, &response)))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let credentials = Credentials::of(request.extensions());
        let buffers = buffers(request.extensions());
        let request = request.into_inner();
        let request_bytes = request.encoded_len();
        let request = convert::delete(&request)?;
        self.check_size(&credentials, request_bytes)?;

        let check = |permissions: &Permissions| permissions.delete(&request.range, request.prev_kv);
        let command = |_: &Permissions| Command::DeleteRange(request.clone());
        let (header, outcome) = self
            .propose_authorized(&credentials, check, command)
            .await?;
        let Outcome::DeleteRange(response) = outcome else {
            return Err(unexpected_outcome(&outcome));
        };

        if !response.prev_kvs.is_empty() {
            wait_for_room(buffers.as_ref()).await;
        }
        Ok(Response::new(convert::delete_response(header, &response)))
    }

    /// Validates, authorizes and runs a transaction. A read-only transaction is served from the
    /// local store, and any other transaction is replicated through Raft.
    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        let credentials = Credentials::of(request.extensions());
        let buffers = buffers(request.extensions());
        let request = request.into_inner();
        let request_bytes = request.encoded_len();
        let serializable = is_serializable(&request);
        let limits = TxnLimits {
            max_ops: self.settings().max_txn_ops,
        };
        let request = convert::txn(request, limits.max_ops)?;
        if !request.is_read_only() {
            self.check_size(&credentials, request_bytes)?;
        }

        // The user needs access to the transaction's keys, and to the leases that its puts use.
        let mut leases = BTreeSet::new();
        collect_leases(&request, &mut leases);
        let check = |permissions: &Permissions| {
            permissions.txn(&request)?;
            self.check_leases(permissions, &leases)
        };

        let shape = TxnShape::of(&request);
        let (header, response) = if request.is_read_only() {
            let permissions = self.authorize(&credentials, check).await?;
            let permissions = self
                .linearize(&credentials, permissions, serializable, check)
                .await?;

            wait_for_room(buffers.as_ref()).await;
            self.read_txn(&permissions, &request, limits)?
        } else {
            let (header, response) = self.propose_txn(&credentials, check, &request).await?;
            // Wait until the memory limit for unsent responses allows another response. Holding the
            // transaction's result meanwhile is cheap, because it shares its keys and values with
            // the store.
            wait_for_room(buffers.as_ref()).await;
            (header, response)
        };

        Ok(Response::new(convert::txn_response(
            header, response, &shape,
        )))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        self.authorize(&Credentials::of(request.extensions()), Permissions::root)
            .await?;

        let pb::CompactionRequest { revision, physical } = *request.get_ref();
        let (header, _) = self.propose(Command::Compact { revision }).await?;
        if physical {
            self.engine().compaction_finished().await;
        }
        Ok(Response::new(pb::CompactionResponse {
            header: Some(header),
        }))
    }
}

/// Returns the tracker that limits the memory of unsent responses on a request's connection, or
/// `None` for an internal request.
pub(super) fn buffers(extensions: &Extensions) -> Option<ConnectionBuffers> {
    extensions.get().cloned()
}

/// Waits until the memory limit for unsent responses allows another response. The caller must then
/// build and return the response without awaiting anything else.
pub(super) async fn wait_for_room(buffers: Option<&ConnectionBuffers>) {
    if let Some(buffers) = buffers {
        buffers.wait_for_room().await;
    }
}

/// Returns the gRPC error for a Raft command that produced the wrong type of result, which is a bug
/// in the engine.
fn unexpected_outcome(outcome: &Outcome) -> Status {
    Status::internal(format!(
        "landbridge: bug: the outcome does not match the command: {outcome:?}"
    ))
}

/// Returns whether all operations of a transaction are serializable reads. A transaction that has
/// only compares is linearizable.
fn is_serializable(txn: &pb::TxnRequest) -> bool {
    use pb::request_op::Request;
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| match &op.request {
            Some(Request::RequestRange(range)) => range.serializable,
            Some(Request::RequestTxn(inner)) => is_serializable(inner),
            _ => false,
        })
}

pub(super) fn collect_leases(txn: &TxnRequest, leases: &mut BTreeSet<LeaseId>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Put(put) => leases.extend(put.lease),
            Op::Txn(inner) => collect_leases(inner, leases),
            Op::Range(_) | Op::Delete(_) => {}
        }
    }
}
