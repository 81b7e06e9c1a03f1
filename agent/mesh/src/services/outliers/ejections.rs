//! Decides which backends of a service are ejected, and for which clients.
//!
//! ```text
//!              5 failures, and more failures than successes
//! in service ─────────────────────────────────────────────► ejected ◄───┐
//!     ▲                                                        │ 10 s, 20 s, … 5 min
//!     │   6 s without a failure                                ▼        │ a failure
//!     └──────────────────────────────────────────────────── on trial ───┘
//!                                                    2, 4, 8, … connections a second
//! ```
//!
//! A backend that has not proven its recovery by the end of its trial stays on probation: it gets
//! its normal traffic, but its first failure ejects it again. This matters at low connection rates
//! or with long client timeouts, where the trial ends before any connection has a result.
//!
//! Every refused connection counts towards ejecting a backend for all external clients, because a
//! client cannot make a backend refuse. A client can provoke all other failures, so at most two of
//! them count per host, and at least three hosts must see failures.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use landbridge_bpf_maps::Address;
use landbridge_kvstore_schema::{ConnectErrors, EjectionCause};

use super::settlement::Outcome;
use super::{BackendId, CalledService, Client, Pair};

/// A backend's failure count starts again from zero after this long without a failure.
const FAILURE_WINDOW: Duration = Duration::from_mins(1);
/// Maximum ejection time, like Envoy's `max_ejection_time`. A backend without failures for this
/// long starts with the shortest ejection again.
const MAX_EJECTION: Duration = Duration::from_mins(5);
/// How long a backend gets a limited number of connections after its ejection ends.
const TRIAL: Duration = Duration::from_secs(6);
/// The additional time that a returning backend stays at the lowest connection rate, if it was
/// ejected because it did not respond. Such failures are detected only after a timeout, so the rate
/// would otherwise grow before the first failure is known.
const SILENCE_DELAY: Duration = Duration::from_secs(2);
/// The time since its last failure after which an ejected backend may return early, so that a
/// currently failing backend can be ejected within the `max-ejected` limit. An ejected backend gets
/// no traffic, so it may have recovered unnoticed.
const STALE_AFTER: Duration = Duration::from_secs(5);

/// The maximum number of failures from one external host that count towards ejecting a backend for
/// all external clients.
const FAILURES_PER_HOST: u64 = 2;
/// How many external hosts must see a backend fail before it is ejected for all of them.
const MIN_HOSTS: usize = 3;
/// How many external hosts must see a recently ejected backend fail before it is ejected again for
/// all of them. This is lower than `MIN_HOSTS`, because such a backend gets only a few connections.
const MIN_HOSTS_ON_TRIAL: usize = 2;
/// The maximum number of external hosts whose failures count towards ejecting a backend for all
/// external clients. Failures of further hosts are ignored.
const MAX_HOSTS: usize = 1024;
/// For how many pairs of external client and backend a service keeps a failure history.
const MAX_EXTERNAL_SUSPECTS: usize = 1024;

/// The backends of one service that have failed recently, for each client.
#[derive(Clone, Debug, Default)]
pub(super) struct Ejections {
    suspects: BTreeMap<Pair, Suspect>,
}

/// A backend that is ejected for a client, or that gets limited traffic in the trial period after
/// an ejection.
#[derive(Clone, Copy, Debug)]
pub(super) struct EjectedBackend {
    pub(super) pair: Pair,
    /// How many new connections the backend may get per measurement interval. It is 0 while the
    /// backend is ejected.
    pub(super) allowance: u32,
    pub(super) cause: EjectionCause,
    pub(super) last_failure: Instant,
    /// Whether a policy at the backend drops the client's packets. See [`Outcome::is_denied`].
    pub(super) is_denied: bool,
}

/// The failure history and ejection state of one backend, as seen by one client.
#[derive(Clone, Debug)]
struct Suspect {
    streak: Streak,
    last_failure: Instant,
    cause: EjectionCause,
    is_denied: bool,
    /// How many times the backend has been ejected. The ejection time grows with this number.
    ejections: u32,
    /// When the backend's latest ejection ends, and a trial period with limited traffic begins.
    returns_at: Option<Instant>,
    /// Whether a connection to the backend has succeeded since its last ejection. If the backend
    /// was ejected for stalled connections, it must send a response, not just accept a connection.
    has_recovered: bool,
}

