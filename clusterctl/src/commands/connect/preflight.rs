//! Checks that two clusters can be connected, from their descriptions alone.
//!
//! Each cluster also checks the names, IDs and address ranges of the new peer against its other peers.

use std::collections::BTreeMap;

use anyhow::{bail, ensure};
use landbridge_api::admin::DescribeClusterResponse;
use landbridge_kvstore_schema::IpPrefix;

use super::Encryption;

/// Returns whether the clusters are connected already, so that only certificates and addresses are renewed.
///
/// # Errors
/// The first reason why the clusters cannot be connected, and what to change.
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
    if near.name == far.name {
        bail!(
            "both clusters are named {}: reinstall one of them with another name (chart value cluster.name, or --cluster of landbridge-apiserver)",
            near.name
        );
    }
    if near.id == far.id {
        bail!(
            "clusters {} and {} both have ID {}: reinstall one of them with another ID (chart value cluster.id, or --cluster-id of landbridge-apiserver)",
            near.name,
            far.name,
            near.id
        );
    }
    Ok(near.peers.contains(&far.name) && far.peers.contains(&near.name))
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

/// Checks that the new peers of each cluster do not conflict with each other. The cluster itself
/// would notice a conflict only after it has added the first peer.
pub(super) fn check_neighbours<'a>(
    pairs: impl Iterator<Item = [&'a DescribeClusterResponse; 2]>,
) -> anyhow::Result<()> {
    let mut peers: BTreeMap<&str, Vec<&DescribeClusterResponse>> = BTreeMap::new();
    for (cluster, new_peer) in pairs.flat_map(|[near, far]| [(near, far), (far, near)]) {
        let earlier_peers = peers.entry(&cluster.name).or_default();
        for earlier_peer in earlier_peers
            .iter()
            .filter(|earlier_peer| earlier_peer.ca_fingerprint != new_peer.ca_fingerprint)
        {
            if let Some(shared) = conflict(new_peer, earlier_peer) {
                bail!(
                    "clusters {} and {} share {shared}, so cluster {} cannot have both as peers: leave one of them out",
                    earlier_peer.name,
                    new_peer.name,
                    cluster.name
                );
            }
        }
        earlier_peers.push(new_peer);
    }
    Ok(())
}

/// Describes the ID, name or pod CIDR that two clusters share, if any.
fn conflict(cluster: &DescribeClusterResponse, other: &DescribeClusterResponse) -> Option<String> {
    if cluster.id == other.id {
        return Some(format!("the ID {}", cluster.id));
    }
    if cluster.name == other.name {
        return Some("their name".to_owned());
    }

    let overlaps = |cidr: &IpPrefix| {
        pod_cidrs(other).any(|other_cidr| {
            cidr.contains(other_cidr.network()) || other_cidr.contains(cidr.network())
        })
    };
    pod_cidrs(cluster)
        .find(overlaps)
        .map(|cidr| format!("addresses in {cidr}"))
}

fn pod_cidrs(cluster: &DescribeClusterResponse) -> impl Iterator<Item = IpPrefix> {
    cluster
        .pod_cidrs
        .iter()
        .filter_map(|cidr| cidr.parse::<IpPrefix>().ok())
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
    fn the_spokes_of_a_hub_have_to_differ() {
        let spoke = |name, id, cidr: &str| DescribeClusterResponse {
            pod_cidrs: vec![cidr.to_owned()],
            ..cluster(name, id)
        };
        let (hub, first) = (cluster("hub", 1), spoke("a", 2, "10.2.0.0/16"));
        let with = |second| {
            check_neighbours([[&hub, &first], [&second, &hub]].into_iter())
                .map_err(|error| error.to_string())
        };
        assert_eq!(with(spoke("b", 3, "10.3.0.0/16")), Ok(()));
        assert!(
            with(spoke("b", 2, "10.3.0.0/16"))
                .unwrap_err()
                .contains("a and b share the ID 2")
        );
        assert!(
            with(spoke("b", 3, "10.2.8.0/24"))
                .unwrap_err()
                .contains("share addresses in 10.2.8.0/24")
        );
    }

    #[test]
    fn a_cluster_is_not_connected_to_itself() {
        assert!(
            refusal(&cluster("a", 1), &cluster("a", 1))
                .contains("both arguments refer to cluster a")
        );
    }

    #[test]
    fn equal_names_and_ids_are_refused() {
        let mut twin = cluster("a", 2);
        twin.ca_fingerprint = "another".to_owned();
        assert!(refusal(&cluster("a", 1), &twin).contains("both clusters are named a"));
        assert!(refusal(&cluster("a", 7), &cluster("b", 7)).contains("both have ID 7"));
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
