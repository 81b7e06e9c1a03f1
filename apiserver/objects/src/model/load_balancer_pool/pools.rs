//! Combines the pool in the apiserver's settings with the `CiliumLoadBalancerIPPool` objects.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use landbridge_kvstore_schema::{AddressRange, IpPrefix, ObjectName, Selector};

use super::{BGP_CLASSES, IpPool, L2_CLASSES};
use crate::model::addresses::{ClusterCidrs, comma_separated, service_cidrs};
use crate::model::{Kind, LoadBalancer, Objects, Service};

/// All addresses that this cluster may assign to services of type `LoadBalancer`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressPools {
    /// The pools in the order in which they assign addresses. Pools with a selector come first.
    pools: Vec<Pool>,
    /// Whether services without a `loadBalancerClass` get addresses.
    is_default: bool,
    /// Whether a pool may exist that cannot be read or used. Services then keep all their addresses.
    is_incomplete: bool,
    /// For each pool object that is not used as it is written, the reason.
    conflicts: BTreeMap<ObjectName, String>,
}

/// One pool of load balancer addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pool {
    /// The name of the object, or `None` for the pool in the apiserver's settings.
    pub(crate) object: Option<ObjectName>,
    pub(crate) ranges: Vec<AddressRange>,
    selector: Selector,
    /// Whether the pool assigns further addresses. Services keep their addresses in any case.
    pub(crate) is_open: bool,
}

impl AddressPools {
    /// Collects the pools of a cluster. A pool object that overlaps an older pool assigns no further
    /// addresses, as in Cilium. An object that overlaps the cluster's pod or service CIDRs is left out,
    /// but its services keep their addresses.
    pub fn new(cidrs: &ClusterCidrs, objects: &Objects) -> Self {
        let settings = &cidrs.load_balancers;
        let mut result = Self {
            is_default: settings.is_default,
            is_incomplete: objects.may_lack(Kind::IpPool),
            ..Self::default()
        };
        if !settings.ranges.is_empty() {
            result.pools.push(Pool {
                object: None,
                ranges: settings.ranges.clone(),
                selector: Selector::default(),
                is_open: true,
            });
        }

        let mut internal_cidrs = service_cidrs(cidrs, Some(objects));
        internal_cidrs.extend(&cidrs.pods);

        let mut oldest_first: Vec<_> = objects.ip_pools.values().collect();
        oldest_first.sort_by_key(|pool| &pool.created_at);
        for pool in oldest_first {
            result.add(pool, &internal_cidrs);
        }

        result.pools.sort_by_key(Pool::selects_all);
        result
    }

    /// Whether a service gets its addresses from these pools rather than from another load balancer.
    pub fn serves(&self, service: &LoadBalancer) -> bool {
        let is_ours = match service.class.as_deref() {
            None => self.is_default,
            Some(class) => L2_CLASSES.contains(&class) || BGP_CLASSES.contains(&class),
        };
        let has_pools = !self.pools.is_empty() || self.is_incomplete;

        // After a migration, the addresses that Cilium has assigned from these pools stay.
        let from_cilium = &service.assigned_by_cilium;
        let is_inherited =
            !from_cilium.is_empty() && from_cilium.iter().all(|address| self.contains(*address));

        has_pools && service.is_needed && is_ours && (!service.is_foreign || is_inherited)
    }

    /// Whether any pool has `address`, whichever services it selects.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.pools.iter().any(|pool| pool.contains(address))
    }

    /// Whether a pool that selects `service` has `address`.
    pub fn offers(&self, service: &Service, address: IpAddr) -> bool {
        let mut pools = self.pools.iter();
        pools.any(|pool| pool.contains(address) && pool.selects(service))
    }

    /// Whether a pool that cannot be read or used may have `address`.
    pub fn may_lack(&self, address: IpAddr) -> bool {
        self.is_incomplete && !self.contains(address)
    }

    /// Whether a pool may exist that cannot be read or used.
    pub const fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    /// Returns CIDRs that cover exactly the addresses of all pools.
    pub fn cidrs(&self) -> impl Iterator<Item = IpPrefix> {
        let ranges = self.pools.iter().flat_map(|pool| &pool.ranges);
        ranges.flat_map(AddressRange::cidrs)
    }

    /// Returns why the pool object `name` is not used as it is written, or `None` if it is.
    pub fn conflict_of(&self, name: &ObjectName) -> Option<&str> {
        self.conflicts.get(name).map(String::as_str)
    }

    /// Returns a sentence for each pool object and each announcement policy that is not used as it is
    /// written.
    pub fn problems(&self, objects: &Objects) -> Vec<String> {
        let mut problems: Vec<_> = self.conflicts().collect();
        for (name, policy) in &objects.l2_policies {
            if let Some(problem) = policy.problem(objects) {
                problems.push(format!("{} {name}: {problem}", Kind::L2Policy.name()));
            }
        }
        problems
    }

    pub(super) fn conflicts(&self) -> impl Iterator<Item = String> {
        let conflicts = self.conflicts.iter();
        conflicts.map(|(name, conflict)| format!("{} {name}: {conflict}", Kind::IpPool.name()))
    }

    pub(crate) fn pools(&self) -> &[Pool] {
        &self.pools
    }

    fn add(&mut self, object: &IpPool, internal_cidrs: &[IpPrefix]) {
        for range in &object.ranges {
            if let Some(cidr) = internal_cidrs.iter().find(|cidr| range.overlaps(cidr)) {
                let conflict = format!(
                    "{range} overlaps {cidr}, which this cluster uses for pods or services, so the pool is not \
                     used; choose other addresses"
                );
                self.conflicts.insert(object.name.clone(), conflict);
                self.is_incomplete = true;
                return;
            }
        }

        let overlapped = self.pools.iter().find(|pool| pool.overlaps(&object.ranges));
        if let Some(older) = overlapped {
            let conflict = format!(
                "it overlaps {older}, so it assigns no further addresses; remove the common addresses from one \
                 of the pools"
            );
            self.conflicts.insert(object.name.clone(), conflict);
        }

        self.pools.push(Pool {
            object: Some(object.name.clone()),
            ranges: object.ranges.clone(),
            selector: object.selector.clone(),
            is_open: !object.is_disabled && overlapped.is_none(),
        });
    }
}

impl Pool {
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }

    pub(crate) fn selects(&self, service: &Service) -> bool {
        self.selects_all() || self.selector.selects_object(&service.labels_with_name())
    }

    pub(crate) fn selects_all(&self) -> bool {
        self.selector.expressions.is_empty()
    }

    /// Returns all IPv4 or all IPv6 addresses of the pool, in allocation order.
    pub(crate) fn addresses(&self, is_ipv4: bool) -> impl Iterator<Item = IpAddr> {
        self.ranges
            .iter()
            .filter(move |range| range.is_ipv4() == is_ipv4)
            .flat_map(AddressRange::addresses)
    }

    /// Returns how an administrator adds addresses to the pool.
    pub(crate) fn advice_to_grow(&self) -> String {
        match &self.object {
            Some(_) => format!("add a block to {self}"),
            None => "add a range to --load-balancer-pool".to_owned(),
        }
    }

    fn overlaps(&self, ranges: &[AddressRange]) -> bool {
        let mut own_ranges = self.ranges.iter();
        own_ranges.any(|own| ranges.iter().any(|range| own.intersects(range)))
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.object {
            Some(name) => write!(f, "{} {name}", Kind::IpPool.name()),
            None => write!(f, "the pool {}", comma_separated(&self.ranges)),
        }
    }
}
