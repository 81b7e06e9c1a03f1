//! Accepts connections, does their TLS handshakes, and queues them to be served.
//!
//! ```text
//! listener ─► accept loop ─► handshakes, a limited number at a time ─► admit ─► queue ─► server
//! ```
//!
//! Invariants:
//! - A client with a slow handshake does not delay other clients: handshakes have a timeout, and
//!   one IP address may use only part of the concurrency limit. When the limit is reached, new
//!   connections wait in the kernel's backlog.
//! - Handshakes in progress are aborted when the accept loop ends.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use landbridge_daemon::chain;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::fair_semaphore::FairSemaphore;
use crate::tls::{self, TlsSource};
use crate::transport::{Listener, Stream};

/// Capacity of the queue of connections that wait to be served. When it is full, handshakes wait.
pub(crate) const READY_CONNECTIONS: usize = 16;
/// Pause after `accept` fails, most likely because the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Minimum time between two warnings about rejected connections from the same IP address.
const REPORT_INTERVAL: Duration = Duration::from_mins(1);
/// Maximum number of IP addresses that get a warning within one [`REPORT_INTERVAL`].
const MAX_REPORTED: usize = 100;

/// First byte of a TLS connection: the record type "handshake". No HTTP request begins with it.
const TLS_HANDSHAKE: u8 = 0x16;

/// Limits for the handshakes of a listener.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AcceptOptions {
    /// The listener's name in log messages: `client` or `peer`.
    pub(crate) endpoint: &'static str,
    /// Maximum number of concurrent handshakes.
    pub(crate) max_handshakes: usize,
    pub(crate) handshake_timeout: Duration,
}

/// Whether connections use TLS.
#[derive(Clone, Debug)]
pub(crate) enum Protocol {
    Plain,
    Tls(Arc<TlsSource>),
    /// Accepts both plaintext and TLS, and tells them apart by the first byte of each connection.
    PlainOrTls(Arc<TlsSource>),
}

/// An accepted connection that has completed its TLS handshake, if it uses TLS.
#[derive(Debug)]
pub(crate) enum AcceptedStream {
    Plain(Stream),
    Tls {
        stream: Box<TlsStream<Stream>>,
        /// Whether the common name in the client certificate is used as the user name.
        names_user: bool,
    },
}

/// Accepts connections until `stop` is canceled. After its handshake, each connection goes through
/// `admit` and is sent to `ready`. A connection that `admit` rejects is closed. `admit` returns
/// `None` if it has passed the connection on by itself.
pub(crate) async fn accept_loop<C: Send + 'static>(
    listener: Listener,
    protocol: Protocol,
    options: AcceptOptions,
    admit: impl Fn(AcceptedStream) -> io::Result<Option<C>> + Clone + Send + 'static,
    ready: mpsc::Sender<io::Result<C>>,
    stop: CancellationToken,
) {
    let AcceptOptions {
        endpoint,
        max_handshakes,
        handshake_timeout,
    } = options;
    let permits = Arc::new(Semaphore::new(max_handshakes));
    let permits_by_address = FairSemaphore::new(max_handshakes);
    let rejections = Arc::new(Rejections::default());
    let mut handshakes = JoinSet::new();

    loop {
        // Wait for a free handshake slot before accepting, so that excess connections wait in the
        // kernel's listen backlog.
        let accept = async {
            let permit = Arc::clone(&permits)
                .acquire_owned()
                .await
                .expect("the semaphore is never closed");
            (listener.accept().await, permit)
        };
        let (accepted, permit) = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(_) = handshakes.join_next() => continue,
            accepted = accept => accepted,
        };

        let (stream, address) = match accepted {
            Ok(connection) => connection,
            Err(error) => {
                warn!(endpoint, %error, "cannot accept a connection");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Some(address_permit) = permits_by_address.try_acquire(address) else {
            debug!(
                endpoint,
                ?address,
                "connection closed: too many handshakes from one address"
            );
            continue;
        };

        // Each handshake runs in its own task, so that a slow client does not delay other clients.
        let protocol = protocol.clone();
        let ready = ready.clone();
        let admit = admit.clone();
        let rejections = Arc::clone(&rejections);
        handshakes.spawn(async move {
            let outcome = timeout(handshake_timeout, handshake(stream, address, protocol)).await;
            let outcome = outcome.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            match outcome.and_then(admit) {
                // A send error is ignored, because it only means that the server is stopping.
                Ok(Some(connection)) => drop(ready.send(Ok(connection)).await),
                Ok(None) => {}
                Err(error) => rejections.report(endpoint, address, &error),
            }
            drop((permit, address_permit));
        });
    }

    handshakes.shutdown().await;
}

/// Remembers when each IP address last caused a warning, because a rejected client may retry many
/// times a second.
#[derive(Debug, Default)]
struct Rejections(Mutex<HashMap<Option<IpAddr>, Instant>>);

impl Rejections {
    /// Logs why a connection was rejected. Warnings are rate-limited per IP address.
    fn report(&self, endpoint: &str, address: Option<IpAddr>, error: &io::Error) {
        // Load balancer health checks open and close a connection, which does not merit a warning.
        let is_health_check =
            [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset].contains(&error.kind());

        let mut last_warnings = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        last_warnings.retain(|_, warned_at| warned_at.elapsed() < REPORT_INTERVAL);
        let error = tls::describe(error, "client");
        if is_health_check
            || last_warnings.len() >= MAX_REPORTED
            || last_warnings.contains_key(&address)
        {
            debug!(endpoint, ?address, error, "connection refused");
            return;
        }

        last_warnings.insert(address, Instant::now());
        let remote_addr = address.map(|address| address.to_string());
        // The log message matches etcd's, because operators search for it.
        warn!(
            remote_addr,
            error, "rejected connection on {endpoint} endpoint"
        );
    }
}

/// Sets the socket options of a new connection. If the connection uses TLS, also performs the
/// handshake and checks the client certificate against the client's IP address.
async fn handshake(
    stream: Stream,
    address: Option<IpAddr>,
    protocol: Protocol,
) -> io::Result<AcceptedStream> {
    stream.set_options()?;
    let source = match protocol {
        Protocol::Plain => return Ok(AcceptedStream::Plain(stream)),
        Protocol::PlainOrTls(_) if stream.peek_byte().await? != Some(TLS_HANDSHAKE) => {
            return Ok(AcceptedStream::Plain(stream));
        }
        Protocol::Tls(source) | Protocol::PlainOrTls(source) => source,
    };

    // Loading the TLS configuration may read certificate files, so it runs on a blocking thread.
    let tls_source = Arc::clone(&source);
    let config = tokio::task::spawn_blocking(move || tls_source.config())
        .await
        .map_err(io::Error::other)?;
    let config = config.map_err(|error| {
        io::Error::other(format!(
            "the certificate files are unusable: {}",
            chain(&error)
        ))
    })?;

    let tls_stream = TlsAcceptor::from(config).accept(stream).await?;
    let (_, session) = tls_stream.get_ref();
    let client_certificate = session.peer_certificates().and_then(<[_]>::first);
    source.check_address(client_certificate, address).await?;

    Ok(AcceptedStream::Tls {
        stream: Box::new(tls_stream),
        names_user: source.names_user(),
    })
}
