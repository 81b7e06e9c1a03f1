//! Routes tunnel packets through WireGuard. Other packets to the same nodes bypass WireGuard.
//!
//! ```text
//! 76: from all ipproto udp dport 8472 lookup 19522      172.30.2.1 dev lb_wg src 172.30.1.1
//! 77: from all ipproto udp dport 8472 lookup 19523      unreachable 172.30.2.1        stays if lb_wg is deleted
//! ```

use std::collections::{BTreeMap, BTreeSet};

use imbl::ordmap::DiffItem;
use landbridge_agent_mesh::{EncryptedNode, EncryptedNodes, EncryptionPlan};
use landbridge_kvstore_schema::{ClusterName, EncryptionMode, IpPrefix};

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
    into_device: Table,
    unreachable: Table,
}

/// One routing table, with a route for each node that requires encryption.
#[derive(Debug, Default)]
struct Table {
    desired: RouteTable,
    actual: RouteTable,
    /// The nodes and the clusters from which `desired` was computed.
    nodes: EncryptedNodes,
    clusters: BTreeMap<ClusterName, EncryptionMode>,
    /// The destinations for which `desired` and `actual` may differ.
    outdated: BTreeSet<IpPrefix>,
}

impl TunnelRoutes {
    pub(super) fn new(port: u16) -> Self {
        Self {
            port,
            into_device: Table::default(),
            unreachable: Table::default(),
        }
    }

    /// Discards both copies. That is necessary when the WireGuard interface gets another index.
    pub(super) fn forget(&mut self) {
        *self = Self::new(self.port);
    }

    pub(super) async fn reload(&mut self, netlink: &Netlink) -> Result<(), NetlinkError> {
        self.into_device.reload(netlink, INTO_DEVICE).await?;
        self.unreachable.reload(netlink, UNREACHABLE).await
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

        self.unreachable.follow(plan, |_| Some(route));
        self.unreachable
            .write(netlink, UNREACHABLE, self.port)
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
        let table = &mut self.into_device;
        table.follow(plan, |node| {
            Some(Route {
                interface: Some(device),
                source: Some(node.source?),
                mtu: None,
            })
        });

        let previous_route_count = table.actual.len();
        let written = table.write(netlink, INTO_DEVICE, self.port).await;
        if table.actual.len() < previous_route_count {
            // A node no longer uses WireGuard, so flush the path MTU that the kernel may have cached
            // for it. Errors are ignored, because the cache expires after ten minutes.
            let _ = sysctl::forget_path_mtus();
        }
        written
    }
}

impl Table {
    async fn reload(&mut self, netlink: &Netlink, rule: Rule) -> Result<(), NetlinkError> {
        self.actual = routes::read(netlink, rule.table).await?;

        let changes = routes::plan(&self.desired, &self.actual, |_, _| true);
        self.outdated = changes.into_iter().map(|change| change.route().0).collect();
        Ok(())
    }

    /// Updates the desired routes for the nodes that have changed since the last plan.
    fn follow(
        &mut self,
        plan: &EncryptionPlan,
        route_to: impl Fn(&EncryptedNode) -> Option<Route>,
    ) {
        if self.clusters != plan.clusters {
            self.clusters.clone_from(&plan.clusters);
            self.nodes.clear();
            self.outdated
                .extend(std::mem::take(&mut self.desired).into_keys());
        }
        let previous_nodes = std::mem::replace(&mut self.nodes, plan.nodes.clone());

        // Add the new routes last, because an address may have moved from one node to another.
        let mut new_routes = Vec::new();
        for item in previous_nodes.diff(&plan.nodes) {
            if let DiffItem::Remove(_, old) | DiffItem::Update { old: (_, old), .. } = item {
                let destination = IpPrefix::host(old.underlay);
                self.desired.remove(&destination);
                self.outdated.insert(destination);
            }
            if let DiffItem::Add(name, new)
            | DiffItem::Update {
                new: (name, new), ..
            } = item
                && plan.is_required(name)
                && let Some(route) = route_to(new)
            {
                new_routes.push((IpPrefix::host(new.underlay), route));
            }
        }

        self.outdated
            .extend(new_routes.iter().map(|(destination, _)| *destination));
        self.desired.extend(new_routes);
    }

    /// Writes the outdated routes, and installs the table's rule for each IP family that has a
    /// route. Continues after a failure and returns the first error.
    async fn write(
        &mut self,
        netlink: &Netlink,
        rule: Rule,
        port: u16,
    ) -> Result<(), NetlinkError> {
        let outdated = std::mem::take(&mut self.outdated);
        let outdated_part = |table: &RouteTable| -> RouteTable {
            let destinations = outdated.iter();
            destinations
                .filter_map(|destination| Some((*destination, *table.get(destination)?)))
                .collect()
        };
        let changes = routes::plan(
            &outdated_part(&self.desired),
            &outdated_part(&self.actual),
            |_, _| true,
        );

        let mut outcome = Ok(());
        for change in changes {
            let applied = routes::apply(netlink, rule.table, change).await;
            if applied.is_ok() {
                change.record(&mut self.actual);
            } else {
                self.outdated.insert(change.route().0);
            }
            outcome = outcome.and(applied);
        }

        // The table is sorted by IP family, so each family that it has is at one of its ends.
        let ends = [self.desired.keys().next(), self.desired.keys().next_back()];
        for is_ipv4 in [true, false] {
            let mut destinations = ends.into_iter().flatten();
            let is_wanted = destinations.any(|prefix| prefix.network().is_ipv4() == is_ipv4);
            outcome = outcome.and(
                netlink
                    .set_port_rule(port, is_ipv4, rule.priority, rule.table, is_wanted)
                    .await,
            );
        }
        outcome
    }
}

pub(super) async fn remove_all(netlink: &Netlink) -> Result<(), NetlinkError> {
    for rule in [INTO_DEVICE, UNREACHABLE] {
        let mut table = Table::default();
        table.reload(netlink, rule).await?;
        table.write(netlink, rule, 0).await?;
    }
    Ok(())
}