/// The connection results of a backend since its failures began to outnumber its successes.
#[derive(Clone, Debug, Default)]
struct Streak {
    failures: u64,
    successes: u64,
    has_refusals: bool,
    /// How many failures each external host has contributed towards ejecting the backend for all
    /// external clients. It is empty in the failure history of an individual client.
    hosts: BTreeMap<Client, u64>,
}

/// The successes and errors that a client has seen from a backend in one measurement interval.
#[derive(Debug, Default)]
struct Evidence {
    /// The number of accepted connections minus the number of stalled connections, which were
    /// counted as accepted earlier.
    successes: i64,
    /// Whether the backend has sent a response that was not an error. See [`Outcome::is_served`].
    is_served: bool,
    errors: ConnectErrors,
    /// The errors other than refusals that each external host has seen. They are kept apart from
    /// `errors` to cap each host's influence on ejecting a backend for all external clients.
    errors_of_hosts: Vec<(Client, ConnectErrors)>,
    is_denied: bool,
}

impl Ejections {
    /// Adds the connection results of one measurement interval to each backend's failure history,
    /// and ejects the backends that have reached the service's failure threshold.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        service: &CalledService,
        outcomes: &BTreeMap<Pair, Outcome>,
    ) {
        let eject_after = service.health.eject_after;
        if eject_after == 0 {
            self.suspects.clear();
            return;
        }

        let mut outliers = Vec::new();
        for (pair, evidence) in collect_evidence(outcomes) {
            // If a pod calls its own service, never eject that pod as a backend for those calls.
            // The ejection would have no effect, because socket-level load balancing selects the
            // backend before any BPF program knows the client.
            let is_own_pod = pair.backend.address == pair.client.address();
            if is_own_pod || !can_eject(service, pair.backend) {
                continue;
            }
            if !evidence.has_failures() && !self.suspects.contains_key(&pair) {
                continue;
            }

            let suspect = self.suspects.entry(pair).or_insert(Suspect::new(now));
            let has_new_failures = suspect.add(now, evidence);
            if has_new_failures && suspect.is_outlier(now, pair.client, eject_after) {
                outliers.push(pair);
            }
        }

        for pair in outliers {
            self.eject(now, service, pair);
        }
        self.suspects.retain(|_, suspect| suspect.is_needed(now));
        self.limit_external_suspects(now);
    }

    pub(super) fn ejected(&self, now: Instant) -> impl Iterator<Item = EjectedBackend> {
        self.suspects
            .iter()
            .filter_map(move |(pair, suspect)| suspect.as_ejected(now, *pair))
    }

    /// Forgets the failures of backends that have left the service, or whose node fails health
    /// probes.
    pub(super) fn retain_backends(&mut self, service: &CalledService) {
        self.suspects
            .retain(|pair, _| can_eject(service, pair.backend));
    }

    pub(super) fn forget_clients(&mut self, is_gone: impl Fn(Client) -> bool) {
        self.suspects.retain(|pair, _| !is_gone(pair.client));
    }

    /// Ejects a backend for a client if the `max-ejected` limit allows it, or if an ejection
    /// without recent failures can be ended to make room.
    fn eject(&mut self, now: Instant, service: &CalledService, pair: Pair) {
        // At the `max-ejected` limit, a new ejection normally ends an older ejection. Skip that
        // step if the backend is on trial after an ejection and may be ejected beyond the limit.
        // Otherwise two dead backends would keep putting each other back into service.
        let may_exceed_limit = self.may_exceed_limit(now, service, pair);
        let is_on_trial = self
            .suspects
            .get(&pair)
            .is_some_and(|suspect| suspect.allowance(now).is_some());
        let has_place = (is_on_trial && may_exceed_limit) || self.make_room(now, service, pair);
        if !has_place && !may_exceed_limit {
            return;
        }

        if let Some(suspect) = self.suspects.get_mut(&pair) {
            let base_time = Duration::from_secs(service.health.ejection_seconds.into());
            suspect.eject(now, base_time);
        }
        self.keep_backend_for_external_clients(now, service, pair);
    }

    /// Ends the ejections that apply to an individual external client if ejecting the given backend
    /// would leave that client without any backend.
    ///
    /// This can happen because an external client is subject both to its own ejections and to the
    /// ejections for all external clients.
    fn keep_backend_for_external_clients(
        &mut self,
        now: Instant,
        service: &CalledService,
        pair: Pair,
    ) {
        let affected_pairs: BTreeSet<Pair> = match pair.client {
            Client::Internal(_) => return,
            Client::External(_) => BTreeSet::from([pair]),
            Client::AllExternal => self
                .ejected(now)
                .map(|ejected| ejected.pair)
                .filter(|other| matches!(other.client, Client::External(_)))
                .collect(),
        };

        for client_pair in affected_pairs {
            let shared_pair = client_pair.with_client(Client::AllExternal);
            let mut pods = self.ejected_pods(now, client_pair);
            pods.append(&mut self.ejected_pods(now, shared_pair));
            let are_all_ejected = pods.len() >= pods_in_service(service, client_pair);
            if are_all_ejected && service.health.max_ejected_percent < 100 {
                self.suspects.remove(&client_pair);
            }
        }
    }

    /// Whether a backend may be ejected beyond `max-ejected`. This is allowed if it refuses
    /// connections and is not the last backend.
    ///
    /// The limit keeps the load of struggling backends from overwhelming the others. A backend that
    /// refuses carries no load.
    fn may_exceed_limit(&self, now: Instant, service: &CalledService, pair: Pair) -> bool {
        let suspect = self.suspects.get(&pair);
        let is_refusing = suspect.is_some_and(|suspect| suspect.cause == EjectionCause::Refused);

        let mut ejected_pods = self.ejected_pods(now, pair);
        ejected_pods.insert(pair.backend.address, now);
        let leaves_a_backend = ejected_pods.len() < pods_in_service(service, pair);

        is_refusing && leaves_a_backend && service.health.max_ejected_percent > 0
    }

    /// Returns whether the `max-ejected` limit allows ejecting a backend for a client. If the limit
    /// is reached, tries to make room by ending the ejections of backends that have not failed
    /// recently.
    fn make_room(&mut self, now: Instant, service: &CalledService, pair: Pair) -> bool {
        let limit =
            pods_in_service(service, pair) * usize::from(service.health.max_ejected_percent) / 100;
        let mut other_pods = self.ejected_pods(now, pair);
        other_pods.remove(&pair.backend.address);
        if other_pods.len() < limit {
            return true;
        }

        let mut stale_pods: Vec<(Address, Instant)> = other_pods
            .iter()
            .map(|(address, last_failure)| (*address, *last_failure))
            .filter(|(_, last_failure)| now >= *last_failure + STALE_AFTER)
            .collect();
        stale_pods.sort_by_key(|(_, last_failure)| *last_failure);

        // Several ejections may have to end, because `max-ejected` can already be exceeded if the
        // service has shrunk or if backends refuse connections.
        let Some(replaced_pods) = stale_pods.get(..=other_pods.len() - limit) else {
            return false;
        };
        for (address, _) in replaced_pods {
            self.suspects.retain(|other, _| {
                !(shares_limit(*other, pair) && other.backend.address == *address)
            });
        }
        true
    }

    /// Returns the pods that are ejected for a client and count towards the same `max-ejected`
    /// limit as the given backend, each with the time of its last failure.
    fn ejected_pods(&self, now: Instant, pair: Pair) -> BTreeMap<Address, Instant> {
        let first = Pair {
            client: pair.client,
            backend: BackendId::default(),
        };
        let client_suspects = self
            .suspects
            .range(first..)
            .take_while(|(other, _)| other.client == pair.client);

        let mut pods = BTreeMap::new();
        for (other, suspect) in client_suspects {
            if shares_limit(*other, pair) && suspect.allowance(now).is_some() {
                let latest = pods
                    .entry(other.backend.address)
                    .or_insert(suspect.last_failure);
                *latest = suspect.last_failure.max(*latest);
            }
        }
        pods
    }

    /// Bounds the failure history that is kept for individual external clients. Backends that are
    /// not ejected and have the fewest failures are forgotten first.
    fn limit_external_suspects(&mut self, now: Instant) {
        if self.suspects.len() <= MAX_EXTERNAL_SUSPECTS {
            return;
        }
        let mut external: Vec<_> = self
            .suspects
            .iter()
            .filter(|(pair, _)| matches!(pair.client, Client::External(_)))
            .map(|(pair, suspect)| {
                let is_ejected = suspect.allowance(now).is_some();
                let importance = (is_ejected, suspect.streak.failures, suspect.last_failure);
                (importance, *pair)
            })
            .collect();
        external.sort_unstable();

        let excess = external.len().saturating_sub(MAX_EXTERNAL_SUSPECTS);
        for (_, pair) in external.into_iter().take(excess) {
            self.suspects.remove(&pair);
        }
    }
}

