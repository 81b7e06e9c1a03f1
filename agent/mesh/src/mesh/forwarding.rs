//! Derives the plan of the [forwarder](crate::forwarding) from the node and cluster records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use landbridge_kvstore_schema::{
    BORDER_PORT, ClusterName, Forwarding, MAX_BORDER_NODES, ObjectName, WIREGUARD_PORT,
};

use super::Mesh;
use crate::forwarding::local_address;
use crate::nodes::topology::Topology;
use crate::{
    ForwardedCluster, ForwardedNode, ForwardedRoutes, ForwardingPlan, MeshNode, NodeRef,
    PlannedLink,
};

impl Mesh {
    /// Sets the paths that the forwarder currently uses, which `clusterctl why` reports.
    pub fn set_forwarded_routes(&mut self, routes: Arc<ForwardedRoutes>) {
        self.observed.forwarded_routes = routes;
    }

    pub(super) fn set_forwarding(&mut self, cluster: &ClusterName, settings: Option<Forwarding>) {
        match settings {
            Some(settings) => self.encryption.forwarded.insert(cluster.clone(), settings),
            None => self.encryption.forwarded.remove(cluster),
        };
    }

    /// Returns the forwarder's plan, or `None` if no peer needs a forwarder.
    pub(super) fn forwarding_plan(&self, topology: &Topology) -> Option<ForwardingPlan> {
        if self.encryption.forwarded.is_empty() {
            return None;
        }

        let own_cluster = (&self.local.cluster, &Forwarding::default());
        let mut clusters = BTreeMap::new();
        for (name, settings) in self.encryption.forwarded.iter().chain([own_cluster]) {
            let cluster = ForwardedCluster {
                settings: settings.clone(),
                nodes: self.forwarded_nodes(topology, name),
            };
            clusters.insert(name.clone(), cluster);
        }

        let mut plan = ForwardingPlan {
            this_node: NodeRef {
                cluster: self.local.cluster.clone(),
                node: self.local.node.clone(),
            },
            clusters,
        };
        plan.add_links(|neighbour| {
            let node = topology.node(neighbour)?;
            Some(PlannedLink {
                endpoints: forwarder_endpoints(&self.public_endpoints(topology, node)),
                keys: node.keys,
            })
        });
        Some(plan)
    }

    fn forwarded_nodes(
        &self,
        topology: &Topology,
        cluster: &ClusterName,
    ) -> BTreeMap<ObjectName, ForwardedNode> {
        let borders = border_nodes(topology, cluster);

        let mut nodes = BTreeMap::new();
        for node in topology.nodes_of(cluster) {
            let forwarded = ForwardedNode {
                is_border: borders.contains(&node.name.node),
                local_address: self.forwarder_address(node),
                link: None,
            };
            nodes.insert(node.name.node.clone(), forwarded);
        }
        nodes
    }

    /// Returns the loopback address that stands for `node`. Returns `None` unless its traffic is
    /// forwarded and it has a node number.
    pub(super) fn forwarder_address(&self, node: &MeshNode) -> Option<Ipv4Addr> {
        if !self.encryption.is_forwarded(&node.name.cluster) {
            return None;
        }
        self.numbers.get_or_find(node).map(local_address)
    }

    /// Describes the border nodes and the transit cluster on the path to `node`, for `clusterctl
    /// why`. Returns `None` unless the traffic with its cluster is forwarded.
    pub(super) fn describe_forwarding(&self, node: &NodeRef) -> Option<String> {
        let settings = self.encryption.forwarded.get(&node.cluster)?;
        let topology = self.current_topology();
        let cost = self.observed.forwarded_routes.cost(node);

        // If no path works, then the transit cluster has failed too, and the user should look there.
        let names_transit = cost.is_transit || !cost.is_reachable();

        let mut stages = Vec::new();
        stages.extend(describe_borders(topology, &self.local.cluster));
        if let Some(via) = &settings.via
            && names_transit
        {
            stages.push(format!("the transit cluster {via}"));
        }
        stages.extend(describe_borders(topology, &node.cluster));

        Some(if stages.is_empty() {
            "through the forwarders of both nodes".to_owned()
        } else {
            format!("through {}", stages.join(", then "))
        })
    }
}

/// Returns the names of a cluster's border nodes. At most [`MAX_BORDER_NODES`] are used, even if a
/// peer publishes more.
fn border_nodes<'a>(topology: &'a Topology, cluster: &ClusterName) -> BTreeSet<&'a ObjectName> {
    let borders = topology.nodes_of(cluster).filter(|node| node.is_border);
    let names = borders.map(|node| &node.name.node);
    names.take(MAX_BORDER_NODES).collect()
}

fn describe_borders(topology: &Topology, cluster: &ClusterName) -> Option<String> {
    let borders = border_nodes(topology, cluster);
    let names: Vec<_> = borders.into_iter().map(ObjectName::as_str).collect();

    (!names.is_empty()).then(|| format!("the border node {} of {cluster}", names.join(" or ")))
}

/// Returns the addresses at which a node's forwarder may be reached, given the node's WireGuard endpoints.
///
/// Each IP is tried with the border port. If an administrator has annotated the node with another port,
/// then that port may be forwarded to the border port, so it is tried first.
fn forwarder_endpoints(wireguard_endpoints: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut endpoints = Vec::new();
    for endpoint in wireguard_endpoints {
        let chosen = Some(*endpoint).filter(|endpoint| endpoint.port() != WIREGUARD_PORT);
        let default = SocketAddr::new(endpoint.ip(), BORDER_PORT);

        for candidate in chosen.into_iter().chain([default]) {
            if !endpoints.contains(&candidate) {
                endpoints.push(candidate);
            }
        }
    }
    endpoints
}
