//! The cluster config: ID and capabilities of a cluster. Readers need it to decode all other records.

use serde::{Deserialize, Serialize};

use crate::cilium::go_json::{self, Zero};
use crate::cilium::key::{Keyspace, cluster_config_key};
use crate::cluster::{ClusterId, ClusterName, MaxClusters};
use crate::excerpt::Excerpt;
use crate::rejection::{RecordError, Rejection};
use crate::{ClusterEncryption, Forwarding, Translation};

/// The ID and capabilities of a cluster (`CiliumClusterConfig`). Readers fetch this record before
/// any other record of the cluster.
///
/// Readers must also check that no other cluster has the same ID, which decoding does not verify.
/// Source: Cilium `pkg/clustermesh/types/types.go`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    pub id: ClusterId,
    pub capabilities: Capabilities,
}

/// The optional features that a cluster uses when publishing, which tell readers how to find and
/// interpret its records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// Whether the cluster writes canaries, the keys that mark a record kind as fully published. If
    /// so, readers wait for the canary of a kind before they watch its records.
    pub synced_canaries: bool,
    /// Whether the cluster's records are mirrored copies, stored under the keys of
    /// [`Layout::Cache`](crate::Layout::Cache).
    pub cached: bool,
    /// The maximum number of clusters in the mesh: 255 or 511, or 0 if the writer does not set it.
    /// This is not a [`MaxClusters`], because readers in a 255-cluster mesh accept any number.
    pub max_connected_clusters: u32,
    /// Whether services are exported through the MCS API. `None` from writers that do not support it.
    pub service_exports_enabled: Option<bool>,
    pub endpoint_slices_export_mode: EndpointSlicesExportMode,
    /// The encryption settings for the agents that read this store. Cilium ignores this field.
    pub encryption: Option<ClusterEncryption>,
    /// How the cached records differ from those that the cluster has published. Only the reading
    /// cluster sets this field, for its own agents.
    pub translation: Translation,
    /// Set if the traffic with the cluster passes through forwarders. Like `translation`, it comes
    /// from the reading cluster.
    pub forwarding: Option<Forwarding>,
}

/// Whether a cluster publishes the endpoints of global services in service records, in endpoint
/// slice records, or in both (Cilium 1.20, CFP-41953).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EndpointSlicesExportMode {
    #[default]
    ServicesOnly,
    ServicesAndEndpointSlices,
    EndpointSlicesOnly,
}

impl EndpointSlicesExportMode {
    const ALL: [Self; 3] = [
        Self::ServicesOnly,
        Self::ServicesAndEndpointSlices,
        Self::EndpointSlicesOnly,
    ];

    const fn as_str(self) -> &'static str {
        match self {
            Self::ServicesOnly => "",
            Self::ServicesAndEndpointSlices => "services-and-endpointslices",
            Self::EndpointSlicesOnly => "endpointslices-only",
        }
    }
}

impl ClusterConfig {
    /// The maximum size of an encoded record in bytes. Larger values are rejected.
    pub const MAX_BYTES: usize = 16 << 10;

    /// Returns the keyspace in which the records of `cluster` are stored.
    pub fn keyspace(&self, cluster: ClusterName) -> Keyspace {
        if self.capabilities.cached {
            Keyspace::cache(cluster)
        } else {
            Keyspace::state(cluster)
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let capabilities = &self.capabilities;
        let export_mode = capabilities.endpoint_slices_export_mode.as_str().to_owned();
        go_json::encode(&Wire {
            id: Zero(self.id.get().into()),
            capabilities: Zero(WireCapabilities {
                synced_canaries: Zero(capabilities.synced_canaries),
                cached: Zero(capabilities.cached),
                max_connected_clusters: Zero(capabilities.max_connected_clusters),
                service_exports_enabled: capabilities.service_exports_enabled,
                endpoint_slices_export_mode: Zero(export_mode),
                landbridge_encryption: capabilities.encryption.clone(),
                landbridge_translation: capabilities.translation.clone(),
                landbridge_forwarding: capabilities.forwarding.clone(),
            }),
        })
    }

    /// Decodes and validates the config of `cluster`. `max` is the maximum number of clusters that
    /// the reading cluster is configured for.
    ///
    /// # Errors
    /// [`RecordError`] if the two clusters cannot be connected, because one would misread the identities of
    /// the other (Cilium `ClusterInfo.ValidateRemoteConfig`).
    pub fn decode(
        cluster: &ClusterName,
        max: MaxClusters,
        value: &[u8],
    ) -> Result<Self, RecordError> {
        let wire = go_json::decode(value, Self::MAX_BYTES);
        let config = wire.and_then(|wire: Wire| wire.validated(max));
        config.map_err(|rejection| RecordError {
            key: cluster_config_key(cluster),
            rejection,
        })
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Wire {
    #[serde(skip_serializing_if = "Zero::is_zero")]
    id: Zero<u32>,
    /// The capabilities are written even if empty, because Go's `omitempty` ignores structs.
    capabilities: Zero<WireCapabilities>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct WireCapabilities {
    #[serde(skip_serializing_if = "Zero::is_zero")]
    synced_canaries: Zero<bool>,
    #[serde(skip_serializing_if = "Zero::is_zero")]
    cached: Zero<bool>,
    #[serde(skip_serializing_if = "Zero::is_zero")]
    max_connected_clusters: Zero<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    service_exports_enabled: Option<bool>,
    #[serde(skip_serializing_if = "Zero::is_zero")]
    endpoint_slices_export_mode: Zero<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    landbridge_encryption: Option<ClusterEncryption>,
    #[serde(skip_serializing_if = "Translation::is_empty")]
    landbridge_translation: Translation,
    #[serde(skip_serializing_if = "Option::is_none")]
    landbridge_forwarding: Option<Forwarding>,
}

impl Wire {
    /// Validates the JSON form of a cluster config for a reader whose mesh allows `max` clusters.
    fn validated(self, max: MaxClusters) -> Result<ClusterConfig, Rejection> {
        let capabilities = self.capabilities.0;
        let max_connected_clusters = capabilities.max_connected_clusters.0;

        let id = ClusterId::new(self.id.0, max).map_err(|source| Rejection::InvalidClusterId {
            field: "id",
            source,
        })?;

        // Both clusters must agree on the maximum number of clusters. Like Cilium, skip this check
        // if the reading cluster uses the default of 255.
        if max != MaxClusters::Of255 && max_connected_clusters != u32::from(max.get()) {
            return Err(Rejection::MaxClustersMismatch {
                field: "maxConnectedClusters",
                value: max_connected_clusters,
                expected: max.get(),
            });
        }

        let export_mode = &capabilities.endpoint_slices_export_mode.0;
        let known_mode = EndpointSlicesExportMode::ALL
            .into_iter()
            .find(|mode| mode.as_str() == export_mode);
        let endpoint_slices_export_mode =
            known_mode.ok_or_else(|| Rejection::UnknownExportMode {
                field: "endpointSlicesExportMode",
                value: Excerpt::new(export_mode),
            })?;

        Ok(ClusterConfig {
            id,
            capabilities: Capabilities {
                synced_canaries: capabilities.synced_canaries.0,
                cached: capabilities.cached.0,
                max_connected_clusters,
                service_exports_enabled: capabilities.service_exports_enabled,
                endpoint_slices_export_mode,
                encryption: capabilities.landbridge_encryption,
                translation: capabilities.landbridge_translation,
                forwarding: capabilities.landbridge_forwarding,
            },
        })
    }
}
