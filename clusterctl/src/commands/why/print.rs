//! Prints a connection trace in human-readable form.

use std::time::Duration;

use anyhow::{Context as _, bail};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use landbridge_api::trace::{NearestRule, Obstacle};
use landbridge_output::{Mark, escaped, escaped_lines, print_line, print_table};

use super::answer::{Answer, NodeDrops, NodeStep, WayAnswer};
use super::clusters::Clusters;
use super::target::implied_protocol;

/// Prints a connection trace: the verdict, a table of the steps, how to fix the first obstacle,
/// recent packet drops, and notes.
pub(super) fn answer(answer: &Answer, clusters: &Clusters<'_>) -> anyhow::Result<()> {
    print_line(title(answer))?;
    let rows: Vec<_> = answer.hops().flat_map(rows).collect();
    if !rows.is_empty() {
        print_line("")?;
        print_table(["NODE", "STEP", "RESULT"], rows)?;
    }

    print_line("")?;
    if let Some((step, obstacle)) = answer.obstacles().next() {
        if let Some(NearestRule {
            policy,
            allows,
            differences,
        }) = &obstacle.nearest
        {
            let differences = differences.join(", and ");
            print_detail(
                "nearest",
                &format!("{policy} allows {allows}; {differences}"),
            )?;
        }
        print_detail("fix", &fix(answer, step, obstacle, clusters))?;
    }

    print_recent_drops(answer)?;

    for reason in &answer.unknown {
        print_detail("unknown", reason)?;
    }
    for note in &answer.notes {
        print_detail("note", note)?;
    }
    if answer.omitted > 0 {
        print_detail(
            "note",
            &format!("{} further backends were not examined", answer.omitted),
        )?;
    }
    Ok(())
}

/// Prints how many packets like the traced packet each node has dropped recently, and why.
fn print_recent_drops(answer: &Answer) -> anyhow::Result<()> {
    let paths = answer.hops().flat_map(|hop| &hop.ways);
    for NodeDrops { node, drops } in paths.flat_map(|path| &path.drops) {
        let last_drop_age = Duration::from_millis(drops.last_millis_ago);
        let period = Duration::from_millis(drops.period_millis);
        let text = format!(
            "{} such packets at {node} in {}, the last one {} s ago: {}",
            drops.packets,
            humantime::format_duration(period),
            last_drop_age.as_secs(),
            escaped(&drops.reason)
        );
        print_detail("dropped", &text)?;
    }
    Ok(())
}

/// Prints the manifest of the first suggested network policy that would allow the denied
/// connection.
pub(super) fn policy(answer: &Answer) -> anyhow::Result<()> {
    let policy = answer
        .obstacles()
        .map(|(_, obstacle)| &obstacle.policy)
        .find(|policy| !policy.is_empty());
    let Some(policy) = policy else {
        match answer.obstacles().next() {
            Some((NodeStep { step, .. }, Obstacle { advice, .. })) => {
                bail!(
                    "no policy can be suggested for the connection: {}; {}",
                    escaped(&step.text),
                    escaped(advice)
                )
            }
            None if answer.allowed == Some(true) => {
                bail!("no policy is needed: the connection is allowed")
            }
            None => bail!(
                "a part of the answer is missing: {}",
                escaped_lines(&answer.unknown.join("\n"))
            ),
        }
    };

    // Parse the suggested policy to guarantee that it is nothing but a `NetworkPolicy`. The node
    // that suggested it may be compromised, and users will apply it with their own permissions.
    let policy: NetworkPolicy =
        serde_json::from_str(policy).context("the node sent no valid NetworkPolicy")?;
    let manifest = serde_saphyr::to_string(&policy).context("cannot print the policy")?;
    print_line(escaped_lines(manifest.trim_end()))
}

fn print_detail(name: &str, text: &str) -> anyhow::Result<()> {
    print_line(format_args!("{name:<8} {}", escaped(text)))
}

