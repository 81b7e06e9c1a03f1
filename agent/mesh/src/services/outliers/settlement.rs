//! Turns the raw connection counters of an interval into final outcomes. Most of the logic handles
//! unanswered traffic (silence), which is not always a failure.
//!
//! | silence | counts |
//! |---|---|
//! | an unanswered SYN | after a second, unless the answer has arrived by then |
//! | a stalled connection | only if the service has responded before, because some protocols never respond |
//! | an unanswered datagram | only if the service replies on that port, and the backend has sent no reply from a second before to a second after it |
//! | an unanswered SYN or datagram of an external client | only if the backend has answered no external client in that time, because anyone can send packets that get no answer, from any address |
//! | a stalled connection with direct server return | only if the backend has responded to no external client in that time, because all packets of such a connection can be spoofed |
//! | a datagram with direct server return | only if the backend's node [confirms](super::inquiries) that there were no replies |
//!
//! The datapath counts samples of UDP traffic: a datagram to a backend as `Unanswered`, a reply as
//! `Responded`, and an ICMP error as `Refused`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use landbridge_bpf_maps::ConnectResult::{
    Accepted, Failed, Late, Refused, Responded, Stalled, Unanswered,
};
use landbridge_kvstore_schema::ConnectErrors;

use super::inquiries::InquiryAnswer;
use super::{BackendResults, CalledService, Client, MEMORY, Pair};

/// How many measurement intervals to wait for a late reply before an unanswered SYN or datagram can
/// count as a failure.
const PENDING_INTERVALS: u64 = 2;
/// For how many measurement intervals after a reply a backend counts as alive, so that unanswered
/// packets are not held against it. Packets sent before the reply take two intervals to time out.
/// Two more are added because later replies may take the datapath's fast path for a second, where
/// they are not counted.
const COVERED_INTERVALS: u64 = PENDING_INTERVALS + 2;
/// In how many measurement intervals a UDP backend must reply, without unanswered datagrams in
/// between, before replies are expected on its port. The handshake of an otherwise one-way
/// protocol, such as syslog over DTLS, is shorter than this.
const REPLYING_INTERVALS: u32 = 3;
/// How long a report from a backend's node that a policy denies a client remains valid.
const DENIAL_LIFETIME: Duration = Duration::from_secs(5);

/// The connection results between one client and one backend in a measurement interval, after late
/// replies have been taken into account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    /// The number of accepted connections. It is negative if connections that were counted in an
    /// earlier interval have turned out to be refused.
    pub(super) accepted: i64,
    /// Whether the backend has sent a response that was not an error.
    pub(super) is_served: bool,
    pub(super) errors: ConnectErrors,
    /// Whether a network policy at the backend drops the client's packets, and is thus the reason
    /// why they go unanswered.
    pub(super) is_denied: bool,
}

/// The state that is needed to turn the raw connection counters of one service into final outcomes.
#[derive(Clone, Debug, Default)]
pub(super) struct Settlement {
    /// The sequence number of the current measurement interval. Delays are counted in intervals
    /// instead of time, because an interval can take longer than planned on a busy node.
    interval: u64,
    /// The failure counts per client and backend that a late reply could still cancel. They are
    /// kept for only three measurement intervals, so the size of the datapath's maps bounds their
    /// number.
    pending: BTreeMap<Pair, Pending>,
    /// When each backend last replied to or refused each client, with all external clients treated
    /// as one. This is tracked only for UDP backends and for external clients.
    answers: BTreeMap<Pair, Answers>,
    responses: BTreeMap<Audience, Responses>,
    /// The expiry time of each report that a network policy blocks a client from a backend. A
    /// report for one external client applies to all external clients, unless one of them is known
    /// to be allowed.
    denials: BTreeMap<Pair, Instant>,
    /// The client and backend pairs whose traffic is allowed by network policies, according to the
    /// backend's node, and when that information expires. All external clients count as one client.
    allowed: BTreeMap<Pair, Instant>,
}

