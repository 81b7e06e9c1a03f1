//! The BFD session with one router, which shows both sides within a second that the other is dead.

use std::convert::Infallible;

use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use landbridge_bgp::PlannedSession;
use landbridge_bgp::bfd::{self, BfdSession};
use landbridge_bpf_maps::BfdKey;
use landbridge_daemon::chain;
use socket2::{Domain, SockFilter, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};
use tracing::{info, warn};

use super::endpoints::{Endpoints, set_max_ttl};
use super::peer::{Peer, next_change};
use super::stand_in::{StandIn, StandIns};
use super::status::BfdStatus;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The most packets that are read at once, so that a flood does not delay the node's own packets.
const BATCH_LEN: usize = 64;
/// How many random source ports are tried.
const PORT_ATTEMPTS: usize = 16;
/// How often the last packet of a session is sent, because nothing confirms it.
const SHUTDOWN_PACKETS: usize = 3;

/// Runs BFD with a router whenever it is configured.
pub(super) struct Liveness<'a> {
    peer: &'a Peer,
    endpoints: Endpoints,
    desired: watch::Receiver<PlannedSession>,
    running: Option<RunningSession>,
}

/// A BFD session and its sockets.
struct RunningSession {
    key: BfdKey,
    session: BfdSession,
    receiver: UdpSocket,
    /// Sending never waits, so this socket is not registered with the runtime.
    sender: std::net::UdpSocket,
    source_port: u16,
    router: SocketAddr,
}

impl<'a> Liveness<'a> {
    pub(super) fn new(peer: &'a Peer, endpoints: Endpoints) -> Self {
        Self {
            peer,
            endpoints,
            desired: peer.desired.clone(),
            running: None,
        }
    }

