//! gRPC calls: counts them, enforces their deadlines, and limits their memory.
//!
//! Counting costs a lookup by path and three additions per call.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderValue, Response};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tokio::time::{Sleep, sleep};
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::{Code, Status};
use tracing::warn;

use super::body::ResponseBody;
use super::deadline::deadline_exceeded;
use super::gzip::{Compressor, ENCODING, GZIP};
use crate::buffer_limit::{
    BufferLimitExceeded, ConnectionBuffers, MIN_COUNTED_REQUEST, RequestBuffer,
};
use crate::grpc::{as_etcd, is_unary_kv, proto, too_many_requests};

/// Number of gRPC status codes.
const CODES: usize = 17;

/// The metrics counters for all gRPC calls.
#[derive(Debug)]
pub(super) struct CallCounters {
    by_path: HashMap<String, usize>,
    pub(super) methods: Vec<MethodCounters>,
    pub(super) received_bytes: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    pub(super) healthy: AtomicU64,
    pub(super) unhealthy: AtomicU64,
    settings: CallSettings,
}

/// The settings for measuring and logging gRPC calls.
#[derive(Clone, Copy, Debug)]
pub(super) struct CallSettings {
    pub(super) measure_latency: bool,
    /// Unary calls that take this long are logged.
    pub(super) slow_request: Duration,
}

/// The metrics counters for one gRPC method.
#[derive(Debug)]
pub(super) struct MethodCounters {
    pub(super) service: String,
    pub(super) name: String,
    /// The `grpc_type` label: `unary`, `client_stream`, `server_stream` or `bidi_stream`.
    pub(super) kind: &'static str,
    pub(super) started: AtomicU64,
    pub(super) handled: [AtomicU64; CODES],
    /// The latency histogram of the gRPC method, or `None` if latencies are not measured.
    pub(super) latency: Option<LatencyHistogram>,
}

impl MethodCounters {
    fn new(method: &MethodDescriptor, settings: CallSettings) -> Self {
        let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
            (false, false) => "unary",
            (true, false) => "client_stream",
            (false, true) => "server_stream",
            (true, true) => "bidi_stream",
        };
        Self {
            service: method.parent_service().full_name().to_owned(),
            name: method.name().to_owned(),
            kind,
            started: AtomicU64::new(0),
            handled: std::array::from_fn(|_| AtomicU64::new(0)),
            latency: settings.measure_latency.then(LatencyHistogram::default),
        }
    }
}

/// Upper bounds of the latency buckets in seconds, as in the metrics of gRPC for Go.
pub(super) const LATENCY_BOUNDS: [f64; 11] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];

#[derive(Debug, Default)]
pub(super) struct LatencyHistogram {
    /// The number of gRPC calls in each latency bucket, not cumulative. The last bucket counts the
    /// calls that were slower than the highest bound.
    pub(super) buckets: [AtomicU64; LATENCY_BOUNDS.len() + 1],
    pub(super) sum_nanoseconds: AtomicU64,
}

impl LatencyHistogram {
    fn observe(&self, latency: Duration) {
        let seconds = latency.as_secs_f64();
        let bucket = LATENCY_BOUNDS.iter().position(|bound| seconds <= *bound);
        let bucket = bucket.unwrap_or(LATENCY_BOUNDS.len());
        if let Some(bucket) = self.buckets.get(bucket) {
            bucket.fetch_add(1, Relaxed);
        }
        self.sum_nanoseconds.fetch_add(
            u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX),
            Relaxed,
        );
    }
}

/// A handle to a gRPC call in progress. Clones refer to the same call.
#[derive(Clone, Debug)]
pub(crate) struct Call(Arc<CallState>);

#[derive(Debug)]
struct CallState {
    counters: Arc<CallCounters>,
    /// Index into [`CallCounters::methods`]; `None` if the method does not exist.
    method: Option<usize>,
    has_ended: AtomicBool,
    started: Instant,
    /// When the request was fully received.
    received: OnceLock<Instant>,
    buffers: ConnectionBuffers,
    /// Counts the request's memory against the server's buffer limit. It is `None` until the
    /// request reaches `MIN_COUNTED_REQUEST` bytes.
    request_buffer: Mutex<Option<RequestBuffer>>,
}

