//! Tracks the health probes sent to one node, and whether that node is reachable.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::PathFault;

use super::history::History;
use super::path_mtu::PathMtu;
use super::roles::Role;
use super::{HealthOptions, NodePath};

/// The number of recent probes whose replies are accepted. It covers 4.8 s, or 1.6 s at the fast
/// probe rate.
const MAX_PENDING: usize = 16;
/// One in this many health probes is enlarged to test the path MTU.
const SIZED_PROBES: u16 = 4;

#[derive(Clone, Debug)]
pub(super) struct Target {
    address: IpAddr,
    role: Role,
    /// The role that takes effect at the target's next reply. A switch to less probing or failure
    /// reporting is deferred until then if the target may be failing.
    next_role: Role,
    /// Whether this node has a lasting reason to probe the target. If not, the target is forgotten
    /// some time after it has replied.
    is_wanted: bool,
    state: State,
    /// When the next health probe is due, or `None` while the target waits for its turn among the
    /// nodes that are probed in rotation.
    next_probe: Option<Instant>,
    last_probe: Option<Instant>,
    next_sequence: u16,
    /// The probes that have no reply yet, oldest first.
    pending: Vec<PendingProbe>,
    history: History,
    /// When the node last replied, or `None` if it has never replied at its current address.
    last_reply: Option<Instant>,
    /// Until when the node is probed at every interval, because it has skipped the hold-down.
    probation_until: Option<Instant>,
    /// The start of the period without probe replies: the time of the last reply, or of the first
    /// probe after a pause in probing.
    silent_since: Instant,
    /// Number of probes since the last reply.
    lost: u32,
    /// When the first probe since the last reply was sent.
    first_lost: Option<Instant>,
    /// When the number of unanswered probes reached the threshold [`HealthOptions::lost`].
    limit_reached: Option<Instant>,
    /// Whether the node is suspected to have failed, in which case its probes time out sooner.
    is_suspect: bool,
    /// When this or another node announced that the probed node has failed or recovered. It keeps
    /// this node from repeating the announcement when its own probes detect the same event.
    announced_at: Option<Instant>,
    round_trip: Option<Duration>,
    is_lost: bool,
    mtu: PathMtu,
    /// The last path MTU probe, or `None` once it is answered or lost.
    sized: Option<SizedProbe>,
}

/// A probe that waits for its reply.
#[derive(Clone, Copy, Debug)]
struct PendingProbe {
    sequence: u16,
    sent_at: Instant,
    /// Identifies the probe in the packet loss [`History`]. `None` for path MTU probes, which do
    /// not count toward packet loss.
    history_number: Option<u32>,
}

/// A probe that tests whether the path forwards packets of `len` bytes.
#[derive(Clone, Copy, Debug)]
struct SizedProbe {
    sequence: u16,
    len: u16,
    sent_at: Instant,
}

/// A health probe that is already recorded as sent, and that the caller has to transmit.
pub(super) struct SentProbe {
    pub(super) sequence: u16,
    /// The IP packet size of a path MTU probe in bytes, or `None` for an ordinary probe of minimal
    /// size.
    pub(super) len: Option<u16>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The node has not answered a probe yet, but counts as reachable until it times out.
    New,
    Reachable,
    Unreachable,
    /// The node has been answering probes again since this time, but still counts as unreachable.
    Recovering(Instant),
}

impl State {
    /// Returns a node's health state after it answers a probe, having been silent for the duration
    /// `silence`. An unreachable node becomes reachable only after it has replied without long gaps
    /// for `options.hold_down`.
    fn after_reply(self, now: Instant, silence: Duration, options: &HealthOptions) -> Self {
        match self {
            Self::New | Self::Reachable => Self::Reachable,
            Self::Unreachable => Self::Recovering(now),
            Self::Recovering(_) if silence > options.recovery_timeout() => Self::Recovering(now),
            Self::Recovering(since)
                if now.saturating_duration_since(since) >= options.hold_down =>
            {
                Self::Reachable
            }
            Self::Recovering(since) => Self::Recovering(since),
        }
    }
}

