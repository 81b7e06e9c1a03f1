//! Cilium's BGP objects, and the apiserver's settings for a simple BGP set-up.
//!
//! ```text
//! CiliumBGPClusterConfig, …PeerConfig, …Advertisement, …NodeConfigOverride ─┬─► records for agents
//! BgpSettings (chart values) ────────────────────────────────────────────────┘
//! ```
//!
//! Both sources lead to the same records, so agents cannot tell them apart.

mod advertisement;
mod cluster_config;
mod peer_config;
mod settings;
#[cfg(test)]
mod tests;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_kvstore_schema::{
    BgpAdvertisement, BgpClusterConfig, BgpNodeOverride, BgpPassword, BgpPeerConfig, BgpRecordKind,
    LandbridgeRecord as _, NamespacedName, ObjectName,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

pub use self::settings::{BgpSettings, SimpleBgp, SimpleRouter};
use super::fields::{FieldError, FieldPath, Warnings, object_name};
use super::policy::parse;
use super::{Kind, ObjectId, Objects};

const NO_MATCHING_NODE: &str =
    "its nodeSelector matches no node; label the nodes that should have these sessions";

/// A validated `CiliumBGPClusterConfig`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    pub name: ObjectName,
    pub record: BgpClusterConfig,
}

/// A validated `CiliumBGPPeerConfig`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    pub name: ObjectName,
    /// The record without its password.
    pub record: BgpPeerConfig,
    /// The name of the Secret that has the password.
    pub password_secret: Option<ObjectName>,
}

/// A validated `CiliumBGPAdvertisement`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertisement {
    pub name: ObjectName,
    pub record: BgpAdvertisement,
}

/// A validated `CiliumBGPNodeConfigOverride`, which has the name of its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeOverride {
    pub name: ObjectName,
    pub record: BgpNodeOverride,
}

/// The Kubernetes kinds for BGP, each with the kind of its records.
pub const KINDS: [(Kind, BgpRecordKind); 4] = [
    (Kind::BgpClusterConfig, BgpRecordKind::ClusterConfig),
    (Kind::BgpPeerConfig, BgpRecordKind::PeerConfig),
    (Kind::BgpAdvertisement, BgpRecordKind::Advertisement),
    (Kind::BgpNodeOverride, BgpRecordKind::NodeOverride),
];

/// The store records for a cluster's BGP configuration.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct BgpRecords {
    /// The keys and values to write.
    pub records: Vec<(String, Vec<u8>)>,
    /// The keys whose stored values have to stay as they are, because their objects cannot be used.
    pub kept_keys: Vec<String>,
    /// Whether a stored cluster config stays as it is. It may refer to any stored peer config, so
    /// those have to stay as well, even if their objects are gone.
    pub keeps_cluster_config: bool,
    /// Sentences that say which passwords and referenced objects are missing.
    pub problems: Vec<String>,
}

