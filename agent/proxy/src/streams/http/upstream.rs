//! The connection to the server. It is opened for the first request that is allowed.

use std::error::Error as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::{Request, Response, Version};
use hyper_util::rt::TokioExecutor;
use tokio::sync::{Mutex, Notify};
use tracing::debug;

use super::Error;
use super::request::Refusal;
use crate::streams::{Connection, handshake};

pub(super) struct Upstream {
    /// Those of HTTP/2, for a stream and for the connection.
    windows: [u32; 2],
    sender: Mutex<Option<Sender>>,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    is_connected: AtomicBool,
    /// Set from a request for a tunnel until the server refuses it.
    is_upgraded: AtomicBool,
    ended: Notify,
}

enum Sender {
    Http1(http1::SendRequest<Incoming>),
    Http2(http2::SendRequest<Incoming>),
}

/// Why a request has no response of the server.
pub(super) enum Failure {
    /// The client gets one of the proxy.
    Refuse(Refusal),
    /// The client sees what it would without a proxy: the end of its connection, or the reset of its stream.
    Abort(Error),
}

impl Upstream {
    pub(super) fn new(windows: [u32; 2]) -> Self {
        Self {
            windows,
            sender: Mutex::default(),
            state: Arc::default(),
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.state.is_connected.load(Relaxed)
    }

    /// Notes that the requests take pooled connections instead.
    pub(super) fn set_connected(&self) {
        self.state.is_connected.store(true, Relaxed);
    }

    pub(super) fn is_upgraded(&self) -> bool {
        self.state.is_upgraded.load(Relaxed)
    }

    /// Notes that the connection has not become a tunnel.
    pub(super) fn stay(&self) {
        self.state.is_upgraded.store(false, Relaxed);
    }

    /// Waits until the server takes no more requests. The client should then connect again, maybe to another backend.
    pub(super) async fn ended(&self) {
        self.state.ended.notified().await;
    }

    /// Sends a request. If the connection ends before any byte of it is written, it takes a new one.
    pub(super) async fn send(
        &self,
        client: &Connection,
        request: Request<Incoming>,
        may_upgrade: bool,
    ) -> Result<Response<Incoming>, Failure> {
        let is_http2 = request.version() == Version::HTTP_2;
        self.state.is_upgraded.store(may_upgrade, Relaxed);
        let sent = match self.try_send(client, request).await? {
            Err(mut error) => match error.take_message() {
                Some(request) => Box::pin(self.try_send(client, request)).await?,
                None => Err(error),
            },
            sent => sent,
        };
        sent.map_err(|error| failure(error.into_error(), is_http2))
    }

    async fn try_send(
        &self,
        client: &Connection,
        request: Request<Incoming>,
    ) -> Result<Result<Response<Incoming>, TrySendError<Request<Incoming>>>, Failure> {
        let mut known = self.sender.lock().await;
        let is_usable = match &mut *known {
            Some(Sender::Http1(sender)) => sender.ready().await.is_ok(),
            Some(Sender::Http2(sender)) => !sender.is_closed(),
            None => false,
        };
        let sender = match known.take() {
            Some(sender) if is_usable => sender,
            _ => Box::pin(self.connect(client, request.version()))
                .await
                .map_err(|error| {
                    debug!(%error, server = %client.packet.server, "cannot connect");
                    self.state.ended.notify_one();
                    Failure::Refuse(Refusal::Unreachable)
                })?,
        };
        Ok(match known.insert(sender) {
            Sender::Http1(sender) => sender.try_send_request(request).await,
            Sender::Http2(sender) => {
                let response = sender.try_send_request(request);
                drop(known);
                response.await
            }
        })
    }

    /// The task of the connection ends with its sender and its last response.
    async fn connect(&self, client: &Connection, version: Version) -> Result<Sender, Error> {
        let (stream, state) = (client.connect().await?, Arc::clone(&self.state));
        state.is_connected.store(true, Relaxed);
        if version == Version::HTTP_2 {
            let (sender, connection) =
                handshake::http2(stream, TokioExecutor::new(), self.windows).await?;
            tokio::spawn(state.drive(connection));
            return Ok(Sender::Http2(sender));
        }
        let (sender, connection) = handshake::http1(stream).await?;
        tokio::spawn(state.drive(connection.with_upgrades()));
        Ok(Sender::Http1(sender))
    }
}

impl State {
    async fn drive(self: Arc<Self>, connection: impl Future<Output = hyper::Result<()>>) {
        // The requests get the error.
        let _ = connection.await;
        if !self.is_upgraded.load(Relaxed) {
            self.ended.notify_one();
        }
    }
}

fn failure(error: hyper::Error, is_http2: bool) -> Failure {
    match error
        .source()
        .and_then(|source| source.downcast_ref::<h2::Error>())
    {
        // The server has not processed the request, so the client may retry it (RFC 9113, section 8.7).
        Some(cause)
            if cause.is_go_away()
                && cause.is_remote()
                && cause.reason() == Some(h2::Reason::NO_ERROR) =>
        {
            Failure::Abort(h2::Error::from(h2::Reason::REFUSED_STREAM).into())
        }
        Some(cause) if cause.is_reset() => Failure::Abort(error.into()),
        _ if error.is_parse() => Failure::Refuse(Refusal::BadResponse),
        _ if is_http2 => Failure::Refuse(Refusal::Unreachable),
        _ => Failure::Abort(error.into()),
    }
}
