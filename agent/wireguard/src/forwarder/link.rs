//! One link between two forwarders: where the neighbour is, and whether the link works.
//!
//! ```text
//! caller                                        neighbour
//!   │ ── hello, without an echo ──────────────────► │  remembers nothing
//!   │ ◄─ challenge for the caller's address ─────── │
//!   │ ── hello, which echoes the challenge ───────► │  learns the address, and is receiving
//!   │ ◄─ hello ──────────────────────────────────── │
//!   │ ── hello ───────────────────────────────────► │  both are receiving: the link is up
//! ```
//!
//! - Both ends call, so it is enough if one of them can reach the other.
//! - Only a *fresh* hello changes anything: one that is authentic, has a new sequence number, and
//!   echoes a recent challenge for its source address. So neither a replay nor a neighbour with a
//!   forged source address can direct traffic to a third party.
//! - As in BFD (RFC 5880), each hello says whether its sender is receiving. Both ends therefore give
//!   up a link that has failed in one direction.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Buf as _;
use landbridge_agent_mesh::{LinkHealth, LinkStatus, NodeRef, PathCost};
use ring::aead::{CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, UnboundKey};
use siphasher::sip::SipHasher24;

use super::replay::ReplayWindow;
use super::wire::{
    self, Data, DropReason, Exchange, Hello, HelloFlags, Id, LinkIndex, Message, Packet,
    SealedMessage, Ticket,
};
use super::{Route, TICK, Transmit};
use crate::link_keys::{LinkKey, LinkKeys};

/// A link survives two lost hellos, even if its round trip is too long for a poll to help.
const HELLO_INTERVAL: Duration = Duration::from_millis(100);
/// After this long without a hello, each tick asks the neighbour for one. That keeps a lossy link
/// from timing out.
const POLL_AFTER: Duration = Duration::from_millis(200);
/// A link is down after this long without a hello. Linux retransmits a TCP segment after 0.2 s,
/// 0.6 s and 1.4 s, so a failover has to be complete within 0.6 s to keep the pause below a second.
const TIMEOUT: Duration = Duration::from_millis(400);
/// How long a link that was down or lossy ranks behind the others, so that traffic does not flap.
const HOLD_DOWN: Duration = Duration::from_secs(10);
/// How long a link that is down still carries the data for which there is no better path. It may
/// only have lost its hellos to congestion.
const LAST_RESORT_TIME: Duration = Duration::from_secs(10);

/// The longest pause between two calls on a link that has worked, and on one that never has.
const MAX_REDIAL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_DIAL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause between two calls is this fraction of the time for which the link has been down.
const DIAL_BACKOFF_DIVISOR: u32 = 8;

/// A challenge changes after this many seconds, and is accepted for as long again.
const CHALLENGE_SECONDS: u64 = 2;

/// A link is lossy if this many of the last 32 hellos were lost, which is over 10 % within about 3 s.
const LOSSY_HELLOS: u32 = 4;
/// A longer gap counts as this many lost hellos, so that one short interruption is not enough.
const MAX_COUNTED_GAP: u64 = 2;

/// The number of destinations for which a link remembers that their packets could not be forwarded.
pub(super) const MAX_REFUSED: usize = 32;

pub(super) struct Link {
    pub(super) neighbour: NodeRef,
    /// The ID of the neighbour's cluster.
    pub(super) cluster: Id,
    /// The destinations of packets from this link that had no route, oldest first.
    pub(super) refused: VecDeque<Id>,
    /// Until when a drill drops everything on this link.
    pub(super) cut_until: Option<Instant>,

    endpoints: Vec<SocketAddr>,
    keys: Option<Keys>,
    secrets: Secrets,
    window: ReplayWindow,
    /// Where the neighbour has last proven to be.
    address: Option<VerifiedAddress>,
    /// The address before that, from which data may still be on its way.
    previous_remote: Option<SocketAddr>,
    /// What the neighbour has said in its last fresh hello.
    session: Option<Session>,
    is_receiving: bool,
    hellos: HelloSchedule,
    history: History,
}

