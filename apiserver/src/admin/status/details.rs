//! Gets the complete reports of the nodes of which the store has only a summary.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream;
use landbridge_api::reports::GetRequest;
use landbridge_api::reports::reports_client::ReportsClient;
use landbridge_kvstore_schema::{LandbridgeRecord as _, NodeReport, ObjectName};
use tokio::time::sleep;

use crate::agents::AgentConnections;

/// How long the agents together may take. The status of a cluster with a dead node takes this long
/// until that node's report has expired, so the time is short.
const BASE_TIMEOUT: Duration = Duration::from_secs(1);
/// The additional time for each node, which covers a TLS handshake and decoding the report.
const TIMEOUT_PER_NODE: Duration = Duration::from_millis(1);
const MAX_CONCURRENT_CALLS: usize = 256;

/// Replaces each summary in `reports` with the complete report. A summary stays if its agent does
/// not respond in time, and the status then says so.
pub(in crate::admin) async fn add_details(
    agents: &AgentConnections,
    reports: &mut BTreeMap<ObjectName, NodeReport>,
) {
    let summaries = reports.iter().filter(|(_, report)| report.is_summary);
    let nodes: Vec<ObjectName> = summaries.map(|(node, _)| node.clone()).collect();
    let node_count = u32::try_from(nodes.len()).unwrap_or(u32::MAX);

    let calls = stream::iter(nodes).map(|node| async move {
        let report = fetch(agents, &node).await?;
        Some((node, report))
    });
    let results: Vec<_> = calls
        .buffer_unordered(MAX_CONCURRENT_CALLS)
        .take_until(sleep(BASE_TIMEOUT + TIMEOUT_PER_NODE * node_count))
        .collect()
        .await;

    reports.extend(results.into_iter().flatten());
}

async fn fetch(agents: &AgentConnections, node: &ObjectName) -> Option<NodeReport> {
    let mut client = ReportsClient::new(agents.channel(node).ok()?);
    let response = client.get(GetRequest {}).await.ok()?.into_inner();

    NodeReport::decode(&NodeReport::key(node).to_string(), &response.report).ok()
}
