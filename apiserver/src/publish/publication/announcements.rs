//! Decides which load balancer addresses nodes announce with ARP and NDP.

use landbridge_kvstore_schema::ExternalAccess;
use landbridge_objects::load_balancer_pool::Announcers;
use landbridge_objects::{Kind, Objects, Service};

use super::Publication;

impl Publication {
    /// Adds to the `external` settings in the record of `service` which nodes announce which addresses.
    /// Nodes only announce addresses that come from this cluster's own pools.
    pub(super) fn add_announcements(&self, service: &Service, external: &mut ExternalAccess) {
        let pools = &self.address_pools;
        let Some(load_balancer) = &service.load_balancer else {
            return;
        };
        if !pools.serves(load_balancer) || !load_balancer.allows_l2() {
            return;
        }

        for &address in &load_balancer.assigned {
            if !external.addresses.contains(&address) || !pools.may_keep(service, address) {
                continue;
            }

            let settings = &self.facts.cidrs.load_balancers;
            match Announcers::of(service, address, settings, &self.objects) {
                Announcers::None => continue,
                Announcers::All => {}
                Announcers::Selected(selectors) => external.announcing_nodes = selectors,
            }
            external.announced.insert(address);
        }
    }

    /// Returns a problem if a policy asks for the announcement of the `externalIPs` of `service`.
    pub(super) fn announcement_problem(&self, service: &Service) -> Option<String> {
        let address = service.external_ips.first()?;
        let mut policies = self.objects.l2_policies.values();
        let policy = policies.find(|policy| policy.has_external_ips && policy.selects(service))?;

        Some(format!(
            "service {} has the external IP {address}, which nodes do not announce although {} {} asks for it; \
             add the address to a pool, and request it with type LoadBalancer",
            service.name,
            Kind::L2Policy.name(),
            policy.name
        ))
    }
}

/// Whether the policies for announcements are the same in two snapshots.
pub(super) fn is_same(one: &Objects, other: &Objects) -> bool {
    one.l2_policies == other.l2_policies
        && one.may_lack(Kind::L2Policy) == other.may_lack(Kind::L2Policy)
}
