//! Consistent hashing of global services, from the records to the datapath's choice of a backend.

use landbridge_bpf_maps::{AffinityEntry, AffinityKey, Backend, ServiceEntry, ServiceKey};
use landbridge_bpf_verdict::rendezvous::{best_position, weight_slots};
use landbridge_bpf_verdict::selection::Services;
use landbridge_kvstore_schema::{
    BalanceAlgorithm, Drains, ExternalAccess, ForwardingMode, LandbridgeRecord, LoadBalancing,
    LocalService, Protocol, Ramp,
};

use super::fixture::*;
use crate::Mesh;

const HTTP: Port = ("http", Protocol::Tcp, 80);
const VIP: &str = "10.96.0.10";
const EXTERNAL_IP: &str = "192.0.2.10";
const CONNECTIONS: u32 = 2_000;

const ON_A1: &str = "10.1.1.9";
const ON_A2: &str = "10.1.2.9";
const ON_B1: &str = "10.2.1.9";
const ON_B2: &str = "10.2.2.9";
const ON_C1: &str = "10.3.1.9";

/// The BPF maps of a node with a single frontend.
struct Maps {
    backends: Vec<Backend>,
    slots: Vec<u16>,
}

impl Services for Maps {
    fn backend(&self, index: u32) -> Option<&Backend> {
        self.backends.get(index as usize)
    }

    fn slot(&self, group: u32, slot: u32) -> Option<u16> {
        let index = group * landbridge_bpf_maps::SLOTS_PER_GROUP + slot;
        self.slots.get(index as usize).copied()
    }

    fn affinity(&self, _: &AffinityKey) -> Option<&AffinityEntry> {
        None
    }

    fn store_affinity(&self, _: &AffinityKey, _: &AffinityEntry) {}
}

/// Returns the backend that the datapath selects for each connection.
fn selected_backends(mesh: &mut Mesh) -> Vec<Backend> {
    selected_at(mesh, VIP, ServiceKey::INTERNAL)
}

fn selected_at(mesh: &mut Mesh, frontend: &str, scope: u8) -> Vec<Backend> {
    let key = ServiceKey {
        address: address(frontend),
        port: [0, 80],
        protocol: 6,
        scope,
    };
    let spec = mesh.desired().services[&key].clone();
    let backends = spec.backends;

    // Unequal weights need a lookup table, whose content does not matter for rendezvous hashing.
    let has_table = backends
        .iter()
        .any(|backend| backend.weight != backends[0].weight);
    let entry = ServiceEntry {
        backend_count: u32::try_from(backends.len()).unwrap(),
        maglev_len: if has_table { 251 } else { 0 },
        algorithm: spec.settings.algorithm as u8,
        ..ServiceEntry::default()
    };
    let mut slots = vec![0; entry.maglev_len as usize];
    slots.extend(weight_slots(&backends));
    let maps = Maps { backends, slots };

    (0..CONNECTIONS)
        .map(|connection| best_position(&maps, &entry, connection).unwrap())
        .map(|position| maps.backends[position as usize])
        .collect()
}

fn remote_service(cluster_name: &str, addresses: &[&str]) -> Record {
    named_remote_service(cluster_name, "shop/cart", addresses)
}

fn named_remote_service(cluster_name: &str, name: &str, addresses: &[&str]) -> Record {
    let backends: Vec<_> = addresses.iter().map(|text| (*text, vec![HTTP])).collect();
    service_record(cluster_name, name, &backends)
}

/// Returns a mesh with a Maglev service that has these weights for the clusters a, b and c.
fn mesh_with_weights(weights: &[u32], min_healthy_percent: u8) -> Mesh {
    let clusters = ["a", "b", "c"].into_iter().map(cluster);
    let mut balance = LoadBalancing {
        weights: clusters.zip(weights.iter().copied()).collect(),
        ..LoadBalancing::default()
    };
    balance.failover.min_healthy_percent = min_healthy_percent;

    mesh_with_maglev(balance)
}

/// Returns a mesh with a Maglev service that has two backends each in a and b, and one in c.
fn mesh_with_maglev(balance: LoadBalancing) -> Mesh {
    mesh_with_service("shop/cart", balance)
}

