//! Closes sockets whose service backend is stale, so that applications reconnect. A backend is
//! stale if it was removed or its node is lost. For the node's own UDP sockets, a backend that
//! outlier detection has ejected is also stale.
//!
//! ```text
//! maps changed ─► is any backend of a socket stale? ─► list the sockets of every pod ─► destroy the stale ones
//! ```
//!
//! Each check covers all sockets, so a restarted agent also catches up on changes that it missed.
//!
//! A connection whose packets the datapath translates has no such socket. It loses its NAT entry when
//! its backend is deleted, so that the client's retransmissions do not reach the next pod with that address.

mod diagnosis;
mod drained;
mod listening;

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use landbridge_agent_mesh::EjectionKey;
use landbridge_bpf_loader::{ConnectedSockets, ConnectionEnds, PacketTranslation};
use landbridge_bpf_maps::{Address, BackendKey, SocketTranslation};
use landbridge_daemon::chain;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{debug, info, warn};

pub(crate) use self::drained::DrainedSockets;
pub(crate) use self::listening::{Listening, listening};

use self::diagnosis::{Diagnosis, Socket, TCP, UDP};
use crate::datapath::view::{NodeView, QueryError, ServiceClient, ServiceConnection};
use crate::host::network_namespace;

/// The shortest pause between two checks for sockets with a stale backend.
const PAUSE: Duration = Duration::from_millis(500);

pub(crate) struct SocketTerminator {
    connected: Arc<ConnectedSockets>,
    view: NodeView,
    /// Each new value on this channel starts a check for sockets with a stale backend.
    checks: watch::Receiver<()>,
    /// The total number of sockets that were closed because their backend was stale.
    terminated: watch::Sender<u64>,
}

/// The sockets in one network namespace that socket-level load balancing connected to a backend.
struct Namespace {
    diagnosis: Diagnosis,
    sockets: Vec<TranslatedSocket>,
}

/// The current backend IP and port of each TCP connection that a connection retry has redirected,
/// keyed by the client and the original backend.
type Redirected = BTreeMap<ConnectionEnds, (Address, [u8; 2])>;

/// A socket that connected to a service, together with the backend that serves the connection.
struct TranslatedSocket {
    socket: Socket,
    translation: SocketTranslation,
}

impl SocketTerminator {
    pub(crate) fn new(
        connected: Arc<ConnectedSockets>,
        view: NodeView,
        checks: watch::Receiver<()>,
    ) -> Self {
        Self {
            connected,
            view,
            checks,
            terminated: watch::Sender::default(),
        }
    }

    /// Returns a receiver for the total number of sockets closed because of a stale backend.
    pub(crate) fn terminated(&self) -> watch::Receiver<u64> {
        self.terminated.subscribe()
    }

    /// Each time a check is requested, closes the sockets whose service backend is no longer
    /// usable, so that applications reconnect. Never returns.
    pub(crate) async fn run(mut self) -> ! {
        while self.checks.changed().await.is_ok() {
            if let Err(error) = self.check().await {
                debug!(error = chain(&error), "sockets not checked");
            }
            if let Err(error) = self.forget_deleted_backends().await {
                warn!(error = format!("{error:#}"), "NAT entries not checked");
            }
            sleep(PAUSE).await;
        }
        // The reconciler, which requests the checks, has ended. Wait forever, so that the agent
        // reports the reconciler's error and not the end of this task.
        pending().await
    }

    /// Deletes the NAT entries of TCP connections to deleted pods.
    async fn forget_deleted_backends(&self) -> anyhow::Result<()> {
        let connected = Arc::clone(&self.connected);
        let translations = spawn_blocking(move || connected.packet_translations()).await??;
        if translations.is_empty() {
            return Ok(());
        }

        let connection = |packets: &PacketTranslation| ServiceConnection {
            protocol: TCP,
            translation: packets.translation,
            client: if packets.is_external {
                ServiceClient::ExternalPackets
            } else {
                ServiceClient::PodPackets
            },
        };
        let connections = translations.iter().map(connection).collect();
        let verdicts = self.view.stale_connections(connections).await?;

        let stale: BTreeSet<_> = translations
            .into_iter()
            .zip(verdicts)
            .filter_map(|(translation, is_stale)| is_stale.then_some(translation))
            .collect();
        if !stale.is_empty() {
            let connected = Arc::clone(&self.connected);
            spawn_blocking(move || connected.forget(&stale)).await??;
        }
        Ok(())
    }

