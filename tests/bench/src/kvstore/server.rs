//! Starts the stores to compare, `landbridge-kvstore` and etcd, in the same way.

use std::fmt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use etcd_client::{Client, ConnectOptions};
use landbridge_lab::{Etcd, EtcdMember};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::usage;

const START_TIMEOUT: Duration = Duration::from_mins(2);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    Landbridge,
    Etcd,
}

/// One of the two stores to compare.
#[derive(Debug)]
pub(super) struct Contender {
    program: Program,
    binary: PathBuf,
    dir: PathBuf,
}

/// A running cluster of one or more members.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) members: Vec<Etcd>,
    _dir: TempDir,
}

impl fmt::Display for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.program {
            Program::Landbridge => "landbridge",
            Program::Etcd => "etcd",
        })
    }
}

impl Contender {
    pub(super) fn new(program: Program, binary: Option<PathBuf>, dir: PathBuf) -> Result<Self> {
        let binary = match (binary, program) {
            (Some(binary), _) => binary,
            (None, Program::Landbridge) => {
                let own = std::env::current_exe().context("cannot find this program's own file")?;
                own.with_file_name("landbridge-kvstore")
            }
            (None, Program::Etcd) => landbridge_lab::requirement::etcd()
                .context("there is no etcd to compare with: run `cargo xtask setup`")?,
        };
        ensure!(
            binary.is_file(),
            "{} is missing: run `cargo build --release -p landbridge-kvstore`",
            binary.display()
        );
        Ok(Self {
            program,
            binary,
            dir,
        })
    }

    pub(super) fn version(&self) -> Result<String> {
        let output = Command::new(&self.binary).arg("--version").output();
        let output = output.with_context(|| format!("cannot run {}", self.binary.display()))?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok(text
            .lines()
            .next()
            .unwrap_or("unknown")
            .replace(" Version:", ""))
    }

    /// Starts a new cluster with this number of members.
    pub(super) async fn start(&self, members: usize) -> Result<Cluster> {
        self.start_with(members, None).await
    }

    /// Creates a temporary folder on the disk to measure.
    pub(super) fn folder(&self) -> Result<TempDir> {
        let folder = tempfile::Builder::new()
            .prefix("bench-")
            .tempdir_in(&self.dir);
        folder.with_context(|| format!("cannot create a folder in {}", self.dir.display()))
    }

    /// Starts a new cluster whose first member may have its write-ahead log in another directory.
    pub(super) async fn start_with(
        &self,
        members: usize,
        mut wal_dir: Option<PathBuf>,
    ) -> Result<Cluster> {
        let dir = self.folder()?;
        let start = |member: EtcdMember| {
            let mut command = Command::new(&self.binary);
            command.args([
                "--log-level",
                "error",
                "--quota-backend-bytes",
                "8589934592",
            ]);
            if let Some(wal_dir) = wal_dir.take() {
                command.arg("--wal-dir").arg(wal_dir);
            }
            member.spawn(command)
        };
        let members = EtcdMember::cluster(dir.path(), members)?
            .into_iter()
            .map(start);
        let mut cluster = Cluster {
            members: members.collect::<Result<_, _>>()?,
            _dir: dir,
        };
        cluster.wait_until_ready().await?;
        Ok(cluster)
    }
}

impl Cluster {
    pub(super) fn endpoint(&self) -> &str {
        &self.members[0].endpoint
    }

    /// Waits until each member answers a linearizable read.
    async fn wait_until_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        for member in &mut self.members {
            while let Err(error) = read(&member.endpoint).await {
                if let Ok(status) = member.process.wait(Duration::ZERO) {
                    bail!(
                        "the server has ended with {status}: {}",
                        member.process.log()
                    );
                }
                if Instant::now() > deadline {
                    return Err(error.context("the server does not respond"));
                }
                sleep(Duration::from_millis(5)).await;
            }
        }
        Ok(())
    }

    /// Opens connections to the first member.
    pub(super) async fn connect(&self, connections: usize) -> Result<Vec<Client>> {
        self.connect_with(connections, None).await
    }

    pub(super) async fn connect_with(
        &self,
        connections: usize,
        options: Option<ConnectOptions>,
    ) -> Result<Vec<Client>> {
        let mut clients = Vec::with_capacity(connections);
        for _ in 0..connections {
            clients.push(
                Client::connect([self.endpoint()], options.clone())
                    .await
                    .context("cannot connect")?,
            );
        }
        Ok(clients)
    }

    /// The CPU time of all members until now.
    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        self.members
            .iter()
            .map(|member| usage::cpu_seconds(member.process.id()))
            .sum()
    }

    /// The resident memory of the first member.
    pub(super) fn memory_mib(&self) -> Result<f64> {
        usage::memory_mib(self.members[0].process.id())
    }

    /// Shuts all members down and starts them again with their data. Returns the time until they are ready.
    pub(super) async fn restart(&mut self) -> Result<Duration> {
        for member in &mut self.members {
            member.process.terminate(SHUTDOWN_TIMEOUT)?;
        }
        let start = Instant::now();
        for member in &mut self.members {
            member.process.restart()?;
        }
        self.wait_until_ready().await?;
        Ok(start.elapsed())
    }
}

async fn read(endpoint: &str) -> Result<()> {
    let options = ConnectOptions::new().with_timeout(Duration::from_secs(5));
    let mut client = Client::connect([endpoint], Some(options)).await?;
    client.get("ready", None).await?;
    Ok(())
}
