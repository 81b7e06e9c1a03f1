//! Names and IDs of clusters, and the range of security identities that belongs to an ID.

use std::fmt;
use std::num::NonZeroU16;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;

use sha2::{Digest, Sha256};

use crate::cilium::identity::{IDENTITY_BITS, NumericIdentity};
use crate::cilium::key::Keyspace;
use crate::excerpt::Excerpt;

/// The name of a cluster: a segment of its keys, and the cluster label of its identities.
///
/// 1 to 32 lower case letters, digits and `-`, starting and ending with a letter or digit. `default` is
/// reserved for a cluster outside of a mesh (Cilium `pkg/clustermesh/types/addressing.go`, `option.go`).
///
/// Cloning is cheap, because clones share the string.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterName(Arc<str>);

impl ClusterName {
    pub const MAX_BYTES: usize = 32;

    /// Validates a cluster name.
    ///
    /// # Errors
    /// [`InvalidClusterName`] if `name` is empty, too long, `default`, or has a forbidden character.
    pub fn new(name: &str) -> Result<Self, InvalidClusterName> {
        let is_alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let has_valid_ends = name.as_bytes().first().is_some_and(is_alphanumeric)
            && name.as_bytes().last().is_some_and(is_alphanumeric);
        if !has_valid_ends
            || !name
                .bytes()
                .all(|byte| is_alphanumeric(&byte) || byte == b'-')
        {
            return Err(InvalidClusterName::Characters(Excerpt::new(name)));
        }
        if name.len() > Self::MAX_BYTES {
            return Err(InvalidClusterName::TooLong(Excerpt::new(name)));
        }
        if name == "default" {
            return Err(InvalidClusterName::Default);
        }
        Ok(Self(name.into()))
    }

