//! The probes of one node, and its state.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::PathFault;

use super::history::History;
use super::path_mtu::PathMtu;
use super::roles::Role;
use super::{HealthOptions, NodePath};

/// Number of probes whose replies are accepted: those of the last 4.8 s, or 1.6 s at the fast rate.
const MAX_PENDING: usize = 16;
/// One of this many probes tests which packet size the path forwards.
const SIZED_PROBES: u16 = 4;

#[derive(Clone, Debug)]
pub(super) struct Target {
    address: IpAddr,
    role: Role,
    /// Replaces `role` with the next reply.
    next_role: Role,
    state: State,
    /// `None` while the target waits for its turn in the sweep.
    next_probe: Option<Instant>,
    last_probe: Option<Instant>,
    next_sequence: u16,
    /// Probes without a reply: sequence number, time and number in `history`, oldest first.
    pending: Vec<(u16, Instant, Option<u32>)>,
    history: History,
    last_reply: Option<Instant>,
    /// Since when a reply is expected: the time of the last one, or of the first probe after a pause.
    silent_since: Instant,
    /// Number of probes since the last reply.
    lost: u32,
    /// When the first of them was sent.
    first_lost: Option<Instant>,
    /// When `lost` reached [`HealthOptions::lost`].
    limit_reached: Option<Instant>,
    /// There is a sign that the node has failed, so it gets less time to reply.
    is_suspect: bool,
    /// When a notice announced the change that the next probes may find. Others then need no second notice.
    announced_at: Option<Instant>,
    round_trip: Option<Duration>,
    is_lost: bool,
    mtu: PathMtu,
    /// The last probe with a size: its sequence number, size and time. `None` once it is answered or lost.
    sized: Option<(u16, u16, Instant)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No reply yet. Counts as reachable.
    New,
    Reachable,
    Unreachable,
    /// Replies again since this time. Counts as unreachable.
    Recovering(Instant),
}

/// The first sign that a target changes between reachable and unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Failed,
    Returned,
}

impl Target {
    pub(super) fn new(address: IpAddr, first_probe: Instant, options: &HealthOptions) -> Self {
        Self {
            address,
            role: Role::Swept,
            next_role: Role::Swept,
            state: State::New,
            next_probe: Some(first_probe),
            last_probe: None,
            next_sequence: 0,
            pending: Vec::new(),
            history: History::default(),
            last_reply: None,
            silent_since: first_probe,
            lost: 0,
            first_lost: None,
            limit_reached: None,
            is_suspect: false,
            announced_at: None,
            round_trip: None,
            is_lost: false,
            mtu: PathMtu::new(options.packet_len),
            sized: None,
        }
    }

    pub(super) const fn address(&self) -> IpAddr {
        self.address
    }

    pub(super) const fn role(&self) -> Role {
        self.role
    }

    pub(super) fn is_new(&self) -> bool {
        self.state == State::New
    }

    pub(super) const fn is_reachable(&self) -> bool {
        matches!(self.state, State::New | State::Reachable)
    }

    pub(super) const fn is_lost(&self) -> bool {
        self.is_lost
    }

    pub(super) fn path(&self) -> NodePath {
        let faults = [
            (self.history.is_lossy(), PathFault::Lossy),
            (self.history.is_slow(), PathFault::Slow),
        ];
        NodePath {
            reachable: self.is_reachable(),
            round_trip: self.round_trip,
            mtu: self.mtu.limit(),
            has_known_mtu: self.mtu.is_known(),
            delay: self.history.delay(),
            loss_percent: self.history.loss_percent(),
            fault: faults
                .into_iter()
                .find_map(|(has, fault)| has.then_some(fault)),
            is_watched: self.role != Role::Swept,
        }
    }

    pub(super) fn set_address(&mut self, address: IpAddr, now: Instant) {
        if self.address != address {
            // Replies from the old address do not count. The new address gets the full time to reply.
            self.address = address;
            self.pending.clear();
            self.reset_silence(now);
            self.next_probe.get_or_insert(now);
        }
    }

