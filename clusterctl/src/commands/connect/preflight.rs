//! Checks that two clusters can be connected, from their descriptions alone.
//!
//! Each cluster also checks the names, IDs and address ranges of the new peer against its other peers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use anyhow::{anyhow, bail, ensure};
use landbridge_api::admin::{AddPeerResponse, DescribeClusterResponse};
use landbridge_kvstore_schema::IpPrefix;

use super::Encryption;

/// Returns whether the clusters are connected already, so that only certificates and addresses are renewed.
///
/// # Errors
/// If both descriptions are of the same cluster.
pub(super) fn check(
    near: &DescribeClusterResponse,
    far: &DescribeClusterResponse,
) -> anyhow::Result<bool> {
    if near.ca_fingerprint == far.ca_fingerprint {
        bail!(
            "both arguments refer to cluster {}: name two clusters, or correct the addresses in the configuration",
            near.name
        );
    }
    Ok(near.peers.contains(&far.name) && far.peers.contains(&near.name))
}

/// Fails with the errors of all failed checks, so that the user can fix them at once.
pub(super) fn check_all(
    checks: impl IntoIterator<Item = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let errors: Vec<_> = checks.into_iter().filter_map(Result::err).collect();
    if errors.is_empty() {
        Ok(())
    } else {
        Err(joined(errors))
    }
}

/// Combines errors into one error with a line for each problem. Both clusters report some problems
/// in the same words, and these are listed once.
pub(super) fn joined(errors: impl IntoIterator<Item = anyhow::Error>) -> anyhow::Error {
    let mut lines: Vec<String> = Vec::new();
    for error in errors {
        for line in format!("{error:#}").lines() {
            let problem = without_cluster(line);
            if !lines.iter().any(|known| without_cluster(known) == problem) {
                lines.push(line.to_owned());
            }
        }
    }
    anyhow!(lines.join("\n"))
}

/// Removes the "cluster NAME: " with which an error says who has reported it.
fn without_cluster(line: &str) -> &str {
    line.strip_prefix("cluster ")
        .and_then(|rest| rest.split_once(": "))
        .filter(|(name, _)| !name.contains(' '))
        .map_or(line, |(_, problem)| problem.trim_start())
        .trim_start()
}

/// Checks that encryption is not turned off for a pair whose addresses are translated inside
/// WireGuard. `dry_runs` are the responses of both clusters.
pub(super) fn check_translation(
    dry_runs: [&AddPeerResponse; 2],
    encryption: Option<Encryption>,
) -> anyhow::Result<()> {
    let needs_encryption = dry_runs.iter().any(|dry_run| dry_run.needs_encryption);
    ensure!(
        !needs_encryption || encryption != Some(Encryption::Off),
        "the addresses of these clusters overlap and are translated inside WireGuard: leave out --encryption off"
    );
    Ok(())
}

/// Refuses two clusters in separate networks with the same subnet, if both advertise their store
/// only in that subnet. Each would look for the other's store among its own hosts.
pub(super) fn check_stores([near, far]: [&DescribeClusterResponse; 2]) -> anyhow::Result<()> {
    let is_in_both_subnets =
        |address: IpAddr| is_in_node_cidrs(near, address) && is_in_node_cidrs(far, address);

    let shared_node_ip = near
        .node_addresses
        .iter()
        .filter(|address| far.node_addresses.contains(address))
        .find(|address| address.parse().is_ok_and(is_in_both_subnets));
    let Some(shared_node_ip) = shared_node_ip else {
        return Ok(());
    };

    let is_ambiguous = |url: &String| {
        let address = url.trim_start_matches("https://").parse::<SocketAddr>();
        address.is_ok_and(|address| is_in_both_subnets(address.ip()))
    };
    let mut urls = near.store_endpoints.iter().chain(&far.store_endpoints);
    ensure!(
        !urls.all(is_ambiguous),
        "clusters {} and {} both have the node IP {shared_node_ip}, and advertise their stores only in that subnet, so neither \
         can reach the other; give one of them a URL that the other can reach, with the chart value \
         clustermesh.apiserver.publicURLs or a Service of the type LoadBalancer",
        near.name,
        far.name
    );
    Ok(())
}

