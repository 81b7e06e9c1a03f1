//! Follows a drain until the nodes have confirmed it, or until its connections are closed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use landbridge_api::admin::{DrainEffect, DrainResponse, DrainStatus};
use landbridge_output::{Format, Mark, Progress, eprintln, escaped};
use tokio::time::sleep;

use super::{Part, say, time_until};
use crate::client::admin::{CALL_TIMEOUT, in_time};
use crate::client::mesh::Member;
use crate::terminal::cells::list;
use crate::terminal::reading::SUMMARY;
use crate::{PARTIAL, TIMED_OUT};

const INTERVAL: Duration = Duration::from_millis(250);
/// Without `--wait`, the command waits this long for the nodes. They need about two seconds.
const SHORT_WAIT: Duration = Duration::from_secs(4);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);
const IDLE_TIMEOUT: Duration = Duration::from_mins(10);

#[derive(Args, Debug)]
pub(super) struct Wait {
    /// Wait until every node of every client cluster has confirmed that it opens no new connections. Ctrl-C ends the command, not
    /// the drain
    #[arg(long = "wait")]
    confirmed: bool,
    /// Like --wait, and then until no TCP connection is open any more
    #[arg(long = "wait-idle")]
    idle: bool,
    /// Longest wait after --over, and after the last connection should be closed [default: 30s; for open connections without
    /// --close-after: 10m]
    #[arg(long = "wait-timeout", id = "wait_timeout", value_name = "DURATION")]
    timeout: Option<humantime::Duration>,
}

/// A drain that one cluster has begun.
pub(super) struct Watched<'a> {
    pub(super) part: &'a Part,
    /// The name that the part's cluster calls itself.
    pub(super) cluster: String,
    /// Such as " from cluster a"; empty for all clients.
    pub(super) from: String,
    pub(super) response: &'a DrainResponse,
    pub(super) output: &'a Format,
}

/// What a look at the status has shown.
enum Seen {
    Drain(Box<DrainStatus>),
    Undone,
    Nothing(anyhow::Error),
}

