//! Address ranges for cluster IPs.

pub mod types;

use landbridge_kvstore_schema::{IpPrefix, ObjectName};

use super::fields::{FieldError, FieldPath, Warnings, addresses, object_name};

/// Address ranges for cluster IPs (KEP-1880).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceCidr {
    pub name: ObjectName,
    /// The CIDRs from which cluster IPs are allocated, at most one per IP family.
    pub cidrs: Vec<IpPrefix>,
}

impl ServiceCidr {
    /// Validates a Kubernetes `ServiceCIDR` object.
    ///
    /// # Errors
    /// [`FieldError`] with the first invalid field.
    pub fn from_kubernetes(
        object: types::ServiceCidr,
        _: &mut Warnings,
    ) -> Result<Option<Self>, FieldError> {
        let path = FieldPath::of(&["spec", "cidrs"]);
        let texts = object.spec.and_then(|spec| spec.cidrs).unwrap_or_default();
        let cidrs = texts
            .iter()
            .enumerate()
            .map(|(index, text)| addresses(&path.index(index), text));
        Ok(Some(Self {
            name: object_name(&object.metadata)?,
            cidrs: cidrs.collect::<Result<_, _>>()?,
        }))
    }
}
