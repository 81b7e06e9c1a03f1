//! Keeps this node's Gateway endpoints in sync with the cluster's Gateways, and reports the
//! endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landbridge_checks::{self as checks, Problem};
use landbridge_kvstore_schema::{NamespacedName, NodeGateways};
use tokio::time::Instant;
use tracing::warn;

use super::{AUDIT_INTERVAL, Reconciler, send_if_changed};
use crate::datapath::proxy::ProxyKeeper;

/// How long the endpoint of a deleted Gateway stays at least. The proxy needs it to reset the
/// connections of the Gateway's clients, which would otherwise wait for their own timeouts.
const RESET_PERIOD: Duration = Duration::from_secs(2);

/// The timers for retrying a failed update of the Gateway endpoints, and for removing the endpoints
/// of deleted Gateways.
pub(super) struct GatewayTimers {
    /// The earliest time at which a failed update of the Gateway endpoints is retried.
    retry_at: Instant,
    /// The earliest time at which the network endpoint of each deleted Gateway may be removed from
    /// this node. The delay lets the proxy reset the Gateway's connections.
    removals: BTreeMap<NamespacedName, Instant>,
}

impl GatewayTimers {
    pub(super) fn new() -> Self {
        Self {
            retry_at: Instant::now(),
            removals: BTreeMap::new(),
        }
    }
}

impl Reconciler {
    /// Deletes the endpoints of Gateways if the proxy has a new network namespace. Their interfaces were in the old one.
    pub(super) async fn forget_old_gateways(&mut self) -> anyhow::Result<()> {
        let are_kept = self
            .proxy
            .as_ref()
            .is_some_and(|proxy| !proxy.is_namespace_new());
        self.endpoints
            .retain_gateways(|_| are_kept, None, &mut self.datapath)
            .await
    }

    /// Creates and deletes this node's Gateway endpoints to match the cluster's Gateways. Failures
    /// are added to the node's status report, and are retried after a delay.
    pub(super) async fn follow_gateways(&mut self) {
        let is_due = self.progress.is_running()
            && self.mesh.is_complete()
            && Instant::now() >= self.gateway_timers.retry_at;
        if !is_due {
            return;
        }

        let closing = self.closing_gateways();
        let Some(proxy) = &self.proxy else {
            return;
        };
        let followed = self.endpoints.follow_gateways(
            &self.mesh,
            &closing,
            proxy.namespace(),
            &mut self.datapath,
        );
        let failures = Box::pin(followed).await.unwrap_or_else(|error| {
            let error = format!("{error:#}");
            warn!(error, "Gateways not updated, retrying");
            self.gateway_timers.retry_at = Instant::now() + AUDIT_INTERVAL / 2;
            vec![error]
        });
        self.gateway_problems = failures
            .into_iter()
            .map(|text| Problem::new(&checks::NODE_OBJECTS, text))
            .collect();
        self.update_endpoints();
    }

    /// Returns the deleted Gateways whose connections the proxy may still be resetting.
    fn closing_gateways(&mut self) -> BTreeSet<NamespacedName> {
        let now = Instant::now();
        let desired_gateways = &self.mesh.routing().gateways;

        let mut removed = self.endpoints.gateways(&self.datapath);
        removed.retain(|name, _| !desired_gateways.contains_key(name));
        self.gateway_timers
            .removals
            .retain(|name, _| removed.contains_key(name));

        let mut closing = BTreeSet::new();
        for name in removed.into_keys() {
            let deadline = self
                .gateway_timers
                .removals
                .entry(name.clone())
                .or_insert(now + RESET_PERIOD);
            if now < *deadline {
                closing.insert(name);
            }
        }
        closing
    }

    pub(super) fn report_gateways(&self) {
        if self.progress.is_running() && self.mesh.is_complete() {
            let mut addresses = self.endpoints.gateways(&self.datapath);
            addresses.retain(|name, _| !self.gateway_timers.removals.contains_key(name));

            let is_ready =
                !addresses.is_empty() && self.proxy.as_ref().is_some_and(ProxyKeeper::is_alive);
            send_if_changed(
                &self.plan.gateways,
                Some(NodeGateways {
                    addresses,
                    is_ready,
                }),
            );
        }
    }
}