fn mesh_with_service(name: &str, balance: LoadBalancing) -> Mesh {
    let service = LocalService {
        addresses: vec![ip(VIP)],
        ports: vec![local_port(HTTP)],
        global: true,
        shared: true,
        external: ExternalAccess {
            addresses: [ip(EXTERNAL_IP)].into(),
            ..ExternalAccess::default()
        },
        balance: LoadBalancing {
            forwarding_mode: Some(ForwardingMode::Dsr),
            algorithm: BalanceAlgorithm::Maglev,
            ..balance
        },
        backends: [ON_A1, ON_A2]
            .map(|text| (ip(text), ready_backend(&[HTTP])))
            .into(),
        ..LocalService::default()
    };

    mesh_with_nodes([
        local_service(name, &service),
        named_remote_service("b", name, &[ON_B1, ON_B2]),
        named_remote_service("c", name, &[ON_C1]),
    ])
}

/// An event in cluster b. A drain holds the remaining traffic in thousandths.
#[derive(Clone, Copy, Debug)]
enum Event {
    PodLeaves,
    NodeFails,
    NodeDrains(u32),
    ClusterFails,
    ClusterDrains(u32),
}

impl Event {
    fn apply(self, mesh: &mut Mesh) {
        let mut drains = Drains::default();
        match self {
            Self::PodLeaves => put(mesh, &remote_service("b", &[ON_B1])).unwrap(),
            Self::NodeFails => {
                mesh.set_reachability(&unreachable(&[("b", "b2")]));
            }
            Self::ClusterFails => {
                mesh.set_reachability(&unreachable(&[("b", "b1"), ("b", "b2")]));
            }
            Self::NodeDrains(share) => {
                drains.nodes = [(object("b2"), Ramp::constant(share))].into();
            }
            Self::ClusterDrains(share) => drains.cluster = Some(Ramp::constant(share)),
        }

        let key = Drains::copy_key(&cluster("b")).to_string();
        put(mesh, &(key, drains.encode())).unwrap();
    }

    fn affects(self, backend: &Backend) -> bool {
        match self {
            Self::PodLeaves | Self::NodeFails | Self::NodeDrains(_) => {
                backend.address == address(ON_B2)
            }
            Self::ClusterFails | Self::ClusterDrains(_) => backend.cluster == id("b").get(),
        }
    }
}

#[test]
fn remaining_backends_keep_their_connections_and_clusters_keep_their_shares() {
    // Each row has the cluster weights, an event, and each backend's percentage after the event.
    let rows: &[(&[u32], Event, [usize; 5])] = &[
        (&[], Event::PodLeaves, [25, 25, 25, 0, 25]),
        (&[], Event::NodeDrains(500), [22, 22, 22, 11, 22]),
        (&[20, 60, 20], Event::PodLeaves, [10, 10, 60, 0, 20]),
        (&[20, 60, 20], Event::NodeFails, [10, 10, 60, 0, 20]),
        (&[20, 60, 20], Event::NodeDrains(500), [10, 10, 40, 20, 20]),
        (&[20, 60, 20], Event::NodeDrains(0), [10, 10, 60, 0, 20]),
        (
            &[20, 60, 20],
            Event::ClusterDrains(500),
            [14, 14, 21, 21, 29],
        ),
        (&[20, 60, 20], Event::ClusterFails, [25, 25, 0, 0, 50]),
        (&[1, 1000, 1], Event::ClusterFails, [25, 25, 0, 0, 50]),
        // All backends happen to have the same weight, either before or after the event.
        (&[40, 40, 20], Event::PodLeaves, [20, 20, 40, 0, 20]),
        (&[50, 25, 25], Event::PodLeaves, [25, 25, 25, 0, 25]),
        // Only one cluster with a weight remains.
        (&[30, 70], Event::ClusterFails, [50, 50, 0, 0, 0]),
        // Clusters with the weight 0 divide the connections by their numbers of backends.
        (&[0, 0, 0], Event::PodLeaves, [25, 25, 25, 0, 25]),
    ];

    for &(weights, event, percentages) in rows {
        let mut mesh = mesh_with_weights(weights, 0);
        let before = selected_backends(&mut mesh);
        event.apply(&mut mesh);
        let after = selected_backends(&mut mesh);

        let moved = before
            .iter()
            .zip(&after)
            .filter(|(old, new)| !event.affects(old) && old.address != new.address);
        assert_eq!(moved.count(), 0, "{weights:?}, {event:?}");

        let addresses = [ON_A1, ON_A2, ON_B1, ON_B2, ON_C1].map(address);
        for (backend_address, expected) in addresses.into_iter().zip(percentages) {
            let connections = after
                .iter()
                .filter(|backend| backend.address == backend_address);
            let found = connections.count() * 100 / after.len();
            assert!(
                found.abs_diff(expected) <= 3,
                "{weights:?}, {event:?}: {backend_address:?} has {found} % instead of {expected} %"
            );
        }
    }
}

