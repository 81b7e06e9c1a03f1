//! Simulated clusters: several engines in one thread, with disks, network and time in memory.
//!
//! Time advances only while all tasks wait, so that a test simulates minutes in moments.
//!
//! ```text
//! seed ─► plan ─► faults ──────► members: Engine ─┬─► MemoryDisk: loses unsynced data
//!          └────► clients, watchers ──┘           └─► Net: delays, partitions, closed connections
//!                       └─► History ─► check
//! ```
//!
//! Real are the engine with its log and snapshots, openraft, and gRPC between members. Simulated are files,
//! sockets and the clock. The writer of the log is a task instead of a thread.
//!
//! A seed determines the faults, the requests of the clients, the latency of network and disks, the data that
//! a power failure loses, and openraft's random numbers. It does not determine in which order Tokio wakes
//! tasks that wait for the same `watch` channel, nor where a `select!` in tonic's server starts: these use
//! random numbers of Tokio's runtime, which has a seed only in a build with `--cfg tokio_unstable`. So a seed
//! that failed usually fails again, but not always at the same moment.
//!
//! `LANDBRIDGE_SIMULATION_SEEDS` is the number of seeds to run, and `LANDBRIDGE_SIMULATION_FIRST_SEED` the
//! first of them.

mod check;
mod load;
mod members;
mod network;
mod plan;
mod run;
mod runtime;

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use landbridge_kvstore_store::PutRequest;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::Command;
use crate::planted::{PlantedBug, plant};
use crate::platform::{Connection, SimulatedHost};
use network::Net;
pub(super) use runtime::Runtime;

/// The host of a simulated member. Cheap to clone.
#[derive(Clone)]
struct Host(Arc<HostState>);

struct HostState {
    net: Net,
    name: String,
    disk: Mutex<DiskLatency>,
    is_disk_hanging: watch::Sender<bool>,
}

struct DiskLatency {
    rng: fastrand::Rng,
    max: Duration,
}

impl fmt::Debug for Host {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.name)
    }
}

impl Host {
    fn new(net: Net, name: String, seed: u64) -> Self {
        let disk = DiskLatency {
            rng: fastrand::Rng::with_seed(seed),
            max: HEALTHY_DISK,
        };
        Self(Arc::new(HostState {
            net,
            name,
            disk: Mutex::new(disk),
            is_disk_hanging: watch::Sender::new(false),
        }))
    }

    fn set_disk_latency(&self, max: Duration) {
        self.0
            .disk
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .max = max;
    }

    fn set_disk_hanging(&self, is_hanging: bool) {
        self.0.is_disk_hanging.send_replace(is_hanging);
    }
}

#[tonic::async_trait]
impl SimulatedHost for Host {
    fn listen(&self) -> mpsc::UnboundedReceiver<Box<dyn Connection>> {
        self.0.net.listen(&self.0.name)
    }

    async fn dial(&self, urls: &[String]) -> io::Result<Box<dyn Connection>> {
        let url = urls.first().ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(
            self.0.net.dial(&self.0.name, network::host(url)).await?,
        ))
    }

    async fn write_to_disk(&self) {
        let latency = {
            let mut disk = self.0.disk.lock().unwrap_or_else(PoisonError::into_inner);
            let max = u64::try_from(disk.max.as_micros()).unwrap_or(u64::MAX);
            Duration::from_micros(disk.rng.u64(50..max))
        };
        sleep(latency).await;
        self.0
            .is_disk_hanging
            .subscribe()
            .wait_for(|is_hanging| !is_hanging)
            .await
            .unwrap();
    }
}

/// Maximum latency of a healthy disk.
const HEALTHY_DISK: Duration = Duration::from_millis(3);

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

