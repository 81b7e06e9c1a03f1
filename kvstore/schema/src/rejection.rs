//! The reasons for which a record read from the store can fail validation.

use crate::cilium::identity::NumericIdentity;
use crate::cilium::key::RecordName;
use crate::cluster::{ClusterId, ClusterName, InvalidClusterId, Origin};
use crate::excerpt::Excerpt;

/// The error for a store record that failed validation, with the record's key and the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("refused record {key}")]
pub struct RecordError {
    /// The store key of the rejected record.
    pub key: String,
    #[source]
    pub rejection: Rejection,
}

impl RecordError {
    pub(crate) fn new(origin: &Origin, name: &RecordName, rejection: Rejection) -> Self {
        Self {
            key: origin.keyspace.key(name),
            rejection,
        }
    }
}

/// Why a record is refused. `field` is the name of the field on the wire, and `value` is its value.
///
/// These are the rules of Cilium's readers (`pkg/clustermesh`, `pkg/node/store`, `pkg/identity/cache`), which
/// also skip the record and log a warning. Where Cilium lacks a rule, the variant's comment says so.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The record's value exceeds the size limit for that kind of record. Cilium has no such limit.
    #[error("value of {size_bytes} bytes is larger than {max_bytes}")]
    TooLarge { size_bytes: usize, max_bytes: usize },
    /// The record's value is not valid JSON, or a field has the wrong type.
    #[error("value is not valid JSON for this record: {value}")]
    Malformed {
        /// Error of the JSON parser, with line and column.
        value: Excerpt,
    },
    #[error("value {value} is not UTF-8")]
    NotUtf8 { value: Excerpt },
    /// The record's value names a different object than its store key does.
    #[error("{field} is {value}, but the key says {expected}")]
    KeyMismatch {
        field: &'static str,
        value: Excerpt,
        expected: String,
    },
    /// The cluster name in the record is not that of the cluster from which the record was read.
    #[error("{field} is {value}, but the record comes from cluster {expected}")]
    ClusterMismatch {
        /// The name of the field or label that contains the wrong cluster name.
        field: &'static str,
        value: Excerpt,
        /// The cluster that the record was read from.
        expected: ClusterName,
    },
    /// The cluster ID in the record is not that of the cluster from which the record was read.
    #[error("{field} is {value}, but the record comes from cluster {expected}")]
    ClusterIdMismatch {
        field: &'static str,
        value: u32,
        /// The cluster that the record was read from.
        expected: ClusterId,
    },
    /// A cluster config has an ID that is not valid in this mesh.
    #[error("{field}: {source}")]
    InvalidClusterId {
        field: &'static str,
        source: InvalidClusterId,
    },
    /// A cluster config declares a different maximum number of clusters than the local mesh. This
    /// is checked only if the local mesh has raised its maximum from 255 to 511.
    #[error("{field} is {value}, but this mesh has {expected}")]
    MaxClustersMismatch {
        field: &'static str,
        value: u32,
        /// The maximum number of clusters that the local mesh is configured for.
        expected: u16,
    },
    #[error("{field} is {value}, which is unknown")]
    UnknownExportMode { field: &'static str, value: Excerpt },
    /// A field is not a valid IP address, or contains an IPv6 zone identifier.
    #[error("{field} holds {value}, which is not an address")]
    InvalidAddress { field: &'static str, value: Excerpt },
    /// A field is not a valid CIDR, because the prefix is too long or the mask is not contiguous.
    #[error("{field} holds {value}, which is not a CIDR")]
    InvalidPrefix { field: &'static str, value: Excerpt },
    /// The record lists the same IP address twice, in different notations. Cilium keeps an
    /// arbitrary one of the two entries.
    #[error("{field} holds {value} twice")]
    DuplicateAddress {
        field: &'static str,
        /// The duplicate IP address, as it is written at its second occurrence in the record.
        value: Excerpt,
    },
    #[error("{field} holds protocol {value}, not one of TCP, UDP, SCTP and ANY")]
    InvalidProtocol { field: &'static str, value: Excerpt },
    #[error("{field} holds {value}, which is invalid")]
    InvalidField { field: &'static str, value: Excerpt },
    /// Port 0 is reserved (RFC 6335 section 6). Cilium does not check this.
    #[error("{field} holds port {value} with number 0")]
    PortZero {
        field: &'static str,
        /// The name of the port whose number is 0.
        value: Excerpt,
    },
    /// The record uses a reserved security identity, which has the same meaning in every cluster.
    /// Cilium accepts such identities from peer clusters; see cilium#45065 for the consequences.
    #[error("{field} is the reserved identity {value}")]
    ReservedIdentity {
        /// The name of the field that contains the reserved identity, or `key` for the record's
        /// key.
        field: &'static str,
        value: NumericIdentity,
    },
    /// The record uses a security identity outside the numeric range of the publishing cluster.
    #[error("{field} is identity {value}, which is not one of cluster {cluster}")]
    ForeignIdentity {
        /// The name of the field that contains the out-of-range identity, or `key` for the record's
        /// key.
        field: &'static str,
        value: NumericIdentity,
        /// The cluster that the record was read from.
        cluster: ClusterId,
    },
    #[error("label k8s:io.cilium.k8s.policy.cluster is missing")]
    MissingClusterLabel,
    /// The label that names a security identity's cluster does not start with `k8s:`.
    #[error("label io.cilium.k8s.policy.cluster has source {value}, not k8s")]
    ClusterLabelSource {
        /// The source prefix that the cluster name label has instead of `k8s`.
        value: Excerpt,
    },
    /// A security identity has a label, such as a `cidr:` label, that is only meaningful on a
    /// single node and must not be shared between clusters. Cilium does not check this.
    #[error("label {value} has a node-local source")]
    NodeLocalLabel { value: Excerpt },
    #[error("{value} is not a label")]
    InvalidLabel { value: Excerpt },
    /// A security identity has two labels with the same key.
    #[error("label {value} has the same key as an earlier label")]
    DuplicateLabel {
        /// The label that repeats the key of an earlier label of the identity.
        value: Excerpt,
    },
    /// The label list of an identity record does not end in `;`, so the record may be truncated.
    /// Cilium does not check this.
    #[error("label {value} does not end in ';'")]
    UnterminatedLabels {
        /// The last label of the identity record, which lacks its terminating `;`.
        value: Excerpt,
    },
}

impl Rejection {
    /// Returns a short name for the rejection reason, for use as a metric label value.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::TooLarge { .. } => "too_large",
            Self::Malformed { .. } => "malformed",
            Self::NotUtf8 { .. } => "not_utf8",
            Self::KeyMismatch { .. } => "key_mismatch",
            Self::ClusterMismatch { .. } => "cluster_mismatch",
            Self::ClusterIdMismatch { .. } => "cluster_id_mismatch",
            Self::InvalidClusterId { .. } => "invalid_cluster_id",
            Self::MaxClustersMismatch { .. } => "max_clusters_mismatch",
            Self::UnknownExportMode { .. } => "unknown_export_mode",
            Self::InvalidAddress { .. } => "invalid_address",
            Self::InvalidPrefix { .. } => "invalid_prefix",
            Self::DuplicateAddress { .. } => "duplicate_address",
            Self::InvalidProtocol { .. } => "invalid_protocol",
            Self::InvalidField { .. } => "invalid_field",
            Self::PortZero { .. } => "port_zero",
            Self::ReservedIdentity { .. } => "reserved_identity",
            Self::ForeignIdentity { .. } => "foreign_identity",
            Self::MissingClusterLabel => "missing_cluster_label",
            Self::ClusterLabelSource { .. } => "cluster_label_source",
            Self::NodeLocalLabel { .. } => "node_local_label",
            Self::InvalidLabel { .. } => "invalid_label",
            Self::DuplicateLabel { .. } => "duplicate_label",
            Self::UnterminatedLabels { .. } => "unterminated_labels",
        }
    }

    pub(crate) fn check_size(value: &[u8], max_bytes: usize) -> Result<(), Self> {
        let size_bytes = value.len();
        if size_bytes > max_bytes {
            Err(Self::TooLarge {
                size_bytes,
                max_bytes,
            })
        } else {
            Ok(())
        }
    }

    pub(crate) fn check_key(field: &'static str, value: &str, expected: &str) -> Result<(), Self> {
        if value == expected {
            return Ok(());
        }
        Err(Self::KeyMismatch {
            field,
            value: Excerpt::new(value),
            expected: expected.to_owned(),
        })
    }

    pub(crate) fn check_cluster(
        field: &'static str,
        value: &str,
        expected: &ClusterName,
    ) -> Result<(), Self> {
        if value == expected.as_str() {
            return Ok(());
        }
        Err(Self::ClusterMismatch {
            field,
            value: Excerpt::new(value),
            expected: expected.clone(),
        })
    }

    pub(crate) fn check_cluster_id(
        field: &'static str,
        value: u32,
        expected: ClusterId,
    ) -> Result<(), Self> {
        if value == u32::from(expected.get()) {
            Ok(())
        } else {
            Err(Self::ClusterIdMismatch {
                field,
                value,
                expected,
            })
        }
    }
}
