//! A host of a lab. Programs run on it.

use std::ffi::OsStr;
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::address::NodeAddresses;
use crate::error::{IoContext, LabError};
use crate::namespace::Namespace;
use crate::packet_socket::{PacketSocket, View};
use crate::topology::{HostPlan, Place};
use crate::{Capture, Process, Role, cgroup, record};

/// A node, pod, switch or router of a lab. Cheap to clone; does not keep the lab alive.
#[derive(Clone)]
pub struct Host {
    pub(crate) plan: HostPlan,
    pub(crate) namespace: Namespace,
    pub(crate) namespace_path: PathBuf,
    /// The cgroup of the host. That of a node contains those of its pods.
    pub(crate) cgroup: PathBuf,
    /// The cgroup of the host's own processes.
    pub(crate) leaf_cgroup: PathBuf,
    /// The host's folder on the lab's BPF filesystem.
    pub(crate) bpf: PathBuf,
    /// The lab's data folder.
    pub(crate) data: PathBuf,
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host")
            .field("name", &self.plan.name)
            .field("role", &self.plan.role)
            .finish_non_exhaustive()
    }
}

impl Host {
    /// For example `a1` for a node, and `a1p1` for a pod on it.
    pub fn name(&self) -> &str {
        &self.plan.name
    }

    pub fn role(&self) -> Role {
        self.plan.role
    }

    /// The mount point of the host's network namespace.
    pub fn namespace_path(&self) -> &std::path::Path {
        &self.namespace_path
    }

    /// The cgroup of the host. That of a node contains those of its pods.
    pub fn cgroup(&self) -> &std::path::Path {
        &self.cgroup
    }

    /// The addresses of a node. For a pod, those of its node.
    pub fn node_addresses(&self) -> Option<NodeAddresses> {
        match self.plan.place {
            Place::Node(addresses) | Place::Pod { addresses, .. } => Some(addresses),
            Place::Elsewhere => None,
        }
    }

    /// The underlay addresses of a node, or the addresses of a pod, IPv4 first. `None` for a router or
    /// switch.
    pub fn addresses(&self) -> Option<[std::net::IpAddr; 2]> {
        match self.plan.place {
            Place::Node(addresses) => Some(addresses.underlay()),
            Place::Pod {
                addresses, number, ..
            } => Some(addresses.pod(number)),
            Place::Elsewhere => None,
        }
    }

    /// The underlay address of a node: IPv4, or IPv6 in a lab without IPv4. `None` for other hosts.
    pub fn address(&self) -> Option<std::net::IpAddr> {
        let Place::Node(_) = self.plan.place else {
            return None;
        };
        Some(self.plan.interfaces.first()?.addresses.first()?.address)
    }

    /// Creates the host's folder on the lab's BPF filesystem.
    ///
    /// # Errors
    /// [`LabError::Io`] if it cannot be created.
    pub fn bpf_folder(&self) -> Result<PathBuf, LabError> {
        record::make_folder(&self.bpf)?;
        Ok(self.bpf.clone())
    }

    /// Creates a folder for the data of the host's programs. It is removed with the lab.
    ///
    /// # Errors
    /// [`LabError::DiskFull`] or [`LabError::Io`] if it cannot be created.
    pub fn data_folder(&self) -> Result<PathBuf, LabError> {
        let folder = self.data.join("hosts").join(self.name());
        record::make_folder(&folder)?;
        Ok(folder)
    }

