//! Threads that enter the network namespaces of pods.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::thread;

use landbridge_bpf_loader::namespace_cookie;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Moves the calling thread into the network namespace that is mounted at `path`.
///
/// The original namespace is not restored, so call this on a thread that exits afterwards.
///
/// # Errors
/// Fails if `path` no longer exists or the thread lacks permission to enter the namespace.
pub(crate) fn enter(path: &Path) -> io::Result<()> {
    let namespace = File::open(path)?;
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
    Ok(())
}

/// The cookies of the network namespaces of the node and of its pods.
#[derive(Debug, Default)]
pub(crate) struct Cookies {
    pub(crate) node: Option<u64>,
    pub(crate) pods: Vec<Option<u64>>,
}

/// Returns the cookies of the node's own network namespace and of those at `paths`, in the order of `paths`.
///
/// BPF programs identify a network namespace by its cookie. `None` stands for a namespace that cannot be
/// entered.
pub(crate) fn cookies(paths: &[PathBuf]) -> Cookies {
    let cookie = |path: &PathBuf| enter(path).and_then(|()| namespace_cookie()).ok();
    let read = || Cookies {
        // Read the cookie of the node's network namespace before the thread enters a pod's
        // namespace.
        node: namespace_cookie().ok(),
        pods: paths.iter().map(cookie).collect(),
    };
    thread::scope(|scope| scope.spawn(read).join()).unwrap_or_default()
}
