//! Checks that two clusters can be connected, from their descriptions alone.
//!
//! Each cluster also checks the names, IDs and address ranges of the new peer against its other peers.

use anyhow::bail;
use landbridge_api::admin::DescribeClusterResponse;

use super::Encryption;

/// Returns whether the clusters are connected already, so that only certificates and addresses are renewed.
///
/// # Errors
/// The first reason why the clusters cannot be connected, and what to change.
pub(super) fn check(near: &DescribeClusterResponse, far: &DescribeClusterResponse) -> anyhow::Result<bool> {
    if near.ca_fingerprint == far.ca_fingerprint {
        bail!(
            "both arguments lead to cluster {}: name two clusters, or correct the addresses in the configuration",
            near.name
        );
    }
    if near.name == far.name {
        bail!(
            "both clusters are named {}: give one of them another name (--cluster of landbridge-apiserver)",
            near.name
        );
    }
    if near.id == far.id {
        bail!(
            "clusters {} and {} both have ID {}: give one of them another ID (--cluster-id of landbridge-apiserver)",
            near.name,
            far.name,
            near.id
        );
    }
    match (near.peers.contains(&far.name), far.peers.contains(&near.name)) {
        (false, false) => Ok(false),
        (true, true) => Ok(true),
        (near_has_peer, _) => {
            let (one, other) = if near_has_peer { (near, far) } else { (far, near) };
            bail!(
                "cluster {} has the peer {}, but not the other way round: run `clusterctl disconnect {} {}` first",
                one.name,
                other.name,
                near.name,
                far.name
            )
        }
    }
}

/// Checks that both clusters can encrypt, if they have to.
pub(super) fn check_encryption(
    clusters: [&DescribeClusterResponse; 2],
    wanted: Option<Encryption>,
) -> anyhow::Result<()> {
    if let Some(old) = clusters.iter().find(|cluster| wanted == Some(Encryption::On) && !cluster.can_encrypt)
    {
        bail!(
            "cluster {} cannot encrypt with its version {}: upgrade it, or use --encryption off in a private network",
            old.name,
            old.version
        );
    }
    Ok(())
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
    fn a_cluster_is_not_connected_to_itself() {
        assert!(refusal(&cluster("a", 1), &cluster("a", 1)).contains("both arguments lead to cluster a"));
    }

    #[test]
    fn equal_names_and_ids_are_refused() {
        let mut twin = cluster("a", 2);
        twin.ca_fingerprint = "another".to_owned();
        assert!(refusal(&cluster("a", 1), &twin).contains("both clusters are named a"));
        assert!(refusal(&cluster("a", 7), &cluster("b", 7)).contains("both have ID 7"));
    }

    #[test]
    fn clusters_that_are_connected_on_one_side_are_refused_with_the_next_command() {
        let (mut a, mut b) = (cluster("a", 1), cluster("b", 2));
        a.peers.push("b".to_owned());
        assert!(refusal(&a, &b).contains("clusterctl disconnect a b"), "only one side is connected");
        assert!(refusal(&b, &a).contains("cluster a has the peer b"), "in any order");
        b.peers.push("a".to_owned());
        assert!(check(&a, &b).unwrap(), "the connection is renewed");
    }
}
