//! Tracks the recent connection results of a service, and decides whether it has too many errors.
//!
//! One client must not be able to make a healthy service look broken, for example by sending
//! requests that always hang or fail. So the `max-errors` check ignores the errors of the worst
//! client at backends that still serve other clients. If that client's errors get a backend
//! ejected, and it moves to a backend that no other client uses, its errors there are ignored too.
//! Reports still list all errors.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{
    ClusterName, ConnectErrors, EjectionCause, PassiveHealth, ServiceReport,
};

use super::ejections::EjectedBackend;
use super::settlement::Outcome;
use super::{BackendId, CalledService, Client, MEMORY, Pair};

/// The length of the sliding window over which a service's connections and errors are reported.
const WINDOW: Duration = Duration::from_secs(10);
/// The minimum number of errors before a service is reported as exceeding its `max-errors`
/// threshold. If the service accepted no connection at all, a single failed connection is enough.
const MIN_ERRORS: u64 = 3;
/// The number of clients whose errors are tracked individually in each interval, in order to find
/// the client with the most errors.
const MAX_CLIENTS: usize = 16;
/// When a backend does not respond to one client, but has served another client within this time,
/// the backend is assumed to be healthy and the error is attributed to the client.
const SILENCE_GRACE: Duration = Duration::from_secs(5);
/// When a backend returns server errors to one client, but has served another client within this
/// time, the errors are attributed to the client's requests. The period is long, because even a
/// healthy application usually has some request that always fails.
const SERVER_ERROR_GRACE: Duration = Duration::from_mins(1);

/// The total accepted connections and errors of a service since outlier detection began tracking
/// it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectTotals {
    pub accepted: u64,
    pub errors: ConnectErrors,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Statistics {
    /// The connection results of each measurement interval in the last [`WINDOW`], oldest first.
    recent: VecDeque<Interval>,
    /// The last two client hosts that each backend has served, most recent first. The key
    /// `BackendId::default()` tracks the service as a whole.
    served: BTreeMap<BackendId, [Option<Served>; 2]>,
    /// The client hosts whose requests have probably caused a healthy backend to be ejected, each
    /// with the kind of error and the last time that this was observed.
    troublemakers: BTreeMap<Client, (EjectionCause, Instant)>,
    totals: ConnectTotals,
}

#[derive(Clone, Debug)]
struct Interval {
    at: Instant,
    accepted: BTreeMap<ClusterName, i64>,
    errors: ConnectErrors,
    /// The clients with the most errors that they may have caused themselves, by [`Client::host`].
    by_client: Vec<(Pair, ConnectErrors)>,
}

#[derive(Clone, Copy, Debug)]
struct Served {
    host: Client,
    at: Instant,
}

