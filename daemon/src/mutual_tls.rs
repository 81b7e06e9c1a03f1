//! Accepts gRPC clients with mutual TLS, and tells their users apart.
//!
//! The files are read for each handshake, because certificates are renewed.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::serve::Listener;
use futures_util::{Stream, TryStreamExt, stream};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use sha2::{Digest, Sha256};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tracing::{debug, warn};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::connection::Connection;

/// Connections at the same time, with those in their handshake. Further ones wait in the kernel.
const MAX_CONNECTIONS: usize = 128;
/// Connections of one address that have shown no certificate.
const MAX_ANONYMOUS: usize = 8;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

// Limits for clients without a certificate.
const MAX_CALLS: u32 = 8;
/// Clients connect again, so that no one can block the others for long.
const MAX_CONNECTION_AGE: Duration = Duration::from_mins(1);
/// A connection without an answer to a ping ends after the sum of both. Otherwise its age would have no limit: the server asks
/// the client before it closes the connection.
const PING_INTERVAL: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a call with its request. A connection stays open while it has calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// PEM files of a server.
#[derive(Clone, Debug)]
pub struct ServerFiles {
    /// CA certificates for those of clients. `None` if clients have no certificates.
    pub ca: Option<PathBuf>,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The user in the certificate of a client. Requests have it as an extension.
#[derive(Clone, Debug, Default)]
pub struct User {
    name: Option<Arc<str>>,
    address: Option<SocketAddr>,
    /// SHA-256 of the `SubjectPublicKeyInfo`.
    key_fingerprint: [u8; 32],
}

impl User {
    /// The common name. Empty if the certificate has none, or several.
    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    /// Where the client connects from.
    pub const fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
        let mut names = certificate.subject().iter_common_name();
        let name = names
            .next()?
            .as_str()
            .ok()
            .filter(|_| names.next().is_none());
        Some(Self {
            name: name.map(Arc::from),
            address: None,
            key_fingerprint: Sha256::digest(certificate.public_key().raw).into(),
        })
    }
}

/// A connection after its handshake.
pub type TlsConnection = Connection<TlsStream<TcpStream>, User>;

/// The connections of each address that have shown no certificate, oldest first. A token is cancelled when its connection ends.
#[derive(Default)]
struct Anonymous(BTreeMap<IpAddr, VecDeque<CancellationToken>>);

impl Anonymous {
    /// Adds a connection. If its address has too many, the oldest one has to end: pods share the address of their node, and
    /// must not keep its agent out with idle connections.
    fn add(&mut self, address: IpAddr) -> CancellationToken {
        self.0.retain(|_, tokens| {
            tokens.retain(|token| !token.is_cancelled());
            !tokens.is_empty()
        });
        let token = CancellationToken::new();
        // All port-forwards of Kubernetes come from there.
        if !address.to_canonical().is_loopback() {
            let tokens = self.0.entry(address).or_default();
            tokens.push_back(token.clone());
            tokens
                .drain(..tokens.len().saturating_sub(MAX_ANONYMOUS))
                .for_each(|oldest| oldest.cancel());
        }
        token
    }
}

/// Accepts connections until the future is dropped, and queues them.
///
/// Users who are not `preferred` have at most `max_others` connections together, so that they cannot keep the others out.
/// The server decides what they may do. An address has only a few connections in their handshake, or without a certificate.
///
/// # Panics
/// Never: nothing closes the semaphore.
pub async fn accept(
    mut listener: TcpListener,
    files: ServerFiles,
    preferred: impl Fn(&str) -> bool + Send + Sync + 'static,
    max_others: usize,
    connections: mpsc::Sender<io::Result<TlsConnection>>,
) -> ! {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let others = Arc::new(Semaphore::new(max_others));
    let preferred = Arc::new(preferred);
    let (mut handshakes, mut anonymous) = (JoinSet::new(), Anonymous::default());
    loop {
        let permit = Arc::clone(&permits)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        while handshakes.try_join_next().is_some() {}
        let (stream, address) = Listener::accept(&mut listener).await;
        let (files, connections) = (files.clone(), connections.clone());
        let (preferred, others) = (Arc::clone(&preferred), Arc::clone(&others));
        let end = anonymous.add(address.ip());
        handshakes.spawn(async move {
            let ends_with_connection = end.clone().drop_guard();
            let handshake = end
                .run_until_cancelled(timeout(HANDSHAKE_TIMEOUT, handshake(stream, &files)))
                .await;
            match handshake
                .and_then(Result::ok)
                .unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
            {
                Ok((stream, user)) => {
                    let permit = if preferred(user.name()) {
                        permit
                    } else if let Ok(permit) = others.try_acquire_owned() {
                        permit
                    } else {
                        return;
                    };
                    let mut connection = Connection::new(
                        stream,
                        User {
                            address: Some(address),
                            ..user
                        },
                        permit,
                    );
                    if files.ca.is_none() {
                        connection = connection.until(async move {
                            end.cancelled().await;
                            drop(ends_with_connection);
                        });
                    }
                    // The receiver is gone when the program stops.
                    drop(connections.send(Ok(connection)).await);
                }
                Err(error) => debug!(%address, %error, "refused a client"),
            }
        });
    }
}

