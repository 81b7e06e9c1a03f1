//! One BFD session with a directly connected router, in asynchronous mode (RFC 5880, RFC 5881).
//!
//! ```text
//! Down ─ router is Down ─► Init ─ router is Init or Up ─► Up ─ silence, or router is Down ─► Down
//! ```
//!
//! While the agent is away, the datapath answers each packet of the router with
//! [`BfdSession::stand_in_packet`], and the next agent [resumes](BfdSession::resume) the session
//! from that packet. The datapath can only send as often as the router does, so the node never
//! promises a shorter interval than the router's.

mod packet;
#[cfg(test)]
mod tests;

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

pub use self::packet::PACKET_LEN;
use self::packet::{Packet, Polling};

/// The UDP port to which single-hop control packets are sent (RFC 5881, section 4).
pub const PORT: u16 = 3784;
/// The range of source ports, of which a session keeps one (RFC 5881, section 4).
pub const SOURCE_PORTS: std::ops::RangeInclusive<u16> = 49_152..=65_535;

/// How many intervals of silence end a session. Up to two pass before the datapath takes over.
const DETECT_MULTIPLIER: u8 = 3;
/// The shortest interval of a session that is not up (section 6.8.3).
const SLOW_INTERVAL: Duration = Duration::from_secs(1);

// The diagnostic codes of section 4.1.
const NO_DIAGNOSTIC: u8 = 0;
const DETECTION_TIME_EXPIRED: u8 = 1;
const NEIGHBOUR_SIGNALLED_DOWN: u8 = 3;
const ADMINISTRATIVELY_DOWN: u8 = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    AdminDown,
    Down,
    Init,
    Up,
}

/// What the node knows from the router's last packet.
#[derive(Clone, Copy, Debug)]
struct Router {
    discriminator: u32,
    detect_multiplier: u8,
    desired_min_tx: Duration,
    required_min_rx: Duration,
    heard_at: Instant,
}

/// The state of a BFD session.
#[derive(Debug)]
pub struct BfdSession {
    discriminator: u32,
    /// The configured interval for both directions.
    interval: Duration,
    /// The last interval that the router has confirmed. Until it confirms a longer one, the node
    /// keeps sending at this one (section 6.8.3).
    confirmed_interval: Duration,
    state: State,
    diagnostic: u8,
    /// `None` before the router's first packet, and after the detection time has expired.
    router: Option<Router>,
    /// Whether the router has yet to confirm a change of the intervals (section 6.5).
    is_polling: bool,
    /// Whether the router waits for the answer to its poll.
    owes_final: bool,
    /// When the next periodic packet is due.
    send_at: Instant,
    /// The number of times that the session has failed after it was up.
    failures: u64,
}

impl BfdSession {
    /// Starts a session in the state Down. `discriminator` should be random.
    pub const fn new(now: Instant, discriminator: NonZeroU32, interval: Duration) -> Self {
        Self {
            discriminator: discriminator.get(),
            interval,
            confirmed_interval: interval,
            state: State::Down,
            diagnostic: NO_DIAGNOSTIC,
            router: None,
            is_polling: false,
            owes_final: false,
            send_at: now,
            failures: 0,
        }
    }

    /// Continues a session for which the datapath has been answering with `stand_in_packet`.
    /// `silence` is the time since the last answer. Returns `None` if the session is no longer up.
    pub fn resume(
        now: Instant,
        stand_in_packet: &[u8],
        silence: Duration,
        interval: Duration,
    ) -> Option<Self> {
        let packet = Packet::parse(stand_in_packet)?;
        let detection_time = packet.desired_min_tx * DETECT_MULTIPLIER.into();
        if packet.state != State::Up || silence >= detection_time {
            return None;
        }

        // The router's next packet corrects these estimates.
        let router = Router {
            discriminator: packet.your_discriminator,
            detect_multiplier: DETECT_MULTIPLIER,
            desired_min_tx: packet.desired_min_tx,
            required_min_rx: packet.required_min_rx,
            heard_at: now,
        };
        Some(Self {
            state: State::Up,
            router: Some(router),
            // The configured interval may have changed.
            is_polling: true,
            confirmed_interval: packet.required_min_rx,
            ..Self::new(now, NonZeroU32::new(packet.my_discriminator)?, interval)
        })
    }

    pub fn is_up(&self) -> bool {
        self.state == State::Up
    }

    /// Returns how often the path to the router has failed. A router that turns BFD off does not
    /// count (RFC 5882, section 3.2).
    pub const fn failures(&self) -> u64 {
        self.failures
    }

    /// Changes the configured interval without interrupting the session.
    pub fn set_interval(&mut self, now: Instant, interval: Duration) {
        if interval != self.interval {
            self.interval = interval;
            self.is_polling = self.is_up();
            self.send_at = now;
        }
    }

