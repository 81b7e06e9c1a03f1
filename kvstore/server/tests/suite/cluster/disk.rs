//! Members with a full disk.

use std::future::Future;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, process};

use landbridge_kvstore_server::engine::ProposeError;
use landbridge_lab::wait_until_async;

use crate::cluster::harness::{Cluster, block_on, put, value};

/// Environment variable for a child process that runs the test in a mount namespace, with a small disk in
/// this directory.
const SMALL_DISK: &str = "LANDBRIDGE_TEST_SMALL_DISK";

/// Runs a test in a process of its own, which has a small disk at the path that `test` gets.
///
/// Once a test has freed the disk, the member must have room to catch up. The tests write about
/// 4 MiB, all of which stays in the store's history, and a member can hold an old snapshot, a new
/// snapshot and the log at the same time.
fn with_small_disk<T: Future<Output = ()>>(name: &str, test: impl FnOnce(PathBuf) -> T) {
    if let Ok(dir) = env::var(SMALL_DISK) {
        block_on(test(dir.into()));
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let script = "mount -t tmpfs -o size=32m none \"$LANDBRIDGE_TEST_SMALL_DISK\" && exec \"$0\" --exact \"$1\" --nocapture";
    let mut command = process::Command::new("unshare");
    command.args(["--user", "--map-root-user", "--mount", "sh", "-c", script]);
    let command = command
        .arg(env::current_exe().unwrap())
        .arg(format!("cluster::disk::{name}"));
    let run = command.env(SMALL_DISK, dir.path()).output().unwrap();
    let output = format!(
        "{}{}",
        String::from_utf8_lossy(&run.stdout),
        String::from_utf8_lossy(&run.stderr)
    );
    assert!(run.status.success(), "{output}");
    assert!(output.contains("the disk was full"), "{output}");
}

/// Fills a disk, and returns the path of the file that takes the space.
fn fill(disk: &Path) -> PathBuf {
    let ballast = disk.join("ballast");
    let mut file = fs::File::create(&ballast).unwrap();
    while file.write_all(&[1; 4096]).is_ok() {}
    ballast
}

#[test]
fn writes_continue_when_the_disk_of_the_leader_is_full() {
    with_small_disk(
        "writes_continue_when_the_disk_of_the_leader_is_full",
        fill_the_disk_of_the_leader,
    );
}

#[test]
fn the_log_does_not_grow_while_the_disk_of_a_follower_is_full() {
    with_small_disk(
        "the_log_does_not_grow_while_the_disk_of_a_follower_is_full",
        fill_the_disk_of_a_follower,
    );
}

async fn fill_the_disk_of_a_follower(dir: PathBuf) {
    let mut cluster = Cluster::new(3);
    cluster.nodes[0].options.data_dir = dir.join("data");
    cluster.start().await;
    cluster.make_leader(1).await;
    let ballast = fill(&dir);
    let log = cluster.nodes[1].options.data_dir.join("wal");
    let log_bytes = || -> u64 {
        let files = fs::read_dir(&log).unwrap();
        files
            .filter_map(|file| file.ok()?.metadata().ok())
            .map(|file| file.len())
            .sum()
    };
    // The follower accepts entries until its reserve is used up.
    let mut largest = 0;
    for count in 0..4_000 {
        let key = format!("key/{}", count % 9);
        cluster
            .engine(1)
            .propose(put(key, vec![b'x'; 1_000]))
            .await
            .unwrap()
            .outcome
            .unwrap();
        largest = largest.max(log_bytes());
    }
    assert!(cluster.engine(0).is_disk_full());
    println!("the disk was full, and the log had up to {largest} bytes");
    wait_until_async("a short log", async || log_bytes() < 1 << 20).await;
    fs::remove_file(&ballast).unwrap();
    cluster.assert_converged().await;
    cluster.shutdown().await;
}

async fn fill_the_disk_of_the_leader(dir: PathBuf) {
    let mut cluster = Cluster::new(3);
    let options = &mut cluster.nodes[0].options;
    (options.data_dir, options.snapshot_entries) = (dir.join("data"), 1_000_000);
    cluster.start().await;
    cluster.make_leader(0).await;
    let ballast = fill(&dir);
    let (full, follower) = (cluster.engine(0), cluster.engine(1));
    let (mut written, mut answered) = (0, 0);
    while !full.is_disk_full() {
        match follower
            .propose(put(format!("key {written}"), vec![b'5'; 1_000]))
            .await
        {
            Ok(applied) => {
                applied.outcome.unwrap();
                answered = written;
            }
            Err(refused) => assert_eq!(refused, ProposeError::NoSpace),
        }
        written += 1;
        assert!(written < 5_000);
    }
    println!("the disk was full after {written} puts");
    assert_eq!(
        full.propose(put("k", "v")).await,
        Err(ProposeError::NoSpace)
    );
    // Only the writes of a moment are refused.
    while let Err(refused) = follower.propose(put("meanwhile", "v")).await {
        assert_eq!(refused, ProposeError::NoSpace);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_ne!(cluster.leader().await, 0);
    follower.read_barrier().await.unwrap();
    assert!(value(follower, &format!("key {answered}")).is_some());
    fs::remove_file(&ballast).unwrap();
    while cluster.engine(0).propose(put("after", "v")).await.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster.assert_converged().await;
    cluster.shutdown().await;
}
