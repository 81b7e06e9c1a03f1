//! Handles requests to inject and remove faults, such as packet loss, during failure drills.

use std::time::Duration;

use landbridge_daemon::chain;
use tokio::time::Instant;
use tracing::{info, warn};

use super::{Reconciler, send_if_changed};
use crate::datapath::faults::{FaultError, FaultRequest, WantedFault, boot_time};

impl Reconciler {
    pub(super) async fn handle_fault_request(&mut self, request: FaultRequest) {
        // Errors from sending a reply are ignored, because they only mean that the requester has
        // stopped waiting.
        match request {
            FaultRequest::Inject {
                fault,
                lease,
                reply,
            } => {
                let injected = self.inject(*fault, lease).await;
                drop(reply.send(injected));
            }
            FaultRequest::Remove { id, reply } => {
                let removed = self.faults.remove(&id);
                if removed {
                    info!(id, "fault of a drill removed");
                    self.refresh_faults().await;
                }
                let _ = reply.send(removed);
            }
            FaultRequest::List { reply } => drop(reply.send(self.faults.list(boot_time()))),
        }
    }

    async fn inject(
        &mut self,
        fault: WantedFault,
        lease: Option<Duration>,
    ) -> Result<(), FaultError> {
        if !self.progress.is_running() {
            return Err(FaultError::NotRunning);
        }
        self.mesh.fault_targets(&fault.part)?;
        let Some(lease) = lease else { return Ok(()) };

        let previous_faults = self.faults.clone();
        let id = fault.request.id.clone();
        let is_new = !previous_faults.contains(&id);
        self.faults.insert(fault, boot_time() + lease)?;
        if let Err(error) = self.write_faults().await {
            self.faults = previous_faults;
            self.refresh_faults().await;
            return Err(error);
        }

        if is_new {
            warn!(
                id,
                "a drill injects a fault into the packets to or from other nodes"
            );
        }
        Ok(())
    }

    /// Removes faults whose lease has ended.
    pub(super) async fn remove_expired_faults(&mut self) {
        if self.faults.remove_expired(boot_time()) {
            info!("a drill's fault ended because its lease expired");
            self.refresh_faults().await;
        }
    }

    /// Rewrites the fault injection BPF maps. An error is only logged, because each fault expires
    /// at its deadline anyway.
    pub(super) async fn refresh_faults(&mut self) {
        if let Err(error) = self.write_faults().await {
            warn!(error = chain(&error), "cannot update a drill's faults");
        }
    }

    /// Returns the time at which the next injected fault expires.
    pub(super) fn next_fault_deadline(&self) -> Option<Instant> {
        let deadline = self.faults.next_deadline()?;
        Some(Instant::now() + deadline.saturating_sub(boot_time()))
    }

    async fn write_faults(&mut self) -> Result<(), FaultError> {
        self.is_dirty |= self.mesh.set_withdrawn(self.faults.withdrawn());
        let link_cuts = self.faults.link_cuts(&self.mesh, boot_time());
        send_if_changed(&self.plan.link_cuts, link_cuts);

        let maps = self.faults.maps(&self.mesh);
        self.datapath.write_faults(maps).await
    }
}
