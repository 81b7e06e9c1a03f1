//! Publishes the BGP configuration, and decides which service addresses nodes may announce.

use std::collections::BTreeSet;

use landbridge_kvstore_schema::{
    AdvertisedAddresses, BgpRecordKind, LocalService, RoutableService,
};
use landbridge_objects::{Kind, ObjectId, Objects, Service, bgp};

use super::{Publication, Subject};
use crate::publish::records::Records;

/// What the publisher has to remember about the BGP records.
#[derive(Default)]
pub(super) struct BgpState {
    /// Whether services need a [`RoutableService`]. Clusters without BGP save its bytes.
    has_advertisements: bool,
    /// Whether the store had any advertisement when this publisher started.
    had_advertisements: bool,
    /// The keys of the peer configs that the store may have.
    peer_config_keys: BTreeSet<String>,
}

impl BgpState {
    /// Notes a key that an earlier publisher has written.
    pub(super) fn restore(&mut self, key: &str) {
        self.had_advertisements |= BgpRecordKind::Advertisement.has_key(key);
        if BgpRecordKind::PeerConfig.has_key(key) {
            self.peer_config_keys.insert(key.to_owned());
        }
    }

    /// Whether nodes may know an advertisement. The store can have one that this process could
    /// never read.
    fn may_have_advertisements(&self, objects: &Objects) -> bool {
        let is_advertisement = |id: &ObjectId| id.kind() == Kind::BgpAdvertisement.name();
        let may_lack_one =
            !objects.is_complete || objects.invalid_objects.keys().any(is_advertisement);

        !objects.bgp_advertisements.is_empty() || (self.had_advertisements && may_lack_one)
    }
}

impl Publication {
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
        self.pending
            .earlier_keys
            .extend(self.bgp.peer_config_keys.iter().cloned());
        self.pending.affected.insert(Subject::Bgp);

        let objects = settings.add_simple_setup(&self.objects);
        let has_advertisements = self.bgp.may_have_advertisements(&objects);
        if has_advertisements != self.bgp.has_advertisements {
            self.bgp.has_advertisements = has_advertisements;
            self.pending.compares_all = true;
        }
    }

    /// Adds the records of all BGP objects. The stored record of an unusable object stays.
    pub(super) fn bgp_records(&mut self, records: &mut Records) {
        let bgp = bgp::records(&self.objects, &self.facts.bgp, |key| {
            self.stored.contains(key)
        });

        let peer_config_keys = &mut self.bgp.peer_config_keys;
        if !bgp.keeps_cluster_config {
            peer_config_keys.clear();
        }
        let keys = bgp.records.iter().map(|(key, _)| key).chain(&bgp.kept_keys);
        peer_config_keys.extend(
            keys.filter(|key| BgpRecordKind::PeerConfig.has_key(key))
                .cloned(),
        );

        for key in bgp.kept_keys.iter().chain(&self.bgp.peer_config_keys) {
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
        if self.advertises_cluster_ips() && !self.facts.external_ips.includes_cluster_ips {
            records.problems.push(
                "cluster IPs are not announced with BGP, because nodes do not serve them to external clients; \
                 set the chart value bpf.lbExternalClusterIP (--external-cluster-ips), or remove ClusterIP from \
                 the CiliumBGPAdvertisement"
                    .to_owned(),
            );
        }
    }

    fn advertises_cluster_ips(&self) -> bool {
        let mut advertisements = self.objects.bgp_advertisements.values();
        advertisements.any(|advertisement| advertisement.record.has_cluster_ips())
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
        if !self.bgp.has_advertisements {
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

        routable.cluster_ips = record.external_cluster_ips().copied().collect();

        if routable == RoutableService::default() {
            return None;
        }
        routable.labels = service.labels_with_name();
        Some(Box::new(routable))
    }
}
