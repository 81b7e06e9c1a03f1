//! Outlier detection: ejects backends by the results of real connections, and limits their open connections.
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
//! - As with Envoy beside each pod, every client has its own state. So no client ejects a backend for another one, whatever it
//!   sends, and whichever policy drops its packets.
//! - Clients outside of the mesh share a state. Only refusals count for them, because they can cause silence themselves.
//! - The probes decide about backends whose node they avoid. So those return with their node, as after Envoy's active health checks.
//! - An unanswered try counts after a second, unless its answer has come by then.
//! - A stalled connection counts only if the service has responded to that client before: some protocols never do.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use landbridge_bpf_maps::{Address, BACKEND_KEYS_LEN, BackendKey, ConnectResult, ConnectStats};
use landbridge_kvstore_schema::{
    ClusterName, ConnectErrors, Ejection, EjectionCause, NamespacedName, PassiveHealth,
    ServiceReport,
};

use crate::services::backend_weights::Destination;

/// Reports have the counts of this time.
const WINDOW: Duration = Duration::from_secs(10);
/// Failures that are further apart do not add up.
const PATIENCE: Duration = Duration::from_mins(1);
/// As in Envoy (`max_ejection_time`). A backend without failures for this long begins with the shortest ejection again.
const MAX_EJECTION: Duration = Duration::from_mins(5);
const TRIAL: Duration = Duration::from_secs(6);
/// How long a service without connections is remembered.
const MEMORY: Duration = Duration::from_mins(10);
/// Fewer errors are no problem, unless no connection was accepted.
const MIN_ERRORS: u64 = 3;
/// Ejected backends in the report of a service.
const MAX_REPORTED: usize = 8;

/// A service that clients of this node call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CalledService {
    pub name: NamespacedName,
    pub health: PassiveHealth,
    /// All its backends, with their clusters.
    pub backends: BTreeMap<(Address, [u8; 2]), ClusterName>,
    /// Those on nodes that are unreachable, or have a bad path.
    pub avoided: BTreeSet<(Address, [u8; 2])>,
    /// Number of pods among them that are ready and not drained.
    pub in_service: usize,
}

/// What one client has seen of one backend in an interval.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackendResults {
    /// The proxy counts each request that it balances like a connection.
    pub connects: ConnectStats,
    /// See [`ConnectErrors::server_errors`].
    pub server_errors: u64,
}

impl BackendResults {
    const fn get(&self, result: ConnectResult) -> i64 {
        self.connects.get(result)
    }
}

impl std::ops::AddAssign for BackendResults {
    fn add_assign(&mut self, other: Self) {
        self.connects
            .0
            .iter_mut()
            .zip(other.connects.0)
            .for_each(|(sum, count)| *sum += count);
        self.server_errors += other.server_errors;
    }
}

/// The health of the backends that clients of this node call.
#[derive(Clone, Debug, Default)]
pub struct Outliers {
    /// By [`BackendKey::service`].
    services: BTreeMap<u32, Service>,
    /// Open connections at the last count.
    open: BTreeMap<Destination, u32>,
}

#[derive(Clone, Debug)]
struct Service {
    called: CalledService,
    last_used: Instant,
    /// The counts of the last [`WINDOW`], oldest first.
    recent: VecDeque<(Instant, Counts)>,
    /// Accepted connections, and errors, since the service is known.
    totals: (u64, ConnectErrors),
    /// When each client last got a response.
    responses: BTreeMap<Address, Instant>,
    /// By client. Only backends with recent failures.
    suspects: BTreeMap<(Address, Destination), Suspect>,
}

#[derive(Clone, Debug, Default)]
struct Counts {
    accepted: BTreeMap<ClusterName, u64>,
    errors: ConnectErrors,
}

/// A backend that has failed for one client.
#[derive(Clone, Debug)]
struct Suspect {
    unanswered: Unsettled,
    failed: Unsettled,
    /// Failures and successes, since the failures have the majority.
    failures: i64,
    successes: i64,
    last_failure: Instant,
    cause: EjectionCause,
    ejections: u32,
    /// When its last ejection ends and its trial begins.
    returns_at: Option<Instant>,
}

/// Counts of the last two intervals that late answers can still take back, the older one first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Unsettled([i64; 2]);

impl Unsettled {
    /// Adds the counts of an interval. Returns the count that is final now.
    fn advance(&mut self, new: i64, mut taken_back: i64) -> i64 {
        let [settled, older, newer] = [self.0[0], self.0[1], new].map(|count| {
            let taken = count.min(taken_back);
            taken_back -= taken;
            count - taken
        });
        self.0 = [older, newer];
        settled
    }
}

impl Outliers {
    /// Time between two calls of [`Outliers::observe`].
    pub const INTERVAL: Duration = Duration::from_millis(500);

