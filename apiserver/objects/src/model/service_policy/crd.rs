//! `GlobalServicePolicy`: its CRD and validation.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use kube::CustomResource;
use kube::core::Selector;
use landbridge_kvstore_schema::{ClusterName, LoadBalancing, ObjectName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::model::ServicePolicy;
use crate::model::fields::{FieldError, FieldPath, Warnings, namespaced_name};
use crate::model::service_policy::{self, FailoverSettings};

/// Failover between clusters for the global services of a namespace.
///
/// The policy takes precedence over service annotations.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, CustomResource, Serialize, Deserialize, JsonSchema,
)]
#[kube(
    group = "landbridge.io",
    version = "v1alpha1",
    kind = "GlobalServicePolicy",
    namespaced,
    status = "GlobalServicePolicyStatus",
    doc = "Failover between clusters for the global services of a namespace.",
    printcolumn(name = "Order", type_ = "string", json_path = ".spec.order"),
    printcolumn(name = "Min healthy", type_ = "string", json_path = ".spec.minHealthy"),
    printcolumn(name = "Slow start", type_ = "string", json_path = ".spec.slowStart"),
    printcolumn(
        name = "Accepted",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Accepted')].status"
    ),
    printcolumn(
        name = "Message",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Accepted')].message",
        priority = 1
    ),
    printcolumn(
        name = "Age",
        type_ = "date",
        json_path = ".metadata.creationTimestamp"
    )
)]
#[expect(
    clippy::duplicated_attributes,
    reason = "several columns have the same type"
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct GlobalServicePolicySpec {
    /// Names of the selected services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// Label selector for services; `{}` selects all. If neither `services` nor `selector` is set, the policy selects the service with the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<ServiceSelector>,
    /// Clusters in order of preference. `local` is the client's cluster. Unlisted clusters come last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<Vec<String>>,
    /// Percentage of healthy backends, such as `70%`, below which a cluster gets fewer connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^([0-9]{1,2}|100)%$"))]
    pub min_healthy: Option<String>,
    /// Slow start window, such as `30s`, in which a newly healthy backend gets fewer connections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_start: Option<String>,
    /// Maximum backends to try per TCP connection if they refuse or do not answer. Default: 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>", range(min = 1, max = 3))]
    pub connect_tries: Option<u32>,
    /// Number of failures after which a client ejects a backend. 0 disables ejection. Default: 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>", range(min = 0))]
    pub eject_after: Option<u32>,
    /// Duration of a backend's first ejection. Default: `10s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ejection_time: Option<String>,
    /// Maximum percentage of backends that a client ejects. Default: `50%`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^([0-9]{1,2}|100)%$"))]
    pub max_ejected: Option<String>,
    /// Maximum open TCP connections from one node to one backend. Default: 0, no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>", range(min = 0))]
    pub max_connections: Option<u32>,
    /// Rate of refused or unanswered attempts above which a problem is reported. Default: `5%`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^([0-9]{1,2}|100)%$"))]
    pub max_errors: Option<String>,
    /// Weight of each cluster for new connections, from 0 to 1000.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    // Declare the weights as `i32` in the schema, because Kubernetes has no `uint32` format.
    #[schemars(with = "Option<BTreeMap<String, i32>>")]
    pub weights: Option<BTreeMap<String, u32>>,
}

// A copy of the Kubernetes `LabelSelector` type, needed because the original type provides no
// schema.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ServiceSelector {
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub match_labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub match_expressions: Vec<ServiceLabel>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ServiceLabel {
    pub key: String,
    /// `In`, `NotIn`, `Exists` or `DoesNotExist`.
    pub operator: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<String>,
}

/// Whether the policy is valid, and which services use it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GlobalServicePolicyStatus {
    /// The condition `Accepted` tells whether the policy is valid.
    #[serde(default)]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<PolicyCondition>,
}

/// A condition as in Kubernetes' API conventions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PolicyCondition {
    #[serde(rename = "type")]
    pub condition_type: String,
    /// `True` or `False`.
    pub status: String,
    /// `Accepted`, `NoService` or `Invalid`.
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

