//! Serves the gRPC API as JSON over HTTP, like etcd's grpc-gateway.
//!
//! A request is converted to the message of a gRPC call. The call runs like any other, and its response is
//! converted back.
//!
//! ```text
//! POST /v3/kv/range {"key":"Zm9v"} ─► RangeRequest ─► Api ─► RangeResponse ─► {"header":{…},"kvs":[…]}
//! POST /v3/watch    {…}{…}         ─► WatchRequest… ─► Api ─► WatchResponse… ─► {"result":{…}}\n…
//! ```
//!
//! Invariants:
//! - No message is mapped by hand: the API's descriptors define how each looks in JSON.
//! - The body of a unary request is held in memory only once, and its size is limited.

mod call;
mod error;
mod paths;
mod values;

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{once, unfold};
use futures_util::{Stream, StreamExt};
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};

use super::deadline::{deadline, deadline_exceeded};
use super::router::{plain, typed};
use crate::access::Credentials;
use crate::grpc::{Api, Service, as_etcd, proto};
use call::{JsonResponses, message};
use values::Values;

/// How long a client may take to send the body of a request with a single response.
const BODY_TIMEOUT: Duration = Duration::from_mins(1);

/// Serves etcd's JSON API by translating each HTTP request to a gRPC call.
#[derive(Debug)]
pub(super) struct Gateway {
    api: Api,
    service: Service,
    pool: DescriptorPool,
    /// Maximum body size in bytes. It is twice the gRPC message limit, because base64 adds a third.
    max_body: usize,
}

impl Gateway {
    pub(super) fn new(api: Api, service: &Service) -> Self {
        let max_body = service.max_message().saturating_mul(2);
        // The protobuf descriptors are compiled in, so decoding them should not fail. If it did,
        // the JSON API would report every path as unknown.
        let pool = DescriptorPool::decode(proto::DESCRIPTORS).unwrap_or_default();
        Self {
            api,
            service: service.clone(),
            pool,
            max_body,
        }
    }

    /// Handles a request to `path`, which is relative to `/v3/`.
    pub(super) async fn handle(
        &self,
        credentials: &Credentials,
        path: &str,
        request: Request<Incoming>,
    ) -> Response<Body> {
        if credentials.has_name() && self.service.has_users() {
            let text = "CommonName of client sending a request against gateway will be ignored and not used as expected\n";
            return plain(StatusCode::BAD_REQUEST, text);
        }
        let Some(method) = paths::method(&self.pool, path) else {
            return error::response(StatusCode::NOT_FOUND, Code::NotFound, "Not Found");
        };
        if request.method() != Method::POST {
            return error::response(
                StatusCode::NOT_IMPLEMENTED,
                Code::Unimplemented,
                "Method Not Allowed",
            );
        }

        match self.call(&method, request).await {
            Ok(response) => response,
            Err(status) if method.is_server_streaming() => error::stream_response(&status),
            Err(status) => error::status_response(&status),
        }
    }

    /// Calls the gRPC `method` with the JSON in the request body, and converts the response to
    /// JSON. An empty body of a non-streaming request stands for a message with default values.
    async fn call(
        &self,
        method: &MethodDescriptor,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let messages = if method.is_client_streaming() {
            self.streaming_request_body(method, body).await?
        } else {
            let value = self.first_value(body).await?;
            let message = message(&method.input(), value.as_deref().unwrap_or(b"{}"))?;
            Body::new(StreamBody::new(once(async {
                Ok::<_, Status>(Frame::data(message))
            })))
        };

        let request = call::request(method, &head.headers, head.extensions.get(), messages);
        let call = self.api.call(request);
        let response = match deadline(&head.headers) {
            Some(deadline) => timeout(deadline, call)
                .await
                .map_err(|_| deadline_exceeded())?,
            None => call.await,
        };

        let response = as_etcd(response.unwrap_or_else(|never| match never {}));
        let mut responses = JsonResponses::new(response, method.output());
        if method.is_server_streaming() {
            return stream(responses).await;
        }
        let response = responses
            .next()
            .await
            .ok_or_else(|| Status::internal("landbridge: no response"))??;
        Ok(json(typed(StatusCode::OK, "application/json", response)))
    }

    /// Converts a stream of JSON values to a stream of gRPC messages. Fails if the first value is
    /// invalid.
    async fn streaming_request_body(
        &self,
        method: &MethodDescriptor,
        body: Incoming,
    ) -> Result<Body, Status> {
        let mut values = Values::new(Limited::new(body, usize::MAX), self.max_body);
        let input = method.input();
        let first_value = values.next().await.transpose()?;
        let first_message = first_value
            .map(|value| message(&input, &value))
            .transpose()?;

        let later_messages = unfold(values, move |mut values| {
            let input = input.clone();
            async move {
                // As in etcd, an invalid message ends the request stream, but earlier requests keep
                // running.
                let value = values.next().await?.ok()?;
                Some((message(&input, &value).ok()?, values))
            }
        });

        let messages = futures_util::stream::iter(first_message).chain(later_messages);
        Ok(Body::new(StreamBody::new(
            messages.map(|message| Ok::<_, Status>(Frame::data(message))),
        )))
    }

    /// Returns the first JSON value of a request body, and ignores the rest of the body.
    async fn first_value(&self, body: Incoming) -> Result<Option<Bytes>, Status> {
        let mut values = Values::new(Limited::new(body, self.max_body), self.max_body);
        let value = timeout(BODY_TIMEOUT, values.next()).await;
        value.map_err(|_| deadline_exceeded())?.transpose()
    }
}

/// Streams the responses of a call, one per line. The first response determines the HTTP status.
async fn stream(mut responses: JsonResponses) -> Result<Response<Body>, Status> {
    let first_response = responses.next().await.transpose()?;
    let later_responses = unfold(Some(responses), |responses| async {
        let mut responses = responses?;
        let response = responses.next().await?;
        let next = response.is_ok().then_some(responses);
        Some((response, next))
    });

    let lines = futures_util::stream::iter(first_response.map(Ok)).chain(later_responses);
    Ok(json(Response::new(Body::new(StreamBody::new(frames(
        lines,
    ))))))
}

fn frames(
    responses: impl Stream<Item = Result<String, Status>> + Send + 'static,
) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send + 'static {
    responses.map(|response| {
        let line = match response {
            Ok(response) => format!("{{\"result\":{response}}}\n"),
            Err(status) => error::line(&status),
        };
        Ok(Frame::data(line.into()))
    })
}

fn json(mut response: Response<Body>) -> Response<Body> {
    let headers = response.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    headers.insert(
        "grpc-metadata-content-type",
        HeaderValue::from_static("application/grpc"),
    );
    response
}
