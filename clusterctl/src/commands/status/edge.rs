//! The table about traffic with the outside. Nodes with the same state share a row.

use std::collections::BTreeMap;

use landbridge_api::admin::{EdgeStatus, GetStatusResponse, UplinkStatus};
use landbridge_output::escaped;

pub(super) const HEADER: [&str; 7] = [
    "CLUSTER",
    "NODES",
    "INTERFACE",
    "HOOK",
    "FORWARDING",
    "EGRESS LIMITS",
    "PREFILTER",
];

pub(super) fn rows(cluster: &GetStatusResponse) -> Vec<[String; 7]> {
    let all = [UplinkStatus {
        name: "all".to_owned(),
        ..UplinkStatus::default()
    }];
    let mut groups: BTreeMap<[String; 5], Vec<&str>> = BTreeMap::new();
    for (node, edge) in cluster
        .nodes
        .iter()
        .filter_map(|node| Some((&node.name, node.edge.as_ref()?)))
    {
        for uplink in if edge.uplinks.is_empty() {
            &all[..]
        } else {
            &edge.uplinks
        } {
            groups.entry(cells(edge, uplink)).or_default().push(node);
        }
    }
    let row = |([interface, hook, mode, limits, prefilter], nodes): ([String; 5], Vec<&str>)| {
        let nodes = if nodes.len() > 3 {
            format!("{} nodes", nodes.len())
        } else {
            nodes.join(",")
        };
        [
            cluster.cluster.clone(),
            nodes,
            interface,
            hook,
            mode,
            limits,
            prefilter,
        ]
        .map(|cell| escaped(&cell))
    };
    groups.into_iter().map(row).collect()
}

fn cells(edge: &EdgeStatus, uplink: &UplinkStatus) -> [String; 5] {
    let with = |what: &str, reason: &str| {
        if reason.is_empty() {
            what.to_owned()
        } else {
            format!("{what} ({reason})")
        }
    };
    let is_paced = uplink.has_pacing && edge.uplinks.iter().all(|uplink| uplink.has_pacing);
    [
        uplink.name.clone(),
        with(
            if uplink.has_xdp { "XDP" } else { "tc" },
            &uplink.xdp_refusal,
        ),
        edge.forwarding_mode.clone(),
        with(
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
