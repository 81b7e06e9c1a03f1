//! Turns the raw counts of an interval into final outcomes. Most of this is about silence, which is not always a failure.
//!
//! | silence | counts |
//! |---|---|
//! | an unanswered SYN | after a second, unless the answer has arrived by then |
//! | a stalled connection | only if the service has responded before, because some protocols never respond |
//! | an unanswered datagram | only if the service replies on that port, and the backend has sent no reply from a second before to a second after it |
//! | an unanswered SYN or datagram of an external client | only if the backend has answered no external client in that time, because anyone can send packets that get no answer, from any address |
//!
//! The datapath counts samples of UDP traffic: a datagram to a backend as `Unanswered`, a reply as `Responded`, and an ICMP error as
//! `Refused`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use landbridge_bpf_maps::ConnectResult::{
    Accepted, Failed, Late, Refused, Responded, Stalled, Unanswered,
};
use landbridge_kvstore_schema::ConnectErrors;

use super::{BackendResults, Client, MEMORY, Pair};

/// For this many intervals, an answer covers the requests that are settled: two intervals for the requests before it, and two for the
/// second in which the flow cache may hide further replies.
const COVERED_INTERVALS: u64 = 4;
/// A UDP port is known to reply once a backend has replied in this many intervals, without silence in between. The handshake of
/// an otherwise one-way protocol, such as syslog over DTLS, is shorter.
const REPLYING_INTERVALS: u32 = 3;
/// How long the statement that a policy denies a client is valid.
const DENIAL_LIFETIME: Duration = Duration::from_secs(5);

/// The final results of one client with one backend in an interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    /// Negative if connections that were counted in an earlier interval have turned out to be refused.
    pub(super) accepted: i64,
    /// Whether the backend has sent a response that was not an error.
    pub(super) is_served: bool,
    pub(super) errors: ConnectErrors,
    /// Whether a policy at the backend drops the client's packets, which explains `errors.unanswered`.
    pub(super) is_denied: bool,
}

/// The state that is needed to settle the results of one service.
#[derive(Clone, Debug, Default)]
pub(super) struct Settlement {
    /// Number of the current interval. Intervals can be longer than planned on a busy node, so they are counted and not timed.
    interval: u64,
    /// Entries stay for three intervals, so the size of the datapath's maps bounds their number.
    pending: BTreeMap<Pair, Pending>,
    /// By [`Client::group`]. Only for UDP backends and for external clients.
    answers: BTreeMap<Pair, Answers>,
    /// When each audience last got a response.
    responses: BTreeMap<Audience, Instant>,
    /// Until when a policy is known to deny a client at a backend.
    denials: BTreeMap<Pair, Instant>,
}

/// The clients that expect responses once one of them has got a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Audience {
    /// The TCP connections of a pod or of the node.
    Client(Client),
    /// The TCP connections of external clients to a backend port. Many of these clients connect only once.
    ExternalTcp([u8; 2]),
    /// All datagrams to a backend port. A long-lived socket only ever sees one backend.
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Pending {
    unanswered: Unsettled,
    failed: Unsettled,
}

/// Counts of the last two intervals that late answers can still take back, the older count first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Unsettled([i64; 2]);

impl Unsettled {
    /// Adds the counts of an interval, and returns the count that has become final.
    fn advance(&mut self, new: i64, taken_back: i64) -> u64 {
        let mut to_take = taken_back.max(0);
        let [settled, older, newer] = [self.0[0], self.0[1], new.max(0)].map(|count| {
            let taken = count.min(to_take);
            to_take -= taken;
            count - taken
        });
        self.0 = [older, newer];
        settled.unsigned_abs()
    }
}

/// What a backend has recently sent to a group of clients.
#[derive(Clone, Copy, Debug)]
struct Answers {
    /// The last interval with a SYN-ACK or a UDP reply.
    answered_in: Option<u64>,
    /// The last interval with a refusal.
    refused_in: Option<u64>,
    /// Number of intervals with UDP replies since the last silence.
    replying_intervals: u32,
    updated_at: Instant,
}

impl Settlement {
    /// Takes the results of an interval, and returns the outcomes that are final now.
    pub(super) fn settle(
        &mut self,
        now: Instant,
        results: &BTreeMap<Pair, BackendResults>,
    ) -> BTreeMap<Pair, Outcome> {
        self.interval += 1;
        self.answers
            .retain(|_, answers| now < answers.updated_at + MEMORY);
        self.responses.retain(|_, at| now < *at + MEMORY);
        self.denials.retain(|_, until| now < *until);
        self.record_answers(now, results);

        let pairs: BTreeSet<Pair> = results.keys().chain(self.pending.keys()).copied().collect();
        let mut outcomes = BTreeMap::new();
        for pair in pairs {
            let counts = results.get(&pair).copied().unwrap_or_default();
            let mut outcome = if pair.backend.is_udp {
                self.settle_datagrams(pair, &counts)
            } else {
                self.settle_connections(pair, &counts)
            };
            if self.expects_responses(pair) {
                outcome.errors.stalled = non_negative(counts.get(Stalled));
            }
            outcome.errors.server_errors = counts.server_errors;
            outcome.is_served = non_negative(counts.get(Responded)) > counts.server_errors;
            outcome.is_denied = self.denials.contains_key(&pair);
            outcomes.insert(pair, outcome);
        }

        self.pending
            .retain(|_, pending| *pending != Pending::default());
        outcomes
    }