impl CallCounters {
    pub(super) fn new(settings: CallSettings) -> Self {
        let pools = [proto::DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET];
        let mut methods = Vec::new();
        for pool in pools
            .into_iter()
            .filter_map(|encoded| DescriptorPool::decode(encoded).ok())
        {
            for service in pool.services() {
                for method in service.methods() {
                    methods.push(MethodCounters::new(&method, settings));
                }
            }
        }

        let path = |method: &MethodCounters| format!("/{}/{}", method.service, method.name);
        Self {
            by_path: methods
                .iter()
                .enumerate()
                .map(|(number, method)| (path(method), number))
                .collect(),
            methods,
            received_bytes: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            healthy: AtomicU64::new(0),
            unhealthy: AtomicU64::new(0),
            settings,
        }
    }

    pub(super) fn has_service(&self, name: &str) -> bool {
        self.methods.iter().any(|method| method.service == name)
    }

    /// Records the start of a gRPC call in the metrics, and returns the handle that tracks the
    /// call.
    pub(super) fn begin(counters: &Arc<Self>, path: &str, buffers: &ConnectionBuffers) -> Call {
        let method = counters.by_path.get(path).copied();
        if let Some(method) = method.and_then(|method| counters.methods.get(method)) {
            method.started.fetch_add(1, Relaxed);
        }

        Call(Arc::new(CallState {
            counters: Arc::clone(counters),
            method,
            has_ended: AtomicBool::new(false),
            started: Instant::now(),
            received: OnceLock::new(),
            buffers: buffers.clone(),
            request_buffer: Mutex::default(),
        }))
    }
}

impl Call {
    pub(super) fn received(&self, bytes: usize) {
        self.0
            .counters
            .received_bytes
            .fetch_add(bytes as u64, Relaxed);
    }

    pub(super) fn sent(&self, bytes: usize) {
        self.0.counters.sent_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Records that the request is fully received. Slow requests are measured from this point.
    pub(super) fn set_received(&self) {
        self.0.received.get_or_init(Instant::now);
    }

    /// Returns whether the called gRPC method exists.
    pub(super) fn is_known(&self) -> bool {
        self.0.method.is_some()
    }

    fn method(&self) -> Option<&MethodCounters> {
        self.0.counters.methods.get(self.0.method?)
    }

    pub(super) fn is_client_streaming(&self) -> bool {
        self.method()
            .is_some_and(|method| matches!(method.kind, "client_stream" | "bidi_stream"))
    }

    /// Whether the response is built while the client reads it, rather than at once.
    pub(super) fn builds_response_on_demand(&self) -> bool {
        self.method()
            .is_none_or(|method| !is_unary_kv(&method.service, &method.name))
    }

    /// Sets how many bytes of the request are in memory.
    ///
    /// # Errors
    /// Returns etcd's "too many requests" error if the buffer limit is exceeded.
    pub(super) fn set_buffered(&self, bytes: usize) -> Result<(), Status> {
        let mut buffer = self
            .0
            .request_buffer
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if bytes < MIN_COUNTED_REQUEST && buffer.is_none() {
            return Ok(());
        }

        let buffer = buffer.get_or_insert_with(|| RequestBuffer::new(self.0.buffers.clone()));
        buffer
            .set(bytes)
            .map_err(|BufferLimitExceeded| too_many_requests())
    }

    /// Stops counting the request's bytes against the server's memory limit for buffered data.
    fn release_buffer(&self) {
        drop(
            self.0
                .request_buffer
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .take(),
        );
    }

    /// Records that the gRPC call ended with `code`. Only the first status of a call is counted.
    pub(super) fn end(&self, code: Code) {
        let Some(method) = self.method() else {
            return;
        };
        let had_ended = self.0.has_ended.swap(true, Relaxed);
        if had_ended {
            return;
        }
        let Some(handled_calls) = method.handled.get(code as usize) else {
            return;
        };

        handled_calls.fetch_add(1, Relaxed);
        if let Some(latency) = &method.latency {
            latency.observe(self.0.started.elapsed());
        }
        self.log_if_slow(method, code);
    }

    /// Logs a warning if a unary call took too long after its request was fully received.
    fn log_if_slow(&self, method: &MethodCounters, code: Code) {
        let expected = self.0.counters.settings.slow_request;
        if let Some(took) = self.0.received.get().map(Instant::elapsed)
            && took >= expected
            && method.kind == "unary"
        {
            let MethodCounters { service, name, .. } = method;
            // The log message matches etcd's, because operators search for it.
            warn!(
                method = format!("/{service}/{name}"),
                ?code,
                ?took,
                ?expected,
                "request stats"
            );
        }
    }
}

/// Returns the gRPC status code from the `grpc-status` header or trailer, if present.
pub(super) fn code(headers: &HeaderMap) -> Option<Code> {
    headers
        .get("grpc-status")
        .map(|code| Code::from_bytes(code.as_bytes()))
}

/// Resolves to the response to a request, and enforces the deadline of a gRPC call.
pub(super) struct ResponseFuture {
    response: BoxFuture<Response<Body>, Infallible>,
    call: Option<Call>,
    buffers: ConnectionBuffers,
    deadline: Option<Pin<Box<Sleep>>>,
    /// Whether to compress the response, since the request was compressed.
    compress: bool,
}

impl fmt::Debug for ResponseFuture {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ResponseFuture")
            .field("call", &self.call)
            .finish_non_exhaustive()
    }
}