/// A group of clients for which the agent learns whether the service sends responses at all, which
/// one-way protocols do not. Once one of the clients gets a response, responses are expected for
/// the whole group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Audience {
    /// A single local pod, or the node itself, that calls the service over TCP.
    Client(Client),
    /// All external TCP clients of a backend port. They form one group because many of them connect
    /// only once, which is too little to learn whether the service normally responds.
    ExternalTcp([u8; 2]),
    /// All UDP clients of a backend port. They form one group because a long-lived socket talks to
    /// only one backend, so a single client cannot tell a broken backend from a service that never
    /// replies.
    Udp([u8; 2]),
}

impl Audience {
    const fn of(pair: Pair) -> Self {
        if pair.backend.is_udp {
            Self::Udp(pair.backend.port)
        } else if pair.client.is_external() {
            Self::ExternalTcp(pair.backend.port)
        } else {
            Self::Client(pair.client)
        }
    }
}

/// When a group of clients ([`Audience`]) first and last got a response from the service. This is
/// the evidence that the service's protocol is not one-way.
#[derive(Clone, Copy, Debug)]
struct Responses {
    first_interval: u64,
    last_at: Instant,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Pending {
    unanswered: Unsettled,
    failed: Unsettled,
}

/// The failure counts of the last two intervals, which late replies from the backend can still
/// cancel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Unsettled {
    older: i64,
    newer: i64,
}

impl Unsettled {
    /// Advances the pending failure counts by one measurement interval. `new` is the number of new
    /// suspected failures, and `taken_back` is the number that were disproved, for example by late
    /// replies. Returns the number of failures that are now final after two intervals.
    fn advance(&mut self, new: i64, taken_back: i64) -> u64 {
        let mut to_take = taken_back.max(0);
        let mut deduct = |count: i64| {
            let taken = count.min(to_take);
            to_take -= taken;
            count - taken
        };

        // Late replies from the backend cancel the oldest pending failures first.
        let settled = deduct(self.older);
        self.older = deduct(self.newer);
        self.newer = deduct(new.max(0));
        settled.unsigned_abs()
    }
}

/// When a backend last accepted, responded to or refused traffic from a local client, or from any
/// external client.
#[derive(Clone, Copy, Debug)]
struct Answers {
    /// The last measurement interval in which the backend sent a SYN-ACK or a UDP reply.
    seen_alive_in: Option<u64>,
    /// The last measurement interval in which the backend sent application data.
    responded_in: Option<u64>,
    /// The last measurement interval in which the backend's node reported the backend's UDP
    /// traffic. This is used only with direct server return.
    reported_in: Option<u64>,
    /// The last interval in which the backend refused traffic.
    refused_in: Option<u64>,
    /// The number of measurement intervals in which the backend has sent UDP replies since it last
    /// left datagrams unanswered.
    replying_intervals: u32,
    updated_at: Instant,
}

impl Settlement {
    /// Processes the raw connection counters of one measurement interval, and returns the successes
    /// and errors for each client and backend. Unanswered packets are held back for
    /// [`PENDING_INTERVALS`], because a late reply can still cancel them.
    pub(super) fn settle(
        &mut self,
        now: Instant,
        service: &CalledService,
        results: &BTreeMap<Pair, BackendResults>,
    ) -> BTreeMap<Pair, Outcome> {
        self.interval += 1;
        self.remove_expired(now);

        // Record the backends' replies first, because a recent reply can keep unanswered packets
        // from counting as failures.
        let mut by_group: BTreeMap<Pair, BackendResults> = BTreeMap::new();
        for (pair, counts) in results {
            *by_group.entry(pair.group()).or_default() += *counts;
        }
        for (group, counts) in &by_group {
            self.record_answers(now, *group, counts);
        }

        let pairs: BTreeSet<Pair> = results.keys().chain(self.pending.keys()).copied().collect();
        let mut outcomes = BTreeMap::new();
        for pair in pairs {
            let counts = results.get(&pair).copied().unwrap_or_default();
            outcomes.insert(pair, self.settle_pair(service, pair, &counts));
        }

        self.pending
            .retain(|_, pending| *pending != Pending::default());
        outcomes
    }

