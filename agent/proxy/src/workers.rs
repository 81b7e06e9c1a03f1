//! The worker threads, and the table of the connections that they serve.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use landbridge_proxy_contract::Intercepted;
use landbridge_proxy_contract::events::Details;
use landbridge_proxy_contract::quotas::ExhaustedQuota;
use tokio::net::TcpStream;
use tokio::runtime::{self, Handle};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::connection::{Connection, Context};
use crate::lifecycle::{self, Mode};
use crate::quota::{ClientKind, Quotas};
use crate::sockets::{Arrival, ConnectionId, tune_for_gateway};
use crate::transport::{self, Transport};

/// Memory is returned to the system only after a burst of at least this many connections.
const BURST: usize = 64;

/// The worker threads and their connections. Dropping this value resets all connections.
pub(crate) struct Workers {
    context: Arc<Context>,
    threads: Vec<Worker>,
    next_worker: usize,
    stop: CancellationToken,
    quotas: Quotas,
    /// The connections that the workers serve. Ended connections stay in this table until
    /// [`Workers::clean_up`].
    connections: HashMap<ConnectionId, Weak<Connection>>,
    /// The highest number of open connections since memory was last returned to the system.
    peak_connections: usize,
}

struct Worker {
    runtime: Handle,
    thread: JoinHandle<()>,
}

impl Workers {
    pub(crate) fn start(context: Arc<Context>, count: NonZeroUsize) -> io::Result<Self> {
        let stop = CancellationToken::new();
        let threads = (0..count.get())
            .map(|number| Worker::start(number, stop.clone()))
            .collect::<io::Result<_>>()?;

        Ok(Self {
            context,
            threads,
            next_worker: 0,
            stop,
            quotas: Quotas::default(),
            connections: HashMap::new(),
            peak_connections: 0,
        })
    }

    /// Registers a new connection. Returns `None` if its client, server or namespace has too many
    /// connections, or would take too large a share of the proxy's free file descriptors.
    pub(crate) fn admit(
        &mut self,
        ends: Intercepted,
        selectors: Vec<u32>,
        free_descriptors: usize,
    ) -> Option<Arc<Connection>> {
        // A Gateway that calls another Gateway gets only the connection quota of an ordinary
        // client, so that a routing loop between Gateways cannot use up all connections.
        let routes = self.context.directory.routes();
        let is_gateway = |address: SocketAddr| routes.gateway_at(address.ip()).is_some();
        let kind = if is_gateway(ends.client) && !is_gateway(ends.server) {
            ClientKind::Gateway
        } else {
            ClientKind::Single
        };

        let namespace = routes.namespace_of(ends.pod());
        let Some(share) = self.quotas.share(&ends, kind, namespace, free_descriptors) else {
            self.context
                .recorder
                .note_denied(ends, || Details::Overloaded);
            return None;
        };

        let connection = Arc::new(Connection::new(
            Arc::clone(&self.context),
            ends,
            selectors,
            share,
        ));
        self.connections
            .insert(ConnectionId::of(&ends), Arc::downgrade(&connection));
        Some(connection)
    }

    /// Whether the destination of a new connection, or its namespace, has used up its quota of
    /// proxied connections.
    pub(crate) fn is_server_full(&self, ends: &Intercepted) -> bool {
        let routes = self.context.directory.routes();
        self.quotas
            .is_server_full(ends, routes.namespace_of(ends.pod()))
    }

    /// Returns the quotas that have recently refused a connection or a request.
    pub(crate) fn exhausted_quotas(&self) -> Vec<ExhaustedQuota> {
        self.quotas.exhausted(Instant::now())
    }

    /// Hands a connection to the next worker thread. `server` is the upstream socket, if the proxy
    /// has connected to the server before completing the client's TCP handshake.
    pub(crate) fn serve(
        &mut self,
        connection: Arc<Connection>,
        arrival: Arrival,
        client: TcpStream,
        server: Option<TcpStream>,
    ) -> io::Result<()> {
        if arrival == Arrival::Gateway {
            tune_for_gateway(&client)?;
        }

        // Deregister the sockets from this thread's Tokio runtime, so that the worker can use them.
        let client = client.into_std()?;
        let server = server.map(TcpStream::into_std).transpose()?;

        self.spawn(async move {
            let served = async {
                let server = server.map(adopt).transpose()?;
                let mode = mode_of(&connection, arrival, server)?;
                lifecycle::serve(Arc::clone(&connection), mode, adopt(client)?).await
            };

            if let Err(error) = served.await {
                debug!(%error, client = %connection.client, server = %connection.destination, "connection reset");
            }
        });
        Ok(())
    }

    /// Runs a task on the next worker, until the task or the worker ends.
    pub(crate) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.next_worker = (self.next_worker + 1) % self.threads.len();
        self.threads[self.next_worker].runtime.spawn(task);
    }

    /// Updates the security identity recorded for the remote end of a local pod's connection, using
    /// the metadata of an intercepted packet (`ends`). Returns false if the packet belongs to no
    /// open connection.
    pub(crate) fn follow_peer(&self, ends: &Intercepted) -> bool {
        let Some(connection) = self
            .connections
            .get(&ConnectionId::of(ends))
            .and_then(Weak::upgrade)
        else {
            return false;
        };
        connection.set_peer(ends.peer);
        true
    }

    /// Refreshes the security identities of relabelled pods, whose IPs are `peers`, by sending TCP
    /// keep-alive probes on their connections. The datapath attaches the current identity to each
    /// reply.
    pub(crate) fn probe_peers(&self, peers: &HashSet<IpAddr>) {
        for (id, connection) in &self.connections {
            if peers.contains(&id.peer())
                && let Some(connection) = connection.upgrade()
            {
                connection.probe_client();
            }
        }
    }

    /// Forgets connections that have ended, and releases their memory. Returns how many are open.
    pub(crate) fn clean_up(&mut self) -> usize {
        self.peak_connections = self.peak_connections.max(self.connections.len());
        self.connections
            .retain(|_, connection| connection.strong_count() > 0);
        self.quotas.forget_idle();

        let open = self.connections.len();
        if self.peak_connections >= BURST && open <= self.peak_connections / 4 {
            self.peak_connections = open;
            self.connections.shrink_to_fit();
            landbridge_daemon::heap::trim();
        }
        open
    }
}

fn adopt(stream: std::net::TcpStream) -> io::Result<Transport> {
    transport::tcp(TcpStream::from_std(stream)?, transport::Remote::Client)
}

fn mode_of(
    connection: &Connection,
    arrival: Arrival,
    server: Option<Transport>,
) -> io::Result<Mode> {
    match arrival {
        Arrival::WithRules => Ok(Mode::Direct { server }),
        Arrival::Balanced(tag) => Ok(Mode::Balanced { tag }),
        Arrival::Gateway => {
            let routes = connection.context.directory.routes();
            let gateway = routes.gateway_at(connection.destination.ip());
            gateway
                .map(Mode::Gateway)
                .ok_or_else(|| io::Error::other("no Gateway has this address"))
        }
    }
}

impl Worker {
    fn start(number: usize, stop: CancellationToken) -> io::Result<Self> {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();

        let thread = thread::Builder::new()
            .name(format!("worker-{number}"))
            .spawn(move || runtime.block_on(stop.cancelled()))?;
        Ok(Self {
            runtime: handle,
            thread,
        })
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.stop.cancel();
        for worker in self.threads.drain(..) {
            // Joining fails only if the worker thread panicked, which has already been logged.
            let _ = worker.thread.join();
        }
    }
}
