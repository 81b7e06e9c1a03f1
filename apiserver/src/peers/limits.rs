//! Measures how close the connected clusters are to the limits in `docs/scale.md`.

use landbridge_kvstore_peers::state::PeerState;
use landbridge_kvstore_schema::{ClusterName, Growth, MaxClusters, Usage};

/// The name of the limit at which partial copies stop growing for broad policies.
const PARTIAL_COPIES: &str = "bytes for partial copies";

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
            None if limit == PARTIAL_COPIES => format!(
                "the store has {} MiB, and above {} MiB it copies no further pods for policies that select \
                 any namespace of other clusters; raise --store-size of the apiservers",
                used >> 20,
                capacity >> 20
            ),
            None => format!("{used} of at most {capacity} {limit} are connected"),
        })
    }
}

/// Returns the use of each limit that applies to `peers`. `store_size` has the size of the local
/// store and its limit, in bytes.
pub(crate) fn usage_of<'a>(
    max_clusters: MaxClusters,
    store_size: Usage,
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

    let mut has_partial_copies = false;
    for (name, state) in peers {
        has_partial_copies |= state.is_partial;

        let limits = state.counts.limits.iter();
        usages.extend(limits.map(|(limit, usage)| LimitUsage {
            limit,
            peer: Some(name),
            usage: *usage,
        }));
    }

    if has_partial_copies {
        usages.push(LimitUsage {
            limit: PARTIAL_COPIES,
            peer: None,
            usage: Usage {
                used: store_size.used,
                capacity: Growth::Broad.limit(store_size.capacity),
            },
        });
    }
    usages
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE_SIZE: Usage = Usage {
        used: 41 << 20,
        capacity: 100 << 20,
    };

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

        let usages = usage_of(MaxClusters::Of255, STORE_SIZE, peers.into_iter());
        usages.iter().filter_map(LimitUsage::warning).collect()
    }

    #[test]
    fn partial_copies_are_reported_before_they_stop_growing() {
        let name = ClusterName::new("lyon").unwrap();
        let state = PeerState {
            is_partial: true,
            ..PeerState::default()
        };

        let usages = usage_of(
            MaxClusters::Of255,
            STORE_SIZE,
            [(&name, &state)].into_iter(),
        );
        let warning = usages.iter().find_map(LimitUsage::warning).unwrap();
        assert!(warning.starts_with("the store has 41 MiB, and above 50 MiB"));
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