fn is_in_node_cidrs(cluster: &DescribeClusterResponse, address: IpAddr) -> bool {
    let mut cidrs = cluster.node_cidrs.iter();
    cidrs.any(|cidr| {
        cidr.parse::<IpPrefix>()
            .is_ok_and(|cidr| cidr.contains(address))
    })
}

/// Checks that both clusters support encryption, if encryption is requested.
pub(super) fn check_encryption(
    clusters: [&DescribeClusterResponse; 2],
    encryption: Option<Encryption>,
) -> anyhow::Result<()> {
    if encryption == Some(Encryption::On)
        && let Some(cluster) = clusters.iter().find(|cluster| !cluster.can_encrypt)
    {
        ensure!(
            !cluster.is_chained,
            "cluster {} cannot encrypt behind another CNI: use --encryption off",
            cluster.name
        );
        bail!(
            "cluster {} cannot encrypt with its version {}: upgrade it, or use --encryption off in a private network",
            cluster.name,
            cluster.version
        );
    }
    Ok(())
}

/// Checks that both clusters have a flow relay, if flow sharing is requested.
pub(super) fn check_flows(
    clusters: [&DescribeClusterResponse; 2],
    share_flows: Option<bool>,
) -> anyhow::Result<()> {
    if share_flows == Some(true)
        && let Some(cluster) = clusters.iter().find(|cluster| cluster.lacks_flow_relay)
    {
        bail!(
            "cluster {} has no flow relay, so it cannot share flows: set the chart value hubble.relay.enabled=true, or \
             --hubble-relay-listen of its apiservers",
            cluster.name
        );
    }
    Ok(())
}

/// Checks the requested options for a pair in which at least one cluster runs Cilium.
pub(super) fn check_cilium(
    both_run_cilium: bool,
    encryption: Option<Encryption>,
    share_flows: Option<bool>,
) -> anyhow::Result<()> {
    ensure!(
        !both_run_cilium,
        "both clusters run Cilium: use `cilium clustermesh connect`"
    );
    ensure!(
        encryption != Some(Encryption::On),
        "traffic with Cilium cannot be encrypted: use --encryption off in a private network"
    );
    ensure!(
        share_flows != Some(true),
        "flows cannot be shared with Cilium: leave out --share-flows"
    );
    Ok(())
}

/// Compares the new peers of each cluster with each other. The cluster itself would notice a
/// conflict only after it has added the first peer, which is too late if it needs the peer's help.
///
/// Returns for each pair whether it needs tunnel addresses because of another pair.
pub(super) fn check_neighbours(
    pairs: &[[&DescribeClusterResponse; 2]],
) -> anyhow::Result<Vec<bool>> {
    let mut needs_tunnel_addresses = vec![false; pairs.len()];
    let mut peers_by_cluster: BTreeMap<&str, Vec<(usize, &DescribeClusterResponse)>> =
        BTreeMap::new();

    for (index, &[near, far]) in pairs.iter().enumerate() {
        for (cluster, peer) in [(near, far), (far, near)] {
            let other_peers = peers_by_cluster.entry(&cluster.ca_fingerprint).or_default();

            for &(other_index, other) in &*other_peers {
                if other.ca_fingerprint == peer.ca_fingerprint {
                    continue;
                }
                ensure!(
                    other.name != peer.name,
                    "two clusters are named {}, so cluster {} cannot have both as peers: rename one of them with `clusterctl upgrade --set cluster.name=NAME`",
                    peer.name,
                    cluster.name
                );

                // Either of the two peers may be added second.
                if has_node_among(peer, other) || has_node_among(other, peer) {
                    needs_tunnel_addresses[index] = true;
                    needs_tunnel_addresses[other_index] = true;
                }
            }
            other_peers.push((index, peer));
        }
    }
    Ok(needs_tunnel_addresses)
}

