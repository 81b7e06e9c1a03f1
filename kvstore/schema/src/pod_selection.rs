//! Says which pods of other clusters a reader of the store needs to know.
//!
//! A pod whose address is in its node's pod CIDR can be reached without its IP record. Such a
//! record is *optional*: a reader gets it only if its [`PodSelection`] includes the pod. All other
//! records are always delivered. See `docs/decisions/0018-pod-records-by-interest.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::cilium::IpIdentityPair;
use crate::{ClusterName, IpOrPrefix, Keyspace, NumericIdentity, RecordName};

/// The prefix of the cached IP records of all peers.
pub const PEER_IP_PREFIX: &str = "cilium/cache/ip/v1/";

/// A set of pods in other clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum PodSelection {
    Everything,
    /// Some pods, by the name of their cluster. No entry is empty.
    Clusters(BTreeMap<String, ClusterPods>),
}

/// The selected pods of one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ClusterPods {
    All,
    /// The pods that have one of the identities or one of the addresses.
    Some {
        identities: BTreeSet<u32>,
        addresses: BTreeSet<IpAddr>,
    },
}

/// The properties of an optional IP record by which it can be selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionalPod<'a> {
    pub cluster: &'a str,
    pub address: IpAddr,
    pub identity: NumericIdentity,
}

/// A part of the store's keys that may contain selected pods.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SelectedKeys {
    pub key: String,
    /// Whether all keys that start with `key` are meant, and not only `key` itself.
    pub is_prefix: bool,
}

/// Why a [`PodSelection`] was refused.
#[derive(Debug, thiserror::Error)]
pub enum InvalidPodSelection {
    #[error("the pod selection cannot be decoded: {0}")]
    Malformed(String),
    #[error(
        "the pod selection has {0} entries, but at most {max} are allowed: select whole clusters instead",
        max = PodSelection::MAX_ENTRIES
    )]
    TooLarge(usize),
}

impl<'a> OptionalPod<'a> {
    /// Returns `None` unless `key` and `value` are the optional IP record of a pod in a peer.
    ///
    /// The record is not validated, because the store calls this for every record that it scans.
    pub fn of_record(key: &'a [u8], value: &[u8]) -> Option<Self> {
        if !key.starts_with(PEER_IP_PREFIX.as_bytes()) {
            return None;
        }

        let identity = IpIdentityPair::identity_if_in_pod_cidr(value)?;
        Self::of_key(std::str::from_utf8(key).ok()?, identity)
    }

    /// Returns the pod with the given identity whose cached IP record has `key`.
    pub fn of_key(key: &'a str, identity: NumericIdentity) -> Option<Self> {
        let (cluster, address) = key.strip_prefix(PEER_IP_PREFIX)?.split_once('/')?;

        Some(Self {
            cluster,
            address: address.parse().ok()?,
            identity,
        })
    }
}

impl Default for PodSelection {
    /// Returns the selection without any pod.
    fn default() -> Self {
        Self::Clusters(BTreeMap::new())
    }
}

impl PodSelection {
    /// The maximum number of clusters, identities and addresses in a request. With IPv6 addresses,
    /// that many entries still fit into etcd's default request size of 1.5 MiB.
    pub const MAX_ENTRIES: usize = 30_000;

