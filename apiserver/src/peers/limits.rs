//! Measures how close the connected clusters are to the limits in `docs/scale.md`.

use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_schema::{ClusterName, MaxClusters, Usage};

/// The use of one limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LimitUsage<'a> {
    /// What is counted, such as `nodes records` or `CIDRs`.
    pub(crate) limit: &'a str,
    /// The peer to which the limit applies, or `None` if it applies to all peers together.
    pub(crate) peer: Option<&'a ClusterName>,
    pub(crate) usage: Usage,
}

impl LimitUsage<'_> {
    /// Returns the text for the cluster's status if the limit is nearly reached.
    pub(crate) fn warning(&self) -> Option<String> {
        if !self.usage.is_nearly_full() {
            return None;
        }

        let Usage { used, capacity } = self.usage;
        let limit = self.limit;
        Some(match self.peer {
            Some(peer) => format!(
                "cluster {peer} publishes {used} {limit}, and more than {capacity} are refused; \
                 move new workloads to another cluster"
            ),
            None => format!("{used} of at most {capacity} {limit} are connected"),
        })
    }
}

/// Returns the use of each limit that applies to `peers`.
pub(crate) fn usage_of<'a>(
    max_clusters: MaxClusters,
    peers: impl ExactSizeIterator<Item = (&'a ClusterName, &'a PeerState)>,
) -> Vec<LimitUsage<'a>> {
    // This cluster has one of the IDs.
    let mut usages = vec![LimitUsage {
        limit: "peers",
        peer: None,
        usage: Usage {
            used: peers.len(),
            capacity: usize::from(max_clusters.get()) - 1,
        },
    }];

    for (name, state) in peers {
        let limits = state.counts.limits.iter();
        usages.extend(limits.map(|(limit, usage)| LimitUsage {
            limit,
            peer: Some(name),
            usage: *usage,
        }));
    }
    usages
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(peer_count: usize, node_count: usize) -> Vec<String> {
        let name = ClusterName::new("lyon").unwrap();
        let mut large = PeerState::default();
        let nodes = Usage {
            used: node_count,
            capacity: 1000,
        };
        large.counts.limits.insert("nodes".to_owned(), nodes);

        let small = PeerState::default();
        let mut peers = vec![(&name, &large)];
        peers.resize(peer_count, (&name, &small));

        let usages = usage_of(MaxClusters::Of255, peers.into_iter());
        usages.iter().filter_map(LimitUsage::warning).collect()
    }

    #[test]
    fn a_limit_is_reported_above_80_percent() {
        assert_eq!(warnings(203, 800), [""; 0]);
        assert_eq!(
            warnings(204, 800),
            ["204 of at most 254 peers are connected"]
        );

        let [warning] = &warnings(1, 801)[..] else {
            panic!("there is not exactly one warning")
        };
        assert!(warning.starts_with("cluster lyon publishes 801 nodes, and more than 1000"));
    }
}
