//! Warns about addresses that several clusters announce with BGP, but with settings that do not agree.

use std::collections::BTreeMap;

use landbridge_api::admin::{GetStatusResponse, RoutedService};

/// The services that have one address in one cluster, sorted by name.
struct Announcer<'a> {
    cluster: &'a GetStatusResponse,
    services: Vec<&'a RoutedService>,
}

/// Why two clusters should not announce the same address as they do. The worst reason comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Disagreement {
    Services,
    Ports,
    NotConnected,
    NotGlobal,
    NoDsrOrMaglev,
    NoDsrClusters,
    Affinity,
    OrderOrWeights,
}

/// The addresses that have the same kind of disagreement.
struct Findings {
    first: String,
    count: usize,
}

/// Returns one sentence for each kind of disagreement, with an example.
pub(super) fn warnings(clusters: &[GetStatusResponse]) -> Vec<String> {
    let mut findings: BTreeMap<Disagreement, Findings> = BTreeMap::new();
    for (address, announcers) in announcers_by_address(clusters) {
        let Some((disagreement, [one, other])) = worst_disagreement(&announcers) else {
            continue;
        };

        let found = findings.entry(disagreement).or_insert_with(|| Findings {
            first: describe(address, disagreement, one, other),
            count: 0,
        });
        found.count += 1;
    }

    let sentence = |found: Findings| match found.count {
        1 => found.first,
        2 => format!("{} (1 more address is affected)", found.first),
        count => format!(
            "{} ({} more addresses are affected)",
            found.first,
            count - 1
        ),
    };
    findings.into_values().map(sentence).collect()
}

fn announcers_by_address(clusters: &[GetStatusResponse]) -> BTreeMap<&str, Vec<Announcer<'_>>> {
    let mut announcers: BTreeMap<&str, Vec<Announcer<'_>>> = BTreeMap::new();
    for cluster in clusters {
        let mut services_by_address: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for service in &cluster.routed_services {
            for address in &service.addresses {
                services_by_address
                    .entry(address)
                    .or_default()
                    .push(service);
            }
        }

        for (address, services) in services_by_address {
            let announcer = Announcer { cluster, services };
            announcers.entry(address).or_default().push(announcer);
        }
    }
    announcers
}

fn worst_disagreement<'a, 'b>(
    announcers: &'a [Announcer<'b>],
) -> Option<(Disagreement, [&'a Announcer<'b>; 2])> {
    let pairs = announcers.iter().flat_map(|one| {
        let others = announcers
            .iter()
            .filter(|other| other.cluster.cluster != one.cluster.cluster);
        others.map(move |other| [one, other])
    });

    pairs
        .filter_map(|[one, other]| Some((compare(one, other)?, [one, other])))
        .min_by_key(|(disagreement, _)| *disagreement)
}

/// Returns why `one` does not fit `other`. The caller also compares them in the opposite order.
fn compare(one: &Announcer<'_>, other: &Announcer<'_>) -> Option<Disagreement> {
    if one.names() != other.names() {
        return Some(Disagreement::Services);
    }

    let other_name = &other.cluster.cluster;
    let is_connected = one
        .cluster
        .peers
        .iter()
        .any(|peer| peer.name == *other_name);
    let compare_service = |(own, theirs): (&&RoutedService, &&RoutedService)| {
        if own.ports != theirs.ports {
            Some(Disagreement::Ports)
        } else if !is_connected {
            Some(Disagreement::NotConnected)
        } else if !own.global {
            Some(Disagreement::NotGlobal)
        } else if !own.can_move_connections {
            Some(Disagreement::NoDsrOrMaglev)
        } else if !one.cluster.dsr_clusters.contains(other_name) {
            Some(Disagreement::NoDsrClusters)
        } else if own.has_affinity && own.shares.is_empty() {
            Some(Disagreement::Affinity)
        } else if own.order != theirs.order || own.shares != theirs.shares {
            Some(Disagreement::OrderOrWeights)
        } else {
            None
        }
    };
    one.services
        .iter()
        .zip(&other.services)
        .filter_map(compare_service)
        .min()
}