    /// The IDs of the known services.
    pub fn services(&self) -> BTreeSet<u32> {
        self.services.keys().copied().collect()
    }

    /// Whether [`Outliers::set_services`] has to come before these counts, because they have an unknown service or backend.
    pub fn has_unknown(&self, stats: &BTreeMap<BackendKey, BackendResults>) -> bool {
        !stats.keys().all(|key| {
            let has = |service: &Service| {
                key.address.is_none()
                    || service
                        .called
                        .backends
                        .contains_key(&(key.address, key.port))
            };
            self.services.get(&key.service).is_some_and(has)
        })
    }

    /// Whether a service has a limit, so that open connections have to be counted in each interval.
    pub fn has_limits(&self) -> bool {
        self.services
            .values()
            .any(|service| service.called.health.max_connections > 0)
    }

    /// Replaces the known services.
    pub fn set_services(&mut self, now: Instant, services: BTreeMap<u32, CalledService>) {
        let mut before = std::mem::take(&mut self.services);
        for (id, called) in services {
            let service = match before
                .remove(&id)
                .filter(|known| known.called.name == called.name)
            {
                Some(mut known) => {
                    known
                        .suspects
                        .retain(|(_, to), _| to.0.is_none() || called.backends.contains_key(to));
                    for (_, suspect) in known
                        .suspects
                        .iter_mut()
                        .filter(|((_, to), _)| called.avoided.contains(to))
                    {
                        (suspect.failures, suspect.ejections, suspect.returns_at) = (0, 0, None);
                    }
                    Service { called, ..known }
                }
                None => Service::new(called, now),
            };
            self.services.insert(id, service);
        }
    }

    /// Sets the open connections by backend. Forgets services that have had none for a long time.
    pub fn set_open(&mut self, now: Instant, open: BTreeMap<Destination, u32>) {
        self.services.retain(|_, service| {
            if service.called.health.max_connections > 0
                || service
                    .called
                    .backends
                    .keys()
                    .any(|to| open.contains_key(to))
            {
                service.last_used = now;
                return true;
            }
            service.totals != Default::default() && now < service.last_used + MEMORY
        });
        self.open = open;
    }

    /// Returns all backends to service.
    pub fn forget_failures(&mut self) {
        self.services
            .values_mut()
            .for_each(|service| service.suspects.clear());
    }

    /// Forgets pods that are gone, whose addresses others may get.
    pub fn retain_clients(&mut self, exists: impl Fn(&Address) -> bool) {
        let stays = |client: &Address| {
            [BackendKey::NODE, BackendKey::OUTSIDE].contains(client) || exists(client)
        };
        for service in self.services.values_mut() {
            service.suspects.retain(|(client, _), _| stays(client));
            service.responses.retain(|client, _| stays(client));
        }
    }

    /// Handles the counts of one [`Outliers::INTERVAL`].
    pub fn observe(&mut self, now: Instant, stats: &BTreeMap<BackendKey, BackendResults>) {
        let mut by_service: BTreeMap<u32, BTreeMap<_, _>> = BTreeMap::new();
        for (key, stats) in stats {
            by_service
                .entry(key.service)
                .or_default()
                .insert((key.client, (key.address, key.port)), *stats);
        }
        for (id, service) in &mut self.services {
            service.observe(now, &by_service.remove(id).unwrap_or_default());
        }
    }

    /// Returns how many new connections backends may get in the next interval. Others have no limit.
    pub fn allowances(&self, now: Instant) -> BTreeMap<BackendKey, u32> {
        let mut all = BTreeMap::new();
        for (
            id,
            Service {
                called, suspects, ..
            },
        ) in &self.services
        {
            for ((client, (address, port)), suspect) in suspects {
                all.extend(
                    suspect
                        .allowance(now)
                        .map(|allowed| (BackendKey::new(*client, *id, *address, *port), allowed)),
                );
            }
            for to in called
                .backends
                .keys()
                .filter(|_| called.health.max_connections > 0)
            {
                let left = called
                    .health
                    .max_connections
                    .saturating_sub(self.open.get(to).copied().unwrap_or_default());
                // Of several services with one backend, the highest limit counts.
                all.entry(BackendKey::limit(to.0, to.1))
                    .and_modify(|other: &mut u32| *other = left.max(*other))
                    .or_insert(left);
            }
        }
        all.into_iter().take(BACKEND_KEYS_LEN as usize).collect()
    }

    /// Returns the services that have connections, errors or ejected backends.
    pub fn reports(&self, now: Instant) -> BTreeMap<NamespacedName, ServiceReport> {
        let reports = self
            .services
            .values()
            .map(|service| (service.called.name.clone(), service.report(now, &self.open)));
        reports
            .filter(|(_, report)| *report != ServiceReport::default())
            .collect()
    }

