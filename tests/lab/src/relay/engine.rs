//! The thread of a relay. Moves frames between port and TAP device, as the channel of each direction decides.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{self, Receiver, SyncSender, TryRecvError};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use super::Direction;
use super::channel::Channel;
use super::control::{Command, RelayCounters, Request};
use super::device::{Tap, VNET_HEADER_LEN};
use crate::error::{IoContext, LabError};
use crate::link::LinkPlan;
use crate::namespace::Namespace;
use crate::netlink;
use crate::packet_socket::{PacketSocket, View};
use crate::topology::BRIDGE;

/// Frames that are read from one side before the other is served.
const BATCH: usize = 64;
/// Commands that can wait in the queue. When it is full, senders wait.
const COMMAND_QUEUE_LEN: usize = 8;
/// Enough for the frames from the bridge while the relay is not scheduled.
const TAP_QUEUE_LEN: u32 = 16_384;
/// Enough for the largest packet of the kernel, with its headers.
const BUFFER_BYTES: usize = VNET_HEADER_LEN + (1 << 16) + 64;
/// The kernel's default for a new veth device.
const DEFAULT_GSO_SEGMENTS: u32 = 65_535;
/// One for each direction. They are constant, so that every run has the same random results.
const SEEDS: [u64; 2] = [1, 2];

/// A running relay.
pub(crate) struct Engine {
    link: String,
    requests: SyncSender<Request>,
    wake: Arc<OwnedFd>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

/// The position of a relay.
#[derive(Clone)]
pub(crate) struct RelayPlace {
    pub(crate) plan: LinkPlan,
    /// The namespace of the switch, where the relay runs.
    pub(crate) switch: Namespace,
    /// The namespace at the other end of the cable.
    pub(crate) far: Namespace,
    pub(crate) mtu: u32,
}

/// Restores the link when the relay's thread ends, also after a panic.
struct Interposed(RelayPlace);

impl Drop for Interposed {
    fn drop(&mut self) {
        // This fails while the lab is being removed, which does not matter.
        let _ = self.0.restore();
    }
}

impl Engine {
    /// Starts the relay of a link, and applies a first command before the first frame. A few frames may be
    /// lost.
    pub(crate) fn start(
        place: &RelayPlace,
        first: Command,
    ) -> Result<(Self, RelayCounters), LabError> {
        let link = place.plan.name.clone();
        let context = || format!("start the relay of link {link}");
        let wake =
            Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).context(context)?);
        let (requests, receiver) = mpsc::sync_channel(COMMAND_QUEUE_LEN);
        let interposed = Interposed(place.clone());
        let (port, tap) = place.interpose()?;
        let mut relay = Relay::new(place, port, tap);
        relay.apply(first);
        let counters = relay.counters();
        let woken = Arc::clone(&wake);
        let run = move || {
            // Dropped after the relay, so after its TAP device is gone.
            let _interposed = interposed;
            relay.run(&receiver, &woken);
        };
        let thread = thread::Builder::new()
            .name(format!("relay-{link}"))
            .spawn(run)
            .context(context)?;
        Ok((
            Self {
                link,
                requests,
                wake,
                thread: Mutex::new(Some(thread)),
            },
            counters,
        ))
    }

    /// Sends a command to the relay, and returns its response.
    pub(crate) fn ask(&self, command: Command) -> Result<RelayCounters, LabError> {
        let (response, responses) = mpsc::channel();
        let sent = self.requests.send(Request { command, response });
        // This can only fail if the eventfd is at its maximum, and then the relay wakes up anyway.
        let _ = rustix::io::write(&*self.wake, &1u64.to_ne_bytes());
        let counters = sent.ok().and_then(|()| responses.recv().ok());
        counters.ok_or_else(|| self.failed("its thread has ended"))
    }

    /// Ends the relay, waits until the link is restored, and returns the last counters.
    pub(crate) fn stop(&self) -> Result<RelayCounters, LabError> {
        let counters = self.ask(Command::Stop);
        let thread = self
            .thread
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take();
        // A panic of a relay becomes an error, so that the removal of a lab can continue.
        thread
            .map_or(Ok(()), JoinHandle::join)
            .map_err(|_| self.failed("its thread panicked"))?;
        counters
    }

    fn failed(&self, reason: &str) -> LabError {
        LabError::Relay {
            link: self.link.clone(),
            reason: reason.to_owned(),
        }
    }
}

