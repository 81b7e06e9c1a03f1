//! Routes tunnel packets through WireGuard. Other packets to the same nodes bypass WireGuard.
//!
//! ```text
//! 76: from all ipproto udp dport 8472 lookup 19522      172.30.2.1 dev lb_wg src 172.30.1.1
//! 77: from all ipproto udp dport 8472 lookup 19523      unreachable 172.30.2.1        stays if lb_wg is deleted
//! ```

use std::collections::BTreeMap;

use landbridge_agent_mesh::{EncryptedNode, EncryptedNodes, EncryptionPlan, Named};
use landbridge_kvstore_schema::{ClusterName, EncryptionMode, IpPrefix};

use crate::host::netlink::{Netlink, NetlinkError};
use crate::host::routes::{self, Route, RouteChange, RouteTable};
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

/// The state of two kernel routing tables. The first sends tunnel packets through WireGuard,
/// and the second blocks them if the WireGuard interface is missing.
#[derive(Debug)]
pub(super) struct TunnelRoutes {
    /// The UDP port of the tunnels.
    port: u16,
    into_device: Table,
    unreachable: Table,
}

/// One routing table, with a route for each node that requires encryption.
///
/// The routes themselves are not kept, because they follow from the nodes. The kernel has exactly
/// these routes, apart from the `differences`.
#[derive(Debug, Default)]
struct Table {
    nodes: EncryptedNodes,
    clusters: BTreeMap<ClusterName, EncryptionMode>,
    differences: BTreeMap<IpPrefix, Difference>,
    /// The number of desired routes in each IP family.
    ipv4_count: usize,
    ipv6_count: usize,
}

/// The route that the kernel has for a destination, and the route that it should have.
#[derive(Clone, Copy, Debug, Default)]
struct Difference {
    actual: Option<Route>,
    desired: Option<Route>,
}

impl TunnelRoutes {
    pub(super) fn new(port: u16) -> Self {
        Self {
            port,
            into_device: Table::default(),
            unreachable: Table::default(),
        }
    }

    /// Frees the state of both tables. They have to be reloaded before they are used again.
    pub(super) fn forget(&mut self) {
        *self = Self::new(self.port);
    }

    /// Reads both tables from the kernel. That is also necessary when the WireGuard interface gets
    /// another index.
    pub(super) async fn reload(&mut self, netlink: &Netlink) -> Result<(), NetlinkError> {
        self.into_device = Table::read(netlink, INTO_DEVICE).await?;
        self.unreachable = Table::read(netlink, UNREACHABLE).await?;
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
            gateway: None,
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
                gateway: None,
                source: Some(node.source?),
                mtu: None,
            })
        });

        let removes_routes = table
            .changes()
            .any(|change| matches!(change, RouteChange::Remove(..)));
        let written = table.write(netlink, INTO_DEVICE, self.port).await;
        if removes_routes {
            // A node no longer uses WireGuard, so flush the path MTU that the kernel may have cached
            // for it. Errors are ignored, because the cache expires after ten minutes.
            let _ = sysctl::forget_path_mtus();
        }
        written
    }
}

impl Table {
    async fn read(netlink: &Netlink, rule: Rule) -> Result<Self, NetlinkError> {
        Ok(Self::without_nodes(
            routes::read(netlink, rule.table).await?,
        ))
    }

    /// Returns the table for which none of the kernel's routes is desired yet.
    fn without_nodes(actual: RouteTable) -> Self {
        let differences = actual.into_iter().map(|(destination, route)| {
            let difference = Difference {
                actual: Some(route),
                desired: None,
            };
            (destination, difference)
        });

        Self {
            differences: differences.collect(),
            ..Self::default()
        }
    }

    /// Notes the differences for the nodes that have changed since the last plan. `route_to` has to
    /// be the same function until the table is read again.
    fn follow(
        &mut self,
        plan: &EncryptionPlan,
        route_to: impl Fn(&EncryptedNode) -> Option<Route>,
    ) {
        if self.clusters != plan.clusters {
            self.replace_nodes(&EncryptedNodes::default(), &route_to);
            self.clusters.clone_from(&plan.clusters);
        }
        self.replace_nodes(&plan.nodes, &route_to);
    }

    fn replace_nodes(
        &mut self,
        nodes: &EncryptedNodes,
        route_to: impl Fn(&EncryptedNode) -> Option<Route>,
    ) {
        let previous_nodes = std::mem::replace(&mut self.nodes, nodes.clone());
        let route_of = |node: &EncryptedNode| {
            if self.clusters.get(&node.name().cluster) != Some(&EncryptionMode::On) {
                return None;
            }
            Some((IpPrefix::host(node.underlay()), route_to(node)?))
        };

        let mut old_routes = Vec::new();
        let mut new_routes = Vec::new();
        for change in previous_nodes.changes_to(nodes) {
            old_routes.extend(change.old.and_then(route_of));
            new_routes.extend(change.new.and_then(route_of));
        }

        // Add the new routes last, because an address may have moved from one node to another.
        for (destination, route) in old_routes {
            let written = Difference {
                actual: Some(route),
                desired: Some(route),
            };
            self.differences
                .entry(destination)
                .or_insert(written)
                .desired = None;
            *self.count_of(destination) -= 1;
        }
        for (destination, route) in new_routes {
            self.differences.entry(destination).or_default().desired = Some(route);
            *self.count_of(destination) += 1;
        }

        self.differences
            .retain(|_, difference| difference.actual != difference.desired);
    }

