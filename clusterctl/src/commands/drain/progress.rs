//! Polls the status of a drain until the nodes have confirmed it, or until the connections to the
//! drain target are closed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use landbridge_api::admin::{DrainEffect, DrainResponse, DrainStatus};
use landbridge_output::{Format, Mark, Progress, eprintln, escaped};
use tokio::time::sleep;

use super::{FAILED, Part, external_clients, say, time_until, worse_exit_code};
use crate::client::admin::{CALL_TIMEOUT, in_time};
use crate::client::mesh::Member;
use crate::terminal::cells::list;
use crate::terminal::reading::SUMMARY;
use crate::{PARTIAL, TIMED_OUT};

const INTERVAL: Duration = Duration::from_millis(250);
/// How long the command waits for the nodes to confirm a drain if `--wait` is not set. The nodes
/// need about two seconds.
const SHORT_WAIT: Duration = Duration::from_secs(4);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Args, Debug)]
pub(super) struct Wait {
    /// Wait until every node in every client cluster has confirmed that it opens no new
    /// connections, BGP routes have moved and DNS answers have expired. Ctrl-C stops waiting but does not cancel the drain
    #[arg(long = "wait")]
    confirmed: bool,
    /// Like --wait, but also wait until all TCP connections have closed
    #[arg(long = "wait-idle")]
    idle: bool,
    /// How long to keep waiting after --over, and after the last connection is due to close
    /// [default: 30s; 10m for open connections without --close-after]
    #[arg(long = "wait-timeout", id = "wait_timeout", value_name = "DURATION")]
    timeout: Option<humantime::Duration>,
}

/// A drain that one cluster has started, and whose progress the command polls.
pub(super) struct Watched<'a> {
    pub(super) part: &'a Part,
    /// The name of the drain target's cluster, as it is known in the mesh.
    pub(super) cluster: String,
    /// A message suffix such as " from cluster a". Empty if the drain applies to all clients.
    pub(super) from: String,
    pub(super) response: &'a DrainResponse,
    pub(super) output: &'a Format,
}

/// The result of waiting for a drain.
pub(super) struct WaitOutcome {
    pub(super) exit_code: u8,
    /// The last reported status, or `None` if the drain was undone or its state is unknown.
    pub(super) last_status: Option<DrainStatus>,
}

impl WaitOutcome {
    /// The outcome for a drain that was undone or whose status cannot be read.
    const LOST: Self = Self {
        exit_code: FAILED,
        last_status: None,
    };
}

/// The state of a drain according to one status query.
enum DrainState {
    Drain(Box<DrainStatus>),
    Undone,
    Unknown(anyhow::Error),
}

impl Wait {
    /// Waits until all nodes confirm that they send no new connections to the drain target, and
    /// prints the result. With `--wait-idle`, also waits for the open connections to close. Without
    /// a wait flag, a missing confirmation is not an error.
    pub(super) async fn follow(
        &self,
        watched: &Watched<'_>,
        mut member: Member,
    ) -> anyhow::Result<WaitOutcome> {
        let Watched {
            part,
            from,
            response,
            output,
            ..
        } = watched;
        let requires_confirmation = self.confirmed || self.idle;
        let unchanged_note = watched.unchanged_note();

        // A gradual drain (`--over`) ramps the traffic down first, so say how long that will take.
        let ramp_time = time_until(response.complete_millis);
        if let Some(time_left) = ramp_time.map(humantime::format_duration) {
            say(
                output,
                format_args!(
                    "{} {part} gets fewer new connections{from}, and none in {time_left}{unchanged_note}",
                    Mark::Good
                ),
            )?;
        }

        let timeout = self.confirmation_timeout(ramp_time);
        let state = watched
            .poll_until_confirmed(&mut member, timeout, requires_confirmation)
            .await;
        let Some(drain) = watched.drain_or_report(state) else {
            return Ok(WaitOutcome::LOST);
        };

        let effect = drain.effect.clone().unwrap_or_default();
        if let Some(resets) = resets(&effect) {
            eprintln!(
                "{} open connections to {part} are {resets}, unless you undrain it",
                Mark::Warning
            );
        }

        if !effect.confirmed {
            // Do not warn about a drain that is still ramping down, because it cannot be confirmed
            // yet.
            if requires_confirmation || ramp_time.is_none() {
                let mark = if requires_confirmation {
                    Mark::Bad
                } else {
                    Mark::Warning
                };
                eprintln!("{mark} {part} is drained{from}, but {}", doubts(&drain));
            }
            return Ok(WaitOutcome {
                exit_code: if requires_confirmation { PARTIAL } else { 0 },
                last_status: Some(drain),
            });
        }

        watched.print_confirmation(&effect)?;
        let has_moved_all =
            !requires_confirmation || external_clients::wait(watched, &member).await?;
        let exit_code = if has_moved_all { 0 } else { PARTIAL };

        if self.idle {
            let mut outcome = self.wait_until_idle(watched, member, &effect).await?;
            outcome.exit_code = worse_exit_code(outcome.exit_code, exit_code);
            return Ok(outcome);
        }

        // Another user may have cancelled the drain while the DNS answers expired.
        if requires_confirmation {
            let state = watched.poll_until(&mut member, SHORT_WAIT, |_| true).await;
            if watched.drain_or_report(state).is_none() {
                return Ok(WaitOutcome::LOST);
            }
        }

        if !effect.open.is_empty() {
            say(
                output,
                format_args!("  open connections: {}", open_connections(&effect)),
            )?;
        }
        Ok(WaitOutcome {
            exit_code,
            last_status: Some(drain),
        })
    }

