//! A `ServiceCIDR` in the Kubernetes API, with only the fields that Landbridge reads.

use k8s_openapi::api::networking::v1 as networking;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use serde::Deserialize;

use crate::model::fields::metadata;

/// A `networking.k8s.io/v1` `ServiceCIDR`, with only the fields that Landbridge reads.
#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = networking::ServiceCIDR)]
pub struct ServiceCidr {
    #[serde(default, deserialize_with = "metadata")]
    pub metadata: ObjectMeta,
    pub spec: Option<ServiceCidrSpec>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct ServiceCidrSpec {
    pub cidrs: Option<Vec<String>>,
}