    /// Follows the configuration forever. If this is cancelled, the datapath keeps the session up.
    pub(super) async fn run(&mut self) -> Infallible {
        loop {
            let interval = self.desired.borrow_and_update().bfd_interval;
            let Some(interval) = interval else {
                self.shut_down();
                next_change(&mut self.desired).await;
                continue;
            };

            if let Err(error) = self.run_until_reconfigured(interval).await {
                let error = format!("{error:#}");
                warn!(error, "cannot run BFD, retrying");
                self.peer
                    .update_status(|status| status.bfd = BfdStatus::Broken(error));
                self.running = None;
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Ends the session in a way that tells the router that the node has not failed.
    pub(super) fn shut_down(&mut self) {
        let stand_ins = &self.peer.shared.stand_ins;

        // BFD may have been turned off while the datapath was standing in for an earlier agent.
        if self.running.is_none() && matches!(stand_ins.find(&key_of(self.endpoints)), Ok(Some(_)))
        {
            self.running = RunningSession::start(stand_ins, self.endpoints, RETRY_INTERVAL).ok();
        }
        let Some(running) = self.running.take() else {
            return;
        };

        if let Err(error) = stand_ins.remove(&running.key) {
            warn!(
                error = chain(&error),
                "cannot remove a BFD session from the datapath"
            );
        }
        let packet = running.session.shut_down();
        for _ in 0..SHUTDOWN_PACKETS {
            let _ = running.sender.send_to(&packet, running.router);
        }
        self.peer
            .update_status(|status| status.bfd = BfdStatus::default());
    }

    async fn run_until_reconfigured(&mut self, interval: Duration) -> anyhow::Result<()> {
        let peer = self.peer;
        let stand_ins = &peer.shared.stand_ins;
        let has_stand_in = peer
            .shared
            .ethernet_uplinks
            .contains(&self.endpoints.interface);

        let running = match &mut self.running {
            Some(running) => running,
            none => none.insert(RunningSession::start(stand_ins, self.endpoints, interval)?),
        };
        running.session.set_interval(Instant::now(), interval);

        let mut was_up = None;
        loop {
            let earlier_failures = running.session.failures();
            running.exchange(stand_ins)?;

            if running.session.failures() != earlier_failures {
                warn!("BFD session failed");
                peer.path_failures.notify_waiters();
            }
            let is_up = running.session.is_up();
            if was_up.replace(is_up) != Some(is_up) {
                let bfd = if is_up {
                    BfdStatus::Up { has_stand_in }
                } else {
                    BfdStatus::Down
                };
                peer.update_status(|status| {
                    if is_up && status.bfd != bfd {
                        info!("BFD session up");
                    }
                    status.bfd = bfd;
                });
            }

            tokio::select! {
                () = next_change(&mut self.desired) => return Ok(()),
                ready = running.receiver.readable() => ready?,
                () = sleep_until(running.session.next_deadline().into()) => {}
            }
            // Readiness checks do not yield by themselves, and a neighbour can send without end.
            tokio::task::coop::consume_budget().await;
        }
    }
}

fn key_of(endpoints: Endpoints) -> BfdKey {
    BfdKey {
        router: endpoints.router.into(),
        local: endpoints.local.into(),
    }
}

impl RunningSession {
    /// Opens the sockets, and continues the session that the datapath has kept up, if there is one.
    fn start(
        stand_ins: &StandIns,
        endpoints: Endpoints,
        interval: Duration,
    ) -> anyhow::Result<Self> {
        let key = key_of(endpoints);
        let previous = stand_ins.find(&key)?;

        let receiver = open_receiver(endpoints).with_context(|| {
            format!(
                "cannot listen on UDP port {}; stop any other BFD daemon on the node",
                bfd::PORT
            )
        })?;
        let sender = open_sender(
            endpoints,
            previous
                .as_ref()
                .map(|previous| previous.stand_in.source_port),
        )
        .context("cannot open a socket for BFD")?;

        let now = Instant::now();
        let resumed = previous.and_then(|previous| {
            BfdSession::resume(now, &previous.stand_in.packet, previous.silence, interval)
        });
        let discriminator = NonZeroU32::new(fastrand::u32(..)).unwrap_or(NonZeroU32::MIN);

        Ok(Self {
            key,
            session: resumed.unwrap_or_else(|| BfdSession::new(now, discriminator, interval)),
            receiver,
            source_port: sender.local_addr()?.port(),
            sender,
            router: endpoints.router_at(bfd::PORT),
        })
    }

    /// Reads the router's packets, and sends the node's packets that are due.
    fn exchange(&mut self, stand_ins: &StandIns) -> anyhow::Result<()> {
        // Learn all that has arrived before the timers are checked, so that a delay of the agent is
        // not mistaken for silence of the router.
        let mut datagram = [0; 256];
        for _ in 0..BATCH_LEN {
            let Ok(len) = self.receiver.try_recv(&mut datagram) else {
                break;
            };
            self.session.receive(Instant::now(), &datagram[..len]);
        }
        if let Some(time) = stand_ins.answered_at(&self.key)? {
            self.session.note_stand_in(time);
        }

        let mut has_sent = false;
        while let Some(packet) = self.session.next_packet(Instant::now(), fastrand::u8(..)) {
            // A packet that cannot be sent is like a lost one, which the protocol detects.
            let _ = self.sender.send_to(&packet, self.router);
            has_sent = true;
        }
        if has_sent {
            self.update_stand_in(stand_ins)?;
        }
        Ok(())
    }

    fn update_stand_in(&self, stand_ins: &StandIns) -> anyhow::Result<()> {
        let Some(packet) = self.session.stand_in_packet() else {
            return Ok(stand_ins.remove(&self.key)?);
        };

        let stand_in = StandIn {
            packet,
            source_port: self.source_port,
        };
        Ok(stand_ins.arm(&self.key, &stand_in, self.session.send_interval())?)
    }
}

/// Opens a socket that gets only this router's control packets, and only those with the TTL 255.
fn open_receiver(endpoints: Endpoints) -> io::Result<UdpSocket> {
    let local = endpoints.local_at(bfd::PORT);
    let socket = Socket::new(Domain::for_address(local), Type::DGRAM.nonblocking(), None)?;
    socket.attach_filter(&max_ttl_filter(local.is_ipv4()))?;

    // The sessions with all routers use the same port. With the remote port 0, a socket matches
    // any source port of its router.
    socket.set_reuse_address(true)?;
    socket.bind(&local.into())?;
    socket.connect(&endpoints.router_at(0).into())?;
    UdpSocket::from_std(socket.into())
}

/// Returns a classic BPF program that drops packets from other networks (RFC 5881, section 5).
fn max_ttl_filter(is_ipv4: bool) -> [SockFilter; 4] {
    const LOAD_BYTE: u16 = 0x30;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;

    let ttl_offset = if is_ipv4 { 8 } else { 7 };
    let ttl_position = (libc::SKF_NET_OFF + ttl_offset).cast_unsigned();
    [
        SockFilter::new(LOAD_BYTE, 0, 0, ttl_position),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, u8::MAX.into()),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

/// Opens a socket with a source port that BFD allows, if possible the session's `previous_port`.
fn open_sender(
    endpoints: Endpoints,
    previous_port: Option<u16>,
) -> io::Result<std::net::UdpSocket> {
    let domain = Domain::for_address(endpoints.local_at(0));
    let socket = Socket::new(domain, Type::DGRAM.nonblocking(), None)?;
    set_max_ttl(&socket, endpoints.router)?;

    let random_ports = std::iter::repeat_with(|| fastrand::u16(bfd::SOURCE_PORTS));
    for port in previous_port
        .into_iter()
        .chain(random_ports.take(PORT_ATTEMPTS))
    {
        match socket.bind(&endpoints.local_at(port).into()) {
            Ok(()) => return Ok(socket.into()),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) => return Err(error),
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}
