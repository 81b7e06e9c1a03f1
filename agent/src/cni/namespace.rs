//! Opens a container's network namespace, and runs netlink requests inside it.

use std::error::Error;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{panic, thread};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::answer::{CniError, Code};
use crate::host::netlink::Netlink;
use crate::host::node_network::NodeNetworkError;

/// The path of the CNI plugin's own network namespace, which is the host namespace.
const NODE: &str = "/proc/thread-self/ns/net";

/// An open network namespace of a container.
pub(super) struct ContainerNamespace(File);

impl ContainerNamespace {
    /// Opens the network namespace that is mounted at `path`.
    ///
    /// # Errors
    /// [`Code::UnknownContainer`] if it does not exist, [`Code::InvalidEnvironment`] if it is the node's.
    pub(super) fn open(path: &Path) -> Result<Self, CniError> {
        let shown = path.display();
        let missing = |error| {
            CniError::new(
                Code::UnknownContainer,
                format!("cannot open CNI_NETNS {shown}"),
            )
            .with_source(&error)
        };
        let file = File::open(path).map_err(missing)?;

        let node = std::fs::metadata(NODE).map_err(missing)?;
        let container = file.metadata().map_err(missing)?;
        if (node.dev(), node.ino()) == (container.dev(), container.ino()) {
            let message = format!("CNI_NETNS {shown} is the network namespace of the node");
            return Err(CniError::new(Code::InvalidEnvironment, message)
                .with_details("a pod with hostNetwork needs no interface"));
        }
        Ok(Self(file))
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Runs netlink requests in the namespace, on a separate thread.
    pub(super) fn within<T: Send>(
        &self,
        requests: impl AsyncFnOnce(Netlink) -> Result<T, NodeNetworkError> + Send,
    ) -> Result<T, CniError> {
        let failed = |error: io::Error| {
            CniError::new(
                Code::Network,
                "cannot enter the container's network namespace",
            )
            .with_source(&error)
        };
        let run = || {
            move_into_link_name_space(self.fd(), Some(LinkNameSpaceType::Network))
                .map_err(|error| failed(error.into()))?;
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_io()
                .build()
                .map_err(failed)?;
            let outcome = runtime.block_on(async { requests(Netlink::connect()?).await });
            outcome.map_err(|error| {
                network_error("cannot configure the network of the container", &error)
            })
        };
        thread::scope(|scope| {
            scope
                .spawn(run)
                .join()
                .unwrap_or_else(|panic| panic::resume_unwind(panic))
        })
    }
}

pub(super) fn network_error(message: &str, error: &dyn Error) -> CniError {
    CniError::new(Code::Network, message).with_source(error)
}