    pub(super) fn set_packet_len(&mut self, len: u16) {
        if self.mtu.set_full(len) {
            self.sized = None;
        }
    }

    /// Changes the role. A target that may be failing keeps a higher one, because its notice may be due soon.
    pub(super) fn set_role(&mut self, role: Role, now: Instant, options: &HealthOptions) {
        let is_in_doubt = self.state == State::Reachable && self.lost > 0;
        self.next_role = role;
        self.role = if is_in_doubt {
            self.role.max(role)
        } else {
            role
        };
        if self.role != Role::Swept {
            self.wake(now, options);
        }
    }

    /// Plans a probe unless there is one: at `at`, but not within an interval of the last one.
    pub(super) fn wake(&mut self, at: Instant, options: &HealthOptions) {
        if self.next_probe.is_none() {
            let at = self
                .last_probe
                .map_or(at, |last| at.max(last + options.interval));
            self.next_probe = Some(at);
            if self.is_reachable() {
                self.silent_since = at;
            }
        }
    }

    /// Whether the target is not watched, and a probe could find this change.
    pub(super) fn could_show(&self, change: Change) -> bool {
        let before = if change == Change::Failed {
            State::Reachable
        } else {
            State::Unreachable
        };
        self.role == Role::Swept && self.state == before
    }

    /// Probes a target of the sweep out of turn, because it may have changed.
    pub(super) fn suspect(&mut self, at: Instant, options: &HealthOptions) {
        self.is_suspect |= self.could_show(Change::Failed);
        self.wake(at, options);
    }

    pub(super) fn on_notice(&mut self, at: Instant, options: &HealthOptions) {
        // A watched target that still replies can only fail after others have probed it.
        if self.role == Role::Swept || self.lost >= 2 {
            self.announced_at = Some(at);
        }
        self.suspect(at, options);
    }

    /// Returns true once if the probes show [`Change::Failed`], unless a notice has announced it.
    pub(super) fn take_failure(&mut self, now: Instant, options: &HealthOptions) -> bool {
        let is_overdue = |sent| now > sent + options.interval + self.round_trip.unwrap_or_default();
        let has_failed = self.state == State::Reachable
            && self.lost > options.lost
            && self.first_lost.is_some_and(is_overdue)
            && self.announced_at.is_none();
        if has_failed {
            self.announced_at = Some(now);
        }
        has_failed
    }

    /// Returns the sequence number and the size of a probe, if one is due.
    pub(super) fn send_if_due(
        &mut self,
        now: Instant,
        options: &HealthOptions,
    ) -> Option<(u16, Option<u16>)> {
        self.next_probe.filter(|due| *due <= now)?;
        let sequence = self.next_sequence;
        self.next_sequence = sequence.wrapping_add(1);
        if self.pending.len() == MAX_PENDING {
            self.pending.remove(0);
        }
        let is_sized = sequence.is_multiple_of(SIZED_PROBES);
        self.pending
            .push((sequence, now, (!is_sized).then(|| self.history.on_probe())));
        if self.last_probe.replace(now).is_none() {
            self.silent_since = now;
        }
        self.lost = self.lost.saturating_add(1);
        self.first_lost.get_or_insert(now);
        if self.lost >= options.lost {
            self.limit_reached.get_or_insert(now);
        }
        let is_in_doubt = (self.lost >= 2 || self.is_suspect) && self.state != State::Unreachable;
        let interval = if is_in_doubt {
            options.fast_interval()
        } else {
            options.interval
        };
        self.next_probe = self.needs_probes(now, options).then_some(now + interval);
        Some((sequence, is_sized.then(|| self.send_sized(now, sequence))))
    }

    /// Whether the target is watched, or its state is about to change.
    fn needs_probes(&self, now: Instant, options: &HealthOptions) -> bool {
        let is_stable = match self.state {
            State::New | State::Recovering(_) => false,
            State::Reachable => self.lost == 0,
            // After a notice, one probe is too little: it may get lost, or the node may return a moment later.
            State::Unreachable => {
                self.is_lost
                    && self
                        .announced_at
                        .is_none_or(|at| now > at + options.timeout())
            }
        };
        self.role != Role::Swept || !is_stable
    }

