//! Tracks the recent connection results of a service, and decides whether it has too many errors.
//!
//! A client can cause silence, stalls and server errors with its own requests. The counts include these errors. But for the decision
//! whether the service has too many errors, the errors of the worst client are left out at backends that serve other clients.
//! They are also left out at backends that only this client uses, because its own ejections have sent it there.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use landbridge_kvstore_schema::{
    ClusterName, ConnectErrors, EjectionCause, PassiveHealth, ServiceReport,
};

use super::ejections::EjectedBackend;
use super::settlement::Outcome;
use super::{BackendId, CalledService, Client, MEMORY, Pair};

/// The sliding window that reports cover.
const WINDOW: Duration = Duration::from_secs(10);
/// Minimum number of errors that counts as a problem, unless no connection was accepted.
const MIN_ERRORS: u64 = 3;
/// The number of clients whose errors are tracked individually in each interval, in order to find
/// the client with the most errors.
const MAX_CLIENTS: usize = 16;
/// A backend that has served another client within this time is not hanging.
const SILENCE_GRACE: Duration = Duration::from_secs(5);
/// Server errors are blamed on the client if the backend has served another client within this
/// time. The period is long, because most applications have a request that always fails.
const SERVER_ERROR_GRACE: Duration = Duration::from_mins(1);