#[test]
fn min_healthy_moves_no_connections_at_or_above_its_threshold_or_when_it_is_100_percent() {
    for min_healthy_percent in [30, 50, 100] {
        let mut mesh = mesh_with_weights(&[40, 40, 20], min_healthy_percent);
        let before = selected_backends(&mut mesh);
        Event::NodeFails.apply(&mut mesh);
        let after = selected_backends(&mut mesh);

        let moved = before
            .iter()
            .zip(&after)
            .filter(|(old, new)| !Event::NodeFails.affects(old) && old.address != new.address);
        assert_eq!(moved.count(), 0, "{min_healthy_percent} %");
    }
}

/// Drains a remote cluster, so that `share` thousandths of its traffic remain.
fn drain_cluster(mesh: &mut Mesh, name: &str, share: u32) {
    let drains = Drains {
        cluster: Some(Ramp::constant(share)),
        ..Drains::default()
    };
    let key = Drains::copy_key(&cluster(name)).to_string();
    put(mesh, &(key, drains.encode())).unwrap();
}

/// The settings of a service whose preferred clusters pass some connections to the other clusters.
#[derive(Clone, Copy, Debug, Default)]
struct Spillover {
    order: &'static [&'static str],
    weights: &'static [(&'static str, u32)],
    /// The clusters that are half drained.
    draining: &'static [&'static str],
    /// Whether the node b2 is down, with a `min-healthy` of 70 %.
    is_below_min_healthy: bool,
}

impl Spillover {
    fn mesh(self) -> Mesh {
        let mut balance = LoadBalancing::default();
        balance.failover.order = self.order.iter().copied().map(cluster).collect();
        for (name, weight) in self.weights {
            balance.weights.insert(cluster(name), *weight);
        }
        if self.is_below_min_healthy {
            balance.failover.min_healthy_percent = 70;
        }

        let mut mesh = mesh_with_maglev(balance);
        for name in self.draining {
            drain_cluster(&mut mesh, name, 500);
        }
        self.fail_nodes(&mut mesh, &[]);
        mesh
    }

    fn fail_nodes(self, mesh: &mut Mesh, nodes: &[(&str, &str)]) {
        let mut nodes = nodes.to_vec();
        if self.is_below_min_healthy {
            nodes.push(("b", "b2"));
        }
        mesh.set_reachability(&unreachable(&nodes));
    }
}

#[test]
fn a_failure_during_a_spillover_moves_only_the_connections_of_the_failed_backend() {
    let ordered = Spillover {
        order: &["b"],
        draining: &["b"],
        ..Spillover::default()
    };
    let weighted = Spillover {
        weights: &[("b", 1)],
        draining: &["b"],
        ..Spillover::default()
    };
    let split_by_weight = Spillover {
        weights: &[("b", 70), ("c", 30)],
        draining: &["b", "c"],
        ..Spillover::default()
    };
    let below_min_healthy = Spillover {
        order: &["b"],
        is_below_min_healthy: true,
        ..Spillover::default()
    };

    // Each row has the failing node, its backend, and the percentage that cluster b keeps.
    let rows = [
        (ordered, ("b", "b2"), ON_B2, 50),
        (ordered, ("c", "c1"), ON_C1, 50),
        (ordered, ("a", "a2"), ON_A2, 50),
        (weighted, ("b", "b2"), ON_B2, 50),
        (weighted, ("c", "c1"), ON_C1, 50),
        (split_by_weight, ("b", "b2"), ON_B2, 35),
        (split_by_weight, ("a", "a2"), ON_A2, 35),
        (below_min_healthy, ("c", "c1"), ON_C1, 71),
        (below_min_healthy, ("a", "a2"), ON_A2, 71),
    ];

    for (spillover, node, failed_backend, percent_in_b) in rows {
        let case = format!("{spillover:?}, {node:?} fails");
        let mut mesh = spillover.mesh();
        let before = selected_backends(&mut mesh);
        spillover.fail_nodes(&mut mesh, &[node]);
        let after = selected_backends(&mut mesh);

        let has_failed = |backend: &Backend| backend.address == address(failed_backend);
        assert!(before.iter().any(has_failed), "{case}");
        assert!(!after.iter().any(has_failed), "{case}");

        let moved = before
            .iter()
            .zip(&after)
            .filter(|(old, new)| !has_failed(old) && old.address != new.address);
        assert_eq!(moved.count(), 0, "{case}");

        let in_b = after
            .iter()
            .filter(|backend| backend.cluster == id("b").get());
        let found = in_b.count() * 100 / after.len();
        assert!(found.abs_diff(percent_in_b) <= 3, "{case}: {found} % in b");
    }
}

