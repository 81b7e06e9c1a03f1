//! From etcd to `landbridge-kvstore` and back, with keys, revisions, leases, users and roles.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use landbridge_lab::requirement::{self, Requirement, met};
use landbridge_lab::{Etcd, EtcdMember};

use crate::program::store;

const STOP_TIMEOUT: Duration = Duration::from_mins(1);

/// The newest etcd, with its tools.
struct Programs(PathBuf);

impl Programs {
    fn find() -> Option<Self> {
        let etcdctl =
            met(&[Requirement::Etcd, Requirement::NewerEtcd]).then(requirement::newer_etcdctl);
        etcdctl.flatten().map(Self)
    }

    fn run(&self, program: &str, args: &[&str]) -> String {
        let output = Command::new(self.0.with_file_name(program))
            .args(args)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    fn ctl(&self, url: &str, args: &[&str]) -> String {
        self.run(
            "etcdctl",
            &[&["--endpoints", url, "--command-timeout=30s"], args].concat(),
        )
    }

    fn start_etcd(&self, member: &EtcdMember) -> Etcd {
        started(member, Command::new(self.0.with_file_name("etcd")))
    }

    /// Makes changes of all kinds. The last one is revision 13.
    fn fill(&self, url: &str) {
        let lease = self.ctl(url, &["lease", "grant", "6000"]);
        let lease = lease.split_whitespace().nth(1).unwrap();
        for (key, value) in [("a", "1"), ("b", "2"), ("a", "3"), ("c", "4"), ("d", "5")] {
            self.ctl(
                url,
                &[
                    "put",
                    key,
                    value,
                    "--lease",
                    if key == "a" { lease } else { "0" },
                ],
            );
        }
        // Revision 7 has several changes.
        self.ctl(url, &["del", "c", "e"]);
        self.ctl(url, &["put", "large", &"x".repeat(100_000)]);
        self.ctl(url, &["put", "c", "again"]);
        self.ctl(url, &["compaction", "7"]);
        for number in 0..4 {
            self.ctl(url, &["put", "b", &number.to_string()]);
        }
        self.ctl(url, &["role", "add", "reader"]);
        self.ctl(
            url,
            &["role", "grant-permission", "reader", "read", "b", "d"],
        );
        self.ctl(url, &["user", "add", "alice:secret"]);
        self.ctl(url, &["user", "add", "service", "--no-password"]);
        self.ctl(url, &["user", "grant-role", "alice", "reader"]);
    }

    /// Everything that a client can see, except cluster and member.
    fn content(&self, url: &str) -> Vec<String> {
        let reads: [&[&str]; 9] = [
            &["get", "", "--prefix", "-w", "fields"],
            &["get", "", "--prefix", "--rev", "7", "-w", "fields"],
            &["get", "", "--prefix", "--rev", "8", "-w", "fields"],
            &["endpoint", "hashkv", "-w", "fields"],
            &["lease", "list"],
            &["user", "get", "alice"],
            &["user", "get", "service"],
            &["role", "get", "reader"],
            &["user", "list"],
        ];
        let is_of_cluster = |line: &&str| {
            [
                "\"ClusterID\"",
                "\"MemberID\"",
                "\"RaftTerm\"",
                "\"Endpoint\"",
            ]
            .iter()
            .any(|name| line.starts_with(name))
        };
        let visible = |text: String| {
            text.lines()
                .filter(|line| !is_of_cluster(line))
                .collect::<Vec<_>>()
                .join("\n")
        };
        reads
            .into_iter()
            .map(|args| visible(self.ctl(url, args)))
            .collect()
    }
}

fn started(member: &EtcdMember, command: Command) -> Etcd {
    let mut running = member.spawn(command).unwrap();
    running.wait_until_ready().unwrap();
    running
}

fn stop(mut running: Etcd) {
    running.process.terminate(STOP_TIMEOUT).unwrap();
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[test]
fn a_store_starts_with_the_data_directory_of_etcd() {
    let Some(programs) = Programs::find() else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let member = EtcdMember::single(dir.path()).unwrap();
    let etcd = programs.start_etcd(&member);
    programs.fill(&member.client_url);
    // Another process may use the directory only after etcd.
    let output = store(&["--data-dir", text(&member.data_dir)])
        .output()
        .unwrap();
    assert!(!output.status.success());
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("used by a running etcd"),
        "{output:?}"
    );
    stop(etcd);
    let etcd = programs.start_etcd(&member);
    let before = programs.content(&member.client_url);
    stop(etcd);

    for _ in 0..2 {
        let running = started(&member, store(&[]));
        assert_eq!(programs.content(&member.client_url), before);
        stop(running);
    }
    let running = started(&member, store(&[]));
    let put = programs.ctl(&member.client_url, &["put", "next", "", "-w", "fields"]);
    assert!(put.contains("\"Revision\" : 14"), "{put}");
    stop(running);
    // etcd can still use its own files.
    let etcd = programs.start_etcd(&member);
    assert_eq!(programs.content(&member.client_url), before);
    stop(etcd);
}

/// A killed etcd may have answered writes that are only in its log.
#[test]
fn no_write_of_a_killed_etcd_is_left_out() {
    let Some(programs) = Programs::find() else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let member = EtcdMember::single(dir.path()).unwrap();
    let mut etcd = programs.start_etcd(&member);
    programs.ctl(&member.client_url, &["put", "last", "write"]);
    etcd.process.kill().unwrap();
    let mut running = member.spawn(store(&[])).unwrap();
    if running.wait_until_ready().is_ok() {
        let last = programs.ctl(&member.client_url, &["get", "last", "--print-value-only"]);
        assert_eq!(last, "write\n");
    } else {
        assert!(
            running.process.log().contains("was not stopped cleanly"),
            "{}",
            running.process.log()
        );
    }
}

#[test]
fn snapshots_are_exchanged_with_etcd() {
    let Some(programs) = Programs::find() else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let [ours, theirs] = ["ours.db", "theirs.db"].map(|name| dir.path().join(name));
    let member = EtcdMember::single(&dir.path().join("one")).unwrap();
    let running = started(&member, store(&[]));
    programs.fill(&member.client_url);
    programs.ctl(&member.client_url, &["snapshot", "save", text(&ours)]);
    stop(running);
    // After a restart, the checksum no longer is the one from before the compaction.
    let running = started(&member, store(&[]));
    let before = programs.content(&member.client_url);
    stop(running);
    let status = programs.run(
        "etcdutl",
        &["snapshot", "status", text(&ours), "-w", "json"],
    );
    assert!(status.contains("\"revision\":13,"), "{status}");

    let restored = EtcdMember::single(&dir.path().join("two")).unwrap();
    let args = [
        &[
            "snapshot",
            "restore",
            text(&ours),
            "--data-dir",
            text(&restored.data_dir),
        ][..],
        &["--initial-cluster", &restored.initial_cluster],
        &["--initial-advertise-peer-urls", &restored.peer_url],
    ];
    programs.run("etcdutl", &args.concat());
    let etcd = programs.start_etcd(&restored);
    assert_eq!(programs.content(&restored.client_url), before);
    programs.ctl(&restored.client_url, &["snapshot", "save", text(&theirs)]);
    stop(etcd);

    let back = EtcdMember::single(&dir.path().join("three")).unwrap();
    let output = store(&[
        "snapshot",
        "restore",
        text(&theirs),
        "--data-dir",
        text(&back.data_dir),
    ])
    .output()
    .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let running = started(&back, store(&[]));
    assert_eq!(programs.content(&back.client_url), before);
    stop(running);
}
