//! Tracks which peer owns each node IP. Only `copied_nodes` does I/O.
//!
//! ```text
//! free ── a peer publishes it ──► owned ◄── publishes it again ── withdrawn
//!   ▲                               └──── withdraws the record ──►  │
//!   └───────────────── after HOLD_TIME, or if it is disconnected ───┘
//! ```
//!
//! If several peers publish the same address, the first peer owns it. The owner keeps the address
//! for a while after withdrawing the node record, because the node may register again or the peer
//! may be rebuilding its store. Without this hold time, another peer that keeps publishing the
//! address would take it over permanently.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use landbridge_kvstore_client::{ClientError, KvClient};
use landbridge_kvstore_schema::{ClusterId, ClusterName, Keyspace, Kind, Node, Origin, RecordName};

use super::admission::underlay_addresses;

/// How long a peer keeps an address after withdrawing it: long enough to install and reboot a node.
const HOLD_TIME: Duration = Duration::from_mins(10);

/// Maximum number of withdrawn addresses that stay reserved for one peer during [`HOLD_TIME`]. The
/// limit stops a peer from exhausting memory by changing its addresses all the time.
const MAX_WITHDRAWN: usize = 10_000;

/// Maps each node IP to the peer cluster that owns it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeOwners(BTreeMap<IpAddr, Owner>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Owner {
    peer: ClusterName,
    /// When the peer withdrew the address, or `None` while the peer still publishes it.
    withdrawn: Option<Instant>,
}

impl NodeOwners {
    /// Returns the peer cluster that owns the node IP `address`.
    pub fn get(&self, address: IpAddr) -> Option<&ClusterName> {
        self.0.get(&address).map(|owner| &owner.peer)
    }

    /// Returns the number of node addresses of all peers.
    pub fn address_count(&self) -> usize {
        self.0.len()
    }

    /// Returns the node addresses of a peer.
    pub fn of(&self, peer: &ClusterName) -> impl Iterator<Item = IpAddr> {
        self.0
            .iter()
            .filter(move |(_, owner)| owner.peer == *peer)
            .map(|(address, _)| *address)
    }

    /// Recomputes which peer owns each node IP, given the node IPs that each peer now publishes in
    /// `claims`.
    ///
    /// A peer that is missing from `claims` counts as disconnected and loses its addresses.
    #[must_use]
    pub fn update(&self, claims: &BTreeMap<ClusterName, BTreeSet<IpAddr>>, now: Instant) -> Self {
        let retained_owners = self.0.iter().filter_map(|(address, owner)| {
            let is_claimed = claims.get(&owner.peer)?.contains(address);
            let withdrawn = if is_claimed {
                None
            } else {
                Some(owner.withdrawn.unwrap_or(now))
            };
            if withdrawn.is_some_and(|since| now.duration_since(since) >= HOLD_TIME) {
                return None;
            }

            let peer = owner.peer.clone();
            Some((*address, Owner { peer, withdrawn }))
        });
        let mut owners: BTreeMap<_, _> = retained_owners.collect();
        release_oldest(&mut owners);

        for (peer, nodes) in claims {
            for address in nodes {
                owners.entry(*address).or_insert_with(|| Owner {
                    peer: peer.clone(),
                    withdrawn: None,
                });
            }
        }
        Self(owners)
    }

    /// Whether the hold time of any withdrawn address has expired, so that an update would free it.
    pub fn is_update_due(&self, now: Instant) -> bool {
        let mut withdrawn = self.0.values().filter_map(|owner| owner.withdrawn);
        withdrawn.any(|since| now.duration_since(since) >= HOLD_TIME)
    }
}

/// Releases each peer's oldest withdrawn node IPs, so that it holds at most [`MAX_WITHDRAWN`].
fn release_oldest(owners: &mut BTreeMap<IpAddr, Owner>) {
    let withdrawn = owners
        .iter()
        .filter_map(|(address, owner)| Some((&owner.peer, Reverse(owner.withdrawn?), *address)));
    let mut withdrawn: Vec<_> = withdrawn.collect();
    withdrawn.sort_unstable();

    let oldest_addresses = withdrawn
        .chunk_by(|a, b| a.0 == b.0)
        .flat_map(|peer_addresses| peer_addresses.iter().skip(MAX_WITHDRAWN));
    let oldest_addresses: Vec<_> = oldest_addresses.map(|(.., address)| *address).collect();
    for address in oldest_addresses {
        owners.remove(&address);
    }
}

