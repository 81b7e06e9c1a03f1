//! The members of a simulated cluster, and the faults that are injected.

use std::fmt;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout};

use super::network::Net;
use super::plan::{Fault, MEMBERS, Target};
use super::{HEALTHY_DISK, Host};
use crate::engine::{
    ClusterOptions, ClusterState, Engine, EngineOptions, InitialMember, OpenError, PeerOptions,
};
use crate::platform::{Clock, Platform};
use crate::wal::disk::memory::{Loss, MemoryDisk};
use crate::wal::{Preallocation, WalOptions};

/// A clock that tests can set forward and back.
#[derive(Debug, Default)]
pub(super) struct JumpingClock {
    ahead_seconds: AtomicI64,
}

impl Clock for JumpingClock {
    fn now(&self) -> std::time::Instant {
        // Not near the zero of `Instant`, so that the clock can go back.
        let now = Instant::now().into_std() + Duration::from_hours(24);
        let ahead = self.ahead_seconds.load(Ordering::Relaxed);
        let by = Duration::from_secs(ahead.unsigned_abs());
        if ahead < 0 {
            now.checked_sub(by).unwrap()
        } else {
            now + by
        }
    }
}

/// The running engines, for clients.
pub(super) type Running = Arc<Mutex<[Option<Engine>; MEMBERS]>>;

pub(super) struct Members {
    net: Net,
    rng: fastrand::Rng,
    all: Vec<Member>,
    /// The place of a removed member, and its old ID.
    removed: Option<(usize, u64)>,
    /// The member that lost its disk and has not been replaced yet.
    without_disk: Option<usize>,
    pub(super) running: Running,
}

struct Member {
    options: EngineOptions,
    disk: MemoryDisk,
    clock: Arc<JumpingClock>,
    host: Host,
}

/// A change of the membership may take this long in simulated time.
const CHANGES_WITHIN: Duration = Duration::from_secs(30);
/// Long enough for a member to join if nothing stops it.
const JOIN_TIME: Duration = Duration::from_secs(10);

fn name(number: usize) -> String {
    format!("member-{number}")
}

impl Members {
    pub(super) async fn start(seed: u64) -> Result<Self, String> {
        let net = Net::new(seed ^ 0x6e65_7477_6f72_6b73);
        let initial: Vec<InitialMember> = (0..MEMBERS)
            .map(|number| InitialMember {
                name: name(number),
                peer_urls: vec![format!("http://{}:2380", name(number))],
            })
            .collect();
        let mut rng = fastrand::Rng::with_seed(seed ^ 0x006d_656d_6265_7273);
        let member = |number: usize| Member {
            options: EngineOptions {
                name: name(number),
                cluster: ClusterOptions {
                    initial: initial.clone(),
                    state: ClusterState::New,
                    ..ClusterOptions::default()
                },
                peers: PeerOptions {
                    listen: Vec::new(),
                    advertise: initial[number].peer_urls.clone(),
                    tls: None,
                },
                client_urls: vec![format!("http://{}:2379", name(number))],
                wal: WalOptions {
                    segment_bytes: 8 << 10,
                    spares: 1,
                },
                // Few, so that a member that was down for a while gets a snapshot.
                snapshot_entries: 40,
                heartbeat: Duration::from_millis(200),
                strict_reconfig_check: Some(Duration::ZERO),
                ..EngineOptions::new("/data")
            },
            disk: MemoryDisk::default(),
            clock: Arc::default(),
            host: Host::new(net.clone(), name(number), rng.u64(..)),
        };
        let all = (0..MEMBERS).map(member).collect();
        let mut this = Self {
            net,
            rng,
            all,
            removed: None,
            without_disk: None,
            running: Arc::default(),
        };
        this.start_missing().await?;
        Ok(this)
    }

    /// Starts a member. The caller adds it to those that run.
    fn open(&self, number: usize) -> impl Future<Output = Result<Engine, OpenError>> + use<> {
        let member = &self.all[number];
        let platform = Platform {
            disk: Arc::new(member.disk.clone()),
            clock: Arc::<JumpingClock>::clone(&member.clock),
            preallocation: Preallocation::OnDemand,
            simulated: Some(Arc::new(member.host.clone())),
        };
        Engine::open_on(member.options.clone(), platform)
    }

    async fn start_missing(&mut self) -> Result<(), String> {
        let missing: Vec<usize> = (0..MEMBERS)
            .filter(|number| self.engine(*number).is_none() && self.without_disk != Some(*number))
            .collect();
        let started =
            futures_util::future::join_all(missing.iter().map(|number| self.open(*number))).await;
        for (number, engine) in missing.into_iter().zip(started) {
            let engine = engine.map_err(|error| {
                let known: Vec<_> = (0..MEMBERS)
                    .filter_map(|other| Some(self.engine(other)?.members()))
                    .collect();
                format!("member {number} does not start: {error:?}: {self}, {known:?}")
            })?;
            self.running.lock().unwrap()[number] = Some(engine);
        }
        Ok(())
    }

