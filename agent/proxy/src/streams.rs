//! Connections with mTLS or with rules for HTTP, TLS or Kafka, and those to Gateways and to services that are balanced per request.
//!
//! ```text
//! main thread: Streams::admit ─► worker thread: the first bytes ─┬─► http
//!                                                                ├─► kafka
//!                                                                ├─► gateway ─► http, or a tunnel
//!                                                                ├─► tls ───────────────┐
//!                                                                └─► nothing to check ──┴─► tunnel
//! ```
//!
//! - Each connection of a client has its own connection to the server, and both end together. Only `balancer` has pools.
//! - With `mtls`, the part between the two proxies is encrypted. Rules for requests see the plain bytes at both ends.
//! - Each request is checked with the rules of its time. A tunnel ends when they no longer allow it.
//! - Each client has a quota, and so has each pod with ingress rules.

mod balancer;
mod events;
mod gateway;
mod guard;
mod handshake;
mod http;
mod kafka;
mod mtls;
mod quota;
mod server_stream;
mod tls;
mod transport;

use std::io;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use landbridge_kvstore_schema::Layer7Rules;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::net::TcpStream;
use tokio::runtime::{self, Handle};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::{debug, warn};

pub(crate) use balancer::Balancer;
pub use balancer::{Allowance, ResultCounts};
pub use events::{
    Details, HttpDetails, KafkaDetails, Outcome, RequestCount, RequestEvent, StreamEvents,
};
pub(crate) use gateway::DatagramRoutes;

use self::balancer::{Caller, Directory, Target};
use self::events::Recorder;
use self::gateway::GatewayPort;
use self::guard::{Guard, Link};
use self::mtls::Authenticator;
use self::quota::{Quotas, Share};
use self::transport::{Transport, plain, reset, socket};
use crate::control::{Folder, FollowedFile, Svids};
use crate::rules::{Access, Rules};
use crate::sockets::Intercepted;

/// Longest wait for the first request. After it, the timeouts of the server apply.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_mins(1);
/// A client of a balanced service that is silent for so long waits for the server to speak first. As in Linkerd.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Enough to tell the protocols apart.
const FIRST_BYTES: usize = 4;
/// Size of the first read, and of the buffer for each direction of a tunnel.
const BUFFER_BYTES: usize = 16 << 10;
/// The memory of fewer connections stays with the allocator.
const BURST: usize = 64;

/// The worker threads. Dropping this closes their connections.
pub(crate) struct Streams {
    workers: Vec<(Handle, JoinHandle<()>)>,
    next_worker: usize,
    stop: CancellationToken,
    rules: watch::Sender<Arc<Rules>>,
    quotas: Quotas,
    open: TaskTracker,
    /// Since memory was last released.
    most_open: usize,
    draining: CancellationToken,
    recorder: Arc<Mutex<Recorder>>,
    authenticator: Arc<Authenticator>,
    certificates: FollowedFile,
}

/// A connection of a client.
pub(crate) struct Connection {
    packet: Intercepted,
    /// The `toFQDNs` selectors that match a name of the server.
    selectors: Vec<u32>,
    /// The rules, and what the last version that was seen allows.
    rules: Mutex<(watch::Receiver<Arc<Rules>>, Arc<Access>)>,
    /// Selects backends, if the server is a service that is balanced per request.
    caller: Option<Arc<Caller>>,
    /// `None` if no routes can apply.
    routes: Option<(Arc<Directory>, Parent)>,
    authenticator: Arc<Authenticator>,
    guard: Arc<Guard>,
    share: Share,
    draining: CancellationToken,
    recorder: Arc<Mutex<Recorder>>,
    _open: TaskTrackerToken,
}

/// What a connection goes to, if that may have routes.
enum Parent {
    /// With the tag of the client.
    Service(u32),
    Gateway(GatewayPort),
}

