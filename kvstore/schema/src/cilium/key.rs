//! The keys of ClusterMesh: their layouts, how they are built and parsed, and the prefixes that readers
//! watch.
//!
//! ```text
//! cilium/cluster-config/<cluster>                      read first; says which layout the records have
//! cilium/synced/<cluster>/<layout's path to the kind>  canary: all records of this kind were written once
//! cilium/.heartbeat                                    changes every 60 s as long as the publisher runs
//!
//!              state: a cluster's own store             cache: any number of clusters in one store
//! nodes        cilium/state/nodes/v1/<c>/<node>         cilium/cache/nodes/v1/<c>/<node>
//! identities   cilium/state/identities/v1/id/<n>        cilium/cache/identities/v1/<c>/id/<n>
//! ip           cilium/state/ip/v1/default/<ip>[/<len>]  cilium/cache/ip/v1/<c>/<ip>[/<len>]
//! services     cilium/state/services/v1/<c>/<ns>/<svc>  cilium/cache/services/v1/<c>/<ns>/<svc>
//! ```
//!
//! Records that stay in their cluster have the keys of `state` below `landbridge/local/state/`, which peers may not read.
//!
//! - Prefixes end in `/`, so that `c1` never matches `c11`. Cilium watches two without it: identities
//!   (`…/id`) and the heartbeat. A permission for `…/id/` only would refuse Cilium's watch.
//! - Canaries have one segment less than their records for identities (no `id`) and ip (no `default`).
//! - Each name has one spelling: a key that parses is exactly the key that is built from the result.
//!
//! Source: Cilium `pkg/kvstore/kvstore.go`, `pkg/kvstore/store/`, `pkg/ipcache/kvstore.go`,
//! `pkg/clustermesh/kvstoremesh/`.

use std::fmt;

use crate::cilium::identity::NumericIdentity;
use crate::cluster::ClusterName;
use crate::excerpt::Excerpt;
use crate::name::{NamespacedName, ObjectName};
use crate::prefix::IpOrPrefix;

/// Key of the heartbeat. Its value is an [`rfc3339`](crate::rfc3339) time.
///
/// Readers consider a store dead if its heartbeat has not changed for 120 s (Cilium `pkg/kvstore/etcd.go`).
pub const HEARTBEAT: &str = "cilium/.heartbeat";

/// Prefix of the configs of all clusters in a store.
pub const CLUSTER_CONFIG_PREFIX: &str = "cilium/cluster-config/";

/// Key prefix of the canaries of all clusters in a store. A canary is a key that marks one record
/// kind as fully published.
pub const SYNCED_PREFIX: &str = "cilium/synced/";
const VERSION: &str = "v1/";

/// Returns the heartbeat key as a prefix, because Cilium reads the heartbeat with a prefix watch.
pub fn heartbeat_prefix() -> KeyPrefix {
    KeyPrefix(HEARTBEAT.to_owned())
}

/// Key of the [`ClusterConfig`](crate::ClusterConfig) of `cluster`.
pub fn cluster_config_key(cluster: &ClusterName) -> String {
    format!("{CLUSTER_CONFIG_PREFIX}{cluster}")
}

/// Parses the key of a cluster config.
///
/// # Errors
/// [`KeyError`] if `key` is not the key of a cluster config.
pub fn cluster_of_config_key(key: &[u8]) -> Result<ClusterName, KeyError> {
    let name = text(key)?
        .strip_prefix(CLUSTER_CONFIG_PREFIX)
        .ok_or_else(|| other_keyspace(key))?;
    ClusterName::new(name).map_err(|_| invalid_name(key, "cluster"))
}

/// Returns the prefix of the canary keys of `cluster`, each of which marks one record kind as fully
/// published.
pub fn synced_prefix(cluster: &ClusterName) -> KeyPrefix {
    KeyPrefix(format!("{SYNCED_PREFIX}{cluster}/"))
}

/// Returns the key that marks that the cache has lost the records of `cluster` and has not yet
/// fetched them again. Cilium has no such key.
///
/// The key is stored among the cached records, so a reader receives the marker in the same list
/// response from which the records are missing.
pub fn lost_cache_key(cluster: &ClusterName) -> String {
    format!("{LOST_CACHE_PREFIX}{cluster}")
}

