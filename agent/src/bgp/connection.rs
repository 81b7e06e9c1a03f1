//! One TCP connection to a router, and the BGP session in it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use landbridge_bgp::{PlannedSession, Restart, Session, SessionSettings};
use landbridge_kvstore_schema::BgpTransport;
use socket2::SockRef;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};
use tracing::info;

use super::endpoints::{Endpoints, set_max_ttl};
use super::peer::{Peer, next_change};
use crate::host::tcp_md5;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the router may refuse to read before the kernel ends the connection (RFC 9687).
const SEND_TIMEOUT: Duration = Duration::from_mins(2);
/// How long the last NOTIFICATION may take to reach the router.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const READ_BUFFER_LEN: usize = 16 << 10;

/// Why a connection has ended.
pub(super) enum ConnectionEnd {
    /// The router is no longer configured.
    Removed,
    /// The session's settings have changed. The router keeps the routes for the next session.
    Reconfigured,
    Failed(anyhow::Error),
}

pub(super) struct Connection<'a> {
    peer: &'a Peer,
    desired: watch::Receiver<PlannedSession>,
    settings: SessionSettings,
    stream: TcpStream,
    session: Session,
    read_buffer: Vec<u8>,
}

impl<'a> Connection<'a> {
    /// Connects to the router, and runs a session until it ends.
    pub(super) async fn run(
        peer: &'a Peer,
        endpoints: Endpoints,
        restart: &mut Restart,
    ) -> ConnectionEnd {
        let mut desired = peer.desired.clone();
        let PlannedSession {
            settings, routes, ..
        } = desired.borrow_and_update().clone();

        let stream = match connect(endpoints, &settings.transport).await {
            Ok(stream) => stream,
            Err(error) => return ConnectionEnd::Failed(error),
        };
        let session = Session::open(
            Instant::now(),
            settings.clone(),
            endpoints.next_hops,
            *restart,
            routes,
        );

        let mut connection = Self {
            peer,
            desired,
            settings,
            stream,
            session,
            read_buffer: vec![0; READ_BUFFER_LEN],
        };
        let end = connection.exchange(restart).await;

        // The session is over in any case, so it does not matter if the router misses the reason.
        let _ = timeout(
            CLOSE_TIMEOUT,
            close(&mut connection.stream, &connection.session),
        )
        .await;
        end.unwrap_or_else(ConnectionEnd::Failed)
    }

    /// Passes bytes, timeouts and routes to the session, and its output to the router.
    async fn exchange(&mut self, restart: &mut Restart) -> anyhow::Result<ConnectionEnd> {
        let mut path_failure = std::pin::pin!(self.peer.path_failures.notified());
        let mut was_established = false;

        loop {
            let has_output = !self.session.output().is_empty();
            tokio::select! {
                () = self.peer.removal.cancelled() => {
                    self.session.cease();
                    return Ok(ConnectionEnd::Removed);
                }
                () = next_change(&mut self.desired) => {
                    if !self.follow_desired() {
                        return Ok(ConnectionEnd::Reconfigured);
                    }
                }
                () = &mut path_failure => {
                    self.session.cease_for_bfd();
                    bail!("BFD found the path to the router dead");
                }
                ready = self.stream.readable() => ready?,
                ready = self.stream.writable(), if has_output => ready?,
                () = sleep_until(self.session.next_deadline().into()) => {}
            }

            // Read before the timers are checked, so that a delay of the agent is not mistaken for
            // silence of the router.
            self.read()?;
            self.session.handle_timers(Instant::now())?;
            self.write()?;

            if !was_established && let Some(negotiated) = self.session.established() {
                was_established = true;
                *restart = Restart::Session;
                info!(
                    router_asn = negotiated.router_asn,
                    "BGP session established"
                );
                self.peer
                    .update_status(|status| status.note_established(negotiated));
            }

            // Readiness checks do not yield by themselves, and a router can send without end.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Gives the session the latest routes. Returns false if it has to end for new settings.
    fn follow_desired(&mut self) -> bool {
        let desired = self.desired.borrow_and_update();
        if desired.settings != self.settings {
            return false;
        }

        let routes = Arc::clone(&desired.routes);
        drop(desired);
        self.session.set_routes(routes);
        self.peer.update_status(|_| {});
        true
    }

    fn read(&mut self) -> anyhow::Result<()> {
        match self.stream.try_read(&mut self.read_buffer) {
            Ok(0) => Err(self.explain_close()),
            Ok(len) => Ok(self
                .session
                .receive(Instant::now(), &self.read_buffer[..len])?),
            Err(error) => self.check_io(error),
        }
    }

    fn write(&mut self) -> anyhow::Result<()> {
        if self.session.output().is_empty() {
            return Ok(());
        }

        match self.stream.try_write(self.session.output()) {
            Ok(len) => self.session.advance_output(len),
            Err(error) => self.check_io(error)?,
        }
        Ok(())
    }

    fn check_io(&self, error: io::Error) -> anyhow::Result<()> {
        match error.kind() {
            io::ErrorKind::WouldBlock => Ok(()),
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => Err(self.explain_close()),
            _ => Err(error).context("the connection to the router failed"),
        }
    }

    fn explain_close(&self) -> anyhow::Error {
        if self.session.established().is_some() {
            return anyhow!("the router closed the connection");
        }
        anyhow!(
            "the router closed the connection at once; check that it has this node as a neighbour, and \
             does not wait after an earlier error"
        )
    }
}

/// Sends the session's remaining output, and waits until the router closes its side.
///
/// Closing a socket with unread input would send a reset, which can overtake a NOTIFICATION.
pub(super) async fn close(stream: &mut TcpStream, session: &Session) -> io::Result<()> {
    stream.write_all(session.output()).await?;
    stream.shutdown().await?;
    tokio::io::copy(stream, &mut tokio::io::sink())
        .await
        .map(drop)
}

pub(super) async fn connect(
    endpoints: Endpoints,
    transport: &BgpTransport,
) -> anyhow::Result<TcpStream> {
    let router = endpoints.router_at(transport.port);
    let socket = open_socket(endpoints, router, transport)?;

    let Ok(connected) = timeout(CONNECT_TIMEOUT, socket.connect(router)).await else {
        // A router silently drops segments whose signature is wrong, missing or unexpected.
        bail!(
            "{router} does not answer; check the address, firewalls, and that both sides have the same password"
        );
    };
    connected.map_err(|error| {
        if error.kind() == io::ErrorKind::ConnectionRefused {
            anyhow!(
                "{router} refuses the connection; turn BGP on there, and let it accept connections"
            )
        } else {
            anyhow!(error).context(format!("cannot connect to {router}"))
        }
    })
}

fn open_socket(
    endpoints: Endpoints,
    router: SocketAddr,
    transport: &BgpTransport,
) -> anyhow::Result<TcpSocket> {
    let socket = if router.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };

    let options = SockRef::from(&socket);
    options.set_tcp_nodelay(true)?;
    options.set_tcp_user_timeout(Some(SEND_TIMEOUT))?;
    set_max_ttl(&options, router.ip())?;

    if let Some(password) = &transport.password {
        tcp_md5::set_key(&socket, router.ip(), password.expose())
            .context("cannot set the password; the kernel needs CONFIG_TCP_MD5SIG, and must not be in FIPS mode")?;
    }

    let local = endpoints.local_at(0);
    socket
        .bind(local)
        .with_context(|| format!("cannot use the source address {}", local.ip()))?;
    Ok(socket)
}