struct Keys {
    derived: LinkKeys,
    send: LessSafeKey,
    receive: Vec<LessSafeKey>,
    receive_next: Vec<LessSafeKey>,
}

/// The random values of this end of a link.
pub(super) struct Secrets {
    own_id: Id,
    ticket: Ticket,
    challenge_key: [u8; 16],
    /// Counts how often the neighbour has restarted. The challenges of an earlier generation are
    /// invalid, so that a replayed hello cannot bring back an old ticket.
    generation: u64,
    /// The nonces count up from a random value, because the keys outlive the process.
    next_nonce: u128,
    created_at: Instant,
}

#[derive(Clone, Copy)]
struct VerifiedAddress {
    route: Route,
    /// The neighbour's last challenge on this route.
    echo: u64,
    verified_at: Option<Instant>,
}

struct Session {
    ticket: Ticket,
    sequence: u64,
    next_counter: u64,
    heard_at: Instant,
    flags: HelloFlags,
    knows_next_key: bool,
    costs: BTreeMap<Id, PathCost>,
}

#[derive(Default)]
struct HelloSchedule {
    sequence: u64,
    /// The sequence number of the newest hello that the neighbour has answered with a challenge.
    challenged_sequence: u64,
    sent_at: Option<Instant>,
    /// Whether the next tick sends a hello, however recent the last one is.
    is_due: bool,
    /// The number of calls so far, which selects the endpoint for the next call.
    calls: usize,
}

/// How well the link has worked.
struct History {
    health: LinkHealth,
    /// When the link last went down, or was created.
    down_since: Instant,
    has_worked: bool,
    /// One bit for each recent hello of the neighbour, which is set if that hello was lost.
    lost_hellos: u32,
    lossy_until: Option<Instant>,
    recovering_until: Option<Instant>,
}

/// What a control message has changed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reaction {
    /// Whether the health of the link or the neighbour's costs have changed.
    pub(super) affects_routes: bool,
    /// Whether the neighbour waits for a hello, which should not be delayed until the next tick.
    pub(super) needs_hello: bool,
}

impl Secrets {
    /// Takes the values from 64 random bytes.
    pub(super) fn new(own_id: Id, mut random: &[u8], now: Instant) -> Self {
        let ticket = Ticket::read(&mut random).expect("64 bytes are enough");
        Self {
            own_id,
            ticket,
            challenge_key: random.get_u128().to_be_bytes(),
            generation: 0,
            next_nonce: random.get_u128(),
            created_at: now,
        }
    }

    pub(super) const fn index(&self) -> LinkIndex {
        self.ticket.index
    }

    fn period(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.created_at).as_secs() / CHALLENGE_SECONDS
    }

    /// Returns the challenge for a neighbour at `address`. Like a SYN cookie, it needs no memory.
    fn challenge(&self, period: u64, address: SocketAddr) -> u64 {
        let mut hasher = SipHasher24::new_with_key(&self.challenge_key);
        (self.generation, period, address.ip(), address.port()).hash(&mut hasher);
        hasher.finish()
    }

    fn is_recent_challenge(&self, now: Instant, address: SocketAddr, echo: u64) -> bool {
        let period = self.period(now);
        [period, period.saturating_sub(1)]
            .into_iter()
            .any(|period| self.challenge(period, address) == echo)
    }

    fn take_nonce(&mut self) -> [u8; NONCE_LEN] {
        self.next_nonce = self.next_nonce.wrapping_add(1);

        let mut nonce = [0; NONCE_LEN];
        nonce.copy_from_slice(&self.next_nonce.to_le_bytes()[..NONCE_LEN]);
        nonce
    }
}

