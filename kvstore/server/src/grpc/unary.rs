//! Unary calls, without the overhead of tonic's streams.
//!
//! ```text
//! body ─► flag, length, message ─► the call ─► one buffer of the right size ─► body, then trailers
//! ```
//!
//! tonic allocates 8 KiB for each message that it sends or receives, and treats the message as a
//! stream of one element. For messages of a few hundred bytes, that overhead costs more than
//! handling the call.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use prost::Message;
use tonic::body::Body;
use tonic::codegen::StdError;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response, header};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::status;

/// The size of a gRPC message prefix: a one-byte compression flag and a four-byte length.
const PREFIX_LEN: usize = 5;

/// Reads a request with a single message of up to `max_message` bytes.
///
/// # Errors
/// Fails if the body cannot be read, or does not contain exactly one valid message.
pub(super) async fn receive<B, M>(
    request: Request<B>,
    max_message: usize,
) -> Result<tonic::Request<M>, Status>
where
    B: HttpBody<Data = Bytes> + Send,
    B::Error: Into<StdError>,
    M: Message + Default,
{
    let (head, body) = request.into_parts();
    let message = M::decode(message(body, max_message).await?)
        .map_err(|error| Status::internal(format!("cannot decode the request: {error}")))?;
    Ok(tonic::Request::from_parts(
        MetadataMap::from_headers(head.headers),
        head.extensions,
        message,
    ))
}

/// Reads the HTTP body of a unary gRPC call, and returns its message without the length prefix.
/// Fails unless the body holds exactly one message of at most `max_message` bytes.
async fn message<B>(body: B, max_message: usize) -> Result<Bytes, Status>
where
    B: HttpBody<Data = Bytes> + Send,
    B::Error: Into<StdError>,
{
    let mut body = std::pin::pin!(body);
    let mut received = Bytes::new();
    // The expected body length is unknown until the message's length prefix has arrived.
    let mut total_len = None;

    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::from_error(error.into()))?;
        let Ok(data) = frame.into_data() else {
            // Skip HTTP trailers, which carry no message data.
            continue;
        };
        received = if received.is_empty() {
            data
        } else {
            join(received, &data, total_len)
        };

        if total_len.is_none() {
            total_len = expected_len(&received, max_message)?;
        }
        if total_len.is_some_and(|len| received.len() > len) {
            return Err(Status::internal(
                "a unary call received more than one message",
            ));
        }
    }

    if total_len != Some(received.len()) {
        // Report a truncated request with the same message and status code as etcd.
        return Err(Status::unknown("unexpected EOF"));
    }
    received.advance(PREFIX_LEN);
    Ok(received)
}

/// Appends a body chunk to the bytes received so far. Most messages arrive in one chunk, and are
/// never copied here.
fn join(received: Bytes, data: &[u8], total_len: Option<usize>) -> Bytes {
    let mut buffer = received
        .try_into_mut()
        .unwrap_or_else(|received| BytesMut::from(&received[..]));
    buffer.reserve(total_len.map_or(data.len(), |len| {
        len.saturating_sub(buffer.len()).max(data.len())
    }));
    buffer.extend_from_slice(data);
    buffer.freeze()
}

/// Returns the total length of a gRPC message including its five-byte prefix, once the prefix has
/// arrived.
fn expected_len(received: &[u8], max_message: usize) -> Result<Option<usize>, Status> {
    let Some(&[flag, len_bytes @ ..]) = received.first_chunk::<PREFIX_LEN>() else {
        return Ok(None);
    };
    if flag != 0 {
        return Err(Status::internal(format!(
            "unexpected compression flag {flag}"
        )));
    }

    let len = usize::try_from(u32::from_be_bytes(len_bytes)).unwrap_or(usize::MAX);
    if len > max_message {
        return Err(status::message_larger_than(len, max_message));
    }
    Ok(Some(PREFIX_LEN + len))
}

/// Encodes the result of a unary gRPC call as an HTTP response.
pub(super) fn respond<M: Message>(outcome: Result<tonic::Response<M>, Status>) -> Response<Body> {
    let (metadata, message, extensions) = match outcome {
        Ok(response) => response.into_parts(),
        Err(status) => return status.into_http(),
    };

    let len = message.encoded_len();
    let Ok(prefix_len) = u32::try_from(len) else {
        return Status::resource_exhausted(format!(
            "the response has {len} bytes, which exceeds the limit of gRPC"
        ))
        .into_http();
    };

    let mut bytes = BytesMut::with_capacity(PREFIX_LEN + len);
    bytes.put_u8(0);
    bytes.put_u32(prefix_len);
    message.encode_raw(&mut bytes);

    let mut response = Response::new(Body::new(UnaryBody::Message(bytes.freeze())));
    *response.headers_mut() = metadata.into_headers();
    *response.extensions_mut() = extensions;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    response
}

/// The HTTP body of a successful unary gRPC response: one message, followed by trailers with the
/// status OK.
#[derive(Debug)]
enum UnaryBody {
    Message(Bytes),
    Trailers,
    Nothing,
}

impl HttpBody for UnaryBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = match std::mem::replace(&mut *self, Self::Nothing) {
            Self::Message(bytes) => {
                *self = Self::Trailers;
                Frame::data(bytes)
            }
            Self::Trailers => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(Status::GRPC_STATUS, HeaderValue::from(Code::Ok as i32));
                Frame::trailers(trailers)
            }
            Self::Nothing => return Poll::Ready(None),
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Nothing)
    }

    fn size_hint(&self) -> SizeHint {
        // Do not announce a body length, because gRPC trailers follow the message.
        SizeHint::default()
    }
}
