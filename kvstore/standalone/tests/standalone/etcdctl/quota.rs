//! Recovering a full store with etcdctl.

use std::thread;

use landbridge_lab::requirement;

use super::command::{Etcdctl, Line};
use super::normal::normalize;
use super::stores::{Program, Stores};
use super::{newer_etcdctl, system_etcdctl};

/// For keys and history, or for etcd's database file.
const QUOTA: &str = "--quota-backend-bytes=4000000";
/// More than enough to exceed the quota.
const VALUES: usize = 20;
const VALUE_BYTES: usize = 400_000;

/// Commands for the full store, and after the space was freed.
const FULL: &str = "\
put key more
txn < |put key more|||
lease grant 60
get key
alarm list
alarm list -w json
endpoint health
endpoint status -w json
del key";
const RECOVERED: &str = "\
alarm disarm
alarm list
endpoint health
put key more
get key";

#[test]
fn system_etcdctl_recovers_a_full_store_like_etcd() {
    if let Some(etcdctl) = system_etcdctl() {
        fill_and_recover(&etcdctl);
    }
}

#[test]
fn newer_etcdctl_recovers_a_full_store_like_etcd() {
    if let Some(etcdctl) = newer_etcdctl() {
        fill_and_recover(&etcdctl);
    }
}

fn fill_and_recover(etcdctl: &Etcdctl) {
    let dir = tempfile::tempdir().unwrap();
    let outputs = |program: &Program| {
        let stores = Stores::start(program, 1, dir.path(), &[QUOTA]);
        let url = stores.endpoints();
        let run = |line: &str| etcdctl.run(&url, &Line::parse(line));
        let outputs = |lines: &str| -> Vec<String> {
            lines
                .lines()
                .map(|line| without_revision(&normalize(&run(line).replace(&url, "URL"))))
                .collect()
        };
        run("put key value");
        let value = "v".repeat(VALUE_BYTES);
        let refused = (0..VALUES).find(|number| {
            let put = run(&format!("put large/{number} < {value}"));
            if put == "OK\ncode Some(0)" {
                return false;
            }
            assert!(
                put.contains("etcdserver: mvcc: database space exceeded"),
                "{put}"
            );
            true
        });
        assert!(
            refused.is_some(),
            "{VALUES} values did not exceed the quota"
        );
        let mut all = outputs(FULL);
        assert!(run("del large/ --prefix").ends_with("code Some(0)"));
        let status = run("get key -w json");
        let revision = status
            .split_once("\"revision\":")
            .unwrap()
            .1
            .split(',')
            .next()
            .unwrap();
        assert!(run(&format!("compaction {revision} --physical")).ends_with("code Some(0)"));
        assert!(run("defrag").ends_with("code Some(0)"));
        all.extend(outputs(RECOVERED));
        stores.stop();
        all
    };
    let etcd = Program::Etcd(requirement::etcd().unwrap());
    let (landbridge, etcd) = thread::scope(|scope| {
        let etcd = scope.spawn(|| outputs(&etcd));
        (outputs(&Program::Landbridge), etcd.join().unwrap())
    });
    for (line, (landbridge, etcd)) in FULL
        .lines()
        .chain(RECOVERED.lines())
        .zip(landbridge.iter().zip(&etcd))
    {
        assert_eq!(landbridge, etcd, "{line}");
    }
}

/// The revision depends on when the store was full.
fn without_revision(text: &str) -> String {
    let mut parts = text.split("\"revision\":");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| {
        text + part.trim_start_matches(|c: char| c.is_ascii_digit())
    })
}