impl Wait {
    /// Prints the progress and the result. Returns the exit code, and the last state of the drain.
    pub(super) async fn follow(
        &self,
        watched: &Watched<'_>,
        mut member: Member,
    ) -> anyhow::Result<(u8, Option<DrainStatus>)> {
        let Watched {
            part,
            from,
            response,
            output,
            ..
        } = watched;
        let (waits, again) = (
            self.confirmed || self.idle,
            if response.changed { "" } else { ", as before" },
        );
        let ramp = time_until(response.complete_millis);
        if let Some(left) = ramp.map(humantime::format_duration) {
            say(
                output,
                format_args!(
                    "{} {part} gets fewer new connections{from}, and none in {left}{again}",
                    Mark::Good
                ),
            )?;
        }
        let patience = match (waits, ramp) {
            (false, Some(_)) => Duration::ZERO,
            (false, None) => SHORT_WAIT,
            (true, _) => {
                ramp.unwrap_or_default() + self.timeout.map_or(CONFIRMATION_TIMEOUT, Into::into)
            }
        };
        let (mut printed, progress) = (10, Progress::start("draining"));
        let seen = watched.look_until(&mut member, patience, |drain| {
            // In thousandths.
            progress.set(1000_u64.saturating_sub(drain.share.into()), 1000);
            let tenths = drain.share.div_ceil(100);
            if waits && (1..printed).contains(&tenths) {
                printed = tenths;
                eprintln!(
                    "  {part} gets {} % of its usual new connections",
                    tenths * 10
                );
            }
            let has_answers = |effect: &DrainEffect| {
                effect.waiting_for.is_empty() && !effect.last_resort.is_empty()
            };
            drain
                .effect
                .as_ref()
                .is_none_or(|effect| effect.confirmed || has_answers(effect))
        });
        let seen = seen.await;
        drop(progress);
        let Some(drain) = watched.found(seen) else {
            return Ok((1, None));
        };
        let effect = drain.effect.clone().unwrap_or_default();
        if let Some(resets) = resets(&effect) {
            eprintln!(
                "{} open connections to {part} are {resets}, unless you undrain it",
                Mark::Warning
            );
        }
        if !effect.confirmed {
            if waits || ramp.is_none() {
                let mark = if waits { Mark::Bad } else { Mark::Warning };
                eprintln!("{mark} {part} is drained{from}, but {}", doubts(&drain));
            }
            return Ok((if waits { PARTIAL } else { 0 }, Some(drain)));
        }
        say(
            output,
            format_args!(
                "{} {part} gets no new connections{from}{again}: all nodes have confirmed",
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
        if self.idle {
            return self.wait_until_idle(watched, member, &effect).await;
        }
        if !effect.open.is_empty() {
            say(
                output,
                format_args!("  open connections: {}", open_connections(&effect)),
            )?;
        }
        Ok((0, Some(drain)))
    }

    async fn wait_until_idle(
        &self,
        watched: &Watched<'_>,
        mut member: Member,
        first: &DrainEffect,
    ) -> anyhow::Result<(u8, Option<DrainStatus>)> {
        let Watched {
            part, from, output, ..
        } = watched;
        let usual = if first.closed_millis == 0 {
            IDLE_TIMEOUT
        } else {
            CONFIRMATION_TIMEOUT
        };
        let patience = time_until(first.closed_millis).unwrap_or_default()
            + self.timeout.map_or(usual, Into::into);
        let is_idle = |effect: &DrainEffect| {
            effect.confirmed && effect.open.is_empty() && effect.uncounted_nodes.is_empty()
        };
        let mut printed = String::new();
        let seen = watched.look_until(&mut member, patience, |drain| {
            let Some(effect) = &drain.effect else {
                return true;
            };
            let open = open_connections(effect);
            if !effect.open.is_empty() && open != printed {
                eprintln!("  open connections: {open}");
                printed = open;
            }
            is_idle(effect)
        });
        let Some(drain) = watched.found(seen.await) else {
            return Ok((1, None));
        };
        let effect = drain.effect.clone().unwrap_or_default();
        let code = if is_idle(&effect) {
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
        Ok((code, Some(drain)))
    }
}

impl Watched<'_> {
    /// Looks at the drain until it `is_done`, is undone, or `patience` has passed. An apiserver may restart meanwhile.
    async fn look_until(
        &self,
        member: &mut Member,
        patience: Duration,
        mut is_done: impl FnMut(&DrainStatus) -> bool,
    ) -> Seen {
        let begin = Instant::now();
        loop {
            let seen = self.look(member).await;
            let has_ended = match &seen {
                Seen::Drain(drain) => is_done(drain),
                Seen::Undone => true,
                Seen::Nothing(_) => false,
            };
            if has_ended || begin.elapsed() >= patience {
                return seen;
            }
            sleep(INTERVAL).await;
            if matches!(seen, Seen::Nothing(_))
                && let Ok(opened) =
                    Member::open_within(member.cluster.context.clone(), CALL_TIMEOUT).await
            {
                *member = opened;
            }
        }
    }

    async fn look(&self, member: &Member) -> Seen {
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
                let is_ours = |drain: &DrainStatus| {
                    self.part.is_drained_by(&self.cluster, drain)
                        && drain.only_here != self.from.is_empty()
                        && drain.target == 0
                };
                status
                    .into_inner()
                    .drains
                    .into_iter()
                    .find(is_ours)
                    .map_or(Seen::Undone, |drain| Seen::Drain(drain.into()))
            }
            Err(error) => Seen::Nothing(error),
        }
    }

    /// Returns the drain, or prints why there is none.
    fn found(&self, seen: Seen) -> Option<DrainStatus> {
        match seen {
            Seen::Drain(drain) => return Some(*drain),
            Seen::Undone => eprintln!(
                "{} somebody has undone the drain of {}",
                Mark::Bad,
                self.part
            ),
            Seen::Nothing(error) => eprintln!(
                "{} the drain of {} goes on, but its state is unknown: {error:#}",
                Mark::Bad,
                self.part
            ),
        }
        None
    }
}

/// Says why a complete drain is not confirmed.
pub(crate) fn doubts(drain: &DrainStatus) -> String {
    let Some(effect) = &drain.effect else {
        return "this version of the apiserver cannot confirm it".to_owned();
    };
    let users = effect
        .last_resort
        .iter()
        .map(|user| format!("{} in cluster {}", user.service, user.cluster));
    let clauses = [
        (!effect.last_resort.is_empty()).then(|| {
            format!(
                "still used as the last resort by clients of {}",
                list(users)
            )
        }),
        (!effect.waiting_for.is_empty())
            .then(|| format!("not confirmed by {}", effect.waiting_for.join(", "))),
    ];
    let text = clauses
        .into_iter()
        .flatten()
        .reduce(|all, clause| format!("{all}, and {clause}"));
    escaped(&text.unwrap_or_else(|| "not confirmed yet".to_owned()))
}

/// Such as `reset within 10m`, if connections are going to be closed.
pub(crate) fn resets(effect: &DrainEffect) -> Option<String> {
    Some(format!(
        "reset within {}",
        humantime::format_duration(time_until(effect.closed_millis)?)
    ))
}

/// Such as `shop/cart 8, shop/web 2`.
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
        drained.cluster == cluster
            && (&drained.node, &drained.service) == (&self.node, &self.service)
    }
}
