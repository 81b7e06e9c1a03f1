//! Sends the same random operations to our store and to a real etcd, and compares the responses.
//!
//! All fields of a response have to be equal, except for the differences in `allowed.rs`.
//!
//! ```text
//! seed ─► generator ─► operations ─► run ─┬─► ours ─┐
//!                                         └─► etcd ─┴─► allowed: normalize ─► equal? ─► coverage
//!                                                                              no ─► shrink ─► printed
//! ```
//!
//! Environment variables:
//! - `LANDBRIDGE_DIFF_SEEDS`: number of seeds
//! - `LANDBRIDGE_DIFF_FIRST_SEED`: the first seed
//! - `LANDBRIDGE_DIFF_OPS`: operations per seed
//! - `LANDBRIDGE_DIFF_CONCURRENT`: seeds that run at the same time
//! - `LANDBRIDGE_DIFF_SHRINK_SECONDS`: time limit for shrinking a sequence that fails

mod allowed;
mod answer;
mod coverage;
mod expected;
mod generator;
mod operation;
mod run;
mod shrink;
mod stores;
mod watch_stream;
mod watching;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use landbridge_lab::requirement::{Requirement, etcd, met};
use landbridge_lab::{by_size, is_full_size};
use tokio::task::JoinSet;

use allowed::{ALLOWED_DIFFERENCES, NOT_GENERATED};
use generator::Generator;
use operation::Operation;
use run::{Failure, Report, run};
use shrink::shrink;

const SEEDS: u64 = 20;
const OPERATIONS: usize = 5_000;
/// One of this many seeds also runs a sequence with users.
const USERS_SHARE: u64 = 2;
/// Seeds that run at the same time. A seed often waits, because etcd syncs watches only every 100 ms.
const CONCURRENT: usize = 20;
/// Number of seeds that may fail once, and succeed when they are repeated.
///
/// Applies only to operations that depend on time ([`Operation::depends_on_time`]). If the machine stalls for
/// a second, one store may finish with a lease or a watch before the other one.
const MAX_FLAKY_SEEDS: usize = 1;
/// Time limit for shrinking a sequence that fails.
const SHRINKING: Duration = Duration::from_mins(2);

fn setting<T: std::str::FromStr>(name: &str, default: T) -> T {
    let Ok(text) = std::env::var(name) else {
        return default;
    };
    text.parse()
        .unwrap_or_else(|_| panic!("{name} is not a number: {text:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ours_answers_as_etcd_does() {
    compare(Generator::new, 1, |_| true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ours_answers_each_user_as_etcd_does() {
    let is_about_users =
        |option: &str| option.starts_with("users: ") || option.starts_with("refused: ");
    compare(Generator::with_users, USERS_SHARE, is_about_users).await;
}

/// Runs one of `share` seeds. Fails if an option that `is_required` was never generated.
async fn compare(generator: fn(u64) -> Generator, share: u64, is_required: fn(&str) -> bool) {
    if !met(&[Requirement::Etcd, Requirement::NewerEtcd]) {
        return;
    }
    let etcd = etcd().unwrap();
    let (seeds, length) = (
        setting("LANDBRIDGE_DIFF_SEEDS", by_size(2, SEEDS)),
        setting("LANDBRIDGE_DIFF_OPS", by_size(2_000, OPERATIONS)),
    );
    let seeds = seeds.div_ceil(share);
    let first: u64 = setting("LANDBRIDGE_DIFF_FIRST_SEED", 1);
    let concurrent = setting("LANDBRIDGE_DIFF_CONCURRENT", CONCURRENT);

    let begin = Instant::now();
    let mut waiting = first..first + seeds;
    let mut runs = JoinSet::new();
    let mut all = Report::default();
    let mut flaky = Vec::new();
    loop {
        while runs.len() < concurrent
            && let Some(seed) = waiting.next()
        {
            runs.spawn(run_seed(
                etcd.clone(),
                seed,
                generator(seed).take(length).collect(),
            ));
        }
        let Some(outcome) = runs.join_next().await else {
            break;
        };
        let (seed, operations, outcome) = outcome.unwrap();
        match outcome {
            Ok((report, before)) => {
                flaky.extend(before.map(|failure| format!("seed {seed}, {failure}")));
                all.coverage.add(&report.coverage);
                for (difference, count) in report.differences {
                    *all.differences.entry(difference).or_default() += count;
                }
            }
            Err(failure) => {
                runs.shutdown().await;
                fail(&etcd, seed, operations, failure).await;
            }
        }
    }
    let took = begin.elapsed().as_secs();
    println!(
        "{seeds} seeds from {first} on, with {length} operations each, took {took} s\n{}",
        all.coverage
    );
    let seen = |allowed| all.differences.get(allowed).copied().unwrap_or(0);
    let allowed: Vec<String> = ALLOWED_DIFFERENCES
        .iter()
        .map(|(allowed, _)| format!("{allowed:?} {}", seen(allowed)))
        .collect();
    println!(
        "allowed differences (allowed.rs explains them, and {} kinds of requests that are not generated):",
        NOT_GENERATED.len()
    );
    println!("{}", allowed.join(", "));
    for failure in &flaky {
        println!("failed once, and succeeded when repeated: {failure}");
    }
    assert!(flaky.len() <= MAX_FLAKY_SEEDS, "{}", flaky.join("\n"));
    // Some options are too rare for two seeds.
    if !is_full_size() {
        return;
    }
    let mut missing = all.coverage.missing();
    missing.retain(|option| is_required(option));
    assert_eq!(
        missing, [""; 0],
        "these options were never generated or seen"
    );
}

/// Runs a seed. Repeats it after a failure that may depend on time.
///
/// Returns that first failure if the second run succeeds.
async fn run_seed(
    etcd: PathBuf,
    seed: u64,
    operations: Vec<Operation>,
) -> (
    u64,
    Vec<Operation>,
    Result<(Report, Option<Failure>), Failure>,
) {
    let outcome = match run(&etcd, &operations).await {
        Ok(report) => Ok((report, None)),
        Err(failure) if !failure.operation.depends_on_time() => Err(failure),
        Err(failure) => run(&etcd, &operations)
            .await
            .map(|report| (report, Some(failure))),
    };
    (seed, operations, outcome)
}

/// Prints the failure and the shortest sequence found that still fails.
async fn fail(etcd: &Path, seed: u64, mut operations: Vec<Operation>, failure: Failure) {
    println!("seed {seed}, {failure}");
    operations.truncate(failure.index + 1);
    let time = setting("LANDBRIDGE_DIFF_SHRINK_SECONDS", SHRINKING.as_secs());
    let time = Duration::from_secs(time);
    let mut last = None;
    let shrunk = shrink(operations, time, async |rest| {
        let failure = run(etcd, rest).await.err()?;
        let index = failure.index;
        last = Some(failure);
        Some(index)
    })
    .await;
    println!("the shortest sequence found that still fails, from seed {seed}:");
    for operation in shrunk {
        println!("  {operation:?}");
    }
    panic!("seed {seed} failed: {}", last.unwrap_or(failure));
}
