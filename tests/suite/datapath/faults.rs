//! Faults of drills: loss towards a cluster, a node and a backend, by direction, until the deadline.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use landbridge_bpf_loader::maps::{Direction, Fault, FaultTarget, Reason};
use landbridge_lab::requirement::{Requirement, met};
use rustix::time::{ClockId, clock_gettime};

use super::fixture::{Mesh, Node, Routing, arrives, is_lost, udp, version_folder, wait_until};

const BOTH: u32 = Fault::TO | Fault::FROM;
const UDP: u8 = 17;

/// The deadline of a fault that lasts this long from now on.
fn deadline(lease: Duration) -> u64 {
    let now = Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap();
    u64::try_from((now + lease).as_nanos()).unwrap()
}

/// Replaces the faults of a node, and attaches the programs.
fn inject(node: &mut Node, target: FaultTarget, flags: u32, lease: Duration) {
    for target in node.datapath.fault_targets().entries().unwrap().keys() {
        node.datapath.fault_targets().remove(target).unwrap();
    }
    let fault = Fault {
        deadline: deadline(lease),
        loss: Fault::ALL,
        flags,
        ..Fault::default()
    };
    node.datapath.faults().upsert(&3, &fault).unwrap();
    node.datapath
        .fault_targets()
        .upsert(&target, &(1 << 3))
        .unwrap();
    node.host
        .inside(|| node.datapath.attach_faults())
        .unwrap()
        .unwrap();
}

fn end(node: &mut Node) {
    node.datapath.faults().remove(&3).unwrap();
    node.host
        .inside(|| node.datapath.detach_faults())
        .unwrap()
        .unwrap();
}

fn dropped(node: &Node) -> [u64; 2] {
    [Direction::Egress, Direction::Ingress]
        .map(|direction| node.packets(Reason::INJECTED_BY_DRILL, direction))
}

fn faults_act_on_their_target(routing: Routing, stem: &str) {
    let Mesh {
        lab: _lab,
        mut a,
        b,
    } = Mesh::start_with(stem, 1, routing, |_, _| ());
    let minute = Duration::from_mins(1);
    let underlay = b.host.node_addresses().unwrap().underlay()[0];
    let pairs: [(IpAddr, IpAddr); 2] = [
        (a.pods[0].address.into(), b.pods[0].address.into()),
        (a.pods[0].address6.into(), b.pods[0].address6.into()),
    ];
    for (near, far) in pairs {
        let (client, server) = (udp(&a.pods[0].host, near), udp(&b.pods[0].host, far));
        let port = server.local_addr().unwrap().port();
        let backend = |port: u16| FaultTarget::backend(far.into(), port.to_be_bytes(), UDP);
        for target in [
            FaultTarget::cluster(2),
            FaultTarget::node(underlay.into()),
            backend(port),
        ] {
            for flags in [Fault::TO, Fault::FROM, BOTH] {
                inject(&mut a, target, flags, minute);
                let before = dropped(&a);
                let expected = [flags & Fault::TO != 0, flags & Fault::FROM != 0];
                check(&client, &server, expected);
                let after = dropped(&a);
                let found = [after[0] - before[0], after[1] - before[1]];
                assert_eq!(found, expected.map(u64::from), "{target:?}, {flags}");
            }
        }
        // A running connection is in the flow cache.
        for target in [
            FaultTarget::cluster(3),
            FaultTarget::node(near.into()),
            backend(port ^ 1),
        ] {
            inject(&mut a, target, BOTH, minute);
            check(&client, &server, [false; 2]);
        }
        inject(&mut a, FaultTarget::cluster(2), BOTH, minute);
        check(&client, &server, [true; 2]);
        end(&mut a);
        check(&client, &server, [false; 2]);
    }
}

/// Checks whether a request and a reply get lost.
fn check(client: &UdpSocket, server: &UdpSocket, lost: [bool; 2]) {
    for (from, to, is_expected_lost) in [(client, server, lost[0]), (server, client, lost[1])] {
        if is_expected_lost {
            assert!(is_lost(from, to));
        } else {
            assert!(arrives(from, to));
        }
    }
}

#[test]
fn faults_act_on_clusters_nodes_and_backends_in_tunnels() {
    if met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        faults_act_on_their_target(Routing::Overlay, "faults");
    }
}

#[test]
fn faults_act_on_clusters_nodes_and_backends_with_direct_routing() {
    if met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        faults_act_on_their_target(Routing::Direct, "directfaults");
    }
}

/// The process that injected the fault has stopped before the deadline.
#[test]
fn the_kernel_ends_a_fault_without_any_process() {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let Mesh {
        lab: _lab,
        mut a,
        b,
    } = Mesh::start("lease", 1);
    let (client, server) = (
        udp(&a.pods[0].host, a.pods[0].address),
        udp(&b.pods[0].host, b.pods[0].address),
    );
    inject(
        &mut a,
        FaultTarget::cluster(2),
        BOTH,
        Duration::from_secs(2),
    );
    assert!(is_lost(&client, &server));
    let Node {
        host,
        pods: _pods,
        options,
        datapath,
    } = a;
    drop(datapath);
    wait_until("packets to arrive after the deadline", || {
        !is_lost(&client, &server)
    });

    // The next process removes the programs.
    let links = version_folder(&options.pins).join("faults");
    assert_eq!(std::fs::read_dir(&links).unwrap().count(), 1);
    let datapath = host
        .inside(|| landbridge_bpf_loader::Datapath::open(&options))
        .unwrap()
        .unwrap();
    assert_eq!(std::fs::read_dir(&links).unwrap().count(), 0);
    assert!(arrives(&client, &server));
    drop(datapath);
}
