//! Validates `CiliumBGPAdvertisement`.

use std::collections::BTreeSet;

use landbridge_kvstore_schema::{
    AdvertisedAddresses, Aggregation, BgpAdvertisement, BgpAdvertisementEntry, Community,
    RouteAttributes,
};
use serde::Deserialize;
use serde_json::Value;

use super::{Advertisement, Parts, spec_path};
use crate::model::fields::{FieldError, FieldPath, Warnings, labels};
use crate::model::policy::LabelSelector;

/// The longest name of an interface on Linux (`IFNAMSIZ` without the final zero).
const MAX_INTERFACE_NAME_BYTES: usize = 15;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AdvertisementSpec {
    advertisements: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Entry {
    advertisement_type: AdvertisementType,
    service: Option<ServiceOptions>,
    selector: Option<LabelSelector>,
    #[serde(default)]
    attributes: Attributes,
    interface: Option<InterfaceOptions>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InterfaceOptions {
    name: String,
}

#[derive(Clone, Copy, Debug, Deserialize)]
enum AdvertisementType {
    #[serde(rename = "PodCIDR")]
    PodCidr,
    Service,
    #[serde(rename = "CiliumPodIPPool")]
    PodIpPool,
    Interface,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ServiceOptions {
    addresses: Vec<ServiceAddress>,
    #[serde(rename = "aggregationLengthIPv4")]
    ipv4_aggregation: Option<u8>,
    #[serde(rename = "aggregationLengthIPv6")]
    ipv6_aggregation: Option<u8>,
}

#[derive(Clone, Copy, Deserialize)]
enum ServiceAddress {
    #[serde(rename = "LoadBalancerIP")]
    LoadBalancer,
    #[serde(rename = "ClusterIP")]
    Cluster,
    #[serde(rename = "ExternalIP")]
    External,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Attributes {
    communities: Communities,
    local_preference: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Communities {
    standard: Vec<String>,
    well_known: Vec<String>,
    large: Vec<String>,
}

impl Advertisement {
    /// # Errors
    /// [`FieldError`] if any field is invalid. An unsupported type of entry is only a warning.
    pub fn from_kubernetes(object: &Value, warnings: &mut Warnings) -> Result<Self, FieldError> {
        let Parts::<AdvertisementSpec> {
            name,
            metadata,
            spec,
        } = Parts::read(object)?;

        let mut entries = Vec::new();
        for (index, entry) in spec.advertisements.iter().enumerate() {
            let path = spec_path().field("advertisements").index(index);
            let attributes = entry.attributes.read(&path.field("attributes"))?;
            let aggregation = match &entry.service {
                Some(options) => options.read_aggregation(&path.field("service"))?,
                None => Aggregation::default(),
            };

            for addresses in entry.read_addresses(&path, warnings)? {
                entries.push(BgpAdvertisementEntry {
                    addresses,
                    attributes: attributes.clone(),
                    aggregation,
                });
            }
        }

        let record = BgpAdvertisement {
            labels: labels(metadata.labels)?,
            entries,
        };
        Ok(Self { name, record })
    }
}

impl Entry {
    fn read_addresses(
        &self,
        path: &FieldPath,
        warnings: &mut Warnings,
    ) -> Result<Vec<AdvertisedAddresses>, FieldError> {
        match self.advertisement_type {
            AdvertisementType::PodCidr => Ok(vec![AdvertisedAddresses::PodCidrs]),
            AdvertisementType::Service => self.read_services(path, warnings),
            AdvertisementType::Interface => Ok(vec![self.read_interface(path)?]),
            AdvertisementType::PodIpPool => {
                let message = "this type announces nothing, because pods get no addresses from a \
                               CiliumPodIPPool; use PodCIDR";
                warnings.push(path.field("advertisementType").error(message));
                Ok(Vec::new())
            }
        }
    }

    fn read_interface(&self, path: &FieldPath) -> Result<AdvertisedAddresses, FieldError> {
        let Some(InterfaceOptions { name }) = &self.interface else {
            return Err(path.error("the type Interface needs interface.name, such as lo"));
        };

        if !(1..=MAX_INTERFACE_NAME_BYTES).contains(&name.len()) {
            let message = format!(
                "invalid name {name:?}, use the name of an interface, which has 1 to {MAX_INTERFACE_NAME_BYTES} bytes"
            );
            return Err(path.field("interface").field("name").error(message));
        }
        Ok(AdvertisedAddresses::Interface(name.clone()))
    }

    fn read_services(
        &self,
        path: &FieldPath,
        warnings: &mut Warnings,
    ) -> Result<Vec<AdvertisedAddresses>, FieldError> {
        let Some(options) = &self.service else {
            return Err(
                path.error("the type Service needs service.addresses, such as [LoadBalancerIP]")
            );
        };

        // As in Cilium, a missing selector selects nothing.
        let Some(selector) = &self.selector else {
            warnings.push(
                path.error(
                    "no service is announced without a selector, use `selector: {}` for all",
                ),
            );
            return Ok(Vec::new());
        };
        let selector = selector.read_for_objects(&path.field("selector"))?;

        let mut addresses = Vec::new();
        for kind in &options.addresses {
            let selector = selector.clone();
            match kind {
                ServiceAddress::LoadBalancer => {
                    addresses.push(AdvertisedAddresses::LoadBalancerIps(selector));
                }
                ServiceAddress::External => {
                    addresses.push(AdvertisedAddresses::ExternalIps(selector));
                }
                ServiceAddress::Cluster => {
                    addresses.push(AdvertisedAddresses::ClusterIps(selector));
                }
            }
        }
        Ok(addresses)
    }
}

impl ServiceOptions {
    fn read_aggregation(&self, path: &FieldPath) -> Result<Aggregation, FieldError> {
        let lengths = [
            ("aggregationLengthIPv4", self.ipv4_aggregation, 32),
            ("aggregationLengthIPv6", self.ipv6_aggregation, 128),
        ];
        for (field, length, address_bits) in lengths {
            if let Some(length) = length
                && length > address_bits
            {
                let message = format!("invalid prefix length {length}, use at most {address_bits}");
                return Err(path.field(field).error(message));
            }
        }

        Ok(Aggregation {
            ipv4_length: self.ipv4_aggregation,
            ipv6_length: self.ipv6_aggregation,
        })
    }
}

impl Attributes {
    fn read(&self, path: &FieldPath) -> Result<RouteAttributes, FieldError> {
        let path = path.field("communities");
        let lists = [
            ("standard", &self.communities.standard),
            ("wellKnown", &self.communities.well_known),
            ("large", &self.communities.large),
        ];

        let mut communities = BTreeSet::new();
        for (field, texts) in lists {
            for (index, text) in texts.iter().enumerate() {
                let community = text
                    .parse::<Community>()
                    .map_err(|error| path.field(field).index(index).error(error.to_string()))?;
                communities.insert(community);
            }
        }

        let limit = RouteAttributes::MAX_COMMUNITIES;
        if communities.len() > limit {
            return Err(path.error(format!(
                "{} communities, use at most {limit}",
                communities.len()
            )));
        }
        Ok(RouteAttributes {
            communities,
            local_preference: self.local_preference,
        })
    }
}
