//! Streams a range in parts of one revision, so that only one part is in memory, however large the range is.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::Stream;
use futures_util::stream::unfold;
use landbridge_kvstore_store::{KeyRange, RangeRequest, Store};
use tonic::{Request, Response, Status};

use super::convert;
use super::kv::{buffers, wait_for_room};
use super::proto::etcdserverpb::{
    self as pb,
    range_request::{SortOrder, SortTarget},
};
use super::service::Service;
use super::status;
use crate::access::Credentials;
use crate::access::Permissions;
use crate::buffer_limit::ConnectionBuffers;

pub(super) type RangeParts =
    Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

/// Number of keys in the first part. The next ones grow until they are about as large as a request may be, as in
/// etcd.
const FIRST_KEYS: i64 = 10;
/// Bytes of a key's revisions, version and lease, at most.
const FIELD_BYTES: usize = 64;

impl Service {
    pub(super) async fn range_in_parts(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<RangeParts>, Status> {
        let (credentials, buffers) = (
            Credentials::of(request.extensions()),
            buffers(request.extensions()),
        );
        let request = request.into_inner();
        let (serializable, keys_only) = (request.serializable, request.keys_only);
        // Without an order, etcd ignores what to sort by.
        let is_sorted = request.sort_order != i32::from(SortOrder::None)
            && (request.sort_target, request.sort_order)
                != (SortTarget::Key.into(), SortOrder::Ascend.into());
        let is_filtered = request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0;
        let request = convert::range(&request)?;
        if is_sorted {
            return Err(Status::unimplemented(
                "RangeStream does not support custom sort orders",
            ));
        }
        if is_filtered {
            return Err(Status::unimplemented(
                "RangeStream does not support revision filters",
            ));
        }
        let check = |permissions: &Permissions| permissions.read(&request.range);
        let permissions = self.authorize(&credentials, check).await?;
        let permissions = self
            .linearize(&credentials, permissions, serializable, check)
            .await?;
        let state = PartialRange {
            service: self.clone(),
            buffers,
            permissions,
            left: if request.limit > 0 {
                request.limit
            } else {
                i64::MAX
            },
            next_keys: FIRST_KEYS,
            count: 0,
            header: None,
            keys_only,
            request,
        };
        let parts = unfold(Some(state), |state| async {
            let mut state = state?;
            wait_for_room(state.buffers.as_ref()).await;
            match state.next() {
                Ok((part, is_last)) => Some((Ok(part), (!is_last).then_some(state))),
                Err(error) => Some((Err(error), None)),
            }
        });
        Ok(Response::new(Box::pin(parts)))
    }
}

/// A range of which some parts were sent.
struct PartialRange {
    service: Service,
    buffers: Option<ConnectionBuffers>,
    permissions: Arc<Permissions>,
    /// The range begins after the last key that was sent.
    request: RangeRequest,
    keys_only: bool,
    /// How many keys may still be sent.
    left: i64,
    next_keys: i64,
    /// Number of keys in the whole range.
    count: i64,
    /// The header of the first part.
    header: Option<pb::ResponseHeader>,
}

impl PartialRange {
    /// Returns the next part, and whether it is the last one.
    fn next(&mut self) -> Result<(pb::RangeStreamResponse, bool), Status> {
        self.request.limit = self.next_keys.min(self.left);
        let look = |store: &Store| (store.revision(), store.range(&self.request));
        let (revision, found) = self.service.read_as(&self.permissions, look)?;
        let mut found = found.map_err(status::refused)?;
        let target = self.service.settings().max_request_bytes;
        let mut bytes = 0;
        let fitting = found.kvs.iter().take_while(|kv| {
            bytes +=
                FIELD_BYTES + kv.key().len() + if self.keys_only { 0 } else { kv.value().len() };
            bytes <= target
        });
        // At least one, however large it is.
        let fitting = fitting.count().max(1);
        found.more |= fitting < found.kvs.len();
        found.kvs.truncate(fitting);
        self.service.counters().operations.ranges.add(1);
        if self.header.is_none() {
            self.header = Some(self.service.header(revision));
            self.count = found.count;
            if self.request.revision <= 0 {
                self.request.revision = revision;
            }
        }
        let last = found.kvs.last().map(|kv| Bytes::copy_from_slice(kv.key()));
        self.left -= i64::try_from(found.kvs.len()).unwrap_or(i64::MAX);
        let part = convert::range_response(pb::ResponseHeader::default(), &found, self.keys_only);
        let is_last = !found.more || self.left == 0;
        if bytes < target / 2 {
            self.next_keys = self.next_keys.saturating_mul(2);
        } else if bytes > target {
            self.next_keys = i64::try_from(fitting).unwrap_or(i64::MAX);
        }
        let part = if is_last {
            pb::RangeResponse {
                header: self.header,
                count: self.count,
                ..part
            }
        } else {
            pb::RangeResponse {
                header: None,
                count: 0,
                more: false,
                ..part
            }
        };
        if let Some(last) = last {
            self.request.range = after(&self.request.range, &last);
        }
        Ok((
            pb::RangeStreamResponse {
                range_response: Some(part),
            },
            is_last,
        ))
    }
}

/// Returns the part of a range that follows one of its keys.
fn after(range: &KeyRange, key: &[u8]) -> KeyRange {
    let next = Bytes::from([key, &[0]].concat());
    match range {
        KeyRange::Single(_) | KeyRange::From(_) => KeyRange::From(next),
        KeyRange::Between(_, end) => KeyRange::Between(next, end.clone()),
    }
}