    fn remove_expired(&mut self, now: Instant) {
        self.answers
            .retain(|_, answers| now < answers.updated_at + MEMORY);
        self.responses
            .retain(|_, responses| now < responses.last_at + MEMORY);
        self.denials.retain(|_, until| now < *until);
        self.allowed.retain(|_, until| now < *until);
    }

    /// Converts the raw connection counters of one client and backend to successes and errors.
    fn settle_pair(
        &mut self,
        service: &CalledService,
        pair: Pair,
        counts: &BackendResults,
    ) -> Outcome {
        let has_dsr = has_dsr(service, pair);
        let mut outcome = if pair.backend.is_udp {
            self.settle_datagrams(pair, counts, has_dsr)
        } else {
            self.settle_connections(pair, counts)
        };

        // With direct server return, an attacker can spoof a connection that sends data and never
        // gets a response. Do not count such stalled connections against a backend that has
        // recently responded to any external client.
        let may_be_spoofed = has_dsr && self.is_recent(pair, |answers| answers.responded_in);
        if self.expects_responses(pair) && !may_be_spoofed {
            outcome.errors.stalled = non_negative(counts.get(Stalled));
        }

        outcome.errors.server_errors = counts.server_errors;
        outcome.is_served = non_negative(counts.get(Responded)) > counts.server_errors;
        outcome.is_denied =
            self.denials.contains_key(&pair) || self.denials.contains_key(&pair.group());
        outcome
    }

    /// Returns the client and backend pairs with unanswered traffic that the backend's node should
    /// be asked about. A network policy there may have dropped the traffic, which would not be a
    /// failure of the backend.
    ///
    /// For each backend, a single external client represents all external clients: the client with
    /// the most unanswered packets, preferring clients that are not known to be denied.
    pub(super) fn unexplained_silences(&self, now: Instant, service: &CalledService) -> Vec<Pair> {
        let mut by_group: BTreeMap<Pair, (bool, i64, Pair)> = BTreeMap::new();
        for (pair, pending) in &self.pending {
            let unanswered = pending.unanswered.older + pending.unanswered.newer;
            if unanswered > 0 && self.needs_inquiry(now, service, *pair) {
                let candidate = (!self.denials.contains_key(pair), unanswered, *pair);
                let best = by_group.entry(pair.group()).or_insert(candidate);
                *best = candidate.max(*best);
            }
        }
        by_group.into_values().map(|(_, _, pair)| pair).collect()
    }

    fn needs_inquiry(&self, now: Instant, service: &CalledService, pair: Pair) -> bool {
        if !service.backends.contains_key(&pair.backend) || service.avoided.contains(&pair.backend)
        {
            return false;
        }
        if pair.backend.is_udp && has_dsr(service, pair) {
            return true;
        }

        let denial = self.denials.get(&pair);
        let is_denied = denial.is_some_and(|until| now + DENIAL_LIFETIME / 2 < *until);
        let is_one_way = pair.backend.is_udp && !self.expects_responses(pair);
        !is_denied && !is_one_way && !self.is_answering(pair)
    }

    /// Records what a backend's node has reported about a client's unanswered traffic: whether a
    /// policy denied it and, with direct server return, whether the backend sent UDP replies. The
    /// report is ignored if the client has no pending failures with that backend.
    pub(super) fn apply_answer(
        &mut self,
        now: Instant,
        service: &CalledService,
        pair: Pair,
        answer: &InquiryAnswer,
    ) {
        if !self.pending.contains_key(&pair) {
            return;
        }

        let group = pair.group();
        if answer.is_denied {
            self.denials.insert(pair, now + DENIAL_LIFETIME);
            if !self.allowed.contains_key(&group) {
                self.denials.insert(group, now + DENIAL_LIFETIME);
            }
        } else {
            self.denials.remove(&pair);
            self.denials.remove(&group);
            self.allowed.insert(group, now + DENIAL_LIFETIME);
        }

        if pair.backend.is_udp && has_dsr(service, pair) {
            self.record_answers(now, group, &answer.datagrams.into());
            if let Some(answers) = self.answers.get_mut(&group) {
                answers.reported_in = Some(self.interval);
            }
        }
    }

