//! Switches the encryption between two connected clusters.
//!
//! ```text
//! off ◄──► prepared ◄──► on
//!          all nodes have WireGuard sessions, but send unencrypted packets
//! ```
//!
//! Both clusters take each step at the same time, and roll back if a step fails. Packets are lost
//! only for the few milliseconds until all nodes have switched between "prepared" and "on".

use std::time::Duration;

use anyhow::{anyhow, bail};
use clap::ValueEnum;
use landbridge_api::admin::{GetStatusResponse, NodeStatus, SetEncryptionRequest};
use landbridge_kvstore_schema::EncryptionMode;
use landbridge_output::eprintln;
use serde::Deserialize;
use tokio::time::Instant;

use super::{Options, Side, verify, wait_for};
use crate::terminal::signals::Signals;

/// The timeout for an encryption mode change that interrupts the traffic of each node until the
/// node has applied it.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that nodes need to report that unencrypted packets do not get through.
const PROBE_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Encryption {
    /// Encrypt traffic with WireGuard
    #[value(alias = "wireguard")]
    #[serde(alias = "wireguard")]
    On,
    /// Do not encrypt traffic. Intended for private networks without NAT
    Off,
}

/// Switches two connected clusters to the requested encryption. Restores the previous modes if the
/// switch fails or is interrupted.
pub(super) async fn switch(sides: [&Side; 2], options: Options) -> anyhow::Result<()> {
    let (near, far) = tokio::try_join!(sides[0].status(), sides[1].status())?;
    let previous_modes = verify::modes([&near, &far]);
    let target = target_mode(sides, options.encryption, previous_modes)?;
    if previous_modes == [target; 2] {
        return Ok(());
    }

    check_ready([&near, &far])?;
    options.progress.step("Encryption")?;
    let mut signals = Signals::new()?;
    let outcome = tokio::select! {
        outcome = take_steps(sides, previous_modes, target, options) => outcome,
        () = signals.next() => Err(anyhow!("interrupted")),
    };
    let Err(error) = outcome else { return Ok(()) };

    // Roll back, because traffic is interrupted while the clusters disagree about encryption.
    match set(sides, previous_modes).await {
        Ok(()) => eprintln!(
            "the encryption between {} and {} is unchanged",
            sides[0], sides[1]
        ),
        Err(error) => {
            eprintln!("the traffic may be interrupted until you run this command again: {error:#}");
        }
    }
    Err(error)
}

/// Returns the requested encryption mode, or the current mode if the user requested none. Without a
/// request, fails if an earlier switch was left unfinished.
fn target_mode(
    sides: [&Side; 2],
    requested: Option<Encryption>,
    current_modes: [EncryptionMode; 2],
) -> anyhow::Result<EncryptionMode> {
    match (requested, current_modes) {
        (Some(Encryption::On), _) | (None, [EncryptionMode::On, EncryptionMode::On]) => {
            Ok(EncryptionMode::On)
        }
        (Some(Encryption::Off), _) | (None, [EncryptionMode::Off, EncryptionMode::Off]) => {
            Ok(EncryptionMode::Off)
        }
        (None, _) => bail!(
            "a switch of the encryption between {} and {} is not complete: add --encryption on, or off",
            sides[0],
            sides[1]
        ),
    }
}

/// Moves both clusters to the `target` encryption mode in two steps. The intermediate mode is
/// "prepared", in which nodes have WireGuard sessions but send unencrypted packets.
async fn take_steps(
    sides: [&Side; 2],
    previous_modes: [EncryptionMode; 2],
    target: EncryptionMode,
    options: Options,
) -> anyhow::Result<()> {
    let Options {
        timeout, progress, ..
    } = options;
    // Starting or ending encryption interrupts traffic until all nodes have switched, so that step
    // gets a shorter timeout.
    let short_timeout = timeout.min(STEP_TIMEOUT);

    if target == EncryptionMode::Off {
        let (near, far) = tokio::try_join!(sides[0].status(), sides[1].status())?;
        let paths_worked = verify::silent_paths([&near, &far]).is_empty();

        apply_mode(sides, EncryptionMode::Prepared, target, short_timeout).await?;
        check_plain_paths(sides, paths_worked, timeout).await?;
        apply_mode(sides, EncryptionMode::Off, target, timeout).await?;
        return progress.success(format_args!("all nodes send unencrypted packets"));
    }

    // First let the nodes set up WireGuard sessions while they still send unencrypted packets. Skip
    // this step if a cluster already encrypts, so that its encryption is never turned off.
    if !previous_modes.contains(&EncryptionMode::On) {
        apply_mode(sides, EncryptionMode::Prepared, target, timeout).await?;

        // Check again that all agents are running before turning encryption on. The first check
        // misses an agent that had only just died.
        let (near, far) = tokio::try_join!(sides[0].status(), sides[1].status())?;
        check_ready([&near, &far])?;
        progress.success(format_args!(
            "all nodes have WireGuard sessions with each other"
        ))?;
    }

    apply_mode(sides, target, target, short_timeout).await?;
    progress.success(format_args!(
        "all nodes send and accept only encrypted packets"
    ))
}

