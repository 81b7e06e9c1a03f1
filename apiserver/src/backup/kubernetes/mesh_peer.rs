//! Defines the `MeshPeer` custom resource, which describes a connected cluster, and converts it to
//! and from store records.

use std::collections::BTreeMap;

use kube::CustomResource;
use landbridge_kvstore_schema::{
    Alias, ClusterName, EncryptionMode, Forwarding, Grantee, LandbridgeRecord, Peer, Translation,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::backup::documents::Document;

/// A cluster that is connected to this one.
///
/// The apiserver writes these objects. To change them, use `clusterctl connect` and `clusterctl disconnect`.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, CustomResource, Serialize, Deserialize, JsonSchema,
)]
#[kube(
    group = "landbridge.io",
    version = "v1alpha1",
    kind = "MeshPeer",
    status = "MeshPeerStatus",
    doc = "A cluster that is connected to this one. The apiserver writes these objects. To change them, use \
           `clusterctl connect` and `clusterctl disconnect`.",
    printcolumn(
        name = "ID",
        type_ = "integer",
        json_path = ".spec.connection.clusterID"
    ),
    printcolumn(
        name = "Ready",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].status"
    ),
    printcolumn(
        name = "Reason",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].reason"
    ),
    printcolumn(
        name = "Since",
        type_ = "date",
        json_path = ".status.conditions[?(@.type=='Ready')].lastTransitionTime"
    ),
    printcolumn(
        name = "Behind",
        type_ = "integer",
        json_path = ".status.revisionsBehind"
    ),
    printcolumn(
        name = "Message",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].message",
        priority = 1
    ),
    printcolumn(
        name = "Endpoints",
        type_ = "string",
        json_path = ".spec.connection.endpoints",
        priority = 1
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        json_path = ".metadata.creationTimestamp"
    )
)]
#[serde(rename_all = "camelCase")]
#[expect(
    clippy::duplicated_attributes,
    reason = "several columns have the same type"
)]
pub struct MeshPeerSpec {
    /// How this cluster reads the peer. Missing if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<PeerConnection>,
    /// Access of the peer to this cluster. Missing if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<PeerAccess>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PeerConnection {
    /// ID of the peer in this cluster, unique among this cluster and its peers.
    #[serde(rename = "clusterID")]
    // Declare the ID as `i32` in the schema, because Kubernetes has no format for `u16`.
    #[schemars(with = "i32", range(min = 1, max = 511))]
    pub cluster_id: u16,
    /// ID that the peer has given itself. Missing if it equals `clusterID`.
    #[serde(
        default,
        rename = "realClusterID",
        skip_serializing_if = "Option::is_none"
    )]
    #[schemars(with = "Option<i32>", range(min = 1, max = 511))]
    pub real_cluster_id: Option<u16>,
    /// URLs of the peer's store.
    pub endpoints: Vec<String>,
    /// CA certificate of the peer's store, in PEM format.
    pub ca_certificate: String,
    /// The peer's pod CIDRs, or their aliases. Pod IPs outside them are rejected.
    #[serde(rename = "podCIDRs")]
    #[schemars(extend("items" = { "type": "string", "format": "cidr" }))]
    pub pod_cidrs: Vec<String>,
    /// The peer's allowed node CIDRs. Node IPs outside them are rejected.
    #[serde(default, rename = "nodeCIDRs", skip_serializing_if = "Option::is_none")]
    #[schemars(extend("items" = { "type": "string", "format": "cidr" }))]
    pub node_cidrs: Option<Vec<String>>,
    /// Addresses of the peer's nodes when it was connected.
    #[serde(default)]
    #[schemars(extend("items" = { "type": "string", "pattern": "^[0-9a-fA-F.:]+$" }))]
    pub node_addresses: Vec<String>,
    /// When an unconfirmed connection is removed, in seconds since 1970. Missing once it is confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_until: Option<i64>,
    /// URLs of the peer's flow relay. Missing if this cluster may not read its flows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flow_relays: Vec<String>,
    /// Encryption mode: `on`, or `prepared` during a transition. Unset if traffic is not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<String>,
    /// Whether the peer runs Cilium.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cilium: bool,
    /// URLs of this cluster's store that were configured in a Cilium peer.
    #[serde(default, rename = "givenURLs", skip_serializing_if = "Vec::is_empty")]
    pub given_urls: Vec<String>,
    /// CIDRs of the peer that this cluster sees at other addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<PeerAlias>,
    /// Whether tunnels to the peer end at derived addresses instead of node IPs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tunnel_addresses: bool,
    /// Whether the peer sees this cluster's pods at aliases.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub aliased_by_peer: bool,
    /// Set if the traffic with the peer passes through border nodes or a transit cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarding: Option<PeerForwarding>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PeerForwarding {
    /// The transit cluster through which this cluster reaches the peer if there is no direct path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<String>,
    /// The clusters that the peer may reach through this cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transit_for: Vec<String>,
}