    /// Sets the minimum latency between members.
    pub(super) fn set_latency(&self, min: Duration) {
        self.net.set_min_latency(min);
    }

    /// Limits the bandwidth of each connection, in bytes per second.
    pub(super) fn set_bandwidth(&self, bandwidth: u32) {
        self.net.set_bandwidth(bandwidth);
    }

    pub(super) fn engine(&self, number: usize) -> Option<Engine> {
        self.running.lock().unwrap()[number].clone()
    }

    pub(super) fn resolve(&self, target: Target) -> usize {
        match target {
            Target::Member(number) => number,
            Target::Leader => {
                let leads =
                    |number: &usize| self.engine(*number).is_some_and(|engine| engine.leads());
                (0..MEMBERS)
                    .filter(leads)
                    .max_by_key(|number| self.engine(*number).map(|engine| engine.term()))
                    .unwrap_or(0)
            }
        }
    }

    /// Kills a process, or cuts the power of its machine if there is a `loss`.
    fn crash(&mut self, number: usize, loss: Option<Loss>) {
        let Some(engine) = self.running.lock().unwrap()[number].take() else {
            return;
        };
        let member = &mut self.all[number];
        let left = match loss {
            Some(loss) => member.disk.after_crash(loss),
            None => member.disk.after_kill(),
        };
        // The engine still runs, but must not change anything any more.
        member.disk.power_off();
        member.disk = left;
        self.net.remove(&name(number), loss.is_some());
        engine.0.stop.cancel();
    }

    fn random_loss(&mut self) -> Loss {
        if self.rng.bool() {
            Loss::Whole
        } else {
            Loss::Part(self.rng.u64(..))
        }
    }

    pub(super) async fn inject(&mut self, fault: Fault) -> Result<(), String> {
        match fault {
            Fault::Kill(target) => self.crash(self.resolve(target), None),
            Fault::PowerLoss(target) => {
                let loss = self.random_loss();
                self.crash(self.resolve(target), Some(loss));
            }
            Fault::PowerLossOfAll => {
                for number in 0..MEMBERS {
                    let loss = self.random_loss();
                    self.crash(number, Some(loss));
                }
            }
            Fault::Stop(target) => {
                let number = self.resolve(target);
                let engine = self.running.lock().unwrap()[number].take();
                if let Some(engine) = engine {
                    engine.shutdown().await.map_err(|error| error.to_string())?;
                    self.net.remove(&name(number), false);
                }
            }
            Fault::LoseDisk {
                number,
                state,
                with_outage,
            } => {
                return self.lose_disk(number, state, with_outage).await;
            }
            Fault::CutOff(target) | Fault::Mute(target) | Fault::Deaf(target) => {
                let one = self.resolve(target);
                for other in (0..MEMBERS).filter(|other| *other != one) {
                    if !matches!(fault, Fault::Deaf(_)) {
                        self.net.block(&name(one), &name(other));
                    }
                    if !matches!(fault, Fault::Mute(_)) {
                        self.net.block(&name(other), &name(one));
                    }
                }
            }
            Fault::Cable(cable) => {
                let one = name(cable);
                let other = name((cable + 1) % MEMBERS);
                self.net.block(&one, &other);
                self.net.block(&other, &one);
            }
            Fault::SlowDisk(target, max) => {
                self.all[self.resolve(target)].host.set_disk_latency(max);
            }
            Fault::HangingDisk(target) => {
                self.all[self.resolve(target)].host.set_disk_hanging(true);
            }
            Fault::FullDisk(target) => self.all[self.resolve(target)].disk.set_capacity(Some(0)),
            Fault::ClockJump(target, seconds) => {
                let clock = &self.all[self.resolve(target)].clock;
                clock.ahead_seconds.fetch_add(seconds, Ordering::Relaxed);
            }
            Fault::Replace(number) => return self.remove(number).await,
            Fault::MoveLeader(to) => {
                let from = self.resolve(Target::Leader);
                if let (Some(from), Some(to)) = (self.engine(from), self.engine(to)) {
                    // The target may refuse because it is far behind.
                    let _ = from.move_leader(to.0.identity.member_id).await;
                }
            }
        }
        Ok(())
    }

