//! Decides which pod calls which address, and what it has to see.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use landbridge_api::admin::GetStatusResponse;
use serde::Serialize;

use super::probe::{GUARDED_PORT, OPEN_PORT, Probe};

/// The workload in one cluster, after its start.
#[derive(Clone, Debug, Default)]
pub(super) struct TestCluster {
    pub(super) name: String,
    pub(super) peers: Vec<String>,
    pub(super) pods: Vec<TestPod>,
    /// DNS name and addresses of the service that has backends in this cluster only.
    pub(super) local_service: (String, Vec<IpAddr>),
    pub(super) global_service: Vec<IpAddr>,
    /// Of the global service.
    pub(super) node_port: u16,
}

#[derive(Clone, Debug)]
pub(super) struct TestPod {
    pub(super) name: String,
    pub(super) node: String,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) node_address: IpAddr,
    /// A stranger is no backend, and the policy denies it the [`GUARDED_PORT`] of the others.
    pub(super) is_stranger: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Kind {
    Pod,
    Service,
    NodePort,
    Dns,
    PolicyAllows,
    PolicyDenies,
    LargeSegments,
    Fragments,
    Encryption,
    DirectReturn,
}

impl Kind {
    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::Pod => "pod to pod",
            Self::Service => "pod to service",
            Self::NodePort => "pod to node port",
            Self::Dns => "DNS",
            Self::PolicyAllows => "a policy allows",
            Self::PolicyDenies => "a policy denies",
            Self::LargeSegments => "full-size TCP packets",
            Self::Fragments => "fragmented UDP packets",
            Self::Encryption => "encryption",
            Self::DirectReturn => "replies of direct server return",
        }
    }

    pub(super) const fn hint(self) -> &'static str {
        match self {
            Self::Pod => {
                "`clusterctl nodes` shows paths that do not work; also look for cluster-wide policies"
            }
            Self::Service | Self::NodePort => {
                "`clusterctl status` shows drained clusters and avoided paths"
            }
            Self::Dns => "check the pods of the service kube-dns, and their policies",
            Self::PolicyAllows | Self::PolicyDenies => {
                "look for audit mode and cluster-wide policies: `clusterctl policy lint`"
            }
            Self::LargeSegments | Self::Fragments => {
                "if small packets pass, `clusterctl status` names the MTU of the path"
            }
            Self::Encryption => "`clusterctl explain M0314` says what WireGuard needs",
            Self::DirectReturn => "`clusterctl explain M0316` says what the network needs",
        }
    }
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Check {
    pub(super) kind: Kind,
    pub(super) between_clusters: bool,
    /// `CLUSTER/NODE`.
    pub(super) from: String,
    pub(super) to: String,
    /// `None` if the node reports the result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) probe: Option<Probe>,
}

/// Returns the checks of one pod of the cluster `own`.
pub(super) fn checks(all: &[TestCluster], own: &TestCluster, pod: &TestPod) -> Vec<Check> {
    let reached = || {
        all.iter()
            .filter(|other| other.name == own.name || own.peers.contains(&other.name))
    };
    let is_usable = |address: &&IpAddr| {
        pod.addresses
            .iter()
            .any(|own| own.is_ipv4() == address.is_ipv4())
    };
    let mut checks = Vec::new();
    let mut add = |kind, between_clusters, to: String, probe| {
        checks.push(Check {
            kind,
            between_clusters,
            from: format!("{}/{}", own.name, pod.node),
            to,
            probe: Some(probe),
        });
    };
    let answer = |address: &IpAddr, port, clusters| Probe::Answer {
        to: SocketAddr::new(*address, port),
        clusters,
    };
    let only = |cluster: &TestCluster| BTreeSet::from([cluster.name.clone()]);
    for cluster in reached() {
        let is_between = cluster.name != own.name;
        for other in cluster
            .pods
            .iter()
            .filter(|other| !other.is_stranger && (is_between || other.name != pod.name))
        {
            for address in other.addresses.iter().filter(is_usable) {
                let mut add = |kind, probe| {
                    add(
                        kind,
                        is_between,
                        format!("{}/{}", cluster.name, other.node),
                        probe,
                    );
                };
                let [open, guarded] =
                    [OPEN_PORT, GUARDED_PORT].map(|port| SocketAddr::new(*address, port));
                if pod.is_stranger {
                    add(Kind::PolicyDenies, Probe::Denied { to: guarded, open });
                    continue;
                }
                add(Kind::Pod, answer(address, OPEN_PORT, only(cluster)));
                add(
                    Kind::PolicyAllows,
                    answer(address, GUARDED_PORT, only(cluster)),
                );
                add(Kind::LargeSegments, Probe::Stream { to: open });
                add(Kind::Fragments, Probe::Datagram { to: open });
            }
        }
    }
    let (name, addresses) = &own.local_service;
    add(
        Kind::Dns,
        false,
        "the DNS service".to_owned(),
        Probe::Resolve {
            name: name.clone(),
            addresses: addresses.clone(),
        },
    );
    for address in addresses.iter().filter(is_usable) {
        add(
            Kind::Service,
            false,
            "a service".to_owned(),
            answer(address, OPEN_PORT, only(own)),
        );
    }
    let backends: BTreeSet<String> = reached().map(|cluster| cluster.name.clone()).collect();
    let is_between = backends.len() > 1;
    for address in own.global_service.iter().filter(is_usable) {
        add(
            Kind::Service,
            is_between,
            "a global service".to_owned(),
            answer(address, OPEN_PORT, backends.clone()),
        );
    }
    for other in own
        .pods
        .iter()
        .filter(|other| !other.is_stranger && is_usable(&&other.node_address))
    {
        let probe = answer(&other.node_address, own.node_port, backends.clone());
        add(
            Kind::NodePort,
            is_between,
            format!("{}/{}", own.name, other.node),
            probe,
        );
    }
    checks
}

