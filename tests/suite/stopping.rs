//! The proxy stops on SIGTERM while it still waits for the agent.
//!
//! A signal without a handler does not end the first process of a container. So the proxy has to
//! exit by itself, or its pod stays until the grace period is over.

use std::fs::{self, File};
use std::process::Command;

use landbridge_lab::{Programs, wait_until};
use rustix::process::{Pid, Signal, kill_process};

#[test]
fn the_proxy_exits_on_sigterm_while_it_waits_for_the_agent() {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let programs = Programs::beside_this().unwrap();

    let mut proxy = Command::new(programs.folder().join("landbridge-proxy"))
        .args(["--supervised", "--log", "info", "--dir"])
        .arg(folder.path())
        .stderr(File::create(&log).unwrap())
        .spawn()
        .unwrap();
    wait_until("the proxy to wait", || {
        let text = fs::read_to_string(&log).unwrap();
        text.contains("waiting for the agent")
    });

    kill_process(Pid::from_child(&proxy), Signal::TERM).unwrap();

    let status = wait_until("the proxy to end", || proxy.try_wait().unwrap());
    assert!(status.success(), "{status}");
}