impl Keys {
    fn new(derived: &LinkKeys) -> Self {
        let cipher = |key: &LinkKey| {
            let key = UnboundKey::new(&CHACHA20_POLY1305, &key.0);
            LessSafeKey::new(key.expect("the key has 32 bytes"))
        };

        Self {
            derived: derived.clone(),
            send: cipher(&derived.send),
            receive: derived.receive.iter().map(cipher).collect(),
            receive_next: derived.receive_next.iter().map(cipher).collect(),
        }
    }
}

impl Link {
    pub(super) fn new(neighbour: NodeRef, secrets: Secrets, now: Instant) -> Self {
        Self {
            cluster: Id::of_cluster(&neighbour.cluster),
            neighbour,
            refused: VecDeque::new(),
            cut_until: None,
            endpoints: Vec::new(),
            keys: None,
            secrets,
            window: ReplayWindow::default(),
            address: None,
            previous_remote: None,
            session: None,
            is_receiving: false,
            hellos: HelloSchedule::default(),
            history: History {
                health: LinkHealth::Down,
                down_since: now,
                has_worked: false,
                lost_hellos: 0,
                lossy_until: None,
                recovering_until: None,
            },
        }
    }

    pub(super) const fn index(&self) -> LinkIndex {
        self.secrets.index()
    }

    pub(super) const fn health(&self) -> LinkHealth {
        self.history.health
    }

    /// Returns the cost that the neighbour has announced for a node or a cluster.
    pub(super) fn announced_cost(&self, id: Id) -> Option<PathCost> {
        self.session.as_ref()?.costs.get(&id).copied()
    }

    pub(super) fn set_endpoints(&mut self, endpoints: &[SocketAddr]) {
        if self.endpoints != endpoints {
            self.endpoints = endpoints.to_vec();
            self.request_hello();
        }
    }

    pub(super) fn set_keys(&mut self, derived: &LinkKeys) {
        if self.derived_keys() == Some(derived) {
            return;
        }

        self.keys = Some(Keys::new(derived));
        if let Some(session) = &mut self.session {
            session.knows_next_key = false;
        }
        self.request_hello();
    }

    pub(super) fn derived_keys(&self) -> Option<&LinkKeys> {
        self.keys.as_ref().map(|keys| &keys.derived)
    }

    pub(super) fn route(&self) -> Option<Route> {
        self.address.map(|address| address.route)
    }

    #[cfg(any(test, fuzzing))]
    pub(super) fn echo(&self) -> Option<u64> {
        self.address.map(|address| address.echo)
    }

    /// Continues a link of the previous process, whose neighbour may have no endpoint.
    pub(super) const fn resume(&mut self, route: Route) {
        self.history.has_worked = true;
        self.address = Some(VerifiedAddress {
            route,
            echo: 0,
            verified_at: None,
        });
    }

    pub(super) const fn request_hello(&mut self) {
        self.hellos.is_due = true;
    }

    /// Remembers that a packet from this link could not be forwarded, so that the next hello says so.
    pub(super) fn refuse(&mut self, destination: Id) {
        if self.refused.contains(&destination) {
            return;
        }

        if self.refused.len() == MAX_REFUSED {
            self.refused.pop_front();
        }
        self.refused.push_back(destination);
        self.request_hello();
    }

    pub(super) fn is_cut(&self, now: Instant) -> bool {
        self.cut_until.is_some_and(|until| now < until)
    }

    /// Whether data may be sent: the link is up, or was up a moment ago.
    pub(super) fn can_send(&self, now: Instant) -> bool {
        let verified_at = self.address.and_then(|address| address.verified_at);
        self.session.is_some() && verified_at.is_some_and(|time| now < time + LAST_RESORT_TIME)
    }

    pub(super) fn send_data(&mut self, now: Instant, packet: &Packet<'_>, out: &mut impl Transmit) {
        if self.is_cut(now) {
            return;
        }

        if let Some(session) = &mut self.session
            && let Some(address) = &self.address
        {
            let header = session.ticket.header(session.next_counter, packet);
            session.next_counter = session.next_counter.wrapping_add(1);
            out.send(address.route, &header, packet.payload);
        }
    }