impl Statistics {
    /// Adds the accepted connections and the errors of one measurement interval to the service's
    /// statistics.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        service: &CalledService,
        outcomes: &BTreeMap<Pair, Outcome>,
    ) {
        self.record_served_hosts(now, service, outcomes);
        let interval = self.summarize(now, service, outcomes);

        let accepted_count: i64 = interval.accepted.values().sum();
        self.totals.accepted += u64::try_from(accepted_count).unwrap_or_default();
        self.totals.errors += interval.errors;
        if !interval.accepted.is_empty() || interval.errors != ConnectErrors::default() {
            self.recent.push_back(interval);
        }

        self.recent.retain(|interval| now < interval.at + WINDOW);
        self.served
            .retain(|_, [latest, _]| latest.is_some_and(|served| now < served.at + MEMORY));
    }

    /// Records which client hosts have received a successful response, for each backend and for the
    /// service as a whole.
    fn record_served_hosts(
        &mut self,
        now: Instant,
        service: &CalledService,
        outcomes: &BTreeMap<Pair, Outcome>,
    ) {
        for (pair, outcome) in outcomes {
            if outcome.is_served && service.backends.contains_key(&pair.backend) {
                let host = pair.client.host();
                self.record_served(now, pair.backend, host);
                self.record_served(now, BackendId::default(), host);
            }
        }
    }

    /// Sums up the accepted connections and the errors of one measurement interval, and lists the
    /// clients with the most errors that they may have provoked themselves.
    fn summarize(
        &self,
        now: Instant,
        service: &CalledService,
        outcomes: &BTreeMap<Pair, Outcome>,
    ) -> Interval {
        let mut accepted: BTreeMap<ClusterName, i64> = BTreeMap::new();
        let mut all_errors = ConnectErrors::default();
        let mut by_client: BTreeMap<Pair, ConnectErrors> = BTreeMap::new();

        for (pair, outcome) in outcomes {
            if outcome.accepted != 0
                && let Some(cluster) = service.backends.get(&pair.backend)
            {
                *accepted.entry(cluster.clone()).or_default() += outcome.accepted;
            }

            // Do not count packets that a network policy has dropped as errors of the service.
            let mut errors = outcome.errors;
            if outcome.is_denied {
                errors.unanswered = 0;
                errors.failed = 0;
            }
            all_errors += errors;

            // Count the errors that each client host may have provoked at each backend. Unless the
            // client may have hit a request limit or triggered server errors, it can only make a
            // connection fail through an unanswered attempt, so count at most one failure per such
            // attempt.
            let pair = pair.with_client(pair.client.host());
            if errors.failed > errors.unanswered && !self.can_cause_failures(pair) {
                errors.failed = errors.unanswered;
            }
            if count_provokable(&errors) > 0 {
                *by_client.entry(pair).or_default() += errors;
            }
        }

        let mut by_client = Vec::from_iter(by_client);
        by_client.sort_by_key(|(_, errors)| Reverse(count_provokable(errors)));
        by_client.truncate(MAX_CLIENTS);
        by_client.shrink_to_fit();

        Interval {
            at: now,
            accepted,
            errors: all_errors,
            by_client,
        }
    }

    /// Whether a client may have made its own requests fail, by exceeding a Gateway's request limit
    /// or by provoking server errors from the backend.
    fn can_cause_failures(&self, pair: Pair) -> bool {
        // The request failed before a backend was selected. Only an external client can cause that,
        // by exceeding its request limit at a Gateway.
        if pair.backend.address.is_none() {
            return matches!(pair.client, Client::External(_));
        }

        // Check whether this client has received server errors from the backend. Search the earlier
        // measurement intervals, because a request is counted as failed one second after its server
        // error was counted.
        self.recent
            .iter()
            .flat_map(|interval| &interval.by_client)
            .any(|(known, errors)| *known == pair && errors.server_errors > 0)
    }

    /// Returns the total accepted connections and errors since tracking of the service began.
    pub(super) const fn totals(&self) -> ConnectTotals {
        self.totals
    }

    /// Reports the accepted connections and the errors of the last [`WINDOW`], and whether the
    /// errors exceed the service's `max-errors` threshold.
    pub(super) fn report(&self, now: Instant, health: &PassiveHealth) -> ServiceReport {
        let mut errors = ConnectErrors::default();
        let mut accepted_by_cluster: BTreeMap<&ClusterName, i64> = BTreeMap::new();
        for interval in &self.recent {
            errors += interval.errors;
            for (cluster, count) in &interval.accepted {
                *accepted_by_cluster.entry(cluster).or_default() += count;
            }
        }
        let accepted: BTreeMap<ClusterName, u64> = accepted_by_cluster
            .into_iter()
            .filter(|(_, sum)| *sum > 0)
            .map(|(cluster, sum)| (cluster.clone(), sum.unsigned_abs()))
            .collect();

        // Leave out errors that one client has provoked, so that it cannot make the service look
        // broken.
        let client_errors = self.provoked_errors_of_worst_client(now);
        let service_errors = ConnectErrors {
            refused: errors.refused,
            unanswered: errors.unanswered - client_errors.unanswered,
            stalled: errors.stalled - client_errors.stalled,
            failed: errors.failed - client_errors.failed,
            server_errors: errors.server_errors - client_errors.server_errors,
        };
        let has_too_many_errors = is_too_many(&service_errors, accepted.values().sum(), health);

        ServiceReport {
            accepted,
            errors,
            has_too_many_errors,
            ..ServiceReport::default()
        }
    }

    /// Whether the client, rather than the backend, is probably responsible for a failure at
    /// `failed_at`. This is assumed if the backend has served another client since the failure or
    /// shortly before `now`. For a backend without other clients, it is assumed if the same kind of
    /// error from this client has recently caused a healthy backend to be ejected.
    pub(super) fn is_fault_of_client(
        &self,
        now: Instant,
        pair: Pair,
        cause: EjectionCause,
        failed_at: Instant,
    ) -> bool {
        let grace = match cause {
            EjectionCause::Refused => return false,
            EjectionCause::Unanswered | EjectionCause::Stalled => SILENCE_GRACE,
            EjectionCause::ServerErrors => SERVER_ERROR_GRACE,
        };

        match self.last_served_other(pair) {
            Some(served_at) if served_at >= failed_at || now < served_at + grace => true,
            // Attribute the failure to the backend, because it has stopped serving its other recent
            // clients too.
            Some(served_at) if now < served_at + SERVER_ERROR_GRACE => false,
            _ => self
                .troublemakers
                .get(&pair.client.host())
                .is_some_and(|(known_cause, _)| *known_cause == cause),
        }
    }

    /// Returns when a backend last served a host other than the given client.
    fn last_served_other(&self, pair: Pair) -> Option<Instant> {
        let mut latest_first = self.served.get(&pair.backend)?.iter().flatten();
        let served = latest_first.find(|served| served.host != pair.client.host())?;
        Some(served.at)
    }

    /// Records the client hosts whose requests have probably caused a healthy backend to be
    /// ejected. A backend counts as healthy if it has served another host since it last failed this
    /// client.
    pub(super) fn update_troublemakers(
        &mut self,
        now: Instant,
        ejected: impl Iterator<Item = EjectedBackend>,
    ) {
        for ejection in ejected {
            // Do not hold the client responsible if the backend was ejected for unanswered
            // connection attempts, because packet loss can cause those as well.
            let is_provokable = matches!(
                ejection.cause,
                EjectionCause::Stalled | EjectionCause::ServerErrors
            );
            let has_served_since =
                self.last_served_other(ejection.pair) > Some(ejection.last_failure);

            if is_provokable && has_served_since && ejection.pair.client != Client::AllExternal {
                self.troublemakers
                    .insert(ejection.pair.client.host(), (ejection.cause, now));
            }
        }
        self.troublemakers
            .retain(|_, (_, noted_at)| now < *noted_at + WINDOW);
    }

    fn record_served(&mut self, now: Instant, backend: BackendId, host: Client) {
        let [latest, previous] = self.served.entry(backend).or_default();
        if latest.is_some_and(|served| served.host != host) {
            *previous = *latest;
        }
        *latest = Some(Served { host, at: now });
    }

    /// Sums up the recent errors that each client has probably provoked itself, and returns the sum
    /// for the client with the most such errors.
    fn provoked_errors_of_worst_client(&self, now: Instant) -> ConnectErrors {
        let mut by_client: BTreeMap<Client, ConnectErrors> = BTreeMap::new();
        for interval in &self.recent {
            for (pair, errors) in &interval.by_client {
                let provoked = by_client.entry(pair.client).or_default();
                let is_provoked = |cause| self.is_fault_of_client(now, *pair, cause, interval.at);

                if is_provoked(EjectionCause::Stalled) {
                    provoked.stalled += errors.stalled;
                }
                if is_provoked(EjectionCause::Unanswered) {
                    provoked.unanswered += errors.unanswered;
                }
                if is_provoked(EjectionCause::ServerErrors) {
                    provoked.server_errors += errors.server_errors;
                }

                // The cause of a failed connection is not recorded. If more connections to a
                // backend failed than unanswered attempts can explain, assume that server errors
                // were the cause.
                let has_backend = !pair.backend.address.is_none();
                let cause_of_failures = if has_backend && errors.failed > errors.unanswered {
                    EjectionCause::ServerErrors
                } else {
                    EjectionCause::Unanswered
                };
                if is_provoked(cause_of_failures) {
                    provoked.failed += errors.failed;
                }
            }
        }

        let worst = by_client.into_values().max_by_key(count_provokable);
        worst.unwrap_or_default()
    }
}

/// Counts the errors that a client can cause with its own requests.
fn count_provokable(errors: &ConnectErrors) -> u64 {
    errors.stalled + errors.failed.max(errors.unanswered + errors.server_errors)
}

/// Whether errors exceed the `max-errors` of a service.
fn is_too_many(errors: &ConnectErrors, accepted: u64, health: &PassiveHealth) -> bool {
    // A connection to a service without backends fails before any backend is tried, so use the
    // larger of the failed attempts and the failed connections.
    let failed_attempts = errors.refused + errors.unanswered + errors.server_errors;
    let not_accepted = failed_attempts.max(errors.failed);

    // A stalled connection was accepted but never got a response. It is already part of the
    // accepted count, so do not add it to the total again.
    let bad_connections = not_accepted + errors.stalled;
    let all_connections = not_accepted + accepted.max(errors.stalled);

    let is_significant = bad_connections >= MIN_ERRORS || (accepted == 0 && errors.failed > 0);
    is_significant && bad_connections * 100 > all_connections * u64::from(health.max_errors_percent)
}
