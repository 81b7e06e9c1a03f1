//! The connection that all requests of a client share, and its replacement after failures.
//!
//! ```text
//! get ──► current connection? ──yes──► return it
//!            └─no──► back-off ──► read the TLS files ──► new connection, established on first use
//! failed(connection) ──► drops it if it is still the current one, and selects the next endpoint
//! ```
//!
//! A connection has one endpoint. Requests that still use a dropped connection continue with it until it
//! fails. The underlying transport would reconnect by itself, but with the old certificates. So a failure
//! always drops the connection. Its watches end early if its endpoint is also removed.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use etcd_client::{
    Certificate, Client, ClusterClient, ConnectOptions, Identity, KvClient, LeaseClient, TlsOptions,
};
use fastrand::Rng;
use tokio_util::sync::CancellationToken;
use tonic::transport::Uri;

use crate::backoff::Rotation;
use crate::call::Call;
use crate::error::ClientError;
use crate::extended_api::ExtendedApi;
use crate::options::{OptionsError, TlsFiles, check_endpoints};

/// Connect timeout per endpoint. When it expires, the client tries the next endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between keepalive pings. Servers disconnect clients that ping more than once in 5 s.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// How long to wait for the reply to a keepalive ping before treating the connection as broken.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Connection {
    number: u64,
    pub(crate) endpoint: String,
    pub(crate) kv: KvClient,
    pub(crate) extended: ExtendedApi,
    pub(crate) lease: LeaseClient,
    pub(crate) cluster: ClusterClient,
    /// Cancelled once the connection has failed and its endpoint is no longer one of the client's.
    /// A failure alone does not end watches, because a large update can delay other requests.
    pub(crate) abandoned: CancellationToken,
    /// The contents of the client certificate file, or empty without TLS.
    certificate: Vec<u8>,
}

/// Owns the client's current connection to the store, and replaces it after a failure.
pub(crate) struct Connections {
    tls: Option<TlsFiles>,
    /// Maximum response size in bytes. Larger responses are refused before they are read.
    max_message_bytes: usize,
    state: Mutex<State>,
}

/// The mutable state of [`Connections`]. Its lock is never held across an await point.
struct State {
    /// The endpoint URLs, in the order in which they are tried.
    endpoints: Vec<String>,
    current: Option<Arc<Connection>>,
    /// The connections that have failed, but may still have watches.
    failed: Vec<Weak<Connection>>,
    opened: u64,
    rotation: Rotation,
    last_failure: Option<ClientError>,
    rng: Rng,
}

impl Connections {
    /// Creates the connection manager without contacting the store yet. `endpoints` must contain
    /// only valid URLs and not be empty.
    pub(crate) fn new(
        mut endpoints: Vec<String>,
        tls: Option<TlsFiles>,
        max_message_bytes: usize,
        mut rng: Rng,
    ) -> Self {
        rng.shuffle(&mut endpoints);
        let rotation = Rotation::new(endpoints.len());
        let state = Mutex::new(State {
            endpoints,
            current: None,
            failed: Vec::new(),
            opened: 0,
            rotation,
            last_failure: None,
            rng,
        });
        Self {
            tls,
            max_message_bytes,
            state,
        }
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.lock().endpoints.clone()
    }

    /// Replaces the endpoints. The current connection stays until it fails.
    pub(crate) fn set_endpoints(&self, endpoints: &BTreeSet<String>) -> Result<(), OptionsError> {
        check_endpoints(endpoints.iter(), self.tls.is_some())?;
        let state = &mut *self.lock();
        if state.endpoints.iter().collect::<BTreeSet<_>>() != endpoints.iter().collect() {
            state.endpoints = endpoints.iter().cloned().collect();
            state.rng.shuffle(&mut state.endpoints);
            state.rotation = Rotation::new(endpoints.len());
            state.abandon_removed_endpoints();
        }
        Ok(())
    }

    /// Derives a random number generator for a background task from the client's own generator.
    pub(crate) fn fork_rng(&self) -> Rng {
        self.lock().rng.fork()
    }

    /// Returns the current connection, or opens a new one. Waits for the back-off; the caller sets the
    /// deadline.
    ///
    /// # Errors
    /// [`ClientError::TlsFile`], or [`ClientError::Unreachable`] if the content of a TLS file is invalid.
    pub(crate) async fn get(
        &self,
        operation: &'static str,
        key: &str,
    ) -> Result<Arc<Connection>, ClientError> {
        loop {
            // Release the lock before waiting or connecting, so that other requests can proceed.
            let (endpoint, not_before) = {
                let state = self.lock();
                if let Some(current) = &state.current {
                    return Ok(current.clone());
                }
                (state.selected().to_owned(), state.rotation.not_before())
            };

            if let Some(not_before) = not_before
                && not_before > Instant::now()
            {
                tokio::time::sleep_until(not_before.into()).await;
                // Another request may have connected during the backoff.
                continue;
            }

            let call = Call {
                operation,
                key: key.to_owned(),
                endpoint: endpoint.clone(),
            };
            let open_result = self.open(&call).await;

            let mut state = self.lock();
            match open_result {
                // Discard the new connection and start over if a concurrent request has meanwhile
                // connected or switched to a different store endpoint.
                Ok(_) if state.current.is_some() || state.selected() != endpoint => {}
                Ok(mut connection) => {
                    // Number the connection, so that a late failure report for an older connection
                    // does not drop this connection.
                    state.opened += 1;
                    connection.number = state.opened;
                    return Ok(state.current.insert(Arc::new(connection)).clone());
                }
                Err(error) => {
                    state.note_failure(&error);
                    return Err(error);
                }
            }
        }
    }

