//! Summarizes the state of the forwarder for the node report, whose size must not grow with the
//! number of links.

use std::time::Duration;

use landbridge_kvstore_schema::{BadLink, ClusterName, ForwardedPaths, LinkFault};

use super::{ForwardedCluster, ForwarderStatus, ForwardingPlan, LinkStatus};

/// How long a new link may take to come up before it is reported.
const SETUP_TIME: Duration = Duration::from_secs(3);
const MAX_BAD_LINKS: usize = 16;

impl ForwarderStatus {
    /// Returns how this node reaches the peer `name`, or `None` unless its traffic is forwarded.
    pub fn paths_to(&self, plan: &ForwardingPlan, name: &ClusterName) -> Option<ForwardedPaths> {
        let (_, peer) = plan.peers().find(|(peer, _)| *peer == name)?;
        let routes = self.routes.0.get(name);

        let mut paths = ForwardedPaths {
            borders: peer.borders().cloned().collect(),
            via: peer.settings.via.clone(),
            has_transit: routes.and_then(|routes| routes.has_transit),
            direct_fault: self.direct_fault(name),
            ..ForwardedPaths::default()
        };

        let costs = peer
            .nodes
            .keys()
            .filter_map(|node| Some(routes?.cost(node)));
        for cost in costs.filter(|cost| cost.is_reachable()) {
            if cost.is_transit {
                paths.transit_nodes += 1;
            } else {
                paths.direct_nodes += 1;
            }
        }
        Some(paths)
    }

    /// Returns the least serious fault of the links with `cluster`, if they all have one.
    fn direct_fault(&self, cluster: &ClusterName) -> Option<LinkFault> {
        let links = self.links.iter();
        let links = links.filter(|link| link.neighbour.cluster == *cluster);

        // A link without a fault has the smallest value.
        links.map(LinkStatus::fault).min().flatten()
    }

    /// Returns the first few links with border nodes that are down or lossy.
    ///
    /// Links with other nodes are left out, because those nodes report them. So is a link that has
    /// never worked if there is a transit cluster, because such a link is only an attempt.
    pub fn bad_links(&self, plan: &ForwardingPlan) -> Vec<BadLink> {
        let bad_link = |link: &LinkStatus| {
            let fault = link.fault()?;
            let cluster = plan.clusters.get(&link.neighbour.cluster)?;
            let node = plan.node(&link.neighbour)?;
            if !node.is_border || is_only_an_attempt(cluster, fault) {
                return None;
            }

            let endpoints = node.link.iter().flat_map(|link| &link.endpoints);
            Some(BadLink {
                cluster: link.neighbour.cluster.clone(),
                border: link.neighbour.node.clone(),
                endpoints: endpoints.map(ToString::to_string).collect(),
                fault,
            })
        };

        let bad_links = self.links.iter().filter_map(bad_link);
        bad_links.take(MAX_BAD_LINKS).collect()
    }
}

fn is_only_an_attempt(cluster: &ForwardedCluster, fault: LinkFault) -> bool {
    cluster.settings.via.is_some() && fault == LinkFault::NeverWorked
}

impl LinkStatus {
    fn fault(&self) -> Option<LinkFault> {
        match self.down_for {
            None => self.is_lossy.then_some(LinkFault::Lossy),
            Some(time) if self.has_worked => Some(LinkFault::Down {
                seconds: time.as_secs().try_into().unwrap_or(u32::MAX),
            }),
            Some(time) => (time >= SETUP_TIME).then_some(LinkFault::NeverWorked),
        }
    }
}
