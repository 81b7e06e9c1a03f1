//! Streams the result of a range request in several responses, which are all read at the same
//! revision. Only one response is in memory at a time, however large the range is.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::Stream;
use futures_util::stream::unfold;
use landbridge_kvstore_store::{KeyRange, RangeRequest, RangeResponse, Store};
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

/// Number of keys in the first part of a streamed range. As in etcd, later parts grow until they
/// approach the maximum request size.
const FIRST_KEYS: i64 = 10;
/// Upper bound for the encoded size of a key's revisions, version and lease.
const FIELD_BYTES: usize = 64;

impl Service {
    /// Validates and authorizes a `RangeStream` request, and returns a stream that reads the key
    /// range one page at a time.
    pub(super) async fn range_in_parts(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<RangeParts>, Status> {
        let credentials = Credentials::of(request.extensions());
        let buffers = buffers(request.extensions());
        let request = request.into_inner();
        let serializable = request.serializable;
        let keys_only = request.keys_only;
        let request = convert_request(&request)?;

        let check = |permissions: &Permissions| permissions.read(&request.range);
        let permissions = self.authorize(&credentials, check).await?;
        let permissions = self
            .linearize(&credentials, permissions, serializable, check)
            .await?;

        let state = PartialRange {
            service: self.clone(),
            buffers,
            permissions,
            remaining_keys: if request.limit > 0 {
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
        Ok(Response::new(state.into_stream()))
    }
}

/// Converts a `RangeStream` request for the store. Rejects custom sort orders and revision filters.
fn convert_request(request: &pb::RangeRequest) -> Result<RangeRequest, Status> {
    let store_request = convert::range(request)?;

    // As in etcd, ignore the sort target if no sort order is given.
    let has_sort_order = request.sort_order != i32::from(SortOrder::None);
    let is_ascending_by_key = request.sort_target == i32::from(SortTarget::Key)
        && request.sort_order == i32::from(SortOrder::Ascend);
    if has_sort_order && !is_ascending_by_key {
        return Err(Status::unimplemented(
            "RangeStream does not support custom sort orders",
        ));
    }

    let is_filtered = request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0;
    if is_filtered {
        return Err(Status::unimplemented(
            "RangeStream does not support revision filters",
        ));
    }

    // Each page starts after the last key of the previous page, so pages must be in key order.
    Ok(RangeRequest {
        sort: None,
        ..store_request
    })
}

/// One response of a streamed range.
struct Part {
    response: pb::RangeStreamResponse,
    is_last: bool,
}

/// The state of a range that is being streamed.
struct PartialRange {
    service: Service,
    buffers: Option<ConnectionBuffers>,
    permissions: Arc<Permissions>,
    /// The store request for the next page of keys. Its range begins after the last key sent.
    request: RangeRequest,
    keys_only: bool,
    /// How many more keys may be sent before the limit in the client's request is reached.
    remaining_keys: i64,
    /// The number of keys to read from the store for the next streamed response.
    next_keys: i64,
    /// The total number of keys in the requested range, which the last response reports.
    count: i64,
    /// The response header, which is built for the first page of keys and sent with the last page.
    header: Option<pb::ResponseHeader>,
}

impl PartialRange {
    /// Returns a stream that reads a page of keys whenever the connection has buffer space. The
    /// stream ends after the last page or the first error.
    fn into_stream(self) -> RangeParts {
        let parts = unfold(Some(self), |state| async {
            let mut state = state?;
            wait_for_room(state.buffers.as_ref()).await;
            match state.next() {
                Ok(part) if part.is_last => Some((Ok(part.response), None)),
                Ok(part) => Some((Ok(part.response), Some(state))),
                Err(error) => Some((Err(error), None)),
            }
        });
        Box::pin(parts)
    }

    /// Reads the next page of keys from the store, and advances the range past those keys.
    fn next(&mut self) -> Result<Part, Status> {
        self.request.limit = self.next_keys.min(self.remaining_keys);
        let read = |store: &Store| (store.revision(), store.range(&self.request));
        let (revision, page) = self.service.read_as(&self.permissions, read)?;
        let mut page = page.map_err(status::refused)?;

        self.fit_to_target_size(&mut page);
        self.service.counters().operations.ranges.add(1);

        // Pin the revision after the first page, so that all pages show the same state of the store.
        if self.header.is_none() {
            self.header = Some(self.service.header(revision));
            self.count = page.count;
            let reads_latest_revision = self.request.revision <= 0;
            if reads_latest_revision {
                self.request.revision = revision;
            }
        }

        let last_key = page.kvs.last().map(|kv| Bytes::copy_from_slice(kv.key()));
        self.remaining_keys -= i64::try_from(page.kvs.len()).unwrap_or(i64::MAX);
        let response = convert::range_response(pb::ResponseHeader::default(), page, self.keys_only);
        let is_last = !response.more || self.remaining_keys == 0;

        // Only the last response carries the header, the total key count and the `more` flag.
        let response = if is_last {
            pb::RangeResponse {
                header: self.header,
                count: self.count,
                ..response
            }
        } else {
            pb::RangeResponse {
                header: None,
                count: 0,
                more: false,
                ..response
            }
        };

        if let Some(last_key) = last_key {
            self.request.range = after(&self.request.range, &last_key);
        }
        Ok(Part {
            response: pb::RangeStreamResponse {
                range_response: Some(response),
            },
            is_last,
        })
    }

    /// Truncates a page of keys to the maximum request size, and adjusts the number of keys to read
    /// next, so that the following page comes close to that size.
    fn fit_to_target_size(&mut self, page: &mut RangeResponse) {
        let target_bytes = self.service.settings().max_request_bytes;
        let mut bytes = 0;
        let mut fitting_keys = 0_usize;
        for kv in &page.kvs {
            let value_bytes = if self.keys_only { 0 } else { kv.value().len() };
            bytes += FIELD_BYTES + kv.key().len() + value_bytes;
            if bytes > target_bytes {
                break;
            }
            fitting_keys += 1;
        }

        // Send at least one key, however large it is, so that the stream makes progress.
        let fitting_keys = fitting_keys.max(1);
        page.more |= fitting_keys < page.kvs.len();
        page.kvs.truncate(fitting_keys);

        if bytes < target_bytes / 2 {
            self.next_keys = self.next_keys.saturating_mul(2);
        } else if bytes > target_bytes {
            self.next_keys = i64::try_from(fitting_keys).unwrap_or(i64::MAX);
        }
    }
}

/// Returns the part of `range` that comes after `key`.
fn after(range: &KeyRange, key: &[u8]) -> KeyRange {
    let next = Bytes::from([key, &[0]].concat());
    match range {
        KeyRange::Single(_) | KeyRange::From(_) => KeyRange::From(next),
        KeyRange::Between(_, end) => KeyRange::Between(next, end.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sort_target_without_an_order_is_ignored() {
        for target in [
            SortTarget::Version,
            SortTarget::Create,
            SortTarget::Mod,
            SortTarget::Value,
        ] {
            let request = pb::RangeRequest {
                key: Bytes::from_static(b"a"),
                sort_target: target.into(),
                ..pb::RangeRequest::default()
            };
            assert_eq!(convert_request(&request).unwrap().sort, None, "{target:?}");
        }
    }
}
