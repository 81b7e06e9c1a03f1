//! Starts the replicated storage engine of a member, in four phases.
//!
//! ```text
//! bind and identify ─► recover the data directory ─► start Raft and background tasks ─► join the cluster
//! ```

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use openraft::{Config, RaftState, ReadPolicy, SnapshotPolicy};
use tokio::sync::{Notify, SetOnce};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::batch::Request;
use super::bootstrap::{identify, initial_members};
use super::counters::count_leaders;
use super::error::task_failed;
use super::forward::Forwarder;
use super::identity::Identity;
use super::log::LogContext;
use super::membership::run_membership_tasks;
use super::network::Network;
use super::peers::{PeerListener, PeerService, Peers, bind, serve};
use super::proposals::{self, Proposals};
use super::raft_timer;
use super::reads::ReadRounds;
use super::snapshot_policy::SnapshotSchedule;
use super::state_machine::{Shared, StateMachine};
use super::storage::{Storage, open_storage};
use super::tasks::ticks;
use super::types::{Raft, TypeConfig};
use super::{
    Alarm, AlarmKind, Command, Engine, EngineOptions, Inner, OpenError, compaction, contacts,
    corruption, elections, full_disk, leases, log_location,
};
use crate::platform::Platform;
use crate::wal::Wal;

/// How long the only voter of a cluster may take to become the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The upper limit for the heartbeat interval and the election timeout, which is one hour.
const MAX_TIMER_MILLIS: u64 = 3_600_000;

pub(super) async fn open(options: EngineOptions, platform: Platform) -> Result<Engine, OpenError> {
    let config = raft_config(&options)?;
    let (listeners, new_identity) = bind_and_identify(&options, &platform).await?;
    let storage = open_storage(&options, &platform, new_identity).await?;
    let engine = start(config, options, platform, storage).await?;
    if let Err(error) = engine.join_cluster(listeners).await {
        // Ignore any shutdown error, because the error from joining is more informative.
        let _ = engine.shutdown().await;
        return Err(error);
    }

    let status = engine.status();
    info!(
        cluster_id = format!("{:016x}", status.cluster_id),
        member_id = format!("{:016x}", status.member_id),
        is_leader = status.is_leader,
        term = status.term,
        applied_index = status.applied_index,
        revision = engine.read(landbridge_kvstore_store::Store::revision),
        "the store is running"
    );
    Ok(engine)
}

/// Binds the peer listeners. If this member has no log yet, also determines its member ID and
/// cluster ID.
async fn bind_and_identify(
    options: &EngineOptions,
    platform: &Platform,
) -> Result<(Vec<PeerListener>, Option<Identity>), OpenError> {
    let mut listeners = Vec::new();
    for url in &options.peers.listen {
        let listener = bind(url, options.peers.tls.as_ref());
        listeners.push(listener.map_err(|source| OpenError::Listen {
            url: url.to_string(),
            source,
        })?);
    }
    #[cfg(test)]
    if let Some(host) = &platform.simulated {
        listeners.push(PeerListener::simulated(host.listen()));
    }

    let new_identity = if Wal::exists(&*platform.disk, &options.log_dir()) {
        None
    } else {
        log_location::check(&*platform.disk, options)?;
        Some(identify(options, platform).await?)
    };
    Ok((listeners, new_identity))
}