    /// Returns whether the BPF maps show any socket with a stale backend, or cannot be read.
    ///
    /// Reading the maps is much cheaper than listing sockets, for which the kernel scans its
    /// connection table once per pod.
    async fn may_have_stale_sockets(&self, redirected: &Redirected) -> Result<bool, QueryError> {
        let connected = Arc::clone(&self.connected);
        let Ok(Ok(mut translations)) = spawn_blocking(move || connected.translations()).await
        else {
            return Ok(true);
        };

        // When the datapath retries a connection, a socket may end up at a different backend than
        // the one recorded at `connect`. Add these replacement backends to the backends to check.
        let moves: BTreeSet<_> = redirected
            .iter()
            .map(|([_, original_backend], current_backend)| (*original_backend, *current_backend))
            .collect();
        let moved_translations = translations
            .iter()
            .flat_map(|&translation| after_retries(translation, &moves));
        translations.append(&mut moved_translations.collect());

        // The BPF maps do not record a socket's protocol, so check its backend for both TCP and
        // UDP.
        let with_protocols = |translation| {
            [TCP, UDP].map(|protocol| ServiceConnection {
                protocol,
                translation,
                client: ServiceClient::Socket,
            })
        };
        let connections = translations.into_iter().flat_map(with_protocols).collect();
        Ok(self.find_stale(connections).await?.contains(&true))
    }

    /// Returns for each service connection whether its backend is gone or ejected, in which case
    /// the connection must be closed.
    async fn find_stale(
        &self,
        connections: Vec<ServiceConnection>,
    ) -> Result<Vec<bool>, QueryError> {
        // When outlier detection ejects a backend, only the node's own UDP sockets are closed. A
        // backend is ejected separately for each client, so look up the ejections with the node as
        // the client.
        let health = self.view.service_health();
        let is_ejected = |connection: &ServiceConnection| {
            let SocketTranslation {
                backend,
                backend_port,
                ..
            } = connection.translation;
            let key = EjectionKey {
                client: BackendKey::NODE.into(),
                backend: SocketAddr::new(backend.into(), u16::from_be_bytes(backend_port)),
                is_udp: true,
            };
            connection.protocol == UDP && health.ejected.contains_key(&key)
        };
        let ejected: Vec<bool> = connections.iter().map(is_ejected).collect();

        let removed = self.view.stale_connections(connections).await?;
        let both = removed.into_iter().zip(ejected);
        Ok(both
            .map(|(is_removed, is_ejected)| is_removed || is_ejected)
            .collect())
    }

    /// Closes the sockets of the node and its pods whose service backend is no longer usable. Does
    /// nothing if it cannot read from the BPF maps which connections were retried on another
    /// backend.
    async fn check(&self) -> Result<(), QueryError> {
        let connected = Arc::clone(&self.connected);
        let Ok(Ok(redirected)) = spawn_blocking(move || connected.redirected()).await else {
            return Ok(());
        };
        if !self.may_have_stale_sockets(&redirected).await? {
            return Ok(());
        }

        // List the sockets in the network namespaces of the node and of its pods.
        let endpoints = self.view.endpoints().await?.into_iter();
        let activations = endpoints.filter_map(|endpoint| endpoint.record.activation);
        let namespace_paths: Vec<PathBuf> = activations
            .map(|activation| activation.network_namespace.into())
            .collect();
        let connected = Arc::clone(&self.connected);
        let Ok(namespaces) = spawn_blocking(move || list(&namespace_paths, &connected)).await
        else {
            return Ok(());
        };

        let sockets = namespaces.iter().flat_map(|namespace| &namespace.sockets);
        let connections: Vec<_> = sockets.map(TranslatedSocket::connection).collect();
        if connections.is_empty() {
            return Ok(());
        }

        let stale = self.find_stale(connections).await?;
        let terminated = spawn_blocking(move || terminate(&namespaces, &stale))
            .await
            .unwrap_or_default();
        if terminated > 0 {
            self.terminated.send_modify(|sum| *sum += terminated as u64);
            info!(
                sockets = terminated,
                "terminated sockets whose backend is gone"
            );
        }
        Ok(())
    }
}

/// A backend's IP, and its port in network byte order.
type BackendAddress = (Address, [u8; 2]);

/// Returns a copy of a socket's service-to-backend `translation` for each other backend to which a
/// connection retry may have moved the socket. `moves` holds the original and the current backend
/// of all retried connections.
fn after_retries(
    translation: SocketTranslation,
    moves: &BTreeSet<(BackendAddress, BackendAddress)>,
) -> impl Iterator<Item = SocketTranslation> {
    let original_backend = (translation.backend, translation.backend_port);
    moves
        .range((original_backend, Default::default())..)
        .take_while(move |(from, _)| *from == original_backend)
        .map(move |&(_, (backend, backend_port))| SocketTranslation {
            backend,
            backend_port,
            ..translation
        })
}

