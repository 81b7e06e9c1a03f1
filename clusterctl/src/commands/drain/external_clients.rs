//! Waits until routers and resolvers no longer send external clients to a drain target.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use landbridge_api::admin::{DnsCluster, DnsName, GetStatusResponse, NodeStatus, RoutedService};
use landbridge_api::bgp::Route;
use landbridge_dns::Standing;
use landbridge_kvstore_schema::IpPrefix;
use landbridge_output::{Mark, eprintln, escaped};
use tokio::time::sleep;

use super::progress::Watched;
use super::{Part, say};
use crate::client::admin::{CALL_TIMEOUT, in_time};
use crate::client::mesh::Member;
use crate::commands::bgp;
use crate::terminal::cells::list;
use crate::terminal::reading::SUMMARY;

/// The time that routers get to install new routes, and other clusters to rebuild their zones.
const PROPAGATION_TIME: Duration = Duration::from_secs(1);
/// How long routes and answers may lag behind the confirmation of the nodes.
const LAG_TIMEOUT: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_millis(250);
const CONCURRENT_NODES: usize = 8;
const MAX_OBSTACLES: usize = 5;

/// What a drain has done to the routes and names that lead external clients to the drained cluster,
/// node or service.
#[derive(Debug, Default, PartialEq, Eq)]
struct Effect {
    has_moved_routes: bool,
    has_moved_names: bool,
    dns_ttl: Duration,
    /// The DNS names that no other cluster serves. Like a service that is not global, they cannot move.
    unshared_names: Vec<String>,
    /// Why external clients still arrive, although they have another place to go.
    obstacles: Vec<String>,
}

/// Waits for the routes and names that move, and reports the others. Returns whether all have moved that
/// should. Call this after all nodes have confirmed the drain.
pub(super) async fn wait(watched: &Watched<'_>, member: &Member) -> anyhow::Result<bool> {
    let Watched { part, output, .. } = watched;

    // With `--from`, the drained cluster keeps announcing its routes and answering with itself.
    if !watched.from.is_empty() {
        return Ok(true);
    }

    let start = Instant::now();
    let effect = loop {
        let effect = read_effect(member, &watched.cluster, part)
            .await
            .unwrap_or_else(|error| Effect {
                obstacles: vec![format!("{error:#}")],
                ..Effect::default()
            });
        if effect.obstacles.is_empty() || start.elapsed() >= LAG_TIMEOUT {
            break effect;
        }
        sleep(INTERVAL).await;
    };

    if effect.has_moved_routes || effect.has_moved_names {
        sleep(PROPAGATION_TIME).await;
    }
    if effect.has_moved_routes {
        say(
            output,
            format_args!("{} the BGP routes of {part} are a last resort", Mark::Good),
        )?;
    }
    if effect.has_moved_names {
        let seconds = effect.dns_ttl.as_secs();
        say(
            output,
            format_args!("  waiting {seconds} s for resolvers to drop their cached answers"),
        )?;
        sleep(effect.dns_ttl).await;
        say(
            output,
            format_args!(
                "{} the DNS answers from before the drain have expired",
                Mark::Good
            ),
        )?;
    }

    if !effect.unshared_names.is_empty() {
        let names = list(effect.unshared_names.iter().map(|name| escaped(name)));
        eprintln!(
            "{} these DNS names still point to {part}, because no other cluster serves them: {names}",
            Mark::Warning
        );
    }
    for obstacle in effect.obstacles.iter().take(MAX_OBSTACLES) {
        eprintln!(
            "{} {part} may still get external clients: {}",
            Mark::Bad,
            escaped(obstacle)
        );
    }
    if let Some(omitted @ 1..) = effect.obstacles.len().checked_sub(MAX_OBSTACLES) {
        eprintln!("  and {omitted} more; `clusterctl status -o json` lists all names");
    }
    Ok(effect.obstacles.is_empty())
}

/// Warns of the DNS names that a drain would not move, because no other cluster could take their clients.
pub(super) async fn predict(member: &Member, part: &Part) -> anyhow::Result<()> {
    let status = read_status(member).await?;

    let staying_names = names_without_alternative(&status.dns_names, &member.name, part);
    if !staying_names.is_empty() {
        let names = list(staying_names.into_iter().map(escaped));
        eprintln!(
            "{} these DNS names would still point to {part}, because no other cluster can serve them: {names}",
            Mark::Warning
        );
    }
    Ok(())
}

