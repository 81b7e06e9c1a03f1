//! Writes to the status of each `GlobalServicePolicy` whether it is valid, and how many services use it.

use std::convert::Infallible;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt};
use landbridge_daemon::chain;
use landbridge_objects::label_keys::IMPORT_LABEL;
use landbridge_objects::{
    GlobalServicePolicy, GlobalServicePolicyStatus, LatestObjects, Objects, PolicyCondition,
    ServicePolicy, Warnings, in_namespace,
};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, warn};

/// How often the status of each `GlobalServicePolicy` is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const ACCEPTED: &str = "Accepted";

/// Keeps the `Accepted` condition of each `GlobalServicePolicy` up to date while this replica is
/// the publisher.
///
/// # Errors
/// Fails if the publisher task has ended.
pub async fn report_service_policies(
    client: Client,
    objects: LatestObjects,
    mut is_publisher: watch::Receiver<bool>,
) -> anyhow::Result<Infallible> {
    let resource = ApiResource::erase::<GlobalServicePolicy>(&());
    let policies = Api::<DynamicObject>::all_with(client.clone(), &resource);
    loop {
        is_publisher.wait_for(|is_publisher| *is_publisher).await?;
        let latest = objects.borrow().clone();
        if let Some(latest) = latest {
            match policies.list(&ListParams::default().match_any()).await {
                Ok(list) => {
                    for policy in list {
                        report(&client, &resource, policy, &latest).await;
                    }
                }
                // Only log at debug level, because the watch of these policies already reports
                // every error except for a missing CRD.
                Err(error) => debug!(error = chain(&error), "cannot list GlobalServicePolicies"),
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn report(client: &Client, resource: &ApiResource, policy: DynamicObject, objects: &Objects) {
    let name = policy.name_any();
    let namespace = policy.namespace().unwrap_or_default();
    let generation = policy.metadata.generation.unwrap_or_default();
    let now = Timestamp::from_second(Timestamp::now().as_second()).unwrap_or_default();
    let Ok(policy) = serde_json::to_value(policy) else {
        return;
    };
    let Some(condition) = changed_condition(&policy, generation, objects, now) else {
        return;
    };

    let api = Api::<DynamicObject>::namespaced_with(client.clone(), &namespace, resource);
    let patch = Patch::Merge(
        json!({ "status": GlobalServicePolicyStatus { conditions: vec![condition] } }),
    );
    if let Err(error) = api
        .patch_status(&name, &PatchParams::default(), &patch)
        .await
    {
        warn!(
            namespace,
            name,
            error = chain(&error),
            "cannot write the status of a GlobalServicePolicy"
        );
    }
}

/// Returns the number of services and imports that use a policy.
fn count_users(policy: &ServicePolicy, objects: &Objects) -> usize {
    let services = objects.services.values().filter(|service| {
        objects
            .service_policy(service)
            .is_some_and(|(used, _)| used.name == policy.name)
    });
    // Also count the service imports that the policy names. Each import with a cluster IP has a
    // generated Service, whose label holds the name of the import.
    let imports = in_namespace(&objects.services, &policy.name.namespace)
        .filter_map(|service| service.labels.get(IMPORT_LABEL)?.parse().ok())
        .filter(|import| policy.names(import));
    services.count() + imports.count()
}

/// Returns the `Accepted` condition of a `GlobalServicePolicy`, which says whether the policy is
/// valid and how many services use it. Returns `None` if the policy already has that condition.
fn changed_condition(
    policy: &Value,
    generation: i64,
    objects: &Objects,
    now: Timestamp,
) -> Option<PolicyCondition> {
    let (status, reason, message) =
        match ServicePolicy::from_kubernetes(policy, &mut Warnings::new()) {
            Err(error) => ("False", "Invalid", error.to_string()),
            Ok(policy) => match count_users(&policy, objects) {
                0 => (
                    "True",
                    "NoService",
                    "no global service uses the policy".to_owned(),
                ),
                1 => ("True", ACCEPTED, "1 service uses the policy".to_owned()),
                count => ("True", ACCEPTED, format!("{count} services use the policy")),
            },
        };

    let old_condition =
        serde_json::from_value::<PolicyCondition>(policy["status"]["conditions"][0].clone()).ok();
    // Keep the previous transition time unless the condition's status changes.
    let unchanged_condition = old_condition
        .as_ref()
        .filter(|old_condition| old_condition.status == status);
    let condition = PolicyCondition {
        condition_type: ACCEPTED.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message,
        last_transition_time: unchanged_condition.map_or_else(
            || now.to_string(),
            |old_condition| old_condition.last_transition_time.clone(),
        ),
        observed_generation: generation,
    };
    (old_condition.as_ref() != Some(&condition)).then_some(condition)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_is_written_when_it_changes() {
        let time = |second| Timestamp::from_second(second).unwrap();
        let mut policy = json!({
            "apiVersion": "landbridge.io/v1alpha1",
            "kind": "GlobalServicePolicy",
            "metadata": {"name": "all", "namespace": "shop"},
            "spec": {"slowStart": "a while"},
        });
        let objects = Objects::default();
        let first = changed_condition(&policy, 1, &objects, time(0)).unwrap();
        assert_eq!(
            (first.status.as_str(), first.reason.as_str()),
            ("False", "Invalid")
        );
        assert!(
            first.message.starts_with("spec.slowStart: invalid value"),
            "{}",
            first.message
        );
        policy["status"] = json!({ "conditions": [first] });
        assert_eq!(changed_condition(&policy, 1, &objects, time(5)), None);
        policy["spec"]["slowStart"] = "30s".into();
        let second = changed_condition(&policy, 2, &objects, time(7)).unwrap();
        assert_eq!(
            (second.reason.as_str(), second.last_transition_time.as_str()),
            ("NoService", "1970-01-01T00:00:07Z")
        );
    }
}
