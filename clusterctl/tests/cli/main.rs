//! Tests that run the program `clusterctl`.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access;
mod connect;
mod demo;
mod drain;
mod drill;
mod forward;
mod guides;
mod install;
mod journeys;
mod many_clusters;
mod preconditions;
mod publish;
mod ui;

use std::process::{Command, Output};

const CLUSTERCTL: &str = env!("CARGO_BIN_EXE_clusterctl");

fn clusterctl(args: &[&str]) -> Output {
    Command::new(CLUSTERCTL).args(args).output().unwrap()
}

/// Runs a command that has to succeed, and returns its standard output.
fn succeed(args: &[&str]) -> String {
    let output = clusterctl(args);
    assert!(
        output.status.success(),
        "{args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the error of a command that failed. It has to be a single line.
fn error_line(output: Output) -> String {
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(
        (output.status.code(), error.lines().count()),
        (Some(1), 1),
        "{error}"
    );
    error
}
