//! Finds connections to backends that are no longer usable.
//!
//! | backend | TCP connection | UDP socket of the node |
//! |---|---|---|
//! | accepts new connections | stays | stays |
//! | accepts none (draining, not ready, not preferred, unreachable) | stays | is closed |
//! | is a deleted pod, or on a lost node | is closed | is closed |
//!
//! A connected UDP socket would otherwise send to the old backend forever (the datapath moves those of pods), and a TCP connection would hang
//! for minutes until it times out. Connections stay if the service has no other backend, or no longer exists.

use std::collections::BTreeSet;

use landbridge_bpf_maps::{Address, Backend, NodeNumber, ServiceKey, identity};

use crate::{MapContents, MapWrite, ServiceSpec};

const TCP: u8 = 6;

impl MapContents {
    /// Whether a connection from `service` to the backend at `address` and `port` has to be closed.
    ///
    /// `port` is in network byte order. `is_in_mesh` says whether an address is that of a node, or in its pod CIDRs.
    pub fn is_stale(
        &self,
        service: &ServiceKey,
        address: Address,
        port: [u8; 2],
        lost: &BTreeSet<NodeNumber>,
        is_in_mesh: impl FnOnce(Address) -> bool,
    ) -> bool {
        let Some(spec) = self.frontend(service) else {
            return false;
        };
        let is_in_use = spec
            .backends
            .iter()
            .any(|backend| (backend.address, backend.port) == (address, port));
        if spec.backends.is_empty() || is_in_use {
            return false;
        }
        let is_gone = match self.ipcache.get(&address) {
            Some(entry) => lost.contains(&entry.node),
            // Nothing tells whether a host outside of the mesh is still there.
            None => is_in_mesh(address),
        };
        service.protocol != TCP || is_gone
    }

    /// Returns whether `write` can make connections stale, if these are the maps before it.
    ///
    /// A new backend cannot, unless it is the first: until then, connections to old ones were left alone.
    #[must_use]
    pub fn can_make_stale(&self, write: &MapWrite) -> bool {
        match write {
            MapWrite::DeleteIpcache(_) => true,
            MapWrite::SetService(key, new) => self.services.get(key).is_none_or(|old| {
                let place = |backend: &Backend| (backend.address, backend.port);
                let places: BTreeSet<_> = new.backends.iter().map(place).collect();
                old.backends.is_empty()
                    || !old.backends.iter().all(|old| places.contains(&place(old)))
            }),
            _ => false,
        }
    }

    /// Returns the address whose identity a write changes, if any.
    #[must_use]
    pub fn relabelled_by(&self, write: &MapWrite) -> Option<Address> {
        let MapWrite::UpsertIpcache(address, entry) = write else {
            return None;
        };
        (self.ipcache.get(address)?.identity != entry.identity).then_some(*address)
    }

