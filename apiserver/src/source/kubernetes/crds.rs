//! Checks that the cluster's CRDs for Cilium's kinds have the fields that Landbridge supports.

use std::time::Duration;

use futures_util::{Stream, stream};
use kube::api::{ApiResource, DynamicObject};
use kube::core::GroupVersionKind;
use kube::{Api, Client};
use landbridge_api::policy_crds::{POLICY_CRDS, lacking_fields};
use serde_json::Value;
use tokio::time::sleep;

use crate::source::Problem;

const INTERVAL: Duration = Duration::from_mins(1);

/// Returns the problems now, and then once a minute. A CRD that cannot be read has none.
pub(super) fn watch_crds(client: Client) -> impl Stream<Item = Vec<Problem>> {
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(
        "apiextensions.k8s.io",
        "v1",
        "CustomResourceDefinition",
    ));
    stream::unfold(
        (
            Api::<DynamicObject>::all_with(client, &kind),
            Duration::ZERO,
        ),
        async |(api, pause)| {
            sleep(pause).await;
            let mut problems = Vec::new();
            for ours in POLICY_CRDS
                .into_iter()
                .filter_map(|text| serde_saphyr::from_str::<Value>(text).ok())
            {
                let found = api
                    .get(ours["metadata"]["name"].as_str().unwrap_or_default())
                    .await;
                let lacking = found
                    .ok()
                    .and_then(|found| lacking_fields(&ours, &found.data));
                problems.extend(lacking.map(|message| {
                    Problem::of_source(
                        message,
                        "apply the one in deploy/crds, or that of a newer Cilium",
                    )
                }));
            }
            Some((problems, (api, INTERVAL)))
        },
    )
}