    /// Checks that the neighbour has sent `data` from `remote`, and that it arrives for the first time.
    pub(super) fn verify_data(
        &mut self,
        remote: SocketAddr,
        data: &Data<'_>,
    ) -> Result<(), DropReason> {
        let current_remote = self.route().map(|route| route.remote);
        if ![current_remote, self.previous_remote].contains(&Some(remote)) {
            return Err(DropReason::Unauthenticated);
        }

        let counter = self.window.expand(data.counter);
        if self.secrets.ticket.tag(counter, &data.packet) != data.tag {
            return Err(DropReason::Unauthenticated);
        }

        if self.window.accept(counter) {
            Ok(())
        } else {
            Err(DropReason::Replayed)
        }
    }

    /// Handles a control message that has arrived on `route`.
    pub(super) fn receive_control(
        &mut self,
        now: Instant,
        route: Route,
        sealed: &SealedMessage<'_>,
        out: &mut impl Transmit,
    ) -> Result<Reaction, DropReason> {
        let keys = self.keys.as_ref().ok_or(DropReason::Unauthenticated)?;
        let open = |keys: &[LessSafeKey]| keys.iter().find_map(|key| sealed.open(key));

        let for_next_key = open(&keys.receive_next);
        let knows_next_key = for_next_key.is_some();
        let text = for_next_key.or_else(|| open(&keys.receive));

        match Message::parse(&text.ok_or(DropReason::Unauthenticated)?)? {
            Message::Challenge(exchange) => self.receive_challenge(now, route, exchange),
            Message::Hello(hello) => self.receive_hello(now, route, hello, knows_next_key, out),
        }
    }

    fn receive_challenge(
        &mut self,
        now: Instant,
        route: Route,
        exchange: Exchange,
    ) -> Result<Reaction, DropReason> {
        let answers_new_hello = (self.hellos.challenged_sequence + 1..=self.hellos.sequence)
            .contains(&exchange.sequence);
        let has_recent_echo = self
            .secrets
            .is_recent_challenge(now, route.remote, exchange.echo);
        if !answers_new_hello || !has_recent_echo {
            return Err(DropReason::Replayed);
        }

        self.hellos.challenged_sequence = exchange.sequence;
        self.verify_address(now, route, exchange);
        Ok(Reaction {
            affects_routes: false,
            needs_hello: true,
        })
    }

    fn receive_hello(
        &mut self,
        now: Instant,
        route: Route,
        hello: Hello,
        knows_next_key: bool,
        out: &mut impl Transmit,
    ) -> Result<Reaction, DropReason> {
        let exchange = hello.exchange;
        if !self
            .secrets
            .is_recent_challenge(now, route.remote, exchange.echo)
        {
            self.send_challenge(now, route, exchange, out);
            return Ok(Reaction::default());
        }

        let previous = self.session.as_ref();
        let continued = previous.filter(|session| session.ticket == hello.ticket);
        if continued.is_some_and(|session| exchange.sequence <= session.sequence) {
            return Err(DropReason::Replayed);
        }

        let costs: BTreeMap<_, _> = hello.costs.into_iter().collect();
        let has_new_costs = previous.is_none_or(|session| session.costs != costs);
        // A new route alone gets no immediate reply. Two ends that use different routes would never stop.
        let needs_hello = continued.is_none() || !self.is_receiving;

        let mut next_counter = hello.next_counter;
        if let Some(session) = continued {
            next_counter = next_counter.max(session.next_counter);
            self.history
                .count_hello(exchange.sequence - session.sequence - 1);
        } else if previous.is_some() {
            self.secrets.generation += 1;
        }

        self.session = Some(Session {
            ticket: hello.ticket,
            sequence: exchange.sequence,
            next_counter,
            heard_at: now,
            flags: hello.flags,
            knows_next_key,
            costs,
        });
        self.verify_address(now, route, exchange);
        self.is_receiving = true;
        self.hellos.is_due |= hello.flags.is_poll || !hello.flags.is_receiving;

        let has_new_health = self.update_health(now);
        Ok(Reaction {
            affects_routes: has_new_health || has_new_costs,
            needs_hello,
        })
    }

