//! Named network namespaces in `/run/netns`, the folder of `ip netns`.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{panic, thread};

use rustix::mount::{
    MountPropagationFlags, UnmountFlags, mount_bind, mount_bind_recursive, mount_change, unmount,
};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};

use crate::LabName;
use crate::error::{IoContext, LabError};

const FOLDER: &str = "/run/netns";

#[derive(Clone, Debug)]
pub(crate) struct Namespace {
    fd: Arc<OwnedFd>,
}

/// Returns the name of a host's namespace: `lb.<lab>.<host>`.
pub(crate) fn name(lab: &LabName, host: &str) -> String {
    format!("lb.{lab}.{host}")
}

/// Returns the mount point of a host's namespace.
pub(crate) fn path(lab: &LabName, host: &str) -> PathBuf {
    Path::new(FOLDER).join(name(lab, host))
}

/// Returns the mount points of all namespaces of a lab.
pub(crate) fn paths_of(lab: &LabName) -> Vec<PathBuf> {
    let prefix = format!("lb.{lab}.");
    let entries = fs::read_dir(FOLDER).into_iter().flatten().flatten();
    let ours = entries.filter(|entry| {
        entry
            .file_name()
            .as_encoded_bytes()
            .starts_with(prefix.as_bytes())
    });
    ours.map(|entry| entry.path()).collect()
}

/// Makes `/run/netns` a shared mount, as iproute2 does before it adds its first namespace.
///
/// Otherwise a later `ip netns add` would mount the folder over itself and hide our namespaces.
pub(crate) fn prepare_folder() -> Result<(), LabError> {
    fs::create_dir_all(FOLDER).context(|| format!("create {FOLDER}"))?;
    let share = || {
        mount_change(
            FOLDER,
            MountPropagationFlags::SHARED | MountPropagationFlags::REC,
        )
    };
    if share().is_err() {
        mount_bind_recursive(FOLDER, FOLDER).context(|| format!("bind {FOLDER} to itself"))?;
        share().context(|| format!("share {FOLDER}"))?;
    }
    Ok(())
}

/// Removes the mount point of a namespace. The kernel deletes the namespace when it is no longer used.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match unmount(path, UnmountFlags::DETACH) {
        // After a crash before the mount, the path is a regular file.
        Ok(()) | Err(rustix::io::Errno::INVAL) => {}
        Err(rustix::io::Errno::NOENT) => return Ok(()),
        Err(error) => return Err(error.into()),
    }
    fs::remove_file(path)
}

impl Namespace {
    /// Creates a namespace and mounts it on `path`.
    pub(crate) fn create(path: &Path) -> Result<Self, LabError> {
        let context = || format!("create network namespace {}", path.display());
        OpenOptions::new()
            .write(true)
            .create_new(true)
            .open(path)
            .context(context)?;
        thread::scope(|scope| {
            let made = scope.spawn(|| -> io::Result<()> {
                new_network_namespace()?;
                Ok(mount_bind("/proc/thread-self/ns/net", path)?)
            });
            made.join()
                .unwrap_or_else(|panic| panic::resume_unwind(panic))
        })
        .context(context)?;
        Self::open(path)
    }

    /// Opens the namespace that is mounted on `path`.
    pub(crate) fn open(path: &Path) -> Result<Self, LabError> {
        let file =
            File::open(path).context(|| format!("open network namespace {}", path.display()))?;
        Ok(Self {
            fd: Arc::new(file.into()),
        })
    }

    /// The file descriptor, to move a device or process into the namespace.
    pub(crate) fn fd(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.fd)
    }

    /// Moves the calling thread into the namespace. It cannot leave again.
    pub(crate) fn enter(&self) -> io::Result<()> {
        Ok(move_into_link_name_space(
            self.fd.as_fd(),
            Some(LinkNameSpaceType::Network),
        )?)
    }

    /// Runs a function on a new thread in the namespace, and returns its result. Passes on a panic.
    ///
    /// # Errors
    /// If the thread cannot enter the namespace.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        thread::scope(|scope| {
            let worker = scope.spawn(|| self.enter().map(|()| work()));
            worker
                .join()
                .unwrap_or_else(|panic| panic::resume_unwind(panic))
        })
    }
}

#[expect(
    unsafe_code,
    reason = "unshare is only unsafe for memory and descriptors that threads share"
)]
fn new_network_namespace() -> io::Result<()> {
    // SAFETY: NEWNET changes only the network of the calling thread. Memory and descriptors stay shared.
    Ok(unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) }?)
}
