//! `Prefilter`: a list of source CIDRs whose packets the nodes drop at their uplinks.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::CustomResource;
use landbridge_kvstore_schema::{IpPrefix, ObjectName, PrefilterRecord};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::fields::{FieldError, FieldPath, Warnings, addresses, object_name};
use super::policy::parse;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prefilter {
    pub name: ObjectName,
    pub cidrs: Vec<IpPrefix>,
}

/// The sources to drop.
#[derive(Clone, Debug, CustomResource, Serialize, Deserialize, JsonSchema)]
#[kube(
    group = "landbridge.io",
    version = "v1alpha1",
    kind = "Prefilter",
    root = "PrefilterObject",
    doc = "All nodes drop packets from these CIDRs at their uplinks."
)]
#[serde(deny_unknown_fields)]
struct PrefilterSpec {
    /// CIDRs or IPs to block. Entries that cover nodes, connected clusters or the Kubernetes API are rejected.
    #[schemars(length(max = PrefilterRecord::MAX_CIDRS), inner(pattern(r"^[0-9A-Fa-f.:]+(/[0-9]+)?$")))]
    cidrs: Vec<String>,
}

impl Prefilter {
    /// Reads a `Prefilter`. Invalid CIDRs are skipped and reported in a single warning.
    ///
    /// # Errors
    /// [`FieldError`] if its name or its structure is invalid, or it has too many CIDRs.
    pub fn from_kubernetes(object: &Value, warnings: &mut Warnings) -> Result<Self, FieldError> {
        let metadata: ObjectMeta = parse(&FieldPath::of(&["metadata"]), &object["metadata"])?;
        let PrefilterSpec { cidrs: texts } = parse(&FieldPath::of(&["spec"]), &object["spec"])?;
        let path = FieldPath::of(&["spec", "cidrs"]);
        let max_cidrs = PrefilterRecord::MAX_CIDRS;
        if texts.len() > max_cidrs {
            return Err(path.error(format!(
                "{} CIDRs, use several objects with at most {max_cidrs}",
                texts.len()
            )));
        }

        let mut cidrs = Vec::with_capacity(texts.len());
        let mut first_error = None;
        for (index, text) in texts.iter().enumerate() {
            match addresses(&path, text) {
                Ok(cidr) => cidrs.push(cidr),
                Err(error) => {
                    first_error.get_or_insert((index, error.message));
                }
            }
        }

        if let Some((index, message)) = first_error {
            warnings.push(path.index(index).error(format!(
                "{message}; {} of {} CIDRs apply",
                cidrs.len(),
                texts.len()
            )));
        }

        Ok(Self {
            name: object_name(&metadata)?,
            cidrs,
        })
    }
}

#[cfg(test)]
mod tests {
    use kube::CustomResourceExt;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_definition_in_deploy_is_current() {
        let generated = serde_json::to_value(PrefilterObject::crd()).unwrap();
        let installed: Value = serde_saphyr::from_str(include_str!(
            "../../../../deploy/crds/landbridge.io_prefilters.yaml"
        ))
        .unwrap();
        let yaml = serde_saphyr::to_string(&generated).unwrap();
        assert_eq!(
            installed, generated,
            "write this to deploy/crds/landbridge.io_prefilters.yaml:\n{yaml}"
        );
    }

    #[test]
    fn invalid_cidrs_do_not_switch_the_others_off() {
        let read = |cidrs: Value, warnings: &mut Warnings| {
            Prefilter::from_kubernetes(
                &json!({"metadata": {"name": "x"}, "spec": {"cidrs": cidrs}}),
                warnings,
            )
        };
        let mut warnings = Warnings::new();
        let found = read(
            json!(["192.0.2.7/24", "192.0.2.0/33", "x", "2001:db8::1"]),
            &mut warnings,
        )
        .unwrap();
        assert_eq!(
            found.cidrs,
            ["192.0.2.0/24", "2001:db8::1/128"].map(|text| text.parse().unwrap())
        );
        assert!(
            matches!(&warnings[..], [only] if only.message.ends_with("/33\"; 2 of 4 CIDRs apply")),
            "{warnings:?}"
        );
        let error = read(json!(vec!["192.0.2.1"; 20_001]), &mut warnings).unwrap_err();
        assert_eq!(
            error.message,
            "20001 CIDRs, use several objects with at most 20000"
        );
    }
}
