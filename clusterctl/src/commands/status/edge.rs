//! The status table for external traffic. Nodes with the same state share a row.

use std::collections::BTreeMap;

use landbridge_api::admin::{EdgeStatus, GetStatusResponse, UplinkStatus};
use landbridge_output::escaped;

/// The maximum number of nodes that a row lists by name.
const MAX_NODE_NAMES: usize = 3;

pub(super) const HEADER: [&str; 7] = [
    "CLUSTER",
    "NODES",
    "INTERFACE",
    "HOOK",
    "FORWARDING",
    "EGRESS LIMITS",
    "PREFILTER",
];

/// Builds a cluster's rows of the external traffic table. Nodes whose uplink interface has the same
/// name and settings are grouped into one row.
pub(super) fn rows(cluster: &GetStatusResponse) -> Vec<[String; 7]> {
    // A node that reports no uplinks is shown with a placeholder interface named `all`.
    let all_interfaces = [UplinkStatus {
        name: "all".to_owned(),
        ..UplinkStatus::default()
    }];

    let mut groups: BTreeMap<[String; 5], Vec<&str>> = BTreeMap::new();
    for node in &cluster.nodes {
        let Some(edge) = &node.edge else {
            continue;
        };
        let uplinks = if edge.uplinks.is_empty() {
            &all_interfaces[..]
        } else {
            &edge.uplinks
        };
        for uplink in uplinks {
            groups
                .entry(cells(edge, uplink))
                .or_default()
                .push(&node.name);
        }
    }

    let mut rows = Vec::new();
    for ([interface, hook, mode, limits, prefilter], nodes) in groups {
        let row = [
            cluster.cluster.clone(),
            node_names(&nodes),
            interface,
            hook,
            mode,
            limits,
            prefilter,
        ];
        rows.push(row.map(|cell| escaped(&cell)));
    }
    rows
}

/// Lists the nodes that share a row, or counts them if there are many.
pub(super) fn node_names(nodes: &[&str]) -> String {
    if nodes.len() > MAX_NODE_NAMES {
        format!("{} nodes", nodes.len())
    } else {
        nodes.join(",")
    }
}

fn cells(edge: &EdgeStatus, uplink: &UplinkStatus) -> [String; 5] {
    let with_reason = |mode: &str, reason: &str| {
        if reason.is_empty() {
            mode.to_owned()
        } else {
            format!("{mode} ({reason})")
        }
    };
    let is_paced = uplink.has_pacing && edge.uplinks.iter().all(|uplink| uplink.has_pacing);

    [
        uplink.name.clone(),
        with_reason(
            if uplink.has_xdp { "XDP" } else { "tc" },
            &uplink.xdp_refusal,
        ),
        edge.forwarding_mode.clone(),
        with_reason(
            if is_paced { "pacing" } else { "token bucket" },
            &uplink.pacing_refusal,
        ),
        match edge.prefilter_cidrs {
            0 => "-".to_owned(),
            1 => "1 CIDR".to_owned(),
            cidrs => format!("{cidrs} CIDRs"),
        },
    ]
}
