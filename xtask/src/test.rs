//! `cargo xtask test`: installs what the selected tests need, and runs them with cargo-nextest.
//!
//! ```text
//! selected tests ───► needs ─► setup ─► nextest ─► JUnit report ─┐
//!                                       cargo test --doc ────────┼─► verdict ─► `N passed, N failed, N skipped`
//!                                       skip log ────────────────┘
//! ```
//!
//! A test that cannot run on this machine writes a line to the skip log and returns. Rust's test harness counts
//! it as passed, so the result is corrected with the skip log. Timeouts and groups are in `.config/nextest.toml`.

mod arm64;
mod counts;
mod parts;
mod selection;
mod skip_log;
mod verdict;

use std::{
    env, fs,
    io::{BufRead, BufReader},
    process::{Command, ExitCode, Stdio},
};

use anyhow::Context;

use crate::{
    architecture::Architecture,
    cache::Cache,
    cargo, images, lab, package, process,
    setup::{self, Extra, Linux},
    workspace,
};
use parts::Need;
use selection::{PartTest, Selection};
use skip_log::SkipLog;
use verdict::Run;

/// The crates that need no tool but cargo, and whose tests need no root.
const PURE_CRATES: [&str; 5] = [
    "landbridge-agent-mesh",
    "landbridge-bpf-maps",
    "landbridge-bpf-verdict",
    "landbridge-kvstore-schema",
    "landbridge-kvstore-store",
];
/// The number of nextest threads per CPU. `.config/nextest.toml` sets how many a test occupies.
const SLOTS_PER_PROCESSOR: usize = 5;
/// The environment variable that fixes the random seed of property tests. `cargo xtask soak` uses
/// random seeds instead.
const PROPTEST_SEED: &str = "PROPTEST_RNG_SEED";

/// Run the default test suite, which gates CI, or the full suite
///
/// The default suite covers every feature at a small scale, with the real kernel and real sockets.
/// Missing tools are installed first.
///
/// Tests that use network namespaces or eBPF require root. A test that cannot run on this machine
/// is skipped and listed with the reason, or fails if CI=true.
#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  # All tests whose names contain a word
  cargo xtask test failover

  # Two parts of the long tests; only Hubble and the kernels are installed for them
  cargo xtask test --full hubble kernels

  # The tests of masquerading on Linux 6.1, with their output
  cargo xtask test --kernel 6.1 --show-output datapath::masquerade

  # Two connected clusters on arm64, with pages of 4 KiB and of 16 KiB
  cargo xtask test --kernel 6.12 --arch arm64")]
pub(crate) struct Args {
    /// Run only tests whose names contain one of these words, or these parts of --full
    #[arg(value_name = "FILTER")]
    filters: Vec<String>,
    /// Use large sizes, and add the tests in modules named `full`
    ///
    /// They form the parts kernels, kubernetes, hubble, prometheus, helm, release, browser, layer7,
    /// mtls, interop, tailscale, dns, forwarding, encryption, edge, ejections, outages, mutations and large.
    #[arg(long)]
    full: bool,
    /// Run each test in a virtual machine with this Debian kernel: 6.1, 6.12, 6.18 or 7.3
    ///
    /// Without a filter, runs the tests in modules named `guest`. Needs neither root nor KVM.
    #[arg(long, value_name = "SERIES", value_parser = Linux::parse)]
    kernel: Option<Linux>,
    /// Architecture of the virtual machine
    ///
    /// For arm64, the programs are cross-compiled, and the tests of `tests/suite` run once for each
    /// page size. Without a filter, they connect two clusters.
    #[arg(long, value_name = "ARCH", requires = "kernel")]
    arch: Option<Architecture>,
    /// Also show the output of tests that pass
    #[arg(long)]
    show_output: bool,
}

