//! The status of the features for external traffic: XDP, direct server return, pacing and BGP.

use std::collections::BTreeMap;

use landbridge_api::admin::{BgpSession, EdgeStatus, UplinkStatus};
use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{
    BgpSessionReport, EdgeReport, NodeReport, ObjectName, UplinkReport,
};

/// Returns a node's status for external traffic, or `None` if the node reports nothing about XDP,
/// direct server return or pacing.
pub(super) fn status(report: &EdgeReport) -> Option<EdgeStatus> {
    let uplink = |(name, UplinkReport { xdp, pacing }): (&String, &UplinkReport)| UplinkStatus {
        name: name.clone(),
        has_xdp: *xdp == Some(Ok(())),
        xdp_refusal: xdp.clone().and_then(Result::err).unwrap_or_default(),
        has_pacing: *pacing == Some(Ok(())),
        pacing_refusal: pacing.clone().and_then(Result::err).unwrap_or_default(),
    };
    (*report != EdgeReport::default()).then(|| EdgeStatus {
        uplinks: report.uplinks.iter().map(uplink).collect(),
        accelerated_packets: report.accelerated,
        forwarding_mode: report.forwarding_mode.name().to_owned(),
        has_return_path: report.has_return_path,
        prefilter_cidrs: report.prefilter_cidrs,
    })
}

pub(super) fn bgp_session(report: &BgpSessionReport) -> BgpSession {
    BgpSession {
        router: report.router.clone(),
        router_asn: report.router_asn,
        local_asn: report.local_asn,
        is_established: report.is_established,
        since: report.since,
        routes: report.routes,
        has_graceful_restart: report.has_graceful_restart,
        is_bfd_up: report.is_bfd_up,
        last_error: report.last_error.clone(),
    }
}

pub(super) fn problems(reports: &BTreeMap<ObjectName, NodeReport>, problems: &mut Vec<Problem>) {
    for (node, NodeReport { edge, .. }) in reports {
        for (name, uplink) in &edge.uplinks {
            if edge.needs_xdp
                && let Some(Err(refusal)) = &uplink.xdp
            {
                problems.push(Problem::new(
                    &checks::XDP,
                    format!(
                        "node {node}: {name} has no XDP, so tc forwards its packets: {refusal}"
                    ),
                ));
            }
        }
        if edge.has_return_path == Some(false) {
            problems.push(Problem::new(&checks::RETURN_PATH, format!(
                "node {node}: the network drops its packets with a foreign source, so direct server return fails; use the \
                 forwarding mode snat, or disable the source address check"
            )));
        }
    }
}
