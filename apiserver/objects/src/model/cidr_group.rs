//! `CiliumCIDRGroup`: a list of CIDRs that policies refer to.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_kvstore_schema::{IpPrefix, ObjectName};
use serde::Deserialize;
use serde_json::Value;

use super::fields::{FieldError, FieldPath, Warnings, addresses, labels, object_name};
use super::policy::parse;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CidrGroup {
    pub name: ObjectName,
    pub labels: BTreeMap<String, String>,
    pub cidrs: Vec<IpPrefix>,
    /// Whether some CIDRs could not be parsed. A rule that denies the group then denies all addresses.
    pub is_damaged: bool,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CidrGroupSpec {
    #[serde(rename = "externalCIDRs")]
    external_cidrs: Vec<String>,
}

impl CidrGroup {
    /// Validates a `CiliumCIDRGroup`. An invalid spec or CIDR only produces a warning and marks the
    /// group as damaged, so that deny rules that refer to the group fail closed.
    ///
    /// # Errors
    /// [`FieldError`] if the name or the labels of the group are invalid.
    pub fn from_kubernetes(object: &Value, warnings: &mut Warnings) -> Result<Self, FieldError> {
        let metadata: ObjectMeta = parse(&FieldPath::of(&["metadata"]), &object["metadata"])?;
        let spec_path = FieldPath::of(&["spec"]);
        let initial_warning_count = warnings.len();
        let mut add_warning = |error: FieldError| {
            warnings.push(error.path.error(format!(
                "{}; rules that deny this group deny all addresses outside",
                error.message
            )));
        };

        let texts = parse::<CidrGroupSpec>(&spec_path, &object["spec"])
            .map(|spec| spec.external_cidrs)
            .map_err(&mut add_warning)
            .unwrap_or_default();
        let cidrs_path = spec_path.field("externalCIDRs");
        let mut cidrs = Vec::new();
        for (index, text) in texts.iter().enumerate() {
            match addresses(&cidrs_path.index(index), text) {
                Ok(cidr) => cidrs.push(cidr),
                Err(error) => add_warning(error),
            }
        }

        Ok(Self {
            name: object_name(&metadata)?,
            labels: labels(metadata.labels)?,
            cidrs,
            is_damaged: warnings.len() > initial_warning_count,
        })
    }
}