    fn verify_address(&mut self, now: Instant, route: Route, exchange: Exchange) {
        if let Some(old) = self.route().filter(|old| old.remote != route.remote) {
            self.previous_remote = Some(old.remote);
        }

        self.address = Some(VerifiedAddress {
            route,
            echo: exchange.challenge,
            verified_at: Some(now),
        });
    }

    /// Leaves out a time in which this process did not run, so that it is not blamed on the neighbour.
    pub(super) fn excuse_silence(&mut self, now: Instant, pause: Duration) {
        if let Some(session) = &mut self.session {
            session.heard_at = now.min(session.heard_at + pause);
        }
    }

    /// Applies the timeouts. Returns whether the health of the link has changed.
    pub(super) fn expire(&mut self, now: Instant) -> bool {
        if self.is_receiving && self.silence(now) >= TIMEOUT {
            self.is_receiving = false;
            self.request_hello();
        }
        self.update_health(now)
    }

    fn silence(&self, now: Instant) -> Duration {
        let session = self.session.as_ref();
        session.map_or(Duration::MAX, |session| {
            now.saturating_duration_since(session.heard_at)
        })
    }

    fn update_health(&mut self, now: Instant) -> bool {
        let flags = self.session.as_ref().map(|session| session.flags);
        let flags = flags.unwrap_or_default();

        let is_up = self.is_receiving && flags.is_receiving;
        let has_loss = flags.has_loss || self.history.has_loss();
        self.history.update(now, is_up, has_loss)
    }

    pub(super) fn is_hello_due(&self, now: Instant) -> bool {
        if self.hellos.is_due {
            return true;
        }
        let Some(sent_at) = self.hellos.sent_at else {
            return true;
        };

        let interval = if !self.is_receiving {
            self.history.dial_interval(now)
        } else if self.silence(now) >= POLL_AFTER {
            TICK
        } else {
            HELLO_INTERVAL
        };
        // Without the tolerance, a tick that is slightly early would delay the hello by a whole tick.
        now + TICK / 2 >= sent_at + interval
    }

    /// Sends a hello to the neighbour's last address. `costs` are what this node announces to the
    /// neighbour's cluster.
    pub(super) fn send_hello(
        &mut self,
        now: Instant,
        costs: &[(Id, PathCost)],
        out: &mut impl Transmit,
    ) {
        self.hellos.sequence += 1;
        self.hellos.sent_at = Some(now);
        self.hellos.is_due = false;

        if let Some(address) = self.address {
            let refused = self.refused.iter().map(|id| (*id, PathCost::UNREACHABLE));
            let costs = refused.chain(costs.iter().copied()).collect();

            let hello = self.hello(now, address.route.remote, address.echo, costs);
            self.send_control(now, address.route, hello.encode(), out);
        }
    }

    /// Sends a hello to the next of the neighbour's endpoints, unless the link is receiving.
    ///
    /// Call this only from a timer. If a received datagram could trigger it, then a peer could publish
    /// a victim's address as its endpoint, and make this node flood that address.
    pub(super) fn call(&mut self, now: Instant, out: &mut impl Transmit) {
        if !self.is_receiving
            && let Some(position) = self.hellos.calls.checked_rem(self.endpoints.len())
        {
            self.hellos.calls += 1;
            let route = Route {
                remote: self.endpoints[position],
                local: None,
            };

            // A call is as small as possible, because the endpoint is only what a peer has published.
            let hello = self.hello(now, route.remote, 0, Vec::new());
            self.send_control(now, route, hello.encode(), out);
        }
    }