    /// Records that a policy at the backend denies the client. It is ignored unless the client is waiting for that backend.
    pub(super) fn set_denied(&mut self, now: Instant, pair: Pair) {
        if self.pending.contains_key(&pair) {
            self.denials.insert(pair, now + DENIAL_LIFETIME);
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

    fn record_answers(&mut self, now: Instant, results: &BTreeMap<Pair, BackendResults>) {
        let mut by_group: BTreeMap<Pair, BackendResults> = BTreeMap::new();
        for (pair, counts) in results {
            let group = pair.with_client(pair.client.group());
            *by_group.entry(group).or_default() += *counts;
        }

        for (group, counts) in by_group {
            let is_udp = group.backend.is_udp;
            let replies = counts.get(Responded);
            if !is_udp && replies > 0 {
                self.responses.insert(Audience::of(group), now);
            }
            if !is_udp && !group.client.is_external() {
                continue;
            }

            let answers = self.answers.entry(group).or_insert(Answers {
                answered_in: None,
                refused_in: None,
                replying_intervals: 0,
                updated_at: now,
            });
            answers.updated_at = now;
            if counts.get(Refused) > 0 {
                answers.refused_in = Some(self.interval);
            }
            if counts.get(if is_udp { Responded } else { Accepted }) > 0 {
                answers.answered_in = Some(self.interval);
            }

            // The handshakes of ever new external clients must not make their one-way streams look like requests.
            let is_mostly_one_way =
                group.client.is_external() && replies * 2 < counts.get(Unanswered);
            if is_udp && replies > 0 && !is_mostly_one_way {
                answers.replying_intervals = answers.replying_intervals.saturating_add(1);
                if answers.replying_intervals >= REPLYING_INTERVALS {
                    self.responses.insert(Audience::of(group), now);
                }
            }
        }
    }

    fn settle_connections(&mut self, pair: Pair, counts: &BackendResults) -> Outcome {
        let pending = self.pending.entry(pair).or_default();
        let mut unanswered = pending
            .unanswered
            .advance(counts.get(Unanswered), counts.get(Late));
        // A negative count takes back earlier failures.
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

    fn settle_datagrams(&mut self, pair: Pair, counts: &BackendResults) -> Outcome {
        let pending = self.pending.entry(pair).or_default();
        let without_reply = pending
            .unanswered
            .advance(counts.get(Unanswered), counts.get(Refused));

        let mut errors = ConnectErrors {
            refused: non_negative(counts.get(Refused)),
            ..ConnectErrors::default()
        };
        if without_reply > 0 && !self.is_answering(pair) {
            // Linux sends only about one ICMP error a second to each client (`icmp_ratelimit`).
            if self.is_refusing(pair) {
                errors.refused += without_reply;
            } else if self.expects_responses(pair) {
                errors.unanswered = without_reply;
            }
            if let Some(answers) = self.answers.get_mut(&pair.with_client(pair.client.group())) {
                answers.replying_intervals = 0;
            }
        }
        // Datagrams are not retried, so the client has noticed each error.
        errors.failed = (errors.refused + errors.unanswered).max(non_negative(counts.get(Failed)));

        Outcome {
            accepted: counts.get(Accepted).max(counts.get(Responded)),
            errors,
            ..Outcome::default()
        }
    }

    fn expects_responses(&self, pair: Pair) -> bool {
        self.responses.contains_key(&Audience::of(pair))
    }

    fn is_answering(&self, pair: Pair) -> bool {
        let answers = self.answers.get(&pair.with_client(pair.client.group()));
        answers.is_some_and(|answers| self.is_recent(answers.answered_in))
    }

    fn is_refusing(&self, pair: Pair) -> bool {
        let answers = self.answers.get(&pair.with_client(pair.client.group()));
        answers.is_some_and(|answers| self.is_recent(answers.refused_in))
    }

    fn is_recent(&self, interval: Option<u64>) -> bool {
        interval.is_some_and(|interval| self.interval <= interval + COVERED_INTERVALS)
    }
}

fn non_negative(count: i64) -> u64 {
    u64::try_from(count).unwrap_or_default()
}
