//! Forwards HTTP requests to the server that the client has called, without load balancing.
//! When the client connection or the server connection closes, the proxy closes the other.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1};
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, Version};
use tokio::sync::Notify;
use tracing::debug;

use super::exchange::{Exchange, Failure, Reply};
use super::refusal::Refusal;
use super::{ClientRequest, Forwarding, Session};
use crate::authorization::wants_tunnel;
use crate::balancer::Fault;
use crate::body::{BoxError, RequestBody, Revocable};
use crate::connection::Connection;
use crate::dialer::DialError;
use crate::http_client::{Http2Connections, Http2Limits, Http2Stream, StreamSlot, start_http1};
use crate::sync::lock;
use crate::transport::{PeerState, Transport};

type DirectBody = Revocable<RequestBody>;
type SendResult = Result<Response<Incoming>, TrySendError<Request<DirectBody>>>;

/// The proxy's HTTP connection to the server that a client has called directly.
pub(super) struct Upstream {
    /// The server connection that was opened when the client connected. It is taken when the proxy
    /// starts HTTP on it.
    unused: Mutex<Option<Transport>>,
    http1: tokio::sync::Mutex<Option<http1::SendRequest<DirectBody>>>,
    http2: Http2Connections<DirectBody>,
    has_started: AtomicBool,
    end: Arc<EndSignal>,
}

#[derive(Default)]
struct EndSignal {
    /// Set when the client requests a protocol upgrade, and cleared if the server declines. An
    /// upgrade ends the HTTP session with the server, which must not be mistaken for a closed
    /// connection.
    is_upgrading: AtomicBool,
    ended: Notify,
}

impl Session {
    /// Authorizes a request and forwards it to the server that the client has called. If the server
    /// accepts a protocol upgrade, prepares the tunnel that follows the response.
    pub(super) async fn forward_directly(
        self: Arc<Self>,
        mut request: ClientRequest,
        body: RequestBody,
    ) -> Result<Response<Reply>, BoxError> {
        let Forwarding::Direct(upstream) = &self.forwarding else {
            return Err("bug: direct forwarding was used on a load-balanced connection".into());
        };

        let (mut exchange, refusal) = Exchange::authorize(&self, &mut request, None);
        if let Some(refusal) = refusal {
            request.kind.discard(body).await;
            return Ok(exchange.refuse(&refusal));
        }

        let mut parts = request.parts;
        let method = parts.method.clone();
        let mut client_upgrade = parts.extensions.remove::<OnUpgrade>();
        if !wants_tunnel(&parts) {
            client_upgrade = None;
        }

        // A protocol upgrade ends the HTTP session with the server. Flag the upgrade, so that the
        // proxy does not react by closing the client connection.
        upstream
            .end
            .is_upgrading
            .store(client_upgrade.is_some(), Relaxed);

        let outgoing = Request::from_parts(parts, Revocable::new(body, exchange.revocation()));
        let mut stream_slot = None;
        let sending = upstream.send(&self, outgoing, &mut stream_slot);
        let sent = exchange.unless_revoked(pin!(sending)).await;
        let mut response = match sent {
            Some(Ok(response)) => response,
            Some(Err(failure)) => return exchange.fail(failure),
            // A policy change has revoked the request while it waited for the response.
            None => return Ok(exchange.refuse(&Refusal::Denied)),
        };
        // The request occupies one of the HTTP/2 connection's concurrent streams until the response
        // has ended, so keep its reservation until then.
        exchange.stream_slot = stream_slot;

        if !Exchange::opens_tunnel(&method, response.status()) {
            upstream.end.is_upgrading.store(false, Relaxed);
        } else if let Err(refusal) = exchange.open_tunnel(client_upgrade, &mut response) {
            return Ok(exchange.refuse(&refusal));
        }
        Ok(exchange.forward(response))
    }
}

impl Upstream {
    pub(super) fn new(server: Transport, limits: Http2Limits) -> Self {
        Self {
            unused: Mutex::new(Some(server)),
            http1: tokio::sync::Mutex::default(),
            http2: Http2Connections::new(limits),
            has_started: AtomicBool::new(false),
            end: Arc::default(),
        }
    }

