//! Switches the encryption between two connected clusters.
//!
//! ```text
//! off ◄──► prepared ◄──► on
//!          all nodes have sessions, but send plain packets
//! ```
//!
//! Both clusters take each step at the same time, and return if it fails. Packets get lost only until all nodes have taken the
//! step between "prepared" and "on", which is some milliseconds.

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

/// Longest wait for nodes to take a step that stops the traffic of those that do not.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time, nodes have reported if plain packets do not pass.
const PROBE_TIME: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Encryption {
    /// With WireGuard
    #[value(alias = "wireguard")]
    #[serde(alias = "wireguard")]
    On,
    /// For private networks without NAT
    Off,
}

pub(super) async fn switch(sides: [&Side; 2], options: Options) -> anyhow::Result<()> {
    let (near, far) = tokio::try_join!(sides[0].status(), sides[1].status())?;
    let before = verify::modes([&near, &far]);
    let target = match (options.encryption, before) {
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
    if before == [target; 2] {
        return Ok(());
    }
    check_ready([&near, &far])?;
    options.progress.step("Encryption")?;
    let mut signals = Signals::new()?;
    let outcome = tokio::select! {
        outcome = take_steps(sides, before, target, options) => outcome,
        () = signals.next() => Err(anyhow!("interrupted")),
    };
    let Err(error) = outcome else { return Ok(()) };
    match set(sides, before).await {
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

async fn take_steps(
    sides: [&Side; 2],
    before: [EncryptionMode; 2],
    target: EncryptionMode,
    Options {
        timeout, progress, ..
    }: Options,
) -> anyhow::Result<()> {
    let step = async |mode: EncryptionMode, timeout: Duration| {
        set(sides, [mode; 2]).await?;
        // Without a session, a node cannot go on to "on". It needs none for "off".
        let check = |clusters: [&GetStatusResponse; 2]| {
            verify::sessions(clusters, mode, target == EncryptionMode::On)
        };
        let taken = wait_for(sides, Instant::now() + timeout, check).await;
        taken.map_err(|missing| {
            anyhow!(
                "cannot switch the encryption {}: {}",
                target.name(),
                verify::with_advice(&missing)
            )
        })
    };
    let statuses = async || tokio::try_join!(sides[0].status(), sides[1].status());
    if target == EncryptionMode::Off {
        let works = statuses()
            .await
            .map(|(near, far)| verify::silent_paths([&near, &far]).is_empty())?;
        step(EncryptionMode::Prepared, timeout.min(STEP_TIMEOUT)).await?;
        let pass = |clusters: [&GetStatusResponse; 2]| {
            Some(verify::silent_paths(clusters))
                .filter(|silent| !silent.is_empty())
                .map_or(Ok(()), Err)
        };
        // Paths that were down need a moment to come back. Others have to stay.
        let breaks = |clusters: [&GetStatusResponse; 2]| {
            pass(clusters).err().filter(|_| works).ok_or_else(Vec::new)
        };
        let has_broken = wait_for(sides, Instant::now() + PROBE_TIME, breaks)
            .await
            .is_ok();
        let patience = if has_broken {
            Duration::ZERO
        } else {
            timeout.min(STEP_TIMEOUT)
        };
        let silent = wait_for(sides, Instant::now() + patience, pass).await;
        if let Err(silent) = silent {
            bail!(
                "cannot switch the encryption off, after a moment with plain packets: {}",
                verify::with_advice(&silent)
            );
        }
        step(target, timeout).await?;
        return progress.success(format_args!("all nodes send plain packets"));
    }
    // A cluster that encrypts already does not return to plain text.
    if !before.contains(&EncryptionMode::On) {
        step(EncryptionMode::Prepared, timeout).await?;
        // An agent that had just died still had a report.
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

/// Refuses a switch that some nodes could not follow.
fn check_ready([near, far]: [&GetStatusResponse; 2]) -> anyhow::Result<()> {
    for (own, other) in [(near, far), (far, near)] {
        if own
            .peers
            .iter()
            .any(|peer| peer.name == other.cluster && peer.state != "synced")
        {
            bail!(
                "cannot switch the encryption while cluster {} does not read {}: see `clusterctl peers`",
                own.cluster,
                other.cluster
            );
        }
        let paths = || other.nodes.iter().flat_map(|node| &node.paths);
        let is_alive = |name: &str| {
            paths().any(|path| path.cluster == own.cluster && path.node == name && path.reachable)
        };
        if let Some(node) = own
            .nodes
            .iter()
            .find(|node| !node.reporting && is_alive(&node.name))
        {
            bail!(
                "cannot switch the encryption: node {} has traffic with cluster {}, but its agent does not report and would not \
                 follow; start it",
                node.name,
                other.cluster
            );
        }
    }
    Ok(())
}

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
    let (at_near, at_far) = tokio::join!(set(near, far, modes[0]), set(far, near, modes[1]));
    at_near.and(at_far)
}
