//! Records the crashes of a program in its folder, independently of who restarts the program.
//!
//! A *run* is the period during which one process serves the node. That process identifies itself
//! in a *marker* file.
//!
//! ```text
//! <folder>/active          marker of the process that serves the node: locked while it lives, emptied when it stops cleanly
//! <folder>/crashes/<run>   one empty file for each crash; its modification time is when the crash was noticed
//! <folder>/hanging/<run>   a hard link to the marker of a process that does not respond, until the process ends or finishes its run
//! ```
//!
//! - The kernel releases a lock when its process dies. So a marker that is neither locked nor empty shows a crash.
//! - A successor replaces the marker. What happens to the old process afterwards, such as a kill at the end of a drain, is
//!   not a crash.
//! - Both the next process and the agent look for a crash. The record is named after the run, so a crash counts once.
//! - A hanging process holds ports and connections, so it has to be killed. The agent kills any such process in its own PID
//!   namespace, even one that it has not started. A process in another container fails its liveness probe, and the kubelet kills it.
//! - Nobody waits for a lock, so a suspended process cannot block the agent or its successor.

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fmt, process};

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use tracing::warn;

/// The maximum number of crash records to keep. Older records are deleted.
const MAX_RECORDS: usize = 200;
/// Maximum size of the marker file. It only holds the PID namespace, the PID and the start time of
/// the active process.
const MAX_MARKER_BYTES: u64 = 128;

/// The crash records of one program on a node.
#[derive(Clone, Debug)]
pub struct CrashLog {
    folder: PathBuf,
}

/// A guard that marks the calling process as serving the node. Dropping the guard without calling
/// [`ActiveRun::finish`] counts as a crash.
#[derive(Debug)]
#[must_use = "a run that is dropped counts as a crash"]
pub struct ActiveRun {
    /// The locked marker file that identifies this process as active. `None` if the file could not
    /// be written.
    marker: Option<File>,
}

/// Uniquely identifies a run, which is the period during which one process serves the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RunId {
    /// Inode of the PID namespace. Processes in different containers can have the same PID.
    pid_namespace: u64,
    pid: u32,
    /// The time at which the process started to serve the node, in nanoseconds since 1970.
    started_at: u128,
}

impl CrashLog {
    /// Creates a crash log that records a program's crashes in `folder`, where the node's agent can
    /// read them.
    pub fn new(folder: &Path) -> Self {
        Self {
            folder: folder.to_owned(),
        }
    }

    /// Records the crash of the previous process, if any, and marks the calling process as active.
    ///
    /// Call it when the process starts to serve, after it has installed its signal handlers. An error is only logged, because
    /// the program works without a crash log.
    pub fn start_run(&self) -> ActiveRun {
        let marker = self.record_if_dead().and_then(|()| self.replace_marker());
        if let Err(error) = &marker {
            warn!(%error, folder = %self.folder.display(), "crashes of this process will not be reported");
        }
        ActiveRun {
            marker: marker.ok(),
        }
    }

    /// Returns the times at which crashes were detected, oldest first. This includes a crash of the
    /// latest process, even if no replacement has started yet.
    ///
    /// # Errors
    /// If the folder cannot be read or written. A missing folder has no crashes.
    pub fn crashes(&self) -> io::Result<Vec<SystemTime>> {
        self.record_if_dead()?;
        let records = self.records()?;
        Ok(records.into_iter().map(|(time, _)| time).collect())
    }

    /// Records a crash for the most recently started process, because it does not respond. No second
    /// crash is counted when the process dies.
    ///
    /// The process counts as hanging until it exits, stops serving cleanly, or recovers.
    pub fn record_hang(&self) {
        let Some(run) = self.latest_run() else {
            return;
        };

        if let Err(error) = self.record(run).and_then(|()| self.mark_as_hanging(run)) {
            warn!(%error, folder = %self.folder.display(), "cannot record that a process hangs");
        }
    }

    /// Stops treating the most recently started process as hanging, because it responds again. The
    /// crash that [`CrashLog::record_hang`] has recorded is kept.
    pub fn clear_hang(&self) {
        if let Some(run) = self.latest_run()
            && let Err(error) =
                if_exists(fs::remove_file(self.hanging_path().join(run.to_string())))
        {
            warn!(%error, folder = %self.folder.display(), "cannot record that a process has recovered");
        }
    }

