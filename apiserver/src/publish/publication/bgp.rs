//! Publishes the BGP configuration, and decides which service addresses nodes may announce.

use landbridge_kvstore_schema::{
    AdvertisedAddresses, BgpRecordKind, LocalService, RoutableService,
};
use landbridge_objects::{Kind, ObjectId, Objects, Service, bgp};

use super::{Publication, Subject};
use crate::publish::records::Records;

/// Which services need a [`RoutableService`]. Most clusters save its bytes for most services.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RoutableServices {
    #[default]
    None,
    WithExternalAddresses,
    All,
}

impl RoutableServices {
    /// `has_stored_advertisements` says whether the store had any when this publisher started.
    fn of(objects: &Objects, has_stored_advertisements: bool) -> Self {
        let advertisements = objects.bgp_advertisements.values();
        let has_cluster_ips = advertisements
            .flat_map(|advertisement| &advertisement.record.entries)
            .any(|entry| matches!(entry.addresses, AdvertisedAddresses::ClusterIps(_)));

        // The store may have an advertisement that this process could never read.
        let is_unread_advertisement = |id: &ObjectId| {
            let is_known = |name| objects.bgp_advertisements.contains_key(&name);
            id.kind() == Kind::BgpAdvertisement.name()
                && !id.cluster_scoped_name().is_some_and(is_known)
        };
        let may_have_unknown = has_stored_advertisements
            && (!objects.is_complete
                || objects.invalid_objects.keys().any(is_unread_advertisement));

        if has_cluster_ips || may_have_unknown {
            Self::All
        } else if objects.bgp_advertisements.is_empty() {
            Self::None
        } else {
            Self::WithExternalAddresses
        }
    }
}

impl Publication {
    /// Notes a key that an earlier publisher has written.
    pub(super) fn restore_bgp(&mut self, key: &str) {
        self.has_stored_advertisements |= BgpRecordKind::Advertisement.has_key(key);
    }

    /// Schedules the records that depend on the BGP objects, if these differ from `old_objects`.
    pub(super) fn update_bgp(&mut self, old_objects: &Objects) {
        let settings = &self.facts.bgp;
        let is_first_update = self.pending.compares_all;
        if !is_first_update && bgp::is_same(old_objects, &self.objects, settings) {
            return;
        }

        let old = bgp::records(old_objects, settings, |key| self.stored.contains(key));
        let old_keys = old.records.into_iter().map(|(key, _)| key);
        self.pending
            .earlier_keys
            .extend(old_keys.chain(old.kept_keys));
        self.pending.affected.insert(Subject::Bgp);

        let routable = RoutableServices::of(
            &settings.add_simple_setup(&self.objects),
            self.has_stored_advertisements,
        );
        if routable != self.routable_services {
            self.routable_services = routable;
            self.pending.compares_all = true;
        }
    }

    /// Adds the records of all BGP objects. The stored record of an unusable object stays.
    pub(super) fn bgp_records(&mut self, records: &mut Records) {
        let bgp = bgp::records(&self.objects, &self.facts.bgp, |key| {
            self.stored.contains(key)
        });

        for key in &bgp.kept_keys {
            self.stored.confirm(key);
        }
        records.records.extend(bgp.records);
        records.problems.extend(bgp.problems);

        if self.lacks_external_ip_cidrs() {
            records.problems.push(
                "externalIPs are not announced with BGP, because any tenant could choose any address; set \
                 --external-ips and --external-ip-cidr"
                    .to_owned(),
            );
        }
    }

    /// Whether an advertisement asks for `externalIPs` that tenants have set, but cannot be trusted.
    fn lacks_external_ip_cidrs(&self) -> bool {
        let advertisements = self.objects.bgp_advertisements.values();
        let is_advertised = advertisements
            .flat_map(|advertisement| &advertisement.record.entries)
            .any(|entry| matches!(entry.addresses, AdvertisedAddresses::ExternalIps(_)));

        let external_ips = &self.facts.external_ips;
        is_advertised && external_ips.is_enabled && external_ips.cidrs.is_empty()
    }

    /// Returns the addresses in the `record` of a service that nodes may announce with BGP.
    pub(super) fn routable(
        &self,
        service: &Service,
        record: &LocalService,
    ) -> Option<Box<RoutableService>> {
        if self.routable_services == RoutableServices::None {
            return None;
        }

        let mut routable = RoutableService::default();
        let external = &record.external;

        let pools = &self.addressing.pools;
        if let Some(load_balancer) = &service.load_balancer
            && pools.serves(load_balancer)
            && load_balancer.allows_bgp()
        {
            let assigned = load_balancer.assigned.intersection(&external.addresses);
            routable.load_balancer_ips = assigned
                .copied()
                .filter(|ip| self.addressing.may_announce(service, *ip))
                .collect();
        }

        // The record has only the external IPs within these CIDRs.
        if !self.facts.external_ips.cidrs.is_empty() {
            routable.external_ips = &external.addresses - &external.assigned;
        }
        if self.routable_services == RoutableServices::All {
            routable.cluster_ips = record.addresses.iter().copied().collect();
        }

        if routable == RoutableService::default() {
            return None;
        }
        routable.labels = service.labels_with_name();
        Some(Box::new(routable))
    }
}
