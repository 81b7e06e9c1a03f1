//! Runs members, clients and faults together, and then checks the history.

use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use landbridge_kvstore_store::{KeyRange, RangeRequest, Store};
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, timeout};

use super::check;
use super::load::{History, client, compactor, keeper, watch};
use super::members::Members;
use super::plan::{MEMBERS, Phase};
use crate::engine::Engine;

const CLIENTS: usize = 3;
/// A cluster has to answer within this simulated time after a fault. That is enough for a few elections.
const RECOVERS_WITHIN: Duration = Duration::from_secs(20);
/// Limit for a whole run in simulated time.
const ENDS_WITHIN: Duration = Duration::from_mins(10);

/// Statistics of one or more runs.
#[derive(Clone, Debug, Default)]
pub(super) struct Summary {
    seeds: usize,
    operations: usize,
    open: usize,
    revisions: usize,
    leases: usize,
    compactions: u64,
    simulated: Duration,
    slowest_recovery: Duration,
}

impl Summary {
    pub(super) fn add(&mut self, other: &Self) {
        self.seeds += other.seeds;
        self.operations += other.operations;
        self.open += other.open;
        self.revisions += other.revisions;
        self.leases += other.leases;
        self.compactions += other.compactions;
        self.simulated += other.simulated;
        self.slowest_recovery = self.slowest_recovery.max(other.slowest_recovery);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            seeds,
            operations,
            open,
            revisions,
            leases,
            compactions,
            simulated,
            slowest_recovery,
        } = self;
        write!(
            formatter,
            "{seeds} seeds, {operations} operations ({open} open), {revisions} revisions, {leases} leases, \
             {compactions} compactions in {simulated:?} of simulated time; the slowest recovery took {slowest_recovery:?}"
        )
    }
}

/// Runs a simulation in this thread.
///
/// # Errors
/// The error of the simulation, or a timeout.
pub(super) fn in_simulation<T>(
    seed: u64,
    simulation: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    // This seeds all random numbers that the engine takes from this thread.
    fastrand::seed(seed);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let outcome =
        LocalSet::new().block_on(&runtime, async { timeout(ENDS_WITHIN, simulation).await });
    outcome.unwrap_or_else(|_| {
        Err(format!(
            "the simulation does not end within {ENDS_WITHIN:?}"
        ))
    })
}

/// Runs a seed with these faults.
///
/// # Errors
/// The first violation.
pub(super) fn run(seed: u64, phases: Vec<Phase>) -> Result<Summary, String> {
    in_simulation(seed, simulate(seed, phases))
}

async fn simulate(seed: u64, phases: Vec<Phase>) -> Result<Summary, String> {
    let begin = Instant::now();
    let mut members = Members::start(seed).await?;
    let history = Rc::new(History::default());
    let running = || members.running.clone();
    for number in 0..CLIENTS {
        tokio::task::spawn_local(client(seed, number, running(), Rc::clone(&history)));
    }
    for member in 0..MEMBERS {
        tokio::task::spawn_local(watch(member, running(), Rc::clone(&history)));
    }
    tokio::task::spawn_local(keeper(seed, running(), Rc::clone(&history)));
    tokio::task::spawn_local(compactor(seed, running(), Rc::clone(&history)));
    let mut slowest_recovery = Duration::ZERO;
    for phase in phases {
        members.inject(phase.fault).await?;
        sleep(phase.lasts).await;
        members.heal().await?;
        let recovered = wait_for_answers(&history, phase.after).await;
        let recovered =
            recovered.map_err(|error| format!("after {phase:?}: {error}: {members}"))?;
        slowest_recovery = slowest_recovery.max(recovered);
    }
    history.is_over.set(true);
    // Leases may still expire. Wait until all members and watchers have the same revision.
    let engines = loop {
        let revision = |engine: &Engine| engine.read(Store::revision);
        let seen = |revision| {
            history
                .watches
                .iter()
                .all(|seen| seen.borrow().newest == revision)
        };
        match members.converged() {
            Some(engines) if seen(revision(&engines[0])) => break engines,
            _ => sleep(Duration::from_millis(20)).await,
        }
    };
    let seen: Vec<_> = history.watches.iter().map(|seen| seen.borrow()).collect();
    let log = check::log_of(seen.iter().map(|seen| &**seen))?;
    drop(seen);
    check::check(&history, &log)?;
    let expected = check::last(&log);
    let revision = log.last_key_value().map_or(1, |last| *last.0);
    let all = RangeRequest {
        revision,
        ..RangeRequest::new(KeyRange::From(Bytes::from_static(b"\0")))
    };
    let mut hashes = Vec::new();
    for (number, engine) in engines.iter().enumerate() {
        let found = engine
            .read(|store| store.range(&all))
            .map_err(|error| error.to_string())?;
        if !found.kvs.iter().eq(expected.values()) {
            return Err(format!(
                "member {number} has {found:?} at {revision}, but the events result in {expected:?}"
            ));
        }
        hashes.push(
            engine
                .read(|store| store.hash_kv(revision))
                .map_err(|error| error.to_string())?,
        );
    }
    if hashes.windows(2).any(|pair| pair[0] != pair[1]) {
        return Err(format!("the members have different histories: {hashes:?}"));
    }
    Ok(summary(&history, &log, begin, slowest_recovery))
}

fn summary(
    history: &History,
    log: &check::Log,
    begin: Instant,
    slowest_recovery: Duration,
) -> Summary {
    let operations = history.operations.borrow();
    Summary {
        seeds: 1,
        operations: operations.len(),
        open: operations
            .iter()
            .filter(|operation| operation.answer.is_none())
            .count(),
        revisions: log.len(),
        leases: history.leases.borrow().len(),
        compactions: history.compactions.get(),
        simulated: begin.elapsed(),
        slowest_recovery,
    }
}

/// Waits for a number of answers. Returns the time until the first one.
async fn wait_for_answers(history: &History, answers: usize) -> Result<Duration, String> {
    let begin = Instant::now();
    let before = history.answers();
    let mut first = None;
    while history.answers() < before + answers {
        if history.answers() > before {
            first.get_or_insert_with(|| begin.elapsed());
        }
        if begin.elapsed() > RECOVERS_WITHIN {
            return Err(format!(
                "the clients did not get {answers} answers within {RECOVERS_WITHIN:?}"
            ));
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(first.unwrap_or_else(|| begin.elapsed()))
}
