//! A program on a host. Tests can pause, kill and restart it.

use std::fs::{self, OpenOptions};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::error::{IoContext, LabError, write_error};

/// How many lines of each program's log a failed test prints.
const LINES_AFTER_FAILURE: usize = 20;

/// A running program. Dropping this kills it. If a test has failed, it first prints the end of the log.
#[derive(Debug)]
pub struct Process {
    name: String,
    command: Command,
    log: PathBuf,
    running: Running,
}

#[derive(Debug)]
struct Running {
    child: Child,
    pidfd: OwnedFd,
}

impl Process {
    pub(crate) fn start(
        name: String,
        mut command: Command,
        log: PathBuf,
    ) -> Result<Self, LabError> {
        let output = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&log)
            .map_err(|e| write_error(&log, e))?;
        let errors = output
            .try_clone()
            .context(|| format!("open {} again", log.display()))?;
        command.stdin(Stdio::null()).stdout(output).stderr(errors);
        let running = Running::start(&name, &mut command)?;
        Ok(Self {
            name,
            command,
            log,
            running,
        })
    }

    /// The log is removed with the lab, so these lines are all that remains of a failure in CI.
    fn print_last_lines(&mut self) {
        let state = match self.running.child.try_wait() {
            Ok(Some(status)) => status.to_string(),
            Ok(None) | Err(_) => "still running".to_owned(),
        };
        let log = self.log();
        let skipped_lines = log.lines().count().saturating_sub(LINES_AFTER_FAILURE);

        eprintln!("log of {} ({state}):", self.name);
        for line in log.lines().skip(skipped_lines) {
            eprintln!("  {line:.400}");
        }
    }

    /// The process ID.
    pub fn id(&self) -> u32 {
        self.running.child.id()
    }

    /// The file with its standard output and standard error, of all restarts.
    pub fn log_path(&self) -> &Path {
        &self.log
    }

    /// The output until now. Replaces bytes that are not UTF-8.
    pub fn log(&self) -> String {
        fs::read(&self.log).map_or_default(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Pauses the program (SIGSTOP).
    ///
    /// # Errors
    /// [`LabError::Io`] if it has ended.
    pub fn pause(&self) -> Result<(), LabError> {
        self.send(Signal::STOP)
    }

    /// Resumes the program after a pause (SIGCONT).
    ///
    /// # Errors
    /// [`LabError::Io`] if it has ended.
    pub fn resume(&self) -> Result<(), LabError> {
        self.send(Signal::CONT)
    }

    /// Ends the program with SIGTERM, and waits until it has ended.
    ///
    /// # Errors
    /// [`LabError::TimedOut`] if it still runs after `timeout`.
    pub fn terminate(&mut self, timeout: Duration) -> Result<ExitStatus, LabError> {
        self.send(Signal::TERM)?;
        self.wait(timeout)
    }

    /// Kills the program (SIGKILL). Succeeds if it has already ended.
    ///
    /// # Errors
    /// [`LabError::Io`] if the kernel refuses.
    pub fn kill(&mut self) -> Result<ExitStatus, LabError> {
        self.running
            .child
            .kill()
            .and_then(|()| self.running.child.wait())
            .context(|| format!("kill {}", self.name))
    }

    /// Kills the program if it runs, and starts the same command again.
    ///
    /// # Errors
    /// [`LabError::Io`] if it cannot be started.
    pub fn restart(&mut self) -> Result<(), LabError> {
        self.kill()?;
        self.running = Running::start(&self.name, &mut self.command)?;
        Ok(())
    }

    /// Sets a variable of the environment for the next restart.
    pub fn set_env(&mut self, name: &str, value: &str) {
        self.command.env(name, value);
    }

    /// Waits until the program has ended.
    ///
    /// # Errors
    /// [`LabError::TimedOut`] if it still runs after `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> Result<ExitStatus, LabError> {
        let context = || format!("wait for {}", self.name);
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.running.child.try_wait().context(context)? {
                return Ok(status);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let what = format!("the end of {}", self.name);
                return Err(LabError::TimedOut {
                    what,
                    seconds: timeout.as_secs(),
                });
            }
            // A pidfd becomes readable when its process ends.
            let left = Timespec::try_from(left).ok();
            match poll(
                &mut [PollFd::new(&self.running.pidfd, PollFlags::IN)],
                left.as_ref(),
            ) {
                Ok(_) | Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error).context(context),
            }
        }
    }

    fn send(&self, signal: Signal) -> Result<(), LabError> {
        pidfd_send_signal(&self.running.pidfd, signal)
            .context(|| format!("send {signal:?} to {}", self.name))
    }
}

impl Running {
    fn start(name: &str, command: &mut Command) -> Result<Self, LabError> {
        let context = format!("start {name} ({})", command.get_program().display());
        let mut child = command.spawn().context(|| context.clone())?;
        // Nothing has waited for the child yet, so no other process can have its ID.
        let pid = Pid::from_child(&child);
        match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(pidfd) => Ok(Self { child, pidfd }),
            Err(error) => {
                let _ = child.kill().and_then(|()| child.wait());
                Err(error).context(|| context)
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.print_last_lines();
        }
        let _ = self.kill();
    }
}