/// Returns the verdict of a connection trace in one line: whether the client can connect, or how
/// many of a service's backends it cannot reach.
fn title(answer: &Answer) -> String {
    let Answer {
        from,
        to,
        protocol,
        ways,
        ..
    } = answer;
    let blocked = ways.iter().filter(|way| way.allowed == Some(false)).count();
    let is_partly_blocked = (1..ways.len()).contains(&blocked);

    let (mark, text) = match answer.allowed {
        Some(true) => (
            Mark::Good,
            format!("{from} can connect to {to} ({protocol})"),
        ),
        None => (
            Mark::Warning,
            format!("no obstacle between {from} and {to} ({protocol}), but a part is unknown"),
        ),
        Some(false) if is_partly_blocked => {
            let total = ways.len();
            (
                Mark::Bad,
                format!(
                    "{from} cannot connect to {blocked} of {total} backends of {to} ({protocol})"
                ),
            )
        }
        Some(false) => (
            Mark::Bad,
            format!("{from} cannot connect to {to} ({protocol})"),
        ),
    };
    format!("{mark} {}", escaped(&text))
}

/// Returns the table rows of a connection trace. A single destination is shown step by step, while
/// several backends are each shown as a summary.
fn rows(answer: &Answer) -> impl Iterator<Item = [String; 3]> {
    let ways = answer.ways.iter();
    let path_rows = ways.flat_map(move |way| {
        if answer.ways.len() == 1 {
            steps(&way.steps)
        } else {
            summary(way)
        }
    });
    steps(&answer.steps).into_iter().chain(path_rows)
}

fn steps(steps: &[NodeStep]) -> Vec<[String; 3]> {
    steps
        .iter()
        .map(|step| row(step, &step.step.text))
        .collect()
}

fn row(step: &NodeStep, text: &str) -> [String; 3] {
    let mark = if step.is_obstacle() {
        Mark::Bad
    } else {
        Mark::Good
    };
    [
        escaped(&step.node),
        escaped(&step.step.name),
        format!("{mark} {}", escaped(text)),
    ]
}

fn summary(way: &WayAnswer) -> Vec<[String; 3]> {
    let receiver = format!("{} at port {}", way.receiver, way.port);
    let obstacles = way.steps.iter().filter(|step| step.is_obstacle());
    let obstacles: Vec<_> = obstacles
        .map(|step| row(step, &format!("{receiver}: {}", step.step.text)))
        .collect();
    if !obstacles.is_empty() {
        return obstacles;
    }

    let result = match way.allowed {
        Some(_) => format!("{} {}", Mark::Good, escaped(&receiver)),
        None => format!("? {}", escaped(&receiver)),
    };
    vec![[escaped(&way.node), "backend".to_owned(), result]]
}

/// Returns advice for a problem that blocks the connection, or the command that generates and
/// applies a policy to allow the connection.
fn fix(answer: &Answer, step: &NodeStep, obstacle: &Obstacle, clusters: &Clusters<'_>) -> String {
    if obstacle.policy.is_empty() {
        return obstacle.advice.clone();
    }

    let cluster = step
        .node
        .split_once('/')
        .map_or(step.node.as_str(), |(cluster, _)| cluster);
    let protocol = protocol_flag(answer);
    format!(
        "clusterctl why {} {}{protocol} --policy {}",
        answer.from,
        answer.to,
        clusters.apply_command(cluster)
    )
}

/// Returns the `--protocol` flag for a command line that runs the same trace again. Returns an
/// empty string if the destination already implies the protocol.
fn protocol_flag(answer: &Answer) -> String {
    if answer.protocol == implied_protocol(&answer.to).name() {
        String::new()
    } else {
        format!(" --protocol {}", answer.protocol.to_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::super::target::Protocol;
    use super::*;

    #[test]
    fn the_suggested_command_keeps_the_protocol() {
        for (target, protocol, flag) in [
            ("shop/db:53", Protocol::Tcp, ""),
            ("shop/db:53", Protocol::Udp, " --protocol udp"),
            ("shop/db:53", Protocol::Sctp, " --protocol sctp"),
            ("b/node2", Protocol::Icmp, " --protocol icmp"),
            ("b/node2:icmp", Protocol::Icmp, ""),
            ("shop/db:53/udp", Protocol::Udp, ""),
            ("shop/db:53/udp", Protocol::Tcp, " --protocol tcp"),
            ("shop/echo-udp", Protocol::Udp, " --protocol udp"),
        ] {
            let answer = Answer::new("a/shop/web", target, protocol);
            assert_eq!(protocol_flag(&answer), flag, "{target} {protocol:?}");
        }
    }
}