    /// Encodes the selection as JSON.
    ///
    /// # Panics
    /// Never, because all map keys are strings.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all map keys are strings")
    }

    /// # Errors
    /// If `bytes` are malformed, or have more than [`Self::MAX_ENTRIES`] entries.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidPodSelection> {
        let selection: Self = serde_json::from_slice(bytes)
            .map_err(|error| InvalidPodSelection::Malformed(error.to_string()))?;

        match selection.entry_count() {
            count if count > Self::MAX_ENTRIES => Err(InvalidPodSelection::TooLarge(count)),
            _ => Ok(selection),
        }
    }

    /// Whether a reader with this selection gets a record.
    pub fn delivers(&self, key: &[u8], value: &[u8]) -> bool {
        *self == Self::Everything
            || OptionalPod::of_record(key, value).is_none_or(|pod| self.includes(pod))
    }

    pub fn includes(&self, pod: OptionalPod<'_>) -> bool {
        match self.of_cluster(pod.cluster) {
            None => false,
            Some(ClusterPods::All) => true,
            Some(ClusterPods::Some {
                identities,
                addresses,
            }) => identities.contains(&pod.identity.0) || addresses.contains(&pod.address),
        }
    }

    /// Whether every pod that has `address` is selected, whatever its identity is. Only then does
    /// a missing record mean that there is no such pod.
    pub fn includes_address(&self, cluster: &str, address: IpAddr) -> bool {
        match self.of_cluster(cluster) {
            None => false,
            Some(ClusterPods::All) => true,
            Some(ClusterPods::Some { addresses, .. }) => addresses.contains(&address),
        }
    }

    pub fn includes_cluster(&self, cluster: &str) -> bool {
        self.of_cluster(cluster) == Some(&ClusterPods::All)
    }

    /// Whether this selection has every entry of `other`.
    pub fn covers(&self, other: &Self) -> bool {
        match other {
            Self::Everything => *self == Self::Everything,
            Self::Clusters(clusters) => clusters.iter().all(|(cluster, pods)| {
                self.of_cluster(cluster)
                    .is_some_and(|own_pods| own_pods.covers(pods))
            }),
        }
    }

    /// Returns the entries of this selection that `other` lacks.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        match (self, other) {
            (_, Self::Everything) => Self::default(),
            (Self::Everything, _) => Self::Everything,
            (Self::Clusters(clusters), Self::Clusters(other_clusters)) => {
                let missing = clusters.iter().filter_map(|(cluster, pods)| {
                    let missing_pods = match other_clusters.get(cluster) {
                        Some(other_pods) => pods.without(other_pods)?,
                        None => pods.clone(),
                    };
                    Some((cluster.clone(), missing_pods))
                });
                Self::Clusters(missing.collect())
            }
        }
    }

    pub fn add_cluster(&mut self, cluster: &str) {
        if let Self::Clusters(clusters) = self {
            clusters.insert(cluster.to_owned(), ClusterPods::All);
        }
    }

    pub fn add_identity(&mut self, cluster: &str, identity: NumericIdentity) {
        if let Some(ClusterPods::Some { identities, .. }) = self.entry(cluster) {
            identities.insert(identity.0);
        }
    }

    pub fn add_address(&mut self, cluster: &str, address: IpAddr) {
        if let Some(ClusterPods::Some { addresses, .. }) = self.entry(cluster) {
            addresses.insert(address);
        }
    }

    /// Adds all entries of `other`.
    pub fn add(&mut self, other: &Self) {
        let Self::Clusters(other_clusters) = other else {
            *self = Self::Everything;
            return;
        };

        for (cluster, other_pods) in other_clusters {
            if let Some(pods) = self.entry(cluster) {
                pods.add(other_pods);
            }
        }
    }

    /// Selects the clusters with the most entries as a whole, until at most `max_entries` are left.
    pub fn coarsen(&mut self, max_entries: usize) {
        let mut count = self.entry_count();
        let Self::Clusters(clusters) = self else {
            return;
        };

        while count > max_entries {
            let largest = clusters.values_mut().max_by_key(|pods| pods.len());
            let Some(largest) = largest.filter(|pods| pods.len() > 0) else {
                return;
            };
            count -= largest.len();
            *largest = ClusterPods::All;
        }
    }

    /// Returns the parts of the store that contain all selected pods. They do not overlap, and are
    /// in key order.
    pub fn keys(&self) -> Vec<SelectedKeys> {
        let prefix = |key| SelectedKeys {
            key,
            is_prefix: true,
        };
        let Self::Clusters(clusters) = self else {
            return vec![prefix(PEER_IP_PREFIX.to_owned())];
        };

        let mut keys = Vec::new();
        for (cluster, pods) in clusters {
            // The store has no records for an invalid name.
            let Ok(name) = ClusterName::new(cluster) else {
                continue;
            };

            match pods {
                ClusterPods::Some {
                    identities,
                    addresses,
                } if identities.is_empty() => {
                    let keyspace = Keyspace::cache(name);
                    keys.extend(addresses.iter().map(|address| SelectedKeys {
                        key: keyspace.key(&RecordName::Ip(IpOrPrefix::address(*address))),
                        is_prefix: false,
                    }));
                }
                _ => keys.push(prefix(format!("{PEER_IP_PREFIX}{name}/"))),
            }
        }

        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Returns the number of listed clusters, identities and addresses.
    pub fn entry_count(&self) -> usize {
        match self {
            Self::Everything => 0,
            Self::Clusters(clusters) => clusters.values().map(|pods| 1 + pods.len()).sum(),
        }
    }

    fn of_cluster(&self, cluster: &str) -> Option<&ClusterPods> {
        match self {
            Self::Everything => Some(&ClusterPods::All),
            Self::Clusters(clusters) => clusters.get(cluster),
        }
    }

    /// Returns the entry of a cluster in order to add to it, or `None` if everything is selected.
    fn entry(&mut self, cluster: &str) -> Option<&mut ClusterPods> {
        let Self::Clusters(clusters) = self else {
            return None;
        };

        if !clusters.contains_key(cluster) {
            let no_pods = ClusterPods::Some {
                identities: BTreeSet::new(),
                addresses: BTreeSet::new(),
            };
            clusters.insert(cluster.to_owned(), no_pods);
        }
        clusters.get_mut(cluster)
    }
}

impl ClusterPods {
    /// Returns the number of listed identities and addresses.
    fn len(&self) -> usize {
        match self {
            Self::All => 0,
            Self::Some {
                identities,
                addresses,
            } => identities.len() + addresses.len(),
        }
    }

    fn covers(&self, other: &Self) -> bool {
        other.without(self).is_none()
    }

    /// Returns the entries that `other` lacks, or `None` if there are none.
    fn without(&self, other: &Self) -> Option<Self> {
        let Self::Some {
            identities: other_identities,
            addresses: other_addresses,
        } = other
        else {
            return None;
        };
        let Self::Some {
            identities,
            addresses,
        } = self
        else {
            return Some(Self::All);
        };

        let missing = Self::Some {
            identities: identities - other_identities,
            addresses: addresses - other_addresses,
        };
        (missing.len() > 0).then_some(missing)
    }

    fn add(&mut self, other: &Self) {
        let Self::Some {
            identities: other_identities,
            addresses: other_addresses,
        } = other
        else {
            *self = Self::All;
            return;
        };

        if let Self::Some {
            identities,
            addresses,
        } = self
        {
            identities.extend(other_identities);
            addresses.extend(other_addresses);
        }
    }
}
