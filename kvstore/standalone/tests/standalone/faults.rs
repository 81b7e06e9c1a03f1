//! Three members as processes, with clients and checks of the server's fault tests.
//!
//! Members are killed by `SIGKILL`, one or all of them, paused by `SIGSTOP`, and cut off from each other in
//! one or both directions. They run in two environments:
//!
//! - on loopback, with a relay between the members
//! - on hosts of a lab, where clients also lose packets, and disks become full
//!
//! `LANDBRIDGE_FAULT_SEEDS` is the number of seeds to run, and `LANDBRIDGE_FAULT_FIRST_SEED` the first one.

mod hosts;
mod loopback;
mod processes;
mod relay;

use std::collections::BTreeMap;

use hosts::Hosts;
use landbridge_lab::requirement::{Requirement, met};
use loopback::Loopback;
use processes::{Environment, Processes};

use crate::load::{Load, Summary};
use crate::{order, plan};

fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

async fn run(
    seed: u64,
    kinds: &[plan::Kind],
    environment: impl Environment,
) -> Result<Summary, String> {
    let mut processes = Processes::start(environment);
    let load = Load::start(seed, &processes.addresses);
    for phase in plan::phases(seed, kinds) {
        load.goes_on(phase.after)
            .await
            .map_err(|error| error + &processes.describe())?;
        processes
            .strike(phase.fault, &load.recorder)
            .await
            .map_err(|error| format!("{phase:?}: {error}"))?;
        tokio::time::sleep(phase.lasts).await;
        processes.mend();
    }
    let (log, summary) = load
        .finish()
        .await
        .map_err(|error| error + &processes.describe())?
        .check()?;
    let (revision, _) = log.last_key_value().ok_or("nothing was written")?;
    let expected: BTreeMap<String, order::Event> = order::replay(&log);
    for member in 0..plan::MEMBERS {
        let found = processes.keys(member, *revision).await?;
        if found != expected {
            return Err(format!(
                "member {member} has {found:?}, expected {expected:?} from the events"
            ));
        }
    }
    Ok(summary)
}

fn block_on<T>(run: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(run)
}

/// Runs the seeds from the environment variables, `default` many if they are not set.
fn run_seeds(environment: &str, default: u64, run: impl Fn(u64) -> Result<Summary, String>) {
    let first = number("LANDBRIDGE_FAULT_FIRST_SEED", 1);
    for seed in first..first + number("LANDBRIDGE_FAULT_SEEDS", default) {
        println!("{environment}, seed {seed}");
        match run(seed) {
            Ok(summary) => println!("{environment}, seed {seed}: {summary}"),
            Err(error) => {
                panic!("{environment}, seed {seed} (LANDBRIDGE_FAULT_FIRST_SEED={seed}): {error}")
            }
        }
    }
}

#[test]
fn responses_and_events_on_loopback_are_consistent() {
    run_seeds("loopback", landbridge_lab::by_size(1, 2), |seed| {
        block_on(async { run(seed, &plan::KINDS, Loopback::start()).await })
    });
}

#[test]
fn responses_and_events_on_lab_hosts_are_consistent() {
    if !met(&[Requirement::Namespaces]) {
        return;
    }
    run_seeds("hosts", 1, |seed| {
        let (lab, clients) = hosts::lab();
        let hosts = Hosts::new(&lab, seed);
        // A runtime's threads stay in the network namespace where the runtime is created.
        clients
            .inside(|| block_on(run(seed, &hosts::KINDS, hosts)))
            .unwrap()
    });
}