impl ServicePolicy {
    /// Validates the service selection and the failover settings of a `GlobalServicePolicy`.
    ///
    /// # Errors
    /// [`FieldError`] with the first invalid field.
    pub fn from_kubernetes(object: &Value, _: &mut Warnings) -> Result<Self, FieldError> {
        // Deserialize each policy here and not in the Kubernetes watch, so that one malformed
        // policy does not keep the others from being read.
        let object = GlobalServicePolicy::deserialize(object);
        let object = object.map_err(|error| FieldPath::default().error(error.to_string()))?;
        let mut spec = object.spec;
        let name = namespaced_name(&object.metadata)?;

        let path = FieldPath::of(&["spec"]);
        let mut services = BTreeSet::new();
        for (index, text) in spec.services.iter().enumerate() {
            let service = ObjectName::new(text)
                .map_err(|error| path.field("services").index(index).error(error.to_string()))?;
            services.insert(service);
        }
        let selector = read_spec_field("selector", spec.selector.take(), convert_selector)?;

        Ok(Self {
            name,
            services,
            selector,
            failover: failover_settings(spec)?,
        })
    }
}

/// Validates the failover fields of a `GlobalServicePolicy`.
fn failover_settings(spec: GlobalServicePolicySpec) -> Result<FailoverSettings, FieldError> {
    Ok(FailoverSettings {
        weights: read_spec_field("weights", spec.weights, |weights| {
            weights
                .into_iter()
                .map(weight)
                .collect::<Result<BTreeMap<_, _>, _>>()
        })?,
        order: read_spec_field("order", spec.order, |names| {
            service_policy::order(names.iter().map(String::as_str))
        })?,
        min_healthy_percent: read_spec_field(
            "minHealthy",
            spec.min_healthy.as_deref(),
            service_policy::percentage,
        )?,
        slow_start_seconds: read_spec_field(
            "slowStart",
            spec.slow_start.as_deref(),
            service_policy::duration,
        )?,
        connect_tries: read_spec_field("connectTries", spec.connect_tries, service_policy::tries)?,
        eject_after: spec.eject_after,
        ejection_seconds: read_spec_field(
            "ejectionTime",
            spec.ejection_time.as_deref(),
            service_policy::duration,
        )?,
        max_ejected_percent: read_spec_field(
            "maxEjected",
            spec.max_ejected.as_deref(),
            service_policy::percentage,
        )?,
        max_connections: spec.max_connections,
        max_errors_percent: read_spec_field(
            "maxErrors",
            spec.max_errors.as_deref(),
            service_policy::percentage,
        )?,
    })
}

/// Parses an optional field of the policy's `spec`, and adds the field path to any error.
fn read_spec_field<T, U>(
    field: &str,
    value: Option<T>,
    parse: impl FnOnce(T) -> Result<U, String>,
) -> Result<Option<U>, FieldError> {
    value
        .map(parse)
        .transpose()
        .map_err(|message| FieldPath::of(&["spec"]).field(field).error(message))
}

fn weight((cluster, weight): (String, u32)) -> Result<(ClusterName, u32), String> {
    let name: ClusterName = cluster
        .parse()
        .map_err(|error| format!("invalid cluster {cluster:?}: {error}"))?;
    if weight > LoadBalancing::MAX_WEIGHT {
        return Err(format!(
            "invalid weight {weight} of {cluster}, use 0 to {}",
            LoadBalancing::MAX_WEIGHT
        ));
    }
    Ok((name, weight))
}

fn convert_selector(selector: ServiceSelector) -> Result<Selector, String> {
    let expression = |label: ServiceLabel| LabelSelectorRequirement {
        key: label.key,
        operator: label.operator,
        values: (!label.values.is_empty()).then_some(label.values),
    };

    let selector = LabelSelector {
        match_labels: Some(selector.match_labels),
        match_expressions: Some(
            selector
                .match_expressions
                .into_iter()
                .map(expression)
                .collect(),
        ),
    };
    selector.try_into().map_err(|_| {
        "invalid operator in matchExpressions, use In or NotIn with values, Exists or DoesNotExist".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use kube::CustomResourceExt;

    use super::*;

    /// The CRD that users install.
    const CRD: &str =
        include_str!("../../../../../deploy/crds/landbridge.io_globalservicepolicies.yaml");

    #[test]
    fn the_definition_in_deploy_is_current() {
        let generated = serde_json::to_value(GlobalServicePolicy::crd()).unwrap();
        let installed: Value = serde_saphyr::from_str(CRD).unwrap();
        let yaml = serde_saphyr::to_string(&generated).unwrap();
        assert_eq!(
            installed, generated,
            "write this to deploy/crds/landbridge.io_globalservicepolicies.yaml:\n{yaml}"
        );
    }
}
