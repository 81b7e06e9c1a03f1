//! Decides how health and weights change the routes of global services and Gateways, whose
//! addresses other clusters may announce too.
//!
//! | where connections go | route |
//! |---|---|
//! | to backends in this cluster | normal, with the cluster's weight |
//! | only to other clusters | [`Preference::Forwarding`] |
//! | only to unreachable nodes | [`Preference::Unhealthy`] |
//! | nowhere | withdrawn. A Gateway still answers some requests by itself, so it is `Unhealthy` |
//!
//! Nodes change their routes at slightly different times, and the router moves connections in
//! between. So weights and `Forwarding` apply only if connections survive a move. In the last two
//! rows, there is no connection to lose.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_bgp::Preference;
use landbridge_kvstore_schema::{LocalService, NamespacedName};

use crate::services::reach::{Reach, ServiceReach};
use crate::services::{Services, ServicesInMaps};

/// The sum of the weights of all nodes in all clusters.
const TOTAL_WEIGHT: u64 = 1_000_000;

/// What the routes of one service say about its backends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServiceHealth {
    reach: ServiceReach,
    /// Whether its connections survive when a router moves them to another node.
    can_move: bool,
    /// This node's part of [`TOTAL_WEIGHT`], if the service has cluster weights.
    weight: Option<u32>,
}

/// The same for an address, which several services may share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AddressHealth {
    reach: Reach,
    pub(crate) can_move: bool,
    weight: Option<u32>,
}

/// The state from which the health of services follows.
pub(crate) struct Anycast<'a, F> {
    pub(crate) services: &'a Services<'a>,
    pub(crate) in_maps: &'a ServicesInMaps,
    /// The backends of the routes of each Gateway, by the name of its Service.
    pub(crate) gateway_backends: BTreeMap<NamespacedName, BTreeSet<Option<&'a NamespacedName>>>,
    /// The number of nodes that share the cluster's traffic.
    pub(crate) node_count: LazyCell<usize, F>,
}

impl<F: FnOnce() -> usize> Anycast<'_, F> {
    pub(crate) fn health_of(&self, name: &NamespacedName, service: &LocalService) -> ServiceHealth {
        let own_reach = self.in_maps.reach(name).filter(|_| service.global);
        let reach = self.reach_of_gateway(name).or(own_reach);

        let dsr = self.services.dsr;
        let has_snat_fallback = own_reach.is_some_and(|reach| reach.has_snat_fallback);

        ServiceHealth {
            reach: reach.unwrap_or(ServiceReach::BEST),
            can_move: !has_snat_fallback
                && dsr.is_some_and(|dsr| dsr.can_move_connections(service)),
            weight: self.weight_of(name, service),
        }
    }

    /// Returns the reach of a Gateway none of whose routes works, and otherwise `None`. One broken
    /// route must not take the address away from the others.
    fn reach_of_gateway(&self, name: &NamespacedName) -> Option<ServiceReach> {
        let backends = self.gateway_backends.get(name)?.iter();
        let reaches = backends.map(|backend| {
            let reach = backend.and_then(|name| self.in_maps.reach(name));
            reach.map_or(Reach::Nowhere, ServiceReach::best)
        });

        let is_broken = reaches.max()? <= Reach::Unreachable;
        is_broken.then_some(ServiceReach::both(Reach::Unreachable))
    }

    fn weight_of(&self, name: &NamespacedName, service: &LocalService) -> Option<u32> {
        let overrides = self.services.traffic.weights(name);
        let weights = overrides.as_ref().unwrap_or(&service.balance.weights);
        let sum: u64 = weights.values().copied().map(u64::from).sum();
        if !service.global || sum == 0 {
            return None;
        }

        let cluster = &self.services.local.cluster;
        let own_weight = weights.get(cluster).copied().unwrap_or_default();
        let node_count = u64::try_from(*self.node_count).ok()?.max(1);
        let weight = TOTAL_WEIGHT * u64::from(own_weight) / sum / node_count;

        // FRR ignores all weights if one path has none, so even a cluster without traffic sends one.
        u32::try_from(weight.max(1)).ok()
    }
}

impl ServiceHealth {
    pub(crate) const fn at(self, address: IpAddr) -> AddressHealth {
        AddressHealth {
            reach: self.reach.at(address),
            can_move: self.can_move,
            weight: self.weight,
        }
    }
}

impl AddressHealth {
    /// Combines two services that share an address, so that the failure of one does not move the
    /// connections of the other.
    pub(crate) fn shared_with(self, other: Self) -> Self {
        Self {
            reach: self.reach.max(other.reach),
            can_move: self.can_move && other.can_move,
            weight: self.weight.or(other.weight),
        }
    }

    /// Returns the best preference that the route can have, or `None` to withdraw it.
    pub(crate) const fn preference(self) -> Option<Preference> {
        match self.reach {
            Reach::Nowhere => None,
            Reach::Unreachable => Some(Preference::Unhealthy),
            Reach::OtherClusters if self.can_move => Some(Preference::Forwarding),
            Reach::OtherClusters | Reach::ThisCluster => Some(Preference::Normal),
        }
    }

    pub(crate) const fn weight(self) -> Option<u32> {
        if self.can_move { self.weight } else { None }
    }
}
