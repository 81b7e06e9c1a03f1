//! Finds out early that two clusters cannot reach each other, and proposes a way that can work.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use anyhow::{anyhow, bail};
use futures_util::future::select;
use landbridge_api::admin::{AddPeerRequest, GetStatusResponse};
use landbridge_checks::FORWARDING;
use landbridge_kvstore_schema::{BORDER_LABEL, BORDER_PORT, WIREGUARD_PORT};
use tokio::time::Instant;

use super::verify::Proof;
use super::{Options, Patience, Side, verify, wait_for};

/// How long the nodes may have each other's records without a single handshake. This covers the
/// first attempts at each of a node's addresses.
const STALL_TIME: Duration = Duration::from_secs(12);

/// Fails if neither cluster can connect to the store of the other. One direction is enough, so the
/// check ends with the first success.
pub(super) async fn check_stores([near, far]: [&Side; 2], options: Options) -> anyhow::Result<()> {
    let near_probe = pin!(may_reach_store(near, far, options));
    let far_probe = pin!(may_reach_store(far, near, options));
    let (is_reached, other_probe) = select(near_probe, far_probe).await.factor_first();
    if is_reached || other_probe.await {
        return Ok(());
    }

    let (near_status, far_status) = tokio::try_join!(near.status(), far.status())?;
    let urls = |side: &Side| side.description.store_endpoints.join(", ");
    bail!(
        "neither cluster can connect to the store of the other ({near}: {}; {far}: {}); nothing was changed\n\
         Allow TCP to one of the stores, and set its address with the chart value clustermesh.apiserver.publicURLs.\n{}",
        urls(near),
        urls(far),
        transit_proposal([&near_status, &far_status])
    );
}

/// Returns false only if the probe has run and has failed.
async fn may_reach_store(side: &Side, peer: &Side, options: Options) -> bool {
    let request = AddPeerRequest {
        probe_store: true,
        ..side.dry_run_request(&peer.description, options)
    };
    let response = side.api.add_peer(request).await;
    !response.is_ok_and(|response| response.reaches_store == Some(false))
}

/// Waits until all nodes of two clusters reach each other on the configured path. Unless the user has
/// chosen a timeout, gives up early if no packet gets through at all.
pub(super) async fn wait_for_paths(sides: [&Side; 2], options: Options) -> anyhow::Result<Proof> {
    let deadline = Instant::now() + options.timeout;
    let mut stalled_since = None;

    let verify_or_give_up = |clusters: [&GetStatusResponse; 2]| {
        let missing = match verify::verify(clusters) {
            Ok(proof) if !options.needs_transit || verify::has_transit(clusters) => {
                return Ok(Ok(proof));
            }
            Ok(_) => vec!["the path through the transit cluster does not work".to_owned()],
            Err(missing) => missing,
        };

        let now = Instant::now();
        let is_stalled = is_stalled(clusters, options.needs_transit);
        if !is_stalled || !are_synced(clusters) {
            stalled_since = None;
        }
        let has_waited = now - *stalled_since.get_or_insert(now) >= STALL_TIME;

        if is_stalled
            && (now >= deadline || (has_waited && options.patience == Patience::GiveUpEarly))
        {
            let summary = verify::first_few(&missing);
            return Ok(Err(anyhow!("{summary}\n{}", proposal(clusters))));
        }
        Err(missing)
    };

    let outcome = wait_for(sides, deadline, verify_or_give_up).await;
    outcome.unwrap_or_else(|missing| Err(anyhow!("timed out: {}", verify::with_advice(&missing))))
}

/// Whether a node of each cluster has all records of the other.
fn are_synced([near, far]: [&GetStatusResponse; 2]) -> bool {
    [(near, far), (far, near)]
        .into_iter()
        .all(|(status, other)| {
            let mut nodes = status.nodes.iter();
            nodes.any(|node| node.synced_peers.contains(&other.cluster))
        })
}

/// Whether a part of the path that the pair is meant to take does not work for any node.
fn is_stalled(clusters: [&GetStatusResponse; 2], needs_transit: bool) -> bool {
    if needs_transit {
        return !verify::has_transit(clusters);
    }

    let [near, far] = clusters;
    [(near, far), (far, near)]
        .into_iter()
        .all(|(status, other)| {
            let mut paths = verify::encrypted_paths(status, &other.cluster).peekable();
            paths.peek().is_some()
                && paths.all(|paths| match &paths.forwarded {
                    Some(forwarded) => forwarded.direct_nodes == 0 && forwarded.transit_nodes == 0,
                    None => paths.sessions == 0 && !paths.missing.is_empty(),
                })
        })
}

/// Says what the user can do about a pair that [is stalled](is_stalled).
fn proposal(clusters: [&GetStatusResponse; 2]) -> String {
    let [near, far] = clusters.map(|status| &status.cluster);
    let mut lines = forwarding_problems(clusters);

    if let Some(via) = verify::via(clusters) {
        lines.push(format!(
            "Nothing passes through cluster {via}. If it has not agreed yet, add `--via {via}` if you have its credentials, \
             or ask its administrator to run `clusterctl transit allow {via} {near} {far}`."
        ));
        return lines.join("\n");
    }

    let has_borders = |status: &&GetStatusResponse| status.nodes.iter().any(|node| node.is_border);
    let is_forwarded =
        verify::encrypted_paths(clusters[0], far).any(|paths| paths.forwarded.is_some());

    if is_forwarded && clusters.iter().any(has_borders) {
        lines.push(format!(
            "No border node can be reached. Allow UDP port {BORDER_PORT} to the border nodes of one cluster. Behind NAT, give \
             each its public address in the annotation landbridge.io/public-address."
        ));
    } else {
        let port = if is_forwarded {
            BORDER_PORT
        } else {
            WIREGUARD_PORT
        };
        lines.push(format!(
            "The nodes cannot reach each other. Allow UDP port {port} to all nodes of one cluster, or select two border \
             nodes there with `kubectl label node NODE {BORDER_LABEL}=true`, and allow only UDP port {BORDER_PORT} to them."
        ));
    }
    lines.push(transit_proposal(clusters));
    lines.join("\n")
}

/// Returns the problems with links that the status of either cluster reports.
fn forwarding_problems(clusters: [&GetStatusResponse; 2]) -> Vec<String> {
    let mut lines = Vec::new();
    for status in clusters {
        let problems = status.problems.iter().zip(&status.problem_codes);
        let problems = problems.filter(|(_, code)| *code == FORWARDING.code);
        lines.extend(problems.map(|(text, _)| format!("cluster {}: {text}", status.cluster)));
    }
    lines
}

fn transit_proposal(clusters: [&GetStatusResponse; 2]) -> String {
    let [near, far] = clusters.map(|status| &status.cluster);
    let [near_candidates, far_candidates] = clusters.map(peers_with_borders);

    match near_candidates.intersection(&far_candidates).next() {
        Some(transit) => format!(
            "Or go through cluster {transit}, which both reach: clusterctl connect {near} {far} --via {transit}"
        ),
        None => "Or connect both to a third cluster that has border nodes, and name it with --via."
            .to_owned(),
    }
}

fn peers_with_borders(status: &GetStatusResponse) -> BTreeSet<&str> {
    let links = status.links.iter().filter(|link| {
        let forwarding = link.forwarding.as_ref();
        forwarding.is_some_and(|it| !it.peer_borders.is_empty() && it.direct_paths > 0)
    });
    links.map(|link| link.cluster.as_str()).collect()
}
