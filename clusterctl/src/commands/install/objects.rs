//! Reads and writes objects of a Kubernetes cluster.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::Namespace;
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, Patch, PatchParams, PostParams, PropagationPolicy,
};
use kube::core::GroupVersionKind;
use kube::{Api, Client, Error, ResourceExt};
use tokio::time::sleep;

use super::rollout::{PROXY, cut_proxy_drains_short, release_lost_pods};
use crate::client::kubernetes::api_error;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The field manager name that Kubernetes records for fields written with server-side apply.
const FIELD_MANAGER: &str = "clusterctl";

/// The effect that server-side apply had on a Kubernetes object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Created,
    Changed,
    Unchanged,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Created => "created",
            Self::Changed => "changed",
            Self::Unchanged => "unchanged",
        })
    }
}

/// Returns the kind, namespace and name of an object, for use in messages.
pub(super) fn describe(object: &DynamicObject) -> String {
    let kind = object
        .types
        .as_ref()
        .map_or_default(|types| types.kind.as_str());
    let namespace = object
        .namespace()
        .map_or_default(|namespace| namespace + "/");
    format!("{kind} {namespace}{}", object.name_any())
}

pub(super) fn is_kind(object: &DynamicObject, kind: &str) -> bool {
    object
        .types
        .as_ref()
        .is_some_and(|types| types.kind == kind)
}

fn api(client: &Client, object: &DynamicObject) -> anyhow::Result<Api<DynamicObject>> {
    let types = object.types.as_ref().context("an object has no kind")?;
    let resource = ApiResource::from_gvk(&GroupVersionKind::try_from(types)?);
    Ok(match object.namespace() {
        Some(namespace) => Api::namespaced_with(client.clone(), &namespace, &resource),
        None => Api::all_with(client.clone(), &resource),
    })
}

/// Checks that the cluster has the Prometheus Operator CRDs if any of the objects needs them.
///
/// # Errors
/// If the CRDs are missing. The error names the first object that needs them.
pub(super) async fn check_kinds(client: &Client, objects: &[DynamicObject]) -> anyhow::Result<()> {
    const OPERATOR: &str = "monitoring.coreos.com";
    let needs_operator = |object: &&DynamicObject| {
        object
            .types
            .as_ref()
            .is_some_and(|types| types.api_version.starts_with(OPERATOR))
    };
    let Some(object) = objects.iter().find(needs_operator) else {
        return Ok(());
    };

    let groups = client.list_api_groups().await.map_err(api_error)?;
    if !groups.groups.iter().any(|group| group.name == OPERATOR) {
        bail!(
            "cannot create {}, because the cluster has no Prometheus Operator: install it first, or set \
             prometheus.serviceMonitor.enabled=false,prometheus.prometheusRule.enabled=false",
            describe(object)
        );
    }
    Ok(())
}

/// Creates or changes an object by server-side apply. With `dry_run`, only finds out what would change.
///
/// # Errors
/// If Kubernetes rejects the object.
pub(super) async fn apply(
    client: &Client,
    object: &DynamicObject,
    dry_run: bool,
) -> anyhow::Result<Change> {
    let api = api(client, object)?;
    let name = object.name_any();
    let with_context =
        |error| api_error(error).context(format!("cannot apply {}", describe(object)));

    let current = api.get_opt(&name).await.map_err(with_context)?;
    let Some(current) = current else {
        // In a dry run, report a new object as created without sending it to Kubernetes, which
        // would reject it if its namespace does not exist yet.
        if !dry_run {
            patch(&api, object, false).await.map_err(with_context)?;
        }
        return Ok(Change::Created);
    };

    let patched = patch(&api, object, dry_run).await.map_err(with_context)?;
    let is_same = current.data == patched.data
        && current.metadata.labels == patched.metadata.labels
        && current.metadata.annotations == patched.metadata.annotations;
    Ok(if is_same {
        Change::Unchanged
    } else {
        Change::Changed
    })
}

async fn patch(
    api: &Api<DynamicObject>,
    object: &DynamicObject,
    dry_run: bool,
) -> Result<DynamicObject, Error> {
    let params = PatchParams {
        dry_run,
        ..PatchParams::apply(FIELD_MANAGER).force()
    };
    api.patch(&object.name_any(), &params, &Patch::Apply(object))
        .await
}