/// Starts Raft on the recovered `storage`, assembles the engine, and spawns the tasks that maintain
/// the store. The engine does not serve other members until it joins the cluster.
async fn start(
    config: Config,
    options: EngineOptions,
    platform: Platform,
    storage: Storage,
) -> Result<Engine, OpenError> {
    let Storage {
        identity,
        shared,
        snapshots,
        context,
        tasks,
        ..
    } = storage;
    let LogContext {
        failure,
        counters,
        stop,
    } = context;

    let tls = options.peers.tls.clone();
    let peers = Peers::new(
        identity,
        tls,
        platform,
        options.election_timeout,
        stop.clone(),
    );
    let state_machine = StateMachine {
        shared: Arc::clone(&shared),
        snapshots: snapshots.clone(),
    };
    let snapshot_damaged = Arc::new(Notify::new());
    let network = Network {
        peers: peers.clone(),
        log: storage.shared_log.clone(),
        snapshot_damaged: Arc::clone(&snapshot_damaged),
    };

    // A failure to start Raft needs no cleanup of the log: openraft drops it, which stops its
    // background writer.
    let raft = Raft::new(
        identity.member_id,
        Arc::new(config),
        network,
        storage.log,
        state_machine,
    )
    .await;
    let raft = raft.map_err(|error| OpenError::Failed {
        reason: task_failed(&error, &failure),
    })?;
    tasks.spawn("raft", shut_down_raft(raft.clone(), stop.clone()));

    let (proposals, queue) = Proposals::new();
    let inner = Inner {
        server_metrics: raft.server_metrics(),
        raft,
        proposals,
        peers,
        read_rounds: ReadRounds::default(),
        membership_change: tokio::sync::Mutex::default(),
        shared,
        snapshots,
        identity,
        options,
        failure,
        log: storage.shared_log,
        needed_log_bytes: storage.needed_log_bytes,
        disk_space: storage.disk_space,
        quota_exceeded: Arc::new(Notify::new()),
        counters,
        is_start_confirmed: AtomicBool::new(false),
        published: SetOnce::new(),
        stop,
        tasks,
    };

    spawn_proposal_task(&inner, queue);
    spawn_quota_alarm_task(&inner);
    spawn_snapshot_task(&inner, snapshot_damaged);
    spawn_housekeeping_tasks(&inner);
    Ok(Engine(Arc::new(inner)))
}

/// Spawns the task that submits queued write requests to the leader in batches.
fn spawn_proposal_task(engine: &Inner, queue: proposals::Queue) {
    let waiters = &engine.shared.waiters;
    let forwarder = Forwarder {
        raft: engine.raft.clone(),
        identity: engine.identity,
        failure: Arc::clone(&engine.failure),
        peers: engine.peers.clone(),
        waiters: Arc::clone(waiters),
        request_timeout: engine.options.request_timeout(),
        heartbeat: engine.options.heartbeat,
        stop: engine.stop.clone(),
    };
    let task = proposals::run(forwarder, Arc::clone(waiters), queue, engine.stop.clone());
    engine.tasks.spawn("proposals", task);
}

/// Spawns the task that raises the `NOSPACE` alarm when the store exceeds its quota.
fn spawn_quota_alarm_task(engine: &Inner) {
    let alarm = Alarm {
        kind: AlarmKind::NoSpace,
        member_id: engine.identity.member_id,
    };
    let task = raise_alarm(
        alarm,
        engine.proposals.clone(),
        Arc::clone(&engine.shared),
        Arc::clone(&engine.quota_exceeded),
        engine.stop.clone(),
    );
    engine.tasks.spawn("alarms", task);
}

/// Spawns the task that takes snapshots and purges the Raft log.
fn spawn_snapshot_task(engine: &Inner, snapshot_damaged: Arc<Notify>) {
    let schedule = SnapshotSchedule {
        raft: engine.raft.clone(),
        peers: engine.peers.clone(),
        log: engine.log.clone(),
        log_bytes: Arc::clone(&engine.needed_log_bytes),
        disk_space: engine.disk_space.clone(),
        snapshots: engine.snapshots.clone(),
        damaged: snapshot_damaged,
        snapshot_requests: engine.options.snapshot_entries,
    };
    let task = schedule.run(engine.shared.applied.subscribe(), engine.stop.clone());
    engine.tasks.spawn("snapshots", task);
}

/// Spawns the tasks that free compacted history, expire leases and count leader changes.
fn spawn_housekeeping_tasks(engine: &Inner) {
    let Inner {
        raft,
        shared,
        stop,
        tasks,
        ..
    } = engine;

    let platform = engine.snapshots.platform.clone();
    let compaction_task = compaction::run(Arc::clone(shared), platform, stop.clone());
    tasks.spawn("compaction", compaction_task);

    let lease_task = leases::run(
        raft.clone(),
        Arc::clone(shared),
        engine.options.election_timeout,
        stop.clone(),
    );
    tasks.spawn("leases", lease_task);

    let counters = Arc::clone(&engine.counters);
    let leader_task = count_leaders(raft.server_metrics(), counters, stop.clone());
    tasks.spawn("leaders", leader_task);
}

/// Proposes to raise `alarm` whenever `alarm_requested` is notified, until `stop` is cancelled.
async fn raise_alarm(
    alarm: Alarm,
    proposals: Proposals,
    shared: Arc<Shared>,
    alarm_requested: Arc<Notify>,
    stop: CancellationToken,
) {
    let raising = async {
        loop {
            alarm_requested.notified().await;
            if shared.state().alarms.iter().any(|raised| raised == alarm) {
                continue;
            }

            warn!(
                "the store has reached its quota: it refuses writes until space is freed and the alarm is disarmed"
            );
            let command = Command::Alarm {
                alarm,
                raised: true,
            };
            let request = Request {
                command,
                auth_revision: 0,
            };
            // Ignore a failure to raise the alarm, because the next write that the store refuses
            // triggers another attempt.
            drop(proposals.propose(request).await);
        }
    };

    tokio::select! {
        biased;
        () = stop.cancelled() => {}
        () = raising => {}
    }
}