impl ResponseFuture {
    pub(super) fn grpc(
        response: BoxFuture<Response<Body>, Infallible>,
        call: Call,
        deadline: Option<Duration>,
        compress: bool,
    ) -> Self {
        let buffers = call.0.buffers.clone();
        let deadline = deadline.map(|deadline| Box::pin(sleep(deadline)));
        Self {
            response,
            call: Some(call),
            buffers,
            deadline,
            compress,
        }
    }

    pub(super) fn refused(status: Status, call: Call) -> Self {
        Self::grpc(
            Box::pin(std::future::ready(Ok(status.into_http()))),
            call,
            None,
            false,
        )
    }

    pub(super) fn http(
        response: impl Future<Output = Response<Body>> + Send + 'static,
        buffers: &ConnectionBuffers,
    ) -> Self {
        let response = Box::pin(async { Ok(response.await) });
        Self {
            response,
            call: None,
            buffers: buffers.clone(),
            deadline: None,
            compress: false,
        }
    }
}

impl Future for ResponseFuture {
    type Output = Result<Response<ResponseBody>, Infallible>;

    /// Waits for the response headers, or answers with `DeadlineExceeded` if the call's deadline
    /// passes first. The response body then takes over the tracking of the gRPC call.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut response = match self.response.as_mut().poll(context) {
            Poll::Ready(Ok(response)) => response,
            Poll::Pending => {
                let Some(deadline) = &mut self.deadline else {
                    return Poll::Pending;
                };
                ready!(deadline.as_mut().poll(context));
                deadline_exceeded().into_http()
            }
        };

        let call = self.call.take();
        let mut compressor = None;
        if let Some(call) = &call {
            call.release_buffer();
            response = as_etcd(response);

            // A gRPC status in the headers means that no messages follow, so the call ends here.
            if let Some(code) = code(response.headers()) {
                call.end(code);
            } else if self.compress {
                response
                    .headers_mut()
                    .insert(ENCODING, HeaderValue::from_static(GZIP));
                compressor = Some(Compressor::default());
            }
        }

        let buffers = self.buffers.clone();
        Poll::Ready(Ok(
            response.map(|body| ResponseBody::new(body, call, buffers, compressor))
        ))
    }
}

impl Drop for ResponseFuture {
    fn drop(&mut self) {
        if let Some(call) = &self.call {
            call.end(Code::Cancelled);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::buffer_limit::BufferLimit;

    #[test]
    fn a_call_is_counted_once_with_its_first_status() {
        let counters = Arc::new(CallCounters::new(CallSettings {
            measure_latency: true,
            slow_request: Duration::MAX,
        }));
        let buffers = BufferLimit::new(1).add_connection(CancellationToken::new());
        let call = CallCounters::begin(&counters, "/etcdserverpb.KV/Range", &buffers);
        call.end(Code::NotFound);
        call.end(Code::Ok);
        CallCounters::begin(&counters, "/etcdserverpb.KV/Nothing", &buffers)
            .end(Code::Unimplemented);
        let counted: Vec<_> = counters
            .methods
            .iter()
            .filter(|method| method.started.load(Relaxed) > 0)
            .collect();
        assert!(
            matches!(&counted[..], [method] if method.name == "Range" && method.kind == "unary"
            && method.handled[5].load(Relaxed) == 1 && method.handled[0].load(Relaxed) == 0
                && method.latency.as_ref().unwrap().buckets.iter().map(|bucket| bucket.load(Relaxed)).sum::<u64>() == 1)
        );
    }
}
