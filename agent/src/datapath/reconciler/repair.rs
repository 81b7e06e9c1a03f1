//! Restores the parts of the node's network that other software has changed, such as systemd-networkd or `sysctl --system`.
//!
//! | part | restored by |
//! |---|---|
//! | routes to pods and nodes, forwarding, reverse path filters, tc filters | this module |
//! | the `fq` qdiscs that limit the bandwidth of pods | this module |
//! | the overlay interface with its addresses, the interfaces of pods and of the proxy | this module |
//! | the WireGuard interface with its routes and rules | [`crate::encryption`] |
//! | proxy neighbours and their kernel parameters | [`crate::services::address_announcer`] |

use std::time::{Duration, Instant};

use landbridge_daemon::chain;
use tracing::warn;

use super::Reconciler;
use crate::datapath::writer::NetworkChanged;
use crate::host::netlink::NetworkChange;

impl Reconciler {
    /// Schedules a repair of the node's network after the kernel has reported a change. Returns
    /// whether the BPF maps must be reconciled immediately.
    ///
    /// # Errors
    /// [`NetworkChanged::Uplinks`] if an uplink or its address has changed.
    pub(super) async fn handle_network_change(
        &mut self,
        change: NetworkChange,
    ) -> Result<bool, NetworkChanged> {
        // Ignore neighbour changes except on pod interfaces, because the neighbour entries of
        // uplinks expire routinely.
        if let NetworkChange::Neighbour(interface) = change
            && self
                .endpoints
                .interfaces()
                .values()
                .all(|index| *index != interface)
        {
            return Ok(false);
        }
        self.datapath.suspect_filters(change);
        self.repairs.request(Instant::now());

        let is_urgent = change == NetworkChange::Address;
        if is_urgent {
            self.check_addresses().await?;
        }
        Ok(is_urgent)
    }

    /// Restores the tc filters, qdiscs, interfaces, kernel parameters and routes that other
    /// software has changed.
    ///
    /// # Errors
    /// [`NetworkChanged`] if an interface or address that the programs depend on has changed.
    pub(super) async fn repair_network(&mut self) -> Result<(), NetworkChanged> {
        let begin = Instant::now();
        self.repair_interfaces().await?;
        self.check_addresses().await?;

        // Routes come last, because they need their interfaces and source addresses.
        match self.datapath.reload_routes().await {
            Ok(()) => self.write_all_routes().await,
            Err(error) => warn!(error = chain(&error), "routes not checked"),
        }

        self.time_since_route_audit = Duration::ZERO;
        self.repairs.finished(begin, Instant::now());
        Ok(())
    }

    /// Like [`Self::repair_network`], but leaves out the steps that read all routes. The choice of
    /// uplinks is one of them.
    pub(super) async fn repair_interfaces(&mut self) -> Result<(), NetworkChanged> {
        if let Err(error) = self.datapath.repair_filters().await {
            warn!(error = chain(&*error), "tc filters not checked");
        }
        self.datapath
            .check_queues(self.endpoints.is_any_paced())
            .await;
        self.datapath
            .repair_network(self.endpoints.network())
            .await?;
        if self.proxy.is_some() {
            self.datapath.repair_proxy_interface().await?;
        }
        if let Err(error) = self.endpoints.repair_interfaces().await {
            warn!(error = chain(&error), "cannot repair pod interfaces");
        }
        Ok(())
    }
}
