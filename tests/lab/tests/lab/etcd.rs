//! The launcher for a real etcd. Most of its users are tests of other crates.

use std::process::Command;

use landbridge_lab::requirement::{Requirement, etcd, met};
use landbridge_lab::{Etcd, EtcdMember};

#[test]
fn etcd_is_ready_after_the_start_and_after_a_restart() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let mut etcd = Etcd::start(&["--unsafe-no-fsync"]).unwrap();
    let first = etcd.process.id();
    etcd.restart().unwrap();
    assert_ne!(etcd.process.id(), first);
}

#[test]
fn three_members_form_a_cluster() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let members = EtcdMember::cluster(folder.path(), 3).unwrap();
    let spawn = |member: &EtcdMember| member.spawn(Command::new(etcd().unwrap())).unwrap();
    let mut running: Vec<Etcd> = members.iter().map(spawn).collect();
    for member in &mut running {
        member.wait_until_ready().unwrap();
    }
}

#[test]
fn an_early_exit_is_reported_with_the_log() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let error = Etcd::start(&["--auto-compaction-mode=never"])
        .unwrap_err()
        .to_string();
    assert!(
        error.starts_with("etcd ended before it was ready"),
        "{error}"
    );
    assert!(error.contains("unknown auto-compaction-mode"), "{error}");
}