    /// Kills the instances of the program that the agent has recorded as unresponsive, if they are
    /// still running in the caller's PID namespace. An error is only logged.
    pub fn kill_hanging_processes(&self) {
        let folder = self.folder.display();
        let pids = match self.hanging_processes() {
            Ok(pids) => pids,
            Err(error) => return warn!(%error, %folder, "cannot read which processes hang"),
        };

        for pid in pids {
            match kill_process(pid, Signal::KILL) {
                Ok(()) => warn!(%pid, %folder, "killed a process that did not respond"),
                Err(Errno::SRCH) => {}
                Err(error) => {
                    warn!(%error, %pid, %folder, "cannot kill a process that does not respond: restart it");
                }
            }
        }
    }

    /// Checks that no process in the caller's container hangs. Liveness probes call it.
    ///
    /// # Errors
    /// If the agent has found a hanging process in the caller's PID namespace. An unreadable crash
    /// log is not an error, because it does not justify restarting the program.
    pub fn check_liveness(&self) -> anyhow::Result<()> {
        match self.hanging_processes().unwrap_or_default().first() {
            Some(pid) => anyhow::bail!("process {pid} does not respond to the agent"),
            None => Ok(()),
        }
    }

    /// Checks that no process in another container still serves the node. Startup probes call it, so that a rollout stops the
    /// old pod only after the new pod has taken over.
    ///
    /// # Errors
    /// If a live process in another PID namespace is the active one, or if the marker cannot be read.
    pub fn check_takeover(&self) -> anyhow::Result<()> {
        if let Some(marker) = if_exists(File::open(self.marker_path()))?
            && is_locked(&marker)?
            && RunId::read(&marker).is_some_and(|run| run.local_pid().is_none())
        {
            anyhow::bail!(
                "the process of another container still serves the node; see the log of this container"
            );
        }
        Ok(())
    }

    /// Records a clean stop for the process that currently serves the node, if it is alive and in
    /// the caller's PID namespace.
    ///
    /// A container's first process calls this before it exits. The kernel then kills all other
    /// processes in the container, which must not count as a crash.
    ///
    /// # Errors
    /// If the file that identifies the active process cannot be written.
    pub fn finish_run_in_this_container(&self) -> io::Result<()> {
        self.record_if_dead()?;
        let opened = File::options()
            .read(true)
            .write(true)
            .open(self.marker_path());
        let Some(marker) = if_exists(opened)? else {
            return Ok(());
        };
        if RunId::read(&marker).is_some_and(|run| run.local_pid().is_some()) {
            marker.set_len(0)?;
        }
        Ok(())
    }

    /// Identifies the process that most recently served the node, whether or not it is still alive.
    /// Returns `None` if the process stopped cleanly, or if its marker file cannot be read.
    fn latest_run(&self) -> Option<RunId> {
        RunId::read(&File::open(self.marker_path()).ok()?)
    }