fn describe(
    address: &str,
    disagreement: Disagreement,
    one: &Announcer<'_>,
    other: &Announcer<'_>,
) -> String {
    const BREAKS: &str = "so connections break when a router moves them";

    let name = &one.cluster.cluster;
    let other_name = &other.cluster.cluster;
    let services = one.names().join(", ");
    let reason = match disagreement {
        Disagreement::Services => format!(
            "it belongs to {services} in {name} and to {} in {other_name}; if the same routers reach both, give \
             the clusters separate pools",
            other.names().join(", ")
        ),
        Disagreement::Ports => {
            format!(
                "the ports of {services} differ, so some connections are refused; use the same ports in both"
            )
        }
        Disagreement::NotConnected => {
            format!(
                "they are not connected, {BREAKS}; run `clusterctl connect {name} {other_name}`"
            )
        }
        Disagreement::NotGlobal => format!(
            "{services} is not global in {name}, {BREAKS}; annotate it with service.cilium.io/global=true"
        ),
        Disagreement::NoDsrOrMaglev => format!(
            "{services} lacks direct server return or Maglev in {name}, {BREAKS}; annotate it with \
             service.cilium.io/forwarding-mode=dsr and service.cilium.io/lb-algorithm=maglev, and use neither \
             externalTrafficPolicy: Local nor max-connections"
        ),
        Disagreement::NoDsrClusters => format!(
            "{name} does not use direct server return with {other_name}, {BREAKS}; add {other_name} to \
             loadBalancer.dsrClusters of {name}, which needs pod CIDRs that do not overlap"
        ),
        Disagreement::Affinity => format!(
            "the affinity of {services} in {name} makes each select other backends, {BREAKS}; use weights or \
             an order that names the clusters instead"
        ),
        Disagreement::OrderOrWeights => format!(
            "the weights or the failover order of {services} differ, {BREAKS}; use the same in both"
        ),
    };
    format!("clusters {name} and {other_name} both announce {address}, but {reason}")
}

impl Announcer<'_> {
    fn names(&self) -> Vec<&str> {
        self.services
            .iter()
            .map(|service| service.service.as_str())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use landbridge_api::admin::PeerStatus;

    use super::*;

    fn cluster(name: &str, peer: &str) -> GetStatusResponse {
        let service = RoutedService {
            service: "shop/web".to_owned(),
            addresses: vec!["192.0.2.7".to_owned()],
            ports: vec!["80/TCP".to_owned()],
            global: true,
            can_move_connections: true,
            ..RoutedService::default()
        };
        GetStatusResponse {
            cluster: name.to_owned(),
            peers: vec![PeerStatus {
                name: peer.to_owned(),
                ..PeerStatus::default()
            }],
            dsr_clusters: vec![peer.to_owned()],
            routed_services: vec![service],
            ..GetStatusResponse::default()
        }
    }

    #[test]
    fn each_disagreement_is_named_whichever_cluster_causes_it() {
        type Change = fn(&mut GetStatusResponse);
        let cases: [(Change, &str); 9] = [
            (
                |b| b.routed_services[0].service = "mail/smtp".to_owned(),
                "mail/smtp in b",
            ),
            (
                |b| b.routed_services[0].ports.clear(),
                "the ports of shop/web differ",
            ),
            (|b| b.peers.clear(), "clusterctl connect b a"),
            (|b| b.routed_services[0].global = false, "not global in b"),
            (
                |b| b.routed_services[0].can_move_connections = false,
                "or Maglev in b",
            ),
            (
                |b| b.dsr_clusters.clear(),
                "add a to loadBalancer.dsrClusters of b",
            ),
            (
                |b| b.routed_services[0].has_affinity = true,
                "affinity of shop/web in b",
            ),
            (
                |b| b.routed_services[0].order = vec!["a".to_owned()],
                "failover order",
            ),
            (
                |b| b.routed_services[0].shares = [("a".to_owned(), 1000)].into(),
                "the weights",
            ),
        ];

        for (change, expected) in cases {
            let mut clusters = [cluster("a", "b"), cluster("b", "a")];
            assert_eq!(warnings(&clusters), [""; 0]);
            change(&mut clusters[1]);

            for _ in 0..2 {
                let found = warnings(&clusters);
                assert!(
                    matches!(&found[..], [text] if text.contains(expected)),
                    "{found:?}"
                );
                clusters.reverse();
            }
        }
    }

    #[test]
    fn many_addresses_share_one_warning_and_separate_addresses_need_none() {
        let mut clusters = [cluster("a", "b"), cluster("b", "a")];
        for cluster in &mut clusters {
            cluster.routed_services[0].global = false;
            cluster.routed_services[0].addresses =
                (1..=9).map(|host| format!("192.0.2.{host}")).collect();
        }

        let found = warnings(&clusters);
        assert!(matches!(&found[..], [text] if text.ends_with("(8 more addresses are affected)")));

        clusters[1].routed_services[0].addresses = vec!["192.0.2.10".to_owned()];
        assert_eq!(warnings(&clusters), [""; 0]);
    }
}
