//! Routes tunnel packets through WireGuard. Other packets to the same nodes bypass WireGuard.
//!
//! ```text
//! 76: from all ipproto udp dport 8472 lookup 19522      172.30.2.1 dev lb_wg src 172.30.1.1
//! 77: from all ipproto udp dport 8472 lookup 19523      unreachable 172.30.2.1        stays if lb_wg is deleted
//! ```

use landbridge_agent_mesh::EncryptionPlan;
use landbridge_kvstore_schema::IpPrefix;

use crate::host::netlink::{Netlink, NetlinkError};
use crate::host::routes::{self, Route, RouteTable};
use crate::host::sysctl;

/// A policy routing rule, and the routing table that it selects.
#[derive(Clone, Copy)]
struct Rule {
    priority: u32,
    table: u32,
}

const INTO_DEVICE: Rule = Rule {
    priority: 76,
    table: 0x4c42,
};
const UNREACHABLE: Rule = Rule {
    priority: 77,
    table: 0x4c43,
};

/// The agent's copy of two kernel routing tables. The first sends tunnel packets through WireGuard,
/// and the second blocks them if the WireGuard interface is missing.
#[derive(Debug)]
pub(super) struct TunnelRoutes {
    /// The UDP port of the tunnels.
    port: u16,
    into_device: RouteTable,
    unreachable: RouteTable,
}

impl TunnelRoutes {
    pub(super) const fn new(port: u16) -> Self {
        Self {
            port,
            into_device: RouteTable::new(),
            unreachable: RouteTable::new(),
        }
    }

    pub(super) fn forget(&mut self) {
        *self = Self::new(self.port);
    }

    pub(super) async fn reload(&mut self, netlink: &Netlink) -> Result<(), NetlinkError> {
        self.into_device = routes::read(netlink, INTO_DEVICE.table).await?;
        self.unreachable = routes::read(netlink, UNREACHABLE.table).await?;
        Ok(())
    }

    /// Adds unreachable routes, so that tunnel packets to encrypted nodes cannot bypass WireGuard.
    pub(super) async fn block_others(
        &mut self,
        netlink: &Netlink,
        plan: &EncryptionPlan,
    ) -> Result<(), NetlinkError> {
        let route = Route {
            interface: None,
            source: None,
            mtu: None,
        };
        let desired = plan
            .required()
            .map(|(_, node)| (IpPrefix::host(node.underlay), route))
            .collect();
        write(
            netlink,
            UNREACHABLE,
            self.port,
            &mut self.unreachable,
            &desired,
        )
        .await
    }

    /// Routes the tunnel packets for each node that requires encryption through the WireGuard
    /// interface with the index `device`, and removes stale routes.
    pub(super) async fn lead_into(
        &mut self,
        netlink: &Netlink,
        plan: &EncryptionPlan,
        device: u32,
    ) -> Result<(), NetlinkError> {
        let desired = plan
            .required()
            .filter(|(_, node)| node.source.is_some())
            .map(|(_, node)| {
                (
                    IpPrefix::host(node.underlay),
                    Route {
                        interface: Some(device),
                        source: node.source,
                        mtu: None,
                    },
                )
            });

        let previous_route_count = self.into_device.len();
        let written = write(
            netlink,
            INTO_DEVICE,
            self.port,
            &mut self.into_device,
            &desired.collect(),
        )
        .await;
        if self.into_device.len() < previous_route_count {
            // A node no longer uses WireGuard, so flush the path MTU that the kernel may have cached
            // for it. Errors are ignored, because the cache expires after ten minutes.
            let _ = sysctl::forget_path_mtus();
        }
        written
    }
}

pub(super) async fn remove_all(netlink: &Netlink) -> Result<(), NetlinkError> {
    for rule in [INTO_DEVICE, UNREACHABLE] {
        write(
            netlink,
            rule,
            0,
            &mut routes::read(netlink, rule.table).await?,
            &RouteTable::new(),
        )
        .await?;
    }
    Ok(())
}

/// Updates a routing table, and installs its rule for each IP family that has a route. Continues
/// after a failure and returns the first error.
async fn write(
    netlink: &Netlink,
    rule: Rule,
    port: u16,
    actual: &mut RouteTable,
    desired: &RouteTable,
) -> Result<(), NetlinkError> {
    let mut outcome = Ok(());
    for change in routes::plan(desired, actual, |_, _| true) {
        outcome = outcome.and(
            routes::apply(netlink, rule.table, change)
                .await
                .map(|()| change.record(actual)),
        );
    }

    for is_ipv4 in [true, false] {
        let is_wanted = desired
            .keys()
            .any(|prefix| prefix.network().is_ipv4() == is_ipv4);
        outcome = outcome.and(
            netlink
                .set_port_rule(port, is_ipv4, rule.priority, rule.table, is_wanted)
                .await,
        );
    }
    outcome
}