impl RelayPlace {
    fn interpose(&self) -> Result<(PacketSocket, Tap), LabError> {
        let LinkPlan { name, port, .. } = &self.plan;
        let context = || format!("start the relay of link {name}");
        let tap_name = self.tap_name();
        let open = || -> io::Result<_> {
            Ok((
                PacketSocket::open(port, View::Incoming)?,
                Tap::create(&tap_name)?,
            ))
        };
        let (socket, tap) = self.switch.run(open).context(context)?.context(context)?;
        // Without large offload packets, every frame counts once for loss and duplicates.
        self.limit_segments(1)?;
        netlink::within(&self.switch, async |netlink| {
            netlink.set_mtu(&tap_name, self.mtu).await?;
            netlink.set_queue_len(&tap_name, TAP_QUEUE_LEN).await?;
            netlink.set_up(&tap_name).await?;
            netlink.set_bridge(port, None).await?;
            netlink.set_bridge(&tap_name, Some(BRIDGE)).await
        })?;
        // Discard frames that the bridge has already forwarded.
        let mut buffer = [0; 64];
        while socket.receive(&mut buffer).is_ok() {}
        Ok((socket, tap))
    }

    fn tap_name(&self) -> String {
        format!("r-{}", self.plan.port)
    }

    fn limit_segments(&self, segments: u32) -> Result<(), LabError> {
        let interface = &self.plan.far_interface;
        netlink::within(&self.far, async |netlink| {
            netlink.set_gso_max_segments(interface, segments).await
        })
    }

    /// Restores the link, so that the kernel carries its frames. Has no effect on a link without relay.
    pub(crate) fn restore(&self) -> Result<(), LabError> {
        let port = &self.plan.port;
        netlink::within(&self.switch, async |netlink| {
            netlink.set_bridge(port, Some(BRIDGE)).await
        })?;
        self.limit_segments(DEFAULT_GSO_SEGMENTS)
    }

    /// Whether the kernel carries the frames. Then the port belongs to the bridge.
    pub(crate) fn is_restored(&self) -> Result<bool, LabError> {
        netlink::within(&self.switch, async |netlink| {
            netlink.has_bridge(&self.plan.port).await
        })
    }
}

/// The two devices, and the queued frames between them.
struct Relay {
    port: PacketSocket,
    tap: Tap,
    /// Frames from the port to the bridge.
    to_bridge: Channel<Vec<u8>>,
    /// Frames from the bridge to the port.
    to_port: Channel<Vec<u8>>,
    place: RelayPlace,
    /// The kernel's counter of dropped frames for the TAP device, at the last look.
    tap_dropped: u64,
}

impl Relay {
    fn new(place: &RelayPlace, port: PacketSocket, tap: Tap) -> Self {
        let [to_bridge, to_port] = SEEDS.map(Channel::new);
        Self {
            port,
            tap,
            to_bridge,
            to_port,
            place: place.clone(),
            tap_dropped: 0,
        }
    }

