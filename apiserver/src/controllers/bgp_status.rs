//! Writes to the status of each BGP object whether it is used as it is written.

use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use kube::api::{DynamicObject, ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use landbridge_daemon::chain;
use landbridge_kvstore_schema::rfc3339;
use landbridge_objects::bgp::{self, BgpSettings};
use landbridge_objects::{Kind, LatestObjects, ObjectId, Objects};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::debug;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const ACCEPTED: &str = "landbridge.io/Accepted";

/// Keeps the condition `landbridge.io/Accepted` of all BGP objects up to date while this replica is
/// the publisher.
///
/// # Errors
/// Fails if the publisher task has ended.
pub(super) async fn report_bgp_objects(
    client: Client,
    objects: LatestObjects,
    settings: BgpSettings,
    mut is_publisher: watch::Receiver<bool>,
) -> anyhow::Result<Infallible> {
    loop {
        is_publisher.wait_for(|is_publisher| *is_publisher).await?;

        let latest = objects.borrow().clone();
        if let Some(latest) = latest {
            for (kind, _) in bgp::KINDS {
                // The watch of the kind reports errors too. In Cilium's own CRDs, advertisements
                // and overrides have no status, so their errors appear only as Events.
                if let Err(error) = report_kind(&client, kind, &latest, &settings).await {
                    debug!(
                        kind = kind.name(),
                        error = chain(&error),
                        "cannot write the status of BGP objects"
                    );
                }
            }
        }
        sleep(CHECK_INTERVAL).await;
    }
}

async fn report_kind(
    client: &Client,
    kind: Kind,
    objects: &Objects,
    settings: &BgpSettings,
) -> kube::Result<()> {
    let api = Api::<DynamicObject>::all_with(client.clone(), &kind.resource());
    let known_ids = objects.ids(kind);

    for object in api.list(&ListParams::default().match_any()).await? {
        let name = object.name_any();
        let id = ObjectId::new(kind.name(), None, &name);
        let problem = bgp::problem_of(&id, objects, settings);
        if problem.is_none() && !known_ids.contains(&id) {
            // The object is newer than the snapshot.
            continue;
        }

        let current = &object.data["status"]["conditions"][0];
        if let Some(condition) = changed_condition(current, problem, SystemTime::now()) {
            let patch = Patch::Merge(json!({"status": {"conditions": [condition]}}));
            api.patch_status(&name, &PatchParams::default(), &patch)
                .await?;
        }
    }
    Ok(())
}

/// Returns the condition for an object with this `problem`, or `None` if `current` already says so.
fn changed_condition(current: &Value, problem: Option<String>, now: SystemTime) -> Option<Value> {
    let (status, reason, message) = match problem {
        Some(problem) => ("False", "Invalid", problem),
        None => (
            "True",
            "Accepted",
            "`clusterctl status` shows the sessions".to_owned(),
        ),
    };

    let has_same_status = current["type"] == ACCEPTED && current["status"] == status;
    if has_same_status && current["message"] == message {
        return None;
    }

    let changed_at = if has_same_status {
        current["lastTransitionTime"].clone()
    } else {
        rfc3339(now).into()
    };
    Some(json!({
        "type": ACCEPTED,
        "status": status,
        "reason": reason,
        "message": message,
        "lastTransitionTime": changed_at,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_is_written_only_when_it_changes() {
        let now = SystemTime::UNIX_EPOCH;
        let accepted = changed_condition(&Value::Null, None, now).unwrap();
        assert_eq!(changed_condition(&accepted, None, now), None);

        let refused = changed_condition(&accepted, Some("no address".to_owned()), now).unwrap();
        assert_eq!(refused["status"], "False");
        assert_eq!(refused["message"], "no address");
    }
}
