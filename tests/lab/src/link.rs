//! Cuts and degrades a cable of a lab.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{self, ChildStdout, Stdio};
use std::time::Duration;
use std::{fmt, fs};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::error::{IoContext, LabError, write_error};
use crate::file_lock::FileLock;
use crate::record::{self, LabFolder};
use crate::relay::channel::Impairment;
use crate::relay::control::{self, Command, RelayCounters};
use crate::relay::engine::{Engine, RelayPlace};
use crate::relay::{READY, RelayThreads, SOCKET};
use crate::topology::{CableEnd, Role, Topology};
use crate::{Direction, LabName, cgroup};

/// A relay starts within milliseconds.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Another process may have the lock while it waits for a relay that does not respond.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The two ends of a link. The relay always runs at the switch, which has no addresses and routes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LinkPlan {
    /// The name of the node or cluster.
    pub(crate) name: String,
    /// Index of the switch in the list of hosts.
    pub(crate) switch: usize,
    /// The switch's interface.
    pub(crate) port: String,
    /// Index of the host at the other end, a node or the router.
    pub(crate) far: usize,
    /// The interface at the other end.
    pub(crate) far_interface: String,
    /// Whether frames that arrive at the port are outbound. True for a node's link, where they come from the
    /// node. False for a cluster's uplink, where they come from the router.
    pub(crate) port_is_outbound: bool,
}

impl LinkPlan {
    fn all(topology: &Topology) -> impl Iterator<Item = Self> {
        topology.cables.iter().filter_map(|cable| {
            let role = |end: &CableEnd| topology.hosts[end.host].role;
            let [one, other] = &cable.ends;
            let (near, far) = if role(one) == Role::Switch {
                (one, other)
            } else {
                (other, one)
            };
            if role(near) != Role::Switch {
                return None;
            }
            let named = if role(far) == Role::Node { far } else { near };
            Some(Self {
                name: topology.hosts[named.host].name.clone(),
                switch: near.host,
                port: near.interface.clone(),
                far: far.host,
                far_interface: far.interface.clone(),
                port_is_outbound: named.host == far.host,
            })
        })
    }

    pub(crate) fn find(topology: &Topology, name: &str) -> Option<Self> {
        Self::all(topology).find(|plan| plan.name == name)
    }

    pub(crate) fn names(topology: &Topology) -> Vec<String> {
        Self::all(topology).map(|plan| plan.name).collect()
    }
}

/// The cable between a node and its switch, or between a cluster's switch and the router.
///
/// A relay carries the frames only while the link has settings. A few frames may be lost when it starts and
/// ends.
pub struct Link {
    place: RelayPlace,
    relay: Relay,
}

/// How relays run: as threads of an owned lab, or as processes of a kept one.
enum Relay {
    Thread(RelayThreads),
    Process(RelayProgram),
}

/// Starts and finds the relay process of a link.
pub(crate) struct RelayProgram {
    pub(crate) lab: LabName,
    pub(crate) command: Vec<OsString>,
    pub(crate) folder: LabFolder,
    /// The folder for the output of relays.
    pub(crate) logs: PathBuf,
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link")
            .field("name", &self.name())
            .finish_non_exhaustive()
    }
}

impl Link {
    pub(crate) fn with_threads(place: RelayPlace, relays: RelayThreads) -> Self {
        Self {
            place,
            relay: Relay::Thread(relays),
        }
    }

    pub(crate) fn with_process(place: RelayPlace, program: RelayProgram) -> Self {
        Self {
            place,
            relay: Relay::Process(program),
        }
    }

    /// The name of the node or cluster.
    pub fn name(&self) -> &str {
        &self.place.plan.name
    }

    /// Replaces the settings of one direction.
    ///
    /// # Errors
    /// [`LabError::InvalidImpairment`], [`LabError::Relay`], [`LabError::TimedOut`], [`LabError::Io`] or
    /// [`LabError::Netlink`]. Then the link is unchanged.
    pub fn set(
        &self,
        direction: Direction,
        impairment: Impairment,
    ) -> Result<RelayCounters, LabError> {
        impairment.validate()?;
        self.change(Command::Set(direction, impairment))
    }

    /// Replaces the settings of both directions.
    ///
    /// # Errors
    /// As [`Self::set`].
    pub fn set_both(&self, impairment: Impairment) -> Result<RelayCounters, LabError> {
        self.set(Direction::Outbound, impairment)?;
        self.set(Direction::Inbound, impairment)
    }

    /// Cuts one direction.
    ///
    /// # Errors
    /// As [`Self::set`].
    pub fn cut(&self, direction: Direction) -> Result<RelayCounters, LabError> {
        self.set(direction, Impairment::CUT)
    }

    /// Removes all settings and ends the relay. Returns its last counters.
    ///
    /// Delayed frames are delivered at once. Also repairs a link whose relay was killed.
    ///
    /// # Errors
    /// As [`Self::set`].
    pub fn clear(&self) -> Result<RelayCounters, LabError> {
        self.change(Command::Stop)
    }

