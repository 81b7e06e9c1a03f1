//! Plans which addresses each test pod probes, and which results it expects.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use landbridge_api::admin::GetStatusResponse;
use landbridge_kvstore_schema::Translation;
use serde::Serialize;

use super::probe::{GUARDED_PORT, OPEN_PORT, Probe};

/// The running test workload of one cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct TestCluster {
    pub(super) name: String,
    /// The connected clusters, each with the aliases under which this cluster sees it.
    pub(super) peers: BTreeMap<String, Translation>,
    pub(super) pods: Vec<TestPod>,
    /// The DNS name of the service that has backends in this cluster only.
    pub(super) local_service_name: String,
    pub(super) local_service_ips: Vec<IpAddr>,
    pub(super) global_service: Vec<IpAddr>,
    /// The `NodePort` of the test service that is shared across clusters.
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
    /// The test traffic that a pod sends for this connectivity check, or `None` if the check only
    /// inspects the status that a node reports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) probe: Option<Probe>,
}

/// A connectivity check that has been run, together with its result.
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
    let reachable_clusters: Vec<_> = clusters
        .iter()
        .filter(|other| {
            other.name == local_cluster.name || local_cluster.peers.contains_key(&other.name)
        })
        .collect();

    let mut plan = PodPlan {
        local_cluster,
        pod,
        checks: Vec::new(),
    };
    for cluster in &reachable_clusters {
        plan.add_pod_checks(cluster);
    }
    plan.add_local_service_checks();
    plan.add_global_service_checks(&reachable_clusters);
    plan.checks
}

/// Collects the connectivity checks that one test pod runs as a client.
struct PodPlan<'a> {
    local_cluster: &'a TestCluster,
    pod: &'a TestPod,
    checks: Vec<Check>,
}

impl PodPlan<'_> {
    /// Adds direct pod-to-pod checks against every other server pod in `cluster`.
    fn add_pod_checks(&mut self, cluster: &TestCluster) {
        let between_clusters = cluster.name != self.local_cluster.name;
        let translation = self.local_cluster.peers.get(&cluster.name);

        for server in &cluster.pods {
            let is_client_itself = !between_clusters && server.name == self.pod.name;
            if server.is_stranger || is_client_itself {
                continue;
            }

            let destination = format!("{}/{}", cluster.name, server.node);
            for address in self.usable_addresses(&server.addresses) {
                let address = translation.map_or(address, |aliases| aliases.to_local(address));
                for (kind, probe) in self.pod_probes(address, cluster) {
                    self.add(kind, between_clusters, &destination, probe);
                }
            }
        }
    }

    /// Returns the probes to send to one IP address of a server pod in `cluster`.
    fn pod_probes(&self, address: IpAddr, cluster: &TestCluster) -> Vec<(Kind, Probe)> {
        let open = SocketAddr::new(address, OPEN_PORT);
        let guarded = SocketAddr::new(address, GUARDED_PORT);
        if self.pod.is_stranger {
            return vec![(Kind::PolicyDenies, Probe::Denied { to: guarded, open })];
        }

        vec![
            (Kind::Pod, answer_probe(open, &[cluster])),
            (Kind::PolicyAllows, answer_probe(guarded, &[cluster])),
            (Kind::LargeSegments, Probe::Stream { to: open }),
            (Kind::Fragments, Probe::Datagram { to: open }),
        ]
    }

    /// Adds checks that the cluster-local service resolves in DNS and uses only local backends.
    fn add_local_service_checks(&mut self) {
        let cluster = self.local_cluster;
        let between_clusters = false;

        let dns_probe = Probe::Resolve {
            name: cluster.local_service_name.clone(),
            addresses: cluster.local_service_ips.clone(),
        };
        self.add(Kind::Dns, between_clusters, "the DNS service", dns_probe);

        for address in self.usable_addresses(&cluster.local_service_ips) {
            let probe = answer_probe(SocketAddr::new(address, OPEN_PORT), &[cluster]);
            self.add(Kind::Service, between_clusters, "a service", probe);
        }
    }

    /// Adds checks that the global service reaches backends in each of `backend_clusters`, both
    /// through its cluster IPs and through its node port.
    fn add_global_service_checks(&mut self, backend_clusters: &[&TestCluster]) {
        let cluster = self.local_cluster;
        let between_clusters = backend_clusters
            .iter()
            .any(|other| other.name != cluster.name);

        for address in self.usable_addresses(&cluster.global_service) {
            let probe = answer_probe(SocketAddr::new(address, OPEN_PORT), backend_clusters);
            self.add(Kind::Service, between_clusters, "a global service", probe);
        }

        for server in &cluster.pods {
            if server.is_stranger || !self.supports_ip_family(server.node_address) {
                continue;
            }

            let node_port = SocketAddr::new(server.node_address, cluster.node_port);
            let destination = format!("{}/{}", cluster.name, server.node);
            let probe = answer_probe(node_port, backend_clusters);
            self.add(Kind::NodePort, between_clusters, &destination, probe);
        }
    }

    fn add(&mut self, kind: Kind, between_clusters: bool, destination: &str, probe: Probe) {
        self.checks.push(Check {
            kind,
            between_clusters,
            from: format!("{}/{}", self.local_cluster.name, self.pod.node),
            to: destination.to_owned(),
            probe: Some(probe),
        });
    }

    /// Returns the `addresses` whose IP family the client pod supports.
    fn usable_addresses(&self, addresses: &[IpAddr]) -> Vec<IpAddr> {
        addresses
            .iter()
            .copied()
            .filter(|address| self.supports_ip_family(*address))
            .collect()
    }

    fn supports_ip_family(&self, address: IpAddr) -> bool {
        self.pod
            .addresses
            .iter()
            .any(|pod_ip| pod_ip.is_ipv4() == address.is_ipv4())
    }
}

