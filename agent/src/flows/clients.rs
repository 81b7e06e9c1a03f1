//! Limits the number of gRPC streams that clients of the flow APIs may have open.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// The maximum number of gRPC streams that all clients of the flow APIs may have open at once.
pub(crate) const MAX_CLIENTS: usize = 100;

#[derive(Clone, Debug)]
pub(crate) struct ClientLimit(Arc<Semaphore>);

impl ClientLimit {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(MAX_CLIENTS)))
    }

    /// Admits a streaming client, which counts toward the client limit until the returned permit is
    /// dropped.
    pub(crate) fn admit(&self) -> Result<OwnedSemaphorePermit, Status> {
        Arc::clone(&self.0).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "{MAX_CLIENTS} clients are already reading from this node: close one, or read through Hubble Relay"
            ))
        })
    }
}