    /// Records that `connection` has returned a response, which resets the backoff.
    pub(crate) fn succeeded(&self, connection: &Connection) {
        let mut state = self.lock();
        if state.is_current(connection) {
            state.rotation.succeeded();
        }
    }

    /// Records that `connection` has failed, so that the next request opens a new connection.
    pub(crate) fn failed(&self, connection: &Connection, error: &ClientError) {
        let mut state = self.lock();
        if state.is_current(connection) {
            let failed = state.current.take();
            state.failed.extend(failed.as_ref().map(Arc::downgrade));
            state.abandon_removed_endpoints();
            state.note_failure(error);
        }
    }

    /// Whether reconnecting might help after the store has denied permission on `denied`.
    ///
    /// Another store replica may have more complete permission data, or a revoked client
    /// certificate may have been replaced on disk. The certificate is read with blocking I/O,
    /// because it is small and denials are rare.
    pub(crate) fn has_alternative(&self, denied: &Connection) -> bool {
        let is_replaced = |files: &TlsFiles| {
            std::fs::read(&files.certificate)
                .is_ok_and(|certificate| certificate != denied.certificate)
        };
        self.lock().endpoints.len() > 1 || self.tls.as_ref().is_some_and(is_replaced)
    }

    /// The error for a request that reached its deadline before it had a connection.
    pub(crate) fn deadline_error(
        &self,
        operation: &'static str,
        key: &str,
        after: Duration,
    ) -> ClientError {
        let state = self.lock();
        let endpoint = state.selected().to_owned();
        let call = Call {
            operation,
            key: key.to_owned(),
            endpoint,
        };
        match state.last_failure.clone() {
            Some(last) => ClientError::Unreachable {
                call,
                source: Arc::new(last),
            },
            None => ClientError::TimedOut { call, after },
        }
    }

    /// Creates the gRPC clients for the store endpoint that `call` names. The TLS files are read
    /// each time, so that renewed certificates take effect.
    async fn open(&self, call: &Call) -> Result<Connection, ClientError> {
        // Require a leader, because a store member without a leader would serve outdated watches
        // until it rejoins its cluster.
        let mut options = ConnectOptions::new()
            .with_require_leader(true)
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_keep_alive(KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT);
        let mut certificate = Vec::new();
        if let Some(files) = &self.tls {
            certificate = read(&files.certificate, call).await?;
            options = options.with_tls(tls_options(files, &certificate, call).await?);
        }

        // This call does not contact the store yet. `etcd_client` connects on the first request,
        // unless it has to log in with a user name.
        let (extended, channel) = ExtendedApi::new(self.max_message_bytes);
        let endpoints = [&call.endpoint];
        let client = Client::connect_with_balanced_channel(endpoints, Some(options), channel).await;
        let client = client.map_err(|error| ClientError::from_library(call.clone(), error))?;
        Ok(Connection {
            number: 0,
            endpoint: call.endpoint.clone(),
            kv: client
                .kv_client()
                .max_decoding_message_size(self.max_message_bytes),
            extended,
            cluster: client.cluster_client(),
            lease: client.lease_client(),
            abandoned: CancellationToken::new(),
            certificate,
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn selected(&self) -> &str {
        &self.endpoints[self.rotation.selected()]
    }

    fn is_current(&self, connection: &Connection) -> bool {
        self.current
            .as_ref()
            .is_some_and(|current| current.number == connection.number)
    }

    fn abandon_removed_endpoints(&mut self) {
        self.failed
            .retain(|connection| connection.strong_count() > 0);

        for connection in self.failed.iter().filter_map(Weak::upgrade) {
            if !self.endpoints.contains(&connection.endpoint) {
                connection.abandoned.cancel();
            }
        }
    }

    fn note_failure(&mut self, error: &ClientError) {
        let random = self.rng.f64();
        self.rotation.failed(Instant::now(), random);
        self.last_failure = Some(error.clone());
    }
}

async fn read(path: &Path, call: &Call) -> Result<Vec<u8>, ClientError> {
    let to_client_error = |source| ClientError::TlsFile {
        call: call.clone(),
        path: path.to_owned(),
        source: Arc::new(source),
    };
    tokio::fs::read(path).await.map_err(to_client_error)
}

async fn tls_options(
    files: &TlsFiles,
    certificate: &[u8],
    call: &Call,
) -> Result<TlsOptions, ClientError> {
    let ca = Certificate::from_pem(read(&files.ca, call).await?);
    let identity = Identity::from_pem(certificate, read(&files.key, call).await?);

    let uri: Uri = call
        .endpoint
        .parse()
        .expect("endpoints are checked when the client is created");
    // Strip the brackets that surround an IPv6 address in a URL but not in a certificate.
    let host = uri
        .host()
        .expect("endpoints are checked to have a host")
        .trim_matches(['[', ']']);
    let name = files.server_name.as_deref().unwrap_or(host);

    Ok(TlsOptions::new()
        .ca_certificate(ca)
        .identity(identity)
        .domain_name(name))
}
