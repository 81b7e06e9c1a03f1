//! Manages the `fq` qdiscs that enforce the egress bandwidth limits of pods, and reports the state
//! of these qdiscs and of XDP on the node's uplinks.

use std::collections::BTreeMap;

use landbridge_daemon::chain;
use landbridge_kvstore_schema::UplinkReport;
use tracing::{info, warn};

use super::DatapathWriter;
use crate::host::netlink::FairQueueError;
use crate::host::node_network::WIREGUARD_INTERFACE;

/// The state of the `fq` qdiscs that enforce the egress bandwidth limits of pods (pacing).
pub(super) struct Queues {
    /// Whether `fq` qdiscs should enforce the egress bandwidth limits of new pods.
    is_enabled: bool,
    /// The result of installing the `fq` qdisc on each interface, or `None` before the first check.
    interfaces: Option<BTreeMap<String, Result<(), FairQueueError>>>,
}

impl Queues {
    pub(super) const fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            interfaces: None,
        }
    }
}

impl DatapathWriter {
    /// Whether the `fq` qdiscs can enforce the egress bandwidth limit of a new pod. Otherwise the
    /// CNI plugin has to set up the limit.
    pub(crate) fn can_pace(&self) -> bool {
        self.queues.is_enabled
            && self
                .queues
                .interfaces
                .as_ref()
                .is_some_and(|all| all.values().all(Result::is_ok))
    }

    /// Installs the `fq` qdisc on the uplinks and the WireGuard interface while pacing is enabled or
    /// paced pods remain. Otherwise removes the qdisc.
    pub(crate) async fn check_queues(&mut self, has_paced_pods: bool) {
        let is_needed = self.queues.is_enabled || has_paced_pods;
        let previous_states = self.queues.interfaces.replace(BTreeMap::new());
        if is_needed {
            self.install_fair_queues(&previous_states.unwrap_or_default())
                .await;
            return;
        }

        // Remove the `fq` qdiscs if any may be installed. Assume so on the first call after
        // startup, because a previous agent process may have left some behind.
        let may_be_installed = previous_states.is_none_or(|states| !states.is_empty());
        if may_be_installed && let Err(error) = self.netlink.remove_fair_queues().await {
            warn!(
                error = chain(&error),
                "cannot remove the queueing disciplines for pacing"
            );
        }
    }

    /// Installs the `fq` qdisc on each uplink and on the WireGuard interface, and records the
    /// results. A success or failure is logged only if it is new compared with `previous_states`.
    async fn install_fair_queues(
        &mut self,
        previous_states: &BTreeMap<String, Result<(), FairQueueError>>,
    ) {
        // Do not try to install the `fq` qdisc again if the kernel lacks it, because every attempt
        // would discard the packets that are queued on the interface.
        let is_unsupported = previous_states
            .values()
            .any(|state| matches!(state, Err(FairQueueError::Unsupported)));

        // The `fq` qdisc limits bandwidth by holding each packet until its departure timestamp.
        // WireGuard clears that timestamp, so its interface needs its own `fq`.
        let wireguard = self
            .netlink
            .interface(WIREGUARD_INTERFACE)
            .await
            .ok()
            .flatten();
        let uplinks = self
            .uplinks
            .iter()
            .map(|uplink| (uplink.name.as_str(), uplink.index));

        for (interface, index) in
            uplinks.chain(wireguard.map(|link| (WIREGUARD_INTERFACE, link.index)))
        {
            let state = if is_unsupported {
                Err(FairQueueError::Unsupported)
            } else {
                self.netlink.set_fair_queue(index).await
            };
            match (&state, previous_states.get(interface)) {
                (Ok(()), None | Some(Err(_))) => info!(interface, "interface has fq for pacing"),
                (Err(error), None | Some(Ok(()))) => {
                    warn!(
                        interface,
                        reason = chain(error),
                        "pacing is unavailable, so new pods are limited by a token bucket"
                    );
                }
                _ => {}
            }
            self.queues
                .interfaces
                .get_or_insert_default()
                .insert(interface.to_owned(), state);
        }
    }

    pub(super) fn uplink_reports(&self) -> BTreeMap<String, UplinkReport> {
        let mut reports: BTreeMap<String, UplinkReport> = BTreeMap::new();
        for (name, state) in self.maps.datapath.xdp() {
            reports.entry(name.clone()).or_default().xdp =
                Some(state.clone().map_err(|refusal| refusal.to_string()));
        }
        for (name, state) in self
            .queues
            .interfaces
            .iter()
            .flatten()
            .filter(|(name, _)| *name != WIREGUARD_INTERFACE)
        {
            reports.entry(name.clone()).or_default().pacing =
                Some(state.as_ref().copied().map_err(|error| chain(error)));
        }
        reports
    }
}