    fn run(mut self, requests: &Receiver<Request>, wake: &OwnedFd) {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            loop {
                match requests.try_recv() {
                    Ok(Request { command, response }) => {
                        self.apply(command);
                        if matches!(command, Command::Stop) {
                            // Deliver queued frames early instead of dropping them.
                            give(|frame| self.tap.send(frame), &mut self.to_bridge, None);
                            give(|frame| self.port.send(frame), &mut self.to_port, None);
                        }
                        // The sender of the command may have ended.
                        let _ = response.send(self.counters());
                        if matches!(command, Command::Stop) {
                            return;
                        }
                    }
                    Err(TryRecvError::Empty) => break,
                    Err(TryRecvError::Disconnected) => return,
                }
            }
            let now = Instant::now();
            take(
                |buffer| self.port.receive(buffer),
                &mut self.to_bridge,
                &mut buffer,
                now,
            );
            take(
                |buffer| self.tap.receive(buffer),
                &mut self.to_port,
                &mut buffer,
                now,
            );
            let now = Instant::now();
            give(|frame| self.tap.send(frame), &mut self.to_bridge, Some(now));
            give(|frame| self.port.send(frame), &mut self.to_port, Some(now));
            self.wait(wake);
        }
    }

    /// Waits for a new frame, for the next departure time, or for a command.
    fn wait(&self, wake: &OwnedFd) {
        let due = [self.to_bridge.next_due(), self.to_port.next_due()]
            .into_iter()
            .flatten()
            .min();
        let timeout = due.map(|due| due.saturating_duration_since(Instant::now()));
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let mut events = [
            PollFd::new(&self.port, PollFlags::IN),
            PollFd::new(&self.tap, PollFlags::IN),
            PollFd::new(wake, PollFlags::IN),
        ];
        // After an interruption the loop checks everything and waits again.
        let _ = poll(&mut events, timeout.as_ref());
        if events[2].revents().contains(PollFlags::IN) {
            let _ = rustix::io::read(wake, &mut [0; 8]);
        }
    }

    fn apply(&mut self, command: Command) {
        if let Command::Set(direction, impairment) = command {
            let from_port = (direction == Direction::Outbound) == self.place.plan.port_is_outbound;
            let channel = if from_port {
                &mut self.to_bridge
            } else {
                &mut self.to_port
            };
            channel.set(impairment);
        }
    }

    fn counters(&mut self) -> RelayCounters {
        self.count_missed();
        let (outbound, inbound) = if self.place.plan.port_is_outbound {
            (&self.to_bridge, &self.to_port)
        } else {
            (&self.to_port, &self.to_bridge)
        };
        RelayCounters {
            outbound: outbound.impairment(),
            outbound_frames: outbound.counters(),
            inbound: inbound.impairment(),
            inbound_frames: inbound.counters(),
        }
    }

    /// Counts frames that the kernel dropped. After an error, the next call counts them.
    fn count_missed(&mut self) {
        self.to_bridge
            .count_missed(self.port.take_overruns().unwrap_or(0));
        let tap = self.place.tap_name();
        let dropped = netlink::within(&self.place.switch, async |netlink| {
            netlink.dropped(&tap).await
        });
        if let Ok(dropped) = dropped {
            self.to_port
                .count_missed(dropped.saturating_sub(self.tap_dropped));
            self.tap_dropped = dropped;
        }
    }
}

/// Moves received frames from a device into the channel.
fn take(
    receive: impl Fn(&mut [u8]) -> io::Result<usize>,
    channel: &mut Channel<Vec<u8>>,
    buffer: &mut [u8],
    now: Instant,
) {
    for _ in 0..BATCH {
        // Usually `WouldBlock`. An interface that is down has no frames either.
        let Ok(len) = receive(buffer) else { return };
        channel.push(
            now,
            len.saturating_sub(VNET_HEADER_LEN),
            buffer[..len].to_vec(),
        );
    }
}

/// Sends the frames that are due at `now`. Without a time, sends all.
fn give(
    send: impl Fn(&[u8]) -> io::Result<()>,
    channel: &mut Channel<Vec<u8>>,
    now: Option<Instant>,
) {
    while let Some(frame) = match now {
        Some(now) => channel.pop_due(now),
        None => channel.pop(),
    } {
        if send(&frame).is_err() {
            channel.count_overflow();
        }
    }
}
