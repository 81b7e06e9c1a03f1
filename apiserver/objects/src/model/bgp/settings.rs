//! The apiserver's BGP settings, which describe a simple set-up without any object.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::str::FromStr;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    AdvertisedAddresses, Aggregation, BgpAdvertisement, BgpAdvertisementEntry, BgpClusterConfig,
    BgpInstance, BgpPeer, BgpPeerConfig, BgpTransport, Community, LabelExpression, LabelKey,
    LabelOperator, ObjectName, RouteAttributes, RouterAddress, Selector,
};

use super::{Advertisement, ClusterConfig, PeerConfig};
use crate::model::{Object, Objects};

/// The name of the records of the simple set-up. No object may have it.
pub(super) const RECORD_NAME: &str = "landbridge-settings";
/// The label by which the simple set-up selects its own advertisement.
const ADVERTISEMENT_LABEL: &str = "landbridge.io/settings";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BgpSettings {
    /// Whether Cilium's BGP objects are read from Kubernetes. Manifests are always read.
    pub reads_objects: bool,
    /// The namespace of the Secrets that have the passwords.
    pub secrets_namespace: ObjectName,
    pub simple: Option<SimpleBgp>,
}

/// A set-up in which all selected nodes have the same routers, and announce all load balancer IPs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimpleBgp {
    pub local_asn: NonZeroU32,
    pub routers: Vec<SimpleRouter>,
    /// The labels that a node needs to take part.
    pub node_labels: BTreeMap<String, String>,
    pub hold_seconds: u16,
    pub restart_seconds: u16,
    pub bfd_interval_ms: Option<u32>,
    pub password_secret: Option<ObjectName>,
    pub announces_pod_cidrs: bool,
    pub communities: BTreeSet<Community>,
}

/// A router and its AS number. The text form is `192.0.2.1=65000`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SimpleRouter {
    pub address: RouterAddress,
    pub asn: NonZeroU32,
}

impl FromStr for SimpleRouter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (address, asn) = text
            .split_once('=')
            .ok_or("use the router's address and AS number, as in 192.0.2.1=65000")?;

        Ok(Self {
            address: address
                .parse::<RouterAddress>()
                .map_err(|error| error.to_string())?,
            asn: asn
                .parse()
                .map_err(|_| format!("invalid AS number {asn:?}, use 1 to {}", u32::MAX))?,
        })
    }
}

impl Default for BgpSettings {
    /// Returns the settings of a cluster without BGP. The namespace is Cilium's default.
    fn default() -> Self {
        Self {
            reads_objects: false,
            secrets_namespace: constant_name("kube-system"),
            simple: None,
        }
    }
}

impl BgpSettings {
    /// Whether the Secrets in [`BgpSettings::secrets_namespace`] have to be read.
    pub fn reads_secrets(&self) -> bool {
        self.reads_objects || self.password_secret().is_some()
    }

    /// Returns the name of the Secret that has the password of the simple set-up.
    pub fn password_secret(&self) -> Option<&ObjectName> {
        self.simple.as_ref()?.password_secret.as_ref()
    }

    /// Returns `objects` together with the objects that are equivalent to the simple set-up.
    pub fn add_simple_setup(&self, objects: &Objects) -> Objects {
        let mut objects = objects.clone();

        if let Some(simple) = &self.simple {
            let name = constant_name(RECORD_NAME);
            objects.insert(Object::BgpClusterConfig(Arc::new(
                simple.cluster_config(&name),
            )));
            objects.insert(Object::BgpPeerConfig(Arc::new(simple.peer_config(&name))));
            objects.insert(Object::BgpAdvertisement(Arc::new(
                simple.advertisement(&name),
            )));
        }
        objects
    }
}

impl SimpleBgp {
    fn cluster_config(&self, name: &ObjectName) -> ClusterConfig {
        let peers = self.routers.iter().map(|router| BgpPeer {
            name: router.address.to_string(),
            address: router.address,
            asn: Some(router.asn.get()),
            config: Some(name.clone()),
        });
        let instance = BgpInstance {
            name: name.to_string(),
            local_asn: Some(self.local_asn.get()),
            peers: peers.collect(),
        };

        ClusterConfig {
            name: name.clone(),
            record: BgpClusterConfig {
                node_selector: selector_of(&self.node_labels),
                instances: vec![instance],
            },
        }
    }

    fn peer_config(&self, name: &ObjectName) -> PeerConfig {
        let transport = BgpTransport {
            hold_seconds: self.hold_seconds,
            restart_seconds: Some(self.restart_seconds),
            ..BgpTransport::default()
        };
        let advertisements = selector_of(&advertisement_labels());

        PeerConfig {
            name: name.clone(),
            record: BgpPeerConfig {
                transport,
                bfd_interval_ms: self.bfd_interval_ms,
                ipv4_advertisements: Some(advertisements.clone()),
                ipv6_advertisements: Some(advertisements),
            },
            password_secret: self.password_secret.clone(),
        }
    }

    fn advertisement(&self, name: &ObjectName) -> Advertisement {
        let mut advertised = vec![AdvertisedAddresses::LoadBalancerIps(Selector::default())];
        if self.announces_pod_cidrs {
            advertised.push(AdvertisedAddresses::PodCidrs);
        }

        let entries = advertised
            .into_iter()
            .map(|addresses| BgpAdvertisementEntry {
                addresses,
                attributes: RouteAttributes {
                    communities: self.communities.clone(),
                    local_preference: None,
                },
                aggregation: Aggregation::default(),
            });
        Advertisement {
            name: name.clone(),
            record: BgpAdvertisement {
                labels: advertisement_labels(),
                entries: entries.collect(),
            },
        }
    }
}

fn constant_name(name: &'static str) -> ObjectName {
    ObjectName::new(name).expect("the names in this module are valid")
}

fn advertisement_labels() -> BTreeMap<String, String> {
    [(ADVERTISEMENT_LABEL.to_owned(), "true".to_owned())].into()
}

/// Returns the selector that requires all of `labels`.
fn selector_of(labels: &BTreeMap<String, String>) -> Selector {
    let expressions = labels.iter().map(|(key, value)| LabelExpression {
        key: LabelKey {
            source: None,
            key: key.clone(),
        },
        operator: LabelOperator::In,
        values: vec![value.clone()],
    });
    Selector {
        expressions: expressions.collect(),
    }
}