/// Returns the names that would keep pointing to a drained cluster or service.
fn names_without_alternative<'a>(
    names: &'a [DnsName],
    drained_cluster: &str,
    part: &Part,
) -> Vec<&'a str> {
    // The other nodes of the cluster keep serving its names.
    if part.node.is_some() {
        return Vec::new();
    }

    let out_of_service = [Standing::Drained, Standing::Down, Standing::Unreachable];
    let can_serve = |cluster: &&DnsCluster| {
        !out_of_service
            .iter()
            .any(|standing| cluster.state == standing.name())
    };
    let would_stay = |name: &&DnsName| {
        let mut serving = name.clusters.iter().filter(can_serve).peekable();
        serving.peek().is_some()
            && serving.all(|cluster| is_drained(cluster, drained_cluster, part))
    };
    names
        .iter()
        .filter(would_stay)
        .map(|name| name.name.as_str())
        .collect()
}

/// Whether a drain of `part` in `drained_cluster` applies to a cluster's entry for a DNS name.
fn is_drained(cluster: &DnsCluster, drained_cluster: &str, part: &Part) -> bool {
    let has_service = |service| cluster.services.contains(service);
    cluster.cluster == drained_cluster && part.service.as_ref().is_none_or(has_service)
}

async fn read_status(member: &Member) -> anyhow::Result<GetStatusResponse> {
    let cluster = &member.cluster;
    let status = async {
        let response = cluster.api.clone().get_status(SUMMARY).await;
        response.map_err(|status| cluster.error(&status))
    };
    Ok(in_time(&member.name, CALL_TIMEOUT, status)
        .await?
        .into_inner())
}

async fn read_effect(
    member: &Member,
    drained_cluster: &str,
    part: &Part,
) -> anyhow::Result<Effect> {
    let cluster = &member.cluster;
    let status = read_status(member).await?;

    let mut effect = Effect {
        dns_ttl: Duration::from_secs(status.dns_ttl_seconds.into()),
        ..Effect::default()
    };
    effect.add_names(&status.dns_names, drained_cluster, part);

    let is_drained_node =
        |node: &&NodeStatus| part.node.as_ref().is_none_or(|name| *name == node.name);
    let has_session = |node: &&NodeStatus| {
        node.bgp_sessions
            .iter()
            .any(|session| session.is_established)
    };
    let speakers = status
        .nodes
        .iter()
        .filter(is_drained_node)
        .filter(has_session);

    let mut reads = stream::iter(speakers)
        .map(|node| async move {
            let routes = in_time(
                &node.name,
                CALL_TIMEOUT,
                bgp::fetch(cluster, node.name.clone()),
            )
            .await;
            routes.map(|routes| (&node.name, routes))
        })
        .buffer_unordered(CONCURRENT_NODES);
    while let Some((node, routes)) = reads.try_next().await? {
        effect.add_routes(node, &routes, &status.routed_services, part);
    }
    Ok(effect)
}

impl Effect {
    fn add_names(&mut self, names: &[DnsName], drained_cluster: &str, part: &Part) {
        let is_target = |cluster: &&DnsCluster| is_drained(cluster, drained_cluster, part);

        for name in names {
            let Some(drained) = name.clusters.iter().find(is_target) else {
                continue;
            };

            if drained.share == 0 {
                self.has_moved_names = true;
            } else if drained.state == Standing::Down.name() {
                // The name is in the answers only because no cluster has a backend, so no client is lost.
            } else if part.node.is_some() {
                // The other nodes of the cluster keep serving the name.
            } else if name.clusters.len() == 1 {
                self.unshared_names.push(name.name.clone());
            } else {
                self.obstacles.push(format!(
                    "the DNS name {} still points to it, because no other cluster is healthy",
                    name.name
                ));
            }
        }
    }

