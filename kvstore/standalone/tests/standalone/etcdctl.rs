//! Runs etcdctl against `landbridge-kvstore` and against etcd. The output must be the same, with every
//! version of etcdctl.

mod command;
mod mirror;
mod normal;
mod perf;
mod quota;
mod stores;

use std::thread;

use command::Etcdctl;
use landbridge_lab::requirement::{self, Requirement, met};
use stores::{Program, Stores, commands};

/// Scripts with one command in each line, in the format of [`command::Line`]. Each script has its own stores.
///
/// `LEASE` and `MEMBER` are replaced by the last ones that were created, `FILE` by a new file, and `URL0` and
/// `ID0` by those of the first member.
const SCRIPTS: &[&str] = &[
    include_str!("etcdctl/script/keys.txt"),
    include_str!("etcdctl/script/txns.txt"),
    include_str!("etcdctl/script/leases.txt"),
    include_str!("etcdctl/script/members.txt"),
    include_str!("etcdctl/script/users.txt"),
];

/// Commands for a cluster of three members.
const CLUSTER: &str = include_str!("etcdctl/script/cluster.txt");

/// Intentional differences: the command, the output of `landbridge-kvstore`, and the reason.
const ALLOWED: &[(&str, &str, &str)] = &[
    ("lease grant 600", ANONYMOUS, OPEN_IN_ETCD),
    ("member list", ANONYMOUS, OPEN_IN_ETCD),
    ("alarm list", ANONYMOUS, OPEN_IN_ETCD),
    (
        "endpoint status",
        ANONYMOUS,
        "etcd before 3.6 allows this without a login",
    ),
    ("endpoint hashkv", ANONYMOUS, LOST_CODE),
    ("defrag", ANONYMOUS, LOST_CODE),
    ("--user alice:hers endpoint hashkv", DENIED, LOST_CODE),
    ("--user alice:hers defrag", DENIED, LOST_CODE),
    ("--user alice:hers snapshot save FILE", DENIED, LOST_CODE),
    ("--user alice:hers compaction 2", DENIED, OPEN_IN_ETCD),
    ("--user alice:hers move-leader 77", DENIED, OPEN_IN_ETCD),
    (
        "--user alice:hers lease keep-alive LEASE --once",
        DENIED,
        OPEN_IN_ETCD,
    ),
];
const ANONYMOUS: &str = "etcdserver: user name is empty";
const DENIED: &str = "etcdserver: permission denied";
const OPEN_IN_ETCD: &str = "etcd before 3.5.28 allows this without permissions";
const LOST_CODE: &str = "etcd 3.5 drops the code of the error and the start of its message here";

/// The system's etcdctl: version 3.4 on Debian 12.
fn system_etcdctl() -> Option<Etcdctl> {
    met(&[Requirement::Etcd]).then(|| Etcdctl("etcdctl".into()))
}

fn newer_etcdctl() -> Option<Etcdctl> {
    let path = met(&[Requirement::Etcd, Requirement::NewerEtcd]).then(requirement::newer_etcdctl);
    path.flatten().map(Etcdctl)
}

#[test]
fn newer_etcdctl_prints_the_same_as_for_etcd() {
    if let Some(etcdctl) = newer_etcdctl() {
        compare_all(&etcdctl);
    }
}

#[test]
fn newer_etcdctl_prints_the_same_for_three_members() {
    if let Some(etcdctl) = newer_etcdctl() {
        compare(&etcdctl, CLUSTER, 3);
    }
}

fn compare_all(etcdctl: &Etcdctl) {
    for script in SCRIPTS {
        compare(etcdctl, script, 1);
    }
}

fn compare(etcdctl: &Etcdctl, script: &str, size: usize) {
    let dir = tempfile::tempdir().unwrap();
    let outputs = |program: &Program| {
        let stores = Stores::start(program, size, dir.path(), &[]);
        let outputs = stores.outputs(etcdctl, script);
        stores.stop();
        outputs
    };
    let etcd = Program::Etcd(requirement::etcd().unwrap());
    let (landbridge, etcd) = thread::scope(|scope| {
        let etcd = scope.spawn(|| outputs(&etcd));
        (outputs(&Program::Landbridge), etcd.join().unwrap())
    });
    let mut differences = Vec::new();
    for (line, (landbridge, etcd)) in commands(script).zip(landbridge.iter().zip(&etcd)) {
        let allowed = ALLOWED
            .iter()
            .any(|(command, output, _)| *command == line && landbridge.contains(output));
        if landbridge != etcd && !allowed {
            differences.push(format!(
                "etcdctl {line}\nlandbridge-kvstore:\n{landbridge}\netcd:\n{etcd}\n"
            ));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

mod full {
    use super::*;

    #[test]
    fn system_etcdctl_prints_the_same_as_for_etcd() {
        if let Some(etcdctl) = system_etcdctl() {
            compare_all(&etcdctl);
        }
    }

    #[test]
    fn system_etcdctl_prints_the_same_for_three_members() {
        if let Some(etcdctl) = system_etcdctl() {
            compare(&etcdctl, CLUSTER, 3);
        }
    }
}