/// Returns a probe that expects connections to `to` to reach servers in exactly these `clusters`.
fn answer_probe(to: SocketAddr, clusters: &[&TestCluster]) -> Probe {
    let clusters: BTreeSet<_> = clusters
        .iter()
        .map(|cluster| cluster.name.clone())
        .collect();
    Probe::Answer { to, clusters }
}

/// Checks in a cluster's status that every node encrypts its traffic to the clusters that require
/// encryption. Such a node drops plaintext packets, so any test traffic that got through was
/// encrypted.
pub(super) fn encryption(status: &GetStatusResponse) -> Vec<Outcome> {
    let modes = status
        .peers
        .iter()
        .map(|peer| (&peer.name, &peer.encryption))
        .chain([(&status.cluster, &status.encryption)]);
    let encrypted_clusters = modes
        .filter(|(_, mode)| !["", "off"].contains(&mode.as_str()))
        .map(|(cluster, _)| cluster);

    let mut outcomes = Vec::new();
    for cluster in encrypted_clusters {
        for node in status.nodes.iter().filter(|node| node.reporting) {
            let encrypted_paths = node
                .encrypted_paths
                .iter()
                .find(|paths| paths.cluster == *cluster && paths.mode == "on");
            let error = match encrypted_paths {
                None if node.lacks_details => Some(
                    "the state is unknown, because the node's agent does not respond".to_owned(),
                ),
                None => Some("the node sends unencrypted packets".to_owned()),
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

/// Checks that the network forwards packets whose source address is not the sending node's, which
/// direct server return requires. Nodes that report no probe result for this are skipped.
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
        let peers = peers
            .iter()
            .map(|peer| ((*peer).to_owned(), Translation::default()));
        let pods = [("echo", false), ("stranger", true)].map(pod);
        TestCluster {
            name: name.to_owned(),
            peers: peers.collect(),
            pods: pods.into(),
            ..TestCluster::default()
        }
    }

    #[test]
    fn pods_call_a_cluster_with_the_same_addresses_at_its_aliases() {
        let mut all = [
            cluster("a", &["b"], &["10.1.0.7"]),
            cluster("b", &["a"], &["10.1.0.7"]),
        ];
        let real = "10.1.0.0/16".parse().unwrap();
        let local = "244.0.0.0/16".parse().unwrap();
        let alias = landbridge_kvstore_schema::Alias::new(real, local).unwrap();
        all[0].peers.get_mut("b").unwrap().aliases.push(alias);

        let checks = checks(&all, &all[0], &all[0].pods[0]);
        let check = checks.iter().find(|check| check.kind == Kind::Pod).unwrap();
        assert!(
            matches!(&check.probe, Some(Probe::Answer { to, .. }) if to.ip().to_string() == "244.0.0.7"),
            "{check:?}"
        );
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