/// Checks that each node encrypts where it has to, with the errors. Such a node drops plain packets, so what passes is encrypted.
pub(super) fn encryption(status: &GetStatusResponse) -> Vec<(Check, Option<String>)> {
    let modes = status
        .peers
        .iter()
        .map(|peer| (&peer.name, &peer.encryption))
        .chain([(&status.cluster, &status.encryption)]);
    let mut checks = Vec::new();
    for (cluster, _) in modes.filter(|(_, mode)| !["", "off"].contains(&mode.as_str())) {
        for node in status.nodes.iter().filter(|node| node.reporting) {
            let error = match node
                .encrypted_paths
                .iter()
                .find(|paths| paths.cluster == *cluster && paths.mode == "on")
            {
                None => Some("the node sends plain packets".to_owned()),
                Some(_) if node.wireguard.is_empty() => {
                    Some("the node has no WireGuard device".to_owned())
                }
                Some(paths) => (paths.sessions < paths.nodes)
                    .then(|| format!("no session with {}", paths.missing.join(", "))),
            };
            let (from, to) = (
                format!("{}/{}", status.cluster, node.name),
                format!("cluster {cluster}"),
            );
            checks.push((
                Check {
                    kind: Kind::Encryption,
                    between_clusters: *cluster != status.cluster,
                    from,
                    to,
                    probe: None,
                },
                error,
            ));
        }
    }
    checks
}

/// Checks that the network forwards the replies of direct server return, at the nodes that probe it.
pub(super) fn direct_return(
    status: &GetStatusResponse,
) -> impl Iterator<Item = (Check, Option<String>)> {
    status.nodes.iter().filter_map(|node| {
        let error = (!node.edge.as_ref()?.has_return_path?)
            .then(|| "packets with a foreign source do not arrive".to_owned());
        let (from, to) = (
            format!("{}/{}", status.cluster, node.name),
            "other nodes".to_owned(),
        );
        Some((
            Check {
                kind: Kind::DirectReturn,
                between_clusters: false,
                from,
                to,
                probe: None,
            },
            error,
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(name: &str, peers: &[&str], addresses: &[&str]) -> TestCluster {
        let pod = |(pod, is_stranger): (&str, bool)| TestPod {
            name: pod.to_owned(),
            node: "n".to_owned(),
            addresses: addresses
                .iter()
                .map(|address| address.parse().unwrap())
                .collect(),
            node_address: [192, 0, 2, 1].into(),
            is_stranger,
        };
        let (peers, pods) = (
            peers.iter().map(|peer| (*peer).to_owned()),
            [("echo", false), ("stranger", true)].map(pod),
        );
        TestCluster {
            name: name.to_owned(),
            peers: peers.collect(),
            pods: pods.into(),
            ..TestCluster::default()
        }
    }

    #[test]
    fn pods_call_connected_clusters_with_the_ip_versions_of_both() {
        let all = [
            cluster("a", &["b"], &["10.1.0.1"]),
            cluster("b", &["a"], &["10.2.0.1", "fd02::1"]),
            cluster("c", &[], &["10.3.0.1"]),
        ];
        let targets = |pod: usize, kind| -> Vec<String> {
            let checks = checks(&all, &all[0], &all[0].pods[pod]);
            checks
                .iter()
                .filter(|check| check.kind == kind)
                .flat_map(|check| &check.probe)
                .map(Probe::target)
                .collect()
        };
        assert_eq!(targets(0, Kind::Pod), ["10.2.0.1:8080"]);
        assert_eq!(targets(0, Kind::PolicyDenies), [""; 0]);
        assert_eq!(
            targets(1, Kind::PolicyDenies),
            ["10.1.0.1:8081", "10.2.0.1:8081"]
        );
    }
}