    /// Returns the settings, and the counters since the relay started. Without a relay, all are zero.
    ///
    /// # Errors
    /// [`LabError::RelayDied`], and as [`Self::set`].
    pub fn counters(&self) -> Result<RelayCounters, LabError> {
        match &self.relay {
            Relay::Thread(relays) => {
                let engines = relays.lock();
                engines
                    .get(self.name())
                    .map_or(Ok(RelayCounters::default()), |engine| {
                        engine.ask(Command::Report)
                    })
            }
            Relay::Process(program) => {
                let _lock = program.lock(self.name())?;
                match program.ask(self.name(), Command::Report)? {
                    Some(counters) => Ok(counters),
                    None if self.place.is_restored()? => Ok(RelayCounters::default()),
                    None => Err(LabError::RelayDied {
                        lab: program.lab.clone(),
                        link: self.name().to_owned(),
                    }),
                }
            }
        }
    }

    /// Sends a command to the relay. Starts the relay for the first setting, and ends it with the last one.
    fn change(&self, command: Command) -> Result<RelayCounters, LabError> {
        match &self.relay {
            Relay::Thread(relays) => self.change_thread(&mut relays.lock(), command),
            Relay::Process(program) => {
                let _lock = program.lock(self.name())?;
                self.change_process(program, command)
            }
        }
    }

    fn change_thread(
        &self,
        engines: &mut BTreeMap<String, Engine>,
        command: Command,
    ) -> Result<RelayCounters, LabError> {
        let counters = match engines.get(self.name()) {
            Some(engine) if !matches!(command, Command::Stop) => engine.ask(command)?,
            None if !command.is_idle() => {
                let (engine, counters) = Engine::start(&self.place, command)?;
                engines.insert(self.name().to_owned(), engine);
                counters
            }
            _ => RelayCounters::default(),
        };
        if !counters.is_idle() {
            return Ok(counters);
        }
        engines
            .remove(self.name())
            .map_or(Ok(counters), |engine| engine.stop())
    }

    fn change_process(
        &self,
        program: &RelayProgram,
        command: Command,
    ) -> Result<RelayCounters, LabError> {
        let mut answer = program.ask(self.name(), command)?;
        if answer.is_none() && !command.is_idle() {
            program.start(self.name())?;
            answer = program.ask(self.name(), command)?;
        }
        match answer {
            Some(counters) if matches!(command, Command::Stop) || !counters.is_idle() => {
                Ok(counters)
            }
            Some(_) => Ok(program.ask(self.name(), Command::Stop)?.unwrap_or_default()),
            // No relay runs. If one was killed, the link is still broken.
            None => self.place.restore().map(|()| RelayCounters::default()),
        }
    }
}

impl RelayProgram {
    /// Waits until no other process changes the link, and locks it.
    fn lock(&self, link: &str) -> Result<FileLock, LabError> {
        FileLock::acquire(&self.folder.relay_file(link, "lock")?, LOCK_TIMEOUT)
    }

    fn ask(&self, link: &str, command: Command) -> Result<Option<RelayCounters>, LabError> {
        control::ask(&self.folder.relay_file(link, SOCKET)?, link, command)
    }

    /// Starts the relay process and waits until it is ready. It continues after this process has ended.
    fn start(&self, link: &str) -> Result<(), LabError> {
        let failed = |reason: String| LabError::Relay {
            link: link.to_owned(),
            reason,
        };
        let (program, args) = self
            .command
            .split_first()
            .ok_or_else(|| failed("the relay command is empty".to_owned()))?;
        record::make_folder(&self.logs)?;
        let log_path = self.logs.join(format!("relay-{link}.log"));
        let log = fs::File::create(&log_path).map_err(|error| write_error(&log_path, error))?;
        let mut command = process::Command::new(program);
        command.args(args).arg(self.lab.as_str()).arg(link);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log);
        // In its own process group, Ctrl-C does not reach the relay.
        command.process_group(0);
        let mut child = command
            .spawn()
            .context(|| format!("start {} as relay of link {link}", program.display()))?;
        let stdout = child.stdout.take().expect("standard output is piped");
        let first_line =
            cgroup::adopt(&self.lab, "relays", child.id()).and_then(|()| first_line(stdout, link));
        match first_line {
            Ok(line) if line == READY => Ok(()),
            outcome => {
                let _ = child.kill().and_then(|()| child.wait());
                outcome?;
                Err(failed(
                    fs::read_to_string(&log_path)
                        .unwrap_or_default()
                        .trim()
                        .to_owned(),
                ))
            }
        }
    }
}

/// Reads the first line that a relay prints. Empty if it ends without output.
fn first_line(mut stdout: ChildStdout, link: &str) -> Result<String, LabError> {
    let timeout = Timespec::try_from(START_TIMEOUT).expect("ten seconds fit a timespec");
    let readable = poll(&mut [PollFd::new(&stdout, PollFlags::IN)], Some(&timeout));
    if readable.context(|| format!("wait for the relay of link {link}"))? == 0 {
        let what = format!("the relay of link {link} to start");
        return Err(LabError::TimedOut {
            what,
            seconds: START_TIMEOUT.as_secs(),
        });
    }
    // The relay writes the whole line with one system call.
    let mut line = [0; 64];
    let len = stdout
        .read(&mut line)
        .context(|| format!("read the output of the relay of link {link}"))?;
    Ok(String::from_utf8_lossy(&line[..len]).trim().to_owned())
}