    /// Looks up the frontend that a socket has called, like the BPF programs: a `NodePort` works at every
    /// node of this cluster.
    fn frontend(&self, called: &ServiceKey) -> Option<&ServiceSpec> {
        let is_this_node = || {
            self.ipcache
                .get(&called.address)
                .is_some_and(|entry| entry.identity == identity::HOST)
        };
        let is_node = || {
            self.services
                .contains_key(&ServiceKey::node_address(called.address))
                || is_this_node()
        };
        let node_port = || {
            self.services
                .get(&called.as_node_port())
                .filter(|_| is_node())
        };
        self.services.get(called).or_else(node_port)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use landbridge_bpf_maps::IpcacheEntry;

    use super::*;

    const PORT: [u8; 2] = [31, 144];

    fn pod(last: u8) -> Address {
        Ipv4Addr::new(10, 2, 1, last).into()
    }

    fn is_in_mesh(address: Address) -> bool {
        address != pod(5)
    }

    fn service(protocol: u8) -> ServiceKey {
        ServiceKey {
            address: Ipv4Addr::new(10, 96, 0, 1).into(),
            port: [0, 80],
            protocol,
            scope: 0,
        }
    }

    /// A service with these backends. Pods 1 and 2 are on node 1, pod 3 is on node 2, pod 4 does not exist.
    /// The fifth address is outside of the mesh.
    fn maps(backends: &[u8]) -> MapContents {
        let on = |node| IpcacheEntry {
            identity: 300,
            node: NodeNumber(node),
        };
        let backends: Vec<Backend> = backends
            .iter()
            .map(|last| Backend::new(pod(*last), PORT, 1))
            .collect();
        let spec = ServiceSpec {
            backends,
            ..ServiceSpec::default()
        };
        MapContents {
            ipcache: [(pod(1), on(1)), (pod(2), on(1)), (pod(3), on(2))].into(),
            services: [(service(6), spec.clone()), (service(17), spec)].into(),
            ..MapContents::default()
        }
    }

    #[test]
    fn connections_are_closed_as_the_module_comment_says() {
        let (none, second) = (BTreeSet::new(), BTreeSet::from([NodeNumber(2)]));
        for (what, backend, lost, tcp, udp) in [
            ("accepts new connections", 1, &second, false, false),
            ("accepts none", 2, &none, false, true),
            ("is on another node", 3, &none, false, true),
            ("is on a lost node", 3, &second, true, true),
            ("is deleted", 4, &none, true, true),
            ("is outside", 5, &none, false, true),
        ] {
            let is_stale = |protocol| {
                maps(&[1]).is_stale(&service(protocol), pod(backend), PORT, lost, is_in_mesh)
            };
            assert_eq!((is_stale(6), is_stale(17)), (tcp, udp), "{what}");
        }
        assert!(
            maps(&[1]).is_stale(&service(17), pod(1), [0, 1], &none, is_in_mesh),
            "another port is another backend"
        );
    }

    #[test]
    fn node_ports_work_at_all_nodes_of_this_cluster() {
        let [node, other, foreign] =
            [1, 2, 3].map(|last| Address::from(Ipv4Addr::new(172, 30, 1, last)));
        let called = |address| ServiceKey {
            address,
            ..service(17)
        };
        let mut maps = maps(&[1]);
        maps.ipcache.insert(
            node,
            IpcacheEntry {
                identity: identity::HOST,
                node: NodeNumber::NONE,
            },
        );
        let spec = maps.services.remove(&service(17)).unwrap();
        maps.services.insert(called(ServiceKey::NODE_PORT), spec);
        maps.services
            .insert(ServiceKey::node_address(other), ServiceSpec::default());
        let is_stale = |address, backend| {
            maps.is_stale(
                &called(address),
                pod(backend),
                PORT,
                &BTreeSet::new(),
                is_in_mesh,
            )
        };
        assert!(is_stale(node, 2) && !is_stale(node, 1));
        assert!(is_stale(other, 2) && !is_stale(foreign, 2));
        assert!(
            !is_stale(service(17).address, 2),
            "not the address of a node"
        );
    }

    #[test]
    fn only_a_missing_or_a_first_backend_makes_connections_stale() {
        let can_make_stale = |before: &[u8], after: &[u8]| {
            let spec = maps(after).services.remove(&service(6)).unwrap();
            maps(before).can_make_stale(&MapWrite::SetService(service(6), spec))
        };
        assert!(!can_make_stale(&[1, 2], &[1, 2, 3]));
        assert!(can_make_stale(&[1, 2], &[1, 3]));
        assert!(can_make_stale(&[], &[1]));
        assert!(maps(&[1]).can_make_stale(&MapWrite::DeleteIpcache(pod(1))));
    }

    #[test]
    fn connections_without_an_alternative_stay() {
        for protocol in [6, 17] {
            let lost = BTreeSet::from([NodeNumber(1)]);
            assert!(
                !maps(&[]).is_stale(&service(protocol), pod(1), PORT, &lost, is_in_mesh),
                "no other backend"
            );
            let empty = MapContents::default();
            assert!(
                !empty.is_stale(&service(protocol), pod(1), PORT, &lost, is_in_mesh),
                "no service"
            );
        }
    }
}