    /// Returns a command that runs on the host: in its network namespace and its cgroup.
    ///
    /// The files are those of the machine, including `/sys`.
    ///
    /// # Errors
    /// [`LabError::Io`] if the host is gone.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Result<Command, LabError> {
        let procs = self.leaf_cgroup.join("cgroup.procs");
        let procs = OpenOptions::new()
            .write(true)
            .open(&procs)
            .context(|| format!("open {}", procs.display()))?;
        let mut command = Command::new(program);
        enter_before_exec(&mut command, self.namespace.fd(), procs);
        Ok(command)
    }

    /// Runs a program on the host, and waits until it ends.
    ///
    /// # Errors
    /// [`LabError::Io`] if it cannot be started. A failure of the program is in the output.
    pub fn run<A: AsRef<OsStr>>(
        &self,
        program: &str,
        args: impl IntoIterator<Item = A>,
    ) -> Result<Output, LabError> {
        self.command(program)?
            .args(args)
            .output()
            .context(|| format!("run {program} in {}", self.name()))
    }

    /// Runs a shell script on the host, and returns its standard output. The script ends at the first command that fails.
    ///
    /// # Errors
    /// [`LabError::Io`] if the script fails. The error includes its standard error.
    pub fn shell(&self, script: &str) -> Result<String, LabError> {
        let output = self.run("sh", ["-ec", &format!("PATH=$PATH:/usr/sbin; {script}")])?;

        if !output.status.success() {
            let error = io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned());
            return Err(error).context(|| format!("run `{script}` in {}", self.name()));
        }

        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Starts a program on the host. Its output goes to [`Process::log_path`], a file named after `name`.
    ///
    /// It has no terminal: neither Ctrl-C nor a closed terminal ends it.
    ///
    /// # Errors
    /// [`LabError::Io`] if it cannot be started.
    pub fn spawn(&self, name: &str, mut command: Command) -> Result<Process, LabError> {
        let log = self.data.join("log");
        record::make_folder(&log)?;
        let log = log.join(format!("{}-{name}.log", self.name()));
        leave_terminal_before_exec(&mut command);
        Process::start(format!("{name} in {}", self.name()), command, log)
    }

    /// Runs a function on a thread in the host's network namespace, for example to open sockets there.
    ///
    /// # Errors
    /// [`LabError::Io`] if the namespace cannot be entered.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T, LabError> {
        self.namespace
            .run(work)
            .context(|| format!("enter the namespace of {}", self.name()))
    }

    /// Captures the packets of an interface into a pcap file.
    ///
    /// # Errors
    /// [`LabError::Io`] if the interface does not exist or the file cannot be written.
    pub fn capture(&self, interface: &str, file: impl Into<PathBuf>) -> Result<Capture, LabError> {
        Capture::start(&self.namespace, interface, file.into())
    }

    /// Sends an Ethernet frame through an interface, as it is.
    ///
    /// # Errors
    /// [`LabError::Io`] if the interface does not exist or refuses the frame.
    pub fn send_frame(&self, interface: &str, frame: &[u8]) -> Result<(), LabError> {
        self.send_frames(interface, &[frame]).map(drop)
    }

    /// Sends frames as fast as possible, and returns the time. That includes their way through the other hosts, because the
    /// kernel handles them on the CPU of the sender.
    ///
    /// # Errors
    /// As for [`Host::send_frame`].
    pub fn send_frames(
        &self,
        interface: &str,
        frames: &[impl AsRef<[u8]> + Sync],
    ) -> Result<Duration, LabError> {
        let send = || {
            let (socket, start) = (
                PacketSocket::open(interface, View::Nothing)?,
                Instant::now(),
            );
            frames
                .iter()
                .try_for_each(|frame| socket.send(frame.as_ref()))
                .map(|()| start.elapsed())
        };
        self.inside(send)?
            .context(|| format!("send a frame through {interface} of {}", self.name()))
    }

    /// The process IDs of the host, and of the pods of a node.
    pub fn processes(&self) -> Vec<u32> {
        cgroup::processes(&self.cgroup)
    }

    /// Pauses all processes of the host, and of the pods of a node.
    ///
    /// # Errors
    /// [`LabError::Io`] or [`LabError::TimedOut`] if the cgroup cannot be written, or does not reach the state in time.
    pub fn pause(&self) -> Result<(), LabError> {
        cgroup::freeze(&self.cgroup, true)
    }

    /// Resumes paused processes.
    ///
    /// # Errors
    /// [`LabError::Io`] or [`LabError::TimedOut`] if the cgroup cannot be written, or does not reach the state in time.
    pub fn resume(&self) -> Result<(), LabError> {
        cgroup::freeze(&self.cgroup, false)
    }

    /// The ID of a running process of the host, by the name of its program.
    pub fn find_process(&self, program: &str) -> Option<u32> {
        let runs = |id: &u32| {
            let path = std::fs::read_link(format!("/proc/{id}/exe"));
            path.is_ok_and(|path| path.file_name().is_some_and(|name| name == program))
        };
        self.processes().into_iter().find(runs)
    }

    /// Kills all processes of the host and of the pods of a node, and waits until they are gone.
    ///
    /// # Errors
    /// [`LabError::Io`] or [`LabError::TimedOut`] if the cgroup cannot be written, or does not reach the state in time.
    pub fn kill(&self) -> Result<(), LabError> {
        cgroup::kill(&self.cgroup)
    }
}

#[expect(
    unsafe_code,
    reason = "few functions may be called between fork and exec"
)]
fn enter_before_exec(command: &mut Command, namespace: Arc<OwnedFd>, mut cgroup_procs: File) {
    let enter = move || -> io::Result<()> {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
        cgroup_procs.write_all(b"0")
    };
    // SAFETY: the closure makes two system calls, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(enter) };
}

#[expect(
    unsafe_code,
    reason = "few functions may be called between fork and exec"
)]
fn leave_terminal_before_exec(command: &mut Command) {
    // SAFETY: the closure makes one system call, and neither allocates nor takes a lock.
    unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) };
}
