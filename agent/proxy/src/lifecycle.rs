//! The life cycle of every TCP connection through the proxy. The table shows which component
//! performs each step for a direct connection, a service with L7 load balancing, and a Gateway.
//!
//! | step | direct | balanced service | Gateway |
//! |---|---|---|---|
//! | select a backend | the datapath | `Caller::select` | a route, then `Caller::select` |
//! | dial, and retry elsewhere | the `gate`; the datapath retries | `Attempt` | `Attempt` |
//! | authorize | `authorize` | `authorize`, for each backend | the datapath |
//! | report the result | the datapath | `Attempt` | `Attempt` |
//! | follow rules and identities | `Connection::supervise` | `Connection::supervise` | the datapath |
//! | end when the node is lost | the agent resets the client | `Pool` | `Pool` |
//!
//! However a connection ends, a side that has not been shut down regularly gets a reset.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use landbridge_bpf_verdict::identity::is_allocated;
use landbridge_kvstore_schema::Layer7Rules;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use crate::connection::Connection;
use crate::gateway;
use crate::protocols::http::{self, Destination};
use crate::protocols::{FIRST_BYTES, FIRST_REQUEST_TIMEOUT, Side, kafka, tls, tunnel};
use crate::quota::charged_to;
use crate::routes::LocalGateway;
use crate::rules::Access;
use crate::sync::when_woken;
use crate::transport::{PeerState, Transport};

/// The protocol detection timeout for services with L7 load balancing. A client that sends
/// nothing for this long is assumed to wait for the server to speak first. Linkerd uses the
/// same timeout.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why the datapath has redirected a connection to the proxy.
pub(crate) enum Mode {
    /// The connection was redirected to enforce L7 policies or mTLS. `server` is the upstream
    /// connection, if the proxy already opened it before accepting the client.
    Direct {
        server: Option<Transport>,
    },
    /// The client has called a service with L7 load balancing. `tag` distinguishes the client pod
    /// from earlier pods with the same IP.
    Balanced {
        tag: u32,
    },
    Gateway(Arc<LocalGateway>),
}

/// The application protocol of a connection, as far as L7 policies can inspect it.
enum Protocol {
    Http,
    Kafka,
    Tls,
    Opaque,
}

/// Serves a connection until it ends, or until the policies no longer allow it.
pub(crate) async fn serve(
    connection: Arc<Connection>,
    mode: Mode,
    client: Transport,
) -> io::Result<()> {
    let serving = async {
        match mode {
            Mode::Direct { server } => Box::pin(serve_direct(&connection, client, server)).await,
            Mode::Balanced { tag } => Box::pin(serve_balanced(&connection, client, tag)).await,
            Mode::Gateway(gateway) => {
                Box::pin(gateway::serve(
                    Arc::clone(&connection),
                    gateway,
                    Side::new(client),
                ))
                .await
            }
        }
    };

    let serving = charged_to(Arc::clone(&connection.share.account), serving);

    tokio::select! {
        biased;
        cutoff = when_woken(connection.supervise()) => Err(cutoff.into()),
        ended = serving => ended,
    }
}

async fn serve_direct(
    connection: &Arc<Connection>,
    client: Transport,
    server: Option<Transport>,
) -> io::Result<()> {
    let client = Box::pin(connection.accept_client(client)).await?;
    let server = Box::pin(connection.connect_server(server)).await?;
    serve_with_server(connection, Side::new(client), Side::new(server)).await
}

async fn serve_balanced(
    connection: &Arc<Connection>,
    client: Transport,
    tag: u32,
) -> io::Result<()> {
    let directory = &connection.context.directory;
    let service = directory.service_at(connection.destination, connection.client.ip(), tag);
    service.caller.wait_for_service().await?;

    let mut client = Side::new(client);
    if let Ok(read) = timeout(
        DETECTION_TIMEOUT,
        client.read_first(http::may_begin_request),
    )
    .await
    {
        read?;
    }

    if client.unread.len() >= FIRST_BYTES && http::may_begin_request(&client.unread) {
        let destination = Destination::Service { service, tag };
        return http::serve(Arc::clone(connection), client, destination).await;
    }

    // A connection that does not carry HTTP uses one backend for its whole lifetime.
    let server = Box::pin(connection.connect_backend(&service)).await?;
    serve_with_server(connection, client, Side::new(server)).await
}

/// Proxies a client's connection to a single, already connected server, and enforces any L7 rules
/// on the traffic.
async fn serve_with_server(
    connection: &Arc<Connection>,
    mut client: Side,
    mut server: Side,
) -> io::Result<()> {
    let access = connection.access();

    if !access.lists.is_empty() {
        read_first_request(connection, &mut client, &mut server).await?;

        // If the client closes without sending data, as a TCP health check does, close both
        // sides gracefully.
        if client.unread.is_empty() {
            return tokio::try_join!(client.transport.shutdown(), server.transport.shutdown())
                .map(drop);
        }
    }

    match Protocol::detect(&client.unread, &access) {
        Protocol::Http => {
            let destination = Destination::Server(server.transport);
            http::serve(Arc::clone(connection), client, destination).await
        }
        Protocol::Kafka => Box::pin(kafka::serve(connection, client, server)).await,
        Protocol::Tls => Box::pin(tls::serve(connection, client, server)).await,
        Protocol::Opaque => Box::pin(tunnel::serve_opaque(connection, client, server)).await,
    }
}

/// Waits for the first bytes of the client.
///
/// A pod may stay silent for as long as the server allows, because connection pools open
/// connections long before using them. External clients time out, because they could otherwise
/// use up the server's connection quota from many addresses.
async fn read_first_request(
    connection: &Connection,
    client: &mut Side,
    server: &mut Side,
) -> io::Result<()> {
    loop {
        let has_begun = !client.unread.is_empty();
        if let Ok(read) = timeout(FIRST_REQUEST_TIMEOUT, client.read_first(|_| true)).await {
            return read;
        }

        let ends = connection.ends();
        let is_from_pod = !ends.is_ingress || is_allocated(ends.peer);
        if has_begun || !is_from_pod || server.transport.peer_state() != PeerState::Open {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

impl Protocol {
    /// Detects the protocol from the client's first bytes. Only protocols for which the connection
    /// has rules are considered.
    fn detect(first_bytes: &[u8], access: &Access) -> Self {
        match first_bytes.first() {
            Some(&tls::HANDSHAKE)
                if access.has(|rules| matches!(rules, Layer7Rules::ServerNames(_))) =>
            {
                Self::Tls
            }
            // A Kafka frame starts with a big-endian length below 2^27, so its first byte is less
            // than 8.
            Some(0..8) if access.has(|rules| matches!(rules, Layer7Rules::Kafka(_))) => Self::Kafka,
            Some(b'A'..=b'z' | b'\r')
                if access.has(|rules| matches!(rules, Layer7Rules::Http(_))) =>
            {
                Self::Http
            }
            _ => Self::Opaque,
        }
    }
}

#[cfg(test)]
mod tests;
