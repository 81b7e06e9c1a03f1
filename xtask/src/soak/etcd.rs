//! `cargo xtask soak etcd`: etcd's own test suites, with `landbridge-kvstore` in the place of etcd.
//!
//! Each test runs as a process in its own network namespace, because all tests use the same ports.

use std::{
    fs::{self, File},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
    sync::{Mutex, PoisonError},
    thread,
};

use anyhow::{Context, ensure};

use crate::{bench, cache::Cache, process, setup, workspace};

const MODULE: &str = "go.etcd.io/etcd/tests/v3";
const SUITES: [&str; 2] = ["common", "e2e"];
const KNOWN_FAILURES: &str = include_str!("../../../tests/etcd/known-failures.txt");
/// The number of etcd tests that run concurrently. Most tests spend their time waiting for leader
/// elections.
const WORKERS: usize = 2;

/// Run etcd's own suites `common` and `e2e` against landbridge-kvstore
///
/// Needs root and Go. All tests take about 15 minutes on 2 cores.
#[derive(clap::Parser)]
#[command(bin_name = "cargo xtask soak etcd")]
pub(super) struct Args {
    /// Run only tests whose names match
    #[arg(long, value_name = "REGEX", default_value = ".")]
    focus: String,
    /// Also run the tests in tests/etcd/known-failures.txt
    #[arg(long)]
    all: bool,
    /// Test etcd instead of landbridge-kvstore, to compare
    #[arg(long)]
    reference: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Passed,
    Failed,
    Skipped,
}

/// A test from one of etcd's test suites.
struct Test {
    suite: &'static str,
    name: String,
}

