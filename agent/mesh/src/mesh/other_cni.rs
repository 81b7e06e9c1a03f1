//! Support for nodes on which another CNI plugin runs alongside Landbridge.
//!
//! ```text
//! migration:  not moved ── the node gets its label ──► moved
//!             tunnels only                             new pods, and services
//! ```
//!
//! - On a node that is not migrated yet, Landbridge only forwards packets between the node's pods
//!   and the pods of migrated nodes.
//! - *Unmanaged* pods have no Landbridge endpoint, so no policy is enforced on them. The policies
//!   of other pods can still match them by identity.

use std::collections::BTreeSet;

use landbridge_kvstore_schema::{IpPrefix, MIGRATED_LABEL, NamespacedName};

use super::Mesh;
use crate::Problem;

/// The role of another CNI plugin that runs on the node alongside Landbridge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OtherCni {
    #[default]
    None,
    /// The other CNI provides the network of all pods until the node is migrated to Landbridge.
    Migration,
    /// Landbridge is chained behind another CNI plugin, which creates the interfaces, addresses and
    /// routes of all pods.
    Chained,
}

/// The pods on this node that have no Landbridge endpoint. A pod is reported only after two
/// consecutive checks, because a terminating pod also briefly has no endpoint.
#[derive(Clone, Debug, Default)]
pub(super) struct UnmanagedPods {
    seen: BTreeSet<NamespacedName>,
    lasting: BTreeSet<NamespacedName>,
}

impl Mesh {
    /// Whether Landbridge, rather than another CNI, sets up the network of new pods on this node.
    pub fn takes_pods(&self) -> bool {
        let label = || self.own_node()?.labels.get(MIGRATED_LABEL);
        self.settings.other_cni != OtherCni::Migration
            || label().is_some_and(|value| value == "true")
    }

    /// Whether this node translates service addresses. It does so as long as it accepts new pods
    /// or still has pods that Landbridge manages.
    pub(super) fn serves(&self) -> bool {
        self.takes_pods() || !self.observed.endpoints.is_empty()
    }

    /// Returns the service CIDRs, or no CIDRs if this node does not translate service addresses.
    pub(super) fn served_cidrs(&self) -> &[IpPrefix] {
        if self.serves() {
            &self.records.service_cidrs
        } else {
            &[]
        }
    }

    /// Looks for pods on this node that Landbridge does not manage. Call this method every few
    /// seconds. Returns whether [`Mesh::problems`] has changed.
    pub fn check_unmanaged_pods(&mut self) -> bool {
        let mut seen = BTreeSet::new();
        if self.settings.other_cni != OtherCni::None && self.takes_pods() {
            let ips_without_endpoint = self.records.own.ips().iter().filter(|(ip, _)| {
                !self
                    .observed
                    .endpoints
                    .contains_key(&ip.covered().network())
            });
            let is_on_this_node = |pod: &NamespacedName| {
                self.records
                    .pods
                    .get(pod)
                    .is_some_and(|pod| pod.node == self.local.node)
            };
            seen.extend(
                ips_without_endpoint
                    .filter_map(|(_, owner)| owner.pod())
                    .filter(is_on_this_node),
            );
        }

        let lasting = &seen & &self.observed.unmanaged.seen;
        let has_changed = lasting != self.observed.unmanaged.lasting;
        self.observed.unmanaged = UnmanagedPods { seen, lasting };
        has_changed
    }

    pub(super) fn problems_of_other_cni(&self) -> impl Iterator<Item = Problem> {
        let pods = &self.observed.unmanaged.lasting;
        let unmanaged = pods.first().map(|pod| Problem::UnmanagedPods {
            pods: pods.len(),
            example: pod.clone(),
        });
        let mode_problem = match self.settings.other_cni {
            OtherCni::Migration => Some(Problem::Migration),
            OtherCni::Chained if !self.records.prefilters.is_empty() => {
                Some(Problem::ChainedPrefilter)
            }
            OtherCni::Chained | OtherCni::None => None,
        };
        unmanaged.into_iter().chain(mode_problem)
    }
}