/// The accepted connections and the errors of a service since it became known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectTotals {
    pub accepted: u64,
    pub errors: ConnectErrors,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Statistics {
    /// The intervals of the last [`WINDOW`], oldest first.
    recent: VecDeque<Interval>,
    /// The last two hosts that each backend has served, the latest first. The default key stands for the whole service.
    served: BTreeMap<BackendId, [Option<Served>; 2]>,
    /// The client hosts for which a backend was ejected although it works for other hosts, each
    /// with the cause and the last time that this was observed.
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
    /// Adds the final connection results of an interval to the service's statistics.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        service: &CalledService,
        outcomes: &BTreeMap<Pair, Outcome>,
    ) {
        let mut accepted: BTreeMap<ClusterName, i64> = BTreeMap::new();
        let mut all_errors = ConnectErrors::default();
        let mut by_client: BTreeMap<Pair, ConnectErrors> = BTreeMap::new();

        for (pair, outcome) in outcomes {
            let host = pair.client.host();
            if let Some(cluster) = service.backends.get(&pair.backend) {
                if outcome.accepted != 0 {
                    *accepted.entry(cluster.clone()).or_default() += outcome.accepted;
                }
                if outcome.is_served {
                    self.record_served(now, pair.backend, host);
                    self.record_served(now, BackendId::default(), host);
                }
            }

            let mut errors = outcome.errors;
            if outcome.is_denied {
                errors.unanswered = 0;
                errors.failed = 0;
            }
            all_errors += errors;

            let pair = pair.with_client(host);
            if errors.failed > errors.unanswered && !self.can_cause_failures(pair) {
                errors.failed = errors.unanswered;
            }
            if count_inducible(&errors) > 0 {
                *by_client.entry(pair).or_default() += errors;
            }
        }

        let mut by_client = Vec::from_iter(by_client);
        by_client.sort_by_key(|(_, errors)| Reverse(count_inducible(errors)));
        by_client.truncate(MAX_CLIENTS);
        by_client.shrink_to_fit();

        self.totals.accepted += u64::try_from(accepted.values().sum::<i64>()).unwrap_or_default();
        self.totals.errors += all_errors;
        if !accepted.is_empty() || all_errors != ConnectErrors::default() {
            self.recent.push_back(Interval {
                at: now,
                accepted,
                errors: all_errors,
                by_client,
            });
        }

        self.recent.retain(|interval| now < interval.at + WINDOW);
        self.served
            .retain(|_, [latest, _]| latest.is_some_and(|served| now < served.at + MEMORY));
    }

    /// Whether a client's own requests may have caused failures other than unanswered packets.
    fn can_cause_failures(&self, pair: Pair) -> bool {
        // A Gateway rejects the requests beyond a client's own limit before it selects a backend.
        if pair.backend.address.is_none() {
            return matches!(pair.client, Client::External(_));
        }

        // A server error that reaches the client also counts as a failure, a second later.
        self.recent
            .iter()
            .flat_map(|interval| &interval.by_client)
            .any(|(known, errors)| *known == pair && errors.server_errors > 0)
    }

    /// Returns the accepted connections and the errors since the service became known.
    pub(super) const fn totals(&self) -> ConnectTotals {
        self.totals
    }

    /// Returns a report with the counts of the last [`WINDOW`].
    pub(super) fn report(&self, now: Instant, health: &PassiveHealth) -> ServiceReport {
        let mut errors = ConnectErrors::default();
        let mut sums: BTreeMap<&ClusterName, i64> = BTreeMap::new();
        for interval in &self.recent {
            errors += interval.errors;
            for (cluster, count) in &interval.accepted {
                *sums.entry(cluster).or_default() += count;
            }
        }
        let accepted: BTreeMap<ClusterName, u64> = sums
            .into_iter()
            .filter(|(_, sum)| *sum > 0)
            .map(|(cluster, sum)| (cluster.clone(), sum.unsigned_abs()))
            .collect();

        let excused = self.excused_errors(now);
        let blamed = ConnectErrors {
            refused: errors.refused,
            unanswered: errors.unanswered - excused.unanswered,
            stalled: errors.stalled - excused.stalled,
            failed: errors.failed - excused.failed,
            server_errors: errors.server_errors - excused.server_errors,
        };
        let has_too_many_errors = is_too_many(&blamed, accepted.values().sum(), health);

        ServiceReport {
            accepted,
            errors,
            has_too_many_errors,
            ..ServiceReport::default()
        }
    }

    /// Whether a client has probably caused its own failure at `failed_at`. This is assumed if the
    /// backend has served another client since then or shortly before `now`, or if the backend's
    /// only client has already caused the ejection of a working backend.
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
            // The backend has other clients, and has stopped serving them.
            Some(served_at) if now < served_at + SERVER_ERROR_GRACE => false,
            _ => self
                .troublemakers
                .get(&pair.client.host())
                .is_some_and(|(known_cause, _)| *known_cause == cause),
        }
    }

    /// Returns when the backend of a pair has last served another host than the client.
    fn last_served_other(&self, pair: Pair) -> Option<Instant> {
        let mut latest_first = self.served.get(&pair.backend)?.iter().flatten();
        let served = latest_first.find(|served| served.host != pair.client.host())?;
        Some(served.at)
    }

    /// Records the client hosts for which a backend was ejected that has served other hosts since.
    pub(super) fn update_troublemakers(
        &mut self,
        now: Instant,
        ejected: impl Iterator<Item = EjectedBackend>,
    ) {
        for ejection in ejected {
            // Ejections for unanswered packets are not blamed on the client, because packet loss
            // causes them as well.
            let is_inducible = matches!(
                ejection.cause,
                EjectionCause::Stalled | EjectionCause::ServerErrors
            );
            let has_served_since =
                self.last_served_other(ejection.pair) > Some(ejection.last_failure);

            if is_inducible && has_served_since && ejection.pair.client != Client::AllExternal {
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

    /// Returns the errors that the worst client has probably caused itself.
    fn excused_errors(&self, now: Instant) -> ConnectErrors {
        let mut by_client: BTreeMap<Client, ConnectErrors> = BTreeMap::new();
        for interval in &self.recent {
            for (pair, errors) in &interval.by_client {
                let excused = by_client.entry(pair.client).or_default();
                let is_own_fault = |cause| self.is_fault_of_client(now, *pair, cause, interval.at);

                if is_own_fault(EjectionCause::Stalled) {
                    excused.stalled += errors.stalled;
                }
                if is_own_fault(EjectionCause::Unanswered) {
                    excused.unanswered += errors.unanswered;
                }
                if is_own_fault(EjectionCause::ServerErrors) {
                    excused.server_errors += errors.server_errors;
                }

                let has_backend = !pair.backend.address.is_none();
                let cause_of_failures = if has_backend && errors.failed > errors.unanswered {
                    EjectionCause::ServerErrors
                } else {
                    EjectionCause::Unanswered
                };
                if is_own_fault(cause_of_failures) {
                    excused.failed += errors.failed;
                }
            }
        }
        let worst = by_client.into_values().max_by_key(count_inducible);
        worst.unwrap_or_default()
    }
}

/// Counts the errors that a client can cause with its own requests.
fn count_inducible(errors: &ConnectErrors) -> u64 {
    errors.stalled + errors.failed.max(errors.unanswered + errors.server_errors)
}

/// Whether errors exceed the `max-errors` of a service.
fn is_too_many(errors: &ConnectErrors, accepted: u64, health: &PassiveHealth) -> bool {
    // A service without backends has failures without any attempt.
    let failed_attempts = errors.refused + errors.unanswered + errors.server_errors;
    let not_accepted = failed_attempts.max(errors.failed);

    // Stalled connections are among the accepted connections.
    let bad_connections = not_accepted + errors.stalled;
    let all_connections = not_accepted + accepted.max(errors.stalled);

    let is_significant = bad_connections >= MIN_ERRORS || (accepted == 0 && errors.failed > 0);
    is_significant && bad_connections * 100 > all_connections * u64::from(health.max_errors_percent)
}
