//! Closes sockets if their backend was removed or its node is lost, and UDP sockets of the node if their backend is ejected. Then
//! applications connect again.
//!
//! ```text
//! maps changed ─► is any backend of a socket stale? ─► list the sockets of every pod ─► destroy the stale ones
//! ```
//!
//! Each check looks at all sockets, not at what changed. So an agent that starts also finds what it missed.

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
use landbridge_bpf_loader::{ConnectedSockets, ConnectionEnds};
use landbridge_bpf_maps::{Address, BackendKey, SocketTranslation};
use landbridge_daemon::chain;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{debug, info, warn};

pub(crate) use self::drained::DrainedSockets;
pub(crate) use self::listening::{Listening, listening};

use self::diagnosis::{Diagnosis, Socket, TCP, UDP};
use crate::datapath::view::{NodeView, QueryError, ServiceConnection};
use crate::host::network_namespace;

/// The shortest pause between two checks for sockets with a stale backend.
const PAUSE: Duration = Duration::from_millis(500);

pub(crate) struct SocketTerminator {
    connected: Arc<ConnectedSockets>,
    view: NodeView,
    /// Each new value on this channel starts a check for sockets with a stale backend.
    checks: watch::Receiver<()>,
    /// Number of terminated sockets.
    terminated: watch::Sender<u64>,
}

/// The translated sockets of one network namespace.
struct Namespace {
    diagnosis: Diagnosis,
    sockets: Vec<TranslatedSocket>,
}

/// See [`ConnectedSockets::redirected`].
type Redirected = BTreeMap<ConnectionEnds, (Address, [u8; 2])>;

/// A socket that called a service, and the backend that has its connection.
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

    /// Returns the number of sockets that were terminated so far.
    pub(crate) fn terminated(&self) -> watch::Receiver<u64> {
        self.terminated.subscribe()
    }

    /// Checks sockets whenever the reconciler asks for it. Never returns.
    pub(crate) async fn run(mut self) -> ! {
        while self.checks.changed().await.is_ok() {
            if let Err(error) = self.check().await {
                debug!(error = chain(&error), "sockets not checked");
            }
            sleep(PAUSE).await;
        }
        // The reconciler has ended. Its error has to be the first that the agent sees.
        pending().await
    }

    /// Whether a socket may be stale, according to the BPF maps. Reading them is much cheaper than listing sockets, for
    /// which the kernel walks through its table of connections once for each pod.
    async fn may_have_stale_sockets(&self, redirected: &Redirected) -> Result<bool, QueryError> {
        let connected = Arc::clone(&self.connected);
        let Ok(Ok(mut translations)) = spawn_blocking(move || connected.translations()).await
        else {
            return Ok(true);
        };

        // A connection retry may have moved a socket to another backend, which is checked as well.
        let moves: BTreeSet<_> = redirected
            .iter()
            .map(|([_, original_backend], current_backend)| (*original_backend, *current_backend))
            .collect();
        let moved = translations.iter().flat_map(|&translation| {
            let original_backend = (translation.backend, translation.backend_port);
            let moves = moves
                .range((original_backend, Default::default())..)
                .take_while(move |(from, _)| *from == original_backend);
            moves.map(move |&(_, (backend, backend_port))| SocketTranslation {
                backend,
                backend_port,
                ..translation
            })
        });
        translations.append(&mut moved.collect());

        // The BPF maps do not record the protocol, so both TCP and UDP are checked.
        let with_protocols = |translation| {
            [TCP, UDP].map(|protocol| ServiceConnection {
                protocol,
                translation,
            })
        };
        let connections = translations.into_iter().flat_map(with_protocols).collect();
        Ok(self.find_stale(connections).await?.contains(&true))
    }

    /// Returns for each connection whether it has to be closed.
    async fn find_stale(
        &self,
        connections: Vec<ServiceConnection>,
    ) -> Result<Vec<bool>, QueryError> {
        // Only the UDP sockets of the node are ever closed, so only the ejections for the node matter.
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

    async fn check(&self) -> Result<(), QueryError> {
        let connected = Arc::clone(&self.connected);
        let Ok(Ok(redirected)) = spawn_blocking(move || connected.redirected()).await else {
            return Ok(());
        };
        if !self.may_have_stale_sockets(&redirected).await? {
            return Ok(());
        }

        let endpoints = self.view.endpoints().await?.into_iter();
        let activations = endpoints.filter_map(|endpoint| endpoint.record.activation);
        let paths: Vec<PathBuf> = activations
            .map(|activation| activation.network_namespace.into())
            .collect();
        let connected = Arc::clone(&self.connected);
        let Ok(namespaces) = spawn_blocking(move || list(&paths, &connected)).await else {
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

impl TranslatedSocket {
    /// Returns a socket that was translated and is still connected to the backend of that translation.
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

    /// Updates the backend if a connection retry has redirected the socket.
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
        }
    }
}

/// Lists the translated sockets of the node's own network namespace and of those at `paths`.
fn list(paths: &[PathBuf], connected: &ConnectedSockets) -> Vec<Namespace> {
    let open_all = || {
        let node_diagnosis = Diagnosis::open().inspect_err(|error| {
            warn!(error = chain(error), "cannot list sockets");
        });
        // A namespace that cannot be entered belongs to a pod that was just deleted.
        let pod_diagnoses = paths.iter().filter_map(|path| {
            network_namespace::enter(path)
                .and_then(|()| Diagnosis::open())
                .inspect_err(|error| {
                    debug!(?path, error = chain(error), "network namespace not entered");
                })
                .ok()
        });
        // UDP sockets of pods are skipped, because the datapath moves them to another backend.
        let node_diagnosis = node_diagnosis
            .ok()
            .map(|node_diagnosis| (node_diagnosis, &[TCP, UDP][..]));
        node_diagnosis
            .into_iter()
            .chain(pod_diagnoses.map(|pod| (pod, &[TCP][..])))
            .collect::<Vec<_>>()
    };

    // Use a separate thread, because a thread cannot return to the node's network namespace.
    let diagnoses = thread::scope(|scope| scope.spawn(open_all).join().unwrap_or_default());
    let namespaces = diagnoses.into_iter().filter_map(|(diagnosis, protocols)| {
        match diagnosis.connected_sockets(protocols) {
            Ok(sockets) => {
                let translated = |socket| TranslatedSocket::new(socket, connected);
                let sockets = sockets.into_iter().filter_map(translated).collect();
                Some(Namespace { diagnosis, sockets })
            }
            Err(error) => {
                warn!(error = chain(&error), "sockets not listed");
                None
            }
        }
    });
    let mut namespaces: Vec<Namespace> = namespaces.collect();

    // The redirections are read after the sockets, so that they cover every established socket.
    let Ok(redirected) = connected.redirected() else {
        return Vec::new();
    };
    namespaces
        .iter_mut()
        .flat_map(|namespace| &mut namespace.sockets)
        .for_each(|socket| socket.follow(&redirected));
    namespaces
}

/// Destroys the sockets that are `stale`, which has one value per socket. Returns how many still existed.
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