    pub(super) fn forget_pending(&mut self) {
        self.pending.clear();
    }

    pub(super) fn forget_clients(&mut self, is_gone: impl Fn(Client) -> bool) {
        self.pending.retain(|pair, _| !is_gone(pair.client));
        self.answers.retain(|pair, _| !is_gone(pair.client));
        self.denials.retain(|pair, _| !is_gone(pair.client));
        self.responses.retain(
            |audience, _| !matches!(audience, Audience::Client(client) if is_gone(*client)),
        );
    }

    /// Records whether a backend has accepted, responded to or refused traffic in this interval,
    /// and learns whether clients should expect responses from the service. `group` names the
    /// backend and either one local client or all external clients.
    fn record_answers(&mut self, now: Instant, group: Pair, counts: &BackendResults) {
        let is_udp = group.backend.is_udp;
        let responses = counts.get(Responded);
        // A single TCP response proves that the service normally sends responses, so a missing
        // response can count as a failure from now on.
        if !is_udp && responses > 0 {
            self.mark_responses_expected(now, group);
        }

        // Keep no reply history for local TCP clients. Their unanswered SYNs count as failures even
        // if the backend has recently accepted other connections.
        if !is_udp && !group.client.is_external() {
            return;
        }

        let answers = self.answers.entry(group).or_insert(Answers {
            seen_alive_in: None,
            responded_in: None,
            reported_in: None,
            refused_in: None,
            replying_intervals: 0,
            updated_at: now,
        });
        answers.updated_at = now;
        let sign_of_life = if is_udp { Responded } else { Accepted };
        if counts.get(sign_of_life) > 0 {
            answers.seen_alive_in = Some(self.interval);
        }
        if responses > 0 {
            answers.responded_in = Some(self.interval);
        }
        if counts.get(Refused) > 0 {
            answers.refused_in = Some(self.interval);
        }

        // Some UDP services never reply, so treat missing replies as failures only after the
        // backend has replied in several measurement intervals. For external clients, an interval
        // counts only if at least half of the datagrams got a reply, because even a one-way
        // protocol may answer the handshake of each new client.
        let is_mostly_one_way =
            group.client.is_external() && responses * 2 < counts.get(Unanswered);
        if is_udp && responses > 0 && !is_mostly_one_way {
            answers.replying_intervals = answers.replying_intervals.saturating_add(1);
            if answers.replying_intervals >= REPLYING_INTERVALS {
                self.mark_responses_expected(now, group);
            }
        }
    }

    fn mark_responses_expected(&mut self, now: Instant, group: Pair) {
        let first = Responses {
            first_interval: self.interval,
            last_at: now,
        };
        let responses = self.responses.entry(Audience::of(group)).or_insert(first);
        responses.last_at = now;
    }

    fn settle_connections(&mut self, pair: Pair, counts: &BackendResults) -> Outcome {
        let pending = self.pending.entry(pair).or_default();
        let mut unanswered = pending
            .unanswered
            .advance(counts.get(Unanswered), counts.get(Late));
        // The datapath decrements `Failed` when a backend replies late, so a negative value cancels
        // failures that were counted in earlier intervals.
        let mut failed = pending
            .failed
            .advance(counts.get(Failed), counts.get(Failed).saturating_neg());

        if self.is_answering(pair) {
            failed = failed.saturating_sub(unanswered);
            unanswered = 0;
        }

        Outcome {
            accepted: counts.get(Accepted),
            errors: ConnectErrors {
                refused: non_negative(counts.get(Refused)),
                unanswered,
                failed,
                ..ConnectErrors::default()
            },
            ..Outcome::default()
        }
    }

