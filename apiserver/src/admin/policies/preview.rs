//! Implements `clusterctl policy preview`: converts policy files to store records, and asks each
//! agent how these policies would change the verdicts for its traffic.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::stream::{self, StreamExt as _};
use landbridge_api::policies::node_policies_client::NodePoliciesClient;
use landbridge_api::policies::{
    Change, NodePreviewRequest, PolicyRecord, PreviewRequest, PreviewResponse,
};
use landbridge_kvstore_schema::LandbridgeRecord as _;
use landbridge_objects::source::PolicyManifests;
use landbridge_objects::{Objects, Warnings};
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::admin::AdminContext;
use crate::admin::error::AdminError;
use crate::publish::{ClusterFacts, cluster_facts, policy_records, published_records};

/// Maximum number of concurrent calls to agents.
const PARALLEL_CALLS: usize = 256;
/// Maximum number of traffic changes that a policy preview lists. Further changes are only counted.
const MAX_CHANGES: usize = 1000;

impl AdminContext {
    /// Asks the agents of all nodes which traffic would be affected by applying or deleting the
    /// policies in the request, and merges their responses.
    pub(super) async fn preview(&self, request: PreviewRequest) -> Result<PreviewResponse, Status> {
        let objects = self.objects.borrow().clone().ok_or(AdminError::Starting)?;
        let facts = cluster_facts(&self.config);
        let nodes: Vec<_> = objects.nodes.keys().map(ToString::to_string).collect();
        let changed = spawn_blocking(move || changed_records(&request, &objects, &facts)).await;
        let (request, warnings) = changed
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(Status::invalid_argument)?;

        let request = &request;
        let ask_agent = |node: String| async move {
            let call = |agent| async move {
                NodePoliciesClient::new(agent)
                    .preview(request.clone())
                    .await
            };
            let response = self.call_agent(&node, call).await;
            response
                .map(tonic::Response::into_inner)
                .map_err(|status| format!("{node}: {}", status.message()))
        };
        let responses = stream::iter(nodes)
            .map(ask_agent)
            .buffer_unordered(PARALLEL_CALLS)
            .collect()
            .await;
        Ok(merged(responses, warnings))
    }
}

/// Returns the policy records that the previewed change would write to the store or delete from it,
/// and warnings about the policies. A record without a value stands for a deletion.
fn changed_records(
    request: &PreviewRequest,
    objects: &Objects,
    facts: &ClusterFacts,
) -> Result<(NodePreviewRequest, Vec<String>), String> {
    let manifests = PolicyManifests::of_files(&request.files);
    if let Some(part) = manifests.unreadable.first() {
        return Err(format!("{}: {}", part.file, part.message));
    }
    if manifests.policies.is_empty() {
        return Err("the files have no network policy".to_owned());
    }

    let cluster = &facts.origin.keyspace.cluster;
    let mut records = BTreeMap::new();
    let mut warnings = Vec::new();
    for manifest in &manifests.policies {
        let id = &manifest.id;
        let mut parse_warnings = Warnings::new();
        let policy = manifest
            .read(&manifest.object, &mut parse_warnings)
            .map_err(|error| format!("{id}: {error}"))?;

        // Mark all records of the policy's current version as deleted. The records of the new
        // version overwrite these deletions below.
        let existing = objects.policies.get(&policy.name);
        if let Some(old_policy) = existing {
            for (name, _) in policy_records(old_policy, cluster) {
                records.insert(name, None);
            }
        }
        if request.delete {
            if existing.is_none() {
                warnings.push(format!("cluster {cluster} has no {id}"));
            }
            continue;
        }

        warnings.extend(
            parse_warnings
                .iter()
                .map(|warning| format!("{id}: {warning}")),
        );
        for (name, record) in published_records(&policy, objects, facts, &mut warnings) {
            warnings.extend(record.pod_labels.iter().map(|label| {
                format!("{id} selects by the label {label}, which nodes know only while a policy uses it; the result may be wrong")
            }));
            records.insert(name, Some(record.encode()));
        }
    }

    let records = records.into_iter().map(|(name, value)| PolicyRecord {
        name: name.to_string(),
        value,
    });
    Ok((
        NodePreviewRequest {
            records: records.collect(),
        },
        warnings,
    ))
}

/// Merges the policy previews of all nodes, adding up the connections of identical changes. Changes
/// that would drop traffic are listed first. A node that failed is listed in `missing_nodes`.
fn merged(
    responses: Vec<Result<PreviewResponse, String>>,
    warnings: Vec<String>,
) -> PreviewResponse {
    let mut total = PreviewResponse::default();
    let mut changes = BTreeMap::<_, Change>::new();
    let mut warnings = BTreeSet::from_iter(warnings);

    for response in responses {
        let response = match response {
            Ok(response) => response,
            Err(reason) => {
                total.missing_nodes.push(reason);
                continue;
            }
        };

        total.connections += response.connections;
        total.is_incomplete |= response.is_incomplete;
        // Each node reports how far back its recorded flows reach. Keep the shortest of these
        // periods, ignoring nodes that have no flows.
        total.period_millis = [total.period_millis, response.period_millis]
            .into_iter()
            .filter(|millis| *millis > 0)
            .min()
            .unwrap_or(0);
        warnings.extend(response.warnings);

        for change in response.changes {
            let Change {
                effect,
                direction,
                client,
                server,
                port,
                query,
                request,
                policies,
                connections,
            } = change.clone();
            // Sort the changes that would drop traffic first (`false` before `true`), so that they
            // are still shown if the list is truncated.
            let is_not_dropped = effect != "dropped";
            let key = (
                is_not_dropped,
                effect,
                client,
                server,
                port,
                query,
                request,
                direction,
                policies,
            );
            changes
                .entry(key)
                .and_modify(|merged_change| merged_change.connections += connections)
                .or_insert(change);
        }
    }

    total.missing_nodes.sort();
    let omitted = u32::try_from(changes.len().saturating_sub(MAX_CHANGES)).unwrap_or(u32::MAX);
    PreviewResponse {
        changes: changes.into_values().take(MAX_CHANGES).collect(),
        omitted,
        warnings: warnings.into_iter().collect(),
        ..total
    }
}
