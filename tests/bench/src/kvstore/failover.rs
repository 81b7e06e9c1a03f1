//! How long a cluster of three members accepts no writes after its leader has failed.
//!
//! A client sends puts to a follower at a fixed rate, without waiting for responses. So the result does not depend on
//! its timeout.

use std::fs::File;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use etcd_client::Client;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout_at};

use super::server::{Cluster, Contender};
use super::{Case, Figures, Metric, metric};
use crate::report::Goal;

const PUT_INTERVAL: Duration = Duration::from_millis(10);
/// How long puts are sent after the fault.
const DURATION: Duration = Duration::from_secs(6);
/// etcd refuses to remove a member until all have been connected for 5 s.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

const PAUSE: &[Metric] = &[metric(
    "longest time without a write",
    "ms",
    Goal::RatioAtMost(1.0),
)];

pub(super) const CASES: &[Case] = &[
    Case {
        name: "leader-killed",
        metrics: PAUSE,
        run: |at, _| Box::pin(failover(at, Fault::Kill)),
    },
    Case {
        name: "leader-paused",
        metrics: PAUSE,
        run: |at, _| Box::pin(failover(at, Fault::Pause)),
    },
    Case {
        name: "leader-removed",
        metrics: PAUSE,
        run: |at, _| Box::pin(failover(at, Fault::Remove)),
    },
    Case {
        name: "leader-disk-hangs",
        metrics: PAUSE,
        run: |at, _| Box::pin(failover(at, Fault::Hang)),
    },
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Pause,
    Remove,
    /// The disk of the write-ahead log completes no write.
    Hang,
}

async fn failover(at: &Contender, fault: Fault) -> Result<Figures> {
    let disk = (fault == Fault::Hang)
        .then(|| Disk::mount(at.folder()?))
        .transpose()?;
    let mut cluster = at
        .start_with(3, disk.as_ref().map(|disk| disk.path().join("wal")))
        .await?;
    let leader = make_first_member_leader(&cluster).await?;
    let mut client = Client::connect([&cluster.members[1].endpoint], None).await?;
    client.put("failover", "", None).await?;
    // Dropped before the cluster, because a process cannot end while it waits for the disk.
    let _frozen = disk.as_ref().map(Disk::freeze).transpose()?;
    match fault {
        Fault::Kill => drop(cluster.members[0].process.kill()?),
        Fault::Pause => cluster.members[0].process.pause()?,
        Fault::Remove => remove(&mut client, leader).await?,
        Fault::Hang => {}
    }
    Ok(vec![(
        PAUSE[0].name,
        longest_pause(&client).await?.as_secs_f64() * 1e3,
    )])
}

/// Returns the ID of the first member.
async fn make_first_member_leader(cluster: &Cluster) -> Result<u64> {
    let mut first = None;
    for member in &cluster.members {
        let mut client = Client::connect([&member.endpoint], None).await?;
        let status = client.status().await?;
        let id = status
            .header()
            .context("a status has a header")?
            .member_id();
        let first = *first.get_or_insert(id);
        if status.leader() == id && id != first {
            client
                .move_leader(first)
                .await
                .context("cannot transfer leadership")?;
        }
    }
    first.context("a cluster has members")
}

async fn remove(client: &mut Client, member: u64) -> Result<()> {
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    while let Err(error) = client.member_remove(member).await {
        ensure!(
            Instant::now() < deadline,
            "cannot remove the leader: {error}"
        );
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Sends puts for [`DURATION`]. Returns the longest time in which none succeeded.
async fn longest_pause(client: &Client) -> Result<Duration> {
    let start = Instant::now();
    let end = start + DURATION;
    let (mut puts, mut ticks) = (JoinSet::new(), interval(PUT_INTERVAL));
    while ticks.tick().await < end.into() {
        let mut client = client.clone();
        puts.spawn(async move {
            let response = timeout_at(end.into(), client.put("failover", "", None)).await;
            response
                .is_ok_and(|response| response.is_ok())
                .then(Instant::now)
        });
    }
    let mut times: Vec<Instant> = puts.join_all().await.into_iter().flatten().collect();
    ensure!(!times.is_empty(), "no put succeeded within {DURATION:?}");
    times.extend([start, end]);
    times.sort_unstable();
    Ok(times
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .max()
        .unwrap_or_default())
}

/// A filesystem in a file. It needs root.
struct Disk(TempDir);

/// All writes to the disk wait until this is dropped.
struct Frozen(PathBuf);

impl Disk {
    fn mount(folder: TempDir) -> Result<Self> {
        let (image, path) = (folder.path().join("image"), folder.path().join("mounted"));
        File::create(&image)?.set_len(1 << 30)?;
        run(Command::new("mkfs.ext4").arg("-q").arg(&image))?;
        run(Command::new("mount")
            .args(["-o", "loop,X-mount.mkdir"])
            .arg(image)
            .arg(path))?;
        Ok(Self(folder))
    }

    fn path(&self) -> PathBuf {
        self.0.path().join("mounted")
    }

    fn freeze(&self) -> Result<Frozen> {
        run(Command::new("fsfreeze").arg("--freeze").arg(self.path())).map(|()| Frozen(self.path()))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg(self.path())) {
            eprintln!("{error:#}");
        }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0)) {
            eprintln!("{error:#}");
        }
    }
}

fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        status.success(),
        "{command:?} failed ({status}); it needs root"
    );
    Ok(())
}
