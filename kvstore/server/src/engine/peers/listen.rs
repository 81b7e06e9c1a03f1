//! Accepts connections from other cluster members.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::link::Link;
use super::{CONNECTION_WINDOW, PeerService, STREAM_WINDOW};
use crate::accept::{AcceptOptions, AcceptedStream, Protocol, READY_CONNECTIONS, accept_loop};
use crate::engine::codec::proto::peer_server::PeerServer;
use crate::listen::ListenUrl;
#[cfg(test)]
use crate::platform::Connection;
use crate::tls::TlsSource;
use crate::tls_settings::PeerTls;
use crate::transport::Listener;

const PEER_ACCEPT_OPTIONS: AcceptOptions = AcceptOptions {
    endpoint: "peer",
    max_handshakes: 64,
    handshake_timeout: Duration::from_secs(5),
};

pub(in crate::engine) struct PeerListener {
    socket: Socket,
    protocol: Protocol,
}

enum Socket {
    #[cfg(test)]
    Simulated(mpsc::UnboundedReceiver<Box<dyn Connection>>),
    Real(Listener),
}

/// Binds a listener for connections from other members to `url`.
///
/// # Errors
/// Fails if the socket cannot be bound, or if the TLS certificate is missing or invalid.
pub(in crate::engine) fn bind(url: &ListenUrl, tls: Option<&PeerTls>) -> io::Result<PeerListener> {
    let protocol = match (url.tls, tls) {
        (false, _) => Protocol::Plain,
        (true, Some(tls)) => Protocol::Tls(Arc::new(
            TlsSource::new(tls.server.clone()).map_err(io::Error::other)?,
        )),
        (true, None) => return Err(io::Error::other("no peer certificate is configured")),
    };
    let socket = Socket::Real(Listener::bind(&url.address)?);
    Ok(PeerListener { socket, protocol })
}

/// Serves other members until `stop` is cancelled, and then closes their connections.
pub(in crate::engine) async fn serve(
    listeners: Vec<PeerListener>,
    service: PeerService,
    election_timeout: Duration,
    stop: CancellationToken,
) {
    // Each listener has its own accept task, and all tasks feed a single gRPC server.
    let (ready, connections) = mpsc::channel(READY_CONNECTIONS);
    let mut tasks = JoinSet::new();
    for listener in listeners {
        tasks.spawn(accept(listener, ready.clone(), stop.clone()));
    }
    drop(ready);

    let server = PeerServer::new(service)
        .max_decoding_message_size(usize::MAX)
        .max_encoding_message_size(usize::MAX);
    let serving = tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(election_timeout))
        .http2_keepalive_timeout(Some(election_timeout))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .add_service(server)
        .serve_with_incoming_shutdown(
            ReceiverStream::new(connections),
            stop.clone().cancelled_owned(),
        );
    if let Err(error) = serving.await {
        warn!(%error, "the server for other members has failed");
    }

    // Wait for the accept tasks to end, so that the sockets are closed when this function returns.
    stop.cancelled().await;
    while tasks.join_next().await.is_some() {}
}

#[cfg(test)]
impl PeerListener {
    pub(in crate::engine) fn simulated(
        connections: mpsc::UnboundedReceiver<Box<dyn Connection>>,
    ) -> Self {
        Self {
            socket: Socket::Simulated(connections),
            protocol: Protocol::Plain,
        }
    }
}

/// Accepts connections until `stop` is cancelled, and then closes them.
async fn accept(
    listener: PeerListener,
    ready: mpsc::Sender<io::Result<Link>>,
    stop: CancellationToken,
) {
    let PeerListener { socket, protocol } = listener;
    let close = stop.clone();
    match socket {
        #[cfg(test)]
        Socket::Simulated(mut connections) => {
            while let Some(Some(connection)) = stop.run_until_cancelled(connections.recv()).await {
                drop(ready.send(Ok(Link::new(connection, stop.clone()))).await);
            }
        }
        Socket::Real(listener) => {
            let admit = move |stream| {
                Ok(Some(match stream {
                    AcceptedStream::Plain(stream) => Link::new(stream, close.clone()),
                    AcceptedStream::Tls { stream, .. } => Link::new(stream, close.clone()),
                }))
            };
            accept_loop(listener, protocol, PEER_ACCEPT_OPTIONS, admit, ready, stop).await;
        }
    }
}
