//! The status table for BGP sessions. Nodes whose sessions are in the same state share a row.

use std::collections::BTreeMap;

use landbridge_api::admin::{BgpSession, GetStatusResponse};
use landbridge_output::escaped;

use super::edge::node_names;

pub(super) const HEADER: [&str; 8] = [
    "CLUSTER",
    "NODES",
    "ROUTER",
    "AS",
    "BGP",
    "BFD",
    "ROUTES",
    "LAST ERROR",
];

pub(super) fn rows(cluster: &GetStatusResponse) -> Vec<[String; 8]> {
    let mut groups: BTreeMap<[String; 6], Vec<&str>> = BTreeMap::new();
    for node in &cluster.nodes {
        for session in &node.bgp_sessions {
            groups.entry(cells(session)).or_default().push(&node.name);
        }
    }

    let mut rows = Vec::new();
    for ([router, asn, state, bfd, routes, last_error], nodes) in groups {
        let row = [
            cluster.cluster.clone(),
            node_names(&nodes),
            router,
            asn,
            state,
            bfd,
            routes,
            last_error,
        ];
        rows.push(row.map(|cell| escaped(&cell)));
    }
    rows
}

fn cells(session: &BgpSession) -> [String; 6] {
    let state = if session.is_established {
        "established"
    } else {
        "down"
    };
    let bfd = match session.is_bfd_up {
        None => "-",
        Some(true) => "up",
        Some(false) => "down",
    };

    // The advice after the semicolon is too long for a table. It appears among the problems.
    let (last_error, _advice) = session
        .last_error
        .split_once(';')
        .unwrap_or((&session.last_error, ""));
    let last_error = if last_error.is_empty() {
        "-"
    } else {
        last_error
    };

    [
        session.router.clone(),
        session
            .router_asn
            .map_or_else(|| "any".to_owned(), |asn| asn.to_string()),
        state.to_owned(),
        bfd.to_owned(),
        session.routes.to_string(),
        last_error.to_owned(),
    ]
}
