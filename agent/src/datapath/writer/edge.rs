//! What the interfaces need for external traffic: XDP and pacing.

use std::collections::BTreeMap;

use landbridge_daemon::chain;
use landbridge_kvstore_schema::UplinkReport;
use tracing::{info, warn};

use super::DatapathWriter;
use crate::host::netlink::FairQueueError;
use crate::host::node_network::WIREGUARD_INTERFACE;

/// The queueing disciplines for pacing.
pub(super) struct Queues {
    /// Whether new pods should be paced.
    is_enabled: bool,
    /// Whether each interface has `fq`. `None` before the first check.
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
    /// Whether the egress of a new pod is paced. Otherwise the CNI plugin limits it.
    pub(crate) fn can_pace(&self) -> bool {
        self.queues.is_enabled
            && self
                .queues
                .interfaces
                .as_ref()
                .is_some_and(|all| all.values().all(Result::is_ok))
    }

    /// Gives the uplinks and WireGuard `fq` while pacing is on, or pods from that time remain. Otherwise takes it back.
    pub(crate) async fn check_queues(&mut self, has_paced_pods: bool) {
        let is_needed = self.queues.is_enabled || has_paced_pods;
        let before = self.queues.interfaces.replace(BTreeMap::new());
        if !is_needed {
            if before.is_none_or(|before| !before.is_empty())
                && let Err(error) = self.netlink.remove_fair_queues().await
            {
                warn!(
                    error = chain(&error),
                    "queueing disciplines for pacing not removed"
                );
            }
            return;
        }
        let before = before.unwrap_or_default();
        // Each further try would empty the queues.
        let is_unsupported = before
            .values()
            .any(|state| matches!(state, Err(FairQueueError::Unsupported)));
        // WireGuard clears the departure time of a packet.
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
            match (&state, before.get(interface)) {
                (Ok(()), None | Some(Err(_))) => info!(interface, "interface has fq for pacing"),
                (Err(error), None | Some(Ok(()))) => {
                    warn!(
                        interface,
                        reason = chain(error),
                        "no pacing, new pods get a token bucket"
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
