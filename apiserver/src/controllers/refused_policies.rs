//! Sets Cilium's `Valid` condition to false on each `CiliumNetworkPolicy` that is refused because
//! it exceeds the policy limits of its namespace.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use kube::api::{DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use landbridge_daemon::chain;
use landbridge_kvstore_client::Backoff;
use landbridge_kvstore_schema::rfc3339;
use landbridge_objects::budgets::{OVER_BUDGET, OverBudget};
use landbridge_objects::{Kind, PolicyKind, PolicyName};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::publish::PublisherState;

/// Minimum time between two status updates, each of which lists all `CiliumNetworkPolicy` objects.
const PAUSE: Duration = Duration::from_secs(2);

/// Keeps the `Valid` status condition of each `CiliumNetworkPolicy` up to date while this replica
/// is the publisher, which writes the cluster's state to the store.
///
/// # Errors
/// If the publisher has ended.
pub async fn report_refused_policies(
    client: Client,
    mut publisher: watch::Receiver<PublisherState>,
) -> anyhow::Result<()> {
    let mut reported = None;
    let mut backoff = Backoff::default();

    loop {
        // Only the replica that writes the cluster's state to the store knows which policies exceed
        // their namespace's limits, and only once it has synced.
        let refused = {
            let state = publisher.borrow_and_update();
            (state.publishing && state.synced).then(|| state.refused_policies.clone())
        };
        if refused == reported {
            publisher.changed().await?;
            continue;
        }

        if let Some(refused) = &refused
            && let Err(error) = write_conditions(&client, refused).await
            && needs_retry(&error, !refused.is_empty())
        {
            warn!(
                error = chain(&error),
                "cannot write the status of refused policies, retrying"
            );
            // The failed update may have changed the status of some policies, so force another
            // update even if the set of refused policies reverts.
            reported = None;
            sleep(backoff.failed().max(PAUSE)).await;
            continue;
        }
        reported = refused;
        backoff = Backoff::default();
        sleep(PAUSE).await;
    }
}

/// Returns whether a failed update of the policies' `Valid` conditions has to be retried.
///
/// A cluster may lack the CRD or the permission for it, which only matters if a policy is refused.
fn needs_retry(error: &kube::Error, has_refusals: bool) -> bool {
    let is_permanent =
        matches!(error, kube::Error::Api(status) if matches!(status.code, 403 | 404));
    has_refusals || !is_permanent
}

async fn write_conditions(
    client: &Client,
    refused: &BTreeMap<PolicyName, OverBudget>,
) -> kube::Result<()> {
    let resource = Kind::CiliumNetworkPolicy.resource();
    let all = Api::<DynamicObject>::all_with(client.clone(), &resource);

    for policy in all.list(&ListParams::default()).await? {
        let refusal = name_of(&policy).and_then(|name| refused.get(&name));
        let Some(conditions) = changed_conditions(&policy.data["status"]["conditions"][0], refusal)
        else {
            continue;
        };

        let namespace = policy.namespace().unwrap_or_default();
        let patch = Patch::Merge(json!({"status": {"conditions": conditions}}));
        let result = Api::<DynamicObject>::namespaced_with(client.clone(), &namespace, &resource)
            .patch_status(&policy.name_any(), &PatchParams::default(), &patch)
            .await;

        // Ignore the error if a policy was deleted before its condition could be cleared.
        let is_deleted = matches!(&result, Err(kube::Error::Api(status)) if status.code == 404);
        if refusal.is_some() || !is_deleted {
            result?;
        }
    }
    Ok(())
}

fn name_of(policy: &DynamicObject) -> Option<PolicyName> {
    Some(PolicyName {
        kind: PolicyKind::Cilium,
        namespace: policy.namespace()?.parse().ok(),
        name: policy.name_any().parse().ok()?,
    })
}

/// Returns the status conditions to write for a policy: `Valid=False` if it is refused, or an empty
/// list if it is no longer refused. Returns `None` if the `current` condition needs no change.
fn changed_conditions(current: &Value, refusal: Option<&OverBudget>) -> Option<Value> {
    let Some(refusal) = refusal else {
        return (current["reason"] == OVER_BUDGET).then(|| json!([]));
    };
    let message = refusal.to_string();
    if current["message"] == message {
        return None;
    }

    Some(json!([{
        "type": "Valid",
        "status": "False",
        "reason": OVER_BUDGET,
        "message": message,
        "lastTransitionTime": rfc3339(SystemTime::now()),
    }]))
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    #[test]
    fn clearing_conditions_is_retried_after_transient_errors() {
        for (code, is_transient) in [(403, false), (404, false), (429, true), (503, true)] {
            let error = kube::Error::Api(Status::failure("", "").with_code(code).boxed());
            assert_eq!(needs_retry(&error, false), is_transient, "{code}");
            assert!(needs_retry(&error, true), "{code}");
        }

        let connection_error = kube::Error::Service("connection reset".into());
        assert!(needs_retry(&connection_error, false));
    }
}
