//! A pod with a reused address exchanges no packets with the nodes that have not confirmed the reuse.

use landbridge_bpf_loader::maps::{Direction, NOT_WITHDRAWN, Reason};
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{Routing, arrives, interface_index, udp, wait_until};
use super::masquerade;

#[test]
fn a_fence_stops_both_directions_for_stale_nodes_only() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }

    for routing in [Routing::Overlay, Routing::Direct] {
        let mut mesh = masquerade::start("fences", 2, routing);
        let fenced = mesh.a.pods[0].clone();
        let interface = interface_index(&mesh.a.host, &fenced.interface);
        let neighbour = mesh.a.pods[1].clone();
        let remote = mesh.b.pods[0].clone();
        let remote_node = mesh.b.host.node_addresses().unwrap().underlay();

        for family in 0..2 {
            // The sockets stay, so that a fence also has to stop flows that the node has tracked and cached.
            let [own, of_neighbour, of_remote] = [&fenced, &neighbour, &remote]
                .map(|pod| udp(&pod.host, masquerade::both(pod)[family]));

            for (required, confirmed, peer, passes) in [
                (7, 7, &of_remote, true),
                (7, 6, &of_remote, false),
                (7, 6, &of_neighbour, true),
                (NOT_WITHDRAWN, 9, &of_neighbour, false),
                (NOT_WITHDRAWN, 9, &of_remote, false),
                (7, 9, &of_remote, true),
            ] {
                let stale_nodes = remote_node.map(|address| (address.into(), confirmed));
                mesh.a.datapath.set_stale_nodes(stale_nodes.into()).unwrap();
                mesh.a
                    .datapath
                    .set_fences([(interface, required)].into())
                    .unwrap();

                for (direction, from, to) in [
                    (Direction::Egress, &own, peer),
                    (Direction::Ingress, peer, &own),
                ] {
                    let case =
                        format!("{direction:?} with {peer:?}, epoch {confirmed} of {required}");
                    if passes {
                        assert!(arrives(from, to), "{case}");
                        continue;
                    }

                    let drops = || mesh.a.packets(Reason::REUSED_ADDRESS, direction);
                    let before = drops();
                    from.send_to(b"?", to.local_addr().unwrap()).unwrap();
                    wait_until(&format!("a drop for {case}"), || {
                        (drops() > before).then_some(())
                    });
                }
            }
        }
    }
}