    /// Returns the size of a probe.
    fn send_sized(&mut self, now: Instant, sequence: u16) -> u16 {
        if let Some((_, len, sent_at)) = self.sized
            // Otherwise the node itself may be gone.
            && self.last_reply.is_some_and(|reply| reply > sent_at)
            // Otherwise its size may not be the reason.
            && self.history.loss_percent() == 0
            && !self.history.is_lossy()
        {
            self.mtu.on_loss(len);
        }
        let len = self.mtu.next_len();
        self.sized = Some((sequence, len, now));
        len
    }

    /// Returns [`Change::Returned`] for the first reply after a failure, unless a notice has announced it.
    pub(super) fn on_reply(
        &mut self,
        now: Instant,
        sequence: u16,
        options: &HealthOptions,
    ) -> Option<Change> {
        let index = self
            .pending
            .iter()
            .position(|(sent, ..)| *sent == sequence)?;
        // Earlier probes stay pending, because their replies may still arrive.
        let (_, sent_at, number) = self.pending.remove(index);
        self.history.on_reply(
            number,
            now.saturating_duration_since(sent_at),
            options.max_round_trip,
        );
        if let Some((_, len, _)) = self.sized.take_if(|(sized, ..)| *sized == sequence) {
            self.mtu.on_reply(len);
        }
        let is_announced = self
            .announced_at
            .take()
            .is_some_and(|at| sent_at <= at + options.interval);
        let gap = now.saturating_duration_since(self.silent_since);
        if self.is_suspect && gap < options.timeout() {
            // The path has only become slower. A watched target would still be reachable.
            self.state = State::Reachable;
        }
        let change =
            (self.state == State::Unreachable && !is_announced).then_some(Change::Returned);
        self.round_trip = Some(now.saturating_duration_since(sent_at));
        self.last_reply = Some(now);
        self.role = self.next_role;
        self.is_lost = false;
        self.reset_silence(now);
        self.state = match self.state {
            State::New | State::Reachable => State::Reachable,
            State::Unreachable => State::Recovering(now),
            State::Recovering(_) if gap > options.recovery_timeout() => State::Recovering(now),
            State::Recovering(since)
                if now.saturating_duration_since(since) >= options.hold_down =>
            {
                State::Reachable
            }
            State::Recovering(since) => State::Recovering(since),
        };
        let next_probe = self
            .next_probe
            .unwrap_or(now)
            .max(sent_at + options.interval);
        self.next_probe = self.needs_probes(now, options).then_some(next_probe);
        change
    }

    fn reset_silence(&mut self, now: Instant) {
        self.silent_since = now;
        self.lost = 0;
        self.first_lost = None;
        self.limit_reached = None;
        self.is_suspect = false;
    }

    /// When the target becomes unreachable without another reply; `None` if it is, or if too few probes were
    /// sent.
    fn times_out_at(&self, options: &HealthOptions) -> Option<Instant> {
        match self.state {
            State::Unreachable => None,
            State::Recovering(_) => Some(self.silent_since + options.recovery_timeout()),
            State::New | State::Reachable => {
                let timeout = if self.is_suspect {
                    options.fast_interval() * (options.lost + 1)
                        + self.round_trip.unwrap_or_default()
                } else {
                    options.timeout()
                };
                Some(
                    (self.silent_since + timeout)
                        .max(self.limit_reached? + options.reply_timeout()),
                )
            }
        }
    }

    /// When the next probe or the timeout is due.
    pub(super) fn deadline(&self, options: &HealthOptions) -> Option<Instant> {
        self.times_out_at(options)
            .into_iter()
            .chain(self.next_probe)
            .min()
    }

    pub(super) fn check_timeout(&mut self, now: Instant, options: &HealthOptions) {
        if self.times_out_at(options).is_some_and(|at| at <= now) {
            self.state = State::Unreachable;
        }
        let silence = now.saturating_duration_since(self.silent_since);
        self.is_lost = self.state == State::Unreachable && silence >= options.loss_timeout;
    }
}
