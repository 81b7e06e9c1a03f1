//! Cilium's ClusterMesh schema, byte for byte as Cilium 1.19 and 1.20 write it.
//!
//! The [`key`] module defines all store keys, and each record type has its own module.

pub(crate) mod cluster_config;
pub(crate) mod endpoint_slice;
pub(crate) mod go_json;
pub(crate) mod identity;
pub(crate) mod ip;
pub(crate) mod key;
pub(crate) mod labels;
pub(crate) mod node;
pub(crate) mod service;
pub(crate) mod service_export;
pub(crate) mod timestamp;

pub use cluster_config::{Capabilities, ClusterConfig, EndpointSlicesExportMode};
pub use endpoint_slice::{ClusterEndpointSlice, SERVICE_NAME_LABEL, SliceEndpoint};
pub use identity::{Identity, IdentityScope, NumericIdentity};
pub use ip::{IpIdentityPair, NamedPort};
pub use key::{
    CLUSTER_CONFIG_PREFIX, Canary, HEARTBEAT, KeyError, KeyPrefix, Keyspace, Kind, Layout,
    RecordName, SYNCED_PREFIX, cluster_config_key, cluster_of_config_key,
    cluster_of_lost_cache_key, heartbeat_prefix, lost_cache_key, synced_prefix,
};
pub use labels::{CLUSTER_LABEL, InvalidLabel, Label, Labels, LabelsError, NAMESPACE_LABEL};
pub use node::{AddressType, Node, NodeAddress};
pub use service::{Backend, ClusterService, Ports, Protocol, ServicePort, Zone};
pub use service_export::{
    ExportedPort, ExportedService, ImportType, IpFamily, ServiceProperties, SessionAffinity,
    SessionAffinityConfig,
};
pub use timestamp::rfc3339;
