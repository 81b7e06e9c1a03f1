//! Runs the forwarder on a thread of its own, so that encryption in user space delays no hello.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use landbridge_agent_mesh::{ForwarderStatus, LinkCut};
use ring::rand::{SystemRandom, generate};
use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval};
use tracing::{error, info};

use super::socket::{self, Outbox};
use super::{Forwarder, ForwarderConfig, Handover, Route, TICK};
use crate::udp::{self, RECEIVE_BUFFER_BYTES};

/// The number of system calls that receive before the collected datagrams are sent. It also bounds
/// how long a flood can delay a tick.
const RECEIVES_PER_ROUND: usize = 64;
/// How often the forwarder looks for its interface. It stops if that is missing twice in a row,
/// because the agent may replace the interface.
const INTERFACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

enum Command {
    Configure(Box<ForwarderConfig>),
    CutLinks(Vec<LinkCut>),
    Status(oneshot::Sender<ForwarderStatus>),
    /// Stops the forwarder, and returns its state and its socket.
    HandOver(oneshot::Sender<(Handover, OwnedFd)>),
}

/// A handle to a running forwarder, which stops when the handle is dropped.
pub(crate) struct ForwarderThread {
    /// The only sender waits while the queue is full.
    commands: mpsc::Sender<Command>,
}

impl ForwarderThread {
    /// Starts a forwarder on a non-blocking UDP socket.
    pub(crate) fn start(socket: OwnedFd, config: ForwarderConfig) -> io::Result<Self> {
        Self::spawn(socket, Forwarder::new(Instant::now(), seed()?, config))
    }

    /// Starts a forwarder with the socket and the state of another process.
    pub(crate) fn take_over(socket: OwnedFd, handover: Handover) -> io::Result<Self> {
        let forwarder = Forwarder::take_over(Instant::now(), seed()?, handover);
        Self::spawn(socket, forwarder)
    }

    fn spawn(socket: OwnedFd, forwarder: Forwarder) -> io::Result<Self> {
        socket::prepare(&socket)?;
        let (commands, queue) = mpsc::channel(1);

        let run_to_end = move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(run(forwarder, socket, queue))
        };
        std::thread::Builder::new()
            .name("forwarder".to_owned())
            .spawn(move || {
                if let Err(error) = run_to_end() {
                    error!(%error, "the forwarder has failed");
                }
            })?;

        Ok(Self { commands })
    }

    pub(crate) async fn configure(&self, config: Box<ForwarderConfig>) {
        self.send(Command::Configure(config)).await;
    }

    pub(crate) async fn cut_links(&self, cuts: Vec<LinkCut>) {
        self.send(Command::CutLinks(cuts)).await;
    }

    /// Returns the state after all earlier commands, or `None` if the forwarder has stopped.
    pub(crate) async fn status(&self) -> Option<ForwarderStatus> {
        let (reply, status) = oneshot::channel();
        self.send(Command::Status(reply)).await;
        status.await.ok()
    }

    /// Stops the forwarder. Its socket stays bound, so that its successor needs no agent.
    pub(crate) async fn hand_over(self) -> Option<(Handover, OwnedFd)> {
        let (reply, handover) = oneshot::channel();
        self.send(Command::HandOver(reply)).await;
        handover.await.ok()
    }

    /// Waits until the forwarder has stopped by itself.
    pub(crate) async fn ended(&self) {
        self.commands.closed().await;
    }

    async fn send(&self, command: Command) {
        // If the forwarder has stopped, the agent finds that out from the missing status.
        let _ = self.commands.send(command).await;
    }
}

fn seed() -> io::Result<[u8; 32]> {
    let random = generate(&SystemRandom::new())
        .map_err(|_| io::Error::other("cannot get random numbers from the kernel"))?;
    Ok(random.expose())
}

async fn run(
    mut forwarder: Forwarder,
    socket: OwnedFd,
    mut commands: mpsc::Receiver<Command>,
) -> io::Result<()> {
    let socket = UdpSocket::from_std(socket.into())?;
    let mut outbox = Outbox::new(&socket);
    let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];

    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut interface_checks = interval(INTERFACE_CHECK_INTERVAL);
    interface_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut was_interface_missing = false;

    let successor = loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => forwarder.tick(Instant::now(), &mut outbox),
            command = commands.recv() => match command {
                None => return Ok(()),
                Some(Command::Configure(config)) => forwarder.configure(Instant::now(), *config),
                Some(Command::CutLinks(cuts)) => forwarder.cut_links(Instant::now(), &cuts),
                Some(Command::Status(reply)) => drop(reply.send(forwarder.status(Instant::now()))),
                Some(Command::HandOver(successor)) => break successor,
            },
            _ = interface_checks.tick() => {
                let interface = &forwarder.config.interface;
                let is_missing = name_to_index(&socket, interface) == Err(Errno::NODEV);
                if is_missing && was_interface_missing {
                    info!(interface, "the forwarder stops, because its interface is gone");
                    return Ok(());
                }
                was_interface_missing = is_missing;
            }
            ready = socket.readable() => {
                ready?;
                let has_more = receive_round(&socket, &mut buffer, &mut forwarder, &mut outbox);
                if has_more {
                    // Timers only advance while the runtime is in control.
                    outbox.flush();
                    tokio::task::yield_now().await;
                }
            }
        }
        outbox.flush();
    };

    drop(outbox);
    drop(successor.send((forwarder.hand_over(), socket.into_std()?.into())));
    Ok(())
}

/// Passes the waiting datagrams to the forwarder. Returns whether there may be more.
fn receive_round(
    socket: &UdpSocket,
    buffer: &mut [u8],
    forwarder: &mut Forwarder,
    outbox: &mut Outbox<'_>,
) -> bool {
    let now = Instant::now();
    let mut receive = || {
        let batch = udp::receive(socket, buffer)?;
        let route = Route {
            remote: batch.source,
            local: batch.destination,
        };

        for datagram in batch.datagrams() {
            forwarder.receive(now, route, datagram, outbox);
        }
        Ok(())
    };

    for _ in 0..RECEIVES_PER_ROUND {
        // Any other error concerns a single datagram.
        let outcome = socket.try_io(Interest::READABLE, &mut receive);
        if outcome.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return false;
        }
    }
    true
}
