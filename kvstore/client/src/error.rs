//! Errors of requests, and their consequences for the connection.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use rustls::CertificateError;
use tonic::{Code, ConnectError, Status};

use crate::call::Call;

/// Why a request has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// A TLS file cannot be read. The next request tries again.
    #[error("{call}: cannot read the TLS file {path}")]
    TlsFile {
        call: Call,
        path: PathBuf,
        source: Arc<io::Error>,
    },
    /// Connecting has failed. The request was not sent.
    #[error("{call}: cannot connect")]
    Unreachable {
        call: Call,
        source: Arc<dyn Error + Send + Sync>,
    },
    /// The connection broke before the response. A write may have been applied.
    #[error("{call}: the connection broke before the response")]
    Disconnected {
        call: Call,
        source: Arc<dyn Error + Send + Sync>,
    },
    /// There was no response in time. A write may have been applied.
    #[error("{call}: no response within {after:?}")]
    TimedOut { call: Call, after: Duration },
    /// The store member has no leader or is shutting down. A write may have been applied.
    #[error("{call}: the store is unavailable: {message}")]
    Unavailable {
        call: Call,
        /// The error message that the store returned.
        message: String,
    },
    /// The store denied the request to the user that the client certificate identifies.
    #[error("{call}: {message}: grant the certificate's user access to the key")]
    PermissionDenied {
        call: Call,
        /// The error message that the store returned.
        message: String,
    },
    /// The lease has expired or never existed.
    #[error("{call}: the lease has expired or was revoked")]
    LeaseNotFound { call: Call },
    /// The client writes only while it holds a lock, and has lost it. Nothing was written.
    #[error("{call}: the lock is no longer held")]
    LockLost { call: Call },
    /// The requested revision is unavailable: it was compacted, or the store was replaced and has
    /// not reached that revision yet.
    #[error("{call}: the revision is not available: {message}")]
    RevisionGone {
        call: Call,
        /// The error message that the store returned.
        message: String,
    },
    /// The store rejected the request with a gRPC status that has no more specific error variant.
    #[error("{call}: the store refused the request: {code:?}: {message}")]
    Refused {
        call: Call,
        code: Code,
        /// The error message that the store returned.
        message: String,
    },
    /// The response exceeded the size limit and was not read. A write may have been applied.
    #[error("{call}: the response is too large")]
    TooLarge { call: Call },
    /// The store's response does not conform to the etcd API.
    #[error("{call}: invalid response: {reason}")]
    Malformed { call: Call, reason: &'static str },
    #[error("{call}: the store canceled the watch: {reason}")]
    WatchCanceled {
        call: Call,
        /// The reason that the store gave for canceling the watch.
        reason: String,
    },
}

impl ClientError {
    /// Whether the store may have applied the request despite the error.
    pub fn may_be_applied(&self) -> bool {
        match self {
            Self::Disconnected { .. }
            | Self::TimedOut { .. }
            | Self::Unavailable { .. }
            | Self::TooLarge { .. }
            | Self::Malformed { .. } => true,
            // These gRPC codes leave the outcome open, so assume the request may have been applied.
            Self::Refused { code, .. } => matches!(
                code,
                Code::Unknown
                    | Code::Internal
                    | Code::Cancelled
                    | Code::DeadlineExceeded
                    | Code::Aborted
                    | Code::DataLoss
            ),
            Self::TlsFile { .. }
            | Self::Unreachable { .. }
            | Self::PermissionDenied { .. }
            | Self::LeaseNotFound { .. }
            | Self::LockLost { .. }
            | Self::RevisionGone { .. }
            | Self::WatchCanceled { .. } => false,
        }
    }

    /// Whether the TLS handshake failed because no trusted CA has signed the store's certificate.
    pub fn is_untrusted_server(&self) -> bool {
        // Search the error chain for a TLS error. `io::Error::source` skips the error that it
        // wraps, so use `get_ref` to reach it.
        let tls_error = std::iter::successors(self.source(), |&cause| cause.source())
            .filter_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref())
            .find_map(|wrapped| wrapped.downcast_ref::<rustls::Error>());