#[test]
fn the_failure_of_a_whole_cluster_during_a_spillover_moves_only_its_own_connections() {
    let draining = Spillover {
        order: &["b", "c", "a"],
        draining: &["b"],
        ..Spillover::default()
    };
    let below_min_healthy = Spillover {
        order: &["b", "c", "a"],
        is_below_min_healthy: true,
        ..Spillover::default()
    };
    let weighted = Spillover {
        order: &["b", "c", "a"],
        weights: &[("b", 1)],
        draining: &["b"],
        ..Spillover::default()
    };
    let split_by_weight = Spillover {
        weights: &[("b", 70), ("c", 30)],
        draining: &["b", "c"],
        ..Spillover::default()
    };
    let failures: [(&str, &[(&str, &str)]); 2] =
        [("b", &[("b", "b1"), ("b", "b2")]), ("c", &[("c", "c1")])];

    for spillover in [draining, below_min_healthy, weighted, split_by_weight] {
        for (failed_cluster, nodes) in failures {
            let mut mesh = spillover.mesh();
            let before = selected_backends(&mut mesh);
            spillover.fail_nodes(&mut mesh, nodes);
            let after = selected_backends(&mut mesh);

            let has_failed = |backend: &Backend| backend.cluster == id(failed_cluster).get();
            let moved = before
                .iter()
                .zip(&after)
                .filter(|(old, new)| !has_failed(old) && old.address != new.address);
            assert_eq!(moved.count(), 0, "{spillover:?}, {failed_cluster} fails");
            assert!(!after.iter().any(has_failed), "{spillover:?}");
        }
    }
}

#[test]
fn a_gradual_drain_of_a_fallback_cluster_moves_only_its_own_connections() {
    let spillover = Spillover {
        order: &["b", "c", "a"],
        draining: &["b"],
        ..Spillover::default()
    };
    let mut mesh = spillover.mesh();
    let mut before = selected_backends(&mut mesh);

    // Each row has the share that remains for cluster c, and its percentage of the connections.
    for (share, percent_in_c) in [(900, 50), (400, 40), (100, 10), (0, 0)] {
        drain_cluster(&mut mesh, "c", share);
        let after = selected_backends(&mut mesh);

        let is_in_c = |backend: &Backend| backend.cluster == id("c").get();
        let moved = before
            .iter()
            .zip(&after)
            .filter(|(old, new)| !is_in_c(old) && old.address != new.address);
        assert_eq!(moved.count(), 0, "share {share}");

        let found = after.iter().filter(|backend| is_in_c(backend)).count() * 100 / after.len();
        assert!(
            found.abs_diff(percent_in_c) <= 3,
            "share {share}: {found} %"
        );
        before = after;
    }
}

#[test]
fn a_gradual_drain_of_the_preferred_cluster_moves_only_its_own_connections() {
    let ordered = Spillover {
        order: &["b"],
        ..Spillover::default()
    };
    let weighted = Spillover {
        weights: &[("b", 1)],
        ..Spillover::default()
    };

    for spillover in [ordered, weighted] {
        let mut mesh = spillover.mesh();
        let mut before = selected_backends(&mut mesh);

        for share in [900, 500, 100, 0] {
            let event = Event::ClusterDrains(share);
            event.apply(&mut mesh);
            let after = selected_backends(&mut mesh);

            // A connection may leave cluster b, but must not move in any other way.
            let moved = before.iter().zip(&after).filter(|(old, new)| {
                let has_left = event.affects(old) && !event.affects(new);
                old.address != new.address && !has_left
            });
            assert_eq!(moved.count(), 0, "{spillover:?}, {event:?}");
            before = after;
        }
    }
}

