//! `cargo xtask fuzz`: runs the coverage-guided fuzz targets in `tests/fuzz`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::thread;

use anyhow::Context as _;

use crate::cache::Cache;
use crate::setup::{self, Extra};
use crate::{cargo, process, workspace};

const FUZZ_DIR: &str = "tests/fuzz";

/// An input that takes longer than this counts as a hang. Usual inputs take a millisecond.
const TIMEOUT_SECONDS: u32 = 20;
/// A process that uses more memory than this has a leak, or an input has made it allocate too much.
const MAX_MEMORY_MEGABYTES: u32 = 2048;
/// The size limit of an input. It is the size of a TLS record, and of an HTTP/2 frame.
const MAX_INPUT_BYTES: u32 = 16 << 10;

/// Fuzz the parsers of untrusted input with libFuzzer
///
/// Runs one target on each processor. A run continues with the inputs that earlier runs have found.
#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  # Run each target for 20 minutes
  cargo xtask fuzz

  # Try a change of the DNS proxy
  cargo xtask fuzz dns --minutes 2")]
pub(crate) struct Args {
    /// Run only these targets, which are the names of the folders in tests/fuzz/corpus
    #[arg(value_name = "TARGET")]
    targets: Vec<String>,
    /// Duration of each target's run
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_080))]
    minutes: u32,
}

