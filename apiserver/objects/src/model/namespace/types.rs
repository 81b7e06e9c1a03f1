//! A namespace in the Kubernetes API, with only the fields that Landbridge reads.

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use serde::Deserialize;

use crate::model::fields::metadata;

/// The fields that Landbridge reads from a Kubernetes `v1` `Namespace`.
#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = core::Namespace)]
pub struct Namespace {
    #[serde(default, deserialize_with = "metadata")]
    pub metadata: ObjectMeta,
}
