//! Key rotation in a mesh that is too large for a session with each node.

use landbridge_kvstore_schema::{Confirmations, Epoch, LandbridgeRecord as _};
use landbridge_lab::wait_until;
use landbridge_simulator::{NodeId, Shape, SimulatedMesh, cluster_name};

use super::scene::{EncryptionScene, Settings};

/// The ID of the simulated peer, which follows the IDs of the real clusters.
const PEER_ID: u8 = 3;

/// Returns the number of the latest epoch of cluster a.
fn latest_epoch(mesh: &SimulatedMesh) -> Option<u64> {
    let response = mesh.with_store(async |store| Ok(store.get(Epoch::KEY, None).await?));
    let response = response.unwrap();
    let epoch = Epoch::decode(Epoch::KEY, response.kvs().first()?.value()).unwrap();
    Some(epoch.number)
}

#[test]
fn a_key_waits_for_a_node_without_a_session_whose_agent_is_down() {
    let Some(scene) = EncryptionScene::start("rollcall", &Settings::default()) else {
        return;
    };
    let shape = Shape {
        is_encrypted: true,
        ..Shape::of_nodes(300)
    };
    let real = &scene.mesh;
    let mesh = SimulatedMesh::start(&real.lab, &real.a, PEER_ID..=PEER_ID, shape).unwrap();
    mesh.connect_peers().unwrap();
    scene.encrypt("");

    let unprobed_node = (0..shape.nodes)
        .rev()
        .map(|index| NodeId {
            cluster: PEER_ID,
            index,
        })
        .find(|node| !mesh.nodes.was_probed(*node))
        .unwrap();
    mesh.nodes.stop_agent(unprobed_node);

    // The simulated peer confirms every epoch at once, except for that node. The real clusters
    // have to confirm an epoch that the rotation requests.
    let first_epoch = wait_until("an epoch", || latest_epoch(&mesh));
    mesh.peers
        .confirm_all_epochs_but(unprobed_node, first_epoch);
    let copy_key = Confirmations::copy_key(&cluster_name(PEER_ID)).to_string();
    mesh.wait_for_keys(&copy_key, 1).unwrap();

    let key = || real.status("a").unwrap()["nodes"][1]["publicKey"].to_string();
    let old_key = key();
    let name = format!("{}/{}", cluster_name(PEER_ID), unprobed_node.name());
    scene.assert_exit("rotate-keys a --node a2 --timeout 1s", 4, "a2 will follow");
    scene.expect(
        "status a",
        &format!("node a2: the next WireGuard key waits for {name}:"),
    );
    wait_until("the node to be probed", || {
        mesh.nodes.was_probed(unprobed_node)
    });
    assert_eq!(key(), old_key);

    // A dead node needs no key.
    mesh.nodes.kill(unprobed_node);
    wait_until("a new key", || key() != old_key);
    assert!(latest_epoch(&mesh) > Some(first_epoch));
    scene.traffic("a2", "b2").assert_flows();
}