/// Runs one thread per processor. Each seed runs in one thread.
#[test]
fn histories_are_linearizable_despite_faults() {
    let first = number("LANDBRIDGE_SIMULATION_FIRST_SEED", 1);
    let end = first
        + number(
            "LANDBRIDGE_SIMULATION_SEEDS",
            landbridge_lab::by_size(6, 40),
        );
    let next = std::sync::atomic::AtomicU64::new(first);
    let errors = Mutex::new(Vec::new());
    let total = Mutex::new(run::Summary::default());
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while errors.lock().unwrap().is_empty() {
                    let seed = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    if seed >= end {
                        return;
                    }
                    match run::run(seed, plan::phases(seed)) {
                        Ok(summary) => total.lock().unwrap().add(&summary),
                        Err(error) => errors.lock().unwrap().push((seed, error)),
                    }
                }
            });
        }
    });
    println!(
        "seeds {first} to {}: {}",
        end - 1,
        total.into_inner().unwrap()
    );
    if let Some((seed, error)) = errors.into_inner().unwrap().first() {
        panic!("seed {seed} (LANDBRIDGE_SIMULATION_FIRST_SEED={seed}): {error}");
    }
}

/// A member that starts without its data has forgotten its votes and the writes that it acknowledged.
#[test]
fn acknowledged_writes_survive_lost_disks() {
    for seed in 1..=landbridge_lab::by_size(2, 10) {
        if let Err(error) = run::run(seed, plan::lost_disks(seed)) {
            panic!("seed {seed}: {error}");
        }
    }
}

#[test]
fn a_seed_determines_the_faults() {
    let faults = |seed| {
        plan::phases(seed)
            .into_iter()
            .map(|phase| phase.fault)
            .collect::<Vec<_>>()
    };
    assert_eq!(faults(7), faults(7));
    assert_ne!(faults(7), faults(8));
}

/// A busy machine answers late. Its connections must not be closed for that, because calls in progress would
/// be lost.
#[test]
fn members_that_answer_late_keep_their_connections() {
    let writes = async {
        let members = members::Members::start(1).await?;
        members.set_latency(Duration::from_millis(150));
        for count in 0..30 {
            let engine = members
                .engine(count % plan::MEMBERS)
                .ok_or("a member is down")?;
            let key = format!("key/{count}").into();
            let put = PutRequest {
                key,
                ..PutRequest::default()
            };
            let answer = engine.propose(Command::Put(put)).await;
            answer.map_err(|error| format!("write {count}: {error}: {members}"))?;
        }
        Ok(())
    };
    run::in_simulation(1, writes).unwrap();
}

