//! The UDP listeners of Gateways. Each client address and port has a session, with a socket to one
//! backend.
//!
//! A datagram is forwarded with a lower TTL, as by a router. Otherwise it would circle forever
//! between Gateways that are each other's backends.
//!
//! During an upgrade, the new proxy's listener takes over the port. Before that, each open
//! session is *pinned*: it gets a socket on the same port that is connected to its client.
//! Linux prefers such a socket, so the session stays in the old proxy.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use landbridge_agent_mesh::ListenerPort;
use landbridge_kvstore_schema::ListenerProtocol;
use landbridge_proxy_contract::control::gateway_interface;
use landbridge_proxy_contract::listeners::bind;
use socket2::{SockRef, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use crate::balancer::{Attempt, Caller, DatagramResult, Directory, Service};
use crate::routes::{LocalGateway, draw_backend};
use crate::sockets::{
    Received, client_network, is_refusal, listen_as_gateway, receive, room_above,
};
use crate::sync::lock;

/// A session ends after this long without a datagram, as in Envoy.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// How long to wait for a backend's reply before reporting a datagram to outlier detection as
/// unanswered.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of sessions per listener, and across all listeners of a Gateway. Each session
/// needs one of the Gateway's 4,536 source ports.
const MAX_SESSIONS: usize = 1024;
const MAX_SESSIONS_OF_GATEWAY: usize = 4096;
const MAX_DATAGRAM_BYTES: usize = 64 << 10;
/// The queue length for datagrams of UDP sessions that stay in the old proxy during an upgrade.
/// If the queue is full, further datagrams wait in their sockets.
const PINNED_QUEUE_LEN: usize = 64;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The tasks that serve the UDP listeners of Gateways. Dropping this value ends the tasks.
#[derive(Default)]
pub(crate) struct DatagramRoutes {
    tasks: HashMap<ListenerId, DropGuard>,
    /// Tells the UDP listeners that a new proxy is taking over their ports. They then give every
    /// session a connected socket, which keeps the session in this process.
    pin_requests: watch::Sender<()>,
    /// Counts the open sessions through its reference count: each session holds a clone.
    session_counter: Arc<()>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ListenerId {
    address: SocketAddr,
    /// The Gateway's interface. A Gateway that is recreated gets a new interface, and then needs a
    /// new socket.
    interface: u32,
}

struct Relay {
    directory: Arc<Directory>,
    gateway: Arc<LocalGateway>,
    address: SocketAddr,
    sessions: HashMap<SocketAddr, Session>,
    /// The tasks that forward backend replies, one for each UDP session. Each task returns its
    /// client's address when the session ends.
    reply_tasks: JoinSet<SocketAddr>,
    pin_requests: watch::Receiver<()>,
    session_counter: Weak<()>,
}

/// A client's datagram that arrived during a proxy upgrade. It was read from the session's own
/// socket, because the new proxy has taken over the listening port.
struct PinnedDatagram {
    received: Received,
    payload: Vec<u8>,
}

struct Session {
    path: Arc<BackendPath>,
    caller: Arc<Caller>,
    /// The IP TTL that is currently set on the backend socket, or 0 before the first datagram.
    ttl: u32,
    reply_task: AbortHandle,
    /// The task that reads the client's datagrams from a dedicated socket, which keeps the UDP
    /// session in this process during an upgrade.
    pinned_task: Option<AbortOnDropHandle<()>>,
    _counted: Option<Arc<()>>,
}

/// The backend socket and timers of a UDP session, shared with the task that forwards the
/// backend's replies.
struct BackendPath {
    socket: UdpSocket,
    attempt: Attempt,
    times: Mutex<Times>,
    /// Notified when the UDP session starts waiting for a reply from its backend, so that the task
    /// that forwards replies can start a timeout.
    started_waiting: Notify,
}

#[derive(Clone, Copy)]
struct Times {
    last_use: Instant,
    /// When the session started waiting for a reply from the backend. It is reset to `None` when a
    /// reply arrives or the wait times out.
    waiting_since: Option<Instant>,
}

impl DatagramRoutes {
    /// Keeps the open UDP sessions in this process when a new proxy takes over the listeners.
    pub(crate) fn pin_sessions(&self) {
        self.pin_requests.send_replace(());
    }

    /// Closes the UDP listeners that were removed from their Gateway, with their sessions. A
    /// draining proxy calls this instead of [`DatagramRoutes::follow`], because opening a listener
    /// would take the port from the new proxy.
    pub(crate) fn end_removed_listeners(&mut self, directory: &Directory) {
        let routes = directory.routes();

        self.tasks.retain(|id, _| {
            routes.gateway_at(id.address.ip()).is_some_and(|gateway| {
                let udp_port = ListenerPort::Udp(id.address.port());
                routes
                    .tables()
                    .listener(&gateway.name, udp_port, "")
                    .is_some()
            })
        });
    }

    pub(crate) fn open_sessions(&self) -> usize {
        Arc::strong_count(&self.session_counter) - 1
    }

    /// Starts a task for each new UDP listener of a Gateway, and stops the tasks of removed
    /// listeners. `spawn` runs a task on a worker thread.
    pub(crate) fn follow(
        &mut self,
        directory: &Arc<Directory>,
        mut spawn: impl FnMut(BoxFuture<'static, ()>),
    ) {
        // Move the tasks that are still needed back into `self.tasks`. The tasks of removed
        // listeners stay behind, and stop when they are dropped.
        let mut previous_tasks = std::mem::take(&mut self.tasks);
        let routes = directory.routes();

        for (ip, gateway, record) in routes.gateways() {
            let listeners = record.listeners.iter();
            for listener in listeners.filter(|listener| listener.protocol == ListenerProtocol::Udp)
            {
                let interface_name = gateway_interface(gateway.endpoint.id);
                let Ok(interface) = nix::net::if_::if_nametoindex(interface_name.as_str()) else {
                    continue;
                };
                let address = SocketAddr::new(ip, listener.port);
                let id = ListenerId { address, interface };

                let task = previous_tasks.remove(&id).unwrap_or_else(|| {
                    let relay = Relay {
                        directory: Arc::clone(directory),
                        gateway: Arc::clone(gateway),
                        address,
                        sessions: HashMap::new(),
                        reply_tasks: JoinSet::new(),
                        pin_requests: self.pin_requests.subscribe(),
                        session_counter: Arc::downgrade(&self.session_counter),
                    };
                    let stop = CancellationToken::new();
                    let running = stop.clone().run_until_cancelled_owned(relay.run());
                    spawn(Box::pin(async { running.await.unwrap_or_default() }));
                    stop.drop_guard()
                });
                self.tasks.insert(id, task);
            }
        }
    }
}

impl Relay {
    async fn run(mut self) {
        let listener = Arc::new(self.listen().await);
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        let (pinned_sender, mut pinned_datagrams) =
            mpsc::channel::<PinnedDatagram>(PINNED_QUEUE_LEN);

        loop {
            tokio::select! {
                received = receive(&listener, &mut buffer) => {
                    if let Ok(received) = received {
                        self.forward_or_drop(&listener, &received, &buffer[..received.len]);
                    }
                }
                Some(datagram) = pinned_datagrams.recv() => {
                    self.forward_or_drop(&listener, &datagram.received, &datagram.payload);
                }
                Ok(()) = self.pin_requests.changed() => self.pin_sessions(&pinned_sender),
                Some(ended) = self.reply_tasks.join_next_with_id() => {
                    // Remove the UDP session of the finished task, unless a newer session of
                    // the same client has replaced it.
                    if let Ok((task, client)) = ended
                        && self.sessions.get(&client).is_some_and(|session| session.reply_task.id() == task)
                    {
                        self.sessions.remove(&client);
                    }
                }
            }
        }
    }

    async fn listen(&self) -> UdpSocket {
        let interface = gateway_interface(self.gateway.endpoint.id);
        let mut is_first_error = true;

        loop {
            match listen_as_gateway(self.address, &interface) {
                Ok(listener) => return listener,
                Err(error) if std::mem::take(&mut is_first_error) => {
                    let port = self.address.port();
                    warn!(%error, gateway = %self.gateway.name, port, "cannot open a UDP listener, retrying");
                }
                Err(_) => {}
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn pin_sessions(&mut self, queue: &mpsc::Sender<PinnedDatagram>) {
        let interface = gateway_interface(self.gateway.endpoint.id);

        for (&client, session) in &mut self.sessions {
            if session.pinned_task.is_some() {
                continue;
            }

            let connected = listen_as_gateway(self.address, &interface).and_then(|socket| {
                SockRef::from(&socket).connect(&client.into())?;
                Ok(socket)
            });
            match connected {
                Ok(socket) => {
                    let task = tokio::spawn(read_pinned(socket, queue.clone()));
                    session.pinned_task = Some(AbortOnDropHandle::new(task));
                }
                Err(error) => debug!(%error, %client, "a UDP session will not survive an upgrade"),
            }
        }
    }

    fn forward_or_drop(&mut self, listener: &Arc<UdpSocket>, received: &Received, datagram: &[u8]) {
        if let Err(error) = self.forward(listener, received, datagram) {
            debug!(%error, client = %received.client, listener = %self.address, "datagram dropped");
        }
    }

    fn forward(
        &mut self,
        listener: &Arc<UdpSocket>,
        received: &Received,
        datagram: &[u8],
    ) -> io::Result<()> {
        let client = received.client;
        let ttl = received.ttl.saturating_sub(1);
        if ttl == 0 {
            return Err(io::Error::other("the TTL of the datagram has expired"));
        }

        let mut session = match self.sessions.remove(&client) {
            Some(session)
                if session
                    .caller
                    .keeps(client.ip(), &session.path.attempt.backend()) =>
            {
                session
            }
            _ => self.open_session(listener, client)?,
        };

        // If sending fails, drop the UDP session, so that the client's next datagram may get
        // another backend.
        session.send(datagram, ttl)?;
        self.sessions.insert(client, session);
        Ok(())
    }

    /// Opens a UDP session for a client: selects a backend, connects a socket to it, and starts the
    /// task that forwards its replies. Evicts another session if the listener is at its limit.
    fn open_session(
        &mut self,
        listener: &Arc<UdpSocket>,
        client: SocketAddr,
    ) -> io::Result<Session> {
        let no_backend = || io::Error::other("the listener has no route with a backend");
        let service = self.find_service().ok_or_else(no_backend)?;
        let attempt = service
            .caller
            .select(client.ip(), &[])
            .ok_or_else(no_backend)?;

        // During an upgrade, the old proxy may still hold many of the Gateway's source ports. If no
        // port is free, evict a session so that the client's next datagram can get a port.
        let socket = bind((service.source, 0).into(), Type::DGRAM).inspect_err(|error| {
            if error.kind() == io::ErrorKind::AddrInUse {
                self.make_room();
            }
        })?;

        // Also limit the UDP sessions by the number of free file descriptors, so that one
        // listener cannot use them all.
        if self.sessions.len() >= self.max_sessions().min(room_above(&socket)) {
            self.make_room();
        }
        socket.connect(&attempt.backend().address.into())?;

        let path = Arc::new(BackendPath {
            socket: UdpSocket::from_std(socket.into())?,
            attempt,
            times: Mutex::new(Times {
                last_use: Instant::now(),
                waiting_since: None,
            }),
            started_waiting: Notify::new(),
        });
        let replies = Arc::clone(&path).pass_replies(Arc::clone(listener), client);

        Ok(Session {
            path,
            caller: service.caller,
            ttl: 0,
            reply_task: self.reply_tasks.spawn(replies),
            pinned_task: None,
            _counted: self.session_counter.upgrade(),
        })
    }

    /// Returns the maximum number of UDP sessions of this listener. All listeners of a Gateway
    /// share its source ports.
    fn max_sessions(&self) -> usize {
        let udp_listeners = self
            .directory
            .routes()
            .gateways()
            .filter(|(ip, ..)| *ip == self.address.ip())
            .flat_map(|(.., record)| &record.listeners)
            .filter(|listener| listener.protocol == ListenerProtocol::Udp)
            .count();
        MAX_SESSIONS.min(MAX_SESSIONS_OF_GATEWAY / udp_listeners.max(1))
    }

    fn find_service(&self) -> Option<Service> {
        let routes = self.directory.routes();
        let listener = routes.tables().listener(
            &self.gateway.name,
            ListenerPort::Udp(self.address.port()),
            "",
        )?;
        let backend = draw_backend(listener.routes.for_connection("")?.rule())?;
        self.directory
            .service_for_gateway(&self.gateway, backend, false)
    }

    /// Ends the least recently used UDP session of the client with the most sessions, so that one
    /// client cannot push out the sessions of other clients.
    fn make_room(&mut self) {
        let mut sessions_by_client = HashMap::<_, usize>::new();
        for client in self.sessions.keys() {
            *sessions_by_client
                .entry(client_network(client.ip()))
                .or_default() += 1;
        }

        let victim = self.sessions.iter().max_by_key(|(client, session)| {
            let last_use = lock(&session.path.times).last_use;
            (
                sessions_by_client[&client_network(client.ip())],
                std::cmp::Reverse(last_use),
            )
        });
        if let Some((&client, _)) = victim {
            self.sessions.remove(&client);
        }
    }
}

/// Reads from the dedicated socket that keeps a UDP session in this process during an upgrade,
/// and queues the datagrams for the listener's task.
async fn read_pinned(socket: UdpSocket, queue: mpsc::Sender<PinnedDatagram>) {
    loop {
        // Wait for a datagram before allocating a buffer. Ignore errors: they are ICMP messages
        // about earlier replies, and the socket still works.
        if socket.peek_sender().await.is_err() {
            continue;
        }
        let Ok(slot) = queue.reserve().await else {
            return;
        };

        let mut payload = vec![0; MAX_DATAGRAM_BYTES];
        if let Ok(received) = receive(&socket, &mut payload).await {
            payload.truncate(received.len);
            slot.send(PinnedDatagram { received, payload });
        }
    }
}

impl Session {
    fn send(&mut self, datagram: &[u8], ttl: u32) -> io::Result<()> {
        let path = &self.path;
        let socket = SockRef::from(&path.socket);

        if std::mem::replace(&mut self.ttl, ttl) != ttl {
            if path.attempt.backend().address.is_ipv4() {
                socket.set_ttl_v4(ttl)?;
            } else {
                socket.set_unicast_hops_v6(ttl)?;
            }
        }

        let now = Instant::now();
        let mut times = lock(&path.times);
        times.last_use = now;
        if times.waiting_since.is_none() {
            times.waiting_since = Some(now);
            path.started_waiting.notify_one();
        }
        drop(times);

        // Send on the raw socket, because Tokio's `try_send` fails until the runtime has seen
        // that a new socket is writable.
        socket
            .send(datagram)
            .inspect_err(|error| path.count_error(error))?;
        Ok(())
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.reply_task.abort();
    }
}

impl BackendPath {
    /// Forwards the backend's datagrams to the client, and reports missing replies to outlier
    /// detection. Returns the client's address when the session is idle or the socket fails, for
    /// example after an ICMP error.
    async fn pass_replies(
        self: Arc<Self>,
        listener: Arc<UdpSocket>,
        client: SocketAddr,
    ) -> SocketAddr {
        loop {
            let times = *lock(&self.times);
            let deadline = match times.waiting_since {
                Some(since) => since + REPLY_TIMEOUT,
                None => times.last_use + IDLE_TIMEOUT,
            };

            tokio::select! {
                biased;
                ready = self.socket.ready(Interest::READABLE | Interest::ERROR) => {
                    if ready.is_err() || ready.is_ok_and(tokio::io::Ready::is_error) {
                        if let Ok(Some(error)) = self.socket.take_error() {
                            self.count_error(&error);
                        }
                        return client;
                    }
                    self.pass_reply(&listener, client).await;
                }
                // A datagram was sent to the backend, so recompute the deadline to detect a missing
                // reply.
                () = self.started_waiting.notified() => {}
                () = sleep_until(deadline) => {
                    let mut times = lock(&self.times);
                    if times.waiting_since.take().is_some() {
                        self.attempt.count_datagrams(DatagramResult::Silent);
                    } else if times.last_use.elapsed() >= IDLE_TIMEOUT {
                        return client;
                    }
                }
            }
        }
    }

    async fn pass_reply(&self, listener: &UdpSocket, client: SocketAddr) {
        // Allocate the receive buffer only once a reply can be sent, so that waiting UDP sessions
        // hold no buffer. An error here also makes the send fail.
        let _ = listener.writable().await;
        let mut datagram = Vec::with_capacity(MAX_DATAGRAM_BYTES);
        if let Err(error) = self.socket.try_recv_buf(&mut datagram) {
            return self.count_error(&error);
        }

        let was_waiting = {
            let mut times = lock(&self.times);
            times.last_use = Instant::now();
            times.waiting_since.take().is_some()
        };
        if was_waiting {
            self.attempt.count_datagrams(DatagramResult::Replied);
        }

        // Send errors are ignored, because UDP does not guarantee delivery.
        let _ = listener.try_send_to(&datagram, client);
    }

    fn count_error(&self, error: &io::Error) {
        if is_refusal(error) {
            self.attempt.count_datagrams(DatagramResult::Refused);
        }
    }
}