/// Returns the number of pods to which the `max-ejected` percentage applies. Only pods that serve
/// the IP family and protocol of the given backend count.
fn pods_in_service(service: &CalledService, pair: Pair) -> usize {
    let alternatives: BTreeSet<Address> = service
        .backends
        .keys()
        .filter(|backend| {
            shares_limit(
                Pair {
                    backend: **backend,
                    ..pair
                },
                pair,
            )
        })
        .map(|backend| backend.address)
        .collect();
    alternatives.len().min(service.in_service)
}

fn can_eject(service: &CalledService, backend: BackendId) -> bool {
    service.backends.contains_key(&backend) && !service.avoided.contains(&backend)
}

/// Whether two ejections count towards the same `max-ejected`. A connection can only use backends
/// of its own protocol and IP family.
fn shares_limit(pair: Pair, other: Pair) -> bool {
    pair.client == other.client
        && pair.backend.is_udp == other.backend.is_udp
        && pair.backend.address.is_ipv4() == other.backend.address.is_ipv4()
}

/// Returns the successes and errors of one measurement interval, by client and backend. The results
/// of external clients are also summed up, so that a backend can be ejected for all of them.
fn collect_evidence(outcomes: &BTreeMap<Pair, Outcome>) -> BTreeMap<Pair, Evidence> {
    let mut evidence: BTreeMap<Pair, Evidence> = BTreeMap::new();
    for (pair, outcome) in outcomes {
        // Stalled connections were counted as accepted earlier, so subtract them from the
        // successes.
        let successes = outcome.accepted - outcome.errors.stalled.cast_signed();
        let mut client_errors = outcome.errors;

        if pair.client.is_external() {
            // A malicious client cannot make a healthy backend refuse connections. Refusals are
            // therefore reliable enough to count towards ejecting the backend for all external
            // clients.
            client_errors.refused = 0;
            let shared_evidence = evidence
                .entry(pair.with_client(Client::AllExternal))
                .or_default();
            shared_evidence.successes += successes;
            shared_evidence.is_served |= outcome.is_served;
            shared_evidence.errors.refused += outcome.errors.refused;

            // A client can deliberately cause any error except a refused connection. Track these
            // errors per client host, so that a single host cannot get the backend ejected for
            // everyone.
            let has_address = pair.client != Client::AllExternal;
            if has_address && !outcome.is_denied && count_failures(&client_errors) > 0 {
                let host = pair.client.host();
                shared_evidence.errors_of_hosts.push((host, client_errors));
            }
        }

        if pair.client != Client::AllExternal {
            let client_evidence = Evidence {
                successes,
                is_served: outcome.is_served,
                errors: client_errors,
                errors_of_hosts: Vec::new(),
                is_denied: outcome.is_denied,
            };
            evidence.insert(*pair, client_evidence);
        }
    }
    evidence
}

