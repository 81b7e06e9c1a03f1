//! Predicts which clusters a drill would cut off because their traffic passes through the fault's
//! target. This module does no I/O.

use landbridge_api::admin::{GetStatusResponse, LinkForwarding};
use landbridge_output::escaped;

use super::fault::{DrillFault, Link, Place, Where};

/// Returns a warning for each peer that the cluster of `status` would no longer reach, unless the loss
/// of that peer is the point of the drill.
pub(super) fn lost_paths(fault: &DrillFault, status: &GetStatusResponse) -> Vec<String> {
    let cluster = &status.cluster;

    let mut warnings = Vec::new();
    for link in &status.links {
        let Some(path) = &link.forwarding else {
            continue;
        };

        // A border node whose agent is gone may be down, so the drill must not rely on it.
        let mut path = path.clone();
        path.own_borders.retain(|border| {
            let mut nodes = status.nodes.iter();
            !nodes.any(|node| node.name == *border && !node.reporting)
        });

        if let Some(reason) = reason(fault, [cluster, &link.cluster], &path) {
            warnings.push(escaped(&format!(
                "cluster {cluster} loses its path to {}, because {reason}",
                link.cluster
            )));
        }
    }
    warnings
}

fn reason(fault: &DrillFault, [cluster, peer]: [&str; 2], path: &LinkForwarding) -> Option<String> {
    let loses_border = |failed_cluster: &str, node: &str| {
        let is_only_border = failed_cluster == cluster && path.own_borders == [node];
        is_only_border.then(|| format!("{node} is its only working border node"))
    };
    let loses_transit = |failed_cluster: &str| {
        let is_in_use = path.via == failed_cluster && path.transit_paths > 0;
        is_in_use.then(|| format!("it passes through cluster {failed_cluster}"))
    };

    match fault {
        DrillFault::BorderNode { cluster, node } => loses_border(cluster, node),
        DrillFault::DirectPath(link) => {
            let is_cut = other_end(link, cluster) == Some(peer);
            (is_cut && !path.has_transit).then(|| "it has no working transit cluster".to_owned())
        }
        DrillFault::Packets { place, .. } if fault.is_outage() => match place {
            Where::Place(Place {
                cluster,
                node: Some(node),
            }) => loses_border(cluster, node),
            Where::Place(Place {
                cluster,
                node: None,
            }) => loses_transit(cluster),
            Where::Link(link) => loses_transit(other_end(link, cluster)?),
        },
        _ => None,
    }
}

fn other_end<'a>(link: &'a Link, cluster: &str) -> Option<&'a str> {
    if link.from == cluster {
        Some(&link.to)
    } else {
        (link.to == cluster).then_some(&link.from)
    }
}

#[cfg(test)]
mod tests {
    use landbridge_api::admin::LinkStatus;

    use super::super::fault::Disturbance;
    use super::*;

    #[test]
    fn a_drill_warns_of_the_last_border_node_and_of_a_transit_cluster_in_use() {
        let link = |cluster: &str, via: &str| LinkStatus {
            cluster: cluster.to_owned(),
            forwarding: Some(LinkForwarding {
                own_borders: vec!["h1".to_owned()],
                via: via.to_owned(),
                transit_paths: via.len().try_into().unwrap(),
                has_transit: !via.is_empty(),
                ..LinkForwarding::default()
            }),
            ..LinkStatus::default()
        };
        let status = GetStatusResponse {
            cluster: "home".to_owned(),
            links: vec![link("cloud", ""), link("shop", "cloud")],
            ..GetStatusResponse::default()
        };

        let outage = |place| DrillFault::Packets {
            place,
            one_way: false,
            disturbance: Disturbance::Loss(1000),
        };
        let kill = |place: &str| outage(Where::Place(place.parse().unwrap()));
        let cut = |link: &str| outage(Where::Link(link.parse().unwrap()));
        let cut_direct = |link: &str| DrillFault::DirectPath(link.parse().unwrap());
        let cut_border = |node: &str| DrillFault::BorderNode {
            cluster: "home".to_owned(),
            node: node.to_owned(),
        };

        for (fault, expected_count) in [
            (kill("home/h1"), 2),
            (kill("home/h2"), 0),
            (kill("cloud"), 1),
            (kill("shop"), 0),
            (cut("cloud:home"), 1),
            (cut("home:shop"), 0),
            (cut_direct("home:shop"), 0),
            (cut_direct("home:cloud"), 1),
            (cut_border("h1"), 2),
        ] {
            assert_eq!(lost_paths(&fault, &status).len(), expected_count, "{fault}");
        }
    }
}