/// Keep-alives wait behind the data of a snapshot. The connection must not be closed for that.
#[test]
fn a_snapshot_arrives_over_a_slow_link() {
    let transfer = async {
        let mut members = members::Members::start(1).await?;
        members
            .inject(plan::Fault::Kill(plan::Target::Member(2)))
            .await?;
        for count in 0..60 {
            let engine = members.engine(count % 2).ok_or("a member is down")?;
            let key = format!("key/{count}").into();
            let value = vec![b'x'; 20_000].into();
            let put = PutRequest {
                key,
                value,
                ..PutRequest::default()
            };
            engine
                .propose(Command::Put(put))
                .await
                .map_err(|error| error.to_string())?;
        }
        members.set_bandwidth(100_000);
        members.heal().await?;
        while members.converged().is_none() {
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    };
    run::in_simulation(1, transfer).unwrap();
}

/// The writes are enough for several snapshots, and fill the queue of the log.
#[test]
fn writes_continue_while_a_disk_hangs() {
    for (seed, is_leader) in [(1, true), (2, false)] {
        let writes = async {
            let mut members = members::Members::start(seed).await?;
            let put = || {
                Command::Put(PutRequest {
                    key: "k".into(),
                    ..PutRequest::default()
                })
            };
            members
                .engine(0)
                .ok_or("a member is down")?
                .propose(put())
                .await
                .map_err(|error| error.to_string())?;
            let hanging =
                (members.resolve(plan::Target::Leader) + usize::from(!is_leader)) % plan::MEMBERS;
            members
                .inject(plan::Fault::HangingDisk(plan::Target::Member(hanging)))
                .await?;
            let engine = members
                .engine((hanging + 1) % plan::MEMBERS)
                .ok_or("a member is down")?;
            let mut failures = Vec::new();
            for _ in 0..2_000 {
                failures.extend(engine.propose(put()).await.err());
                // One may be on its way to a leader that is replaced.
                if failures.len() > usize::from(is_leader) {
                    return Err(format!("{failures:?}: {members}"));
                }
            }
            members.heal().await?;
            while members.converged().is_none() {
                sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        };
        run::in_simulation(seed, writes).unwrap();
    }
}

/// This depends on how openraft chooses the time of an election, which `raft_timeouts` assumes.
#[test]
fn a_killed_leader_is_replaced_within_two_election_timeouts() {
    for seed in 1..=10 {
        let failover = async {
            let mut members = members::Members::start(seed).await?;
            let leads = |members: &members::Members| {
                (0..plan::MEMBERS)
                    .any(|number| members.engine(number).is_some_and(|engine| engine.leads()))
            };
            while !leads(&members) {
                sleep(Duration::from_millis(10)).await;
            }
            members
                .inject(plan::Fault::Kill(plan::Target::Leader))
                .await?;
            let killed = Instant::now();
            while !leads(&members) {
                sleep(Duration::from_millis(10)).await;
            }
            Ok(killed.elapsed())
        };
        let took = run::in_simulation(seed, failover).unwrap();
        println!("seed {seed}: {took:?}");
        assert!(took <= Duration::from_secs(2), "seed {seed}: {took:?}");
    }
}

/// The time is simulated. An election may need a second round, so the fastest of several runs counts.
#[test]
fn requests_continue_soon_after_the_election_timeout() {
    let failover = async |seed| {
        let mut members = members::Members::start(seed).await?;
        let put = || {
            Command::Put(PutRequest {
                key: "k".into(),
                ..PutRequest::default()
            })
        };
        let first = members.engine(0).ok_or("a member is down")?;
        first
            .propose(put())
            .await
            .map_err(|error| error.to_string())?;
        let number = (members.resolve(plan::Target::Leader) + 1) % plan::MEMBERS;
        let follower = members.engine(number).ok_or("a member is down")?;
        follower
            .propose(put())
            .await
            .map_err(|error| error.to_string())?;
        members
            .inject(plan::Fault::CutOff(plan::Target::Leader))
            .await?;
        let began = Instant::now();
        let write = async {
            let mut puts = tokio::task::JoinSet::new();
            while !puts
                .try_join_next()
                .is_some_and(|is_written| is_written.unwrap())
            {
                let follower = follower.clone();
                puts.spawn(async move { follower.propose(put()).await.is_ok() });
                sleep(Duration::from_millis(20)).await;
            }
        };
        let (read, ()) = tokio::join!(follower.read_barrier(), write);
        read.map_err(|error| error.to_string())?;
        Ok(began.elapsed())
    };
    let times: Vec<_> = (1..=10)
        .map(|seed| run::in_simulation(seed, failover(seed)).unwrap())
        .collect();
    println!("{times:?}");
    let fastest = times.iter().min().unwrap().as_millis();
    assert!((850..1250).contains(&fastest), "{times:?}");
}

mod full {
    use super::*;

    /// These bugs show only in a cluster, or after a power failure during writes.
    #[test]
    fn planted_bugs_are_detected() {
        let bugs: [(PlantedBug, plan::Plan); 4] = [
            (PlantedBug::StaleReadOnDeposedLeader, plan::partitions),
            (PlantedBug::LeaseExpiredEarly, plan::phases),
            (PlantedBug::ReplyBeforeFsync, plan::phases),
            (PlantedBug::RejoinsWithoutData, plan::lost_disks),
        ];
        for (bug, phases) in bugs {
            plant(Some(bug));
            let detected =
                (1..=20).find_map(|seed| Some((seed, run::run(seed, phases(seed)).err()?)));
            plant(None);
            let (seed, error) = detected.unwrap_or_else(|| panic!("{bug:?} was not detected"));
            println!("{bug:?} was detected with seed {seed}: {error:.300}");
        }
    }
}
