//! Replaces a connection that cannot work any more, because a cluster was rebuilt or has removed its peer.

use anyhow::{bail, ensure};
use landbridge_api::admin::AddPeerResponse;
use landbridge_output::Mark;

use super::{Options, Progress, Side};
use crate::terminal::confirmation::ask;

/// Whether the user allows replacing a connection between two clusters that no longer works.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Consent {
    Given,
    Ask,
    /// The connection between the clusters cannot be replaced, because they are being connected
    /// with an invite, and an invite cannot change an existing peer.
    Impossible,
}

/// Explains why the connection from cluster `side` to cluster `peer` is outdated, or returns `None`
/// if it is still valid. `dry_run` is the response of `side` to a dry run of adding the peer.
pub(super) fn reason(side: &Side, peer: &Side, dry_run: &AddPeerResponse) -> Option<String> {
    let has_peer =
        |side: &Side, peer: &Side| side.description.peers.contains(&peer.description.name);

    if dry_run.needs_replacement {
        Some(format!(
            "cluster {side} is connected to an earlier cluster {peer} with another CA or ID"
        ))
    } else if has_peer(side, peer) && !has_peer(peer, side) {
        Some(format!(
            "cluster {side} has the peer {peer}, but not vice versa"
        ))
    } else {
        None
    }
}

/// Asks the user to confirm replacing the connection between two clusters. Confirmation is needed
/// because a rebuilt cluster inherits all access that policies grant to its name.
///
/// # Errors
/// If the user declines or cannot be asked.
pub(super) fn confirm(reason: &str, options: Options) -> anyhow::Result<()> {
    if options.consent == Consent::Impossible {
        bail!(
            "{reason}, and an invite cannot change that: run `clusterctl disconnect --force` in that cluster first"
        );
    }
    options.progress.result(format_args!(
        "  {} {reason}; traffic between the clusters stops until they are connected again",
        Mark::Warning
    ))?;

    // Only ask the user when connecting a single pair of clusters, because the prompts of
    // concurrent pairs would be interleaved.
    let is_only_pair = options.progress == Progress::Steps;
    let is_only_report = options.dry_run && options.progress != Progress::Nothing;
    if options.consent == Consent::Given || is_only_report {
        return Ok(());
    }

    let is_confirmed = is_only_pair && ask("Replace the old connection?")? == Some(true);
    ensure!(
        is_confirmed,
        "{reason}; nothing was changed. Run `clusterctl connect` with --yes to disconnect the old peer and connect the clusters again"
    );
    Ok(())
}