impl TranslatedSocket {
    /// Looks up the backend that socket-level load balancing selected for `socket`. Returns `None`
    /// if there is no such backend, or if the socket is now connected to another address.
    fn new(socket: Socket, connected: &ConnectedSockets) -> Option<Self> {
        let translation = connected
            .translation(socket.cookie())
            .inspect_err(|error| warn!(error = chain(error), "socket not checked"))
            .ok()??;
        let peer = (
            socket.id.destination_address.into(),
            socket.id.destination_port.to_be_bytes(),
        );
        let is_current = peer == (translation.backend, translation.backend_port);
        is_current.then_some(Self {
            socket,
            translation,
        })
    }

    /// Updates the backend recorded for this socket if the datapath has retried the connection on
    /// another backend.
    fn follow(&mut self, redirected: &Redirected) {
        if self.socket.protocol != TCP {
            return;
        }

        let id = &self.socket.id;
        let translation = &mut self.translation;
        let ends = [
            (id.source_address.into(), id.source_port.to_be_bytes()),
            (translation.backend, translation.backend_port),
        ];
        if let Some(&(backend, backend_port)) = redirected.get(&ends) {
            translation.backend = backend;
            translation.backend_port = backend_port;
        }
    }

    const fn connection(&self) -> ServiceConnection {
        ServiceConnection {
            protocol: self.socket.protocol,
            translation: self.translation,
            client: ServiceClient::Socket,
        }
    }
}

/// A `sock_diag` connection into one network namespace, and the IP protocols to list there.
struct SocketSource {
    diagnosis: Diagnosis,
    protocols: &'static [u8],
}

/// Opens a `sock_diag` connection in the node's network namespace and in each pod namespace at
/// `paths`. The calling thread stays in the last namespace that it enters.
fn open_socket_sources(paths: &[PathBuf]) -> Vec<SocketSource> {
    let mut sources = Vec::new();
    match Diagnosis::open() {
        Ok(diagnosis) => sources.push(SocketSource {
            diagnosis,
            protocols: &[TCP, UDP],
        }),
        Err(error) => warn!(error = chain(&error), "cannot list sockets"),
    }

    for path in paths {
        match network_namespace::enter(path).and_then(|()| Diagnosis::open()) {
            // UDP sockets of pods are skipped, because the datapath moves them to another backend.
            Ok(diagnosis) => sources.push(SocketSource {
                diagnosis,
                protocols: &[TCP],
            }),
            // Skip a network namespace that cannot be entered, because its pod was just deleted.
            Err(error) => debug!(
                ?path,
                error = chain(&error),
                "network namespace not entered"
            ),
        }
    }
    sources
}

/// Lists the sockets that are connected to service backends, in the node's network namespace and
/// in the pod namespaces at `paths`.
fn list(paths: &[PathBuf], connected: &ConnectedSockets) -> Vec<Namespace> {
    // Enter the pods' network namespaces on a temporary thread, because the thread that enters them
    // cannot return to the node's namespace.
    let open_all = || open_socket_sources(paths);
    let sources = thread::scope(|scope| scope.spawn(open_all).join().unwrap_or_default());

    let mut namespaces = Vec::new();
    for SocketSource {
        diagnosis,
        protocols,
    } in sources
    {
        match diagnosis.connected_sockets(protocols) {
            Ok(sockets) => {
                let with_backend = |socket| TranslatedSocket::new(socket, connected);
                let sockets = sockets.into_iter().filter_map(with_backend).collect();
                namespaces.push(Namespace { diagnosis, sockets });
            }
            Err(error) => warn!(error = chain(&error), "sockets not listed"),
        }
    }

    // Connection retries may have moved sockets to other backends. Read these moves after listing
    // the sockets, so that the moves of all established sockets are included.
    let Ok(redirected) = connected.redirected() else {
        return Vec::new();
    };
    namespaces
        .iter_mut()
        .flat_map(|namespace| &mut namespace.sockets)
        .for_each(|socket| socket.follow(&redirected));
    namespaces
}

/// Destroys each socket whose flag in `stale` is set. The flags are in the same order as the
/// sockets in `namespaces`. Returns the number of sockets destroyed.
fn terminate(namespaces: &[Namespace], stale: &[bool]) -> usize {
    let sockets = namespaces.iter().flat_map(|namespace| {
        namespace
            .sockets
            .iter()
            .map(move |socket| (&namespace.diagnosis, socket))
    });
    let stale = sockets
        .zip(stale)
        .filter(|(_, is_stale)| **is_stale)
        .map(|(socket, _)| socket);
    let terminated = stale.filter(|(diagnosis, socket)| {
        diagnosis.destroy(&socket.socket).unwrap_or_else(|error| {
            warn!(backend = ?socket.translation.backend, error = chain(&error), "socket not terminated");
            false
        })
    });
    terminated.count()
}