/// A failure or recovery of a node that health probes have just detected.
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
            is_wanted: false,
            state: State::New,
            next_probe: Some(first_probe),
            last_probe: None,
            next_sequence: 0,
            pending: Vec::new(),
            history: History::default(),
            last_reply: None,
            probation_until: None,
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

    /// Whether the target is reachable because it has replied, and not just because it is new.
    pub(super) fn is_replying(&self) -> bool {
        self.state == State::Reachable
    }

    /// Whether the target is reachable, and has replied after `time`.
    pub(super) fn is_replying_since(&self, time: Instant) -> bool {
        self.is_replying() && self.last_reply.is_some_and(|reply| reply > time)
    }

    /// Whether the round-robin sweep probes the target.
    pub(super) fn is_swept(&self) -> bool {
        self.role == Role::Swept && (self.is_wanted || !self.is_reachable())
    }

    pub(super) const fn is_wanted(&self) -> bool {
        self.is_wanted
    }

    /// Whether the target is healthy and unwanted, and has not been probed for `idle_time`.
    pub(super) fn can_be_forgotten(&self, now: Instant, idle_time: Duration) -> bool {
        let is_idle =
            self.next_probe.is_none() && self.last_probe.is_none_or(|last| now >= last + idle_time);
        !self.is_wanted && self.is_replying() && is_idle
    }

    pub(super) const fn is_lost(&self) -> bool {
        self.is_lost
    }

    pub(super) fn path(&self) -> NodePath {
        let fault = if self.history.is_lossy() {
            Some(PathFault::Lossy)
        } else if self.history.is_slow() {
            Some(PathFault::Slow)
        } else {
            None
        };

        NodePath {
            reachable: self.is_reachable(),
            round_trip: self.round_trip,
            mtu: self.mtu.limit(),
            has_known_mtu: self.mtu.is_known(),
            delay: self.history.delay(),
            loss_percent: self.history.loss_percent(),
            fault,
            is_watched: self.role != Role::Swept,
        }
    }

    pub(super) fn set_address(&mut self, address: IpAddr, now: Instant) {
        if self.address != address {
            // Ignore replies to probes of the old address, and restart the timeout for the new one.
            self.address = address;
            self.pending.clear();
            self.last_reply = None;
            self.reset_silence(now);
            self.next_probe.get_or_insert(now);
        }
    }

    pub(super) fn set_packet_len(&mut self, len: u16) {
        if self.mtu.set_full(len) {
            self.sized = None;
        }
    }

    /// Changes how often this node probes the target, and whether it reports the target's failure
    /// to other nodes. `None` means that the target is no longer wanted. A reachable target with
    /// unanswered probes may be failing, so any reduction is deferred until its next reply.
    pub(super) fn set_role(&mut self, role: Option<Role>, now: Instant, options: &HealthOptions) {
        self.is_wanted = role.is_some();

        let role = role.unwrap_or(Role::Swept);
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

    /// Schedules a probe for `probe_time` unless a probe is already scheduled. The probe is delayed
    /// until at least one interval after the previous probe.
    pub(super) fn wake(&mut self, probe_time: Instant, options: &HealthOptions) {
        if self.next_probe.is_none() {
            let probe_time = self
                .last_probe
                .map_or(probe_time, |last| probe_time.max(last + options.interval));
            self.next_probe = Some(probe_time);
            if self.is_reachable() {
                self.silent_since = probe_time;
            }
        }
    }

    /// Whether an extra health probe could reveal the given failure or recovery sooner. This is the
    /// case if the target node is only probed occasionally, and is not yet known to be in the new
    /// state.
    pub(super) fn could_show(&self, change: Change) -> bool {
        let prior_state = if change == Change::Failed {
            State::Reachable
        } else {
            State::Unreachable
        };
        self.role == Role::Swept && self.state == prior_state
    }

    /// Probes a target ahead of its turn in the round-robin sweep, because it may have failed or
    /// recovered.
    pub(super) fn suspect(&mut self, probe_time: Instant, options: &HealthOptions) {
        self.is_suspect |= self.could_show(Change::Failed);
        self.wake(probe_time, options);
    }

    pub(super) fn on_notice(&mut self, probe_time: Instant, options: &HealthOptions) {
        // Remember that another node has announced the target's failure or recovery, so that this
        // node does not repeat it. Skip this if the target is probed continuously and still
        // replies: the other nodes will find it healthy, so a later failure needs a new
        // announcement.
        if self.role == Role::Swept || self.lost >= 2 {
            self.announced_at = Some(probe_time);
        }
        self.suspect(probe_time, options);
    }

    /// Returns whether this node should announce the target's failure ([`Change::Failed`]) to other
    /// nodes. Returns `false` if this or another node has already announced the failure.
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

    /// If a health probe is due, records it as sent, schedules the next probe, and returns the
    /// probe for the caller to transmit.
    pub(super) fn send_if_due(
        &mut self,
        now: Instant,
        options: &HealthOptions,
    ) -> Option<SentProbe> {
        if self.next_probe.is_none_or(|due| now < due) {
            return None;
        }

        let sequence = self.next_sequence;
        self.next_sequence = sequence.wrapping_add(1);
        if self.pending.len() == MAX_PENDING {
            self.pending.remove(0);
        }

        // Keep path MTU probes out of the loss statistics, since their size may cause their loss.
        let is_mtu_probe = sequence.is_multiple_of(SIZED_PROBES);
        let history_number = if is_mtu_probe {
            None
        } else {
            Some(self.history.on_probe())
        };
        self.pending.push(PendingProbe {
            sequence,
            sent_at: now,
            history_number,
        });

        self.count_unanswered_probe(now, options);

        // Probe faster while the node may be failing, so that a few lost packets do not make it
        // unreachable.
        // The count of unanswered probes includes the probe that is being sent.
        let has_missed_reply = self.lost >= 2;
        let is_in_doubt = (has_missed_reply || self.is_suspect) && self.state != State::Unreachable;
        let interval = if is_in_doubt {
            options.fast_interval()
        } else {
            options.interval
        };
        self.next_probe = self.needs_probes(now, options).then_some(now + interval);

        let len = is_mtu_probe.then(|| self.send_sized(now, sequence));
        Some(SentProbe { sequence, len })
    }

    /// Adds a newly sent probe to the number of unanswered probes, which the next reply resets.
    fn count_unanswered_probe(&mut self, now: Instant, options: &HealthOptions) {
        let is_first_probe = self.last_probe.replace(now).is_none();
        if is_first_probe {
            self.silent_since = now;
        }

        self.lost = self.lost.saturating_add(1);
        self.first_lost.get_or_insert(now);
        if self.lost >= options.lost {
            self.limit_reached.get_or_insert(now);
        }
    }

    /// Whether to schedule another health probe, because the target node is monitored continuously
    /// or it is not yet certain whether the node is reachable.
    fn needs_probes(&self, now: Instant, options: &HealthOptions) -> bool {
        let is_stable = match self.state {
            State::New | State::Recovering(_) => false,
            State::Reachable => {
                self.lost == 0 && self.probation_until.is_none_or(|until| now >= until)
            }
            // Keep probing an unreachable node for a while after another node has announced its
            // failure or recovery. A single probe may be lost, or the node may return a moment
            // later.
            State::Unreachable => {
                self.is_lost
                    && self
                        .announced_at
                        .is_none_or(|announced_at| now > announced_at + options.timeout())
            }
        };
        self.role != Role::Swept || !is_stable
    }

    /// Starts a path MTU probe, and returns its size in bytes.
    fn send_sized(&mut self, now: Instant, sequence: u16) -> u16 {
        // Blame the loss of the previous MTU probe on its size only if the node has replied since,
        // and the path does not lose small probes as well.
        if let Some(SizedProbe { len, sent_at, .. }) = self.sized
            && self.last_reply.is_some_and(|reply| reply > sent_at)
            && self.history.loss_percent() == 0
            && !self.history.is_lossy()
        {
            self.mtu.on_loss(len);
        }
        let len = self.mtu.next_len();
        self.sized = Some(SizedProbe {
            sequence,
            len,
            sent_at: now,
        });
        len
    }

    /// Updates the loss, round-trip and MTU measurements with a probe reply. Returns when the probe
    /// was sent, or `None` if the probe is unknown or was already answered.
    fn measure_reply(
        &mut self,
        now: Instant,
        sequence: u16,
        options: &HealthOptions,
    ) -> Option<Instant> {
        let index = self
            .pending
            .iter()
            .position(|probe| probe.sequence == sequence)?;
        // Remove only the answered probe from the pending list, because replies to earlier probes
        // may still arrive out of order.
        let PendingProbe {
            sent_at,
            history_number,
            ..
        } = self.pending.remove(index);
        self.history.on_reply(
            history_number,
            now.saturating_duration_since(sent_at),
            options.max_round_trip,
        );
        if let Some(probe) = self.sized.take_if(|probe| probe.sequence == sequence) {
            self.mtu.on_reply(probe.len);
        }
        self.round_trip = Some(now.saturating_duration_since(sent_at));
        Some(sent_at)
    }

    /// Handles a probe reply: updates the node's reachability and schedules its next probe.
    ///
    /// Returns [`Change::Returned`] for the first reply of an unreachable node, unless another node
    /// has already reported the recovery.
    pub(super) fn on_reply(
        &mut self,
        now: Instant,
        sequence: u16,
        options: &HealthOptions,
    ) -> Option<Change> {
        let sent_at = self.measure_reply(now, sequence, options)?;

        let is_announced = self
            .announced_at
            .take()
            .is_some_and(|announced_at| sent_at <= announced_at + options.interval);
        let silence = now.saturating_duration_since(self.silent_since);
        if self.is_suspect && silence < options.timeout() {
            // The node was suspected to have failed, so it may have been declared unreachable after
            // a shortened timeout. A reply within the normal timeout shows that this was a false
            // alarm, so mark the node reachable immediately.
            self.state = State::Reachable;
        }
        let change =
            (self.state == State::Unreachable && !is_announced).then_some(Change::Returned);

        // A node whose first reply is late may be flapping. Its watchers would then announce no
        // further failure, so this node has to keep probing it.
        let is_first_reply = self.last_reply.replace(now).is_none();
        if is_first_reply && (!self.is_reachable() || self.lost >= 2) {
            self.probation_until = Some(now + options.hold_down);
        }

        self.role = self.next_role;
        self.is_lost = false;
        self.reset_silence(now);

        // The hold-down guards against flapping. A node that replies for the first time skips it,
        // because its agent has usually only just started.
        self.state = if is_first_reply {
            State::Reachable
        } else {
            self.state.after_reply(now, silence, options)
        };

        // The node has replied, so return to the normal probe interval.
        let next_probe = self
            .next_probe
            .unwrap_or(now)
            .max(sent_at + options.interval);
        self.next_probe = self.needs_probes(now, options).then_some(next_probe);
        change
    }

    /// Does not hold the unanswered probes against a reachable target, because this node has delayed
    /// them itself.
    pub(super) fn excuse_silence(&mut self, now: Instant) {
        if self.is_reachable() && self.lost > 0 {
            self.reset_silence(now);
        }
    }

    fn reset_silence(&mut self, now: Instant) {
        self.silent_since = now;
        self.lost = 0;
        self.first_lost = None;
        self.limit_reached = None;
        self.is_suspect = false;
    }

    /// Returns when the target becomes unreachable unless it replies. Returns `None` if it is
    /// already unreachable, or if too few probes have been sent.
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

    /// Returns when the node has to be probed next or times out, whichever comes first.
    pub(super) fn deadline(&self, options: &HealthOptions) -> Option<Instant> {
        self.times_out_at(options)
            .into_iter()
            .chain(self.next_probe)
            .min()
    }

    pub(super) fn check_timeout(&mut self, now: Instant, options: &HealthOptions) {
        if self
            .times_out_at(options)
            .is_some_and(|deadline| deadline <= now)
        {
            self.state = State::Unreachable;
        }
        let silence = now.saturating_duration_since(self.silent_since);
        self.is_lost = self.state == State::Unreachable && silence >= options.loss_timeout;
    }
}