    /// Returns the accepted connections and the errors of each service since it is known.
    pub fn totals(&self) -> BTreeMap<NamespacedName, (u64, ConnectErrors)> {
        self.services
            .values()
            .map(|service| (service.called.name.clone(), service.totals))
            .collect()
    }

    /// Returns the ejected backends by client and backend, with their services.
    pub fn ejected(
        &self,
        now: Instant,
    ) -> BTreeMap<(IpAddr, SocketAddr), (NamespacedName, EjectionCause)> {
        let mut all = BTreeMap::new();
        for service in self.services.values() {
            let ejected = service
                .ejected(now)
                .map(|(client, to, cause)| ((client.into(), socket_address(to)), cause));
            all.extend(ejected.map(|(key, cause)| (key, (service.called.name.clone(), cause))));
        }
        all
    }
}

fn socket_address((address, port): Destination) -> SocketAddr {
    SocketAddr::new(address.into(), u16::from_be_bytes(port))
}

impl Service {
    fn new(called: CalledService, now: Instant) -> Self {
        let (recent, totals, responses, suspects) = Default::default();
        Self {
            called,
            last_used: now,
            recent,
            totals,
            responses,
            suspects,
        }
    }

    fn observe(&mut self, now: Instant, stats: &BTreeMap<(Address, Destination), BackendResults>) {
        use ConnectResult::{Accepted, Failed, Refused, Responded, Stalled, Unanswered};
        let mut counts = Counts::default();
        for (key @ (client, to), stats) in stats {
            self.last_used = now;
            if stats.get(Responded) > 0 {
                self.responses.insert(*client, now);
            }
            if let Some(cluster) = self
                .called
                .backends
                .get(to)
                .filter(|_| stats.get(Accepted) > 0)
            {
                *counts.accepted.entry(cluster.clone()).or_default() +=
                    stats.get(Accepted).unsigned_abs();
            }
            if stats.server_errors > 0
                || [Refused, Unanswered, Stalled, Failed]
                    .into_iter()
                    .any(|result| stats.get(result) > 0)
            {
                self.suspects
                    .entry(*key)
                    .or_insert_with(|| Suspect::new(now));
            }
        }
        self.responses.retain(|_, at| now < *at + MEMORY);
        let mut to_eject = Vec::new();
        for (key @ (client, to), suspect) in &mut self.suspects {
            let stats = stats.get(key).copied().unwrap_or_default();
            let errors = suspect.settle(&stats, self.responses.contains_key(client));
            counts.errors += errors;
            let evidence = if *client == BackendKey::OUTSIDE {
                ConnectErrors {
                    unanswered: 0,
                    ..errors
                }
            } else {
                errors
            };
            if suspect.is_outlier(now, evidence, stats.get(Accepted), self.called.health.eject_after)
                && !to.0.is_none()
                // A socket selects its own pod before any program knows the client.
                && to.0 != *client
                && !self.called.avoided.contains(to)
            {
                to_eject.push(*key);
            }
        }
        for key in to_eject {
            self.eject(now, key);
        }
        let is_on = self.called.health.eject_after > 0;
        self.suspects.retain(|_, suspect| {
            suspect.returns_at.take_if(|_| !is_on);
            suspect.is_needed(now)
        });
        self.totals.0 += counts.accepted.values().sum::<u64>();
        self.totals.1 += counts.errors;
        if !counts.accepted.is_empty() || counts.errors != ConnectErrors::default() {
            self.recent.push_back((now, counts));
        }
        while self
            .recent
            .pop_front_if(|(at, _)| *at + WINDOW <= now)
            .is_some()
        {}
    }

    /// Ejects a backend for a client, unless too many are.
    fn eject(&mut self, now: Instant, key @ (client, (address, _)): (Address, Destination)) {
        let PassiveHealth {
            ejection_seconds,
            max_ejected_percent,
            ..
        } = self.called.health;
        let of_client = self
            .suspects
            .range((client, Default::default())..)
            .take_while(|((other, _), _)| *other == client);
        let ejected = of_client.filter(|(_, suspect)| suspect.allowance(now).is_some());
        let ejected: BTreeSet<Address> = ejected
            .map(|((_, (address, _)), _)| *address)
            .chain([address])
            .collect();
        if ejected.len() * 100 <= self.called.in_service * usize::from(max_ejected_percent)
            && let Some(suspect) = self.suspects.get_mut(&key)
        {
            let first = Duration::from_secs(ejection_seconds.into());
            suspect.ejections = suspect.ejections.saturating_add(1);
            suspect.returns_at = Some(
                now + first
                    .saturating_mul(suspect.ejections)
                    .min(MAX_EJECTION.max(first)),
            );
            (suspect.failures, suspect.successes) = (0, 0);
        }
    }