    /// Converts the sampled UDP traffic of one client and backend to successes and errors.
    ///
    /// Datagrams count as errors only if the backend has not replied recently, and either refuses
    /// traffic or is expected to reply. `has_dsr` says whether replies bypass this node.
    fn settle_datagrams(&mut self, pair: Pair, counts: &BackendResults, has_dsr: bool) -> Outcome {
        // For UDP, the `Unanswered` counter holds all sampled datagrams to the backend, whether or
        // not a reply followed. Find how many are old enough that a reply should have arrived,
        // excluding those that an ICMP error has refused.
        let pending = self.pending.entry(pair).or_default();
        let due_requests = pending
            .unanswered
            .advance(counts.get(Unanswered), counts.get(Refused));

        let mut accepted = counts.get(Accepted).max(counts.get(Responded));
        let mut errors = ConnectErrors {
            refused: non_negative(counts.get(Refused)),
            ..ConnectErrors::default()
        };
        // With direct server return, replies bypass this node. It can therefore tell that they are
        // missing only if the backend's node has recently reported on the backend's traffic.
        let can_detect_missing_replies =
            !has_dsr || self.is_recent(pair, |answers| answers.reported_in);

        if self.is_answering(pair) {
            // With direct server return, this node cannot count the replies. The backend is known
            // to be replying, so count each request as a success.
            if has_dsr {
                accepted = accepted.max(due_requests.cast_signed());
            }
        } else if due_requests > 0 && can_detect_missing_replies {
            // After a recent refusal, count unanswered datagrams as refused too, because Linux
            // sends only about one ICMP error per second to each client (`icmp_ratelimit`).
            if self.is_recent(pair, |answers| answers.refused_in) {
                errors.refused += due_requests;
            } else if self.was_reply_expected(pair) {
                errors.unanswered = due_requests;
            }

            // The backend has left datagrams unanswered, so restart the count of measurement
            // intervals in which it has replied.
            if let Some(answers) = self.answers.get_mut(&pair.group()) {
                answers.replying_intervals = 0;
            }
        }

        // Datagrams are not retried, so count every error as a failure that the client has seen.
        errors.failed = (errors.refused + errors.unanswered).max(non_negative(counts.get(Failed)));

        Outcome {
            accepted,
            errors,
            ..Outcome::default()
        }
    }

    fn expects_responses(&self, pair: Pair) -> bool {
        self.responses.contains_key(&Audience::of(pair))
    }

    /// Whether the UDP service was already known to send replies [`PENDING_INTERVALS`] ago, when
    /// the datagrams that are now timing out were sent. The agent checks for policy drops only once
    /// it expects replies, so earlier datagrams must not count as backend failures.
    fn was_reply_expected(&self, pair: Pair) -> bool {
        let responses = self.responses.get(&Audience::of(pair));
        responses
            .is_some_and(|responses| self.interval >= responses.first_interval + PENDING_INTERVALS)
    }

    fn is_answering(&self, pair: Pair) -> bool {
        self.is_recent(pair, |answers| answers.seen_alive_in)
    }

    /// Whether an event of a backend, such as a reply or a refusal, happened within the last
    /// [`COVERED_INTERVALS`] measurement intervals.
    fn is_recent(&self, pair: Pair, event: impl Fn(&Answers) -> Option<u64>) -> bool {
        let interval = self.answers.get(&pair.group()).and_then(event);
        interval.is_some_and(|interval| self.interval <= interval + COVERED_INTERVALS)
    }
}

fn has_dsr(service: &CalledService, pair: Pair) -> bool {
    pair.client.is_external() && service.dsr.contains(&pair.backend)
}

fn non_negative(count: i64) -> u64 {
    u64::try_from(count).unwrap_or_default()
}
