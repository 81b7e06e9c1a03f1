//! The datapath without tcx links: programs are filters of a clsact qdisc, for kernels before 6.6.

use std::env;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use landbridge_bpf_loader::Attachment::{self, Clsact, Tcx};
use landbridge_bpf_loader::maps::{Direction, Reason};
use landbridge_bpf_loader::{Datapath, DatapathOptions};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Host, by_size};

use super::fixture::{CLSACT, Mesh, connect, echo_server, run_again, wait_until};

/// Tests of the datapath's behaviour, which must not depend on the kind of attachment.
const TESTS: [&str; 14] = [
    "datapath::external_services::external_clients_reach_a_node_port",
    "datapath::direct::",
    "datapath::faults::",
    "datapath::ipv6::",
    "datapath::masquerade::",
    "datapath::mtu::",
    "datapath::packet_services::",
    "datapath::overlay::",
    "datapath::policy::",
    "datapath::services::",
    "datapath::maps::entries_are_read_back",
    "datapath::maps::errors_name_what_is_missing",
    "datapath::takeover::another_process",
    "datapath::takeover::removing_the_pins",
];
/// One test for each kind of interface, and one for the takeover.
const FEW_TESTS: [&str; 4] = [
    "datapath::faults::faults_act_on_clusters_nodes_and_backends_in_tunnels",
    "datapath::masquerade::masqueraded_pods_get_their_own_replies",
    "datapath::overlay::pods_of_two_nodes_talk",
    "datapath::takeover::another_process",
];

#[test]
fn the_datapath_works_with_clsact_filters() {
    if env::var_os(CLSACT).is_some() || !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let (tests, expected) = by_size((&FEW_TESTS[..], FEW_TESTS.len()), (&TESTS, 30));
    let passed = run_again(tests, CLSACT);
    assert!(passed >= expected, "only {passed} tests ran");
}

/// Counts the filters at both hooks of an interface.
fn filters(host: &Host, interface: &str) -> usize {
    let on = |side| {
        let output = host
            .run("tc", ["filter", "show", "dev", interface, side])
            .unwrap();
        String::from_utf8_lossy(&output.stdout)
            .matches("direct-action")
            .count()
    };
    on("ingress") + on("egress")
}

#[test]
fn a_node_can_switch_between_tcx_and_clsact_under_traffic() {
    if env::var_os(CLSACT).is_some() || !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }
    let Mesh { lab: _lab, a, b } = Mesh::start("ways", 1);
    let to = echo_server(&b.pods[0].host, b.pods[0].address);
    let mut stream = connect(&a.pods[0].host, to).unwrap();
    let (done, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let (host, pod, options) = (a.host.clone(), a.pods[0].clone(), a.options.clone());
    drop(a);
    let open = |attachment: Attachment| {
        let options = DatapathOptions {
            attachment: Some(attachment),
            ..options.clone()
        };
        host.inside(|| Datapath::open(&options)).unwrap().unwrap()
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut byte = [0];
            while !done.load(Ordering::Relaxed) {
                stream.write_all(&[7]).unwrap();
                stream.read_exact(&mut byte).unwrap();
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        for attachment in [Clsact, Clsact, Tcx, Tcx, Clsact] {
            let mut datapath = open(attachment);
            let attached = host
                .inside(|| datapath.attached_endpoints())
                .unwrap()
                .unwrap();
            assert_eq!(attached, [pod.interface.as_str()]);
            host.inside(|| datapath.attach_endpoint(&pod.interface))
                .unwrap()
                .unwrap();
            for interface in ["lb_vxlan", &pod.interface] {
                let expected = if attachment == Clsact { 2 } else { 0 };
                assert_eq!(
                    filters(&host, interface),
                    expected,
                    "{attachment:?} {interface}"
                );
            }
            let start = rounds.load(Ordering::Relaxed);
            wait_until("traffic continues", || {
                rounds.load(Ordering::Relaxed) > start + 100
            });
        }
        done.store(true, Ordering::Relaxed);
    });
    let mut datapath = open(Clsact);
    // Each hook has one program, so each packet is counted once.
    let sent = |datapath: &Datapath| {
        datapath
            .count(Reason::FORWARDED, Direction::Egress)
            .unwrap()
            .packets
    };
    let before = sent(&datapath);
    stream.write_all(&[7]).unwrap();
    stream.read_exact(&mut [0]).unwrap();
    assert!(
        (before + 1..=before + 2).contains(&sent(&datapath)),
        "one byte, and at most one ACK"
    );
    let dropped = datapath
        .counts()
        .unwrap()
        .into_iter()
        .find(|counter| counter.reason != Reason::FORWARDED);
    assert_eq!(dropped, None);
    host.inside(|| datapath.detach_endpoint(&pod.interface))
        .unwrap()
        .unwrap();
    assert_eq!(filters(&host, &pod.interface), 0);
    host.inside(|| Datapath::remove(&options.pins))
        .unwrap()
        .unwrap();
    assert_eq!(filters(&host, "lb_vxlan"), 0);
}