impl Streams {
    pub(crate) fn start(threads: NonZeroUsize) -> io::Result<Self> {
        let stop = CancellationToken::new();
        let workers = (0..threads.get()).map(|number| {
            let (runtime, stop) = (
                runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()?,
                stop.clone(),
            );
            let handle = runtime.handle().clone();
            Ok((
                handle,
                thread::Builder::new()
                    .name(format!("worker-{number}"))
                    .spawn(move || runtime.block_on(stop.cancelled()))?,
            ))
        });
        let (rules, recorder) = (watch::Sender::default(), Arc::default());
        Ok(Self {
            authenticator: Arc::new(Authenticator::new(rules.subscribe(), Arc::clone(&recorder))),
            certificates: FollowedFile::default(),
            workers: workers.collect::<io::Result<_>>()?,
            next_worker: 0,
            stop,
            rules,
            quotas: Quotas::default(),
            open: TaskTracker::new(),
            most_open: 0,
            draining: CancellationToken::new(),
            recorder,
        })
    }

    pub(crate) fn set_rules(&self, rules: &Arc<Rules>) {
        self.rules.send_if_modified(|known| {
            !Arc::ptr_eq(&std::mem::replace(known, Arc::clone(rules)), rules)
        });
    }

    /// Reads the certificates of pods, if the agent has written new ones.
    pub(crate) fn follow_certificates(&mut self, folder: &Folder) {
        match self.certificates.changed::<Svids>(|| folder.certificates()) {
            Some(Ok(svids)) => self.authenticator.set_certificates(&svids),
            // The error may quote a key.
            Some(Err(_)) => {
                warn!("certificates stay as they are: use the same version for agent and proxy")
            }
            None => {}
        }
    }

    /// Returns a new connection. `None` if its client or its server has too many, or more than the `room` for further descriptors.
    pub(crate) fn admit(
        &mut self,
        packet: Intercepted,
        selectors: Vec<u32>,
        room: usize,
    ) -> Option<Connection> {
        let Some(share) = self.quotas.share(&packet, room) else {
            lock(&self.recorder).note(packet, false, || Details::Overloaded);
            return None;
        };
        self.most_open = self.most_open.max(self.open());
        let rules = self.rules.subscribe();
        let access = Arc::new(rules.borrow().for_new(&packet, &selectors));
        let (draining, recorder) = (self.draining.child_token(), Arc::clone(&self.recorder));
        Some(Connection {
            packet,
            selectors,
            authenticator: Arc::clone(&self.authenticator),
            guard: Arc::new(Guard::new(rules.clone(), packet)),
            rules: Mutex::new((rules, access)),
            caller: None,
            routes: None,
            share,
            draining,
            recorder,
            _open: self.open.token(),
        })
    }

    /// Hands a connection to the next worker.
    pub(crate) fn serve(&mut self, connection: Connection, stream: TcpStream) {
        let (stream, packet, guard) = (
            stream.into_std(),
            connection.packet,
            Arc::clone(&connection.guard),
        );
        self.spawn(async move {
            let Intercepted { client, server, .. } = packet;
            let served = tokio::select! {
                biased;
                served = async { connection.serve(TcpStream::from_std(stream?)?).await } => served,
                () = guard.revoked() => Err(io::ErrorKind::PermissionDenied.into()),
            };
            if let Err(error) = served {
                debug!(%error, %client, %server, "connection closed");
            }
        });
    }

    /// Runs a task on the next worker, at most until that ends.
    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.next_worker = (self.next_worker + 1) % self.workers.len();
        self.workers[self.next_worker].0.spawn(task);
    }

    /// Releases the memory of connections that have ended.
    pub(crate) fn release_memory(&mut self) {
        self.quotas.forget_idle();
        if self.most_open >= BURST && self.open() <= self.most_open / 4 {
            self.most_open = self.open();
            landbridge_daemon::heap::trim();
        }
    }

    /// Asks clients to use new connections.
    pub(crate) fn drain(&self) {
        self.draining.cancel();
    }

    /// Number of connections.
    pub(crate) fn open(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn take_events(&self) -> StreamEvents {
        lock(&self.recorder).take()
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        self.stop.cancel();
        for (_, thread) in self.workers.drain(..) {
            // A panic is logged.
            let _ = thread.join();
        }
    }
}

