//! A real etcd, for tests that need a store or compare ours with it.
//!
//! ```no_run
//! use landbridge_lab::Etcd;
//!
//! let etcd = Etcd::start(&["--max-txn-ops", "10"]).unwrap();
//! println!("clients connect to {}", etcd.endpoint);
//! ```
//!
//! Tests that need several members, their own data directory or another program with etcd's flags, such as
//! `landbridge-kvstore`, start each [`EtcdMember`] themselves.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::error::{IoContext, LabError, last_lines};
use crate::port::ReservedPort;
use crate::{Host, Process, requirement};

/// How long a member may take until it serves. It waits for its cluster to elect a leader.
const START_TIMEOUT: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The name, addresses and data directory of one etcd member.
#[derive(Clone, Debug)]
pub struct EtcdMember {
    pub name: String,
    /// `http://…`, or `https://…` for a member that is started with a certificate.
    pub client_url: String,
    pub peer_url: String,
    pub data_dir: PathBuf,
    /// All members of the cluster, as `--initial-cluster` takes them.
    pub initial_cluster: String,
    ports: Arc<[ReservedPort]>,
}

/// A running etcd. It is killed when this is dropped.
#[derive(Debug)]
pub struct Etcd {
    /// The URL for clients.
    pub endpoint: String,
    /// For signals and the log. [`Etcd::restart`] also waits until etcd is ready again.
    pub process: Process,
    /// Receives `READY=1` as systemd does, see `sd_notify(3)`.
    notifications: UnixDatagram,
    _notification_folder: TempDir,
    /// Set if the data goes with the process.
    data: Option<TempDir>,
    /// Another test must not get them before etcd listens, or while it restarts.
    _ports: Arc<[ReservedPort]>,
}

impl EtcdMember {
    /// A cluster of one member with these addresses.
    pub fn new(client_url: String, peer_url: String, data_dir: PathBuf) -> Self {
        let (name, initial_cluster) = ("default".to_owned(), format!("default={peer_url}"));
        Self {
            name,
            client_url,
            peer_url,
            data_dir,
            initial_cluster,
            ports: Arc::default(),
        }
    }

    /// Plans a cluster of one member on loopback, with its data in `folder`.
    ///
    /// # Errors
    /// [`LabError::Io`] if no port is free.
    pub fn single(folder: &Path) -> Result<Self, LabError> {
        let member = Self::cluster(folder, 1)?.remove(0);
        // The name that etcd has without `--name`, as in `new`.
        let (name, initial_cluster) =
            ("default".to_owned(), format!("default={}", member.peer_url));
        Ok(Self {
            name,
            initial_cluster,
            ..member
        })
    }

    /// Plans a cluster of `size` members on loopback, with their data in `folder`.
    ///
    /// # Errors
    /// [`LabError::Io`] if no port is free.
    pub fn cluster(folder: &Path, size: usize) -> Result<Vec<Self>, LabError> {
        let mut members = Vec::with_capacity(size);
        for number in 0..size {
            let ports = [ReservedPort::new()?, ReservedPort::new()?];
            let [client_url, peer_url] =
                [&ports[0], &ports[1]].map(|port| format!("http://127.0.0.1:{}", port.number()));
            let name = format!("m{number}");
            let data_dir = folder.join(&name);
            let initial_cluster = String::new();
            members.push(Self {
                name,
                client_url,
                peer_url,
                data_dir,
                initial_cluster,
                ports: Arc::new(ports),
            });
        }
        let all: Vec<String> = members
            .iter()
            .map(|member| format!("{}={}", member.name, member.peer_url))
            .collect();
        for member in &mut members {
            member.initial_cluster = all.join(",");
        }
        Ok(members)
    }

    /// Starts `command`, a program that takes etcd's flags, as this member. Does not wait until it is ready.
    ///
    /// # Errors
    /// [`LabError::Io`] if it cannot be started.
    pub fn spawn(&self, mut command: Command) -> Result<Etcd, LabError> {
        let folder = temporary_folder()?;
        let socket = folder.path().join("notify");
        let notifications =
            UnixDatagram::bind(&socket).context(|| format!("listen on {}", socket.display()))?;
        notifications
            .set_read_timeout(Some(POLL_INTERVAL))
            .context(|| "set a timeout".to_owned())?;

        command
            .env("NOTIFY_SOCKET", &socket)
            .args(["--name", &self.name])
            .arg("--data-dir")
            .arg(&self.data_dir);
        command.args([
            "--listen-client-urls",
            &self.client_url,
            "--advertise-client-urls",
            &self.client_url,
        ]);
        command.args([
            "--listen-peer-urls",
            &self.peer_url,
            "--initial-advertise-peer-urls",
            &self.peer_url,
        ]);
        command.args(["--initial-cluster", &self.initial_cluster]);
        let log = self.data_dir.with_extension("log");
        if let Some(folder) = log.parent() {
            fs::create_dir_all(folder).context(|| format!("create {}", folder.display()))?;
        }
        let process = Process::start(format!("etcd member {}", self.name), command, log)?;
        Ok(Etcd {
            endpoint: self.client_url.clone(),
            process,
            notifications,
            _notification_folder: folder,
            data: None,
            _ports: Arc::clone(&self.ports),
        })
    }
}