    /// Returns how long to wait for the nodes to confirm a drain. `ramp_time` is the time that a
    /// gradual drain still needs to ramp down.
    fn confirmation_timeout(&self, ramp_time: Option<Duration>) -> Duration {
        if self.confirmed || self.idle {
            ramp_time.unwrap_or_default() + self.timeout.map_or(CONFIRMATION_TIMEOUT, Into::into)
        } else if ramp_time.is_some() {
            Duration::ZERO
        } else {
            SHORT_WAIT
        }
    }

    /// Returns how long to wait for the open connections to a drain target to close. If
    /// `--close-after` has scheduled connection resets, the timeout starts after the last reset.
    fn idle_timeout(&self, effect: &DrainEffect) -> Duration {
        let has_scheduled_resets = effect.closed_millis != 0;
        let default_timeout = if has_scheduled_resets {
            CONFIRMATION_TIMEOUT
        } else {
            IDLE_TIMEOUT
        };
        time_until(effect.closed_millis).unwrap_or_default()
            + self.timeout.map_or(default_timeout, Into::into)
    }

    /// Waits until no connections to the drain target are open, and prints their counts meanwhile.
    async fn wait_until_idle(
        &self,
        watched: &Watched<'_>,
        mut member: Member,
        initial_effect: &DrainEffect,
    ) -> anyhow::Result<WaitOutcome> {
        let Watched {
            part, from, output, ..
        } = watched;
        let timeout = self.idle_timeout(initial_effect);
        let is_idle = |effect: &DrainEffect| {
            effect.confirmed && effect.open.is_empty() && effect.uncounted_nodes.is_empty()
        };

        let mut last_printed = String::new();
        let state = watched.poll_until(&mut member, timeout, |drain| {
            let Some(effect) = &drain.effect else {
                // Stop polling, because this apiserver version does not report open connections.
                return true;
            };
            let open = open_connections(effect);
            if !effect.open.is_empty() && open != last_printed {
                eprintln!("  open connections: {open}");
                last_printed = open;
            }
            is_idle(effect)
        });
        let Some(drain) = watched.drain_or_report(state.await) else {
            return Ok(WaitOutcome::LOST);
        };

        let effect = drain.effect.clone().unwrap_or_default();
        let exit_code = if is_idle(&effect) {
            say(
                output,
                format_args!("{} {part} has no open connections{from}", Mark::Good),
            )?;
            0
        } else if effect.confirmed {
            let open = open_connections(&effect);
            eprintln!(
                "{} {part} may still have open connections{from}: {open}; --close-after closes them",
                Mark::Bad
            );
            TIMED_OUT
        } else {
            eprintln!(
                "{} {part} is drained{from}, but {}",
                Mark::Bad,
                doubts(&drain)
            );
            PARTIAL
        };
        Ok(WaitOutcome {
            exit_code,
            last_status: Some(drain),
        })
    }
}

