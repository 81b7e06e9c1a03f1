//! A short selection of the guarantee matrix. `cargo xtask soak matrix` runs all of it, and also enforces its deadlines.

use std::time::Duration;

use landbridge_demo::matrix::{Addresses, Client, Deadlines, Fault, Matrix, Settings};
use landbridge_lab::Programs;
use landbridge_lab::requirement::{Requirement, met};

/// Each fault runs with one client for each mechanism that has to handle it.
const SELECTION: [(Fault, &[&str]); 4] = [
    (
        Fault::CrashedBackend,
        &[
            "tcp",
            "udp",
            "ingress-rule",
            "mtls",
            "l7-rule",
            "gateway-tcp",
        ],
    ),
    (
        Fault::LabelChange,
        &[
            "ingress-rule",
            "admin-ingress",
            "admin-websocket",
            "admin-mtls",
        ],
    ),
    (Fault::ReusedAddress, &["tcp", "udp", "dsr"]),
    (Fault::DeletedBackend, &["node-port", "dsr"]),
];

#[test]
fn clients_and_status_agree_during_selected_faults() {
    run(Addresses::Distinct, 0, &SELECTION);
}

#[test]
fn clients_and_status_agree_in_clusters_with_equal_addresses() {
    run(Addresses::Equal, 0, &SELECTION[..1]);
}

/// Above 256 nodes, agents probe only some nodes, open sessions on demand, and store only a summary of their report.
#[test]
fn clients_and_status_agree_in_a_large_mesh() {
    let selection = [(Fault::CutOffCluster, &["tcp", "udp"][..])];
    run(Addresses::Distinct, 300, &selection);
}

fn run(addresses: Addresses, simulated_nodes: u32, selection: &[(Fault, &[&str])]) {
    if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
        return;
    }

    // Clients keep their rate however slow the responses are. On a busy machine, a higher rate overloads the unoptimized
    // proxies for good. The duration is long enough for a third of the requests to exceed what an ejection may cost.
    let mut matrix = Matrix::new(Settings {
        programs: Programs::beside_this().unwrap(),
        addresses,
        simulated_nodes,
        rate: 6,
        timeout: Duration::from_secs(4),
        duration: Duration::from_secs(10),
        deadlines: Deadlines::Ignored,
        logs: None,
    });

    for &(fault, names) in selection {
        let clients: Vec<_> = names
            .iter()
            .map(|name| Client::named(name).unwrap())
            .collect();
        let outcome = matrix
            .run(fault, &clients)
            .unwrap_or_else(|error| panic!("{fault}: {error:#}"));
        assert!(outcome.has_passed(), "{outcome}");
    }
}
