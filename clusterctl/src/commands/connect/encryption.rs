//! Switches the encryption between two connected clusters.
//!
//! ```text
//! off ◄──► prepared ◄──► on
//!          all nodes have sessions, but send plain packets
//! ```
//!
//! Both clusters take each step at the same time, and roll back if a step fails. Packets are lost
//! only for the few milliseconds until all nodes have switched between "prepared" and "on".

use std::time::Duration;

use anyhow::{anyhow, bail};
use clap::ValueEnum;
use landbridge_api::admin::{GetStatusResponse, SetEncryptionRequest};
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
    let target = match (options.encryption, previous_modes) {
        (Some(Encryption::On), _) | (None, [EncryptionMode::On, EncryptionMode::On]) => {
            EncryptionMode::On
        }
        (Some(Encryption::Off), _) | (None, [EncryptionMode::Off, EncryptionMode::Off]) => {
            EncryptionMode::Off
        }
        (None, _) => bail!(
            "a switch of the encryption between {} and {} is not complete: add --encryption on, or off",
            sides[0],
            sides[1]
        ),
    };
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

    match set(sides, previous_modes).await {
        Ok(()) => eprintln!(
            "the encryption between {} and {} is as before",
            sides[0], sides[1]
        ),
        Err(error) => {
            eprintln!("the traffic may be interrupted until you run this command again: {error:#}");
        }
    }
    Err(error)
}

/// Moves both clusters to the `target` mode by way of "prepared", and waits for the nodes each
/// time.
async fn take_steps(
    sides: [&Side; 2],
    previous_modes: [EncryptionMode; 2],
    target: EncryptionMode,
    Options {
        timeout, progress, ..
    }: Options,
) -> anyhow::Result<()> {
    let step = async |mode: EncryptionMode, timeout: Duration| {
        set(sides, [mode; 2]).await?;
        // A node needs WireGuard sessions to proceed to "on", but not to proceed to "off".
        let check = |clusters: [&GetStatusResponse; 2]| {
            verify::sessions(clusters, mode, target == EncryptionMode::On)
        };
        let outcome = wait_for(sides, Instant::now() + timeout, check).await;
        outcome.map_err(|missing| {
            anyhow!(
                "cannot switch the encryption {}: {}",
                target.name(),
                verify::with_advice(&missing)
            )
        })
    };

    let statuses = async || tokio::try_join!(sides[0].status(), sides[1].status());
    if target == EncryptionMode::Off {
        let paths_worked = statuses()
            .await
            .map(|(near, far)| verify::silent_paths([&near, &far]).is_empty())?;
        step(EncryptionMode::Prepared, timeout.min(STEP_TIMEOUT)).await?;
        check_plain_paths(sides, paths_worked, timeout).await?;
        step(target, timeout).await?;
        return progress.success(format_args!("all nodes send plain packets"));
    }

    // A cluster that encrypts already does not return to plain text.
    if !previous_modes.contains(&EncryptionMode::On) {
        step(EncryptionMode::Prepared, timeout).await?;
        // Check again: an agent that had only just died still had a report at the first check.
        statuses()
            .await
            .and_then(|(near, far)| check_ready([&near, &far]))?;
        progress.success(format_args!(
            "all nodes have WireGuard sessions with each other"
        ))?;
    }
    step(target, timeout.min(STEP_TIMEOUT)).await?;
    progress.success(format_args!(
        "all nodes send and accept only encrypted packets"
    ))
}

/// Checks that all paths between the nodes work without encryption. `paths_worked` tells whether
/// all paths worked before the switch.
async fn check_plain_paths(
    sides: [&Side; 2],
    paths_worked: bool,
    timeout: Duration,
) -> anyhow::Result<()> {
    // If all paths worked before, any path that breaks fails the switch right away.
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

    // Paths that were already down need some time to recover.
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
            "cannot switch the encryption off, after a moment with plain packets: {}",
            verify::with_advice(&silent_paths)
        );
    }
    Ok(())
}

/// Refuses to switch the encryption mode if some nodes could not apply the change.
fn check_ready([near, far]: [&GetStatusResponse; 2]) -> anyhow::Result<()> {
    for (status, peer_status) in [(near, far), (far, near)] {
        if status
            .peers
            .iter()
            .any(|peer| peer.name == peer_status.cluster && peer.state != "synced")
        {
            bail!(
                "cannot switch the encryption while cluster {} does not read {}: see `clusterctl peers`",
                status.cluster,
                peer_status.cluster
            );
        }

        let paths = || peer_status.nodes.iter().flat_map(|node| &node.paths);
        let is_alive = |name: &str| {
            paths()
                .any(|path| path.cluster == status.cluster && path.node == name && path.reachable)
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
