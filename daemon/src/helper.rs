//! Starts, reaps and kills the processes of a helper program, such as `landbridge-proxy`.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::{env, io};

use anyhow::Context as _;

/// A helper program, and the processes that this daemon has started from it.
///
/// The processes outlive the daemon, so that traffic keeps flowing while the daemon restarts. To
/// replace a process, start a successor, which [takes over its socket](crate::take_over_socket).
/// A hanging process that is not a child of this daemon can be killed through the
/// [`CrashLog`](crate::CrashLog).
#[derive(Debug)]
pub struct Helper {
    program_name: &'static str,
    folder: PathBuf,
    children: Vec<Child>,
}

impl Helper {
    /// Describes a program that is installed next to the current executable. The program receives
    /// `folder`, which it shares with the daemon, as `--dir`.
    #[must_use]
    pub const fn new(program_name: &'static str, folder: PathBuf) -> Self {
        Self {
            program_name,
            folder,
            children: Vec::new(),
        }
    }

    /// Returns the path of the helper's executable.
    ///
    /// # Errors
    /// If the path of the current executable is unknown.
    pub fn program_path(&self) -> io::Result<PathBuf> {
        Ok(env::current_exe()?.with_file_name(self.program_name))
    }

    /// Starts a process and returns its PID, without waiting for the process to become ready.
    ///
    /// # Errors
    /// If the program is missing or cannot be executed.
    pub fn start(&mut self) -> anyhow::Result<u32> {
        let program = self.program_path()?;

        // A separate process group keeps signals for the daemon from reaching the helper.
        let child = Command::new(&program)
            .arg("--dir")
            .arg(&self.folder)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;

        let pid = child.id();
        self.children.push(child);
        Ok(pid)
    }

    /// Reaps the children that have exited, so that they do not remain as zombies. Does not block.
    pub fn reap(&mut self) {
        self.children
            .retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    }

    /// Kills a child. Does nothing if the child has been reaped, because its PID may be reused.
    ///
    /// # Errors
    /// If the signal cannot be sent.
    pub fn kill(&mut self, pid: u32) -> io::Result<()> {
        let child = self.children.iter_mut().find(|child| child.id() == pid);
        child.map_or(Ok(()), Child::kill)
    }

    /// Kills all helper processes that this daemon has started.
    ///
    /// # Errors
    /// If a signal cannot be sent.
    pub fn kill_all(&mut self) -> io::Result<()> {
        self.children.iter_mut().try_for_each(Child::kill)
    }
}
