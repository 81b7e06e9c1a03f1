//! A cluster never confirms an epoch for nodes that have not received it.

use std::fs;

use landbridge_kvstore_schema::{Confirmations, LandbridgeRecord, NodeEpochs};
use landbridge_lab::wait_until_async;

use super::cluster::{Cluster, connect};

const SECOND_NODE: &str = "{apiVersion: v1, kind: Node, metadata: {name: lyon2}, spec: {podCIDR: 10.2.2.0/24}, \
                           status: {addresses: [{type: InternalIP, address: 172.30.2.2}]}}";

async fn read<T: LandbridgeRecord>(cluster: &Cluster, key: &str) -> Option<T> {
    let stored = cluster.store.get(key).await.ok()??;
    Some(T::decode(key, &stored.value).unwrap())
}

/// Writes a report as the agent of `node`, as soon as the store admits the agent.
async fn report(cluster: &Cluster, node: &str, epochs: NodeEpochs) {
    let store = cluster.store_as(&format!("agent-{node}"));
    let key = NodeEpochs::key(&node.parse().unwrap()).to_string();

    wait_until_async("the report is written", async || {
        store.put(&key, epochs.encode(), None).await
    })
    .await;
}

/// Waits until `cluster` knows that the nodes of `reader` have reached `epoch`, except for stalled nodes.
async fn wait_for_confirmations(cluster: &Cluster, reader: &str, epoch: u64) -> Confirmations {
    let key = Confirmations::copy_key(&reader.parse().unwrap()).to_string();

    wait_until_async("the epoch is confirmed", async || {
        let confirmations: Confirmations = read(cluster, &key).await?;
        (confirmations.epoch >= epoch).then_some(confirmations)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_its_agent_stays_stalled_after_a_rebuild() {
    let mut paris = Cluster::start("paris", 1).await;
    let mut lyon = Cluster::start("lyon", 2).await;
    fs::write(lyon.manifest("node2.yaml"), SECOND_NODE).unwrap();
    connect(&mut paris, &mut lyon).await;
    let at_epoch = |epoch| NodeEpochs {
        applied: ["paris", "lyon"]
            .map(|cluster| (cluster.parse().unwrap(), epoch))
            .into(),
        wanted: 0,
    };

    report(&lyon, "lyon2", at_epoch(5)).await;
    wait_until_async("the node's epochs are backed up", async || {
        let mut files = fs::read_dir(lyon.args.store.data_dir.join("backup")).ok()?;
        files.find_map(|file| {
            fs::read_to_string(file.ok()?.path())
                .ok()?
                .find("epochs/checkpoint")
        })
    })
    .await;

    lyon.stop().await;
    fs::remove_dir_all(lyon.args.store.data_dir.join("store")).unwrap();
    lyon.restart().await;
    report(&lyon, "lyon1", at_epoch(9)).await;

    for cluster in [&paris, &lyon] {
        let confirmations = wait_for_confirmations(cluster, "lyon", 9).await;
        let epoch = confirmations.epoch_of(&"lyon2".parse().unwrap());
        assert_eq!(epoch, 5, "in {}", cluster.name);
    }
}