/// Reads the node addresses of a peer from the copy of its records in the local store.
///
/// # Errors
/// If the store does not answer.
pub async fn copied_nodes(
    local_store: &KvClient,
    peer: &ClusterName,
    cluster_id: ClusterId,
) -> Result<BTreeSet<IpAddr>, ClientError> {
    let origin = Origin {
        keyspace: Keyspace::cache(peer.clone()),
        cluster_id,
    };
    let copies = local_store
        .list(origin.keyspace.watch_prefix(Kind::Nodes).as_str())
        .await?
        .key_values;

    let nodes = copies
        .iter()
        .filter_map(|copy| match origin.keyspace.parse(copy.key.as_bytes()) {
            Ok(RecordName::Node(name)) => Node::decode(&origin, &name, &copy.value).ok(),
            _ => None,
        });
    Ok(nodes
        .flat_map(|node| underlay_addresses(&node).collect::<Vec<_>>())
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_changes_its_addresses_all_the_time_keeps_only_the_last_ones() {
        let [lyon, nice] = ["lyon", "nice"].map(|name| ClusterName::new(name).unwrap());
        let address = |number: usize| IpAddr::from(u32::try_from(number).unwrap().to_be_bytes());
        let start = Instant::now();
        let of_nice = IpAddr::from([172, 30, 3, 1]);
        let mut owners =
            NodeOwners::default().update(&[(nice.clone(), [of_nice].into())].into(), start);
        for (round, seconds) in (0..4).zip(1..) {
            let of_lyon = (round * MAX_WITHDRAWN..(round + 1) * MAX_WITHDRAWN)
                .map(address)
                .collect();
            let claims = [(lyon.clone(), of_lyon), (nice.clone(), BTreeSet::new())];
            owners = owners.update(&claims.into(), start + Duration::from_secs(seconds));
        }
        assert!(
            owners
                .of(&lyon)
                .eq((2 * MAX_WITHDRAWN..4 * MAX_WITHDRAWN).map(address))
        );
        assert_eq!(owners.get(of_nice), Some(&nice));
    }

    #[test]
    fn the_first_peer_keeps_an_address_for_some_time_after_it_has_withdrawn_it() {
        let [lyon, nice] = ["lyon", "nice"].map(|name| ClusterName::new(name).unwrap());
        let address = |last: u8| IpAddr::from([172, 30, 1, last]);
        let claims = |of_lyon: &[u8], of_nice: &[u8]| {
            let addresses = |lasts: &[u8]| lasts.iter().map(|last| address(*last)).collect();
            BTreeMap::from([
                (lyon.clone(), addresses(of_lyon)),
                (nice.clone(), addresses(of_nice)),
            ])
        };
        let start = Instant::now();
        let owners = NodeOwners::default().update(&claims(&[], &[1, 2]), start);
        let owners = owners.update(&claims(&[1, 3], &[1, 2]), start);
        assert!(owners.of(&nice).eq([address(1), address(2)]) && owners.of(&lyon).eq([address(3)]));

        // A node of nice registers again, while lyon claims its address.
        let owners = owners.update(&claims(&[1, 3], &[2]), start);
        assert_eq!(owners.get(address(1)), Some(&nice));
        let owners = owners.update(&claims(&[1, 3], &[1, 2]), start + HOLD_TIME / 2);
        assert!(!owners.is_update_due(start + 2 * HOLD_TIME));
        let owners = owners.update(&claims(&[1, 3], &[2]), start + HOLD_TIME);
        assert_eq!(owners.get(address(1)), Some(&nice));

        // It does not return.
        assert!(
            !owners.is_update_due(start + HOLD_TIME) && owners.is_update_due(start + 2 * HOLD_TIME)
        );
        let owners = owners.update(&claims(&[1, 3], &[2]), start + 2 * HOLD_TIME);
        assert_eq!(owners.get(address(1)), Some(&lyon));
        // Disconnected peers have no addresses.
        let only_nice = BTreeMap::from([(nice.clone(), BTreeSet::from([address(3)]))]);
        let owners = owners.update(&only_nice, start);
        assert_eq!(
            [1, 3].map(|last| owners.get(address(last))),
            [None, Some(&nice)]
        );
    }
}