    fn ejected(&self, now: Instant) -> impl Iterator<Item = (Address, Destination, EjectionCause)> {
        let ejected = self
            .suspects
            .iter()
            .filter(move |(_, suspect)| suspect.allowance(now).is_some());
        ejected.map(|((client, to), suspect)| (*client, *to, suspect.cause))
    }

    fn report(&self, now: Instant, open: &BTreeMap<Destination, u32>) -> ServiceReport {
        let mut report = ServiceReport::default();
        for (_, Counts { accepted, errors }) in &self.recent {
            report.errors += *errors;
            for (cluster, count) in accepted {
                *report.accepted.entry(cluster.clone()).or_default() += count;
            }
        }
        for (cluster, count) in self
            .called
            .backends
            .iter()
            .filter_map(|(to, cluster)| Some((cluster, open.get(to)?)))
        {
            *report.open.entry(cluster.clone()).or_default() += u64::from(*count);
        }
        for (_, to, cause) in self.ejected(now) {
            if let Some(cluster) = self
                .called
                .backends
                .get(&to)
                .filter(|_| report.ejected.len() < MAX_REPORTED)
            {
                report.ejected.insert(
                    socket_address(to),
                    Ejection {
                        cluster: cluster.clone(),
                        cause,
                    },
                );
            }
        }
        // A service without backends has failures without tries.
        let errors = (report.errors.refused + report.errors.unanswered).max(report.errors.failed);
        let accepted: u64 = report.accepted.values().sum();
        report.has_too_many_errors = (errors >= MIN_ERRORS
            || accepted == 0 && report.errors.failed > 0)
            && errors * 100
                > (errors + accepted) * u64::from(self.called.health.max_errors_percent);
        report
    }
}

impl Suspect {
    fn new(now: Instant) -> Self {
        let (unanswered, failed, failures, successes, ejections, returns_at) = Default::default();
        Self {
            unanswered,
            failed,
            failures,
            successes,
            last_failure: now,
            cause: EjectionCause::Refused,
            ejections,
            returns_at,
        }
    }

    /// Returns the errors that are final after an interval.
    fn settle(&mut self, stats: &BackendResults, expects_responses: bool) -> ConnectErrors {
        let count = |result| stats.get(result).max(0);
        let taken_back = stats.get(ConnectResult::Failed).min(0).saturating_neg();
        ConnectErrors {
            refused: count(ConnectResult::Refused).unsigned_abs(),
            unanswered: self
                .unanswered
                .advance(count(ConnectResult::Unanswered), count(ConnectResult::Late))
                .unsigned_abs(),
            stalled: if expects_responses {
                count(ConnectResult::Stalled).unsigned_abs()
            } else {
                0
            },
            failed: self
                .failed
                .advance(count(ConnectResult::Failed), taken_back)
                .unsigned_abs(),
            server_errors: stats.server_errors,
        }
    }

    /// Adds the results of an interval. Returns whether the backend should be ejected now.
    fn is_outlier(
        &mut self,
        now: Instant,
        errors: ConnectErrors,
        accepted: i64,
        eject_after: u32,
    ) -> bool {
        let causes = [
            (errors.refused, EjectionCause::Refused),
            (errors.unanswered, EjectionCause::Unanswered),
            (errors.stalled, EjectionCause::Stalled),
            (errors.server_errors, EjectionCause::ServerErrors),
        ];
        let failures = causes
            .iter()
            .map(|(count, _)| count)
            .sum::<u64>()
            .cast_signed();
        if self.allowance(now) == Some(0) {
            return false;
        }
        if now >= self.last_failure + PATIENCE || self.failures == 0 {
            (self.failures, self.successes) = (0, 0);
        }
        // A stalled connection was accepted before.
        self.successes = (self.successes + accepted - errors.stalled.cast_signed()).max(0);
        self.failures += failures;
        if let Some((_, cause)) = causes.into_iter().filter(|(count, _)| *count > 0).max() {
            (self.cause, self.last_failure) = (cause, now);
        }
        // On trial, the backend accepts ever more connections before the first ones stall.
        let is_on_trial = self.allowance(now).is_some();
        if self.successes >= self.failures && !(is_on_trial && errors.stalled > 0) {
            self.failures = 0;
        }
        eject_after > 0
            && failures > 0
            && self.failures >= if is_on_trial { 1 } else { eject_after.into() }
    }

    /// How many connections it may get in an interval; `None` if it is in service.
    fn allowance(&self, now: Instant) -> Option<u32> {
        match now.checked_duration_since(self.returns_at?) {
            None => Some(0),
            Some(on_trial) => (on_trial < TRIAL).then(|| 1 << on_trial.as_secs()),
        }
    }

    fn is_needed(&self, now: Instant) -> bool {
        [self.unanswered, self.failed] != [Unsettled::default(); 2]
            || self.failures > 0 && now < self.last_failure + PATIENCE
            || self.returns_at.is_some_and(|at| now < at + MAX_EJECTION)
    }
}
