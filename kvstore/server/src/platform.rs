//! Abstracts the file system, clock and blocking threads that the storage engine uses, so that
//! tests can replace them.
//!
//! ```text
//!                                                 in programs             in tests
//! Engine ─┬─► Disk           log and snapshots    files                   a disk in memory that fails on command
//!         ├─► Clock          leases and tokens    the monotonic clock     a clock that jumps
//!         ├─► blocking       disk work            blocking threads        the only thread of a simulation
//!         └─► SimulatedHost  other members        sockets                 connections in memory
//! ```

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Instant;

#[cfg(test)]
use tokio::io::{AsyncRead, AsyncWrite};
#[cfg(test)]
use tokio::sync::mpsc;

use crate::wal::Preallocation;
use crate::wal::disk::{Disk, RealDisk};

/// The file system and the clock that the storage engine uses. Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Platform {
    pub disk: Arc<dyn Disk>,
    /// The clock that determines when leases and auth tokens expire.
    pub clock: Arc<dyn Clock>,
    pub(crate) preallocation: Preallocation,
    #[cfg(test)]
    pub(crate) simulated: Option<Arc<dyn SimulatedHost>>,
}

impl Default for Platform {
    /// Returns a platform that uses the real file system and the monotonic clock.
    fn default() -> Self {
        Self::new(Arc::new(RealDisk), Arc::new(RealClock))
    }
}

/// A clock that should be monotonic. Its users nevertheless tolerate a clock that goes backwards.
pub trait Clock: Debug + Send + Sync {
    fn now(&self) -> Instant;
}

/// The monotonic clock, or the paused clock of a Tokio runtime.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealClock;

impl Clock for RealClock {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }
}

/// The network and the disk latency of a simulated member.
#[cfg(test)]
#[tonic::async_trait]
pub(crate) trait SimulatedHost: Debug + Send + Sync {
    /// Returns a channel that receives the simulated connections from other members.
    fn listen(&self) -> mpsc::UnboundedReceiver<Box<dyn Connection>>;

    /// Connects to the member at the first of its URLs.
    async fn dial(&self, urls: &[String]) -> io::Result<Box<dyn Connection>>;

    /// Sleeps for the simulated latency of one disk write.
    async fn write_to_disk(&self);
}

#[cfg(test)]
pub(crate) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl Platform {
    pub fn new(disk: Arc<dyn Disk>, clock: Arc<dyn Clock>) -> Self {
        Self {
            disk,
            clock,
            preallocation: Preallocation::Background,
            #[cfg(test)]
            simulated: None,
        }
    }

    /// Runs blocking work outside of the async tasks.
    ///
    /// # Errors
    /// Fails if `work` panics or the runtime is shutting down.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        #[cfg(test)]
        if self.simulated.is_some() {
            return Ok(work());
        }
        tokio::task::spawn_blocking(work)
            .await
            .map_err(io::Error::other)
    }
}