        // A bad certificate signature also indicates an untrusted server: rustls reports it when an
        // unknown CA has the same name as a trusted CA.
        matches!(
            tls_error,
            Some(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature
            ))
        )
    }

    /// Whether the error is a failure of the connection, so that a retry needs a new connection.
    /// No other code classifies errors in this way.
    pub(crate) fn is_connection_error(&self) -> bool {
        match self {
            Self::TlsFile { .. }
            | Self::Unreachable { .. }
            | Self::Disconnected { .. }
            | Self::TimedOut { .. }
            | Self::Unavailable { .. }
            | Self::Malformed { .. } => true,
            Self::PermissionDenied { .. }
            | Self::LeaseNotFound { .. }
            | Self::LockLost { .. }
            | Self::RevisionGone { .. }
            | Self::Refused { .. }
            | Self::TooLarge { .. }
            | Self::WatchCanceled { .. } => false,
        }
    }

    pub(crate) fn from_library(call: Call, error: etcd_client::Error) -> Self {
        match error {
            etcd_client::Error::GRpcStatus(status) => Self::from_status(call, status),
            other => Self::Unreachable {
                call,
                source: Arc::new(other),
            },
        }
    }

    /// Classifies a gRPC status as a transport failure or as an error that the store returned.
    fn from_status(call: Call, status: Status) -> Self {
        // Treat a status with a source error as a client-side transport failure, because a server
        // sends only a code and a message.
        if has_source::<ConnectError>(&status) {
            return Self::Unreachable {
                call,
                source: Arc::new(LocalFailure(status)),
            };
        }
        if status.source().is_some() {
            return Self::Disconnected {
                call,
                source: Arc::new(LocalFailure(status)),
            };
        }

        let message = status.message().to_owned();
        match status.code() {
            Code::Unavailable => Self::Unavailable { call, message },
            Code::PermissionDenied | Code::Unauthenticated => {
                Self::PermissionDenied { call, message }
            }
            // etcd also uses `NotFound` for other errors, so match on the message. Its error
            // messages are part of the API (`api/v3rpc/rpctypes`).
            Code::NotFound if message.ends_with("requested lease not found") => {
                Self::LeaseNotFound { call }
            }
            Code::OutOfRange if message.contains("mvcc: required revision") => {
                Self::RevisionGone { call, message }
            }
            // This status comes from tonic's decoder when a response exceeds the client's limit.
            Code::OutOfRange if message.contains("decoded message length too large") => {
                Self::TooLarge { call }
            }
            // This one comes if a compressed response exceeds the limit when it is decompressed.
            Code::ResourceExhausted if message.contains("Error decompressing: size limit") => {
                Self::TooLarge { call }
            }
            code => Self::Refused {
                call,
                code,
                message,
            },
        }
    }
}

/// A gRPC status created on the client side. This wrapper displays the cause as plain text, whereas
/// [`Status`] displays a debug dump.
#[derive(Debug)]
struct LocalFailure(Status);

impl fmt::Display for LocalFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.source() {
            Some(cause) => write!(f, "{cause}"),
            None => f.write_str(self.0.message()),
        }
    }
}

impl Error for LocalFailure {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.source()?.source()
    }
}

fn has_source<E: Error + 'static>(error: &(dyn Error + 'static)) -> bool {
    let mut next = error.source();
    while let Some(source) = next {
        if source.is::<E>() {
            return true;
        }
        next = source.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call() -> Call {
        Call {
            operation: "put",
            key: "k".into(),
            endpoint: "http://store".into(),
        }
    }

    #[test]
    fn the_causes_of_a_broken_connection_are_words() {
        let status = Status::from_error(Box::new(io::Error::from(io::ErrorKind::ConnectionReset)));
        let error = ClientError::from_status(call(), status);
        let causes = std::iter::successors(error.source(), |&cause| cause.source());
        assert_eq!(
            causes.map(ToString::to_string).collect::<Vec<_>>(),
            ["connection reset"]
        );
    }

    /// An error counts as "not applied" only if its code excludes that the request was applied.
    #[test]
    fn ambiguous_errors_may_be_applied() {
        let refused =
            |code| ClientError::from_status(call(), Status::new(code, "etcdserver: some words"));
        for code in [
            Code::Unknown,
            Code::Internal,
            Code::Cancelled,
            Code::DeadlineExceeded,
            Code::Unavailable,
        ] {
            assert!(refused(code).may_be_applied(), "{code:?}");
        }
        for code in [
            Code::InvalidArgument,
            Code::FailedPrecondition,
            Code::PermissionDenied,
        ] {
            assert!(!refused(code).may_be_applied(), "{code:?}");
        }
        assert!(
            ClientError::Malformed {
                call: call(),
                reason: "no header"
            }
            .may_be_applied()
        );
    }
}
