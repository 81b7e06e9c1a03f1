//! Fault tests: three members with clients and watchers, while members crash, pause and lose connections.
//!
//! The answers have to be linearizable, and all watchers have to get the same events in the same order.
//!
//! ```text
//! seed ─► plan ─► faults ─────────────► members ─► final data ────────────────┐
//!          └────► clients, watchers ───┘    └─► history, events ─► order ─► register
//! ```
//!
//! `LANDBRIDGE_FAULT_SEEDS` is the number of seeds to run, and `LANDBRIDGE_FAULT_FIRST_SEED` the first one.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod clients;
mod history;
mod leases;
mod load;
mod machine;
mod members;
mod order;
mod plan;
mod register;
mod run;
mod watchers;

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Timeout of everything that the tests wait for.
const PATIENCE: Duration = Duration::from_mins(1);

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

/// Held during a test, because a planted bug affects the whole process.
static ONE_TEST: Mutex<()> = Mutex::new(());

fn run_one(seed: u64, kinds: &[plan::Kind]) -> Result<load::Summary, String> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(run::run(seed, kinds))
}

#[test]
fn answers_and_events_are_consistent_despite_faults() {
    let _alone = ONE_TEST.lock().unwrap_or_else(PoisonError::into_inner);
    let kinds = [&plan::MACHINE_KINDS[..], &plan::KINDS].concat();
    let first = number("LANDBRIDGE_FAULT_FIRST_SEED", 1);
    for seed in first..first + number("LANDBRIDGE_FAULT_SEEDS", landbridge_lab::by_size(1, 3)) {
        println!("seed {seed}");
        match run_one(seed, &kinds) {
            Ok(summary) => println!("seed {seed}: {summary}"),
            Err(error) => panic!("seed {seed} (LANDBRIDGE_FAULT_FIRST_SEED={seed}): {error}"),
        }
    }
}

/// Plants bugs, to prove that the checks detect them.
mod planted {
    use std::time::{Duration, Instant};

    use landbridge_kvstore_server::engine::{Alarm, AlarmKind, Command, Engine};
    use landbridge_kvstore_server::planted::{PlantedBug, plant};
    use landbridge_kvstore_store::{KeyRange, PutRequest, RangeRequest, StoreError};

    use super::{ONE_TEST, PATIENCE, PoisonError, members::Members, plan, run_one};

    /// A bug has to be detected within this many seeds.
    const SEEDS: u64 = 8;

    fn assert_detected(bug: PlantedBug, kinds: &[plan::Kind], text: &str) {
        let _alone = ONE_TEST.lock().unwrap_or_else(PoisonError::into_inner);
        plant(Some(bug));
        let detected =
            (1..=SEEDS).find_map(|seed| run_one(seed, kinds).err().map(|error| (seed, error)));
        plant(None);
        let (seed, error) =
            detected.unwrap_or_else(|| panic!("{bug:?} was not detected within {SEEDS} seeds"));
        println!("{bug:?} was detected with seed {seed}: {error:.300}");
        assert!(error.contains(text), "{error}");
    }

    fn value(engine: &Engine) -> Option<Vec<u8>> {
        let found =
            engine.read(|store| store.range(&RangeRequest::new(KeyRange::Single("k".into()))));
        found.unwrap().kvs.first().map(|kv| kv.value().to_vec())
    }

    /// As in etcd: a corrupt member raises an alarm, and the alarm stops all writes.
    #[test]
    fn a_member_with_different_data_raises_an_alarm() {
        let _alone = ONE_TEST.lock().unwrap_or_else(PoisonError::into_inner);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let dir = tempfile::tempdir().unwrap();
            let members = Members::start(dir.path()).await;
            let engines: Vec<Engine> = members.engines().cloned().collect();
            let put = || {
                Command::Put(PutRequest {
                    key: "k".into(),
                    value: "v".into(),
                    ..PutRequest::default()
                })
            };
            plant(Some(PlantedBug::OtherValueAtOneMember));
            engines[0].propose(put()).await.unwrap().outcome.unwrap();
            let deadline = Instant::now() + PATIENCE;
            while engines.iter().any(|engine| engine.alarms().is_empty()) {
                assert!(Instant::now() < deadline, "not all members have an alarm");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            let others: Vec<u64> = engines
                .iter()
                .filter(|engine| value(engine) != Some(b"v".to_vec()))
                .map(|engine| engine.status().member_id)
                .collect();
            let [member_id] = others[..] else {
                panic!("{others:?}")
            };
            assert_eq!(
                engines[1].alarms(),
                [Alarm {
                    kind: AlarmKind::Corrupt,
                    member_id
                }]
            );
            assert_eq!(
                engines[0].propose(put()).await.unwrap().outcome,
                Err(StoreError::Corrupt)
            );
            drop(engines);
            members.shutdown().await;
        });
    }

    mod full {
        use super::*;

        #[test]
        fn a_stale_read_on_a_deposed_leader_is_detected() {
            let kinds: [plan::Kind; 2] = [plan::Fault::CutOff, plan::Fault::Deaf];
            assert_detected(
                PlantedBug::StaleReadOnDeposedLeader,
                &kinds,
                "before this request was sent",
            );
        }

        #[test]
        fn a_lease_that_expires_early_is_detected() {
            assert_detected(
                PlantedBug::LeaseExpiredEarly,
                &plan::KINDS,
                "has a time to live of",
            );
        }
    }
}