impl Connection {
    /// The server is a service that is balanced per request, and the client has this tag.
    pub(crate) fn for_service(self, directory: &Arc<Directory>, tag: u32) -> Self {
        let caller = directory.caller(
            (self.packet.client.ip(), tag.into()),
            Target::Frontend(self.packet.server),
        );
        Self {
            caller: Some(caller),
            routes: Some((Arc::clone(directory), Parent::Service(tag))),
            ..self
        }
    }

    /// Returns `None` unless the server is a Gateway.
    pub(crate) fn for_gateway(self, directory: &Arc<Directory>) -> Option<Self> {
        let gateway = GatewayPort::new(
            directory.routes().gateway_at(self.packet.server.ip())?,
            self.packet.server.port(),
        );
        Some(Self {
            routes: Some((Arc::clone(directory), Parent::Gateway(gateway))),
            ..self
        })
    }

    /// Returns what the present rules allow.
    pub(crate) fn access(&self) -> Arc<Access> {
        let (rules, access) = &mut *lock(&self.rules);
        if rules.has_changed().unwrap_or_default()
            && let Some(new) = rules
                .borrow_and_update()
                .for_open(&self.packet, &self.selectors)
        {
            *access = Arc::new(new);
        }
        Arc::clone(access)
    }

    /// Cancelled when the proxy takes no more connections.
    pub(crate) const fn draining(&self) -> &CancellationToken {
        &self.draining
    }

    fn rules(&self) -> Arc<Rules> {
        Arc::clone(&lock(&self.rules).0.borrow())
    }

    /// Connects to the server. For a client on this node, that has mTLS if a rule requires it.
    async fn connect(&self) -> io::Result<Transport> {
        if self.packet.is_ingress {
            return self.packet.connect().await.map(plain);
        }
        if self.access().is_authenticated {
            let (stream, peer) = Box::pin(self.authenticator.connect(&self.packet)).await?;
            return self.linked(stream, Link::Authenticated(Box::new(peer)));
        }
        self.linked(
            plain(self.packet.connect().await?),
            Link::Plain(self.packet),
        )
    }

    /// Like [`Connection::connect`]. The connection ends with a reset, which frees its port at once: a pod has only a few thousand.
    pub(crate) async fn connect_briefly(&self) -> io::Result<Transport> {
        self.connect().await.inspect(|server| reset(socket(server)))
    }

    /// Takes the handshake of mTLS if a rule requires it, for a server on this node.
    async fn accept(&self, client: TcpStream) -> io::Result<Transport> {
        if !self.packet.is_ingress {
            return Ok(plain(client));
        }
        if self.access().is_authenticated {
            let (stream, peer) = Box::pin(self.authenticator.accept(&self.packet, client)).await?;
            return self.linked(stream, Link::Authenticated(Box::new(peer)));
        }
        self.linked(plain(client), Link::Plain(self.packet))
    }

    fn linked(&self, stream: Transport, link: Link) -> io::Result<Transport> {
        if self.guard.set_link(link) {
            Ok(stream)
        } else {
            Err(io::ErrorKind::PermissionDenied.into())
        }
    }