    /// Returns the name of a cluster whose administrator has not chosen one, such as
    /// `cluster-3fa85f64`. `uid` is the UID of the cluster's `kube-system` namespace, which is random
    /// and lasts as long as the cluster.
    pub fn derived_from(uid: &str) -> Self {
        let digest = Sha256::digest(uid);
        let number = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
        Self(format!("cluster-{number:08x}").into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ClusterName {
    type Err = InvalidClusterName;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::new(name)
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Why a string is not a [`ClusterName`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidClusterName {
    /// The name is empty, or has a character that is not allowed at its position.
    #[error("cluster name {0} is not made of lower case letters, digits and inner '-'")]
    Characters(Excerpt),
    #[error("cluster name {0} is longer than 32 characters")]
    TooLong(Excerpt),
    #[error("cluster name \"default\" is reserved for a cluster outside of a mesh")]
    Default,
}

/// Maximum number of clusters in the mesh (Cilium `max-connected-clusters`).
///
/// It divides the 24 bits of a security identity between the cluster ID and the number within the cluster. It
/// is set when a cluster is installed, because a change would renumber all identities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MaxClusters {
    /// Up to 255 clusters with 65,536 security identities each. The cluster ID takes 8 of an
    /// identity's 24 bits.
    #[default]
    Of255,
    /// Up to 511 clusters with 32,768 security identities each. The cluster ID takes 9 of an
    /// identity's 24 bits.
    Of511,
}

impl MaxClusters {
    /// The largest cluster ID, 255 or 511. Also the value of `maxConnectedClusters` on the wire.
    pub const fn get(self) -> u16 {
        match self {
            Self::Of255 => 255,
            Self::Of511 => 511,
        }
    }

    /// Number of low bits of an identity that a cluster allocates itself, 16 or 15.
    pub const fn local_bits(self) -> u32 {
        match self {
            Self::Of255 => IDENTITY_BITS - 8,
            Self::Of511 => IDENTITY_BITS - 9,
        }
    }
}

/// The ID of a cluster: 1 to 255, or 1 to 511 with [`MaxClusters::Of511`].
///
/// It is the high 8 or 9 of the 24 bits of a security identity, so it also holds the mesh's [`MaxClusters`].
/// 0 means "not in a mesh" (Cilium `pkg/clustermesh/types/types.go`, "Security Identities").
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId {
    id: NonZeroU16,
    max: MaxClusters,
}

impl ClusterId {
    /// Validates a cluster ID for a mesh of at most `max` clusters.
    ///
    /// # Errors
    /// [`InvalidClusterId`] if `id` is 0 or above `max`.
    pub fn new(id: u32, max: MaxClusters) -> Result<Self, InvalidClusterId> {
        let valid_id = u16::try_from(id)
            .ok()
            .filter(|id| *id <= max.get())
            .and_then(NonZeroU16::new);
        valid_id
            .map(|id| Self { id, max })
            .ok_or(InvalidClusterId { id, max: max.get() })
    }

    /// Returns the ID of a cluster whose administrator has not chosen one.
    ///
    /// Any ID would do between Landbridge clusters. A hash of the name makes it likely that the ID
    /// also differs from those in a Cilium mesh, which cannot translate IDs.
    pub fn derived_from(name: &ClusterName, max: MaxClusters) -> Self {
        let digest = Sha256::digest(name.as_str());
        let number = u16::from_be_bytes([digest[0], digest[1]]);
        Self {
            id: NonZeroU16::MIN.saturating_add(number % max.get()),
            max,
        }
    }

    pub const fn get(self) -> u16 {
        self.id.get()
    }

    pub const fn max_clusters(self) -> MaxClusters {
        self.max
    }

    /// All identities that this cluster may allocate (Cilium `clusterIDValidator`).
    pub fn identities(self) -> RangeInclusive<NumericIdentity> {
        let first = u32::from(self.get()) << self.max.local_bits();
        let last = first | ((1 << self.max.local_bits()) - 1);
        NumericIdentity(first)..=NumericIdentity(last)
    }

    /// Whether this cluster may allocate `identity`.
    pub fn owns(self, identity: NumericIdentity) -> bool {
        self.identities().contains(&identity)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

/// A number that is not a valid cluster ID in this mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cluster id {id} is not in 1..={max}")]
pub struct InvalidClusterId {
    pub id: u32,
    /// The largest cluster ID that the mesh allows.
    pub max: u16,
}

/// Identifies the cluster that published a set of store records, and the keys they are stored under.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    pub keyspace: Keyspace,
    /// The ID from the cluster's [`ClusterConfig`](crate::ClusterConfig).
    pub cluster_id: ClusterId,
}

/// Returns the DNS name that is always in the server certificate of a cluster's store. Cilium uses
/// the same name.
pub fn store_name(cluster: &ClusterName) -> String {
    format!("{cluster}.mesh.cilium.io")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_names_and_ids_are_valid_and_differ_between_clusters() {
        let mut names = std::collections::BTreeSet::new();
        for number in 0..1_000 {
            let name = ClusterName::derived_from(&format!("uid-{number}"));
            assert_eq!(ClusterName::new(name.as_str()).as_ref(), Ok(&name));

            for max in [MaxClusters::Of255, MaxClusters::Of511] {
                let id = ClusterId::derived_from(&name, max);
                assert_eq!(ClusterId::new(id.get().into(), max), Ok(id));
            }
            names.insert(name);
        }
        assert_eq!(names.len(), 1_000);
    }

    #[test]
    fn names_follow_cilium() {
        for name in ["a", "7", "c1", "eu-west-1", "a--b", &"x".repeat(32)] {
            assert_eq!(ClusterName::new(name).unwrap().as_str(), name);
        }
        for name in ["", "-a", "a-", "A", "a.b", "a_b", "a/b", "ä", "a b", "-"] {
            assert!(
                matches!(
                    ClusterName::new(name),
                    Err(InvalidClusterName::Characters(_))
                ),
                "{name}"
            );
        }
        assert!(matches!(
            ClusterName::new(&"x".repeat(33)),
            Err(InvalidClusterName::TooLong(_))
        ));
        assert_eq!(
            ClusterName::new("default"),
            Err(InvalidClusterName::Default)
        );
    }

    #[test]
    fn ids_reach_up_to_the_size_of_the_mesh() {
        for (max, last) in [(MaxClusters::Of255, 255), (MaxClusters::Of511, 511)] {
            assert!(ClusterId::new(0, max).is_err());
            assert_eq!(ClusterId::new(1, max).unwrap().get(), 1);
            assert_eq!(u32::from(ClusterId::new(last, max).unwrap().get()), last);
            assert_eq!(
                ClusterId::new(last + 1, max),
                Err(InvalidClusterId {
                    id: last + 1,
                    max: max.get()
                })
            );
            assert!(ClusterId::new(65_537, max).is_err());
        }
    }

    #[test]
    fn identities_of_a_cluster_follow_its_id() {
        let range = |id, max| {
            let range = ClusterId::new(id, max).unwrap().identities();
            (range.start().0, range.end().0)
        };
        assert_eq!(range(1, MaxClusters::Of255), (65_536, 131_071));
        assert_eq!(range(7, MaxClusters::Of255), (458_752, 524_287));
        assert_eq!(range(255, MaxClusters::Of255), (0xff_0000, 0xff_ffff));
        assert_eq!(range(7, MaxClusters::Of511), (229_376, 262_143));
        assert_eq!(range(511, MaxClusters::Of511), (0xff_8000, 0xff_ffff));
    }
}
