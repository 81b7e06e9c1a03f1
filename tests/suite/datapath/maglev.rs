//! Consistent hashing in the kernel.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use landbridge_bpf_loader::maps::{
    Algorithm, Backend, BackendRole, ServiceFlowKey, ServiceKey, ServiceSettings,
};
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{Mesh, Routing, address, udp, wait_until};

const CLUSTER_IP: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 7);

#[test]
fn a_node_without_state_selects_the_same_backends_after_others_have_left() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let mut mesh = Mesh::start_with("maglev", 1, Routing::Overlay, |_, options| {
        options.sizes.backends = 1 << 14;
        options.sizes.service_flows = 1 << 12;
    });
    let client = mesh.a.pods[0].clone();
    let server = address(mesh.b.pods[0].address);
    let sockets: Vec<_> = (0..40).map(|_| udp(&client.host, client.address)).collect();
    let key = ServiceKey {
        address: address(CLUSTER_IP),
        port: 80_u16.to_be_bytes(),
        protocol: 17,
        scope: ServiceKey::INTERNAL,
    };

    // The backends are the ports from 1 on, and alternate between two clusters. `tiers` has the tier
    // of each backend, or is empty. Returns the backend of each client port.
    let mut select = |algorithm: Algorithm, weights: &[u16], tiers: &[u8]| {
        let settings = ServiceSettings {
            algorithm,
            ..ServiceSettings::default()
        };
        let mut backends: Vec<_> = weights
            .iter()
            .zip(1_u16..)
            .map(|(&weight, port)| Backend {
                weight,
                ..Backend::new(server, port.to_be_bytes(), 2 + port % 2)
            })
            .collect();
        for (backend, tier) in backends.iter_mut().zip(tiers) {
            backend.role = BackendRole::in_tier(*tier);
        }
        backends.retain(|backend| backend.weight > 0);
        mesh.a
            .datapath
            .services()
            .set(key, settings, &backends)
            .unwrap();
        if algorithm == Algorithm::Maglev
            && backends
                .iter()
                .all(|backend| backend.weight == backends[0].weight)
        {
            assert_eq!(
                mesh.a.datapath.used_by_services().tables,
                0,
                "equal weights need no table"
            );
        }

        let mut connections = mesh.a.datapath.connections();
        for known in connections.entries().unwrap().keys() {
            connections.remove(known).unwrap();
        }
        let mut flows = mesh.a.datapath.service_flows();
        for known in flows.entries().unwrap().keys() {
            flows.remove(known).unwrap();
        }
        for socket in &sockets {
            socket
                .send_to(b"?", SocketAddr::from((CLUSTER_IP, 80)))
                .unwrap();
        }

        wait_until("all flows to have a backend", || {
            let selected: BTreeMap<_, _> = flows
                .entries()
                .unwrap()
                .into_iter()
                .filter(|(key, _)| key.direction == ServiceFlowKey::TO_SERVICE)
                .map(|(key, flow)| (key.client_port, usize::from(u16::from_be_bytes(flow.port))))
                .collect();
            (selected.len() == sockets.len()).then_some(selected)
        })
    };

    // The first backend leaves, and the other backend of its cluster inherits its weight.
    for (old_weights, new_weights) in [([1, 1, 1, 1], [0, 1, 2, 1]), ([9, 5, 1, 5], [0, 1, 2, 1])] {
        let before = select(Algorithm::MaglevByGroup, &old_weights, &[]);
        let after = select(Algorithm::MaglevByGroup, &new_weights, &[]);

        for (client, backend) in before {
            let expected = if backend == 1 { 3 } else { backend };
            assert_eq!(after[&client], expected, "{old_weights:?}");
        }
    }

    // The second tier fails, and the third takes its share.
    let before = select(Algorithm::MaglevByGroup, &[1, 1, 0], &[1, 2, 3]);
    let after = select(Algorithm::MaglevByGroup, &[1, 0, 1], &[1, 2, 3]);
    assert_ne!(before, after);
    for (client, backend) in before {
        let expected = if backend == 2 { 3 } else { backend };
        assert_eq!(after[&client], expected);
    }

    for (count, affected, weight) in [
        (3, 1, 0),
        (3, 1, 2),
        (30, 10, 0),
        (100, 60, 0),
        (6000, 2500, 0),
    ] {
        let mut weights = vec![10; count];
        let before = select(Algorithm::Maglev, &weights, &[]);
        weights[..affected].fill(weight);
        let after = select(Algorithm::Maglev, &weights, &[]);

        assert_ne!(before, after);
        let moved = before
            .iter()
            .filter(|(client, backend)| **backend > affected && after[*client] != **backend);
        assert_eq!(
            moved.count(),
            0,
            "{affected} of {count} backends get the weight {weight}"
        );
    }
}
