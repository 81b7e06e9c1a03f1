//! Converts the admitted records of a peer to the form in which this cluster sees them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bytes::Bytes;
use landbridge_kvstore_schema::{
    ClusterService, IpIdentityPair, IpOrPrefix, IpPrefix, Node, Origin, RecordName,
};

use super::{AdmissionRules, Refusal};

impl AdmissionRules {
    /// Returns the name of the copy of an admitted record. Different admitted records always have
    /// different copies.
    pub(crate) fn copy_name(&self, name: &RecordName) -> RecordName {
        match name {
            RecordName::Identity(number) => RecordName::Identity(number.in_cluster(self.local_id)),
            RecordName::Ip(ip) => RecordName::Ip(self.local_key(*ip)),
            _ => name.clone(),
        }
    }

    /// Whether records have to be re-encoded, instead of being copied byte for byte.
    pub(super) fn is_translated(&self) -> bool {
        self.translation.real_id.is_some() || !self.translation.aliases.is_empty()
    }

    /// Returns the addresses at which this cluster sees a range that the peer has published.
    ///
    /// # Errors
    /// [`Refusal::Alias`] if the peer has published one of its aliases. That record would have the
    /// same copy as the record of the real address.
    pub(super) fn local_range(
        &self,
        field: &'static str,
        range: &IpPrefix,
    ) -> Result<IpPrefix, Refusal> {
        let local = self.translation.prefix_to_local(*range);
        let real = self.translation.prefix_to_real(local);

        if real == *range {
            Ok(local)
        } else {
            Err(Refusal::Alias {
                field,
                range: *range,
                real,
            })
        }
    }

    /// Encodes the copy of a node. Its WireGuard endpoints stay real, because they are used outside
    /// the tunnel.
    pub(super) fn encode_node(&self, mut node: Node) -> Bytes {
        for address in &mut node.addresses {
            address.ip = self.translation.to_local(address.ip);
        }

        let pod_cidrs: Vec<_> = node.pod_cidrs().collect();
        node.ipv4_pod_cidrs.clear();
        node.ipv6_pod_cidrs.clear();
        for cidr in pod_cidrs {
            match self.translation.prefix_to_local(cidr) {
                IpPrefix::V4(cidr) => node.ipv4_pod_cidrs.push(cidr),
                IpPrefix::V6(cidr) => node.ipv6_pod_cidrs.push(cidr),
            }
        }

        node.ipv4_health = node.ipv4_health.and_then(|ip| self.local_ipv4(ip));
        node.ipv6_health = node.ipv6_health.and_then(|ip| self.local_ipv6(ip));
        node.ipv4_ingress = node.ipv4_ingress.and_then(|ip| self.local_ipv4(ip));
        node.ipv6_ingress = node.ipv6_ingress.and_then(|ip| self.local_ipv6(ip));

        node.encode(&self.local_origin()).into()
    }

    pub(super) fn encode_ip(&self, mut pair: IpIdentityPair) -> Bytes {
        pair.ip = self.local_key(pair.ip);
        pair.host_ip = pair.host_ip.map(|ip| self.translation.to_local(ip));
        pair.identity = pair.identity.in_cluster(self.local_id);

        pair.encode().into()
    }

    /// Encodes the copy of a service. Its frontends stay real, because only the peer uses them.
    pub(super) fn encode_service(&self, mut service: ClusterService) -> Bytes {
        let to_local = |ip| self.translation.to_local(ip);

        let withheld = service.withheld.into_iter();
        service.withheld = withheld
            .filter(|ip| service.backends.contains_key(ip))
            .map(to_local)
            .collect();

        let backends = service.backends.into_iter();
        service.backends = backends
            .map(|(ip, backend)| (to_local(ip), backend))
            .collect();

        service.encode(&self.local_origin()).into()
    }

    fn local_key(&self, ip: IpOrPrefix) -> IpOrPrefix {
        let local = self.translation.prefix_to_local(ip.covered());
        if ip.is_prefix() {
            IpOrPrefix::prefix(local)
        } else {
            IpOrPrefix::address(local.network())
        }
    }

    fn local_ipv4(&self, real: Ipv4Addr) -> Option<Ipv4Addr> {
        match self.translation.to_local(real.into()) {
            IpAddr::V4(local) => Some(local),
            IpAddr::V6(_) => None,
        }
    }

    fn local_ipv6(&self, real: Ipv6Addr) -> Option<Ipv6Addr> {
        match self.translation.to_local(real.into()) {
            IpAddr::V4(_) => None,
            IpAddr::V6(local) => Some(local),
        }
    }

    fn local_origin(&self) -> Origin {
        Origin {
            keyspace: self.origin.keyspace.clone(),
            cluster_id: self.local_id,
        }
    }
}
