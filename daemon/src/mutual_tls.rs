//! Accepts gRPC clients with mutual TLS, and tells their users apart.
//!
//! The files are read for each handshake, because certificates are renewed.

use std::io;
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
use tonic::transport::server::Connected;
use tracing::{debug, warn};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::connection::Connection;

/// Connections at the same time, with those in their handshake. Further ones wait in the kernel.
const MAX_CONNECTIONS: usize = 128;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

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
    /// SHA-256 of the `SubjectPublicKeyInfo`.
    key_fingerprint: [u8; 32],
}

impl User {
    /// The common name. Empty if the certificate has none, or several.
    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
        let mut names = certificate.subject().iter_common_name();
        let name = names.next()?.as_str().ok().filter(|_| names.next().is_none());
        Some(Self {
            name: name.map(Arc::from),
            key_fingerprint: Sha256::digest(certificate.public_key().raw).into(),
        })
    }
}

/// A connection after its handshake.
pub type TlsConnection = Connection<TlsStream<TcpStream>, User>;

/// Accepts connections until the future is dropped, and queues them.
///
/// Users who are not `preferred` have at most `max_others` connections together, so that they cannot keep the others out.
/// The server decides what they may do.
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
    let mut handshakes = JoinSet::new();
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await.expect("the semaphore is never closed");
        while handshakes.try_join_next().is_some() {}
        let (stream, address) = Listener::accept(&mut listener).await;
        let (files, connections) = (files.clone(), connections.clone());
        let (preferred, others) = (Arc::clone(&preferred), Arc::clone(&others));
        handshakes.spawn(async move {
            let handshake = timeout(HANDSHAKE_TIMEOUT, handshake(stream, &files)).await;
            match handshake.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                Ok((stream, user)) => {
                    let permit = if preferred(user.name()) {
                        permit
                    } else if let Ok(permit) = others.try_acquire_owned() {
                        permit
                    } else {
                        return;
                    };
                    let connection = Connection::new(stream, user, permit);
                    // The receiver is gone when the program stops.
                    drop(connections.send(Ok(connection)).await);
                }
                Err(error) => debug!(%address, %error, "refused a client"),
            }
        });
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
            if revoked.wait_for(|revoked| contains(revoked, user.name(), user.key_fingerprint)).await.is_ok()
            {
                warn!(user = user.name(), "closing the connection of a client with a revoked certificate");
            } else {
                // The program stops, and the server ends its calls in order.
                std::future::pending::<()>().await;
            }
        })
    })
}

async fn handshake(stream: TcpStream, files: &ServerFiles) -> io::Result<(TlsStream<TcpStream>, User)> {
    stream.set_nodelay(true)?;
    let config = config(files).await?;
    let stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let user = certificate.and_then(User::of).unwrap_or_default();
    Ok((stream, user))
}

/// Reads the certificates and creates the configuration of the server.
async fn config(files: &ServerFiles) -> io::Result<ServerConfig> {
    let certificate = tokio::fs::read(&files.certificate).await?;
    let key = PrivateKeyDer::from_pem_slice(&tokio::fs::read(&files.key).await?).map_err(io::Error::other)?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let clients = match &files.ca {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(ca) => {
            let mut roots = RootCertStore::empty();
            for ca in CertificateDer::pem_slice_iter(&tokio::fs::read(ca).await?) {
                roots.add(ca.map_err(io::Error::other)?).map_err(io::Error::other)?;
            }
            let roots = Arc::new(roots);
            let clients = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider)).build();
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
