//! Sends a request over the current connection, with a deadline, and retries it where that is safe.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tracing::warn;

use crate::call::Call;
use crate::connection::{Connection, Connections};
use crate::error::ClientError;

/// Whether a request can be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The request changes nothing, so it is always safe to retry.
    Reads,
    /// The request changes the store, so it is retried only if it was certainly never sent.
    Writes,
}

/// Why a store request has produced no usable response.
pub(crate) enum ResponseError {
    Library(etcd_client::Error),
    Malformed(&'static str),
    /// The write was conditional on the client holding a lock in the store, and the client has lost
    /// that lock.
    LockLost,
}

impl From<etcd_client::Error> for ResponseError {
    fn from(error: etcd_client::Error) -> Self {
        Self::Library(error)
    }
}

impl ResponseError {
    pub(crate) fn for_call(self, call: Call) -> ClientError {
        match self {
            Self::Library(error) => ClientError::from_library(call, error),
            Self::Malformed(reason) => ClientError::Malformed { call, reason },
            Self::LockLost => ClientError::LockLost { call },
        }
    }
}

/// Sends store requests. A client's clones, watches and lease tasks all share one instance.
pub(crate) struct Requests {
    pub(crate) connections: Connections,
    pub(crate) timeout: Duration,
    skipped_keys: AtomicU64,
}

impl Requests {
    pub(crate) fn new(connections: Connections, timeout: Duration) -> Self {
        Self {
            connections,
            timeout,
            skipped_keys: AtomicU64::new(0),
        }
    }

    /// Sends a request, and retries it at other endpoints until the request timeout, if that is safe.
    pub(crate) async fn call<T, F, Fut>(
        &self,
        operation: &'static str,
        key: &str,
        effect: Effect,
        send: F,
    ) -> Result<T, ClientError>
    where
        F: Fn(Arc<Connection>) -> Fut,
        Fut: Future<Output = Result<T, ResponseError>>,
    {
        let deadline = Instant::now() + self.timeout;
        // Make one attempt per store endpoint, but at least two, because the current connection may
        // have broken unnoticed.
        for _ in 1..self.connections.endpoints().len().max(2) {
            match self.once(operation, key, deadline, &send).await {
                Err(error) if may_retry(&error, effect) && Instant::now() < deadline => {}
                result => return result.map(|(response, _)| response),
            }
        }
        self.once(operation, key, deadline, &send)
            .await
            .map(|(response, _)| response)
    }

    /// Makes a single attempt to connect and send a request before `deadline`, and records the
    /// outcome for the connection's health. Returns the response and the connection that it used.
    pub(crate) async fn once<T, F, Fut>(
        &self,
        operation: &'static str,
        key: &str,
        deadline: Instant,
        send: F,
    ) -> Result<(T, Arc<Connection>), ClientError>
    where
        F: Fn(Arc<Connection>) -> Fut,
        Fut: Future<Output = Result<T, ResponseError>>,
    {
        let connection = timeout_at(deadline, self.connections.get(operation, key)).await;
        let Ok(connection) = connection else {
            return Err(self
                .connections
                .deadline_error(operation, key, self.timeout));
        };
        let connection = connection?;

        let call = || Call {
            operation,
            key: key.to_owned(),
            endpoint: connection.endpoint.clone(),
        };
        let error = match timeout_at(deadline, send(connection.clone())).await {
            Ok(Ok(response)) => {
                self.connections.succeeded(&connection);
                return Ok((response, connection));
            }
            Ok(Err(error)) => error.for_call(call()),
            Err(_) => ClientError::TimedOut {
                call: call(),
                after: self.timeout,
            },
        };
        self.report(&connection, &error);
        Err(error)
    }

    /// Handles a failed request. Drops the connection after a connection error, or after a
    /// permission error that reconnecting might resolve.
    pub(crate) fn report(&self, connection: &Connection, error: &ClientError) {
        let is_refused = matches!(error, ClientError::PermissionDenied { .. });
        if error.is_connection_error() || is_refused && self.connections.has_alternative(connection)
        {
            self.connections.failed(connection, error);
        } else {
            self.connections.succeeded(connection);
        }
    }

    /// Returns the operation, key and endpoints to show in the error for a request. All store
    /// endpoints are listed, because the error concerns none in particular.
    pub(crate) fn unsent(&self, operation: &'static str, key: &str) -> Call {
        Call {
            operation,
            key: key.to_owned(),
            endpoint: self.connections.endpoints().join(","),
        }
    }

    /// Records that store keys were skipped because they are not UTF-8: adds them to a counter, and
    /// logs one warning for all of them.
    pub(crate) fn note_skipped(&self, prefix: &str, keys: &[Vec<u8>]) {
        let Some(first) = keys.first() else { return };
        self.skipped_keys
            .fetch_add(keys.len() as u64, Ordering::Relaxed);
        warn!(prefix, keys = keys.len(), first = %first.escape_ascii(), "skipped keys that are not UTF-8");
    }

    pub(crate) fn skipped_keys(&self) -> u64 {
        self.skipped_keys.load(Ordering::Relaxed)
    }
}

fn may_retry(error: &ClientError, effect: Effect) -> bool {
    match effect {
        Effect::Reads => error.is_connection_error(),
        Effect::Writes => matches!(
            error,
            ClientError::Unreachable { .. } | ClientError::TlsFile { .. }
        ),
    }
}
