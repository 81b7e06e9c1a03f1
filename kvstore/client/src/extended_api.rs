//! Sends range and watch requests with the store's extensions, for which `etcd_client` has no
//! fields: a [`RecordSelection`], and deltas for large values.
//!
//! The messages come from etcd's API, and are reduced to the fields that feeds use. etcd ignores the
//! additional fields. The store defines them in `kvstore/server/proto/etcd/`.

use std::sync::Arc;

use etcd_client::proto::{PbRangeResponse, PbWatchResponse};
use etcd_client::{BalancedChannelBuilder, Error};
use landbridge_kvstore_schema::RecordSelection;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::client::Grpc;
use tonic::codec::CompressionEncoding;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tonic::transport::channel::Change;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::key_range::KeyRange;

const RANGE_METHOD: &str = "/etcdserverpb.KV/Range";
const WATCH_METHOD: &str = "/etcdserverpb.Watch/Watch";
/// The metadata of a range response for which the store has applied the selection.
const APPLIED_HEADER: &str = "landbridge-record-selection";

#[derive(Clone, prost::Message)]
pub(crate) struct RangeRequest {
    #[prost(bytes, tag = "1")]
    pub(crate) key: Vec<u8>,
    #[prost(bytes, tag = "2")]
    pub(crate) range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub(crate) limit: i64,
    /// The revision to read at, or 0 for the current revision.
    #[prost(int64, tag = "4")]
    pub(crate) revision: i64,
    #[prost(bytes, tag = "1002")]
    pub(crate) record_selection: Vec<u8>,
    #[prost(bool, tag = "1003")]
    pub(crate) only_selected_records: bool,
}

impl RangeRequest {
    /// Whether the request and its response are compressed.
    ///
    /// etcd may not support compression. So only the later pages of a selective listing are
    /// compressed, whose first page has shown that the store is Landbridge's own.
    fn is_compressed(&self) -> bool {
        let is_later_page = self.revision != 0;
        let is_selective_listing = !self.record_selection.is_empty() && !self.only_selected_records;
        is_later_page && is_selective_listing
    }
}

pub(crate) struct RangeResponse {
    pub(crate) message: PbRangeResponse,
    /// Whether the store has applied the request's selection.
    pub(crate) is_selective: bool,
}

/// Exactly one field is set.
#[derive(Clone, prost::Message)]
struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    create_request: Option<WatchCreateRequest>,
    #[prost(message, optional, tag = "3")]
    progress_request: Option<()>,
}

#[derive(Clone, prost::Message)]
struct WatchCreateRequest {
    #[prost(bytes, tag = "1")]
    key: Vec<u8>,
    #[prost(bytes, tag = "2")]
    range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    start_revision: i64,
    #[prost(bool, tag = "4")]
    progress_notify: bool,
    #[prost(bool, tag = "1001")]
    value_deltas: bool,
    #[prost(bytes, tag = "1002")]
    record_selection: Vec<u8>,
}

/// What a watch asks the store for.
#[derive(Clone, Debug)]
pub(crate) struct WatchOptions {
    pub(crate) selection: Arc<RecordSelection>,
    /// Whether the store may send a large value as its difference from the previous version.
    pub(crate) accepts_deltas: bool,
}

/// A gRPC stream with one watch. Dropping it cancels the watch.
pub(crate) struct WatchStream {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<PbWatchResponse>,
}

/// A gRPC client that shares its connection with the clients of `etcd_client`.
#[derive(Clone)]
pub(crate) struct ExtendedApi(Grpc<Channel>);

/// Gives `etcd_client` the channel of an [`ExtendedApi`].
pub(crate) struct SharedChannel {
    channel: Channel,
    endpoints: mpsc::Sender<Change<Uri, Endpoint>>,
}

impl ExtendedApi {
    /// Returns a client without an endpoint, and its channel. Pass the channel to
    /// [`etcd_client::Client::connect_with_balanced_channel`], which adds the endpoint.
    pub(crate) fn new(max_message_bytes: usize) -> (Self, SharedChannel) {
        let (channel, endpoints) = Channel::balance_channel(1);
        let grpc = Grpc::new(channel.clone()).max_decoding_message_size(max_message_bytes);

        (Self(grpc), SharedChannel { channel, endpoints })
    }

    pub(crate) async fn range(mut self, request: RangeRequest) -> Result<RangeResponse, Error> {
        // The store compresses its response if the request is compressed.
        if request.is_compressed() {
            self.0 = self
                .0
                .send_compressed(CompressionEncoding::Gzip)
                .accept_compressed(CompressionEncoding::Gzip);
        }
        self.0.ready().await?;

        let method = PathAndQuery::from_static(RANGE_METHOD);
        let request = requiring_leader(request);
        let response = self.0.unary(request, method, ProstCodec::default()).await?;

        Ok(RangeResponse {
            is_selective: response.metadata().contains_key(APPLIED_HEADER),
            message: response.into_inner(),
        })
    }

    /// Watches `range` from `start_revision`, with periodic progress notifications.
    pub(crate) async fn watch(
        mut self,
        range: &KeyRange,
        start_revision: i64,
        options: &WatchOptions,
    ) -> Result<WatchStream, Error> {
        let create_request = WatchCreateRequest {
            key: range.start.clone(),
            range_end: range.end.clone(),
            start_revision,
            progress_notify: true,
            record_selection: if options.selection.is_everything() {
                Vec::new()
            } else {
                options.selection.encode()
            },
            value_deltas: options.accepts_deltas,
        };
        let first_request = WatchRequest {
            create_request: Some(create_request),
            progress_request: None,
        };

        // When the queue is full, the next progress request waits.
        let (requests, queue) = mpsc::channel(1);
        requests
            .try_send(first_request)
            .expect("a new queue is open and has room");

        self.0.ready().await?;
        let method = PathAndQuery::from_static(WATCH_METHOD);
        let request = requiring_leader(ReceiverStream::new(queue));
        let response = self.0.streaming(request, method, ProstCodec::default());

        Ok(WatchStream {
            requests,
            responses: response.await?.into_inner(),
        })
    }
}

impl WatchStream {
    /// Returns the next response, or `None` if the store has ended the stream. Cancel safe.
    pub(crate) async fn message(&mut self) -> Result<Option<PbWatchResponse>, Status> {
        self.responses.message().await
    }

    /// Asks for a progress notification. Returns `false` if the stream has ended.
    pub(crate) async fn request_progress(&mut self) -> bool {
        let request = WatchRequest {
            create_request: None,
            progress_request: Some(()),
        };
        self.requests.send(request).await.is_ok()
    }
}

impl BalancedChannelBuilder for SharedChannel {
    type Error = Error;

    fn balanced_channel(
        self,
        _queue_len: usize,
    ) -> Result<(etcd_client::Channel, mpsc::Sender<Change<Uri, Endpoint>>), Error> {
        Ok((etcd_client::Channel::Tonic(self.channel), self.endpoints))
    }
}

/// Makes a member without a leader refuse the request, as for the client's other requests.
fn requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    request
}