const fn failures_by_cause(errors: &ConnectErrors) -> [(u64, EjectionCause); 4] {
    [
        (errors.refused, EjectionCause::Refused),
        (errors.unanswered, EjectionCause::Unanswered),
        (errors.stalled, EjectionCause::Stalled),
        (errors.server_errors, EjectionCause::ServerErrors),
    ]
}

fn count_failures(errors: &ConnectErrors) -> u64 {
    let by_cause = failures_by_cause(errors);
    by_cause.iter().map(|(count, _)| count).sum()
}

impl Evidence {
    fn has_failures(&self) -> bool {
        count_failures(&self.errors) > 0 || !self.errors_of_hosts.is_empty()
    }
}

impl Suspect {
    fn new(now: Instant) -> Self {
        Self {
            streak: Streak::default(),
            last_failure: now,
            cause: EjectionCause::Refused,
            is_denied: false,
            ejections: 0,
            returns_at: None,
            has_recovered: false,
        }
    }

    /// Adds the successes and errors of one measurement interval to the backend's failure streak.
    /// The streak resets once successes catch up with failures. Returns whether there were new
    /// failures.
    fn add(&mut self, now: Instant, evidence: Evidence) -> bool {
        // An ejected backend gets no new connections, so ignore its successes and errors. They come
        // from connections that were opened before the ejection.
        let is_ejected = self.allowance(now) == Some(0);
        if is_ejected {
            return false;
        }
        if now >= self.last_failure + FAILURE_WINDOW {
            self.streak = Streak::default();
        }

        // If the backend was ejected for leaving connections unanswered, only a response proves its
        // recovery, because the kernel still accepts connections for a hanging process.
        let accepts_again = self.cause != EjectionCause::Stalled && evidence.successes > 0;
        self.has_recovered |= evidence.is_served || accepts_again;

        let errors = self.streak.add(
            evidence.successes,
            evidence.errors,
            evidence.errors_of_hosts,
        );
        let most_frequent_cause = failures_by_cause(&errors).into_iter().max();
        if let Some((count, cause)) = most_frequent_cause
            && count > 0
        {
            self.cause = cause;
            self.last_failure = now;
            self.is_denied = evidence.is_denied;
        }

        // Reset the failure count once successes catch up, unless a recently ejected backend leaves
        // connections unanswered. Such connections first count as successes and are detected late,
        // so a hanging backend would look healthy while its traffic ramps up.
        let stalls_on_probation = self.is_on_probation(now) && errors.stalled > 0;
        if self.streak.successes >= self.streak.failures && !stalls_on_probation {
            self.streak = Streak::default();
        }
        count_failures(&errors) > 0
    }