    const fn count_of(&mut self, destination: IpPrefix) -> &mut usize {
        match destination {
            IpPrefix::V4(_) => &mut self.ipv4_count,
            IpPrefix::V6(_) => &mut self.ipv6_count,
        }
    }

    /// Returns the changes that the kernel's table needs.
    fn changes(&self) -> impl Iterator<Item = RouteChange> {
        self.differences
            .iter()
            .filter_map(
                |(destination, difference)| match (difference.actual, difference.desired) {
                    (None, Some(route)) => Some(RouteChange::Add(*destination, route)),
                    (Some(_), Some(route)) => Some(RouteChange::Replace(*destination, route)),
                    (Some(route), None) => Some(RouteChange::Remove(*destination, route)),
                    (None, None) => None,
                },
            )
    }

    /// Writes the outdated routes, and installs the table's rule for each IP family that has a
    /// route. Continues after a failure and returns the first error.
    async fn write(
        &mut self,
        netlink: &Netlink,
        rule: Rule,
        port: u16,
    ) -> Result<(), NetlinkError> {
        let changes: Vec<_> = self.changes().collect();

        let mut outcome = Ok(());
        for change in changes {
            let applied = routes::apply(netlink, rule.table, change).await;
            if applied.is_ok() {
                self.differences.remove(&change.route().0);
            }
            outcome = outcome.and(applied);
        }

        for (is_ipv4, route_count) in [(true, self.ipv4_count), (false, self.ipv6_count)] {
            let is_wanted = route_count > 0;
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
        let mut table = Table::read(netlink, rule).await?;
        table.write(netlink, rule, 0).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv6Addr};
    use std::sync::Arc;

    use landbridge_agent_mesh::MeshNode;
    use landbridge_kvstore_schema::{AddressType, ClusterId, MaxClusters, Node, NodeAddress};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{select, subsequence};

    use super::*;

    const CLUSTERS: [&str; 2] = ["a", "b"];

    fn route_to(node: &EncryptedNode) -> Option<Route> {
        Some(Route {
            interface: Some(7),
            gateway: None,
            source: Some(node.source?),
            mtu: None,
        })
    }

    /// Any plan with up to four nodes, among which four addresses move.
    fn any_plan() -> impl Strategy<Value = EncryptionPlan> {
        let addresses = vec![
            IpAddr::from([10, 0, 0, 1]),
            IpAddr::from([10, 0, 0, 2]),
            IpAddr::from([10, 0, 0, 3]),
            IpAddr::from(Ipv6Addr::from_bits(0xfd00 << 112)),
        ];
        let sources = vec![None, Some(addresses[0]), Some(addresses[1])];
        let modes = vec![EncryptionMode::On, EncryptionMode::On, EncryptionMode::Off];

        let parts = (
            subsequence(addresses, 0..=4).prop_shuffle(),
            vec(select(sources), 4),
            vec(select(modes), 2),
        );
        parts.prop_map(|(addresses, sources, modes)| {
            let mut plan = EncryptionPlan::default();
            for (cluster, mode) in CLUSTERS.into_iter().zip(modes) {
                plan.clusters.insert(cluster.parse().unwrap(), mode);
            }

            for (number, (underlay, source)) in addresses.into_iter().zip(sources).enumerate() {
                let record = Node {
                    addresses: vec![NodeAddress {
                        address_type: AddressType::InternalIp,
                        ip: underlay,
                    }],
                    ..Node::new(format!("n{number}").parse().unwrap())
                };
                let cluster = CLUSTERS[number % 2].parse().unwrap();
                let cluster_id = ClusterId::new(1, MaxClusters::Of255).unwrap();

                plan.nodes.insert(EncryptedNode {
                    node: Arc::new(MeshNode::new(&cluster, cluster_id, &record).unwrap()),
                    source,
                    router: None,
                    endpoints: [].as_slice().into(),
                });
            }
            plan
        })
    }

    proptest! {
        /// The kernel's table is only read now and then, and writes to it may fail.
        #[test]
        fn the_changes_lead_to_the_routes_of_the_plan(
            steps in vec((any_plan(), any::<bool>(), 0..5_usize), 1..8),
        ) {
            let mut kernel = RouteTable::new();
            let mut table = Table::default();

            for (plan, is_read_again, successful_writes) in steps {
                if is_read_again {
                    table = Table::without_nodes(kernel.clone());
                }
                table.follow(&plan, route_to);

                let desired: RouteTable = plan
                    .required()
                    .filter_map(|node| Some((IpPrefix::host(node.underlay()), route_to(node)?)))
                    .collect();
                let mut expected = routes::plan(&desired, &kernel, |_, _| true);
                expected.sort_by_key(|change| change.route().0);

                let changes: Vec<_> = table.changes().collect();
                prop_assert_eq!(&changes, &expected);
                prop_assert_eq!(table.ipv4_count + table.ipv6_count, desired.len());

                for change in changes.into_iter().take(successful_writes) {
                    change.record(&mut kernel);
                    table.differences.remove(&change.route().0);
                }
            }
        }
    }
}
