//! Sums up where a node can send the connections of a service. BGP tells that to routers, which
//! choose between the clusters that announce the same address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use landbridge_bpf_maps::ServiceKey;

use super::backend_selection::{Candidates, Location};
use crate::ServiceSpec;

/// Where new connections go. Later variants are better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    /// There is no backend.
    Nowhere,
    /// All backends are on nodes that do not answer the health probes.
    Unreachable,
    /// All connections go to other clusters.
    OtherClusters,
    /// Some or all connections stay in this cluster.
    ThisCluster,
}

/// The reach of a service in both IP families. If it has frontends in only one, both are the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceReach {
    ipv4: Reach,
    ipv6: Reach,
    /// Whether the service asks for direct server return, but some of its backends need SNAT.
    pub(crate) has_snat_fallback: bool,
}

impl ServiceReach {
    pub(crate) const BEST: Self = Self::both(Reach::ThisCluster);

    pub(crate) const fn both(reach: Reach) -> Self {
        Self {
            ipv4: reach,
            ipv6: reach,
            has_snat_fallback: false,
        }
    }

    /// Sums up the `frontends` that have been selected from the `candidates` of one service.
    pub(super) fn new(
        candidates: &Candidates<'_>,
        frontends: &BTreeMap<ServiceKey, ServiceSpec>,
    ) -> Self {
        let ipv4 = reach_in_family(candidates, frontends, true);
        let ipv6 = reach_in_family(candidates, frontends, false);

        let backends = candidates.backends.iter();
        let mut on_other_nodes = backends.filter(|backend| backend.location != Location::ThisNode);
        Self {
            ipv4: ipv4.or(ipv6).unwrap_or(Reach::ThisCluster),
            ipv6: ipv6.or(ipv4).unwrap_or(Reach::ThisCluster),
            has_snat_fallback: on_other_nodes
                .any(|backend| candidates.dsr.falls_back(backend.address)),
        }
    }

    pub(crate) const fn at(self, address: IpAddr) -> Reach {
        if address.is_ipv4() {
            self.ipv4
        } else {
            self.ipv6
        }
    }

    pub(crate) fn best(self) -> Reach {
        self.ipv4.max(self.ipv6)
    }
}

/// Returns `None` if the service has no frontend in the IP family.
fn reach_in_family(
    candidates: &Candidates<'_>,
    frontends: &BTreeMap<ServiceKey, ServiceSpec>,
    is_ipv4: bool,
) -> Option<Reach> {
    let mut specs = frontends
        .iter()
        .filter(|(key, _)| key.address.is_ipv4() == is_ipv4)
        .filter(|(key, _)| matches!(key.scope, ServiceKey::INTERNAL | ServiceKey::EXTERNAL))
        .map(|(_, spec)| spec)
        .peekable();
    specs.peek()?;

    // After a forced drain, fully drained backends are not even a last resort.
    let is_forced = candidates.backends.iter().any(|backend| backend.is_removed);
    let mut usable = candidates
        .backends
        .iter()
        .filter(|backend| backend.address.is_ipv4() == is_ipv4)
        .filter(|backend| !is_forced || backend.share > 0)
        .peekable();
    if usable.peek().is_none() {
        return Some(Reach::Nowhere);
    }
    if usable.all(|backend| backend.is_unreachable) {
        return Some(Reach::Unreachable);
    }

    let mut in_use = specs
        .flat_map(|spec| &spec.backends)
        .filter(|backend| backend.weight > 0)
        .peekable();
    let has_selection = in_use.peek().is_some();
    let is_in_peer = |cluster| {
        candidates
            .clusters
            .get(&cluster)
            .is_some_and(|member| member.is_peer)
    };

    if has_selection && in_use.all(|backend| is_in_peer(backend.cluster)) {
        Some(Reach::OtherClusters)
    } else {
        Some(Reach::ThisCluster)
    }
}
