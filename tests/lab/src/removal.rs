//! Removes everything of a lab. Processes are killed first, so that they cannot create anything new.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::error::{IoContext, LabError};
use crate::mounts;
use crate::record::{self, LabFolder, Registry};
use crate::{LabName, cgroup, kubernetes, namespace, preflight};

/// Removes a lab by name, also a kept one.
///
/// # Errors
/// [`LabError::NoSuchLab`], [`LabError::InUse`] if a running process owns it, [`LabError::Inside`] if the
/// caller runs in it, or the first thing that could not be removed.
pub fn remove(name: &LabName) -> Result<(), LabError> {
    preflight::require_root()?;
    refuse_from_inside(name)?;
    let ownership = {
        let registry = Registry::lock()?;
        match registry.own(name) {
            // The record is gone after a reboot, or a user has deleted it.
            Err(LabError::NoSuchLab(_))
                if !namespace::paths_of(name).is_empty() || record::lost_data(name)?.is_some() =>
            {
                None
            }
            outcome => Some(outcome?),
        }
    };
    remove_everything(name)?;
    drop(ownership);
    Ok(())
}

/// Removes the labs of crashed processes, and returns their names.
///
/// Labs stay if they are kept or a running process owns them.
///
/// # Errors
/// The first thing that could not be removed. The rest is still removed.
pub fn remove_stale() -> Result<Vec<LabName>, LabError> {
    preflight::require_root()?;
    let mut removed = Vec::new();
    let mut first_error = None;
    for name in record::names()? {
        match remove_if_stale(&name) {
            Ok(true) => removed.push(name),
            Ok(false) => {}
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    first_error.map_or(Ok(removed), Err)
}

/// Removes a lab if its process was killed. Returns whether it did.
///
/// # Errors
/// The first thing that could not be removed.
pub fn remove_if_stale(name: &LabName) -> Result<bool, LabError> {
    let ownership = {
        let registry = Registry::lock()?;
        // Checked before taking the lock, because a kept lab must never look as if it were in use.
        if LabFolder::of(name)
            .read()?
            .is_some_and(|record| record.is_kept_now())
        {
            return Ok(false);
        }
        match registry.own(name) {
            Err(LabError::InUse(_) | LabError::NoSuchLab(_)) => return Ok(false),
            outcome => outcome?,
        }
    };
    remove_everything(name)?;
    drop(ownership);
    Ok(true)
}

/// Removes processes, namespaces, mounts and files of a lab that the caller owns.
///
/// Continues after an error and returns the first one. Deletes the record only if everything else is gone.
pub(crate) fn remove_everything(name: &LabName) -> Result<(), LabError> {
    let folder = LabFolder::of(name);
    let cgroup = cgroup::lab_folder(name).map_or(Ok(()), |root| cgroup::remove(&root));
    let cgroup = cgroup.and_then(|()| kubernetes::remove_v1_cgroups(name));
    let namespaces = namespace::paths_of(name);
    // For example shells of `ip netns exec`, which are not in the lab's cgroups.
    let strays = namespaces
        .iter()
        .try_for_each(|path| kill_processes_inside(path));
    let data = folder.read().and_then(|record| match record {
        Some(record) => Ok(record.data),
        None => record::lost_data(name),
    });
    let files = data.and_then(|data| {
        unmount_below(folder.path())?;
        data.map_or(Ok(()), |data| remove_data(&data))
    });
    let namespaces = namespaces.iter().try_for_each(|path| {
        namespace::remove(path).context(|| format!("remove network namespace {}", path.display()))
    });
    cgroup.and(strays).and(files).and(namespaces)?;
    Registry::lock()?.delete(name)
}

/// Removes the data folder of a lab.
pub(crate) fn remove_data(data: &Path) -> Result<(), LabError> {
    // Programs of a host may have mounted other folders here, whose contents must not be deleted.
    unmount_below(data)?;
    record::remove_folder(data)
}

/// Unmounts everything in a folder, the newest mount first.
fn unmount_below(folder: &Path) -> Result<(), LabError> {
    let mounts: Vec<PathBuf> = mounts::all().into_iter().map(|mount| mount.point).collect();
    for point in mounts
        .into_iter()
        .rev()
        .filter(|point| point.starts_with(folder))
    {
        match unmount(&point, UnmountFlags::DETACH) {
            Ok(()) | Err(Errno::INVAL | Errno::NOENT) => {}
            Err(error) => return Err(error).context(|| format!("unmount {}", point.display())),
        }
    }
    Ok(())
}

/// Returns device and inode, which identify a network namespace.
fn identity_of(path: impl AsRef<Path>) -> Option<(u64, u64)> {
    fs::metadata(path)
        .ok()
        .map(|namespace| (namespace.dev(), namespace.ino()))
}

fn refuse_from_inside(name: &LabName) -> Result<(), LabError> {
    let own = identity_of("/proc/self/ns/net");
    let in_namespace = namespace::paths_of(name)
        .iter()
        .any(|path| identity_of(path) == own);
    let in_cgroup = cgroup::lab_folder(name)
        .is_some_and(|root| cgroup::processes(&root).contains(&std::process::id()));
    if in_namespace || in_cgroup {
        Err(LabError::Inside(name.clone()))
    } else {
        Ok(())
    }
}

/// Kills all processes whose main thread is in a namespace.
fn kill_processes_inside(path: &Path) -> Result<(), LabError> {
    // After a crash this can be a regular file. Its device matches no namespace.
    let Some(namespace) = identity_of(path) else {
        return Ok(());
    };
    let processes = fs::read_dir("/proc").context(|| "read /proc".to_owned())?;
    let numbers = processes
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    for number in numbers {
        // Opened before the check, so that the signal cannot reach a later process with the same ID.
        let Some(pidfd) =
            Pid::from_raw(number).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok())
        else {
            continue;
        };
        if identity_of(format!("/proc/{number}/ns/net")) == Some(namespace) {
            match pidfd_send_signal(&pidfd, Signal::KILL) {
                Ok(()) | Err(Errno::SRCH) => {}
                Err(error) => return Err(error).context(|| format!("kill process {number}")),
            }
        }
    }
    Ok(())
}