/// Builds and runs the selected targets, and prints the result of each.
pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let targets = select(&args.targets, all_targets()?)?;

    setup::install(&[Extra::Fuzzer])?;
    let programs = build()?;

    let waiting_targets = Mutex::new(targets.iter());
    let next_target = || waiting_targets.lock().ok()?.next();
    let run_targets = || {
        let mut have_all_passed = true;
        while let Some(target) = next_target() {
            if let Err(error) = fuzz(&programs, target, args.minutes) {
                println!("fuzz: {target} FAILED: {error:#}");
                have_all_passed = false;
            }
        }
        have_all_passed
    };

    let processors = thread::available_parallelism().map_or(1, usize::from);
    let have_all_passed = thread::scope(|scope| {
        let workers: Vec<_> = (0..processors).map(|_| scope.spawn(run_targets)).collect();
        workers
            .into_iter()
            .all(|worker| worker.join().unwrap_or(false))
    });
    Ok(if have_all_passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Returns the names of all targets, in alphabetical order.
fn all_targets() -> anyhow::Result<Vec<String>> {
    let folder = workspace::root().join(FUZZ_DIR).join("corpus");
    let entries =
        fs::read_dir(&folder).with_context(|| format!("cannot list {}", folder.display()))?;

    let mut targets = Vec::new();
    for entry in entries {
        targets.push(entry?.file_name().to_string_lossy().into_owned());
    }
    targets.sort();
    Ok(targets)
}

/// Returns the `wanted` targets, or all targets if none is named.
fn select(wanted: &[String], mut targets: Vec<String>) -> anyhow::Result<Vec<String>> {
    if let Some(unknown) = wanted.iter().find(|name| !targets.contains(name)) {
        anyhow::bail!(
            "there is no fuzz target {unknown:?}: choose from {}",
            targets.join(", ")
        );
    }

    targets.retain(|target| wanted.is_empty() || wanted.contains(target));
    Ok(targets)
}

/// The folder for the build, and for the inputs and the log of each target.
fn output_dir() -> PathBuf {
    workspace::target_dir().join("fuzz")
}

/// Builds all targets, and returns the folder that has their programs.
fn build() -> anyhow::Result<PathBuf> {
    let cargo_fuzz =
        setup::cargo_fuzz(&Cache::open()?).context("cargo-fuzz was installed, but does not run")?;
    let triple = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let build_dir = output_dir().join("build");

    let mut build = cargo::with_cargo_environment(&cargo_fuzz);
    build.args(["build", "--fuzz-dir", FUZZ_DIR, "--features", "libfuzzer"]);
    build.args(["--target", &triple]);
    build.arg("--target-dir").arg(&build_dir);
    // Sanitizers need a nightly compiler, and our parsers have no unsafe code.
    build.args(["--sanitizer", "none"]);
    // The release profile would take several times as long to build.
    build.arg("--dev");
    build.env("CARGO_PROFILE_DEV_OPT_LEVEL", "1");
    build.env("CARGO_PROFILE_DEV_LTO", "off");
    process::run(&mut build)?;

    Ok(build_dir.join(triple).join("debug"))
}

/// Runs one target. Fails if it finds a fault.
fn fuzz(programs: &Path, target: &str, minutes: u32) -> anyhow::Result<()> {
    let sources = workspace::root().join(FUZZ_DIR);
    let output = output_dir().join(target);
    let found_inputs = output.join("corpus");
    fs::create_dir_all(&found_inputs)
        .with_context(|| format!("cannot create {}", found_inputs.display()))?;

    let log_path = output.join("log");
    let log =
        File::create(&log_path).with_context(|| format!("cannot create {}", log_path.display()))?;

    let program = programs.join(target);
    let dictionary = sources.join("dictionaries").join(target);
    let mut fuzzer = Command::new(&program);
    fuzzer
        .arg(format!("-max_total_time={}", minutes * 60))
        .arg(format!("-timeout={TIMEOUT_SECONDS}"))
        .arg(format!("-rss_limit_mb={MAX_MEMORY_MEGABYTES}"))
        .arg(format!("-max_len={MAX_INPUT_BYTES}"))
        .arg(format!("-dict={}", dictionary.display()))
        .arg(format!("-artifact_prefix={}/", output.display()))
        // libFuzzer reads both folders, and adds new inputs to the first.
        .arg(&found_inputs)
        .arg(sources.join("corpus").join(target))
        .stderr(log);

    println!("fuzz: running {target} for {minutes} min");
    let status = fuzzer
        .status()
        .with_context(|| format!("cannot start {}", program.display()))?;
    let log = fs::read(&log_path).with_context(|| format!("cannot read {}", log_path.display()))?;
    let log = String::from_utf8_lossy(&log);

    if status.success() {
        let summary = log.lines().last().unwrap_or_default();
        println!("fuzz: {target} passed: {summary}");
        return Ok(());
    }

    // The output may be public, as in CI. So it names only the place of a fault, and not the input.
    for line in log.lines() {
        if line.contains("panicked at") || line.contains("ERROR: libFuzzer") {
            println!("fuzz: {target}: {}", line.trim());
        }
    }
    match failing_input(&log) {
        Some(input) => anyhow::bail!(
            "see {}, and reproduce the fault with `{} {input}`",
            log_path.display(),
            program.display()
        ),
        None => anyhow::bail!("libFuzzer ended with {status}: see {}", log_path.display()),
    }
}

/// Returns the path of the last input that libFuzzer has saved, according to its log.
fn failing_input(log: &str) -> Option<&str> {
    let (_, rest) = log.rsplit_once("Test unit written to ")?;
    rest.lines().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_program_has_a_corpus_and_a_dictionary() {
        let sources = workspace::root().join(FUZZ_DIR);
        let manifest = fs::read_to_string(sources.join("Cargo.toml")).unwrap();
        let programs: Vec<&str> = manifest
            .split("[[bin]]\nname = \"")
            .skip(1)
            .filter_map(|rest| rest.split('"').next())
            .collect();

        assert_eq!(all_targets().unwrap(), programs);
        for program in programs {
            let dictionary = sources.join("dictionaries").join(program);
            assert!(dictionary.is_file(), "{}", dictionary.display());
        }
    }

    #[test]
    fn an_unknown_target_is_refused_with_the_choices() {
        let targets = vec!["dns".to_owned(), "http".to_owned()];

        assert_eq!(select(&[], targets.clone()).unwrap(), targets);
        assert_eq!(select(&targets[1..], targets.clone()).unwrap(), ["http"]);
        assert_eq!(
            select(&["htp".to_owned()], targets)
                .unwrap_err()
                .to_string(),
            "there is no fuzz target \"htp\": choose from dns, http"
        );
    }
}