/// Extracts the cluster name from a key built by [`lost_cache_key`], which signals that the
/// mirrored records of that cluster are missing and have to be fetched again.
pub fn cluster_of_lost_cache_key(key: &str) -> Option<&str> {
    key.strip_prefix(LOST_CACHE_PREFIX)
}

const LOST_CACHE_PREFIX: &str = "cilium/cache/landbridge-lost/";

/// A prefix of keys to list or watch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyPrefix(String);

impl KeyPrefix {
    pub(crate) const fn new(prefix: String) -> Self {
        Self(prefix)
    }

    /// Returns the key prefix as a string, which is also the start key of its etcd range.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// End of the range for etcd's `range_end`, exclusive: the prefix with its last byte incremented.
    pub fn range_end(&self) -> Vec<u8> {
        let mut end = self.0.clone().into_bytes();
        if let Some(last) = end.last_mut() {
            // Key prefixes are ASCII, so incrementing the last byte cannot overflow.
            *last += 1;
        }
        end
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(self.0.as_bytes())
    }
}

impl fmt::Display for KeyPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// The kinds of records in Cilium's schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Records that each describe a [`Node`](crate::Node) with its addresses and pod CIDRs.
    Nodes,
    /// Records that each hold the labels of a security [`Identity`](crate::Identity).
    Identities,
    /// Records that map an IP address or CIDR to its security identity and node
    /// ([`IpIdentityPair`](crate::IpIdentityPair)).
    Ips,
    /// Records of global services with their backends in one cluster
    /// ([`ClusterService`](crate::ClusterService)).
    Services,
    /// Records of the endpoint slices of global services
    /// ([`ClusterEndpointSlice`](crate::ClusterEndpointSlice)).
    EndpointSlices,
    /// Records of services that are exported through the MCS API
    /// ([`ExportedService`](crate::ExportedService)).
    ServiceExports,
}

impl Kind {
    pub const ALL: [Self; 6] = [
        Self::Nodes,
        Self::Identities,
        Self::Ips,
        Self::Services,
        Self::EndpointSlices,
        Self::ServiceExports,
    ];

    /// Returns the path segment that names this record kind in store keys, such as `nodes`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Nodes => "nodes",
            Self::Identities => "identities",
            Self::Ips => "ip",
            Self::Services => "services",
            Self::EndpointSlices => "endpointslices",
            Self::ServiceExports => "serviceexports",
        }
    }

    fn from_segment(segment: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == segment)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// How a cluster's records are arranged into store keys. Its cluster config names the layout in use
/// ([`Capabilities::cached`](crate::Capabilities::cached)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Layout {
    /// The layout of a cluster's own records. Identity and IP keys do not contain the cluster name,
    /// so a store can hold only one cluster in this layout.
    State,
    /// The layout of mirrored records. Every key contains the cluster name, so a store can hold
    /// many clusters.
    Cache,
    /// The key layout for the records of namespaces that are not shared with the mesh. Other
    /// clusters must not read these records. Cilium does not have this layout.
    Private,
}

impl Layout {
    /// Returns the prefix of all keys in this layout, such as `cilium/cache/`.
    pub const fn prefix(self) -> &'static str {
        match self {
            Self::State => "cilium/state/",
            Self::Cache => "cilium/cache/",
            Self::Private => "landbridge/local/state/",
        }
    }

    /// Returns the key prefix that covers one record kind for all clusters in this layout.
    pub fn prefix_of(self, kind: Kind) -> KeyPrefix {
        KeyPrefix(format!("{}{kind}/{VERSION}", self.prefix()))
    }

    /// Splits a store key into its cluster's keyspace and the record name. Returns `None` if the
    /// key is invalid or contains no cluster name.
    pub fn parse(self, key: &str) -> Option<(Keyspace, RecordName)> {
        // After the layout's prefix, a store key has the form `<kind>/<version>/<cluster>/<name>`.
        let path = key.strip_prefix(self.prefix())?;
        let cluster = path.split('/').nth(2)?.parse().ok()?;

        let keyspace = Keyspace {
            layout: self,
            cluster,
        };
        let name = keyspace.parse(key.as_bytes()).ok()?;
        Some((keyspace, name))
    }
}