impl From<Forwarding> for PeerForwarding {
    fn from(forwarding: Forwarding) -> Self {
        let transit_for = forwarding.transit_for.iter();
        Self {
            via: forwarding.via.as_ref().map(ToString::to_string),
            transit_for: transit_for.map(ToString::to_string).collect(),
        }
    }
}

impl PeerForwarding {
    fn parse(self) -> anyhow::Result<Forwarding> {
        let transit_for = self.transit_for.iter().map(|name| ClusterName::new(name));
        Ok(Forwarding {
            via: self.via.as_deref().map(ClusterName::new).transpose()?,
            transit_for: transit_for.collect::<Result<_, _>>()?,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PeerAlias {
    /// The CIDR that the peer uses.
    #[schemars(extend("format" = "cidr"))]
    pub real: String,
    /// The CIDR that this cluster uses in its place.
    #[schemars(extend("format" = "cidr"))]
    pub local: String,
}

impl From<&Alias> for PeerAlias {
    fn from(alias: &Alias) -> Self {
        Self {
            real: alias.real().to_string(),
            local: alias.local().to_string(),
        }
    }
}

impl PeerAlias {
    fn parse(&self) -> anyhow::Result<Alias> {
        Ok(Alias::new(self.real.parse()?, self.local.parse()?)?)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PeerAccess {
    /// When unconfirmed access is removed, in seconds since 1970. Missing once it is confirmed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unconfirmed_until: Option<i64>,
    /// Whether the peer may read the flows of all nodes of this cluster.
    #[serde(default)]
    pub flows: bool,
}

/// State of the connection to a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MeshPeerStatus {
    /// The condition `Ready` tells whether this cluster has all records of the peer.
    #[serde(default)]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<PeerCondition>,
    /// Number of revisions of the peer's store that are not synced yet.
    #[serde(default)]
    pub revisions_behind: i64,
}

/// A condition as in Kubernetes' API conventions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PeerCondition {
    #[serde(rename = "type")]
    pub condition_type: String,
    /// `True` or `False`.
    pub status: String,
    /// `Connecting`, `Syncing`, `Synced` or `Unreachable`.
    pub reason: String,
    #[serde(default)]
    pub message: String,
    /// When `status` changed, in the format of RFC 3339.
    #[schemars(extend("format" = "date-time"))]
    pub last_transition_time: String,
    /// The generation of the object that this describes.
    #[serde(default)]
    pub observed_generation: i64,
}

/// Converts the store records of all peers to the specs of their `MeshPeer` objects. A `Peer`
/// record says how this cluster connects to a peer, and a `Grantee` record says what the peer may
/// read here.
///
/// # Errors
/// If a record is unreadable.
pub(super) fn specs(records: &Document) -> anyhow::Result<BTreeMap<ClusterName, MeshPeerSpec>> {
    let mut specs: BTreeMap<ClusterName, MeshPeerSpec> = BTreeMap::new();
    for (key, value) in records {
        let name = ClusterName::new(key.rsplit('/').next().unwrap_or_default())?;
        let spec = specs.entry(name).or_default();
        if Peer::prefix().contains(key.as_bytes()) {
            let peer = Peer::decode(key, value.as_bytes())?;
            spec.connection = Some(PeerConnection {
                cluster_id: peer.id,
                real_cluster_id: peer.translation.real_id,
                aliases: peer
                    .translation
                    .aliases
                    .iter()
                    .map(PeerAlias::from)
                    .collect(),
                tunnel_addresses: peer.translation.uses_tunnel_addresses,
                aliased_by_peer: peer.translation.is_aliased_by_peer,
                forwarding: peer.forwarding.map(PeerForwarding::from),
                endpoints: peer.endpoints,
                ca_certificate: peer.ca_certificate,
                pod_cidrs: peer.pod_cidrs.iter().map(ToString::to_string).collect(),
                node_cidrs: peer
                    .node_cidrs
                    .map(|cidrs| cidrs.iter().map(ToString::to_string).collect()),
                node_addresses: peer
                    .node_addresses
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                unconfirmed_until: peer.unconfirmed_until,
                flow_relays: peer.flow_relays,
                cilium: peer.is_cilium,
                given_urls: peer.given_urls,
                encryption: (peer.encryption != EncryptionMode::Off)
                    .then(|| peer.encryption.name().to_owned()),
            });
        } else {
            let Grantee {
                unconfirmed_until,
                reads_flows,
            } = Grantee::decode(key, value.as_bytes())?;
            spec.access = Some(PeerAccess {
                unconfirmed_until,
                flows: reads_flows,
            });
        }
    }
    Ok(specs)
}

/// Converts the `MeshPeer` object `name` back to store records.
///
/// # Errors
/// If a name, an address or a CIDR is invalid.
pub(super) fn records(name: &str, spec: MeshPeerSpec) -> anyhow::Result<Document> {
    let name = ClusterName::new(name)?;
    let text = |value| String::from_utf8(value).expect("JSON is UTF-8");
    let mut records = Document::new();

    if let Some(connection) = spec.connection {
        let peer = Peer {
            id: connection.cluster_id,
            endpoints: connection.endpoints,
            ca_certificate: connection.ca_certificate,
            pod_cidrs: connection
                .pod_cidrs
                .iter()
                .map(|cidr| cidr.parse())
                .collect::<Result<_, _>>()?,
            node_cidrs: connection
                .node_cidrs
                .map(|cidrs| cidrs.iter().map(|cidr| cidr.parse()).collect())
                .transpose()?,
            node_addresses: connection
                .node_addresses
                .iter()
                .map(|address| address.parse())
                .collect::<Result<_, _>>()?,
            unconfirmed_until: connection.unconfirmed_until,
            flow_relays: connection.flow_relays,
            is_cilium: connection.cilium,
            given_urls: connection.given_urls,
            forwarding: connection
                .forwarding
                .map(PeerForwarding::parse)
                .transpose()?,
            translation: Translation {
                real_id: connection.real_cluster_id,
                aliases: connection
                    .aliases
                    .iter()
                    .map(PeerAlias::parse)
                    .collect::<Result<_, _>>()?,
                uses_tunnel_addresses: connection.tunnel_addresses,
                is_aliased_by_peer: connection.aliased_by_peer,
            },
            encryption: (connection.encryption).map_or(EncryptionMode::Off, |name| {
                EncryptionMode::from_name(&name).unwrap_or(EncryptionMode::On)
            }),
        };
        records.insert(Peer::key(&name).to_string(), text(peer.encode()));
    }

    if let Some(PeerAccess {
        unconfirmed_until,
        flows,
    }) = spec.access
    {
        let reader = Grantee {
            unconfirmed_until,
            reads_flows: flows,
        };
        records.insert(Grantee::key(&name).to_string(), text(reader.encode()));
    }
    Ok(records)
}

#[cfg(test)]
mod tests {
    use kube::CustomResourceExt;
    use landbridge_kvstore_schema::IpPrefix;

    use super::*;

    /// The CRD that users install.
    const CRD: &str = include_str!("../../../../deploy/crds/landbridge.io_meshpeers.yaml");

    #[test]
    fn the_definition_in_deploy_is_current() {
        let generated = serde_json::to_value(MeshPeer::crd()).unwrap();
        let installed: serde_json::Value = serde_saphyr::from_str(CRD).unwrap();
        let yaml = serde_saphyr::to_string(&generated).unwrap();
        assert_eq!(
            installed, generated,
            "write this to deploy/crds/landbridge.io_meshpeers.yaml:\n{yaml}"
        );
    }

    #[test]
    fn records_survive_the_conversion() {
        let cidr: IpPrefix = "10.2.0.0/16".parse().unwrap();
        let lyon = ClusterName::new("lyon").unwrap();
        let nice = ClusterName::new("nice").unwrap();
        let peer = Peer {
            id: 2,
            endpoints: vec!["https://192.0.2.2:2379".to_owned()],
            ca_certificate: "PEM".to_owned(),
            pod_cidrs: vec![cidr, "fd10:2::/32".parse().unwrap()],
            node_cidrs: Some(vec!["fd30:2::/64".parse().unwrap()]),
            node_addresses: vec!["fd30:2::1".parse().unwrap()],
            unconfirmed_until: None,
            flow_relays: vec!["https://192.0.2.2:4245".to_owned()],
            is_cilium: false,
            given_urls: vec!["https://192.0.2.1:2379".to_owned()],
            forwarding: Some(Forwarding {
                via: Some(ClusterName::new("cloud").unwrap()),
                transit_for: [ClusterName::new("shop").unwrap()].into(),
            }),
            encryption: EncryptionMode::On,
            translation: Translation {
                real_id: Some(1),
                aliases: vec![Alias::new("10.1.0.0/16".parse().unwrap(), cidr).unwrap()],
                uses_tunnel_addresses: true,
                is_aliased_by_peer: true,
            },
        };
        let text = |value| String::from_utf8(value).unwrap();
        let before = Document::from([
            (Peer::key(&lyon).to_string(), text(peer.encode())),
            (
                Grantee::key(&lyon).to_string(),
                text(Grantee::default().encode()),
            ),
            (
                Grantee::key(&nice).to_string(),
                text(
                    Grantee {
                        unconfirmed_until: Some(7),
                        reads_flows: true,
                    }
                    .encode(),
                ),
            ),
        ]);
        let specs = specs(&before).unwrap();
        assert_eq!(specs.len(), 2);
        let after: Document = specs
            .into_iter()
            .flat_map(|(name, spec)| records(name.as_str(), spec).unwrap())
            .collect();
        assert_eq!(after, before);
    }
}
