//! The program behind the `cargo xtask` alias. It reports what would make the command fail, and
//! otherwise starts xtask.
//!
//! Building xtask takes most of a minute, and an old cargo rejects the workspace with an error that
//! names no version. This crate has no dependencies and builds with old compilers, so a new user
//! learns within seconds what is missing.

#[path = "../../../tests/lab/src/capability.rs"]
mod capability;

use std::env;
use std::ffi::OsString;
use std::fs;
use std::process::{Command, ExitCode};

use capability::MissingCapability;

const WORKSPACE_MANIFEST: &str = include_str!("../../../Cargo.toml");

fn main() -> ExitCode {
    let arguments: Vec<OsString> = env::args_os().skip(1).collect();

    let mut problems: Vec<String> = rust_problem().into_iter().collect();
    if runs_the_demo(&arguments) {
        problems.extend(machine_problems(&arguments));
    }
    if problems.is_empty() {
        problems.push(start_xtask(&arguments));
    }

    for problem in problems {
        eprintln!("error: {problem}");
    }
    ExitCode::FAILURE
}

/// Returns advice if the Rust compiler is older than the workspace requires.
fn rust_problem() -> Option<String> {
    let required = WORKSPACE_MANIFEST
        .lines()
        .find_map(|line| line.strip_prefix("rust-version = "))?
        .trim_matches('"');

    // The output has the form `rustc 1.63.0 (…)`. If the compiler cannot be run, cargo reports that.
    let rustc = env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let output = Command::new(rustc).arg("--version").output().ok()?;
    let output = String::from_utf8_lossy(&output.stdout);
    let installed = output.split_whitespace().nth(1)?;
    if capability::version(installed)? >= capability::version(required)? {
        return None;
    }

    let next_step = if env::var_os("RUSTUP_TOOLCHAIN").is_some() {
        "run `rustup update stable && rustup override set stable` in this folder"
    } else {
        "install it with rustup (https://rustup.rs)"
    };
    Some(format!(
        "Landbridge needs Rust {required} or newer, but this is Rust {installed}: {next_step}"
    ))
}

fn runs_the_demo(arguments: &[OsString]) -> bool {
    let asks_for_help = arguments
        .iter()
        .any(|argument| argument == "--help" || argument == "-h" || argument == "help");
    arguments.first() == Some(&"demo".into()) && !asks_for_help
}

/// Returns advice for each reason why the demo cannot run on this machine.
fn machine_problems(arguments: &[OsString]) -> Vec<String> {
    if env::consts::OS != "linux" {
        return vec![format!(
            "the demo needs Linux, but this is {}: run it in a virtual machine",
            env::consts::OS
        )];
    }

    // The other subcommands use or remove a running demo, which must stay possible.
    let starts_a_demo = arguments.get(1).map_or(true, |subcommand| {
        subcommand == "up" || subcommand == "run" || subcommand.to_string_lossy().starts_with('-')
    });

    let kernel_release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let describe = |missing| match missing {
        // A plain `sudo cargo` does not find a toolchain that rustup has installed for the user.
        MissingCapability::Root => format!(
            "the demo needs root: run `sudo -E env \"PATH=$PATH\" cargo xtask {}`",
            joined(arguments)
        ),
        other => other.to_string(),
    };
    capability::missing_on_this_machine(kernel_release.trim())
        .into_iter()
        .filter(|missing| starts_a_demo || *missing == MissingCapability::Root)
        .map(describe)
        .collect()
}

fn joined(arguments: &[OsString]) -> String {
    let words: Vec<_> = arguments
        .iter()
        .map(|word| word.to_string_lossy())
        .collect();
    words.join(" ")
}

/// Replaces this process with cargo, which builds and runs xtask. Returns only if that fails.
fn start_xtask(arguments: &[OsString]) -> String {
    use std::os::unix::process::CommandExt as _;

    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let error = Command::new(cargo)
        .args(["run", "--quiet", "--package", "xtask", "--"])
        .args(arguments)
        .exec();
    format!("cannot start cargo: {error}")
}