/// Returns the records of all BGP objects and of the simple set-up in `settings`. `is_stored` tells
/// whether the store has a record with a key.
pub fn records(
    objects: &Objects,
    settings: &BgpSettings,
    is_stored: impl Fn(&str) -> bool,
) -> BgpRecords {
    let objects = settings.add_simple_setup(objects);
    let mut result = BgpRecords::default();

    // A node must be able to resolve each reference, so referenced records come first.
    for (name, advertisement) in &objects.bgp_advertisements {
        let key = BgpRecordKind::Advertisement.key(name).to_string();
        result.records.push((key, advertisement.record.encode()));
    }
    for (name, config) in &objects.bgp_peer_configs {
        let key = BgpRecordKind::PeerConfig.key(name).to_string();
        match config.with_password(&objects, settings) {
            Ok(record) => result.records.push((key, record.encode())),
            Err(problem) => {
                result.kept_keys.push(key);
                result.problems.push(problem);
            }
        }
    }

    let invalid_keys = objects.invalid_objects.keys().filter_map(record_key);
    result.kept_keys.extend(invalid_keys);

    for (name, node_override) in &objects.bgp_node_overrides {
        let key = BgpRecordKind::NodeOverride.key(name).to_string();
        result.records.push((key, node_override.record.encode()));
    }
    result.problems.extend(
        configs_without_nodes(&objects)
            .map(|name| format!("CiliumBGPClusterConfig {name}: {NO_MATCHING_NODE}")),
    );

    // Nodes would end the sessions that refer to a missing record, so such a change is held back.
    for (name, config) in &objects.bgp_cluster_configs {
        let key = BgpRecordKind::ClusterConfig.key(name).to_string();
        let is_missing = |name: &&ObjectName| {
            let key = BgpRecordKind::PeerConfig.key(name).to_string();
            let is_kept = result.kept_keys.contains(&key) && is_stored(&key);
            !is_kept && result.records.iter().all(|(written, _)| *written != key)
        };

        let Some(missing) = config.peer_config_names().find(is_missing) else {
            result.records.push((key, config.record.encode()));
            continue;
        };
        if !objects.bgp_peer_configs.contains_key(missing) {
            result.problems.push(format!(
                "CiliumBGPClusterConfig {name}: {}",
                missing_peer_config(missing)
            ));
        }
        result.kept_keys.push(key);
    }

    let mut kept_keys = result.kept_keys.iter();
    result.keeps_cluster_config =
        kept_keys.any(|key| BgpRecordKind::ClusterConfig.has_key(key) && is_stored(key));
    result
}

/// Returns the cluster configs that have a node selector, which matches no node.
fn configs_without_nodes(objects: &Objects) -> impl Iterator<Item = &ObjectName> {
    let lacks_nodes = |config: &ClusterConfig| {
        let selector = &config.record.node_selector;
        let mut nodes = objects.nodes.values();
        !selector.expressions.is_empty() && !nodes.any(|node| selector.selects_object(&node.labels))
    };

    let configs = objects.bgp_cluster_configs.values();
    configs
        .filter(move |config| lacks_nodes(config))
        .map(|config| &config.name)
}

fn missing_peer_config(name: &ObjectName) -> String {
    format!(
        "there is no valid CiliumBGPPeerConfig {name}, so changes are held back; create it, or correct peerConfigRef"
    )
}

/// Returns why a valid BGP object is not used as it is written, or `None` if it is.
pub fn problem_of(id: &ObjectId, objects: &Objects, settings: &BgpSettings) -> Option<String> {
    let name = id.cluster_scoped_name()?;
    match Kind::named(id.kind())? {
        Kind::BgpPeerConfig => {
            let config = objects.bgp_peer_configs.get(&name)?;
            config.with_password(objects, settings).err()
        }
        Kind::BgpClusterConfig => {
            let mut references = objects.bgp_cluster_configs.get(&name)?.peer_config_names();
            let missing = references.find(|config| !objects.bgp_peer_configs.contains_key(*config));
            missing.map(missing_peer_config)
        }
        _ => None,
    }
}

/// Returns the errors and warnings that a BGP object of this `kind` would cause.
pub fn unusable_parts(kind: &str, object: &Value) -> Vec<FieldError> {
    let mut parts = Warnings::new();

    let error = match Kind::named(kind) {
        Some(Kind::BgpClusterConfig) => ClusterConfig::from_kubernetes(object, &mut parts).err(),
        Some(Kind::BgpPeerConfig) => PeerConfig::from_kubernetes(object, &mut parts).err(),
        Some(Kind::BgpAdvertisement) => Advertisement::from_kubernetes(object, &mut parts).err(),
        Some(Kind::BgpNodeOverride) => NodeOverride::from_kubernetes(object, &mut parts).err(),
        _ => None,
    };
    parts.extend(error);
    parts
}

