//! Nodes that have another CNI, too.

use landbridge_bpf_maps::{Endpoint, IpcacheEntry, NodeNumber};
use landbridge_kvstore_schema::{LocalService, MIGRATED_LABEL, Protocol};

use super::fixture::*;
use super::host_policies::follow;
use crate::{MapContents, Mesh, OtherCni, Problem};

fn set_moved(mesh: &mut Mesh, is_moved: bool) {
    let mut node = mesh.own_node().unwrap().clone();
    node.labels
        .insert(MIGRATED_LABEL.to_owned(), is_moved.to_string());
    put(mesh, &node_record("a", &node)).unwrap();
}

fn with_old_pod() -> Mesh {
    let web = identity("a", 0);
    mesh_with_nodes([
        identity_record("a", 0, &[("app", "web")]),
        pod("shop/old", web),
        pod("shop/new", web),
        named_ip_record("a", "10.244.1.7", "172.30.1.1", web, "shop/old"),
    ])
}

#[test]
fn a_node_has_services_from_its_move_until_its_last_pod_is_gone() {
    let mut mesh = with_old_pod();
    mesh.settings_mut().other_cni = OtherCni::Migration;
    let mut maps = MapContents::default();
    follow(&mut mesh, &mut maps);
    let ports = vec![local_port(("http", Protocol::Tcp, 80))];
    let web = LocalService {
        addresses: vec![ip("10.96.0.10")],
        ports,
        ..LocalService::default()
    };
    put(&mut mesh, &local_service("shop/web", &web)).unwrap();
    let mut state = |mesh: &mut Mesh| {
        follow(mesh, &mut maps);
        (mesh.takes_pods(), maps.services.len())
    };
    assert_eq!(state(&mut mesh), (false, 0));
    set_moved(&mut mesh, true);
    assert_eq!(state(&mut mesh), (true, 1));
    mesh.set_endpoints([(ip("10.1.1.5"), endpoint("shop/new", 1))].into());
    assert_eq!(
        mesh.clone().desired().endpoints[&address("10.1.1.5")].flags,
        Endpoint::AUDIT_WORLD
    );
    set_moved(&mut mesh, false);
    assert_eq!(state(&mut mesh), (false, 1));
    mesh.set_endpoints([].into());
    assert_eq!(state(&mut mesh), (false, 0));
}

#[test]
fn a_pod_of_the_other_cni_has_its_identity_and_is_reported_on_a_moved_node() {
    let entry = |mesh: &mut Mesh| mesh.desired().ipcache.get(&address("10.244.1.7")).copied();
    assert_eq!(entry(&mut with_old_pod()), None);
    let mut mesh = with_old_pod();
    mesh.settings_mut().other_cni = OtherCni::Migration;
    assert_eq!(
        entry(&mut mesh),
        Some(IpcacheEntry {
            identity: identity("a", 0),
            node: NodeNumber::NONE
        })
    );
    assert_eq!([(); 2].map(|()| mesh.check_unmanaged_pods()), [false; 2]);
    set_moved(&mut mesh, true);
    assert_eq!(
        [(); 3].map(|()| mesh.check_unmanaged_pods()),
        [false, true, false]
    );
    assert_eq!(
        mesh.problems(),
        [
            Problem::UnmanagedPods {
                pods: 1,
                example: named("shop/old")
            },
            Problem::Migration
        ]
    );
}