    fn mark_as_hanging(&self, run: RunId) -> io::Result<()> {
        let folder = self.hanging_path();
        fs::create_dir_all(&folder)?;
        match fs::hard_link(self.marker_path(), folder.join(run.to_string())) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            linked => linked,
        }
    }

    /// Returns the PIDs of the hanging processes in the caller's PID namespace, and forgets the processes that no longer hang.
    fn hanging_processes(&self) -> io::Result<Vec<Pid>> {
        let entries = if_exists(fs::read_dir(self.hanging_path()))?;
        let mut pids = Vec::new();

        for entry in entries.into_iter().flatten() {
            let entry = entry?;
            let Some(marker) = if_exists(File::open(entry.path()))? else {
                continue;
            };

            // Trust the PID of a hanging process only while the process still locks its marker
            // file, because the PID may otherwise have been reused. Also discard an entry whose
            // file name and content identify different processes, which happens if a new process
            // took over just as the hang was recorded.
            match RunId::read(&marker) {
                Some(run) if is_locked(&marker)? && entry.file_name() == *run.to_string() => {
                    pids.extend(run.local_pid());
                }
                _ => drop(if_exists(fs::remove_file(entry.path()))?),
            }
        }
        Ok(pids)
    }

    fn record_if_dead(&self) -> io::Result<()> {
        let Some(marker) = if_exists(File::open(self.marker_path()))? else {
            return Ok(());
        };
        if is_locked(&marker)? {
            return Ok(());
        }
        RunId::read(&marker).map_or(Ok(()), |run| self.record(run))
    }

    fn replace_marker(&self) -> io::Result<File> {
        let run = RunId::now();
        let temp_path = self.folder.join(format!("active.{run}"));
        fs::create_dir_all(&self.folder)?;

        // Lock and write the marker file under a temporary name, so that no reader ever finds it
        // unlocked or incomplete.
        let mut marker = File::create_new(&temp_path)?;
        marker.try_lock()?;
        marker.write_all(run.to_string().as_bytes())?;
        fs::rename(temp_path, self.marker_path())?;
        Ok(marker)
    }

    fn record(&self, run: RunId) -> io::Result<()> {
        let folder = self.records_path();
        fs::create_dir_all(&folder)?;
        match File::create_new(folder.join(run.to_string())) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(()),
            created => drop(created?),
        }

        for (_, path) in self.records()?.into_iter().rev().skip(MAX_RECORDS) {
            if_exists(fs::remove_file(path))?;
        }
        Ok(())
    }

    /// Returns the modification time and the path of each crash record file, oldest first.
    fn records(&self) -> io::Result<Vec<(SystemTime, PathBuf)>> {
        let entries = if_exists(fs::read_dir(self.records_path()))?;
        let mut records = Vec::new();
        for entry in entries.into_iter().flatten() {
            let entry = entry?;
            // Skip crash records that another process has deleted since the directory was listed.
            if let Some(metadata) = if_exists(entry.metadata())? {
                records.push((metadata.modified()?, entry.path()));
            }
        }
        records.sort();
        Ok(records)
    }

    fn marker_path(&self) -> PathBuf {
        self.folder.join("active")
    }

    fn records_path(&self) -> PathBuf {
        self.folder.join("crashes")
    }

    fn hanging_path(&self) -> PathBuf {
        self.folder.join("hanging")
    }
}

impl ActiveRun {
    /// Records that the process stops serving on purpose. Whatever happens to it afterwards is not a crash.
    pub fn finish(self) {
        if let Some(marker) = self.marker
            && let Err(error) = marker.set_len(0)
        {
            warn!(%error, "the exit of this process may be reported as a crash");
        }
    }
}

impl RunId {
    /// Returns the PID of the process, if it is in the PID namespace of the caller.
    fn local_pid(self) -> Option<Pid> {
        if self.pid_namespace == 0 || self.pid_namespace != own_pid_namespace() {
            return None;
        }

        // Reject negative PIDs, because a signal to a negative PID goes to many processes.
        Pid::from_raw(self.pid.try_into().ok()?)
    }

    fn now() -> Self {
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH);
        Self {
            pid_namespace: own_pid_namespace(),
            pid: process::id(),
            started_at: since_1970.unwrap_or_default().as_nanos(),
        }
    }

    /// Reads the start time, PID namespace and PID that a process wrote to its marker file. Returns
    /// `None` if the file is empty or invalid.
    fn read(marker: &File) -> Option<Self> {
        let text = io::read_to_string(marker.take(MAX_MARKER_BYTES)).ok()?;
        let mut numbers = text.split('-');
        Some(Self {
            started_at: numbers.next()?.parse().ok()?,
            pid_namespace: numbers.next()?.parse().ok()?,
            pid: numbers.next()?.parse().ok()?,
        })
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.started_at, self.pid_namespace, self.pid)
    }
}