impl Etcd {
    /// Starts etcd with these flags on loopback, with its data in a temporary folder, and waits until it is
    /// ready.
    ///
    /// With `--cert-file` among the flags, clients have to use TLS.
    ///
    /// # Errors
    /// [`LabError::NoEtcd`], [`LabError::ProgramEnded`] with the end of its log, or [`LabError::TimedOut`].
    pub fn start(flags: &[&str]) -> Result<Self, LabError> {
        let folder = temporary_folder()?;
        let mut member = EtcdMember::single(folder.path())?;
        if flags.contains(&"--cert-file") {
            member.client_url = member.client_url.replace("http:", "https:");
        }
        let mut command = Command::new(program()?);
        command.args(flags);
        let mut etcd = member.spawn(command)?;
        etcd.data = Some(folder);
        etcd.wait_until_ready()?;
        Ok(etcd)
    }

    /// Starts a member on each of these nodes, with TLS at port 2479, and waits until all are ready. `flags` name the certificates.
    ///
    /// # Errors
    /// As [`Etcd::start`].
    pub fn start_cluster_on(nodes: &[Host], flags: &[&str]) -> Result<Vec<Self>, LabError> {
        let url = |scheme, node: &Host, port| {
            node.address()
                .map_or_default(|address| format!("{scheme}://{}", SocketAddr::new(address, port)))
        };
        let all: Vec<_> = nodes
            .iter()
            .map(|node| format!("{}={}", node.name(), url("http", node, 2480)))
            .collect();
        let mut members = Vec::new();
        for node in nodes {
            let member = EtcdMember::new(
                url("https", node, 2479),
                url("http", node, 2480),
                node.data_folder()?.join("etcd"),
            );
            let mut command = node.command(program()?)?;
            command.args(flags);
            members.push(
                EtcdMember {
                    name: node.name().to_owned(),
                    initial_cluster: all.join(","),
                    ..member
                }
                .spawn(command)?,
            );
        }
        members.iter_mut().try_for_each(Self::wait_until_ready)?;
        Ok(members)
    }

    /// Starts etcd on a node of a lab, where all nodes reach it at port 2379, and waits until it is ready.
    ///
    /// # Errors
    /// As [`Etcd::start`].
    ///
    /// # Panics
    /// If `node` is a switch or the router: these have no address for it.
    pub fn start_on(node: &Host) -> Result<Self, LabError> {
        let address = node.address().expect("etcd runs on a node");
        let client_url = format!("http://{}", SocketAddr::new(address, 2379));
        let peer_url = "http://127.0.0.1:2380".to_owned();
        let member = EtcdMember::new(client_url, peer_url, node.data_folder()?.join("etcd"));
        let mut etcd = member.spawn(node.command(program()?)?)?;
        etcd.wait_until_ready()?;
        Ok(etcd)
    }

    /// Waits until etcd reports that it serves clients.
    ///
    /// # Errors
    /// [`LabError::ProgramEnded`] with the end of its log, or [`LabError::TimedOut`].
    pub fn wait_until_ready(&mut self) -> Result<(), LabError> {
        let deadline = Instant::now() + START_TIMEOUT;
        let mut message = [0; 64];
        loop {
            match self.notifications.recv(&mut message) {
                Ok(length) if message[..length].trim_ascii() == b"READY=1" => return Ok(()),
                // An error means: nothing within POLL_INTERVAL.
                Err(_) if self.process.wait(Duration::ZERO).is_ok() => {
                    let log = last_lines(&self.process.log());
                    return Err(LabError::ProgramEnded {
                        program: "etcd".to_owned(),
                        log,
                    });
                }
                Err(_) if Instant::now() >= deadline => {
                    let what = format!("etcd at {}", self.endpoint);
                    return Err(LabError::TimedOut {
                        what,
                        seconds: START_TIMEOUT.as_secs(),
                    });
                }
                Ok(_) | Err(_) => {}
            }
        }
    }

    /// Kills etcd if it runs, starts it again on the same data, and waits until it is ready.
    ///
    /// # Errors
    /// As [`Etcd::wait_until_ready`].
    pub fn restart(&mut self) -> Result<(), LabError> {
        self.process.kill()?;
        // Whatever the killed process reported does not count for the next one.
        while self.notifications.recv(&mut [0; 64]).is_ok() {}
        self.process.restart()?;
        self.wait_until_ready()
    }
}

fn program() -> Result<PathBuf, LabError> {
    requirement::etcd().ok_or(LabError::NoEtcd)
}

fn temporary_folder() -> Result<TempDir, LabError> {
    tempfile::tempdir().context(|| "create a temporary folder".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ports_of_a_started_member_stay_reserved() {
        let folder = temporary_folder().unwrap();
        let member = EtcdMember::single(folder.path()).unwrap();
        let ports = Arc::downgrade(&member.ports);
        // It ignores its flags and does not listen, as etcd at first.
        let started = member.spawn(Command::new("true")).unwrap();
        drop(member);
        assert!(ports.upgrade().is_some());
        drop(started);
        assert!(ports.upgrade().is_none());
    }
}