/// Builds etcd's test suites, runs the selected tests, and prints the totals.
pub(super) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "network namespaces need root: run this as root"
    );

    let folder = prepare(args.reference)?;
    let mut tests = list_tests(&folder, &args.focus)?;
    let selected = tests.len();
    tests.retain(|test| args.all || !is_known_failure(&test.name));
    println!(
        "running {} tests, without {} known failures",
        tests.len(),
        selected - tests.len()
    );

    let outcomes = run_in_parallel(&folder, tests)?;
    let count = |kind: Outcome| outcomes.iter().filter(|outcome| **outcome == kind).count();
    let passed = count(Outcome::Passed);
    let failed = count(Outcome::Failed);
    let skipped = count(Outcome::Skipped);
    println!("{passed} passed, {failed} failed, {skipped} skipped");
    Ok(if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Lists the tests whose names match the regular expression `focus`, in the suites in `folder`.
fn list_tests(folder: &Path, focus: &str) -> anyhow::Result<Vec<Test>> {
    let mut tests = Vec::new();
    for suite in SUITES {
        let names =
            process::run_quietly(Command::new(program(folder, suite)).args(["-test.list", focus]))?;
        for name in names.lines().filter(|name| name.starts_with("Test")) {
            tests.push(Test {
                suite,
                name: name.to_owned(),
            });
        }
    }
    Ok(tests)
}

/// Runs `tests` on [`WORKERS`] threads, and returns the outcomes in no particular order.
fn run_in_parallel(folder: &Path, tests: Vec<Test>) -> anyhow::Result<Vec<Outcome>> {
    let queue = Mutex::new(tests.into_iter());
    let next_test = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    let work = || {
        std::iter::from_fn(next_test)
            .map(|test| run_test(folder, test.suite, &test.name))
            .collect::<Vec<_>>()
    };

    thread::scope(|scope| {
        let workers = [(); WORKERS].map(|()| scope.spawn(work));
        let outcomes = workers
            .into_iter()
            .flat_map(|worker| worker.join().expect("workers do not panic"));
        outcomes.collect::<anyhow::Result<Vec<_>>>()
    })
}

/// Compiles etcd's test suites into a new folder, and adds links to the programs and certificates
/// that the tests use. Returns the folder.
///
/// The link `etcd` points to the server under test: the real etcd if `is_reference` is set, and
/// `landbridge-kvstore` otherwise.
fn prepare(is_reference: bool) -> anyhow::Result<PathBuf> {
    let cache = Cache::open()?;
    let go = setup::build_on_demand(&setup::ETCD, &cache)?;
    let go = || {
        let mut command = Command::new(&go);
        command.current_dir(setup::ETCD.path());
        command
    };

    let programs = setup::ETCD.programs(&cache);
    let folder = workspace::target_dir().join("etcd-suites");
    workspace::remove(&folder)?;
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;

    let suites = SUITES.map(|suite| format!("{MODULE}/{suite}"));
    process::run_quietly(
        go().args(["test", "-c", "-vet=off", "-tags=e2e", "-o"])
            .arg(&folder)
            .args(suites),
    )?;
    let source = process::run_quietly(go().args(["list", "-m", "-f", "{{.Dir}}", MODULE]))?;

    let server = if is_reference {
        programs.join("server")
    } else {
        bench::build("landbridge-kvstore", &workspace::root())?;
        workspace::target_dir().join("release/landbridge-kvstore")
    };

    let etcdctl = programs.join("etcdctl");
    let etcdutl = programs.join("etcdutl");
    let fixtures = Path::new(source.trim()).join("fixtures");
    for (name, target) in [
        ("etcd", server),
        ("etcdctl", etcdctl),
        ("etcdutl", etcdutl),
        ("fixtures", fixtures),
    ] {
        symlink(target, folder.join(name))
            .with_context(|| format!("cannot create a link for {name}"))?;
    }
    Ok(folder)
}

fn program(folder: &Path, suite: &str) -> PathBuf {
    folder.join(format!("{suite}.test"))
}

/// Runs one etcd test in its own network namespace. The test's folder and log are kept only if the
/// test fails.
fn run_test(folder: &Path, suite: &str, name: &str) -> anyhow::Result<Outcome> {
    let test_dir = folder.join(format!("{suite}-{name}"));
    fs::create_dir(&test_dir).with_context(|| format!("cannot create {}", test_dir.display()))?;
    let path = test_dir.join("log");
    let log = File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;

    let mut command = Command::new("unshare");
    // A separate PID namespace ensures that no store member outlives the test.
    command.args([
        "--net",
        "--pid",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-c",
        "ip link set lo up && \"$@\"",
        "-",
    ]);
    command.arg(program(folder, suite)).args([
        "-test.v",
        "-test.timeout=5m",
        &format!("-test.run=^{name}$"),
    ]);
    command
        .arg("-bin-dir")
        .arg(folder)
        .current_dir(&test_dir)
        .stdout(log.try_clone()?)
        .stderr(log);
    command.status().context("cannot run unshare")?;

    let outcome = outcome(&String::from_utf8_lossy(&fs::read(&path)?), name);
    if outcome == Outcome::Failed {
        println!("{name} failed: see {}", path.display());
    } else {
        workspace::remove(&test_dir)?;
    }
    Ok(outcome)
}

/// Reads a test's result from its log. The exit code is not used, because it is also 1 if a passing
/// test leaks a goroutine.
fn outcome(log: &str, name: &str) -> Outcome {
    let has = |result| {
        log.lines()
            .any(|line| line.starts_with(&format!("--- {result}: {name} ")))
    };
    if has("PASS") {
        Outcome::Passed
    } else if has("SKIP") {
        Outcome::Skipped
    } else {
        Outcome::Failed
    }
}

fn is_known_failure(name: &str) -> bool {
    KNOWN_FAILURES
        .lines()
        .any(|line| line.starts_with("Test") && name.starts_with(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_result_of_the_whole_test_counts() {
        assert_eq!(
            outcome("--- PASS: TestPut (0.42s)\nPASS\n", "TestPut"),
            Outcome::Passed
        );
        assert_eq!(
            outcome("--- SKIP: TestPut (0.00s)\n", "TestPut"),
            Outcome::Skipped
        );
        assert_eq!(
            outcome(
                "    --- PASS: TestPut/TLS (0.42s)\npanic: timed out\n",
                "TestPut"
            ),
            Outcome::Failed
        );
    }
}