/// Whether an object of this `kind` is a valid advertisement of cluster IPs.
pub fn advertises_cluster_ips(kind: &str, object: &Value) -> bool {
    kind == Kind::BgpAdvertisement.name()
        && Advertisement::from_kubernetes(object, &mut Warnings::new())
            .is_ok_and(|advertisement| advertisement.record.has_cluster_ips())
}

/// Whether two snapshots have the same BGP records. Secrets and nodes count only if BGP uses them.
pub fn is_same(one: &Objects, other: &Objects, settings: &BgpSettings) -> bool {
    let uses_secrets = settings.simple.is_some() || !other.bgp_peer_configs.is_empty();
    let has_sessions = settings.simple.is_some() || !other.bgp_cluster_configs.is_empty();
    let have_same_nodes = || {
        one.nodes.ptr_eq(&other.nodes)
            || configs_without_nodes(one).eq(configs_without_nodes(other))
    };

    one.bgp_cluster_configs == other.bgp_cluster_configs
        && one.bgp_peer_configs == other.bgp_peer_configs
        && one.bgp_advertisements == other.bgp_advertisements
        && one.bgp_node_overrides == other.bgp_node_overrides
        && one.invalid_objects == other.invalid_objects
        && one.is_complete == other.is_complete
        && (!uses_secrets || one.secrets.diff(&other.secrets).next().is_none())
        && (!has_sessions || have_same_nodes())
}

fn record_key(id: &ObjectId) -> Option<String> {
    let (_, record_kind) = KINDS.iter().find(|(kind, _)| kind.name() == id.kind())?;
    Some(record_kind.key(&id.cluster_scoped_name()?).to_string())
}

impl ClusterConfig {
    fn peer_config_names(&self) -> impl Iterator<Item = &ObjectName> {
        let peers = self
            .record
            .instances
            .iter()
            .flat_map(|instance| &instance.peers);
        peers.filter_map(|peer| peer.config.as_ref())
    }
}

impl PeerConfig {
    /// Returns the record with its password, or a sentence that says why the password is missing.
    ///
    /// A session never falls back to running without its password.
    fn with_password(
        &self,
        objects: &Objects,
        settings: &BgpSettings,
    ) -> Result<BgpPeerConfig, String> {
        let mut record = self.record.clone();
        let Some(secret) = &self.password_secret else {
            return Ok(record);
        };

        let secret_name = NamespacedName {
            namespace: settings.secrets_namespace.clone(),
            name: secret.clone(),
        };
        let secret = objects.secrets.get(&secret_name);
        let password = secret.and_then(|secret| secret.bgp_password.clone());
        if password.is_none() {
            return Err(format!(
                "the BGP password is missing, so changes of the sessions' settings are held back; create \
                 Secret {secret_name} with 1 to {} bytes in the key password",
                BgpPassword::MAX_BYTES
            ));
        }

        record.transport.password = password;
        Ok(record)
    }
}

/// The parts that all BGP objects have.
struct Parts<Spec> {
    name: ObjectName,
    metadata: ObjectMeta,
    spec: Spec,
}

impl<Spec: DeserializeOwned> Parts<Spec> {
    fn read(object: &Value) -> Result<Self, FieldError> {
        let metadata: ObjectMeta = parse(&FieldPath::of(&["metadata"]), &object["metadata"])?;
        let name = object_name(&metadata)?;
        if name.as_str() == settings::RECORD_NAME {
            let message =
                format!("the name {name} is reserved for the chart's BGP values, use another one");
            return Err(FieldPath::of(&["metadata", "name"]).error(message));
        }

        Ok(Self {
            name,
            metadata,
            spec: parse(&spec_path(), &object["spec"])?,
        })
    }
}

fn spec_path() -> FieldPath {
    FieldPath::of(&["spec"])
}

/// Validates the name of another object.
fn reference(path: &FieldPath, name: &str) -> Result<ObjectName, FieldError> {
    ObjectName::new(name).map_err(|error| path.error(error.to_string()))
}
