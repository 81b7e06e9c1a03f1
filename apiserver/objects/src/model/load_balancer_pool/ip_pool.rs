//! Validates `CiliumLoadBalancerIPPool`.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use landbridge_kvstore_schema::{AddressRange, IpPrefix, ObjectName, Selector};
use serde::Deserialize;
use serde_json::Value;

use crate::model::addresses::is_host_address_range;
use crate::model::fields::{FieldError, FieldPath, Warnings, addresses, ip, object_name};
use crate::model::policy::{LabelSelector, parse};

/// A validated `CiliumLoadBalancerIPPool`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IpPool {
    pub name: ObjectName,
    /// If two pools overlap, the older pool stays in use. Manifests usually have no creation time.
    pub created_at: Option<Time>,
    pub ranges: Vec<AddressRange>,
    /// Selects services by their [labels and name](crate::Service::labels_with_name).
    pub selector: Selector,
    /// Whether the pool only lets services keep their addresses, and assigns no further ones.
    pub is_disabled: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Spec {
    /// Cilium before 1.15 had the name `cidrs`.
    #[serde(default, alias = "cidrs")]
    blocks: Vec<Block>,
    service_selector: Option<LabelSelector>,
    #[serde(rename = "allowFirstLastIPs", default)]
    allow_first_last_ips: FirstAndLast,
    #[serde(default)]
    disabled: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Block {
    cidr: Option<String>,
    start: Option<String>,
    stop: Option<String>,
}

/// Whether the first and the last address of a CIDR are assigned.
#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
enum FirstAndLast {
    #[default]
    Yes,
    No,
}

impl IpPool {
    /// # Errors
    /// [`FieldError`] if any field is invalid, or if a block has addresses that no host can have.
    pub fn from_kubernetes(object: &Value, _: &mut Warnings) -> Result<Self, FieldError> {
        let metadata: ObjectMeta = parse(&FieldPath::of(&["metadata"]), &object["metadata"])?;
        let path = FieldPath::of(&["spec"]);
        let spec: Spec = parse(&path, &object["spec"])?;

        let mut ranges = Vec::new();
        for (index, block) in spec.blocks.iter().enumerate() {
            let path = path.field("blocks").index(index);
            let range = block.read(&path, spec.allow_first_last_ips)?;
            if !is_host_address_range(&range) {
                let message =
                    format!("{range} contains addresses that cannot be assigned to hosts");
                return Err(path.error(message));
            }
            ranges.push(range);
        }

        let selector = spec.service_selector.unwrap_or_default();
        Ok(Self {
            name: object_name(&metadata)?,
            created_at: metadata.creation_timestamp,
            ranges,
            selector: selector.read_for_objects(&path.field("serviceSelector"))?,
            is_disabled: spec.disabled,
        })
    }
}

impl Block {
    fn read(&self, path: &FieldPath, ends: FirstAndLast) -> Result<AddressRange, FieldError> {
        match (&self.cidr, &self.start, &self.stop) {
            (Some(cidr), None, None) => {
                let cidr: IpPrefix = addresses(&path.field("cidr"), cidr)?;
                let range = AddressRange::of_cidr(cidr);
                Ok(match ends {
                    FirstAndLast::Yes => range,
                    FirstAndLast::No => range.without_ends(),
                })
            }
            (None, Some(start), stop) => {
                let first = ip(&path.field("start"), start)?;
                let last = ip(&path.field("stop"), stop.as_ref().unwrap_or(start))?;
                AddressRange::new(first, last).ok_or_else(|| {
                    let message =
                        format!("{last} is not a higher address of the same IP family as {first}");
                    path.field("stop").error(message)
                })
            }
            _ => Err(path.error("use either cidr, or start with an optional stop")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(spec: &Value) -> Result<IpPool, FieldError> {
        let object = json!({"metadata": {"name": "public"}, "spec": spec});
        IpPool::from_kubernetes(&object, &mut Warnings::new())
    }

    #[test]
    fn blocks_have_the_same_addresses_as_in_cilium() {
        // Each row has a block, `allowFirstLastIPs`, and the first and the last address.
        let rows = [
            (
                json!({"cidr": "192.0.2.0/30"}),
                "Yes",
                "192.0.2.0",
                "192.0.2.3",
            ),
            (
                json!({"cidr": "192.0.2.0/30"}),
                "No",
                "192.0.2.1",
                "192.0.2.2",
            ),
            (
                json!({"cidr": "192.0.2.0/31"}),
                "No",
                "192.0.2.0",
                "192.0.2.1",
            ),
            (
                json!({"cidr": "192.0.2.9/30"}),
                "Yes",
                "192.0.2.8",
                "192.0.2.11",
            ),
            (
                json!({"cidr": "2001:db8::/126"}),
                "No",
                "2001:db8::1",
                "2001:db8::2",
            ),
            (
                json!({"start": "192.0.2.7"}),
                "No",
                "192.0.2.7",
                "192.0.2.7",
            ),
            (
                json!({"start": "192.0.2.4", "stop": "192.0.2.7"}),
                "No",
                "192.0.2.4",
                "192.0.2.7",
            ),
        ];
        for (block, ends, first, last) in rows {
            let pool = read(&json!({"blocks": [block], "allowFirstLastIPs": ends})).unwrap();

            let addresses: Vec<_> = pool.ranges[0].addresses().collect();
            assert_eq!(addresses[0].to_string(), first, "{block}");
            assert_eq!(addresses.last().unwrap().to_string(), last, "{block}");
        }
    }

    #[test]
    fn an_invalid_pool_names_the_field() {
        let with_block = |block| json!({"blocks": [block]});
        let rows = [
            (with_block(json!({})), "spec.blocks[0]"),
            (with_block(json!({"stop": "192.0.2.1"})), "spec.blocks[0]"),
            (
                with_block(json!({"cidr": "192.0.2.0/33"})),
                "spec.blocks[0].cidr",
            ),
            (
                with_block(json!({"cidr": "127.0.0.0/24"})),
                "spec.blocks[0]",
            ),
            (
                with_block(json!({"start": "192.0.2.9", "stop": "192.0.2.1"})),
                "spec.blocks[0].stop",
            ),
            (
                with_block(json!({"start": "192.0.2.9", "stop": "2001:db8::1"})),
                "spec.blocks[0].stop",
            ),
            (
                json!({"serviceSelector": {"matchLabel": {}}}),
                "spec.serviceSelector",
            ),
        ];
        for (spec, path) in rows {
            let error = read(&spec).unwrap_err().to_string();
            assert!(error.starts_with(path), "{spec}: {error}");
        }
    }
}
