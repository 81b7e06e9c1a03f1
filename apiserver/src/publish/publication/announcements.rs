//! Decides which load balancer addresses nodes may announce, and which nodes use ARP and NDP for them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use landbridge_kvstore_schema::{
    ExternalAccess, IpPrefix, LandbridgeRecord as _, ObjectName, ServiceCidrs,
};
use landbridge_objects::addresses::ClusterCidrs;
use landbridge_objects::load_balancer_pool::{AddressPools, Announcers, L2Policy};
use landbridge_objects::{Kind, ObjectMap, Objects, Service};

use super::Publication;

/// The pools and L2 policies in use, and what remains of those that have become unusable.
#[derive(Default)]
pub(super) struct Addressing {
    pub(super) pools: AddressPools,
    /// The CIDRs of all pools, including those that were published before a pool became unusable.
    known_cidrs: BTreeSet<IpPrefix>,
    policies: ObjectMap<ObjectName, L2Policy>,
    /// Whether this publisher has seen a valid version of every policy at some time. Until then, a
    /// policy may be missing that an earlier publisher has applied.
    has_seen_all_policies: bool,
}

impl Addressing {
    /// Notes a record that an earlier publisher has written.
    pub(super) fn restore(&mut self, key: &str, value: &[u8]) {
        if key == ServiceCidrs::key().to_string()
            && let Ok(record) = ServiceCidrs::decode(key, value)
        {
            self.known_cidrs.extend(record.load_balancer_pool);
        }
    }

    /// Follows the cluster's objects. Returns whether the records of any service may be outdated.
    pub(super) fn update(&mut self, cidrs: &ClusterCidrs, objects: &Objects) -> bool {
        let pools = AddressPools::new(cidrs, objects);
        let has_seen_all_policies = self.has_seen_all_policies || !objects.may_lack(Kind::L2Policy);
        let has_changed = pools != self.pools
            || objects.l2_policies != self.policies
            || has_seen_all_policies != self.has_seen_all_policies;

        if !pools.is_incomplete() {
            self.known_cidrs.clear();
        }
        self.known_cidrs.extend(pools.cidrs());
        self.pools = pools;
        self.policies = objects.l2_policies.clone();
        self.has_seen_all_policies = has_seen_all_policies;
        has_changed
    }

    pub(super) fn pool_cidrs(&self) -> Vec<IpPrefix> {
        if self.pools.is_incomplete() {
            self.known_cidrs.iter().copied().collect()
        } else {
            self.pools.cidrs().collect()
        }
    }

    /// Whether `address` is in a pool that selects `service`, or in a pool that has become unusable. The
    /// service's status alone is no proof, because a tenant may be able to write it.
    pub(super) fn may_announce(&self, service: &Service, address: IpAddr) -> bool {
        let was_in_pool = || self.known_cidrs.iter().any(|cidr| cidr.contains(address));
        self.pools.offers(service, address) || (self.pools.may_lack(address) && was_in_pool())
    }
}

impl Publication {
    /// Adds to the `external` settings in the record of `service` which nodes announce which addresses.
    /// Nodes only announce addresses from ranges that an administrator has configured.
    pub(super) fn add_announcements(&self, service: &Service, external: &mut ExternalAccess) {
        // A record has one choice of nodes. If the policies differ, that for pool addresses counts.
        self.announce_external_ips(service, external);
        self.announce_pool_addresses(service, external);
    }

    fn announce_external_ips(&self, service: &Service, external: &mut ExternalAccess) {
        // The record has only the external IPs within these CIDRs.
        if self.facts.external_ips.cidrs.is_empty() {
            return;
        }
        let external_ips = &external.addresses - &external.assigned;
        if external_ips.is_empty() {
            return;
        }

        match Announcers::of_external_ips(service, &self.objects) {
            Announcers::None => return,
            Announcers::All => {}
            Announcers::Selected(selected) => external.announcers = selected,
        }
        external.announced_external_ips = external_ips;
    }

    fn announce_pool_addresses(&self, service: &Service, external: &mut ExternalAccess) {
        let pools = &self.addressing.pools;
        let Some(load_balancer) = &service.load_balancer else {
            return;
        };
        if !pools.serves(load_balancer) {
            return;
        }

        for &address in &load_balancer.assigned {
            if !external.addresses.contains(&address)
                || !self.addressing.may_announce(service, address)
            {
                continue;
            }

            let settings = &self.facts.cidrs.load_balancers;
            let announcers = match Announcers::of(service, address, settings, &self.objects) {
                _ if !load_balancer.allows_l2() => Announcers::None,
                // An invalid policy must not make the addresses that it has announced unreachable.
                Announcers::None if !self.addressing.has_seen_all_policies => Announcers::All,
                announcers => announcers,
            };

            external.announcers = match announcers {
                Announcers::None => {
                    external.routed.insert(address);
                    continue;
                }
                Announcers::All => BTreeSet::new(),
                Announcers::Selected(selected) => selected,
            };
            external.announced.insert(address);
        }
    }

    /// Returns a problem if a policy asks for the `externalIPs` of `service`, but they cannot be trusted.
    pub(super) fn announcement_problem(&self, service: &Service) -> Option<String> {
        let allowed = &self.facts.external_ips;
        if !allowed.is_enabled || !allowed.cidrs.is_empty() {
            return None;
        }

        let address = service.external_ips.first()?;
        let mut policies = self.objects.l2_policies.values();
        let policy = policies.find(|policy| policy.has_external_ips && policy.selects(service))?;

        Some(format!(
            "service {} has the external IP {address}, which nodes do not announce although {} {} asks for it, \
             because any tenant could choose any address; set --external-ip-cidr",
            service.name,
            Kind::L2Policy.name(),
            policy.name
        ))
    }
}