/// Shuts down openraft when the engine stops, or when its last handle is dropped.
async fn shut_down_raft(raft: Raft, stop: CancellationToken) {
    stop.cancelled().await;
    // The shutdown result is ignored, because openraft stops in either case.
    let _ = raft.shutdown().await;
}

impl Engine {
    /// Creates the cluster if it is new, and starts serving other members. If this member is the
    /// only voter, also waits until it has become the leader.
    async fn join_cluster(&self, listeners: Vec<PeerListener>) -> Result<(), OpenError> {
        // Append the initial membership entry before serving other members, because
        // `may_have_lost_data` depends on it: a log that contains only this entry indicates that
        // the member's disk may have been wiped.
        self.append_initial_members().await?;
        self.spawn_peer_tasks(listeners);
        if self.is_only_voter().await? {
            self.wait_until_leading().await?;
        }
        if self.0.options.corrupt_checks.at_start {
            self.check_at_start().await?;
        }
        Ok(())
    }

    async fn append_initial_members(&self) -> Result<(), OpenError> {
        let Inner {
            raft,
            identity,
            options,
            ..
        } = &*self.0;
        if raft
            .is_initialized()
            .await
            .map_err(|error| self.start_failed(&error))?
        {
            return Ok(());
        }

        let members = initial_members(options, *identity);
        if members.is_empty() {
            return Ok(());
        }
        // Every initial member appends the same first membership entry to its own log, which
        // openraft allows.
        match raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(self.start_failed(&error)),
        }
    }

    /// Spawns the gRPC server for other members, and the periodic tasks that monitor the cluster.
    /// The tasks hold only weak references, so they do not keep the engine alive.
    fn spawn_peer_tasks(&self, listeners: Vec<PeerListener>) {
        let Inner {
            tasks,
            stop,
            options,
            ..
        } = &*self.0;
        if !listeners.is_empty() {
            let serving = serve(
                listeners,
                PeerService::new(self),
                options.election_timeout,
                stop.clone(),
            );
            tasks.spawn("peers", serving);
        }
        if let Some(interval) = options.corrupt_checks.every {
            tasks.spawn(
                "corruption checks",
                corruption::run(Arc::downgrade(&self.0), interval, stop.clone()),
            );
        }

        // Give all heartbeat timers the same start time, so that their tasks share one wake-up.
        let start = Instant::now();
        let heartbeats = || ticks(start, options.heartbeat);
        let membership = run_membership_tasks(Arc::downgrade(&self.0), heartbeats(), stop.clone());
        tasks.spawn("membership", membership);
        tasks.spawn(
            "contacts",
            contacts::run(Arc::downgrade(&self.0), heartbeats(), stop.clone()),
        );
        let elections = elections::run(
            Arc::downgrade(&self.0),
            options.election_timeout,
            stop.clone(),
        );
        tasks.spawn("elections", elections);
        tasks.spawn(
            "raft timer",
            raft_timer::run(self.0.raft.clone(), stop.clone()),
        );
        tasks.spawn(
            "full disk",
            full_disk::run(Arc::downgrade(&self.0), heartbeats(), stop.clone()),
        );
    }

    async fn is_only_voter(&self) -> Result<bool, OpenError> {
        let local_id = self.0.identity.member_id;
        // Read the membership from the Raft state, because the copy in openraft's metrics may be
        // slightly out of date.
        let is_only_voter = move |state: &RaftState<TypeConfig>| {
            state
                .membership_state
                .effective()
                .voter_ids()
                .eq([local_id])
        };
        self.0
            .raft
            .with_raft_state(is_only_voter)
            .await
            .map_err(|error| self.start_failed(&error))
    }

    /// Starts an election in a single-voter cluster, and waits up to [`LEADER_TIMEOUT`] until this
    /// member is ready to serve clients as the leader.
    async fn wait_until_leading(&self) -> Result<(), OpenError> {
        let Inner { raft, shared, .. } = &*self.0;
        raft.trigger()
            .elect(false)
            .await
            .map_err(|error| self.start_failed(&error))?;

        let deadline = Instant::now() + LEADER_TIMEOUT;
        let no_leader = || OpenError::NoLeader {
            waited: LEADER_TIMEOUT,
        };

        // Retry a linearizable read until it succeeds, which shows that the election is won.
        loop {
            match timeout_at(deadline, raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
                Ok(Ok(_)) => break,
                Ok(Err(RaftError::Fatal(error))) => return Err(self.start_failed(&error)),
                Ok(Err(_)) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                Ok(Err(_)) | Err(_) => return Err(no_leader()),
            }
        }

        // Wait until the leader tracks lease deadlines, which it starts to do only after all log
        // entries from earlier terms are applied.
        let mut applied = shared.applied.subscribe();
        while !shared.has_clock() {
            // The channel cannot close during this wait, because its sender lives as long as this
            // engine.
            let _ = timeout_at(deadline, applied.changed())
                .await
                .map_err(|_| no_leader())?;
        }

        // Wait until openraft's metrics, which lag behind, also show the new leader. Otherwise the
        // first client could be told that there is no leader.
        let mut metrics = raft.metrics();
        while !metrics.borrow_watched().state.is_leader()
            || metrics.borrow_watched().current_leader.is_none()
        {
            let changed = timeout_at(deadline, metrics.changed())
                .await
                .map_err(|_| no_leader())?;
            changed.map_err(|_| no_leader())?;
        }
        Ok(())
    }

    fn start_failed(&self, error: &dyn std::error::Error) -> OpenError {
        OpenError::Failed {
            reason: task_failed(error, &self.0.failure),
        }
    }
}

