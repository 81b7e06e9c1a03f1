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

/// Checks the installed CRDs immediately and then once a minute, and yields their problems.
pub(super) fn watch_crds(client: Client) -> impl Stream<Item = Vec<Problem>> {
    let kind = ApiResource::from_gvk(&GroupVersionKind::gvk(
        "apiextensions.k8s.io",
        "v1",
        "CustomResourceDefinition",
    ));
    let api = Api::<DynamicObject>::all_with(client, &kind);

    stream::unfold((api, Duration::ZERO), async |(api, pause)| {
        sleep(pause).await;
        let problems = check_crds(&api).await;
        Some((problems, (api, INTERVAL)))
    })
}

/// Returns a problem for each installed policy CRD whose schema lacks fields that Landbridge
/// supports. Unreadable CRDs are skipped.
async fn check_crds(api: &Api<DynamicObject>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for text in POLICY_CRDS {
        let Ok(bundled_crd) = serde_saphyr::from_str::<Value>(text) else {
            continue;
        };

        let name = bundled_crd["metadata"]["name"].as_str().unwrap_or_default();
        if let Ok(installed_crd) = api.get(name).await
            && let Some(message) = lacking_fields(&bundled_crd, &installed_crd.data)
        {
            let hint = "apply the CRD from the folder shared-crds of the Helm chart";
            problems.push(Problem::of_source(message, hint));
        }
    }
    problems
}