    /// Handles a datagram from the router, as section 6.8.6 describes. An invalid one is ignored.
    pub fn receive(&mut self, now: Instant, datagram: &[u8]) {
        let Some(packet) = Packet::parse(datagram) else {
            return;
        };
        if ![0, self.discriminator].contains(&packet.your_discriminator) {
            return;
        }

        let previous_state = self.state;
        let previous_desired_min_tx = self.desired_min_tx();
        self.router = Some(Router {
            discriminator: packet.my_discriminator,
            detect_multiplier: packet.detect_multiplier,
            desired_min_tx: packet.desired_min_tx,
            required_min_rx: packet.required_min_rx,
            heard_at: now,
        });
        match packet.polling {
            Polling::Poll => self.owes_final = true,
            Polling::Final => {
                self.is_polling = false;
                self.confirmed_interval = self.interval;
            }
            Polling::None => {}
        }

        self.follow_router(packet.state);

        self.is_polling |= self.is_up() && self.desired_min_tx() != previous_desired_min_tx;
        self.send_at = if self.state == previous_state {
            // The router may have asked for a shorter interval.
            self.send_at.min(now + self.send_interval())
        } else {
            now
        };
    }

    /// Notes that the datapath has answered a packet at `time`, which the session never saw.
    pub fn note_stand_in(&mut self, time: Instant) {
        if let Some(router) = &mut self.router {
            router.heard_at = router.heard_at.max(time);
        }
    }

    /// Returns when [`BfdSession::next_packet`] has to be called.
    pub fn next_deadline(&self) -> Instant {
        self.detection_deadline()
            .map_or(self.send_at, |deadline| deadline.min(self.send_at))
    }

    /// Ends the session if the router is silent, and returns a packet if one is due. Call it after
    /// each event until it returns `None`. `random` provides the jitter of section 6.8.7.
    pub fn next_packet(&mut self, now: Instant, random: u8) -> Option<[u8; PACKET_LEN]> {
        if self
            .detection_deadline()
            .is_some_and(|deadline| now >= deadline)
        {
            self.router = None;
            if self.state != State::Down {
                self.failures += u64::from(self.is_up());
                self.go_down(DETECTION_TIME_EXPIRED);
                self.send_at = now;
            }
        }

        if std::mem::take(&mut self.owes_final) {
            return Some(self.packet(Polling::Final).encode());
        }
        if now < self.send_at {
            return None;
        }

        let percent = 75 + u32::from(random % 16);
        self.send_at = now + self.send_interval() * percent / 100;

        // A router can ask not to get periodic packets.
        if self
            .router
            .is_some_and(|router| router.required_min_rx.is_zero())
        {
            return None;
        }
        let polling = if self.is_polling {
            Polling::Poll
        } else {
            Polling::None
        };
        Some(self.packet(polling).encode())
    }

    /// Returns the longest time between two periodic packets of the node.
    pub fn send_interval(&self) -> Duration {
        let own = if self.is_up() {
            self.interval.min(self.confirmed_interval)
        } else {
            self.interval.max(SLOW_INTERVAL)
        };
        self.router
            .map_or(own, |router| own.max(router.required_min_rx))
    }

    /// Returns the packet with which the datapath can keep the session up, or `None` if it is not up.
    pub fn stand_in_packet(&self) -> Option<[u8; PACKET_LEN]> {
        self.is_up().then(|| self.packet(Polling::None).encode())
    }

    /// Ends the session, and returns the packet that tells the router that this is no failure.
    pub fn shut_down(mut self) -> [u8; PACKET_LEN] {
        self.state = State::AdminDown;
        self.diagnostic = ADMINISTRATIVELY_DOWN;
        self.packet(Polling::None).encode()
    }

    /// Applies the state machine of section 6.2 to the state that the router has reported.
    fn follow_router(&mut self, router_state: State) {
        match (self.state, router_state) {
            (State::Init | State::Up, State::AdminDown) => self.go_down(NEIGHBOUR_SIGNALLED_DOWN),
            (State::Up, State::Down) => {
                self.failures += 1;
                self.go_down(NEIGHBOUR_SIGNALLED_DOWN);
            }
            (State::Down, State::Down) => self.state = State::Init,
            (State::Down, State::Init) | (State::Init, State::Init | State::Up) => {
                self.state = State::Up;
                self.diagnostic = NO_DIAGNOSTIC;
            }
            _ => {}
        }
    }

    const fn go_down(&mut self, diagnostic: u8) {
        self.state = State::Down;
        self.diagnostic = diagnostic;
        self.is_polling = false;
    }

    /// Returns the interval that the node promises, from which the router derives its detection time.
    fn desired_min_tx(&self) -> Duration {
        match self.router {
            Some(router) if self.is_up() => self.interval.max(router.desired_min_tx),
            _ => self.interval.max(SLOW_INTERVAL),
        }
    }

    /// Returns when the router counts as silent (section 6.8.4).
    fn detection_deadline(&self) -> Option<Instant> {
        let router = self.router?;
        let mut interval = self.interval.max(router.desired_min_tx);

        // Until the router confirms a shorter interval, it may still use any earlier one.
        if self.is_polling {
            interval = interval.max(SLOW_INTERVAL);
        }
        Some(router.heard_at + interval * router.detect_multiplier.into())
    }

    fn packet(&self, polling: Polling) -> Packet {
        Packet {
            diagnostic: self.diagnostic,
            state: self.state,
            polling,
            detect_multiplier: DETECT_MULTIPLIER,
            my_discriminator: self.discriminator,
            your_discriminator: self.router.map_or(0, |router| router.discriminator),
            desired_min_tx: self.desired_min_tx(),
            required_min_rx: self.interval,
        }
    }
}