/// Returns the shortest and the longest election timeout for openraft, in milliseconds.
///
/// An openraft follower waits for the longest timeout plus a random timeout. It therefore stands
/// for election 1.25 to 1.5 times `election_timeout` after the last heartbeat, unless the
/// `elections` module starts an election first. Other members have to vote within the shortest
/// timeout, which must also be longer than the heartbeat interval.
fn raft_timeouts(election_timeout: u64, heartbeat: u64) -> (u64, u64) {
    let shortest = (election_timeout / 2).max(heartbeat + 1);
    (shortest, (election_timeout / 4 * 3).max(shortest + 1))
}

/// Validates the timing and snapshot options, and builds the openraft configuration from them.
fn raft_config(options: &EngineOptions) -> Result<Config, OpenError> {
    let invalid = |reason: String| OpenError::Options { reason };
    let millis = |duration: Duration, name: &str| {
        u64::try_from(duration.as_millis())
            .ok()
            .filter(|millis| (1..=MAX_TIMER_MILLIS).contains(millis))
            .ok_or_else(|| invalid(format!("{name} is {duration:?}, set it to 1 ms to 1 h")))
    };

    let election_timeout = millis(options.election_timeout, "election_timeout")?;
    let heartbeat = millis(options.heartbeat, "heartbeat")?;
    if heartbeat >= election_timeout {
        return Err(invalid(format!(
            "heartbeat is {heartbeat} ms, set it to less than election_timeout"
        )));
    }
    let (shortest, longest) = raft_timeouts(election_timeout, heartbeat);
    if options.snapshot_entries == 0 {
        return Err(invalid(
            "snapshot_entries is 0, set it to 1 or more".to_owned(),
        ));
    }

    let config = Config {
        cluster_name: options.cluster.token.clone(),
        heartbeat_interval: heartbeat,
        election_timeout_min: shortest,
        election_timeout_max: longest,
        // Pre-voting keeps a reconnecting member from deposing a leader that the other members
        // still accept.
        enable_pre_vote: Some(true),
        // A leader that restarts has to be elected again. Its state may lack writes that it
        // acknowledged before the restart, because the commit index is not written to disk
        // immediately.
        enable_leader_restore: Some(false),
        // Disable openraft's snapshots and log purging, because `snapshot_policy` schedules both.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: options.snapshot_entries.saturating_mul(2),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|error| invalid(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeouts_are_longer_than_a_heartbeat_interval() {
        assert_eq!(raft_timeouts(1000, 100), (500, 750));
        for (election_timeout, heartbeat) in [(2, 1), (50, 10), (100, 90), (3_600_000, 1)] {
            let (shortest, longest) = raft_timeouts(election_timeout, heartbeat);
            assert!(
                heartbeat < shortest && shortest < longest,
                "{election_timeout} {heartbeat}"
            );
        }
    }
}