/// Returns whether a marker file is locked, which means that the process that wrote it is alive.
fn is_locked(marker: &File) -> io::Result<bool> {
    // Test for the writer's exclusive file lock by taking a shared lock, so that concurrent readers
    // do not mistake each other for the writer.
    match marker.try_lock_shared() {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns the inode of this process's PID namespace, or 0 if `/proc` is not available.
fn own_pid_namespace() -> u64 {
    fs::metadata("/proc/self/ns/pid").map_or(0, |namespace| namespace.ino())
}

/// Turns the error for a missing file into `None`.
fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, Copy, Debug)]
    enum Step {
        Start,
        /// The oldest live process stops cleanly.
        Finish,
        /// The oldest live process dies. Closing its marker releases the lock, as the death of a process does.
        Die,
        /// The agent finds that the active process does not respond.
        Hang,
        /// The agent finds that the active process responds.
        Respond,
        /// The agent is the first process of its container, and exits.
        LeaveContainer,
    }
    use Step::{Die, Finish, Hang, LeaveContainer, Respond, Start};

    impl Step {
        fn apply(self, log: &CrashLog, runs: &mut Vec<ActiveRun>) {
            match self {
                Start => runs.push(log.start_run()),
                Finish => runs.remove(0).finish(),
                Die => drop(runs.remove(0)),
                Hang => log.record_hang(),
                Respond => log.clear_hang(),
                LeaveContainer => log.finish_run_in_this_container().unwrap(),
            }
        }
    }

    #[test]
    fn a_container_has_started_unless_another_container_still_serves() {
        let cases: &[(&[Step], bool)] = &[
            (&[], false),
            (&[Start], true),
            (&[Finish], true),
            (&[Die], true),
        ];

        for (steps, has_started) in cases {
            let folder = tempfile::tempdir().unwrap();
            let log = CrashLog::new(folder.path());
            log.check_takeover().unwrap();

            let mut runs = vec![log.start_run()];
            let in_other_container = RunId {
                pid_namespace: 1,
                ..RunId::now()
            };
            fs::write(log.marker_path(), in_other_container.to_string()).unwrap();

            for step in *steps {
                step.apply(&log, &mut runs);
            }
            assert_eq!(log.check_takeover().is_ok(), *has_started, "{steps:?}");
        }
    }

    #[test]
    fn only_the_death_or_hang_of_the_active_process_is_a_crash() {
        let cases: &[(&str, &[Step], usize)] = &[
            ("never started", &[Hang, LeaveContainer], 0),
            ("running", &[Start], 0),
            ("restarted", &[Start, Finish, Start], 0),
            ("no process after a stop", &[Start, Finish, Hang], 0),
            ("upgraded", &[Start, Start, Finish], 0),
            ("killed while draining", &[Start, Start, Die], 0),
            (
                "killed with its container",
                &[Start, LeaveContainer, Die],
                0,
            ),
            ("crashed", &[Start, Die], 1),
            ("crashed and restarted", &[Start, Die, Hang, Start], 1),
            (
                "crashed before its container",
                &[Start, Die, LeaveContainer],
                1,
            ),
            ("crashed after an upgrade", &[Start, Start, Finish, Die], 1),
            ("hung and replaced", &[Start, Hang, Start], 1),
            ("hung and killed", &[Start, Hang, Die, Start], 1),
            ("crash loop", &[Start, Die, Start, Die, Start, Die], 3),
        ];
        for (name, steps, expected) in cases {
            for is_agent_watching in [false, true] {
                let folder = tempfile::tempdir().unwrap();
                let log = CrashLog::new(&folder.path().join("proxy"));
                let mut runs = Vec::new();

                for step in *steps {
                    step.apply(&log, &mut runs);
                    if is_agent_watching {
                        log.crashes().unwrap();
                    }
                }
                assert_eq!(log.crashes().unwrap().len(), *expected, "{name}");
            }
        }
    }

    #[test]
    fn a_process_hangs_until_it_dies_recovers_or_finishes_its_run() {
        let cases: &[(&str, &[Step], bool)] = &[
            ("running", &[Start], false),
            ("hanging", &[Start, Hang], true),
            ("recovered", &[Start, Hang, Respond], false),
            ("replaced", &[Start, Hang, Start, Respond], true),
            (
                "late, and now draining",
                &[Start, Hang, Start, Finish],
                false,
            ),
            ("killed", &[Start, Hang, Start, Die], false),
            ("already dead", &[Start, Die, Hang, Start], false),
        ];
        for (name, steps, is_hanging) in cases {
            let folder = tempfile::tempdir().unwrap();
            let log = CrashLog::new(folder.path());
            let mut runs = Vec::new();
            for step in *steps {
                step.apply(&log, &mut runs);
            }

            assert_eq!(log.check_liveness().is_err(), *is_hanging, "{name}");
        }
    }

    #[test]
    fn the_number_of_records_is_limited() {
        let folder = tempfile::tempdir().unwrap();
        let log = CrashLog::new(folder.path());
        for _ in 0..MAX_RECORDS + 3 {
            drop(log.start_run());
        }
        assert_eq!(log.crashes().unwrap().len(), MAX_RECORDS);
    }
}
