//! The HTTP error responses that the proxy generates when it denies or cannot forward a request.

use std::borrow::Cow;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};

use crate::authorization::{Defect, Denial};

/// Status codes of gRPC.
const DEADLINE_EXCEEDED: u16 = 4;
const PERMISSION_DENIED: u16 = 7;
const UNIMPLEMENTED: u16 = 12;
const INTERNAL: u16 = 13;
const UNAVAILABLE: u16 = 14;

/// The reason why the proxy answers a request with its own error instead of a server's response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Denied,
    Ambiguous(Defect),
    Overloaded,
    Unreachable,
    BadResponse,
    NoBackend,
    TooManyRequests,
    Timeout,
    Interrupted,
    NoRoute,
    InvalidRoute,
    Misdirected,
    /// The TLS handshake with the backend has failed for this reason.
    Handshake(String),
    Loop,
}

impl From<Denial> for Refusal {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::NoRule | Denial::MtlsRequired => Self::Denied,
            Denial::Ambiguous(defect) => Self::Ambiguous(defect),
        }
    }
}

impl Refusal {
    /// Returns the response. A gRPC client gets a gRPC status, as it would from Envoy.
    pub(super) fn response(&self, is_grpc: bool) -> Response<Bytes> {
        let mut response = Response::new(Bytes::new());
        let text = self.text();

        if is_grpc {
            let headers = response.headers_mut();
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            headers.insert("grpc-status", self.grpc_status().into());
            if let Ok(message) = HeaderValue::from_str(&text) {
                headers.insert("grpc-message", message);
            }
        } else {
            *response.status_mut() = self.status();
            *response.body_mut() = format!("{text}\r\n").into();
            let headers = response.headers_mut();
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        }
        response
    }

    pub(super) const fn status(&self) -> StatusCode {
        match self {
            Self::Denied => StatusCode::FORBIDDEN,
            Self::Ambiguous(_) => StatusCode::BAD_REQUEST,
            Self::Overloaded
            | Self::Unreachable
            | Self::NoBackend
            | Self::TooManyRequests
            | Self::Handshake(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::BadResponse | Self::Interrupted => StatusCode::BAD_GATEWAY,
            Self::Timeout => StatusCode::GATEWAY_TIMEOUT,
            Self::NoRoute => StatusCode::NOT_FOUND,
            Self::InvalidRoute => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Misdirected => StatusCode::MISDIRECTED_REQUEST,
            Self::Loop => StatusCode::LOOP_DETECTED,
        }
    }

    const fn grpc_status(&self) -> u16 {
        match self {
            Self::Denied => PERMISSION_DENIED,
            Self::Ambiguous(_) | Self::Loop => INTERNAL,
            Self::Timeout => DEADLINE_EXCEEDED,
            Self::NoRoute => UNIMPLEMENTED,
            _ => UNAVAILABLE,
        }
    }

    fn text(&self) -> Cow<'static, str> {
        let text = match self {
            Self::Denied => "Access denied",
            Self::Ambiguous(defect) => defect.text(),
            Self::Overloaded => "The node's proxy has too many open requests",
            Self::Unreachable => "The node's proxy cannot reach the server",
            Self::BadResponse => "The response of the server is invalid",
            Self::NoBackend => "The service has no backend",
            Self::TooManyRequests => {
                "The client has more open requests than the max-requests of the service"
            }
            Self::Timeout => {
                "The server has not responded within the timeout of the service or route"
            }
            Self::Interrupted => "The connection to the server has ended before the response",
            Self::NoRoute => "No route matches the request",
            Self::InvalidRoute => "The route has no valid backend; its status says why",
            Self::Misdirected => "This host requires a separate connection",
            Self::Loop => "The request has passed too many proxies; its routes form a loop",
            Self::Handshake(reason) => {
                return format!("The TLS handshake with the server has failed: {reason}").into();
            }
        };
        text.into()
    }
}
