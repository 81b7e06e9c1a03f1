//! The CIDRs that a node drops.

use landbridge_kvstore_schema::{LandbridgeRecord, LocalService, PrefilterRecord, Protocol};

use super::fixture::*;

pub(super) fn prefilter(cidrs: &[&str]) -> Record {
    let record = PrefilterRecord {
        cidrs: cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect(),
    };
    (
        PrefilterRecord::key(&object("abuse")).to_string(),
        record.encode(),
    )
}

fn api(servers: &[&str]) -> Record {
    let backends = servers
        .iter()
        .map(|server| (ip(server), ready_backend(&[("https", Protocol::Tcp, 6443)])));
    local_service(
        "default/kubernetes",
        &LocalService {
            backends: backends.collect(),
            ..LocalService::default()
        },
    )
}

#[test]
fn cidrs_that_would_cut_off_the_node_are_refused() {
    for (cidr, cut_off) in [
        ("192.0.2.0/24", None),
        ("::/0", None),
        ("0.0.0.0/0", Some("node a/a1")),
        ("10.2.1.77/32", Some("node b/b1")),
        ("172.30.2.0/24", Some("node b/b1")),
        ("198.51.100.0/24", Some("the Kubernetes API")),
        ("203.0.113.0/24", Some("a server")),
    ] {
        let store = ["203.0.113.5:2379".parse().unwrap()];
        let mut mesh = mesh_with_nodes([api(&["198.51.100.1"]), prefilter(&[cidr])]);
        mesh.settings_mut().store_addresses = store.into();
        // The last server has stopped, and has to return.
        put(&mut mesh, &api(&[])).unwrap();
        let (keys, problems) = mesh.prefilter().keys();
        assert_eq!(
            (keys.len(), problems.len()),
            (cut_off.is_none().into(), cut_off.is_some().into()),
            "{cidr}"
        );
        assert!(
            cut_off.is_none_or(|name| problems[0].contains(name)),
            "{problems:?}"
        );
    }
}

#[test]
fn a_new_node_takes_its_cidr_out() {
    let mut mesh = mesh_with_nodes([prefilter(&["192.0.2.0/24"])]);
    assert_eq!(mesh.prefilter().keys().0.len(), 1);
    put(&mut mesh, &node("a", "a9", "192.0.2.9", "10.1.9.0/24")).unwrap();
    assert_eq!(mesh.prefilter().keys().0, []);
}
