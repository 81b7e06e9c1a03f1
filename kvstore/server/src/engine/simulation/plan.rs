//! Chooses the faults of a run from its seed.

use std::time::Duration;

use crate::engine::ClusterState;

/// Size of the cluster.
pub(super) const MEMBERS: usize = 3;
/// Number of faults per run.
const FAULTS: usize = 5;

/// The member that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// The leader at that time.
    Leader,
    Member(usize),
}

/// A fault. It lasts until [`super::members::Members::heal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The process is killed. All written data is left.
    Kill(Target),
    /// The machine loses power. Unsynced data is lost, completely or in part.
    PowerLoss(Target),
    /// All machines lose power.
    PowerLossOfAll,
    /// A clean shutdown.
    Stop(Target),
    /// No data passes between the member and all others.
    CutOff(Target),
    /// The member receives data, but cannot send.
    Mute(Target),
    /// The member sends data, but cannot receive.
    Deaf(Target),
    /// No data passes between two members. Both reach the third one.
    Cable(usize),
    /// Each write to the disk takes up to this long.
    SlowDisk(Target, Duration),
    /// No write to the disk completes.
    HangingDisk(Target),
    /// No file can grow.
    FullDisk(Target),
    /// The clock jumps by this many seconds.
    ClockJump(Target, i64),
    /// The member is removed, and a new one is added in its place.
    Replace(usize),
    /// Leadership is transferred.
    MoveLeader(usize),
    /// A member loses its disk and starts again with an empty one.
    LoseDisk {
        number: usize,
        state: ClusterState,
        /// The only other member with the latest writes is down at the same time.
        with_outage: bool,
    },
}

/// A fault, and what happens before the next one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Phase {
    /// Number of operations that have to succeed after the fault.
    pub(super) after: usize,
    pub(super) fault: Fault,
    pub(super) lasts: Duration,
}

/// Chooses the faults of a run from its seed.
pub(super) type Plan = fn(u64) -> Vec<Phase>;

/// Random faults.
pub(super) fn phases(seed: u64) -> Vec<Phase> {
    let mut rng = fastrand::Rng::with_seed(seed);
    (0..FAULTS)
        .map(|_| {
            let target = if rng.u8(..3) < 2 {
                Target::Leader
            } else {
                Target::Member(rng.usize(..MEMBERS))
            };
            let fault = match rng.u8(..20) {
                0 | 1 => Fault::Kill(target),
                2 | 3 => Fault::PowerLoss(target),
                4 => Fault::PowerLossOfAll,
                5 => Fault::Stop(target),
                6 | 7 => Fault::CutOff(target),
                8 => Fault::Mute(target),
                9 => Fault::Deaf(target),
                10 => Fault::Cable(rng.usize(..MEMBERS)),
                11 => Fault::SlowDisk(target, Duration::from_millis(rng.u64(20..800))),
                12 => Fault::ClockJump(target, rng.i64(-7200..7200)),
                13 | 14 => Fault::Replace(rng.usize(..MEMBERS)),
                15 | 16 => lose_disk(&mut rng),
                17 => Fault::HangingDisk(target),
                18 => Fault::FullDisk(target),
                _ => Fault::MoveLeader(rng.usize(..MEMBERS)),
            };
            Phase {
                after: rng.usize(10..40),
                fault,
                // Some faults are too short for an election. After others, the new leader has time to accept
                // writes.
                lasts: Duration::from_millis(rng.u64(100..6000)),
            }
        })
        .collect()
}

fn lose_disk(rng: &mut fastrand::Rng) -> Fault {
    Fault::LoseDisk {
        number: rng.usize(..MEMBERS),
        state: if rng.bool() {
            ClusterState::New
        } else {
            ClusterState::Existing
        },
        with_outage: rng.bool(),
    }
}

/// Members lose their disks, one after the other.
pub(super) fn lost_disks(seed: u64) -> Vec<Phase> {
    let mut rng = fastrand::Rng::with_seed(seed);
    phases(seed)
        .into_iter()
        .map(|phase| Phase {
            fault: lose_disk(&mut rng),
            ..phase
        })
        .collect()
}

/// Faults after which a deposed leader does not know that there is a new one.
pub(super) fn partitions(seed: u64) -> Vec<Phase> {
    let fault = |turn| {
        if turn % 2 == 0 {
            Fault::CutOff(Target::Leader)
        } else {
            Fault::Mute(Target::Leader)
        }
    };
    let lasts = Duration::from_secs(8);
    phases(seed)
        .into_iter()
        .enumerate()
        .map(|(turn, phase)| Phase {
            fault: fault(turn),
            lasts,
            ..phase
        })
        .collect()
}
