//! Errors in JSON, with the HTTP status that grpc-gateway uses for each gRPC status.

use http::{Response, StatusCode};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::http::router::typed;

pub(super) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

pub(super) fn status_response(status: &Status) -> Response<Body> {
    response(http_status(status.code()), status.code(), status.message())
}

pub(super) fn response(http: StatusCode, code: Code, message: &str) -> Response<Body> {
    // Keep grpc-gateway's field order, so that the error looks familiar to human readers.
    let quoted = serde_json::Value::from(message);
    let text = format!(
        "{{\"error\":{quoted},\"code\":{},\"message\":{quoted}}}",
        code as i32
    );
    typed(http, "application/json", text)
}

/// Builds the HTTP response for a streaming call that fails before its first message.
pub(super) fn stream_response(status: &Status) -> Response<Body> {
    typed(http_status(status.code()), "application/json", line(status))
}

/// Formats a stream's error as the last line of the response body.
pub(super) fn line(status: &Status) -> String {
    let http = http_status(status.code());
    let message = serde_json::Value::from(status.message());
    format!(
        "{{\"error\":{{\"grpc_code\":{},\"http_code\":{},\"message\":{message},\"http_status\":\"{}\"}}}}\n",
        status.code() as i32,
        http.as_u16(),
        http.canonical_reason().unwrap_or_default(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_grpc_status_has_the_http_status_of_grpc_gateway() {
        let statuses = (0..17)
            .map(Code::from_i32)
            .map(|code| http_status(code).as_u16());
        let expected = [
            200, 408, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401,
        ];
        assert!(statuses.eq(expected));
    }

    #[test]
    fn a_message_is_quoted() {
        let line = line(&Status::unavailable("a \"b\"\n"));
        let parsed: serde_json::Value = serde_json::from_str(&line).unwrap_or_default();
        assert_eq!(parsed["error"]["message"], "a \"b\"\n");
        assert_eq!(parsed["error"]["http_status"], "Service Unavailable");
    }
}
