//! Pod addresses of this node that the store still publishes, including those of deleted pods.

use std::collections::BTreeSet;
use std::net::IpAddr;

use landbridge_kvstore_schema::{IpOrPrefix, Keyspace, RecordName};

use crate::host::pod_cidr::PodCidr;

/// Other nodes may still map a published address to the identity of the pod that had it last.
#[derive(Debug)]
pub(super) struct PublishedAddresses {
    keyspace: Keyspace,
    cidr: Option<PodCidr>,
    addresses: BTreeSet<IpAddr>,
}

impl PublishedAddresses {
    /// Creates an empty set for the addresses of `cidr`; `keyspace` is the one of this cluster.
    pub(super) const fn new(keyspace: Keyspace, cidr: Option<PodCidr>) -> Self {
        Self {
            keyspace,
            cidr,
            addresses: BTreeSet::new(),
        }
    }

    /// Records that a key of the store exists or was deleted. Ignores keys that are not about a pod address.
    pub(super) fn update(&mut self, key: &str, exists: bool) {
        let Ok(RecordName::Ip(ip)) = self.keyspace.parse(key.as_bytes()) else {
            return;
        };
        let address = ip.covered().network();
        if ip != IpOrPrefix::address(address)
            || !self.cidr.is_some_and(|cidr| cidr.is_for_pods(address))
        {
            return;
        }
        if exists {
            self.addresses.insert(address);
        } else {
            self.addresses.remove(&address);
        }
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.addresses.contains(&address)
    }
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::ClusterName;

    use super::*;

    #[test]
    fn an_address_is_published_until_its_key_is_deleted() {
        let keyspace = Keyspace::state(ClusterName::new("a").unwrap());
        let cidr = crate::host::pod_cidr::tests::cidr("10.1.2.0/24");
        let mut published = PublishedAddresses::new(keyspace.clone(), Some(cidr));
        let key = |address: &str| {
            keyspace.key(&RecordName::Ip(IpOrPrefix::address(
                address.parse().unwrap(),
            )))
        };
        for address in ["10.1.2.3", "10.1.3.3", "10.1.2.1", "fd00::3"] {
            published.update(&key(address), true);
        }
        assert_eq!(published.addresses, ["10.1.2.3".parse().unwrap()].into());
        published.update("cilium/state/nodes/v1/a/a1", true);
        published.update(&key("10.1.2.3"), false);
        assert!(!published.contains("10.1.2.3".parse().unwrap()));
    }
}