    async fn serve(mut self, client: TcpStream) -> io::Result<()> {
        let mut first = BytesMut::new();
        if matches!(self.routes, Some((_, Parent::Gateway(_)))) {
            return Box::pin(gateway::serve(self, client)).await;
        }
        let mut client = self.accept(client).await?;
        if let Some(caller) = &self.caller {
            caller
                .wait_for_service()
                .await
                .inspect_err(|_| reset(socket(&client)))?;
            let read = read_first(&mut client, &mut first, http::may_begin_request);
            timeout(DETECTION_TIMEOUT, read).await.unwrap_or(Ok(()))?;
            if first.len() >= FIRST_BYTES && http::may_begin_request(&first) {
                return http::serve(self, client, first.freeze()).await;
            }
            // Another protocol keeps its backend.
            let backend = caller
                .select_once()
                .ok_or(io::ErrorKind::ConnectionRefused)
                .inspect_err(|_| reset(socket(&client)))?;
            (self.packet.server, self.packet.peer) = (backend.address, backend.identity);
            (self.caller, self.routes) = (None, None);
            let access = self.rules().for_backend(&self.packet);
            lock(&self.rules).1 = Arc::new(access);
        }
        let access = self.access();
        if !access.lists.is_empty() {
            timeout(
                FIRST_REQUEST_TIMEOUT,
                read_first(&mut client, &mut first, |_| true),
            )
            .await??;
        }
        // A frame of Kafka begins with its length, which is less than 2^27.
        match first.first() {
            Some(&tls::HANDSHAKE)
                if access.has(|rules| matches!(rules, Layer7Rules::ServerNames(_))) =>
            {
                tls::serve(&self, client, first).await
            }
            Some(0..8) if access.has(|rules| matches!(rules, Layer7Rules::Kafka(_))) => {
                Box::pin(kafka::serve(&self, client, first)).await
            }
            Some(b'A'..=b'z' | b'\r')
                if access.has(|rules| matches!(rules, Layer7Rules::Http(_))) =>
            {
                http::serve(self, client, first.freeze()).await
            }
            None if !access.lists.is_empty() => Ok(()),
            byte => {
                let details = || Details::Unknown {
                    is_tls: byte == Some(&tls::HANDSHAKE),
                };
                if !access.allows_all {
                    self.begin(&access, None, details);
                }
                if access.is_enforced() {
                    reset(socket(&client));
                    return Ok(());
                }
                self.connect_tunnel(client, first.freeze(), |access| !access.is_enforced())
                    .await
            }
        }
    }

    async fn connect_tunnel(
        &self,
        client: Transport,
        first: Bytes,
        is_allowed: impl Fn(&Access) -> bool,
    ) -> io::Result<()> {
        let server = self
            .connect()
            .await
            .inspect_err(|_| reset(socket(&client)))?;
        self.tunnel([(client, first), (server, Bytes::new())], is_allowed)
            .await
    }

    /// Copies bytes in both directions, while the rules allow it. Each side comes with those that were read from it.
    async fn tunnel(
        &self,
        sides: [(Transport, Bytes); 2],
        is_allowed: impl Fn(&Access) -> bool,
    ) -> io::Result<()> {
        let [(mut client, of_client), (mut server, of_server)] = sides;
        let copy = async {
            tokio::try_join!(server.write_all(&of_client), client.write_all(&of_server))?;
            tokio::try_join!(server.flush(), client.flush())?;
            drop((of_client, of_server));
            copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES)
                .await
        };
        let mut changes = lock(&self.rules).0.clone();
        let denied =
            async { while is_allowed(&self.access()) && changes.changed().await.is_ok() {} };
        let copied = tokio::select! {
            copied = copy => copied.map(drop),
            () = denied => Err(io::ErrorKind::PermissionDenied.into()),
            () = self.guard.revoked() => Err(io::ErrorKind::PermissionDenied.into()),
        };
        copied.inspect_err(|_| [&client, &server].map(socket).into_iter().for_each(reset))
    }
}

/// Reads until `first` has [`FIRST_BYTES`], or needs no more.
async fn read_first(
    client: &mut Transport,
    first: &mut BytesMut,
    needs_more: fn(&[u8]) -> bool,
) -> io::Result<()> {
    while first.len() < FIRST_BYTES && needs_more(first) {
        // An idle connection needs no buffer.
        if let Transport::Left(plain) = client {
            plain.readable().await?;
        }
        first.reserve(BUFFER_BYTES / 4);
        if client.read_buf(first).await? == 0 {
            break;
        }
    }
    Ok(())
}

/// The panic of one task must not stop the others.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
