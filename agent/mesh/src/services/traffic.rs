//! Evaluates drains and traffic shifts to find how much of their normal traffic the backends of
//! each cluster, node and service currently receive.
//!
//! | decided by | record | applies to |
//! |---|---|---|
//! | the cluster of a backend | its [`Drains`] | its own backends |
//! | this cluster | [`ClientTraffic`] | the clients of this cluster |

use std::collections::{BTreeMap, BTreeSet};

use landbridge_kvstore_schema::{
    ClientTraffic, ClusterName, Drains, NamespacedName, ObjectName, Ramp, TrafficRecords,
};

/// The interval at which gradual drains and traffic shifts update the backend weights. Updates are
/// batched because each recomputes all services, and a peer may publish thousands of gradual
/// changes.
const STEP_MILLIS: i64 = 250;

#[derive(Clone, Debug, Default)]
pub(crate) struct Traffic {
    /// The store records that drain clusters, nodes or services, or shift traffic between clusters.
    /// Clusters that drain nothing are omitted.
    records: TrafficRecords,
    /// The pairs of service and cluster whose backends are treated as gone during a failover drill.
    withdrawn: BTreeSet<(NamespacedName, ClusterName)>,
    /// The current time, in milliseconds since 1970.
    now: i64,
    next_change: Option<i64>,
}

impl Traffic {
    pub(crate) fn set_drains(&mut self, cluster: &ClusterName, drains: Drains) {
        if drains.is_empty() {
            self.records.drains.remove(cluster);
        } else {
            self.records.drains.insert(cluster.clone(), drains);
        }
        self.find_next_change();
    }

    pub(crate) fn set_clients(&mut self, clients: ClientTraffic) {
        self.records.clients = clients;
        self.find_next_change();
    }

    /// Sets the services and clusters whose backends a failover drill withdraws. Returns whether
    /// the set has changed.
    pub(crate) fn set_withdrawn(
        &mut self,
        withdrawn: BTreeSet<(NamespacedName, ClusterName)>,
    ) -> bool {
        std::mem::replace(&mut self.withdrawn, withdrawn) != self.withdrawn
    }

    pub(crate) fn is_withdrawn(&self, service: &NamespacedName, cluster: &ClusterName) -> bool {
        self.withdrawn
            .iter()
            .any(|withdrawn| (&withdrawn.0, &withdrawn.1) == (service, cluster))
    }

    /// Sets the current time in milliseconds since 1970. Returns whether the distribution of
    /// traffic may have changed.
    pub(crate) fn set_time(&mut self, now: i64) -> bool {
        // Recompute the backend weights if the next step of a gradual traffic shift is due, or if
        // the clock was set back, which may undo earlier steps.
        let is_due = self.next_change.is_some_and(|next| next <= now)
            || (now < self.now && self.ramps().next().is_some());
        self.now = now;
        if is_due {
            self.find_next_change();
        }
        is_due
    }

    pub(crate) const fn records(&self) -> &TrafficRecords {
        &self.records
    }

    /// Returns the time at which drains and traffic shifts are evaluated, in Unix milliseconds.
    pub(crate) const fn now(&self) -> i64 {
        self.now
    }

    /// Returns when the distribution of traffic changes next, in milliseconds since 1970.
    pub(crate) const fn next_change(&self) -> Option<i64> {
        self.next_change
    }

    /// Returns the fraction of their normal traffic that a service's backends on a node receive,
    /// from 0 (fully drained) to [`Ramp::ALL`].
    pub(crate) fn share(
        &self,
        service: &NamespacedName,
        cluster: &ClusterName,
        node: Option<&ObjectName>,
    ) -> u32 {
        self.records.share(service, cluster, node, self.now)
    }

    /// Whether a drain forces the removal of a service's backends on a node, even if they are the
    /// service's last backends.
    pub(crate) fn removes(
        &self,
        service: &NamespacedName,
        cluster: &ClusterName,
        node: Option<&ObjectName>,
    ) -> bool {
        self.records.removes(service, cluster, node, self.now)
    }

    /// Returns a cluster in which a forced drain keeps clients from using backends of `service`,
    /// even as a last resort. Returns `None` if there is no such cluster.
    pub(crate) fn removed_in(&self, service: &NamespacedName) -> Option<&ClusterName> {
        let removes = |drains: &Drains| {
            let mut nodes = drains.forced_on_nodes.keys().map(Some).chain([None]);
            nodes.any(|node| drains.removes(service, node, self.now))
        };
        let mut all_drains = self
            .records
            .drains
            .iter()
            .chain(&self.records.clients.peers);
        all_drains
            .find(|(_, drains)| removes(drains))
            .map(|(cluster, _)| cluster)
    }

    /// Returns the fraction of its normal traffic that a node receives, considering only node
    /// drains.
    pub(crate) fn node_share(&self, cluster: &ClusterName, node: &ObjectName) -> u32 {
        let ramps = self
            .records
            .drains_of(cluster)
            .filter_map(|drains| drains.nodes.get(node));
        ramps
            .map(|ramp| ramp.at(self.now))
            .min()
            .unwrap_or(Ramp::ALL)
    }

    /// Returns the cluster weights that override the weights configured on the service.
    pub(crate) fn weights(&self, service: &NamespacedName) -> Option<BTreeMap<ClusterName, u32>> {
        let weights = self.records.clients.weights.get(service)?.iter();
        Some(
            weights
                .map(|(cluster, ramp)| (cluster.clone(), ramp.at(self.now)))
                .collect(),
        )
    }

    fn ramps(&self) -> impl Iterator<Item = &Ramp> {
        self.records
            .drains
            .values()
            .flat_map(Drains::ramps)
            .chain(self.records.clients.ramps())
    }

    fn find_next_change(&mut self) {
        let next = self
            .ramps()
            .filter_map(|ramp| ramp.next_change(self.now))
            .min();
        self.next_change =
            next.map(|next| next.saturating_add(STEP_MILLIS - 1) / STEP_MILLIS * STEP_MILLIS);
    }
}
