//! Notices about failed nodes, as packets between agents.

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Direction, wait_until};
use rustix::net::{AddressFamily, RecvFlags, SocketType, ipproto, recv, socket};

use crate::mesh::report;
use crate::world::World;

#[test]
fn a_node_that_stops_to_reply_causes_a_notice() {
    if !met(&[
        Requirement::Namespaces,
        Requirement::Ebpf,
        Requirement::Etcd,
    ]) {
        return;
    }
    let world = World::start_nodes("notices", 3);
    let _agents = ["a1", "a2", "a3"].map(|node| world.start_agent(node));
    // The first watcher sends the notice, and the other one then does not.
    let sockets = ["a1", "a2"].map(|node| {
        wait_until("replies of both other nodes", || {
            let paths = report(&world, node)?.paths;
            (paths
                .values()
                .flatten()
                .filter(|(_, path)| path.is_replying())
                .count()
                == 2)
                .then_some(())
        });
        let open = || socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::ICMP)).unwrap();
        world.host(node).inside(open).unwrap()
    });
    world
        .lab
        .link("a3")
        .unwrap()
        .cut(Direction::Outbound)
        .unwrap();
    wait_until("a notice about a3", || {
        let mut packet = [0; 100];
        sockets.iter().any(|socket| {
            while let Ok((len, _)) = recv(socket, &mut packet, RecvFlags::DONTWAIT) {
                // On a busy machine, two nodes may seem to fail. Then the notice is about the cluster.
                if [&b"lbnoticea/a3"[..], b"lbnoticea\0"]
                    .iter()
                    .any(|text| packet[..len].ends_with(text))
                {
                    return true;
                }
            }
            false
        })
    });
}
