//! Security identities: the ranges of their numbers, and the identity record.

use std::fmt;

use crate::cilium::key::RecordName;
use crate::cilium::labels::{CLUSTER_LABEL, Label, Labels};
use crate::cluster::{ClusterId, MaxClusters, Origin};
use crate::excerpt::Excerpt;
use crate::rejection::{RecordError, Rejection};

/// The number of security identity bits that are meaningful across clusters. It is the size of a
/// VXLAN network identifier (RFC 7348 section 5).
pub(crate) const IDENTITY_BITS: u32 = 24;

/// The number of a security identity. Policies are evaluated on it, and packets carry it as their VNI.
///
/// ```text
///  31      24 23        16 15             0     255 clusters
///  31      24 23       15 14              0     511 clusters
/// ┌──────────┬────────────┬────────────────┐
/// │  scope   │ cluster ID │ within cluster │    only scope 0 crosses clusters
/// └──────────┴────────────┴────────────────┘
/// ```
///
/// Numbers up to 255 are reserved and mean the same in every cluster. Source: Cilium
/// `pkg/identity/numericidentity.go`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NumericIdentity(pub u32);

impl NumericIdentity {
    pub const UNKNOWN: Self = Self(0);
    /// The reserved security identity of the local node.
    pub const HOST: Self = Self(1);
    /// The reserved security identity of all addresses outside the mesh.
    pub const WORLD: Self = Self(2);
    /// The reserved security identity of an unmanaged pod, to which no network policy is applied.
    pub const UNMANAGED: Self = Self(3);
    /// The reserved security identity of a node's health probe address.
    pub const HEALTH: Self = Self(4);
    /// The reserved security identity of a pod whose labels are not known yet.
    pub const INIT: Self = Self(5);
    /// The reserved security identity of every other node, in any cluster.
    pub const REMOTE_NODE: Self = Self(6);
    /// The reserved security identity of the Kubernetes API server.
    pub const KUBE_APISERVER: Self = Self(7);
    /// The reserved security identity of an ingress proxy.
    pub const INGRESS: Self = Self(8);
    /// The reserved security identity of IPv4 addresses outside the mesh.
    pub const WORLD_IPV4: Self = Self(9);
    /// The reserved security identity of IPv6 addresses outside the mesh.
    pub const WORLD_IPV6: Self = Self(10);

    /// The first identity number that a cluster allocates if it is not part of a mesh.
    const FIRST_ALLOCATED: u32 = 256;

    /// Whether this is a reserved security identity (0 to 255). Reserved identities mean the same
    /// in every cluster, and peers must not publish them.
    pub const fn is_reserved(self) -> bool {
        self.0 < Self::FIRST_ALLOCATED
    }

    /// Label of a reserved identity without its source, such as `host` or `world`. `None` for other numbers.
    pub const fn reserved_label(self) -> Option<&'static str> {
        Some(match self {
            Self::UNKNOWN => "unknown",
            Self::HOST => "host",
            Self::WORLD => "world",
            Self::UNMANAGED => "unmanaged",
            Self::HEALTH => "health",
            Self::INIT => "init",
            Self::REMOTE_NODE => "remote-node",
            Self::KUBE_APISERVER => "kube-apiserver",
            Self::INGRESS => "ingress",
            Self::WORLD_IPV4 => "world-ipv4",
            Self::WORLD_IPV6 => "world-ipv6",
            _ => return None,
        })
    }

    /// Returns whether the security identity is valid in all clusters or only on one node.
    pub const fn scope(self) -> IdentityScope {
        match self.0 >> IDENTITY_BITS {
            0 => IdentityScope::Global,
            1 => IdentityScope::LocalCidr,
            2 => IdentityScope::RemoteNode,
            _ => IdentityScope::Unassigned,
        }
    }

    /// The cluster that allocated the identity.
    ///
    /// Returns `None` for reserved identities, node-local identities, and the identities of a
    /// cluster that is not in a mesh.
    pub fn cluster(self, max: MaxClusters) -> Option<ClusterId> {
        ClusterId::new(self.0 >> max.local_bits(), max).ok()
    }

    /// Returns the identity that has the same number within the cluster, but the ID `cluster`.
    #[must_use]
    pub fn in_cluster(self, cluster: ClusterId) -> Self {
        let local_bits = cluster.max_clusters().local_bits();
        let number_within_cluster = self.0 & ((1 << local_bits) - 1);
        Self(u32::from(cluster.get()) << local_bits | number_within_cluster)
    }

    /// Parses an identity number from a store key. Rejects a sign or leading zeros, so that each
    /// identity has exactly one key.
    pub(crate) fn from_decimal(text: &str) -> Option<Self> {
        let identity = Self(text.parse().ok()?);
        (identity.to_string() == text).then_some(identity)
    }

    /// Checks that the identity is in the range that `cluster` allocates from.
    ///
    /// # Errors
    /// [`Rejection::ReservedIdentity`] or [`Rejection::ForeignIdentity`] if `cluster` may not allocate the
    /// identity.
    pub(crate) fn check_owner(
        self,
        field: &'static str,
        cluster: ClusterId,
    ) -> Result<(), Rejection> {
        if self.is_reserved() {
            return Err(Rejection::ReservedIdentity { field, value: self });
        }
        if !cluster.owns(self) {
            return Err(Rejection::ForeignIdentity {
                field,
                value: self,
                cluster,
            });
        }
        Ok(())
    }
}

impl fmt::Display for NumericIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Whether a security identity is valid in all clusters or only on one node. The scope is stored in
/// the top 8 of the identity's 32 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum IdentityScope {
    /// The identity is valid in all clusters.
    Global,
    /// The identity is local to one node, and stands for a CIDR outside the mesh.
    LocalCidr,
    /// The identity is local to one node, and stands for another node.
    RemoteNode,
    /// The identity's scope bits have a value that Cilium does not use.
    Unassigned,
}

