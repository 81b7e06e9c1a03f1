//! The cgroups of a lab. They contain all processes of each host, and BPF programs for sockets attach to
//! them.
//!
//! ```text
//! <cgroup2>/landbridge-lab/<lab>/relays
//!                               /a1/self      processes of the node itself
//!                                  /a1p1      processes of a pod on it
//! ```
//!
//! A node's own processes have a leaf cgroup, because cgroup v2 allows no processes in inner nodes.

use std::fs;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::error::{IoContext, LabError};
use crate::{LabName, mounts};

/// Longest wait until killed processes are gone. Processes in a system call can take a while.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The mount point of cgroup v2, if it is mounted.
pub(crate) fn mount_point() -> Option<PathBuf> {
    mounts::all()
        .into_iter()
        .find(|mount| mount.filesystem == "cgroup2")
        .map(|mount| mount.point)
}

/// The root cgroup of a lab, or `None` without cgroup v2.
pub(crate) fn lab_folder(lab: &LabName) -> Option<PathBuf> {
    Some(mount_point()?.join("landbridge-lab").join(lab.as_str()))
}

/// Returns a cgroup and all cgroups below it, the root first. Empty if it does not exist.
fn subtree(root: &Path) -> Vec<PathBuf> {
    let mut folders = Vec::new();
    let mut open = vec![root.to_owned()];
    while let Some(folder) = open.pop() {
        let Ok(entries) = fs::read_dir(&folder) else {
            continue;
        };
        open.extend(
            entries
                .flatten()
                .filter(|e| e.file_type().is_ok_and(|t| t.is_dir()))
                .map(|e| e.path()),
        );
        folders.push(folder);
    }
    folders
}

/// The process IDs of a cgroup and of all cgroups below it.
pub(crate) fn processes(root: &Path) -> Vec<u32> {
    let lists = subtree(root)
        .into_iter()
        .filter_map(|folder| fs::read_to_string(folder.join("cgroup.procs")).ok());
    lists
        .flat_map(|list| {
            list.lines()
                .filter_map(|line| line.parse().ok())
                .collect::<Vec<u32>>()
        })
        .collect()
}

/// Moves a process into a cgroup of a lab.
pub(crate) fn adopt(lab: &LabName, group: &str, process: u32) -> Result<(), LabError> {
    let folder = lab_folder(lab).ok_or(crate::MissingCapability::CgroupV2)?;
    let path = folder.join(group).join("cgroup.procs");
    fs::write(&path, process.to_string())
        .context(|| format!("write {process} to {}", path.display()))
}

/// Pauses or resumes all processes of a cgroup and of those below it.
pub(crate) fn freeze(root: &Path, frozen: bool) -> Result<(), LabError> {
    let path = root.join("cgroup.freeze");
    fs::write(&path, if frozen { "1" } else { "0" })
        .context(|| format!("write {}", path.display()))?;
    wait_for(root, "frozen", u8::from(frozen))
}

/// Kills all processes of a cgroup and of those below it, and waits until they are gone.
pub(crate) fn kill(root: &Path) -> Result<(), LabError> {
    let path = root.join("cgroup.kill");
    match fs::write(&path, "1") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        outcome => outcome.context(|| format!("write {}", path.display()))?,
    }
    wait_for(root, "populated", 0)
}

/// Waits until `cgroup.events` contains the line `key value`. The kernel signals changes of the file with
/// `POLLPRI`.
fn wait_for(root: &Path, key: &str, value: u8) -> Result<(), LabError> {
    let path = root.join("cgroup.events");
    let deadline = Instant::now() + KILL_TIMEOUT;
    let mut file = fs::File::open(&path).context(|| format!("open {}", path.display()))?;
    let wanted = format!("{key} {value}");
    loop {
        let mut events = String::new();
        file.seek(SeekFrom::Start(0))
            .and_then(|_| file.read_to_string(&mut events))
            .context(|| format!("read {}", path.display()))?;
        if events.lines().any(|line| line == wanted) {
            return Ok(());
        }
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            let what = format!("{wanted:?} in {}", path.display());
            return Err(LabError::TimedOut {
                what,
                seconds: KILL_TIMEOUT.as_secs(),
            });
        }
        let timeout = Timespec::try_from(left).expect("ten seconds fit a timespec");
        match poll(&mut [PollFd::new(&file, PollFlags::PRI)], Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error).context(|| format!("poll {}", path.display())),
        }
    }
}

/// Creates a cgroup of a lab, and its parents.
pub(crate) fn create(folder: &Path) -> Result<(), LabError> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        match fs::create_dir_all(folder) {
            // Another process just removed its lab, and with it the empty parent of all labs.
            Err(error) if error.kind() == io::ErrorKind::NotFound && Instant::now() < deadline => {}
            outcome => return outcome.context(|| format!("create cgroup {}", folder.display())),
        }
    }
}

/// Kills all processes of a lab and removes its cgroups. Removes the parent of all labs with the last lab.
pub(crate) fn remove(root: &Path) -> Result<(), LabError> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        kill(root)?;
        match remove_subtree(root) {
            // A new process was started after the kill.
            Err(error)
                if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {}
            outcome => break outcome.context(|| format!("remove cgroup {}", root.display()))?,
        }
    }
    remove_parent(root);
    Ok(())
}

/// Removes a cgroup without processes, and all cgroups below it.
pub(crate) fn remove_subtree(root: &Path) -> io::Result<()> {
    subtree(root).iter().rev().try_for_each(fs::remove_dir)
}

/// Removes the parent of all labs. Fails while other labs exist.
pub(crate) fn remove_parent(lab: &Path) {
    let _ = lab.parent().map(fs::remove_dir);
}
