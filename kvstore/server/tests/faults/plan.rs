//! Chooses the faults and the requests of a run from its seed.
//!
//! The timing is real. So a seed repeats the faults and the requests, but not their interleaving.

use std::time::Duration;

/// Size of the cluster.
pub(crate) const MEMBERS: usize = 3;
/// Number of concurrent clients.
pub(crate) const CLIENTS: usize = 5;
/// Number of keys in use at the same time.
const KEYS: u64 = 2;
/// Requests of a client until it uses new keys. This limits the history of a key, and so the search.
const EPOCH_LEN: u64 = 16;
/// Number of faults per run.
const FAULTS: usize = 5;

/// The member that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// The leader at that time.
    Leader,
    Member(usize),
}

/// A fault. It lasts until the cluster is healed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The member is killed, as by `SIGKILL`.
    Kill(Target),
    /// All members are killed at once.
    KillAll,
    /// A clean shutdown.
    Stop(Target),
    /// The member is paused, as by `SIGSTOP` or during the migration of a virtual machine.
    Pause(Target),
    /// No data passes between the member and all others.
    CutOff(Target),
    /// The member receives data, but cannot send.
    Mute(Target),
    /// The member sends data, but cannot receive.
    Deaf(Target),
    /// Each sync of the disk takes this much longer.
    SlowDisk(Target, Duration),
    /// The disk is full.
    FullDisk(Target),
    /// The clock jumps by this many seconds.
    ClockJump(Target, i64),
    /// The member is removed, and a new one is added in its place.
    Replace(usize),
    /// No data passes between two members. Both reach the third one.
    Cable(usize),
}

/// A fault, and what happens before it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Phase {
    /// Number of answers that clients have to get before the fault.
    pub(crate) after: usize,
    pub(crate) fault: Fault,
    pub(crate) lasts: Duration,
}

/// A kind of fault.
pub(crate) type Kind = fn(Target) -> Fault;

/// Faults of processes and of the network.
pub(crate) const KINDS: [Kind; 8] = [
    Fault::Kill,
    Fault::CutOff,
    Fault::Pause,
    |_| Fault::KillAll,
    Fault::Mute,
    Fault::Stop,
    Fault::Deaf,
    |target| Fault::Cable(number(target)),
];

/// Faults of disks and clocks, and replaced members.
pub(crate) const MACHINE_KINDS: [Kind; 6] = [
    |target| Fault::SlowDisk(target, Duration::from_millis(150)),
    // The disk hangs for longer than any fault lasts.
    |target| Fault::SlowDisk(target, Duration::from_secs(4)),
    |target| Fault::Replace(number(target)),
    Fault::FullDisk,
    |target| Fault::ClockJump(target, 3600),
    |target| Fault::ClockJump(target, -3600),
];

fn number(target: Target) -> usize {
    if let Target::Member(number) = target {
        number
    } else {
        0
    }
}

/// Chooses the faults of a run.
pub(crate) fn phases(seed: u64, kinds: &[Kind]) -> Vec<Phase> {
    let mut rng = fastrand::Rng::with_seed(seed);
    // Consecutive seeds cover all kinds.
    let first = usize::try_from(seed).unwrap_or(0).wrapping_mul(FAULTS);
    let mut phases: Vec<Phase> = (first..first.wrapping_add(FAULTS))
        .map(|turn| {
            let target = if rng.u8(..3) < 2 {
                Target::Leader
            } else {
                Target::Member(rng.usize(..MEMBERS))
            };
            Phase {
                after: rng.usize(30..100),
                fault: kinds[turn % kinds.len()](target),
                // Some faults are too short for an election. After others, the new leader has time to accept
                // writes.
                lasts: Duration::from_millis(rng.u64(100..3000)),
            }
        })
        .collect();
    rng.shuffle(&mut phases);
    phases
}

/// The two members that a cable connects.
pub(crate) fn ends(cable: usize) -> (usize, usize) {
    (cable % MEMBERS, (cable + 1) % MEMBERS)
}

/// A planned request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    Get {
        key: String,
    },
    Put {
        key: String,
        value: String,
        is_leased: bool,
    },
    /// Puts two keys in one transaction.
    PutTwo {
        keys: [String; 2],
        value: String,
    },
    /// Puts a value if the key still has the value that the client saw last.
    Swap {
        key: String,
        value: String,
    },
    Delete {
        key: String,
    },
}

/// A planned request with its time and target.
#[derive(Clone, Debug)]
pub(crate) struct Step {
    /// Delay before the request.
    pub(crate) after: Duration,
    pub(crate) member: usize,
    pub(crate) call: Call,
}

/// The endless sequence of a client's requests. All values of all clients are different.
pub(crate) fn steps(seed: u64, client: usize) -> impl Iterator<Item = Step> {
    let stream = u64::try_from(client).unwrap_or(0) + 1;
    let mut rng = fastrand::Rng::with_seed(seed ^ stream.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    (0u64..).map(move |count| {
        let key = |number: u64| format!("key/{}/{number}", count / EPOCH_LEN);
        let value = format!("{client}.{count}");
        let one = key(rng.u64(..KEYS));
        let call = match rng.u8(..20) {
            0..7 => Call::Get { key: one },
            7..12 => Call::Put {
                key: one,
                value,
                is_leased: rng.u8(..4) == 0,
            },
            12..14 => Call::PutTwo {
                keys: [key(0), key(1)],
                value,
            },
            14..18 => Call::Swap { key: one, value },
            _ => Call::Delete { key: one },
        };
        let member = if rng.u8(..5) == 0 {
            rng.usize(..MEMBERS)
        } else {
            client % MEMBERS
        };
        Step {
            after: Duration::from_millis(rng.u64(2..25)),
            member,
            call,
        }
    })
}

#[test]
fn a_seed_determines_the_requests() {
    let first = |seed| {
        steps(seed, 1)
            .take(50)
            .map(|step| (step.member, step.call))
            .collect::<Vec<_>>()
    };
    assert_eq!(first(7), first(7));
    assert_ne!(first(7), first(8));
}
