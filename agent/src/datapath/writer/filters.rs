//! Restores the tc filters that attach the programs on kernels before Linux 6.6.
//!
//! Traffic shapers and monitoring agents delete all filters of an interface when they start or stop. Without its filters, an
//! interface has no policies and no services.

use std::collections::{BTreeMap, BTreeSet};

use landbridge_checks::{self as checks, Problem};
use tokio::task::block_in_place;
use tracing::warn;

use super::DatapathWriter;
use crate::host::netlink::{NetworkChange, Qdisc};

/// Tracks which interfaces, by index, may have lost tc filters since the last repair.
#[derive(Debug, Default)]
pub(super) struct FilterDamage {
    /// The interfaces from which a tc filter was deleted. The filter may have been Landbridge's.
    suspects: BTreeSet<u32>,
    has_missed_notifications: bool,
    /// The problem to report for each interface whose tc filters could not be restored in the last
    /// attempt.
    problems: BTreeMap<u32, Problem>,
}

impl FilterDamage {
    fn may_affect(&self, interface: u32) -> bool {
        self.has_missed_notifications
            || self.suspects.contains(&interface)
            || self.problems.contains_key(&interface)
    }
}

impl DatapathWriter {
    /// Records which interfaces may have lost their tc filters in a network change, so that the BPF
    /// programs are later attached to them again.
    pub(crate) fn suspect_filters(&mut self, change: NetworkChange) {
        if let NetworkChange::Filter(interface) = change {
            self.filter_damage.suspects.insert(interface);
        }
        self.filter_damage.has_missed_notifications |= change == NetworkChange::Unknown;
    }

    /// Returns the problems for the node report, one for each interface whose tc filters could not
    /// be restored.
    pub(crate) fn filter_problems(&self) -> impl Iterator<Item = &Problem> {
        self.filter_damage.problems.values()
    }

    /// Attaches the programs again to each interface that has lost a filter or its queueing discipline.
    ///
    /// # Errors
    /// If the interfaces cannot be listed. An interface that cannot be restored becomes a problem of the node instead.
    pub(crate) async fn repair_filters(&mut self) -> anyhow::Result<()> {
        let interfaces = self.maps.datapath.filtered_interfaces()?;
        let mut qdiscs = if interfaces.is_empty() {
            BTreeMap::new()
        } else {
            self.netlink.ingress_qdiscs().await?
        };
        let damage = std::mem::take(&mut self.filter_damage);

        for (index, interface) in interfaces {
            let foreign_qdisc = match qdiscs.remove(&index) {
                Some(qdisc) if qdisc.kind != "clsact" => Some(qdisc),
                Some(_) if !damage.may_affect(index) => continue,
                Some(_) | None => None,
            };

            if let Err(error) = self.restore_filters(&interface, index, foreign_qdisc).await {
                let text = format!(
                    "interface {interface} has lost its tc filters, and with them its policies and services: {error:#}"
                );
                let problem = Problem::new(&checks::NODE_OBJECTS, text);
                self.filter_damage.problems.insert(index, problem);
            }
        }
        Ok(())
    }

    async fn restore_filters(
        &mut self,
        interface: &str,
        index: u32,
        foreign_qdisc: Option<Qdisc>,
    ) -> anyhow::Result<()> {
        // Remove another program's `ingress` queueing discipline first. Otherwise the kernel would
        // attach our egress filters to it, and run them on received packets.
        if let Some(qdisc) = foreign_qdisc {
            warn!(
                interface,
                kind = qdisc.kind,
                "replacing another program's queueing discipline with clsact, which removes its filters"
            );
            self.netlink.remove_qdisc(index, qdisc).await?;
        }

        block_in_place(|| self.maps.datapath.restore_filters(interface, index))?;
        Ok(())
    }
}
