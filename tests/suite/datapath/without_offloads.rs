//! The datapath between interfaces without offloads, as some network cards and virtual machines have them:
//! packets have complete checksums when the programs see them, and receivers verify them.

use std::env;

use landbridge_lab::by_size;
use landbridge_lab::requirement::{Requirement, met};

use super::fixture::{WITHOUT_OFFLOADS, run_again};

/// Tests in which programs change the contents or the length of packets.
const TESTS: [&str; 6] = [
    "datapath::direct::",
    "datapath::fragments::",
    "datapath::masquerade::",
    "datapath::mtu::",
    "datapath::overlay::",
    "datapath::packet_services::",
];
/// One test for each kind of change: source, destination, and an ICMP error.
const FEW_TESTS: [&str; 3] = [
    "datapath::masquerade::masqueraded_pods_get_their_own_replies",
    "datapath::mtu::pods_learn_the_path_mtu",
    "datapath::packet_services::fragmented_replies_and_icmp_errors_come_from_the_service",
];

#[test]
fn packets_are_valid_without_offloads() {
    if env::var_os(WITHOUT_OFFLOADS).is_some()
        || !met(&[Requirement::Namespaces, Requirement::Ebpf])
    {
        return;
    }
    let (tests, expected) = by_size((&FEW_TESTS[..], FEW_TESTS.len()), (&TESTS, 20));
    let passed = run_again(tests, WITHOUT_OFFLOADS);
    assert!(passed >= expected, "only {passed} tests ran");
}