    /// Whether the backend was ejected so recently that a single failure ejects it again. This is
    /// the case while its traffic is still limited, and for a while longer if no connection has
    /// proven its recovery.
    fn is_on_probation(&self, now: Instant) -> bool {
        let has_just_returned = self
            .returns_at
            .is_some_and(|returns_at| now < returns_at + FAILURE_WINDOW);
        self.allowance(now).is_some() || (has_just_returned && !self.has_recovered)
    }

    fn is_outlier(&self, now: Instant, client: Client, eject_after: u32) -> bool {
        let (min_failures, min_hosts) = if self.is_on_probation(now) {
            (1, MIN_HOSTS_ON_TRIAL)
        } else {
            (u64::from(eject_after), MIN_HOSTS)
        };
        let has_enough_witnesses = client != Client::AllExternal
            || self.streak.has_refusals
            || self.streak.hosts.len() >= min_hosts;

        self.streak.failures >= min_failures && has_enough_witnesses
    }

    fn eject(&mut self, now: Instant, base_time: Duration) {
        self.ejections = self.ejections.saturating_add(1);
        let time = base_time
            .saturating_mul(self.ejections)
            .min(MAX_EJECTION.max(base_time));
        self.returns_at = Some(now + time);
        self.has_recovered = false;
        self.streak = Streak::default();
    }

    /// Returns how many connections an ejected or recovering backend may get per measurement
    /// interval, or `None` if the backend gets its normal traffic.
    fn allowance(&self, now: Instant) -> Option<u32> {
        let Some(on_trial) = now.checked_duration_since(self.returns_at?) else {
            return Some(0);
        };
        let growing_for = match self.cause {
            EjectionCause::Unanswered | EjectionCause::Stalled => {
                on_trial.saturating_sub(SILENCE_DELAY)
            }
            EjectionCause::Refused | EjectionCause::ServerErrors => on_trial,
        };
        (on_trial < TRIAL).then(|| 1 << growing_for.as_secs())
    }

    fn as_ejected(&self, now: Instant, pair: Pair) -> Option<EjectedBackend> {
        Some(EjectedBackend {
            pair,
            allowance: self.allowance(now)?,
            cause: self.cause,
            last_failure: self.last_failure,
            is_denied: self.is_denied,
        })
    }

    fn is_needed(&self, now: Instant) -> bool {
        let has_streak = self.streak.failures > 0 && now < self.last_failure + FAILURE_WINDOW;
        let has_history = self
            .returns_at
            .is_some_and(|returns_at| now < returns_at + MAX_EJECTION);
        has_streak || has_history
    }
}

impl Streak {
    /// Adds one measurement interval's connection results to the backend's success and failure
    /// counts. Each external host may contribute only a limited number of failures. Returns all
    /// errors of the interval, including those beyond that limit.
    fn add(
        &mut self,
        successes: i64,
        mut errors: ConnectErrors,
        errors_of_hosts: Vec<(Client, ConnectErrors)>,
    ) -> ConnectErrors {
        let mut failures = count_failures(&errors);
        for (host, host_errors) in errors_of_hosts {
            errors += host_errors;
            failures += self.admit(host, count_failures(&host_errors));
        }

        self.failures += failures;
        self.successes = self.successes.saturating_add_signed(successes);
        self.has_refusals |= errors.refused > 0;
        errors
    }

    /// Records the failures that an external host has seen. Returns how many of them are within the
    /// per-host cap, and therefore count towards an ejection.
    fn admit(&mut self, host: Client, failures: u64) -> u64 {
        if self.hosts.len() >= MAX_HOSTS && !self.hosts.contains_key(&host) {
            return 0;
        }
        let counted = self.hosts.entry(host).or_default();
        let admitted = failures.min(FAILURES_PER_HOST - *counted);
        *counted += admitted;
        admitted
    }
}