/// Returns whether the cluster contains an object with the kind and name of `object`.
///
/// # Errors
/// If Kubernetes refuses the request.
pub(super) async fn exists(client: &Client, object: &DynamicObject) -> anyhow::Result<bool> {
    Ok(api(client, object)?
        .get_metadata_opt(&object.name_any())
        .await
        .map_err(api_error)?
        .is_some())
}

/// Fetches the current version of `object` from the cluster, or `None` if it does not exist.
///
/// # Errors
/// If Kubernetes refuses the request.
pub(super) async fn get(
    client: &Client,
    object: &DynamicObject,
) -> anyhow::Result<Option<DynamicObject>> {
    api(client, object)?
        .get_opt(&object.name_any())
        .await
        .map_err(api_error)
}

/// Deletes an object and its dependents, and waits until it is gone. Returns whether it existed.
///
/// # Errors
/// If Kubernetes refuses the request, or the object still exists at the deadline.
pub(super) async fn delete(
    client: &Client,
    object: &DynamicObject,
    deadline: Instant,
) -> anyhow::Result<bool> {
    let api = api(client, object)?;
    let name = object.name_any();
    let with_context =
        |error| api_error(error).context(format!("cannot delete {}", describe(object)));
    let params = DeleteParams {
        propagation_policy: Some(PropagationPolicy::Foreground),
        ..DeleteParams::default()
    };

    let deletion = api.delete_opt(&name, &params).await.map_err(with_context)?;
    if deletion.is_none() {
        return Ok(false);
    }

    while api
        .get_metadata_opt(&name)
        .await
        .map_err(with_context)?
        .is_some()
    {
        if Instant::now() >= deadline {
            bail!(
                "{} is being deleted, but still exists; run the command again to continue",
                describe(object)
            );
        }
        sleep(POLL_INTERVAL).await;
        unblock_deletion(client, object).await?;
    }
    Ok(true)
}

/// Removes what can hold up the deletion of an object: pods on unresponsive nodes, proxies that
/// are draining connections, and the finalizer of an empty namespace.
async fn unblock_deletion(client: &Client, object: &DynamicObject) -> anyhow::Result<()> {
    let name = object.name_any();
    if let Some(namespace) = object.namespace() {
        release_lost_pods(client, &namespace).await?;
        if name == PROXY {
            cut_proxy_drains_short(client, &namespace).await?;
        }
    } else if is_kind(object, "Namespace") {
        release_lost_pods(client, &name).await?;
        release_namespace(client, &name).await?;
    }
    Ok(())
}

/// Finalizes an empty namespace whose deletion waits for an aggregated API such as metrics-server.
///
/// The pods of such an API have no network without Landbridge, and Landbridge cannot be installed again while its
/// namespace is being deleted.
async fn release_namespace(client: &Client, name: &str) -> anyhow::Result<()> {
    let namespaces = Api::<Namespace>::all(client.clone());
    let namespace = namespaces.get_opt(name).await.map_err(api_error)?;
    let Some(mut namespace) = namespace.filter(waits_for_discovery_only) else {
        return Ok(());
    };

    let finalizers = namespace
        .spec
        .get_or_insert_default()
        .finalizers
        .get_or_insert_default();
    finalizers.retain(|finalizer| finalizer != "kubernetes");
    match namespaces
        .replace_subresource("finalize", name, &PostParams::default(), &namespace)
        .await
    {
        // Ignore a namespace that was deleted or modified concurrently. The caller polls again.
        Err(Error::Api(status)) if [404, 409].contains(&status.code) => Ok(()),
        outcome => outcome.map(drop).map_err(api_error),
    }
}

fn waits_for_discovery_only(namespace: &Namespace) -> bool {
    let conditions = namespace
        .status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten());
    let reasons = conditions.filter(|condition| condition.status != "False");
    reasons
        .map(|condition| condition.type_.as_str())
        .eq(["NamespaceDeletionDiscoveryFailure"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_empty_namespace_is_released() {
        let is_released = |discovery: &str, content: &str| {
            let conditions = json!([
                {"type": "NamespaceDeletionDiscoveryFailure", "status": discovery},
                {"type": "NamespaceContentRemaining", "status": content},
            ]);
            let namespace = json!({"metadata": {}, "status": {"conditions": conditions}});
            waits_for_discovery_only(&serde_json::from_value(namespace).unwrap())
        };
        assert!(is_released("True", "False"));
        assert!(!is_released("True", "True") && !is_released("False", "False"));
    }
}
