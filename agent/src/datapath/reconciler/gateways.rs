//! Follows the Gateways of the cluster, and reports those of this node.

use landbridge_kvstore_schema::NodeGateways;
use tokio::time::Instant;
use tracing::warn;

use super::{AUDIT_INTERVAL, Reconciler, send_if_changed};
use crate::datapath::proxy::ProxyKeeper;

impl Reconciler {
    /// Deletes the endpoints of Gateways if the proxy has a new network namespace. Their interfaces were in the old one.
    pub(super) async fn forget_old_gateways(&mut self) -> anyhow::Result<()> {
        let are_kept = self
            .proxy
            .as_ref()
            .is_some_and(|proxy| !proxy.namespace().1);
        self.endpoints
            .retain_gateways(|_| are_kept, None, &mut self.datapath)
            .await
    }

    pub(super) async fn follow_gateways(&mut self) {
        let is_due = self.progress.is_running()
            && self.mesh.is_complete()
            && Instant::now() >= self.next_gateways;
        let Some(proxy) = self.proxy.as_ref().filter(|_| is_due) else {
            return;
        };
        let followed =
            self.endpoints
                .follow_gateways(&self.mesh, proxy.namespace().0, &mut self.datapath);
        if let Err(error) = Box::pin(followed).await {
            warn!(
                error = format!("{error:#}"),
                "Gateways not updated, retrying"
            );
            self.next_gateways = Instant::now() + AUDIT_INTERVAL / 2;
        }
        self.update_endpoints();
    }

    pub(super) fn report_gateways(&self) {
        if self.progress.is_running() && self.mesh.is_complete() {
            let addresses = self.endpoints.gateways(&self.datapath);
            let is_ready =
                !addresses.is_empty() && self.proxy.as_ref().is_some_and(ProxyKeeper::is_alive);
            send_if_changed(
                &self.outputs.gateways,
                Some(NodeGateways {
                    addresses,
                    is_ready,
                }),
            );
        }
    }
}