    fn add_routes(
        &mut self,
        node: &str,
        routes: &[Route],
        services: &[RoutedService],
        part: &Part,
    ) {
        let drained_addresses: Vec<IpAddr> = services
            .iter()
            .filter(|routed| Some(&routed.service) == part.service.as_ref())
            .flat_map(|routed| &routed.addresses)
            .filter_map(|address| address.parse().ok())
            .collect();

        let is_affected = |route: &&Route| {
            let service = route.origin.strip_prefix("service ");
            let is_aggregate = route.origin == "aggregated services";
            let covers = |prefix: IpPrefix| drained_addresses.iter().any(|ip| prefix.contains(*ip));

            match &part.service {
                Some(drained) => {
                    service == Some(drained)
                        || (is_aggregate && route.prefix.parse().is_ok_and(covers))
                }
                None => service.is_some() || is_aggregate,
            }
        };

        for route in routes.iter().filter(is_affected) {
            if matches!(route.preference.as_str(), "last resort" | "unhealthy") {
                self.has_moved_routes = true;
            } else {
                self.obstacles.push(format!(
                    "node {node} still attracts the traffic for {} ({})",
                    route.prefix, route.origin
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(node: Option<&str>, service: Option<&str>) -> Part {
        Part {
            cluster: "b".to_owned(),
            node: node.map(str::to_owned),
            service: service.map(str::to_owned),
        }
    }

    fn outcome(effect: &Effect) -> &'static str {
        if !effect.obstacles.is_empty() {
            "obstacle"
        } else if !effect.unshared_names.is_empty() {
            "unshared"
        } else if effect.has_moved_names || effect.has_moved_routes {
            "moved"
        } else {
            "unaffected"
        }
    }

    #[test]
    fn a_name_is_an_obstacle_only_if_it_should_have_moved() {
        // Each row has the shares of the clusters b and a, the drain target, and the outcome.
        let cases = [
            (&[0, 1000][..], part(None, None), "moved"),
            (&[500, 500], part(None, None), "obstacle"),
            (&[1000], part(None, None), "unshared"),
            (&[500, 500], part(None, Some("shop/web")), "obstacle"),
            (&[500, 500], part(None, Some("shop/other")), "unaffected"),
            (&[500, 500], part(Some("b1"), None), "unaffected"),
            (&[0, 1000], part(Some("b1"), None), "moved"),
        ];

        for (shares, part, expected) in cases {
            let clusters = ["b", "a"]
                .into_iter()
                .zip(shares)
                .map(|(cluster, share)| DnsCluster {
                    cluster: cluster.to_owned(),
                    share: *share,
                    services: vec!["shop/web".to_owned()],
                    ..DnsCluster::default()
                });
            let name = DnsName {
                name: "www.example".to_owned(),
                clusters: clusters.collect(),
            };

            let mut effect = Effect::default();
            effect.add_names(&[name], "b", &part);
            assert_eq!(outcome(&effect), expected, "{part} {shares:?}");
        }
    }

    #[test]
    fn a_dry_run_names_what_no_other_cluster_can_serve() {
        use Standing::{Down, Drained, Healthy, Lossy};

        // Each row has the states of the clusters b and a, the drain target, and whether the name stays.
        let cases = [
            (&[Healthy, Lossy][..], part(None, None), false),
            (&[Healthy, Drained], part(None, None), true),
            (&[Healthy], part(None, None), true),
            (&[Down, Down], part(None, None), false),
            (&[Healthy], part(None, Some("shop/web")), true),
            (&[Healthy], part(None, Some("shop/other")), false),
            (&[Healthy], part(Some("b1"), None), false),
        ];

        for (states, part, does_stay) in cases {
            let entry = |(cluster, state): (&str, &Standing)| DnsCluster {
                cluster: cluster.to_owned(),
                state: state.name().to_owned(),
                services: vec!["shop/web".to_owned()],
                ..DnsCluster::default()
            };
            let names = [DnsName {
                name: "www.example".to_owned(),
                clusters: ["b", "a"].into_iter().zip(states).map(entry).collect(),
            }];

            let staying_names = names_without_alternative(&names, "b", &part);
            assert_eq!(!staying_names.is_empty(), does_stay, "{part} {states:?}");
        }
    }

    #[test]
    fn a_name_without_any_backend_does_not_fail_a_drain() {
        let clusters = ["a", "b"].map(|cluster| DnsCluster {
            cluster: cluster.to_owned(),
            share: 500,
            state: Standing::Down.name().to_owned(),
            ..DnsCluster::default()
        });
        let name = DnsName {
            name: "forgotten.example".to_owned(),
            clusters: clusters.into(),
        };

        let mut effect = Effect::default();
        effect.add_names(&[name], "b", &part(None, None));
        assert_eq!(outcome(&effect), "unaffected");
    }

    #[test]
    fn a_route_that_keeps_its_preference_is_an_obstacle() {
        let web = RoutedService {
            service: "shop/web".to_owned(),
            addresses: vec!["192.0.2.7".to_owned()],
            ..RoutedService::default()
        };
        let cases = [
            ("192.0.2.7/32", "service shop/web", "last resort", "moved"),
            ("192.0.2.7/32", "service shop/web", "normal", "obstacle"),
            ("192.0.2.0/24", "aggregated services", "normal", "obstacle"),
            (
                "192.0.3.0/24",
                "aggregated services",
                "normal",
                "unaffected",
            ),
            ("10.1.1.0/24", "pod CIDR", "normal", "unaffected"),
        ];

        for (prefix, origin, preference, expected) in cases {
            let route = Route {
                prefix: prefix.to_owned(),
                origin: origin.to_owned(),
                preference: preference.to_owned(),
                ..Route::default()
            };

            let mut effect = Effect::default();
            effect.add_routes(
                "b1",
                &[route],
                std::slice::from_ref(&web),
                &part(None, Some("shop/web")),
            );
            assert_eq!(outcome(&effect), expected, "{prefix} {preference}");
        }
    }
}