#[test]
fn the_third_choice_is_the_backend_that_a_connection_got_while_this_cluster_was_drained() {
    for weights in [&[][..], &[20, 60, 20]] {
        let mut mesh = mesh_with_weights(weights, 0);
        mesh.settings_mut().dsr.clusters = [cluster("b"), cluster("c")].into();
        let third_choices = selected_at(&mut mesh, EXTERNAL_IP, ServiceKey::THIRD_CHOICE);

        let drains = Drains {
            cluster: Some(Ramp::constant(0)),
            ..Drains::default()
        };
        put(&mut mesh, &(Drains::key().to_string(), drains.encode())).unwrap();
        let owners = selected_at(&mut mesh, EXTERNAL_IP, ServiceKey::EXTERNAL);

        for (owner, third_choice) in owners.iter().zip(third_choices) {
            assert_eq!(third_choice.address, owner.address, "{weights:?}");
        }
    }
}

#[test]
fn the_second_choice_is_the_backend_that_a_connection_had_before_a_drain() {
    let events = [
        Event::NodeDrains(0),
        Event::NodeDrains(500),
        Event::ClusterDrains(0),
    ];

    for weights in [&[][..], &[20, 60, 20]] {
        for event in events {
            let mut mesh = mesh_with_weights(weights, 0);
            mesh.settings_mut().dsr.clusters = [cluster("b"), cluster("c")].into();
            let owners = selected_at(&mut mesh, EXTERNAL_IP, ServiceKey::EXTERNAL);

            event.apply(&mut mesh);
            let second_choices = selected_at(&mut mesh, EXTERNAL_IP, ServiceKey::SECOND_CHOICE);

            // This node knows the connections of its own backend.
            let connections = owners.iter().zip(second_choices);
            for (owner, second_choice) in
                connections.filter(|(owner, _)| owner.address != address(ON_A1))
            {
                assert_eq!(
                    second_choice.address, owner.address,
                    "{weights:?} {event:?}"
                );
                assert_eq!(second_choice.has_dsr, 1);
            }
        }
    }
}

#[test]
fn a_cordoned_node_keeps_only_the_open_connections_of_a_gateway() {
    // Each row has the service, the cordoned node, its backend, and whether it gets new connections.
    let rows = [
        ("shop/landbridge-gateway-door", ("a", "a2"), ON_A2, false),
        ("shop/landbridge-gateway-door", ("b", "b1"), ON_B1, false),
        ("shop/cart", ("b", "b1"), ON_B1, true),
    ];

    for (name, (cluster_name, node_name), backend, gets_new_connections) in rows {
        let mut mesh = mesh_with_service(name, LoadBalancing::default());
        mesh.settings_mut().dsr.clusters = [cluster("b"), cluster("c")].into();
        let owners = selected_at(&mut mesh, EXTERNAL_IP, ServiceKey::EXTERNAL);

        let (.., node_ip, pod_cidr) = NODES.iter().find(|node| node.1 == node_name).unwrap();
        let mut record = mesh_node(&node_ref(cluster_name, node_name), ip(node_ip)).record();
        record.ipv4_pod_cidrs = vec![pod_cidr.parse().unwrap()];
        record.mark_as_leaving();
        put(&mut mesh, &node_record(cluster_name, &record)).unwrap();

        let first_choices = selected_at(&mut mesh, EXTERNAL_IP, ServiceKey::EXTERNAL);
        let is_cordoned = |choice: &Backend| choice.address == address(backend);
        assert_eq!(
            first_choices.iter().any(is_cordoned),
            gets_new_connections,
            "{name} on {node_name}"
        );

        let second_choices = selected_at(&mut mesh, EXTERNAL_IP, ServiceKey::SECOND_CHOICE);
        for (owner, second_choice) in owners.iter().zip(&second_choices) {
            assert!(!is_cordoned(owner) || is_cordoned(second_choice), "{name}");
        }
    }
}