/// The keys of one cluster's records in one store.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Keyspace {
    pub layout: Layout,
    pub cluster: ClusterName,
}

impl Keyspace {
    /// Returns the keyspace in which `cluster` publishes records in its own store.
    pub const fn state(cluster: ClusterName) -> Self {
        Self {
            layout: Layout::State,
            cluster,
        }
    }

    /// Returns the keyspace in which another store holds mirrored copies of `cluster`'s records.
    pub const fn cache(cluster: ClusterName) -> Self {
        Self {
            layout: Layout::Cache,
            cluster,
        }
    }

    /// The keys of `cluster` in its own store for records that other clusters must not read.
    pub const fn private(cluster: ClusterName) -> Self {
        Self {
            layout: Layout::Private,
            cluster,
        }
    }

    /// Returns the store key of the record `name`. To mirror a record, parse its key in the state
    /// keyspace and pass the resulting name to this method of the cache keyspace.
    pub fn key(&self, name: &RecordName) -> String {
        let folder = self.folder(name.kind());
        match name {
            RecordName::Identity(identity) if self.layout == Layout::Cache => {
                format!("{folder}id/{identity}")
            }
            RecordName::Identity(identity) => format!("{folder}{identity}"),
            _ => format!("{folder}{name}"),
        }
    }

    /// The prefix to list and watch for all records of `kind`.
    pub fn watch_prefix(&self, kind: Kind) -> KeyPrefix {
        let mut prefix = self.folder(kind);
        match (kind, self.layout) {
            (Kind::Identities, Layout::State | Layout::Private) => {
                prefix.truncate(prefix.len() - 1);
            }
            (Kind::Identities, Layout::Cache) => prefix.push_str("id"),
            _ => {}
        }
        KeyPrefix(prefix)
    }

    /// Parses the key of a record.
    ///
    /// # Errors
    /// [`KeyError`] if `key` is not in this keyspace or does not end in a valid name.
    pub fn parse(&self, key: &[u8]) -> Result<RecordName, KeyError> {
        let path = text(key)?
            .strip_prefix(self.layout.prefix())
            .ok_or_else(|| other_keyspace(key))?;
        let (kind, path) = path.split_once('/').ok_or_else(|| other_keyspace(key))?;
        let kind = Kind::from_segment(kind).ok_or_else(|| other_keyspace(key))?;

        let path = path
            .strip_prefix(VERSION)
            .ok_or_else(|| other_keyspace(key))?;
        let (owner, mut name) = path.split_once('/').ok_or_else(|| other_keyspace(key))?;
        if owner != self.owner_segment(kind) {
            return Err(other_keyspace(key));
        }

        if (kind, self.layout) == (Kind::Identities, Layout::Cache) {
            name = name
                .strip_prefix("id/")
                .ok_or_else(|| other_keyspace(key))?;
        }
        RecordName::parse(kind, name).ok_or_else(|| invalid_name(key, kind.as_str()))
    }

    /// Returns the canary key for `kind`, whose existence marks that record kind as fully published.
    pub fn canary(&self, kind: Kind) -> String {
        let Self { layout, cluster } = self;
        format!("{SYNCED_PREFIX}{cluster}/{}{kind}/v1", layout.prefix())
    }

    /// Returns the part of a store key before the record name, including the trailing `/`. For
    /// cached identities, the caller still has to append `id/`.
    fn folder(&self, kind: Kind) -> String {
        format!(
            "{}{kind}/{VERSION}{}/",
            self.layout.prefix(),
            self.owner_segment(kind)
        )
    }

    /// Returns the key segment that follows the schema version. This is the cluster name, or a fixed
    /// word for the record kinds whose keys do not name the cluster.
    fn owner_segment(&self, kind: Kind) -> &str {
        match (self.layout, kind) {
            (Layout::State | Layout::Private, Kind::Identities) => "id",
            (Layout::State | Layout::Private, Kind::Ips) => "default",
            _ => self.cluster.as_str(),
        }
    }
}

/// A store key whose existence tells readers that a cluster has published all its records of one
/// kind, such as nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Canary {
    pub keyspace: Keyspace,
    pub kind: Kind,
}