    /// Starts HTTP/2, and waits for the server's SETTINGS.
    ///
    /// The proxy must not send its own SETTINGS earlier. The client, and the outlier detection on
    /// its node, would mistake them for a response even if the server hangs.
    ///
    /// # Errors
    /// If the server stays silent. Other errors, such as a server that rejects HTTP/2, are reported
    /// when a request is sent.
    pub(super) async fn wait_for_http2(&self, connection: &Connection) -> Result<(), DialError> {
        match self.reserve_http2(connection).await {
            Err(DialError::Unanswered) => Err(DialError::Unanswered),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Whether the server has been sent a request.
    pub(super) fn has_started(&self) -> bool {
        self.has_started.load(Relaxed)
    }

    /// Waits until the connection to the server stops accepting requests. The client should then
    /// reconnect, and may reach another backend.
    pub(super) async fn closed(&self) {
        self.end.ended.notified().await;
    }

    /// Sends a request to the server. If the connection closes before any part of the request is
    /// written, retries once on a new connection.
    async fn send(
        &self,
        session: &Session,
        request: Request<DirectBody>,
        stream_slot: &mut Option<StreamSlot>,
    ) -> Result<Response<Incoming>, Failure> {
        let is_http2 = request.version() == Version::HTTP_2;
        self.has_started.store(true, Relaxed);

        let mut sent = self.try_send(session, request, stream_slot).await;
        if let Ok(Err(error)) = &mut sent
            && let Some(unsent) = error.take_message()
        {
            sent = Box::pin(self.try_send(session, unsent, stream_slot)).await;
        }

        let fault = match sent {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => Fault::of(error.into_error()),
            Err(error) => {
                debug!(?error, server = %session.connection.destination, "cannot reconnect to the server");
                self.end.ended.notify_one();
                Fault::Dial(error)
            }
        };
        Err(failure_for_client(fault, is_http2))
    }

    /// Sends a request once, over the existing server connection if it is usable and otherwise over
    /// a new connection. The outer error means that connecting failed, and the inner error that
    /// sending failed.
    ///
    /// For HTTP/2, the stream reservation is stored in `stream_slot`, which the caller must keep
    /// until the response ends.
    async fn try_send(
        &self,
        session: &Session,
        request: Request<DirectBody>,
        stream_slot: &mut Option<StreamSlot>,
    ) -> Result<SendResult, DialError> {
        let connection = &*session.connection;

        if request.version() == Version::HTTP_2 {
            let mut stream = if let Some(stream) = self.http2.try_reserve() {
                stream
            } else {
                Box::pin(self.reserve_http2(connection)).await?
            };

            session.note_http2_server(stream.slot.connection());
            *stream_slot = Some(stream.slot);
            return Ok(stream.sender.try_send_request(request).await);
        }

        let mut http1_sender = self.http1.lock().await;
        if let Some(sender) = &mut *http1_sender
            && sender.ready().await.is_ok()
        {
            return Ok(sender.try_send_request(request).await);
        }

        let sender = Box::pin(async {
            let transport = self.transport(connection).await?;
            start_http1(transport, self.on_end())
                .await
                .map_err(|_| DialError::Refused)
        })
        .await?;
        Ok(http1_sender.insert(sender).try_send_request(request).await)
    }

    async fn reserve_http2(
        &self,
        connection: &Connection,
    ) -> Result<Http2Stream<DirectBody>, DialError> {
        let hop = connection.server_hop();
        let dial = self.transport(connection);
        let dialer = &connection.context.dialer;
        self.http2.reserve(dialer, &hop, dial, self.on_end()).await
    }

    /// Returns the server connection that was opened when the client connected, or else opens a new
    /// connection.
    async fn transport(&self, connection: &Connection) -> Result<Transport, DialError> {
        let unused = lock(&self.unused).take();

        match unused {
            // Use the existing connection only if the server has not closed it while the client was
            // idle.
            Some(transport) if transport.peer_state() == PeerState::Open => Ok(transport),
            _ => connection.connect_server(None).await,
        }
    }

    fn on_end(&self) -> impl FnOnce() + Send + use<> {
        let end = Arc::clone(&self.end);
        move || {
            if !end.is_upgrading.load(Relaxed) {
                end.ended.notify_one();
            }
        }
    }
}

/// Converts a server failure into what the client would have seen without the proxy, so that
/// the client's own retry logic applies.
fn failure_for_client(fault: Fault, is_http2: bool) -> Failure {
    match fault {
        // The server has not processed the request, so the client may repeat it (RFC 9113, 8.7).
        Fault::Dial(_) | Fault::Unprocessed => {
            Failure::Abort(h2::Error::from(h2::Reason::REFUSED_STREAM).into())
        }
        Fault::Reset(error) => Failure::Abort(error.into()),
        Fault::Invalid => Failure::Refuse(Refusal::BadResponse),
        Fault::Died | Fault::Unreachable | Fault::Timeout if is_http2 => {
            Failure::Refuse(Refusal::Unreachable)
        }
        Fault::Died | Fault::Unreachable | Fault::Timeout => {
            Failure::Abort("the server has closed the connection before its response".into())
        }
    }
}
