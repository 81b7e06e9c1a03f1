//! Plans which addresses each test pod probes, and which results it expects.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use landbridge_api::admin::GetStatusResponse;
use serde::Serialize;

use super::probe::{GUARDED_PORT, OPEN_PORT, Probe};

/// The running test workload of one cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct TestCluster {
    pub(super) name: String,
    pub(super) peers: Vec<String>,
    pub(super) pods: Vec<TestPod>,
    /// The DNS name of the service that has backends in this cluster only.
    pub(super) local_service_name: String,
    pub(super) local_service_ips: Vec<IpAddr>,
    pub(super) global_service: Vec<IpAddr>,
    /// The node port of the global service.
    pub(super) node_port: u16,
}

#[derive(Clone, Debug)]
pub(super) struct TestPod {
    pub(super) name: String,
    pub(super) node: String,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) node_address: IpAddr,
    /// True for the pod that tests denials. It backs no service, and the network policy denies it
    /// access to the [`GUARDED_PORT`] of the other pods.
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
    /// The source of the check, as `CLUSTER/NODE`.
    pub(super) from: String,
    pub(super) to: String,
    /// The probe that a test pod runs for this check, or `None` if the result comes from the node's
    /// status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) probe: Option<Probe>,
}

/// A check and its result.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Outcome {
    #[serde(flatten)]
    pub(super) check: Check,
    /// Why the check failed, or `None` if it passed.
    pub(super) error: Option<String>,
}

/// Returns the checks that `pod`, which runs in `local_cluster`, has to perform.
pub(super) fn checks(
    clusters: &[TestCluster],
    local_cluster: &TestCluster,
    pod: &TestPod,
) -> Vec<Check> {
    let reachable_clusters = || {
        clusters.iter().filter(|other| {
            other.name == local_cluster.name || local_cluster.peers.contains(&other.name)
        })
    };
    let has_same_ip_family = |address: &&IpAddr| {
        pod.addresses
            .iter()
            .any(|pod_ip| pod_ip.is_ipv4() == address.is_ipv4())
    };

    let mut checks = Vec::new();
    let mut add = |kind, between_clusters, to: String, probe| {
        checks.push(Check {
            kind,
            between_clusters,
            from: format!("{}/{}", local_cluster.name, pod.node),
            to,
            probe: Some(probe),
        });
    };
    let answer = |address: &IpAddr, port, clusters| Probe::Answer {
        to: SocketAddr::new(*address, port),
        clusters,
    };
    let only = |cluster: &TestCluster| BTreeSet::from([cluster.name.clone()]);

    // Probe every other server pod directly.
    for cluster in reachable_clusters() {
        let between_clusters = cluster.name != local_cluster.name;
        for server in cluster
            .pods
            .iter()
            .filter(|server| !server.is_stranger && (between_clusters || server.name != pod.name))
        {
            for address in server.addresses.iter().filter(has_same_ip_family) {
                let mut add = |kind, probe| {
                    add(
                        kind,
                        between_clusters,
                        format!("{}/{}", cluster.name, server.node),
                        probe,
                    );
                };
                let open = SocketAddr::new(*address, OPEN_PORT);
                let guarded = SocketAddr::new(*address, GUARDED_PORT);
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

    // The local service must resolve in DNS, and only the local cluster may answer for it.
    let name = &local_cluster.local_service_name;
    let addresses = &local_cluster.local_service_ips;
    add(
        Kind::Dns,
        false,
        "the DNS service".to_owned(),
        Probe::Resolve {
            name: name.clone(),
            addresses: addresses.clone(),
        },
    );
    for address in addresses.iter().filter(has_same_ip_family) {
        add(
            Kind::Service,
            false,
            "a service".to_owned(),
            answer(address, OPEN_PORT, only(local_cluster)),
        );
    }

    // Every reachable cluster must answer for the global service, on its IPs and its node port.
    let backend_clusters: BTreeSet<String> = reachable_clusters()
        .map(|cluster| cluster.name.clone())
        .collect();
    let between_clusters = backend_clusters.len() > 1;
    for address in local_cluster
        .global_service
        .iter()
        .filter(has_same_ip_family)
    {
        add(
            Kind::Service,
            between_clusters,
            "a global service".to_owned(),
            answer(address, OPEN_PORT, backend_clusters.clone()),
        );
    }

    for server in local_cluster
        .pods
        .iter()
        .filter(|server| !server.is_stranger && has_same_ip_family(&&server.node_address))
    {
        let probe = answer(
            &server.node_address,
            local_cluster.node_port,
            backend_clusters.clone(),
        );
        add(
            Kind::NodePort,
            between_clusters,
            format!("{}/{}", local_cluster.name, server.node),
            probe,
        );
    }
    checks
}

/// Checks that every node encrypts the paths that require encryption. An encrypting node drops
/// plaintext packets, so any probe that passes was encrypted.
pub(super) fn encryption(status: &GetStatusResponse) -> Vec<Outcome> {
    let modes = status
        .peers
        .iter()
        .map(|peer| (&peer.name, &peer.encryption))
        .chain([(&status.cluster, &status.encryption)]);

    let mut outcomes = Vec::new();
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

            let check = Check {
                kind: Kind::Encryption,
                between_clusters: *cluster != status.cluster,
                from: format!("{}/{}", status.cluster, node.name),
                to: format!("cluster {cluster}"),
                probe: None,
            };
            outcomes.push(Outcome { check, error });
        }
    }
    outcomes
}

/// Checks that the network forwards direct server return replies. Nodes that do not probe the
/// return path are skipped.
pub(super) fn direct_return(status: &GetStatusResponse) -> impl Iterator<Item = Outcome> {
    status.nodes.iter().filter_map(|node| {
        let has_return_path = node.edge.as_ref()?.has_return_path?;
        let error = if has_return_path {
            None
        } else {
            Some("packets with a foreign source do not arrive".to_owned())
        };

        let check = Check {
            kind: Kind::DirectReturn,
            between_clusters: false,
            from: format!("{}/{}", status.cluster, node.name),
            to: "other nodes".to_owned(),
            probe: None,
        };
        Some(Outcome { check, error })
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
        let peers = peers.iter().map(|peer| (*peer).to_owned());
        let pods = [("echo", false), ("stranger", true)].map(pod);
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
