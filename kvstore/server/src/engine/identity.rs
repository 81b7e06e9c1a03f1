//! IDs of clusters and members. They are computed once and then kept on disk.
//!
//! Given the same initial cluster and token, the IDs are identical to the IDs that etcd computes.

use std::collections::BTreeSet;

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use super::InitialMember;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) cluster_id: u64,
    pub(super) member_id: u64,
    /// Whether this member bootstraps a single-member cluster. If not, a member with an empty Raft
    /// log waits for the rest of its cluster, even if it is restarted with different options.
    pub(super) alone: bool,
}

impl Identity {
    /// Returns the identity of the member of a new single-member cluster.
    ///
    /// Unlike in etcd, the cluster ID is random. If a cluster is lost and created again, its revisions start
    /// again, too. With the same ID, clients would continue from a revision of the old cluster and miss
    /// changes.
    pub(super) fn alone(cluster_token: &str, peer_urls: &[String], random: u64) -> Self {
        let member_id = member_id(cluster_token, peer_urls, 0);
        let cluster_id = hash(&[member_id.to_be_bytes(), random.to_be_bytes()].concat());
        Self {
            cluster_id,
            member_id,
            alone: true,
        }
    }

    /// The identity of the member at `peer_urls` in a new cluster of `initial` members.
    ///
    /// As in etcd, all members compute the same cluster ID without asking each other.
    pub(super) fn of_cluster(
        cluster_token: &str,
        initial: &[InitialMember],
        peer_urls: &[String],
    ) -> Self {
        let ids: BTreeSet<u64> = initial
            .iter()
            .map(|member| member_id(cluster_token, &member.peer_urls, 0))
            .collect();
        let ids: Vec<u8> = ids.iter().flat_map(|id| id.to_be_bytes()).collect();
        let member_id = member_id(cluster_token, peer_urls, 0);
        Self {
            cluster_id: hash(&ids),
            member_id,
            alone: initial.len() == 1,
        }
    }
}

/// Computes the ID of a member from the cluster's token and its URLs in any order, as in etcd.
///
/// `random` is 0 for initial members. For a member that is added later, `random` ensures that the
/// ID differs from the ID of a removed member with the same URLs.
pub(super) fn member_id(cluster_token: &str, peer_urls: &[String], random: u64) -> u64 {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    let random = if random == 0 {
        String::new()
    } else {
        random.to_string()
    };
    hash([&urls.concat(), cluster_token, &random].concat().as_bytes())
}

/// Hashes `bytes` to a non-zero ID, because 0 means "none" in etcd's API. The hash is not used for
/// security.
fn hash(bytes: &[u8]) -> u64 {
    let digest = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    let number = digest
        .as_ref()
        .first_chunk()
        .map_or(0, |bytes| u64::from_be_bytes(*bytes));
    number.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(urls: &[&str]) -> Vec<String> {
        urls.iter().map(|url| (*url).to_owned()).collect()
    }

    #[test]
    fn identities_are_distinct() {
        let (at_one, at_two) = (urls(&["https://one:2380"]), urls(&["https://two:2380"]));
        let one = Identity::alone("token", &at_one, 7);
        assert_eq!(one, Identity::alone("token", &at_one, 7));
        for other in [
            Identity::alone("other", &at_one, 7),
            Identity::alone("token", &at_two, 7),
        ] {
            assert_ne!(one.cluster_id, other.cluster_id);
            assert_ne!(one.member_id, other.member_id);
        }
        let recreated = Identity::alone("token", &at_one, 8);
        assert_ne!(one.cluster_id, recreated.cluster_id);
        assert_ne!(one.cluster_id, one.member_id);
        assert_ne!(
            member_id("token", &at_one, 1),
            member_id("token", &at_one, 2)
        );
    }

    /// The IDs are those of etcd 3.5.30 without any flags.
    #[test]
    fn a_cluster_has_the_same_ids_as_in_etcd() {
        let own = urls(&["http://localhost:2380"]);
        let initial = [InitialMember {
            name: "default".to_owned(),
            peer_urls: own.clone(),
        }];
        let identity = Identity::of_cluster("etcd-cluster", &initial, &own);
        let expected = Identity {
            cluster_id: 0xcdf8_1819_4e3a_8c32,
            member_id: 0x8e9e_05c5_2164_694d,
            alone: true,
        };
        assert_eq!(identity, expected);
    }

    #[test]
    fn members_of_a_new_cluster_compute_the_same_cluster_id() {
        let member = |name: &str, peer_urls| InitialMember {
            name: name.to_owned(),
            peer_urls,
        };
        let (one, two) = (
            urls(&["http://one:1", "http://one:2"]),
            urls(&["http://two:1"]),
        );
        let initial = [member("one", one.clone()), member("two", two.clone())];
        let reversed = [
            member("two", two.clone()),
            member("one", urls(&["http://one:2", "http://one:1"])),
        ];
        let first = Identity::of_cluster("token", &initial, &one);
        let second = Identity::of_cluster("token", &reversed, &two);
        assert_eq!(first.cluster_id, second.cluster_id);
        assert_ne!(first.member_id, second.member_id);
        assert_eq!(
            first,
            Identity::of_cluster("token", &reversed, &urls(&["http://one:2", "http://one:1"]))
        );
        assert_ne!(
            first.cluster_id,
            Identity::of_cluster("other", &initial, &one).cluster_id
        );
        assert_ne!(
            first.cluster_id,
            Identity::of_cluster("token", &initial[..1], &one).cluster_id
        );
    }
}