impl Watched<'_> {
    /// Returns ", as before", to be appended to the command's output, if the requested drain was
    /// already in effect. Returns an empty string otherwise.
    const fn unchanged_note(&self) -> &'static str {
        if self.response.changed {
            ""
        } else {
            ", as before"
        }
    }

    /// Prints that all nodes have stopped sending new connections to the drain target. Also lists
    /// the connected Cilium clusters, whose nodes cannot report this.
    fn print_confirmation(&self, effect: &DrainEffect) -> anyhow::Result<()> {
        let Self {
            part, from, output, ..
        } = self;
        let unchanged_note = self.unchanged_note();
        say(
            output,
            format_args!(
                "{} {part} gets no new connections{from}{unchanged_note}: all nodes have confirmed",
                Mark::Good
            ),
        )?;

        for cluster in effect.cilium_clusters.iter().map(|name| escaped(name)) {
            say(
                output,
                format_args!(
                    "  except those of cluster {cluster}: Cilium no longer gets these backends, but cannot confirm that"
                ),
            )?;
        }
        Ok(())
    }

    /// Shows a progress bar until all nodes have responded to the drain or `timeout` expires. With
    /// `print_steps`, also prints a line for each 10 % step.
    async fn poll_until_confirmed(
        &self,
        member: &mut Member,
        timeout: Duration,
        print_steps: bool,
    ) -> DrainState {
        let part = self.part;
        let mut printed_tenths = 10;
        let progress = Progress::start("draining");

        self.poll_until(member, timeout, |drain| {
            // `share` is the fraction of its usual new connections that the drain target still
            // receives, in thousandths.
            progress.set(1000_u64.saturating_sub(drain.share.into()), 1000);
            let tenths = drain.share.div_ceil(100);
            if print_steps && (1..printed_tenths).contains(&tenths) {
                printed_tenths = tenths;
                eprintln!(
                    "  {part} gets {} % of its usual new connections",
                    tenths * 10
                );
            }

            // Stop polling once the drain is confirmed. Also stop if all nodes have responded, but
            // some clients still use the drain target because they have no other backends.
            drain.effect.as_ref().is_none_or(|effect| {
                effect.confirmed
                    || (effect.waiting_for.is_empty() && !effect.last_resort.is_empty())
            })
        })
        .await
    }

    /// Polls the drain until `is_done` holds, the drain is undone, or `timeout` expires. Reconnects
    /// after an error, because the apiserver may restart meanwhile.
    async fn poll_until(
        &self,
        member: &mut Member,
        timeout: Duration,
        mut is_done: impl FnMut(&DrainStatus) -> bool,
    ) -> DrainState {
        let start_time = Instant::now();
        loop {
            let state = self.fetch_state(member).await;
            let has_ended = match &state {
                DrainState::Drain(drain) => is_done(drain),
                DrainState::Undone => true,
                DrainState::Unknown(_) => false,
            };
            if has_ended || start_time.elapsed() >= timeout {
                return state;
            }

            sleep(INTERVAL).await;
            if matches!(state, DrainState::Unknown(_))
                && let Ok(opened) =
                    Member::open_within(member.cluster.context.clone(), CALL_TIMEOUT).await
            {
                *member = opened;
            }
        }
    }

    async fn fetch_state(&self, member: &Member) -> DrainState {
        let status = async {
            member
                .cluster
                .api
                .clone()
                .get_status(SUMMARY)
                .await
                .map_err(|status| member.cluster.error(&status))
        };
        match in_time(&member.name, CALL_TIMEOUT, status).await {
            Ok(status) => {
                let is_watched_drain = |drain: &DrainStatus| {
                    self.part.is_drained_by(&self.cluster, drain)
                        && drain.only_here != self.from.is_empty()
                        && drain.target == 0
                };
                status
                    .into_inner()
                    .drains
                    .into_iter()
                    .find(is_watched_drain)
                    .map_or(DrainState::Undone, |drain| DrainState::Drain(drain.into()))
            }
            Err(error) => DrainState::Unknown(error),
        }
    }

    /// Returns the status of the drain, or prints why no status is available.
    fn drain_or_report(&self, state: DrainState) -> Option<DrainStatus> {
        match state {
            DrainState::Drain(drain) => return Some(*drain),
            DrainState::Undone => eprintln!(
                "{} another user cancelled the drain of {}",
                Mark::Bad,
                self.part
            ),
            DrainState::Unknown(error) => eprintln!(
                "{} the drain of {} continues, but its state is unknown: {error:#}",
                Mark::Bad,
                self.part
            ),
        }
        None
    }
}

/// Explains why a drain target may still get new connections, although its traffic should have
/// reached zero by now.
pub(crate) fn doubts(drain: &DrainStatus) -> String {
    let Some(effect) = &drain.effect else {
        return "this version of the apiserver cannot confirm it".to_owned();
    };
    let users = effect
        .last_resort
        .iter()
        .map(|user| format!("{} in cluster {}", user.service, user.cluster));

    let mut reasons = Vec::new();
    if !effect.last_resort.is_empty() {
        reasons.push(format!(
            "still used as the last resort by clients of {}",
            list(users)
        ));
    }
    if !effect.waiting_for.is_empty() {
        reasons.push(format!(
            "not confirmed by {}",
            effect.waiting_for.join(", ")
        ));
    }

    if reasons.is_empty() {
        return "not confirmed yet".to_owned();
    }
    escaped(&reasons.join(", and "))
}

/// Returns text such as `reset within 10m` if open connections are scheduled to be closed.
pub(crate) fn resets(effect: &DrainEffect) -> Option<String> {
    Some(format!(
        "reset within {}",
        humantime::format_duration(time_until(effect.closed_millis)?)
    ))
}

/// Formats the number of open connections per service, such as `shop/cart 8, shop/web 2`.
pub(crate) fn open_connections(effect: &DrainEffect) -> String {
    const MAX_SERVICES: usize = 5;
    let sorted: BTreeMap<_, _> = effect.open.iter().collect();
    let mut parts: Vec<_> = sorted
        .iter()
        .take(MAX_SERVICES)
        .map(|(service, open)| format!("{service} {open}"))
        .collect();
    if sorted.len() > MAX_SERVICES {
        parts.push(format!(
            "{} more",
            sorted.values().skip(MAX_SERVICES).copied().sum::<u64>()
        ));
    }

    match &effect.uncounted_nodes[..] {
        [] if parts.is_empty() => parts.push("none".to_owned()),
        [] => {}
        [node] => parts.push(format!("unknown on node {node}")),
        nodes => parts.push(format!("unknown on {} nodes", nodes.len())),
    }
    escaped(&parts.join(", "))
}

impl Part {
    pub(super) fn is_drained_by(&self, cluster: &str, drain: &DrainStatus) -> bool {
        let drained = Self::of(drain);
        drained.cluster == cluster && drained.node == self.node && drained.service == self.service
    }
}
