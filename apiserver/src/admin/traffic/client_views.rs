//! Reports back to each peer cluster that drains its backends: how this cluster's clients are
//! affected, and which local nodes have applied the drains.
//!
//! ```text
//! copy of the peer's Drains ─┬─► ClientView ─► landbridge/shared/clients/<peer> ─► the peer's status, and its guard
//! reports of the nodes ──────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landbridge_daemon::chain;
use landbridge_kvstore_schema::{
    AppliedDrains, ClientView, ClusterName, DrainedPart, Drains, LandbridgeRecord, NamespacedName,
    NodeReport, ObjectName,
};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::last_backends::{Part, ServiceState, last_backends};
use crate::admin::AdminContext;
use crate::admin::error::AdminError;
use crate::admin::status::collect::reports;
use crate::store::has_record;

/// How often to check which local nodes have applied a peer cluster's drains, while any exist.
const INTERVAL: Duration = Duration::from_millis(500);
/// After updating the drain reports for peers, pause for this multiple of the time that the update
/// took, up to [`MAX_PAUSE`], so that a peer cannot keep the apiserver busy.
const PAUSE_RATIO: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// Before draining backends, a peer cluster asks how this cluster's clients would be affected. This
/// is the maximum number of such proposals that are answered per peer.
const MAX_PROPOSALS: usize = 32;
/// The maximum number of services to list when warning a peer cluster that its proposed drain would
/// leave them without backends. Draining with `--force` applies only to the listed services.
const MAX_SERVICES: usize = 1000;

/// Publishes the `ClientView` records, which tell peers how their drains affect local clients,
/// while this replica is the publisher. Runs until the future is dropped.
pub(crate) async fn publish_client_views(context: Arc<AdminContext>) {
    let mut copies = context.records.peer_drains.clone();
    // Update at least once, even if no peer is draining, to delete outdated drain reports that an
    // earlier apiserver process left in the store.
    let mut may_have_views = true;
    loop {
        let begin = Instant::now();
        copies.mark_unchanged();
        if !*context.is_publisher.borrow() {
            may_have_views = true;
        } else if may_have_views || has_record(&copies, |drains| !drains.is_empty()) {
            let updated = context.update_client_views().await;
            may_have_views = updated
                .inspect_err(|error| {
                    warn!(error = chain(error), "cannot confirm the drains of peers");
                })
                .unwrap_or(true);
        }

        sleep((begin.elapsed() * PAUSE_RATIO).min(MAX_PAUSE)).await;
        tokio::select! {
            Ok(()) = copies.changed() => {}
            () = sleep(INTERVAL) => {}
        }
    }
}

impl AdminContext {
    /// Writes a `ClientView` record for each peer with drains, and deletes the records for other
    /// peers. The record tells the peer which local nodes have applied its drains, and which
    /// services depend on backends that it proposes to drain. Returns whether any such record is
    /// left.
    async fn update_client_views(&self) -> Result<bool, AdminError> {
        let mut stored_views: BTreeMap<ClusterName, ClientView> =
            self.list_records(&ClientView::prefix()).await?;
        let mut drains: BTreeMap<ClusterName, Drains> =
            self.list_records(&Drains::copies()).await?;
        drains.retain(|_, drains| !drains.is_empty());

        let nodes = self
            .records
            .nodes
            .borrow()
            .clone()
            .ok_or(AdminError::Starting)?;
        // Read the nodes' reports, which say which drains each node has applied. Malformed reports
        // are ignored here, because the cluster status lists them.
        let reports = if drains.is_empty() {
            BTreeMap::new()
        } else {
            reports(&self.store, &mut Vec::new()).await?
        };

        // Load the services and their backends at most once, and only if the effect of a peer's
        // proposed drain has to be computed.
        let mut state = None;
        for (peer, drains) in &drains {
            let old_view = stored_views.remove(peer);
            let mut view = confirmations(
                peer,
                drains.generation,
                nodes.records.keys(),
                &reports,
                |applied| applied.generation,
            );

            // List the services that would have no backends left if the peer cluster carried out
            // the drains that it proposes. Reuse the previous list until the peer changes its
            // drains or proposals.
            if let Some(old_view) = old_view
                .as_ref()
                .filter(|old_view| old_view.generation == drains.generation)
            {
                view.last_backends.clone_from(&old_view.last_backends);
                view.is_incomplete = old_view.is_incomplete;
            } else if !drains.proposals.is_empty() {
                let state = match &mut state {
                    Some(state) => state,
                    none => none.insert(self.service_state().await?),
                };
                view.last_backends = answer_proposals(state, peer, drains);
                view.is_incomplete = !state.knows_all_failures;
            }

            if old_view.as_ref() != Some(&view) {
                self.publishers_store
                    .put(&ClientView::key(peer).to_string(), view.encode(), None)
                    .await?;
            }
        }

        for peer in stored_views.keys() {
            self.publishers_store
                .delete(&ClientView::key(peer).to_string())
                .await?;
        }
        Ok(!drains.is_empty())
    }
}

/// Returns, for each drain that `peer` proposes, the services that would lose their last backends.
fn answer_proposals(
    state: &ServiceState,
    peer: &ClusterName,
    drains: &Drains,
) -> BTreeMap<DrainedPart, BTreeSet<NamespacedName>> {
    let mut answers = BTreeMap::new();
    for part in drains.proposals.keys().take(MAX_PROPOSALS) {
        let services = last_backends(state, &Part::new(peer.clone(), part.clone()));
        answers.insert(
            part.clone(),
            services.into_iter().take(MAX_SERVICES).collect(),
        );
    }
    answers
}

/// Returns which of `nodes` have not yet applied the drains of `cluster`, and which services still
/// use drained backends as a last resort.
///
/// `generation` is the current version of the cluster's drain record. `applied` reads the version
/// that a node has applied from the node's report.
pub(in crate::admin) fn confirmations<'a>(
    cluster: &ClusterName,
    generation: i64,
    nodes: impl Iterator<Item = &'a ObjectName>,
    reports: &BTreeMap<ObjectName, NodeReport>,
    applied: impl Fn(&AppliedDrains) -> i64,
) -> ClientView {
    let mut view = ClientView {
        generation,
        ..ClientView::default()
    };
    // Sort lagging nodes by the version they have applied, so that truncation keeps the nodes that
    // are furthest behind. Nodes without a report sort first.
    let mut lagging_nodes = BTreeSet::new();
    for node in nodes {
        let Some(report) = reports.get(node) else {
            lagging_nodes.insert((None, node));
            continue;
        };

        let drains = report.drains.get(cluster);
        let applied_generation = drains.map_or(0, &applied);
        if applied_generation < generation {
            lagging_nodes.insert((Some(applied_generation), node));
        }

        let Some(drains) = drains else { continue };
        for (part, services) in &drains.last_resort {
            let listed_services = view.last_resort.entry(part.clone()).or_default();
            let space_left = ClientView::MAX_NODES.saturating_sub(listed_services.len());
            listed_services.extend(services.iter().take(space_left).cloned());
        }
    }

    view.behind = lagging_nodes
        .into_iter()
        .take(ClientView::MAX_NODES)
        .map(|(applied_generation, node)| (node.clone(), applied_generation))
        .collect();
    view
}
