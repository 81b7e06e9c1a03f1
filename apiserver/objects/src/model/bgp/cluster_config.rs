//! Validates `CiliumBGPClusterConfig` and `CiliumBGPNodeConfigOverride`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU32;

use landbridge_kvstore_schema::{
    BgpClusterConfig, BgpInstance, BgpInstanceOverride, BgpNodeOverride, BgpPeer, RouterAddress,
};
use serde::Deserialize;
use serde_json::Value;

use super::{ClusterConfig, NodeOverride, Parts, reference, spec_path};
use crate::model::fields::{FieldError, FieldPath, Warnings};
use crate::model::policy::LabelSelector;

const NEVER_LISTENS: &str =
    "nodes only open connections, so the router has to accept them; the port has no effect";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ClusterConfigSpec {
    node_selector: Option<LabelSelector>,
    bgp_instances: Vec<Instance>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Instance {
    name: String,
    #[serde(rename = "localASN")]
    local_asn: Option<NonZeroU32>,
    local_port: Option<u16>,
    #[serde(default)]
    peers: Vec<Peer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Peer {
    name: String,
    #[serde(rename = "peerAddress")]
    address: Option<String>,
    /// The value 0 accepts any number.
    #[serde(rename = "peerASN", default)]
    asn: u32,
    auto_discovery: Option<AutoDiscovery>,
    #[serde(rename = "peerConfigRef")]
    config: Option<PeerConfigReference>,
}

#[derive(Deserialize)]
#[serde(tag = "mode", deny_unknown_fields)]
enum AutoDiscovery {
    #[serde(rename_all = "camelCase")]
    DefaultGateway { default_gateway: DefaultGateway },
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct DefaultGateway {
    address_family: AddressFamily,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum AddressFamily {
    Ipv4,
    Ipv6,
}

/// Version v2alpha1 also has `group` and `kind`, which can have only one value.
#[derive(Deserialize)]
struct PeerConfigReference {
    name: String,
}

impl ClusterConfig {
    /// # Errors
    /// [`FieldError`] if any field is invalid.
    pub fn from_kubernetes(object: &Value, warnings: &mut Warnings) -> Result<Self, FieldError> {
        let Parts::<ClusterConfigSpec> { name, spec, .. } = Parts::read(object)?;
        let node_selector = spec
            .node_selector
            .unwrap_or_default()
            .read_for_objects(&spec_path().field("nodeSelector"))?;

        let mut instances = Vec::new();
        for (index, instance) in spec.bgp_instances.into_iter().enumerate() {
            let path = spec_path().field("bgpInstances").index(index);
            instances.push(instance.read(&path, warnings)?);
        }

        let record = BgpClusterConfig {
            node_selector,
            instances,
        };
        Ok(Self { name, record })
    }
}

impl Instance {
    fn read(self, path: &FieldPath, warnings: &mut Warnings) -> Result<BgpInstance, FieldError> {
        if self.local_port.is_some() {
            warnings.push(path.field("localPort").error(NEVER_LISTENS));
        }

        let mut peers = Vec::new();
        for (index, peer) in self.peers.into_iter().enumerate() {
            peers.push(peer.read(&path.field("peers").index(index))?);
        }

        Ok(BgpInstance {
            name: self.name,
            local_asn: self.local_asn.map(NonZeroU32::get),
            peers,
        })
    }
}

impl Peer {
    fn read(self, path: &FieldPath) -> Result<BgpPeer, FieldError> {
        let address = match (self.address, self.auto_discovery) {
            (Some(text), _) => text
                .parse::<RouterAddress>()
                .map_err(|error| path.field("peerAddress").error(error.to_string()))?,
            (None, Some(AutoDiscovery::DefaultGateway { default_gateway })) => {
                match default_gateway.address_family {
                    AddressFamily::Ipv4 => RouterAddress::Ipv4Gateway,
                    AddressFamily::Ipv6 => RouterAddress::Ipv6Gateway,
                }
            }
            (None, None) => {
                return Err(path.error("the peer has no address, set peerAddress or autoDiscovery"));
            }
        };

        let config_path = path.field("peerConfigRef").field("name");
        let config = self
            .config
            .map(|config| reference(&config_path, &config.name));

        Ok(BgpPeer {
            name: self.name,
            address,
            asn: NonZeroU32::new(self.asn).map(NonZeroU32::get),
            config: config.transpose()?,
        })
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct OverrideSpec {
    bgp_instances: Vec<InstanceOverride>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct InstanceOverride {
    name: String,
    #[serde(rename = "routerID")]
    router_id: Option<Ipv4Addr>,
    #[serde(rename = "localASN")]
    local_asn: Option<NonZeroU32>,
    local_port: Option<u16>,
    #[serde(default)]
    peers: Vec<PeerOverride>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PeerOverride {
    name: String,
    local_address: Option<IpAddr>,
    local_port: Option<u16>,
}

impl NodeOverride {
    /// # Errors
    /// [`FieldError`] if any field is invalid.
    pub fn from_kubernetes(object: &Value, warnings: &mut Warnings) -> Result<Self, FieldError> {
        let Parts::<OverrideSpec> { name, spec, .. } = Parts::read(object)?;

        let mut instances = BTreeMap::new();
        for (index, instance) in spec.bgp_instances.into_iter().enumerate() {
            let path = spec_path().field("bgpInstances").index(index);
            if instance.router_id.is_some_and(|id| id.is_unspecified()) {
                return Err(path
                    .field("routerID")
                    .error("0.0.0.0 is no valid ID, use the node's IPv4 address"));
            }

            let has_peer_port = instance.peers.iter().any(|peer| peer.local_port.is_some());
            if instance.local_port.is_some() || has_peer_port {
                warnings.push(path.field("localPort").error(NEVER_LISTENS));
            }

            let local_addresses = instance
                .peers
                .into_iter()
                .filter_map(|peer| Some((peer.name, peer.local_address?)));
            let instance_override = BgpInstanceOverride {
                router_id: instance.router_id,
                local_asn: instance.local_asn.map(NonZeroU32::get),
                local_addresses: local_addresses.collect(),
            };
            instances.insert(instance.name, instance_override);
        }

        let record = BgpNodeOverride { instances };
        Ok(Self { name, record })
    }
}
