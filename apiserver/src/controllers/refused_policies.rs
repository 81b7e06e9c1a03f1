//! Writes to the status of a `CiliumNetworkPolicy` that it exceeds a budget of its namespace, with Cilium's condition `Valid`.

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

/// Shortest time between two lists of all policies.
const PAUSE: Duration = Duration::from_secs(2);

/// Keeps the `Valid` condition of policies up to date while this replica is the publisher.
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
            && !refused.is_empty()
        {
            warn!(
                error = chain(&error),
                "cannot write the status of refused policies, retrying"
            );
            sleep(backoff.failed().max(PAUSE)).await;
            continue;
        }
        reported = refused;
        backoff = Backoff::default();
        sleep(PAUSE).await;
    }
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
        Api::<DynamicObject>::namespaced_with(client.clone(), &namespace, &resource)
            .patch_status(&policy.name_any(), &PatchParams::default(), &patch)
            .await?;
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

/// Returns the new conditions of a policy, unless its `current` condition is right.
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
