//! The listeners of Gateways for UDP. Each address and port of a client has a session, with a socket to one backend.
//!
//! A datagram goes on with a lower TTL, as through a router. Otherwise one of them would circle forever between Gateways that are each
//! other's backends.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use landbridge_agent_mesh::BalancedBackend;
use landbridge_kvstore_schema::ListenerProtocol;
use socket2::{SockRef, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{debug, warn};

use super::{Way, draw};
use crate::control::gateway_interface;
use crate::sockets::{Received, bind, listen_as_gateway, receive, room_above};
use crate::streams::balancer::{Caller, Directory, LocalGateway};
use crate::streams::{Streams, lock};

/// A session ends after so long without a datagram, as in Envoy.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// A further session of a listener ends the one that was idle for the longest time. A Gateway has 4,536 ports for all.
const MAX_SESSIONS: usize = 1024;
const MAX_DATAGRAM_BYTES: usize = 64 << 10;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The task of each listener, by its address and the index of its interface. Dropping this ends them.
#[derive(Default)]
pub(crate) struct DatagramRoutes(HashMap<(SocketAddr, u32), DropGuard>);

struct Relay {
    directory: Arc<Directory>,
    gateway: Arc<LocalGateway>,
    address: SocketAddr,
    sessions: HashMap<SocketAddr, Session>,
    /// One for each session. It returns the client.
    replies: JoinSet<SocketAddr>,
}

struct Session {
    socket: Arc<UdpSocket>,
    caller: Arc<Caller>,
    backend: BalancedBackend,
    /// That of the socket. 0 before the first datagram.
    ttl: u32,
    last_use: Arc<Mutex<Instant>>,
    replies: AbortHandle,
}

impl DatagramRoutes {
    /// Starts and ends tasks, so that each listener has one.
    pub(crate) fn follow(&mut self, directory: &Arc<Directory>, streams: &mut Streams) {
        let mut before = std::mem::take(&mut self.0);
        for (ip, gateway, record) in directory.routes().gateways() {
            for listener in record
                .listeners
                .iter()
                .filter(|listener| listener.protocol == ListenerProtocol::Udp)
            {
                let Ok(interface) =
                    nix::net::if_::if_nametoindex(gateway_interface(gateway.endpoint.id).as_str())
                else {
                    continue;
                };
                let address = SocketAddr::new(ip, listener.port);
                let task = before.remove(&(address, interface)).unwrap_or_else(|| {
                    let (directory, gateway, stop) = (
                        Arc::clone(directory),
                        Arc::clone(gateway),
                        CancellationToken::new(),
                    );
                    let relay = Relay {
                        directory,
                        gateway,
                        address,
                        sessions: HashMap::new(),
                        replies: JoinSet::new(),
                    };
                    let task = stop.clone().run_until_cancelled_owned(relay.run());
                    streams.spawn(async { task.await.unwrap_or_default() });
                    stop.drop_guard()
                });
                self.0.insert((address, interface), task);
            }
        }
    }
}

impl Relay {
    async fn run(mut self) {
        let listener = Arc::new(self.listen().await);
        let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
        loop {
            tokio::select! {
                Ok(Received { len, client, ttl, .. }) = receive(&listener, &mut buffer) => {
                    if let Err(error) = self.forward(&listener, client, &buffer[..len], ttl.saturating_sub(1)) {
                        debug!(%error, %client, listener = %self.address, "datagram dropped");
                    }
                }
                Some(ended) = self.replies.join_next_with_id() => {
                    if let Ok((task, client)) = ended && self.sessions.get(&client).is_some_and(|session| session.replies.id() == task) {
                        self.sessions.remove(&client);
                    }
                }
                else => {}
            }
        }
    }

    async fn listen(&self) -> UdpSocket {
        let mut is_first = true;
        loop {
            match listen_as_gateway(self.address, &gateway_interface(self.gateway.endpoint.id)) {
                Ok(listener) => return listener,
                Err(error) if std::mem::take(&mut is_first) => {
                    warn!(%error, gateway = %self.gateway.name, port = self.address.port(), "a listener for UDP has no socket, retrying");
                }
                Err(_) => {}
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn forward(
        &mut self,
        listener: &Arc<UdpSocket>,
        client: SocketAddr,
        datagram: &[u8],
        ttl: u32,
    ) -> io::Result<()> {
        if ttl == 0 {
            return Err(io::Error::other("its TTL is used up"));
        }
        let known = self.sessions.remove(&client).filter(|session| {
            !session.caller.is_removed() && session.caller.uses(&session.backend)
        });
        let mut session = known.map_or_else(|| self.open(listener, client), Ok)?;
        *lock(&session.last_use) = Instant::now();
        let socket = SockRef::from(&*session.socket);
        if std::mem::replace(&mut session.ttl, ttl) != ttl {
            if session.backend.address.is_ipv4() {
                socket.set_ttl_v4(ttl)
            } else {
                socket.set_unicast_hops_v6(ttl)
            }?;
        }
        // It does not wait until tokio has seen that a new socket is writable.
        socket.send(datagram)?;
        self.sessions.insert(client, session);
        Ok(())
    }

    fn open(&mut self, listener: &Arc<UdpSocket>, client: SocketAddr) -> io::Result<Session> {
        let select = || {
            let routes = self.directory.routes();
            let found =
                routes
                    .tables()
                    .listener(&self.gateway.name, (self.address.port(), true), "")?;
            let way = self.gateway.way(
                &self.directory,
                draw(found.routes.for_connection("")?.rule())?,
                false,
            )?;
            Some((way.caller.select_once()?, way))
        };
        let (backend, Way { source, caller, .. }) =
            select().ok_or(io::ErrorKind::ConnectionRefused)?;
        let socket = bind((source, 0).into(), Type::DGRAM)?;
        // As with the quotas of connections, it leaves descriptors for others.
        if self.sessions.len() >= MAX_SESSIONS.min(room_above(&socket))
            && let Some((&oldest, _)) = self
                .sessions
                .iter()
                .min_by_key(|(_, session)| *lock(&session.last_use))
        {
            self.sessions.remove(&oldest);
        }
        socket.connect(&backend.address.into())?;
        let (socket, last_use) = (
            Arc::new(UdpSocket::from_std(socket.into())?),
            Arc::new(Mutex::new(Instant::now())),
        );
        let replies = self.replies.spawn(reply(
            [Arc::clone(&socket), Arc::clone(listener)],
            client,
            Arc::clone(&last_use),
        ));
        Ok(Session {
            socket,
            caller,
            backend,
            ttl: 0,
            last_use,
            replies,
        })
    }
}

/// Passes the datagrams of a backend on, until the session is idle or the backend refuses it.
async fn reply(
    [backend, listener]: [Arc<UdpSocket>; 2],
    client: SocketAddr,
    last_use: Arc<Mutex<Instant>>,
) -> SocketAddr {
    loop {
        let end = *lock(&last_use) + IDLE_TIMEOUT;
        match tokio::time::timeout_at(end, backend.ready(Interest::READABLE | Interest::ERROR))
            .await
        {
            Ok(Ok(ready)) if !ready.is_error() => {}
            Err(_) if lock(&last_use).elapsed() < IDLE_TIMEOUT => continue,
            _ => return client,
        }
        // An idle session needs no buffer.
        let mut datagram = Vec::with_capacity(MAX_DATAGRAM_BYTES);
        if backend.try_recv_buf(&mut datagram).is_ok() {
            *lock(&last_use) = Instant::now();
            // As on any other part of its way, it may get lost.
            let _ = listener.send_to(&datagram, client).await;
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.replies.abort();
    }
}