/// Serves at most `max_connections` clients that log in with each call, until the future is dropped. Their connections and calls
/// are limited in number and time.
///
/// # Errors
/// If the server fails.
pub async fn serve_anonymous(
    listener: TcpListener,
    files: ServerFiles,
    max_connections: usize,
    routes: Routes,
) -> Result<(), tonic::transport::Error> {
    let (sender, mut connections) = mpsc::channel(1);
    let server = Server::builder()
        .max_concurrent_streams(MAX_CALLS)
        .max_connection_age(MAX_CONNECTION_AGE)
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .timeout(CALL_TIMEOUT)
        .add_routes(routes);
    tokio::select! {
        served = server.serve_with_incoming(stream::poll_fn(|context| connections.poll_recv(context))) => served,
        never = accept(listener, files, |_: &str| false, max_connections, sender) => never,
    }
}

/// Returns the connections of [`accept`]. Each ends when its key is among the `revoked` ones, at once or later.
///
/// `contains` gets them, the name of a user, and the SHA-256 of its `SubjectPublicKeyInfo`.
pub fn until_revoked<T: Send + Sync + 'static>(
    mut connections: mpsc::Receiver<io::Result<TlsConnection>>,
    revoked: watch::Receiver<T>,
    contains: fn(&T, &str, [u8; 32]) -> bool,
) -> impl Stream<Item = io::Result<TlsConnection>> {
    stream::poll_fn(move |context| connections.poll_recv(context)).map_ok(move |connection| {
        let (mut revoked, user) = (revoked.clone(), connection.connect_info());
        connection.until(async move {
            if revoked
                .wait_for(|revoked| contains(revoked, user.name(), user.key_fingerprint))
                .await
                .is_ok()
            {
                warn!(
                    user = user.name(),
                    "closing the connection of a client with a revoked certificate"
                );
            } else {
                // The program stops, and the server ends its calls in order.
                std::future::pending::<()>().await;
            }
        })
    })
}

async fn handshake(
    stream: TcpStream,
    files: &ServerFiles,
) -> io::Result<(TlsStream<TcpStream>, User)> {
    stream.set_nodelay(true)?;
    let config = config(files).await?;
    let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
    let certificate = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first);
    let user = certificate.and_then(User::of).unwrap_or_default();
    Ok((stream, user))
}

/// Reads the certificates and creates the configuration of the server.
async fn config(files: &ServerFiles) -> io::Result<ServerConfig> {
    let certificate = tokio::fs::read(&files.certificate).await?;
    let key = PrivateKeyDer::from_pem_slice(&tokio::fs::read(&files.key).await?)
        .map_err(io::Error::other)?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let clients = match &files.ca {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(ca) => {
            let mut roots = RootCertStore::empty();
            for ca in CertificateDer::pem_slice_iter(&tokio::fs::read(ca).await?) {
                roots
                    .add(ca.map_err(io::Error::other)?)
                    .map_err(io::Error::other)?;
            }
            let roots = Arc::new(roots);
            let clients =
                WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider)).build();
            clients.map_err(io::Error::other)?
        }
    };
    let chain = CertificateDer::pem_slice_iter(&certificate).collect::<Result<_, _>>();
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .with_client_cert_verifier(clients)
        .with_single_cert(chain.map_err(io::Error::other)?, key)
        .map_err(io::Error::other)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    // A resumed session would outlive the certificate that it began with.
    config.send_tls13_tickets = 0;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_connection_ends_the_oldest_one_of_its_address_only() {
        let mut anonymous = Anonymous::default();
        let [pod, other, forwarded] =
            [[192, 0, 2, 1], [192, 0, 2, 2], [127, 0, 0, 1]].map(IpAddr::from);
        let mut open = |address, count| {
            (0..count)
                .map(|_| anonymous.add(address))
                .collect::<Vec<_>>()
        };
        let (kept, idle) = (
            [open(other, 1), open(forwarded, 100)].concat(),
            open(pod, 100),
        );
        let ended = |tokens: &[CancellationToken]| {
            tokens.iter().filter(|token| token.is_cancelled()).count()
        };
        assert_eq!(
            (
                ended(&kept),
                ended(&idle),
                ended(&idle[100 - MAX_ANONYMOUS..])
            ),
            (0, 100 - MAX_ANONYMOUS, 0)
        );
        // A connection that has ended leaves its place.
        idle[99].cancel();
        anonymous.add(pod);
        assert!(!idle[100 - MAX_ANONYMOUS].is_cancelled());
    }
}