/// Whether a node IP of `cluster` is a node IP or a pod IP in the cluster `other`.
fn has_node_among(cluster: &DescribeClusterResponse, other: &DescribeClusterResponse) -> bool {
    let other_nodes: BTreeSet<_> = other.node_addresses.iter().collect();
    let other_pod_cidrs: Vec<IpPrefix> = other
        .pod_cidrs
        .iter()
        .filter_map(|cidr| cidr.parse().ok())
        .collect();

    cluster.node_addresses.iter().any(|node| {
        let is_pod_ip = |ip| other_pod_cidrs.iter().any(|cidr| cidr.contains(ip));
        other_nodes.contains(node) || node.parse().is_ok_and(is_pod_ip)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(name: &str, id: u32) -> DescribeClusterResponse {
        DescribeClusterResponse {
            name: name.to_owned(),
            id,
            ca_fingerprint: format!("ca of {name}"),
            ..DescribeClusterResponse::default()
        }
    }

    fn refusal(near: &DescribeClusterResponse, far: &DescribeClusterResponse) -> String {
        check(near, far).unwrap_err().to_string()
    }

    #[test]
    fn different_clusters_can_be_connected() {
        assert!(!check(&cluster("a", 1), &cluster("b", 2)).unwrap());
    }

    #[test]
    fn clusters_with_the_same_node_ip_need_one_store_outside_their_subnet() {
        let site = |name, node: &str, store: &str| DescribeClusterResponse {
            node_addresses: vec![node.to_owned(), "203.0.113.1".to_owned()],
            node_cidrs: vec!["172.18.0.0/16".to_owned()],
            store_endpoints: vec![format!("https://{store}:2479")],
            ..cluster(name, 1)
        };
        let near = site("a", "172.18.0.2", "172.18.0.2");

        for (node, store, is_accepted) in [
            ("172.18.0.2", "172.18.0.2", false),
            ("172.18.0.2", "172.18.0.3", false),
            ("172.18.0.2", "203.0.113.7", true),
            ("172.18.0.2", "store.example", true),
            // The clusters share one network, and its public IP.
            ("172.18.0.3", "172.18.0.3", true),
        ] {
            let outcome = check_stores([&near, &site("b", node, store)]);
            assert_eq!(outcome.is_ok(), is_accepted, "{node}, {store}: {outcome:?}");
        }
    }

    #[test]
    fn the_spokes_of_a_hub_use_tunnel_addresses_if_their_node_ips_collide() {
        let spoke = |name, pods: &str, node: &str| DescribeClusterResponse {
            pod_cidrs: vec![pods.to_owned()],
            node_addresses: vec![node.to_owned()],
            ..cluster(name, 1)
        };
        let hub = cluster("hub", 1);
        let first = spoke("a", "10.2.0.0/16", "172.30.1.1");
        let unrelated = spoke("c", "10.4.0.0/16", "172.30.4.1");

        for (second, expected) in [
            (spoke("b", "10.2.0.0/16", "172.30.1.2"), false),
            (spoke("b", "10.3.0.0/16", "172.30.1.1"), true),
            (spoke("b", "10.3.0.0/16", "10.2.0.9"), true),
            (spoke("b", "172.30.1.0/24", "172.30.2.1"), true),
        ] {
            let pairs = [[&hub, &first], [&second, &hub], [&hub, &unrelated]];

            assert_eq!(
                check_neighbours(&pairs).unwrap(),
                [expected, expected, false]
            );
        }
    }

    #[test]
    fn the_spokes_of_a_hub_need_different_names() {
        let hub = cluster("hub", 1);
        let mut twin = cluster("a", 3);
        twin.ca_fingerprint = "another".to_owned();

        let error = check_neighbours(&[[&hub, &cluster("a", 2)], [&twin, &hub]]).unwrap_err();

        assert!(error.to_string().contains("two clusters are named a"));
    }

    #[test]
    fn a_cluster_is_not_connected_to_itself() {
        assert!(
            refusal(&cluster("a", 1), &cluster("a", 1))
                .contains("both arguments refer to cluster a")
        );
    }

    #[test]
    fn a_problem_that_both_clusters_report_is_listed_once() {
        let error = joined([
            anyhow!("cluster a: the ports differ\ncluster b is too old"),
            anyhow!("cluster b: the pool is full\nthe ports differ"),
        ]);

        assert_eq!(
            error.to_string(),
            "cluster a: the ports differ\ncluster b is too old\ncluster b: the pool is full"
        );
    }

    #[test]
    fn clusters_are_connected_only_if_each_has_the_other_as_its_peer() {
        let (mut a, mut b) = (cluster("a", 1), cluster("b", 2));
        a.peers.push("b".to_owned());
        assert!(!check(&a, &b).unwrap() && !check(&b, &a).unwrap());

        b.peers.push("a".to_owned());
        assert!(check(&a, &b).unwrap(), "the connection is renewed");
    }
}