/// The record of an identity: its number and labels.
///
/// The number is in the range of the cluster, and the labels contain
/// `k8s:io.cilium.k8s.policy.cluster=<cluster>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    number: NumericIdentity,
    labels: Labels,
}

impl Identity {
    /// The maximum size of an encoded record in bytes. Larger values are rejected.
    pub const MAX_BYTES: usize = 64 << 10;

    /// Creates the record for a security identity that the cluster `origin` allocated for `labels`,
    /// and adds the cluster label.
    ///
    /// # Errors
    /// [`Rejection`] if readers would refuse it: the number is not in the cluster's range, or a label has a
    /// node-local source.
    pub fn new(
        origin: &Origin,
        number: NumericIdentity,
        mut labels: Labels,
    ) -> Result<Self, Rejection> {
        labels.insert(Label::cluster(&origin.keyspace.cluster));
        Self::checked(origin, number, labels)
    }

    pub const fn number(&self) -> NumericIdentity {
        self.number
    }

    /// Returns the labels of the identity, including the cluster label.
    pub const fn labels(&self) -> &Labels {
        &self.labels
    }

    pub const fn name(&self) -> RecordName {
        RecordName::Identity(self.number)
    }

    /// Encodes the labels as text, in the format of [`Labels`]. It is not JSON.
    pub fn encode(&self) -> Vec<u8> {
        self.labels.to_string().into_bytes()
    }

    /// Decodes and validates the security identity that the cluster `origin` published as `number`.
    ///
    /// Stricter than Cilium: a value that does not end in `;` may be truncated and is refused. So are labels
    /// with the sources `reserved`, `cidr`, `cidrgroup`, `fqdn` and `node`. With them, a peer's pod could
    /// match policy rules about the local node or about external addresses.
    ///
    /// # Errors
    /// [`RecordError`] if the labels are invalid or the cluster does not own the number. A deletion
    /// has no value, so it is never refused.
    pub fn decode(
        origin: &Origin,
        number: NumericIdentity,
        value: &[u8],
    ) -> Result<Self, RecordError> {
        let decoded = Labels::decode(value, Self::MAX_BYTES)
            .and_then(|labels| Self::checked(origin, number, labels));
        decoded
            .map_err(|rejection| RecordError::new(origin, &RecordName::Identity(number), rejection))
    }

    fn checked(
        origin: &Origin,
        number: NumericIdentity,
        labels: Labels,
    ) -> Result<Self, Rejection> {
        number.check_owner("key", origin.cluster_id)?;

        let cluster = labels
            .get(CLUSTER_LABEL)
            .ok_or(Rejection::MissingClusterLabel)?;
        if cluster.source() != "k8s" {
            return Err(Rejection::ClusterLabelSource {
                value: Excerpt::new(cluster.source()),
            });
        }
        Rejection::check_cluster(CLUSTER_LABEL, cluster.value(), &origin.keyspace.cluster)?;

        if let Some(label) = labels.iter().find(Label::is_node_local) {
            return Err(Rejection::NodeLocalLabel {
                value: Excerpt::new(&label.to_string()),
            });
        }
        Ok(Self { number, labels })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_identities_have_ciliums_labels() {
        let names: Vec<_> = (0..=11)
            .map(|number| NumericIdentity(number).reserved_label())
            .collect();
        let first = [
            "unknown",
            "host",
            "world",
            "unmanaged",
            "health",
            "init",
            "remote-node",
            "kube-apiserver",
        ];
        let last = ["ingress", "world-ipv4", "world-ipv6"];
        let expected: Vec<_> = first
            .into_iter()
            .chain(last)
            .map(Some)
            .chain([None])
            .collect();
        assert_eq!(names, expected);
        assert!(NumericIdentity(255).is_reserved() && !NumericIdentity(256).is_reserved());
    }

    #[test]
    fn high_bits_are_the_cluster_id() {
        let cluster = |number, max| NumericIdentity(number).cluster(max).map(ClusterId::get);
        assert_eq!(cluster(461_234, MaxClusters::Of255), Some(7));
        assert_eq!(cluster(461_234, MaxClusters::Of511), Some(14));
        assert_eq!(cluster(0xff_ffff, MaxClusters::Of255), Some(255));
        assert_eq!(cluster(0xff_ffff, MaxClusters::Of511), Some(511));
        for outside in [0, 255, 256, 32_767, 0x0100_0000, 0x0200_0001, u32::MAX] {
            assert_eq!(cluster(outside, MaxClusters::Of255), None, "{outside}");
            assert_eq!(cluster(outside, MaxClusters::Of511), None, "{outside}");
        }
    }

    #[test]
    fn highest_byte_is_the_scope() {
        assert_eq!(NumericIdentity(0x00ff_ffff).scope(), IdentityScope::Global);
        assert_eq!(
            NumericIdentity(0x0100_0000).scope(),
            IdentityScope::LocalCidr
        );
        assert_eq!(
            NumericIdentity(0x0200_0000).scope(),
            IdentityScope::RemoteNode
        );
        assert_eq!(
            NumericIdentity(0x0300_0000).scope(),
            IdentityScope::Unassigned
        );
    }

    #[test]
    fn numbers_have_one_spelling() {
        assert_eq!(
            NumericIdentity::from_decimal("461234"),
            Some(NumericIdentity(461_234))
        );
        for text in ["", "007", "+7", "-1", "7 ", "0x7", "4294967296"] {
            assert_eq!(NumericIdentity::from_decimal(text), None, "{text:?}");
        }
    }
}
