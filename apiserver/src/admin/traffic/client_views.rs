//! Tells each peer what its drains mean for the clients of this cluster, and which nodes have applied them.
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
    AppliedDrains, ClientView, ClusterName, Drains, LandbridgeRecord, NodeReport, ObjectName,
};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::last_backends::{Part, last_backends};
use crate::admin::AdminContext;
use crate::admin::error::AdminError;
use crate::admin::status::collect::reports;
use crate::store::has_record;

/// How often the node reports are checked while a peer has drains.
const INTERVAL: Duration = Duration::from_millis(500);
/// After an update, pause for this multiple of its duration, up to [`MAX_PAUSE`], so that a peer
/// cannot keep the apiserver busy.
const PAUSE_RATIO: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of drain proposals per peer that one update answers.
const MAX_PROPOSALS: usize = 32;
/// Maximum number of services listed in the answer to a proposed drain. `--force` only applies to
/// the listed services.
const MAX_SERVICES: usize = 1000;

/// Publishes the `ClientView` records, which tell peers how their drains affect local clients,
/// while this replica is the publisher. Runs until the future is dropped.
pub(crate) async fn publish_client_views(context: Arc<AdminContext>) {
    let mut copies = context.records.peer_drains.clone();
    // A previous publisher may have left `ClientView` records in the store.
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
                    warn!(error = chain(error), "cannot answer the drains of peers");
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
    /// Writes the changed `ClientView` records, and deletes the records for peers without drains.
    /// Returns whether any such record is left.
    async fn update_client_views(&self) -> Result<bool, AdminError> {
        let mut stored: BTreeMap<ClusterName, ClientView> =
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
        // Unreadable reports are ignored here, because the cluster status lists them.
        let reports = if drains.is_empty() {
            BTreeMap::new()
        } else {
            reports(&self.store, &mut Vec::new()).await?
        };

        let mut state = None;
        for (peer, drains) in &drains {
            let old_view = stored.remove(peer);
            let mut view = confirmations(
                peer,
                drains.generation,
                nodes.records.keys(),
                &reports,
                |applied| applied.generation,
            );
            if let Some(old_view) = old_view
                .as_ref()
                .filter(|old_view| old_view.generation == drains.generation)
            {
                view.last_backends.clone_from(&old_view.last_backends);
            } else if !drains.proposals.is_empty() {
                let state = match &mut state {
                    Some(state) => state,
                    none => none.insert(self.service_state().await?),
                };
                let answers = drains.proposals.keys().take(MAX_PROPOSALS).map(|part| {
                    let services = last_backends(state, &Part::new(peer.clone(), part.clone()));
                    (
                        part.clone(),
                        services.into_iter().take(MAX_SERVICES).collect(),
                    )
                });
                view.last_backends = answers.collect();
            }

            if old_view.as_ref() != Some(&view) {
                self.publishers_store
                    .put(&ClientView::key(peer).to_string(), view.encode(), None)
                    .await?;
            }
        }

        for peer in stored.keys() {
            self.publishers_store
                .delete(&ClientView::key(peer).to_string())
                .await?;
        }
        Ok(!drains.is_empty())
    }
}

/// Returns how far `nodes` have applied the drains of `cluster`, which are at `generation`.
/// `applied` selects the generation to compare from a node's report.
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
    let mut behind = BTreeSet::new();
    for node in nodes {
        let drains = reports.get(node).map(|report| report.drains.get(cluster));
        let reached = drains.map(|drains| drains.map_or(0, &applied));
        if reached < Some(generation) {
            behind.insert((reached, node));
        }

        for (part, services) in drains
            .flatten()
            .into_iter()
            .flat_map(|drains| &drains.last_resort)
        {
            let known = view.last_resort.entry(part.clone()).or_default();
            known.extend(
                services
                    .iter()
                    .take(ClientView::MAX_NODES.saturating_sub(known.len()))
                    .cloned(),
            );
        }
    }

    view.behind = behind
        .into_iter()
        .take(ClientView::MAX_NODES)
        .map(|(reached, node)| (node.clone(), reached))
        .collect();
    view
}