impl Canary {
    /// Parses a canary key, which marks one record kind of a cluster as fully published. Readers
    /// skip canaries of unknown kinds.
    ///
    /// # Errors
    /// [`KeyError`] if it is not the key of a canary, or its kind is unknown.
    pub fn parse(key: &[u8]) -> Result<Self, KeyError> {
        let path = text(key)?
            .strip_prefix(SYNCED_PREFIX)
            .ok_or_else(|| other_keyspace(key))?;
        let (cluster, path) = path.split_once('/').ok_or_else(|| other_keyspace(key))?;
        let cluster = ClusterName::new(cluster).map_err(|_| invalid_name(key, "cluster"))?;

        let (layout, path) = [Layout::State, Layout::Cache]
            .into_iter()
            .find_map(|layout| Some((layout, path.strip_prefix(layout.prefix())?)))
            .ok_or_else(|| other_keyspace(key))?;
        let kind = path
            .strip_suffix("/v1")
            .and_then(Kind::from_segment)
            .ok_or_else(|| other_keyspace(key))?;

        Ok(Self {
            keyspace: Keyspace { layout, cluster },
            kind,
        })
    }

    /// Returns the store key that marks this record kind as fully published. Its value is an
    /// [`rfc3339`](crate::rfc3339) time that readers ignore.
    pub fn key(&self) -> String {
        self.keyspace.canary(self.kind)
    }
}

/// The name of a record within its cluster and kind: the last part of its key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecordName {
    Node(ObjectName),
    Identity(NumericIdentity),
    Ip(IpOrPrefix),
    Service(NamespacedName),
    EndpointSlice(NamespacedName),
    ServiceExport(NamespacedName),
}

impl RecordName {
    pub const fn kind(&self) -> Kind {
        match self {
            Self::Node(_) => Kind::Nodes,
            Self::Identity(_) => Kind::Identities,
            Self::Ip(_) => Kind::Ips,
            Self::Service(_) => Kind::Services,
            Self::EndpointSlice(_) => Kind::EndpointSlices,
            Self::ServiceExport(_) => Kind::ServiceExports,
        }
    }

    fn parse(kind: Kind, name: &str) -> Option<Self> {
        let namespaced = || {
            let (namespace, name) = name.split_once('/')?;
            NamespacedName::new(namespace, name).ok()
        };

        match kind {
            Kind::Nodes => ObjectName::new(name).ok().map(Self::Node),
            Kind::Identities => NumericIdentity::from_decimal(name).map(Self::Identity),
            Kind::Ips => name.parse().ok().map(Self::Ip),
            Kind::Services => namespaced().map(Self::Service),
            Kind::EndpointSlices => namespaced().map(Self::EndpointSlice),
            Kind::ServiceExports => namespaced().map(Self::ServiceExport),
        }
    }
}

impl fmt::Display for RecordName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => name.fmt(f),
            Self::Identity(identity) => identity.fmt(f),
            Self::Ip(ip) => ip.fmt(f),
            Self::Service(name) | Self::EndpointSlice(name) | Self::ServiceExport(name) => {
                name.fmt(f)
            }
        }
    }
}

/// Why a key could not be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key belongs to another cluster, layout, kind or schema version.
    #[error("key {key} is not in the expected keyspace")]
    OtherKeyspace { key: Excerpt },
    /// The key is in this keyspace, but contains an invalid name.
    #[error("key {key} has an invalid name for {part}")]
    InvalidName {
        key: Excerpt,
        /// Says which name in the key is invalid: `cluster` for the cluster name, otherwise the
        /// kind of the record.
        part: &'static str,
    },
}

pub(crate) fn text(key: &[u8]) -> Result<&str, KeyError> {
    str::from_utf8(key).map_err(|_| other_keyspace(key))
}

pub(crate) fn other_keyspace(key: &[u8]) -> KeyError {
    KeyError::OtherKeyspace {
        key: Excerpt::of_bytes(key),
    }
}

pub(crate) fn invalid_name(key: &[u8], part: &'static str) -> KeyError {
    KeyError::InvalidName {
        key: Excerpt::of_bytes(key),
        part,
    }
}
