//! Finds connections to backends that are no longer usable.
//!
//! | backend | TCP connection | UDP socket of the node |
//! |---|---|---|
//! | accepts new connections | stays | stays |
//! | accepts none (draining, not ready, not preferred, unreachable) | stays | is closed if there is another backend |
//! | is on a lost node | is closed if there is another backend | the same |
//! | accepts none, and its address has got another identity | stays | is closed |
//! | is a deleted pod | is closed | is closed |
//!
//! If it were not closed, a TCP connection would hang for minutes until it times out. A connected
//! UDP socket would send to the old address forever, even after a pod of another tenant has got
//! that address. The UDP sockets of pods stay open, because the datapath redirects their datagrams
//! to another backend.

use std::collections::BTreeSet;

use landbridge_bpf_maps::{Address, Backend, IpcacheEntry, NodeNumber, ServiceKey, identity};

use crate::{MapContents, MapWrite, ServiceSpec};

const TCP: u8 = 6;

/// Node losses and identity changes, which can make connections to backends stale but are not
/// visible in the current contents of the BPF maps.
#[derive(Debug, Default)]
pub struct BackendEvents {
    pub lost_nodes: BTreeSet<NodeNumber>,
    /// The IPs whose security identity has changed recently. Such an IP may belong to a new pod,
    /// because a node that lags behind the store can miss the old pod's deletion.
    pub relabelled: BTreeSet<Address>,
}

impl MapContents {
    /// Whether a client's connection to `service` has to be closed, because its backend at
    /// `address` and `port` is no longer usable.
    ///
    /// `port` is in network byte order. `is_tracked` says whether an address without an ipcache
    /// entry belongs to a deleted pod.
    pub fn is_stale(
        &self,
        service: &ServiceKey,
        address: Address,
        port: [u8; 2],
        events: &BackendEvents,
        is_tracked: impl FnOnce(Address) -> bool,
    ) -> bool {
        let backends = self
            .frontend(service)
            .map_or(&[][..], |spec| &spec.backends);
        if backends
            .iter()
            .any(|backend| (backend.address, backend.port) == (address, port))
        {
            return false;
        }

        let has_alternative = !backends.is_empty();
        if service.protocol != TCP && (has_alternative || events.relabelled.contains(&address)) {
            return true;
        }

        let is_lost =
            |entry: &IpcacheEntry| has_alternative && events.lost_nodes.contains(&entry.node);
        match self.ipcache.get(&address) {
            Some(entry) => is_lost(entry),
            // A mesh address without an ipcache entry belongs to a deleted pod. Keep connections to
            // hosts outside the mesh, because there is no way to tell whether these hosts still
            // exist.
            None if is_tracked(address) => true,
            // The node has not read the pod's record, or had no room for it.
            None => self.unknown_pod_at(address).is_some_and(is_lost),
        }
    }

    /// Returns whether a BPF map update changes service backends in a way that may require closing
    /// existing connections. Changes to a backend's security identity are detected separately, by
    /// [`Self::relabelled_by`].
    ///
    /// Adding a backend matters only if the service had none, because connections to former
    /// backends are kept while there is no alternative.
    #[must_use]
    pub fn can_make_stale(&self, write: &MapWrite) -> bool {
        match write {
            MapWrite::DeleteIpcache(_) | MapWrite::RemoveService(_) => true,
            MapWrite::SetService(key, new) => self.services.get(key).is_none_or(|old| {
                let place = |backend: &Backend| (backend.address, backend.port);
                let places: BTreeSet<_> = new.backends.iter().map(place).collect();
                old.backends.is_empty()
                    || !old.backends.iter().all(|old| places.contains(&place(old)))
            }),
            _ => false,
        }
    }

    /// Returns the IP address whose security identity would be changed by a BPF map write, if any.
    #[must_use]
    pub fn relabelled_by(&self, write: &MapWrite) -> Option<Address> {
        let MapWrite::UpsertIpcache(address, entry) = write else {
            return None;
        };
        (self.ipcache.get(address)?.identity != entry.identity).then_some(*address)
    }

    /// Looks up the service frontend for the address that a socket connected to. As in the BPF
    /// programs, a `NodePort` matches on the IP of any node in this cluster.
    fn frontend(&self, called: &ServiceKey) -> Option<&ServiceSpec> {
        if let Some(spec) = self.services.get(called) {
            return Some(spec);
        }

        let node_port = self.services.get(&called.as_node_port())?;
        let is_node = self
            .services
            .contains_key(&ServiceKey::node_address(called.address))
            || self
                .ipcache
                .get(&called.address)
                .is_some_and(|entry| entry.identity == identity::HOST);
        is_node.then_some(node_port)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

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
        let none = BackendEvents::default();
        let second = BackendEvents {
            lost_nodes: [NodeNumber(2)].into(),
            ..BackendEvents::default()
        };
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
                &BackendEvents::default(),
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
    fn without_an_alternative_connections_stay_while_their_pod_has_the_address() {
        let events = BackendEvents {
            lost_nodes: [NodeNumber(2)].into(),
            relabelled: [pod(2)].into(),
        };
        let mut without_service = maps(&[]);
        without_service.services.clear();

        for maps in [maps(&[]), without_service] {
            for (what, backend, tcp, udp) in [
                ("is not ready", 1, false, false),
                ("has another identity", 2, false, true),
                ("is on a lost node", 3, false, false),
                ("is deleted", 4, true, true),
                ("is outside", 5, false, false),
            ] {
                let is_stale = |protocol| {
                    maps.is_stale(&service(protocol), pod(backend), PORT, &events, is_in_mesh)
                };
                assert_eq!((is_stale(6), is_stale(17)), (tcp, udp), "{what}");
            }
        }
    }
}