    fn hello(
        &self,
        now: Instant,
        to: SocketAddr,
        echo: u64,
        costs: Vec<(Id, PathCost)>,
    ) -> Message {
        Message::Hello(Hello {
            exchange: Exchange {
                sequence: self.hellos.sequence,
                challenge: self.secrets.challenge(self.secrets.period(now), to),
                echo,
            },
            flags: HelloFlags {
                is_receiving: self.is_receiving,
                has_loss: self.history.has_loss(),
                is_poll: self.is_receiving && self.silence(now) >= POLL_AFTER,
            },
            ticket: self.secrets.ticket,
            next_counter: self.window.next(),
            costs,
        })
    }

    fn send_challenge(
        &mut self,
        now: Instant,
        route: Route,
        hello: Exchange,
        out: &mut impl Transmit,
    ) {
        let period = self.secrets.period(now);
        let challenge = Message::Challenge(Exchange {
            sequence: hello.sequence,
            challenge: self.secrets.challenge(period, route.remote),
            echo: hello.challenge,
        });
        self.send_control(now, route, challenge.encode(), out);
    }

    pub(super) fn send_control(
        &mut self,
        now: Instant,
        route: Route,
        text: Vec<u8>,
        out: &mut impl Transmit,
    ) {
        if let Some(keys) = &self.keys
            && !self.is_cut(now)
        {
            let nonce = self.secrets.take_nonce();
            let datagram = wire::seal(self.secrets.own_id, &keys.send, nonce, text);
            out.send(route, &datagram, &[]);
        }
    }

    pub(super) fn status(&self, now: Instant) -> LinkStatus {
        let history = &self.history;
        let is_down = history.health == LinkHealth::Down;

        LinkStatus {
            neighbour: self.neighbour.clone(),
            down_for: is_down.then(|| now.saturating_duration_since(history.down_since)),
            has_worked: history.has_worked,
            is_lossy: history.lossy_until.is_some_and(|until| now < until),
            knows_next_key: self
                .session
                .as_ref()
                .is_some_and(|session| session.knows_next_key),
        }
    }
}

impl History {
    /// Records a hello that has arrived after `gap` lost ones.
    fn count_hello(&mut self, gap: u64) {
        // While a link comes up, some hellos go to the wrong endpoints or lack an echo.
        if self.health == LinkHealth::Down {
            return;
        }

        for _ in 0..gap.min(MAX_COUNTED_GAP) {
            self.lost_hellos = self.lost_hellos << 1 | 1;
        }
        self.lost_hellos <<= 1;
    }

    const fn has_loss(&self) -> bool {
        self.lost_hellos.count_ones() >= LOSSY_HELLOS
    }

    /// Computes the health of the link, and returns whether it has changed.
    fn update(&mut self, now: Instant, is_up: bool, has_loss: bool) -> bool {
        let was_up = self.health != LinkHealth::Down;
        if was_up && !is_up {
            self.down_since = now;
        }
        if is_up && !was_up && self.has_worked {
            self.recovering_until = Some(now + HOLD_DOWN);
        }
        if is_up && has_loss {
            self.lossy_until = Some(now + HOLD_DOWN);
        }
        self.has_worked |= is_up;

        let degraded_until = self.lossy_until.max(self.recovering_until);
        let health = if !is_up {
            LinkHealth::Down
        } else if degraded_until.is_some_and(|until| now < until) {
            LinkHealth::Degraded
        } else {
            LinkHealth::Good
        };
        std::mem::replace(&mut self.health, health) != health
    }

    fn dial_interval(&self, now: Instant) -> Duration {
        let max_interval = if self.has_worked {
            MAX_REDIAL_INTERVAL
        } else {
            MAX_DIAL_INTERVAL
        };

        let down_for = now.saturating_duration_since(self.down_since);
        (down_for / DIAL_BACKOFF_DIVISOR).clamp(HELLO_INTERVAL, max_interval)
    }
}