/// Runs the selected tests that this machine can build, and prints a summary.
pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let limits = setup::limits(&[Extra::Tests])?;
    for advice in &limits.advice {
        println!("test: {advice}");
    }

    let mut run = Run::default();
    if limits.lacks_build_tools {
        test_pure_crates(args, &mut run)?;
    } else if let Some(kernels) = args.arm64_kernels()? {
        arm64::run_tests(args, &kernels, &mut run)?;
    } else {
        test_workspace(args, &limits.advice, &mut run)?;
    }

    let verdict = run.verdict();
    println!();
    for line in &verdict.lines {
        println!("{line}");
    }
    Ok(if verdict.ok {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Tests only the crates that build with cargo alone, on a machine that lacks other build tools.
/// In CI or with `--kernel`, such a partial run counts as a failure.
fn test_pure_crates(args: &Args, run: &mut Run) -> anyhow::Result<()> {
    println!(
        "test: without these tools, only the tests of the pure crates run: {}",
        PURE_CRATES.join(", ")
    );
    run.notes.push(
        "only the pure crates were tested, because build tools are missing: see the first lines"
            .to_owned(),
    );
    if args.kernel.is_some() || env::var_os("CI").is_some_and(|value| value == "true") {
        run.problems
            .push("the other tests cannot be built".to_owned());
    }

    run_libtest(
        args.cargo_test(PURE_CRATES.iter().flat_map(|name| ["--package", name])),
        run,
    )
}

/// Builds the workspace, installs what the selected tests need, runs them, and records the results
/// in `run`. `printed_advice` holds the hints about missing software that the user has already seen.
fn test_workspace(args: &Args, printed_advice: &[String], run: &mut Run) -> anyhow::Result<()> {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root && args.kernel.is_none() {
        println!(
            "test: without root, tests with network namespaces or eBPF are skipped; \
             `cargo xtask test --kernel 6.12 FILTER` runs them in a virtual machine"
        );
    }

    setup::install_or_warn(&[Extra::Tests]);
    build()?;

    // Name patterns assign tests to groups ("parts") that declare which software they need. Report
    // any pattern that no longer matches a test.
    let tests = list_part_tests()?;
    for pattern in selection::unused_patterns(&tests) {
        run.problems.push(format!(
            "no test matches {pattern}: correct xtask/src/test/parts.rs"
        ));
    }

    let selection = Selection {
        tests: &tests,
        filters: &args.filters,
        is_full: args.full,
        kernel: args.kernel,
    };
    prepare(&selection.needs(is_root), printed_advice)?;

    run_nextest(args, selection, run)?;
    // nextest cannot run doc tests, so an unfiltered run on the host adds them with `cargo test`.
    if args.filters.is_empty() && args.kernel.is_none() {
        run_libtest(args.cargo_test(["--workspace", "--doc"]), run)?;
    }
    run.notes.extend(selection.left_to_full());
    Ok(())
}

/// Returns the optional software that the default test suite needs, or the full suite if `is_full`.
pub(crate) fn extras(is_full: bool) -> Vec<Extra> {
    extras_of(&selection::all_needs(is_full))
}

fn extras_of(needs: &[Need]) -> Vec<Extra> {
    needs
        .iter()
        .filter_map(|need| {
            if let Need::Setup(extra) = need {
                Some(*extra)
            } else {
                None
            }
        })
        .collect()
}

fn build() -> anyhow::Result<()> {
    // Build the binaries before nextest runs, because the container image and the Debian package
    // are made from them. Without `--bins`, only crates with integration tests get their binaries.
    let mut build = cargo::cargo();
    build.args(["build", "--workspace", "--bins", "--tests"]);
    process::run(&mut build)
}

/// Returns a nextest command that covers all tests of the workspace.
fn nextest_command(subcommand: &str) -> anyhow::Result<Command> {
    let program = setup::nextest(&Cache::open()?)
        .context("there is no cargo-nextest: run `cargo xtask setup`")?;

    let mut command = cargo::with_cargo_environment(&program);
    command
        .args(["nextest", subcommand])
        .args(["--workspace", "--tests", "--cargo-quiet"]);
    Ok(command)
}

fn list_part_tests() -> anyhow::Result<Vec<PartTest>> {
    let mut list = nextest_command("list")?;
    list.arg("--message-format=json").stderr(Stdio::inherit());
    let output = list.output().context("cannot start cargo-nextest")?;
    anyhow::ensure!(
        output.status.success(),
        "`{}` failed",
        process::describe(&list)
    );

    selection::parse_listing(&output.stdout).context("cannot parse the test list of cargo-nextest")
}

/// Installs and builds what the selected tests need.
fn prepare(needs: &[Need], printed_advice: &[String]) -> anyhow::Result<()> {
    let extras = extras_of(needs);
    for advice in setup::limits(&extras)?.advice {
        if !printed_advice.contains(&advice) {
            println!("test: {advice}");
        }
    }
    setup::install_or_warn(&extras);

    if needs.contains(&Need::Image) {
        images::write_debug()?;
    }
    if needs.contains(&Need::Package)
        && process::query(Command::new("dpkg-deb").arg("--version")).is_some()
    {
        package::write_debug()?;
    }
    Ok(())
}

/// Returns the `cargo nextest run` command for the selected tests, with the given nextest profile.
fn nextest_run_command(
    args: &Args,
    selection: Selection<'_>,
    profile: &str,
) -> anyhow::Result<Command> {
    let mut nextest = nextest_command("run")?;
    nextest.args(["--profile", profile]);
    // Run ignored tests too, so that `#[ignore]` cannot silently disable a test. An empty selection
    // may pass here, because the final summary reports it as an error.
    nextest.args([
        "--run-ignored=all",
        "--no-tests=pass",
        "--filterset",
        &selection.filterset(),
    ]);

    if env::var_os("NEXTEST_TEST_THREADS").is_none() {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        nextest.arg(format!(
            "--test-threads={}",
            SLOTS_PER_PROCESSOR * processors
        ));
    }
    if args.show_output {
        nextest.args(["--status-level=pass", "--success-output=immediate"]);
    }

    if let Some(linux) = args.kernel {
        // Have nextest start each test through a runner that boots a VM with the chosen kernel.
        let runner = serde_json::json!([
            workspace::target_dir().join("debug").join(lab::GUEST),
            linux.name()
        ]);
        nextest
            .arg("--config")
            .arg(format!("target.x86_64-unknown-linux-gnu.runner={runner}"));
    }
    Ok(nextest)
}

/// Runs the selected tests with nextest, and adds the passed, failed and skipped tests to `run`.
fn run_nextest(args: &Args, selection: Selection<'_>, run: &mut Run) -> anyhow::Result<()> {
    let profile = match (args.kernel, args.full) {
        (Some(_), _) => "guest",
        (None, true) => "full",
        (None, false) => "default",
    };
    let mut nextest = nextest_run_command(args, selection, profile)?;

    // nextest counts a test that skips itself as passed, so such tests report to a separate log.
    let skip_log = SkipLog::create()?;
    args.set_variables(&mut nextest)
        .env(skip_log::VARIABLE, skip_log.path());

    let report = workspace::root()
        .join("target/nextest")
        .join(profile)
        .join("junit.xml");
    // Remove the report of an earlier run, so that it is not mistaken for this run's report.
    let _ = fs::remove_file(&report);
    let status = nextest
        .stdin(Stdio::null())
        .status()
        .context("cannot start cargo-nextest")?;

    let report = fs::read_to_string(&report).unwrap_or_default();
    let counts = counts::parse_junit(&report).unwrap_or_default();
    run.counts = run.counts + counts;
    if !status.success() && counts.failed == 0 {
        run.problems
            .push(format!("cargo-nextest failed ({status})"));
    }

    match skip_log.read()? {
        Ok(skips) => run.skips = skips,
        Err(unreadable) => run.problems.push(unreadable.to_string()),
    }
    Ok(())
}

/// Runs a `cargo test` command and adds its results to `run`. This is used for doc tests, which
/// nextest cannot run, and on machines that lack build tools.
fn run_libtest(mut cargo: Command, run: &mut Run) -> anyhow::Result<()> {
    let shown = process::describe(&cargo);
    let mut child = cargo
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot run cargo")?;
    let lines = BufReader::new(child.stdout.take().context("the output is a pipe")?)
        .lines()
        .map_while(Result::ok);
    let output: Vec<String> = lines.inspect(|line| println!("{line}")).collect();

    let counts = counts::parse_libtest(&output.join("\n")).unwrap_or_default();
    run.counts = run.counts + counts;
    let status = child.wait()?;
    if !status.success() && counts.failed == 0 {
        run.problems.push(format!("`{shown}` failed ({status})"));
    }
    Ok(())
}

impl Args {
    /// Returns the arm64 kernels to test on, or `None` if the tests run on this machine's architecture.
    fn arm64_kernels(&self) -> anyhow::Result<Option<Vec<Linux>>> {
        let Some(linux) = self.kernel else {
            return Ok(None);
        };

        match (linux.architecture(), self.arch) {
            (Architecture::Amd64, None | Some(Architecture::Amd64)) => Ok(None),
            (Architecture::Amd64, Some(Architecture::Arm64)) => {
                let kernels = linux.for_architecture(Architecture::Arm64);
                anyhow::ensure!(
                    !kernels.is_empty(),
                    "there is no Linux {} for arm64: use --kernel 6.1 or --kernel 6.12",
                    linux.name()
                );
                Ok(Some(kernels))
            }
            (Architecture::Arm64, None | Some(Architecture::Arm64)) => Ok(Some(vec![linux])),
            (Architecture::Arm64, Some(Architecture::Amd64)) => {
                anyhow::bail!(
                    "Linux {} does not run on amd64: remove --arch",
                    linux.name()
                )
            }
        }
    }

    fn cargo_test<'a>(&self, targets: impl IntoIterator<Item = &'a str>) -> Command {
        let mut command = cargo::cargo();
        command
            .args(["test", "--no-fail-fast"])
            .args(targets)
            .args(["--", "--quiet"])
            .args(&self.filters);
        self.set_variables(&mut command);
        command
    }

    fn set_variables<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        if env::var_os(PROPTEST_SEED).is_none() {
            command.env(PROPTEST_SEED, "1");
        }
        if self.full {
            command.env("LANDBRIDGE_TEST_FULL", "1");
        }
        command
    }
}