/// Sets the encryption `mode` in both clusters and waits until all nodes have applied it. `target`
/// is the mode in which the whole switch will end.
async fn apply_mode(
    sides: [&Side; 2],
    mode: EncryptionMode,
    target: EncryptionMode,
    timeout: Duration,
) -> anyhow::Result<()> {
    set(sides, [mode; 2]).await?;

    let needs_sessions = target == EncryptionMode::On;
    let check =
        |clusters: [&GetStatusResponse; 2]| verify::sessions(clusters, mode, needs_sessions);
    let outcome = wait_for(sides, Instant::now() + timeout, check).await;
    outcome.map_err(|missing| {
        anyhow!(
            "cannot switch the encryption {}: {}",
            target.name(),
            verify::with_advice(&missing)
        )
    })
}

/// Checks that the nodes of the two clusters can reach each other after encryption was turned off.
/// `paths_worked` tells whether they all could before.
async fn check_plain_paths(
    sides: [&Side; 2],
    paths_worked: bool,
    timeout: Duration,
) -> anyhow::Result<()> {
    // Give the health probes time to detect that the switch broke a path between two nodes. The
    // wait ends early as soon as this closure returns `Ok`.
    let any_path_broke = |clusters: [&GetStatusResponse; 2]| {
        if paths_worked && !verify::silent_paths(clusters).is_empty() {
            Ok(())
        } else {
            Err(Vec::new())
        }
    };
    let has_broken = wait_for(sides, Instant::now() + PROBE_TIME, any_path_broke)
        .await
        .is_ok();

    // Fail immediately if turning encryption off broke the connectivity between two nodes.
    // Otherwise, give the paths that were already down time to recover.
    let recovery_time = if has_broken {
        Duration::ZERO
    } else {
        timeout.min(STEP_TIMEOUT)
    };
    let all_paths_work = |clusters: [&GetStatusResponse; 2]| {
        let silent_paths = verify::silent_paths(clusters);
        if silent_paths.is_empty() {
            Ok(())
        } else {
            Err(silent_paths)
        }
    };
    let outcome = wait_for(sides, Instant::now() + recovery_time, all_paths_work).await;
    if let Err(silent_paths) = outcome {
        bail!(
            "cannot switch the encryption off, after briefly sending unencrypted packets: {}",
            verify::with_advice(&silent_paths)
        );
    }
    Ok(())
}

/// Refuses to switch the encryption mode if some nodes could not apply the change.
fn check_ready([near, far]: [&GetStatusResponse; 2]) -> anyhow::Result<()> {
    for (status, peer_status) in [(near, far), (far, near)] {
        let is_out_of_sync = status
            .peers
            .iter()
            .any(|peer| peer.name == peer_status.cluster && peer.state != "synced");
        if is_out_of_sync {
            bail!(
                "cannot switch the encryption while cluster {} does not read {}: see `clusterctl peers`",
                status.cluster,
                peer_status.cluster
            );
        }

        // A node whose agent is down keeps forwarding traffic in the old encryption mode. Recognize
        // such a node by the fact that the peer's health probes still reach it. In a large mesh, the
        // peer may not probe the node, so it counts as alive unless any node has found it dead.
        let is_sampled = peer_status.nodes.iter().any(|node| node.samples_peers);
        let is_alive = |name: &str| {
            let verdicts = |nodes: &[NodeStatus]| -> Vec<bool> {
                let paths = nodes.iter().flat_map(|node| &node.paths);
                let paths =
                    paths.filter(|path| path.cluster == status.cluster && path.node == name);
                paths.map(|path| path.reachable).collect()
            };

            let peer_verdicts = verdicts(&peer_status.nodes);
            if is_sampled && peer_verdicts.is_empty() {
                !verdicts(&status.nodes).contains(&false)
            } else {
                peer_verdicts.contains(&true)
            }
        };
        if let Some(node) = status
            .nodes
            .iter()
            .find(|node| !node.reporting && is_alive(&node.name))
        {
            bail!(
                "cannot switch the encryption: node {} has traffic with cluster {}, but its agent does not report and would not \
                 follow; start it",
                node.name,
                peer_status.cluster
            );
        }
    }
    Ok(())
}

/// Sets the encryption mode in both clusters concurrently. Both calls complete even if one fails.
async fn set([near, far]: [&Side; 2], modes: [EncryptionMode; 2]) -> anyhow::Result<()> {
    let set = async |side: &Side, peer: &Side, mode: EncryptionMode| {
        let request = SetEncryptionRequest {
            peer: peer.description.name.clone(),
            mode: mode.name().to_owned(),
        };
        side.api
            .set_encryption(request)
            .await
            .map_err(|status| side.api.error(&status))
    };
    let (near_result, far_result) =
        tokio::join!(set(near, far, modes[0]), set(far, near, modes[1]));
    near_result.and(far_result)
}