    /// A member loses its disk and starts again with an empty one, which the cluster has to refuse.
    async fn lose_disk(
        &mut self,
        number: usize,
        state: ClusterState,
        with_outage: bool,
    ) -> Result<(), String> {
        self.all_published().await?;
        if with_outage {
            // From here on only the other two acknowledge writes.
            let behind = (number + 1) % MEMBERS;
            for other in (0..MEMBERS).filter(|other| *other != behind) {
                self.net.block(&name(behind), &name(other));
                self.net.block(&name(other), &name(behind));
            }
            sleep(Duration::from_secs(5)).await;
            self.crash((number + 2) % MEMBERS, None);
        }
        self.crash(number, Some(Loss::Whole));
        self.net.heal();
        self.all[number].disk = MemoryDisk::default();
        let former = std::mem::replace(&mut self.all[number].options.cluster.state, state);
        match timeout(JOIN_TIME, self.open(number)).await {
            // If this loses writes, the checks find out.
            Ok(Ok(engine)) => self.running.lock().unwrap()[number] = Some(engine),
            Ok(Err(_)) | Err(_) => self.without_disk = Some(number),
        }
        self.all[number].options.cluster.state = former;
        Ok(())
    }

    /// Waits until every member knows that all have started.
    async fn all_published(&self) -> Result<(), String> {
        let deadline = Instant::now() + CHANGES_WITHIN;
        let has_all = |number: usize| {
            let members = self
                .engine(number)
                .map_or_default(|engine| engine.members());
            members
                .iter()
                .filter(|member| !member.client_urls.is_empty())
                .count()
                == MEMBERS
        };
        while !(0..MEMBERS).all(has_all) {
            if Instant::now() > deadline {
                return Err(format!("not all members publish their client URLs: {self}"));
            }
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Removes a member with its machine and disk.
    async fn remove(&mut self, number: usize) -> Result<(), String> {
        let by = self
            .engine((number + 1) % MEMBERS)
            .ok_or("the next member is down")?;
        let urls = &self.all[number].options.peers.advertise;
        let members = by.members();
        let Some(member) = members.iter().find(|member| member.peer_urls == *urls) else {
            return Ok(());
        };
        let id = member.id;
        let deadline = Instant::now() + CHANGES_WITHIN;
        // The change may have been made although the answer was lost.
        while by.remove_member(id).await.is_err()
            && by.members().iter().any(|member| member.id == id)
        {
            if Instant::now() > deadline {
                return Err(format!("member {number} cannot be removed: {self}"));
            }
            sleep(Duration::from_millis(200)).await;
        }
        if let Some(engine) = self.running.lock().unwrap()[number].take() {
            engine.0.stop.cancel();
        }
        self.net.remove(&name(number), true);
        let member = &mut self.all[number];
        member.disk.power_off();
        member.disk = MemoryDisk::default();
        member.options.cluster.state = ClusterState::Existing;
        self.removed = Some((number, id));
        Ok(())
    }

    /// Adds a new member in the place of the removed one.
    async fn add(&mut self, number: usize, former: u64) -> Result<(), String> {
        let by = self
            .engine((number + 1) % MEMBERS)
            .ok_or("the next member is down")?;
        let urls = self.all[number].options.peers.advertise.clone();
        let deadline = Instant::now() + CHANGES_WITHIN;
        while by.add_member(urls.clone(), false).await.is_err()
            && !by
                .members()
                .iter()
                .any(|member| member.peer_urls == urls && member.id != former)
        {
            if Instant::now() > deadline {
                return Err(format!("member {number} cannot be added: {self}"));
            }
            sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }

    /// Ends all faults and starts missing members. Clocks are not reset.
    pub(super) async fn heal(&mut self) -> Result<(), String> {
        self.net.heal();
        for member in &self.all {
            member.host.set_disk_latency(HEALTHY_DISK);
            member.host.set_disk_hanging(false);
            member.disk.set_capacity(None);
        }
        if let Some(number) = self.without_disk {
            self.start_missing().await?;
            self.remove(number).await?;
            self.without_disk = None;
        }
        if let Some((number, former)) = self.removed.take() {
            self.add(number, former).await?;
        }
        self.start_missing().await
    }

    /// The engines, if all members have applied the same entries.
    pub(super) fn converged(&self) -> Option<Vec<Engine>> {
        let engines: Vec<Engine> = (0..MEMBERS)
            .filter_map(|number| self.engine(number))
            .collect();
        let mut applied = engines
            .iter()
            .map(|engine| *engine.0.shared.applied.borrow());
        let first = applied.next()?;
        (engines.len() == MEMBERS && applied.all(|applied| applied == first)).then_some(engines)
    }
}

impl fmt::Display for Members {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for number in 0..MEMBERS {
            let Some(engine) = self.engine(number) else {
                write!(formatter, "[{number} is down]")?;
                continue;
            };
            let metrics = engine.0.raft.metrics();
            let metrics = metrics.borrow_watched().clone();
            let leader = metrics.current_leader.map(|leader| leader >> 48);
            write!(
                formatter,
                "[{number} {:x}: {:?} of {leader:x?} in term {}, log {:?}, applied {:?}]",
                engine.0.identity.member_id >> 48,
                metrics.state,
                metrics.current_term,
                metrics.last_log_index,
                metrics.last_applied.map(|last| last.index),
            )?;
        }
        Ok(())
    }
}
